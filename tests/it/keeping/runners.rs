//! Machines that end, move or fill their disks: what is handed over, and what the others report.

use super::*;

const KEEPER: &str = "keep = true\nname = \"server\"";
const BUILD: &[&str] = &["sh", "-c", "sleep 0.2; seq 300000 > out"];
const HANDED_OVER: &str = "the keeper server has this node's answers";

fn guest_of(inviter: &Machine, options: &[&str]) -> Machine {
    let machine = Machine::new("name = \"runner\"");
    machine.join(inviter, options);
    wait_for("the inviter's name", || machine.status()["peers"][0]["name"].is_string());
    machine
}

fn runner_of(inviter: &Machine) -> Machine {
    guest_of(inviter, &["--member-for", "1d"])
}

fn signal(name: &str, pid: &Value) {
    let status = crate::support::command("kill").args([name, &pid.to_string()]).status();
    assert!(status.expect("kill runs").success());
}

fn doctor(machine: &Machine) -> String {
    machine.home.ran(&["doctor"]).0
}

#[test]
fn a_runner_hands_its_answers_over_however_it_ends() {
    let keeper = Machine::new(KEEPER);
    let [stopped, leaving, terminated] = [(); 3].map(|()| runner_of(&keeper));
    assert!(!stopped.hits(&["--local", "sh", "-c", "echo private"]));
    assert!(!stopped.hits(BUILD));
    let told = stopped.ok(&["stop"]).1;
    assert!(told.contains(HANDED_OVER), "{told}");
    assert!(keeper.hits(BUILD));

    let id = leaving.queens(5);
    assert!(leaving.ok(&["leave"]).1.contains(HANDED_OVER));
    assert!(keeper.has_record(&id));

    let id = terminated.queens(6);
    signal("-TERM", &terminated.status()["pid"]);
    let log = || fs::read_to_string(terminated.path("data/background.log")).expect("a log");
    wait_for("the end", || log().contains(" stopped"));
    assert!(log().contains(HANDED_OVER) && keeper.has_record(&id), "{}", log());
}

#[test]
fn stop_says_what_a_small_or_suspended_keeper_lacks_and_a_reader_does_not_wait() {
    let keeper = Machine::new(&format!("{KEEPER}\ndisk_budget = \"8MiB\""));
    let runner = runner_of(&keeper);
    runner.picture(11_000);
    let told = runner.ok(&["stop"]).1;
    assert!(told.contains("server has left out 1 of them"), "{told}");

    let machines = [runner_of(&keeper), guest_of(&keeper, &["--reader"])];
    let pid = &keeper.status()["pid"];
    signal("-STOP", pid);
    let [runner, reader] = machines.each_ref().map(|it| it.home.ran(&["stop", "--wait", "2s"]));
    signal("-CONT", pid);
    assert!(runner.1.contains("may be only on this machine") && runner.2 == 0, "{runner:?}");
    assert_eq!(reader.1, "stopped\n");
}

#[test]
fn a_keeper_copies_an_answer_once_the_one_that_stood_in_for_it_has_gone() {
    let keeper = Machine::new(KEEPER);
    let (runner, desk) = (runner_of(&keeper), Machine::new("accept = 'own'"));
    desk.join(&keeper, &[]);
    let id = runner.queens(5);
    assert!(runner.ok(&["stop"]).1.contains(HANDED_OVER));
    assert_eq!(desk.queens(5), id);
    // Its listing has been checked once a later answer is there.
    let later = desk.queens(6);
    wait_for("the later answer", || keeper.has_record(&later));
    keeper.ok(&["peers", "expel", "runner"]);
    assert!(desk.ok(&["stop"]).1.contains(HANDED_OVER));
    assert!(keeper.has(&id));
}

#[test]
fn stop_says_that_a_keeper_does_not_trust_answers_whose_label_has_ended() {
    let [keeper, inviter] = office([KEEPER, "name = 'inviter'"]);
    wait_for("its name", || keeper.home.ran(&["peers", "promote", "inviter"]).2 == 0);
    wait_for("the promotion", || inviter.home.ran(&["invite", "--label", "ci"]).2 == 0);
    let runner = guest_of(&inviter, &["--label", "ci"]);
    keeper.wait_for_peers(2);
    keeper.ok(&["peers", "demote", "inviter"]);
    runner.queens(5);
    let told = runner.ok(&["stop"]).1;
    assert!(told.contains("has left out 1 of them"), "{told}");
}

