//! Derives a command's inputs and outputs from the events that [`crate::observe`] reports.
//!
//! A path is an input with the state that it had at the command's first access. Once the command
//! has changed a path, further accesses only see its own work and are not inputs. Files in a tool's
//! cache are not inputs either: what they were made from takes their place.
//!
//! `events` receives them, `reads` tracks reads, `changes` tracks writes, and `finish` computes the
//! result. The watcher asks the [`Rules`] about paths, and `processes` about programs.
//!
//! Invariant: an answer that could depend on anything but its inputs is [`Unrecordable`].

mod adopt;
mod built_caches;
mod bytecode;
mod changes;
pub(super) mod compile;
mod compilers;
pub(super) mod cost;
pub(super) mod declared;
mod events;
mod finish;
mod guests;
mod hidden;
pub(super) mod interference;
mod last_stat;
mod leftovers;
mod locking;
mod modes;
mod mounts;
pub(super) mod output;
mod overwritten;
mod precompiled;
mod probes;
mod processes;
mod reads;
mod resolve;
mod results;
mod strays;
pub(super) mod terminal;
mod test_file;
mod toolchain;
mod versions;
mod warnings;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use foldhash::fast::RandomState;

pub(super) use self::adopt::OfTools;
use self::built_caches::BuiltCaches;
use self::compilers::{Compilers, Hidden};
use self::cost::{Cost, Stopwatch};
pub(super) use self::finish::{Changed, Observed, Skipping, Target};
use self::guests::Guests;
use self::interference::Writes;
use self::last_stat::LastStat;
use self::leftovers::Leftovers;
use self::locking::Locking;
use self::output::Output;
use self::overwritten::Overwritten;
use self::precompiled::Precompiled;
use self::processes::{Processes, UnitId};
use self::results::go::GoResults;
use self::results::ruff::RuffResults;
use self::strays::FoundByCompilers;
use self::test_file::OfTestFile;
use self::toolchain::Toolchain;
use self::versions::Version;
use self::warnings::Warnings;
use super::key::input;
use super::key::input::{Input, Inputs, Kind};
use super::key::locations::Location;
use super::key::question::Question;
use super::key::search_path::Searches;
use super::key::texts::FormerTexts;
use super::progress::Progress;
use super::reasons::unrecordable::Unrecordable;
use super::repository;
use super::workspace::origins::{Origin, Origins};
use super::workspace::owner::Owner;
use super::workspace::rules::{PathKind, Rules};
use crate::id::Digest;
use crate::memo::contents::Stamp;
use crate::memo::state::ListedEntry;
use crate::observe::{Access, EventSink, Untracked};

/// The default hash function would take much of the time of each event.
type FastMap<K, V> = HashMap<K, V, RandomState>;
type FastSet<T> = HashSet<T, RandomState>;

