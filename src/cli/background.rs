//! The background node. A node is the process that runs programs and caches their results. The
//! first `evalmesh` command that needs one starts it, and all others with the same data directory
//! (`directory` in this file) use it.
//!
//! This node is the process `evalmesh up --background`, in a session of its own. It has no
//! terminal, and inherits no open files and only a few environment variables. It logs to
//! `background.log` in its data directory.
//!
//! The node exits after [`IDLE_TIMEOUT`] without clients, unless it serves the build cache or is in
//! a fleet (a group of nodes that share results). `evalmesh stop` and a foreground `evalmesh up`
//! also stop it. A command replaces it if the command is less sandboxed or a newer build; see
//! [`should_replace`].

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::{DataDir, Failure, exit, hand_over, logging, note, printable, runtime};
use crate::ledger::{DirLock, OpenError};
use crate::membership::Role;
use crate::node::config::Config;
use crate::node::control::{Client, ClientError, calls};
use crate::node::redaction::Redaction;
use crate::node::status::{PeerState, Status};
use crate::{private_files, sys};

/// Whether commands can start a background node on this system.
pub(super) const IS_SUPPORTED: bool = cfg!(unix);
/// How long the node runs without being used.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_mins(15);
/// The file to which the node logs.
pub(super) const LOG_FILE: &str = "background.log";
/// A lock file. Whoever starts the node holds the lock, so that only one command starts it.
const START_LOCK_FILE: &str = "starting";
/// Each `evalmesh run` that observes a command has a shared lock on this file.
const OBSERVERS_LOCK_FILE: &str = "observers";
/// How long a client within an observed command waits for its observer to start a node.
const OBSERVER_TIMEOUT: Duration = Duration::from_secs(10);
/// The file that contains the [`LaunchInfo`] of the running node.
const LAUNCH_INFO_FILE: &str = "starter.json";
/// The node gets the environment variables whose names begin with one of these texts.
const INHERITED_ENV_PREFIXES: [&str; 13] = [
    "EVALMESH_",
    "HOME",
    "HTTPS_PROXY",
    "LANG",
    "LD_LIBRARY_PATH",
    "NO_PROXY",
    "PATH",
    "SSL_CERT_FILE",
    "TMPDIR",
    "VK_",
    "XDG_",
    "https_proxy",
    "no_proxy",
];
/// The interval at which the state of the node is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The timeout of [`wait_for_peer_log`].
const PEER_LOG_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a command starts a node again that was stopped before the command reached it, or that
/// has ended under a [`tight_limit`].
pub(super) const MAX_RESTARTS: u32 = 3;
/// How much of the command line of a client `evalmesh stop` shows.
const MAX_DESCRIPTION_CHARS: usize = 80;

#[derive(Debug, clap::Args)]
pub(super) struct StopArgs {
    #[command(flatten)]
    data: DataDir,
    /// How long to wait at most until a connected keeper and the bucket have this node's answers,
    /// and a lasting member has its retractions. `0s` stops at once [default: 1m].
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    wait: Option<Duration>,
}

/// `evalmesh stop`.
pub(super) fn stop(args: &StopArgs) -> Result<u8, Failure> {
    let directory = args.data.resolve()?;
    runtime()?.block_on(async {
        let clients = other_clients(&directory).await;
        // Only a background node has launch info. Any other will refuse to stop.
        if LaunchInfo::read(&directory).is_some()
            && let Ok(client) = Client::connect(&directory).await
        {
            let limit = args.wait.unwrap_or(hand_over::LIMIT);
            hand_over::on_stderr(&Arc::new(client).into(), limit).await;
        }
        match stop_node(&directory).await {
            Ok(true) => {
                note!("stopped");
                if !clients.is_empty() {
                    note!("these processes were using the node, and may start it again:");
                }
                for pid in clients {
                    note!("  {}", describe_process(pid));
                }
                Ok(exit::OK)
            }
            Ok(false) => Err(Failure::new(
                exit::LOCKED,
                format!("the node on {} does not run in the background", directory.display()),
                "stop it where it was started",
            )),
            Err(ClientError::NotRunning(_)) => {
                note!("no node is running");
                Ok(exit::OK)
            }
            Err(error) => Err(error.into()),
        }
    })
}

/// The processes other than this one that are connected to the node. Empty if it cannot tell.
async fn other_clients(directory: &Path) -> Vec<Option<u32>> {
    let asking = async { Client::connect(directory).await?.call(calls::clients()).await };
    let mut clients = asking.await.unwrap_or_default();
    // Without a process id, this connection is most likely the newest one.
    let own = clients.iter().position(|pid| *pid == Some(std::process::id()));
    if let Some(index) = own.or(clients.len().checked_sub(1)) {
        clients.remove(index);
    }
    let mut seen = BTreeSet::new();
    clients.retain(|pid| pid.is_none_or(|pid| seen.insert(pid)));
    clients
}

