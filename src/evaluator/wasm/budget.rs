//! Accounts for the host memory that one evaluation (a run of a wasm program) uses outside its
//! linear memory.
//!
//! Host functions charge the [`Budget`] for what they store on the program's behalf, and refund it
//! when the program frees something. There are two separate limits. *Contents* are standard output
//! and error, file data, and the program's requests for other evaluations, including the replies.
//! *Names* are paths and the entries of directory listings; their limit stops a program from
//! exhausting memory with empty files.
//!
//! Exceeding a limit ends the evaluation with an error, so output is never truncated. Invariant:
//! bytes are charged before they are copied from the program.

use std::cell::Cell;
use std::ops::{Add, AddAssign};
use std::rc::Rc;

use super::limits::{MAX_TOTAL_NAME_BYTES, NAME_OVERHEAD};
use crate::error::LimitHit;
use crate::reply::Reply;

/// The account of one evaluation. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct Budget(Rc<Account>);

#[derive(Debug)]
struct Account {
    /// The evaluation's output limit. The limit for names is always [`MAX_TOTAL_NAME_BYTES`].
    max_contents: u64,
    used: Cell<Usage>,
}

/// An amount of host memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Usage {
    /// Bytes of outputs, files, requests and replies.
    contents: u64,
    /// Bytes of names, and [`NAME_OVERHEAD`] for each.
    names: u64,
}

impl Budget {
    pub(super) fn new(max_contents: u64) -> Self {
        Self(Rc::new(Account { max_contents, used: Cell::default() }))
    }

    /// Adds to the usage and fails if that exceeds a limit. A failed charge is not rolled back,
    /// because it ends the evaluation.
    pub(super) fn charge(&self, usage: Usage) -> Result<(), LimitHit> {
        let used = self.0.used.get() + usage;
        self.0.used.set(used);
        if used.contents > self.0.max_contents {
            Err(LimitHit::Output { bound: self.0.max_contents })
        } else if used.names > MAX_TOTAL_NAME_BYTES {
            Err(LimitHit::Names { bound: MAX_TOTAL_NAME_BYTES })
        } else {
            Ok(())
        }
    }

    /// Subtracts memory that the host has freed.
    pub(super) fn refund(&self, usage: Usage) {
        let used = self.0.used.get();
        self.0.used.set(Usage {
            contents: used.contents.saturating_sub(usage.contents),
            names: used.names.saturating_sub(usage.names),
        });
    }

    /// The current usage, as a checkpoint for [`Self::reset`].
    #[cfg(feature = "component")]
    pub(super) fn used(&self) -> Usage {
        self.0.used.get()
    }

    /// Refunds everything that was charged since [`Self::used`] returned `earlier`.
    #[cfg(feature = "component")]
    pub(super) fn reset(&self, earlier: Usage) {
        self.0.used.set(earlier);
    }

    /// How many bytes of contents may still be added.
    pub(super) fn remaining(&self) -> u64 {
        self.0.max_contents.saturating_sub(self.0.used.get().contents)
    }
}

impl Usage {
    pub(super) fn contents(bytes: u64) -> Self {
        Self { contents: bytes, names: 0 }
    }

    pub(super) fn name(name: &str) -> Self {
        Self { contents: 0, names: name.len() as u64 + NAME_OVERHEAD }
    }

    /// The fixed cost of an entry in a list or map. It keeps empty entries from being free.
    pub(super) fn entry_overhead() -> Self {
        Self { contents: 0, names: NAME_OVERHEAD }
    }

    /// The cost of holding a reply: its outputs, and the paths of its output files.
    pub(super) fn reply(reply: &Reply) -> Self {
        let names = reply.files.iter().map(|file| Self::name(file.path.as_str()));
        names.fold(Self::contents(reply.len()), Add::add)
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            contents: self.contents.saturating_add(other.contents),
            names: self.names.saturating_add(other.names),
        }
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}
