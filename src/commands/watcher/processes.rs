//! The processes of a command: which profiles apply to each, and to which unit of work it belongs.
//!
//! A *build tool* is a program whose profile has a `build` section. Each process that it starts is
//! a *job*, together with all descendants. A file that a job writes is made from what that job
//! read, not from everything that the command read.

mod start;

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

pub(super) use self::start::is_binary;
use super::FastMap;
use super::modes::Capture;
use crate::commands::config::aliases;
use crate::commands::config::part::PartRule;
use crate::commands::config::patterns::any_matches;
use crate::commands::config::profile::{Build, GitUse, Profile, Profiles, Results};
use crate::commands::config::project::Project;
use crate::commands::key::input::Input;
use crate::commands::key::question::Question;
use crate::commands::workspace::environment::{Environment, config_values};
use crate::memo::state::BaseDirs;
use crate::observe::Process;

/// An index into [`Processes::units`].
pub(super) type UnitId = usize;

/// The unit of all processes that no build tool started.
pub(super) const ROOT: UnitId = 0;

/// What the profiles say about a running program.
#[derive(Default)]
pub(super) struct Traits<'a> {
    pub(super) executable: PathBuf,
    pub(super) profiles: Vec<&'a Profile>,
    pub(super) overwrites_outputs: bool,
    /// Whether it is one of the `helpers` of a build tool.
    pub(super) is_helper: bool,
    pub(super) git: GitUse,
    pub(super) refreshes_index: bool,
    /// Whether it is a runner in the mode `captures`, or was started by one.
    is_captured: bool,
    /// Whether it is a check, or was started by one.
    pub(super) is_in_check: bool,
    /// Whether it forbids a replay, or was started by a program that does.
    pub(super) always_runs: bool,
    pub(super) compiles: bool,
    /// The rule of the compiler that it is, or was started by.
    pub(super) compiler: Option<&'a PartRule>,
    /// Whether it is that compiler itself.
    pub(super) is_driver: bool,
    pub(super) results: Option<Results>,
    /// Its variables, if it is `go test`.
    pub(super) go_env: Option<Arc<Environment>>,
    /// The folder of `probes_at_start`, until it has been examined.
    pub(super) first_probe: RefCell<Option<PathBuf>>,
}

impl Traits<'_> {
    /// Whether it is itself a test runner or linter, and not a script or a test that one starts.
    pub(super) fn is_runner(&self) -> bool {
        self.profiles.iter().any(|it| !it.checks.is_empty() && it.build.is_none())
    }
}

/// A build tool, one of its jobs, a test whose result go may keep, or the rest of the command.
#[derive(Default)]
pub(super) struct Unit<'a> {
    pub(super) parent: Option<UnitId>,
    pub(super) children: Vec<UnitId>,
    /// Set if the unit is the process of a build tool.
    pub(super) tool: Option<Tool<'a>>,
    /// What its own processes used, in order.
    pub(super) uses: Vec<Use>,
    known_uses: HashSet<Use, foldhash::fast::RandomState>,
    /// How many uses its parent had when it began.
    pub(super) began_after: usize,
    /// How many changes the command had made when it began.
    changes_before: u64,
    /// Whether it or a unit below it has changed a file.
    pub(super) has_written: bool,
    /// Whether it or a unit below it has used something that cannot be tracked.
    pub(super) is_tainted: bool,
    /// Whether it may have run code of the project, which can read any variable.
    pub(super) runs_own_code: bool,
    /// Whether it has started a program in the tool's cache, such as a test or a build script.
    pub(super) runs_built_program: bool,
    /// Whether that was a test, which its tool never skips.
    pub(super) is_test: bool,
    /// The directory that `job_folder` names. cargo gives it to all jobs of a package.
    pub(super) given_folder: Option<PathBuf>,
    /// The same, if it is a build script.
    pub(super) script_folder: Option<PathBuf>,
    /// The directory of the package for which cargo has started it.
    pub(super) package: Option<PathBuf>,
    /// The program, if it runs or links a test of go.
    pub(super) go_test: Option<PathBuf>,
    pub(super) is_go_link: bool,
}

impl Unit<'_> {
    pub(super) fn has_used(&self, used: &Use) -> bool {
        self.known_uses.contains(used)
    }

    pub(super) fn add_use(&mut self, used: Use) {
        if self.known_uses.insert(used.clone()) {
            self.uses.push(used);
        }
    }
}

pub(super) struct Tool<'a> {
    pub(super) profile: &'a Profile,
    pub(super) build: &'a Build,
    pub(super) env: Arc<Environment>,
    pub(super) args: Vec<String>,
}

