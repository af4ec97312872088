//! Every guest of `tests/fixtures/conformance` on two nodes: the same answers, those that are
//! written down, and nothing recorded of what is no answer.

use evalmesh::error::EvalError;
use evalmesh::eval::Eval;
use evalmesh::node::Node;
use evalmesh::request::AnswerFrom;

#[path = "../support/conformance.rs"]
mod bodies;

#[test]
fn every_guest_ends_as_it_must_on_every_node_and_again() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    let mut wrong = Vec::new();
    for round in 0..2 {
        let node = Node::builder()
            .grant("eval".parse().expect("a name"))
            .grant("network".parse().expect("a name"));
        let node = node.start().expect("a node in memory");
        for guest in bodies::guests() {
            let ask = |answer_from| {
                let asked = guest.request.clone().answer_from(answer_from);
                runtime.block_on(node.eval(asked)).map(|answer| answer.reply)
            };
            for answer_from in [AnswerFrom::Anywhere, AnswerFrom::ComputedOnly] {
                let difference = guest.check(&ask(answer_from));
                wrong.extend(difference.map(|it| format!("round {round}, {answer_from:?}: {it}")));
            }

            // Every answer is now held, and no error is.
            let held = ask(AnswerFrom::HeldOnly);
            let difference = match (guest.get("error"), &held) {
                (Some(_), Err(EvalError::NotHeld { .. })) => None,
                // Some requests are refused before they are looked up.
                (None, _) | (Some(_), Err(EvalError::Refused(_))) => guest.check(&held),
                (Some(_), _) => Some(format!("{}: it has no answer, but {held:?}", guest.name)),
            };
            wrong.extend(difference.map(|it| format!("round {round}, HeldOnly: {it}")));
        }
        node.shutdown();
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
