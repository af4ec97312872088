//! The known agents: where their settings are, and what the set-up adds to them.

use std::env;
use std::path::{Path, PathBuf};

use serde_json::json;

use super::setup::Setup;
use super::{claude, codex};
use crate::commands::find_program;

const OPENCODE_PLUGIN: &str = include_str!("opencode.mjs");

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Agent {
    Claude,
    Codex,
    Opencode,
}

impl Agent {
    pub(super) const ALL: [Self; 3] = [Self::Claude, Self::Codex, Self::Opencode];

    /// That of its program.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Claude => "claude",
            Self::Codex => "codex",
            Self::Opencode => "opencode",
        }
    }

    /// An editor's extension has settings, but no program on the `PATH`.
    pub(super) fn is_installed(self) -> bool {
        find_program(Path::new(self.name())).is_some() || self.user_dir().is_dir()
    }

    pub(super) fn user_file(self) -> PathBuf {
        self.user_dir().join(match self {
            Self::Claude => "settings.json",
            Self::Codex => "config.toml",
            Self::Opencode => "plugins/evalmesh.js",
        })
    }

    /// Relative to the root of a checkout.
    pub(super) fn project_file(self) -> &'static str {
        match self {
            Self::Claude => ".claude/settings.local.json",
            Self::Codex => ".codex/config.toml",
            Self::Opencode => ".opencode/plugins/evalmesh.js",
        }
    }

    /// The text of a file of settings with this set-up, or with none. Empty text means no file.
    pub(super) fn edit(
        self,
        path: &Path,
        old: &str,
        new: Option<&Setup>,
    ) -> Result<String, String> {
        match self {
            Self::Claude => claude::edit(old, new),
            Self::Codex => {
                let of_user = Some(self.user_file()).filter(|file| file != path);
                if of_user.is_some() && new.is_some() && !old.contains(codex::ROOTS) {
                    codex::check_profiles(&self.user_dir())?;
                }
                let inherited = of_user.and_then(|file| std::fs::read_to_string(file).ok());
                codex::edit(old, new, &inherited.unwrap_or_default(), &self.user_dir())
            }
            Self::Opencode => opencode_plugin(old, new),
        }
    }

    /// What the user should know after the set-up.
    pub(super) fn notes(self, setup: &Setup) -> Vec<String> {
        let secrets = format!("the node's key and tokens in {}", setup.data);
        let mut notes = vec![match self {
            Self::Claude => format!("unless its sandbox is on, its commands can read {secrets}"),
            Self::Codex => format!("its sandbox lets commands read all files, also {secrets}"),
            Self::Opencode => format!("it has no sandbox, so its commands can read {secrets}"),
        }];
        if self == Self::Codex && setup.has_hook {
            notes.push("it runs the hook once you have trusted that under /hooks".to_owned());
        }
        if self == Self::Opencode {
            notes.push("with a plugin, it starts slowly while npm is out of reach".to_owned());
        }
        notes
    }

    fn user_dir(self) -> PathBuf {
        let dir = |variable, default| match env::var_os(variable).filter(|it| !it.is_empty()) {
            Some(dir) => PathBuf::from(dir),
            None => env::home_dir().unwrap_or_default().join(default),
        };
        match self {
            Self::Claude => dir("CLAUDE_CONFIG_DIR", ".claude"),
            Self::Codex => dir("CODEX_HOME", ".codex"),
            Self::Opencode => dir("XDG_CONFIG_HOME", ".config").join("opencode"),
        }
    }
}

fn opencode_plugin(old: &str, new: Option<&Setup>) -> Result<String, String> {
    let is_ours = old.is_empty() || old.lines().next() == OPENCODE_PLUGIN.lines().next();
    match new {
        None if is_ours => Ok(String::new()),
        None => Ok(old.to_owned()),
        Some(Setup { data, script, shims, has_hook, .. }) if is_ours => {
            let all =
                json!({ "data": data, "script": script, "shims": shims, "hasHook": has_hook });
            Ok(OPENCODE_PLUGIN.replace(r#"JSON.parse("SETTINGS")"#, &format!("{all:#}")))
        }
        Some(_) => Err("it is a plugin of somebody else".to_owned()),
    }
}
