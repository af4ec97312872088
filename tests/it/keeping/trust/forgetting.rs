//! Answers that were forgotten, replaced or expelled, and must not return.

use super::*;

impl Machine {
    /// Runs a command with another kind of standard input than usual.
    pub(super) fn run_on_other_streams(&self, options: &[&str], line: &[&str]) -> String {
        let input = fs::File::create(self.path("empty")).expect("made");
        let mut command = self.home.command(&[&["run"], options, line].concat());
        let output = command.stdin(input).current_dir(self.path("project")).output();
        crate::everyday::ended(&output.expect("it runs")).0
    }
}

#[test]
fn forget_reaches_a_command_and_its_parts_on_all_streams_but_no_other_version() {
    let machine = Machine::new("");
    for scope in [&[][..], &["--local"]] {
        let run = |options: &[&str]| machine.attempt(&[&["run"], scope, options].concat(), &SUITE);
        machine.behaves("cat source; echo old");
        for version in ["1", "2"] {
            machine.edit(version).run_on_other_streams(scope, &SUITE);
        }
        machine.behaves("cat source; echo new");
        assert_eq!(run(&[]).out, "2new\n");
        assert_eq!(run(&["--forget"]).out, "retracted\n");
        assert_eq!(machine.run_on_other_streams(scope, &SUITE), "2new\n");
        assert_eq!(machine.edit("1").run_on_other_streams(scope, &SUITE), "1old\n");
    }
}

#[test]
fn an_administrator_forgets_the_pass_of_main_that_it_has_refuted() {
    let (founder, runner) = (Machine::new(""), Machine::new(""));
    runner.join(&founder, &CI);
    assert!(runner.behaves("echo ok").test(&[]).is_cached());
    founder.behaves("exit 1").wait_for_hit(&TEST, "ok\n");
    assert_eq!(founder.test(&["--fresh"]).code, 1);
    assert_eq!(founder.test(&["--forget"]).code, 0);
    wait_for("the retraction", || !runner.is_green(&[]));
}

#[test]
fn forget_reaches_a_holder_that_is_away_or_warns_if_the_inputs_are_unknown() {
    let (founder, runner) = (Machine::new(""), Machine::new(""));
    runner.join(&founder, &["--label", "ci"]);
    assert!(runner.behaves("cat source").edit("1").test(&[]).is_cached());
    runner.stop();
    founder.behaves("cat source");
    wait_for("the absence", || {
        founder.attempt(&["run", "--forget"], &SUITE).told.contains("is away")
    });
    assert!(founder.edit("2").test(&[]).is_cached());
    assert_eq!(founder.edit("1").test(&["--forget"]).code, 0);
    runner.start(&[&founder]);
    wait_for("the retraction", || !runner.is_green(&[]));
}

#[test]
fn what_a_runner_has_replaced_does_not_return_when_it_is_no_member_any_more() {
    let (founder, first) = (Machine::new(""), Machine::new(""));
    let second = Machine::new("name = 'second'");
    first.join(&founder, &CI);
    second.join(&founder, &CI);
    assert!(first.behaves("echo old").test(&[]).is_cached());
    founder.behaves("echo own").wait_for_hit(&TEST, "old\n");
    assert!(second.behaves("echo new").test(&["--fresh"]).is_cached());
    // Statements arrive in order, and this one shows.
    let line = ["sh", "test.sh", "flaky"];
    second.behaves("exit 1").run(&line);
    second.behaves("true").run(&line);
    founder.wait_for_flaky(1);
    founder.ok(&["peers", "expel", "second"]);
    assert_eq!(founder.test(&[]).out, "own\n");
}

#[test]
fn a_retracted_part_takes_the_commands_around_it_along_for_good() {
    let [founder, desk] = office(["", ""]);
    assert!(founder.behaves("echo old").run(&SUITE).is_cached());
    assert!(founder.run(&OTHER_SUITE).is_cached());
    desk.behaves("echo new").wait_for_hit(&OTHER_SUITE, "old\n");
    founder.attempt(&["run", "--forget"], &SUITE);
    assert_eq!(founder.behaves("echo new").run(&SUITE).out, "new\n");
    assert!(!founder.has_passed(&OTHER_SUITE));
    wait_for("the retraction", || !desk.has_passed(&OTHER_SUITE));
}

