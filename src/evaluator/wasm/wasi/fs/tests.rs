//! Tests of the file system's accounting, times and mounts.

use super::*;
use crate::error::EvalError;
use crate::evaluator::Job;
use crate::request::mounts::Access::{self, ReadOnly, Writable};
use crate::request::mounts::{NameChanges, RESERVED_FILE};
use crate::request::{Program, Request};

const SECOND: u64 = 1_000_000_000;

fn try_new(files: &[(&str, &str)], mounts: &[(&str, Access)]) -> Result<FileSystem, EvalError> {
    let mut request = Request::new(Program { abi: 3, ..Program::wasm("") });
    for &(path, content) in files {
        request = request.file(path, content.to_owned())?;
    }
    if !mounts.is_empty() {
        let mounts = mounts.iter().map(|&(path, access)| (path.to_owned(), access));
        request = MountTable(mounts.collect()).add_to(request);
    }
    FileSystem::new(&Job::inline(request)?, WasmAbi::V3, u64::MAX, Budget::new(1 << 20))
}

fn new(files: &[(&str, &str)], mounts: &[(&str, Access)]) -> FileSystem {
    try_new(files, mounts).unwrap()
}

fn modified(fs: &mut FileSystem, path: &str) -> u64 {
    fs.times(fs.get(path).unwrap()).modified
}

#[test]
fn only_an_input_has_a_long_name_and_nothing_has_a_backslash() {
    let long = "x".repeat(300);
    let mut fs = new(&[(&long, "")], &[]);
    assert!(fs.resolve("", &long).is_ok());
    assert_eq!(fs.resolve("", &long[1..]).err(), Some(Errno::Nametoolong));
    assert!(fs.resolve("", "a\\b").is_ok());
    assert!(matches!(fs.create("a\\b"), Err(HostError::Errno(Errno::Ilseq))));
}

#[test]
fn what_a_program_frees_takes_no_memory_and_counts_no_more() {
    let mut fs = new(&[], &[]);
    let id = fs.create("a").unwrap();
    fs.resize(id, 1 << 20).unwrap();
    assert_eq!(fs.budget.remaining(), 0);
    fs.resize(id, 10).unwrap();
    assert_eq!(fs.budget.remaining(), (1 << 20) - 10);
    let Data::Written(bytes) = &fs.files[id].data else { panic!("the program made it") };
    assert!(bytes.capacity() <= 20, "{}", bytes.capacity());
    fs.rename("a", "b").unwrap();
    fs.unlink("b").unwrap();
    assert_eq!(fs.budget.remaining(), 1 << 20);
}

#[test]
fn folders_of_inputs_count_as_names() {
    // 2,000 folders, whose paths take four megabytes.
    let paths: Vec<_> = (0..10).map(|first| format!("{first}{}", "/x".repeat(2_000))).collect();
    let files: Vec<_> = paths.iter().map(|path| (path.as_str(), "")).collect();
    assert_eq!(new(&files[..5], &[]).entries.len(), 2 + 5 * 2_001);
    assert!(matches!(try_new(&files, &[]), Err(EvalError::Limit(LimitHit::Names { .. }))));
}

#[test]
fn the_time_of_an_input_follows_from_its_content_alone() {
    let fs = &mut new(&[("d/a", "X = 1"), ("e/a", "X = 2"), ("f/b", "X = 1"), ("empty", "")], &[]);
    fs.rename("f", "g").unwrap();
    assert_eq!(modified(fs, "d/a"), modified(fs, "g/b"));
    assert_ne!(modified(fs, "d/a"), modified(fs, "e/a"));
    assert_eq!(modified(fs, "d"), modified(fs, "e"));
    assert_ne!(modified(fs, "d"), modified(fs, "g"));
    assert_eq!(modified(fs, "empty"), 848_383_663 * SECOND, "part of the ABI");
}

