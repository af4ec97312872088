//! The directories of `evalmesh run`, and what it says of a program that does not end well.

use std::fs;
use std::io::Write;
use std::process::Stdio;

use serde_json::Value;

use crate::everyday::{Home, ended};

const ENDINGS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/endings.wasm");

/// A home with the file `d/a`.
fn home() -> Home {
    let home = Home::new();
    fs::create_dir(home.folder.path("d")).expect("made");
    fs::write(home.folder.path("d/a"), "old").expect("written");
    home
}

fn content(home: &Home, name: &str) -> String {
    fs::read_to_string(home.folder.path(name)).expect("it is there")
}

#[test]
fn the_guest_is_its_text() {
    let assembled = wat::parse_str(include_str!("../fixtures/endings.wat")).unwrap();
    assert_eq!(assembled, fs::read(ENDINGS).unwrap());
}

#[test]
fn neither_a_trap_nor_a_rename_nor_a_read_only_run_touches_a_file() {
    let home = home();
    let cases = [
        ("--dir", "trap", 134, "not written back"),
        ("--dir-ro", "exit", 0, "before"),
        ("--dir", "rename", 0, "kept d/a, which the program has removed or renamed"),
    ];
    for (option, entry, status, message) in cases {
        let (_, told, code) = home.ran(&["run", option, "d", "--entry", entry, ENDINGS]);
        assert!(code == status && told.contains(message), "{entry}: {code} {told}");
        assert_eq!(content(&home, "d/a"), "old");
    }
    assert_eq!(content(&home, "d/z"), "before\n");
    assert_eq!(home.ran(&["run", "--dir", "d", "--entry", "exit", ENDINGS]).2, 0);
    assert_eq!(content(&home, "d/a"), "before\n");
}

#[test]
fn a_file_of_merged_directories_goes_back_to_its_own() {
    let home = home();
    fs::create_dir(home.folder.path("e")).unwrap();
    home.ran(&["run", "--dir", "d", "--dir", "d=e", "--entry", "exit", ENDINGS]);
    assert_eq!(content(&home, "d/a"), "before\n");
}

#[test]
fn an_edit_during_the_run_is_kept() {
    let home = home();
    let mut command = home.command(&["run", "--dir", "d", "--entry", "read", ENDINGS]);
    let mut run = command.stdin(Stdio::piped()).spawn().unwrap();
    // More than a pipe holds, so this returns only after the directory was read.
    run.stdin.as_mut().unwrap().write_all(&vec![0; 2 << 20]).unwrap();
    fs::write(home.folder.path("d/a"), "new").unwrap();
    let (_, told, code) = ended(&run.wait_with_output().unwrap());
    assert!(code == 125 && told.contains("d/a has changed during the run"), "{told}");
    assert_eq!(content(&home, "d/a"), "new");
}

#[test]
fn a_directory_that_is_moved_during_the_run_does_not_come_back() {
    for options in [["--dir", "d"], ["--dir", "."]] {
        let home = home();
        fs::rename(home.folder.path("d/a"), home.folder.path("d/b")).unwrap();
        let mut command =
            home.command(&[&["run"], &options[..], &["--entry", "read", ENDINGS]].concat());
        let mut run = command.stdin(Stdio::piped()).spawn().unwrap();
        // More than a pipe holds, so this returns only after the directory was read.
        run.stdin.as_mut().unwrap().write_all(&vec![0; 2 << 20]).unwrap();
        fs::rename(home.folder.path("d"), home.folder.path("old")).unwrap();
        let (_, told, code) = ended(&run.wait_with_output().unwrap());
        assert!(code == 125 && told.contains("has changed during the run"), "{told}");
        assert!(!fs::exists(home.folder.path("d")).unwrap());
    }
}

#[test]
fn a_file_that_was_hidden_from_the_program_or_is_half_written_replaces_none() {
    let home = home();
    fs::write(home.folder.path("other"), "other").unwrap();
    for (options, inputs, status) in [
        ("run --dir d --file d/a=other --entry exit", "", 125),
        ("map --dir d --file d/a={} --entry exit", "::: other", 1),
        ("run --dir d --dir-ro lib=d --entry exit", "", 125),
        ("run --dir-ro x=d --file d/b=other --output-dir . --entry exit", "", 125),
        ("run --file d/a --output-dir . --entry trap", "", 134),
    ] {
        let args: Vec<_> =
            options.split(' ').chain([ENDINGS]).chain(inputs.split_whitespace()).collect();
        assert_eq!(
            (home.ran(&args).2, content(&home, "d/a").as_str()),
            (status, "old"),
            "{options}"
        );
    }
    let twice = [
        "map", "--dir", "d", "--file", "x={}", "--entry", "exit", ENDINGS, ":::", "other", ENDINGS,
    ];
    let (_, told, code) = home.ran(&twice);
    assert!(code == 0 && told.contains("the same change to d/a; it counts once"), "{told}");
}

