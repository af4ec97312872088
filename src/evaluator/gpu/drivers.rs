//! Finds the installed Vulkan drivers by their ICD (installable client driver) manifests, the JSON
//! files that point to driver libraries.
//!
//! The GPU evaluator runs shaders in child processes called *workers*. It needs the list for two
//! things: to load each driver alone when one of them crashes or hangs, and to keep drivers
//! readable inside a worker's sandbox. The search mirrors the Vulkan loader: environment variables
//! first, or else the XDG and system directories.

use std::ffi::OsString;
use std::path::PathBuf;

/// Lists manifests or directories of manifests, and replaces the default search.
const DRIVER_FILES_VAR: &str = "VK_DRIVER_FILES";
/// The deprecated name of [`DRIVER_FILES_VAR`], used only if that is unset or empty.
const LEGACY_DRIVER_FILES_VAR: &str = "VK_ICD_FILENAMES";
/// Lists additional manifests.
const ADD_DRIVER_FILES_VAR: &str = "VK_ADD_DRIVER_FILES";
/// The subdirectory for manifests in each data and configuration directory.
const MANIFEST_SUBDIR: &str = "vulkan/icd.d";
/// Manifests beyond this number are ignored, since probing a driver costs a process.
const MAX_DRIVERS: usize = 16;

/// The paths of the installed manifests. `env_var` looks up an environment variable.
pub(super) fn manifests(env_var: impl Fn(&str) -> Option<OsString>) -> Vec<PathBuf> {
    let paths = |name: &str| -> Vec<PathBuf> {
        let value = env_var(name).filter(|value| !value.is_empty());
        value.map_or_default(|value| std::env::split_paths(&value).collect())
    };
    let mut search_paths = paths(DRIVER_FILES_VAR);
    if search_paths.is_empty() {
        search_paths = paths(LEGACY_DRIVER_FILES_VAR);
    }
    if search_paths.is_empty() {
        let xdg_dir = |name: &str, default: &str| {
            let path = env_var(name).map(PathBuf::from);
            path.or_else(|| env_var("HOME").map(|home| PathBuf::from(home).join(default)))
        };
        search_paths.extend(xdg_dir("XDG_CONFIG_HOME", ".config"));
        search_paths.extend(["/etc/xdg", "/usr/local/etc", "/etc"].map(PathBuf::from));
        search_paths.extend(xdg_dir("XDG_DATA_HOME", ".local/share"));
        let data_dirs = paths("XDG_DATA_DIRS");
        search_paths.extend(if data_dirs.is_empty() {
            ["/usr/local/share", "/usr/share"].map(PathBuf::from).to_vec()
        } else {
            data_dirs
        });
        for path in &mut search_paths {
            path.push(MANIFEST_SUBDIR);
        }
    }
    search_paths.extend(paths(ADD_DRIVER_FILES_VAR));
    let mut found: Vec<PathBuf> = Vec::new();
    for path in search_paths {
        let files = match std::fs::read_dir(&path) {
            Ok(files) => {
                let mut files: Vec<_> = files.flatten().map(|entry| entry.path()).collect();
                files.sort();
                files
            }
            // Not a directory, so it may be a manifest itself.
            Err(_) => vec![path],
        };
        for file in files {
            if file.is_file()
                && file.extension().is_some_and(|extension| extension == "json")
                && !found.contains(&file)
            {
                found.push(file);
            }
        }
    }
    found.truncate(MAX_DRIVERS);
    found
}

/// The environment that makes the loader read only these manifests. `None` if a path contains the
/// path list separator.
pub(super) fn env_for_only(manifests: &[PathBuf]) -> Option<Vec<(OsString, OsString)>> {
    let list = std::env::join_paths(manifests).ok()?;
    Some(vec![
        (DRIVER_FILES_VAR.into(), list),
        (LEGACY_DRIVER_FILES_VAR.into(), OsString::new()),
        (ADD_DRIVER_FILES_VAR.into(), OsString::new()),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifests_are_found_as_the_loader_finds_them() {
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str| {
            let path = folder.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(&path, "{}").unwrap();
            path
        };
        let (one, two, more) = (file("a/one.json"), file("a/two.json"), file("b/more.json"));
        file("a/readme.txt");
        let (system, home) = (
            file("share/vulkan/icd.d/system.json"),
            file("home/.local/share/vulkan/icd.d/home.json"),
        );
        let with = |variables: &[(&str, OsString)]| {
            manifests(|name| {
                variables.iter().find(|(other, _)| *other == name).map(|(_, value)| value.clone())
            })
        };
        let list = |paths: &[&PathBuf]| std::env::join_paths(paths).unwrap();
        let data = || ("XDG_DATA_DIRS", folder.path().join("share").into_os_string());
        assert_eq!(
            with(&[(DRIVER_FILES_VAR, list(&[&two, &one])), data()]),
            [two.clone(), one.clone()]
        );
        assert_eq!(
            with(&[(DRIVER_FILES_VAR, folder.path().join("a").into())]),
            [one.clone(), two.clone()],
            "a folder"
        );
        assert_eq!(
            with(&[(LEGACY_DRIVER_FILES_VAR, list(&[&two])), (DRIVER_FILES_VAR, list(&[&one]))])
                .as_slice(),
            std::slice::from_ref(&one)
        );
        assert_eq!(
            with(&[
                (LEGACY_DRIVER_FILES_VAR, list(&[&two])),
                (ADD_DRIVER_FILES_VAR, list(&[&more, &two]))
            ]),
            [two.clone(), more.clone()]
        );
        let found = with(&[
            data(),
            ("HOME", folder.path().join("home").into()),
            (DRIVER_FILES_VAR, OsString::new()),
        ]);
        assert_eq!(
            found.iter().filter(|path| path.starts_with(&folder)).collect::<Vec<_>>(),
            [&home, &system]
        );
        let missing = folder.path().join("none.json");
        assert!(with(&[(DRIVER_FILES_VAR, list(&[&missing]))]).is_empty());
        let only = env_for_only(&[one.clone(), two.clone()]).unwrap();
        assert_eq!(
            manifests(|name| only
                .iter()
                .find(|(other, _)| other == name)
                .map(|(_, value)| value.clone())),
            [one, two]
        );
    }
}
