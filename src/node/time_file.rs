//! Files in the data directory that hold one time, in microseconds since 1970.

use std::io::Write;

use super::Node;

#[derive(Debug, Clone, Copy)]
pub(super) enum TimeFile {
    /// When the node got its label.
    LabelledAt,
    /// `Trust::lost_at` for the fleets that it has left, whose file `fleet` is gone.
    LeftAt,
}

impl TimeFile {
    fn name(self) -> &'static str {
        match self {
            Self::LabelledAt => "labelled-at",
            Self::LeftAt => "left-at",
        }
    }
}

impl Node {
    /// Blocks. The time is written in place, which needs no space on the disk after the first.
    pub(super) fn save_time(&self, file: TimeFile, at: u64) {
        let Some(dir) = self.inner.data_dir.as_deref() else { return };
        let mut options = std::fs::OpenOptions::new();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let opened = options.write(true).create(true).truncate(false).open(dir.join(file.name()));
        let written = opened.and_then(|mut opened| {
            opened.write_all(&at.to_le_bytes())?;
            match file {
                // It matters only to runs, and none outlasts a loss of power.
                TimeFile::LabelledAt => Ok(()),
                TimeFile::LeftAt => opened.sync_all(),
            }
        });
        if let Err(error) = written {
            tracing::warn!(%error, file = file.name(), "a time is not saved");
        }
    }

    /// Blocks. A damaged file gives the present, so that nothing earlier is trusted.
    pub(super) fn load_time(&self, file: TimeFile) -> Option<u64> {
        let bytes = std::fs::read(self.inner.data_dir.as_deref()?.join(file.name())).ok()?;
        Some(bytes.try_into().map_or_else(|_| self.unix_micros(), u64::from_le_bytes))
    }
}
