//! Fingerprints the inputs that `evalmesh.toml` declares for a command. This is the fallback where
//! file accesses cannot be observed: outside Linux, and in some sandboxes.
//!
//! Written files go unnoticed too, so [`Question::declared_inputs`] allows the fallback only for
//! tests and linters, which are run just for their output and exit status.

use super::Observed;
use crate::commands::config::patterns::Glob;
use crate::commands::key::input;
use crate::commands::key::input::{Input, Inputs, Kind};
use crate::commands::key::question::Question;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::compact::CollectMap;

/// Fingerprints the declared files and the executable. Fails if a pattern matches no file: it is
/// probably mistyped, and the answer would outlive every edit.
pub(crate) fn inputs(question: &Question, globs: &[Glob]) -> Result<Inputs, Unrecordable> {
    let dirs = &question.dirs;
    let (mut paths, mut inputs) = (vec![question.program.clone()], Vec::new());
    for glob in globs {
        let matched: Vec<_> = input::matching(glob, dirs).iter().map(|it| dirs.path(it)).collect();
        if !matched.iter().any(|path| path.is_file()) {
            return Err(Unrecordable::UnmatchedInput(glob.as_str().to_owned()));
        }
        paths.extend(matched);
        inputs.push(Input::new(Kind::Glob, glob.as_str()));
    }
    for path in paths {
        // The state of a symlink is only its target's name.
        let target = path.canonicalize().ok().filter(|_| path.is_symlink());
        inputs.extend(target.iter().chain([&path]).map(|it| Input::at(Kind::State, it, dirs)));
    }
    Ok(inputs.into_iter().map(|input| input.now(dirs)).collect_large_map())
}

/// Checks after the run that the inputs are still the same, and returns them in place of an
/// observation.
pub(crate) fn verify(question: &Question, inputs: Inputs) -> Result<Observed, Unrecordable> {
    let dirs = &question.dirs;
    if let Some((input, _)) = inputs.iter().find(|(it, before)| it.fingerprint(dirs) != **before) {
        return Err(Unrecordable::ChangedDuringRun(dirs.path(&input.name)));
    }
    let files = inputs.keys().filter(|it| it.kind == Kind::State).map(|it| dirs.path(&it.name));
    let read = files.filter(|path| path.starts_with(&dirs.workspace)).map(|path| (path, false));
    let profiles = question.project.profiles().of_line(&question.argv);
    let variable = |name: &str| question.variable(name);
    let always_runs = profiles.iter().find_map(|(it, args)| it.always_runs_with(args, &variable));
    Ok(Observed { read: read.collect(), inputs, always_runs, ..Observed::default() })
}