#[test]
fn a_node_that_was_expelled_with_its_inviter_stays_so_after_a_restart() {
    let [founder, inviter] = office(["", "name = 'inviter'"]);
    let guest = Machine::new("");
    guest.join(&inviter, &[]);
    guest.behaves("echo wrong").run(&SUITE);
    founder.behaves("echo right").wait_for_hit(&SUITE, "wrong\n");
    assert_eq!(founder.run(&OTHER_SUITE).out, "wrong\n");
    founder.ok(&["peers", "expel", "inviter"]);
    founder.stop();
    assert_eq!(founder.run(&OTHER_SUITE).out, "right\n");
}

#[test]
fn the_variable_for_accept_holds_although_the_node_runs_already() {
    let [founder, rogue] = office(["", ""]);
    rogue.behaves("echo wrong").test(&[]);
    founder.behaves("echo right").wait_for_hit(&TEST, "wrong\n");
    assert_eq!(founder.test_with("EVALMESH_ACCEPT", "own").out, "right\n");
}

#[test]
fn forget_retracts_a_part_whose_holder_is_away() {
    let [founder, desk] = office(["", ""]);
    assert!(desk.behaves("echo bad").run(&SUITE).is_cached());
    founder.behaves("echo good").wait_for_hit(&SUITE, "bad\n");
    desk.stop();
    assert_eq!(founder.attempt(&["run", "--forget"], &SUITE).code, 0);
    desk.start(&[&founder]);
    wait_for("the retraction", || !desk.has_passed(&SUITE));
    assert_eq!(desk.behaves("echo good").run(&SUITE).out, "good\n");
}

#[test]
fn each_way_to_withdraw_a_part_reaches_the_other_commands_around_it() {
    let [member, _peer] = office(["", ""]);
    for machine in [Machine::new(""), member] {
        for (option, line, variable) in [
            ("--forget", &SUITE, "OTHER"),
            ("--forget", &TEST, "OTHER"),
            ("--fresh", &SUITE, "EVALMESH_VERIFY"),
        ] {
            machine.behaves("cat source >&2; echo bad").edit(&format!("{option} {line:?}"));
            assert!(machine.run(&SUITE).is_cached() && machine.run(&OTHER_SUITE).is_cached());
            machine.behaves("cat source >&2; echo good");
            let mut command = machine.home.command(&["run", option, line[0], line[1]]);
            command.env(variable, "5").current_dir(machine.path("project"));
            assert!(command.output().expect("it runs").status.success());
            assert_eq!(machine.run(&OTHER_SUITE).out, "good\n", "{option} {line:?}");
            assert!(machine.run(&OTHER_SUITE).is_hit());
        }
    }
}

#[test]
fn fresh_withdraws_the_old_answer_even_if_the_new_one_is_not_cached() {
    let machine = Machine::new("");
    assert!(machine.behaves("echo old").test(&[]).is_cached());
    assert!(!machine.behaves("echo new | tee .git/changed").test(&["--fresh"]).is_cached());
    assert_eq!(machine.test(&[]).out, "new\n");
}

#[test]
fn forget_finds_a_path_that_is_named_from_a_subdirectory() {
    let machine = Machine::new("");
    fs::create_dir(machine.path("project/sub")).expect("made");
    assert!(machine.behaves("test ! -e sub/file").test(&[]).is_cached());
    assert_eq!(machine.attempt(&["forget", "--dir", "sub", "--path", "file"], &[]).code, 0);
    assert!(!machine.test(&[]).is_hit());
}

