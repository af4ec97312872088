//! What nodes inside a program count and report. `tests/operations/operate.py` has the command
//! line.

use std::time::Duration;

use evalmesh::{Call, Host, Network, Node, Policy, Role, ToolError};

use crate::cli::{Folder, evalmesh, text};

/// The value of a series, or 0 if there is none.
async fn metric(host: &Host, series: &str) -> u64 {
    let metrics = host.metrics().await.expect("metrics");
    let value =
        metrics.lines().find_map(|line| line.strip_prefix("evalmesh_")?.strip_prefix(series));
    value.map_or(0, |value| value.trim().parse().expect("a count"))
}

#[tokio::test]
async fn each_call_of_a_tool_counts_once_in_whichever_process() {
    let folder = Folder::new();
    let (data, file) = (folder.path("data"), folder.path("input"));
    let owner = Node::open(&data).await.expect("a node");
    let client = Node::open(&data).await.expect("a client");
    let read = async |host: &Host| {
        let tool = host.tool("read", 1, async |call: Call, (): ()| {
            Ok::<_, ToolError>(call.read_to_string("input").await?)
        });
        tool.in_dir(folder.path("")).call(&()).await.expect("an answer");
    };
    std::fs::write(&file, "one").expect("written");
    read(&owner).await;
    read(&client).await;
    read(&client).await;
    std::fs::write(&file, "other").expect("written");
    read(&client).await;
    read(&owner.with(Policy::WriteOnly)).await;
    client.close().await;
    let hits = r#"hit_duration_seconds_count{kind="tool"}"#;
    let misses = r#"miss_duration_seconds_count{kind="tool"}"#;
    // A batch of the client's may still be on its way.
    for _ in 0..2000 {
        if metric(&owner, hits).await + metric(&owner, misses).await >= 5 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!((metric(&owner, hits).await, metric(&owner, misses).await), (2, 3));
    for reason in ["new", "changed", "forced"] {
        let series = format!(r#"misses_total{{kind="tool",reason="{reason}"}}"#);
        assert_eq!(metric(&owner, &series).await, 1, "{reason}");
    }
}

#[tokio::test]
async fn doctor_names_a_peer_whose_clock_is_wrong() {
    let folder = Folder::new();
    let up = folder.up("data", &["--no-gpu"]);
    let listen = vec!["127.0.0.1:0".parse().expect("an address")];
    let network = Network { listen, mdns: false, ..Network::default() };
    let peer = Node::builder().network(network).start().expect("a node");
    let invitation = peer.invite(Role::Member, 1, Duration::from_mins(1)).await.expect("invited");
    let joined = crate::cli::with_input(&["join", "--data", &up.data], &invitation.to_string());
    assert!(joined.status.success(), "{}", text(&joined.stderr));
    let clocks = || {
        let report = text(&evalmesh(&["doctor", "--data", &up.data]).stdout);
        report.lines().find(|line| line.contains(" clocks ")).unwrap_or_default().to_owned()
    };
    crate::cli::wait_for("the clocks to agree", || clocks().starts_with("ok"));
    peer.advance_clock(Duration::from_secs(7230));
    let line = clocks();
    assert!(line.starts_with("fault") && line.ends_with("is 2h 0m ahead of this one"), "{line}");
}
