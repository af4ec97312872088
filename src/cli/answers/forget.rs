//! `evalmesh forget`: retracts cached answers (results of programs), so that they are computed
//! again. That holds in the whole fleet if this node produced them or is an administrator.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::hold::hold;
use super::refuted;
use crate::cli::bucket;
use crate::cli::node_args::NodeArgs;
use crate::cli::{Failure, exit, note, print_text, runtime};
use crate::client::Host;
#[cfg(unix)]
use crate::commands::{forget_parts, input_name};
use crate::error::{EvalError, NotHeld};
use crate::id::ContentId;
use crate::membership::Role;
use crate::node::control::calls;
use crate::node::fleet::machines::Standing;
use crate::request::Accept;
use crate::tools::Forget;

/// How many different answers to one question are fetched in order to retract them.
const MAX_ROUNDS: usize = 32;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The id of an answer, as `run --verbose` prints it: 64 hexadecimal digits.
    #[arg(required_unless_present = "path", conflicts_with = "path")]
    id: Option<ContentId>,
    /// Also retract all answers that were derived from it, directly or indirectly.
    #[arg(long, requires = "id")]
    dependants: bool,
    /// Retract only the answers that were derived from it.
    #[arg(long, requires = "id", conflicts_with = "dependants")]
    only_dependants: bool,
    /// Retract all answers of tools and commands that read this file or looked for it. It need not
    /// exist.
    #[arg(long, value_name = "FILE")]
    path: Option<PathBuf>,
    /// The directory in which these tools ran, or the project of these commands.
    #[arg(long, value_name = "DIR", default_value = ".", requires = "path")]
    dir: PathBuf,
    #[command(flatten)]
    node: NodeArgs,
}

pub(crate) fn run(args: &Args) -> Result<u8, Failure> {
    let what = match (&args.path, args.id) {
        (Some(path), _) => {
            Forget::path_in(&args.dir, path).map_err(|error| Failure::unreadable(path, &error))?
        }
        (None, Some(id)) if args.dependants => Forget::AnswerAndDependants(id),
        (None, Some(id)) if args.only_dependants => Forget::Dependants(id),
        (None, Some(id)) => Forget::Answer(id),
        (None, None) => unreachable!("one of them is required"),
    };
    runtime()?.block_on(async {
        let node = args.node.open(&BTreeSet::new()).await?;
        bucket::end_pause(&node).await;
        if let Some(id) = args.id
            && let Some(is_cleared) = refuted::clear(&node, id).await?
        {
            bucket::warn_unless_published(&node).await;
            node.close().await;
            return refuted::report(is_cleared);
        }
        // The answer may be one that this node would not use itself.
        let of_anybody = node.accept(Accept::Members);
        let earlier = retract_for_commands(&of_anybody, args, &what).await?;
        let outcome =
            retract(&of_anybody, what, earlier, args.id.filter(|_| !args.only_dependants)).await;
        drop(of_anybody);
        node.close().await;
        outcome.map(|()| exit::OK)
    })
}

/// Commands have parts, and name a path relative to their project or the home directory.
async fn retract_for_commands(
    node: &Host,
    args: &Args,
    for_tools: &Forget,
) -> Result<Vec<ContentId>, EvalError> {
    #[cfg(unix)]
    if let Some(id) = args.id.filter(|_| !args.only_dependants) {
        return forget_parts(node, id).await;
    }
    #[cfg(not(unix))]
    let input_name = |_, _| None;
    let what = args.path.as_ref().and_then(|path| input_name(&args.dir, path)).map(Forget::Read);
    match what {
        Some(what) if what != *for_tools => node.forget(what).await,
        _ => Ok(Vec::new()),
    }
}

