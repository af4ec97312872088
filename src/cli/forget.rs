//! `evalmesh forget`: retracts cached answers (results of programs), so that they are computed
//! again. Peers that fetched them from this node retract them too.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::command_node::{CommandNode, NodeArgs};
use super::{Failure, exit, print_text, runtime};
use crate::id::ContentId;
use crate::node::control::{Call, Response};
use crate::tools::Forget;

#[derive(Debug, clap::Args)]
pub(super) struct Args {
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

pub(super) fn run(args: &Args) -> Result<u8, Failure> {
    let what = match (&args.path, args.id) {
        (Some(path), _) => {
            Forget::path_in(&args.dir, path).map_err(|error| Failure::unreadable(path, &error))?
        }
        (None, Some(id)) if args.dependants => Forget::AnswerAndDependants(id),
        (None, Some(id)) if args.only_dependants => Forget::Dependants(id),
        (None, Some(id)) => Forget::Answer(id),
        (None, None) => unreachable!("one of them is required"),
    };
    let response = runtime()?.block_on(async {
        let node = CommandNode::find(&args.node, &BTreeSet::new()).await?;
        let response = node.call(Call::Forget(what)).await;
        node.close();
        response
    })?;
    match response {
        Response::Forgotten(ids) if ids.len() == 1 => print_text("1 answer retracted\n")?,
        Response::Forgotten(ids) => print_text(&format!("{} answers retracted\n", ids.len()))?,
        other => return Err(Failure::unexpected(&other)),
    }
    Ok(exit::OK)
}
