//! The checks of ports, multicast and peers.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;

use super::{Findings, Running};
use crate::cli::overview::{brief, name};
use crate::node::activity::Machine;
use crate::node::config::Config;
use crate::node::status::PeerState;

/// Clocks decide how old an answer is, and when an invitation expires.
const MAX_CLOCK_OFFSET_MS: f64 = 30_000.0;

pub(super) fn check(
    findings: &mut Findings,
    directory: &Path,
    config: &Config,
    running: Option<&Running>,
) {
    let status = running.map(|running| &running.status);
    let is_in_fleet = crate::node::check_fleet_file(directory).unwrap_or(false);
    findings.ok("ports", "none is taken by another program");
    if running.is_none() {
        check_cache_port(findings, directory);
    }
    if !is_in_fleet && status.is_some_and(|it| it.fleet.is_some()) {
        return findings.ok("fleet", "this machine knows its fleet only from the bucket");
    }
    if !is_in_fleet {
        return findings.ok("fleet", "this machine is alone; `evalmesh invite` adds another");
    }
    let listen = setting(config, "listen").and_then(toml::Value::as_array).into_iter().flatten();
    let listen: Vec<SocketAddr> = listen.filter_map(|word| word.as_str()?.parse().ok()).collect();
    let own = status.map(|status| &status.addresses[..]);
    for address in listen.iter().filter(|address| address.port() != 0) {
        if !own.unwrap_or_default().iter().any(|own| own.port() == address.port())
            && let Err(error) = TcpListener::bind(address)
        {
            let what = format!("peers cannot reach this node at {address}: {error}");
            let remedy = "end the program that has the port, or change `listen` in config.toml; \
                          then restart the node";
            findings.fault("ports", what, remedy);
        }
    }
    check_multicast(findings, config, own.unwrap_or(&listen));
    if let Some(running) = running {
        check_peers(findings, running);
    } else {
        let what = "no node is running, so this machine serves nothing";
        findings.warn("fleet", what, "run `evalmesh service install`");
    }
}

pub(super) fn setting<'a>(config: &'a Config, key: &str) -> Option<&'a toml::Value> {
    config.settings.iter().find(|setting| setting.key == key).map(|setting| &setting.value)
}

/// A running node reports this itself.
fn check_cache_port(findings: &mut Findings, directory: &Path) {
    let settings = std::fs::read(directory.join("build-cache.json")).unwrap_or_default();
    let settings = serde_json::from_slice::<serde_json::Value>(&settings).unwrap_or_default();
    let port = settings["port"].as_u64().and_then(|port| u16::try_from(port).ok());
    if let Some(port) = port
        && let Err(error) = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
    {
        findings.add(crate::cli::serving::cache::port_problem(port, &error));
    }
}

/// Whether this machine can take part in discovery. A switch may still drop the packets.
fn check_multicast(findings: &mut Findings, config: &Config, addresses: &[SocketAddr]) {
    if setting(config, "mdns").and_then(toml::Value::as_bool) == Some(false) {
        return findings.ok("multicast", "turned off in the settings");
    }
    let interfaces = addresses.iter().filter_map(|address| match address.ip() {
        IpAddr::V4(ip) if !ip.is_loopback() => Some(ip),
        _ => None,
    });
    let tried: Vec<_> = interfaces.map(crate::net::try_multicast).collect();
    if tried.iter().any(io::Result::is_ok) {
        return findings.ok("multicast", "this machine can receive announcements of peers");
    }
    let why = tried.into_iter().find_map(Result::err).map(|error| error.to_string());
    let why = why.unwrap_or_else(|| "it listens on no IPv4 network".to_owned());
    let what = format!("this node cannot discover peers: {why}");
    findings.warn("multicast", what, "list their addresses under `peers` in config.toml");
}

/// A machine's name, and whether it is a keeper.
fn title(machine: &Machine) -> String {
    match &machine.in_fleet {
        Some(role) if role.is_keeper => format!("the keeper {}", name(machine)),
        _ => name(machine),
    }
}

fn check_peers(findings: &mut Findings, Running { status, machines, .. }: &Running) {
    let Some((own, peers)) = machines.split_first() else { return };
    let is_alive = |peer: &&Machine| peer.state == PeerState::Alive;
    let alive = peers.iter().filter(is_alive).count();
    match peers.len() {
        0 => findings.ok("fleet", "no other machine is connected or expected"),
        all => findings.ok("fleet", format!("{alive} of {all} other machines respond")),
    }
    let away: Vec<_> = peers.iter().filter(|peer| !is_alive(peer)).map(title).collect();
    if !away.is_empty() {
        let remedy = "start their nodes, and let their ports through the firewall; \
                      `evalmesh peers expel` removes a machine that is gone";
        findings.warn("fleet", format!("not connected: {}", away.join(", ")), remedy);
        for refused in &status.refused {
            let what = format!("{}: {}", refused.address, refused.reason);
            findings.warn("fleet", what, "check the address, and `peers` in config.toml");
        }
    }
    for peer in peers {
        let problems = peer.summary.iter().flat_map(|summary| &summary.problems);
        // This node still works, so the fault of another is a warning here.
        for fault in problems.filter(|problem| problem.is_fault) {
            let what = format!("{} is failing: {}", title(peer), fault.what);
            findings.warn("fleet", what, format!("run `evalmesh doctor` on {}", name(peer)));
        }
    }
    if alive == 0 {
        return;
    }
    findings.ok("clocks", "those of the peers agree with this one");
    findings.ok("versions", "the peers run this node's version");
    let version = |machine: &Machine| {
        let summary = machine.summary.as_ref()?;
        let commit = summary.commit.as_deref().unwrap_or("unknown");
        Some(format!("{} (commit {commit})", summary.version))
    };
    for peer in peers.iter().filter(is_alive).filter(|peer| !peer.is_reader) {
        if let Some(offset) = peer.clock_offset_ms.filter(|ms| ms.abs() > MAX_CLOCK_OFFSET_MS) {
            let side = if offset > 0.0 { "ahead of" } else { "behind" };
            let (name, offset) = (name(peer), brief(offset.abs()));
            let what = format!("the clock of {name} is {offset} {side} this one");
            findings.fault("clocks", what, "turn NTP on, for example `timedatectl set-ntp true`");
        }
        if version(peer) != version(own) {
            let other = version(peer).unwrap_or_else(|| "an older version, or is slow".to_owned());
            let what = format!("{} runs {other}", name(peer));
            findings.warn("versions", what, "install the same version, and restart the node");
        }
    }
}
