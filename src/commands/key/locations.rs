//! Finds the paths of the workspace and the home directory in text. They differ between machines
//! and checkouts, so keys and recorded output refer to them by name.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::compact::SortCompact;
use crate::memo::state::BaseDirs;

/// So many bytes of a large file are read at once.
const CHUNK_BYTES: u64 = 64 * 1024;

/// A directory whose path differs between checkouts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Location {
    Workspace,
    Home,
}

impl Location {
    /// The workspace comes first, because it is often inside the home directory.
    pub(crate) const ALL: [Self; 2] = [Self::Workspace, Self::Home];

    /// The directory that a file lies in.
    pub(crate) fn of(path: &Path, dirs: &BaseDirs) -> Option<Self> {
        if path.starts_with(&dirs.workspace) {
            return Some(Self::Workspace);
        }
        dirs.home.as_ref().is_some_and(|home| path.starts_with(home)).then_some(Self::Home)
    }

    pub(crate) fn path(self, dirs: &BaseDirs) -> Option<&[u8]> {
        let path: &Path = match self {
            Self::Workspace => &dirs.workspace,
            Self::Home => dirs.home.as_ref()?,
        };
        Some(path.as_os_str().as_encoded_bytes())
    }
}

/// Splits text into the paths of locations and the pieces between them. A path is not found within
/// another one: `/app` matches neither in `/apple` nor in `src/app`.
pub(crate) fn split(text: &[u8], dirs: &BaseDirs) -> Vec<(Range<usize>, Option<Location>)> {
    let mut found = Vec::new();
    for location in [Location::Workspace, Location::Home] {
        let Some(path) = location.path(dirs) else { continue };
        let ranges = memchr::memmem::find_iter(text, path).map(|start| start..start + path.len());
        let is_whole = |range: &Range<usize>| {
            let before = &text[..range.start];
            (!ends_with_file_name(before) || is_deep(path) && is_progress(before))
                && !continues_file_name(&text[range.end..])
        };
        found.extend(ranges.filter(is_whole).map(|range| (range, location)));
    }
    // The workspace goes first, because it is often inside the home directory.
    found.sort_compact_by_key(|(range, location)| (range.start, *location));
    let (mut pieces, mut end) = (Vec::new(), 0);
    for (range, location) in found {
        if range.start >= end {
            pieces.push((end..range.start, None));
            end = range.end;
            pieces.push((range, Some(location)));
        }
    }
    pieces.push((end..text.len(), None));
    pieces
}

/// The directories whose paths occur in a text, even within a word.
pub(crate) fn named_in(text: &[u8], dirs: &BaseDirs) -> BTreeSet<Location> {
    let mut named = BTreeSet::new();
    for (range, location) in split(text, dirs) {
        let is_embedded = location.is_none() && has_embedded_workspace(&text[range], dirs);
        named.extend(location.or(is_embedded.then_some(Location::Workspace)));
    }
    named
}

/// The same for a file that may be large. It is searched in pieces that begin with a NUL, which is
/// in no path, and beyond which no rule of [`split`] looks.
pub(crate) fn named_in_file(
    mut file: impl Read,
    dirs: &BaseDirs,
) -> io::Result<BTreeSet<Location>> {
    let (mut named, mut unsearched) = (BTreeSet::new(), Vec::new());
    while named.len() < Location::ALL.len() {
        let known = unsearched.len();
        if (&mut file).take(CHUNK_BYTES).read_to_end(&mut unsearched)? == 0 {
            named.extend(named_in(&unsearched, dirs));
            break;
        }
        if let Some(nul) = memchr::memrchr(0, &unsearched[known..]) {
            named.extend(named_in(&unsearched[..known + nul], dirs));
            unsearched.drain(..known + nul);
        }
    }
    Ok(named)
}

/// Whether a text in the directory `dir` spells the workspace in a way that a tool expands by
/// itself, as in `../app` or `$(HOME)/app`. In another checkout, that still leads to this one.
pub(crate) fn spells_workspace(text: &[u8], dir: &Path, dirs: &BaseDirs) -> bool {
    let Some(name) = dirs.workspace.file_name() else { return false };
    let depth = dir.strip_prefix(&dirs.workspace).map_or(0, |below| below.iter().count());
    let relative = [&b"../".repeat(depth + 1), name.as_encoded_bytes()].concat();
    has_path(text, &relative) || spells_workspace_from_home(text, dirs)
}

