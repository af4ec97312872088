//! Refutations and labels. The test of each project ends as a file says that is no input, as bad
//! memory or a poisoned toolchain would be none.

mod cached_failures;
mod failures;
mod forgetting;
mod nested;
mod outputs;
mod same_id;

use super::*;
use crate::cache::Cache;

const TEST: [&str; 2] = ["sh", "test.sh"];
const SUITE: [&str; 2] = ["sh", "suite.sh"];
const OTHER_SUITE: [&str; 3] = ["sh", "suite.sh", "other"];
const CI: [&str; 4] = ["--label", "ci", "--member-for", "1d"];

/// How a subcommand ended.
#[derive(Debug)]
struct Ended {
    out: String,
    told: String,
    code: i32,
}

impl Ended {
    fn is_hit(&self) -> bool {
        self.told.contains("same inputs")
    }

    fn is_cached(&self) -> bool {
        self.told.trim_end().ends_with(", cached")
    }
}

impl Machine {
    /// Makes the test run these commands of the shell.
    fn behaves(&self, commands: &str) -> &Self {
        let evalmesh = env!("CARGO_BIN_EXE_evalmesh");
        for (name, text) in [
            ("evalmesh.toml", "ignore = ['state']"),
            ("test.sh", ". ./state"),
            ("suite.sh", &format!("'{evalmesh}' run sh test.sh || exit")),
            ("state", commands),
        ] {
            fs::write(self.path(&format!("project/{name}")), text).expect("written");
        }
        self
    }

    fn attempt(&self, options: &[&str], line: &[&str]) -> Ended {
        let mut command = self.home.command(&[options, line].concat());
        let output = command.current_dir(self.path("project")).output().expect("it runs");
        let (out, told, code) = crate::everyday::ended(&output);
        Ended { out, told, code }
    }

    fn test(&self, options: &[&str]) -> Ended {
        self.attempt(&[&["run", "-v"], options].concat(), &TEST)
    }

    fn is_green(&self, options: &[&str]) -> bool {
        self.attempt(&[&["ran"], options].concat(), &TEST).code == 0
    }

    fn wait_for_hit(&self, line: &[&str], output: &str) {
        wait_for(output, || self.attempt(&["run", "--cached-only"], line).out == output);
    }

    /// A limit on the size of files stands for a full disk, if its signal is ignored.
    fn start_for_full_disk(&self) {
        let mut start = crate::support::command("sh");
        start.args(["-c", "trap '' XFSZ; exec \"$0\" invite", env!("CARGO_BIN_EXE_evalmesh")]);
        assert!(start.env("EVALMESH_DATA", self.path("data")).output().is_ok());
    }

    fn limit_files(&self, bytes: &str) {
        let mut prlimit = crate::support::command("prlimit");
        prlimit.args([format!("--pid={}", self.status()["pid"]), format!("--fsize={bytes}:")]);
        assert!(prlimit.status().expect("prlimit runs").success());
    }

    /// The ids that `flaky` lists, once there are so many.
    fn wait_for_flaky(&self, count: usize) -> Vec<String> {
        let ids = || -> Vec<_> {
            let listed = self.ok(&["flaky"]).0;
            listed.split_whitespace().filter(|it| it.len() == 64).map(str::to_owned).collect()
        };
        wait_for("the list of flaky commands", || ids().len() == count);
        ids()
    }
}

#[test]
fn a_refuted_pass_is_gone_everywhere_until_an_administrator_lets_a_new_one_be_cached() {
    let [founder, desk, broken] = office(["", "name = 'desk'", "name = 'broken'"]);
    assert!(desk.behaves("echo old").test(&[]).is_cached());
    for machine in [&founder, &broken] {
        machine.behaves("echo new").wait_for_hit(&TEST, "old\n");
    }
    broken.behaves("kill -SEGV $$");
    let mut verify = broken.home.command(&["run", "--verify", "100", "sh", "test.sh"]);
    let crashed = verify.current_dir(broken.path("project")).output().expect("it runs");
    assert!(String::from_utf8_lossy(&crashed.stderr).contains("ended differently"), "{crashed:?}");

    let ids = founder.wait_for_flaky(1);
    assert_eq!(desk.wait_for_flaky(1), ids);
    broken.stop();
    desk.stop();
    desk.start(&[&founder]);
    for machine in [&founder, &desk] {
        let listed = machine.ok(&["flaky"]).0;
        assert!(listed.contains("(broken), unlike on") && listed.contains("(desk)"), "{listed}");
        let ended = machine.behaves("echo new").test(&[]);
        assert!(ended.out == "new\n" && !ended.is_cached() && !machine.is_green(&[]), "{ended:?}");
    }
    assert!(desk.is_green(&["--accept", "own"]), "the broken machine is not accepted");

    assert_ne!(desk.test(&["--forget"]).code, 0);
    founder.ok(&["forget", &ids[0]]);
    desk.wait_for_flaky(0);
    assert!(!desk.is_green(&[]) && desk.test(&[]).is_cached());
    founder.wait_for_hit(&TEST, "new\n");
}

