//! The files that a GPU worker can still open after it has given up all others: devices, drivers
//! with what they read about the machine, and a cache folder that no other program uses.
//!
//! The Vulkan *loader* reads *manifests*, JSON files that say where drivers are.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};

use crate::evaluator::gpu::drivers;
use crate::evaluator::subprocess::confine::{self, AllowedPaths};
use crate::private_files;

/// The devices in `/dev` that drivers need: how their names begin.
const DEVICES: &[&str] = &[
    "dma_heap", "dri", "dxg", "kfd", "mali", "null", "nvgpu", "nvhost", "nvidia", "nvmap",
    "random", "udmabuf", "urandom", "zero",
];

/// Where systems have drivers and libraries, their settings, and facts about the machine.
const SYSTEM: &[&str] = &[
    "/usr",
    "/lib",
    "/lib64",
    "/opt/amdgpu",
    "/opt/amdgpu-pro",
    "/nix/store",
    "/gnu/store",
    "/run/opengl-driver",
    "/etc/drirc",
    "/etc/glvnd",
    "/etc/ld.so.cache",
    "/etc/nvidia",
    "/etc/vulkan",
    "/sys",
    "/proc/cpuinfo",
    "/proc/devices",
    "/proc/driver",
    "/proc/meminfo",
    "/proc/modules",
    "/proc/self",
    "/proc/stat",
    "/proc/sys",
    "/proc/version",
];

/// Gives up all other files, the network and other processes. `cache` is a folder, or empty.
pub(super) fn keep_only_needed(cache: OsString) {
    let own = Some(PathBuf::from(cache)).filter(|cache| {
        !cache.as_os_str().is_empty() && private_files::create_dir_all(cache).is_ok()
    });
    let mut read: Vec<PathBuf> = SYSTEM.iter().map(PathBuf::from).collect();
    let libraries = std::env::var_os("LD_LIBRARY_PATH").unwrap_or_default();
    read.extend(std::env::split_paths(&libraries).flat_map(|folder| libraries_in(&folder)));
    for manifest in drivers::manifests(|name| std::env::var_os(name)) {
        read.extend(
            library_of(&manifest).iter().filter_map(|file| file.parent()).flat_map(libraries_in),
        );
        // The loader must list a folder of this name. Another folder may contain more than
        // manifests, so there the worker can read only the manifest.
        let folder =
            manifest.parent().filter(|folder| folder.file_name() == Some(OsStr::new("icd.d")));
        read.push(folder.unwrap_or(&manifest).to_owned());
    }
    let is_device = |path: &PathBuf| {
        let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
        DEVICES.iter().any(|device| name.starts_with(device))
    };
    let devices = entries(Path::new("/dev")).filter(is_device).collect();
    confine::apply_landlock(&AllowedPaths { read, devices, read_write: own });
    confine::deny_dangerous_syscalls();
}

/// The file of the driver that a manifest names. `None` if the manifest has only a name, no path.
fn library_of(manifest: &Path) -> Option<PathBuf> {
    let text = fs::read(manifest).ok()?;
    let manifest_json: serde_json::Value = serde_json::from_slice(&text).ok()?;
    let library = manifest_json.get("ICD")?.get("library_path")?.as_str()?;
    // The system looks for a mere name in the usual folders of libraries.
    library.contains('/').then(|| manifest.with_file_name(library))
}

/// The shared libraries in a folder. All its other files stay closed: it may be somebody's home.
fn libraries_in(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let is_library = |path: &PathBuf| path.to_string_lossy().contains(".so");
    entries(folder).filter(is_library)
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}
