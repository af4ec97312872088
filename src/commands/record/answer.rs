//! The answer of a command as a [`Reply`]: how a run becomes one, and how one is replayed.
//!
//! The reply has the exit status, standard output and error, and two files: the [`Manifest`], and
//! the data of all files that the command wrote.

use std::cell::LazyCell;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::ops::{Deref, Range};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use memchr::memmem;
use serde::{Deserialize, Serialize};

use super::files::{self, Change, Entry};
use super::mentions;
use super::restore::{self, Plan, Staged};
use crate::commands::key::input;
use crate::commands::key::input::{Input, Inputs, Kind};
use crate::commands::key::locations::{self, Location};
use crate::commands::key::question::Question;
use crate::commands::key::software;
use crate::commands::reasons::doubt::Doubt;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::reasons::unreplayable::Unreplayable;
use crate::commands::watcher::cost::Cost;
use crate::commands::watcher::output::{Output, Piece, Printed};
use crate::commands::watcher::{Observed, OfTools, Skipping, Target, terminal};
use crate::commands::workspace::disk::is_disk_full;
use crate::commands::workspace::environment::Environment;
use crate::commands::workspace::history::History;
use crate::commands::workspace::origins::{Generated, Origin, Origins, Recipes, RecipesBuilder};
use crate::compact::CollectMap;
use crate::id::Digest;
use crate::memo::refuted::{Start, Supplier, UsedPart};
use crate::memo::state::BaseDirs;
use crate::observe;
use crate::reply::{Facts, OutputFile, Payload, Reply, Status};

/// The names of the reply's files, in sort order.
const FILE_NAMES: [&str; 2] = ["files", "manifest"];

/// The answer of a run, ready to be recorded.
pub(crate) struct Answer {
    pub(crate) reply: Reply,
    /// What its exit status depends on.
    pub(crate) inputs: Inputs,
    /// What a replay depends on besides.
    pub(crate) for_replay: Inputs,
    pub(crate) doubt: Option<Doubt>,
    /// The argument that forbids a replay. The answer is then recorded only for `evalmesh ran`.
    pub(crate) always_runs: Option<String>,
    /// Why it is only held against other runs, and not recorded.
    pub(crate) unfit: Option<Unrecordable>,
}

/// The instructions for replaying a reply.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pieces: Vec<Piece>,
    changes: Vec<Change>,
    /// What the changed files were made from.
    recipes: Recipes,
    skipping: Skipping,
    /// Files in caches that tell later runs how this one ended, each with its fingerprint.
    last_run_files: Vec<(Bytes, Digest)>,
    pub(crate) doubt: Option<Doubt>,
    pub(crate) cost: Cost,
    /// The answers of its parts.
    pub(crate) parts: Vec<UsedPart>,
    is_replayable: bool,
    /// Makes each run's answer a new one, which a retraction of an earlier one does not affect.
    ended_at: SystemTime,
    pub(crate) tools: OfTools,
    /// See [`Observed::temporary_paths`].
    pub(crate) temporary_paths: Vec<Bytes>,
    /// Set when the answer is committed.
    start: Start,
}

/// Why a replay failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReplayError {
    /// Nothing has changed, so the command can still run.
    #[error("cannot write its files: {0}")]
    Stage(io::Error),
    #[error("cannot write its files: {0}")]
    Restore(io::Error),
    #[error("cannot write its output: {0}")]
    Print(io::Error),
}

