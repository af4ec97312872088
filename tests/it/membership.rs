//! A fleet over the years, between processes on the loopback interface: backups, administrators,
//! names, machines that leave, and machines that come and go.

use std::fs;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::cli::{Folder, Up, evalmesh, lasting_address, run, text, wait_for, with_input};

/// Running nodes with these names. The first has invited the others, and all have met. Each can
/// come back to its address.
fn fleet<const N: usize>(folder: &Folder, names: [&str; N]) -> [Up; N] {
    let nodes =
        names.map(|name| folder.up(name, &["--name", name, "--listen", &lasting_address()]));
    nodes[1..].iter().for_each(|node| nodes[0].let_in(&node.data));
    for node in &nodes {
        let known = || peers(node).iter().filter(|peer| peer["name"].is_string()).count();
        wait_for("the nodes to meet", || known() == N - 1);
    }
    nodes
}

/// Runs a subcommand on a node. Returns its exit code and all that it printed.
fn on(data: &str, args: &[&str]) -> (i32, String) {
    let output = evalmesh(&[args, &["--data", data]].concat());
    (output.status.code().expect("it exits"), text(&output.stdout) + &text(&output.stderr))
}

#[track_caller]
fn expect((code, told): (i32, String), expected: i32, part: &str) -> String {
    assert!(code == expected && told.contains(part), "{code}: {told}");
    told
}

fn join(data: &str, line: &str) -> (i32, String) {
    let output = with_input(&["join", "--data", data], line);
    (output.status.code().expect("it exits"), text(&output.stderr))
}

