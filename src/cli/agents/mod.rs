//! `evalmesh init --agents`: puts the shims on the `PATH` of coding agents, grants their sandboxes
//! a cache, and adds the hook. `commands::agents` has what then happens in their shells.
//!
//! Invariant: the agents' settings gain no permission but that to write to the cache. They change
//! only if all of them could be read, and keep whatever else they have.

mod agent;
mod change;
mod claude;
mod codex;
pub(super) mod report;
mod setup;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use clap::builder::{OsStringValueParser, TypedValueParser};

use self::agent::Agent;
use self::change::{Change, unwritable};
use self::setup::{MARK, Setup};
use super::command::{current_dir, settings_failure};
use super::{DataDir, Failure, exit, note, parse_size, print_text, printable, wrap};
use crate::commands::agents::{AgentsDir, Repository, Required, Settings};
use crate::commands::{Project, find_program};
use crate::private_files;

const HEADING: &str = "Options for coding agents";
/// Programs that run checks, and that no profile names as such.
const LAUNCHERS: [&str; 8] = ["hatch", "npx", "pdm", "pipenv", "poetry", "python", "python3", "uv"];
const MIN_CACHE_BYTES: u64 = 1_000_000;

#[derive(Debug, clap::Args)]
// A plain `init` does not use the data directory, and works even if `EVALMESH_DATA` is empty.
#[command(mut_arg("data", |it| it.value_parser(OsStringValueParser::new().map(PathBuf::from))))]
pub(super) struct Args {
    /// Set up coding agents instead, so that their checks are cached [default: all that are
    /// installed].
    #[arg(long, value_enum, value_name = "AGENT", num_args = 0.., value_delimiter = ',')]
    agents: Option<Vec<Agent>>,
    /// For all of the user's projects, not only for this one.
    #[arg(help_heading = HEADING, long, requires = "agents")]
    user: bool,
    /// Remind an agent at the end of its turn unless this command has passed. May be repeated.
    #[arg(help_heading = HEADING, long, requires = "agents", value_name = "COMMAND")]
    #[arg(value_parser = Check::parse)]
    require: Vec<Check>,
    /// How many checks may run at once on this machine, or 0 for any number [default: one for every
    /// four cores].
    #[arg(help_heading = HEADING, long, requires = "agents", value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u16).range(..=256))]
    slots: Option<u16>,
    /// How long a check waits for a slot before it runs anyway [default: 1min].
    #[arg(help_heading = HEADING, long, requires = "agents", value_name = "TIME")]
    #[arg(value_parser = humantime::parse_duration)]
    max_wait: Option<Duration>,
    /// Limit on the answers in each repository's cache for sandboxes [default: 5GiB].
    #[arg(help_heading = HEADING, long, requires = "agents", value_name = "SIZE")]
    #[arg(value_parser = parse_cache_size)]
    cache_size: Option<u64>,
    /// Show what would change, and change nothing.
    #[arg(help_heading = HEADING, long, requires = "agents")]
    dry_run: bool,
    /// Undo the set-up.
    #[arg(help_heading = HEADING, long, requires = "agents")]
    #[arg(conflicts_with_all = ["require", "slots", "max_wait", "cache_size"])]
    remove: bool,
    #[command(flatten)]
    data: DataDir,
}

/// The words of one command.
#[derive(Debug, Clone)]
struct Check(Vec<String>);

/// Whose settings are meant: those of a project, or the user's.
struct Scope {
    /// `None` for the user.
    repository: Option<Repository>,
    checkouts: BTreeSet<PathBuf>,
}

/// `evalmesh init`, with or without `--agents`.
pub(super) fn init(args: &Args) -> Result<u8, Failure> {
    let Some(named) = &args.agents else { return super::command::init::run() };
    let agents = choose(named, args.remove)?;
    let cwd = current_dir()?;
    let (workspace, project) = Project::find(&cwd).map_err(settings_failure)?;
    let scope = if args.user { Scope::USER } else { Scope::of_project(workspace) };
    let data_dir = args.data.resolve()?;
    let dir = AgentsDir::beside(&data_dir);
    // This replaces a damaged file.
    let settings = args.applied_to(dir.settings().unwrap_or_default(), &scope, workspace);
    let setup = scope.setup(&data_dir, &settings)?;

    let changes = scope.plan(&agents, (!args.remove).then_some(&setup))?;
    show(&changes)?;
    if args.dry_run {
        note!("Nothing was changed, because of --dry-run.");
        return Ok(exit::OK);
    }
    if args.remove {
        Change::apply_all(&changes)?;
        if dir.0.exists() {
            dir.save(&settings).map_err(|error| unwritable(&dir.0, &error))?;
            note!("The shims and caches stay in {}.", printable(&dir.0.display().to_string()));
        }
        return Ok(exit::OK);
    }
    let tools =
        install(&dir, &settings, &setup, &project).map_err(|error| unwritable(&dir.0, &error))?;
    Change::apply_all(&changes)?;
    note!("Tools found: {}. Start the agents anew.", printable(&tools.join(", ")));
    if let Some(Required { dir, lines }) = settings.required.get(scope.name()) {
        let lines: Vec<_> = lines.iter().map(|line| line.join(" ")).collect();
        let list = format!("./{}: {}", dir.display(), lines.join("; "));
        note!("The hook asks for these checks and no others, in {}", printable(&list));
    } else {
        note!("This set-up requires no check, and has no hook; see --require.");
    }
    for agent in &agents {
        for line in agent.notes(&setup).into_iter().chain(report::obstacle(*agent, workspace)) {
            note!("{}: {}", agent.name(), printable(&line));
        }
    }
    if args.user {
        note!("Each sandbox may write to the caches of all repositories.");
    } else if agents != [Agent::Claude] {
        note!("Codex and OpenCode need this again after `git worktree add`, or once with --user.");
    }
    Ok(exit::OK)
}

