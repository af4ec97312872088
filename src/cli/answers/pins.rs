//! `evalmesh pin`, `unpin` and `pins`. A pinned answer (the cached result of a program) is never
//! evicted.
//!
//! The pins are the file `pins` in the data directory. These commands edit it without taking the
//! directory's lock, so they also work while the node runs.

use std::collections::BTreeSet;

use super::hold::hold;
use crate::cli::node_args::running_node;
use crate::cli::{DataDir, Failure, exit, print_text, runtime};
use crate::id::ContentId;
use crate::ledger::{FileStorage, Inspector, OpenError, Visit, pins};

#[derive(Debug, clap::Args)]
pub(crate) struct ChangeArgs {
    /// Ids, as `run --verbose` prints them: 64 hexadecimal digits.
    #[arg(required = true, value_name = "ID")]
    ids: Vec<ContentId>,
    #[command(flatten)]
    data: DataDir,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    data: DataDir,
}

pub(crate) fn pin(args: &ChangeArgs) -> Result<u8, Failure> {
    if let Some(id) = unknown(args)?.first() {
        let message = format!("there is no answer with the id {id}, so nothing was pinned");
        return Err(Failure::new(exit::NOT_HELD, message, "`run --verbose` prints an answer's id"));
    }
    change(args, &mut |pins, id| {
        pins.insert(id);
    })
}

pub(crate) fn unpin(args: &ChangeArgs) -> Result<u8, Failure> {
    change(args, &mut |pins, id| {
        pins.remove(&id);
    })
}

pub(crate) fn list(args: &ListArgs) -> Result<u8, Failure> {
    let storage = open(&args.data)?;
    let pins = pins::load(&storage).map_err(|error| failed(&error))?;
    let text = pins.iter().fold(String::new(), |text, id| text + &id.to_string() + "\n");
    print_text(&text)?;
    Ok(exit::OK)
}

/// The ids that have no answer. A running node fetches those that only its peers have, since a pin
/// protects only this node's copy.
fn unknown(args: &ChangeArgs) -> Result<BTreeSet<ContentId>, Failure> {
    let (storage, directory) = (open(&args.data)?, args.data.resolve()?);
    let mut unknown: BTreeSet<_> = args.ids.iter().copied().collect();
    let is_running = runtime()?.block_on(async {
        let Ok(node) = running_node(&directory).await else { return Ok(false) };
        for id in &args.ids {
            if hold(&node, *id).await? {
                unknown.remove(id);
            }
        }
        Ok::<_, Failure>(true)
    })?;
    if !is_running && let Some(inspector) = Inspector::open(&storage).map_err(refused)? {
        let visit = &mut |visited: Visit<'_>| {
            if let Visit::Entry { stored, .. } = visited
                && let Some(record) = stored.entry.record()
            {
                unknown.remove(&record.request);
            }
        };
        inspector.walk(0, visit).map_err(refused)?;
    }
    Ok(unknown)
}

fn change(
    args: &ChangeArgs,
    change: &mut dyn FnMut(&mut BTreeSet<ContentId>, ContentId),
) -> Result<u8, Failure> {
    let storage = open(&args.data)?;
    pins::change(&storage, |pins| args.ids.iter().for_each(|id| change(pins, *id)))
        .map_err(|error| failed(&error))?;
    Ok(exit::OK)
}

fn open(data: &DataDir) -> Result<FileStorage, Failure> {
    FileStorage::open_unlocked(data.resolve()?).map_err(refused)
}

#[expect(clippy::needless_pass_by_value, reason = "the shape that map_err wants")]
fn refused(error: OpenError) -> Failure {
    Failure::new(exit::DATA_DIR, error.to_string(), error.hint())
}

fn failed(error: &std::io::Error) -> Failure {
    let hint = "the file `pins` must have one id per line; correct it or remove it";
    Failure::new(exit::DATA_DIR, format!("the pins cannot be read or written: {error}"), hint)
}