#[cfg(unix)]
#[test]
fn an_edited_and_renamed_file_keeps_its_mode() {
    use std::os::unix::fs::PermissionsExt;

    let home = home();
    fs::set_permissions(home.folder.path("d/a"), fs::Permissions::from_mode(0o700)).unwrap();
    home.ran(&["run", "--dir", "d", "--entry", "rename", ENDINGS]);
    assert_eq!(fs::metadata(home.folder.path("d/z")).unwrap().permissions().mode() & 0o777, 0o700);
}

#[test]
fn a_limit_is_named_after_the_output_so_far() {
    let home = home();
    let grow = ["--memory", "1MiB", "--entry", "grow", ENDINGS];
    let (out, told, code) = home.ran(&[&["run"], &grow[..]].concat());
    assert_eq!((out.as_str(), code), ("before\n", 125));
    assert!(told.starts_with("before\nevalmesh: limit reached: memory"), "{told}");
    let run = [&["run", "--json", "--on", "here"], &grow[..]].concat();
    let map = [&["map", "--json", "--file", "{}"], &grow[..], &[":::", "d/a"]].concat();
    for args in [run, map] {
        let shown: Value = serde_json::from_str(&home.ran(&args).0).unwrap();
        let fields = [&shown["cause"], &shown["limit"], &shown["stdout"]["text"]];
        assert_eq!(fields, ["limit", "memory", "before\n"], "{shown}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_file_is_replaced_only_once_it_is_closed_and_keeps_its_attributes() {
    let home = home();
    let path = home.folder.path("d/a");
    let run = || home.ran(&["run", "--dir", "d", "--entry", "exit", ENDINGS]);
    // Not in this process, where the children of other tests would share the descriptor.
    let mut writer = std::process::Command::new("sh")
        .args(["-c", "exec 3>>\"$0\" >&-; read line"])
        .arg(&path)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    std::io::read_to_string(writer.stdout.take().unwrap()).unwrap();
    let (_, told, code) = run();
    writer.wait().unwrap();
    assert!(code == 125 && told.contains("open for writing"), "{told}");
    // Not every file system has attributes.
    let set = rustix::fs::setxattr(&path, "user.tag", b"x", rustix::fs::XattrFlags::empty());
    fs::hard_link(&path, home.folder.path("twin")).unwrap();
    let (_, told, code) = run();
    assert!(code == 0 && told.contains("d/a has other names"), "{told}");
    assert_eq!(rustix::fs::getxattr(&path, "user.tag", &mut [0; 1]).is_ok(), set.is_ok());
}

#[test]
fn a_change_of_a_directory_before_the_input_ends_gets_a_warning() {
    let home = home();
    for options in ["map --file x={} --entry exit", "run --entry read"] {
        let args: Vec<_> = options.split(' ').chain(["--dir-ro", "d", ENDINGS]).collect();
        let mut child = home.command(&args).stdin(Stdio::piped()).spawn().unwrap();
        // More empty lines than a pipe holds, so this returns only after the directory was read.
        child.stdin.as_mut().unwrap().write_all(&vec![b'\n'; 2 << 20]).unwrap();
        fs::write(home.folder.path("d/a"), "new").unwrap();
        let (_, told, _) = ended(&child.wait_with_output().unwrap());
        assert!(told.contains("d/a has changed meanwhile"), "{told}");
    }
}

#[cfg(unix)]
#[test]
fn all_jobs_get_a_shared_pipe() {
    let wordfreq = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/guests/wordfreq.wasm");
    let home = home();
    let map = ["map", "--stdin", "/dev/stdin", wordfreq, ":::", "1", "2"];
    let mut map = home.command(&map).stdin(Stdio::piped()).spawn().unwrap();
    map.stdin.as_mut().unwrap().write_all(b"ab").unwrap();
    assert_eq!(ended(&map.wait_with_output().unwrap()).0.matches("ab").count(), 2);
}

#[cfg(target_os = "linux")]
#[test]
fn a_file_does_not_replace_the_redirected_output() {
    let home = home();
    fs::write(home.folder.path("b"), "").unwrap();
    let args = ["run", "--file", "d/b=b", "--output-dir", ".", "--entry", "exit", ENDINGS];
    let mut command = home.command(&args);
    let log = fs::File::options().append(true).open(home.folder.path("d/a")).unwrap();
    let (_, told, code) = ended(&command.stdout(log).output().unwrap());
    assert!(code == 125 && told.contains("open for writing"), "{told}");
}

#[cfg(unix)]
#[test]
fn a_non_blocking_stream_gets_all_output() {
    let home = home();
    let (mut reader, writer) = std::io::pipe().unwrap();
    rustix::fs::fcntl_setfl(&writer, rustix::fs::OFlags::NONBLOCK).unwrap();
    let rot13 = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/guests/rot13.wasm");
    // Far more than a pipe holds.
    fs::write(home.folder.path("in"), "a".repeat(4 << 20)).unwrap();
    let input = fs::File::open(home.folder.path("in")).unwrap();
    let mut run = home.command(&["run", rot13]).stdin(input).stdout(writer).spawn().unwrap();
    let printed = std::io::read_to_string(&mut reader).unwrap();
    assert!(run.wait().unwrap().success());
    assert_eq!(printed.len(), 4 << 20);
}

#[test]
fn a_placeholder_in_a_variable_gets_a_warning() {
    let args = ["map", "--env", "X={}", "--file", "{}", "--entry", "exit", ENDINGS, ":::", "d/a"];
    let (_, told, code) = home().ran(&args);
    assert!(code == 0 && told.contains("--env has no placeholders"), "{told}");
}

#[cfg(unix)]
#[test]
fn a_trap_replaces_no_dangling_link() {
    let home = home();
    fs::create_dir_all(home.folder.path("out/d")).unwrap();
    std::os::unix::fs::symlink("nothing", home.folder.path("out/d/a")).unwrap();
    let args = ["run", "--file", "d/a", "--output-dir", "out", "--entry", "trap", ENDINGS];
    let (_, told, code) = home.ran(&args);
    assert!(code == 134 && told.contains("1 files are not written back"), "{told}");
    assert!(std::path::Path::new(&home.folder.path("out/d/a")).is_symlink());
}

#[cfg(unix)]
#[test]
fn a_link_into_a_private_directory_becomes_a_private_file() {
    use std::os::unix::fs::{PermissionsExt, symlink};

    let home = home();
    let path = |name| home.folder.path(name);
    fs::create_dir(path("d/private")).unwrap();
    fs::set_permissions(path("d/private"), fs::Permissions::from_mode(0o700)).unwrap();
    fs::rename(path("d/a"), path("d/private/key")).unwrap();
    symlink("private/key", path("d/a")).unwrap();
    assert_eq!(home.ran(&["run", "--dir", "d", "--entry", "exit", ENDINGS]).2, 0);
    assert_eq!(fs::symlink_metadata(path("d/a")).unwrap().permissions().mode() & 0o077, 0);
}

#[cfg(unix)]
#[test]
fn a_socket_in_the_output_directory_is_kept() {
    let home = home();
    fs::create_dir_all(home.folder.path("o/d")).unwrap();
    std::os::unix::net::UnixListener::bind(home.folder.path("o/d/a")).unwrap();
    let args = ["run", "--file", "d/a", "--output-dir", "o", "--entry", "exit", ENDINGS];
    let (_, told, code) = home.ran(&args);
    assert!(code == 125 && told.contains("a socket"), "{told}");
}

#[test]
fn a_map_writes_all_files_although_its_output_is_closed() {
    let home = home();
    let options = ["map", "--file", "d/a", "--file", "x/{}=d/a", "--output-dir", "o/{}"];
    let args = [&options[..], &["--entry", "exit", ENDINGS, ":::", "1", "2", "3"]].concat();
    let (_, closed) = std::io::pipe().unwrap();
    assert!(home.command(&args).stdout(closed).output().unwrap().status.success());
    assert_eq!(content(&home, "o/3/d/a"), "before\n");
}

#[cfg(unix)]
#[test]
fn a_wasm_program_is_never_taken_for_a_native_command() {
    use std::os::unix::fs::PermissionsExt;

    let home = home();
    let tool = home.folder.path("d/tool");
    fs::write(&tool, b"\0asm\x01\0\0\0\n: >marker\n").unwrap();
    fs::set_permissions(&tool, fs::Permissions::from_mode(0o755)).unwrap();
    for args in [&["map", "{}", ":::", "d/tool"][..], &["run", "tool"]] {
        let done = home.command(args).env("PATH", home.folder.path("d")).output().unwrap();
        let (_, told, code) = ended(&done);
        assert!(code != 0 && told.contains("is a wasm program"), "{told}");
    }
    assert!(!fs::exists(home.folder.path("marker")).unwrap());
}

#[test]
fn a_path_with_dots_can_be_opened_as_it_was_given() {
    let crc = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/guests/crc32c.wasm");
    let home = home();
    fs::create_dir_all(home.folder.path("e/f")).unwrap();
    for (option, path) in [("--file", "e/f/../../d/a"), ("--dir", "e/f/../../d")] {
        let (_, told, code) = home.ran(&["run", option, path, crc, "e/f/../../d/a"]);
        assert_eq!(code, 0, "{told}");
    }
}

#[cfg(unix)]
#[test]
fn a_link_whose_content_stays_is_kept() {
    let home = home();
    fs::write(home.folder.path("d/b"), "before\n").unwrap();
    fs::remove_file(home.folder.path("d/a")).unwrap();
    std::os::unix::fs::symlink("b", home.folder.path("d/a")).unwrap();
    assert_eq!(home.ran(&["run", "--dir", "d", "--entry", "exit", ENDINGS]).2, 0);
    assert!(fs::symlink_metadata(home.folder.path("d/a")).unwrap().is_symlink());
}

#[cfg(unix)]
#[test]
fn a_lock_that_stays_is_named() {
    let home = home();
    let directory = fs::File::open(home.folder.path("d")).unwrap();
    directory.lock().unwrap();
    let (_, told, code) = home.ran(&["run", "--dir", "d", "--entry", "exit", ENDINGS]);
    assert!(code == 0 && told.contains("stays locked"), "{told}");
    assert_eq!(content(&home, "d/a"), "before\n");
}
