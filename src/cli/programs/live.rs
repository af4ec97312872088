//! Prints the output of a program while it runs: for `evalmesh run` and `evalmesh follow`.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal};
use std::time::Duration;

use futures::{Stream, StreamExt};
use tokio::sync::watch;

use super::answer::{checked, print_outputs, print_summary};
use super::files::read_stdin;
use super::spinner::Spinner;
use crate::cli::names::Whose;
use crate::cli::node_args::NodeArgs;
use crate::cli::output::print_to_stderr;
use crate::cli::stale_node::check_accept;
use crate::cli::{Failure, exit, note, print_bytes, runtime};
use crate::client::Host;
use crate::client::stream_reader::{Reading, Source, TIMELINE_WAIT};
use crate::error::{EvalError, LimitHit};
use crate::eval::{Answer, Eval};
use crate::evaluator::stopwatch::Stopwatch;
use crate::id::ContentId;
use crate::live::OutputSoFar;
use crate::node::control::calls;
use crate::node::streams::random_name;
use crate::placement::Place;
use crate::reply::{Payload, Status, TrapCode};
use crate::request::{Accept, Request, Slot};
use crate::stream::{Channel, Chunk, Diagnostic, Event, Limits, Profile};

/// An answer, and how long it took.
type Timed = Result<(Answer, Duration), Failure>;

#[derive(Debug, clap::Args)]
pub(crate) struct FollowArgs {
    /// The id of a request, as `evalmesh status` lists it on the node that runs it.
    id: ContentId,
    /// Whose output to trust: `own`, `members`, or `label:NAME` and machines' names or ids,
    /// separated by commas [default: as configured].
    #[arg(long, value_name = "WHOSE")]
    accept: Option<Whose>,
    /// Replay a finished run at the pace at which it was written.
    #[arg(long)]
    paced: bool,
    #[command(flatten)]
    node: NodeArgs,
}

/// `evalmesh follow`. Returns the exit status of the program.
pub(crate) fn follow(args: &FollowArgs) -> Result<u8, Failure> {
    let whose = Whose::or_variable(Whose::resolve(args.accept.as_ref(), &args.node.data)?)?;
    let (answer, took) = runtime()?.block_on(async {
        let node = args.node.open(&BTreeSet::new()).await?;
        if whose.is_none() {
            check_accept(&node, &args.node.data.resolve()?).await?;
        }
        let session = random_name()?;
        let started = Stopwatch::start();
        let outcome = async {
            match node.follow_answer(session, args.id, whose.clone()).await {
                Ok(answer) => {
                    let narrow = Whose::narrow(node.clone(), whose.clone());
                    Ok((checked(&narrow, answer).await?, started.elapsed()))
                }
                Err(error @ EvalError::NotHeld { .. }) => {
                    let hint = "nothing with this id is running; see `evalmesh status`";
                    Err(Failure::new(exit::NOT_HELD, error.to_string(), hint))
                }
                Err(error) => Err(error.into()),
            }
        };
        let reading = Reading {
            is_paced: args.paced,
            timeline_wait: TIMELINE_WAIT,
            reply_of: |it: &Timed| it.as_ref().ok().map(|(it, _)| (&it.reply, Some(it.id))),
            ..reading(&node, whose.clone())
        };
        let events = reading.events(watch::channel(Source::Node(session)).1, outcome);
        let printed = print(events, &Spinner::default()).await;
        node.close().await;
        printed
    })?;
    if io::stderr().is_terminal() {
        print_summary(&answer, took, Some(&args.node.data));
    }
    Ok(exit::of_program(answer.reply.status))
}

