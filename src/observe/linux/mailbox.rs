//! Messages from a stand-in to the observer of its process.
//!
//! The stand-in writes its message into a file in memory, and makes an intercepted call that names
//! that file. The observer replaces the content with its reply. This needs no socket, which a
//! sandbox may forbid, and it tells the observer which process is asking.
//!
//! Before it acts on a reply, the stand-in waits for a lock on the file; see [`Hold`]. Unlike a
//! suspended call, that wait ends with a signal, or with the death of the observer.

use std::fs::File;
use std::io::{Read, Seek};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::fs::FileExt;

use rustix::fs::{
    ABS, Access, AtFlags, CWD, FlockOperation, MemfdFlags, accessat, flock, memfd_create,
};
use serde::{Deserialize, Serialize};

use super::calls::int_arg;
use super::inherited::{self, InheritedFiles};
use super::sys::Notification;
use crate::observe::{Command, EventSink, Hold};

/// The mode of the `faccessat` that announces a message. The kernel rejects it. Another value is
/// needed whenever messages change, since a nested evalmesh may be of another version.
const BELL: u16 = 0x6d03;

#[derive(Serialize, Deserialize)]
enum Content {
    /// With the names of the descriptors through which the stand-in's program may get data.
    Message(Vec<u8>, Vec<(RawFd, Vec<u8>)>),
    Reply(Vec<u8>),
}

/// See [`crate::observe::become_stand_in`].
pub(in crate::observe) fn become_stand_in() {
    ring(CWD);
}

/// See [`crate::observe::resign_as_stand_in`].
pub(in crate::observe) fn resign() {
    ring(ABS);
}

pub(super) fn is_resignation(call: &Notification) -> bool {
    is_bell(call) && int_arg(call.args[0]) == ABS.as_raw_fd()
}

/// See [`crate::observe::ask_observer`].
pub(in crate::observe) fn ask(command: &Command, message: Vec<u8>) -> Option<Vec<u8>> {
    let content = Content::Message(message, inherited::inputs_of(command));
    let mut file = File::from(memfd_create("evalmesh", MemfdFlags::CLOEXEC).ok()?);
    write(&file, &content)?;
    ring(file.as_fd());
    match read(&mut file)? {
        Content::Reply(reply) => {
            let _ = rustix::io::retry_on_intr(|| flock(&file, FlockOperation::LockShared));
            Some(reply)
        }
        Content::Message(..) => None,
    }
}

fn ring(mailbox: BorrowedFd<'_>) {
    let _ = accessat(mailbox, "mailbox", Access::from_bits_retain(BELL.into()), AtFlags::empty());
}

pub(super) fn is_bell(call: &Notification) -> bool {
    libc::c_long::from(call.number) == libc::SYS_faccessat
        && int_arg(call.args[2]) == i32::from(BELL)
}

/// Lets the sink reply to the message that a call announces. `None` if it gets no reply.
pub(super) fn serve(
    bell: &Notification,
    inherited: &InheritedFiles,
    sink: &mut dyn EventSink,
) -> Option<()> {
    let path = format!("/proc/{}/fd/{}", bell.pid, int_arg(bell.args[0]));
    // Nothing but a mailbox may be opened, let alone overwritten.
    std::fs::read_link(&path).ok()?.to_str()?.starts_with("/memfd:evalmesh").then_some(())?;
    let mut file = File::options().read(true).write(true).open(path).ok()?;
    let Content::Message(message, descriptors) = read(&mut file)? else { return None };
    let is_watched = |fd: RawFd, name: &[u8]| {
        if fd == 0 { inherited.is_stdin(name) } else { inherited.descriptor(fd) == Some(name) }
    };
    let unwatched = descriptors.iter().filter(|(fd, name)| !is_watched(*fd, name));
    let unwatched: Vec<_> = unwatched.map(|(fd, _)| *fd).collect();
    flock(&file, FlockOperation::NonBlockingLockExclusive).ok()?;
    let hold = Hold { _locked_mailbox: file.try_clone().ok()? };
    let reply = sink.on_message(&message, &unwatched, hold)?;
    write(&file, &Content::Reply(reply))
}

fn read(file: &mut File) -> Option<Content> {
    let mut bytes = Vec::new();
    file.rewind().and_then(|()| file.read_to_end(&mut bytes)).ok()?;
    postcard::from_bytes(&bytes).ok()
}

fn write(file: &File, content: &Content) -> Option<()> {
    file.write_all_at(&postcard::to_vec(content).ok()?, 0).ok()
}
