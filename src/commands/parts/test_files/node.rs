//! The files of `node --test`. The runner gives each process only arguments and variables, and
//! learns of it only through its output and status. So an ordinary stand-in can replace it.

use std::os::fd::RawFd;
use std::sync::Arc;

use super::frames::Frames;
use super::{Role, runners::Runner};
use crate::commands::key::question::Question;
use crate::commands::parts::Parts;
use crate::commands::parts::message::{Begin, Chunks, End, Order};
use crate::commands::reasons::no_part::NoPart;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::observe::{Channel, Hold, Program};

impl Parts<'_, '_> {
    /// Notes that the current process, which was forked as `fork`, has become a test file.
    pub(super) fn expect_file_of_node(&mut self, suite: usize, fork: usize, program: &Program) {
        let path =
            program.cwd.iter().map(|it| it.as_os_str()).chain(program.args.last().map(|it| &**it));
        let name = self.name_of_file(&path.collect::<std::path::PathBuf>());
        self.files.note_file(&name);
        self.expected.insert(self.current, name);
        self.processes[self.current].is_in_leaf = true;
        if let Some(suite) = self.files.suites.get_mut(&suite) {
            suite.is_accounted_for = true;
            suite.is_parallel |= !suite.unfinished.is_empty();
            suite.unfinished.insert(fork);
        }
    }

    /// Whether the current process is the stand-in of a file of `node --test`.
    pub(in crate::commands::parts) fn is_file_of_node(&self) -> bool {
        let member = self.processes.get(self.current).and_then(|known| known.member);
        member.is_some_and(|it| matches!(it.role, Role::File(_)))
    }

    /// Begins to look it up. `None` if it is no part after all.
    pub(in crate::commands::parts) fn begin_file_of_node(
        &mut self,
        begin: Begin,
        unwatched: &[RawFd],
        hold: Hold,
    ) -> Option<Order> {
        let name = self.name_of_file(&begin.cwd.join(begin.argv.last()?));
        // The runner writes nothing to its standard input.
        if unwatched.iter().any(|fd| *fd != 0) {
            self.store.decline(name, Unrecordable::NoPart(NoPart::Descriptors));
            return None;
        }
        let suite = self.files.suites.get(&self.processes[self.current].member?.suite)?;
        let (descriptors, must_run) = (begin.descriptors.clone(), suite.must_run);
        let mut question = self.question_of_file(suite, begin, name);
        question.variables.add_descriptors(&descriptors);
        let lookup = self.lookup_of(Arc::new(question), must_run);
        Some(self.look_up(lookup, hold))
    }

    /// Prepares the end of a file of `node --test` for being recorded.
    pub(in crate::commands::parts) fn make_portable(&mut self, end: &mut End) {
        let Some(output) = end.output.as_mut().filter(|_| self.is_file_of_node()) else { return };
        let (stdout, stderr) = split(output);
        let Some(frames) = Frames::parse(&stdout) else {
            if let Some(running) = self.running.get_mut(&self.current) {
                running
                    .with(|it| it.mark_unrecordable(Unrecordable::NoPart(NoPart::UnknownOutput)));
            }
            return;
        };
        // After `process.exit(0)`, only the runner fails.
        if frames.has_failure() && end.code == Some(0) {
            end.code = Some(1);
        }
        let workspace = self.question.dirs.workspace.as_os_str().as_encoded_bytes();
        *output = vec![(Channel::Stdout, frames.portable(workspace)), (Channel::Stderr, stderr)];
    }
}

/// What the stand-in of a part prints for its recorded output.
pub(in crate::commands::parts) fn replayed_output(question: &Question, output: Chunks) -> Chunks {
    let is_of_node = question.test_file().is_some_and(|it| it.runner == Runner::Node.program());
    let Some(file) = question.argv.last().filter(|_| is_of_node) else { return output };
    let (stdout, stderr) = split(&output);
    let Some(frames) = Frames::parse(&stdout) else { return output };
    let workspace = question.dirs.workspace.as_os_str().as_encoded_bytes();
    vec![(Channel::Stderr, stderr), (Channel::Stdout, frames.replayed(workspace, file))]
}

/// Standard output and error. The runner reads them apart.
fn split(output: &Chunks) -> (Vec<u8>, Vec<u8>) {
    let of = |wanted: Channel| {
        let chunks = output.iter().filter(|(channel, _)| *channel == wanted);
        chunks.flat_map(|(_, bytes)| bytes).copied().collect()
    };
    (of(Channel::Stdout), of(Channel::Stderr))
}