/// Evaluates a wasm program. If `prints`, its standard output and error are printed as they come;
/// otherwise a failure has them.
///
/// As in `eval_with_lazy_stdin`, the first attempt has no input, and a program that wants one runs
/// again. What it has printed is not printed twice.
pub(crate) async fn run(node: &Host, request: Request, place: Place, prints: bool) -> Timed {
    let ((source, sources), spinner) = (watch::channel(Source::Nowhere), Spinner::default());
    let attempt = async |request: Request| {
        let (started, hashed) = (Stopwatch::start(), request.clone());
        let session = if place == Place::Here { None } else { Some(random_name()?) };
        let (collected, collecting) = watch::channel(Source::Nowhere);
        let watching = async {
            // A hit should not wait for the program to be hashed once more.
            tokio::time::sleep(WATCH_DELAY).await;
            if let Ok(Some(found)) =
                tokio::task::spawn_blocking(move || source_of(&hashed, session)).await
            {
                // What is not printed at once is collected, in case its node is lost.
                match found {
                    Source::Node(name) if !prints => drop(collected.send(Source::Node(name))),
                    Source::Unseeded(name) if !prints || session.is_some() => {
                        drop(collected.send(Source::Node(name)))
                    }
                    _ => {}
                }
                source.send_replace(found);
            }
            std::future::pending().await
        };
        let asking = async {
            match spinner.during(ask(node, request.clone(), place, session)).await {
                Ok(answer) => Ok((answer, started.elapsed())),
                Err(error) => Err(with_output(node, request.clone(), error.into()).await),
            }
        };
        // An answer has its output, so it is not replayed.
        let reading =
            Reading { reply_of: |_| None, ..reading(node, request.options.accept.clone()) };
        tokio::select! {
            outcome = collect(reading.events(collecting, asking)) => outcome,
            never = watching => never,
        }
    };
    let outcome = async {
        let first: (Answer, _) = attempt(request.clone()).await?;
        if first.0.reply.status != Status::Trap(TrapCode::NoInput) {
            return Ok(first);
        }
        attempt(request.clone().stdin(read_stdin()?)).await
    };
    if !prints {
        return outcome.await;
    }
    print(reading(node, request.options.accept.clone()).events(sources, outcome), &spinner).await
}

/// Only a request that is placed has a session.
async fn ask(
    node: &Host,
    request: Request,
    place: Place,
    session: Option<ContentId>,
) -> Result<Answer, EvalError> {
    let Some(session) = session else { return node.eval(request).await };
    Ok(node.call(calls::run(session, place, request, false)).await?.0)
}

/// Adds what the program of a request had written when it failed.
pub(crate) async fn with_output(node: &Host, request: Request, mut failure: Failure) -> Failure {
    if let Some(error) = &failure.evaluation {
        failure.output = Some(Box::new(node.output_so_far(request, error).await));
    }
    failure
}

/// The outcome of a stream. A failure gets the chunks, since a lost node cannot be asked for them.
async fn collect(mut events: impl Stream<Item = Event<Chunk, Timed>> + Unpin) -> Timed {
    let mut seen = OutputSoFar::default();
    loop {
        match events.next().await {
            Some(Event::Chunk(chunk)) => seen.append(chunk.channel, &chunk.data),
            Some(Event::End(Err(mut failure))) => {
                // At a timeout, the node may have found the shorter output of an earlier call.
                let is_timeout = matches!(
                    failure.evaluation.as_deref(),
                    Some(EvalError::Limit(LimitHit::Deadline { .. }))
                );
                let least = if is_timeout { seen.bytes() } else { 1 };
                if failure.output.as_ref().is_none_or(|kept| kept.bytes() < least) {
                    seen.may_be_cut = failure.output.as_ref().is_some_and(|kept| kept.may_be_cut);
                    failure.output = Some(Box::new(seen));
                }
                return Err(failure);
            }
            Some(Event::End(answer)) => return answer,
            Some(Event::Started(_) | Event::Diagnostic(_)) => {}
            None => return Err(EvalError::Closed.into()),
        }
    }
}

