//! Derives a command's inputs and outputs from the events that [`crate::observe`] reports.
//!
//! A path is an input with the state that it had at the command's first access. Once the command
//! has changed a path, further accesses only see its own work and are not inputs. Files in a tool's
//! cache are not inputs either: what they were made from takes their place.
//!
//! This file tracks reads, `changes` tracks writes, and `finish` computes the result. The watcher
//! names no tool: it asks the [`Rules`] about paths, and `processes` about programs.
//!
//! Invariant: an answer that could depend on anything but its inputs is [`Unrecordable`].

mod adopt;
mod bytecode;
mod changes;
mod finish;
mod probes;
mod processes;
mod resolve;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs;
use std::io::{IsTerminal, stdin};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use foldhash::fast::RandomState;

use self::bytecode::Bytecode;
pub(super) use self::finish::{Changed, Observed};
use self::processes::{Processes, UnitId, Use};
use super::cost::{Cost, Stopwatch};
use super::git;
use super::input::{self, INPUT_WIDTH, Input, Inputs, Kind, OUTPUT_WIDTH, PROCESSOR};
use super::origins::{Origin, Origins};
use super::output::Output;
use super::patterns::any_matches;
use super::profile::{Contents, GitUse, Profile, Targets};
use super::progress::Progress;
use super::question::Question;
use super::rules::{PathKind, Rules};
use super::search_path::Searches;
use super::unrecordable::{MAX_INPUTS, Unrecordable};
use crate::id::Digest;
use crate::memo::state::{self, ListedEntry};
use crate::observe::{Access, Change, Channel, EventSink, Process, Untracked};

/// A file that is only examined with `stat` is hashed all the same, because a program may go by its
/// time. Beyond this many bytes in a run, the time itself is the input.
const MAX_HASHED_UNREAD_BYTES: u64 = 128 * 1024 * 1024;
/// Files up to this size do not count towards that limit.
const SMALL_FILE_BYTES: u64 = 64 * 1024;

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
    /// Whether a program that may need `io_uring` was refused it.
    lacked_io_uring: bool,
    /// The candidate inputs. `finish` drops those that turn out not to matter.
    accessed: FastMap<PathBuf, AccessedPath>,
    /// The size of the files in `accessed` that were hashed without being read.
    hashed_unread_bytes: u64,
    /// The directories that the command listed.
    listed: BTreeMap<PathBuf, Listing>,
    /// Inputs of other kinds.
    other_inputs: Inputs,
    /// What it has asked about its terminal.
    terminal_inputs: Inputs,
    searches: Searches,
    /// The paths that it changed. A newly created directory stands for everything below it.
    changed: BTreeMap<PathBuf, ChangedPath>,
    /// For each of them, whether it was absent. Comparing paths costs more than hashing them.
    was_absent: FastMap<PathBuf, bool>,
    /// The destinations of renamed directories, whose contents have no entries in `changed`.
    moved_dirs: HashSet<PathBuf>,
    /// The units whose work is in each file that the command made from scratch.
    writers: HashMap<PathBuf, Vec<UnitId>>,
    /// The files that it gave a time.
    dated: HashSet<PathBuf>,
    /// The paths in tool caches that it accessed. Directories and missing paths count too, which
    /// keeps `cargo clean` from being replayed after a build.
    cache_files: BTreeSet<PathBuf>,
    /// The paths in tool caches that it accessed or changed for more than a check.
    needed_cache_files: HashSet<PathBuf>,
    /// The existing files that a build tool may have taken for up to date.
    derived: BTreeMap<PathBuf, Derived>,
    /// Bytecode that was used, and that may have been made from other text than its source has.
    doubted_bytecode: Option<PathBuf>,
    /// The directories in `.git` that a program has listed; see [`Self::is_source_search`].
    walked_git_dirs: HashSet<PathBuf>,
    /// See [`git::shared_dir`].
    shared_git_dir: Option<PathBuf>,
    stopwatch: Stopwatch,
    /// Whether it followed a symlink to an absolute path in the workspace. In a copy of the
    /// workspace, that link still leads to the original.
    follows_absolute_symlink: bool,
    /// Paths known not to be symlinks, which saves `readlink` calls in [`Self::resolve`].
    non_symlinks: FastSet<PathBuf>,
    /// Memoizes [`Rules::kind`] until the rules change.
    kinds: FastMap<PathBuf, PathKind>,
    /// The accesses already handled, by process and kind of access: compilers repeat them hundreds
    /// of times. Cleared at each `exec` and whenever a symlink may have changed.
    handled_accesses: FastMap<(usize, Access), FastSet<PathBuf>>,
}

