//! What `doctor` says about agents.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use super::agent::Agent;
use super::setup::Setup;
use super::{Scope, codex};
use crate::commands::Project;
use crate::commands::agents::{AGENT_VAR, AgentsDir, SCRIPT};
use crate::node::activity::Problem;

const SET_UP: &str = "run `evalmesh init --agents`";
const LINE_FOR_ZSH: &str = r#"[ -z "$EVALMESH_AGENT" ] || [ ! -r "$BASH_ENV" ] || . "$BASH_ENV""#;

/// For each agent that is installed or set up, whether its checks are cached in this directory.
pub(in crate::cli) fn check(data_dir: &Path) -> Vec<(&'static str, Result<String, Problem>)> {
    let cwd = std::env::current_dir().unwrap_or_default();
    let workspace = Project::find(&cwd).map_or(&*cwd, |(workspace, _)| workspace);
    let project = Scope::of_project(workspace);
    let git_dir = project.repository.as_ref().and_then(|it| it.git_dir.as_ref());
    let main = git_dir.and_then(|dir| dir.parent()).unwrap_or(workspace);
    let check = |agent: Agent| {
        let mut places = vec![(workspace.join(agent.project_file()), &project)];
        if agent == Agent::Claude {
            places.push((main.join(agent.project_file()), &project));
        }
        places.retain(|(path, _)| *path != agent.user_file());
        let user = Scope::USER;
        places.push((agent.user_file(), &user));
        let found = places.iter().find(|(path, _)| text_of(path).contains(SCRIPT));
        let Some((path, scope)) = found else {
            let what = "it is not set up here, so its checks are not cached";
            return agent.is_installed().then(|| Err(Problem::warning(agent.name(), what, SET_UP)));
        };
        let of_user = text_of(&agent.user_file());
        if agent == Agent::Codex
            && !of_user.contains(SCRIPT)
            && !codex::trusts(&of_user, [workspace, main].into_iter())
        {
            let what = "it does not read this project's settings, so its checks are not cached";
            let remedy = "start it here, and trust the project";
            return Some(Err(Problem::warning(agent.name(), what, remedy)));
        }
        Some(match check_setup(agent, path, scope, data_dir) {
            Ok(()) if let Some(what) = obstacle(agent, workspace) => {
                Err(Problem::warning(agent.name(), what, "see docs/guides/coding-agents.md"))
            }
            Ok(()) => Ok(format!("its checks are cached, as set up in {}", path.display())),
            Err(what) => {
                let with = if scope.repository.is_none() { " with --user" } else { "" };
                Err(Problem::warning(agent.name(), what, format!("{SET_UP}{with}")))
            }
        })
    };
    Agent::ALL.into_iter().filter_map(|agent| Some((agent.name(), check(agent)?))).collect()
}

fn check_setup(agent: Agent, path: &Path, scope: &Scope, data_dir: &Path) -> Result<(), String> {
    let dir = AgentsDir::beside(data_dir);
    let unreadable = |error| format!("cannot read the settings in {}: {error}", dir.0.display());
    let settings = dir.settings().map_err(unreadable)?;
    let setup = scope.setup(data_dir, &settings).map_err(|failure| failure.to_string())?;
    let old = text_of(path);
    let new = agent.edit(path, &old, Some(&setup));
    let new = new.map_err(|why| format!("{}: {why}", path.display()))?;
    // The agent may have laid its file out anew.
    let Setup { grant, script, shims, .. } = &setup;
    if [grant, script, shims].iter().any(|it| old.matches(*it).count() < new.matches(*it).count()) {
        return Err(format!("the set-up in {} is outdated or incomplete", path.display()));
    }
    if !Path::new(grant).is_dir() {
        return Err(format!("its cache {grant} is missing"));
    }
    if !puts_shims_first(&setup) {
        return Err("its shims lead to an evalmesh that is gone or broken".to_owned());
    }
    Ok(())
}

/// What keeps checks from being cached although the set-up is right.
pub(super) fn obstacle(agent: Agent, workspace: &Path) -> Option<String> {
    if agent == Agent::Claude {
        let local = workspace.join(agent.project_file());
        let files = [agent.user_file(), local.with_file_name("settings.json"), local];
        let is_on = |pointer| {
            let setting = |file: &PathBuf| {
                serde_json::from_str::<Value>(&text_of(file)).ok()?.pointer(pointer)?.as_bool()
            };
            files.iter().rev().find_map(setting) == Some(true)
        };
        if is_on("/disableAllHooks") {
            return Some("`disableAllHooks` keeps the shims from its PATH".to_owned());
        }
        if is_on("/sandbox/enabled") && rustix::process::geteuid().is_root() {
            return Some("its sandbox lets no command be observed if root starts it".to_owned());
        }
    }
    if !crate::observe::is_allowed() {
        return Some("commands cannot be observed here".to_owned());
    }
    let files = [workspace.join(agent.project_file()), agent.user_file()];
    match agent {
        Agent::Claude => None,
        Agent::Codex => codex::obstacle(files.map(|it| text_of(&it))).or_else(obstacle_of_shell),
        Agent::Opencode => obstacle_of_shell(),
    }
}

/// Why a shell would not read the script that `BASH_ENV` is to name.
fn obstacle_of_shell() -> Option<String> {
    if std::env::var("BASH_ENV").is_ok_and(|it| !it.is_empty() && !it.ends_with(SCRIPT)) {
        return Some("it needs BASH_ENV, which you use for another script".to_owned());
    }
    let is_zsh = std::env::var_os("SHELL").is_some_and(|it| Path::new(&it).ends_with("zsh"));
    let profile = std::fs::read_to_string(std::env::home_dir()?.join(".zshenv"));
    (is_zsh && !profile.is_ok_and(|it| it.contains(AGENT_VAR)))
        .then(|| format!("zsh finds the shims only with this line in ~/.zshenv: {LINE_FOR_ZSH}"))
}

fn puts_shims_first(setup: &Setup) -> bool {
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", r#". "$0" && [ "${PATH%%:*}" = "$1" ]"#, &setup.script, &setup.shims]);
    shell.env_clear().stdin(Stdio::null()).output().is_ok_and(|it| it.status.success())
}

fn text_of(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}
