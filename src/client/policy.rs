//! Cache policies: whether a call of a tool (a memoized function) may use a recorded result, may
//! run, and records its result.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dashmap::DashMap;
use tokio::sync::OnceCell;

use crate::client::Redaction;
use crate::request::{Accept, Name};

/// How calls use recorded results. `docs/guides/agents.md` compares the policies in a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Policy {
    /// Returns the recorded result. On a miss, runs the tool and records the result.
    #[default]
    Normal,
    /// As `Normal`, but nothing is recorded.
    ReadOnly,
    /// Always runs the tool, and replaces the recorded result.
    WriteOnly,
    /// Always runs the tool, and records nothing.
    Disabled,
    /// Returns the recorded result. A miss is an error.
    Replay,
    /// Records one session and replays it afterwards: `Normal` if the node has no answers at the
    /// first call, otherwise `Replay`. Decided once per [`Host::with`](super::Host::with) or
    /// [`Tool::with`](crate::tools::Tool::with).
    Once,
}

/// What a policy means for a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Plan {
    /// Whether a recorded answer is returned.
    pub(crate) reads_cache: bool,
    /// Whether the tool runs if there is none.
    pub(crate) runs: bool,
    pub(crate) records: bool,
    pub(crate) is_once: bool,
}

impl Policy {
    /// The policy with this name, such as `read-only`.
    pub(crate) fn parse(name: &str) -> Result<Self, String> {
        Ok(match name {
            "normal" => Self::Normal,
            "read-only" => Self::ReadOnly,
            "write-only" => Self::WriteOnly,
            "disabled" => Self::Disabled,
            "replay" => Self::Replay,
            "once" => Self::Once,
            _ => {
                let known = "normal, read-only, write-only, disabled, replay or once";
                return Err(format!("`{name}` is not a policy: use {known}"));
            }
        })
    }

    fn plan(self, was_empty: bool) -> Plan {
        let (reads_cache, runs, records) = match self {
            Self::Normal => (true, true, true),
            Self::ReadOnly => (true, true, false),
            Self::WriteOnly => (false, true, true),
            Self::Disabled => (false, true, false),
            Self::Replay => (true, false, false),
            Self::Once => (true, was_empty, was_empty),
        };
        Plan { reads_cache, runs, records, is_once: self == Self::Once }
    }
}

/// The policy of a node or tool, and which recorded answers it accepts.
#[derive(Debug, Clone, Default)]
pub(crate) struct Settings {
    policy: Policy,
    /// For [`Policy::Once`]: whether the node had no answers at the first call. Shared by clones.
    was_empty: Arc<OnceCell<bool>>,
    /// Older answers are not used.
    pub(crate) max_age: Option<Duration>,
    /// See `Host::expired_until`.
    pub(crate) expired_until: Option<u64>,
    /// The nodes whose answers are trusted. `None` uses the node's default.
    pub(crate) accept: Option<Accept>,
    /// A namespace that becomes part of every cache key.
    pub(crate) scope: Option<Name>,
    /// For the copies of arguments. `None` is the default.
    pub(crate) redaction: Option<Arc<Redaction>>,
    /// The absolute path of the file that tools use in place of the node.
    pub(crate) tape: Option<Arc<Path>>,
    /// Set if the calls are those of another process, whose first read of a tape counts.
    pub(crate) tapes_of_run: Option<Arc<FirstReads>>,
    /// Gets the reason if the one call that has these settings is not put on its tape.
    pub(crate) not_taped: Option<Arc<OnceLock<NotTaped>>>,
}

/// For [`Policy::Once`]: whether each tape was empty when a process first read it.
#[derive(Debug, Default)]
pub(crate) struct FirstReads(DashMap<PathBuf, bool>);

impl FirstReads {
    pub(crate) fn was_empty(&self, tape: &Path, is_empty: bool) -> bool {
        *self.0.entry(tape.to_owned()).or_insert(is_empty)
    }
}

/// Why a call was made and not recorded.
#[derive(Debug)]
#[cfg_attr(not(feature = "cli"), expect(dead_code, reason = "only the door reports it"))]
pub(crate) struct NotTaped {
    pub(crate) why: String,
    /// Whether the call had a complete answer that belongs on the tape.
    pub(crate) is_failure: bool,
}

impl NotTaped {
    pub(crate) fn because(why: &str) -> Self {
        Self { why: why.to_owned(), is_failure: false }
    }
}

impl Settings {
    pub(crate) fn with(self, policy: Policy) -> Self {
        Self { policy, was_empty: Arc::default(), ..self }
    }

    /// Whether both have their policy from the same call of [`Self::with`], or from none.
    pub(crate) fn has_policy_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.was_empty, &other.was_empty)
    }

    /// Resolves the policy for a call, if it is known what [`Policy::Once`] has found.
    pub(crate) fn plan_if(&self, was_empty: bool) -> Plan {
        self.policy.plan(was_empty)
    }

    /// Tells [`Policy::Once`] that an earlier node has found no answers for this run.
    #[cfg(feature = "cli")]
    pub(crate) fn go_on_recording(&self) {
        match (&self.tapes_of_run, &self.tape) {
            (Some(reads), Some(tape)) => drop(reads.0.insert(tape.to_path_buf(), true)),
            (Some(_), None) => drop(self.was_empty.set(true)),
            (None, _) => {}
        }
    }

    /// Takes the tape and the policy that `evalmesh tape` has set for this process.
    pub(crate) fn follow_environment(&mut self) -> Result<(), String> {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        self.tape = variable("EVALMESH_TAPE").map(|path| absolute(path.into()));
        if let Some(name) = variable("EVALMESH_TAPE_POLICY") {
            self.policy = Policy::parse(&name.to_string_lossy())?;
        }
        Ok(())
    }

    /// Resolves the policy for a call. `is_empty` is awaited only at the first call with `Once`.
    pub(crate) async fn plan(&self, is_empty: impl Future<Output = bool>) -> Plan {
        let was_empty =
            self.policy == Policy::Once && *self.was_empty.get_or_init(|| is_empty).await;
        self.policy.plan(was_empty)
    }
}

/// The path from the root, unless the current directory was deleted.
pub(crate) fn absolute(path: PathBuf) -> Arc<Path> {
    std::path::absolute(&path).unwrap_or(path).into()
}
