//! Which environment variables an answer depends on.
//!
//! A command gets all variables, and its reads of them cannot be observed. So all of them are in
//! the key, except the *ambient* ones of the profiles, which `mentions` makes inputs where needed,
//! and the `PATH`, which counts by what it resolves to.
//!
//! Invariant: the hash of a single variable never leaves the machine, because a weak password could
//! be guessed from it.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::ops::Range;
use std::os::fd::RawFd;

use serde::{Deserialize, Serialize};

use super::locations::portable_text;
use super::search_path;
use crate::client::Redaction;
use crate::commands::agents::shell;
use crate::commands::config::patterns::any_matches;
use crate::commands::config::profile::Profiles;
use crate::compact::CollectMap;
use crate::id::Digest;
use crate::memo::entry::Key;
use crate::memo::state::BaseDirs;

/// The names of the inputs for what a compiler's key lacks; see `Part::unkeyed`.
pub(crate) const UNLISTED_VARIABLES: &str = "(those that its profile does not list)";
pub(crate) const JOBSERVER: &str = "(the jobserver)";
pub(crate) const LAYOUT: &str = "(the terminal)";
/// The variables that any shell changes.
pub(crate) const SHELL_VARIABLES: [&str; 3] = ["_", "OLDPWD", "SHLVL"];

/// The variables of a key, each with the hash of its value. Other settings of the process, such as
/// the umask, are among them under a name in parentheses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Variables(BTreeMap<String, Digest>);

impl Variables {
    pub(crate) fn new(
        env: &[(OsString, OsString)],
        profiles: Profiles<'_>,
        dirs: &BaseDirs,
    ) -> Self {
        let keyed = |(name, value): &(OsString, OsString)| {
            let name = name.as_encoded_bytes().escape_ascii().to_string();
            if name == "PATH" && search_path::current().is_plain() {
                return None;
            }
            // A command may give its parts other settings for git than those of the sandbox.
            let is_for_git =
                shell::is_git_trust(&name) && std::env::var_os(&name).as_ref() != Some(value);
            if is_for_git || !profiles.is_ambient(&name) {
                return Some((name, fingerprint(Some(&shell::without_credentials(value)), dirs)));
            }
            let counts = profiles.iter().any(|profile| any_matches(&profile.ambient_if_set, &name));
            (counts && !value.is_empty()).then(|| (name, Digest::of(b"set")))
        };
        Self(env.iter().filter_map(keyed).collect_map())
    }

    pub(crate) fn add_setting(&mut self, name: &str, value: &[u8]) {
        self.0.insert(format!("({name})"), Digest::of(value));
    }

    /// Adds which descriptors are open beside the standard streams.
    pub(crate) fn add_descriptors(&mut self, descriptors: &[RawFd]) {
        for fd in descriptors {
            self.add_setting(&format!("descriptor {fd}"), &[]);
        }
    }

    /// Keeps the settings, and the variables that match one of these patterns.
    pub(crate) fn keep_only(&mut self, patterns: &[String]) {
        self.0.retain(|name, _| name.starts_with('(') || any_matches(patterns, name));
    }

    pub(crate) fn digest(&self) -> Digest {
        let add = |key: Key, (name, value): (&String, &Digest)| key.with(name).and(*value);
        self.0.iter().fold(Key::new("variables"), add).finish()
    }

    /// As [`Self::digest`], without the settings that only tell how a command was started: on its
    /// own, as a part or by a tool.
    pub(crate) fn digest_for_any_caller(&self) -> Digest {
        let first_sample = Digest::of(&0_u32.to_le_bytes());
        let mut common = self.clone();
        common.0.retain(|name, value| match name.as_str() {
            "(program)" => false,
            "(sample)" => *value != first_sample,
            _ => !name.starts_with("(ignoring ") && !name.starts_with("(descriptor "),
        });
        common.digest()
    }

    pub(crate) fn names(&self) -> BTreeSet<String> {
        self.0.keys().cloned().collect()
    }

    /// The names of the variables that only one of the two has, or that have other values.
    pub(crate) fn differences(&self, other: &Self) -> BTreeSet<String> {
        let names = self.0.keys().chain(other.0.keys());
        names.filter(|name| self.0.get(*name) != other.0.get(*name)).cloned().collect()
    }
}

/// The hash of a variable's value, in which the checkout's own path does not count.
pub(crate) fn fingerprint(value: Option<&OsString>, dirs: &BaseDirs) -> Digest {
    let value = value.map(|value| portable_text(value.as_encoded_bytes(), dirs));
    value.into_iter().fold(Key::new("value"), Key::with).finish()
}

/// Whether a variable's name says that its value is secret.
pub(crate) fn is_secret(name: &OsStr) -> bool {
    Redaction::default().is_secret_name(&name.to_string_lossy())
}

