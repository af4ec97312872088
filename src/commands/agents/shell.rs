//! The variables that an agent's shell has for evalmesh, or from its sandbox.

use std::env;
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::sync::LazyLock;

/// The name of the agent. [`SCRIPT`] sets it.
pub(crate) const AGENT_VAR: &str = "EVALMESH_AGENT";
/// The file in the agents' directory that their shells read.
pub(crate) const SCRIPT: &str = "evalmesh.sh";
/// The text that the agent has given to its shell, as `od -tx1` prints it.
const TYPED_VAR: &str = "EVALMESH_TYPED";

/// What Claude Code's sandbox sets anew for each of its starts, or for each checkout.
#[derive(Default)]
struct Sandbox {
    /// The user and password of its proxy, which are part of some twenty variables.
    credentials: Vec<String>,
    /// Whether the variables `GIT_CONFIG_KEY_n` only tell git to trust directories.
    only_trusts_directories: bool,
}

static SANDBOX: LazyLock<Sandbox> = LazyLock::new(|| {
    if env::var_os("SANDBOX_RUNTIME").is_none() {
        return Sandbox::default();
    }
    let names = ["CLOUDSDK_PROXY_USERNAME", "CLOUDSDK_PROXY_PASSWORD"];
    let credentials = match names.map(env::var) {
        [Ok(user), Ok(key)] if user.starts_with("srt.") && key.len() >= 16 => vec![user, key],
        _ => Vec::new(),
    };
    let mut keys = (0..=u16::MAX).map_while(|n| env::var_os(format!("GIT_CONFIG_KEY_{n}")));
    Sandbox { credentials, only_trusts_directories: keys.all(|key| key == "safe.directory") }
});

/// Whether a variable only leads the agent's shell to evalmesh. Commands do not get it.
pub(crate) fn is_for_shell(name: &OsStr, value: &OsStr) -> bool {
    name == TYPED_VAR || name == "BASH_ENV" && Path::new(value).ends_with(SCRIPT)
}

/// Whether this process has a variable only because its sandbox tells git to trust the checkout.
pub(crate) fn is_git_trust(name: &str) -> bool {
    let Some(rest) = name.strip_prefix("GIT_CONFIG_") else { return false };
    ["COUNT", "KEY_", "VALUE_"].iter().any(|it| rest.starts_with(it))
        && SANDBOX.only_trusts_directories
}

/// A value as it enters keys. The credentials are of use only on the network, and a command that
/// uses that is not cached.
pub(crate) fn without_credentials(value: &OsString) -> OsString {
    let credentials = &SANDBOX.credentials;
    match value.to_str() {
        Some(text) if credentials.iter().any(|it| text.contains(it)) => {
            let replace = |text: String, secret: &String| text.replace(secret, "\0c");
            credentials.iter().fold(text.to_owned(), replace).into()
        }
        _ => value.clone(),
    }
}

/// What the agent has typed, as far as that may concern variables.
pub(crate) fn typed() -> String {
    let numbers = env::var(TYPED_VAR).unwrap_or_default();
    numbers.split_whitespace().flat_map(|it| u8::from_str_radix(it, 16)).map(char::from).collect()
}

/// Whether the `PATH` has the shims of agents. It may be all that `env -i` has left.
pub(crate) fn has_shims(path: &OsStr) -> bool {
    env::split_paths(path).any(|dir| dir.with_file_name(SCRIPT).exists())
}

/// Whether a text for a shell changes the variables of its commands.
pub(crate) fn changes_variables(typed: &str, is_exported: impl Fn(&str) -> bool) -> bool {
    let is_separator = |c: char| c.is_whitespace() || ";&|()'\"`".contains(c);
    let words: Vec<_> = typed.split(is_separator).filter(|word| !word.is_empty()).collect();
    let assigns = |word: &&str| {
        word.split_once('=').is_some_and(|(name, _)| is_exported(name.trim_end_matches('+')))
    };
    let is_computed = |word: &str| word.starts_with('$');
    let changes = |pair: &[&str]| match pair[0] {
        "unset" => true,
        "env" => pair[1].starts_with('-') || is_computed(pair[1]),
        "export" => is_computed(pair[1]),
        "set" => pair[1] == "-a",
        _ => false,
    };
    words.iter().any(assigns) || words.windows(2).any(changes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_that_sets_or_removes_a_variable_is_not_the_shells_own() {
        let changes = |typed| changes_variables(typed, |name| name == "SKIP");
        for typed in
            ["SKIP=1 pytest", "export SKIP+=a;make", "'SKIP=1 a'", "env -u CI a", "env $(b) a"]
        {
            assert!(changes(typed), "{typed}");
        }
        for typed in ["pytest", "rc=0; pytest --tb=short", ". .venv/bin/activate && pytest"] {
            assert!(!changes(typed), "{typed}");
        }
    }
}
