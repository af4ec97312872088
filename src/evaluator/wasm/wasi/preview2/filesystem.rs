//! `wasi:filesystem`, on the file system and descriptor table of preview 1. A `descriptor` resource
//! holds the number of a descriptor.

use wasmtime::component::{
    ComponentNamedList, Lift, Linker, Lower, Resource, ResourceType, WasmList, WasmStr,
};
use wasmtime::{Error, Result};

use super::super::super::budget::Usage;
use super::super::super::host_call::{Errno, HostError};
use super::super::super::termination::contract_violation;
use super::super::Wasi;
use super::super::abi::{oflags, rights};
use super::super::fds::{Fd, FdKind};
use super::super::fs::{Entry, ROOT_INODE, Resolved};
use super::handles::{Handle, invalid};
use super::streams::chunk;
use super::types::{
    Advice, Datetime, Descriptor, DescriptorFlags, DescriptorStat, DescriptorType, DirectoryEntry,
    DirectoryEntryStream, ErrorCode, InputStream, IoError, MetadataHash, NewTimestamp, OpenFlags,
    OutputStream, PathFlags,
};
use super::{Context, HasWasi, Interface, define, define_resource, interface, wasi};
use crate::limits::MAX_PATH;
use crate::request::WasmAbi;

type This = Resource<Descriptor>;

/// Why a method did not succeed.
enum Failure {
    /// The program gets an error code.
    Code(Errno),
    /// The program ends.
    End(Error),
}

impl From<Errno> for Failure {
    fn from(errno: Errno) -> Self {
        Self::Code(errno)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::End(error)
    }
}

impl From<HostError> for Failure {
    fn from(error: HostError) -> Self {
        match error {
            HostError::Errno(errno) => Self::Code(errno),
            HostError::Stop(stop) => Self::End(Error::new(stop)),
        }
    }
}

pub(super) fn add_to_linker(linker: &mut Linker<impl HasWasi>) -> Result<()> {
    define(&mut interface(linker, "filesystem/preopens")?, "get-directories", |cx, ()| {
        let wasi = wasi(cx)?;
        match wasi.open(Fd::directory(ROOT_INODE, String::new(), wasi.abi)) {
            Ok(fd) => Ok(vec![(This::new_own(fd), "/".to_owned())]),
            Err(HostError::Stop(stop)) => Err(Error::new(stop)),
            Err(HostError::Errno(_)) => Err(contract_violation("more than 1,024 descriptors")),
        }
    })?;
    let types = &mut interface(linker, "filesystem/types")?;
    types.resource("descriptor", ResourceType::host::<Descriptor>(), |mut cx, fd| {
        wasi(&mut cx)?.close(fd).map_err(|_| invalid())
    })?;
    define(types, "filesystem-error-code", |cx, (error,): (Resource<IoError>,)| {
        let Handle::Error(errno) = wasi(cx)?.handles.get(&error)? else { return Err(invalid()) };
        Ok(Some(ErrorCode::from(*errno)))
    })?;
    add_contents(types)?;
    add_metadata(types)?;
    add_listings(types)?;
    add_paths(types)
}

/// Defines a method of `descriptor` whose result may be an `error-code`.
fn method<T: HasWasi, P: ComponentNamedList + Lift + 'static, R: Lower + 'static>(
    types: &mut Interface<'_, T>,
    name: &str,
    function: impl Fn(&mut Context<'_, T>, P) -> Result<R, Failure> + Send + Sync + 'static,
) -> Result<()> {
    define(types, &format!("[method]descriptor.{name}"), move |cx, params| {
        match function(cx, params) {
            Ok(value) => Ok(Ok(value)),
            Err(Failure::Code(errno)) => Ok(Err(ErrorCode::from(errno))),
            Err(Failure::End(error)) => Err(error),
        }
    })
}

/// Reading and writing files.
fn add_contents(types: &mut Interface<'_, impl HasWasi>) -> Result<()> {
    method(types, "read-via-stream", |cx, (this, offset): (This, u64)| {
        open_stream::<InputStream>(cx, &this, rights::FD_READ, Some(offset))
    })?;
    method(types, "write-via-stream", |cx, (this, offset): (This, u64)| {
        open_stream::<OutputStream>(cx, &this, rights::FD_WRITE, Some(offset))
    })?;
    method(types, "append-via-stream", |cx, (this,): (This,)| {
        open_stream::<OutputStream>(cx, &this, rights::FD_WRITE, None)
    })?;
    method(types, "read", |cx, (this, len, offset): (This, u64, u64)| {
        let wasi = wasi(cx)?;
        let (id, _) = wasi.file(this.rep(), rights::FD_READ)?;
        wasi.fs.check_offset(offset)?;
        let bytes = chunk(wasi.fs.contents(id), offset, len);
        Ok((bytes.to_vec(), offset + bytes.len() as u64 >= wasi.fs.len(id)))
    })?;
    method(types, "write", |cx, (this, list, offset): (This, WasmList<u8>, u64)| {
        let bytes = chunk(list.as_le_slice(&*cx), 0, u64::MAX).to_vec();
        let wasi = wasi(cx)?;
        let (id, _) = wasi.file(this.rep(), rights::FD_WRITE)?;
        if !bytes.is_empty() {
            wasi.fs.write(id, offset, &bytes)?;
        }
        Ok(bytes.len() as u64)
    })?;
    method(types, "set-size", |cx, (this, size): (This, u64)| {
        let wasi = wasi(cx)?;
        let (id, _) = wasi.file(this.rep(), rights::FD_WRITE)?;
        Ok(wasi.fs.resize(id, size)?)
    })?;
    method(types, "advise", |cx, (this, ..): (This, u64, u64, Advice)| {
        let wasi = wasi(cx)?;
        let is_directory = matches!(wasi.directory(this.rep()), Ok(_) | Err(Errno::Noent));
        Ok(wasi.refuse_if(is_directory, Errno::Badf)?)
    })?;
    method(types, "sync", |_, _: (This,)| Ok(()))?;
    method(types, "sync-data", |_, _: (This,)| Ok(()))
}

fn open_stream<T: 'static>(
    cx: &mut Context<'_, impl HasWasi>,
    this: &This,
    right: u64,
    position: Option<u64>,
) -> Result<Resource<T>, Failure> {
    let wasi = wasi(cx)?;
    let (id, _) = wasi.file(this.rep(), right)?;
    Ok(wasi.new_handle(Handle::File(id, position))?)
}