impl Answer {
    /// Builds the answer of a command that ran during `run` and exited with `code`.
    pub(crate) fn new(
        question: &Question,
        code: i32,
        run: &Range<SystemTime>,
        cost: Cost,
        output: Output,
        mut observed: Observed,
    ) -> Result<Self, Unrecordable> {
        let dirs = &question.dirs;
        let printed = output.finish(dirs, question.terminals().map(|it| it && question.is_check));
        let (mut changes, data) = files::pack(&observed, question, run)?;
        // Writes are not observed, and many scripts pass although one has failed.
        if (code != 0 || !changes.is_empty()) && is_disk_full(&dirs.workspace) {
            return Err(Unrecordable::FullDisk);
        }
        note_skipped_tests(&mut observed, &[&printed.streams[0], &printed.streams[1], &data]);
        let mut names = Vec::new();
        for change in &changes {
            let target = if let Entry::Symlink(target) = &change.entry { &target[..] } else { &[] };
            names.extend([&change.name, &b"\0"[..], target, b"\0"].concat());
        }
        // V8 serializes a text as UTF-16 if it has one character beyond Latin-1.
        let of_v8 = question.test_file().map(|_| &printed.streams[0]).into_iter().flatten();
        let narrow: Vec<u8> = of_v8.copied().filter(|byte| *byte != 0).collect();
        let mentions = mentions::find(question, &observed, &printed, &[&data, &names, &narrow])?;
        let times = files::sources_of_times(&changes, &observed, dirs);
        let mut inputs = with_relative_aliases(observed.inputs, question);
        inputs.extend(mentions.inputs);
        mentions.only_probed.iter().for_each(|path| reduce_to_type(&mut inputs, path, dirs));
        let mut for_replay = observed.left;
        for_replay.extend(mentions.for_replay.into_iter().chain(times));
        let hidden = observed.hidden.keys().cloned().collect();
        // What a check builds for itself matters only if a replay restores it, or if it has failed.
        if observed.builds_outside_checks || data.contains(&0) || code != 0 {
            for_replay.extend(observed.hidden);
        }
        for_replay.extend(parents_of_neighbors(&inputs, &printed, !changes.is_empty(), dirs));
        if code != 0 {
            inputs.extend([input_of_failures().now(dirs)]);
            for_replay.extend(observed.if_failed);
            for_replay.extend(named_logs(&observed.logs, &printed, question));
            // The path may be the cause, as when a snapshot has that of another checkout.
            let is_printed = |it: &Location| printed.pieces.iter().any(|p| p.location == Some(*it));
            let locations = Location::ALL.into_iter().filter(is_printed);
            for_replay.extend(locations.map(|it| Input::location(it).now(dirs)));
        }
        for_replay.extend(conditions_of_streams(&printed, question));
        // After `cd` through a symlink, a shell gives the same checkout another path.
        let place = Input::location(Location::Workspace);
        if !question.is_compiler()
            && [&inputs, &for_replay].iter().any(|it| it.contains_key(&place))
        {
            for_replay.extend([Input::new(Kind::Machine, input::WAY_IN).now(dirs)]);
        }
        for (input, fingerprint) in inputs.iter_mut().chain(&mut for_replay) {
            *fingerprint = input.fingerprint_in_part(question).unwrap_or(*fingerprint);
        }

        let recipes = keep_recipes(&mut changes, &observed.generated.recipes);
        let with_state = |path: &PathBuf| (dirs.portable_name(path).into(), input::of_state(path));
        let manifest = Manifest {
            pieces: printed.pieces,
            changes,
            recipes,
            skipping: observed.skipping,
            last_run_files: observed.last_run_files.iter().map(with_state).collect(),
            doubt: observed.doubt.clone(),
            cost,
            parts: observed.parts,
            is_replayable: observed.always_runs.is_none(),
            ended_at: run.end,
            temporary_paths: observed.temporary_paths,
            start: Start::default(),
            tools: OfTools {
                variables: observed.tool_variables,
                hidden,
                updates: observed.updates,
            },
        };
        let reply = manifest.into_reply(code, printed.streams, data)?;
        let Observed { doubt, always_runs, .. } = observed;
        Ok(Self { reply, inputs, for_replay, doubt, always_runs, unfit: None })
    }
}

/// The properties of the output's destination that may have shaped what was printed.
fn conditions_of_streams(printed: &Printed, question: &Question) -> Inputs {
    let mut conditions = Inputs::new();
    let mut add = |name| conditions.extend([Input::new(Kind::Machine, name).now(&question.dirs)]);
    let mut streams = printed.streams.iter().zip(input::output_widths());
    if streams.any(|(text, width)| width > 0 && terminal::needs_width(text, width.into())) {
        add(input::OUTPUT_WIDTH);
    }
    // An archiver such as `zip` writes another format where it cannot seek.
    if question.part.is_none() && printed.streams[0].contains(&0) {
        add(input::OUTPUT_FILE);
    }
    conditions
}

