//! Restores the cached outputs of a build task into its workspace (the task's root directory), all
//! or nothing. `TaskCache::restore` calls it with a *result*, the message of Bazel's remote API
//! that lists the outputs with their digests.
//!
//! The outputs are first built in a temporary staging directory inside the workspace. Then the old
//! outputs are renamed away and the new ones into place. If a rename fails, the earlier ones are
//! undone.
//!
//! Results come from other machines and are not trusted: paths, symlink targets and digests are all
//! verified. In this file a `name` is relative to the workspace, and a `path` is in the staging
//! directory.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bazel_remote_apis::build::bazel::remote::execution::v2 as api;
use futures::stream::{FuturesUnordered, StreamExt};
use prost::Message;

use super::client::{CONCURRENT_TRANSFERS, Client};
use super::error::TaskError;
use super::outputs::{self, Blobs, Source, check_symlink, digest, file_digest};

/// Maximum number of files, directories and symlinks in a result. A tree can refer to the same
/// subdirectory many times, so a small message can expand exponentially.
const MAX_ENTRIES: usize = 1_000_000;

/// Maximum length of a directory's path (Linux's `PATH_MAX`). It bounds the depth of a tree.
const MAX_PATH_BYTES: usize = 4096;

/// Something to create in the staging directory.
enum Entry {
    Directory {
        mode: u32,
    },
    /// `inline` is the content if the result itself contains it, and otherwise empty.
    File {
        digest: api::Digest,
        inline: Vec<u8>,
        mode: u32,
    },
    /// A symlink with this target.
    Symlink(String),
}

/// The validated steps of a restore.
#[derive(Default)]
struct Plan {
    /// What to create, by path. The order puts each directory before its contents.
    entries: BTreeMap<PathBuf, Entry>,
    /// One move for each top-level output.
    moves: Vec<Move>,
}

/// The rename of one output from the staging directory into the workspace.
struct Move {
    staged: PathBuf,
    name: String,
}

/// Puts the outputs of `result` into the workspace. Files whose content is in `local`, the outputs
/// that the workspace already has, are copied from there, and not fetched.
pub(super) async fn restore(
    client: &Client,
    workspace: &Path,
    result: &api::ActionResult,
    local: Blobs,
) -> Result<(), TaskError> {
    let staging = tempfile::Builder::new().prefix(".evalmesh-").tempdir_in(workspace);
    let staging = staging.map_err(TaskError::io("write to", workspace))?;
    let plan = make_plan(client, workspace, staging.path(), result).await?;
    let plan = Arc::new(plan);
    let shared_plan = Arc::clone(&plan);
    super::blocking(move || shared_plan.create_dirs()).await?;
    create_files(client, &plan, &local).await?;
    let workspace = workspace.to_owned();
    super::blocking(move || {
        plan.create_symlinks_and_set_modes()?;
        let backup = staging.path().join("old");
        fs::create_dir(&backup).map_err(TaskError::io("create", &backup))?;
        // The old outputs are deleted with the staging directory.
        let moved = move_all(&workspace, &plan.moves, &backup);
        if moved.is_err() && fs::remove_dir(&backup).is_err() {
            // An old output could not be moved back, so it must not be deleted.
            let kept = staging.keep();
            tracing::error!(dir = %kept.display(), "old outputs of a task are in this directory");
        }
        moved
    })
    .await
}

/// After an error no further file is begun, but those under way are finished. Otherwise one could
/// appear while the staging directory is being removed, which would then stay.
async fn create_files(client: &Client, plan: &Plan, local: &Blobs) -> Result<(), TaskError> {
    let mut waiting = plan.entries.iter();
    let mut running = FuturesUnordered::new();
    let mut result = Ok(());
    loop {
        while result.is_ok()
            && running.len() < CONCURRENT_TRANSFERS
            && let Some((path, entry)) = waiting.next()
        {
            running.push(create_file(client, path, entry, local));
        }
        match running.next().await {
            Some(created) => result = result.and(created),
            None => return result,
        }
    }
}

