//! The index in which glibc's dynamic loader looks up libraries, and which `ldconfig` writes.
//!
//! As a whole it differs between any two machines. So only its entries for the libraries that a
//! command loaded or looked for are inputs.

use std::fs;
use std::sync::{Arc, Mutex, PoisonError};

use memchr::memmem;

use crate::memo::contents::Stamp;

pub(crate) const INDEX: &str = "/etc/ld.so.cache";
/// The name of such an input is this and the name of a library, or [`ALL`].
pub(crate) const INPUT_PREFIX: &str = "where the loader finds ";
pub(crate) const ALL: &str = "all libraries";

/// The format of `struct cache_file_new` in glibc's `dl-cache.h`.
const MAGIC: &[u8] = b"glibc-ld.so.cache1.1";
const HEADER_BYTES: usize = 48;
const ENTRY_BYTES: usize = 24;

/// What the index says about a library. All of the index if it cannot be parsed.
pub(crate) fn entries(library: &str) -> Vec<u8> {
    let index = read_index();
    if library == ALL {
        return index.to_vec();
    }
    entries_in(&index, library.as_bytes()).unwrap_or_else(|| index.to_vec())
}

/// Each part asks for dozens of libraries, so the index is read again only if it may have changed.
fn read_index() -> Arc<Vec<u8>> {
    static LAST: Mutex<Option<(Stamp, Arc<Vec<u8>>)>> = Mutex::new(None);

    // The stamp comes first, so that a change during the read shows next time.
    let stamp = fs::metadata(INDEX).ok().and_then(|it| Stamp::of(&it)).filter(|it| it.is_settled());
    let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, index)) = last.as_ref().filter(|(known, _)| Some(*known) == stamp) {
        return Arc::clone(index);
    }
    let Ok(index) = fs::read(INDEX).map(Arc::new) else { return Arc::default() };
    *last = stamp.map(|stamp| (stamp, Arc::clone(&index)));
    index
}

/// The flags, hardware capabilities and paths for a name, in the order in which they are tried.
fn entries_in(index: &[u8], library: &[u8]) -> Option<Vec<u8>> {
    // An older format may come first. Offsets count from the header of the new one.
    let index = &index[memmem::find(index, MAGIC)?..];
    let number_at = |at: usize| {
        let bytes = index.get(at..)?.first_chunk()?;
        usize::try_from(u32::from_ne_bytes(*bytes)).ok()
    };
    let name = [library, b"\0"].concat();
    let mut found = Vec::new();
    for number in 0..number_at(MAGIC.len())? {
        let at = HEADER_BYTES + number * ENTRY_BYTES;
        if index.get(number_at(at + 4)?..)?.starts_with(&name) {
            let entry = index.get(at..at + ENTRY_BYTES)?;
            let path =
                index.get(number_at(at + 8)?..)?.split_inclusive(|byte| *byte == 0).next()?;
            found.extend([&entry[..4], &entry[16..], path].concat());
        }
    }
    Some(found)
}

#[cfg(all(test, target_os = "linux", target_env = "gnu"))]
mod tests {
    use super::*;

    #[test]
    fn the_index_of_this_system_leads_to_its_c_library() {
        let Ok(index) = fs::read(INDEX) else { return };
        assert!(entries_in(&index, b"libc.so.6").unwrap().ends_with(b"/libc.so.6\0"));
        assert_eq!(entries_in(&index, b"libc.so.").unwrap(), b"");
        assert_eq!(entries_in(&index[..100], b"libc.so.6"), None);
    }
}