#[test]
fn a_renewal_keeps_the_answers_of_a_label_and_an_expulsion_ends_them_for_good() {
    let (founder, runner) = (Machine::new(""), Machine::new("name = 'runner'"));
    runner.join(&founder, &CI);
    assert!(runner.behaves("echo old").test(&[]).is_cached());
    runner.join(&founder, &["--label", "ci", "--member-for", "2d"]);
    founder.behaves("echo new").wait_for_hit(&TEST, "old\n");
    assert!(runner.is_green(&[]));
    founder.ok(&["peers", "expel", "runner"]);
    runner.join(&founder, &["--label", "ci"]);
    assert!(!founder.is_green(&[]) && !runner.is_green(&[]));
}

#[test]
fn a_node_that_has_started_before_accept_was_narrowed_is_not_believed() {
    let [founder, desk] = office(["", ""]);
    assert!(desk.behaves("echo theirs").test(&[]).is_cached());
    founder.behaves("echo ours").wait_for_hit(&TEST, "theirs\n");
    for setting in ["accept = 'own'", "accept = 'label:CI'"] {
        fs::write(founder.path("data/config.toml"), setting).expect("written");
        assert!(!founder.is_green(&[]), "{setting}");
        assert!(founder.attempt(&["api"], &[]).told.contains("the running node accepts more"));
    }
    assert_eq!(founder.test(&[]).out, "ours\n");
}

#[test]
fn forget_ends_a_command_in_which_it_was_no_part() {
    let machine = Machine::new("");
    machine.behaves("true").attempt(&["run", "--no-parts"], &SUITE);
    assert!(machine.has_passed(&SUITE));
    machine.test(&["--forget"]);
    assert!(!machine.has_passed(&SUITE));
    assert!(machine.run(&SUITE).is_cached() && machine.has_passed(&SUITE));
}

#[test]
fn a_node_without_a_fleet_needs_no_restart_when_accept_was_narrowed() {
    let machine = Machine::new("");
    assert!(machine.behaves("true").test(&[]).is_cached());
    fs::write(machine.path("data/config.toml"), "accept = 'own'").expect("written");
    machine.ok(&["api"]);
}

#[test]
fn what_a_build_has_restored_from_an_expelled_node_gives_no_answer() {
    let [founder, rogue] = office(["", "name = 'rogue'"]);
    for (machine, state) in [(&founder, "echo right"), (&rogue, "echo wrong")] {
        machine.behaves(state);
        let rules = "a b c: out\n\t@cat out\nout: test.sh\n\t@sh test.sh > out\n";
        fs::write(machine.path("project/Makefile"), rules).expect("written");
    }
    assert!(rogue.run(&["make", "a"]).is_cached());
    founder.wait_for_hit(&["make", "a"], "wrong\n");
    assert!(founder.run(&["make", "b"]).is_cached() && founder.has_passed(&["make", "b"]));
    founder.ok(&["peers", "expel", "rogue"]);
    assert!(!founder.has_passed(&["make", "b"]));
    let ended = founder.run(&["make", "c"]);
    assert!(ended.told.contains("clean and build again"), "{ended:?}");
    fs::remove_file(founder.path("project/out")).expect("removed");
    assert!(founder.run(&["make", "b"]).is_cached() && founder.run(&["make", "c"]).is_cached());
}

#[test]
fn a_part_of_another_node_is_not_believed_outside_its_fleet() {
    let [founder, desk] = office(["", ""]);
    founder.behaves("echo theirs").run(&SUITE);
    desk.behaves("echo ours").wait_for_hit(&SUITE, "theirs\n");
    assert_eq!(desk.run(&OTHER_SUITE).out, "theirs\n");
    desk.ok(&["leave"]);
    assert_eq!(desk.run(&OTHER_SUITE).out, "ours\n");
}

#[test]
fn forget_reaches_the_answers_that_are_tied_to_other_checkouts() {
    for is_away in [false, true] {
        let [founder, desk] = office(["", ""]);
        assert!(desk.behaves("cat source; pwd").edit("1").test(&[]).is_cached());
        founder.behaves("cat source; pwd").edit("1").wait_for_peers(1);
        assert!(founder.test(&[]).is_cached() && founder.edit("2").test(&[]).is_cached());
        if is_away {
            desk.stop();
        }
        founder.edit("1").test(&["--forget"]);
        if is_away {
            desk.start(&[&founder]);
        }
        wait_for("the end", || desk.attempt(&["run", "--cached-only"], &TEST).code != 0);
        assert!(founder.edit("2").test(&[]).is_hit());
    }
}