/// A path as the command first found it.
struct AccessedPath {
    /// What `fingerprint` covers: the state, or less if the path has not been read.
    kind: Kind,
    fingerprint: Digest,
    exposure: Exposure,
    /// Whether all programs that accessed it overwrite their outputs whatever they find.
    is_lenient: bool,
    /// Whether all accesses were probes; see [`Watcher::is_probe`].
    is_probed: bool,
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
    /// See [`AccessedPath::is_lenient`].
    is_lenient: bool,
    /// Whether the type of its entry `.git` counts for one of the programs that listed it.
    tells_git: bool,
}

/// A path that the command changed.
struct ChangedPath {
    /// Its fingerprint before the first change.
    before: Digest,
    /// How much the command had seen of it by then.
    exposure: Exposure,
}

/// An existing file in a build tool's cache, or one whose time a build tool asked for.
struct Derived {
    origin: Option<Origin>,
    is_in_cache: bool,
    /// The unit that accessed it first.
    unit: UnitId,
    /// The jobs that read it.
    readers: Vec<UnitId>,
}

impl EventSink for Watcher<'_> {
    fn on_process(&mut self, process: Process) {
        self.processes.add(&process);
        let Some(program) = process.program else { return };
        self.handled_accesses.clear();
        for profile in &self.processes.traits().profiles {
            if self.rules.apply(profile) {
                self.kinds.clear();
            }
        }
        // As in `-march=native`. The compiler asks the processor itself, which cannot be seen.
        if program.args.iter().any(|arg| arg.as_encoded_bytes().ends_with(b"=native")) {
            self.track_processor();
        }
    }

    fn set_current_process(&mut self, number: usize) {
        self.current_process = number;
        self.processes.set_current(number);
    }

    fn is_tracking(&self) -> bool {
        self.unrecordable.is_none()
    }

    fn on_processor_info(&mut self) {
        if !self.processes.traits().profiles.iter().any(|profile| profile.counts_processors) {
            self.track_processor();
        }
    }

    fn on_terminal_size(&mut self, is_output: bool) {
        if !self.is_in_check() {
            let width =
                Input::new(Kind::Machine, if is_output { OUTPUT_WIDTH } else { INPUT_WIDTH });
            self.terminal_inputs
                .entry(width)
                .or_insert_with_key(|it| it.fingerprint(&self.question.dirs));
        }
    }

    fn on_access(&mut self, path: &Path, access: Access) {
        self.stopwatch.on_event(self.processes.traits().compiles);
        if access == Access::Stat && self.is_first_probe(path) {
            return;
        }
        let handled = self.handled_accesses.entry((self.current_process, access)).or_default();
        if self.unrecordable.is_some() || handled.contains(path) {
            return;
        }
        handled.insert(path.to_owned());
        if let Some(name) = self.question.search_path.note(path, &mut self.searches) {
            self.processes.add_use(|| Use::Program(name.into()));
        }
        let follows_last_symlink =
            !matches!(access, Access::LinkStat | Access::ReadLink | Access::LinkAttributes);
        let Some(resolved) = self.resolve(path, follows_last_symlink) else { return };
        // Tracking a scan of `.git` would invalidate the answer at every commit.
        if self.is_source_search(&resolved, access) {
            return;
        }
        match access {
            Access::List => self.track_listing(&resolved),
            Access::Attributes | Access::LinkAttributes => self.track_attributes(&resolved),
            Access::Read | Access::Execute => self.track_read(&resolved),
            // On anything but a symlink, `readlink` fails and reveals only the file type.
            Access::ReadLink if resolved.is_symlink() => self.track_read(&resolved),
            Access::ReadLink | Access::Stat | Access::LinkStat => {
                self.track_access(&resolved, Exposure::Metadata)
            }
        }
    }

    fn on_change(&mut self, path: &Path, change: Change<'_>) {
        self.stopwatch.on_event(self.processes.traits().compiles);
        if self.unrecordable.is_none() {
            self.track_change(path, change);
        }
    }

    fn on_untracked(&mut self, action: Untracked) {
        let reason = Unrecordable::Untracked(action);
        let profiles = &self.processes.traits().profiles;
        let is_tolerated = |it: &&Profile| match action {
            Untracked::TerminalSetup => it.polls_terminal || it.reads_keys,
            Untracked::Terminal | Untracked::StandardInput => {
                it.reads_keys && self.question.embedding.is_none() && stdin().is_terminal()
            }
            _ => false,
        };
        if profiles.iter().any(is_tolerated) {
            return;
        }
        if action == Untracked::IoUring {
            self.lacked_io_uring |= !profiles.iter().any(|profile| profile.probes_io_uring);
            return;
        }
        // A job that did this has made its files from more than files.
        if !reason.is_disturbance() {
            self.processes.taint();
        }
        if reason.urgency() > self.untracked.as_ref().map_or(0, Unrecordable::urgency) {
            self.untracked = Some(reason.clone());
        }
        let hides_files = matches!(
            action,
            Untracked::Namespaces | Untracked::Unreadable | Untracked::ForeignArch
        );
        if hides_files || reason.is_due_to_observation() || !self.processes.has_build_tool() {
            self.mark_unrecordable(reason);
        }
    }

    fn on_output(&mut self, channel: Channel, bytes: &[u8]) -> bool {
        self.progress.add_output(bytes);
        let has_room = self.output.capture(channel, bytes);
        if !has_room {
            self.mark_unrecordable(Unrecordable::TooMuchOutput);
        }
        has_room
    }
}

