//! The checks of this machine. Each first notes that all is well, which a problem then replaces.

use std::path::Path;

use super::Findings;
use crate::cli::overview;
use crate::ledger::disk_space;
use crate::node::StartError;
use crate::node::activity::{Disk, Summary};
use crate::node::config::Config;

/// The files that commands write, each with the command that makes it anew.
const SETTINGS_FILES: [(&str, &str); 2] =
    [("build-cache.json", "evalmesh cache"), ("door.json", "evalmesh api")];

pub(super) fn check_settings(
    findings: &mut Findings,
    directory: &Path,
    config: Result<&Config, &StartError>,
) {
    findings.ok("settings", format!("those in {} are valid", directory.display()));
    if let Err(error) = config {
        let remedy = "correct it; `evalmesh config --default` explains every key";
        findings.fault("settings", error.to_string(), remedy);
    }
    for (name, command) in SETTINGS_FILES {
        let Ok(bytes) = std::fs::read(directory.join(name)) else { continue };
        let value = serde_json::from_slice::<serde_json::Value>(&bytes);
        if !value.is_ok_and(|value| value["port"].is_u64() && !value["secret"].is_null()) {
            let remedy = format!("run `{command}`, and give its new tokens to the clients");
            findings.fault("settings", format!("{name} is damaged"), remedy);
        }
    }
    // `check_disk` reports a path that is not a directory.
    if directory.is_dir()
        && let Err(error) = crate::node::check_fleet_file(directory)
    {
        let remedy = "restore the file, or delete it and run `evalmesh join` again";
        findings.fault("settings", error.to_string(), remedy);
    }
}

/// Whether commands in the current directory can be cached.
#[cfg(unix)]
pub(super) fn check_commands(findings: &mut Findings, directory: &Path) {
    use crate::commands::{NESTED_RUN_VAR, Project};
    use crate::observe::{self, Obstacle};

    if let Ok(Err(error)) = std::env::current_dir().map(|here| Project::find(&here).map(drop)) {
        let remedy = "correct it; docs/reference/evalmesh-toml.md has the settings";
        findings.fault("settings", std::io::Error::from(error).to_string(), remedy);
    }
    findings.ok("observation", "commands can be observed");
    if !observe::IS_POSSIBLE {
        let remedy = "list the inputs of a command in evalmesh.toml to cache it";
        findings.warn("observation", "commands cannot be observed on this system", remedy);
    } else if std::env::var_os(NESTED_RUN_VAR).is_some() {
        let remedy =
            format!("commands count as part of that run; elsewhere, unset {NESTED_RUN_VAR}");
        findings.warn("observation", "this is inside an `evalmesh run`", remedy);
    } else if let Some(obstacle) = observe::obstacle() {
        let what = format!("commands cannot be observed, so they are not cached: {obstacle}");
        let remedy = match obstacle {
            Obstacle::OldKernel => "use a newer kernel",
            Obstacle::ForeignProc => {
                "mount /proc in this namespace, as `unshare --mount-proc` does"
            }
            Obstacle::Traced => "run evalmesh without it",
            Obstacle::OtherListener => {
                "leave that sandbox; in WSL, set `networkingMode=nat` in .wslconfig"
            }
            Obstacle::NoSubreaper | Obstacle::Refused => {
                "use another container or sandbox, or list the inputs of checks in evalmesh.toml"
            }
        };
        findings.fault("observation", what, remedy);
    } else if let Some(limit) = crate::commands::tight_limit() {
        let what =
            format!("commands are not cached, because `{limit}` leaves evalmesh too little room");
        findings.warn("observation", what, "raise that limit");
    } else if let Some(name) = crate::commands::repeated_variable() {
        let what = format!("commands are not cached, because {} has two values", name.display());
        findings.warn("observation", what, "set it only once");
    } else {
        check_parts(findings);
    }
    for (agent, found) in crate::cli::agents::report::check(directory) {
        match found {
            Ok(message) => findings.ok(agent, message),
            Err(problem) => findings.add(problem),
        }
    }
    let wrappers = crate::cli::wrap::check(directory);
    let names: Vec<_> = wrappers.iter().map(|(name, _)| name.as_str()).collect();
    let names = if names.is_empty() { "no tool".to_owned() } else { names.join(", ") };
    findings.ok("wrappers", format!("wrapped: {names}"));
    for (name, problem) in wrappers {
        if let Some(problem) = problem {
            let remedy = "run `evalmesh wrap` with its name, and put the lines that it prints last \
                          into your shell's profile";
            findings.fault("wrappers", format!("{name} is not cached, because {problem}"), remedy);
        }
    }
}

