//! Holds the bytes of every message, with every variant of every enum in it, for each version.

use std::collections::BTreeSet;

use super::*;
use crate::wire::golden::{check, line, samples_without};

/// The variants that came after the oldest version, each with the version that added it.
const ADDED: &[(&str, u8)] = &[
    ("Call::Commit", 12),
    ("Response::Commit", 12),
    ("Call::Names", 13),
    ("Response::Names", 13),
    ("Call::Stream", 13),
    ("Response::Stream", 13),
    ("Call::ReconcileSlots", 13),
    ("Response::Reconciled", 13),
    ("Call::Copies", 13),
    ("Response::Copies", 13),
    ("Call::RetractedHereOnly", 13),
    ("Call::Fleet", 13),
    ("Response::Fleet", 13),
    ("Call::Activity", 13),
    ("Response::Activity", 13),
    ("Call::Clients", 14),
    ("Response::Clients", 14),
    ("Call::GetOnTerms", 14),
    ("Call::WithdrawReplaced", 14),
    ("Call::ForgetResults", 14),
    ("Call::WithdrawExpired", 14),
    ("Call::Home", 14),
    ("Response::Home", 14),
    ("Call::PlaceTool", 14),
    ("Call::TakeTool", 14),
    ("Response::Taken", 14),
    ("Call::ReleaseJob", 14),
    ("Call::Trust", 14),
    ("Response::Trust", 14),
    ("Call::Delay", 14),
    ("Response::Delay", 14),
    ("Call::DeviceClass", 14),
    ("Response::DeviceClass", 14),
    ("Call::Bucket", 14),
    ("Response::Bucket", 14),
    ("ToNode::EvalOnTerms", TERMS_VERSION),
];

/// The messages of type `T` that a version has, by name.
fn messages<T: DeserializeOwned>(root: &str, version: u8) -> Vec<(String, T)> {
    let later = ADDED.iter().filter(|(_, since)| *since > version).map(|(name, _)| *name);
    samples_without(root, &later.collect::<Vec<_>>())
}

fn framed<T: Serialize + DeserializeOwned>(root: &str, version: u8) -> Vec<String> {
    let frame = |(name, message): (String, T)| {
        let (message, mut frame) = (encode(300, &message).unwrap(), bytes::BytesMut::new());
        let (number, decoded) = decode::<T>(&message).expect(&name);
        assert_eq!(encode(number, &decoded).unwrap(), message, "{name}");
        tokio_util::codec::Encoder::encode(&mut codec(), message, &mut frame).unwrap();
        line(&format!("{root}/{name}"), &frame)
    };
    messages(root, version).into_iter().map(frame).collect()
}

fn lines(version: u8) -> BTreeSet<String> {
    // What a client sends as `Data` after `Evaluate`.
    let outcomes = messages::<Result<Evaluated, EvalError>>("Outcome", version).into_iter();
    let outcomes = outcomes.map(|(name, outcome)| {
        line(&format!("Outcome/{name}"), &postcard::to_vec(&outcome).unwrap())
    });
    let (to_node, to_client) =
        (framed::<ToNode>("ToNode", version), framed::<ToClient>("ToClient", version));
    outcomes.chain(to_node).chain(to_client).collect()
}

#[test]
fn every_message_has_the_bytes_of_its_version() {
    let mut earlier = BTreeSet::new();
    for version in OLDEST_VERSION..=VERSION {
        let all = lines(version);
        check(&[&format!("control-{version}.txt")], all.difference(&earlier).cloned());
        earlier = all;
    }
}

#[test]
fn a_version_adds_only_calls_and_responses() {
    for (name, since) in ADDED {
        let is_call = ["Call::", "ToNode::", "Response::"].iter().any(|it| name.starts_with(it));
        assert!(is_call, "an old client could not read {name}");
        assert!((OLDEST_VERSION + 1..=VERSION).contains(since), "{name}");
    }
}

#[test]
fn every_call_knows_the_version_that_added_it() {
    let mut earlier = Vec::new();
    for version in OLDEST_VERSION..=VERSION {
        let calls = messages::<Call>("Call", version);
        for (name, call) in &calls {
            let is_new = !earlier.contains(&std::mem::discriminant(call));
            assert!(!is_new || call.since() == version, "{name} came with version {version}");
        }
        earlier = calls.iter().map(|(_, call)| std::mem::discriminant(call)).collect();
    }
}
