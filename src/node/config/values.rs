//! The values of the configuration as types, and their written forms.

use std::fmt::Display;
use std::net::SocketAddr;
use std::str::FromStr;
use std::time::Duration;

use super::bucket::{BucketSettings, parse_endpoint, parse_region};
use crate::id::NodeId;
use crate::message::MAX_MACHINE_NAME;
use crate::request::{Accept, Label, Name};
use crate::stream::Profile;

/// `default.toml` explains each field. A build checks all of them, also those it has no use for.
#[derive(Debug, Clone, Default)]
pub(super) struct Values {
    pub(super) name: String,
    pub(super) listen: Vec<SocketAddr>,
    pub(super) mdns: bool,
    #[cfg(feature = "net")]
    pub(super) peers: Vec<crate::net::PeerAddr>,
    pub(super) quic: bool,
    pub(super) accept: Accept,
    pub(super) patience: Option<Duration>,
    pub(super) disk_budget: Option<u64>,
    pub(super) keep: bool,
    pub(super) bucket: BucketSettings,
    pub(super) memory: usize,
    pub(super) gpu: bool,
    pub(super) grants: Vec<Name>,
    pub(super) withhold: Vec<Name>,
    pub(super) jobs: Option<u32>,
    pub(super) shared_jobs: Option<u32>,
    pub(super) home: String,
    pub(super) stream_profiles: Vec<Profile>,
    pub(super) wasm_instances: u32,
    pub(super) compile_time: Duration,
    pub(super) compile_memory: u64,
    pub(super) artifacts: Vec<String>,
    pub(super) artifact_signers: Vec<NodeId>,
    pub(super) artifact_source: Option<String>,
}

/// Each wasm instance reserves more than 4 GiB of address space.
const MAX_WASM_INSTANCES: u32 = 4096;

impl Values {
    /// Parses the words of a known key.
    pub(super) fn set(&mut self, key: &str, words: &[String]) -> Result<(), String> {
        let one = || match words {
            [word] => Ok(word.trim()),
            _ => Err("expected one value, not a list".to_owned()),
        };
        let unless_auto = || one().map(|word| (word != "auto").then_some(word));
        let unless_empty = || one().map(|word| (!word.is_empty()).then_some(word));
        match key {
            "name" => self.name = parse_name(one()?)?,
            "listen" => self.listen = each(words, "IP:PORT")?,
            "mdns" => self.mdns = parse_switch(one()?)?,
            #[cfg(feature = "net")]
            "peers" => self.peers = each(words, "HOST:PORT or NODE@HOST:PORT")?,
            #[cfg(not(feature = "net"))]
            "peers" => {}
            "quic" => self.quic = parse_switch(one()?)?,
            "accept" => {
                self.accept = parse(one()?, "`own`, `members`, `label:NAME` or ids of nodes")?
            }
            "patience" => self.patience = unless_auto()?.map(parse_time).transpose()?,
            "disk_budget" => self.disk_budget = unless_auto()?.map(parse_budget).transpose()?,
            "keep" => self.keep = parse_switch(one()?)?,
            "bucket" => self.bucket.address = unless_empty()?.map(str::parse).transpose()?,
            "bucket_endpoint" => {
                self.bucket.endpoint = unless_empty()?.map(parse_endpoint).transpose()?;
            }
            "bucket_region" => {
                self.bucket.region = unless_empty()?.map(parse_region).transpose()?
            }
            "founder" => {
                let founder = unless_empty()?.map(str::parse).transpose();
                self.bucket.founder = founder.map_err(|_| "expected 64 hexadecimal digits")?;
            }
            "memory" => self.memory = usize::try_from(parse_budget(one()?)?).unwrap_or(usize::MAX),
            "gpu" => self.gpu = parse_switch(one()?)?,
            "grants" => self.grants = each(words, "the name of a capability")?,
            "withhold" => self.withhold = each(words, "the name of a capability")?,
            "jobs" => {
                let jobs = unless_auto()?.map(|it| parse(it, "\"auto\" or a number above 0"));
                self.jobs = jobs.transpose()?.map(std::num::NonZero::<u32>::get);
            }
            "shared_jobs" => {
                self.shared_jobs =
                    unless_auto()?.map(|it| parse(it, "\"auto\" or a number")).transpose()?;
            }
            "home" => one()?.clone_into(&mut self.home),
            "stream_profiles" => self.stream_profiles = each(words, "realtime, preview or render")?,
            "wasm_instances" => {
                let count = one()?.parse().ok().filter(|it| (1..=MAX_WASM_INSTANCES).contains(it));
                self.wasm_instances =
                    count.ok_or_else(|| format!("expected 1 to {MAX_WASM_INSTANCES}"))?;
            }
            // The compiler's deadline is a multiple of this, which must not overflow.
            "compile_time" => self.compile_time = parse_time(one()?)?.min(Duration::from_hours(24)),
            "compile_memory" => self.compile_memory = parse_budget(one()?)?,
            "artifacts" => self.artifacts = each(words, "a directory or an address")?,
            "artifact_signers" => self.artifact_signers = each(words, "64 hexadecimal digits")?,
            "artifact_source" => {
                self.artifact_source = Some(one()?.to_owned()).filter(|it| !it.is_empty());
            }
            _ => unreachable!("`{key}` is in default.toml only"),
        }
        Ok(())
    }
}