/// Whether a text spells the workspace as in `~/app`.
pub(crate) fn spells_workspace_from_home(text: &[u8], dirs: &BaseDirs) -> bool {
    from_home(&dirs.workspace, dirs).iter().any(|path| has_path(text, path))
}

/// Those among the workspace and its parents that a text names by themselves, and not only on the
/// way to something in them. Settings have such paths to say where they apply.
pub(crate) fn named_parents(text: &[u8], dirs: &BaseDirs) -> Vec<u8> {
    let is_named = |path: &[u8]| names_by_itself(text, path);
    let mut named = Vec::new();
    for dir in dirs.workspace.ancestors().filter(|dir| dir.parent().is_some()) {
        let path = dir.as_os_str().as_encoded_bytes();
        if is_named(path) || from_home(dir, dirs).iter().any(|path| is_named(path)) {
            named.extend(path.iter().chain(b"\0"));
        }
    }
    named
}

/// The way from a file to the workspace below it, if its text names a directory on that way.
/// Relative patterns such as `app/gen.py` apply only to some checkouts.
pub(crate) fn named_way(text: &[u8], file: &Path, dirs: &BaseDirs) -> Vec<u8> {
    let way = file.parent().and_then(|dir| dirs.workspace.strip_prefix(dir).ok());
    let is_named = |name: &[u8]| {
        memchr::memmem::find_iter(text, name).any(|at| {
            let (before, after) = (text[..at].last(), text.get(at + name.len()));
            let is_edge = |it: Option<&u8>| it.is_none_or(|it| b"\r\n/\"'{},".contains(it));
            is_edge(after) && is_edge(before)
                || after == Some(&b'/') && !before.is_some_and(|it| is_name_byte(*it))
        })
    };
    let way = way.filter(|way| way.iter().any(|name| is_named(name.as_encoded_bytes())));
    way.map_or_default(|way| way.as_os_str().as_encoded_bytes().to_owned())
}

/// Whether a text has a directory's path other than on the way to something in it.
pub(crate) fn names_by_itself(text: &[u8], path: &[u8]) -> bool {
    memchr::memmem::find_iter(text, path).any(|at| {
        let rest = &text[at + path.len()..];
        let rest = rest.strip_prefix(b"/").unwrap_or(rest);
        !ends_with_file_name(&text[..at])
            && (!continues_file_name(rest) || rest.starts_with(b".git"))
    })
}

/// The ways in which tools spell a directory below the home directory.
fn from_home(dir: &Path, dirs: &BaseDirs) -> Vec<Vec<u8>> {
    let below = dirs.home.as_ref().and_then(|home| dir.strip_prefix(home).ok());
    let Some(below) = below.filter(|below| below.file_name().is_some()) else { return Vec::new() };
    let spell = |home: &str| [home.as_bytes(), below.as_os_str().as_encoded_bytes()].concat();
    ["~/", "$HOME/", "$(HOME)/", "{HOME}/"].map(spell).into()
}

fn has_path(text: &[u8], path: &[u8]) -> bool {
    memchr::memmem::find_iter(text, path).any(|at| !continues_file_name(&text[at + path.len()..]))
}

/// An argument or the value of a variable, as it enters keys: `\0w` stands for the workspace, and
/// `\0h` for the home directory. Neither can contain a NUL of its own.
pub(crate) fn portable_text(text: &[u8], dirs: &BaseDirs) -> Vec<u8> {
    let piece = |(range, location)| match location {
        None => &text[range],
        Some(Location::Workspace) => &b"\0w"[..],
        Some(Location::Home) => &b"\0h"[..],
    };
    split(text, dirs).into_iter().map(piece).collect::<Vec<_>>().concat()
}

/// The reverse of [`portable_text`].
pub(crate) fn local_text(text: &[u8], dirs: &BaseDirs) -> Vec<u8> {
    let mut pieces = text.split(|byte| *byte == 0);
    let mut local = pieces.next().unwrap_or_default().to_vec();
    for (letter, rest) in pieces.filter_map(<[u8]>::split_first) {
        let location = if *letter == b'h' { Location::Home } else { Location::Workspace };
        local.extend(location.path(dirs).unwrap_or_default());
        local.extend(rest);
    }
    local
}

