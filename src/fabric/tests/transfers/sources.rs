//! Transfers from several holders, some of which are slow, lost or lying.

use super::*;

#[test]
fn all_holders_send_chunks_and_faster_ones_send_more() {
    let (script, [near, far, other]) = holders([2, 3, 4]);
    let mut fetch = Fetch::start(script, &near, chunks(60));
    let remotes = [(&near, 3), (&far, 12), (&other, 12)];
    let (mut queues, mut brought, mut here) = ([const { Vec::new() }; 3], [0; 3], BTreeSet::new());
    for tick in 1..600 {
        for (n, (remote, every)) in remotes.iter().enumerate() {
            let fresh = fetch.wanted(remote);
            queues[n].extend(fresh);
            let open = queues[n].iter().filter(|(_, offset, _)| !here.contains(offset)).count();
            assert!(open <= CHUNKS_IN_FLIGHT, "{open}");
            if tick % every == 0 && !queues[n].is_empty() {
                let first = queues[n].remove(0);
                fetch.bring(remote, first);
                here.insert(first.1);
                brought[n] += 1;
            }
        }
        fetch.script.pass(ms(1));
        if fetch.script.fabric.in_flight() == 0 {
            // The fastest source alone would take 180 ms, all three together take 120.
            assert!(tick <= 132, "{tick} ms");
            break;
        }
    }
    fetch.assert_delivered();
    for (remote, _) in remotes {
        // Chunks that another source has sent meanwhile.
        fetch.wanted(remote);
    }
    assert!(brought[0] >= 35 && brought[1] >= 8 && brought[2] >= 8, "{brought:?}");
    let twice = fetch.asked.values().filter(|count| **count > 1).count() / 16;
    assert_eq!(twice as u64, fetch.script.fabric.counters().stolen);
    assert!(
        (1..=2 * CHUNKS_IN_FLIGHT).contains(&twice),
        "the slower ones are relieved of their last windows: {twice}"
    );
    assert!(fetch.asked.values().all(|count| *count <= 2));
}

#[test]
fn a_small_transfer_uses_one_holder_unless_it_is_silent() {
    let (script, [near, far]) = holders([4, 10]);
    let mut fetch = Fetch::start(script, &near, chunks(4));
    let wanted = fetch.wanted(&near);
    assert_eq!((wanted.len(), fetch.wanted(&far).len()), (4, 0));
    fetch.script.pass(SOURCE_STALL_TIMEOUT / 4 - ms(1));
    assert_eq!(fetch.wanted(&far).len(), 0);
    fetch.script.pass(ms(2));
    assert_eq!(fetch.bring_all(&far), 4, "it is relieved of everything");
    fetch.assert_delivered();
    fetch.bring(&near, wanted[0]);
    assert!(fetch.script.disconnects().is_empty(), "what comes too late is dropped");
}

#[test]
fn a_transfer_goes_on_when_a_holder_is_lost_in_the_middle() {
    for lost in 0..2 {
        let (script, remotes) = holders([4, 10]);
        let mut fetch = Fetch::start(script, &remotes[0], chunks(20));
        let wanted = [fetch.wanted(&remotes[0]), fetch.wanted(&remotes[1])];
        assert_eq!([wanted[0].len(), wanted[1].len()], [CHUNKS_IN_FLIGHT; 2]);
        wanted[lost][..3].iter().for_each(|wanted| fetch.bring(&remotes[lost], *wanted));
        fetch.script.give(Input::PeerDown(remotes[lost].node()));
        fetch.wanted(&remotes[lost]);
        wanted[1 - lost].iter().for_each(|wanted| fetch.bring(&remotes[1 - lost], *wanted));
        fetch.bring_all(&remotes[1 - lost]);
        fetch.assert_delivered();
        let again: usize = fetch.asked.values().map(|count| count - 1).sum();
        assert!(
            again <= CHUNKS_IN_FLIGHT * 16,
            "what came is kept: {again} leaves were asked for again"
        );
        assert_eq!(fetch.script.fabric.counters().replaced, 1);
    }
}

