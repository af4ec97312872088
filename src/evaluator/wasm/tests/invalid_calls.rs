//! Invalid calls of WASI preview 1 fail in ABI 3, and keep their results in ABI 2.

use std::fmt::Write;

use super::super::host_call::Errno::{
    self, Badf, Busy, Inval, Noent, Notcapable, Notdir, Notsock, Notsup, Perm, Rofs,
};
use super::{run, wat};
use crate::reply::Status;
use crate::request::Request;
use crate::request::mounts::{Access, MountTable};

/// A program that makes these calls and exits with the last errno. An argument is an `i32`, an
/// `i64` with `L` at its end, or a path with `@` before it. It has the files `a` and `d/b`.
fn program(calls: &str) -> Request {
    program_with_status(calls, "")
}

/// The same, but it exits with the value of the expression `status`, if there is one.
fn program_with_status(calls: &str, status: &str) -> Request {
    let [mut imports, mut data, mut body] = [const { String::new() }; 3];
    for (index, call) in calls.split(';').enumerate() {
        let mut words = call.split_whitespace();
        let name = words.next().unwrap();
        let mut types = String::new();
        for word in words {
            if let Some(path) = word.strip_prefix('@') {
                types += " i32 i32";
                write!(body, " i32.const {} i32.const {}", 1024 + data.len(), path.len()).unwrap();
                data += path;
            } else {
                let ty = if word.ends_with('L') { " i64" } else { " i32" };
                types += ty;
                write!(body, "{ty}.const {}", word.trim_end_matches('L')).unwrap();
            }
        }
        let function = format!("(func (param {types}) (result i32))");
        write!(imports, r#"(import "wasi_snapshot_preview1" "{name}" {function})"#).unwrap();
        write!(body, " call {index}").unwrap();
    }
    let request = wat(&format!(
        r#"(module {imports} (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
            (memory (export "memory") 1) (data (i32.const 1024) "{data}")
            (func (export "_start") {body} {status} call $exit unreachable))"#
    ));
    request.file("a", "a").unwrap().file("d/b", "b").unwrap()
}

fn exit(errno: Option<Errno>) -> Status {
    Status::Exit(errno.map_or(0, |errno| errno as i32))
}

#[test]
fn each_version_has_its_errnos() {
    // Descriptor 4 is `a`, and 5 is `d`.
    let opening = "path_open 3 0 @a 0 -1L 0L 0 0; path_open 3 0 @d 2 0L 0L 0 0";
    for (calls, old, new) in [
        ("fd_filestat_set_times 4 0L 0L 12", None, Some(Inval)),
        ("fd_filestat_set_times 4 0L 0L 16", None, Some(Inval)),
        ("fd_filestat_set_times 1 0L 0L 4", None, Some(Badf)),
        ("path_filestat_set_times 3 0 @a 0L 0L 3", None, Some(Inval)),
        ("path_filestat_set_times 3 0 @a/ 0L 0L 4", None, Some(Notdir)),
        ("sock_shutdown 99 1", Some(Notsup), Some(Badf)),
        ("sock_accept 1 0 0", Some(Notsup), Some(Notsock)),
        ("path_symlink @a 4 @x", Some(Notsup), Some(Notdir)),
        ("fd_advise 4 0L 0L 6", None, Some(Inval)),
        ("fd_allocate 4 0L 0L", None, Some(Inval)),
        ("fd_pread 4 0 0 -1L 0", None, Some(Inval)),
        ("fd_sync 1", None, Some(Inval)),
        ("fd_fdstat_set_flags 4 32", None, Some(Inval)),
        ("fd_renumber 4 9", None, Some(Badf)),
        ("fd_renumber 1 4; fd_renumber 4 1", None, None),
        ("path_filestat_get 3 2 @a 0", None, Some(Inval)),
        ("path_filestat_get 5 0 @../a 0", None, Some(Notcapable)),
        ("path_filestat_get 3 0 @a 0; path_open 3 0 @a 16 0L 0L 0 0", None, Some(Inval)),
        ("path_create_directory 3 @x/.", None, Some(Noent)),
        ("path_create_directory 3 @.evalmesh-mounts", None, Some(Perm)),
        ("path_remove_directory 3 @tmp/.", None, Some(Inval)),
        ("path_rename 3 @d/. 3 @x", None, Some(Busy)),
        ("path_rename 3 @d 3 @x; path_filestat_get 5 0 @b 0", Some(Noent), None),
        ("fd_fdstat_set_rights 5 0L 0L; path_unlink_file 5 @b", None, Some(Notcapable)),
        ("fd_fdstat_set_rights 5 8192L 0L; path_open 5 0 @b 8 0L 0L 0 0", None, Some(Notcapable)),
        ("fd_fdstat_set_rights 5 8192L 0L; path_open 5 0 @b 0 2L 0L 0 0", None, Some(Notcapable)),
        ("fd_fdstat_set_rights 5 0L 0L; fd_fdstat_set_rights 5 0L 2L", None, Some(Notcapable)),
    ] {
        let mut request = program(&format!("{opening}; {calls}"));
        assert_eq!(run(request.clone()).unwrap().status, exit(new), "{calls}");
        request.program.abi = 2;
        assert_eq!(run(request).unwrap().status, exit(old), "ABI 2: {calls}");
    }
}

#[test]
fn an_open_directory_stays_one_when_a_file_takes_its_name() {
    let calls = "path_open 3 0 @tmp 2 0L 0L 0 0; path_remove_directory 3 @tmp;
        path_rename 3 @a 3 @tmp; fd_filestat_get 4 0";
    // The file type is at byte 16 of a `filestat`, and the size at 32.
    let type_and_size = "(i32.add (i32.load8_u (i32.const 16)) (i32.load (i32.const 32)))";
    for abi in [2, 3] {
        let mut request = program_with_status(calls, type_and_size);
        request.program.abi = abi;
        assert_eq!(run(request).unwrap().status, Status::Exit(3), "ABI {abi}");
    }
}

#[test]
fn a_read_only_file_can_only_be_opened_for_reading() {
    let table = MountTable([("d".to_owned(), Access::ReadOnly)].into());
    for (calls, errno) in [
        ("path_open 3 0 @d/b 0 2L 0L 0 0", None),
        ("path_open 3 0 @d/b 0 64L 0L 0 0", Some(Rofs)),
        ("path_open 3 0 @tmp/../d/b 8 2L 0L 0 0", Some(Rofs)),
        ("path_open 3 0 @d/b 0 -65L 0L 0 0; fd_filestat_set_size 4 0L", Some(Badf)),
        ("path_open 3 0 @d/b 0 -65L 0L 0 0; fd_filestat_set_times 4 0L 0L 4", Some(Rofs)),
        ("path_filestat_set_times 3 0 @d 0L 0L 8", Some(Rofs)),
    ] {
        let reply = run(table.add_to(program(calls))).unwrap();
        assert_eq!((reply.status, reply.files.len()), (exit(errno), 0), "{calls}");
    }
}