fn add_metadata(types: &mut Interface<'_, impl HasWasi>) -> Result<()> {
    method(types, "get-flags", |cx, (this,): (This,)| {
        let fd = wasi(cx)?.fd(this.rep())?;
        if let FdKind::Directory { .. } = fd.kind {
            return Ok(DescriptorFlags::READ | DescriptorFlags::MUTATE_DIRECTORY);
        }
        let granted = ACCESS.into_iter().filter(|(_, right)| fd.rights & right != 0);
        Ok(granted.fold(DescriptorFlags::empty(), |flags, (flag, _)| flags | flag))
    })?;
    method(types, "get-type", |cx, (this,): (This,)| {
        Ok(DescriptorType::from(wasi(cx)?.entry_of(&this)?))
    })?;
    method(types, "stat", |cx, (this,): (This,)| {
        let wasi = wasi(cx)?;
        Ok(wasi.stat(wasi.entry_of(&this)?))
    })?;
    method(types, "stat-at", |cx, (this, _, path): (This, PathFlags, WasmStr)| {
        let entry = entry_at(cx, &this, &path)?;
        Ok(wasi(cx)?.stat(entry))
    })?;
    // C libraries use the hash as the inode.
    let hash = |entry: Entry| MetadataHash { lower: entry.inode(), upper: 0 };
    method(types, "metadata-hash", move |cx, (this,): (This,)| {
        Ok(hash(wasi(cx)?.entry_of(&this)?))
    })?;
    method(types, "metadata-hash-at", move |cx, (this, _, path): (This, PathFlags, WasmStr)| {
        entry_at(cx, &this, &path).map(hash)
    })?;
    define(types, "[method]descriptor.is-same-object", |cx, (this, other): (This, This)| {
        let wasi = wasi(cx)?;
        Ok(wasi.entry_of(&this).is_ok_and(|entry| wasi.entry_of(&other) == Ok(entry)))
    })?;
    method(types, "set-times", |cx, (this, accessed, modified): (This, _, _)| {
        let wasi = wasi(cx)?;
        if wasi.abi >= WasmAbi::V3 {
            wasi.set_times(wasi.entry_of(&this)?, accessed, modified)?;
        }
        Ok(())
    })?;
    method(types, "set-times-at", |cx, params| {
        let (this, _, path, accessed, modified): (This, PathFlags, WasmStr, _, _) = params;
        let entry = entry_at(cx, &this, &path)?;
        let wasi = wasi(cx)?;
        if wasi.abi >= WasmAbi::V3 {
            wasi.set_times(entry, accessed, modified)?;
        }
        Ok(())
    })
}

fn add_listings(types: &mut Interface<'_, impl HasWasi>) -> Result<()> {
    define_resource::<DirectoryEntryStream>(types, "directory-entry-stream")?;
    method(types, "read-directory", |cx, (this,): (This,)| {
        let wasi = wasi(cx)?;
        wasi.entry_of(&this)?;
        let mut entries = match wasi.directory(this.rep()) {
            // A directory is empty when it is removed.
            Err(Errno::Noent) => Vec::new(),
            path => wasi.fs.list(path?),
        };
        entries.reverse();
        Ok(wasi.new_handle::<DirectoryEntryStream>(Handle::Listing(entries))?)
    })?;
    let next = "[method]directory-entry-stream.read-directory-entry";
    define(types, next, |cx, (listing,): (Resource<DirectoryEntryStream>,)| {
        let wasi = wasi(cx)?;
        let Handle::Listing(entries) = wasi.handles.get(&listing)? else { return Err(invalid()) };
        let entry = entries.pop().map(|(name, entry)| DirectoryEntry { kind: entry.into(), name });
        if let Some(entry) = &entry {
            wasi.budget.refund(Usage::name(&entry.name));
            // Only the rest of the list is still charged.
            entries.shrink_to(entries.len().next_power_of_two());
        }
        Ok(Ok::<_, ErrorCode>(entry))
    })
}

