use std::os::unix::fs::symlink;
use std::time::Duration;

use super::*;
use crate::memo::contents::Stamp;
use crate::request::Program;

fn inputs() -> Inputs {
    Inputs::new(Request::new(Program::wasm(Bytes::new())))
}

fn read(inputs: Inputs) -> Result<Complete, InputError> {
    inputs.read(|path, found| Ok(read_found(path, found)?.into()))
}

#[test]
fn only_links_that_stay_inside_are_followed() {
    let root = tempfile::tempdir().unwrap();
    let at = |name: &str| root.path().join(name);
    for file in ["d/sub/a", "d/.git/config", "d-outside/secret"] {
        fs::create_dir_all(at(file).parent().unwrap()).unwrap();
        fs::write(at(file), file).unwrap();
    }
    let followed = [("file", "sub/a"), ("dir", "../d/sub"), ("dangling", "none")];
    let left_out = [
        ("out", "../d-outside/secret"),
        ("chain", "out"),
        ("up", ".."),
        ("git", ".git/config"),
        ("loop", "."),
        ("own", "own"),
    ];
    for (link, target) in followed.iter().chain(&left_out) {
        symlink(target, at("d").join(link)).unwrap();
    }
    let mut inputs = inputs();
    inputs.add_directory("/x", &at("d"), Access::ReadOnly).unwrap();
    let Complete { request, warnings, .. } = read(inputs).unwrap();
    let files = request.inputs.keys().filter_map(|slot| match slot {
        Slot::File(name) => Some(name.as_str()),
        _ => None,
    });
    assert_eq!(files.collect::<Vec<_>>(), [RESERVED_FILE, "x/dir/a", "x/file", "x/sub/a"]);
    assert_eq!(warnings.len(), left_out.len(), "{warnings:?}");
}

#[test]
fn a_file_that_becomes_a_link_is_not_read() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("a");
    fs::write(&path, "a").unwrap();
    let mut inputs = inputs();
    inputs.add_directory("", root.path(), Access::Writable).unwrap();
    let outside = tempfile::NamedTempFile::new().unwrap();
    fs::remove_file(&path).unwrap();
    symlink(outside.path(), &path).unwrap();
    assert!(matches!(read(inputs), Err(InputError::Unreadable { .. })));
}

#[test]
fn an_inner_mount_hides_what_the_outer_one_has_there() {
    let (outer, inner) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    fs::create_dir_all(outer.path().join("d/hidden")).unwrap();
    for name in ["d/hidden/a", "d2"] {
        fs::write(outer.path().join(name), "").unwrap();
    }
    let mut inputs = inputs();
    inputs.add_directory("/", outer.path(), Access::Writable).unwrap();
    inputs.add_directory("d", inner.path(), Access::Writable).unwrap();
    let slots: Vec<_> = read(inputs).unwrap().request.inputs.into_keys().collect();
    let [table, file, directory] = [RESERVED_FILE, "d2", "d"].map(|it| it.parse().unwrap());
    assert_eq!(slots, [Slot::File(table), Slot::File(file), Slot::Directory(directory)]);
}

#[test]
fn sizes_are_added_up_before_anything_is_read() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("sparse");
    File::create(&path).unwrap().set_len(MAX_PAYLOAD / 2 + 1).unwrap();
    let mut inputs = inputs();
    inputs.add_file("a", &path).unwrap();
    let second = inputs.add_directory("d", root.path(), Access::Writable);
    assert!(matches!(second, Err(InputError::TooLarge(_))));
}

#[cfg(target_os = "linux")]
#[test]
fn a_file_is_read_again_only_after_a_change() {
    let (file, cache) = (tempfile::NamedTempFile::new().unwrap(), FileCache::default());
    let (writer, path) = file.into_parts();
    let path = &path;
    for content in ["one", "two"] {
        fs::write(path, content).unwrap();
        assert_eq!(cache.read(path).unwrap(), content);
    }
    let metadata = path.metadata().unwrap();
    while !Stamp::of(&metadata).unwrap().is_settled() {
        std::thread::sleep(Duration::from_millis(100));
    }
    let while_open = cache.read(path).unwrap();
    assert_ne!(cache.read(path).unwrap().as_ptr(), while_open.as_ptr(), "it may be mapped");
    drop(writer);
    // A child of another test may have the descriptor until its `exec`.
    while crate::observe::is_open(path, crate::observe::Opened::ForWriting) {
        std::thread::yield_now();
    }
    let first = cache.read(path).unwrap();
    assert_eq!(cache.read(path).unwrap().as_ptr(), first.as_ptr());
    fs::write(path, "six").unwrap();
    File::open(path).unwrap().set_modified(metadata.modified().unwrap()).unwrap();
    assert_eq!(cache.read(path).unwrap(), "six");
}

#[test]
fn names_are_meant_as_a_person_writes_them() {
    for text in ["a/b", "./a/b", "/a/b", "a//b/", "a/c/../b"] {
        assert_eq!(inner_name(text).unwrap(), "a/b", "{text}");
    }
    assert_eq!(inner_name(".").unwrap(), "");
    for text in ["../a", ".", "a\0", RESERVED_FILE] {
        file_name(text).unwrap_err();
    }
}
