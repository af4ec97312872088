//! Simulated workspaces. Each node has a few files, and some questions (requests to evaluate a
//! program) take them as inputs. Files are edited while such questions wait for their answers.
//!
//! All nodes start with the same files, and edits sometimes restore an earlier text, so nodes can
//! use each other's answers. A question contains the files as they are when it is asked. Invariant:
//! an edit changes the files of one node only.

use bytes::Bytes;

use crate::id::Digest;
use crate::reply::{Payload, Reply};
use crate::request::{Program, Request, Slot, Source};

use super::rng::Rng;
use super::scenario;

/// Stands in for the wasm program of questions about files. It never runs: [`reply`] computes its
/// result.
const PROGRAM: &[u8] = b"simulated reader of files";

/// The files of one node.
#[derive(Debug, Clone)]
pub(super) struct Workspace {
    /// For each file, its current version; see [`text`].
    versions: Vec<u64>,
    /// For each file, its version when a question first read it. Only `question` with `stale` uses
    /// this.
    first_read_versions: Vec<Option<u64>>,
    /// How many different texts a file may have.
    version_count: u64,
}

impl Workspace {
    pub(super) fn new(settings: scenario::Workspaces) -> Self {
        Self {
            versions: vec![0; settings.files],
            first_read_versions: vec![None; settings.files],
            version_count: settings.texts.max(1),
        }
    }

    /// Changes the text of a file. The seed determines the file and the text.
    pub(super) fn edit(&mut self, seed: u64) {
        let mut rng = Rng::new(seed);
        let (file, version) = (rng.index(self.versions.len()), rng.below(self.version_count));
        if let Some(current) = self.versions.get_mut(file) {
            *current = version;
        }
    }

    /// A question about the files with the indices `reads`, and its only right answer (the digest
    /// of the reply). With `stale`, the question wrongly contains the files as they were when they
    /// were first read: a bug that is planted to test that the simulator detects it.
    pub(super) fn question(&mut self, reads: &[usize], stale: bool) -> (Request, Digest) {
        let request = reads.iter().fold(Request::new(Program::wasm(PROGRAM)), |request, &file| {
            let current = self.versions[file];
            let first = *self.first_read_versions[file].get_or_insert(current);
            let content = text(file, if stale { first } else { current });
            request.file(&path(file), content).expect("a short path is well-formed")
        });
        let texts = reads.iter().map(|&file| (path(file), text(file, self.versions[file])));
        (request, reply_to(texts).answer())
    }
}

fn path(file: usize) -> String {
    format!("src/file{file:03}.txt")
}

fn text(file: usize, version: u64) -> String {
    format!("text {version} of file {file}\n")
}

/// The program's reply to these paths and texts. It depends on every byte of them.
fn reply_to<B: AsRef<[u8]>>(texts: impl Iterator<Item = (String, B)>) -> Reply {
    let mut hasher = blake3::Hasher::new_derive_key("evalmesh simulated answer about files");
    for (path, text) in texts {
        let text = text.as_ref();
        hasher
            .update(path.as_bytes())
            .update(&[0])
            .update(&(text.len() as u64).to_le_bytes())
            .update(text);
    }
    Reply::ok(Bytes::copy_from_slice(hasher.finalize().as_bytes()))
}

/// The reply to a question about files, computed from the files in it; `None` for other questions.
pub(super) fn reply(request: &Request) -> Option<Reply> {
    let is_about_files = request.program == Program::wasm(PROGRAM);
    let path_and_text = |(slot, source): (&Slot, &Source)| match (slot, source) {
        (Slot::File(path), Source::Payload(Payload::Inline(text))) => {
            Some((path.to_string(), text.clone()))
        }
        _ => None,
    };
    is_about_files.then(|| reply_to(request.inputs.iter().filter_map(path_and_text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn workspace() -> Workspace {
        Workspace::new(scenario::Workspaces { files: 3, texts: 4, asks: 1000 })
    }

    /// A seed for [`Workspace::edit`] that gives this file this text.
    fn edit_to(file: u64, text: u64) -> u64 {
        let hits = |seed: &u64| {
            let mut rng = Rng::new(*seed);
            (rng.below(3), rng.below(4)) == (file, text)
        };
        (0..1_000_000).find(hits).expect("some number does")
    }

    #[test]
    fn a_question_is_about_the_files_as_they_are_and_comes_back_with_them() {
        let (mut mine, mut yours) = (workspace(), workspace());
        let before = mine.question(&[0, 2], false);
        assert_eq!(yours.question(&[0, 2], false), before, "all begin alike");
        mine.edit(edit_to(2, 3));
        let after = mine.question(&[0, 2], false);
        assert!(after.0 != before.0 && after.1 != before.1);
        assert_eq!(yours.question(&[0, 2], false), before, "another workspace is another's");
        assert_eq!(
            mine.question(&[0, 1], false),
            yours.question(&[0, 1], false),
            "a file that is not read does not count"
        );
        for (request, expected) in [&before, &after] {
            assert_eq!(reply(request).expect("its program").answer(), *expected);
        }
        mine.edit(edit_to(2, 0));
        assert_eq!(mine.question(&[0, 2], false), before);
    }

    #[test]
    fn who_trusts_what_was_read_before_asks_the_wrong_question() {
        let mut workspace = workspace();
        let before = workspace.question(&[1], true);
        workspace.edit(edit_to(1, 2));
        let (request, expected) = workspace.question(&[1], true);
        assert_eq!(request, before.0);
        assert_ne!(reply(&request).expect("its program").answer(), expected);
    }
}
