//! Finds the unobservable inputs of parts, which read and write machine code. A whole command has
//! the sources behind such files among its inputs, but a part has only the files themselves.

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

use aho_corasick::AhoCorasick;
use memchr::{memchr, memmem};

use crate::commands::input::{Input, Kind};
use crate::commands::locations::{self, Location};
use crate::commands::part::PartRule;
use crate::commands::patterns::any_matches;
use crate::commands::question::Question;
use crate::commands::unrecordable::Unrecordable;
use crate::commands::watcher::Observed;

/// A file without a NUL among so many bytes is text.
const HEAD_BYTES: u64 = 1024;
/// An optimizer may spread a string over instructions that hold this many bytes each.
const IMMEDIATE_BYTES: usize = 8;

pub(super) fn is_binary(path: &Path) -> bool {
    let mut head = Vec::new();
    let read = File::open(path).and_then(|file| file.take(HEAD_BYTES).read_to_end(&mut head));
    read.is_ok() && memchr(0, &head).is_some()
}

/// The ambient variables and the location that a program of the project may name. Its strings need
/// not be set apart, so a variable counts wherever its letters occur.
pub(super) fn in_program(question: &Question, path: &Path) -> Vec<Input> {
    let code = fs::read(path).unwrap_or_default();
    let patterns = question.project.profiles().iter().flat_map(|profile| &profile.ambient);
    let patterns: Vec<_> = patterns.filter(|pattern| pattern.len() > 1).collect();
    let longest = |pattern: &'_ &String| {
        pattern.split('*').max_by_key(|it| it.len()).unwrap_or_default().to_owned()
    };
    let mut is_named = vec![true; patterns.len()];
    if let Ok(finder) = AhoCorasick::new(patterns.iter().map(longest)) {
        is_named.fill(false);
        finder.find_overlapping_iter(&code).for_each(|it| is_named[it.pattern()] = true);
    }
    let named = patterns.iter().zip(is_named).filter(|(_, is_named)| *is_named);
    let location = has_workspace(question, &code).then(|| Input::location(Location::Workspace));
    named.map(|(pattern, _)| Input::new(Kind::Variable, pattern)).chain(location).collect()
}

/// Whether the outputs of a compiler may depend on where the checkout is, beyond what a search for
/// that path in them finds.
pub(super) fn depends_on_location(
    question: &Question,
    rule: &PartRule,
    observed: &Observed,
    written: &[&[u8]],
) -> Result<bool, Unrecordable> {
    let (argv, dirs) = (&question.argv, &question.dirs);
    let (mut depends, mut words) = (false, &[][..]);
    if let Some(hidden) = &rule.hidden_paths {
        let with_path = argv.iter().filter(|arg| has_workspace(question, arg.as_bytes()));
        let (maps, others): (Vec<_>, Vec<_>) =
            with_path.partition(|arg| any_matches(&hidden.mapped_by, arg));
        // As in `-DROOT=/app`, where the path is data.
        depends |= others.iter().any(|arg| arg.contains('='));
        // A map of a subfolder leaves the other paths as they are.
        let is_mapped = maps.iter().any(|arg| {
            memmem::find(&locations::portable_text(arg.as_bytes(), dirs), b"=\0w=").is_some()
        });
        depends |= !is_mapped
            && argv.iter().any(|arg| any_matches(&hidden.recorded_by, arg))
            && (question.cwd.starts_with(&dirs.workspace) || !observed.read.is_empty());
        if !is_mapped && !others.is_empty() {
            let workspace = dirs.workspace.as_os_str().as_encoded_bytes();
            let start = workspace.get(..IMMEDIATE_BYTES).unwrap_or(workspace);
            depends |= written.iter().any(|data| memmem::find(data, start).is_some());
            words = &hidden.words;
        }
    }
    for (path, _) in observed.read.iter().filter(|(path, _)| path.is_file() && !is_binary(path)) {
        let text = fs::read(path).unwrap_or_default();
        let occurs = |word: &&String| memmem::find(&text, word.as_bytes()).is_some();
        if let Some(word) = rule.clock_words.iter().find(occurs) {
            return Err(Unrecordable::AlwaysRuns(word.clone()));
        }
        depends |= has_workspace(question, &text) || words.iter().any(|word| occurs(&word));
    }
    Ok(depends)
}

fn has_workspace(question: &Question, text: &[u8]) -> bool {
    memmem::find(text, question.dirs.workspace.as_os_str().as_encoded_bytes()).is_some()
}
