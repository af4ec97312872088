//! The Linux sandbox of a GPU worker process, which feeds untrusted shaders to GPU drivers.
//!
//! This file builds the allowlist of paths, and `confine` enforces it with Landlock and seccomp.
//! The worker keeps access to GPU device nodes, driver libraries, the system information that
//! drivers read, and its own shader cache. Drivers outside of the system directories are found
//! through their *manifests*: JSON files that tell the Vulkan loader where the library of an
//! installable client driver (ICD) is.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};

use crate::evaluator::gpu::drivers;
use crate::evaluator::subprocess::confine::{self, AllowedPaths};
use crate::private_files;

/// Name prefixes of the entries in `/dev` that drivers need.
const DEVICE_PREFIXES: &[&str] = &[
    "dma_heap", "dri", "dxg", "kfd", "mali", "null", "nvgpu", "nvhost", "nvidia", "nvmap",
    "random", "udmabuf", "urandom", "zero",
];

/// Read-only paths: drivers and libraries, their configuration, and hardware information.
const SYSTEM_PATHS: &[&str] = &[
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

/// Irreversibly cuts this process off from files outside the allowlist, the network and other
/// processes. Best effort: on a kernel without Landlock, paths are not restricted.
///
/// `cache_dir` is the only writable directory; there is none if it is `""` or cannot be created.
pub(super) fn enter(cache_dir: OsString) {
    let read_write = Some(PathBuf::from(cache_dir)).filter(|cache_dir| {
        !cache_dir.as_os_str().is_empty() && private_files::create_dir_all(cache_dir).is_ok()
    });
    let mut read: Vec<PathBuf> = SYSTEM_PATHS.iter().map(PathBuf::from).collect();
    let search_path = std::env::var_os("LD_LIBRARY_PATH").unwrap_or_default();
    read.extend(std::env::split_paths(&search_path).flat_map(|dir| libraries_in(&dir)));
    for manifest in drivers::manifests(|name| std::env::var_os(name)) {
        // A driver may depend on the libraries next to it.
        read.extend(
            library_of(&manifest).iter().filter_map(|file| file.parent()).flat_map(libraries_in),
        );
        // The Vulkan loader lists `icd.d` directories, which hold only manifests. Any other
        // directory may hold private files, so only the manifest itself is allowed.
        let dir = manifest.parent().filter(|dir| dir.file_name() == Some(OsStr::new("icd.d")));
        read.push(dir.unwrap_or(&manifest).to_owned());
    }
    let is_device = |path: &PathBuf| {
        let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
        DEVICE_PREFIXES.iter().any(|device| name.starts_with(device))
    };
    let devices = entries(Path::new("/dev")).filter(is_device).collect();
    confine::apply_landlock(&AllowedPaths { read, devices, read_write });
    confine::deny_dangerous_syscalls();
}

/// The path of the driver library that a manifest points to. `None` if the manifest is unreadable
/// or gives a bare file name.
fn library_of(manifest: &Path) -> Option<PathBuf> {
    let text = fs::read(manifest).ok()?;
    let manifest_json: serde_json::Value = serde_json::from_slice(&text).ok()?;
    let library = manifest_json.get("ICD")?.get("library_path")?.as_str()?;
    // A bare name is found on the library search path, which is allowed already.
    library.contains('/').then(|| manifest.with_file_name(library))
}

/// The shared libraries in a directory. The directory is not allowed as a whole, since it may be a
/// user's home.
fn libraries_in(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let is_library = |path: &PathBuf| {
        // `libfoo.so` or `libfoo.so.1.2`.
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.split('.').skip(1).any(|part| part == "so") && path.is_file()
    };
    entries(dir).filter(is_library)
}

/// The entries of a directory. Errors are ignored.
fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shared_libraries_are_allowed_in_a_library_directory() {
        let root = tempfile::tempdir().unwrap();
        let home = root.path().join("j.sommer");
        fs::create_dir_all(home.join("directory.so")).unwrap();
        for name in ["liba.so", "libb.so.1.2", "id_ed25519", "secrets.sops.yaml"] {
            fs::write(home.join(name), "").unwrap();
        }
        let mut allowed: Vec<_> = libraries_in(&home).collect();
        allowed.sort();
        assert_eq!(allowed, [home.join("liba.so"), home.join("libb.so.1.2")]);
    }
}