impl Tool<'_> {
    /// Whether it builds into a cache of its own, as cargo does.
    pub(super) fn has_cache(&self) -> bool {
        !self.profile.caches.is_empty()
    }

    /// Whether a program with this name and these arguments is one of its `helpers`.
    fn is_helper(&self, name: &[u8], args: &[String]) -> bool {
        if args.iter().any(|arg| any_matches(&self.build.helpers_unless, arg)) {
            return false;
        }
        let helpers = &self.build.helpers;
        any_matches(helpers, name)
            || args.iter().any(|arg| any_matches(helpers, [name, arg.as_bytes()].join(&b' ')))
    }

    /// Whether it finds variables for its jobs in this file.
    pub(super) fn is_setting(&self, path: &Path) -> bool {
        let path = path.as_os_str().as_encoded_bytes();
        any_matches(&self.build.settings, path) && !any_matches(&self.build.not_settings, path)
    }

    /// Whether it may have found such a file from the folder in which it runs: there or in a parent
    /// by its usual name, or by a name on its command line.
    pub(super) fn is_setting_of_folder(&self, path: &Path) -> bool {
        let mut names = self.build.settings.iter().filter_map(|it| it.strip_prefix("*/"));
        names.any(|name| path.ends_with(name))
            || config_values(&self.args).any(|it| Path::new(it).file_name() == path.file_name())
    }
}

/// Something that a unit used.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Use {
    /// A file in the cache of a build tool.
    Built(Box<Path>),
    /// A path in such a cache at which a build script found nothing.
    Missing(Box<Path>),
    /// A directory in such a cache that a guest has found, and one that it has listed.
    CacheDir(Box<Path>),
    CacheListing(Box<Path>),
    Path(Rc<Path>),
    Listing(Rc<Path>),
    Program(Rc<OsStr>),
    /// A condition such as the kind of processor, or the entries of git's index.
    Other(Rc<Input>),
}

struct LastChange {
    /// How many changes came before it.
    number: u64,
    unit: UnitId,
    /// The other units that have changed the path before.
    earlier: Vec<UnitId>,
}

