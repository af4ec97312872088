//! `evalmesh ledger repair`: drops what is damaged from the ledger, fetches the answers among it
//! from peers again, and says what is lost.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::{LedgerDir, byte_progress, is_damage, no_ledger, open_failure};
use crate::cassette::{CassetteOptions, CassetteWriter, Dropped};
use crate::cli::answers::hold::hold;
use crate::cli::node_args::NodeArgs;
use crate::cli::{Failure, background, exit, note, print_text, runtime};
use crate::id::{ContentId, EpochId};
use crate::identity::{Ed25519, MemoVerifier, Signer};
use crate::ledger::{FileStorage, Finding, Inspector, LedgerError, OpenError, OpenParams, Visit};
use crate::node::control::ClientError;
use crate::node::{random, unix_micros};

/// For how many rounds a node that has just started looks for its peers and their answers.
const FETCH_ROUNDS: u32 = 20;
const ROUND: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    node: NodeArgs,
}

pub(super) fn run(args: &Args) -> Result<u8, Failure> {
    let ledger = LedgerDir::open(&args.node.data)?;
    let (findings, has_other_damage) = match Inspector::open(&ledger.storage) {
        Ok(Some(inspector)) => (damage(&inspector)?, false),
        Ok(None) => return Err(no_ledger(&ledger.directory)),
        // Opening the ledger with the node's key reads the segments anyway.
        Err(error) if is_damage(&error) => (Vec::new(), true),
        Err(error) => return Err(open_failure(error)),
    };
    if findings.is_empty() && !has_other_damage {
        return print_text("sound: nothing to repair\n").map(|()| exit::OK);
    }
    let runtime = runtime()?;
    let was_running = runtime.block_on(stop(&ledger.directory))?;
    let Dropped { questions, unknown_entries } = drop_damage(&ledger, has_other_damage)?;
    let damaged = questions.len();
    let lost = if was_running || damaged > 0 {
        runtime.block_on(fetch(&args.node, questions))?
    } else {
        questions
    };
    for id in &lost {
        print_text(&format!("lost: the answer to {id}\n"))?;
    }
    if unknown_entries > 0 {
        print_text(&format!("lost: {unknown_entries} entries whose content is unknown\n"))?;
    }
    let (fetched, lost) = (damaged - lost.len(), lost.len());
    print_text(&format!("repaired: {fetched} answers are here again, {lost} are lost\n"))?;
    Ok(exit::OK)
}

/// Verifies the ledger, and returns the findings that are damage.
fn damage(inspector: &Inspector<'_>) -> Result<Vec<Finding>, Failure> {
    let (bar, mut findings) = (byte_progress(inspector.bytes(0)), Vec::new());
    let verifier: MemoVerifier<Ed25519> = MemoVerifier::default();
    let visit = &mut |visited: Visit<'_>| match visited {
        Visit::Progress(bytes) => bar.inc(bytes),
        Visit::Finding(finding) if finding.is_damage() => findings.push(finding),
        Visit::Entry { .. } | Visit::Finding(_) => {}
    };
    inspector.verify(&verifier, visit).map_err(open_failure)?;
    bar.finish_and_clear();
    Ok(findings)
}

/// Stops the background node. Returns whether there was one.
async fn stop(directory: &Path) -> Result<bool, Failure> {
    match background::stop_node(directory).await {
        Ok(true) => Ok(true),
        Err(ClientError::NotRunning(_)) => Ok(false),
        Ok(false) => Err(Failure::new(
            exit::LOCKED,
            format!("the ledger is damaged, and a node runs on {}", directory.display()),
            "stop the node where it was started, and repair again",
        )),
        Err(error) => Err(error.into()),
    }
}

fn drop_damage(ledger: &LedgerDir, has_other_damage: bool) -> Result<Dropped, Failure> {
    let storage = FileStorage::open(&ledger.directory).map_err(|error| match error {
        OpenError::Locked { .. } => Failure::new(exit::LOCKED, error.to_string(), error.hint()),
        error => open_failure(error),
    })?;
    let node = crate::node::identity(&ledger.directory)?.node();
    let epoch = random()
        .map_err(|error| Failure::new(exit::FAILED, format!("no randomness: {error}"), None))?;
    let opening = OpenParams::new(node, EpochId::from_bytes(epoch), unix_micros());
    let (mut writer, _) =
        CassetteWriter::open(Arc::new(storage), &opening, CassetteOptions::default())
            .map_err(open_failure)?;
    // Only now does nobody else write, and opening may have moved files aside.
    let findings = match Inspector::open(&ledger.storage) {
        Ok(Some(inspector)) => damage(&inspector)?,
        _ => Vec::new(),
    };
    let failure = |error: LedgerError| Failure::new(exit::LEDGER, error.to_string(), error.hint());
    let dropped = writer.repair(&findings, has_other_damage, unix_micros()).map_err(failure)?;
    writer.close().map_err(failure)?;
    Ok(dropped)
}

/// Starts the node, and has it fetch these answers. Returns those that no peer has.
async fn fetch(
    args: &NodeArgs,
    mut missing: BTreeSet<ContentId>,
) -> Result<BTreeSet<ContentId>, Failure> {
    let node = args.open(&BTreeSet::new()).await?;
    for round in 0..FETCH_ROUNDS {
        let status = node.status().await?;
        for id in missing.clone() {
            if hold(&node, id).await? {
                missing.remove(&id);
            }
        }
        let in_step = status.peers.iter().filter(|peer| peer.log_known > 0 && peer.lag == 0);
        let known = in_step.count() as u64 + 1;
        if missing.is_empty() || status.fleet.is_none_or(|fleet| known >= fleet.members) {
            break;
        }
        if round == 2 {
            note!("evalmesh: waiting for peers that may have {} answers", missing.len());
        }
        tokio::time::sleep(ROUND).await;
    }
    node.close().await;
    Ok(missing)
}