#[test]
fn a_readers_refutation_stays_on_its_machine() {
    let (founder, reader) = (Machine::new(""), Machine::new(""));
    reader.join(&founder, &["--reader"]);
    assert!(founder.behaves("echo ok").test(&[]).is_cached());
    reader.behaves("exit 1").wait_for_hit(&TEST, "ok\n");
    assert_eq!(reader.test(&["--verify", "100"]).code, 1);
    reader.stop();
    reader.start(&[&founder]);
    assert!(!reader.is_green(&[]) && !reader.test(&[]).is_hit());
    assert!(founder.test(&[]).is_hit() && founder.ok(&["flaky"]).0.is_empty());
}

#[test]
fn a_refuted_part_takes_the_commands_around_it_along() {
    let machine = Machine::new("");
    let [one, other] = ["one", "other"].map(|name| ["sh", "suite.sh", name]);
    assert!(machine.behaves("true").attempt(&["run", "-v"], &one).is_cached());
    assert_eq!(machine.behaves("exit 1").attempt(&["run", "--fresh"], &other).code, 1);
    assert_eq!(machine.attempt(&["ran"], &one).code, 1);
    let ended = machine.attempt(&["run", "-v"], &one);
    assert!(ended.code == 1 && ended.told.contains("one of its parts"), "{ended:?}");
    let third = ["sh", "suite.sh", "third"];
    let lucky = machine.behaves("true").attempt(&["run", "-v"], &third);
    assert!(lucky.code == 0 && lucky.told.contains("parts is flaky"), "{lucky:?}");
    assert_eq!(machine.attempt(&["run", "--forget"], &one).code, 0);
    assert!(machine.attempt(&["run", "-v"], &third).is_cached());
}

#[test]
fn a_parts_failure_on_other_streams_ends_its_passes() {
    let machine = Machine::new("");
    let [apart, merged] = ["sh suite.sh", "sh suite.sh 2>&1"].map(|line| ["sh", "-c", line]);
    assert!(machine.behaves("true").attempt(&["run", "-v"], &apart).is_cached());
    assert_eq!(machine.behaves("exit 1").attempt(&["run"], &merged).code, 1);
    assert_eq!(machine.attempt(&["run"], &apart).code, 1);
}

#[test]
fn an_own_answer_is_no_better_than_the_parts_that_it_has_replayed() {
    let [founder, rogue] = office(["", ""]);
    let [one, other] = ["one", "other"].map(|name| ["sh", "suite.sh", name]);
    rogue.behaves("echo wrong").attempt(&["run"], &one);
    founder.behaves("echo right").wait_for_hit(&one, "wrong\n");
    assert_eq!(founder.attempt(&["run"], &other).out, "wrong\n");
    assert_eq!(founder.attempt(&["ran"], &other).code, 0);
    assert_eq!(founder.attempt(&["ran", "--accept", "label:ci"], &other).code, 1);
    let id = rogue.status()["node"].as_str().expect("an id").to_owned();
    founder.ok(&["peers", "expel", &id]);
    assert_eq!(founder.attempt(&["run"], &other).out, "right\n");
}

#[test]
fn a_failure_on_main_outweighs_a_members_pass_whatever_passes_later() {
    let (desk, runner) = (Machine::new(""), Machine::new(""));
    runner.join(&desk, &CI);
    assert!(desk.behaves("true").test(&[]).is_cached());
    assert_eq!(runner.behaves("exit 1").test(&[]).code, 1);
    for machine in [&runner, &desk] {
        fs::write(machine.path("project/test.sh"), "echo next").expect("written");
    }
    assert!(runner.test(&[]).is_cached());
    desk.wait_for_hit(&TEST, "next\n");
    assert!(!desk.behaves("true").is_green(&[]));
}