/// The flags of a descriptor with their rights in preview 1.
const ACCESS: [(DescriptorFlags, u64); 2] =
    [(DescriptorFlags::READ, rights::FD_READ), (DescriptorFlags::WRITE, rights::FD_WRITE)];

/// The flags of `open-at` with their values in preview 1.
const OPEN_FLAGS: [(OpenFlags, u16); 4] = [
    (OpenFlags::CREATE, oflags::CREAT),
    (OpenFlags::DIRECTORY, oflags::DIRECTORY),
    (OpenFlags::EXCLUSIVE, oflags::EXCL),
    (OpenFlags::TRUNCATE, oflags::TRUNC),
];

/// Opening, creating, moving and removing. There are no links.
fn add_paths(types: &mut Interface<'_, impl HasWasi>) -> Result<()> {
    method(types, "open-at", |cx, params| {
        let (this, _, path, how, access): (This, PathFlags, WasmStr, OpenFlags, DescriptorFlags) =
            params;
        let oflags = OPEN_FLAGS.iter().filter(|(flag, _)| how.contains(*flag)).map(|it| it.1);
        let rights = ACCESS.iter().filter(|(flag, _)| access.contains(*flag)).map(|it| it.1);
        let (path, oflags) = (read_path(cx, &path)?, oflags.sum::<u16>().into());
        let wasi = wasi(cx)?;
        let opening = wasi.check_open(this.rep(), &path, oflags, rights.sum(), 0)?;
        Ok(This::new_own(wasi.open_path(opening)?))
    })?;
    method(types, "create-directory-at", |cx, (this, path): (This, WasmStr)| {
        let path = resolve(cx, &this, &path)?.path;
        Ok(wasi(cx)?.fs.create_directory(&path)?)
    })?;
    method(types, "remove-directory-at", |cx, (this, path): (This, WasmStr)| {
        let path = resolve(cx, &this, &path)?;
        Ok(wasi(cx)?.remove_directory(&path)?)
    })?;
    method(types, "unlink-file-at", |cx, (this, path): (This, WasmStr)| {
        let path = resolve(cx, &this, &path)?;
        Ok(wasi(cx)?.unlink(&path)?)
    })?;
    method(types, "rename-at", |cx, (this, from, other, to): (This, WasmStr, This, WasmStr)| {
        let (from, to) = (resolve(cx, &this, &from)?, resolve(cx, &other, &to)?);
        Ok(wasi(cx)?.rename(&from, &to)?)
    })?;
    method::<_, _, String>(types, "readlink-at", |cx, (this, path): (This, WasmStr)| {
        entry_at(cx, &this, &path)?;
        Err(Errno::Inval.into())
    })?;
    method::<_, _, ()>(types, "link-at", |_, _: (This, PathFlags, WasmStr, This, WasmStr)| {
        Err(Errno::Notsup.into())
    })?;
    method::<_, _, ()>(types, "symlink-at", |_, _: (This, WasmStr, WasmStr)| {
        Err(Errno::Notsup.into())
    })
}

fn read_path(cx: &Context<'_, impl HasWasi>, path: &WasmStr) -> Result<String, Failure> {
    let path = path.to_str(cx)?;
    if path.len() > MAX_PATH { Err(Errno::Nametoolong.into()) } else { Ok(path.into_owned()) }
}

fn resolve(
    cx: &mut Context<'_, impl HasWasi>,
    directory: &This,
    path: &WasmStr,
) -> Result<Resolved, Failure> {
    let path = read_path(cx, path)?;
    let wasi = wasi(cx)?;
    Ok(wasi.fs.resolve(wasi.directory(directory.rep())?, &path)?)
}

fn entry_at(
    cx: &mut Context<'_, impl HasWasi>,
    directory: &This,
    path: &WasmStr,
) -> Result<Entry, Failure> {
    let path = resolve(cx, directory, path)?;
    Ok(wasi(cx)?.existing(&path)?)
}

impl Wasi {
    fn entry_of(&self, descriptor: &This) -> Result<Entry, Errno> {
        self.entry(descriptor.rep())
    }

    fn set_times(
        &mut self,
        entry: Entry,
        accessed: NewTimestamp,
        modified: NewTimestamp,
    ) -> Result<(), Errno> {
        self.fs.set_times(entry, accessed.try_into()?, modified.try_into()?)
    }

    fn stat(&mut self, entry: Entry) -> DescriptorStat {
        let times = self.fs.times(entry);
        DescriptorStat {
            kind: entry.into(),
            link_count: self.fs.link_count(entry),
            size: self.size(entry),
            accessed: Some(Datetime::from_nanos(times.accessed)),
            modified: Some(Datetime::from_nanos(times.modified)),
            changed: Some(Datetime::from_nanos(times.changed)),
        }
    }
}