#[test]
fn a_runner_that_has_ended_is_neither_a_copy_nor_a_problem() {
    let desk = Machine::new("");
    let runner = runner_of(&desk);
    assert!(runner.has(&desk.queens(4)));
    runner.queens(5);
    runner.queens(6);
    let has_counts = |one_holder: u64, only_here: u64| {
        let copies = &desk.status()["copies"];
        copies["one_holder"] == one_holder && copies["only_here"] == only_here
    };
    wait_for("the runner's log", || has_counts(2, 0));
    assert!(runner.ok(&["stop"]).1.contains("no keeper is connected"));
    wait_for("the counts without it", || has_counts(1, 1));
    assert!(!doctor(&desk).contains("not connected"), "{}", doctor(&desk));
    assert!(desk.ok(&["metrics"]).0.contains("evalmesh_fleet_members 1\n"));
}

#[cfg(target_os = "linux")]
#[test]
fn a_keeper_fails_while_its_disk_does_and_then_catches_up() {
    let keeper = Machine::new(KEEPER);
    // A limit on the size of files stands for a full disk, if its signal is ignored.
    let mut start = crate::support::command("sh");
    start.args(["-c", "trap '' XFSZ; exec \"$0\" invite", env!("CARGO_BIN_EXE_evalmesh")]);
    start.env("EVALMESH_DATA", keeper.path("data"));
    assert!(start.output().expect("sh runs").status.success());
    let limit = |bytes: &str| {
        let mut prlimit = crate::support::command("prlimit");
        prlimit.args([format!("--pid={}", keeper.status()["pid"]), format!("--fsize={bytes}:")]);
        assert!(prlimit.status().expect("prlimit runs").success());
    };
    let laptop = guest_of(&keeper, &[]);
    limit("2000000");
    let large = laptop.picture(11_000);
    wait_for("the fault", || keeper.ok(&["status"]).0.contains("could not write 1 of"));
    let small = laptop.queens(4);
    wait_for("an answer that fits", || keeper.has_record(&small));
    assert_eq!(keeper.status()["healthy"], false);
    wait_for("the member's warning", || doctor(&laptop).contains("the keeper server is failing"));
    limit("unlimited");
    wait_for("the recovery", || keeper.status()["healthy"] == true && keeper.has_record(&large));
}

#[test]
fn a_node_finds_its_inviter_by_name_and_warns_when_it_reaches_nobody() {
    let keeper = Machine::new(KEEPER);
    let laptop = Machine::new("");
    let line = keeper.ok(&["invite"]).0.replace("127.0.0.1", "localhost");
    fs::write(laptop.path("invitation"), line).expect("written");
    laptop.ok(&["join", "--file", &laptop.path("invitation")]);
    // It forgets all addresses, and gets a new port.
    laptop.stop();
    laptop.start(&[]);
    wait_for("the inviter", || laptop.ok(&["peers"]).0.contains("founder, keeper"));
    let warns = || laptop.ok(&["status"]).0.contains("not connected with any member");
    assert!(!warns());

    keeper.stop();
    wait_for("the warning", warns);
    assert_eq!(laptop.status()["healthy"], true);
    assert!(doctor(&laptop).contains("not connected: the keeper server"), "{}", doctor(&laptop));
    assert!(laptop.ok(&["peers", "--all", "--json"]).0.contains("\"keeper\":true"));
}

#[test]
fn a_label_is_shown_and_its_keeper_confirms_no_other_answers() {
    let desk = Machine::new("");
    let keeper = Machine::new(KEEPER);
    keeper.join(&desk, &["--label", "nightly"]);
    wait_for("the keeper and its label", || {
        let peers = desk.ok(&["peers"]).0;
        peers.contains("member, keeper") && peers.contains("nightly")
    });
    let told = desk.ok(&["stop"]).1;
    assert!(told.contains("takes only those of its label"), "{told}");
}

#[test]
fn stop_waits_until_a_member_has_heard_of_a_retraction_and_warns_otherwise() {
    let founder = Machine::new("");
    let [heard, unheard] = [(); 2].map(|()| runner_of(&founder));
    heard.ok(&["forget", "--path", "other"]);
    assert!(!heard.ok(&["stop"]).1.contains("no lasting member has"));

    let pid = &founder.status()["pid"];
    signal("-STOP", pid);
    unheard.ok(&["forget", "--path", "file"]);
    let told = unheard.ok(&["stop", "--wait", "200ms"]).1;
    signal("-CONT", pid);
    assert!(told.contains("no lasting member has this node's latest failures"), "{told}");
}
