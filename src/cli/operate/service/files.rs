//! The texts of a systemd unit and of a launchd agent. An error says what cannot be written there.

use std::path::Path;

use crate::cli::background::LOG_FILE;
use crate::cli::exit::USAGE;
use crate::cli::operate::supervision::{BAD_CONFIGURATION, SUPERVISOR_VAR};

pub(super) const UNIT: &str = "evalmesh.service";
pub(super) const LABEL: &str = "evalmesh";
/// Tells these files from those that were written by hand.
pub(super) const MARKER: &str = "Written by `evalmesh service install`";

/// What needs no privileges. The node compiles wasm, so memory must be able to become executable.
/// It uses GPUs, and the files of tools and tapes, so devices, homes and `/tmp` stay visible.
const SANDBOX: &str = "\
NoNewPrivileges=yes
LockPersonality=yes
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK
SystemCallArchitectures=native
SystemCallFilter=~@clock @cpu-emulation @debug @module @mount @obsolete @raw-io @reboot @swap
SystemCallErrorNumber=EPERM
";
const SYSTEM_SANDBOX: &str = "\
CapabilityBoundingSet=
ProtectSystem=full
ProtectControlGroups=yes
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
";

/// A unit of the system if it names a `user`, else one of a user's own manager.
pub(super) fn systemd(
    program: &Path,
    data: Option<&Path>,
    user: Option<&str>,
) -> Result<String, String> {
    let program = text(program)?;
    if program.contains(['"', '\'', '\\', '$']) {
        return Err(format!("systemd cannot run a program with the path {program}"));
    }
    let data = data.map(text).transpose()?;
    let data = data.map_or_default(|data| format!(" --data {}", quoted(data)));
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_.-@".contains(c);
    let (order, system, target) = match user {
        None => ("", String::new(), "default"),
        Some(user) if !user.is_empty() && user.chars().all(is_allowed) => (
            "Wants=network-online.target\nAfter=network-online.target\n",
            format!("{SYSTEM_SANDBOX}User={user}\n"),
            "multi-user",
        ),
        Some(user) => return Err(format!("`{user}` is not the name of a user")),
    };
    // With `OOMPolicy=continue`, a compiler that runs out of memory does not stop the node.
    Ok(format!(
        "# {MARKER}. Make changes with `systemctl edit`.
[Unit]
Description=evalmesh node
StartLimitIntervalSec=0
{order}
[Service]
Type=notify
ExecStart={} up{data}
Restart=on-failure
RestartSec=5
RestartPreventExitStatus={BAD_CONFIGURATION} {USAGE}
Environment={SUPERVISOR_VAR}=systemd
TimeoutStartSec=10min
KillMode=mixed
OOMPolicy=continue
{SANDBOX}{system}
[Install]
WantedBy={target}.target
",
        quoted(program)
    ))
}

pub(super) fn launchd(program: &Path, data: &Path) -> Result<String, String> {
    let string = |path: &Path| {
        let escaped = text(path)?.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        Ok::<_, String>(format!("<string>{escaped}</string>"))
    };
    let (program, log, data) = (string(program)?, string(&data.join(LOG_FILE))?, string(data)?);
    Ok(format!(
        r#"<?xml version="1.0" encoding="UTF-8"?>
<!-- {MARKER}. -->
<plist version="1.0">
<dict>
  <key>Label</key><string>{LABEL}</string>
  <key>ProgramArguments</key>
  <array>
    {program}<string>up</string>
    <string>--data</string>{data}
    <string>--log-file</string>{log}
  </array>
  <key>EnvironmentVariables</key><dict><key>{SUPERVISOR_VAR}</key><string>launchd</string></dict>
  <key>RunAtLoad</key><true/>
  <key>KeepAlive</key><dict><key>SuccessfulExit</key><false/></dict>
</dict>
</plist>
"#
    ))
}

fn text(path: &Path) -> Result<&str, String> {
    let text = path.to_str().filter(|text| !text.contains(char::is_control));
    text.ok_or_else(|| format!("a service cannot have the path {}", path.display()))
}

/// One word of a command line, in which systemd expands nothing.
fn quoted(word: &str) -> String {
    let escaped = word.replace('\\', r"\\").replace('"', "\\\"");
    format!("\"{}\"", escaped.replace('%', "%%").replace('$', "$$"))
}