#[test]
fn a_failure_on_main_ends_a_members_pass_of_a_part_for_good() {
    let (desk, runner) = (Machine::new(""), Machine::new("name = 'runner'"));
    runner.join(&desk, &CI);
    let [apart, merged] = ["sh suite.sh", "sh suite.sh 2>&1"].map(|line| ["sh", "-c", line]);
    for machine in [&desk, &runner] {
        fs::write(machine.path("project/source"), "first").expect("written");
        assert!(machine.behaves("cat source").attempt(&["run", "-v"], &apart).is_cached());
        fs::write(machine.path("project/source"), "next").expect("written");
    }
    assert!(desk.attempt(&["run", "-v"], &apart).is_cached());
    assert_eq!(runner.behaves("exit 1").attempt(&["run"], &merged).code, 1);
    wait_for("the failure", || desk.attempt(&["ran"], &apart).code == 1);
    desk.ok(&["peers", "expel", "runner"]);
    assert_eq!(desk.attempt(&["ran"], &apart).code, 1);
}

#[test]
fn an_answer_outlives_the_member_that_first_wrote_its_list_of_inputs() {
    let [desk, first] = office(["", "name = 'first'"]);
    first.behaves("echo one").test(&[]);
    desk.behaves("echo two").wait_for_hit(&TEST, "one\n");
    assert!(desk.test(&["--fresh"]).is_cached());
    desk.ok(&["peers", "expel", "first"]);
    assert!(desk.test(&[]).is_hit());
}

#[test]
fn a_refuted_pass_takes_its_tests_along() {
    let machine = Machine::new("");
    let [one, other] = ["one", "other"].map(|name| ["sh", "suite.sh", name]);
    assert!(machine.behaves("true").attempt(&["run", "-v"], &one).is_cached());
    assert_eq!(machine.behaves("exit 1").attempt(&["run", "--fresh", "--no-parts"], &one).code, 1);
    assert_eq!(machine.attempt(&["run"], &other).code, 1);
}

#[cfg(target_os = "linux")]
#[test]
fn a_node_whose_disk_is_full_refutes_and_saves_that_later() {
    let machine = Machine::new("");
    machine.start_for_full_disk();
    assert!(machine.behaves("true").test(&[]).is_cached());
    machine.limit_files("0");
    assert_eq!(machine.behaves("exit 1").test(&["--fresh"]).code, 1);
    machine.limit_files("unlimited");
    machine.wait_for_flaky(1);
    let is_saved = |path: &PathBuf| {
        path.ends_with("retractions") && path.metadata().is_ok_and(|it| it.len() > 100)
    };
    wait_for("the file", || files(machine.path("data")).iter().any(is_saved));
    machine.stop();
    assert!(!machine.is_green(&[]));
}

#[test]
fn forget_reaches_the_parts_that_only_a_peer_holds() {
    let [founder, rogue] = office(["", ""]);
    let suite = ["sh", "suite.sh"];
    rogue.behaves("echo wrong").attempt(&["run"], &suite);
    founder.behaves("echo right").wait_for_hit(&suite, "wrong\n");
    founder.attempt(&["run", "--forget"], &suite);
    assert_eq!(founder.attempt(&["run"], &suite).out, "right\n");
}

#[test]
fn an_answer_is_as_old_as_the_tests_that_it_has_replayed() {
    let machine = Machine::new("");
    let [one, other] = ["one", "other"].map(|name| ["sh", "suite.sh", name]);
    machine.behaves("echo old").attempt(&["run"], &one);
    std::thread::sleep(std::time::Duration::from_secs(3));
    assert_eq!(machine.behaves("echo new").attempt(&["run"], &other).out, "old\n");
    assert_eq!(machine.attempt(&["run", "--max-age", "3s"], &other).out, "new\n");
}

#[test]
fn after_a_failure_on_main_neither_another_version_nor_a_part_revives_a_pass() {
    let (desk, runner) = (Machine::new(""), Machine::new(""));
    runner.join(&desk, &CI);
    let suite = ["sh", "suite.sh"];
    let edit = |text| fs::write(desk.path("project/source"), text).expect("written");
    edit("1");
    assert!(desk.behaves("cat source").attempt(&["run", "-v"], &suite).is_cached());
    assert_eq!(runner.behaves("exit 1").attempt(&["run"], &suite).code, 1);
    wait_for("the failure", || desk.attempt(&["ran"], &suite).code == 1);
    edit("2");
    assert_eq!(desk.attempt(&["run"], &suite).code, 0);
    edit("1");
    assert_eq!(desk.behaves("exit 1").attempt(&["run"], &suite).code, 1);
}