/// Collects the events of one running command.
pub(super) struct Watcher<'a> {
    question: &'a Question,
    rules: Rules<'a>,
    origins: &'a Origins,
    output: Output,
    progress: Progress,
    processes: Processes<'a>,
    /// The observer's number of the process whose system call is being reported.
    current_process: usize,
    /// Set as soon as the answer is known to be unrecordable, which ends the tracking.
    unrecordable: Option<Unrecordable>,
    /// Something beside files that keeps the answer from being recorded. A build is tracked on, so
    /// that later runs know the origins of its files.
    untracked: Option<Unrecordable>,
    /// What may have caused a failure, and does no harm otherwise.
    if_failed: Option<Untracked>,
    /// The candidate inputs. `finish` drops those that turn out not to matter.
    accessed: FastMap<PathBuf, AccessedPath>,
    /// The size of the files in `accessed` that were hashed without being read.
    hashed_unread_bytes: u64,
    /// The directories that the command listed.
    listed: BTreeMap<PathBuf, Listing>,
    /// Inputs of other kinds.
    other_inputs: Inputs,
    /// What only a replay depends on, such as the width of the terminal.
    replay_inputs: Inputs,
    built_caches: BuiltCaches,
    go: GoResults,
    ruff: RuffResults,
    guests: Guests,
    leftovers: Leftovers,
    /// The ordinary paths that build scripts, macros or their programs have changed.
    changed_by_skippable_jobs: FastSet<PathBuf>,
    found_by_compilers: FoundByCompilers,
    /// The directories of build scripts that a compiler's job has listed.
    listed_by_compilers: FastSet<PathBuf>,
    overwritten: Overwritten,
    locking: Locking,
    /// The files whose times a generator such as `cmake` has compared.
    compared: BTreeSet<PathBuf>,
    /// The paths whose times a tool such as `make` has asked for.
    timed: FastSet<PathBuf>,
    /// The [`OfTools::updates`] of its cached parts.
    adopted_updates: Vec<Input>,
    /// Asked at most once, after the command has exited.
    files_by_git: OnceCell<Option<HashMap<PathBuf, bool>>>,
    /// See [`Self::variables_of_scripts`].
    unlisted_variables: OnceCell<BTreeSet<String>>,
    /// Whether git has read an index that remembers the entries of directories.
    has_untracked_cache: bool,
    former_texts: FormerTexts,
    of_test_file: OfTestFile,
    searches: Searches,
    /// The paths that it changed. A newly created directory stands for everything below it.
    changed: BTreeMap<PathBuf, ChangedPath>,
    /// For each of them, whether it was absent. Comparing paths costs more than hashing them.
    was_absent: FastMap<PathBuf, bool>,
    /// The file names of the absent ones, which rule out most paths in [`Self::is_new`].
    new_names: FastSet<Vec<u8>>,
    /// The paths that it changed in the directories that it created.
    changed_below: FastSet<PathBuf>,
    /// The ignored paths that it changed. A failure may point to one of them.
    changed_ignored: FastSet<PathBuf>,
    /// The missing paths that it has tried to remove.
    cleared: FastSet<PathBuf>,
    /// The temporary paths that it could make only because they were free.
    taken_temporary: FastSet<PathBuf>,
    /// The unchanged paths that a helper such as `cp` has examined, with the first such process.
    helper_looks: FastMap<PathBuf, usize>,
    /// The new directory that it listed last, with its stamp.
    last_new_listing: Option<(PathBuf, Option<Stamp>)>,
    /// What is told of each change. Only the watcher of a whole command has it.
    writes: Option<&'a Writes>,
    /// The destinations of renamed directories, whose contents have no entries in `changed`.
    moved_dirs: HashSet<PathBuf>,
    /// These contents, at the time of the rename.
    moved_entries: FastSet<PathBuf>,
    /// The units whose work is in each file that the command made from scratch.
    writers: FastMap<PathBuf, Vec<UnitId>>,
    /// Who the paths belonged to before it first changed their attributes.
    former_owners: HashMap<PathBuf, Option<Owner>>,
    /// The files that it gave a time.
    dated: HashSet<PathBuf>,
    /// The paths in tool caches that it accessed. Directories and missing paths count too, which
    /// keeps `cargo clean` from being replayed after a build.
    cache_files: BTreeSet<PathBuf>,
    /// The files of `bookkeeping` that it has looked at.
    bookkeeping: BTreeSet<PathBuf>,
    /// The paths in tool caches that it accessed or changed for more than a check.
    needed_cache_files: FastSet<PathBuf>,
    /// The existing files that a build tool may have taken for up to date.
    derived: BTreeMap<PathBuf, Derived>,
    /// Bytecode that was used, and that may have been made from other text than its source has.
    doubted_bytecode: Option<PathBuf>,
    warnings: Warnings,
    /// The directories in `.git` that a program has listed; see [`Self::is_source_search`].
    walked_git_dirs: HashSet<PathBuf>,
    /// See [`repository::shared_dir`].
    shared_git_dir: Option<PathBuf>,
    compilers: Compilers<'a>,
    precompiled: Precompiled,
    toolchain: Toolchain,
    /// See [`Self::has_only_notices`]. It is set when the output is taken.
    is_quiet_compiler: bool,
    /// What the outputs of its parts depend on.
    hidden: Hidden,
    /// Whether a compiler or part has run for more than a check.
    builds_outside_checks: bool,
    /// The arguments with a slash that it has given to a runner or a nested run.
    args_of_runners: BTreeSet<String>,
    /// The files that it has executed.
    executed: FastSet<PathBuf>,
    /// The patterns of the variables that the tools in its cached parts read.
    tool_variables: BTreeSet<String>,
    /// The files that tell later runs how its cached parts have ended.
    last_run_files: BTreeSet<PathBuf>,
    stopwatch: Stopwatch,
    /// See [`Self::note_trigger`].
    triggers: Inputs,
    stat: LastStat,
    /// Paths known to have no symlink in any component, for [`Self::resolve`]. Here and below the
    /// keys are strings, which hash several times faster than paths.
    non_symlinks: FastSet<OsString>,
    /// Memoizes [`Rules::kind`] until the rules change.
    kinds: FastMap<OsString, PathKind>,
    /// The accesses already handled, by process and kind of access: compilers repeat them hundreds
    /// of times. Each has what it found. Cleared at each `exec` and whenever a symlink may have
    /// changed.
    handled_accesses: FastMap<(usize, Access), FastMap<OsString, Version>>,
}