/// Validates `result` and lists what to create. Downloads directory listings, but writes nothing.
async fn make_plan(
    client: &Client,
    workspace: &Path,
    staging: &Path,
    result: &api::ActionResult,
) -> Result<Plan, TaskError> {
    let mut plan = Plan::default();
    for file in &result.output_files {
        let path = plan.add_output(workspace, staging, &file.path)?;
        let inline = file.contents.clone();
        let entry = file_entry(
            file.digest.as_ref(),
            inline,
            file.is_executable,
            file.node_properties.as_ref(),
        )?;
        plan.add(path, entry)?;
    }
    for output in &result.output_symlinks {
        let path = plan.add_output(workspace, staging, &output.path)?;
        check_symlink(Path::new(&output.path), &output.target)?;
        plan.add(path, Entry::Symlink(output.target.clone()))?;
    }
    for output in &result.output_directories {
        let path = plan.add_output(workspace, staging, &output.path)?;
        let no_tree = || TaskError::Malformed(format!("`{}` has no content", output.path));
        let tree = client.download_bytes(output.tree_digest.as_ref().ok_or_else(no_tree)?).await?;
        let tree = api::Tree::decode(tree).map_err(|_| no_tree())?;
        let children = tree.children.into_iter();
        let children = children.map(|it| (digest(&it.encode_to_vec()).hash, it)).collect();
        let root = tree.root.ok_or_else(no_tree)?;
        plan.add_tree(path, Path::new(&output.path), &root, &children)?;
    }
    Ok(plan)
}

impl Plan {
    fn create_dirs(&self) -> Result<(), TaskError> {
        for (path, entry) in &self.entries {
            if let Entry::Directory { .. } = entry {
                fs::create_dir(path).map_err(TaskError::io("create", path))?;
            }
        }
        Ok(())
    }

    /// Makes the symlinks and sets all modes. Symlinks come last, so that no file is written
    /// through one.
    fn create_symlinks_and_set_modes(&self) -> Result<(), TaskError> {
        for (path, entry) in &self.entries {
            match entry {
                Entry::Symlink(target) => {
                    create_symlink(target, path).map_err(TaskError::io("create", path))?;
                }
                Entry::Directory { mode } | Entry::File { mode, .. } => {
                    set_mode(path, *mode).map_err(TaskError::io("change the mode of", path))?;
                }
            }
        }
        Ok(())
    }

    /// Plans the move of a top-level output, and returns its path in the staging directory.
    fn add_output(
        &mut self,
        workspace: &Path,
        staging: &Path,
        name: &str,
    ) -> Result<PathBuf, TaskError> {
        let path = staging.join(self.moves.len().to_string());
        // Reject a bad name before anything is downloaded.
        outputs::resolve(workspace, name)?;
        self.moves.push(Move { staged: path.clone(), name: name.to_owned() });
        Ok(path)
    }

    fn add(&mut self, path: PathBuf, entry: Entry) -> Result<(), TaskError> {
        if self.entries.len() >= MAX_ENTRIES {
            return Err(TaskError::Malformed(format!("it has more than {MAX_ENTRIES} files")));
        }
        let duplicate = TaskError::Malformed(format!("{} is listed twice", path.display()));
        match self.entries.insert(path, entry) {
            None => Ok(()),
            Some(_) => Err(duplicate),
        }
    }

    /// Adds a directory recursively. `children` has all directories of the tree, by hash.
    fn add_tree(
        &mut self,
        path: PathBuf,
        name: &Path,
        root: &api::Directory,
        children: &BTreeMap<String, api::Directory>,
    ) -> Result<(), TaskError> {
        let mut pending = vec![(path, name.to_owned(), root)];
        while let Some((path, name, dir)) = pending.pop() {
            for child in &dir.directories {
                let (path, name) = join_child(&path, &name, &child.name)?;
                let hash = child.digest.as_ref().map_or("", |digest| &digest.hash);
                let malformed =
                    || TaskError::Malformed(format!("{} has no content", name.display()));
                let path_fits = name.as_os_str().len() <= MAX_PATH_BYTES;
                let child = children.get(hash).filter(|_| path_fits).ok_or_else(malformed)?;
                pending.push((path, name, child));
            }
            self.add_dir(path, &name, dir)?;
        }
        Ok(())
    }

    /// Adds a directory with its files and symlinks.
    fn add_dir(
        &mut self,
        path: PathBuf,
        name: &Path,
        dir: &api::Directory,
    ) -> Result<(), TaskError> {
        for file in &dir.files {
            let (path, _) = join_child(&path, name, &file.name)?;
            let properties = file.node_properties.as_ref();
            let entry =
                file_entry(file.digest.as_ref(), Vec::new(), file.is_executable, properties)?;
            self.add(path, entry)?;
        }
        for link in &dir.symlinks {
            let (path, name) = join_child(&path, name, &link.name)?;
            check_symlink(&name, &link.target)?;
            self.add(path, Entry::Symlink(link.target.clone()))?;
        }
        // The owner keeps all permissions, so that the directory can be filled and removed.
        let mode = mode(dir.node_properties.as_ref(), 0o755) | 0o700;
        self.add(path, Entry::Directory { mode })
    }
}

