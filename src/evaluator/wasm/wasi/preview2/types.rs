//! The Rust counterparts of the types of WASI preview 2. Wasmtime compares their names, and the
//! order of their cases and fields, with what a component imports.

#![expect(dead_code, reason = "a type must have all its cases and fields, used or not")]

use wasmtime::component::{ComponentType, Lift, Lower, Resource, flags};

use super::super::super::host_call::Errno;
use super::super::fs::{Entry, NewTime};

// The types of resources.
pub(super) struct Descriptor;
pub(super) struct DirectoryEntryStream;
pub(super) struct InputStream;
pub(super) struct IoError;
pub(super) struct OutputStream;
pub(super) struct Pollable;
pub(super) struct TerminalInput;
pub(super) struct TerminalOutput;

#[derive(Clone, Copy, ComponentType, Lift, Lower)]
#[component(record)]
pub(super) struct Datetime {
    seconds: u64,
    nanoseconds: u32,
}

impl Datetime {
    pub(super) fn from_nanos(nanos: u64) -> Self {
        let time = std::time::Duration::from_nanos(nanos);
        Self { seconds: time.as_secs(), nanoseconds: time.subsec_nanos() }
    }
}

#[derive(ComponentType, Lower)]
#[component(variant)]
pub(super) enum StreamError {
    #[component(name = "last-operation-failed")]
    Failed(Resource<IoError>),
    #[component(name = "closed")]
    Closed,
}

#[derive(ComponentType, Lift)]
#[component(variant)]
pub(super) enum NewTimestamp {
    #[component(name = "no-change")]
    NoChange,
    #[component(name = "now")]
    Now,
    #[component(name = "timestamp")]
    Timestamp(Datetime),
}

impl TryFrom<NewTimestamp> for NewTime {
    type Error = Errno;

    fn try_from(time: NewTimestamp) -> Result<Self, Errno> {
        match time {
            NewTimestamp::NoChange => Ok(Self::Unchanged),
            NewTimestamp::Now => Ok(Self::Now),
            NewTimestamp::Timestamp(Datetime { nanoseconds: 1_000_000_000.., .. }) => {
                Err(Errno::Inval)
            }
            NewTimestamp::Timestamp(Datetime { seconds, nanoseconds }) => {
                let nanos = std::time::Duration::new(seconds, nanoseconds).as_nanos();
                nanos.try_into().map(Self::At).map_err(|_| Errno::Inval)
            }
        }
    }
}

#[derive(ComponentType, Lower)]
#[component(record)]
pub(super) struct DescriptorStat {
    #[component(name = "type")]
    pub(super) kind: DescriptorType,
    #[component(name = "link-count")]
    pub(super) link_count: u64,
    pub(super) size: u64,
    #[component(name = "data-access-timestamp")]
    pub(super) accessed: Option<Datetime>,
    #[component(name = "data-modification-timestamp")]
    pub(super) modified: Option<Datetime>,
    #[component(name = "status-change-timestamp")]
    pub(super) changed: Option<Datetime>,
}

#[derive(ComponentType, Lower)]
#[component(record)]
pub(super) struct DirectoryEntry {
    #[component(name = "type")]
    pub(super) kind: DescriptorType,
    pub(super) name: String,
}

#[derive(ComponentType, Lower)]
#[component(record)]
pub(super) struct MetadataHash {
    pub(super) lower: u64,
    pub(super) upper: u64,
}

