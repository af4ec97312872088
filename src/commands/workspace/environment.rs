//! The variables with which a build tool ran, as the origins of its files remember them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::commands::key::identity::Identity;
use crate::commands::key::{confinement, search_path, variables};
use crate::compact::CollectMap;
use crate::id::Digest;
use crate::memo::state::BaseDirs;

/// A file of settings counts as a variable with this before its name.
const CONFIG: &str = "--config=";
/// So do the folders that the command has added to the `PATH`. The rest differs between shells.
const ADDED_PATH: &str = "PATH within the command";
/// The end of the name of a variable that the command has set, and of one in an argument or in
/// `MAKEFLAGS`.
const WITHIN: &str = " as the command sets it";
const AS_SETTING: &str = " as a setting";
/// What decides whether a make prints its commands and directories, which a job may read.
pub(super) const MESSAGES_OF_MAKE: [&str; 2] = ["MAKELEVEL", "MAKEFLAGS -s or -w"];
/// The other attributes of the process count as a variable too.
const IDENTITY: &str = "the umask, the user, a limit or the sandbox";

/// The hashes of the variables of a build tool's process, with the assignments on its command line.
/// They never leave the machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Environment(BTreeMap<String, Digest>);

impl Environment {
    pub(crate) fn new(env: &[(OsString, OsString)], args: &[String], dirs: &BaseDirs) -> Self {
        let path = env.iter().find(|(name, _)| name == "PATH");
        let added = path.and_then(|(_, path)| search_path::current().additions_in(path));
        let flags = env.iter().find(|(name, _)| name == "MAKEFLAGS");
        let for_make = flags.map(|(_, it)| settings_for_make(&it.to_string_lossy()));
        let env = env.iter().filter_map(|(name, it)| Some((name.to_str()?.to_owned(), it.clone())));
        let all = env.chain(added.map(|added| (ADDED_PATH.to_owned(), added)));
        let all = all.chain(for_make.into_iter().flatten());
        let all = all.map(|(name, value)| (name, variables::fingerprint(Some(&value), dirs)));
        Self(all.collect_map()).with_arguments(args, dirs)
    }

    /// Adds the assignments and the files of settings on a command line.
    pub(crate) fn with_arguments(mut self, args: &[String], dirs: &BaseDirs) -> Self {
        let fingerprint = |value: &str| variables::fingerprint(Some(&value.into()), dirs);
        // A later setting overrides an earlier one, so the place of a file counts.
        for (place, file) in config_values(args).enumerate().filter(|(_, it)| !it.contains('=')) {
            self.0.insert(format!("{CONFIG}{file} in place {}", place + 1), fingerprint(""));
        }
        let mut spellings = BTreeMap::<_, String>::new();
        for arg in args {
            let Some((name, value)) = assignment(arg) else { continue };
            // With `+=`, the operators and the earlier assignments count too.
            let spelling = spellings.entry(name).or_default();
            spelling.extend([arg.trim_start_matches(CONFIG), "\0"]);
            // make prefers its argument to a variable, and cargo usually does the opposite.
            let is_cargos = arg.trim_start_matches(CONFIG).starts_with("env.");
            self.0.extend((!is_cargos).then(|| (name.to_owned(), fingerprint(value))));
            self.0.insert(format!("{name}{AS_SETTING}"), fingerprint(spelling));
        }
        self
    }

    /// Notes the variables that the command itself has set: those that it was not `given`, and
    /// those that a list would have withheld. A later list excuses only the others.
    pub(crate) fn with_own(mut self, given: &Self, is_withheld: impl Fn(&str) -> bool) -> Self {
        let is_own = |(name, value): &(&String, &Digest)| {
            !name.contains([' ', '=']) && (given.0.get(*name) != Some(value) || is_withheld(name))
        };
        let own = self.0.iter().filter(is_own);
        let own: Vec<_> = own.map(|(name, value)| (format!("{name}{WITHIN}"), *value)).collect();
        self.0.extend(own);
        self
    }