#[test]
fn the_first_wrong_leaf_ruins_the_score_of_a_holder_and_only_that_leaf_is_lost() {
    for leaf in [0, 1, 7, 15] {
        let (script, [liar, honest]) = holders([4, 10]);
        let mut fetch = Fetch::start(script, &liar, chunks(12) + 1);
        let wanted = [fetch.wanted(&liar), fetch.wanted(&honest)];
        fetch.bring(&liar, wanted[0][0]);
        let (_, begin, _) = wanted[0][1];
        let mut messages = fetch.messages(wanted[0][1]);
        let Message::Leaf { bytes, .. } = &mut messages[1 + leaf] else { unreachable!() };
        let mut wrong = bytes.to_vec();
        *wrong.last_mut().expect("a leaf") ^= 1;
        *bytes = wrong.into();
        for message in messages {
            fetch.script.say(&liar, message);
        }
        let ended = fetch.script.disconnects();
        assert!(
            matches!(&ended[..], [(who, Disconnect::FailedVerification(_))] if *who == liar.node()),
            "{leaf}"
        );
        assert!(fetch.script.fabric.hit_ratio(liar.node()) < 0.01, "{leaf}");
        assert_eq!(
            fetch.script.fabric.counters().wasted,
            LEAF,
            "the connection is closed before the next leaf is read ({leaf})"
        );
        wanted[1].iter().for_each(|wanted| fetch.bring(&honest, *wanted));
        fetch.bring_all(&honest);
        fetch.assert_delivered();
        for (place, times) in fetch.asked.range(begin..begin + u64::from(CHUNK)) {
            let kept = *place < begin + leaf as u64 * LEAF;
            assert_eq!(*times, if kept { 1 } else { 2 }, "leaf {leaf}, byte {place}");
        }
        assert_eq!(fetch.asked[&wanted[0][0].1], 1, "what held is kept ({leaf})");
        assert_eq!(fetch.script.fabric.counters().failed_verifications, 1);
    }
}

#[test]
fn leaves_of_a_lost_holder_are_not_asked_for_again() {
    let (script, [lost, honest]) = holders([4, 10]);
    let mut fetch = Fetch::start(script, &lost, chunks(1) * 20);
    let wanted = [fetch.wanted(&lost), fetch.wanted(&honest)];
    let (_, begin, _) = wanted[0][0];
    // Every third leaf arrives, so ranges of two are missing.
    let messages = fetch.messages(wanted[0][0]);
    let some =
        messages.into_iter().enumerate().filter(|(n, _)| n % 3 == 0).map(|(_, message)| message);
    for message in some {
        fetch.script.say(&lost, message);
    }
    fetch.script.give(Input::PeerDown(lost.node()));
    wanted[1].iter().for_each(|wanted| fetch.bring(&honest, *wanted));
    fetch.bring_all(&honest);
    fetch.assert_delivered();
    for (leaf, (place, times)) in fetch.asked.range(begin..begin + u64::from(CHUNK)).enumerate() {
        assert_eq!(*times, if leaf % 3 == 2 { 1 } else { 2 }, "leaf {leaf} at {place}");
    }
    assert_eq!(fetch.script.fabric.counters().wasted, 0);
}

#[test]
fn chunks_of_a_silent_holder_are_asked_of_others() {
    let (script, [near, silent]) = holders([4, 10]);
    let mut fetch = Fetch::start(script, &near, chunks(16));
    let (mut brought, held) = (0, fetch.wanted(&silent).len());
    assert_eq!(held, CHUNKS_IN_FLIGHT);
    let start = fetch.script.now;
    while fetch.script.fabric.in_flight() > 0 {
        fetch.script.pass(ms(5));
        fetch.script.answer_heartbeats(&near);
        brought += fetch.bring_all(&near);
        assert!(
            fetch.script.now - start < ms(200),
            "it does not take its whole patience: {brought}"
        );
    }
    assert_eq!(brought, 16);
    fetch.assert_delivered();
}

#[test]
fn a_holder_of_another_answer_is_left_out_and_keeps_its_score() {
    for (refusal, n) in [("not held", 0), ("busy", 1)] {
        let (script, [near, far]) = holders([4, 10]);
        let mut fetch = Fetch::start(script, &near, chunks(20));
        let (first, refused) = (fetch.wanted(&near), fetch.wanted(&far));
        let (ask, ..) = refused[0];
        fetch
            .script
            .say(&far, if n == 0 { Message::NotHeld { ask } } else { Message::Busy { ask } });
        for wanted in first {
            fetch.bring(&near, wanted);
        }
        fetch.bring_all(&near);
        assert!(fetch.wanted(&far).is_empty(), "{refusal}");
        fetch.assert_delivered();
        assert!(fetch.script.fabric.hit_ratio(far.node()) > 0.99, "{refusal}");
        assert_eq!(
            fetch.script.fabric.holders().holders(request(1).0.fingerprint()).len(),
            2,
            "{refusal}"
        );
    }
}

#[test]
fn the_answer_is_computed_if_no_holder_is_left() {
    let (script, [near, far]) = holders([4, 10]);
    let mut fetch = Fetch::start(script, &near, chunks(20));
    let wanted = fetch.wanted(&near);
    fetch.bring(&near, wanted[0]);
    fetch.script.give(Input::PeerDown(far.node()));
    assert_eq!(fetch.computes(), 0);
    fetch.script.give(Input::PeerDown(near.node()));
    assert_eq!(fetch.computes(), 1);
    assert!(fetch.script.fabric.flight_of_ask.is_empty());
    assert!(fetch.script.deliveries().is_empty());
}