/// Whether the compilers and tests within a command can be cached on their own.
#[cfg(unix)]
fn check_parts(findings: &mut Findings) {
    use crate::observe::{self, NoStandIn};

    findings.ok("parts", "compilers and tests within a command can be cached");
    let is_on = |value: std::ffi::OsString| {
        let values = ["", "0", "n", "no", "f", "false", "off"];
        !values.iter().any(|off| value.eq_ignore_ascii_case(off))
    };
    if std::env::var_os("EVALMESH_NO_PARTS").is_some_and(is_on) {
        findings.warn("parts", "they are turned off", "unset EVALMESH_NO_PARTS");
    } else if let Err(why) = observe::check_stand_ins() {
        let remedy = match &why {
            NoStandIn::Renamed => "rename it, or copy it to `evalmesh`".to_owned(),
            NoStandIn::LoaderVariable(name) => format!("unset {name}"),
            NoStandIn::TightLimits => "raise the limits that `ulimit -a` shows".to_owned(),
            _ => "whole commands are still cached; see docs/reference/parts.md".to_owned(),
        };
        let what = format!("a compiler or test within a command is not cached on its own: {why}");
        findings.warn("parts", what, remedy);
    }
}

/// `summary` is that of the running node, which reports its own problems.
pub(super) fn check_disk(findings: &mut Findings, directory: &Path, summary: Option<&Summary>) {
    let absolute = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
    let existing = absolute.ancestors().find(|path| path.exists()).unwrap_or(directory);
    let free = disk_space(existing).map(|(_, free)| free);
    let disk = summary.map_or(Disk { free, ..Disk::default() }, |summary| summary.disk);
    let described = summary.and_then(|_| overview::disk(&disk));
    let described = described.or(free.map(|free| format!("{} free", bytesize::ByteSize(free))));
    findings.ok("disk", described.unwrap_or_else(|| "its free space is unknown".to_owned()));
    if let Err(error) = tempfile::tempfile_in(existing) {
        let what = format!("cannot write to {}: {}", existing.display(), error.kind());
        findings.fault("disk", what, "check its owner, or name another directory with --data");
    } else if let Some(problem) = disk.problem().filter(|_| summary.is_none()) {
        findings.add(problem);
    }
    if let Disk { used: Some(used), budget: Some(budget), free: Some(free) } = disk
        && budget.saturating_sub(used) > free
    {
        let what = "the disk will be full before the budget is used up";
        findings.warn("disk", what, "lower `disk_budget` in config.toml");
    }
}

#[cfg(feature = "gpu")]
pub(super) async fn check_gpus(
    findings: &mut Findings,
    config: &Config,
    node: Option<&crate::client::Host>,
) {
    use crate::evaluator::gpu::{GpuConfig, GpuEvaluator, Verdict};

    if super::fleet::setting(config, "gpu").and_then(toml::Value::as_bool) == Some(false) {
        return findings.ok("gpu", "turned off in the settings");
    }
    let devices = match node {
        Some(node) => node.devices().await.unwrap_or_default(),
        None => GpuEvaluator::new(GpuConfig { spare: false, ..GpuConfig::default() }).devices(),
    };
    findings.ok("gpu", devices.summary());
    for device in devices.devices {
        if let Verdict::Refused { test, why, advice } = device.verdict {
            findings.warn("gpu", format!("{} fails `{test}`: {why}", device.adapter.name), advice);
        }
    }
}
