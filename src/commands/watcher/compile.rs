//! Reads the command line of a compiler: whether all of it is understood, and what it lets the
//! outputs depend on that no system call shows.
//!
//! Invariant: an argument that the rule does not list is not understood, and nothing is assumed
//! about such a call.

use std::collections::BTreeSet;
use std::ffi::OsString;

use crate::commands::config::part::{HiddenPaths, PartRule, Understood};
use crate::commands::config::patterns::any_matches;
use crate::commands::key::locations;
use crate::commands::key::locations::Location;
use crate::memo::state::BaseDirs;

/// Options whose value is a list of further options, for the linker, assembler or preprocessor.
const LISTS: [&str; 3] = ["-Wl,", "-Wa,", "-Wp,"];
/// Variables that name a directory for other reasons than to find sources in it.
const NO_SOURCE_PATHS: [&str; 5] = ["_", "HOME", "OLDPWD", "PATH", "PWD"];
/// The options with which build scripts ask a C compiler what it supports.
const MAKES_NO_CODE: [&str; 6] = ["-E", "-M", "-MM", "-###", "-fsyntax-only", "-o/dev/null"];

/// What one or more calls of a compiler were given.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Given {
    /// The first argument, variable or file that is not understood.
    pub(crate) unknown: Option<String>,
    /// The first of the rule's `clock_words` in an argument or a source.
    pub(crate) clock_word: Option<String>,
    /// Whether an argument or a source has a word with which a source asks for its own path.
    pub(crate) asks_for_path: bool,
    /// Whether no map of paths applies to one of these words.
    pub(crate) asks_for_real_path: bool,
    /// Whether it reads its standard input or another pipe, which cannot be searched.
    pub(crate) reads_pipe: bool,
    /// Whether it also makes code from that, and does not only answer a question.
    pub(crate) compiles_pipe: bool,
    /// Whether it records where its sources are, as debug information does.
    pub(crate) records_paths: bool,
    /// The directories whose paths it does not replace when it records them.
    pub(crate) recorded: BTreeSet<Location>,
    /// The directories in which it may find sources by absolute paths that it does not replace.
    pub(crate) absolute: BTreeSet<Location>,
    /// The same for the paths that it does replace.
    pub(crate) mapped: BTreeSet<Location>,
    /// Those through which a path may lead to sources elsewhere, as `/app/../lib` does.
    pub(crate) passed_through: BTreeSet<Location>,
    /// The directories whose paths are data, as in `-DROOT=/app`.
    pub(crate) as_data: BTreeSet<Location>,
}

impl Given {
    /// Examines one call. `args` lacks the name of the program.
    pub(crate) fn of(
        rule: &PartRule,
        args: &[String],
        env: &[(OsString, OsString)],
        dirs: &BaseDirs,
    ) -> Self {
        let (hidden, args) = (&rule.hidden_paths, joined(rule.understood.as_ref(), args));
        let has_any = |patterns: &[String]| args.iter().any(|arg| any_matches(patterns, arg));
        let is_in_args = |word: &&String| args.iter().any(|arg| arg.contains(*word));
        let reads_pipe = args.iter().any(|arg| names_descriptor(arg));
        let mut given = Self {
            unknown: rule.understood.as_ref().and_then(|it| it.first_unknown(&args, env)),
            clock_word: rule.clock_words.iter().find(is_in_args).cloned(),
            reads_pipe,
            compiles_pipe: reads_pipe && !args.iter().any(|arg| MAKES_NO_CODE.contains(&&**arg)),
            // What it prints may be packed before anything has searched it.
            asks_for_path: args.iter().any(|arg| arg == "-E" || arg == "-o-"),
            records_paths: has_any(&hidden.recorded_by),
            ..Self::default()
        };
        for word in hidden.words.iter().filter(is_in_args) {
            given.note_word(word, hidden);
        }

        let mut mapped = BTreeSet::new();
        let mut is_map_reliable = !has_any(&hidden.unmapped_by);
        for arg in &args {
            let named = locations::named_in(arg.as_bytes(), dirs);
            if any_matches(&hidden.mapped_by, arg) {
                if let Some(location) = mapped_location(arg, dirs) {
                    mapped.insert(location);
                } else {
                    // It may take precedence over the others, or leave a piece of a path.
                    is_map_reliable = false;
                    given.records_paths = true;
                }
            } else if !arg.starts_with('-') || any_matches(&hidden.path_options, arg) {
                given.note_path(arg.as_bytes(), named);
            } else {
                given.as_data.extend(named);
                if locations::level_of_parent_in(arg.as_bytes(), dirs).is_some() {
                    given.as_data.insert(Location::Workspace);
                }
            }
        }
        for (name, value) in env.iter().filter(|(it, _)| !NO_SOURCE_PATHS.iter().any(|no| it == no))
        {
            let value = value.as_encoded_bytes();
            let assignment = [name.as_encoded_bytes(), value].join(&b'=');
            given.records_paths |= any_matches(&hidden.recorded_by, assignment);
            given.note_path(value, locations::named_in(value, dirs));
        }
        // A map of the home directory leaves the place of any workspace that lies within it.
        if !is_map_reliable || mapped.contains(&Location::Home) {
            mapped.clear();
        }
        (given.mapped, given.absolute) = given.absolute.iter().partition(|it| mapped.contains(it));
        if given.records_paths {
            given.recorded = Location::ALL.into_iter().filter(|it| !mapped.contains(it)).collect();
        }
        given
    }

