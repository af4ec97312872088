use std::fs;
use std::path::PathBuf;

use super::*;
use crate::message::{ListHash, Subject};
use crate::reply::Reply;

const SIZE: u64 = 1 << 20;

/// A directory with one entry.
struct Fixture {
    granted: tempfile::TempDir,
    directory: Directory,
    id: ContentId,
}

impl Fixture {
    fn new() -> Self {
        let granted = tempfile::tempdir().unwrap();
        let directory = Directory::open(&Files::open(granted.path()).unwrap(), SIZE).unwrap();
        let id = directory.put(request(), &Reply::ok("passed").into()).unwrap();
        Self { granted, directory, id }
    }

    fn only_file(&self, dir: &str) -> PathBuf {
        let mut files = fs::read_dir(self.granted.path().join(FORMAT).join(dir)).unwrap();
        files.next().unwrap().unwrap().path()
    }

    fn fail(&self) {
        let call = TrustCall::Fail(Subject::of_answer(self.id), ListHash::default());
        self.directory.trust_call(call).unwrap();
    }

    fn failures(&self) -> usize {
        self.directory.refutations(None).unwrap().statements_for(&Accept::Members).failures.len()
    }
}

fn request() -> Request {
    crate::node::list_request(ListHash::default()).unwrap()
}

#[test]
fn no_damage_of_an_entry_gives_another_answer() {
    let it = Fixture::new();
    let path = it.only_file(ENTRIES);
    let whole = fs::read(&path).unwrap();
    let right = it.directory.get(it.id).unwrap();
    for at in 0..whole.len() {
        let mut flipped = whole.clone();
        flipped[at] ^= 0x80;
        for damaged in [&flipped, &whole[..at]] {
            fs::write(&path, damaged).unwrap();
            match it.directory.get(it.id) {
                Ok(answer) => assert_eq!(answer, right),
                Err(error) => assert!(matches!(error, EvalError::NotHeld { .. }), "{error}"),
            }
        }
    }
}

#[test]
fn a_damaged_statement_takes_all_entries_along_unless_it_is_only_inspected() {
    let it = Fixture::new();
    it.fail();
    fs::write(it.only_file(STATEMENTS), "").unwrap();
    let outside = Directory::inspect(&Files::open(it.granted.path()).unwrap()).unwrap();
    assert!(outside.refutations(None).is_err() && outside.retract(it.id).is_err());
    assert!(it.directory.get(it.id).is_ok());
    assert!(it.directory.refutations(None).is_err() && it.directory.get(it.id).is_err());
    assert_eq!(it.failures(), 0);
}

#[test]
fn entries_expire_before_statements() {
    const DAY: u64 = 24 * 3600 * 1_000_000;
    let it = Fixture::new();
    it.fail();
    it.fail();
    for (days, left) in [(29, (true, 1)), (31, (false, 1)), (61, (false, 0))] {
        it.directory.reserve(1, SIZE, unix_micros() + days * DAY).unwrap();
        assert_eq!((it.directory.get(it.id).is_ok(), it.failures()), left);
    }
}

#[test]
fn a_value_that_cannot_be_written_still_ends_the_former_one() {
    let it = Fixture::new();
    assert!(it.directory.put(request(), &Reply::ok(vec![0; 1 << 20]).into()).is_err());
    assert!(it.directory.get(it.id).is_err());
}

#[test]
fn neither_a_link_nor_a_fifo_is_read() {
    let it = Fixture::new();
    let path = it.only_file(ENTRIES);
    let moved = it.granted.path().join("moved");
    fs::rename(&path, &moved).unwrap();
    std::os::unix::fs::symlink(moved, &path).unwrap();
    assert!(it.directory.get(it.id).is_err());
    fs::remove_file(&path).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(path).status().unwrap().success());
    assert!(it.directory.get(it.id).is_err());
}
