//! Runs commands for a program that embeds evalmesh, and says what their results depend on.
//!
//! Such a command is cached like any other. Whoever derives a value from its output gets a
//! [`Basis`], by which the value can be validated later without knowing the command line. Most of
//! it is one dependency: its name leads to the command's list of inputs, and its fingerprint covers
//! these inputs, the variables of this process and the project's settings. It also changes when a
//! failure ends the command's pass.
//!
//! Invariant: while all of a basis holds, the command would be replayed with the same output, and
//! the files that it wrote are in place.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Output};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::config::project::{Project, SettingsError};
use super::key::input;
use super::key::input::{Input, Kind};
use super::key::locations;
use super::key::locations::Location;
use super::key::question;
use super::key::question::{Embedding, MAX_HASHED_BYTES, NESTED_RUN_VAR, Question};
use super::key::search_path;
use super::lookup::cache::{Cache, Scope, Used, folder_key, state_of};
use super::lookup::failures::{Comparison, Environment, Fingerprints};
use super::record::answer::Manifest;
use super::{Outcome, Provenance, RunError, run_with};
use crate::client::{Host, Policy};
use crate::error::EvalError;
use crate::id::{ContentId, Digest};
use crate::memo::dependency::{COMMAND_INPUTS, Dependency};
use crate::memo::entry::Key;
use crate::memo::lists::Lists;
use crate::memo::state::BaseDirs;
use crate::observe;
use crate::record::RootKind;
use crate::request::Terms;

/// Limit on the inputs that a basis names one by one.
const MAX_NAMED_INPUTS: usize = 1000;
/// How often a command that waits for another run of itself looks for a cancellation.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// What to run.
pub(crate) struct Invocation<'a> {
    pub(crate) argv: &'a [OsString],
    /// Variables in addition to those of this process.
    pub(crate) env: &'a [(OsString, OsString)],
    /// The caller's directory, and the name of the command's directory within it.
    pub(crate) root: &'a Path,
    pub(crate) dir: &'a str,
    /// `Normal`, `WriteOnly` or `Replay`.
    pub(crate) policy: Policy,
    /// Commands with different numbers share no answers.
    pub(crate) sample: u32,
    pub(crate) is_cancelled: &'a Arc<AtomicBool>,
}

/// What the result of a command depends on.
pub(crate) struct Basis {
    /// All inputs as one dependency, which [`fingerprint`] evaluates.
    pub(crate) inputs: (Dependency, Digest),
    /// The id and digest of the command's recorded answer.
    pub(crate) answer: (ContentId, Digest),
    /// The states of what it wrote. Also those of the project's files among its inputs, by which
    /// misses are explained.
    pub(crate) files: Vec<(PathBuf, Digest)>,
    /// Whether its arguments or output have the path of the project, or of the home directory.
    pub(crate) names_project: bool,
    pub(crate) names_home: bool,
}

/// The output of a command with its basis, or with the reason why it has none.
pub(crate) type Ran = (Output, Result<Basis, String>);

/// Replays or runs a command, and blocks until it has ended. The inner error says why it has done
/// neither, so that the caller should run it unobserved.
pub(crate) fn run(host: &Host, invocation: &Invocation<'_>) -> io::Result<Result<Ran, String>> {
    let Invocation { argv, env, root, dir, policy, sample, is_cancelled } = *invocation;
    if std::env::var_os(NESTED_RUN_VAR).is_some() || !observe::is_allowed() {
        return Ok(Err("it cannot be observed here".to_owned()));
    }
    // In a key, a NUL would pass for the path of a directory.
    let text = |it: &OsString| it.to_str().filter(|it| !it.contains('\0')).map(str::to_owned);
    let is_env_text = env.iter().all(|(name, value)| text(name).and(text(value)).is_some());
    let Some(argv) = argv.iter().map(text).collect::<Option<_>>().filter(|_| is_env_text) else {
        return Ok(Err("an argument or variable is not text".to_owned()));
    };
    search_path::refresh();
    let cwd = root.join(dir).canonicalize()?;
    let (context, _) = question::context(&cwd)?;
    let (is_cancelled, output) = (Arc::clone(is_cancelled), OnceLock::new());
    let embedding = Embedding { env: env.to_vec(), sample, is_cancelled, output };
    let Some(question) = Question::with_embedding(argv, cwd, Some(embedding))? else {
        return Ok(Err("its program was not found".to_owned()));
    };
    let question = Arc::new(question);
    let mut cache = Cache::new(host, &question);
    let outcome = match replay_or_run(&mut cache, &question, policy) {
        Ok(outcome) => outcome,
        Err(RunError::Start(error)) => return Err(error),
        Err(error @ RunError::Replay(_)) => return Err(io::Error::other(error)),
        Err(error) => return Ok(Err(error.to_string())),
    };
    let basis = match (outcome.provenance, cache.used) {
        (Provenance::Ran(Err(reason)), _) => Err(format!("{reason}{}", reason.hint())),
        (_, used) => used
            .filter(|_| question::context(&question.cwd).is_ok_and(|(now, _)| now == context))
            .and_then(|used| basis(&question, &used, dir, context))
            .ok_or_else(|| "its settings changed while it ran".to_owned()),
    };
    let output = question.embedding.as_ref().and_then(|it| it.output.get());
    let [stdout, stderr] = output.cloned().unwrap_or_default();
    let status = ExitStatus::from_raw(outcome.signal.unwrap_or(i32::from(outcome.status) << 8));
    Ok(Ok((Output { status, stdout, stderr }, basis)))
}