#[test]
fn each_change_is_in_a_later_second() {
    let fs = &mut new(&[("d/a", "1")], &[]);
    let mut latest = modified(fs, "d/a").max(modified(fs, "d")).max(FileTimes::FIXED.modified);
    let mut changes = |path: &str, change: fn(&mut FileSystem)| {
        change(fs);
        assert!(modified(fs, path) >= latest + SECOND, "{path}");
        latest = modified(fs, path);
    };
    changes("d/a", |fs| fs.write(0, 0, b"2").unwrap());
    changes("d/a", |fs| fs.write(0, 0, b"3").unwrap());
    changes("d/a", |fs| fs.resize(0, 0).unwrap());
    changes("d/a", |fs| fs.set_times(Entry::File(0), NewTime::Now, NewTime::Now).unwrap());
    changes("d", |fs| fs.rename("d/a", "a").unwrap());
    changes("d", |fs| fs.rename("a", "d/a").unwrap());
    changes("d", |fs| fs.unlink("d/a").unwrap());
    changes("d", |fs| assert_eq!(fs.create("d/a"), Ok(0)));
    changes("d", |fs| fs.create_directory("d/e").unwrap());
    changes("d", |fs| fs.remove_directory("d/e").unwrap());
}

#[test]
fn a_run_that_is_given_a_stored_time_does_not_use_it_again() {
    let time_of_new_file = |files: &[(&str, &str)]| {
        let fs = &mut new(files, &[]);
        fs.create("m.py").unwrap();
        modified(fs, "m.py")
    };
    let first = time_of_new_file(&[]);
    assert_eq!(first, 1_800_338_865 * SECOND, "part of the ABI");
    let second = time_of_new_file(&[("m.pyc", &first.to_string())]);
    assert_ne!(first, second);
    assert_ne!(second, time_of_new_file(&[("m.pyc", &second.to_string())]));
}

#[test]
fn a_time_that_was_set_lasts_until_the_next_write() {
    let fs = &mut new(&[("a", "1")], &[]);
    let before = fs.times(Entry::File(0));
    fs.set_times(Entry::File(0), NewTime::Unchanged, NewTime::At(7)).unwrap();
    assert_eq!(fs.times(Entry::File(0)), FileTimes { modified: 7, ..before });
    fs.write(0, 0, b"2").unwrap();
    assert!(modified(fs, "a") > before.modified);
}

#[test]
fn the_innermost_mount_decides() {
    let mounts = [("p/ro", ReadOnly), ("p/ro/rw", Writable), ("empty", ReadOnly)];
    let mut fs = new(&[("a", ""), ("p/ro/b", ""), ("p/ro2/c", "")], &mounts);
    for (from, to) in [
        ("a", "p/ro/a"),
        ("a", "p/ro/b"),
        ("p/ro/b", "b"),
        ("p/ro", "x"),
        ("p", "x"),
        ("p/ro/rw", "x"),
        ("p/ro2", "empty"),
    ] {
        assert_eq!(fs.rename(from, to), Err(Errno::Rofs.into()), "{from} to {to}");
    }
    assert_eq!(fs.create("p/ro/x"), Err(Errno::Rofs.into()));
    assert_eq!(fs.create_directory("p/ro/x"), Err(Errno::Rofs.into()));
    assert_eq!(fs.unlink("p/ro/b"), Err(Errno::Rofs));
    assert_eq!(fs.remove_directory("empty"), Err(Errno::Rofs));
    assert_eq!(fs.rename("p/ro2/c", "p/ro/rw/c"), Ok(()));
}

#[test]
fn tmp_is_writable_unless_it_is_a_mount() {
    assert!(new(&[], &[("", ReadOnly)]).create("a").is_err());
    assert!(new(&[], &[("", ReadOnly)]).create("tmp/a").is_ok());
    assert!(new(&[], &[("tmp", ReadOnly)]).create("tmp/a").is_err());
}

