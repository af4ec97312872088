//! What is put into the settings of any agent.

use std::path::{Path, PathBuf};

use crate::commands::agents::{AgentsDir, SCRIPT};

/// Begins a comment in the shell and in TOML. `--remove` knows the set-up's entries by it.
pub(super) const MARK: &str = "# by evalmesh";
/// After so many seconds an agent gives up on the hook.
pub(super) const HOOK_TIMEOUT: u8 = 10;

/// What the settings of an agent get. All paths are absolute.
#[derive(Debug)]
pub(super) struct Setup {
    pub(super) data: String,
    pub(super) script: String,
    pub(super) shims: String,
    /// The one directory in which a sandbox may write.
    pub(super) grant: String,
    pub(super) has_hook: bool,
}

impl Setup {
    /// `None` unless all paths are text that a `PATH` and a rule of permissions take literally.
    pub(super) fn new(data_dir: &Path, grant: &Path, has_hook: bool) -> Option<Self> {
        let dir = AgentsDir::beside(data_dir);
        // bash expands `BASH_ENV`.
        let is_special = |c: char| c.is_control() || r#":*?[]$`"\"#.contains(c);
        let text = |it: &Path| it.to_str().filter(|it| !it.contains(is_special)).map(str::to_owned);
        Some(Self {
            data: text(&std::path::absolute(data_dir).ok()?.components().collect::<PathBuf>())?,
            script: text(&dir.0.join(SCRIPT))?,
            shims: text(&dir.shims())?,
            grant: text(grant)?,
            has_hook,
        })
    }

    /// Status 2 would keep the agent working, so the line succeeds whatever evalmesh does.
    pub(super) fn hook(&self, agent: &str) -> String {
        let program = quoted(&format!("{}/evalmesh", self.shims));
        format!("{program} agent-hook --data {} {agent} || true {MARK}", quoted(&self.data))
    }

    /// `optional` has the tools whose shims have directories of their own.
    pub(super) fn script_text(&self, optional: &[String]) -> String {
        let tools: Vec<_> = optional.iter().map(|tool| quoted(tool)).collect();
        let fill = |piece: &str| match piece {
            "SHIMS" => quoted(&self.shims),
            "DATA" => quoted(&self.data),
            "TOOLS" => tools.join(" "),
            text => text.to_owned(),
        };
        include_str!("evalmesh.sh").split('@').map(fill).collect()
    }
}

/// One word for a shell.
pub(super) fn quoted(text: &str) -> String {
    shlex::try_quote(text).expect("the paths of a set-up have no NUL").into_owned()
}