/// Whether a path is spelled the same in makefiles, JSON and shells.
pub(crate) fn is_plain(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().iter().all(|it| is_name_byte(*it) || b"/@".contains(it))
}

/// Whether text has the workspace's path at the end of another word, where [`split`] leaves it.
pub(crate) fn has_embedded_workspace(piece: &[u8], dirs: &BaseDirs) -> bool {
    let Some(path) = Location::Workspace.path(dirs).filter(|it| is_deep(it)) else { return false };
    memchr::memmem::find_iter(piece, path).any(|at| !continues_file_name(&piece[at + path.len()..]))
}

/// Whether a path outside the workspace is made from its path, as `$PWD@tmp` and `/objects/$PWD`
/// are. Another checkout has the same key for such a path, and means another file.
pub(crate) fn is_named_after_workspace(path: &Path, dirs: &BaseDirs) -> bool {
    let [text, workspace] = [path, &dirs.workspace].map(|it| it.as_os_str().as_encoded_bytes());
    let is_whole = |at: usize| {
        text[at..].starts_with(workspace)
            && (at == 0 || is_deep(workspace))
            && text.get(at + workspace.len()).is_none_or(|next| !next.is_ascii_alphanumeric())
    };
    // This is asked at each access, and setting up a search would cost more than all comparisons.
    memchr::memchr_iter(b'/', text).any(is_whole) && !path.starts_with(&dirs.workspace)
}

/// Whether text has the workspace's path in the name of a symbol, as `objcopy` and `xxd` make them.
pub(crate) fn has_workspace_as_symbol(text: &[u8], dirs: &BaseDirs) -> bool {
    let Some(path) = Location::Workspace.path(dirs).filter(|it| is_deep(it)) else { return false };
    let symbol = path.iter().map(|byte| if byte.is_ascii_alphanumeric() { *byte } else { b'_' });
    let symbol: Vec<_> = symbol.collect();
    [symbol.to_ascii_uppercase(), symbol].iter().any(|it| memchr::memmem::find(text, it).is_some())
}

/// How many levels above the workspace the nearest directory is whose path a text has, other than
/// on the way to the workspace. `$(abspath ../data)` gives such a path without any access.
pub(crate) fn level_of_parent_in(text: &[u8], dirs: &BaseDirs) -> Option<usize> {
    let mut child = dirs.workspace.as_os_str().as_encoded_bytes();
    for (level, dir) in dirs.workspace.ancestors().enumerate().skip(1) {
        let path = dir.as_os_str().as_encoded_bytes();
        let is_home = dirs.home.as_deref() == Some(dir);
        let holds_home = dirs.home.as_ref().is_some_and(|home| home.starts_with(dir));
        if dir.parent().is_none() || holds_home && !is_home {
            break;
        }
        let is_named = |at: usize| {
            // These are named for many reasons, and tools keep their files in hidden directories.
            if is_home || !is_deep(path) {
                let is_neighbor =
                    matches!(text[at + path.len()..], [b'/', next, ..] if next != b'.');
                if !is_neighbor || text[..at].last().is_some_and(u8::is_ascii_lowercase) {
                    return false;
                }
            }
            let leads_on =
                text[at..].strip_prefix(child).is_some_and(|it| !continues_file_name(it));
            !leads_on && !continues_file_name(&text[at + path.len()..])
        };
        if memchr::memmem::find_iter(text, path).any(is_named) {
            return Some(level);
        }
        child = path;
    }
    None
}

/// Whether a text has a relative path from the workspace by way of `/`, as `ln -sr` makes it.
/// That depends on the number of the workspace's parents.
pub(crate) fn climbs_to_root(text: &[u8], dirs: &BaseDirs) -> bool {
    let way_up = b"../".repeat(dirs.workspace.iter().count().max(2) - 1);
    memchr::memmem::find_iter(text, &way_up).any(|at| {
        let mut rest = &text[at..];
        while let Some(after) = rest.strip_prefix(b"../") {
            rest = after;
        }
        let len = rest.iter().take_while(|byte| is_name_byte(**byte) || **byte == b'/').count();
        // Compilers name their own files as in `/usr/lib/gcc/../../lib`.
        !ends_with_directory(&text[..at])
            && len > 0
            && Path::new("/").join(OsStr::from_bytes(&rest[..len])).exists()
    })
}