#[test]
fn a_lead_without_the_answer_is_removed_from_the_index() {
    let (script, [holder]) = holders([4]);
    let mut fetch = Fetch::start(script, &holder, chunks(3));
    let (ask, ..) = fetch.wanted(&holder)[0];
    fetch.script.say(&holder, Message::NotHeld { ask });
    assert_eq!(fetch.computes(), 1);
    assert!(fetch.script.fabric.holders().holders(request(1).0.fingerprint()).is_empty());
    assert!(fetch.script.fabric.hit_ratio(holder.node()) < 1.0);
}

#[test]
fn a_holder_that_connects_becomes_a_source() {
    let (mut script, [near, late]) = holders([4, 10]);
    script.give(Input::PeerDown(late.node()));
    let mut fetch = Fetch::start(script, &near, chunks(30));
    let first = fetch.wanted(&near);
    fetch.script.join(&late, ms(4));
    let second = fetch.wanted(&late);
    assert_eq!((first.len(), second.len()), (CHUNKS_IN_FLIGHT, CHUNKS_IN_FLIGHT));
    for wanted in second {
        fetch.bring(&late, wanted);
    }
    assert!(fetch.bring_all(&late) > 0);
    for wanted in first {
        fetch.bring(&near, wanted);
    }
    fetch.bring_all(&near);
    fetch.assert_delivered();
}

/// Holders serve, stall, refuse, disconnect and lie in random order. The reply is delivered if one
/// honest holder stays, and it is never wrong.
#[test]
fn any_mix_of_holders_leads_to_the_whole_reply_or_to_computing() {
    for seed in 0..60_u64 {
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) + 1;
        let mut random = |below: u64| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state % below
        };
        let (script, remotes) = holders([3, 4, 5, 6]);
        let mut fetch = Fetch::start(
            script,
            &remotes[0],
            chunks(1 + usize::try_from(random(20)).expect("small")) + 1,
        );
        let mut queues = [const { Vec::new() }; 4];
        let (mut gone, stays) = (BTreeSet::new(), random(5));
        for _ in 0..4000 {
            if fetch.script.fabric.in_flight() == 0 || fetch.computes() > 0 {
                break;
            }
            let n = usize::try_from(random(4)).expect("small");
            let fresh = fetch.wanted(&remotes[n]);
            queues[n].extend(fresh);
            match random(40) {
                0 if n as u64 != stays => {
                    fetch.script.give(Input::PeerDown(remotes[n].node()));
                    gone.insert(n);
                }
                1 if n as u64 != stays => {
                    if let Some((ask, ..)) = queues[n].pop() {
                        fetch.script.say(&remotes[n], Message::NotHeld { ask });
                    }
                }
                2 if n as u64 != stays => {
                    if let Some(wanted) = queues[n].pop() {
                        let mut messages = fetch.messages(wanted);
                        let at = usize::try_from(random(messages.len() as u64)).expect("small");
                        match &mut messages[at] {
                            Message::Leaves { proof, .. } => proof.leaves[0] = [1; 32],
                            Message::Leaf { bytes, .. } | Message::ProvenChunk { bytes, .. } => {
                                *bytes = vec![9; bytes.len()].into();
                            }
                            other => panic!("{other:?}"),
                        }
                        for message in messages {
                            fetch.script.say(&remotes[n], message);
                        }
                        gone.insert(n);
                    }
                }
                // A part of a chunk.
                4 if n as u64 != stays => {
                    if let Some(wanted) = queues[n].pop() {
                        let messages = fetch.messages(wanted);
                        let part = usize::try_from(random(messages.len() as u64)).expect("small");
                        for message in messages.into_iter().take(part) {
                            fetch.script.say(&remotes[n], message);
                        }
                    }
                }
                3 => {
                    fetch.script.pass(ms(random(300)));
                    for remote in &remotes {
                        fetch.script.answer_heartbeats(remote);
                    }
                }
                _ if !queues[n].is_empty() => {
                    let first = queues[n].remove(0);
                    fetch.bring(&remotes[n], first);
                }
                _ => fetch.script.pass(ms(1)),
            }
        }
        if fetch.computes() > 0 {
            assert!(stays == 4, "seed {seed}: an honest holder was there ({gone:?} gone)");
        } else {
            fetch.assert_delivered();
        }
    }
}

#[test]
fn a_holder_that_connects_during_a_transfer_becomes_a_further_source() {
    for late in 1..6 {
        let (mut script, remotes) = holders([2, 3, 4, 5, 6, 7]);
        script.give(Input::PeerDown(remotes[late].node()));
        let mut fetch = Fetch::start(script, &remotes[0], chunks(60));
        fetch.script.join(&remotes[late], ms(3));
        assert!(!fetch.wanted(&remotes[late]).is_empty(), "holder {late}");
    }
}