fn parse<T: FromStr>(word: &str, expected: impl Display) -> Result<T, String> {
    word.trim().parse().map_err(|_| format!("expected {expected}, found {word:?}"))
}

fn each<T: FromStr>(words: &[String], expected: &str) -> Result<Vec<T>, String> {
    words.iter().map(|word| parse(word, expected)).collect()
}

fn parse_time(word: &str) -> Result<Duration, String> {
    parse::<humantime::Duration>(word, "a time such as `5s`").map(Into::into)
}

pub(super) fn parse_switch(word: &str) -> Result<bool, String> {
    match word.trim().to_lowercase().as_str() {
        "true" | "1" | "yes" | "on" => Ok(true),
        "false" | "0" | "no" | "off" => Ok(false),
        _ => Err(format!("expected `true` or `false`, found {word:?}")),
    }
}

/// Parses a size, or `unlimited`.
pub(crate) fn parse_budget(word: &str) -> Result<u64, String> {
    if word == "unlimited" {
        return Ok(u64::MAX);
    }
    parse_size(word)
}

/// Parses bytes, or a number with a unit. Any kind of space may stand between the two.
pub(crate) fn parse_size(word: &str) -> Result<u64, String> {
    let word = word.replace(char::is_whitespace, " ");
    parse::<bytesize::ByteSize>(&word, "a size such as `20GiB`").map(|size| size.as_u64())
}

/// The shortest exact form of a size.
pub(crate) fn size_text(bytes: u64) -> String {
    let units = [("GiB", 1 << 30), ("GB", 1_000_000_000), ("MiB", 1 << 20), ("MB", 1_000_000)];
    match units.into_iter().find(|(_, unit)| bytes > 0 && bytes.is_multiple_of(*unit)) {
        Some((name, unit)) => format!("{}{name}", bytes / unit),
        None if bytes == u64::MAX => "unlimited".to_owned(),
        None => bytes.to_string(),
    }
}

/// The form that [`Accept`] is parsed from.
pub(crate) fn accept_text(accept: &Accept) -> String {
    match accept {
        Accept::Members => "members".to_owned(),
        Accept::Only(nodes) if nodes.is_empty() => "own".to_owned(),
        Accept::Only(ids) => {
            let words = ids.iter().map(|id| match Label::of_id(*id) {
                Some(label) => format!("{}{label}", Label::PREFIX),
                None => id.to_string(),
            });
            words.collect::<Vec<_>>().join(",")
        }
    }
}

/// Checks the name of a machine. An empty one stands for [`default_name`].
pub(crate) fn parse_name(name: &str) -> Result<String, String> {
    if name.len() > MAX_MACHINE_NAME || name.contains(char::is_control) {
        return Err(format!("expected one line of at most {MAX_MACHINE_NAME} bytes"));
    }
    Ok(if name.is_empty() { default_name() } else { name.to_owned() })
}

/// The host name, as far as it fits into a name.
pub(in crate::node) fn default_name() -> String {
    let name = host_name().replace(char::is_control, "");
    name[..name.floor_char_boundary(MAX_MACHINE_NAME)].to_owned()
}

#[cfg(unix)]
pub(crate) fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

#[cfg(not(unix))]
pub(crate) fn host_name() -> String {
    std::env::var("COMPUTERNAME").unwrap_or_default()
}