/// The recipes of the files that a replay restores, which are then renumbered. No others are worth
/// sending along.
fn keep_recipes(changes: &mut [Change], all: &Recipes) -> Recipes {
    let (mut kept, mut copied) = (RecipesBuilder::default(), HashMap::new());
    for change in changes {
        if let Entry::File(file) = &mut change.entry
            && let Some(Origin::Built(recipe)) = &mut file.origin
        {
            *recipe = kept.copy(all, *recipe, &mut copied);
        }
    }
    kept.built
}

/// A test that its runner has skipped was not observed, so what it depends on is not known.
fn note_skipped_tests(observed: &mut Observed, produced: &[&[u8]]) {
    let is_produced =
        |mark: &String| produced.iter().any(|text| memmem::find(text, mark.as_bytes()).is_some());
    if observed.hit_marks.iter().any(is_produced) {
        observed.doubt = Some(Doubt::SkippedTest);
    }
    if observed.doubt.as_ref().is_some_and(Doubt::forbids_replay) {
        observed.always_runs.get_or_insert_with(|| "a test from its runner's own cache".to_owned());
    }
}

/// The input that all failures have, and no pass.
pub(crate) fn input_of_failures() -> Input {
    Input::new(Kind::Machine, input::IGNORED_SIGNALS)
}

/// The stamps of the logs that the output refers to, by their names or by their directories. A
/// replay does not restore them, so they must still be those of the recorded run.
fn named_logs(logs: &[PathBuf], printed: &Printed, question: &Question) -> Inputs {
    let workspace = &question.dirs.workspace;
    let mut dirs: BTreeSet<_> = logs.iter().flat_map(|path| path.ancestors().skip(1)).collect();
    // `/tmp` and the project's parents are named for many reasons.
    dirs.retain(|dir| {
        let name = dir.file_name().unwrap_or_default().as_encoded_bytes();
        dir.iter().count() > 2
            && !workspace.starts_with(dir)
            && printed.streams.iter().any(|stream| locations::names_by_itself(stream, name))
    });
    let is_printed = |name: &OsStr| {
        printed.streams.iter().any(|it| memmem::find(it, name.as_encoded_bytes()).is_some())
    };
    let is_named = |path: &&PathBuf| {
        // These have many spellings, such as `./a.log` and `~/.cache/a.log`.
        let name = path.file_name().filter(|_| Location::of(path, &question.dirs).is_some());
        let dir = path.parent().filter(|dir| dir.starts_with(workspace) && dir != workspace);
        (path.ancestors().any(|dir| dirs.contains(dir))
            || is_printed(name.unwrap_or(path.as_os_str()))
            || dir.and_then(Path::file_name).is_some_and(is_printed))
            && (path.is_file() || path.is_dir())
    };
    let stamp = |path: &PathBuf| Input::at(Kind::Stamp, path, &question.dirs).now(&question.dirs);
    logs.iter().filter(is_named).map(stamp).collect_large_map()
}

/// Replaces the input for a file with one for its type, or for the existence of `.git`.
fn reduce_to_type(inputs: &mut Inputs, path: &Path, dirs: &BaseDirs) {
    let kinds = [Kind::State, Kind::Stamp, Kind::Type];
    let removed = kinds.map(|kind| inputs.remove(&Input::at(kind, path, dirs)));
    let kind = if path.ends_with(".git") { Kind::Existence } else { Kind::Type };
    if removed.iter().any(Option::is_some) {
        inputs.extend([Input::at(kind, path, dirs).now(dirs)]);
    }
}

