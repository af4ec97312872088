//! Finds what the outputs of compilers depend on besides their inputs: the clock, and where the
//! checkout is. A compiler may compress a path or cut it up, so a search of its outputs proves
//! little. This goes by what it was given and what it read.
//!
//! A whole command and its parts judge by this same code, so neither is looser than the other.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use memchr::{memchr, memmem};

use super::FastSet;
use crate::commands::compile::Given;
use crate::commands::locations::{self, Location};
use crate::commands::part::PartRule;
use crate::commands::patterns::any_matches;
use crate::commands::question::Question;

/// A file without a NUL among so many bytes is text.
const HEAD_BYTES: u64 = 1024;

/// The compilers that a command has called.
#[derive(Default)]
pub(super) struct Compilers<'a>(Vec<Calls<'a>>);

/// All calls of the compiler with this rule, with the programs that it started.
struct Calls<'a> {
    rule: &'a PartRule,
    given: Given,
    read: FastSet<PathBuf>,
    has_written: bool,
}

/// What outputs may depend on, although no system call and no search shows it.
#[derive(Debug, Default)]
pub(super) struct Hidden {
    pub(super) locations: BTreeSet<Location>,
    /// Whether they depend on how `PWD` spells the current directory.
    pub(super) has_spelling: bool,
    /// A word with which they depend on the clock.
    pub(super) clock_word: Option<String>,
    /// Something that is not understood, with which they may depend on anything.
    pub(super) unknown: Option<String>,
}

impl<'a> Compilers<'a> {
    pub(super) fn on_call(&mut self, rule: &'a PartRule, given: Given) {
        self.calls(rule).given.add(given);
    }

    /// Notes that a compiler opens a file. Returns whether the file has options that are unknown.
    pub(super) fn on_read(&mut self, rule: &'a PartRule, path: &Path) -> bool {
        let calls = self.calls(rule);
        if !calls.read.contains(path) {
            calls.read.insert(path.to_owned());
        }
        let name = path.file_name().unwrap_or_default();
        let is_excepted = rule.understood.as_ref().is_some_and(|understood| {
            any_matches(&understood.except_files, name.as_encoded_bytes()) && path.is_file()
        });
        if is_excepted {
            calls.given.unknown.get_or_insert_with(|| name.display().to_string());
        }
        is_excepted
    }

    pub(super) fn on_write(&mut self, rule: &'a PartRule) {
        self.calls(rule).has_written = true;
    }

    /// Adds what follows from all calls.
    pub(super) fn add_hidden(&self, question: &Question, hidden: &mut Hidden) {
        for calls in &self.0 {
            calls.add_hidden(question, hidden);
        }
    }

    fn calls(&mut self, rule: &'a PartRule) -> &mut Calls<'a> {
        let known = self.0.iter().position(|calls| std::ptr::eq(calls.rule, rule));
        let index = known.unwrap_or_else(|| {
            let (given, read) = Default::default();
            self.0.push(Calls { rule, given, read, has_written: false });
            self.0.len() - 1
        });
        &mut self.0[index]
    }
}

impl Calls<'_> {
    fn add_hidden(&self, question: &Question, hidden: &mut Hidden) {
        let (dirs, given, paths) = (&question.dirs, &self.given, &self.rule.hidden_paths);
        let mut clock_word = given.clock_word.clone();
        let mut asks_for_path = given.asks_for_path;
        // Where its sources are, and the paths that are written in them.
        let (mut of_sources, mut literal) = (BTreeSet::new(), BTreeSet::new());
        for path in &self.read {
            let Some(text) = read_text(path) else { continue };
            let occurs = |word: &&String| memmem::find(&text, word.as_bytes()).is_some();
            clock_word = clock_word.or_else(|| self.rule.clock_words.iter().find(occurs).cloned());
            let name = path.file_name().unwrap_or_default().as_encoded_bytes();
            if !given.absolute.is_empty() && !asks_for_path && !any_matches(&paths.plain_in, name) {
                asks_for_path = paths.words.iter().any(|word| occurs(&word));
            }
            of_sources.extend(Location::of(path, dirs));
            // A compiler may read the list of dependencies that it has just written.
            if !self.rule.is_dependency_file(path) {
                literal.extend(locations::named_in(&text, dirs));
            }
        }
        hidden.clock_word = hidden.clock_word.take().or(clock_word);
        // It was only asked a question, such as for its version.
        if !self.has_written && question.part.is_none() {
            return;
        }

        hidden.locations.extend(given.as_data.union(&literal));
        if asks_for_path {
            hidden.locations.extend(given.absolute.intersection(&of_sources));
        }
        // Only the compiler of a part is known to run in the directory of the question.
        let of_cwd = if question.is_compiler() {
            Location::of(&question.cwd, dirs)
        } else {
            Some(Location::Workspace)
        };
        of_sources.extend(of_cwd);
        hidden.locations.extend(given.recorded.intersection(&of_sources));
        hidden.has_spelling |= given.records_paths && of_cwd == Some(Location::Workspace);
        hidden.unknown = hidden.unknown.take().or_else(|| given.unknown.clone());
    }
}

/// The content of a regular file, unless that is binary.
fn read_text(path: &Path) -> Option<Vec<u8>> {
    // Opening a named pipe would block.
    if !path.is_file() {
        return None;
    }
    let (mut file, mut text) = (File::open(path).ok()?, Vec::new());
    (&mut file).take(HEAD_BYTES).read_to_end(&mut text).ok()?;
    // An archive begins with a table in text.
    if memchr(0, &text).is_some() || text.starts_with(b"!<arch>") {
        return None;
    }
    file.read_to_end(&mut text).ok()?;
    Some(text)
}
