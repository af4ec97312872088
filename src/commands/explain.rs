//! Answers questions about a command without running it: how it last ended, and why it would miss.

use std::collections::HashMap;
use std::path::Path;

use serde::Deserialize;

use super::answer::Manifest;
use super::cache::{Cache, Scope};
use super::history::History;
use super::input::{Input, Kind};
use super::question::Question;
use super::verdict::Verdict;
use crate::error::{EvalError, NotHeld};
use crate::id::ContentId;
use crate::memo::Host;
use crate::memo::entry::decode;
use crate::memo::state::BaseDirs;
use crate::node::Selection;
use crate::record::{Record, Root, RootKind};

/// Limit on the differences that a message names.
const MAX_LISTED: usize = 5;

/// How a command last ended on the files as they are.
pub(crate) struct Ran {
    pub(crate) verdict: Verdict,
    /// The id of the verdict's record.
    pub(crate) id: ContentId,
    /// `None` if it ran with the same variables. Otherwise those that are known to differ.
    pub(crate) other_variables: Option<Vec<String>>,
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
        Some(ran) => Ok(ran),
        None => Err(differences(&cache).await?),
    };
    history.save_hashes();
    Ok(found)
}

/// Says whether `evalmesh run` would replay the command, by the same lookup, and if not, why.
pub(crate) async fn explain(
    host: &Host,
    data_dir: &Path,
    question: &Question,
) -> Result<Vec<String>, EvalError> {
    let history = History::open(data_dir, &question.dirs.workspace);
    let mut cache = Cache::new(host, question);
    cache.begin(None).await?;
    let mut reasons = Vec::new();
    while let Some((id, reply)) = cache.next_answer().await? {
        match Manifest::of(&reply).map(|it| it.plan(question, &history).is_some()) {
            Some(true) => return Ok(vec![format!("its inputs are the same as for {id}")]),
            Some(false) => {
                reasons = vec!["a file that it writes was changed or removed".to_owned()]
            }
            None => reasons = vec!["it has an option with which it runs each time".to_owned()],
        }
    }
    if !reasons.is_empty() {
        return Ok(reasons);
    }
    let last = history.last_run(question).and_then(|run| run.not_kept);
    let not_kept = last.map(|why| format!("its last run was not kept: {why}"));
    reasons = match find_verdict(&mut cache, &history).await? {
        Some(Ran { other_variables: Some(names), .. }) => vec![describe_variables(&names)],
        Some(_) => vec![
            "its terminal or standard input, its folder, or what it left in caches differs"
                .to_owned(),
        ],
        None => differences(&cache).await?,
    };
    Ok(not_kept.into_iter().chain(reasons).collect())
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
    cache.begin(None).await?;
    let (host, variables, mut nearest) = (cache.host, &cache.question.variables, None);
    while let Some(state) = cache.next_state().await? {
        for (entry, is_exact) in cache.verdicts(state)?.into_iter().zip([true, false]) {
            let reply = entry.get_fresh().await?;
            let Some(verdict) = reply.as_ref().and_then(decode::<Verdict>) else { continue };
            if host.why_missing(verdict.output).await? == Some(NotHeld::Retracted) {
                continue;
            }
            if is_exact {
                return Ok(Some(Ran { verdict, id: entry.id, other_variables: None }));
            }
            if nearest.is_none() && verdict.variables != variables.digest() {
                // The values are known only for runs on this machine.
                let runs = history.runs();
                let local = runs.iter().find(|run| run.variables.digest() == verdict.variables);
                let by_name = || &variables.names() ^ &verdict.names;
                let names = local.map_or_else(by_name, |run| variables.differences(&run.variables));
                let other_variables = Some(names.into_iter().collect());
                nearest = Some(Ran { verdict, id: entry.id, other_variables });
            }
        }
    }
    Ok(nearest)
}

/// What differs from the most similar run of which this node has a record.
async fn differences(cache: &Cache<'_>) -> Result<Vec<String>, EvalError> {
    let id = ContentId::from_bytes(*cache.key(Scope::Shared).as_bytes());
    let dirs = &cache.question.dirs;
    let records = cache.host.select(Selection::Of(id)).await?;
    let mut known = HashMap::new();
    let roots = records.iter().filter_map(|record| Some(&record.trace.as_ref()?.roots));
    let mut differs = |root: &Root| {
        let input = Input::from_root(root).filter(|input| input.kind != Kind::Variable);
        input.is_some_and(|it| {
            *known.entry(it).or_insert_with_key(|it| it.fingerprint(dirs)) != root.fingerprint
        })
    };
    // Markers of failures have only their title.
    let compared = roots
        .filter(|roots| roots.len() > 1)
        .map(|roots| (roots, roots.iter().filter(|root| differs(root)).collect::<Vec<_>>()));
    let Some((roots, differing)) = compared.min_by_key(|(_, differing)| differing.len()) else {
        return Ok(vec!["it was never kept with these arguments and settings".to_owned()]);
    };
    if differing.is_empty() {
        let is_variable =
            |root: &&Root| Input::from_root(root).is_some_and(|it| it.kind == Kind::Variable);
        let named =
            roots.iter().filter(is_variable).map(|root| format!(", or {} differs", root.name));
        return Ok(vec![format!(
            "its answer is too old or not accepted{}",
            named.collect::<String>()
        )]);
    }
    let name = |root: &&Root| match root.name.split('\0').next() {
        Some("") | None => ". differs".to_owned(),
        Some(name) => format!("{name} differs"),
    };
    let more = differing.len().checked_sub(MAX_LISTED).filter(|more| *more > 0);
    let more = more.map(|more| format!("and {more} more"));
    Ok(differing.iter().take(MAX_LISTED).map(name).chain(more).collect())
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
