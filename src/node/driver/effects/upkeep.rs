//! The background work behind signed retractions and keepers. Its results are private inputs of the
//! fabric, which bounds how much of it is in progress.

use std::ops::Range;
use std::sync::Arc;

use tokio::runtime::Handle;
use tracing::warn;

use super::NodeEffects;
use crate::fabric::{ExtendedInput, PeerConnection};
use crate::id::NodeId;
use crate::membership::{LabelGrant, Members};
use crate::message::{AskId, CheckedRetractions, ListedAnswer, Retraction};
use crate::node::driver::Event;
use crate::node::{spawn, spawn_blocking};
use crate::request::Label;

pub(super) fn check_retractions(
    effects: &NodeEffects,
    from: PeerConnection,
    mut page: Vec<Retraction>,
    members: Arc<Members>,
) {
    let (cassette, verifier) = (effects.cassette(), Arc::clone(&effects.verifier));
    let node = effects.node.clone();
    let now = node.unix_micros();
    let check = move || {
        cassette.drop_postdated(&mut page, now);
        let lists = node.lists_to_copy(&page);
        let checked = cassette.accept_retractions(from.0, page, &members, &*verifier);
        if matches!(checked, CheckedRetractions::Stored { .. }) {
            node.copy_lists(lists);
        }
        Some(checked)
    };
    run(effects, check, move |checked| {
        ExtendedInput::RetractionsChecked(from, checked.unwrap_or(CheckedRetractions::Failed))
    });
}

pub(super) fn check_labels(
    effects: &NodeEffects,
    from: NodeId,
    grants: Vec<LabelGrant>,
    members: Arc<Members>,
) {
    let verifier = Arc::clone(&effects.verifier);
    let check = move || Some(members.check_labels(grants, &*verifier));
    run(effects, check, move |checked| {
        ExtendedInput::LabelsChecked(from, checked.unwrap_or(Ok(Vec::new())))
    });
}

pub(super) fn list_answers(effects: &NodeEffects, keeper: NodeId, ask: AskId, range: Range<u64>) {
    let cassette = effects.cassette();
    let list = move || {
        cassette.list_answers(range).inspect_err(|error| warn!(%error, "cannot list answers")).ok()
    };
    run(effects, list, move |listing| ExtendedInput::AnswersListed(keeper, ask, listing));
}

pub(super) fn check_kept(
    effects: &NodeEffects,
    ask: AskId,
    answer: ListedAnswer,
    label: Option<Label>,
) {
    let cassette = effects.cassette();
    let check = move || cassette.kept(&answer, label).ok();
    run(effects, check, move |kept| ExtendedInput::KeptChecked(ask, kept));
}

/// Runs a task on one of the threads for peers. `to_input` gets `None` if it fails or panics.
fn run<T: Send + 'static>(
    effects: &NodeEffects,
    task: impl FnOnce() -> Option<T> + Send + 'static,
    to_input: impl FnOnce(Option<T>) -> ExtendedInput + Send + 'static,
) {
    let (permits, events) =
        (effects.threads.peer_thread_permits(), effects.node.inner.events.clone());
    spawn(&effects.node.inner.runtime, async move {
        let permit = permits.acquire_owned().await;
        let result = spawn_blocking(&Handle::current(), task).await.ok().flatten();
        drop(permit);
        // The loop may have ended.
        drop(events.send(Event::Extended(to_input(result))).await);
    });
}
