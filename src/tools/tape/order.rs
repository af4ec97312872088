//! The order of a tape's lines. New ones are sorted in, so that the file does not depend on the
//! order of the calls.
//!
//! Invariant: lines never change places. Several may fit a call, as after a merge, and the first
//! one must go on answering.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Entry;
use crate::compact::CollectMap;

/// Orders the entries of a tape that had the entries `before`.
pub(super) fn arrange(entries: &mut Vec<Arc<Entry>>, before: &[Arc<Entry>]) {
    // Of equal lines, the first one counts.
    let places: BTreeMap<&str, usize> =
        before.iter().enumerate().rev().map(|(place, it)| (it.text.as_str(), place)).collect_map();
    let place = |entry: &Entry| {
        let is_replaced =
            |old: &Entry| old.id == entry.id || (entry.is_copy && entry.succeeds(old));
        let own = places.get(entry.text.as_str()).copied();
        own.or_else(|| before.iter().position(|old| is_replaced(old)))
    };
    let new: Vec<_> = entries.extract_if(.., |it| place(it).is_none()).collect();
    entries.sort_by_cached_key(|it| place(it));
    for entry in new {
        let first = entries.iter().rposition(|it| may_hide(&entry, it)).map_or(0, |last| last + 1);
        let smaller = entries[first..].iter().take_while(|it| it.text < entry.text).count();
        entries.insert(first + smaller, entry);
    }
}

/// Whether `new` may fit where `old` does, as by having read fewer files.
fn may_hide(new: &Entry, old: &Entry) -> bool {
    (new.key == old.key || new.former == Some(old.key)) && new.may_fit_with(old)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::id::Digest;

    fn id(name: &str) -> String {
        Digest::of(name.as_bytes()).to_string()
    }

    /// An entry of the call `key`. Its line is `text`.
    fn entry(text: &str, key: &str, question: &str) -> Entry {
        let line = json!({
            "tool": "t", "version": 1, "arguments": 0, "value": 0,
            "key": id(key), "id": id(question),
        });
        Entry { text: text.to_owned(), ..Entry::parse(&line.to_string()).unwrap() }
    }

    /// The lines of a tape with `d` and then `b`, after `new` was added.
    fn order_with(new: Entry) -> String {
        let before = [entry("d", "one", "1"), entry("b", "two", "2")].map(Arc::new);
        let mut entries: Vec<_> = before.iter().filter(|it| it.id != new.id).cloned().collect();
        entries.push(Arc::new(new));
        arrange(&mut entries, &before);
        entries.iter().map(|it| it.text.as_str()).collect()
    }

    #[test]
    fn another_call_is_sorted_in_and_moves_nothing() {
        assert_eq!(order_with(entry("a", "three", "3")), "adb");
        assert_eq!(order_with(entry("e", "three", "3")), "dbe");
    }

    #[test]
    fn a_new_run_comes_after_the_entries_that_it_may_hide() {
        assert_eq!(order_with(entry("a", "one", "3")), "dab");
        let former = id("two").parse().ok();
        assert_eq!(order_with(Entry { former, ..entry("a", "three", "3") }), "dba");
    }

    #[test]
    fn a_new_answer_or_a_copy_has_the_place_of_the_old_entry() {
        assert_eq!(order_with(entry("e", "one", "1")), "eb");
        let former = id("one").parse().ok();
        assert_eq!(order_with(Entry { former, is_copy: true, ..entry("e", "three", "3") }), "deb");
    }
}
