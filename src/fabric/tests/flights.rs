//! Callers that share a flight: each has its own limits, and gets an answer even if the ledger
//! cannot record it.

use super::*;
use crate::error::LimitHit;
use crate::request::{Class, Options};

/// A caller asks question 1 with these limits.
fn ask_with(script: &mut Script, options: Options) -> CallerId {
    let (id, mut resolved) = request(1);
    Arc::make_mut(&mut resolved).request.options = options;
    ask_resolved(script, id, resolved)
}

fn ask_resolved(script: &mut Script, id: ContentId, resolved: Arc<Resolved>) -> CallerId {
    script.callers += 1;
    let caller = CallerId(script.callers);
    let answer_from = resolved.request.options.answer_from;
    let ask = CallerQuestion {
        caller,
        id,
        request: Some(resolved),
        answer_from,
        accept: Accept::Members,
        timeout: None,
        is_nested: false,
    };
    script.give(Input::Eval(ask));
    caller
}

fn steps(steps: u64) -> Options {
    Options { steps: Some(steps), ..Options::default() }
}

/// The evaluations that were started, and the steps of each.
fn started(script: &mut Script) -> Vec<(FlightId, Option<u64>)> {
    script.take(|output| match output {
        Output::Compute(flight, _, resolved) => Some((*flight, resolved.request.options.steps)),
        _ => None,
    })
}

fn out_of_steps(bound: u64) -> EvalError {
    LimitHit::Steps { bound }.into()
}

#[test]
fn a_limit_ends_the_wait_of_callers_that_allow_no_more() {
    let mut script = Script::new();
    let few = ask_with(&mut script, steps(10));
    let fewer = ask_with(&mut script, steps(5));
    let many = ask_with(&mut script, steps(1000));
    let usual = ask_with(&mut script, Options::default());
    let [(flight, Some(10))] = started(&mut script)[..] else { panic!("one evaluation") };
    script.give(Input::Computed(flight, Err(out_of_steps(10))));
    assert_eq!(
        script.deliveries(),
        [(few, Err(out_of_steps(10))), (fewer, Err(out_of_steps(10)))],
        "the others allow more"
    );
    assert_eq!(started(&mut script), [(flight, Some(1000))], "it runs again with their limits");
    script.give(Input::Computed(flight, Ok(Reply::ok("x").into())));
    script.give(Input::Recorded(flight, true));
    let delivered = script.deliveries();
    assert!(
        matches!(&delivered[..], [(a, Ok(_)), (b, Ok(_))] if (*a, *b) == (many, usual)),
        "{delivered:?}"
    );
}

#[test]
fn a_caller_with_more_time_does_not_fail_at_the_time_limit_of_another() {
    let mut script = Script::new();
    let usual = ask_with(&mut script, Options::default());
    ask_with(&mut script, Options { timeout: Some(ms(9000)), ..steps(1) });
    let [(flight, None)] = started(&mut script)[..] else { panic!("one evaluation") };
    let out_of_time = EvalError::from(LimitHit::Deadline { ms: 5000 });
    script.give(Input::Computed(flight, Err(out_of_time.clone())));
    assert_eq!(script.deliveries(), [(usual, Err(out_of_time))]);
    assert_eq!(started(&mut script), [(flight, Some(1))], "it runs again for the other one");
}

#[test]
fn each_limit_is_tried_once_at_most() {
    let mut script = Script::new();
    let usual = ask_with(&mut script, Options::default());
    let many = ask_with(&mut script, steps(1000));
    let [(flight, None)] = started(&mut script)[..] else { panic!("one evaluation") };
    // The node's own limit.
    script.give(Input::Computed(flight, Err(out_of_steps(100))));
    assert_eq!(script.deliveries(), [(usual, Err(out_of_steps(100)))]);
    assert_eq!(started(&mut script), [(flight, Some(1000))]);
    // An evaluator may allow less than a caller does.
    script.give(Input::Computed(flight, Err(out_of_steps(500))));
    assert_eq!(script.deliveries(), [(many, Err(out_of_steps(500)))]);
    assert_eq!((started(&mut script), script.fabric.in_flight()), (Vec::new(), 0));
}

#[test]
fn an_error_that_is_no_limit_ends_the_wait_of_all_callers() {
    let mut script = Script::new();
    let callers = [ask_with(&mut script, steps(10)), ask_with(&mut script, Options::default())];
    let [(flight, _)] = started(&mut script)[..] else { panic!("one evaluation") };
    let error = EvalError::Failed("the worker died".to_owned());
    script.give(Input::Computed(flight, Err(error.clone())));
    assert_eq!(script.deliveries(), callers.map(|caller| (caller, Err(error.clone()))));
}

#[test]
fn an_answer_that_cannot_be_recorded_is_still_an_answer() {
    for class in [Class::Portable, Class::Observed, Class::Effectful] {
        let mut script = Script::new();
        let (id, mut resolved) = request(1);
        Arc::make_mut(&mut resolved).request.class = class.clone();
        let caller = ask_resolved(&mut script, id, resolved);
        let [(flight, _)] = started(&mut script)[..] else { panic!("one evaluation") };
        script.give(Input::Computed(flight, Ok(Reply::ok("x").into())));
        script.give(Input::Recorded(flight, false));
        let delivered = script.deliveries();
        assert!(
            matches!(&delivered[..], [(to, Ok(delivery))] if *to == caller && !delivery.recorded),
            "{class}: {delivered:?}"
        );
    }
}

#[test]
fn a_reply_that_no_record_can_contain_is_a_limit() {
    let mut script = Script::new();
    let caller = script.ask(1, AnswerFrom::Anywhere);
    let flight = script.computations()[0];
    let file = |n: usize| crate::reply::OutputFile {
        path: format!("{n:0250}").parse().expect("a path"),
        executable: false,
        data: Payload::Inline(Bytes::new()),
    };
    let reply = Reply { files: (0..4_096).map(file).collect(), ..Reply::ok("") };
    script.give(Input::Computed(flight, Ok(reply.into())));
    let delivered = script.deliveries();
    let [(to, Err(EvalError::Limit(LimitHit::Names { .. })))] = &delivered[..] else {
        panic!("{delivered:?}")
    };
    assert_eq!((*to, script.fabric.in_flight()), (caller, 0));
}
