//! Answers questions about a command without running it: how it last ended, and why it would miss.

use std::collections::HashMap;
use std::path::Path;

use serde::Deserialize;

use super::cache::{Cache, Scope};
use super::test_files::Notes;
use super::verdict::{self, Verdict};
use super::view::View;
use crate::client::Host;
use crate::commands::config::patterns::any_matches;
use crate::commands::key::input::{Input, Kind};
use crate::commands::key::question::Question;
use crate::commands::reasons::doubt::Doubt;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::reasons::unreplayable::Unreplayable;
use crate::commands::record::answer::Manifest;
use crate::commands::workspace::clues::Clues;
use crate::commands::workspace::history::History;
use crate::error::EvalError;
use crate::id::{ContentId, Digest};
use crate::memo::entry::decode;
use crate::memo::state::BaseDirs;
use crate::message::Topic;
use crate::node::Selection;
use crate::record::{Record, Root, RootKind};

/// Limit on the differences that a message names.
const MAX_LISTED: usize = 5;
const REFUTED: &str = "its earlier answer was refuted, and it has not been cached since";
const RETRACTED: &str = "its answer was retracted, and it has not been cached since";
const OTHER_FOLDER: &str = "its answer needs what it left in caches, and is for another directory";
const OTHER_STREAMS: &str = "its standard streams differ: which are terminals and how wide, \
                             whether they are merged, or the kind of standard input";

/// How a command last ended on the files as they are.
pub(crate) struct Ran {
    pub(crate) verdict: Verdict,
    /// The id of the verdict's record.
    pub(crate) id: ContentId,
    /// `None` if it ran with the same variables. Otherwise those that are known to differ.
    pub(crate) other_variables: Option<Vec<String>>,
}

/// How the present inputs differ from those of a record.
struct Differences {
    reasons: Vec<String>,
    /// Whether all are files of the project. `ignore` does not take a name out of a listing.
    can_be_ignored: bool,
    /// Whether records depend on the stamps of files, and none was made in this directory.
    is_of_other_folder: bool,
}

/// Finds the verdict for the current files, or else the reasons why there is none.
pub(crate) async fn ran(
    host: &Host,
    data_dir: &Path,
    question: &Question,
) -> Result<Result<Ran, Vec<String>>, EvalError> {
    let history = History::open(data_dir, &question.dirs.workspace);
    let mut cache = Cache::new(host, question);
    let found = match find_verdict(&mut cache, &history).await? {
        Some(ran) => match kept_build(&mut cache, &history, &ran.verdict).await? {
            Some(reason) => Err(vec![reason.to_string()]),
            None => Ok(ran),
        },
        None => Err(match &cache.declined {
            Some(reason) => vec![reason.to_string()],
            None if cache.was_refuted() => vec![REFUTED.to_owned()],
            None if cache.was_withdrawn().await? => vec![RETRACTED.to_owned()],
            None => or_else_unknown(differences(&cache, &history, true).await?),
        }),
    };
    history.save_hashes();
    Ok(found)
}

/// Whether [`ran`] finds a pass with the same variables. This reads no answer, so it cannot tell
/// that a replay would replace the targets of another build.
pub(crate) async fn is_green(
    host: &Host,
    data_dir: &Path,
    question: &Question,
    view: &View,
) -> Result<bool, EvalError> {
    let history = History::open(data_dir, &question.dirs.workspace);
    let mut cache = Cache::new(host, question);
    cache.view = Some(view);
    let found = find_verdict(&mut cache, &history).await?;
    history.save_hashes();
    let Some(Ran { verdict, other_variables: None, .. }) = found else { return Ok(false) };
    // The other doubts only keep a pass from being shared, and a further run would not end them.
    let has_tested_other_files =
        matches!(verdict.doubt, Some(Doubt::Outdated { .. } | Doubt::OtherCheckout(_)));
    Ok(verdict.status == 0
        && !has_tested_other_files
        && verdict.lost_product(question).is_none()
        && verdict.kept_build(question, &history).is_none())
}