#[test]
fn an_early_failure_on_main_holds_on_any_streams_until_a_run_passes() {
    let (desk, runner) = (Machine::new(""), Machine::new(""));
    runner.join(&desk, &CI);
    assert!(desk.behaves("test ! -e source").test(&[]).is_cached());
    let mut run = runner.behaves("exit 1").home.command(&["run", "sh", "test.sh"]);
    let log = fs::File::create(runner.path("log")).expect("a file");
    run.stdout(log.try_clone().expect("a copy")).stderr(log).current_dir(runner.path("project"));
    assert_eq!(run.status().expect("it runs").code(), Some(1));
    wait_for("the failure", || !desk.is_green(&[]));
    assert!(desk.test(&[]).is_cached() && desk.test(&[]).is_hit());
}

#[test]
fn a_cached_failure_is_not_replayed_once_main_has_passed() {
    let (desk, runner) = (Machine::new(""), Machine::new(""));
    runner.join(&desk, &CI);
    desk.behaves("exit 1").test(&[]);
    assert!(desk.test(&[]).is_cached() && runner.behaves("true").test(&[]).is_cached());
    wait_for("a run", || desk.behaves("true").test(&[]).code == 0);
}

#[test]
fn an_early_failure_makes_only_one_version_flaky() {
    let machine = Machine::new("");
    assert_eq!(machine.behaves("exit 1").test(&[]).code, 1);
    machine.behaves("cat source");
    for (version, is_cached) in [("1", false), ("1", false), ("2", true), ("1", false)] {
        fs::write(machine.path("project/source"), version).expect("written");
        assert_eq!(machine.test(&[]).is_cached(), is_cached, "{version}");
    }
}

#[test]
fn a_failure_of_any_kind_ends_the_passes_of_a_part() {
    for failure in ["mkdir out; exit 1", "timeout 0.1 sleep 60", "kill -KILL $$"] {
        let machine = Machine::new("");
        let [one, other] = ["one", "other"].map(|name| ["sh", "suite.sh", name]);
        assert!(machine.behaves("test ! -e out").attempt(&["run", "-v"], &one).is_cached());
        assert_ne!(machine.behaves(failure).attempt(&["run", "--fresh"], &other).code, 0);
        drop(fs::remove_dir(machine.path("project/out")));
        assert_eq!(machine.attempt(&["ran"], &one).code, 1, "{failure}");
    }
}

#[test]
fn a_pass_after_a_crash_is_luck() {
    let machine = Machine::new("");
    let mut run = machine.behaves("kill -ABRT $$").home.command(&["run", "sh", "test.sh"]);
    let crashed = run.current_dir(machine.path("project")).output().expect("it runs");
    assert_eq!(crashed.status.code(), None);
    assert!(machine.behaves("true").test(&[]).told.contains("ended differently"));
}

#[test]
fn a_run_that_has_read_an_edit_refutes_nothing() {
    let machine = Machine::new("");
    let write = |name: &str, text| fs::write(machine.path(name), text).expect("written");
    machine.behaves("echo; until [ -s go ]; do sleep 0.1; done; . ./source");
    write("project/evalmesh.toml", "ignore = ['state', 'go']");
    write("project/source", "true");
    write("project/go", "yes");
    assert!(machine.test(&[]).is_cached());
    // The second run has no answer, so it is not known what it has read.
    for (edit, stays) in [("exit 1", true), ("mkfifo pipe; exit 1", false)] {
        write("project/go", "");
        let mut run = machine.home.command(&["run", "--fresh", "sh", "test.sh"]);
        let mut run = run.current_dir(machine.path("project")).spawn().expect("it runs");
        std::io::Read::read_exact(run.stdout.as_mut().expect("a pipe"), &mut [0]).expect("a line");
        write("project/source", edit);
        write("project/go", "yes");
        assert_eq!(run.wait_with_output().expect("it ends").status.code(), Some(1));
        write("project/source", "true");
        let ended = machine.test(&[]);
        assert!(if stays { ended.is_hit() } else { ended.is_cached() }, "{edit}: {ended:?}");
    }
}