fn choose(named: &[Agent], is_removal: bool) -> Result<Vec<Agent>, Failure> {
    let is_meant = |agent: &Agent| match named {
        [] => is_removal || agent.is_installed(),
        named => named.contains(agent),
    };
    let agents: Vec<_> = Agent::ALL.into_iter().filter(is_meant).collect();
    if agents.is_empty() {
        let message = "neither Claude Code nor Codex nor OpenCode is installed".to_owned();
        return Err(Failure::new(exit::FAILED, message, "name one, as in `--agents codex`"));
    }
    Ok(agents)
}

fn show(changes: &[Change]) -> Result<(), Failure> {
    if changes.is_empty() {
        return print_text("The settings of the agents need no change.\n");
    }
    let mut shown = BTreeSet::new();
    for change in changes {
        let path = printable(&change.path.display().to_string());
        let diff = change.diff();
        print_text(&if change.new.is_empty() {
            format!("{path}: removed\n")
        } else if shown.insert(diff.clone()) {
            format!("{path}:\n{diff}")
        } else {
            format!("{path}: the same\n")
        })?;
    }
    Ok(())
}

/// Writes the agents' directory. Returns the installed tools that have shims.
fn install(
    dir: &AgentsDir,
    settings: &Settings,
    setup: &Setup,
    project: &Project,
) -> io::Result<Vec<String>> {
    dir.save(settings)?;
    // A sandbox can neither grant nor hide a directory that is missing.
    private_files::create_dir_all(Path::new(&setup.grant))?;
    private_files::create_dir_all(Path::new(&setup.data))?;

    let known = project.programs_with_checks().chain(LAUNCHERS).map(str::to_owned);
    let mut tools: BTreeSet<_> = known.chain(wrap::list(&dir.shims())?).collect();
    tools.retain(|it| !it.is_empty() && !it.contains(['/', '.', '*']) && it != "evalmesh");
    // That of a project or an active environment is not in every shell.
    let environments: Vec<_> =
        ["VIRTUAL_ENV", "CONDA_PREFIX"].into_iter().filter_map(std::env::var_os).collect();
    let is_global = |path: PathBuf| {
        !environments.iter().any(|dir| path.starts_with(dir))
            && !path.iter().any(|it| it == "node_modules")
    };
    let (found, optional): (Vec<_>, Vec<_>) =
        tools.into_iter().partition(|it| find_program(Path::new(it)).is_some_and(is_global));
    wrap::create_shims(&dir.shims(), &[&found[..], &["evalmesh".to_owned()]].concat())?;
    for tool in &optional {
        wrap::create_shims(&dir.shim_of(tool), std::slice::from_ref(tool))?;
        if dir.shims().join(tool).is_symlink() {
            fs::remove_file(dir.shims().join(tool))?;
        }
    }
    private_files::replace(Path::new(&setup.script), setup.script_text(&optional).as_bytes())?;
    Ok(found)
}

impl Args {
    /// What is not given stays as it was.
    fn applied_to(&self, mut settings: Settings, scope: &Scope, workspace: &Path) -> Settings {
        settings.slots = self.slots.unwrap_or(settings.slots);
        settings.max_wait = self.max_wait.unwrap_or(settings.max_wait);
        settings.cache_size = self.cache_size.unwrap_or(settings.cache_size);
        if !self.require.is_empty() {
            let root = scope.repository.as_ref().and_then(|it| it.worktree(workspace));
            let dir = root.and_then(|root| workspace.strip_prefix(root).ok()).map(Path::to_owned);
            let lines = self.require.iter().map(|check| check.0.clone()).collect();
            settings
                .required
                .insert(scope.name().to_owned(), Required { dir: dir.unwrap_or_default(), lines });
        } else if self.remove && self.agents.as_ref().is_some_and(Vec::is_empty) {
            settings.required.remove(scope.name());
        }
        settings
    }
}