/// Whether the hook would find how the command has ended. A verdict can be lost before its answer.
/// If the answer `is_restored` already, the verdict must also be of these files.
pub(in crate::commands) async fn has_verdict(
    cache: &Cache<'_>,
    history: &History,
    is_restored: bool,
) -> Result<bool, EvalError> {
    let found = find_verdict(&mut Cache::new(cache.host, cache.question), history).await?;
    Ok(found.is_some_and(|ran| {
        ran.other_variables.is_none()
            && !(is_restored && ran.verdict.kept_build(cache.question, history).is_some())
    }))
}

/// Says whether `evalmesh run` would replay the command, by the same lookup, and if not, why.
pub(crate) async fn explain(
    host: &Host,
    data_dir: &Path,
    question: &Question,
) -> Result<Vec<String>, EvalError> {
    let history = History::open(data_dir, &question.dirs.workspace);
    let mut cache = Cache::new(host, question);
    cache.begin().await?;
    let mut reasons = Vec::new();
    while let Some((id, reply)) = cache.next_answer().await? {
        match Manifest::of(&reply).map(|it| it.plan(question, &history).map(drop)) {
            Some(Ok(())) => return Ok(vec![format!("its inputs are the same as for {id}")]),
            Some(Err(reason)) => reasons = vec![reason.to_string()],
            None => reasons = vec!["it runs each time; `--verbose` says why".to_owned()],
        }
    }
    reasons.extend(cache.declined.take().map(|reason| reason.to_string()));
    if !reasons.is_empty() {
        return Ok(reasons);
    }
    let verdict = find_verdict(&mut cache, &history).await?;
    let has_verdict = verdict.is_some();
    let was_withdrawn = cache.was_withdrawn().await?;
    let differing = differences(&cache, &history, !has_verdict).await?;
    reasons = match (verdict, differing) {
        (None, _) if was_withdrawn && !cache.was_refuted() => vec![RETRACTED.to_owned()],
        (Some(Ran { other_variables: Some(names), .. }), _) => {
            let hint = hint_for_variables(&names, question).map(str::to_owned);
            [describe_variables(&names)].into_iter().chain(hint).collect()
        }
        (_, Some(Differences { mut reasons, can_be_ignored, .. })) if !reasons.is_empty() => {
            if can_be_ignored {
                let hint = "hint: `ignore` in evalmesh.toml names files that cannot matter";
                reasons.push(hint.to_owned());
            }
            reasons
        }
        (None, _) if cache.was_refuted() => vec![REFUTED.to_owned()],
        (Some(_), Some(it)) if it.is_of_other_folder => vec![OTHER_FOLDER.to_owned()],
        (Some(_), _) => vec![OTHER_STREAMS.to_owned()],
        (None, differing) => or_else_unknown(differing),
    };

    // The last run may have had other files.
    if let Some(why) = history.last_run(question).and_then(|run| run.not_kept)
        && (why != Unrecordable::FirstFailure.to_string() || cache.has_failed_once().await?)
    {
        let place = if has_verdict { reasons.len() } else { 0 };
        reasons.insert(place, format!("its last run was not cached: {why}"));
    }
    Ok(reasons)
}

/// Says which test files of the command would run, and why those of its last run here did.
pub(crate) async fn test_files(
    host: &Host,
    data_dir: &Path,
    question: &Question,
) -> Result<Vec<String>, EvalError> {
    let history = History::open(data_dir, &question.dirs.workspace);
    Notes::read(&history, question).explain(host, question).await
}

/// What would keep these variables out of the key, if anything does.
fn hint_for_variables(names: &[String], question: &Question) -> Option<&'static str> {
    // Such a name is that of a setting of the process.
    if names.iter().any(|name| name.starts_with('(')) {
        return None;
    }
    if question.project.variables.is_some() {
        return Some("hint: if they cannot matter, take them out of `variables` in evalmesh.toml");
    }
    let of_line = question.project.profiles().of_line(&question.argv);
    let mut needed = question.all_tool_variables();
    needed.extend(of_line.iter().flat_map(|(profile, _)| profile.variables.clone()));
    (!names.iter().any(|name| any_matches(&needed, name)))
        .then_some("hint: `evalmesh init` withholds the variables that the project does not need")
}