/// A path as the command first found it.
struct AccessedPath {
    /// What `fingerprint` covers: the state, or less if the path has not been read.
    kind: Kind,
    fingerprint: Digest,
    version: Version,
    modified: Option<SystemTime>,
    exposure: Exposure,
    /// Whether all programs that accessed it overwrite their outputs whatever they find.
    is_lenient: bool,
    /// Whether all others were runners or linters, which examine a report before they replace it.
    may_be_report: bool,
    /// Whether all accesses were probes; see [`Watcher::is_probe`].
    is_probed: bool,
    /// Whether it was read other than as a makefile, so that its comments count.
    is_data: bool,
}

/// How much of a path's original state the command has seen, in increasing order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Exposure {
    /// The command overwrote the path without examining it.
    Nothing,
    /// Only whether the path exists, as revealed by `unlink` or an exclusive create.
    Existence,
    /// What `stat` returns.
    Metadata,
    /// The bytes of a file, or the target of a symlink.
    Content,
}

/// The entries of a directory when the command first listed it.
struct Listing {
    entries: Vec<ListedEntry>,
    /// That of the directory when it was listed last.
    stamp: Option<Stamp>,
    /// See [`AccessedPath::is_lenient`].
    is_lenient: bool,
    /// Whether the type of its entry `.git` counts for one of the programs that listed it.
    tells_git: bool,
    /// The same for the caches of tools among its entries.
    tells_caches: bool,
    /// Whether code of the project may have listed it, which need not pass over a cache.
    may_be_by_test: bool,
}

/// A path that the command changed.
struct ChangedPath {
    /// Its fingerprint before the first change.
    before: Digest,
    /// How much the command had seen of it by then.
    exposure: Exposure,
    /// Its type then, as in a [`ListedEntry`].
    letter: u8,
    /// Whether the first change has opened it for writing, which follows a symlink.
    was_opened: bool,
}

/// An existing file in a build tool's cache, or one whose time a build tool asked for.
struct Derived {
    origin: Option<Origin>,
    version: Version,
    is_in_cache: bool,
    /// The unit that accessed it first.
    unit: UnitId,
    /// The jobs that read it.
    readers: Vec<UnitId>,
}

impl<'a> Watcher<'a> {
    pub(super) fn new(question: &'a Question, origins: &'a Origins, progress: Progress) -> Self {
        let compiler = question.part.as_ref().filter(|_| question.is_compiler()).map(|it| &it.rule);
        let mut watcher = Self {
            question,
            rules: Rules::new(question),
            origins,
            output: Output::default(),
            progress,
            processes: Processes::new(question, compiler),
            current_process: 0,
            unrecordable: None,
            untracked: None,
            if_failed: None,
            accessed: FastMap::default(),
            hashed_unread_bytes: 0,
            listed: BTreeMap::new(),
            other_inputs: Inputs::new(),
            replay_inputs: Inputs::new(),
            built_caches: BuiltCaches::default(),
            go: GoResults::default(),
            ruff: RuffResults::default(),
            guests: Guests::default(),
            leftovers: Leftovers::default(),
            changed_by_skippable_jobs: FastSet::default(),
            found_by_compilers: FoundByCompilers::new(),
            listed_by_compilers: FastSet::default(),
            overwritten: Overwritten::default(),
            locking: Locking::default(),
            compared: BTreeSet::new(),
            timed: FastSet::default(),
            adopted_updates: Vec::new(),
            files_by_git: OnceCell::new(),
            unlisted_variables: OnceCell::new(),
            has_untracked_cache: false,
            former_texts: FormerTexts::default(),
            of_test_file: OfTestFile::default(),
            searches: Searches::new(),
            changed: BTreeMap::new(),
            was_absent: FastMap::default(),
            new_names: FastSet::default(),
            changed_below: FastSet::default(),
            changed_ignored: FastSet::default(),
            cleared: FastSet::default(),
            taken_temporary: FastSet::default(),
            helper_looks: FastMap::default(),
            last_new_listing: None,
            writes: None,
            moved_dirs: HashSet::new(),
            moved_entries: FastSet::default(),
            writers: FastMap::default(),
            former_owners: HashMap::new(),
            dated: HashSet::new(),
            cache_files: BTreeSet::new(),
            bookkeeping: BTreeSet::new(),
            needed_cache_files: FastSet::default(),
            derived: BTreeMap::new(),
            doubted_bytecode: None,
            warnings: Warnings::default(),
            walked_git_dirs: HashSet::new(),
            shared_git_dir: repository::shared_dir(&question.dirs.workspace),
            compilers: Compilers::default(),
            precompiled: Precompiled::default(),
            toolchain: Toolchain::System,
            is_quiet_compiler: false,
            hidden: Hidden::default(),
            builds_outside_checks: false,
            args_of_runners: BTreeSet::new(),
            executed: FastSet::default(),
            tool_variables: BTreeSet::new(),
            last_run_files: BTreeSet::new(),
            stopwatch: Stopwatch::start(),
            triggers: Inputs::new(),
            stat: LastStat::default(),
            non_symlinks: FastSet::default(),
            kinds: FastMap::default(),
            handled_accesses: FastMap::default(),
        };
        watcher.track_start();
        watcher
    }

