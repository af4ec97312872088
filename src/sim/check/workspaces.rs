//! Checks that no answer to a question about files is stale. When such a question is asked, the
//! simulator derives the `expected` answer from the files that the asked node has at that moment.

use super::{Check, Phase};
use crate::sim::history::Outcome;

pub(super) const CHECK: Check = Check {
    name: "files are as they were asked about",
    phase: Phase::Safety,
    about: "the answer to a question about files matches the files at the time of the question",
    run: |history| {
        let asks = history.asks.iter().filter(|ask| history.is_honest(ask.node));
        let answers = asks.filter_map(|ask| Some((ask, ask.expected?, ask.outcomes.first()?)));
        let violations = answers.filter_map(|(ask, expected, (_, outcome))| match outcome {
            Outcome::Answered { answer, source } if *answer != expected => Some(format!(
                "node {} asked {} about files that give {}, and got {} ({source:?})",
                ask.node,
                ask.id.short(),
                expected.short(),
                answer.short()
            )),
            _ => None,
        });
        violations.collect()
    },
};
