//! The present values of the inputs of the kind `Machine`, which are told apart by their names.

use std::collections::BTreeSet;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{Access, access};

use super::{
    CAPTURE, EXCLUSIONS, HOME, HOST_NAME, IGNORED_SIGNALS, INDEX, INPUT_WIDTH, Input, KERNEL,
    KERNEL_SETTING, Kind, MODIFIED, MOUNT, NAMED_PARENTS, ONE_MOUNT, OTHER_COPY, OUTPUT_FILE,
    OUTPUT_WIDTH, OVERWRITTEN, PARENT, PATH_SEPARATOR, PROCESSOR, SANDBOX, USABLE_CACHE, WAY_IN,
    WAY_OUT, WORKSPACE, WORKSPACE_BY_NAME, WRITABLE, encoded_time, entry_modified, two_paths,
};
use crate::commands::key::locations::{self, Location};
use crate::commands::key::{confinement, identity, libraries, software, texts, way};
use crate::commands::repository;
use crate::memo::state::BaseDirs;

/// The value of any input of this kind.
pub(super) fn value(name: &[u8], dirs: &BaseDirs) -> Vec<u8> {
    // The names of paths need not be UTF-8.
    let after = |words: &str| name.strip_prefix(words.as_bytes());
    match name {
        _ if let Some(name) = after(MOUNT) => {
            let path = dirs.path(name);
            vec![
                confinement::is_mounted_read_only(&path).into(),
                confinement::is_mounted_without_exec(&path).into(),
            ]
        }
        _ if let Some(names) = after(ONE_MOUNT) => {
            let mount = |path: PathBuf| path.ancestors().find_map(crate::observe::mount_of);
            let mounts = two_paths(names, dirs).map(|paths| paths.map(mount));
            vec![mounts.is_some_and(|[one, other]| one == other).into()]
        }
        _ if let Some(name) = after(WRITABLE) => Writable::at(&dirs.path(name)).encoded(),
        _ if let Some(name) = after(OVERWRITTEN) => {
            let path = dirs.path(name);
            let mode = identity::unusual_mode(&path).map_or_default(|it| it.to_le_bytes().to_vec());
            [Writable::at(&path).encoded(), mode].concat()
        }
        _ if let Some(name) = after(USABLE_CACHE) => usability_of_cache(&dirs.path(name)),
        _ if let Some(names) = after(OTHER_COPY) => {
            let paths = two_paths(names, dirs);
            vec![paths.is_some_and(|[near, used]| software::is_other_copy(&near, &used)).into()]
        }
        _ if let Some(name) = after(MODIFIED) => {
            entry_modified(&dirs.path(name)).map_or_default(encoded_time)
        }
        _ if let Some(file) = after(NAMED_PARENTS) => {
            let file = dirs.path(file);
            let text = texts::read_searched_text(&file).unwrap_or_default();
            [locations::named_parents(&text, dirs), locations::named_way(&text, &file, dirs)]
                .concat()
        }
        _ => machine_property(&String::from_utf8_lossy(name), dirs),
    }
}

/// The value of an input that names no path.
pub(crate) fn machine_property(name: &str, dirs: &BaseDirs) -> Vec<u8> {
    match name {
        HOST_NAME => rustix::system::uname().nodename().to_bytes().to_owned(),
        KERNEL => rustix::system::uname().release().to_bytes().to_owned(),
        IGNORED_SIGNALS => crate::observe::ignored_signals().to_le_bytes().to_vec(),
        OUTPUT_WIDTH => output_widths().map(u16::to_le_bytes).concat(),
        OUTPUT_FILE => vec![fs::metadata("/dev/stdout").is_ok_and(|it| it.is_file()).into()],
        INPUT_WIDTH => width(io::stdin().as_fd()).to_le_bytes().to_vec(),
        WORKSPACE | WORKSPACE_BY_NAME => {
            Location::Workspace.path(dirs).unwrap_or_default().to_owned()
        }
        WAY_IN => way::into_workspace(dirs).unwrap_or_default(),
        WAY_OUT => way::out_of_workspace(dirs),
        EXCLUSIONS => repository::exclusions(dirs),
        INDEX => repository::index_entries(&dirs.workspace),
        SANDBOX => confinement::of_process(),
        HOME => Location::Home.path(dirs).unwrap_or_default().to_owned(),
        PROCESSOR => {
            let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
            let fields = ["vendor_id", "cpu family", "model", "flags", "Features", "CPU "];
            let lines = info.lines().filter(|line| fields.iter().any(|it| line.starts_with(it)));
            lines.collect::<BTreeSet<_>>().into_iter().flat_map(str::bytes).collect()
        }
        _ if let Some(steps) = name.strip_prefix(PARENT) => {
            let parent = dirs.workspace.ancestors().nth(steps.matches("../").count());
            parent.map_or_default(|it| dirs.portable_name(it))
        }
        _ if let Some(setting) = name.strip_prefix(KERNEL_SETTING) => {
            // The name may come from another machine, and must not lead elsewhere.
            let path = (!setting.contains("..")).then(|| format!("/proc/sys/{setting}"));
            path.and_then(|path| fs::read(path).ok()).unwrap_or_default()
        }
        _ => name.strip_prefix(libraries::INPUT_PREFIX).map_or_default(libraries::entries),
    }
}

