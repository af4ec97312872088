//! `evalmesh invite`, `join` and `peers expel`, between processes on the loopback interface.

use crate::cli::{Folder, Up, evalmesh, lasting_address, run, text, wait_for, with_input};

/// Whether a process has a listening TCP socket. Only an administrator can see that, so for others
/// it is as expected.
#[cfg(target_os = "linux")]
fn listens(node: &Up, expected: bool) -> bool {
    let folder = format!("/proc/{}", node.process.id());
    let Ok(links) = std::fs::read_dir(format!("{folder}/fd")) else {
        crate::support::skip("only root can see the sockets of a node");
        return expected;
    };
    let own: Vec<_> =
        links.flatten().filter_map(|link| std::fs::read_link(link.path()).ok()).collect();
    let sockets = std::fs::read_to_string(format!("{folder}/net/tcp")).expect("it runs");
    // The fourth column is the state, where 0A is "listen", and the tenth one is the inode.
    sockets.lines().map(|line| line.split_whitespace().collect::<Vec<_>>()).any(|columns| {
        columns[3] == "0A" && own.contains(&format!("socket:[{}]", columns[9]).into())
    })
}

/// Joins with this line, and expects an exit code and a part of the message.
#[track_caller]
fn refused(data: &str, line: &str, code: i32, why: &str) {
    let output = with_input(&["join", "--data", data], line);
    let told = text(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{told}");
    assert!(told.contains(why) && told.contains("(hint: "), "{told}");
}

#[cfg(target_os = "linux")]
#[test]
fn a_node_opens_its_port_with_the_first_invitation() {
    let folder = Folder::new();
    let (a, b) = (folder.up("a", &[]), folder.up("b", &["--name", "b"]));
    assert!(!listens(&a, false) && a.line("fleet").starts_with("none"), "{}", a.line("fleet"));
    let line = a.invite(&[]);
    assert!(line.starts_with("127.0.0.1:") && line.lines().count() == 1, "{line}");
    assert!(listens(&a, true) && !listens(&b, false));
    let joined = with_input(&["join", "--data", &b.data], &line);
    let (out, told) = (text(&joined.stdout), text(&joined.stderr));
    assert_eq!(out, format!("{} {}\n", &a.line("node")[..64], a.line("listening")), "{told}");
    assert!(told.contains("joined as a member, and sees 1 peer"), "{told}");
    assert!(listens(&b, true));
    let peers = || text(&evalmesh(&["peers", "--data", &a.data]).stdout);
    wait_for("b to tell its name", || peers().contains(" b "));
    let peers = peers();
    let row = peers.lines().last().expect("b");
    let expected =
        [&b.line("node")[..10], "b", &b.line("listening"), "member", &a.line("node")[..10]];
    assert!(row.split_whitespace().take(5).eq(expected), "{peers}");
}

#[cfg(unix)]
#[test]
fn an_invitation_works_once_and_over_a_restart() {
    let (folder, address) = (Folder::new(), lasting_address());
    let a = folder.up("a", &["--listen", &address]);
    let line = a.invite(&[]);
    a.stop();
    let [b, c] = ["b", "c"].map(|name| folder.path(name));
    refused(&b, &line, 15, "cannot be reached");
    let a = folder.up("a", &["--listen", &address]);
    // The node does not run, so this command starts one for a moment.
    let joined = with_input(&["join", "--data", &b], &line);
    assert!(text(&joined.stderr).contains("`evalmesh up`"), "{}", text(&joined.stderr));
    assert!(text(&joined.stdout).starts_with(&a.line("node")[..64]), "it sees the inviter");
    refused(&c, &line, 27, "used up");
    let again = with_input(&["join", "--data", &b], &line);
    assert!(again.status.success(), "the same node may repeat it: {}", text(&again.stderr));
    refused(&c, &a.invite(&["--expires", "1ms"]), 27, "expired");
    refused(&c, &line[..line.len() - 5], 2, "cut off");
    refused(&c, "", 2, "empty");
    refused(&a.data, &line, 2, "this node made it");
    // It finds the fleet again without being told where it is.
    let b = folder.up("b", &[]);
    wait_for("the two to meet", || !b.line("peer").is_empty() && !a.line("peer").is_empty());
    assert!(run(&a.data, &[]).1.starts_with("computed "));
    assert!(run(&b.data, &["--accept", "own"]).1.starts_with("computed "), "a's does not do");
    let name = b.line("node")[..10].to_owned();
    b.stop();
    let all = || text(&evalmesh(&["peers", "--all", "--data", &a.data]).stdout);
    wait_for("b to be away", || {
        all().lines().any(|row| row.trim().starts_with(&name) && row.trim().ends_with("away"))
    });
}

#[test]
fn an_expelled_node_goes_with_those_that_it_invited() {
    let folder = Folder::new();
    let nodes = ["a", "b", "c", "d"].map(|name| folder.up(name, &[]));
    let [a, b, c, d] = &nodes;
    a.let_in(&b.data);
    a.let_in(&d.data);
    b.let_in(&c.data);
    let id = |node: &Up| node.line("node")[..64].to_owned();
    let met = |node: &Up, count| {
        wait_for("the nodes to meet", || {
            let peers = text(&evalmesh(&["peers", "--data", &node.data]).stdout);
            peers.lines().filter(|line| line.contains(" alive ")).count() == count
        });
    };
    for node in &nodes {
        met(node, 3);
    }
    let expel = |by: &Up, node: &str| {
        let output = evalmesh(&["peers", "expel", node, "--data", &by.data]);
        (text(&output.stderr), output.status.code())
    };
    assert!(run(&b.data, &[]).1.starts_with("computed "));
    let held = |node: &Up| run(&node.data, &["--cached-only"]).2;
    wait_for("d to get a copy", || held(d) == Some(0));
    let (told, code) = expel(d, &id(b));
    assert_eq!(code, Some(27), "{told}");
    assert!(told.contains(&id(a)[..10]) && told.contains("did not invite"), "{told}");
    assert_eq!(expel(d, &id(a)).1, Some(27), "the founder");
    assert_eq!(expel(a, "x").1, Some(27), "nobody");
    let (told, code) = expel(a, &id(b)[..12]);
    assert_eq!(code, Some(0), "{told}");
    assert!(told.contains(&id(c)[..10]), "{told}");
    met(a, 1);
    met(d, 1);
    wait_for("b to hear of it", || b.line("members").contains("no member"));
    assert!(run(&b.data, &[]).1.starts_with("ram "), "it goes on alone");
    assert_eq!((held(a), held(d)), (Some(125), Some(125)), "copies of its answer do not count");
    let reader = folder.path("reader");
    let joined = with_input(&["join", "--data", &reader], &a.invite(&["--reader"]));
    assert!(text(&joined.stderr).contains("as a reader"), "{}", text(&joined.stderr));
    let reader = folder.up("reader", &[]);
    let invited = evalmesh(&["invite", "--data", &reader.data]);
    assert_eq!(invited.status.code(), Some(27), "{}", text(&invited.stderr));
}

#[test]
fn a_node_finds_the_answers_of_the_fleet_as_soon_as_it_has_joined() {
    for role in [&["--reader"][..], &[]] {
        let folder = Folder::new();
        let (a, b) = (folder.up("a", &[]), folder.up("b", &[]));
        assert!(run(&a.data, &[]).1.starts_with("computed "));
        let joined = with_input(&["join", "--data", &b.data], &a.invite(role));
        assert!(text(&joined.stderr).contains("sees 1 peer"), "{}", text(&joined.stderr));
        let origin = run(&b.data, &[]).1;
        assert!(origin.starts_with("peer "), "{role:?}: {origin}");
    }
}