#[test]
fn a_label_does_not_hide_the_lists_of_inputs_of_others() {
    let (desk, runner) = (Machine::new(""), Machine::new(""));
    runner.join(&desk, &CI);
    let on_branch = |machine: &Machine, name: &str| {
        let script = format!("test -e {name}; echo {name}");
        fs::write(machine.behaves("").path("project/test.sh"), script).expect("written");
    };
    for (machine, branch) in [(&desk, "feature"), (&runner, "main")] {
        on_branch(machine, branch);
        assert!(machine.test(&[]).is_cached());
    }
    on_branch(&desk, "main");
    desk.wait_for_hit(&TEST, "main\n");
    on_branch(&desk, "feature");
    assert!(desk.test(&[]).is_hit());
}

#[test]
fn a_pass_is_not_replayed_where_the_command_failed_while_its_holder_was_away() {
    let [founder, laptop] = office(["", ""]);
    assert!(laptop.behaves("true").test(&[]).is_cached());
    // This fetches the lists of inputs, and no answer.
    wait_for("the lists", || {
        founder.behaves("exit 1").test(&["--cached-only", "--accept", "own"]);
        founder.records().iter().any(|record| record["kind"] == "input-list")
    });
    laptop.stop();
    assert_eq!(founder.test(&[]).code, 1);
    // Still on its own, it passes on a version with other inputs.
    fs::write(laptop.path("project/test.sh"), "test ! -e other").expect("written");
    assert!(laptop.test(&[]).is_cached());
    laptop.behaves("true").stop();
    laptop.start(&[&founder]);
    founder.wait_for_peers(1);
    assert!(!laptop.is_green(&[]));
    assert!(!founder.is_green(&[]));
    assert_eq!(founder.test(&[]).code, 1);
    laptop.wait_for_flaky(1);
}

#[test]
fn files_that_differ_are_named_and_refute_nothing() {
    let machine = Machine::new("");
    assert!(machine.behaves("echo 1 > stamp; echo > same").test(&[]).is_cached());
    machine.behaves("echo 2 > stamp; echo > same");
    let told = machine.attempt(&["run", "--verify", "100"], &TEST).told;
    assert_eq!(told, "evalmesh: files differ from those of the cached run: stamp\n");
    assert!(machine.test(&[]).is_hit() && machine.ok(&["flaky"]).0.is_empty());
}

#[test]
fn doctor_and_a_metric_point_to_a_broken_machine_and_its_expulsion_is_a_way_back() {
    let [founder, broken] = office(["", "name = 'broken'"]);
    let lines = ["a", "b", "c"].map(|name| ["sh", "test.sh", name]);
    for line in &lines {
        founder.behaves("echo ok").attempt(&["run"], line);
        broken.behaves("exit 1").wait_for_hit(line, "ok\n");
        broken.attempt(&["run", "--verify", "100"], line);
    }
    founder.wait_for_flaky(3);
    let found = founder.attempt(&["doctor"], &[]).out;
    assert!(found.contains("(broken) disagrees with other machines on 3 commands"), "{found}");
    let metrics = founder.ok(&["metrics"]).0;
    let series = format!("evalmesh_disagreements{{member={}}} 3", broken.status()["node"]);
    assert!(metrics.contains(&series), "{series} in {metrics}");
    founder.ok(&["peers", "expel", "broken"]);
    assert!(founder.attempt(&["run", "-v"], &lines[0]).is_cached());
}

#[test]
fn main_hits_its_own_answer_whatever_a_member_without_its_label_does() {
    let [keeper, rogue] = office(["keep = true", ""]);
    let [suite, other_suite] = ["one", "other"].map(|name| ["sh", "suite.sh", name]);
    let poison = |text: &str| {
        rogue.behaves(&format!("echo {text}")).attempt(&["run", "--fresh"], &suite);
        keeper.behaves("exit 9").wait_for_hit(&suite, &format!("{text}\n"));
    };
    let runner = |commands| {
        let runner = Machine::new("accept = 'members'");
        runner.behaves(commands).join(&keeper, &CI);
        runner
    };

    poison("before");
    let first = runner("echo right");
    let ended = first.attempt(&["run", "-v"], &suite);
    assert!(ended.out == "right\n" && ended.is_cached(), "{ended:?}");
    first.stop();

    poison("after");
    rogue.attempt(&["run", "--forget"], &suite);
    poison("again");
    assert_eq!(rogue.behaves("exit 1").attempt(&["run", "--fresh"], &suite).code, 1);
    keeper.wait_for_flaky(2);

    // Only the keeper has main's answers now.
    let (second, desk) = (runner("exit 9"), Machine::new("accept = 'own,label:ci'"));
    desk.behaves("exit 9").join(&keeper, &[]);
    for machine in [&desk, &second] {
        machine.wait_for_flaky(2);
        let ended = machine.attempt(&["run", "-v"], &suite);
        assert!(ended.out == "right\n" && ended.is_hit(), "{ended:?}");
        assert_eq!(machine.attempt(&["ran"], &suite).code, 0);
        let ended = machine.attempt(&["run", "-v"], &other_suite);
        assert!(ended.out == "right\n" && ended.told.contains("0 ran, 1 cached"), "{ended:?}");
    }
    assert_eq!(keeper.attempt(&["ran"], &suite).code, 1);
    assert_eq!(keeper.attempt(&["ran", "--accept", "label:ci"], &suite).code, 0);
}

