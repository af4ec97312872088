//! Three agents with a bug that needs a fault. Each is found and shrunk, and passes once mended.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;

use evalmesh::Sources;
use evalmesh::sim::FaultKind;

use super::*;

/// Returns the failure with the bug, which needs one or two of the faults.
fn find(nodes: usize, test: impl AsyncFn(Fleet, bool)) -> sim::Failure {
    let seeds = |count| fleet(nodes, count).scenario(stormy());
    let failure = seeds(200).try_run(async |fleet| test(fleet, true).await).expect_err("a bug");
    assert!(matches!(failure.faults().len(), 1 | 2), "{failure}");
    assert!(failure.to_string().contains("of the seed's 8 faults"), "{failure}");
    seeds(failure.seed() + 2).run(async |fleet| test(fleet, false).await);
    failure
}

#[test]
fn a_double_payment() {
    let failure = find(3, async |fleet, has_bug| {
        // The bank charges once for each idempotency key.
        let bank = Rc::new(RefCell::new(BTreeSet::new()));
        let charges = Rc::clone(&bank);
        let agent = move |node: Host| {
            let bank = Rc::clone(&bank);
            async move {
                // The bug: the key comes from an answer that is not recorded.
                let key = if has_bug { model(&node).volatile() } else { model(&node) };
                let key = key.call(&1).await.unwrap().value;
                bank.borrow_mut().insert(key);
                model(&node).call(&2).await.unwrap();
            }
        };
        fleet.spawn(0, agent).join().await;
        assert_eq!(charges.borrow().len(), 1, "paid twice");
    });
    assert!(failure.to_string().contains("paid twice"), "{failure}");
    assert_eq!(
        (failure.faults()[0].kind, &failure.faults()[0].nodes[..]),
        (FaultKind::Crash, &[0][..])
    );
}

#[test]
fn a_stale_read() {
    let failure = find(3, async |fleet, has_bug| {
        for version in ["1", "2", "3"] {
            // The bug: all versions have one key, and the reader trusts that it has the latest.
            let key = if has_bug { "plan".to_owned() } else { format!("plan {version}") };
            let own_key = key.clone();
            let write = move |node: Host| {
                let key = own_key.clone();
                async move { node.notes("plans").record(key, version, Sources::none()).await }
            };
            fleet.spawn(0, write).join().await.unwrap();
            fleet.sleep(2 * SECOND).await;
            let read = move |node: Host| {
                let key = key.clone();
                async move {
                    loop {
                        match node.notes("plans").lookup(&key).await {
                            Ok(plan) => return plan,
                            Err(_) => sleep(SECOND).await,
                        }
                    }
                }
            };
            assert_eq!(fleet.spawn(1, read).join().await, version, "stale");
        }
    });
    assert!(failure.to_string().contains("stale"), "{failure}");
}

#[test]
fn a_hang_after_a_crash() {
    async fn build(_: Call, lock: PathBuf) -> Result<(), ToolError> {
        while std::fs::File::create_new(&lock).is_err() {
            sleep(SECOND).await;
        }
        sleep(3 * SECOND).await;
        Ok(std::fs::remove_file(lock)?)
    }
    let failure = find(2, async |fleet, has_bug| {
        let lock = fleet.workspace(0).join("lock");
        let agent = move |node: Host| {
            // The bug: a lock that a crash has left stays.
            if !has_bug {
                drop(std::fs::remove_file(&lock));
            }
            let lock = lock.clone();
            async move { node.tool("build", 1, build).volatile().call(&lock).await.unwrap() }
        };
        fleet.spawn(0, agent).join().await;
    });
    let text = failure.to_string();
    assert!(text.contains("deadlock") && text.contains("calls the tool `build`"), "{text}");
    assert_eq!(failure.faults()[0].kind, FaultKind::Crash);
}