/// The words of a text that could be names of variables.
pub(crate) fn words(text: &[u8]) -> impl Iterator<Item = &str> {
    word_bytes(text).filter_map(|word| str::from_utf8(word).ok())
}

/// Those of the [`words`] that have letters, and only upper-case ones. Going from one such letter
/// to the next is several times faster than splitting the whole text.
pub(crate) fn upper_case_words(mut text: &[u8]) -> impl Iterator<Item = &str> {
    let with_upper_case = std::iter::from_fn(move || {
        let at = text.iter().position(u8::is_ascii_uppercase)?;
        let start = at - text[..at].iter().rev().take_while(|it| is_word_byte(**it)).count();
        let end = at + text[at..].iter().take_while(|it| is_word_byte(**it)).count();
        let word = &text[start..end];
        text = &text[end..];
        Some(word)
    });
    let counts = |word: &&[u8]| word.len() > 1 && !word.iter().any(u8::is_ascii_lowercase);
    with_upper_case.filter(counts).filter_map(|word| str::from_utf8(word).ok())
}

/// Whether `word` is one of the [`words`].
pub(crate) fn has_word(text: &[u8], word: &str) -> bool {
    memchr::memmem::find_iter(text, word).any(|at| {
        let with_neighbours = &text[at.saturating_sub(1)..text.len().min(at + word.len() + 1)];
        word_bytes(with_neighbours).any(|it| it == word.as_bytes())
    })
}

fn word_bytes(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(|byte| !is_word_byte(*byte)).filter(|it| it.len() > 1)
}

fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

/// The names of the variables that a line of code seems to read, as in `$NAME`, `getenv("NAME")` or
/// `process.env.NAME`.
pub(crate) fn read_in(line: &str) -> impl Iterator<Item = &str> {
    reads_among(line, is_upper_case)
}

