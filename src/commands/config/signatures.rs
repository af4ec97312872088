//! Identifies a tool by the texts in its executable, since anything may be called `cc` or `x-ld`.

use std::collections::HashMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::{LazyLock, Mutex, PoisonError};

use memchr::memmem;

use crate::memo::contents::Stamp;

const CHUNK_BYTES: u64 = 64 * 1024;
/// Limit on the results that are remembered. A build starts the same few tools again and again.
const MAX_REMEMBERED: usize = 1000;

type Results = HashMap<(Stamp, Vec<String>), bool>;

/// Whether an executable contains one of these texts. `false` if it cannot be read.
pub(crate) fn has_any(executable: &Path, signatures: &[String]) -> bool {
    static RESULTS: LazyLock<Mutex<Results>> = LazyLock::new(Mutex::default);
    let Ok(file) = File::open(executable) else { return false };
    let Some(stamp) = file.metadata().ok().as_ref().and_then(Stamp::of) else { return false };
    let mut results = RESULTS.lock().unwrap_or_else(PoisonError::into_inner);
    if results.len() >= MAX_REMEMBERED {
        results.clear();
    }
    *results.entry((stamp, signatures.to_vec())).or_insert_with(|| search(file, signatures))
}

fn search(mut file: impl Read, signatures: &[String]) -> bool {
    let overlap = signatures.iter().map(String::len).max().unwrap_or(0);
    let mut chunk = Vec::new();
    while let Ok(1..) = (&mut file).take(CHUNK_BYTES).read_to_end(&mut chunk) {
        if signatures.iter().any(|text| memmem::find(&chunk, text.as_bytes()).is_some()) {
            return true;
        }
        chunk.drain(..chunk.len().saturating_sub(overlap));
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_found_across_two_chunks() {
        let mut bytes = vec![0; usize::try_from(CHUNK_BYTES).unwrap() - 3];
        bytes.extend(b"GNU ld");
        assert!(search(&bytes[..], &["LLD".to_owned(), "GNU ld".to_owned()]));
        assert!(!search(&bytes[..], &["GNU gold".to_owned()]));
    }
}
