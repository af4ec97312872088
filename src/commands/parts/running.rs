//! A part that has missed, and is being observed.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::message::End;
use crate::commands::key::input::Kind;
use crate::commands::key::question::Question;
use crate::commands::lookup::cache::Before;
use crate::commands::progress::Progress;
use crate::commands::reasons::no_part::NoPart;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::record::answer::Answer;
use crate::commands::watcher::interference::{Mark, Writes};
use crate::commands::watcher::{Changed, Watcher};
use crate::commands::workspace::origins::Origins;
use crate::commands::{FILE_CLOCK_LAG, wall_clock};
use crate::memo::refuted::UsedPart;
use crate::observe::{EventSink, Process};

/// The options with which compilers are told where to write.
const OUTPUT_OPTIONS: [&str; 3] = ["-o", "--out-dir", "-MF"];

/// `None` once the part has ended.
type Slot<'a> = Option<Watcher<'a>>;

self_cell::self_cell!(
    /// A watcher together with what it borrows.
    struct Owned {
        owner: (Arc<Question>, Arc<Origins>),
        #[not_covariant]
        dependent: Slot,
    }
);

pub(super) struct Running {
    watcher: Owned,
    /// How many processes its watcher has been told of. The first one is the stand-in.
    announced: usize,
    started: SystemTime,
    /// What its lookup found.
    pub(super) before: Before,
    /// For a nested run: how many parts of the command had answers when it began.
    pub(super) parts_before: usize,
    /// Likewise, how many had turned out to be flaky.
    pub(super) flaky_before: usize,
    /// Where it began among the findings of [`Writes`].
    began: Mark,
}

impl Running {
    pub(super) fn new(
        question: Arc<Question>,
        origins: Arc<Origins>,
        before: Before,
        began: Mark,
    ) -> Self {
        let watcher = Owned::new((question, origins), |(question, origins)| {
            Some(Watcher::new(question, origins, Progress::default()))
        });
        let mut running = Self {
            watcher,
            parts_before: 0,
            flaky_before: 0,
            announced: 0,
            started: wall_clock(),
            before,
            began,
        };
        running.announce(Process { parent: None, program: None, pid: 0 });
        running
    }

    pub(super) fn question(&self) -> &Arc<Question> {
        &self.watcher.borrow_owner().0
    }

    pub(super) fn took(&self) -> Duration {
        wall_clock().duration_since(self.started).unwrap_or_default()
    }

    /// Returns the number that the process has within this part.
    pub(super) fn announce(&mut self, process: Process) -> usize {
        self.with(|watcher| watcher.on_process(process));
        self.announced += 1;
        self.announced - 1
    }

    pub(super) fn with<T>(&mut self, act: impl FnOnce(&mut Watcher<'_>) -> T) -> Option<T> {
        self.watcher.with_dependent_mut(|_, watcher| watcher.as_mut().map(act))
    }

    /// The part's answer. Unlike that of a command, it must hold wherever its inputs match.
    /// `share` is what `Shares::end` returns, and `parts` are those within it.
    pub(super) fn finish(
        &mut self,
        end: End,
        share: f64,
        writes: &Writes,
        parts: Vec<UsedPart>,
    ) -> Result<Answer, Unrecordable> {
        let (began, ended) = (self.began, writes.mark());
        let (run, took) = (self.started - FILE_CLOCK_LAG..wall_clock(), self.took());
        self.watcher.with_dependent_mut(|(question, _), watcher| {
            let mut watcher = watcher.take().ok_or(Unrecordable::NotObserved)?;
            let code = end.code.ok_or(Unrecordable::Signal)?;
            end.untracked.into_iter().for_each(|what| watcher.on_untracked(what));
            for (channel, bytes) in end.output.ok_or(Unrecordable::TooMuchOutput)? {
                watcher.on_output(channel, &bytes);
            }
            watcher
                .objection(code == 0)
                .or_else(|| watcher.objection_to_changes())
                .map_or(Ok(()), Err)?;
            if end.left_running {
                return Err(Unrecordable::LeftRunning);
            }
            let (cost, output) = (watcher.cost().shared(share), watcher.take_output());
            let mut observed = watcher.finish(code == 0)?;
            if let Some(what) = observed.not_understood {
                return Err(Unrecordable::NotUnderstood(what));
            }
            if let Some(option) = observed.always_runs {
                return Err(Unrecordable::AlwaysRuns(option));
            }
            if let Some(doubt) = observed.doubt {
                return Err(Unrecordable::InDoubt(doubt));
            }
            if let Some(left) = observed.left.keys().find(|input| input.kind == Kind::Stamp) {
                return Err(Unrecordable::UnrestorableChange(question.dirs.path(&left.name)));
            }
            // The command around it would take the restored files for ordinary ones.
            if !question.is_implicit() && observed.restores_built_files() {
                return Err(Unrecordable::NoPart(NoPart::NestedBuild));
            }
            // A hit overwrites a compiler's files, but a macro may keep one that it finds.
            if question.is_compiler()
                && observed.has_run_own_code
                && !are_named(&observed.changes, &question.argv, &question.cwd)
            {
                return Err(Unrecordable::NoPart(NoPart::OwnFiles));
            }
            observed.parts.extend(parts);
            let outputs = std::mem::take(&mut observed.outputs);
            let mut answer = Answer::new(question, code, &run, cost, output, observed)?;
            if let Some(doubt) = answer.doubt {
                return Err(Unrecordable::InDoubt(doubt));
            }
            writes.check(began, ended, &outputs)?;
            answer.reply.facts.duration = took;
            Ok(answer)
        })
    }
}

/// Whether an option for outputs names each of these paths, or its directory other than `cwd` and
/// above.
fn are_named(changes: &[Changed], argv: &[String], cwd: &Path) -> bool {
    let named = named_outputs(argv).filter_map(|value| cwd.join(value).canonicalize().ok());
    let named: Vec<_> = named.filter(|path| !cwd.starts_with(path)).collect();
    changes.iter().all(|change| named.iter().any(|path| change.path.starts_with(path)))
}

/// The values of the [`OUTPUT_OPTIONS`]. Other arguments may be a directory's name by chance.
fn named_outputs(argv: &[String]) -> impl Iterator<Item = &str> {
    argv.iter().enumerate().filter_map(|(index, arg)| {
        match OUTPUT_OPTIONS.iter().find_map(|option| arg.strip_prefix(option))? {
            "" => argv.get(index + 1).map(String::as_str),
            value => value.rsplit('=').next(),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_options_for_outputs_name_them() {
        let line = "rustc --crate-name app -L native=lib --out-dir out -oa.o --out-dir=b -MF c.d";
        let argv: Vec<_> = line.split(' ').map(str::to_owned).collect();
        assert_eq!(named_outputs(&argv).collect::<Vec<_>>(), ["out", "a.o", "b", "c.d"]);
    }
}