impl Scope {
    const USER: Self = Self { repository: None, checkouts: BTreeSet::new() };

    /// A project's settings are not committed, so each worktree needs its own.
    fn of_project(workspace: &Path) -> Self {
        let repository = Repository::of(workspace);
        let mut checkouts = BTreeSet::new();
        if let Some(git_dir) = &repository.git_dir {
            let linked = fs::read_dir(git_dir.join("worktrees")).into_iter().flatten().flatten();
            let links = linked.filter_map(|entry| {
                let link = fs::read_to_string(entry.path().join("gitdir")).ok()?;
                entry.path().join(link.trim_end()).canonicalize().ok()
            });
            let links = links.chain([git_dir.clone()]).filter(|link| link.ends_with(".git"));
            checkouts.extend(links.filter_map(|link| Some(link.parent()?.to_owned())));
            checkouts.retain(|dir| Repository::of(dir).git_dir == repository.git_dir);
        }
        checkouts.insert(workspace.to_owned());
        // The directories of agents there have the user's settings.
        checkouts.retain(|dir| Some(dir) != std::env::home_dir().as_ref());
        Self { repository: Some(repository), checkouts }
    }

    fn name(&self) -> &str {
        self.repository.as_ref().map_or(Settings::USER, |it| &it.id)
    }

    fn setup(&self, data_dir: &Path, settings: &Settings) -> Result<Setup, Failure> {
        let mut grant = AgentsDir::beside(data_dir).caches();
        grant.extend(self.repository.as_ref().map(|it| &it.name));
        Setup::new(data_dir, &grant, settings.required.contains_key(self.name())).ok_or_else(|| {
            let message = format!("the settings of agents cannot name {}", data_dir.display());
            Failure::new(exit::DATA_DIR, message, "use a data directory without special characters")
        })
    }

    fn plan(&self, agents: &[Agent], setup: Option<&Setup>) -> Result<Vec<Change>, Failure> {
        if self.repository.is_some() && self.checkouts.is_empty() {
            let hint = "run this in a project, or add --user";
            return Err(Failure::new(exit::USAGE, "the home directory is no project", hint));
        }
        let mut changes = Vec::new();
        for agent in agents {
            let of_user = self.repository.is_none().then(|| agent.user_file());
            for path in self.checkouts.iter().map(|it| it.join(agent.project_file())).chain(of_user)
            {
                changes.push(Change::plan(&path, &|old| agent.edit(&path, old, setup))?);
            }
        }
        if let Some(git_dir) = self.repository.as_ref().and_then(|it| it.git_dir.as_ref()) {
            let edit = |old: &str| Ok(with_exclusions(old, agents, setup.is_some()));
            changes.push(Change::plan(&git_dir.join("info/exclude"), &edit)?);
        }
        changes.retain(|change| change.old != change.new);
        Ok(changes)
    }
}

/// The settings have paths of this machine, so `git add --all` must pass over them.
fn with_exclusions(old: &str, agents: &[Agent], are_wanted: bool) -> String {
    let mut text = old.to_owned();
    for agent in agents {
        let lines = format!("{MARK}\n**/{}\n", agent.project_file());
        if !are_wanted {
            text = text.replace(&lines, "");
        } else if !text.contains(&lines) {
            if !text.is_empty() && !text.ends_with('\n') {
                text.push('\n');
            }
            text.push_str(&lines);
        }
    }
    text
}

impl Check {
    fn parse(line: &str) -> Result<Self, &'static str> {
        let mut words = shlex::split(line).ok_or("a quote is not closed")?;
        if words.starts_with(&["evalmesh".to_owned(), "run".to_owned()]) {
            words.drain(..2);
        }
        let mut quote = None;
        let has_syntax = line.chars().any(|c| {
            match quote {
                None if c == '"' || c == '\'' => quote = Some(c),
                Some(open) if c == open => quote = None,
                _ => {}
            }
            match quote {
                None => "&|;<>(*?[{~$`\n".contains(c),
                Some('"') => "$`".contains(c),
                Some(_) => false,
            }
        });
        match words.first() {
            None => Err("it is empty"),
            Some(first) if first.contains('=') || first.starts_with('-') => {
                Err("it must begin with a program")
            }
            _ if has_syntax => Err("it must be one command, with nothing that a shell expands"),
            _ => Ok(Self(words)),
        }
    }
}

fn parse_cache_size(text: &str) -> Result<u64, String> {
    let size = parse_size(text)?;
    if size < MIN_CACHE_BYTES { Err("the least is 1MB".to_owned()) } else { Ok(size) }
}
