//! Reconciling slots, observers, and what a node logs about slots.

use std::fs::{self, File};

use evalmesh::Node;
use evalmesh::eval::Origin;
use evalmesh::slot::{Registration, SlotError, SlotKind, SlotLimits};

use crate::cli::{Folder, Up, evalmesh, guest, text, wait_for, with_input};

fn observer(name: &str) -> Registration {
    let code =
        wat::parse_str(include_str!("../fixtures/conformance/observe.wat")).expect("a module");
    let (name, limits) = (name.parse().expect("a name"), SlotLimits::default());
    Registration { name, kind: SlotKind::Observe, code: code.into(), limits, probe: None }
}

fn table(name: &str, program: &str, kind: &str) -> String {
    format!("[[slot]]\nname = '{name}'\nprogram = '{program}'\nkind = '{kind}'\n")
}

#[test]
fn reconcile_keeps_only_the_listed_slots_and_the_node_logs_calls_and_removals() {
    let folder = Folder::new();
    let (data, list, log) = (folder.path("data"), folder.path("slots.toml"), folder.path("log"));
    let mut up = crate::support::evalmesh();
    up.args(["up", "--no-gpu", "--data", &data]).env("EVALMESH_LOG", "evalmesh::node::slots=debug");
    let process = up.stderr(File::create(&log).expect("a file")).spawn().expect("it starts");
    let node = Up { data: data.clone(), process };
    wait_for("the node", || !node.status().is_empty());
    fs::copy(guest("rot13"), folder.path("rot13.wasm")).expect("copied");
    let reconcile = |content: &str| {
        fs::write(&list, content).expect("written");
        let output = evalmesh(&["slot", "reconcile", &list, "--data", &data]);
        (output.status.code(), text(&output.stdout) + &text(&output.stderr))
    };
    let slots = || text(&evalmesh(&["slot", "list", "--data", &data]).stdout);
    let [a, b, c, d] = ["a", "b", "c", "d"].map(|name| table(name, "rot13.wasm", "shape"));
    assert_eq!(reconcile(&format!("{a}{b}{c}")), (Some(0), "added a\nadded b\nadded c\n".into()));

    let before = slots();
    for (content, code, expected) in [
        (format!("{d}{}", table("e", "rot13.wasm", "filter")), 11, "slot `e` of kind filter"),
        (format!("{d}{d}"), 11, "named twice"),
        (format!("{d}cpu = 'soon'"), 2, "slots.toml:5: "),
        (format!("{d}porbe = 'x'"), 2, "slots.toml:5: unknown field `porbe`"),
        (String::new(), 2, "missing field `slot`"),
    ] {
        let (found, said) = reconcile(&content);
        assert!(found == Some(code) && said.contains(expected), "{content}: {found:?}: {said}");
        assert_eq!(slots(), before);
    }

    let changes = "added d\nreplaced b\nunchanged a\nremoved c\n".to_owned();
    assert_eq!(reconcile(&format!("{a}{b}memory = '1MiB'\n{d}")), (Some(0), changes));
    for _ in 0..2 {
        assert_eq!(text(&with_input(&["call", "--data", &data, "a"], "abc").stdout), "nop");
    }
    assert!(evalmesh(&["slot", "remove", "d", "--data", &data]).status.success());
    let after = slots();
    node.stop();
    assert_eq!((slots(), after.lines().count()), (after.clone(), 2), "after a restart");
    let log = fs::read_to_string(log).expect("a log");
    assert_eq!(log.matches("slot removed").count(), 2, "{log}");
    for expected in [
        "slot removed slot=c version=1 program=",
        "slot removed slot=d version=1 program=",
        "slot called slot=a version=1 origin=computed status=Exit(0)",
        "slot called slot=a version=1 origin=ram status=Exit(0)",
    ] {
        assert!(log.contains(expected), "{expected}: {log}");
    }
}

#[tokio::test]
async fn an_observer_runs_for_every_call_in_the_owner_and_from_another_handle() {
    let folder = Folder::new();
    let owner = Node::builder().data_dir(folder.path("data")).control().start().expect("it starts");
    let client = Node::open(folder.path("data")).await.expect("it opens");
    let (old, new) = (observer("old"), observer("new"));
    owner.reconcile_slots(std::slice::from_ref(&old)).expect("registered");
    let twice = client.reconcile_slots(&[new.clone(), new.clone()]).await;
    assert!(matches!(twice, Err(SlotError::Twice { .. })), "{twice:?}");
    let changes = client.reconcile_slots(std::slice::from_ref(&new)).await.expect("registered");
    assert_eq!((changes.added, changes.evicted), (vec![new.name.clone()], vec![old.name]));

    let input = || Some("the same".into());
    for _ in 0..2 {
        let here = owner.call_slot(&new.name, None, Vec::new(), input());
        let there = client.call_slot(&new.name, None, Vec::new(), input());
        for answer in <[_; 2]>::from(tokio::join!(here, there)) {
            let answer = answer.expect("an answer");
            assert_eq!((answer.origin, answer.recorded), (Origin::Computed, false));
            assert!(owner.get(answer.id).await.is_err());
        }
    }
    client.close().await;
    owner.close().await;
}
