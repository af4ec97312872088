//! Stores a reply under its full question, with its provenance.

use crate::client::Host;
use crate::error::EvalError;
use crate::evaluator::Evaluated;
use crate::limits::MAX_RECORD;
use crate::memo::dependency::{Dependency, Fingerprints};
use crate::record::{LOCAL_EVALUATOR, Root, RootKind, RouteStep, Trace, Upstream};
use crate::reply::Reply;
use crate::tools::question::Question;

/// The approximate encoded size of a [`Root`] (a dependency in a record), excluding its name.
const ROOT_OVERHEAD_BYTES: usize = 40;

/// Records a reply under the full question, which is `question` plus `new_deps`. `all_deps` has
/// every dependency that the tool read. A redacted copy of `arguments` stays on this machine.
///
/// Returns the answer that the caller still has to record for `question`, and the full question.
/// That answer is the list of new dependencies. If there are none, it is the reply itself, and
/// nothing is recorded here.
pub(in crate::tools) async fn record(
    host: &Host,
    question: &Question,
    arguments: String,
    mut new_deps: Fingerprints,
    all_deps: Fingerprints,
    mut reply: Reply,
) -> Result<(Evaluated, Question), EvalError> {
    if all_deps.contains_key(&Dependency::machine()) {
        reply.facts.evaluator = LOCAL_EVALUATOR.into();
    }
    let mut steps = Vec::new();
    if new_deps.keys().any(|it| it.tool().is_some()) {
        // It is due to the settings of an inner tool. So it gets a later list, which callers with
        // other settings do not reach.
        let machine = new_deps.remove_entry(&Dependency::machine());
        steps.extend(machine.map(|it| Fingerprints::from([it])));
    }
    if !new_deps.is_empty() {
        steps.insert(0, new_deps);
    }
    // Each list, with the request that it leads to.
    let mut lists = Vec::new();
    let mut full_question = question.clone();
    for step in steps {
        let mut list = Dependency::encode_list(&step.keys().cloned().collect::<Vec<_>>())?;
        if full_question.fingerprints.contains_key(&Dependency::machine()) {
            list.facts.evaluator = LOCAL_EVALUATOR.into();
        }
        full_question = full_question.extended(step)?.after(&full_question, &list);
        lists.push((list, full_question.to_request()));
    }
    let key = full_question.fingerprints.as_ref();
    let has_unread_inputs = key.keys().any(|input| !all_deps.contains_key(input));
    let (mut trace, upstream) = provenance(question, all_deps);
    if has_unread_inputs {
        trace.note_key(&provenance(question, key.clone()).0);
    }
    trace.roots.extend(full_question.route().into_iter().map(RouteStep::to_root));
    let mut evaluated = Evaluated { reply, trace: Some(trace), upstream };
    let (local, kind, id) = (host.clone(), question.request.kind(), full_question.id);
    let keep = move || local.argument_copies().add(&kind, id, &local.redact(&arguments));
    drop(host.blocking(keep).await);
    if !lists.is_empty() && full_question.request.class.is_reproducible() {
        // The lookup has not come this far, and of such answers the first would stay.
        Box::pin(host.retract_if_expired(id)).await?;
    }
    // Backwards, so that no list leads to an answer that is not there yet.
    for (list, request) in lists.into_iter().rev() {
        Box::pin(host.record_evaluated(request, evaluated)).await?;
        evaluated = list.into();
    }
    Ok((evaluated, full_question))
}

/// Converts dependencies to the provenance stored in a record: answers of other tools become
/// [`Upstream`] entries, and the rest form the [`Trace`]. It is not part of the key. It serves, for
/// example, to explain a miss and to find the answers that depend on a file.
pub(in crate::tools) fn provenance(
    question: &Question,
    all_deps: Fingerprints,
) -> (Trace, Vec<Upstream>) {
    // The first root identifies the call itself; the others are its dependencies.
    let (mut roots, mut upstream) = (vec![question.root()], Vec::new());
    // A record has at most `MAX_RECORD` bytes. Leave half for its other fields.
    let mut bytes_left = MAX_RECORD / 2;
    let mut omitted = Vec::new();
    for (Dependency { kind, name }, fingerprint) in all_deps {
        // A dependency on another tool's reply is named by the id of that tool's question.
        if kind == RootKind::Reply
            && let Ok(request) = name.parse()
        {
            upstream.push(Upstream { request, answer: fingerprint });
            continue;
        }
        match bytes_left.checked_sub(name.len() + ROOT_OVERHEAD_BYTES) {
            Some(rest) => {
                bytes_left = rest;
                roots.push(Root { kind, name, fingerprint });
            }
            None => omitted.push(Root { kind, name, fingerprint }),
        }
    }
    if !omitted.is_empty() {
        // A root for the whole workspace stands for the omitted ones.
        let fingerprint = Root::digest_of_inputs(&omitted);
        roots.push(Root { kind: RootKind::Tree, name: String::new(), fingerprint });
    }
    (Trace { roots }, upstream)
}