    /// Adds the variables that the tool sets for its jobs, each from one of the given options.
    pub(crate) fn with_options(
        mut self,
        variables: &BTreeMap<String, Vec<String>>,
        args: &[String],
    ) -> Self {
        for (name, options) in variables {
            let values: Vec<_> = options.iter().flat_map(|it| values_of(it, args)).collect();
            if !values.is_empty() {
                self.0.insert(name.clone(), Digest::of(values.join(" ").as_bytes()));
            }
        }
        self
    }

    /// Adds that the tool has found these files of settings.
    pub(crate) fn with_settings<'a>(
        &self,
        files: impl Iterator<Item = &'a Path>,
        dirs: &BaseDirs,
    ) -> Self {
        let name = |file| format!("{CONFIG}{}", dirs.portable_name(file).escape_ascii());
        let mut all = self.clone();
        all.0.extend(files.map(|file| (name(file), Digest::of(b""))));
        all
    }

    pub(crate) fn with_identity(mut self, identity: Identity) -> Self {
        let mut settings = variables::Variables::default();
        identity.add_to(&mut settings);
        settings.add_setting("the sandbox", &confinement::of_process());
        self.0.insert(IDENTITY.to_owned(), settings.digest());
        self
    }

    /// Whether a program that can read any variable would find the same in both.
    pub(crate) fn is_same_for_tests(&self, other: &Self) -> bool {
        self.differences(other).all(|name| variables::SHELL_VARIABLES.contains(&name))
    }

    /// Whether one of the [`Self::differences`] is no variable, and so is never harmless. A name
    /// with a dot is a key, as in `--config build.rustc=..`.
    pub(crate) fn is_setting(name: &str) -> bool {
        name == ADDED_PATH || name.starts_with(CONFIG) || name.contains('.')
    }

    /// The [`Self::differences`], each with whether one of the two commands has set that variable.
    pub(crate) fn changes<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (&'a str, bool)> {
        let is_own = move |name: &str| {
            [self, other].iter().any(|it| it.0.contains_key(&format!("{name}{WITHIN}")))
        };
        // That mark alone differs if the variable has come in another way.
        let names = self.differences(other).filter(|name| !name.ends_with(WITHIN));
        names.map(move |name| {
            name.strip_suffix(AS_SETTING).map_or((name, is_own(name)), |it| (it, true))
        })
    }

    /// The names of the variables that only one of the two has, or that have other values.
    pub(crate) fn differences<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a str> {
        let only_other = other.0.keys().filter(|name| !self.0.contains_key(*name));
        let changed = self.0.iter().filter(|(name, value)| other.0.get(*name) != Some(value));
        changed.map(|(name, _)| name).chain(only_other).map(String::as_str)
    }
}

/// All that may be the value of an option, as in `-j2`, `-qj 2` or `--jobs=2`.
fn values_of<'a>(option: &'a str, args: &'a [String]) -> impl Iterator<Item = &'a str> {
    let letters = |arg: &'a str| arg.strip_prefix('-').filter(|rest| !rest.starts_with('-'));
    args.iter().enumerate().filter_map(move |(index, arg)| {
        let rest = match letters(option) {
            Some(letter) => letters(arg)?.split_once(letter)?.1,
            None => arg.strip_prefix(option)?,
        };
        Some(if rest.is_empty() { args.get(index + 1)? } else { rest.trim_start_matches('=') })
    })
}

/// The files and assignments that are given with `--config`, in their order.
pub(crate) fn config_values(args: &[String]) -> impl Iterator<Item = &str> {
    args.iter().enumerate().filter_map(|(index, arg)| match arg.as_str() {
        "--config" => args.get(index + 1).map(String::as_str),
        _ => arg.strip_prefix(CONFIG),
    })
}

