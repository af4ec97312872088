//! The version and the commit of this executable.

use std::process::ExitCode;
use std::sync::OnceLock;

use crate::node::COMMIT;

/// As [`main`](super::main), for the `evalmesh` binary, which knows its commit.
#[doc(hidden)]
pub fn main_with_commit(commit: Option<&str>) -> ExitCode {
    if let Some(commit) = commit {
        COMMIT.get_or_init(|| commit.to_owned());
    }
    crate::sys::skip_destructors_at_exit();
    super::main()
}

/// What `--version` prints after the name.
pub(super) fn text() -> &'static str {
    static TEXT: OnceLock<String> = OnceLock::new();
    TEXT.get_or_init(|| {
        let commit = COMMIT.get().map_or("unknown", String::as_str);
        format!("{} (commit {commit})", env!("CARGO_PKG_VERSION"))
    })
}
