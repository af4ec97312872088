//! `evalmesh demo`: starts three nodes on this machine, and shows how they share answers. A
//! *question* is a program with its inputs, and its *answer* is the result of running it.
//!
//! The first part caches `cargo test` across clones of a project; see `cargo_test`. The second part
//! runs wasm programs in six rounds:
//!
//! 1. Node A computes the answers.
//! 2. Nodes B and C fetch them.
//! 3. B is killed and restarted, and answers from its ledger, which is its log on disk.
//! 4. All three get a new question at the same moment, and only one computes it.
//! 5. B watches the output of a program while A runs it; see `watch`.
//! 6. A gets a list, and all three compute it; see `map`.
//!
//! Every answer is compared with one that was computed without a node.

mod batch;
#[cfg(unix)]
mod cargo_test;
mod fleet;
mod map;
#[cfg(unix)]
mod project;
mod watch;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use comfy_table::{CellAlignment, LineStyle, Table, presets};

use self::batch::{Question, new_question, questions};
use self::fleet::{NodeProcess, wait_until_stored, wait_until_synced};
use crate::cli::{Failure, exit, note, print_text, runtime};
use crate::client::Host;
use crate::compact::CollectMap;
use crate::eval::{Answer, Origin};
use crate::id::NodeId;
use crate::membership::Role;
use crate::node::control::Client;
use crate::reply::Payload;

#[derive(Debug, clap::Args)]
pub(super) struct Args {}

/// The number of peers that each of the three nodes has.
const PEERS: usize = 2;

/// One request of the second part, as a row of the printed table.
struct Row {
    round: &'static str,
    question: String,
    /// The node that was asked.
    node_name: &'static str,
    /// `origin` as it is printed, for example "peer A".
    source: String,
    origin: Origin,
    took: Duration,
    /// The size of the program's outputs.
    bytes: u64,
    is_correct: bool,
}

/// Runs the demo and returns the exit code.
pub(super) fn run(_: &Args) -> Result<u8, Failure> {
    let dir = tempfile::Builder::new().prefix("evalmesh-demo-").tempdir_in(parent_dir()).map_err(
        |error| {
            Failure::new(exit::FAILED, format!("cannot make a temporary directory: {error}"), None)
        },
    )?;
    let (tests_are_correct, rows) = runtime()?.block_on(run_both_parts(dir.path()))?;
    print_text(&table(&rows))?;
    print_text(&summary(&rows))?;
    let is_correct = tests_are_correct && rows.iter().all(|row| row.is_correct);
    Ok(if is_correct { exit::OK } else { exit::WRONG_ANSWER })
}

/// Where the demo keeps its files. Clones whose paths have a space share no answers.
fn parent_dir() -> std::path::PathBuf {
    let dir = std::env::temp_dir();
    #[cfg(unix)]
    if dir.canonicalize().is_ok_and(|real| !crate::commands::is_plain(&real)) {
        return "/tmp".into();
    }
    dir
}

/// Runs both parts. Returns the rows of the second one, and whether all else went as expected.
async fn run_both_parts(dir: &std::path::Path) -> Result<(bool, Vec<Row>), Failure> {
    let questions = questions();
    let answer_count = questions.len() as u64;
    note!("starting three nodes on this machine ..");
    let mut a = NodeProcess::start("A", dir)?;
    let client_a = a.client().await?;
    let mut b = NodeProcess::start("B", dir)?;
    let client_b = b.client().await?;
    let mut c = NodeProcess::start("C", dir)?;
    let client_c = c.client().await?;
    // B and C join A with the same invitation.
    let uses = 2;
    let invitation = client_a.invite(Role::Member, uses, Duration::from_hours(1)).await?;
    client_b.join(invitation.clone()).await?;
    client_c.join(invitation).await?;
    let mut names = BTreeMap::new();
    for (client, name) in [(&client_a, "A"), (&client_b, "B"), (&client_c, "C")] {
        names.insert(client.status().await?.node, name);
    }
    // Wait only for the connections: there are no answers to know of yet.
    for client in [&client_a, &client_b, &client_c] {
        wait_until_synced(client, PEERS, 0).await?;
    }
    let tests_are_correct = run_cargo_tests(dir, &a, &b)?;
    let mut rows = Vec::new();
    let (before_b, before_c) = (client_b.status().await?, client_c.status().await?);
    note!("round 1: ask A ..");
    ask_all(&mut rows, "1", "A", &client_a, &questions, &names).await?;
    // Wait until B and C know that A has the answers.
    wait_until_synced(&client_b, PEERS, before_b.index_facts + answer_count).await?;
    wait_until_synced(&client_c, PEERS, before_c.index_facts + answer_count).await?;
    note!("round 2: ask B and C the same ..");
    ask_all(&mut rows, "2", "B", &client_b, &questions, &names).await?;
    // C fetches only two, to keep the table short.
    ask_all(&mut rows, "2", "C", &client_c, &questions[..2], &names).await?;
    // Fetched answers are written to the ledger in the background.
    wait_until_stored(&client_b, before_b.ledger.answers + answer_count).await?;
    note!("round 3: kill B, start it again, ask it the same ..");
    b.kill();
    drop(client_b);
    let mut b = NodeProcess::start("B", dir)?;
    let client_b = b.client().await?;
    ask_all(&mut rows, "3", "B", &client_b, &questions, &names).await?;
    for client in [&client_a, &client_b, &client_c] {
        wait_until_synced(client, PEERS, 0).await?;
    }
    note!("round 4: ask all three something new at the same moment ..");
    let new = new_question();
    let ask = |node_name, client| ask("4", node_name, client, &new, &names);
    let (of_a, of_b, of_c) =
        tokio::try_join!(ask("A", &client_a), ask("B", &client_b), ask("C", &client_c))?;
    rows.extend([of_a, of_b, of_c]);
    note!("round 5: ask A something long, and watch it on B ..");
    let [host_a, host_b] = [client_a, client_b].map(|client| Host::from(Arc::new(client)));
    rows.extend(watch::run(&host_a, &host_b, &names).await?);
    note!("round 6: give A a list, which the three nodes share ..");
    let list_is_correct = map::run(&host_a, &names).await?;
    Ok((tests_are_correct && list_is_correct, rows))
}