impl<'a> Watcher<'a> {
    pub(super) fn new(question: &'a Question, origins: &'a Origins, progress: Progress) -> Self {
        let mut watcher = Self {
            question,
            rules: Rules::new(question),
            origins,
            output: Output::default(),
            progress,
            processes: Processes::new(question.project.profiles()),
            current_process: 0,
            unrecordable: None,
            untracked: None,
            lacked_io_uring: false,
            accessed: FastMap::default(),
            hashed_unread_bytes: 0,
            listed: BTreeMap::new(),
            other_inputs: Inputs::new(),
            terminal_inputs: Inputs::new(),
            searches: Searches::new(),
            changed: BTreeMap::new(),
            was_absent: FastMap::default(),
            moved_dirs: HashSet::new(),
            writers: HashMap::new(),
            dated: HashSet::new(),
            cache_files: BTreeSet::new(),
            needed_cache_files: HashSet::new(),
            derived: BTreeMap::new(),
            doubted_bytecode: None,
            walked_git_dirs: HashSet::new(),
            shared_git_dir: git::shared_dir(&question.dirs.workspace),
            stopwatch: Stopwatch::start(),
            follows_absolute_symlink: false,
            non_symlinks: FastSet::default(),
            kinds: FastMap::default(),
            handled_accesses: FastMap::default(),
        };
        // The `PATH` was searched on the command's behalf.
        question.path_misses.iter().for_each(|path| watcher.on_access(path, Access::Stat));
        watcher.on_access(&question.program, Access::Execute);
        watcher
    }

    /// What the exited command would have cost unobserved.
    pub(super) fn cost(&self) -> Cost {
        self.stopwatch.cost()
    }

    /// Keeps only the first reason, because later ones are often its consequences.
    pub(super) fn mark_unrecordable(&mut self, reason: Unrecordable) {
        self.unrecordable.get_or_insert(reason);
    }

    fn track_read(&mut self, path: &Path) {
        self.reject_foreign_fifo(path);
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        for profile in &self.processes.traits().profiles {
            if self.rules.discover(profile, path) {
                self.kinds.clear();
            }
            if self.processes.always_runs.is_none() && any_matches(&profile.option_files, name) {
                let text = fs::read_to_string(path).unwrap_or_default();
                self.processes.always_runs =
                    profile.always_runs_in(&profile.options_in_file(&text));
            }
        }
        // The file is chosen by this variable.
        if !self.is_in_check() && path.ancestors().nth(2).is_some_and(|it| it.ends_with("terminfo"))
        {
            self.terminal_inputs
                .extend([Input::new(Kind::Variable, "TERM").now(&self.question.dirs)]);
        }
        self.track_access(path, Exposure::Content);
    }

