//! What a user asks of a session of the proxy, before it is checked.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;

use crate::compact::CollectMap;

/// The body of `POST /proxy/sessions`.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Options {
    pub(crate) tape: Option<PathBuf>,
    pub(crate) policy: Option<String>,
    /// By the names of providers.
    pub(crate) upstreams: BTreeMap<String, Option<String>>,
    /// In seconds.
    pub(crate) timeout: Option<f64>,
    /// The variables of the program, if they are not those of this process.
    pub(crate) env: Option<BTreeMap<String, String>>,
    /// Where the program may look for `.env` files.
    pub(crate) dirs: Vec<PathBuf>,
    /// Whether the response says how to load the script for Node.
    pub(crate) preload: bool,
    /// Whether the program is known not to load the project's tests.
    #[serde(skip)]
    pub(crate) runs_no_tests: bool,
}

/// The body of `POST /proxy/divert`: base URLs of runs.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Diversion {
    pub(super) from: Vec<String>,
    pub(super) to: Option<String>,
}

impl Options {
    /// Takes the upstreams, the timeout and the directories that are not set from `defaults`.
    pub(super) fn or(mut self, defaults: Self) -> Self {
        for (name, default) in defaults.upstreams {
            let upstream = self.upstreams.entry(name).or_default();
            *upstream = upstream.take().or(default);
        }
        self.timeout = self.timeout.or(defaults.timeout);
        if self.dirs.is_empty() {
            self.dirs = defaults.dirs;
        }
        self
    }

    /// All variables of the program that are UTF-8.
    pub(super) fn variables(&self) -> BTreeMap<String, String> {
        self.env.clone().unwrap_or_else(|| {
            let own = std::env::vars_os();
            own.filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
                .collect_map()
        })
    }

    pub(super) fn variable(&self, name: &str) -> Option<String> {
        let value = match &self.env {
            Some(env) => env.get(name).cloned(),
            None => std::env::var(name).ok(),
        };
        value.filter(|value| !value.is_empty())
    }
}