/// Lists each input near the workspace a second time, under a name such as `../lib`. For installed
/// software it is enough that no other copy has that name.
fn with_relative_aliases(mut inputs: Inputs, question: &Question) -> Inputs {
    let dirs = &question.dirs;
    // A makefile may have derived the variables of a part from the place of the workspace.
    let install_dirs = match question.part {
        Some(_) => software::install_dirs(&std::env::vars_os().collect::<Vec<_>>(), dirs),
        None => question.install_dirs(),
    };
    let (mut aliases, mut used_dirs) = (Vec::new(), BTreeSet::new());
    let mut add = |path: &Path, alias: Input, fingerprint| match install_dirs
        .iter()
        .find(|dir| path.starts_with(dir))
    {
        Some(dir) => used_dirs.extend([dir]),
        None => aliases.push((alias, fingerprint)),
    };
    for (input, fingerprint) in inputs.iter().filter(|(input, _)| input.is_path()) {
        let Some(alias) = input.relative_alias(dirs) else { continue };
        // A search through all parents has an input of its own, which holds at any depth.
        let mut name = &alias.name[..];
        while let Some(rest) = name.strip_prefix(b"../") {
            name = rest;
        }
        if input::is_absent(*fingerprint)
            && [false, true].iter().any(|it| inputs.contains_key(&Input::above(name, *it)))
        {
            continue;
        }
        add(&dirs.path(&input.name), alias, *fingerprint);
    }
    for (input, fingerprint) in &inputs {
        if let Some((path, alias)) = input.alias_of_permission(dirs) {
            add(&path, alias, *fingerprint);
        }
    }
    inputs.extend(aliases);
    let copies = used_dirs.into_iter().filter_map(|dir| Input::other_copy(dir, dirs));
    inputs.extend(copies.map(|input| input.now(dirs)));
    inputs
}

/// The inputs that tie a replay to the place of files beside the workspace. Their paths are not
/// rewritten, and may be in the output or, where no search finds them, in a written file.
fn parents_of_neighbors(
    inputs: &Inputs,
    printed: &Printed,
    has_files: bool,
    dirs: &BaseDirs,
) -> Inputs {
    let mut parents = Inputs::new();
    let mut seen = HashSet::new();
    for input in inputs.keys().filter(|it| it.kind == Kind::State && it.name.starts_with(b"../")) {
        let levels = input.name.chunks(3).take_while(|step| step == b"../").count();
        let below = &input.name[3 * levels..];
        let name = below.split(|byte| *byte == b'/').next().unwrap_or_default();
        let Some(parent) = dirs.workspace.ancestors().nth(levels) else { continue };
        let path = [parent.as_os_str().as_encoded_bytes(), b"/", name].concat();
        let is_printed = || {
            let streams = printed.to_streams(dirs);
            streams.iter().any(|stream| memmem::find(stream, &path).is_some())
        };
        let tie = Input::parent(levels);
        if !parents.contains_key(&tie) && (has_files || seen.insert(path.clone()) && is_printed()) {
            parents.extend([tie.now(dirs)]);
        }
    }
    parents
}

impl Manifest {
    /// The reply with these instructions. `data` has the contents of the changed files.
    fn into_reply(
        self,
        code: i32,
        streams: [Bytes; 2],
        data: Vec<u8>,
    ) -> Result<Reply, Unrecordable> {
        // This fails for a time before 1970.
        let manifest = postcard::to_vec(&self).map_err(|it| Unrecordable::Node(it.to_string()))?;
        let file = |(name, data): (&str, Vec<u8>)| OutputFile {
            path: name.parse().expect("a plain name"),
            executable: false,
            data: Payload::Inline(data.into()),
        };
        let [stdout, stderr] = streams.map(|bytes| Some(Payload::Inline(bytes)));
        Ok(Reply {
            status: Status::Exit(code),
            stdout,
            stderr,
            files: FILE_NAMES.into_iter().zip([data, manifest]).map(file).collect(),
            facts: Facts::default(),
        })
    }

    /// Returns `None` if the reply has no valid manifest, or must not be replayed.
    pub(crate) fn of(reply: &Reply) -> Option<Self> {
        Self::with_data(reply).map(|(manifest, _)| manifest).filter(|it| it.is_replayable)
    }

    /// A reply's manifest, and the data of its files.
    fn with_data(reply: &Reply) -> Option<(Self, &[u8])> {
        let [data, manifest] = &reply.files[..] else { return None };
        if [data, manifest].map(|file| file.path.as_str()) != FILE_NAMES {
            return None;
        }
        let data = data.data.bytes().map_or(&[][..], |bytes| bytes);
        Some((postcard::from_bytes(manifest.data.bytes()?).ok()?, data))
    }

