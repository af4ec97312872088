//! Finds what the outputs of compilers depend on besides their inputs: the clock, and where the
//! checkout is. A compiler may compress a path or cut it up, so a search of its outputs proves
//! little. This goes by what it was given and what it read.
//!
//! A whole command and its parts judge by this same code, so neither is looser than the other.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

use memchr::memmem;

use super::FastSet;
use crate::commands::config::part::PartRule;
use crate::commands::config::patterns::any_matches;
use crate::commands::key::input::Input;
use crate::commands::key::locations;
use crate::commands::key::locations::Location;
use crate::commands::key::question::Question;
use crate::commands::key::texts::read_text;
use crate::commands::watcher::compile::Given;
use crate::memo::state::BaseDirs;

/// The compilers that a command has called.
#[derive(Default)]
pub(super) struct Compilers<'a>(Vec<Calls<'a>>);

/// All calls of the compiler with this rule, with the programs that it started.
struct Calls<'a> {
    rule: &'a PartRule,
    given: Given,
    /// The files that it has read, and that have not changed since.
    searched: FastSet<PathBuf>,
    /// The files that it has written, and that nothing else has touched since.
    written: FastSet<PathBuf>,
    has_written: bool,
    /// The directories in which its sources lie.
    of_sources: BTreeSet<Location>,
    /// The directories in which it runs.
    of_cwds: BTreeSet<Location>,
    /// The directories whose paths are in its sources or outputs.
    literal: BTreeSet<Location>,
}

/// What outputs may depend on, although no system call and no search shows it.
#[derive(Debug, Default)]
pub(super) struct Hidden {
    pub(super) locations: BTreeSet<Location>,
    /// The [`Input::parent`]s of the checkout whose paths they may have.
    pub(super) parents: BTreeSet<Input>,
    /// Whether they depend on how `PWD` spells the current directory.
    pub(super) has_spelling: bool,
    /// A word or a source with which they may depend on the clock.
    pub(super) clock_word: Option<String>,
    /// Something that is not understood, with which they may depend on anything.
    pub(super) unknown: Option<String>,
}

impl<'a> Compilers<'a> {
    pub(super) fn on_call(&mut self, rule: &'a PartRule, given: Given, of_cwd: Option<Location>) {
        let calls = self.calls(rule);
        calls.given.add(given);
        calls.of_cwds.extend(of_cwd);
    }

    /// Notes that a compiler opens a regular file, which may be gone by the end of the command.
    /// Returns whether the file has options that are unknown. `linked` is its path with symlinks.
    pub(super) fn on_read(
        &mut self,
        rule: &'a PartRule,
        linked: &Path,
        path: &Path,
        dirs: &BaseDirs,
    ) -> bool {
        let calls = self.calls(rule);
        // A source knows itself by that path, wherever it leads.
        let location = Location::of(linked, dirs);
        if location != Location::of(path, dirs) && read_text(path).is_some() {
            calls.of_sources.extend(location);
        }
        if calls.written.contains(path) || calls.searched.contains(path) {
            return false;
        }
        calls.searched.insert(path.to_owned());
        calls.search(path, dirs);

        // Precompiled headers may lie in a directory with such a name.
        let mut names = path.iter().rev().take(2);
        let excepted = rule.understood.as_ref().and_then(|understood| {
            names.find(|name| any_matches(&understood.except_files, name.as_encoded_bytes()))
        });
        if let Some(name) = excepted {
            calls.given.unknown.get_or_insert_with(|| name.display().to_string());
        }
        excepted.is_some()
    }

    /// Notes that a compiler opens a named pipe.
    pub(super) fn on_read_of_pipe(&mut self, rule: &'a PartRule) {
        self.calls(rule).given.compiles_pipe = true;
    }

    /// Notes that another program opens a file. It may pack or hash the output of a compiler, so
    /// that the search of the command's own files would not find a path that is in it.
    pub(super) fn on_read_by_other(&mut self, path: &Path, dirs: &BaseDirs) {
        for calls in &mut self.0 {
            let may_have_path = !calls.given.absolute.is_subset(&calls.given.recorded);
            if may_have_path
                && calls.written.remove(path)
                && path.is_file()
                && !calls.rule.is_dependency_file(path)
            {
                let named = File::open(path).and_then(|file| locations::named_in_file(file, dirs));
                calls.literal.extend(named.unwrap_or_else(|_| BTreeSet::from_iter(Location::ALL)));
            }
        }
    }