/// The id of a process, and on Linux the start of its redacted command line.
fn describe_process(pid: Option<u32>) -> String {
    let Some(pid) = pid else { return "a process whose id is not known".to_owned() };
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let line = String::from_utf8_lossy(&line);
    let mut words: Vec<_> = line.split_terminator('\0').collect();
    if let Some(program) = words.first_mut() {
        *program = program.rsplit('/').next().unwrap_or(program);
    }
    let line = Redaction::default().redact(&words.join(" "));
    let line: String = line.chars().take(MAX_DESCRIPTION_CHARS).collect();
    printable(&format!("{pid} {line}")).replace('\n', " ").trim_end().to_owned()
}

/// Stops the background node on this data directory, and waits until it has exited. Returns `false`
/// if the node runs in the foreground, where it ignores the request.
pub(super) async fn stop_node(directory: &Path) -> Result<bool, ClientError> {
    let lock_holder = || match DirLock::acquire(directory) {
        Err(OpenError::Locked { pid, .. }) => Some(pid),
        _ => None,
    };
    let Some(node_pid) = lock_holder() else {
        return Err(ClientError::NotRunning(directory.to_owned()));
    };
    let is_stopping = Client::stop(directory).await?;
    // Wait for the lock's owner to change, not for a free lock: a new node may take it at once.
    while is_stopping && lock_holder() == Some(node_pid) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(is_stopping)
}

/// A node process that this command has spawned.
struct Spawned {
    child: Child,
    /// The length of the log before this node wrote to it.
    log_start: u64,
    /// Held until the node accepts connections.
    _start_lock: File,
}

/// Connects to the node on this directory. Starts one in the background if there is none.
pub(super) async fn connect(directory: &Path) -> Result<Client, Failure> {
    let client = connect_or_spawn(directory).await?;
    client.check_bucket(directory).await?;
    Ok(client)
}