impl Input {
    /// Whether it is a property that a command's watcher derives from its other inputs, its output
    /// or its own process. Any other one passes from a part to its whole as it is.
    pub(crate) fn is_derived_property(&self) -> bool {
        let names = [
            CAPTURE,
            HOME,
            HOST_NAME,
            IGNORED_SIGNALS,
            KERNEL,
            OUTPUT_FILE,
            SANDBOX,
            WAY_IN,
            WORKSPACE,
        ];
        let prefixes = [MODIFIED, NAMED_PARENTS, OTHER_COPY, PARENT];
        names.iter().any(|name| self.name == name.as_bytes())
            || prefixes.iter().any(|prefix| self.name.starts_with(prefix.as_bytes()))
    }

    /// The path of an [`Input::writable`].
    pub(crate) fn as_writable(&self, dirs: &BaseDirs) -> Option<PathBuf> {
        self.name.strip_prefix(WRITABLE.as_bytes()).map(|name| dirs.path(name))
    }

    /// For what a command may do at paths near the workspace: one of these paths, and the same
    /// input with their [`Input::relative_alias`]es.
    pub(crate) fn alias_of_permission(&self, dirs: &BaseDirs) -> Option<(PathBuf, Self)> {
        if self.kind != Kind::Machine {
            return None;
        }
        let (words, rest) = [MOUNT, ONE_MOUNT, OVERWRITTEN, USABLE_CACHE, WRITABLE]
            .into_iter()
            .find_map(|words| Some((words, self.name.strip_prefix(words.as_bytes())?)))?;
        let names = match memchr::memmem::find(rest, PATH_SEPARATOR) {
            Some(end) => vec![&rest[..end], &rest[end + PATH_SEPARATOR.len()..]],
            None => vec![rest],
        };
        let (mut near, mut aliases) = (None, Vec::new());
        for name in names {
            let alias = relative_place(name, dirs);
            near = near.or_else(|| alias.is_some().then(|| dirs.path(name)));
            aliases.push(alias.unwrap_or_else(|| name.to_owned()));
        }
        let name = [words.as_bytes(), &aliases.join(PATH_SEPARATOR)].concat();
        Some((near?, Self::new(Kind::Machine, name)))
    }
}

/// The relative name of a place near the workspace at which a command writes. As for a listing,
/// that includes the workspace's ancestors. But a shared temporary directory further up, such as
/// `/tmp`, is used by its own name. An alias would keep the checkouts in it from hitting elsewhere.
fn relative_place(name: &[u8], dirs: &BaseDirs) -> Option<Vec<u8>> {
    const STICKY: u32 = 0o1000;
    let alias = Input::new(Kind::Listing, name).relative_alias(dirs)?;
    let path = dirs.path(name);
    let is_shared = dirs.workspace.ancestors().skip(2).any(|it| it == path)
        && path.metadata().is_ok_and(|it| it.mode() & STICKY != 0);
    (!is_shared).then(|| alias.name.to_vec())
}

/// What decides whether a file can be written at a path, or in it. The default is that of a missing
/// path, and of a file that can be written.
#[derive(Default)]
pub(super) struct Writable {
    is_dir: bool,
    /// A broken link is refused too.
    is_refused: bool,
    /// A directory that cannot be entered, as after `chmod 644`.
    is_closed: bool,
}

impl Writable {
    fn at(path: &Path) -> Self {
        let is_dir = path.is_dir();
        let is_refused = path.symlink_metadata().is_ok() && access(path, Access::WRITE_OK).is_err();
        Self { is_dir, is_refused, is_closed: is_dir && access(path, Access::EXEC_OK).is_err() }
    }

    pub(super) fn encoded(&self) -> Vec<u8> {
        vec![self.is_dir.into(), u8::from(self.is_refused) | u8::from(self.is_closed) << 1]
    }
}

/// Whether a directory is writable, or else the nearest parent that it would be made in, and
/// whether the programs that are built there are kept from running.
fn usability_of_cache(dir: &Path) -> Vec<u8> {
    let nearest = dir.ancestors().find(|it| it.symlink_metadata().is_ok()).unwrap_or(dir);
    let Writable { is_dir, is_refused, is_closed } = Writable::at(nearest);
    let is_writable = is_dir && !is_refused && !is_closed;
    vec![is_writable.into(), confinement::is_mounted_without_exec(nearest).into()]
}

/// The [`width`] of stdout and stderr.
pub(crate) fn output_widths() -> [u16; 2] {
    [width(io::stdout().as_fd()), width(io::stderr().as_fd())]
}

/// The columns of a terminal, or 0 for another stream.
fn width(stream: BorrowedFd<'_>) -> u16 {
    rustix::termios::tcgetwinsize(stream).map_or(0, |size| size.ws_col)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_shared_temporary_directory_is_near_only_as_the_parent() {
        let folder = tempfile::tempdir().unwrap();
        let top = folder.path().canonicalize().unwrap();
        let alias_from = |workspace: &str| {
            let dirs = BaseDirs { workspace: top.join(workspace), home: None };
            relative_place(&dirs.portable_name(&top), &dirs)
        };
        assert_eq!(alias_from("a/app").unwrap(), b"../../");
        fs::set_permissions(&top, fs::Permissions::from_mode(0o1777)).unwrap();
        assert_eq!(alias_from("a/app"), None);
        assert_eq!(alias_from("app").unwrap(), b"../");
    }
}
