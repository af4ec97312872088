//! Command lines as they were written for release da30a29.

use std::fs;
use std::path::Path;

use crate::cli::{Folder, evalmesh, guest, text, with_input};

/// Stdout, stderr and exit code of a command with `--data` at its end. "Hello" is on its stdin.
fn ran(data: &str, args: &[&str]) -> (String, String, Option<i32>) {
    let output = with_input(&[args, &["--data", data]].concat(), "Hello");
    (text(&output.stdout), text(&output.stderr), output.status.code())
}

#[test]
fn eval_takes_its_input_only_from_the_option_and_shares_answers_with_run() {
    let folder = Folder::new();
    let (data, input, rot13) = (folder.path("data"), folder.path("input"), guest("rot13"));
    fs::write(&input, "Hello").expect("it is written");
    let (out, line, code) = ran(&data, &["eval", &rot13, "--input", &input]);
    assert_eq!((out.as_str(), code), ("Uryyb", Some(0)), "{line}");
    assert!(line.starts_with("computed ") && line.lines().count() == 1, "{line}");
    assert!(ran(&data, &["eval", &rot13, "--input", "-"]).1.starts_with("disk "));
    assert!(ran(&data, &["eval", &rot13, "--input", "-", "--fresh"]).1.starts_with("computed "));
    let run = with_input(&["run", "--verbose", "--data", &data, &rot13], "Hello");
    assert!(text(&run.stderr).starts_with("disk "), "{}", text(&run.stderr));

    let count = ["eval", &guest("wordfreq"), "--arg", "1", "--input", "-"];
    assert_eq!(ran(&data, &count).0, "1 hello\n");
    let (out, line, code) = ran(&data, &count[..4]);
    assert_eq!((out.as_str(), code), ("", Some(0)), "{line}");
}