/// Whether the last word is the absolute path of a directory with a slash, perhaps after an option.
fn ends_with_directory(text: &[u8]) -> bool {
    let word = text.rsplit(|byte| !is_name_byte(*byte) && *byte != b'/').next().unwrap_or_default();
    let start = if word.starts_with(b"-") { memchr::memchr(b'/', word) } else { Some(0) };
    let path = &word[start.unwrap_or_default()..];
    matches!(path, [b'/', .., b'/']) && Path::new(OsStr::from_bytes(path)).is_dir()
}

/// Whether a path has too many parts to be in a text by chance.
fn is_deep(path: &[u8]) -> bool {
    memchr::memchr_iter(b'/', path).count() > 1
}

/// Whether text ends with a line of a test runner's marks, as in `..F./app/a.py: Warning`.
fn is_progress(text: &[u8]) -> bool {
    let mut line = text.iter().rev().skip_while(|byte| b".sxEF".contains(byte));
    line.next() == Some(&b'\n') || text.len() > 2 && text.iter().all(|it| b".sxEF".contains(it))
}

/// Whether the last word is a file name, and not an option (`-I`), an escape (`\n`), or the end of
/// a terminal's colour or cursor code (`ESC[1;31m`). An absolute path may follow each of those.
fn ends_with_file_name(text: &[u8]) -> bool {
    let start = text.iter().rposition(|byte| !is_name_byte(*byte)).map_or(0, |index| index + 1);
    match text.split_at(start) {
        (_, [] | [b'-', ..]) | ([.., b'\\'], [_]) => false,
        ([.., b'[' | b';'], [code @ .., b'm' | b'A'..=b'K']) => {
            !code.iter().all(u8::is_ascii_digit)
        }
        _ => true,
    }
}

/// Whether `text` starts with more of a file name. Dots alone are punctuation: `Built in /app.`
pub(crate) fn continues_file_name(text: &[u8]) -> bool {
    text.iter().copied().find(|byte| *byte != b'.').is_some_and(is_name_byte)
}

fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-_.+".contains(&byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_names_the_same_as_its_text_wherever_a_chunk_ends() {
        use Location::{Home, Workspace};
        let dirs = BaseDirs { workspace: "/me/app".into(), home: Some("/me".into()) };
        let chunk = usize::try_from(CHUNK_BYTES).unwrap();
        for (text, expected) in [
            ("\0/me/app/a.rs\0", &[Workspace][..]),
            ("\0/me/app", &[Workspace]),
            ("\0cc/me/app\0", &[Workspace]),
            ("\0/me/apple\0", &[Home]),
            ("\0src/me\0/menu", &[]),
            ("\0/me/app\0/me/.cargo", &[Workspace, Home]),
        ] {
            for (filler, cut) in [0, b' '].into_iter().flat_map(|it| (0..20).map(move |n| (it, n)))
            {
                let file = [&vec![filler; chunk - cut], text.as_bytes()].concat();
                let named = named_in_file(&file[..], &dirs).unwrap();
                assert_eq!(Vec::from_iter(named), expected, "{text:?}, {filler}, {cut}");
            }
        }
    }

    #[test]
    fn other_spellings_of_the_workspace_are_found() {
        let dirs = BaseDirs { workspace: "/me/app".into(), home: Some("/me".into()) };
        let spells = |text: &str, dir| spells_workspace(text.as_bytes(), Path::new(dir), &dirs);
        for text in ["path = '../app/dep'", "TOP = $(HOME)/app", "cd ~/app", "$ENV{HOME}/app"] {
            assert!(spells(text, "/me/app"), "{text}");
        }
        assert!(spells("../../app/x", "/me/app/src") && !spells("../app/x", "/me/app/src"));
        assert!(!spells("../apple ~/app.old", "/me/app"));
    }

    #[test]
    fn settings_name_the_directories_to_which_they_apply() {
        let dirs = BaseDirs { workspace: "/me/code/app".into(), home: Some("/me".into()) };
        let named = |text: &str| named_parents(text.as_bytes(), &dirs);
        assert_eq!(named("\"/me/code/app\" = \"nightly\""), b"/me/code/app\0");
        assert_eq!(named("[includeIf \"gitdir:~/code/\"]"), b"/me/code\0");
        assert_eq!(named("gitdir:/me/code/app/.git"), b"/me/code/app\0");
        assert_eq!(named("/me/code/other /me/code/app-2 https://a.org/me /"), b"");
    }

    #[test]
    fn settings_above_a_checkout_name_the_way_to_it() {
        let dirs = BaseDirs { workspace: "/me/code/app".into(), home: Some("/me".into()) };
        let named = |text: &str, file| named_way(text.as_bytes(), Path::new(file), &dirs);
        assert_eq!(named("files = 'code/app/*.js'", "/me/.rc"), b"code/app");
        assert_eq!(named("build\napp\n", "/me/code/.ignore"), b"app");
        assert_eq!(named("mail = app@code.org, my-app/", "/me/.rc"), b"");
        assert_eq!(named("code/app/", "/me/.config/rc"), b"");
        for text in ["exclude = ['app']", "{app,old}/**"] {
            assert_eq!(named(text, "/me/code/.rc"), b"app", "{text}");
        }
    }

    #[test]
    fn a_parent_is_not_found_on_the_way_to_the_workspace() {
        let dirs = BaseDirs { workspace: "/srv/ci/one/app".into(), home: Some("/me".into()) };
        let texts = ["/srv/ci/one/app/a.c", "/srv/ci/one/app-data", "/srv/ci/two", "/srv/other"];
        let levels = texts.map(|text| level_of_parent_in(text.as_bytes(), &dirs));
        assert_eq!(levels, [None, Some(1), Some(2), Some(3)]);
        for by_chance in ["/srv", "/srv/.tool/a", "lib/srv/a"] {
            assert_eq!(level_of_parent_in(by_chance.as_bytes(), &dirs), None, "{by_chance}");
        }
    }

    #[test]
    fn a_path_beside_the_workspace_can_be_named_after_it() {
        for (workspace, path, expected) in [
            ("/ci/job", "/ci/job@tmp/a", true),
            ("/ci/job", "/ci/job-deps", true),
            ("/ci/job", "/objects/ci/job/a.o", true),
            ("/ci/job", "/ci/job/a", false),
            ("/ci/job", "/ci/jobs", false),
            ("/src", "/src.out/a", true),
            ("/src", "/usr/src/a", false),
        ] {
            let dirs = BaseDirs { workspace: workspace.into(), home: None };
            assert_eq!(is_named_after_workspace(Path::new(path), &dirs), expected, "{path}");
        }
    }

    #[test]
    fn a_relative_path_climbs_to_the_root_if_it_leads_to_something_there() {
        let dirs = BaseDirs { workspace: "/me/app".into(), home: None };
        let climbs = |text: &str| climbs_to_root(text.as_bytes(), &dirs);
        for text in [
            "tool -> ../../usr/bin",
            "$ORIGIN/../../usr",
            "./lib/../../usr",
            "$(dirname $0)/../../usr",
        ] {
            assert!(climbs(text), "{text}");
        }
        for text in ["../usr/bin", "../../usr/not-there.h", "-L/usr/lib/../../usr/bin"] {
            assert!(!climbs(text), "{text}");
        }
    }

    fn marked(text: &str) -> String {
        let dirs = BaseDirs { workspace: "/me/app".into(), home: Some("/me".into()) };
        String::from_utf8(portable_text(text.as_bytes(), &dirs)).unwrap().replace('\0', "$")
    }

    #[test]
    fn a_directory_is_not_found_within_another_path() {
        assert_eq!(
            marked("/me/app/a /me/app-2 /men src/me ./me"),
            "$w/a $h/app-2 /men src/me ./me"
        );
        assert_eq!(
            marked("-I/me \x1b[1;31m/me \\n/me file:///me"),
            "-I$h \x1b[1;31m$h \\n$h file://$h"
        );
        assert_eq!(marked("\x1b[1G/me [a/me"), "\x1b[1G$h [a/me");
        assert_eq!(marked("..F./me/app\n./me/app x/me/app"), "..F.$w\n.$w x/me/app");
        assert_eq!(marked("/me.old /me... /me."), "/me.old $h... $h.");
    }
}