    /// The answers of a reply's parts.
    pub(crate) fn parts_of(reply: &Reply) -> Vec<UsedPart> {
        Self::start_and_parts_of(reply).1
    }

    /// The same, with the start of its run.
    pub(crate) fn start_and_parts_of(reply: &Reply) -> (Start, Vec<UsedPart>) {
        Self::with_data(reply).map_or_default(|(it, _)| (it.start, it.parts))
    }

    /// See [`Skipping::targets`] and [`OfTools::variables`]. A reply that is not replayable has
    /// them too.
    pub(crate) fn targets_and_variables_of(reply: &Reply) -> (Vec<Target>, Vec<String>) {
        let manifest = Self::with_data(reply).map(|(manifest, _)| manifest);
        manifest.map_or_default(|it| (it.skipping.targets, it.tools.variables))
    }

    pub(crate) fn set_start(reply: &mut Reply, start: Start) {
        if let Some((manifest, _)) = Self::with_data(reply)
            && let Ok(bytes) = postcard::to_vec(&Self { start, ..manifest })
            && let [_, file] = &mut reply.files[..]
        {
            file.data = Payload::Inline(bytes.into());
        }
    }

    /// The files in which one run differs from another, which has just ended.
    pub(crate) fn differing_files(one: &Reply, other: &Reply, dirs: &BaseDirs) -> Vec<PathBuf> {
        let Some(((one, one_data), (other, other_data))) =
            Self::with_data(one).zip(Self::with_data(other))
        else {
            return Vec::new();
        };
        let others: HashMap<_, _> = other.changes.iter().map(|it| (&it.name, it)).collect();
        let differs = |change: &&Change| {
            let Some(other) = others.get(&change.name) else {
                return change.is_lacking_in(dirs);
            };
            match (&change.entry, &other.entry) {
                // Their fingerprints cover the paths of their checkouts.
                (Entry::File(one), Entry::File(other)) if one.is_portable && other.is_portable => {
                    !one.pieces(one_data).eq(other.pieces(other_data))
                }
                _ => change.after != other.after,
            }
        };
        let name = |change: &Change| String::from_utf8_lossy(&change.name).into_owned().into();
        let known: HashSet<_> = one.changes.iter().map(|it| &it.name).collect();
        let is_directory = |it: &Change| matches!(it.entry, Entry::Directory { .. });
        let added =
            other.changes.iter().filter(|it| !is_directory(it) && !known.contains(&it.name));
        one.changes.iter().filter(differs).chain(added).map(name).collect()
    }

