//! The settings that a file lists under `with`, such as keepers.
//!
//! [`Scenario`] is released and cannot gain a field. So it carries them at the end of `about`, as
//! in `two keepers [with keepers]`, where they survive a change of its name. A scenario that states
//! none takes them from its name.

use std::path::Path;
use std::time::Duration;

use serde::Deserialize;

use super::Scenario;
use super::sections::{
    Asks, Clock, Compute, Devices, Disk, Faults, Liars, Network, Questions, Workspaces,
};
use crate::sim::span;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Extra {
    /// Members invite, promote and expel guests.
    Administrators,
    /// There are keepers, and retractions are signed.
    Keepers,
    /// Every second node speaks only protocol 9.
    OldNodes,
    /// Callers watch their answers being made.
    Streams,
}

const PREFIX: &str = "[with ";
const SUFFIX: &str = "]";
/// Stands for an empty list.
const NOTHING: &str = "nothing";

impl Extra {
    const ALL: [Self; 4] = [Self::Administrators, Self::Keepers, Self::OldNodes, Self::Streams];

    fn word(self) -> &'static str {
        match self {
            Self::Administrators => "administrators",
            Self::Keepers => "keepers",
            Self::OldNodes => "old-nodes",
            Self::Streams => "streams",
        }
    }

    fn of_name(name: &str) -> Option<Self> {
        Some(match Path::new(name).file_stem()?.to_str()? {
            "administrators" => Self::Administrators,
            "keepers" | "retractions" => Self::Keepers,
            "mixed" => Self::OldNodes,
            "streams" => Self::Streams,
            _ => return None,
        })
    }
}

impl Scenario {
    pub(super) fn has(&self, extra: Extra) -> bool {
        match split(&self.about) {
            (_, Some(stated)) => stated.contains(&extra),
            (_, None) => Extra::of_name(&self.name) == Some(extra),
        }
    }

    /// The text of a file that gives this scenario under any name.
    #[cfg(feature = "cli")]
    pub(crate) fn to_toml(&self) -> Result<String, toml::ser::Error> {
        let plain = Self { about: split(&self.about).0.to_owned(), ..self.clone() };
        let extras = Extra::ALL.into_iter().filter(|extra| self.has(*extra));
        let words: Vec<_> = extras.map(Extra::word).collect();
        Ok(format!("with = {words:?}\n{}", toml::to_string(&plain)?))
    }
}

/// The description in `about`, and the settings at its end.
fn split(about: &str) -> (&str, Option<Vec<Extra>>) {
    let Some((text, list)) = about.strip_suffix(SUFFIX).and_then(|it| it.rsplit_once(PREFIX))
    else {
        return (about, None);
    };
    let extra = |word| Extra::ALL.into_iter().find(|extra| extra.word() == word);
    match list.split(", ").filter(|word| *word != NOTHING).map(extra).collect() {
        Some(extras) => (text.trim_end(), Some(extras)),
        // The brackets are the author's own.
        None => (about, None),
    }
}

fn join(about: &str, extras: &[Extra]) -> String {
    let words: Vec<_> = extras.iter().map(|extra| extra.word()).collect();
    let list = if words.is_empty() { NOTHING.to_owned() } else { words.join(", ") };
    format!("{} {PREFIX}{list}{SUFFIX}", split(about).0).trim_start().to_owned()
}

/// Defines the keys of a file: the fields of [`Scenario`], and `with`.
macro_rules! scenario_file {
    ($($(#[$attribute:meta])* $field:ident: $type:ty,)*) => {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields, default)]
        pub(super) struct ScenarioFile {
            $($(#[$attribute])* $field: $type,)*
            with: Option<Vec<Extra>>,
        }

        impl Default for ScenarioFile {
            fn default() -> Self {
                let Scenario { $($field),* } = Scenario::default();
                Self { $($field,)* with: None }
            }
        }

        impl ScenarioFile {
            pub(super) fn into_scenario(self) -> Scenario {
                let mut scenario = Scenario { $($field: self.$field),* };
                if let Some(extras) = self.with {
                    scenario.about = join(&scenario.about, &extras);
                }
                scenario
            }
        }
    };
}

scenario_file! {
    name: String,
    about: String,
    seed: u64,
    seeds: u64,
    nodes: usize,
    degree: Option<usize>,
    bootstrap: bool,
    connections: Option<usize>,
    mesh: usize,
    #[serde(with = "span::duration")]
    faulty: Duration,
    #[serde(with = "span::duration")]
    settle: Duration,
    questions: Questions,
    workload: Asks,
    workspaces: Workspaces,
    network: Network,
    disk: Disk,
    compute: Compute,
    devices: Devices,
    clock: Clock,
    faults: Faults,
    liars: Liars,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::library::SCENARIOS;

    fn load(name: &str, text: &str) -> Scenario {
        Scenario { name: name.to_owned(), ..Scenario::from_toml(text).expect(name) }
    }

    fn extras(scenario: &Scenario) -> Vec<Extra> {
        Extra::ALL.into_iter().filter(|extra| scenario.has(*extra)).collect()
    }

    #[test]
    fn a_copy_of_a_shipped_scenario_keeps_the_settings_of_its_name() {
        for (name, text) in SCENARIOS {
            assert_eq!(extras(&load("mine.toml", text)), Vec::from_iter(Extra::of_name(name)));
        }
    }

    #[test]
    fn guests_do_not_ask() {
        assert_eq!(load("mine", "with = ['administrators']\nnodes = 6").askers(), [0, 1, 2, 3]);
    }

    #[test]
    fn the_name_counts_only_if_the_file_is_silent() {
        for (text, expected) in [
            ("", &[Extra::Keepers][..]),
            ("about = 'mine [with luck]'", &[Extra::Keepers]),
            ("with = []", &[]),
            ("with = ['old-nodes', 'streams']", &[Extra::OldNodes, Extra::Streams]),
        ] {
            let scenario = load("dir/keepers.toml", text);
            assert_eq!(extras(&scenario), expected, "{text}");
            #[cfg(feature = "cli")]
            assert_eq!(extras(&load("mixed.toml", &scenario.to_toml().unwrap())), expected);
        }
        let error = Scenario::from_toml("with = ['keeper']").unwrap_err().to_string();
        assert!(error.contains("`keepers`"), "{error}");
    }
}