#[test]
fn eval_passes_arguments_files_and_the_log() {
    let folder = Folder::new();
    let (data, program, out) = (folder.path("data"), folder.path("p.wasm"), folder.path("out"));
    let queens = ran(&data, &["eval", &guest("queens"), "--entry", "queens", "--arg", "6"]);
    assert_eq!(queens.0, "4\n", "{}", queens.1);

    // Writes "log\n" to stderr and to the file `made`, then exits with the number of its variables.
    let wat = r#"(module
        (import "wasi_snapshot_preview1" "fd_write"
            (func $write (param i32 i32 i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "path_open"
            (func $open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "environ_sizes_get"
            (func $sizes (param i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
        (memory (export "memory") 1)
        (data (i32.const 0) "\08\00\00\00\04\00\00\00log\0amade")
        (func (export "_start")
            (drop (call $write (i32.const 2) (i32.const 0) (i32.const 1) (i32.const 32)))
            (drop (call $open (i32.const 3) (i32.const 0) (i32.const 12) (i32.const 4)
                (i32.const 1) (i64.const 64) (i64.const 0) (i32.const 0) (i32.const 36)))
            (drop (call $write (i32.load (i32.const 36))
                (i32.const 0) (i32.const 1) (i32.const 32)))
            (drop (call $sizes (i32.const 40) (i32.const 44)))
            (call $exit (i32.load (i32.const 40)))))"#;
    fs::write(&program, wat::parse_str(wat).expect("it is valid")).expect("it is written");
    let (_, line, code) = ran(&data, &["eval", &program, "--output-dir", &out]);
    assert!(code == Some(0) && line.starts_with("computed "), "{line}");
    assert_eq!(fs::read_to_string(Path::new(&out).join("made")).expect("it is made"), "log\n");
    assert!(ran(&data, &["eval", &program, "--log"]).1.starts_with("log\ndisk "));
    let file = format!("seen={program}");
    assert!(ran(&data, &["eval", &program, "--file", &file]).1.starts_with("computed "));
    assert_eq!(ran(&data, &["eval", &program, "--env", "A=1"]).2, Some(3), "the program failed");
}

#[test]
fn eval_keeps_its_exit_codes() {
    let folder = Folder::new();
    let (data, rot13) = (folder.path("data"), guest("rot13"));
    for (args, code) in [
        (&[&rot13, "--env", "A"][..], 2),
        (&[&rot13, "--no-such-option"], 2),
        (&[&folder.path("missing.wasm")], 10),
        (&[concat!(env!("CARGO_MANIFEST_DIR"), "/LICENSE-MIT")], 11),
        (&[&rot13, "--memory", "10"], 12),
        (&[&rot13, "--cached-only"], 13),
        (&[&rot13, "--peer", "127.0.0.1:1"], 24),
    ] {
        let (_, why, found) = ran(&data, &[&["eval"], args].concat());
        assert_eq!(found, Some(code), "{args:?}: {why}");
    }
    let (_, warning, code) = ran(&data, &["eval", &rot13, "--fuel", "10"]);
    assert!(code == Some(0) && warning.contains("--fuel is ignored"), "{warning}");
}

#[test]
fn call_takes_options_after_the_name_unless_they_can_be_arguments() {
    let folder = Folder::new();
    let data = folder.path("data");
    let set = ran(&data, &["slot", "set", "r", &guest("rot13"), "--kind", "shape", "--fuel", "9"]);
    assert!(set.2 == Some(0) && set.1.contains("--fuel is ignored"), "{}", set.1);
    let set = ran(&data, &["slot", "set", "w", &guest("wordfreq"), "--kind", "command"]);
    assert_eq!(set.2, Some(0), "{}", set.1);
    // The default data directory, which has neither slot.
    let elsewhere = folder.path("elsewhere");
    let call = |args: &[&str]| {
        let mut command = crate::support::evalmesh();
        command.env("EVALMESH_DATA", &elsewhere).env("EVALMESH_NO_DAEMON", "1");
        let output = command.arg("call").args(args).output().expect("it runs");
        (text(&output.stdout), text(&output.stderr), output.status.code())
    };
    let input = folder.path("input");
    fs::write(&input, "Hello").expect("it is written");
    for args in [
        &["r", "--input", &input, "--as", "shape", "--data", &data][..],
        &["--input", &input, "r", "--data", &data],
        &["--data", &data, "r", "--input", &input],
    ] {
        let (out, line, code) = call(args);
        assert_eq!((out.as_str(), code), ("Uryyb", Some(0)), "{args:?}: {line}");
    }
    assert_eq!(call(&["r", "--as", "filter", "--data", &data]).2, Some(11));
    assert_eq!(call(&["missing", "--data", &data]).2, Some(11));
    // Without exactly one argument, the program exits with 64.
    assert_eq!(call(&["w", "--input", &input, "--data", &data]).2, Some(3));
    assert!(!Path::new(&elsewhere).exists());

    // Here `--input` is an argument of the command, as in release c804c23, and no file is read.
    assert_eq!(call(&["--data", &data, "w", "--input", "missing"]).2, Some(64));
    assert_eq!(call(&["--data", &data, "--input", "missing", "w"]).2, Some(10));

    assert_eq!(ran(&data, &["slot", "evict", "r"]).2, Some(0));
    assert_eq!(ran(&data, &["slot", "list"]).0.lines().count(), 1);
}

#[test]
fn get_and_eval_ask_the_peers_that_are_named() {
    let folder = Folder::new();
    let holder = folder.up("holder", &[]);
    let queens = ["eval", &guest("queens"), "--entry", "queens", "--arg", "6"];
    let (_, line, _) = ran(&holder.data, &queens);
    let id = line.split(' ').nth(1).expect("the id");
    let (getter, asker, list) = (folder.path("getter"), folder.path("asker"), folder.path("list"));
    holder.let_in(&getter);
    holder.let_in(&asker);
    let address = holder.line("listening");
    fs::write(&list, &address).expect("it is written");

    assert_eq!(ran(&getter, &["get", id]).2, Some(13), "no peer is asked without the option");
    for (data, args) in [
        (&getter, vec!["get", id, "--peer", &address]),
        (&asker, [&queens[..], &["--cached-only", "--peers-file", &list]].concat()),
    ] {
        let (out, line, _) = ran(data, &args);
        assert!(out == "4\n" && line.starts_with("peer "), "{args:?}: {line}");
    }
}

#[test]
fn the_ledger_commands_keep_their_options_and_fields() {
    let folder = Folder::new();
    let data = folder.path("data");
    ran(&data, &["eval", &guest("rot13"), "--input", "-"]);
    let compact = ran(&data, &["ledger", "compact", "--budget", "1GiB", "--drop-below", "0"]);
    assert_eq!(compact.2, Some(0), "{}", compact.1);
    let (entries, why, _) = ran(&data, &["ledger", "export"]);
    assert!(entries.contains("\"fuel\":"), "{entries}{why}");
}

#[test]
fn a_secret_is_refused_with_its_replacement() {
    let folder = Folder::new();
    let id = "0".repeat(64);
    for args in [&["up"][..], &["up", "--new-secret"], &["eval", "a.wasm"], &["get", &id]] {
        let (_, why, code) = ran(&folder.path("data"), &[args, &["--secret", "file"]].concat());
        assert_eq!(code, Some(2), "{args:?}: {why}");
        assert!(why.contains("evalmesh invite") && why.contains("evalmesh join"), "{why}");
    }
}

#[test]
fn the_help_has_none_of_it() {
    for (command, hidden) in [
        (&[][..], "  eval "),
        (&["get"], "--peer"),
        (&["up"], "secret"),
        (&["call"], "--input"),
        (&["slot"], "evict"),
        (&["slot", "set"], "--fuel"),
        (&["ledger", "compact"], "--drop-below"),
    ] {
        let help = text(&evalmesh(&[command, &["--help"]].concat()).stdout);
        assert!(help.contains("Usage:") && !help.contains(hidden), "{help}");
    }
}