/// Retracts answers and says so. The answers to `question` are fetched if only peers have them.
async fn retract(
    node: &Host,
    what: Forget,
    mut retracted: Vec<ContentId>,
    question: Option<ContentId>,
) -> Result<(), Failure> {
    let mut was_found = false;
    for _ in 0..MAX_ROUNDS {
        let is_held = match question {
            Some(id) => hold(node, id).await?,
            None => false,
        };
        if question.is_some() && !is_held && !retracted.is_empty() {
            break;
        }
        let ids = node.forget(what.clone()).await?;
        // Retracting an observation may uncover an older one on a peer.
        let may_be_more = question.is_some_and(|id| ids.contains(&id));
        was_found |= is_held || may_be_more;
        retracted.extend(ids);
        if !may_be_more {
            break;
        }
    }
    let count = retracted.len();
    print_text(&format!("{count} answer{} retracted\n", if count == 1 { "" } else { "s" }))?;
    note_reach(node, retracted).await;
    if matches!(what, Forget::Dependants(_) | Forget::AnswerAndDependants(_))
        && bucket::is_in_use(node).await
    {
        note!("evalmesh: warning: dependants that only the bucket or its other users have stay");
    }
    if matches!(what, Forget::Read(_)) {
        note_reach_of_path(node).await?;
    }
    let Some(id) = question.filter(|_| !was_found) else { return Ok(()) };
    if let Err(EvalError::NotHeld { why: NotHeld::Retracted, .. }) = node.explain(id).await {
        return check_nobody_is_away(node).await;
    }
    check_nobody_holds(node, id).await?;
    node.call_if_known(calls::withdraw_unheld(id)).await?;
    Ok(())
}

/// For an answer that was retracted before. That of a later run would have the same id.
async fn check_nobody_is_away(node: &Host) -> Result<(), Failure> {
    if !is_member_away(node).await {
        return Ok(());
    }
    let message = "an answer with this id was retracted before, but a member that is away, or a \
                   bucket, may have a later one";
    Err(Failure::new(exit::NOT_HELD, message, "run this on a machine that has it"))
}

/// Fails if an answer that could not be fetched may still come back.
async fn check_nobody_holds(node: &Host, id: ContentId) -> Result<(), Failure> {
    let holders = node.holders(id).await?.nodes;
    let who = if holders.is_empty() {
        if bucket::is_in_use(node).await {
            let message = "the answer is not retracted, because it was not found; a user of the \
                           bucket may still have it";
            return Err(Failure::new(exit::NOT_HELD, message, "run this on a machine that has it"));
        }
        // A node knows only what members have announced since its own start.
        if !is_member_away(node).await {
            return Ok(());
        }
        "a member that is away may have it".to_owned()
    } else {
        let ids: Vec<_> = holders.iter().map(|holder| holder.node.short()).collect();
        format!("it is on {}", ids.join(", "))
    };
    let message = format!("the answer is not retracted, because no holder can be reached: {who}");
    let hint = "run this again when `evalmesh peers` shows that machine as connected";
    Err(Failure::new(exit::NOT_HELD, message, hint))
}

/// Bucket keys always are.
pub(crate) async fn is_member_away(node: &Host) -> bool {
    // Without a fleet, the call fails.
    let absent = node.call(calls::absent()).await.unwrap_or_default();
    absent.iter().any(|it| it.role == Role::Member) || bucket::is_in_use(node).await
}

/// Says what becomes of the answers that only other machines hold, which are not counted.
async fn note_reach_of_path(node: &Host) -> Result<(), Failure> {
    // Without a fleet, the call fails.
    let Ok(Ok(machines)) = node.call(calls::machines()).await else { return Ok(()) };
    let me = node.id().await?;
    if machines.iter().all(|it| it.node == me) {
        return Ok(());
    }
    let standing = machines.iter().find(|it| it.node == me).map(|it| it.standing);
    // That call is as old as cutoffs.
    if node.call_if_known(calls::clients()).await?.is_none() {
        note!("evalmesh: this node is of an earlier release, and retracts only what it holds");
    } else if matches!(standing, Some(Standing::Founder | Standing::Administrator)) {
        note!("evalmesh: that holds in the whole fleet, also for answers that only others hold");
    } else {
        note!("evalmesh: other machines keep the answers that this one has not produced");
        note!("hint: to retract those too, run this on an administrator");
    }
    Ok(())
}

/// Warns of retractions that other nodes do not obey. Older nodes cannot tell.
pub(crate) async fn note_reach(node: &Host, retracted: Vec<ContentId>) {
    bucket::warn_unless_published(node).await;
    let ids = node.call(calls::retracted_here_only(retracted)).await.unwrap_or_default();
    if !ids.is_empty() {
        let which =
            if ids.len() == 1 { "1 answer".to_owned() } else { format!("{} answers", ids.len()) };
        note!("evalmesh: for {which} of another node, that holds on this machine only");
        note!("hint: for the whole fleet, run this on the producer or on an administrator");
    }
}
