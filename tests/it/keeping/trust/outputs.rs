//! Scripts that look for their own output, and so have one answer each in a clean checkout and in
//! a built one.

use super::*;

impl Machine {
    fn builds(&self, text: &str) -> &Self {
        self.behaves(&format!("cat source >&2; mkdir -p out; ls out/a; echo {text} > out/a"))
    }

    fn clean(&self) -> &Self {
        fs::remove_dir_all(self.path("project/out")).expect("removed");
        self
    }

    fn built(&self) -> String {
        fs::read_to_string(self.path("project/out/a")).expect("read")
    }
}

#[test]
fn forget_and_fresh_in_a_built_checkout_reach_the_clean_one_but_no_other_version() {
    for (option, line) in [("--forget", &TEST), ("--fresh", &TEST), ("--fresh", &SUITE)] {
        let machine = Machine::new("");
        assert!(machine.builds("bad").edit("1").run(line).is_cached());
        assert!(machine.clean().edit("2").run(line).is_cached());
        assert_eq!(machine.builds("good").attempt(&["run", option], line).code, 0);
        assert!(machine.clean().run(line).is_cached());
        assert_eq!(machine.built(), "good\n", "{option} {line:?}");
        assert!(machine.clean().run(line).is_hit());
        assert!(machine.clean().edit("1").run(line).is_hit());
    }
}

#[test]
fn forget_and_fresh_in_a_clean_checkout_reach_the_built_one() {
    for option in ["--forget", "--fresh"] {
        let machine = Machine::new("");
        machine.behaves("ls >&2; mkdir -p out; echo bad");
        assert!(machine.test(&[]).is_cached() && machine.test(&[]).is_cached());
        machine.behaves("ls >&2; mkdir -p out; echo good").clean().test(&[option]);
        assert_eq!([machine.test(&[]).out, machine.test(&[]).out], ["good\n"; 2], "{option}");
    }
}

#[test]
fn a_failure_that_has_met_its_earlier_output_ends_the_pass_that_has_made_it() {
    for failure in ["rm out/a", "cat out/a; echo > out/a", "cat out/a"] {
        let machine = Machine::new("");
        assert!(machine.builds("a").edit("1").test(&[]).is_cached());
        assert_eq!(machine.behaves(&format!("{failure}; exit 1")).test(&[]).code, 1);
        assert!(!machine.clean().is_green(&[]), "{failure}");
        assert!(machine.builds("a").test(&[]).is_cached(), "it is not flaky");
    }
}

#[test]
fn what_a_refuting_run_has_left_does_not_block_the_way_back() {
    let machine = Machine::new("");
    assert!(machine.behaves("mkdir -p out").test(&[]).is_cached());
    machine.clean().behaves("mkdir -p out; exit 1").test(&["--fresh"]);
    machine.wait_for_flaky(1);
    assert!(machine.test(&["--forget"]).out.contains("no longer counts as flaky"));
    assert!(machine.clean().behaves("mkdir -p out").test(&[]).is_cached());
}

#[test]
fn verify_in_a_built_checkout_compares_the_files_of_the_clean_one() {
    let machine = Machine::new("");
    assert!(machine.builds("bad").edit("1").test(&[]).is_cached());
    let ended = machine.builds("good").test(&["--verify", "100"]);
    assert!(ended.told.contains("those of the cached run: out/a"), "{ended:?}");
}

#[test]
fn a_failure_in_a_built_checkout_ends_the_command_whose_part_has_built_it() {
    let machine = Machine::new("");
    assert!(machine.builds("a").edit("1").run(&SUITE).is_cached());
    assert_eq!(machine.behaves("cat out/a; exit 1").test(&[]).code, 1);
    assert!(!machine.clean().has_passed(&SUITE));
}

#[test]
fn a_file_that_a_script_has_once_made_still_tells_versions_apart() {
    let machine = Machine::new("");
    machine.behaves("test -f source || echo true > source; . ./source").test(&[]);
    assert!(machine.edit(":").test(&[]).is_cached());
    assert_eq!(machine.edit("false").test(&[]).code, 1);
    assert!(machine.edit(":").is_green(&[]));
}

#[test]
fn a_log_in_a_directory_that_only_the_pass_has_listed_is_no_edit() {
    let machine = Machine::new("");
    fs::create_dir(machine.path("project/logs")).expect("made");
    assert!(machine.behaves("ls logs").test(&[]).is_cached());
    let ended = machine.behaves("test -d logs; echo > logs/crash; exit 1").test(&["--fresh"]);
    assert!(ended.told.contains("ended differently"), "{ended:?}");
}

#[test]
fn verify_names_a_missing_symlink_and_an_added_file() {
    let machine = Machine::new("");
    assert!(machine.behaves("ln -s source link").test(&[]).is_cached());
    fs::remove_file(machine.path("project/link")).expect("removed");
    let ended = machine.behaves("echo > added").test(&["--verify", "100"]);
    assert!(ended.told.contains("added, link"), "{ended:?}");
}

#[test]
fn verify_names_a_file_that_only_one_run_has_rewritten_or_removed() {
    for (cached, now) in [("echo 2 > source", ":"), ("rm source", ":"), (":", "rm source")] {
        let machine = Machine::new("");
        assert!(machine.behaves(&format!("cat source; {cached}")).edit("1").test(&[]).is_cached());
        machine.behaves(&format!("cat source; {now}")).edit("1");
        let ended = machine.test(&["--verify", "100"]);
        assert!(ended.told.contains("those of the cached run: source"), "{cached}: {ended:?}");
    }
}

#[test]
fn a_failure_that_has_changed_the_type_of_a_listed_file_ends_the_pass() {
    let machine = Machine::new("");
    assert!(machine.behaves("ls").edit("1").test(&[]).is_cached());
    machine.behaves("ln -sf state source; ls; exit 1").test(&["--verify", "100"]);
    fs::remove_file(machine.path("project/source")).expect("removed");
    assert!(!machine.edit("1").is_green(&[]));
}

#[test]
fn a_pass_whose_file_a_full_disk_has_cut_short_is_not_cached() {
    let machine = Machine::new("");
    machine.behaves("true").test(&[]);
    let script = "mount -t tmpfs -o size=1m tmpfs . && cd \"$PWD\" || exit 77
                  for n in 9 900000; do for end in 'wc out > count; rm out' true; do
                      rm -f out; \"$0\" run -v sh -c \"seq $n > out; $end\"
                  done; done";
    let mut unshare = crate::support::command("unshare");
    unshare.args(["-rm", "sh", "-c", script, env!("CARGO_BIN_EXE_evalmesh")]).stdin(Stdio::null());
    unshare.env("EVALMESH_DATA", machine.path("data")).current_dir(machine.path("project"));
    let (_, told, code) = crate::everyday::ended(&unshare.output().expect("unshare runs"));
    if code != 0 {
        return crate::support::skip(format!("no file system can be mounted: {told}"));
    }
    let counts = [", cached\n", "its files is full\n"].map(|end| told.matches(end).count());
    assert_eq!(counts, [2, 2], "{told}");
}