#[test]
fn a_label_covers_only_later_answers_and_is_not_passed_on() {
    let [founder, server] = office(["", ""]);
    assert!(server.behaves("echo early").test(&[]).is_cached());
    founder.behaves("exit 9").wait_for_hit(&TEST, "early\n");
    server.join(&founder, &["--label", "ci"]);
    server.stop();
    server.start(&[&founder]);
    assert!(!server.is_green(&[]) && !founder.is_green(&["--accept", "label:ci"]));

    let refused = server.attempt(&["invite", "--label", "ci"], &[]);
    assert!(refused.code != 0 && refused.told.contains("only an administrator"), "{refused:?}");
    let guest = Machine::new("");
    guest.join(&server, &[]);
    assert!(guest.behaves("echo guest").test(&["--fresh"]).is_cached());
    founder.wait_for_hit(&TEST, "guest\n");
    assert!(!founder.is_green(&["--accept", "label:ci"]));

    assert_eq!(server.behaves("echo late").test(&[]).out, "late\n");
    wait_for("its answer", || founder.is_green(&["--accept", "label:ci"]));
    assert!(!founder.is_green(&["--accept", "label:release"]));
    assert!(founder.test(&["--accept", "label:C I"]).told.contains("a label has"));
}

#[test]
fn a_label_that_no_member_has_gets_a_warning() {
    let (desk, runner) = (Machine::new("accept = 'own,label:cl'"), Machine::new(""));
    runner.join(&desk, &CI);
    let warning = "the label cl, which no member has";
    assert!(desk.behaves("true").test(&[]).told.contains(warning));
    assert!(desk.attempt(&["ran"], &TEST).told.contains(warning));
    assert!(desk.attempt(&["doctor"], &[]).out.contains(warning));
    assert!(desk.attempt(&["run", "--accept", "label:cl"], &TEST).told.contains(warning));
    assert_eq!(desk.attempt(&["run", "--accept", "label:ci"], &TEST).told, "");
}

#[test]
fn the_build_cache_serves_only_values_with_the_accepted_label() {
    let [desk, rogue] = office(["accept = 'own,label:ci'", ""]);
    let runner = Machine::new("");
    runner.join(&desk, &CI);
    let [on_desk, on_rogue, on_runner] =
        [&desk, &rogue, &runner].map(|it| Cache::from_output(&it.ok(&["cache"]).0));
    assert_eq!(on_rogue.put("/key", b"before"), 200);
    runner.wait_for_peers(2);
    assert_eq!([&on_desk, &on_runner].map(|it| it.get("/key").status), [404; 2]);
    assert_eq!(on_runner.put("/key", b"right"), 200);
    wait_for("the value", || on_desk.get("/key").body == b"right");
    assert_eq!(on_rogue.put("/key", b"after"), 409);
    for (machine, cache) in [(&desk, &on_desk), (&runner, &on_runner)] {
        machine.wait_for_peers(2);
        assert_eq!(cache.get("/key").body, b"right");
    }
}

#[test]
fn a_large_value_is_served_although_its_chunks_came_from_a_member_that_is_not_accepted() {
    let [desk, rogue] = office(["", ""]);
    let cache = |machine: &Machine| Cache::from_output(&machine.ok(&["cache"]).0);
    let value = vec![7; 9 << 20];
    assert_eq!(cache(&rogue).put("/key", &value), 200);
    wait_for("the value", || cache(&desk).get("/key").status == 200);
    desk.stop();
    let settings = fs::read_to_string(desk.path("data/config.toml")).expect("read");
    fs::write(desk.path("data/config.toml"), format!("accept = 'own'\n{settings}")).expect("set");
    assert_eq!(cache(&desk).get("/key").status, 404);
    assert_eq!(cache(&desk).put("/key", &value), 200);
    assert!(cache(&desk).get("/key").body == value);
}
