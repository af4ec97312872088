//! [`LastCall`] lets the supervisor resume the call that the observer was handling when it was
//! killed. The kernel gives a notification out only once, so its thread would wait for ever.

use std::io;
use std::os::fd::BorrowedFd;
use std::ptr::{NonNull, null_mut};
use std::sync::atomic::{AtomicU64, Ordering};

/// The id of the notification that was received last, in memory that forked processes share.
pub(crate) struct LastCall(NonNull<AtomicU64>);

// SAFETY: it owns its memory, which is used only as an atomic number.
unsafe impl Send for LastCall {}
// SAFETY: as above.
unsafe impl Sync for LastCall {}

impl LastCall {
    pub(crate) fn new() -> io::Result<Self> {
        let (access, flags) =
            (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_SHARED | libc::MAP_ANONYMOUS);
        // SAFETY: the kernel chooses an address at which nothing is mapped.
        let address = unsafe { libc::mmap(null_mut(), size_of::<u64>(), access, flags, -1, 0) };
        let mapped = NonNull::new(address.cast()).filter(|_| address != libc::MAP_FAILED);
        mapped.map(Self).ok_or_else(io::Error::last_os_error)
    }

    pub(crate) fn set(&self, id: u64) {
        self.id().store(id, Ordering::Relaxed);
    }

    /// Resumes that call if it still waits, or one that was received just after it. Ids count up,
    /// and the kernel refuses a response to a call that nobody has received.
    pub(crate) fn resume(&self, listener: BorrowedFd<'_>) {
        let last = self.id().load(Ordering::Relaxed);
        for offset in 0..=MAX_SKIPPED_IDS {
            super::respond(listener, last.wrapping_add(offset), None);
        }
    }

    fn id(&self) -> &AtomicU64 {
        // SAFETY: the memory is aligned, was zeroed by the kernel, and is mapped until the drop.
        unsafe { self.0.as_ref() }
    }
}

impl Drop for LastCall {
    fn drop(&mut self) {
        // SAFETY: `new` has mapped this, and no reference to it is left.
        unsafe { libc::munmap(self.0.as_ptr().cast(), size_of::<u64>()) };
    }
}

/// Calls that a signal has cancelled before they were received leave gaps between ids.
const MAX_SKIPPED_IDS: u64 = 64;