#[test]
fn a_member_forgets_its_answer_of_another_checkout_beside_that_of_a_colleague() {
    let [founder, desk] = office(["", ""]);
    assert!(desk.behaves("pwd").test(&[]).is_cached());
    assert!(founder.behaves("pwd").test(&[]).is_cached());
    fs::rename(desk.path("project"), desk.path("moved")).expect("moved");
    let mut forget = desk.home.command(&["run", "--forget", "sh", "test.sh"]);
    assert!(forget.current_dir(desk.path("moved")).status().expect("it runs").success());
    fs::rename(desk.path("moved"), desk.path("project")).expect("moved");
    assert!(!desk.test(&[]).is_hit());
}

#[test]
fn a_build_that_outlasts_the_joining_with_a_label_leaves_files_of_unknown_origin() {
    let (founder, runner) = (Machine::new(""), Machine::new(""));
    let [began, go] = ["began", "go"].map(|name| runner.path(name));
    let wait = format!("touch {began}; until [ -e {go} ]; do sleep 0.1; done");
    runner.behaves(&format!("echo early; {wait}"));
    let rules = "a b: out\n\t@cat out\nout: test.sh\n\t@sh test.sh > out\n";
    fs::write(runner.path("project/Makefile"), rules).expect("written");
    std::thread::scope(|scope| {
        scope.spawn(|| runner.run(&["make", "a"]));
        wait_for("the build", || Path::new(&began).exists());
        runner.join(&founder, &CI);
        runner.run(&["true"]);
        fs::write(&go, "").expect("written");
    });
    let ended = runner.run(&["make", "b"]);
    assert!(ended.told.contains("for this directory only"), "{ended:?}");
}

#[test]
fn forget_reaches_another_clone_whatever_its_untracked_files_are() {
    let [founder, desk] = office(["", ""]);
    for (machine, name) in [(&desk, "desk"), (&founder, "founder")] {
        machine.behaves("git config user.name; cat source untracked").edit("1");
        let script = format!(
            "git init -q; git add source; git config user.name {name}; echo {name} > untracked"
        );
        let mut git = crate::support::command("sh");
        let made = git.args(["-ec", &script]).current_dir(machine.path("project")).status();
        assert!(made.expect("it runs").success() && machine.test(&[]).is_cached());
    }
    desk.edit("2");
    assert!(desk.test(&[]).is_cached());
    desk.stop();
    founder.test(&["--forget"]);
    desk.start(&[&founder]);
    wait_for("the end", || !desk.edit("1").is_green(&[]));
    assert!(desk.edit("2").is_green(&[]));
}

#[test]
fn a_label_that_comes_from_peers_after_a_failed_join_covers_no_earlier_files() {
    let [founder, runner] = office(["", ""]);
    runner.stop();
    runner.configure(&[&founder]);
    runner.start_for_full_disk();
    let rules = "a b: out\n\t@cat out\nout: test.sh\n\t@sh test.sh > out\n";
    fs::write(runner.behaves("echo early").path("project/Makefile"), rules).expect("written");
    assert!(runner.run(&["make", "a"]).is_cached());
    runner.limit_files("0");
    let invitation = founder.ok(&["invite", "--label", "ci"]).0;
    let joined = runner.home.command(&["join"]).env("EVALMESH_INVITATION", invitation).output();
    assert!(!joined.expect("it runs").status.success());
    runner.limit_files("unlimited");
    wait_for("the label", || runner.attempt(&["doctor"], &[]).out.contains("with the label ci"));
    let ended = runner.run(&["make", "b"]);
    assert!(!ended.is_cached(), "{ended:?}");
}

