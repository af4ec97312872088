//! Messages between the plugin in a test runner and the observer of its process.
//!
//! Node cannot make the call that a stand-in rings with. So the plugin gets a directory: it writes
//! a message into `mailbox` and examines `bell`. While that call is suspended, the observer
//! replaces the message with its reply. The ids of lookups that have ended go through the pipe
//! `wake`, so that neither side waits for the other. Nothing in the directory is an input.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::TempDir;

use crate::id::Digest;
use crate::memo::entry::Key;

/// The first one is loaded into the runner.
const SCRIPTS: [(&str, &str); 5] = [
    ("preload.cjs", include_str!("plugin/preload.cjs")),
    ("dialogue.cjs", include_str!("plugin/dialogue.cjs")),
    ("observer.cjs", include_str!("plugin/observer.cjs")),
    ("portable.cjs", include_str!("plugin/portable.cjs")),
    ("test_file.cjs", include_str!("plugin/test_file.cjs")),
];

pub(super) struct Channel {
    /// It is removed when this is dropped.
    dir: TempDir,
    wake: Arc<File>,
}

/// Tells the plugin of the end of a lookup when it is dropped.
pub(super) struct WakeUp {
    pipe: Arc<File>,
    id: u32,
}

impl Channel {
    pub(super) fn new(workspace: &Path) -> io::Result<Self> {
        let mut builder = tempfile::Builder::new();
        builder
            .prefix("evalmesh-")
            .permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
        // Node loads a script by its real path.
        let make_in = |parent: PathBuf| builder.tempdir_in(parent.canonicalize()?);
        // Tests may have a `TMPDIR` of their own, and empty it.
        let dir = make_in("/tmp".into()).or_else(|_| make_in(std::env::temp_dir()))?;
        for (name, text) in SCRIPTS.into_iter().chain([("bell", "")]) {
            fs::write(dir.path().join(name), text)?;
        }
        fs::write(dir.path().join("root"), workspace.as_os_str().as_encoded_bytes())?;
        let wake = dir.path().join("wake");
        make_pipe(&wake)?;
        // With reading, it opens at once, and a write never fails for the lack of a reader.
        let wake = Arc::new(File::options().read(true).write(true).open(wake)?);
        Ok(Self { dir, wake })
    }

    pub(super) fn preload(&self) -> PathBuf {
        self.dir.path().join(SCRIPTS[0].0)
    }

    pub(super) fn contains(&self, path: &Path) -> bool {
        let dir = self.dir.path().as_os_str().as_encoded_bytes();
        path.as_os_str().as_encoded_bytes().starts_with(dir)
    }

    /// The message that an access to this path of the channel announces.
    pub(super) fn receive<T: DeserializeOwned>(&self, path: &Path) -> Option<io::Result<T>> {
        let read = || Ok(serde_json::from_slice(&fs::read(self.dir.path().join("mailbox"))?)?);
        path.ends_with("bell").then(read)
    }

    pub(super) fn reply(&self, reply: &impl Serialize) -> io::Result<()> {
        let text = serde_json::json!({ "reply": reply }).to_string();
        fs::write(self.dir.path().join("mailbox"), text)
    }

    pub(super) fn wake_up(&self, id: u32) -> WakeUp {
        WakeUp { pipe: Arc::clone(&self.wake), id }
    }
}

impl Drop for WakeUp {
    fn drop(&mut self) {
        // The pipe has room for far more ids than a runner has workers.
        let _ = (&*self.pipe).write_all(&self.id.to_le_bytes());
    }
}

/// The hash of the plugin. It is in keys, since only the same plugin can read what one recorded.
pub(super) fn plugin_digest() -> Digest {
    SCRIPTS.iter().fold(Key::new("plugin"), |key, (_, text)| key.with(text)).finish()
}

#[cfg(target_os = "linux")]
fn make_pipe(path: &Path) -> io::Result<()> {
    use rustix::fs::{CWD, Mode, mkfifoat};
    Ok(mkfifoat(CWD, path, Mode::RUSR | Mode::WUSR)?)
}

#[cfg(not(target_os = "linux"))]
fn make_pipe(_: &Path) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