async fn connect_or_spawn(directory: &Path) -> Result<Client, Failure> {
    let mut spawned: Option<Spawned> = None;
    // Many commands may come here at the same moment. The one that gets this lock starts the node.
    // It has the lock while it stops an old one too, whose clients would start that again.
    let mut start_lock = None;
    let mut restarts = 0;
    let mut observer_polls = OBSERVER_TIMEOUT.as_millis() / POLL_INTERVAL.as_millis();
    loop {
        let mut outdated = match Client::connect(directory).await {
            Ok(client) if spawned.is_some() => {
                // If the node is being replaced already, the caller's request finds that out.
                drop(wait_for_peer_log(&client).await);
                return Ok(client);
            }
            Ok(client) if !should_replace(LaunchInfo::read(directory), LaunchInfo::current()) => {
                return Ok(client);
            }
            Ok(client) => Some(Ok(client)),
            Err(error @ ClientError::OtherVersion { node_is_older: true, .. }) => Some(Err(error)),
            Err(ClientError::NotRunning(_)) => None,
            Err(error) => return Err(error.into()),
        };
        if let Some(Spawned { child, log_start, .. }) = &mut spawned {
            if let Ok(Some(status)) = child.try_wait() {
                let was_stopped = status.success();
                if !was_stopped || restarts == MAX_RESTARTS {
                    return Err(startup_failure(directory, *log_start, status.code()));
                }
                restarts += 1;
                spawned = None;
            }
        } else if observer_polls > 0 && is_left_to_observer(directory) {
            match outdated {
                Some(client) => return Ok(client?),
                None => observer_polls -= 1,
            }
            start_lock = None;
        } else if let Some(start_lock) = start_lock.take() {
            // A foreground node refuses to stop, and is used as it is.
            // The connection is closed first, since the node may have room for only one.
            if outdated.take().is_some()
                && let Ok(false) = stop_node(directory).await
            {
                return Ok(Client::connect(directory).await?);
            }
            spawned =
                Some(spawn(directory, start_lock).map_err(|it| cannot_start(directory, &it))?);
        } else {
            start_lock = try_start_lock(directory).map_err(|it| cannot_start(directory, &it))?;
            if start_lock.is_some() {
                // Look again, since the previous holder of the lock may have done the work.
                continue;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Tells clients within an observed command that this process starts the next node if one ends,
/// until the result is dropped.
#[cfg(unix)]
pub(super) fn promise_to_restart(directory: &Path) -> Option<File> {
    let path = directory.join(OBSERVERS_LOCK_FILE);
    let lock = private_files::options().read(true).write(true).create(true).open(path).ok()?;
    lock.lock_shared().is_ok().then_some(lock)
}

/// Whether this process is observed, probably by one that has made that promise. A node that it
/// started would be observed too, and would fail with the observer. A test suite with data
/// directories of its own has to start their nodes all the same.
fn is_left_to_observer(directory: &Path) -> bool {
    #[cfg(unix)]
    let is_observed = std::env::var_os(crate::commands::NESTED_RUN_VAR).is_some();
    #[cfg(not(unix))]
    let is_observed = false;
    is_observed
        && File::open(directory.join(OBSERVERS_LOCK_FILE)).is_ok_and(|it| it.try_lock().is_err())
}

/// Called by a starting node to write its [`LaunchInfo`]. A foreground node is never replaced, so
/// it deletes the file instead.
pub(super) fn write_launch_info(directory: &Path, in_background: bool) {
    let path = directory.join(LAUNCH_INFO_FILE);
    let written = match serde_json::to_vec(&LaunchInfo::current()) {
        Ok(info) if in_background => private_files::replace(&path, &info),
        _ => std::fs::remove_file(&path),
    };
    if let Err(error) = written {
        tracing::debug!(%error, "cannot update the launch info");
    }
}

/// The properties of a process that decide whether a command replaces the background node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
struct LaunchInfo {
    /// The modification time of the executable, in microseconds since 1970.
    built: u64,
    /// The number of seccomp filters. A node inherits them from the command that starts it.
    filters: u32,
}

impl LaunchInfo {
    /// This process.
    fn current() -> Self {
        let program = std::env::current_exe().and_then(std::fs::metadata);
        let built = program.and_then(|program| program.modified()).ok();
        let built = built.and_then(|built| built.duration_since(SystemTime::UNIX_EPOCH).ok());
        let built = built.and_then(|built| u64::try_from(built.as_micros()).ok());
        // Only Linux has this file.
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let filters = status.lines().find_map(|line| line.strip_prefix("Seccomp_filters:"));
        let filters = filters.and_then(|filters| filters.trim().parse().ok());
        Self { built: built.unwrap_or_default(), filters: filters.unwrap_or_default() }
    }

    /// What the node on this directory wrote when it started. `None` for a foreground node.
    fn read(directory: &Path) -> Option<Self> {
        let saved = std::fs::read(directory.join(LAUNCH_INFO_FILE)).ok()?;
        serde_json::from_slice(&saved).ok()
    }
}

/// The name of a resource limit of this process under which a node may not survive.
pub(super) fn tight_limit() -> Option<&'static str> {
    #[cfg(unix)]
    return crate::commands::tight_limit();
    #[cfg(not(unix))]
    None
}

/// Whether a command should replace the running node: if it has fewer seccomp filters, or as many
/// and is a newer build. Otherwise one agent's sandbox would restrict all users of the node.
fn should_replace(node: Option<LaunchInfo>, command: LaunchInfo) -> bool {
    // A total order, so that two commands cannot keep replacing each other's node.
    node.is_some_and(|node| {
        (Reverse(node.filters), node.built) < (Reverse(command.filters), command.built)
    })
}

/// Keeps other commands from starting a node on this directory until the result is dropped. `None`
/// if another command is starting one.
pub(super) fn try_start_lock(directory: &Path) -> std::io::Result<Option<File>> {
    private_files::create_dir_all(directory)?;
    let path = directory.join(START_LOCK_FILE);
    let start_lock = private_files::options().write(true).create(true).open(path)?;
    Ok(start_lock.try_lock().is_ok().then_some(start_lock))
}

fn cannot_start(directory: &Path, error: &std::io::Error) -> Failure {
    Failure::new(
        exit::DATA_DIR,
        format!("cannot start a node on {}: {error}", directory.display()),
        "check the directory's owner, or name another one with --data",
    )
}

/// A path by which this executable can be started, or the version that has replaced it.
fn executable() -> std::io::Result<PathBuf> {
    let path = std::env::current_exe()?;
    // Linux marks the path of a file that was replaced or removed; see proc(5).
    match path.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map(Path::new) {
        Some(replaced) if replaced.exists() => Ok(replaced.to_owned()),
        Some(_) => Ok("/proc/self/exe".into()),
        None => Ok(path),
    }
}

/// A command that starts this executable again.
pub(super) fn own_command() -> std::io::Result<Command> {
    #[cfg_attr(not(unix), expect(unused_mut, reason = "the name cannot be set"))]
    let mut command = Command::new(executable()?);
    // Under another name it would take itself for the shim of a tool.
    #[cfg(unix)]
    if command.get_program() == "/proc/self/exe" {
        std::os::unix::process::CommandExt::arg0(&mut command, "evalmesh");
    }
    Ok(command)
}

/// Spawns a background node.
fn spawn(directory: &Path, start_lock: File) -> std::io::Result<Spawned> {
    let log = logging::open(&directory.join(LOG_FILE))?;
    let log_start = log.metadata()?.len();
    let mut command = own_command()?;
    sys::inherit_only(&mut command, &[]);
    command
        .args(["up", "--background", "--data"])
        .arg(std::path::absolute(directory)?)
        .env_clear()
        .envs(inherited_variables(directory))
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log);
    Ok(Spawned { child: command.spawn()?, log_start, _start_lock: start_lock })
}

/// The variables that a process in the background gets.
pub(super) fn inherited_variables(directory: &Path) -> impl Iterator<Item = (OsString, OsString)> {
    let has_bucket = Config::load(directory).is_ok_and(|it| it.bucket().address.is_some());
    // The process runs in another directory.
    let anchored = |(name, value): (OsString, OsString)| {
        let is_file = name.as_encoded_bytes().ends_with(b"_FILE");
        match std::path::absolute(&value) {
            Ok(path) if is_file && path.exists() => (name, path.into()),
            _ => (name, value),
        }
    };
    std::env::vars_os().map(anchored).filter(move |(name, _)| {
        let name = name.to_string_lossy();
        if name.starts_with("AWS_") {
            return has_bucket;
        }
        INHERITED_ENV_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
            // Only `join` and a node in the foreground use an invitation.
            && !name.starts_with("EVALMESH_INVITATION")
    })
}

/// The error for a node that ended while it started. Its log says why. `code` is its exit status,
/// or `None` if a signal killed it.
fn startup_failure(directory: &Path, log_start: u64, code: Option<i32>) -> Failure {
    let path = directory.join(LOG_FILE);
    let log = std::fs::read(&path).unwrap_or_default();
    // A shorter log was rotated.
    let own = usize::try_from(log_start).ok().and_then(|start| log.get(start..));
    let log = String::from_utf8_lossy(own.unwrap_or(&log));
    let logged = log.lines().rev().find_map(|line| line.strip_prefix("evalmesh: "));
    let message = match logged {
        Some(logged) => logged.to_owned(),
        None => format!("the background node ended at once; see {}", path.display()),
    };
    let code = code.and_then(|code| u8::try_from(code).ok());
    // A node that was stopped right after its start exits with 0, but this command has failed.
    let code = code.filter(|code| *code != exit::OK).unwrap_or(exit::FAILED);
    Failure::new(code, message, None)
}

/// Waits until a new node in a fleet has begun to read a peer's log: not a log of diagnostics, but
/// the list of the results that the peer has. Otherwise its first request would recompute what it
/// could fetch.
async fn wait_for_peer_log(client: &Client) -> Result<(), Failure> {
    for _ in 0..PEER_LOG_TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
        let status = client.status().await?;
        let has_read_log = |peer: &crate::node::status::PeerStatus| {
            peer.state == PeerState::Alive && peer.log_known > 0
        };
        if other_members(&status) == 0 || status.peers.iter().any(has_read_log) {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// The number of members of a node's fleet, without the node itself. A reader is no member.
pub(super) fn other_members(status: &Status) -> u64 {
    let Some(fleet) = &status.fleet else { return 0 };
    fleet.members.saturating_sub(u64::from(fleet.role == Some(Role::Member)))
}

/// Leaves the session and the terminal of the command that started this process.
#[cfg(unix)]
pub(super) fn detach() {
    // This fails only for the leader of a process group, which this process is not.
    let _ = rustix::process::setsid();
}

#[cfg(not(unix))]
pub(super) fn detach() {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_exits_cleanly_while_it_starts_is_still_a_failure() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(startup_failure(directory.path(), 0, Some(0)).code, exit::FAILED);
    }

    #[test]
    fn a_node_gives_way_to_a_newer_build_and_to_more_rights() {
        let info = |built, filters| LaunchInfo { built, filters };
        let node = Some(info(5, 1));
        for (command, expected) in [
            (info(5, 1), false),
            (info(4, 1), false),
            (info(6, 1), true),
            (info(5, 0), true),
            (info(5, 2), false),
            (info(6, 2), false),
            (info(4, 0), true),
        ] {
            assert_eq!(should_replace(node, command), expected, "{command:?}");
        }
        assert!(!should_replace(None, info(6, 0)), "somebody started it by hand");
    }
}