#[test]
fn the_reserved_file_is_neither_seen_nor_made() {
    let mut fs = new(&[("a", "")], &[("", Writable)]);
    assert_eq!(fs.get(RESERVED_FILE), None);
    assert_eq!(fs.create(RESERVED_FILE), Err(Errno::Perm.into()));
    assert_eq!(fs.rename("a", RESERVED_FILE), Err(Errno::Perm.into()));
    assert!(try_new(&[(RESERVED_FILE, "no table")], &[]).is_err());
    assert!(try_new(&[(&format!("{RESERVED_FILE}/a"), "")], &[]).is_err());
    assert!(try_new(&[], &[("a/../b", ReadOnly)]).is_err());
}

#[test]
fn moved_inputs_are_outputs_and_with_mounts_their_old_names_are_listed() {
    let outputs = |mounts: &[(&str, Access)]| {
        let mut fs = new(&[("a", "1"), ("back", "2"), ("d/e/f", "3"), ("kind", "4")], mounts);
        for (from, to) in [("a", "+"), ("back", "x"), ("x", "back"), ("d", "z")] {
            fs.rename(from, to).unwrap();
        }
        fs.unlink("kind").unwrap();
        fs.create_directory("kind").unwrap();
        fs.remove_directory("tmp").unwrap();
        fs.into_changed()
    };
    let moved =
        [("+", "1"), ("z/e/f", "3")].map(|(path, text)| (path.parse().unwrap(), text.into()));
    assert_eq!(outputs(&[]), moved);
    let mut mounted = outputs(&[("", Writable)]);
    let (path, list) = mounted.remove(1);
    assert_eq!(path.as_str(), RESERVED_FILE);
    let names = NameChanges::decode(&list).unwrap();
    assert_eq!(names.removed, ["a", "d", "d/e", "d/e/f", "kind"]);
    assert_eq!(names.new_directories, ["kind", "z", "z/e"].map(|it| it.parse().unwrap()));
    let pairs: Vec<_> =
        names.moved_from.iter().map(|(to, from)| [to.as_str(), from.as_str()]).collect();
    assert_eq!(pairs, [["+", "a"], ["z", "d"], ["z/e", "d/e"], ["z/e/f", "d/e/f"]]);
    assert_eq!(mounted, moved);
}

#[test]
fn the_list_of_removed_inputs_fits_into_a_full_reply() {
    let mut fs = new(&[("a", "")], &[("", Writable)]);
    fs.unlink("a").unwrap();
    let error = (0..=MAX_OUTPUT_FILES).find_map(|number| fs.create(&number.to_string()).err());
    assert_eq!(error, Some(LimitHit::Files { bound: MAX_OUTPUT_FILES as u64 - 1 }.into()));
    assert_eq!(fs.into_changed().len(), MAX_OUTPUT_FILES);
}

#[test]
fn a_failed_rename_uses_up_no_outputs() {
    let mut fs = new(&[("d/a", ""), ("d/b", ""), ("e/a", "")], &[]);
    for number in 1..MAX_OUTPUT_FILES {
        fs.create(&number.to_string()).unwrap();
    }
    assert_eq!(fs.rename("e", "d"), Err(Errno::Notempty.into()));
    assert_eq!(fs.rename("e", "1"), Err(Errno::Notdir.into()));
    assert_eq!(fs.rename("e/a", "d"), Err(Errno::Isdir.into()));
    assert!(fs.create("last").is_ok());
}

#[test]
fn a_file_that_is_moved_or_written_over_its_equal_is_an_output() {
    let mut fs = new(&[("d/a", "same"), ("d/b", "same")], &[("d", Writable)]);
    fs.rename("d/a", "d/b").unwrap();
    assert!(fs.into_changed().iter().any(|(path, _)| path.as_str() == "d/b"));
    let mut fs = new(&[("d/a", "same")], &[("d", Writable)]);
    fs.write(0, 0, b"same").unwrap();
    assert_eq!(fs.into_changed().len(), 1);
}