/// Uses a runtime of its own, because a lookup reads files and the caller's may have no timers.
fn replay_or_run(
    cache: &mut Cache<'_>,
    question: &Arc<Question>,
    policy: Policy,
) -> Result<Outcome, RunError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let data_dir = cache.copies.data_dir().map(Path::to_owned);
    let cancelled = async {
        let flag = question.embedding.as_ref().map(|it| &it.is_cancelled);
        while !flag.is_some_and(|it| it.load(Ordering::Relaxed)) {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    };
    runtime.map_err(RunError::Start)?.block_on(async {
        let running =
            Box::pin(run_with(cache, data_dir.as_deref(), question, policy, None, &|_| {}));
        tokio::select! {
            biased;
            () = cancelled => Err(RunError::Start(io::ErrorKind::Interrupted.into())),
            outcome = running => outcome,
        }
    })
}

fn basis(question: &Question, used: &Used, dir: &str, context: Digest) -> Option<Basis> {
    let (dirs, manifest) = (&question.dirs, Manifest::of(&used.reply)?);
    let (key, (scope, list)) = (question.key(), used.list);
    let inputs = used.inputs.iter().map(|(it, sum)| (it, *sum));
    let recorded = combined(context, state_of(scoped_key(key, scope, dirs), inputs));
    let name = Name { key, scope, list, answer: used.id, recorded, dir };
    let dependency = Dependency { kind: RootKind::External, name: name.to_string() };

    let own = used.inputs.iter().filter(|(input, _)| {
        input.kind == Kind::State && !input.is_outside() && !input.name.starts_with(b"../")
    });
    let mut files: Vec<_> = own.map(|(input, state)| (dirs.path(&input.name), *state)).collect();
    // The project's own files are less deep than those of installed packages.
    files.sort_by_cached_key(|(path, _)| path.components().count());
    files.truncate(MAX_NAMED_INPUTS);
    files.retain(|(path, _)| {
        !path.metadata().is_ok_and(|it| it.is_dir() || it.len() > MAX_HASHED_BYTES)
    });
    files.extend(manifest.changed().map(|(name, state)| (dirs.workspace.join(path(name)), state)));

    let given = question.embedding.iter().flat_map(|it| &it.env);
    let texts = given.map(|(_, value)| value.as_encoded_bytes());
    let texts = texts.chain(question.argv.iter().map(String::as_bytes));
    let named = texts.flat_map(|text| locations::split(text, dirs)).filter_map(|(_, it)| it);
    let named: BTreeSet<_> = named.chain(manifest.printed_locations()).collect();
    Some(Basis {
        inputs: (dependency, recorded),
        answer: (used.id, used.reply.answer()),
        files,
        names_project: named.contains(&Location::Workspace),
        names_home: named.contains(&Location::Home),
    })
}