/// Words for [`Ran::other_variables`].
pub(crate) fn describe_variables(names: &[String]) -> String {
    if names.is_empty() {
        return "it ran with other variables: their names are the same, but not all values"
            .to_owned();
    }
    format!("it ran with other variables: {}", names.join(", "))
}

async fn find_verdict(cache: &mut Cache<'_>, history: &History) -> Result<Option<Ran>, EvalError> {
    cache.begin().await?;
    if cache.is_flaky() {
        return Ok(None);
    }
    let (host, variables, mut nearest) = (cache.host, &cache.question.variables, None);
    while let Some(state) = cache.next_state().await? {
        for (entry, is_exact) in cache.verdicts(state)?.into_iter().zip([true, false]) {
            let reply = entry.get_fresh().await?;
            let Some(verdict) = reply.as_ref().and_then(decode::<Verdict>) else { continue };
            if verdict.is_retracted(host).await?
                || !cache
                    .holds(entry.id, verdict.status == 0, &verdict.start, &verdict.parts)
                    .await?
            {
                continue;
            }
            if is_exact {
                let is_of_other_build =
                    verdict.status == 0 && verdict.kept_build(cache.question, history).is_some();
                let ran = Ran { verdict, id: entry.id, other_variables: None };
                if !is_of_other_build {
                    return Ok(Some(ran));
                }
                // This directory may have a verdict of its own.
                nearest = Some(ran);
                break;
            }
            if nearest.is_none()
                && verdict.variables != variables.digest()
                && host.refuted(vec![Topic::of(verdict.output)]).await?.is_empty()
            {
                // The values are known only for runs on this machine.
                let clues = history.clues();
                let local = clues.variables(verdict.variables);
                let by_name = || &variables.names() ^ &verdict.names;
                let names = local.map_or_else(by_name, |then| variables.differences(then));
                let other_variables = Some(names.into_iter().collect());
                nearest = Some(Ran { verdict, id: entry.id, other_variables });
            }
        }
    }
    Ok(nearest)
}

/// The verdict of a clean build says nothing about a checkout in which the build tool would use
/// the files of another one.
async fn kept_build(
    cache: &mut Cache<'_>,
    history: &History,
    verdict: &Verdict,
) -> Result<Option<Unreplayable>, EvalError> {
    if let Some(reason) = verdict.lost_product(cache.question) {
        return Ok(Some(reason));
    }
    cache.begin().await?;
    // The verdict may be that of another checkout, whose files differ by their paths.
    let mut kept = verdict.kept_build(cache.question, history);
    while let Some((_, reply)) = cache.next_answer().await? {
        match Manifest::of(&reply).map(|it| it.plan(cache.question, history).map(drop)) {
            Some(Ok(())) => return Ok(None),
            Some(Err(reason @ Unreplayable::Kept(_))) => kept = Some(reason),
            Some(Err(_)) | None => {}
        }
    }
    Ok(kept)
}