/// The same with more guesses, for the warning about a variable that is set but withheld: names in
/// lower case, quoted names, and the ways in which a shell reads one without `$`.
pub(crate) fn perhaps_read_in(line: &str) -> impl Iterator<Item = &str> {
    let may_read = line.contains('$') || ["env", "Env", "ENV"].iter().any(|it| line.contains(it));
    let may_read = may_read || tested_in(line).is_some();
    let is_named = move |name: &&str| {
        let (before, rest) = line.split_at(name.as_ptr().addr() - line.as_ptr().addr());
        let is_quoted = |quote| before.ends_with(quote) && rest[name.len()..].starts_with(quote);
        ['"', '\'', '`'].into_iter().any(is_quoted)
            || ["-v ", "printenv "].iter().any(|it| before.ends_with(it))
    };
    let arithmetic = line.split("((").skip(1).filter_map(|it| Some(it.split_once("))")?.0));
    let names = line.split(|c| !is_name_char(c)).filter(|word| is_upper_case(word));
    let read = may_read.then(|| reads_among(line, |word| !word.is_empty())).into_iter().flatten();
    read.chain(names.filter(is_named))
        .chain(arithmetic.flat_map(|it| upper_case_words(it.as_bytes())))
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

fn is_upper_case(word: &str) -> bool {
    word.starts_with(|c: char| c.is_ascii_uppercase())
        && !word.contains(|c: char| c.is_ascii_lowercase())
}

fn reads_among(line: &str, is_name: fn(&str) -> bool) -> impl Iterator<Item = &str> {
    const EXPANSIONS: [&str; 6] = ["${", "$(", "ENV{", "$(origin ", "$(value ", "$(flavor "];
    let unpacked = unpacked_names(line).next().unwrap_or_default();
    let is_read = move |name: &&str| {
        let before = &line[..name.as_ptr().addr() - line.as_ptr().addr()];
        let call = before.trim_end_matches(['"', '\'', '(', '[', '{', '!', '?', '.', ' ']);
        let callee = call.rsplit(|c| !is_name_char(c) && !".:".contains(c)).next().unwrap_or(call);
        let is_argument = before[call.len()..].contains(['"', '\'', '.']);
        let is_expanded = EXPANSIONS.iter().any(|start| before.ends_with(start));
        let after = line[before.len() + name.len()..].trim_start_matches(['"', '\'']);
        let is_member = [" in os.environ", " not in os.environ", " in process.env"]
            .iter()
            .any(|it| after.starts_with(it));
        let is_unpacked = unpacked.contains(&before.len());
        if is_expanded || is_member || is_unpacked || tested_in(line) == Some(name) {
            return true;
        }
        if line[before.len()..].starts_with("ENV{") {
            return false;
        }
        before.ends_with('$') || is_argument && callee.to_ascii_lowercase().contains("env")
    };
    line.split(|c| !is_name_char(c)).filter(move |word| is_name(word)).filter(is_read)
}

/// Prepares a text for [`read_in`]: formatters move the arguments of a long call to the next line,
/// and put each name of a long `{ A, B } = process.env` on a line of its own.
pub(crate) fn with_calls_joined(text: &str) -> String {
    let mut text = text.replace("(\r\n", "(").replace("(\n", "(");
    for names in unpacked_names(&text).collect::<Vec<_>>() {
        let joined = text[names.clone()].replace('\n', " ");
        text.replace_range(names, &joined);
    }
    text
}

/// Where a text has the names of a `{ A, B } = process.env`.
fn unpacked_names(text: &str) -> impl Iterator<Item = Range<usize>> {
    text.match_indices("} = process.env").filter_map(|(end, _)| Some(text[..end].rfind('{')?..end))
}

/// The names, in any case, that a script of `make`, `cmake` or `cargo` asks its tool for.
pub(crate) fn asked_of_tool(text: &[u8]) -> impl Iterator<Item = &str> {
    const STARTS: [&str; 10] =
        ["$", "$(", "${", "def ", "$(origin ", "$(value ", "ENV{", "env{", "ENV ", "env-changed="];
    let is_asked = move |word: &&[u8]| {
        let before = &text[..word.as_ptr().addr() - text.as_ptr().addr()];
        let is_name = !word.is_empty() && *word != b"ENV";
        is_name && STARTS.iter().any(|start| before.ends_with(start.as_bytes()))
    };
    let words = text.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_');
    words.filter(is_asked).flat_map(str::from_utf8)
}

/// The variables by which `find_package` of `cmake` looks for the packages that a text names.
pub(crate) fn of_packages(text: &[u8]) -> impl Iterator<Item = String> {
    let pairs = words(text).zip(words(text).skip(1));
    let packages = pairs.filter(|(call, _)| {
        ["find_package", "find_dependency"].iter().any(|it| call.eq_ignore_ascii_case(it))
    });
    packages.flat_map(|(_, name)| {
        [format!("{name}_DIR"), format!("{name}_ROOT"), format!("{}_ROOT", name.to_uppercase())]
    })
}

/// The variable of which a line of a makefile asks whether it is set.
pub(crate) fn tested_in(line: &str) -> Option<&str> {
    let mut words = line.split_whitespace().skip_while(|word| *word == "else");
    words.next().filter(|word| ["ifdef", "ifndef"].contains(word)).and(words.next())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upper_case_words_are_whole_words() {
        let text = b"TERM=$_A1 aUSER USERs my_HOME X 12 Name(2D,LANG)\xffTZ";
        let found: Vec<_> = upper_case_words(text).collect();
        assert_eq!(found, ["TERM", "_A1", "2D", "LANG", "TZ"]);
    }

    #[test]
    fn the_search_for_a_word_agrees_with_splitting() {
        for text in ["size", "a.size()", "st_size", "sizes", "sizesize size", "sizesize", "é size"]
        {
            let is_word = words(text.as_bytes()).any(|word| word == "size");
            assert_eq!(has_word(text.as_bytes(), "size"), is_word, "{text}");
        }
    }

    #[test]
    fn a_script_asks_its_tool_for_names() {
        let text = b"ifdef A\nall: $(b) $@ C\nHINTS ENV D $ENV{E}\ncargo:rerun-if-env-changed=f";
        assert_eq!(asked_of_tool(text).collect::<Vec<_>>(), ["A", "b", "D", "E", "f"]);
    }

    #[test]
    fn reads_of_variables_are_told_from_other_words() {
        for line in [
            "echo $NAME",
            "x = ${NAME:-1} OTHER",
            "cc $(NAME)",
            "ifeq ($(origin NAME),undefined)",
            "else ifndef NAME",
            "message($ENV{NAME})",
            "if(DEFINED ENV{NAME})",
            "os.environ.get('NAME', OTHER)",
            "os.environ[\"NAME\"]",
            "std::env::var_os(\"NAME\")",
            "option_env!(\"NAME\")",
            "if (process.env.NAME) throw 'OTHER'",
            "os.Getenv(\"NAME\")",
            "if 'NAME' in os.environ: OTHER",
            "const { NAME } = process.env",
            "process.env?.NAME",
        ] {
            assert_eq!(read_in(line).collect::<Vec<_>>(), ["NAME"], "{line}");
        }
        assert_eq!(read_in("metavar='PATH', env PATH, é$é").count(), 0);
    }

    #[test]
    fn the_warning_knows_more_ways_to_read_a_variable() {
        for (line, name) in [
            ("[ -z \"${strict:-}\" ]", "strict"),
            ("os.getenv('http_proxy')", "http_proxy"),
            ("if (( STRICT > 1 )); then", "STRICT"),
            ("[[ -v STRICT ]]", "STRICT"),
            ("printenv STRICT", "STRICT"),
            ("KEY = \"STRICT\"", "STRICT"),
        ] {
            assert_eq!(perhaps_read_in(line).collect::<Vec<_>>(), [name], "{line}");
        }
        assert_eq!(perhaps_read_in("STRICT = 'in STRICT mode' # the env is strict").count(), 0);
    }
}