    /// Notes a path that may lead to sources, and in which these directories are `named`.
    fn note_path(&mut self, path: &[u8], named: BTreeSet<Location>) {
        if memchr::memmem::find(path, b"/..").is_some() {
            self.passed_through.extend(&named);
        }
        self.absolute.extend(named);
    }

    /// Notes one of the words with which a source asks for its own path.
    pub(crate) fn note_word(&mut self, word: &String, hidden: &HiddenPaths) {
        self.asks_for_path = true;
        self.asks_for_real_path |= hidden.unmapped_by.contains(word);
    }

    /// Adds another call.
    pub(crate) fn add(&mut self, other: Self) {
        self.unknown = self.unknown.take().or(other.unknown);
        self.clock_word = self.clock_word.take().or(other.clock_word);
        self.asks_for_path |= other.asks_for_path;
        self.asks_for_real_path |= other.asks_for_real_path;
        self.reads_pipe |= other.reads_pipe;
        self.compiles_pipe |= other.compiles_pipe;
        self.records_paths |= other.records_paths;
        self.recorded.extend(other.recorded);
        self.absolute.extend(other.absolute);
        self.mapped.extend(other.mapped);
        self.passed_through.extend(other.passed_through);
        self.as_data.extend(other.as_data);
    }
}

/// Whether an argument names an open descriptor instead of a file, as `-` and `<(..)` do.
fn names_descriptor(arg: &str) -> bool {
    arg == "-" || ["/dev/stdin", "/dev/fd/", "/proc/self/fd/"].iter().any(|it| arg.contains(it))
}

impl Understood {
    /// `args` are [`joined`].
    fn first_unknown(&self, args: &[String], env: &[(OsString, OsString)]) -> Option<String> {
        if let Some(arg) = args.iter().find(|arg| !self.knows(arg)) {
            return Some(arg.clone());
        }
        let mut names = env.iter().map(|(name, _)| name.to_string_lossy());
        names.find(|name| any_matches(&self.except_variables, &**name)).map(Into::into)
    }

    fn knows(&self, arg: &str) -> bool {
        if let Some(list) = LISTS.iter().find(|list| arg.starts_with(**list)) {
            let is_value = !arg[list.len()..].starts_with(['-', '@']);
            // `-W*` means warnings.
            let mut own = self.options.iter().filter(|option| option.starts_with(list));
            return is_value || own.any(|option| any_matches(std::slice::from_ref(option), arg));
        }
        if arg.starts_with(['-', '@']) {
            return any_matches(&self.options, arg);
        }
        // As in `libz.so.1.3`.
        let without_version = arg.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
        any_matches(&self.operands, without_version)
    }
}

/// Whether a compiler may search a parent of the checkout. `#include <app/a.h>` then leads into
/// this checkout from all others.
pub(super) fn searches_parent(
    args: &[OsString],
    env: &[(OsString, OsString)],
    dirs: &BaseDirs,
) -> bool {
    let lists =
        env.iter().filter(|(name, _)| name != "PATH" && name.as_encoded_bytes().ends_with(b"PATH"));
    // A map of paths has the form `-option=OLD=NEW`.
    let args =
        args.iter().filter(|arg| memchr::memchr_iter(b'=', arg.as_encoded_bytes()).count() < 2);
    let texts = args.chain(lists.map(|(_, value)| value)).map(|it| it.as_encoded_bytes());
    let text = texts.collect::<Vec<_>>().join(&b' ');
    let mut parents = dirs.workspace.ancestors().skip(1).filter(|dir| dir.parent().is_some());
    parents.any(|dir| locations::names_by_itself(&text, dir.as_os_str().as_encoded_bytes()))
}