    /// Notes that a file changes. `writer` is the rule of the compiler that changes it.
    pub(super) fn on_change(&mut self, writer: Option<&'a PartRule>, path: &Path) {
        for calls in &mut self.0 {
            calls.searched.remove(path);
            calls.written.remove(path);
        }
        if let Some(rule) = writer {
            let calls = self.calls(rule);
            calls.has_written = true;
            calls.written.insert(path.to_owned());
        }
    }

    /// Searches for the clock in what may have been piped to a preprocessor: the command line, and
    /// the files of the project that the command has read.
    pub(super) fn search_piped<'p>(
        &mut self,
        argv: &[String],
        files: &(impl Iterator<Item = &'p PathBuf> + Clone),
    ) {
        let is_piped =
            |calls: &&mut Calls<'_>| calls.given.reads_pipe && !calls.rule.clock_words.is_empty();
        for calls in self.0.iter_mut().filter(is_piped) {
            let unsearched =
                files.clone().filter(|path| !calls.searched.contains(*path) && path.is_file());
            let texts = unsearched.filter_map(|path| read_text(path));
            for text in texts.chain([argv.concat().into_bytes()]) {
                let occurs = |word: &&String| memmem::find(&text, word.as_bytes()).is_some();
                if calls.given.clock_word.is_none() {
                    calls.given.clock_word = calls.rule.clock_words.iter().find(occurs).cloned();
                }
            }
        }
    }

    /// Whether any call so far was not understood.
    pub(super) fn has_unknown(&self) -> bool {
        self.0.iter().any(|calls| calls.given.unknown.is_some())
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
            self.0.push(Calls {
                rule,
                given: Given::default(),
                searched: FastSet::default(),
                written: FastSet::default(),
                has_written: false,
                of_sources: BTreeSet::new(),
                of_cwds: BTreeSet::new(),
                literal: BTreeSet::new(),
            });
            self.0.len() - 1
        });
        &mut self.0[index]
    }
}

impl Calls<'_> {
    /// Searches a file that the compiler reads, if that is a source.
    fn search(&mut self, path: &Path, dirs: &BaseDirs) {
        let Some(text) = read_text(path) else { return };
        let (given, paths, location) =
            (&mut self.given, &self.rule.hidden_paths, Location::of(path, dirs));
        let occurs = |word: &&String| memmem::find(&text, word.as_bytes()).is_some();
        if given.clock_word.is_none() {
            given.clock_word = self.rule.clock_words.iter().find(occurs).cloned();
        }
        let name = path.as_os_str().as_encoded_bytes();
        let is_plain = location.is_none() && any_matches(&paths.plain_in, name);
        if !is_plain {
            paths.words.iter().filter(occurs).for_each(|word| given.note_word(word, paths));
        }
        self.of_sources.extend(location);
        self.literal.extend(locations::named_in(&text, dirs));

        // A map of `/app` also replaces the beginning of `/app-deps`.
        let workspace = dirs.workspace.as_os_str().as_encoded_bytes();
        let is_beside = location != Some(Location::Workspace);
        if is_beside && path.as_os_str().as_encoded_bytes().starts_with(workspace) {
            self.literal.insert(Location::Workspace);
        }
    }

    fn add_hidden(&self, question: &Question, hidden: &mut Hidden) {
        let given = &self.given;
        hidden.clock_word = hidden.clock_word.take().or_else(|| given.clock_word.clone());
        // Nothing tells whether that had a time macro, or the path of the checkout.
        if given.compiles_pipe && self.has_written && !self.rule.clock_words.is_empty() {
            hidden.clock_word.get_or_insert_with(|| "a source from a pipe".to_owned());
        }
        // One that writes no file was only asked a question, unless it is a preprocessor.
        let has_preprocessed = !self.rule.clock_words.is_empty() && !self.of_sources.is_empty();
        if !self.has_written && !has_preprocessed && question.part.is_none() {
            return;
        }

        hidden.locations.extend(given.as_data.union(&self.literal));
        let mut of_sources = &self.of_sources | &given.passed_through;
        if given.asks_for_path {
            hidden.locations.extend(given.absolute.intersection(&of_sources));
        }
        if given.asks_for_real_path {
            hidden.locations.extend(given.mapped.intersection(&of_sources));
        }
        of_sources.extend(&self.of_cwds);
        hidden.locations.extend(given.recorded.intersection(&of_sources));
        hidden.has_spelling |= given.records_paths && self.of_cwds.contains(&Location::Workspace);
        hidden.unknown = hidden.unknown.take().or_else(|| given.unknown.clone());
    }
}