    /// Makes `path` a candidate input, unless it is ignored, in a tool cache, or already changed by
    /// the command. `path` must have been through `resolve`.
    fn track_access(&mut self, path: &Path, exposure: Exposure) {
        match self.kind(path) {
            PathKind::Ignored => {}
            PathKind::Cache(contents) => self.track_cache_file(path, contents, exposure),
            PathKind::Ordinary if self.rules.is_bookkeeping(path) => {}
            PathKind::Ordinary | PathKind::Temporary => {
                let targets = self.processes.tool().map(|tool| tool.build.targets);
                // A build tool asks for the time of every file, which says nothing about one job.
                if targets.is_none() || exposure == Exposure::Content {
                    self.processes.add_use(|| Use::Path(path.into()));
                }
                if self.is_changed(path) {
                    return;
                }
                let is_time_of_target =
                    targets == Some(Targets::Anywhere) && exposure == Exposure::Metadata;
                if is_time_of_target || self.derived.contains_key(path) {
                    self.track_derived(path, false, exposure);
                }
                self.add_candidate(path, exposure, targets == Some(Targets::Caches));
            }
        }
        if self.accessed.len() + self.listed.len() > MAX_INPUTS {
            self.mark_unrecordable(Unrecordable::TooManyInputs);
        }
    }

    /// Fingerprints a path as far as the command has now seen it.
    fn add_candidate(&mut self, path: &Path, exposure: Exposure, sees_only_type: bool) {
        let is_read = exposure == Exposure::Content;
        let sees_only_type = sees_only_type && !is_read;
        let mut is_lenient = self.processes.traits().overwrites_outputs;
        let large_len = || {
            let len = fs::symlink_metadata(path).map_or(0, |it| it.len());
            if len > SMALL_FILE_BYTES { len } else { 0 }
        };
        let (mut exposure, mut is_probed) = (exposure, !is_read && self.is_probe(path));
        if let Some(known) = self.accessed.get_mut(path) {
            if is_read && known.exposure < exposure && known.kind == Kind::State {
                self.hashed_unread_bytes = self.hashed_unread_bytes.saturating_sub(large_len());
            }
            known.exposure = known.exposure.max(exposure);
            known.is_lenient &= is_lenient;
            known.is_probed &= is_probed || sees_only_type;
            if known.kind == Kind::State || sees_only_type || known.kind == Kind::Stamp && !is_read
            {
                return;
            }
            (exposure, is_lenient) = (known.exposure, known.is_lenient);
            is_probed &= known.kind == Kind::Type || known.is_probed;
            if fingerprint(known.kind, path) != known.fingerprint && !self.rules.is_disposable(path)
            {
                return self.mark_unrecordable(Unrecordable::ChangedDuringRun(path.to_owned()));
            }
        }
        let unread = if is_read || sees_only_type { 0 } else { large_len() };
        let kind = if sees_only_type {
            Kind::Type
        } else if self.hashed_unread_bytes + unread > MAX_HASHED_UNREAD_BYTES {
            Kind::Stamp
        } else {
            self.hashed_unread_bytes += unread;
            Kind::State
        };
        let fingerprint = fingerprint(kind, path);
        let accessed = AccessedPath { kind, fingerprint, exposure, is_lenient, is_probed };
        self.accessed.insert(path.to_owned(), accessed);
    }

    fn track_cache_file(&mut self, path: &Path, contents: Contents, exposure: Exposure) {
        if !self.cache_files.contains(path) {
            self.cache_files.insert(path.to_owned());
        }
        self.note_need(path);
        if contents == Contents::PythonBytecode {
            self.stopwatch.on_compiled();
        }
        match contents {
            _ if self.is_changed(path) => {}
            Contents::Built => self.track_derived(path, true, exposure),
            // Installed packages are not edited within the second of their compilation.
            Contents::PythonBytecode
                if exposure == Exposure::Content && !self.rules.is_installed(path) =>
            {
                let source = match bytecode::examine(path) {
                    Bytecode::NotTrusted => return,
                    Bytecode::Current(source) => source,
                    Bytecode::InDoubt(source) => {
                        self.doubted_bytecode.get_or_insert_with(|| path.to_owned());
                        source
                    }
                };
                self.on_access(&source, Access::Read);
            }
            Contents::PythonBytecode | Contents::Validated => {}
        }
    }

