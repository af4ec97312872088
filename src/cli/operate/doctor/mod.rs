//! `evalmesh doctor`: looks for what goes wrong in practice, and says how to mend it.
//!
//! Invariant: it changes nothing, and starts no node.

mod bucket;
mod fleet;
mod machine;
mod trust;

use std::fmt::Write;
use std::path::Path;
use std::time::Duration;

use serde::Serialize;
use serde_json::json;

use crate::cli::background::LOG_FILE;
use crate::cli::names::Names;
use crate::cli::node_args::running_node;
use crate::cli::overview::{self, one_line};
use crate::cli::{DataDir, Failure, Format, exit, print_text, runtime};
use crate::client::Host;
use crate::compact::SortCompact;
use crate::node::activity::{ActivityCall, Machine, Problem};
use crate::node::config::Config;
use crate::node::control::{ClientError, calls};
use crate::node::status::Status;

/// How long the node may take to respond.
pub(crate) const PATIENCE: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
#[command(after_help = "Exit status: 1 if it finds a fault, otherwise 0, even with warnings.")]
pub(crate) struct Args {
    #[command(flatten)]
    data: DataDir,
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
}

#[derive(Serialize)]
struct Finding {
    check: String,
    /// `ok`, `warning` or `fault`.
    level: &'static str,
    message: String,
    remedy: Option<String>,
}

#[derive(Default)]
struct Findings(Vec<Finding>);

/// What the running node says.
struct Running {
    node: Host,
    status: Status,
    /// This node first. Empty if the node is an older version.
    machines: Vec<Machine>,
}

pub(crate) fn run(args: &Args) -> Result<u8, Failure> {
    let directory = args.data.resolve()?;
    let Findings(mut findings) = runtime()?.block_on(examine(&directory));
    // The node's own problems join the other findings of their check.
    let order: Vec<_> = findings.iter().map(|finding| finding.check.clone()).collect();
    findings.sort_compact_by_key(|finding| order.iter().position(|check| *check == finding.check));
    let is_healthy = findings.iter().all(|finding| finding.level != "fault");
    let mut text = String::new();
    // Writing to a string cannot fail.
    if args.format == Format::Json {
        let _ = writeln!(text, "{:#}", json!({ "healthy": is_healthy, "findings": findings }));
    } else {
        for Finding { check, level, message, remedy } in &findings {
            let _ = writeln!(text, "{level:<9}{check:<13}{}", one_line(message));
            if let Some(remedy) = remedy {
                let _ = writeln!(text, "{:22}-> {}", "", one_line(remedy));
            }
        }
    }
    print_text(&text)?;
    Ok(if is_healthy { exit::OK } else { exit::FAILED })
}

async fn examine(directory: &Path) -> Findings {
    let mut findings = Findings::default();
    let config = Config::load(directory);
    machine::check_settings(&mut findings, directory, config.as_ref());
    let running = check_node(&mut findings, directory).await;
    #[cfg(unix)]
    machine::check_commands(&mut findings, directory);
    let summary = running.as_ref().and_then(|it| it.machines.first()?.summary.as_ref());
    machine::check_disk(&mut findings, directory, summary);
    if let Ok(config) = &config {
        fleet::check(&mut findings, directory, config, running.as_ref());
        bucket::check(&mut findings, directory, config.bucket(), running.is_some()).await;
        #[cfg(feature = "gpu")]
        machine::check_gpus(&mut findings, config, running.as_ref().map(|it| &it.node)).await;
    }
    if let Some(running) = &running {
        if let Err(stale) = crate::cli::stale_node::check_accept(&running.node, directory).await {
            findings.warn("accept", stale.to_string(), crate::cli::stale_node::RESTART);
        }
        trust::check(&mut findings, &running.node, &Names::saved(directory)).await;
    }
    let problems = summary.iter().flat_map(|summary| &summary.problems);
    // The bucket has been tried since.
    for problem in problems.filter(|it| it.topic != bucket::CHECK) {
        findings.add(problem.clone());
    }
    findings
}

async fn check_node(findings: &mut Findings, directory: &Path) -> Option<Running> {
    let asking = async {
        let node = running_node(directory).await?;
        let machines = node.call_if_known(calls::activity(&ActivityCall::Machines)).await?;
        let status = node.call(calls::status()).await?;
        Ok::<_, ClientError>(Running { node, status, machines: machines.unwrap_or_default() })
    };
    match tokio::time::timeout(PATIENCE, asking).await {
        Ok(Ok(running)) if running.machines.is_empty() => {
            let remedy = "stop it and start it again with this version";
            findings.warn("node", "the node runs an older evalmesh", remedy);
            return Some(running);
        }
        Ok(Ok(running)) => {
            let Status { pid, uptime, .. } = running.status;
            let uptime = overview::brief(uptime.as_secs_f64() * 1e3);
            findings.ok("node", format!("process {pid} has been running for {uptime}"));
            return Some(running);
        }
        Ok(Err(ClientError::NotRunning(_))) => check_last_run(findings, directory),
        Ok(Err(error)) => findings.fault("node", error.to_string(), error.hint().unwrap_or("")),
        Err(_) => {
            let remedy = "if its process is suspended, resume it (`fg`, `kill -CONT`) or end it";
            findings.fault("node", "the node does not respond", remedy);
        }
    }
    None
}

/// A node that ends in order says so in the last line of its log.
fn check_last_run(findings: &mut Findings, directory: &Path) {
    let path = directory.join(LOG_FILE);
    let log = std::fs::read(&path).unwrap_or_default();
    let has_stopped = |line: &str| line.ends_with(" stopped") || line.contains(":\"stopped\"");
    if String::from_utf8_lossy(&log).lines().last().is_none_or(has_stopped) {
        findings.ok("node", "none is running; the next command starts one");
    } else {
        let what = "none is running, and the last one in the background did not stop in order";
        findings.warn("node", what, format!("see the end of {}", path.display()));
    }
}

impl Findings {
    fn ok(&mut self, check: &str, message: impl Into<String>) {
        let (check, message) = (check.to_owned(), message.into());
        self.0.push(Finding { check, level: "ok", message, remedy: None });
    }

    fn warn(&mut self, check: &str, what: impl Into<String>, remedy: impl Into<String>) {
        self.add(Problem::warning(check, what, remedy));
    }

    fn fault(&mut self, check: &str, what: impl Into<String>, remedy: impl Into<String>) {
        self.add(Problem::fault(check, what, remedy));
    }

    /// Takes the place of the check's `ok`.
    fn add(&mut self, Problem { topic: check, is_fault, what, remedy }: Problem) {
        let level = if is_fault { "fault" } else { "warning" };
        let finding = Finding { check, level, message: what, remedy: Some(remedy) };
        match self.0.iter_mut().find(|it| it.check == finding.check && it.level == "ok") {
            Some(ok) => *ok = finding,
            None => self.0.push(finding),
        }
    }
}
