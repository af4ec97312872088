//! What a stand-in and the observer of its command tell each other.

use std::ffi::OsString;
use std::os::fd::RawFd;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::commands::key::identity::Identity;
use crate::commands::key::streams::Streams;
use crate::observe::{Channel, Untracked};

/// What a program printed, in order.
pub(super) type Chunks = Vec<(Channel, Vec<u8>)>;

#[derive(Serialize, Deserialize)]
pub(super) enum Message {
    Begin(Box<Begin>),
    /// Follows [`Order::Wait`].
    Resume,
    End(End),
}

/// The program that a stand-in is about to run.
#[derive(Serialize, Deserialize)]
pub(super) struct Begin {
    pub(super) program: PathBuf,
    pub(super) argv: Vec<String>,
    pub(super) env: Vec<(OsString, OsString)>,
    pub(super) cwd: PathBuf,
    pub(super) streams: Streams,
    pub(super) identity: Identity,
    /// See [`crate::observe::low_descriptors`].
    pub(super) descriptors: Vec<RawFd>,
    /// Whether it leads a process group, which its child then cannot.
    pub(super) is_leader: bool,
    pub(super) terms: Terms,
}

/// What a nested `evalmesh run` adds to its command.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Terms {
    /// Whether a cached answer must not be used.
    pub(crate) is_fresh: bool,
    /// Whether it has `--accept` or `--max-age`, so that all within it must run too.
    pub(crate) has_own_lookup: bool,
    /// Whether its output goes to a file that it may read.
    pub(crate) may_read_own_output: bool,
    /// The data directory that its option or variable names.
    pub(crate) data_dir: Option<PathBuf>,
}

/// How it has ended.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct End {
    /// `None` after a signal from outside.
    pub(super) code: Option<i32>,
    pub(super) has_crashed: bool,
    pub(super) left_running: bool,
    pub(super) untracked: Vec<Untracked>,
    /// `None` if there was too much.
    pub(super) output: Option<Chunks>,
}

/// The reply to [`Begin`]. Without one, the stand-in becomes the program.
#[derive(Serialize, Deserialize)]
pub(super) enum Order {
    /// It is being looked up. Ask again when that is over.
    Wait,
    /// Run it, and report its end.
    Run,
    /// Its files are restored. Print this, and succeed.
    Print(Chunks),
    /// Some of its files are restored, but not all.
    Fail(String),
    /// It is a test runner. Run it with these options before its own, and report its end.
    RunSuite(Vec<OsString>),
    /// The reply to the end of a test runner: print this, and run it once more.
    RunAgain(String),
}