    /// Notes that the current process uses or changes a path in a cache.
    fn note_need(&mut self, path: &Path) {
        if !self.is_in_check() && !self.needed_cache_files.contains(path) {
            self.needed_cache_files.insert(path.to_owned());
        }
    }

    /// Notes the origin of a file before the command can replace it, and who reads it.
    fn track_derived(&mut self, path: &Path, is_in_cache: bool, exposure: Exposure) {
        let unit = self.processes.unit();
        if !self.derived.contains_key(path) && path.is_file() {
            let origin = self.origins.of(path);
            let derived = Derived { origin, is_in_cache, unit, readers: Vec::new() };
            self.derived.insert(path.to_owned(), derived);
        }
        let is_read_by_job = exposure == Exposure::Content && self.processes.tool().is_none();
        if let Some(derived) = self.derived.get_mut(path).filter(|_| is_read_by_job)
            && derived.readers.last() != Some(&unit)
        {
            derived.readers.push(unit);
        }
    }

    /// Makes a directory and the names and types of its entries inputs.
    fn track_listing(&mut self, dir: &Path) {
        self.track_access(dir, Exposure::Metadata);
        let mut searched = self.question.part.iter().flat_map(|part| &part.searched_dirs);
        if self.is_new(dir)
            || searched.any(|it| it == dir)
            || matches!(self.kind(dir), PathKind::Ignored | PathKind::Cache(_))
        {
            return;
        }
        if self.processes.tool().is_none() {
            self.processes.add_use(|| Use::Listing(dir.into()));
        }
        let traits = self.processes.traits();
        let (is_lenient, tells_git) = (traits.overwrites_outputs, traits.git == GitUse::Input);
        if let Some(listed) = self.listed.get_mut(dir) {
            listed.is_lenient &= is_lenient;
            listed.tells_git |= tells_git;
        } else if let Ok(entries) = state::list(dir) {
            self.listed.insert(dir.to_owned(), Listing { entries, is_lenient, tells_git });
        }
        // It is left out of the listing, and counts as if it was probed.
        if !tells_git && dir == self.question.dirs.workspace {
            self.add_candidate(&dir.join(".git"), Exposure::Metadata, true);
        }
    }

    fn track_attributes(&mut self, path: &Path) {
        self.track_access(path, Exposure::Metadata);
        if self.accessed.contains_key(path) && !self.is_changed(path) {
            self.add_other_input(Input::at(Kind::Attributes, path, &self.question.dirs));
        }
    }

    fn track_processor(&mut self) {
        self.processes.add_use(|| Use::Processor);
        self.add_other_input(Input::new(Kind::Machine, PROCESSOR));
    }

    fn add_other_input(&mut self, input: Input) {
        self.other_inputs.entry(input).or_insert_with_key(|it| it.fingerprint(&self.question.dirs));
    }

    /// Whether the command has changed or made what is at this path.
    pub(super) fn is_changed(&self, path: &Path) -> bool {
        self.was_absent.contains_key(path) || self.is_new(path)
    }

    /// Whether the command created this path or one of its ancestors.
    fn is_new(&self, path: &Path) -> bool {
        let was_absent = |dir| self.was_absent.get(dir) == Some(&true);
        !self.was_absent.is_empty() && path.ancestors().any(was_absent)
    }

    fn kind(&mut self, path: &Path) -> PathKind {
        if let Some(kind) = self.kinds.get(path) {
            return *kind;
        }
        let kind = self.rules.kind(path);
        self.kinds.insert(path.to_owned(), kind);
        kind
    }

    /// A FIFO has no content to compare, so a command that opens one is cached only if it made it.
    fn reject_foreign_fifo(&mut self, path: &Path) {
        let is_fifo = || fs::symlink_metadata(path).is_ok_and(|it| it.file_type().is_fifo());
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