/// Appends `file_name` to the `path` and the `name` of a directory. Fails unless it is a single,
/// normal path component.
fn join_child(path: &Path, name: &Path, file_name: &str) -> Result<(PathBuf, PathBuf), TaskError> {
    if file_name.is_empty()
        || file_name == "."
        || file_name == ".."
        || file_name.contains(['/', '\\'])
    {
        return Err(TaskError::Outside(format!("{}/{file_name}", name.display())));
    }
    Ok((path.join(file_name), name.join(file_name)))
}

/// The permissions in `properties` without setuid, setgid and sticky, or else `default`.
fn mode(properties: Option<&api::NodeProperties>, default: u32) -> u32 {
    let mode = properties.and_then(|it| it.unix_mode.as_ref());
    mode.map_or(default, |mode| mode.value & 0o777)
}

fn file_entry(
    digest: Option<&api::Digest>,
    inline: Vec<u8>,
    is_executable: bool,
    properties: Option<&api::NodeProperties>,
) -> Result<Entry, TaskError> {
    let digest = digest.ok_or_else(|| TaskError::Malformed("a file has no digest".to_owned()))?;
    let mode = mode(properties, if is_executable { 0o755 } else { 0o644 });
    Ok(Entry::File { digest: digest.clone(), inline, mode })
}

/// Creates a file from the cheapest source: a local file with the same hash, inline content, or a
/// download. Does nothing for other kinds of entries.
async fn create_file(
    client: &Client,
    path: &Path,
    entry: &Entry,
    local: &Blobs,
) -> Result<(), TaskError> {
    let Entry::File { digest: expected, inline, .. } = entry else { return Ok(()) };
    if let Some((_, Source::File(from))) = local.get(&expected.hash) {
        let (from, to, expected) = (from.clone(), path.to_owned(), expected.clone());
        let copy = move || {
            let is_verified =
                fs::copy(from, &to).is_ok() && file_digest(&to).is_ok_and(|it| it == expected);
            if !is_verified {
                // The local file was changed or deleted after it was hashed.
                let _ = fs::remove_file(&to);
            }
            Ok(is_verified)
        };
        if super::blocking(copy).await? {
            return Ok(());
        }
    }
    if !inline.is_empty() && digest(inline) == *expected {
        return tokio::fs::write(path, inline).await.map_err(TaskError::io("write", path));
    }
    let file = tokio::fs::File::create(path).await.map_err(TaskError::io("create", path))?;
    client.download(expected, file, path).await
}

/// Moves each output to its destination, and what was there into `backup`. Undoes all moves if one
/// fails.
fn move_all(workspace: &Path, moves: &[Move], backup: &Path) -> Result<(), TaskError> {
    let mut undo = Vec::new();
    let mut rename = |from: &Path, to: &Path| {
        fs::rename(from, to).map_err(TaskError::io("write", to))?;
        undo.push((to.to_owned(), from.to_owned()));
        Ok(())
    };
    let done = moves.iter().enumerate().try_for_each(|(number, Move { staged, name })| {
        // Check the name again: an earlier move may have turned one of its parents into a symlink.
        let destination = &outputs::resolve(workspace, name)?;
        if let Some(parent) = destination.parent() {
            fs::create_dir_all(parent).map_err(TaskError::io("create", parent))?;
        }
        if fs::symlink_metadata(destination).is_ok() {
            rename(destination, &backup.join(number.to_string()))?;
        }
        rename(staged, destination)
    });
    if done.is_err() {
        for (from, to) in undo.iter().rev() {
            // If this fails, the caller finds `backup` not empty and keeps it.
            let _ = fs::rename(from, to);
        }
    }
    done
}

#[cfg(unix)]
fn create_symlink(target: &str, path: &Path) -> std::io::Result<()> {
    std::os::unix::fs::symlink(target, path)
}

#[cfg(not(unix))]
fn create_symlink(_: &str, _: &Path) -> std::io::Result<()> {
    Err(std::io::ErrorKind::Unsupported.into())
}

#[cfg(unix)]
fn set_mode(path: &Path, mode: u32) -> std::io::Result<()> {
    fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(mode))
}

#[cfg(not(unix))]
fn set_mode(_: &Path, _: u32) -> std::io::Result<()> {
    Ok(())
}