/// Where to watch a request. A program's random numbers depend on its input. So one that has drawn
/// some may print something else in a second attempt, which only a person can make sense of.
fn source_of(request: &Request, session: Option<ContentId>) -> Option<Source> {
    let may_read = || {
        let code = request.payloads().next().and_then(Payload::bytes);
        // The imports for that in WASI preview 1 and 2.
        let imports = ["fd_read", "get-stdin"].map(str::as_bytes);
        code.is_none_or(|code| imports.iter().any(|it| memchr::memmem::find(code, it).is_some()))
    };
    let may_run_again = !request.inputs.contains_key(&Slot::Stdin) && may_read();
    let is_exact = !io::stdout().is_terminal();
    let name = session.or_else(|| request.id().ok())?;
    Some(if may_run_again && is_exact { Source::Unseeded } else { Source::Node }(name))
}

fn reading(node: &Host, accept: Option<Accept>) -> Reading<Timed> {
    Reading {
        host: node.clone(),
        accept,
        // A limit would cut the output.
        limits: Limits {
            frame_bytes: u32::MAX,
            bytes: u64::MAX,
            duration: Duration::MAX,
            chunks: u64::MAX,
            rate: u64::MAX,
            ..Limits::default()
        },
        profile: Profile::Preview,
        is_paced: false,
        timeline_wait: Duration::from_millis(50),
        // The timeline matters only for the order between the two.
        reply_of: |outcome| {
            let (Answer { id, reply, .. }, _) = outcome.as_ref().ok()?;
            let has_bytes =
                |output: &Option<Payload>| output.as_ref().is_some_and(|it| !it.is_empty());
            Some((reply, (has_bytes(&reply.stdout) && has_bytes(&reply.stderr)).then_some(*id)))
        },
        failure: |error| Err(error.into()),
    }
}

/// Prints the chunks of a stream, and returns its outcome.
async fn print(
    mut events: impl Stream<Item = Event<Chunk, Timed>> + Unpin,
    spinner: &Spinner,
) -> Timed {
    let mut is_wrong = false;
    let (mut stdout_len, mut stderr_len) = (0, 0);
    loop {
        match events.next().await {
            Some(Event::Chunk(chunk)) => {
                spinner.dismiss();
                print_chunk(chunk.channel, &chunk.data)?;
                match chunk.channel {
                    Channel::Stderr => stderr_len += chunk.data.len(),
                    _ => stdout_len += chunk.data.len(),
                }
            }
            Some(Event::Diagnostic(Diagnostic::Mismatch)) => is_wrong = true,
            Some(Event::End(Ok(_))) if is_wrong && !io::stdout().is_terminal() => {
                let message = "the output so far was not that of the final answer";
                let hint = "discard it and run this again, which prints the cached answer";
                return Err(Failure::new(exit::FAILED, message, hint));
            }
            Some(Event::End(Ok((answer, took)))) if is_wrong => {
                note!("evalmesh: the program ran again and printed something else:");
                print_outputs(&answer.reply)?;
                return Ok((answer, took));
            }
            Some(Event::End(Err(failure))) => {
                if let Some(output) = &failure.output {
                    print_chunk(
                        Channel::Stdout,
                        output.stdout.get(stdout_len..).unwrap_or_default(),
                    )?;
                    print_chunk(
                        Channel::Stderr,
                        output.stderr.get(stderr_len..).unwrap_or_default(),
                    )?;
                }
                return Err(failure);
            }
            Some(Event::End(outcome)) => return outcome,
            // The rest of the output comes from another producer, or with the answer.
            Some(Event::Started(_) | Event::Diagnostic(_)) => {}
            None => return Err(EvalError::Closed.into()),
        }
    }
}

fn print_chunk(channel: Channel, data: &[u8]) -> Result<(), Failure> {
    match channel {
        Channel::Stdout => print_bytes(data),
        Channel::Stderr => {
            print_to_stderr(data);
            Ok(())
        }
        // An item is JSON unless it holds bytes or odd numbers.
        Channel::Item => crate::cli::print_text(&format!("{}\n", String::from_utf8_lossy(data))),
    }
}

/// How long a request may take before its output is watched.
const WATCH_DELAY: Duration = Duration::from_millis(20);