    /// Tracks what has happened before the first event.
    fn track_start(&mut self) {
        let question = self.question;
        self.apply_runner();
        if let Some(rule) = self.processes.traits().compiler {
            let args = question.argv.get(1..).unwrap_or_default();
            self.track_compiler(
                rule,
                args,
                &question.env,
                Location::of(&question.cwd, &question.dirs),
            );
        }
        // The `PATH` was searched on the command's behalf.
        for path in &question.path_misses {
            self.on_access(path, Access::Stat);
            // That may have been before a long wait for its turn.
            if super::is_program(path) {
                self.mark_unrecordable(Unrecordable::ChangedDuringRun(path.clone()));
            }
        }
        self.on_access(&question.program, Access::Execute);
    }

    pub(super) fn announce_to(&mut self, writes: &'a Writes) {
        self.writes = Some(writes);
    }

    /// The patterns of the variables that the command's tools read.
    pub(super) fn tool_variables(&self) -> Vec<String> {
        let mut all = self.unlisted_variables.get_or_init(|| self.variables_of_scripts()).clone();
        all.extend(self.rules.tool_variables().chain(&self.tool_variables).cloned());
        all.into_iter().collect()
    }

    /// What the exited command would have cost unobserved.
    pub(super) fn cost(&self) -> Cost {
        self.stopwatch.cost()
    }

    /// Keeps only the first reason, because later ones are often its consequences.
    pub(super) fn mark_unrecordable(&mut self, reason: Unrecordable) {
        self.unrecordable.get_or_insert(reason);
    }

    /// Whether the command has changed or made what is at this path.
    pub(super) fn is_changed(&self, path: &Path) -> bool {
        self.is_new(path) || self.was_absent.contains_key(path)
    }

    /// Whether the command created this path or one of its ancestors.
    fn is_new(&self, path: &Path) -> bool {
        let (bytes, mut start) = (path.as_os_str().as_bytes(), 0);
        // From the root down, since most new paths lie deep within one new directory.
        bytes.split(|byte| *byte == b'/').any(|name| {
            let ancestor = Path::new(OsStr::from_bytes(&bytes[..start + name.len()]));
            start += name.len() + 1;
            self.new_names.contains(name) && self.was_absent.get(ancestor) == Some(&true)
        })
    }

    fn kind(&mut self, path: &Path) -> PathKind {
        if let Some(kind) = self.kinds.get(path.as_os_str()) {
            return *kind;
        }
        let kind = self.rules.kind(path);
        self.kinds.insert(path.into(), kind);
        kind
    }

    /// A FIFO has no content to compare, so a command that opens one is cached only if it made it.
    fn reject_foreign_fifo(&mut self, path: &Path) {
        let is_fifo = || self.stat.of(path).is_ok_and(|it| it.file_type().is_fifo());
        if is_fifo() && !self.is_changed(path) && self.kind(path) != PathKind::Ignored {
            self.mark_unrecordable(Unrecordable::Fifo(path.to_owned()));
        }
    }
}

/// The fingerprint of a path for one of the kinds of [`AccessedPath`].
fn fingerprint(kind: Kind, path: &Path) -> Digest {
    match kind {
        Kind::Type => input::of_type(path),
        Kind::Stamp => input::of_stamp(path),
        _ => input::of_state(path),
    }
}

/// Like [`Path::exists`], but also true for a dangling symlink.
fn exists(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok()
}

/// Like [`Path::is_dir`], but false for a symlink.
fn is_real_dir(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|it| it.is_dir())
}