/// Runs the first part. Returns whether it went as expected.
#[cfg(unix)]
fn run_cargo_tests(
    dir: &std::path::Path,
    a: &NodeProcess,
    b: &NodeProcess,
) -> Result<bool, Failure> {
    if !cargo_test::is_possible() {
        note!("without cargo, the tests of a project are left out");
        return Ok(true);
    }
    note!("running the tests of a small project in three places ..");
    let steps = cargo_test::run_steps(dir, a, b)?;
    print_text(&cargo_test::table(&steps))?;
    Ok(steps.iter().all(|step| step.is_correct))
}

/// Skips the first part: commands are cached only on Unix.
#[cfg(not(unix))]
fn run_cargo_tests(_: &std::path::Path, _: &NodeProcess, _: &NodeProcess) -> Result<bool, Failure> {
    Ok(true)
}

async fn ask_all(
    rows: &mut Vec<Row>,
    round: &'static str,
    node_name: &'static str,
    client: &Client,
    questions: &[Question],
    names: &BTreeMap<NodeId, &'static str>,
) -> Result<(), Failure> {
    for question in questions {
        rows.push(ask(round, node_name, client, question, names).await?);
    }
    Ok(())
}

/// Asks one node one question, and checks the answer. `names` has the letter of each node.
#[expect(clippy::disallowed_methods, reason = "the table shows how long each answer took")]
async fn ask(
    round: &'static str,
    node_name: &'static str,
    client: &Client,
    question: &Question,
    names: &BTreeMap<NodeId, &'static str>,
) -> Result<Row, Failure> {
    let start = Instant::now();
    let answer: Answer = client.ask(question.request.clone()).await?;
    Ok(Row::new(round, node_name, question, &answer, start.elapsed(), names))
}

impl Row {
    fn new(
        round: &'static str,
        node_name: &'static str,
        question: &Question,
        answer: &Answer,
        took: Duration,
        names: &BTreeMap<NodeId, &'static str>,
    ) -> Self {
        let is_correct =
            answer.reply.stdout.as_ref().and_then(Payload::bytes) == Some(&question.expected);
        let source = match answer.origin {
            Origin::Peer(peer) => format!("peer {}", names.get(&peer).copied().unwrap_or("?")),
            other => other.to_string(),
        };
        let (question, bytes) = (question.name.clone(), answer.reply.len());
        Self { round, question, node_name, source, origin: answer.origin, took, bytes, is_correct }
    }
}

fn millis(time: Duration) -> String {
    format!("{:.1} ms", time.as_secs_f64() * 1e3)
}

fn table(rows: &[Row]) -> String {
    render_table(
        ["round", "question", "asked on", "answered by", "time", "answer"],
        rows.iter().map(|row| {
            let verdict = if row.is_correct { "right" } else { "WRONG" };
            [row.round, &row.question, row.node_name, &row.source, &millis(row.took), verdict]
                .map(str::to_owned)
        }),
    )
}

/// Renders a table. The column `time` is right-aligned.
fn render_table(header: [&str; 6], rows: impl IntoIterator<Item = [String; 6]>) -> String {
    let mut table = Table::new();
    let rule = LineStyle::none().fill('─').junction('─');
    table.load_style(presets::NOTHING.header_separator(rule).bottom_border(rule));
    table.set_header(header);
    let time_column = header.iter().position(|name| *name == "time");
    if let Some(column) = time_column.and_then(|index| table.column_mut(index)) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table.add_rows(rows);
    format!("{table}\n")
}

fn summary(rows: &[Row]) -> String {
    let count =
        |matches: fn(&Origin) -> bool| rows.iter().filter(|row| matches(&row.origin)).count();
    let computed = count(|origin| *origin == Origin::Computed);
    let fetched = count(|origin| matches!(origin, Origin::Peer(_)));
    let replayed = count(|origin| matches!(origin, Origin::Disk | Origin::Ram));
    let bytes: u64 =
        rows.iter().filter(|row| matches!(row.origin, Origin::Peer(_))).map(|row| row.bytes).sum();
    // How long each answer took when it was computed.
    let cost: BTreeMap<_, _> = rows
        .iter()
        .filter(|row| row.origin == Origin::Computed)
        .map(|row| (&row.question, row.took))
        .collect_map();
    let hits = rows.iter().filter(|row| row.origin != Origin::Computed);
    let saved: Duration = hits
        .filter_map(|row| cost.get(&row.question).map(|cost| cost.saturating_sub(row.took)))
        .sum();
    let wrong = rows.iter().filter(|row| !row.is_correct).count();
    format!(
        "{} asked: {computed} computed, {fetched} fetched ({bytes} bytes), {replayed} replayed \
         from a ledger; {} saved; {wrong} wrong\n",
        rows.len(),
        millis(saved),
    )
}
