//! `evalmesh agent-hook`: at the end of an agent's turn, names the required checks that have not
//! passed on the files as they are. It speaks the `Stop` hook of Claude Code, which Codex shares.
//!
//! Invariant: it runs and restores nothing, objects once a turn at most, and repeats no text from a
//! sandbox's cache.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::json;

use super::store::{Store, host_of};
use super::{DEFAULT_MAX_AGE, current_dir, settings_failure};
use crate::cli::node_args::NodeArgs;
use crate::cli::{Failure, exit, print_text, runtime};
use crate::client::directory::{Directory, Files};
use crate::commands::agents::Context;
use crate::commands::view::View;
use crate::commands::{Project, Question, explain, tight_limit};

/// An event includes the agent's last message.
const MAX_EVENT_BYTES: u64 = 16 << 20;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    /// The agent whose turn ends.
    agent: String,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Deserialize)]
struct Event {
    cwd: Option<PathBuf>,
    /// Whether a hook has prolonged this turn already.
    stop_hook_active: bool,
}

pub(in crate::cli) fn run(args: &Args) -> Result<u8, Failure> {
    let mut input = Vec::new();
    let read = io::stdin().take(MAX_EVENT_BYTES).read_to_end(&mut input);
    let event: Event = read
        .and_then(|_| Ok(serde_json::from_slice(&input)?))
        .map_err(|error| Failure::unreadable(Path::new("the event on standard input"), &error))?;
    if event.stop_hook_active {
        return Ok(exit::OK);
    }
    let cwd = event.cwd.and_then(|it| it.canonicalize().ok()).map_or_else(current_dir, Ok)?;
    // Silence would look like a pass.
    let reason = reminder(args, &cwd).unwrap_or_else(|failure| {
        Some(format!("Tell the user that the required checks cannot be judged. {failure}"))
    });
    if let Some(reason) = reason {
        print_text(&format!("{}\n", json!({ "decision": "block", "reason": reason })))?;
    }
    Ok(exit::OK)
}

/// `None` if all required checks have passed.
fn reminder(args: &Args, cwd: &Path) -> Result<Option<String>, Failure> {
    // Claude Code reports where its shell is now, which may be in another repository.
    let start = std::env::var_os("CLAUDE_PROJECT_DIR").filter(|_| args.agent == "claude");
    let start =
        start.and_then(|it| std::fs::canonicalize(it).ok()).unwrap_or_else(|| cwd.to_owned());
    let (workspace, _) = Project::find(&start).map_err(settings_failure)?;
    let store = Store::find(&args.node, workspace)?;
    let Some(context) = &store.agents else { return Ok(None) };
    let Some(required) = context.required() else {
        let hint = "after moving it, run `evalmesh init --agents --require` again";
        return Err(Failure::new(exit::FAILED, "none is known for this repository", hint));
    };
    // As for `ran`: a failure under such a limit is not recorded.
    if let Some(limit) = tight_limit() {
        let message = format!("`{limit}` hides later failures");
        return Err(Failure::new(exit::FAILED, message, "set the limit within the checks"));
    }
    let worktree = [cwd, &start].into_iter().find_map(|dir| context.repository.worktree(dir));
    let root: &PathBuf = &worktree.unwrap_or(workspace).iter().chain(&required.dir).collect();

    let runtime = runtime()?;
    let mut open = Vec::new();
    for argv in &required.lines {
        let question = Question::without_program(argv, root).map_err(settings_failure)?;
        let Some(question) = question else { continue };
        let is_check = question.is_check;
        if !runtime.block_on(is_green(&store, context, &args.agent, question))? {
            let shims = [context.dir.shims().join(&argv[0]), context.dir.shim_of(&argv[0])];
            let has_shim = !argv[0].contains('/') && shims.iter().any(|shim| shim.exists());
            let start = if has_shim && is_check { "" } else { "evalmesh run " };
            let line = shlex::try_join(argv.iter().map(String::as_str)).unwrap_or_default();
            open.push(format!("    {start}{line}"));
        }
    }
    Ok((!open.is_empty()).then(|| {
        format!(
            "evalmesh knows of no pass of these checks on the files as they are now. Run them in \
             {}, exactly as written, and fix or report what fails:\n{}\n\
             If one has just passed, put `evalmesh run -v` before it: it has missed the cache.",
            root.display(),
            open.join("\n")
        )
    }))
}

/// Asks where the agent has run the check last: in its sandbox, or with the node.
async fn is_green(
    store: &Store<'_>,
    context: &Context,
    agent: &str,
    mut question: Question,
) -> Result<bool, Failure> {
    let cache = || context.dir.cache(&context.repository.name);
    let load = |files: io::Result<Files>| View::load(&files.ok()?, agent, &question).ok();
    let outside = load(Files::open(&context.dir.0));
    let is_later = |view: &View| outside.as_ref().is_none_or(|it| it.taken_at < view.taken_at);
    let (mut view, host) = match (load(cache()).filter(is_later), outside) {
        (Some(view), _) => match cache().and_then(|files| Directory::inspect(&files)) {
            Ok(directory) => (view, host_of(directory)),
            Err(_) => return Ok(false),
        },
        (None, Some(view)) => (view, store.narrow(store.connect().await?, None, false).await?),
        (None, None) => return Ok(false),
    };
    view.apply_to(&mut question);
    let host = host.max_age(DEFAULT_MAX_AGE);
    // A damaged cache proves nothing.
    Ok(explain::is_green(&host, &store.dir, &question, &view).await.unwrap_or(false))
}