fn objects(node: &Up, args: &[&str]) -> Vec<Value> {
    let lines = expect(on(&node.data, &[args, &["--format", "json"]].concat()), 0, "");
    lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

fn peers(node: &Up) -> Vec<Value> {
    objects(node, &["peers", "--all"])
}

/// The node with this id, if it is in the fleet.
fn peer(node: &Up, id: &str) -> Option<Value> {
    peers(node).into_iter().find(|peer| peer["node"] == id && peer["role"] != "none")
}

fn id(node: &Up) -> String {
    let status = expect(on(&node.data, &["status", "--format", "json"]), 0, "");
    serde_json::from_str::<Value>(&status).expect("JSON")["node"].as_str().expect("an id").into()
}

#[test]
fn a_restored_founder_admits_no_expelled_key_and_no_used_or_revoked_line() {
    let folder = Folder::new();
    let [desk, witness] = fleet(&folder, ["desk", "witness"]);
    let [once, many, leaked, spare] = ["1", "30", "1", "1"].map(|n| desk.invite(&["--uses", n]));
    let (file, address) = (format!("{}/fleet", desk.data), desk.line("listening"));
    let backup = fs::read(&file).expect("it is in a fleet");
    let (guest, rogue) = (folder.path("guest"), folder.up("rogue", &["--name", "rogue"]));
    expect(join(&guest, &once), 0, "joined");
    expect(join(&rogue.data, &many), 0, "joined");
    expect(on(&desk.data, &["invite", "revoke", &leaked]), 0, "revoked");
    let rogue_id = id(&rogue);
    wait_for("the witness to meet it", || peer(&witness, &rogue_id).is_some());
    expect(on(&desk.data, &["peers", "expel", &rogue_id[..10]]), 0, "expelled");
    let newcomer = folder.path("newcomer");
    expect(join(&newcomer, &many), 27, "unknown");
    // Whoever knows of this one knows of all before it.
    let last = folder.up("last", &[]);
    desk.let_in(&last.data);
    let last_id = id(&last);
    wait_for("the witness to know all", || peer(&witness, &last_id).is_some());
    desk.stop();
    fs::write(&file, backup).expect("restored");
    let desk = folder.up("desk", &["--listen", &address]);
    wait_for("the founder to hear", || peer(&desk, &last_id).is_some());

    assert_eq!(objects(&desk, &["invite", "list"]).len(), 1, "only the spare one is open");
    expect(join(&newcomer, &once), 27, "used up");
    expect(join(&newcomer, &many), 27, "unknown");
    expect(join(&newcomer, &leaked), 27, "unknown");
    let rogue_data = rogue.data.clone();
    rogue.stop();
    expect(join(&rogue_data, &many), 27, "unknown");
    expect(join(&rogue_data, &spare), 27, "was expelled");
    assert_eq!(peer(&desk, &rogue_id), None);
    expect(join(&newcomer, &spare), 0, "joined");
    expect(join(&rogue_data, &desk.invite(&[])), 0, "joined");
}

#[test]
fn an_administrator_expels_when_the_founder_is_gone() {
    let folder = Folder::new();
    let [desk, server, laptop, other] = fleet(&folder, ["desk", "server", "laptop", "other"]);
    let phone = folder.up("phone", &["--name", "phone"]);
    laptop.let_in(&phone.data);
    let (laptop_id, phone_id, server_id) = (id(&laptop), id(&phone), id(&server));
    expect(on(&server.data, &["peers", "expel", "laptop"]), 27, "did not invite");
    expect(on(&server.data, &["peers", "promote", "laptop"]), 27, "founded the fleet");
    expect(on(&desk.data, &["leave"]), 27, "no administrator");
    expect(on(&desk.data, &["peers", "promote", "server"]), 0, "(server) is an administrator");
    wait_for("it to be known", || peer(&other, &server_id).unwrap()["administrator"] == true);
    expect(on(&desk.data, &["leave"]), 0, "left the fleet");
    wait_for("the server to know", || {
        let (code, told) = on(&server.data, &["peers", "expel", "--dry-run", "LAPTOP"]);
        code == 0 && told.contains("(phone)")
    });
    let told =
        expect(on(&server.data, &["peers", "expel", "--dry-run", "laptop"]), 0, "would expel");
    assert!(told.contains(&laptop.line("listening")) && !told.contains("old"), "{told}");
    assert!(peer(&server, &laptop_id).is_some(), "a dry run changes nothing");
    expect(
        on(&server.data, &["peers", "expel", "laptop"]),
        0,
        &format!("{} (phone)", &phone_id[..10]),
    );
    wait_for("both to go", || [&laptop_id, &phone_id].iter().all(|id| peer(&other, id).is_none()));
    let laptop_data = laptop.data.clone();
    laptop.stop();
    expect(join(&laptop_data, &other.invite(&[])), 27, "was expelled");
    expect(join(&laptop_data, &server.invite(&[])), 0, "joined");
    wait_for("it to be back", || peer(&other, &laptop_id).is_some());
}

#[test]
fn machines_are_shown_and_found_by_name_also_when_they_are_away() {
    let folder = Folder::new();
    let [desk, laptop] = fleet(&folder, ["desk", "laptop"]);
    let (laptop_id, address) = (id(&laptop), laptop.line("listening"));
    let label = format!("{} (laptop)", &laptop_id[..10]);
    let question = run(&laptop.data, &[]).1.split(' ').nth(1).expect("the id").to_owned();
    wait_for("the answer to be known", || {
        on(&desk.data, &["holders", &question]).1.contains("laptop")
    });
    let origin = run(&desk.data, &["--accept", "laptop"]).1;
    assert!(origin.starts_with(&format!("peer {label} ")), "{origin}");
    let held = |whose: &str| run(&desk.data, &["--cached-only", "--accept", whose]);
    assert_eq!((held(&laptop_id[..10]).2, held("desk").2), (Some(0), Some(125)));
    assert!(held("tablet").1.contains("has the name `tablet`"));
    laptop.stop();
    desk.stop();
    let desk = folder.up("desk", &[]);
    expect(on(&desk.data, &["ledger", "tail"]), 0, &label);
    expect(on(&desk.data, &["explain", &question]), 0, &format!("{laptop_id} (laptop)"));
    let away = peer(&desk, &laptop_id).expect("a member");
    let shown = ["name", "address", "version", "state"].map(|key| away[key].as_str().unwrap());
    assert_eq!(shown, ["laptop", &address, env!("CARGO_PKG_VERSION"), "away"]);
    assert!(away["last_seen_us"].is_u64());
    let twin = folder.up("twin", &["--name", "laptop"]);
    desk.let_in(&twin.data);
    wait_for("its name", || peers(&desk).iter().all(|peer| peer["name"] == "laptop"));
    expect(on(&desk.data, &["peers", "expel", "laptop"]), 27, "several nodes");
    assert_eq!(peers(&desk).len(), 2);
}

#[test]
fn a_machine_that_leaves_takes_neither_answers_nor_guests_with_it() {
    let folder = Folder::new();
    let [desk, laptop] = fleet(&folder, ["desk", "laptop"]);
    let phone = folder.up("phone", &[]);
    laptop.let_in(&phone.data);
    let (laptop_id, phone_id) = (id(&laptop), id(&phone));
    run(&laptop.data, &[]);
    wait_for("a copy", || run(&desk.data, &["--cached-only"]).2 == Some(0));
    assert_eq!(expect(on(&laptop.data, &["leave"]), 0, ""), "left the fleet\n");
    wait_for("it to be gone", || peer(&desk, &laptop_id).is_none());
    assert!(peer(&desk, &phone_id).is_some());
    for node in [&desk, &laptop] {
        assert_eq!(run(&node.data, &["--cached-only"]).2, Some(0));
    }
    assert!(!fs::exists(format!("{}/fleet", laptop.data)).unwrap() && peers(&laptop).is_empty());
    expect(on(&laptop.data, &["leave"]), 24, "in no fleet");
    desk.let_in(&laptop.data);
    wait_for("it to be back", || peer(&phone, &laptop_id).is_some_and(|it| it["state"] == "alive"));
}

#[test]
fn invitations_are_listed_and_revoked() {
    let folder = Folder::new();
    let desk = folder.up("desk", &[]);
    assert!(objects(&desk, &["invite", "list"]).is_empty());
    let line = desk.invite(&["--reader", "--uses", "5"]);
    let (first, second) = line.split_at(90);
    expect(join(&folder.path("a"), &format!("\n```\n\"{first}\n\n{second}\"\n```")), 0, "reader");
    let table = expect(on(&desk.data, &["invite", "list"]), 0, "1 of 5");
    let listed = objects(&desk, &["invite", "list"]);
    let name = listed[0]["id"].as_str().expect("an id");
    assert!(table.contains(name) && !line.contains(name), "{table}");
    expect(on(&desk.data, &["invite", "revoke", ""]), 27, "no such invitation");
    expect(on(&desk.data, &["invite", "revoke", name]), 0, name);
    assert!(objects(&desk, &["invite", "list"]).is_empty());
    expect(join(&folder.path("b"), &line), 27, "unknown");
    assert_eq!(peers(&desk).len(), 1, "the reader stays");
}

#[test]
fn runners_join_from_a_variable_or_a_file_and_are_forgotten() {
    let folder = Folder::new();
    let [desk, server] = fleet(&folder, ["desk", "server"]);
    let line = server.invite(&["--member-for", "1s", "--uses", "100000"]);
    let file = folder.path("secret");
    fs::write(&file, format!("'{line}'")).expect("written");
    let command = |verb: &str, name: &str| {
        let mut command: Command = crate::support::evalmesh();
        command.args([verb, "--data", &folder.path(name)]).env("EVALMESH_NO_DAEMON", "1");
        command.stdin(Stdio::null());
        command
    };
    for command in [
        command("join", "a").env("EVALMESH_INVITATION", &line),
        command("join", "b").env("EVALMESH_INVITATION", "").env("EVALMESH_INVITATION_FILE", &file),
        command("join", "c").args(["--file", &file]),
    ] {
        let output = command.output().expect("it runs");
        assert!(output.status.success(), "{}", text(&output.stderr));
    }
    expect(on(&folder.path("d"), &["join", "--file", &folder.path("none")]), 10, "cannot read");

    let mut up = command("up", "container");
    up.args(["--listen", "127.0.0.1:0", "--no-mdns"]).stderr(Stdio::null());
    up.env("EVALMESH_INVITATION", server.invite(&["--member-for", "1h"]));
    let container = Up { data: folder.path("container"), process: up.spawn().expect("it starts") };
    wait_for("only the container to be left", || {
        let short_lived = peers(&desk).into_iter().filter(|it| it["member_until_us"].is_u64());
        short_lived.map(|it| it["state"].clone()).eq(["alive"]) && peers(&desk).len() == 2
    });
    expect(on(&container.data, &["invite"]), 27, "short-lived");
    run(&container.data, &[]);
    wait_for("its answer to count", || run(&desk.data, &["--cached-only"]).2 == Some(0));
}

#[test]
fn simulated_decisions_about_members_hold_over_restores() {
    let scenario = evalmesh::sim::library::scenario("administrators").unwrap().unwrap();
    let mut guests_in = std::collections::BTreeSet::new();
    for seed in (0..8).chain([271]) {
        let run = evalmesh::Simulation::new(scenario.with_seed(seed)).run().expect("valid");
        assert_eq!(run.report.violations, [], "sim replay {seed} --scenario administrators");
        assert!(run.history.nodes.iter().any(|node| node.restored));
        // Those that are not in the fleet keep being refused.
        let late = run.history.accusations.iter().filter(|it| it.at.0.as_secs() > 17);
        guests_in.insert(!late.into_iter().any(|it| it.peer == 5));
    }
    assert_eq!(guests_in.len(), 2, "a guest ends up inside in some runs, and outside in others");
}
