//! `evalmesh map`.

use std::fs;
use std::io::Write;
use std::process::Stdio;

use serde_json::Value;

use crate::cli::guest;
use crate::everyday::{Home, ended};

fn with_input(home: &Home, args: &[&str], input: &[u8]) -> (String, String, i32) {
    let mut child = home.command(args).stdin(Stdio::piped()).spawn().expect("it runs");
    child.stdin.take().expect("a pipe").write_all(input).expect("it is written");
    ended(&child.wait_with_output().expect("it ends"))
}

fn lines(json: &str) -> Vec<Value> {
    json.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

#[test]
fn outputs_come_in_order_and_a_second_run_computes_nothing() {
    let (home, queens) = (Home::new(), guest("queens"));
    let args = ["map", "-v", "--entry", "queens", &queens];
    let listed = home.ran(&[&args[..], &[":::", "9", "4", "6"]].concat());
    assert_eq!(listed, ("352\n2\n4\n".into(), "evalmesh: 3 done, 0 cached, 0 failed\n".into(), 0));
    let piped = with_input(&home, &args, b"6\r\n\n9\n5");
    assert_eq!(piped, ("4\n352\n10\n".into(), "evalmesh: 3 done, 2 cached, 0 failed\n".into(), 0));
    assert_eq!(home.ran(&["map", &queens, ":::"]), (String::new(), String::new(), 0));
    assert_eq!(home.ran(&["map", "--on", "nobody", &queens, ":::", "1"]).2, 125);
    assert_eq!(home.ran(&["map", &queens, ":::", "1", ":::", "2"]).2, 125);
}

#[test]
fn a_job_that_fails_fails_alone_unless_map_halts() {
    let (home, rot13) = (Home::new(), guest("rot13"));
    for (name, text) in [("a=b c.txt", "abc"), ("-z.txt", "xyz")] {
        fs::write(home.folder.path(name), text).expect("written");
    }
    let inputs = [&rot13, ":::", "a=b c.txt", "missing", "-z.txt"];
    let (out, told, code) = home.ran(&[&["map", "--stdin", "{}"], &inputs[..]].concat());
    assert_eq!((&*out, code), ("nopklm", 1));
    assert!(told.starts_with("evalmesh: \"missing\" failed: cannot read missing"), "{told}");
    let halted = home.ran(&[&["map", "--halt", "--json", "--stdin", "{}"], &inputs[..]].concat());
    let [first, failed] = &lines(&halted.0)[..] else { panic!("{halted:?}") };
    assert_eq!((&first["stdout"]["text"], &first["cached"]), (&"nop".into(), &true.into()));
    assert!(failed["input"] == "missing" && failed["error"].is_string() && halted.2 == 1);
}

#[test]
fn each_job_of_a_command_is_one_argument_and_is_cached_by_itself() {
    let home = Home::new();
    let names = ["a b", "it's \"{}\"", "line\nbreak", "-n"];
    let write = |name: &str, text: &str| fs::write(home.folder.path(name), text).expect("written");
    for name in names {
        write(name, name);
    }
    let run = || {
        let args = ["map", "-0", "--json", "-j", "2", "cat", "--"];
        let (out, told, code) = with_input(&home, &args, names.join("\0").as_bytes());
        assert_eq!((&*told, code), ("", 0));
        let job = |line: Value| {
            (line["stdout"]["text"].as_str().map(str::to_owned), line["cached"] == true)
        };
        lines(&out).into_iter().map(job).collect::<Vec<_>>()
    };
    assert_eq!(run(), names.map(|name| (Some(name.to_owned()), false)));
    write("-n", "edited");
    assert_eq!(
        run().iter().map(|(_, cached)| *cached).collect::<Vec<_>>(),
        [true, true, true, false]
    );
    let (out, told, code) = home.ran(&["map", "sh", "-c", "echo {/.}; exit 3", ":::", "d/x.y"]);
    assert_eq!((&*out, &*told, code), ("x\n", "evalmesh: \"d/x.y\" failed: exit 3\n", 1));
}

#[test]
fn map_stops_when_its_output_is_closed_although_inputs_may_still_come() {
    let (home, queens) = (Home::new(), guest("queens"));
    let mut map = home.command(&["map", "--entry", "queens", &queens]);
    let mut child = map.stdin(Stdio::piped()).spawn().expect("it runs");
    let mut inputs = child.stdin.take().expect("a pipe");
    drop(child.stdout.take());
    // Another test's child may hold a copy of the pipe for a moment.
    while inputs.write_all(b"4\n").is_ok() {}
    assert!(child.wait().expect("it ends").success());
}

#[test]
fn a_job_does_not_overwrite_the_output_of_another() {
    let (home, compress) = (Home::new(), guest("compress"));
    for (name, text) in [("a", "one"), ("same", "one"), ("other", "two")] {
        fs::write(home.folder.path(name), text).expect("written");
    }
    let pack = |inputs: &[&str]| {
        let args = ["map", "--stdin", "{}", "--output-dir", "out", &compress, "pack", "z", ":::"];
        home.ran(&[&args[..], inputs].concat())
    };
    let packed = || fs::read(home.folder.path("out/z")).expect("a file");
    assert_eq!(pack(&["a", "same"]).2, 0);
    let first = packed();
    let (_, told, code) = pack(&["a", "other"]);
    assert!(told.contains(r#""other" failed: "a" has written other bytes to out/z"#), "{told}");
    assert_eq!((code, packed()), (1, first));
    assert_eq!(pack(&["other"]).2, 0, "the file of an earlier map is replaced");
}
