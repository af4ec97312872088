//! `refresh` and `forget` reach answers that no lookup of their caller finds.

use evalmesh::sim::{self, Fleet};
use evalmesh::tools::Forget;
use evalmesh::{Call, Host, Tool, ToolError};

use super::SECOND;

/// If it runs, it reads `config` and looks for `other`, or the file named there. It gives `now`.
fn review(node: &Host, now: u32, other: Option<&'static str>) -> Tool<(), u32, ToolError> {
    let read = move |call: Call, (): ()| async move {
        let named = call.read_to_string("config").await?;
        call.exists(other.unwrap_or(&named)).await?;
        Ok(now)
    };
    node.tool("review", 1, read).observed().key(&())
}

fn write(fleet: &Fleet, index: usize, file: &str, text: &str) {
    std::fs::write(fleet.workspace(index).join(file), text).unwrap();
}

async fn call(fleet: &Fleet, index: usize, config: &str, now: u32) -> u32 {
    write(fleet, index, "config", config);
    let call = move |node: Host| async move { review(&node, now, None).call(&()).await };
    fleet.spawn(index, call).join().await.unwrap().value
}

async fn refresh(fleet: &Fleet, index: usize, other: Option<&'static str>) {
    write(fleet, index, "config", "b");
    let refresh = move |node: Host| async move { review(&node, 3, other).refresh(&()).await };
    fleet.spawn(index, refresh).join().await.unwrap();
    fleet.sleep(5 * SECOND).await;
}

/// Leaves two answers. The second has not read the file `a`, which is in its key nevertheless.
async fn record_both(fleet: &Fleet, index: usize) {
    assert_eq!([call(fleet, index, "a", 1).await, call(fleet, index, "b", 2).await], [1, 2]);
    fleet.sleep(5 * SECOND).await;
}

#[test]
fn undoing_an_edit_does_not_undo_a_refresh() {
    for (other, clock_jump) in [(None, 0), (Some("c"), 0), (None, -3600)] {
        sim::fleet(2).seeds(1).run(async |fleet| {
            record_both(&fleet, 1).await;
            fleet.jump_clock(1, clock_jump);
            write(&fleet, 1, "a", "");
            refresh(&fleet, 1, other).await;
            std::fs::remove_file(fleet.workspace(1).join("a")).unwrap();
            assert_eq!([call(&fleet, 1, "b", 4).await, call(&fleet, 0, "b", 5).await], [4, 4]);
            assert_eq!(call(&fleet, 1, "a", 6).await, 1, "that is for other inputs");
        });
    }
}

#[tokio::test]
async fn a_node_without_a_fleet_reaches_its_other_keys_too() {
    let (node, dir) = (evalmesh::Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
    let host = Host::from(node);
    let tool = |now| review(&host, now, None).in_dir(dir.path()).strict();
    let call = async |config: &str, now| {
        std::fs::write(dir.path().join("config"), config).unwrap();
        tool(now).call(&()).await.unwrap().value
    };
    assert_eq!([call("a", 1).await, call("b", 2).await], [1, 2]);
    std::fs::write(dir.path().join("a"), "").unwrap();
    tool(3).refresh(&()).await.unwrap();
    std::fs::remove_file(dir.path().join("a")).unwrap();
    assert_eq!([call("a", 4).await, call("b", 4).await], [1, 4]);
    assert!(tool(0).forget(&()).await.unwrap());
    assert_eq!([call("a", 5).await, call("b", 6).await], [5, 6]);
}

#[test]
fn a_refresh_reaches_another_key_on_a_member_that_is_off() {
    sim::fleet(3).seeds(2).run(async |fleet| {
        record_both(&fleet, 2).await;
        assert_eq!(call(&fleet, 1, "a", 9).await, 1);
        fleet.crash(2);
        write(&fleet, 1, "a", "");
        refresh(&fleet, 1, None).await;
        fleet.restart(2);
        fleet.sleep(20 * SECOND).await;
        assert_eq!([call(&fleet, 2, "a", 4).await, call(&fleet, 2, "b", 4).await], [1, 4]);
    });
}

#[test]
fn forgetting_reaches_what_only_others_hold_as_far_as_the_node_has_a_say() {
    for (by_path, forgetter) in [(true, 0), (false, 0), (true, 1), (false, 1)] {
        sim::fleet(3).seeds(1).run(async |fleet| {
            record_both(&fleet, 2).await;
            // Later answers are valid, although the retraction is dated after them.
            fleet.jump_clock(forgetter, 3600);
            let forget = move |node: Host| async move {
                if by_path {
                    node.forget(Forget::Read("b".to_owned())).await.unwrap();
                } else {
                    review(&node, 0, None).forget(&()).await.unwrap();
                }
            };
            fleet.spawn(forgetter, forget).join().await;
            fleet.sleep(5 * SECOND).await;
            let is_administrator = forgetter == 0;
            let expected = if is_administrator { [3, 3, 3] } else { [2, 4, 4] };
            let on_producer = call(&fleet, 2, "b", 3).await;
            let here = call(&fleet, forgetter, "b", 4).await;
            assert_eq!([on_producer, here, call(&fleet, forgetter, "b", 5).await], expected);
            assert_eq!(call(&fleet, forgetter, "a", 6).await, if by_path { 1 } else { 6 });
        });
    }
}
