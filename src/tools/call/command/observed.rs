//! Runs a tool's command under observation, and makes its inputs dependencies of the tool.

use std::io;
use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::Command;
use crate::client::Policy;
use crate::commands::embedded::{self, Basis, Invocation};
use crate::memo::dependency::Dependency;
use crate::memo::state::BaseDirs;
use crate::record::RootKind;
use crate::tools::Call;
use crate::tools::nested::UsedAnswer;

/// The output, and why the command's inputs are not tracked if they are not.
type Ran = (Output, Result<(), String>);

/// The inner error says why the command has not run.
pub(super) fn run(
    Command { call, argv, env, .. }: &Command,
    dir: &str,
    policy: Policy,
    sample: u32,
    is_cancelled: &Arc<AtomicBool>,
) -> io::Result<Result<Ran, String>> {
    let root = &call.workspace.path("");
    let invocation = Invocation { argv, env, root, dir, policy, sample, is_cancelled };
    let ran = embedded::run(&call.host, &invocation)?;
    Ok(ran.map(|(output, basis)| (output, basis.and_then(|basis| track(call, basis)))))
}

fn track(call: &Call, basis: Basis) -> Result<(), String> {
    let Basis { inputs, answer: (id, answer), files, mut names_project, names_home } = basis;
    let mut dependencies =
        vec![inputs, (Dependency { kind: RootKind::Reply, name: id.to_string() }, answer)];
    let dirs = BaseDirs::new(&call.workspace.path(""));
    for (path, state) in files {
        // The project may be larger than the tool's directory. The name is then absolute.
        names_project |= !path.starts_with(&dirs.workspace);
        let name = String::from_utf8(dirs.portable_name(&path))
            .map_err(|_| format!("{} is not UTF-8", path.display()))?;
        dependencies.push((Dependency { kind: RootKind::State, name }, state));
    }
    dependencies.extend(names_project.then(|| call.workspace.location()));
    if names_home {
        drop(call.env("HOME"));
    }
    let mut tracked = call.tracked();
    for (dependency, fingerprint) in dependencies {
        tracked.insert(dependency, fingerprint);
    }
    // The command may have been replayed, and then expires before the tool's own answer.
    if let Some(max_age) = call.host.age_limit().filter(|_| call.host.tape_path().is_none()) {
        tracked.used.answers.insert(UsedAnswer {
            id,
            answer,
            max_age: Some(max_age),
            accept: None,
            lists: Vec::new(),
            is_list: false,
        });
    }
    Ok(())
}
