//! Shows machines with their names, and finds them by name or by the start of their id.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use super::{DataDir, Failure, exit, printable};
use crate::client::Host;
use crate::compact::CollectMap;
use crate::id::NodeId;
use crate::node::control::{ClientError, calls};
use crate::node::fleet::machines;
use crate::node::fleet::machines::Machine;
use crate::node::unix_micros;
use crate::request::{Accept, Label};

/// The machines that a node knows.
#[derive(Debug, Default)]
pub(super) struct Names(BTreeMap<NodeId, Machine>);

impl Names {
    /// What the node of a data directory has saved. It need not run.
    pub(super) fn saved(directory: &Path) -> Self {
        machines::load(directory).into()
    }

    /// As [`Self::saved`]. Empty if there is no data directory.
    pub(super) fn of(data: &DataDir) -> Self {
        data.resolve().map_or_default(|directory| Self::saved(&directory))
    }

    /// What a running node knows now. Empty if it is too old to say.
    pub(super) async fn ask(node: &Host) -> Result<Self, ClientError> {
        let machines = node.call_if_known(calls::machines()).await?;
        Ok(machines.and_then(Result::ok).unwrap_or_default().into())
    }

    pub(super) fn machine(&self, node: NodeId) -> Option<&Machine> {
        self.0.get(&node)
    }

    /// The name, fit for a terminal.
    pub(super) fn name(&self, node: NodeId) -> Option<String> {
        self.machine(node)?.name.as_deref().filter(|name| !name.is_empty()).map(printable)
    }

    /// ` (desk)`, to follow an id. Empty if the name is unknown.
    pub(super) fn suffix(&self, node: NodeId) -> String {
        self.name(node).map_or_default(|name| format!(" ({name})"))
    }

    /// `205400b8ae (desk)`.
    pub(super) fn label(&self, node: NodeId) -> String {
        #[cfg(unix)]
        if node == crate::client::directory::PRODUCER {
            return "this machine, in a sandbox".to_owned();
        }
        node.short() + &self.suffix(node)
    }

    /// The label with version, address and when the machine was last seen, as far as known.
    pub(super) fn describe(&self, node: NodeId) -> String {
        let mut parts = vec![self.label(node)];
        if let Some(machine) = self.machine(node) {
            parts.extend(version(machine).map(|version| format!("version {version}")));
            parts.extend(machine.address.map(|address| format!("at {address}")));
            parts.push(format!("last seen {}", last_seen(machine)));
        }
        parts.join(", ")
    }
}

impl From<Vec<Machine>> for Names {
    fn from(machines: Vec<Machine>) -> Self {
        Self(machines.into_iter().map(|machine| (machine.node, machine)).collect_map())
    }
}

/// The version of a machine's program, fit for a terminal.
pub(super) fn version(machine: &Machine) -> Option<String> {
    if machine.is_old {
        Some("c804c23".to_owned())
    } else {
        machine.version.as_deref().map(printable)
    }
}

/// `now`, `5m ago` or `never`.
pub(super) fn last_seen(machine: &Machine) -> String {
    match machine.last_seen.map(|at| unix_micros().saturating_sub(at) / 1_000_000) {
        None => "never".to_owned(),
        Some(..3) => "now".to_owned(),
        Some(seconds) => format!("{} ago", roughly(Duration::from_secs(seconds))),
    }
}

/// A duration in its two largest units.
pub(super) fn roughly(time: Duration) -> String {
    let exact = humantime::format_duration(Duration::from_secs(time.as_secs())).to_string();
    exact.split(' ').take(2).collect::<Vec<_>>().join(" ")
}

/// The node with this name or id, or start of an id, as the node of `data` knows it.
pub(super) fn resolve(text: &str, data: &DataDir) -> Result<NodeId, Failure> {
    let directory = data.resolve()?;
    let mut known = machines::load(&directory);
    if known.is_empty() {
        known.extend(machines::alone(&directory));
    }
    machines::resolve(text, &known)
        .map_err(|error| Failure::new(exit::USAGE, error.to_string(), error.hint()))
}

/// A mistyped label would silently act like `own`.
#[cfg(unix)]
pub(super) async fn warn_of_unknown_labels(host: &Host) {
    // The lookup reports a node that fails or is too old.
    for label in host.call(calls::unknown_labels(host.accepted())).await.unwrap_or_default() {
        super::note!("evalmesh: `accept` names the label {label}, which no member has");
    }
}

/// The value of `--accept`, whose names are not resolved yet.
#[derive(Debug, Clone)]
pub(super) struct Whose(String);

impl FromStr for Whose {
    type Err = std::convert::Infallible;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Display for Whose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.replace(", ", ","))
    }
}

impl Whose {
    /// Without the option, `EVALMESH_ACCEPT` holds. A node that runs already has not read it.
    pub(super) fn or_variable(given: Option<Accept>) -> Result<Option<Accept>, Failure> {
        let text = std::env::var("EVALMESH_ACCEPT").unwrap_or_default();
        if given.is_some() || text.is_empty() {
            return Ok(given);
        }
        let invalid = |why| Failure::new(exit::USAGE, format!("EVALMESH_ACCEPT: {why}"), None);
        text.parse().map(Some).map_err(invalid)
    }

    /// The same node for a caller with this `accept`, if there is one.
    pub(super) fn narrow(node: Host, accept: Option<Accept>) -> Host {
        match accept {
            Some(accept) => node.accept(accept),
            None => node,
        }
    }

    pub(super) fn resolve(given: Option<&Self>, data: &DataDir) -> Result<Option<Accept>, Failure> {
        let Some(Self(text)) = given else { return Ok(None) };
        if let Ok(accept) = text.parse() {
            return Ok(Some(accept));
        }
        let id = |word: &str| match word.strip_prefix(Label::PREFIX) {
            Some(label) => label.parse().map(Label::id).map_err(|why| {
                Failure::new(exit::USAGE, format!("`{word}`: {why}"), "write it as in `label:ci`")
            }),
            None => resolve(word, data),
        };
        let others = text.split(',').map(str::trim).filter(|word| *word != "own");
        Ok(Some(Accept::Only(others.map(id).collect::<Result<BTreeSet<_>, _>>()?)))
    }
}