/// What differs from the most similar run of which this node has a record, or `None` without one.
/// Unless `with_verdicts`, only replayable answers are compared.
async fn differences(
    cache: &Cache<'_>,
    history: &History,
    with_verdicts: bool,
) -> Result<Option<Differences>, EvalError> {
    let key = cache.key(Scope::Shared);
    let (dirs, clues) = (&cache.question.dirs, history.clues());
    let mut records =
        cache.host.select(Selection::Of(ContentId::from_bytes(*key.as_bytes()))).await?;
    records.extend(cache.fetch_newest().await?);
    records.retain(|record| with_verdicts || record.kind.as_str() != verdict::KIND);
    let mut known = HashMap::new();
    let mut differing = |root: &Root| {
        let input = Input::from_root(root)?;
        // A record has no hashes of variables. One of another machine's may or may not differ.
        let is_variable = input.kind == Kind::Variable;
        let then = if is_variable { clues.mentioned(key, &input) } else { Some(root.fingerprint) };
        let now = known.entry(input.clone()).or_insert_with_key(|it| it.fingerprint(dirs));
        (then != Some(*now)).then_some((input, then))
    };
    let roots = records.iter().filter_map(|record| Some(&record.trace.as_ref()?.roots));
    let is_stamp = |root| Input::from_root(root).is_some_and(|it| it.kind == Kind::Stamp);
    let is_of_other_folder = roots.clone().flatten().any(is_stamp)
        && cache.states.iter().all(|state| state.scope == Scope::Shared);
    // Markers of failures have only their title.
    let compared = roots.filter(|roots| roots.len() > 1);
    let compared =
        compared.map(|roots| roots.iter().filter_map(&mut differing).collect::<Vec<_>>());
    // The times of files explain less than their contents.
    let distance = |inputs: &Vec<(Input, Option<Digest>)>| {
        (
            inputs.iter().filter(|(it, then)| it.kind != Kind::Stamp && then.is_some()).count(),
            inputs.len(),
        )
    };
    let Some(mut differing) = compared.min_by_key(distance) else { return Ok(None) };
    if differing.iter().any(|(_, then)| then.is_some()) {
        differing.retain(|(_, then)| then.is_some());
    }
    let more = differing.len().checked_sub(MAX_LISTED).filter(|more| *more > 0);
    let more = more.map(|more| format!("and {more} more"));
    let listed =
        differing.iter().take(MAX_LISTED).map(|(it, then)| describe(it, *then, &clues, dirs));
    let can_be_ignored = differing.iter().all(|(input, _)| {
        matches!(input.kind, Kind::State | Kind::Existence | Kind::Type)
            && !input.is_outside()
            && !input.name.starts_with(b"../")
    });
    let reasons = listed.chain(more).collect();
    Ok(Some(Differences { reasons, can_be_ignored, is_of_other_folder }))
}

/// Says how an input differs from the fingerprint that it had, if that is known.
fn describe(input: &Input, then: Option<Digest>, clues: &Clues, dirs: &BaseDirs) -> String {
    let root = Input::new(input.kind, input.subject()).to_root(Digest::of(b""));
    let name = if root.name.is_empty() { "." } else { &root.name };
    let Some(then) = then else { return format!("{name} may differ") };
    match input.kind {
        Kind::Listing => {
            let names = clues.changed_names(input, then, dirs);
            let names: Vec<_> =
                names.iter().take(MAX_LISTED).map(|it| it.to_string_lossy()).collect();
            let names = if names.is_empty() { "its entries".to_owned() } else { names.join(", ") };
            format!("{name} differs in {names}")
        }
        _ => format!("{name} differs"),
    }
}

/// The reasons for a miss, also if no difference was found.
fn or_else_unknown(differing: Option<Differences>) -> Vec<String> {
    match differing.map(|it| it.reasons) {
        None => vec!["it was never cached with these arguments and settings".to_owned()],
        Some(reasons) if reasons.is_empty() => {
            let reason = "its answer is too old for --max-age, dated in the future, from a node \
                          that is not accepted, or for another directory";
            vec![reason.to_owned()]
        }
        Some(reasons) => reasons,
    }
}

/// Whether a record is that of a command. A tool may have any name, but has no such roots.
pub(crate) fn is_command(record: &Record) -> bool {
    let mut roots = record.trace.iter().flat_map(|trace| &trace.roots);
    record.kind.as_str().starts_with("command") && roots.any(|root| root.kind == RootKind::State)
}

/// For each root of a command's record, whether it is the same in `dir`. `None` where that cannot
/// be known.
pub(crate) fn compare(record: &Record, dir: &Path) -> Vec<Option<bool>> {
    let dirs = BaseDirs::new(dir);
    let is_same = |root: &Root| {
        let input = Input::from_root(root).filter(|input| input.kind != Kind::Variable)?;
        Some(input.fingerprint(&dirs) == root.fingerprint)
    };
    record.trace.iter().flat_map(|trace| &trace.roots).map(is_same).collect()
}

/// The command line in the title of a record. Version c804c23 wrote it as JSON.
pub(crate) fn display_command(title: &str) -> String {
    #[derive(Deserialize)]
    struct Title {
        line: Vec<String>,
    }
    serde_json::from_str::<Title>(title).map_or_else(|_| title.to_owned(), |it| it.line.join(" "))
}