/// The present fingerprint of [`Basis::inputs`], for a caller whose directory is `root`.
pub(crate) async fn fingerprint(host: &Host, root: &Path, name: &str) -> Result<Digest, EvalError> {
    let unknown = Digest::of(b"unknown");
    let Some(Name { key, scope, list, answer, recorded, dir }) = Name::parse(name) else {
        return Ok(unknown);
    };
    let lists = Lists::new(host, key);
    let mut inputs = lists.get::<Input>(list).await?;
    if inputs.is_none() && host.load_bucket_index(key).await? {
        inputs = lists.get(list).await?;
    }
    let Some(inputs) = inputs else { return Ok(unknown) };
    let cwd = root.join(dir);
    let of_inputs = move || {
        search_path::refresh();
        let (context, dirs) = question::context(&cwd.canonicalize().ok()?).ok()?;
        let sums = input::fingerprints(&inputs.iter().collect::<Vec<_>>(), &dirs);
        let state = state_of(scoped_key(key, scope, &dirs), inputs.iter().zip(sums.clone()));
        let read: Fingerprints = inputs.into_iter().zip(sums).collect();
        Some((combined(context, state), dirs, read))
    };
    let Some((present, dirs, read)) = host.blocking(of_inputs).await? else { return Ok(unknown) };
    if present == recorded && Box::pin(is_void(host, answer, &dirs, &read)).await? {
        return Ok(Key::new("void").and(present).finish());
    }
    Ok(present)
}

/// Whether a lookup would decline this answer because of a failure, or of what it was made from.
async fn is_void(
    host: &Host,
    id: ContentId,
    dirs: &BaseDirs,
    read: &Fingerprints,
) -> Result<bool, EvalError> {
    // One that is missing shows in `Basis::answer`.
    let found = host.answer_on_terms(id, host.accepted(), Terms::default()).await?;
    let Some(reply) = found.map(|answer| answer.reply) else { return Ok(false) };
    let (start, parts) = Manifest::start_and_parts_of(&reply);
    let refuted = host.refuted(start.all_topics(host).collect()).await?;
    let mut comparison = Comparison::new(host, dirs, &refuted);
    let inputs: Vec<_> = read.keys().cloned().collect();
    let may_have_passed = || {
        let mut passes = refuted.against_failure(&start, host);
        refuted.is_displaced(&start, host)
            || passes.any(|it| it.subject != start.passes_in_tools(host))
    };
    Ok(refuted.may_have_dropped(&start)
        || !host.accepts_all(&parts).await?
        || (!reply.status.is_ok() && may_have_passed())
        || comparison.objection(&start, &inputs, read, Environment::OfProcess).await?.is_some())
}

/// The variables of this process that `evalmesh.toml` keeps from the commands in a directory.
pub(crate) fn withheld_variables(cwd: &Path) -> io::Result<Vec<OsString>> {
    let (_, project) = Project::find(&cwd.canonicalize()?)?;
    Ok(std::env::vars_os().map(|(name, _)| name).filter(|name| !project.passes(name)).collect())
}

fn scoped_key(shared: Digest, scope: Scope, dirs: &BaseDirs) -> Digest {
    if scope == Scope::Shared { shared } else { folder_key(shared, dirs) }
}

fn combined(context: Digest, state: Digest) -> Digest {
    Key::new("basis").and(context).and(state).finish()
}

fn path(name: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(name))
}

/// The name of [`Basis::inputs`].
struct Name<'a> {
    /// The shared key of the command.
    key: Digest,
    scope: Scope,
    list: Digest,
    /// The id of its answer, and the fingerprint for which that is the answer.
    answer: ContentId,
    recorded: Digest,
    /// The command's directory within that of the caller.
    dir: &'a str,
}

impl<'a> Name<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let mut words = text.strip_prefix(COMMAND_INPUTS)?.splitn(6, ' ');
        let scope = if words.next()? == "shared" { Scope::Shared } else { Scope::Folder };
        let (key, list) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
        let (answer, recorded) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
        Some(Self { key, scope, list, answer, recorded, dir: words.next()? })
    }
}

impl fmt::Display for Name<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scope = if self.scope == Scope::Shared { "shared" } else { "folder" };
        let Self { key, list, answer, recorded, dir, .. } = self;
        write!(f, "{COMMAND_INPUTS}{scope} {key} {list} {answer} {recorded} {dir}")
    }
}

impl From<SettingsError> for io::Error {
    fn from(error: SettingsError) -> Self {
        let (kind, text) = match error {
            SettingsError::Unreadable(path, error) => {
                (error.kind(), format!("{}: {error}", path.display()))
            }
            SettingsError::Invalid { path, line, cause } => {
                (io::ErrorKind::InvalidData, format!("{}, line {line}: {cause}", path.display()))
            }
        };
        Self::new(kind, text)
    }
}