    /// Plans the restoration of the files.
    pub(crate) fn plan<'a>(
        &'a self,
        question: &'a Question,
        history: &History,
    ) -> Result<Plan<'a>, Unreplayable> {
        // The origins grow with the project, and most hits need none.
        self.plan_with(question, &LazyCell::new(|| history.origins()))
    }

    pub(crate) fn plan_with<'a>(
        &'a self,
        question: &'a Question,
        origins: &dyn Deref<Target = Origins>,
    ) -> Result<Plan<'a>, Unreplayable> {
        let profiles = question.project.profiles();
        let plan =
            Plan::new(&self.changes, &question.dirs, origins, profiles, question.is_compiler())?;
        if !self.skipping.targets.is_empty() {
            plan.check_remains()?;
        }
        plan.check_updates(&self.tools.updates, &question.dirs)?;
        Ok(plan)
    }

    pub(crate) fn stage<'a>(
        reply: &Reply,
        plan: &'a Plan<'a>,
        question: &Question,
    ) -> io::Result<Staged<'a>> {
        plan.stage(&bytes(reply.files.first().map(|file| &file.data)), &question.dirs)
    }

    /// Restores the files and prints the output.
    pub(crate) fn replay(
        &self,
        reply: &Reply,
        plan: &Plan<'_>,
        question: &Question,
        history: &History,
    ) -> Result<(), ReplayError> {
        if !(plan.is_done() && self.is_up_to_date(plan, question)) {
            let mut restored = Ok(());
            let mut restore = || {
                let staged = Self::stage(reply, plan, question).map_err(ReplayError::Stage);
                restored =
                    staged.and_then(|it| it.apply(&mut |_, _| {}).map_err(ReplayError::Restore));
            };
            // Ctrl-C would leave temporary files. A program that embeds us has its own handlers.
            if question.embedding.is_some() {
                restore();
            } else {
                observe::delay_signals(&mut restore);
            }
            restored?;
            history.add_origins(&self.generated(plan, question));
        } else if let Some(first) = self.skipping.repeats_from {
            plan.set_times(Some(first));
            history.add_origins(&self.generated(plan, question));
        }
        let printed = self.finish(reply, question);
        if let Some(embedding) = &question.embedding {
            embedding.output.get_or_init(|| printed.to_streams(&question.dirs));
            return Ok(());
        }
        printed.print(&question.dirs).map_err(ReplayError::Print)
    }

    /// Ends a replay whose files are restored. Returns what is to be printed.
    pub(crate) fn finish(&self, reply: &Reply, question: &Question) -> Printed {
        // Such a file would describe another run than the last one. Without it, all tests run.
        for (path, fingerprint) in self.last_run_files(question) {
            if input::of_state(&path) != fingerprint {
                let _ = fs::remove_file(path);
            }
        }
        let streams = [reply.stdout.as_ref(), reply.stderr.as_ref()].map(bytes);
        Printed { streams, pieces: self.pieces.clone() }
    }

    /// The files that tell later runs how this one ended, with their fingerprints.
    pub(crate) fn last_run_files(
        &self,
        question: &Question,
    ) -> impl Iterator<Item = (PathBuf, Digest)> {
        self.last_run_files.iter().filter_map(|(name, fingerprint)| {
            let path = restore::path_in(&question.dirs.workspace, name)?;
            question.project.profiles().describes_last_run(&path).then_some((path, *fingerprint))
        })
    }

    /// The paths that a replay restores, relative to the workspace, with their fingerprints.
    pub(crate) fn changed(&self) -> impl Iterator<Item = (&Bytes, Digest)> {
        self.changes.iter().map(|change| (&change.name, change.after))
    }

    /// Whether it restores files that a build tool will take for up to date.
    pub(crate) fn has_built_files(&self) -> bool {
        !self.recipes.recipes.is_empty()
    }

    /// The directories whose paths the command printed.
    pub(crate) fn printed_locations(&self) -> impl Iterator<Item = Location> {
        self.pieces.iter().filter_map(|piece| piece.location)
    }

    /// Whether a build tool made all files, and would leave them alone: none is older than one of
    /// its sources.
    fn is_up_to_date(&self, plan: &Plan<'_>, question: &Question) -> bool {
        let unread = &self.skipping.unread;
        let newest_unread =
            unread.iter().filter_map(|name| input::modified(&question.dirs.path(name))).max();
        let time_of = |(input, _): &(Input, Digest)| {
            let path = question.dirs.path(&input.name);
            // Each shell examines the project's root, and each compiler the temporary directory.
            let is_surrounding = || (input.name.is_empty() || input.is_outside()) && path.is_dir();
            (input.kind == Kind::State && !is_surrounding()).then(|| input::modified(&path))?
        };
        let times: Vec<_> = self.recipes.sources.iter().map(time_of).collect();
        plan.files.iter().all(|(path, file)| {
            let (Some(Origin::Built(recipe)), built) = (file.origin, input::modified(path)) else {
                return false;
            };
            newest_unread <= built
                && self.recipes.sources_of(recipe).all(|(index, _)| times[index as usize] <= built)
        })
    }

    /// The origins of the restored files.
    fn generated(&self, plan: &Plan<'_>, question: &Question) -> Generated {
        let files = plan.files.iter().filter_map(|(path, file)| Some((path.clone(), file.origin?)));
        let env = Arc::new(Environment::new(&question.env, &question.argv, &question.dirs));
        let environments = vec![env; self.recipes.recipes.len()];
        let suppliers = Supplier::of(&self.parts);
        let (files, recipes) = (files.collect(), self.recipes.clone());
        Generated { files, remnants: Vec::new(), recipes, environments, suppliers }
    }
}

fn bytes(payload: Option<&Payload>) -> Bytes {
    payload.and_then(Payload::bytes).cloned().unwrap_or_default()
}