/// The arguments with one option in each: `-I dir` becomes `-Idir`, `--cfg a` becomes `--cfg=a`,
/// and `-Wl,-z,now` becomes `-Wl,-z` and `-Wl,now`.
fn joined(understood: Option<&Understood>, args: &[String]) -> Vec<String> {
    let (mut joined, mut args) = (Vec::new(), args.iter());
    while let Some(arg) = args.next() {
        if arg == "-Xlinker" {
            joined.push(format!("-Wl,{}", args.next().map_or("", String::as_str)));
        } else if understood.is_some_and(|it| it.value_options.contains(arg)) {
            let separator = if arg.starts_with("--") { "=" } else { "" };
            joined.push(format!("{arg}{separator}{}", args.next().map_or("", String::as_str)));
        } else if let Some(list) = LISTS.iter().find(|list| arg.starts_with(**list)) {
            joined.extend(arg[list.len()..].split(',').map(|option| format!("{list}{option}")));
        } else {
            joined.push(arg.clone());
        }
    }
    joined
}

/// The directory that an option of the form `-option=OLD=NEW` replaces entirely, by a fixed text.
fn mapped_location(option: &str, dirs: &BaseDirs) -> Option<Location> {
    let (old, new) = option.split_once('=')?.1.split_once('=')?;
    if !locations::named_in(new.as_bytes(), dirs).is_empty() {
        return None;
    }
    Location::ALL.into_iter().find(|location| location.path(dirs) == Some(old.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::config::profile::Profiles;

    fn given(line: &str) -> Given {
        let mut words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        let variable = words.first().and_then(|word| word.split_once('='));
        let env: Vec<_> = variable.map(|(name, it)| (name.into(), it.into())).into_iter().collect();
        let program = words.drain(..=env.len()).next_back().unwrap();
        let profiles = Profiles(&[]).of(&[&program], &[]);
        let rule = profiles.iter().find_map(|(profile, _)| profile.parts.first()).unwrap();
        Given::of(rule, &words, &env, &BaseDirs { workspace: "/w/app".into(), home: None })
    }

    #[test]
    fn only_listed_arguments_are_understood() {
        for (line, unknown) in [
            ("cc -O2 -Wall -I inc -D A=1 -fPIC -MD -MF a.d -c a.c -o a.o", None),
            ("cc a.o libz.so.1.3 -Wl,-z,now -Wl,--as-needed -lm -o app", None),
            ("rustc a.rs --crate-name a -C opt-level=3 --cfg x -L dependency=d", None),
            ("cc a.o -Xlinker -rpath -Xlinker lib", None),
            ("cc -c a.c @flags", Some("@flags")),
            ("cc a.o -Wl,-z,now,--build-id=uuid", Some("-Wl,--build-id=uuid")),
            ("cc a.o -Wl,@flags", Some("-Wl,@flags")),
            ("cc -c a.c -fplugin=./p.so", Some("-fplugin=./p.so")),
            ("clang -c all.h -o all.pch", Some("all.h")),
            ("clang -c -x c-header a.c", Some("-xc-header")),
            ("clang -include-pch all.pch -c a.c", Some("-include-pch")),
            ("CCC_OVERRIDE_OPTIONS=+-g clang -c a.c", Some("CCC_OVERRIDE_OPTIONS")),
            ("rustc a.rs -Z self-profile", Some("-Zself-profile")),
        ] {
            assert_eq!(given(line).unknown.as_deref(), unknown, "{line}");
        }
    }

    #[test]
    fn the_workspace_counts_by_how_it_is_given() {
        // Whether it is recorded, absolute, and data.
        for (line, expected) in [
            ("cc -c a.c", [false, false, false]),
            ("cc -c /w/app/a.c -I /w/app/inc -o /w/app/a.o", [false, true, false]),
            ("CPATH=/w/app/inc cc -c a.c", [false, true, false]),
            ("cc -c a.c -DROOT=/w/app", [false, false, true]),
            ("cc a.o -Wl,-rpath,/w/app/lib", [false, false, true]),
            ("cc -ffile-prefix-map=/w=/t -c /w/app/a.c", [true, true, false]),
            ("C_INCLUDE_PATH=a/../inc cc -c a.c", [true, false, false]),
            ("cc -isystem a/../inc -c a.c", [true, false, false]),
            ("cc -g -c a.c", [true, false, false]),
            ("cc -g -ffile-prefix-map=/w/app=. -c /w/app/a.c", [false, false, false]),
            ("cc -g -ffile-prefix-map=/w/app/src=. -c a.c", [true, false, false]),
            ("cc -g -ffile-prefix-map=/w/app=/w/app/x -c a.c", [true, false, false]),
            ("cc -g -ffile-prefix-map=/w/app=. -flto -c a.c", [true, false, false]),
            ("cc -g -ffile-prefix-map=/w/app=. -c a.S", [true, false, false]),
            ("rustc a.rs --out-dir /w/app/target", [true, true, false]),
        ] {
            let given = given(line);
            let sets = [given.recorded, given.absolute, given.as_data];
            assert_eq!(sets.map(|it| it.contains(&Location::Workspace)), expected, "{line}");
        }
    }
}