/// What in `MAKEFLAGS` may change the results of a make within a job: the assignments, and all
/// options but those that schedule it. Those for its messages are kept apart.
fn settings_for_make(flags: &str) -> Vec<(String, OsString)> {
    const HARMLESS_LETTERS: &str = "kSsw";
    const HARMLESS: [&str; 6] = ["-j", "-l", "-O", "--jobserver", "--no-print-dir", "--no-silent"];
    let option = |text: &str| (format!("MAKEFLAGS {text}{AS_SETTING}"), OsString::new());
    let flags = flags.replace("\\ ", "\0");
    let mut settings = Vec::new();
    for word in flags.split_whitespace().filter(|word| *word != "--") {
        if let Some((name, value)) = assignment(word) {
            settings.push((format!("{name}{AS_SETTING}"), value.into()));
        } else if !word.starts_with('-') {
            let letters = word.chars().filter(|it| !HARMLESS_LETTERS.contains(*it));
            settings.extend(letters.map(|it| option(&format!("-{it}"))));
        } else if !HARMLESS.iter().any(|start| word.starts_with(start)) {
            settings.push(option(word));
        }
    }
    let letters = flags.split(' ').next().filter(|it| !it.contains(['-', '='])).unwrap_or_default();
    let mut messages: String = letters.matches(['s', 'w']).collect();
    messages.extend(flags.split(' ').filter(|word| word.starts_with("--no-")));
    settings.extend((!messages.is_empty()).then(|| (MESSAGES_OF_MAKE[1].into(), messages.into())));
    settings
}

/// The name and value in an argument such as `CFLAGS+=-g` or cargo's `--config=env.MODE="a"`.
fn assignment(arg: &str) -> Option<(&str, &str)> {
    let (name, value) = arg.trim_start_matches(CONFIG).split_once('=')?;
    let name = name.trim_start_matches("env.").trim_end_matches(['+', ':', '?', '!', ' ']);
    (!name.starts_with('-')).then_some((name, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_value_of_an_option_is_found_in_each_spelling() {
        for line in ["test -j2 a", "test -j 2 a", "test -qj2 a", "test --jobs=2 --json"] {
            let args: Vec<_> = line.split(' ').map(str::to_owned).collect();
            let values: Vec<_> = values_of("-j", &args).chain(values_of("--jobs", &args)).collect();
            assert_eq!(values, ["2"], "{line}");
        }
    }

    #[test]
    fn a_variable_that_the_command_has_set_changes_only_with_its_value() {
        let set = Environment(BTreeMap::from([("MODE".to_owned(), Digest::of(b"1"))]));
        let unset = Environment::default();
        let marked = set.clone().with_own(&unset, |_| false);
        assert_eq!(set.clone().with_own(&set, |_| true), marked);
        assert_eq!(set.clone().with_own(&set, |_| false), set);
        assert_eq!(set.changes(&marked).count(), 0);
        assert_eq!(marked.changes(&unset).collect::<Vec<_>>(), [("MODE", true)]);
        assert_eq!(set.changes(&unset).collect::<Vec<_>>(), [("MODE", false)]);
    }

    #[test]
    fn only_what_changes_results_is_taken_from_makeflags() {
        let found = |flags| {
            let settings = settings_for_make(flags).into_iter();
            let line = |(name, it): (String, OsString)| format!("{name}={}", it.display());
            settings.map(line).map(|it| it.replace(AS_SETTING, "")).collect::<Vec<_>>()
        };
        assert!(found("k -j2 --jobserver-auth=3,4").is_empty());
        assert_eq!(found("ks --no-print-directory"), ["MAKEFLAGS -s or -w=s--no-print-directory"]);
        assert_eq!(found("r -Iinc -Oline"), ["MAKEFLAGS -r=", "MAKEFLAGS -Iinc="]);
        assert_eq!(found("ik -- A=1\\ 2 B:=3"), ["MAKEFLAGS -i=", "A=1\x002", "B=3"]);
    }

    #[test]
    fn assignments_are_told_from_options() {
        for arg in ["A=1", "A+=1", "A:=1", "env.A=1", "--config=env.A=1"] {
            assert_eq!(assignment(arg), Some(("A", "1")), "{arg}");
        }
        assert_eq!(["--color=always", "-DA=1", "test"].map(assignment), [None; 3]);
    }
}