#[test]
fn forget_with_the_id_of_a_command_reaches_its_parts() {
    let machine = Machine::new("");
    assert!(machine.behaves("echo old").run(&SUITE).is_cached());
    let verdict = machine.attempt(&["ran"], &SUITE).out;
    machine.ok(&["forget", verdict.split_whitespace().find(|it| it.len() == 64).expect("an id")]);
    assert_eq!(machine.behaves("echo new").run(&SUITE).out, "new\n");
}

#[test]
fn a_part_of_a_runner_goes_with_an_inviter_whose_expeller_has_not_heard_of_that_runner() {
    let [founder, inviter, desk] = office(["", "name = 'inviter'", ""]);
    wait_for("its name", || founder.home.ran(&["peers", "expel", "--dry-run", "inviter"]).2 == 0);
    founder.stop();
    let runner = Machine::new("");
    runner.join(&inviter, &["--member-for", "1d"]);
    assert!(runner.behaves("echo theirs").run(&SUITE).is_cached());
    desk.behaves("echo ours").wait_for_hit(&SUITE, "theirs\n");
    assert_eq!(desk.run(&OTHER_SUITE).out, "theirs\n");
    for machine in [&runner, &inviter, &desk] {
        machine.stop();
    }
    founder.start(&[]);
    founder.ok(&["peers", "expel", "inviter"]);
    desk.start(&[&founder]);
    wait_for("the expulsion", || !desk.has_passed(&OTHER_SUITE));
}

#[test]
fn a_lasting_member_gets_no_short_lived_label_that_would_not_end() {
    let [founder, desk] = office(["", ""]);
    let invitation = founder.ok(&[&["invite"], &CI[..]].concat()).0;
    let joined = desk.home.command(&["join"]).env("EVALMESH_INVITATION", invitation).output();
    let (_, told, code) = crate::everyday::ended(&joined.expect("it runs"));
    assert!(code != 0 && told.contains("a member already"), "{told}");
}

#[test]
fn forget_clears_the_parts_of_a_command_that_has_never_been_cached() {
    let machine = Machine::new("");
    assert_eq!(machine.behaves("exit 1").run(&SUITE).code, 1);
    assert!(!machine.behaves("true").run(&SUITE).is_cached());
    assert_eq!(machine.attempt(&["run", "--forget"], &SUITE).code, 0);
    assert!(machine.run(&SUITE).is_cached());
}

#[test]
fn an_administrator_forgets_an_answer_that_it_does_not_accept() {
    let [founder, desk] = office(["accept = 'own'", ""]);
    let id = desk.queens(5);
    wait_for("the retraction", || founder.attempt(&["forget", &id], &[]).out.starts_with("1 "));
    wait_for("it to spread", || !desk.has(&id));
}

#[test]
fn forget_reaches_a_checkout_with_a_default_acl() {
    let [founder, desk] = office(["", ""]);
    // Version 2, and all permissions for the owner, the group and others.
    let entries = [1, 4, 0x20].map(|tag| [tag, 0, 7, 0, 0xff, 0xff, 0xff, 0xff]);
    let acl = [&[2, 0, 0, 0], entries.as_flattened()].concat();
    let (name, flags) = ("system.posix_acl_default", rustix::fs::XattrFlags::empty());
    desk.behaves("true");
    if let Err(error) = rustix::fs::setxattr(desk.path("project"), name, &acl, flags) {
        return crate::support::skip(format!("no ACL can be set: {error}"));
    }
    assert!(desk.test(&[]).is_cached() && founder.behaves("true").test(&[]).is_cached());
    founder.test(&["--forget"]);
    wait_for("the end", || !desk.is_green(&[]));
}

#[test]
fn a_runner_is_told_that_a_shorter_membership_cannot_change_its_label() {
    let (founder, runner) = (Machine::new(""), Machine::new(""));
    runner.join(&founder, &CI);
    let invitation = founder.ok(&["invite", "--label", "qa", "--member-for", "1h"]).0;
    let joined = runner.home.command(&["join"]).env("EVALMESH_INVITATION", invitation).output();
    assert!(!joined.expect("it runs").status.success());
}