pub(super) struct Processes<'a> {
    project: &'a Project,
    profiles: Profiles<'a>,
    dirs: &'a BaseDirs,
    /// The variables that the command was given.
    env: &'a [(OsString, OsString)],
    /// The traits of a process whose parent is not known.
    root: Rc<Traits<'a>>,
    /// By the number under which the observer announced each process.
    all: Vec<(Rc<Traits<'a>>, UnitId)>,
    current: (Rc<Traits<'a>>, UnitId),
    pub(super) units: Vec<Unit<'a>>,
    /// The newest job of a tool for each folder in which that stores its output; see `job_folder`.
    /// The jobs of an inner tool inherit the variable, so the folder alone does not tell.
    job_folders: HashMap<(UnitId, PathBuf), UnitId>,
    /// How many changes the command has made.
    changes: u64,
    /// The last change of each path, once a build tool has started.
    last_changes: FastMap<PathBuf, LastChange>,
    /// The first argument that forbids a replay.
    pub(super) always_runs: Option<String>,
    pub(super) capture: Capture<'a>,
}

impl<'a> Processes<'a> {
    /// `compiler` is the rule of the command, if that is a compiler.
    pub(super) fn new(question: &'a Question, compiler: Option<&'a PartRule>) -> Self {
        let root = Rc::new(Traits { compiler, ..Traits::default() });
        Self {
            project: &question.project,
            profiles: question.project.profiles(),
            dirs: &question.dirs,
            env: &question.env,
            all: Vec::new(),
            current: (Rc::clone(&root), ROOT),
            root,
            units: vec![Unit::default()],
            job_folders: HashMap::new(),
            changes: 0,
            last_changes: FastMap::default(),
            always_runs: None,
            capture: Capture::default(),
        }
    }

    /// Adds a process and makes it the current one.
    pub(super) fn add(&mut self, process: &Process) {
        let parent = process.parent.and_then(|parent| self.all.get(parent));
        let (traits, unit) = parent.cloned().unwrap_or_else(|| (Rc::clone(&self.root), ROOT));
        let is_tool = self.units[unit].tool.is_some();
        self.current = match &process.program {
            None if is_tool => (traits, self.add_unit(unit, None)),
            None => (traits, unit),
            // A build tool that executes another program is none any more.
            Some(program) if is_tool => {
                self.start(program, &traits, self.units[unit].parent.unwrap_or(ROOT))
            }
            Some(program) => self.start(program, &traits, unit),
        };
        self.all.push(self.current.clone());
    }

    pub(super) fn set_current(&mut self, number: usize) {
        self.current =
            self.all.get(number).cloned().unwrap_or_else(|| (Rc::clone(&self.root), ROOT));
    }

    pub(super) fn traits(&self) -> Rc<Traits<'a>> {
        Rc::clone(&self.current.0)
    }

    pub(super) fn unit(&self) -> UnitId {
        self.current.1
    }

    /// The build tool that the current process is.
    pub(super) fn tool(&self) -> Option<&Tool<'a>> {
        self.units[self.unit()].tool.as_ref()
    }

    /// Notes the variables that this tool sets for its jobs because of an alias in its `settings`.
    pub(super) fn add_options_of_aliases(&mut self, settings: &str) {
        if let Some(tool) = &mut self.units[self.current.1].tool
            && let Some(args) = aliases::expanded(tool.profile, settings, &tool.args)
        {
            let env = (*tool.env).clone().with_arguments(&args, self.dirs);
            tool.env = Arc::new(env.with_options(&tool.build.job_variables, &args));
        }
    }

    /// A unit and its ancestors, innermost first.
    pub(super) fn ancestors(&self, unit: UnitId) -> impl Iterator<Item = UnitId> {
        std::iter::successors(Some(unit), |unit| self.units[*unit].parent)
    }

    /// Whether the current process is within a build script or a compiler's job of cargo, which
    /// skips these whatever has become of their changes to the project.
    pub(super) fn is_in_skippable_job(&self) -> bool {
        self.ancestors(self.unit()).map(|unit| &self.units[unit]).any(|unit| {
            unit.script_folder.is_some()
                || unit.package.is_some() && !unit.is_test && !unit.runs_built_program
        })
    }

    /// The build tools that a unit is or runs under, innermost first.
    pub(super) fn tools(&self, unit: UnitId) -> impl Iterator<Item = &Tool<'a>> {
        self.ancestors(unit).filter_map(|unit| self.units[unit].tool.as_ref())
    }

    /// The unit of the first of these.
    pub(super) fn innermost_tool(&self, unit: UnitId) -> Option<UnitId> {
        self.ancestors(unit).find(|unit| self.units[*unit].tool.is_some())
    }

    /// The tool whose variables count for the files of a unit. That is the outermost one, which may
    /// skip the others. But a tool with a cache decides by itself, whoever has started it, and so
    /// does one that a test has started.
    pub(super) fn invoked_tool(&self, unit: UnitId) -> Option<&Tool<'a>> {
        if let Some(tool) = self.tools(unit).next().filter(|it| it.has_cache()) {
            return Some(tool);
        }
        let units = self.ancestors(unit).map(|unit| &self.units[unit]);
        let inner = units.skip_while(|it| it.tool.is_none()).take_while(|it| !it.is_test);
        inner.filter_map(|unit| unit.tool.as_ref()).last()
    }

    /// Notes a use by the current process. Outside of builds, nothing asks for them.
    pub(super) fn add_use(&mut self, used: impl FnOnce() -> Use) {
        if self.unit() != ROOT {
            self.units[self.current.1].add_use(used());
        }
    }

    /// If the current process is a build tool within a job of a tool with a cache, as under a
    /// build script of cargo: that job. Its result depends on all that the inner tool examines.
    pub(super) fn job_around_tool(&self) -> Option<UnitId> {
        self.tool()?;
        let units = self.ancestors(self.unit()).take_while(|it| !self.units[*it].is_test);
        units.skip(1).find(|unit| {
            let parent = self.units[*unit].parent.map(|it| &self.units[it]);
            parent.and_then(|it| it.tool.as_ref()).is_some_and(Tool::has_cache)
        })
    }

    pub(super) fn has_build_tool(&self) -> bool {
        self.units.len() > 1
    }

    /// Notes that the current process has used something that cannot be tracked.
    pub(super) fn taint(&mut self) {
        self.taint_unit(self.unit());
    }

    pub(super) fn taint_unit(&mut self, unit: UnitId) {
        for unit in self.ancestors(unit).collect::<Vec<_>>() {
            self.units[unit].is_tainted = true;
        }
    }

    /// Notes that the current process reaches the process with this number, or any. The units that
    /// lack the other end depend on more than their own uses.
    pub(super) fn add_contact(&mut self, other: Option<usize>) {
        let other = other.and_then(|number| self.all.get(number)).map_or(ROOT, |(_, unit)| *unit);
        let shared: Vec<_> = self.ancestors(other).collect();
        let apart = self.ancestors(self.unit()).take_while(|unit| !shared.contains(unit));
        for unit in apart.collect::<Vec<_>>() {
            self.units[unit].is_tainted = true;
        }
    }

    /// Notes that the current process changes a path.
    pub(super) fn add_change(&mut self, path: &Path) {
        if self.has_build_tool() {
            let unit = self.unit();
            let first = LastChange { number: 0, unit, earlier: Vec::new() };
            let change = self.last_changes.entry(path.to_owned()).or_insert(first);
            if change.unit != unit {
                change.earlier.push(change.unit);
            }
            change.number = self.changes;
            change.unit = unit;
            self.changes += 1;
        }
    }

    /// Whether a path was changed last by a unit or one below it.
    pub(super) fn is_changed_within(&self, path: &Path, unit: UnitId) -> bool {
        self.last_changes.get(path).is_some_and(|it| self.ancestors(it.unit).any(|it| it == unit))
    }

    /// The build script that has changed a path last, unless the current process belongs to it.
    pub(super) fn other_script_behind(&self, path: &Path) -> Option<UnitId> {
        let mut around = self.ancestors(self.last_changes.get(path)?.unit);
        let script = around.find(|it| self.units[*it].script_folder.is_some())?;
        self.ancestors(self.unit()).all(|it| it != script).then_some(script)
    }

    /// Whether a path was changed last by another job than the current one, and by no build script.
    pub(super) fn is_changed_by_other_job(&self, path: &Path) -> bool {
        self.last_changes.get(path).is_some_and(|change| {
            let mut around = self.ancestors(change.unit);
            self.units[change.unit].tool.is_none()
                && !around.any(|it| it == self.unit() || self.units[it].script_folder.is_some())
        })
    }

    /// The same as [`Self::is_changed_within`], for any change of it.
    pub(super) fn is_ever_changed_within(&self, path: &Path, unit: UnitId) -> bool {
        let Some(change) = self.last_changes.get(path) else { return false };
        let changers = change.earlier.iter().chain([&change.unit]);
        changers.flat_map(|it| self.ancestors(*it)).any(|it| it == unit)
    }

    /// Whether a changed path was changed last outside of all the tools around a job.
    pub(super) fn is_changed_outside(&self, path: &Path, job: UnitId) -> bool {
        let outermost = self.ancestors(job).filter(|it| self.units[*it].tool.is_some()).last();
        outermost.is_some_and(|tool| !self.is_changed_within(path, tool))
    }

    /// Whether only a job and then its tool have changed a path, as when ninja removes a `.d` file.
    pub(super) fn is_taken_by_tool(&self, path: &Path, job: UnitId) -> bool {
        let change = self.last_changes.get(path);
        change.is_some_and(|it| it.earlier == [job] && Some(it.unit) == self.units[job].parent)
    }

    /// The tool with a cache that the current process is, or for which it builds.
    pub(super) fn working_for(&self) -> Option<UnitId> {
        let mut units = self.ancestors(self.unit()).take_while(|it| !self.units[*it].is_test);
        units.find(|unit| self.units[*unit].tool.as_ref().is_some_and(Tool::has_cache))
    }

    /// Whether others have changed a path since a unit began, so that it may have seen another
    /// state than the present one.
    pub(super) fn is_changed_since(&self, path: &Path, unit: UnitId) -> bool {
        let is_later = |change: &LastChange| change.number >= self.units[unit].changes_before;
        self.last_changes.get(path).is_some_and(is_later) && !self.is_changed_within(path, unit)
    }

    /// Notes that the current process writes a file. Returns the unit whose output that is.
    pub(super) fn add_write(&mut self, path: &Path) -> UnitId {
        for unit in self.ancestors(self.unit()).collect::<Vec<_>>() {
            self.units[unit].has_written = true;
        }
        let writer = self.unit();
        let mut folders = path.ancestors().skip(1).take(2).filter(|_| self.tool().is_some());
        let job = folders.find_map(|dir| self.job_folders.get(&(writer, dir.to_owned())));
        let Some(job) = job.copied() else { return writer };
        // It was not recognized as a build script, so the cache has an unknown layout.
        if self.units[job].script_folder.is_none() {
            self.taint_unit(job);
        }
        job
    }

    fn add_unit(&mut self, parent: UnitId, tool: Option<Tool<'a>>) -> UnitId {
        let (id, began_after) = (self.units.len(), self.units[parent].uses.len());
        self.units[parent].children.push(id);
        let changes_before = self.changes;
        self.units.push(Unit {
            parent: Some(parent),
            tool,
            began_after,
            changes_before,
            ..Unit::default()
        });
        id
    }
}
