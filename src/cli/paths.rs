//! Resolves the data directory, where a node keeps its key and its results.

use std::path::{Path, PathBuf};

use etcetera::BaseStrategy;

use crate::cli::{DataDir, Failure, exit};
use crate::node::config::host_name;

impl DataDir {
    /// The value of `--data`, or else the default directory. If the home directory is on a network
    /// file system, the default includes the host name, since machines cannot share a node.
    pub(super) fn resolve(&self) -> Result<PathBuf, Failure> {
        if let Some(directory) = &self.data {
            return Ok(directory.clone());
        }
        let base_dirs = base_dirs()?;
        let dir = base_dirs.data_dir().join("evalmesh");
        Ok(if is_on_network(base_dirs.home_dir()) { dir.join(host_name()) } else { dir })
    }
}

/// Whether a directory is on a network file system.
#[cfg(target_os = "linux")]
fn is_on_network(dir: &Path) -> bool {
    /// The magic numbers that `statfs(2)` reports.
    const NETWORK_FILE_SYSTEMS: [u32; 10] = [
        0x6969,      // NFS
        0x517b,      // SMB
        0xff53_4d42, // CIFS
        0xfe53_4d42, // SMB2
        0x5346_414f, // AFS
        0x00c3_6400, // Ceph
        0x4750_4653, // GPFS
        0x0bd0_0bd0, // Lustre
        0x0102_1997, // 9P
        0x6573_5546, // FUSE, for example SSHFS
    ];
    let kind = rustix::fs::statfs(dir).map(|found| found.f_type);
    kind.is_ok_and(|kind| {
        NETWORK_FILE_SYSTEMS.iter().any(|magic| i128::from(kind) == i128::from(*magic))
    })
}

#[cfg(not(target_os = "linux"))]
fn is_on_network(_: &Path) -> bool {
    false
}

fn base_dirs() -> Result<impl BaseStrategy, Failure> {
    let hint = "set HOME, or use --data";
    etcetera::choose_base_strategy()
        .map_err(|error| Failure::new(exit::DATA_DIR, format!("no home directory: {error}"), hint))
}