/// Defines an enum from its cases and their names in WIT.
macro_rules! wit_enum {
    ($name:ident { $($case:ident = $text:tt,)+ }) => {
        #[derive(Clone, Copy, ComponentType, Lift, Lower)]
        #[component(enum)]
        #[repr(u8)]
        pub(super) enum $name {
            $(#[component(name = $text)] $case,)+
        }
    };
}

wit_enum! {
    Advice {
        Normal = "normal", Sequential = "sequential", Random = "random", WillNeed = "will-need",
        DontNeed = "dont-need", NoReuse = "no-reuse",
    }
}

wit_enum! {
    DescriptorType {
        Unknown = "unknown", BlockDevice = "block-device", CharacterDevice = "character-device",
        Directory = "directory", Fifo = "fifo", SymbolicLink = "symbolic-link",
        RegularFile = "regular-file", Socket = "socket",
    }
}

wit_enum! {
    ErrorCode {
        Access = "access", WouldBlock = "would-block", Already = "already",
        BadDescriptor = "bad-descriptor", Busy = "busy", Deadlock = "deadlock", Quota = "quota",
        Exist = "exist", FileTooLarge = "file-too-large",
        IllegalByteSequence = "illegal-byte-sequence", InProgress = "in-progress",
        Interrupted = "interrupted", Invalid = "invalid", Io = "io", IsDirectory = "is-directory",
        Loop = "loop", TooManyLinks = "too-many-links", MessageSize = "message-size",
        NameTooLong = "name-too-long", NoDevice = "no-device", NoEntry = "no-entry",
        NoLock = "no-lock", InsufficientMemory = "insufficient-memory",
        InsufficientSpace = "insufficient-space", NotDirectory = "not-directory",
        NotEmpty = "not-empty", NotRecoverable = "not-recoverable", Unsupported = "unsupported",
        NoTty = "no-tty", NoSuchDevice = "no-such-device", Overflow = "overflow",
        NotPermitted = "not-permitted", Pipe = "pipe", ReadOnly = "read-only",
        InvalidSeek = "invalid-seek", TextFileBusy = "text-file-busy", CrossDevice = "cross-device",
    }
}

flags! {
    DescriptorFlags {
        #[component(name = "read")]
        const READ;
        #[component(name = "write")]
        const WRITE;
        #[component(name = "file-integrity-sync")]
        const FILE_INTEGRITY_SYNC;
        #[component(name = "data-integrity-sync")]
        const DATA_INTEGRITY_SYNC;
        #[component(name = "requested-write-sync")]
        const REQUESTED_WRITE_SYNC;
        #[component(name = "mutate-directory")]
        const MUTATE_DIRECTORY;
    }
}

flags! {
    PathFlags {
        #[component(name = "symlink-follow")]
        const SYMLINK_FOLLOW;
    }
}

flags! {
    OpenFlags {
        #[component(name = "create")]
        const CREATE;
        #[component(name = "directory")]
        const DIRECTORY;
        #[component(name = "exclusive")]
        const EXCLUSIVE;
        #[component(name = "truncate")]
        const TRUNCATE;
    }
}

impl From<Entry> for DescriptorType {
    fn from(entry: Entry) -> Self {
        match entry {
            Entry::Directory(_) => Self::Directory,
            Entry::File(_) => Self::RegularFile,
        }
    }
}

impl From<Errno> for ErrorCode {
    fn from(errno: Errno) -> Self {
        match errno {
            Errno::Badf => Self::BadDescriptor,
            Errno::Busy => Self::Busy,
            Errno::Exist => Self::Exist,
            Errno::Ilseq => Self::IllegalByteSequence,
            Errno::Inval => Self::Invalid,
            Errno::Isdir => Self::IsDirectory,
            // Preview 2 has no code for too many open files.
            Errno::Mfile => Self::Quota,
            Errno::Nametoolong => Self::NameTooLong,
            Errno::Noent => Self::NoEntry,
            Errno::Nospc => Self::InsufficientSpace,
            Errno::Notdir => Self::NotDirectory,
            Errno::Notempty => Self::NotEmpty,
            Errno::Notsock | Errno::Notsup => Self::Unsupported,
            Errno::Spipe => Self::InvalidSeek,
            Errno::Rofs => Self::ReadOnly,
            Errno::Notcapable | Errno::Perm => Self::NotPermitted,
        }
    }
}
