//! `evalmesh call NAME --input FILE --as KIND --data DIR`.
//!
//! Today, what follows the name is the program's arguments. That meaning wins for a slot of the
//! kind `command`. The other kinds refuse arguments, so there the old meaning is free.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Instant;

use clap::Parser;

use super::{read, show, with_node};
use crate::cli::operate::up::PeerArgs;
use crate::cli::programs::slots;
use crate::cli::{DataDir, Failure};
use crate::client::Host;
use crate::node::control::calls::{self, Typed};
use crate::request::Name;
use crate::slot::SlotKind;

#[derive(Debug, Parser)]
pub(in crate::cli) struct Args {
    name: Name,
    #[arg(long)]
    input: Option<PathBuf>,
    #[arg(long = "as")]
    kind: Option<SlotKind>,
    #[command(flatten)]
    data: DataDir,
}

impl Args {
    /// The command line of this process, if it is a `call` in the old form. `current` is what
    /// today's parser made of it.
    pub(in crate::cli) fn recognize(current: Option<&slots::CallArgs>) -> Option<Self> {
        let words: Vec<_> = std::env::args_os().skip(1).collect();
        if words.first()? != "call" {
            return None;
        }
        let args = Self::try_parse_from(words).ok()?;
        let is_old = current.is_none_or(|current| {
            current.has_program_args() && !is_command_slot(current.data(), &args.name)
        });
        is_old.then_some(args)
    }
}

#[expect(clippy::disallowed_methods, reason = "prints how long it took")]
pub(in crate::cli) fn run(args: Args) -> Result<u8, Failure> {
    let input = Some(args.input.as_deref().map(read).transpose()?.unwrap_or_default().into());
    let start = Instant::now();
    let answer = call_node(&args.data, calls::call_slot(args.name, args.kind, Vec::new(), input))?;
    show(&answer, start.elapsed())
}

/// Also `true` if the node cannot say, so that today's `call` reports why. Creates no directory.
fn is_command_slot(data: &DataDir, name: &Name) -> bool {
    if !data.resolve().is_ok_and(|directory| directory.exists()) {
        return false;
    }
    let Ok(slots) = call_node(data, calls::slots()) else { return true };
    slots.iter().any(|slot| slot.name == *name && slot.kind == SlotKind::Command)
}

fn call_node<T>(data: &DataDir, call: Typed<T>) -> Result<T, Failure> {
    let alone = PeerArgs { peers: Vec::new(), peers_file: None };
    with_node(data, &alone, &BTreeSet::new(), async |node: &Host| Ok(node.call(call).await?))
}
