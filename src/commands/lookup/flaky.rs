//! Tells a failure that repeats from one that differs each time.

use std::collections::BTreeSet;

use crate::reply::{Payload, Reply};

/// Whether two runs failed in the same way. One may have extra lines, for example because it had to
/// compile first.
pub(crate) fn is_same_failure(one: &Reply, other: &Reply) -> bool {
    fn words(line: &[u8]) -> Vec<&[u8]> {
        line.split(u8::is_ascii_whitespace).filter(|word| is_significant(word)).collect()
    }
    fn lines(reply: &Reply) -> BTreeSet<Vec<&[u8]>> {
        let texts = [&reply.stdout, &reply.stderr].into_iter().flatten().filter_map(Payload::bytes);
        texts.flat_map(|text| text.split(|byte| *byte == b'\n')).map(words).collect()
    }
    let (one_lines, other_lines) = (lines(one), lines(other));
    one.status == other.status
        && (one_lines.is_subset(&other_lines) || other_lines.is_subset(&one_lines))
}

/// Whether a word of the output is compared. One with digits is often a time, port or address, and
/// counts only if it looks like the name of a test: `test_1`, `TestV2` or `net::ipv6`. Nor do the
/// words around a time count, or the names of temporary files.
fn is_significant(word: &[u8]) -> bool {
    let Some(first) = word.first() else { return false };
    let is_path = first.is_ascii_alphabetic() && word.windows(2).any(|pair| pair == b"::");
    let is_test_name = is_path || word.starts_with(b"test") || word.starts_with(b"Test");
    let letters = word.split(|byte| !byte.is_ascii_alphabetic()).filter(|it| !it.is_empty());
    // go prints `(cached)` in place of a time.
    let is_of_time = word == b"(cached)"
        || matches!(letters.collect::<Vec<_>>()[..], [b"s" | b"ms" | b"estimated"]);
    let is_temporary = word.windows(5).any(|part| part == b"/tmp/");
    // A ruler's length, and the space after a bracket, depend on the numbers beside them.
    let is_padded = b"([=-_".contains(first) && word.iter().all(|byte| byte == first);
    is_test_name
        || !(is_padded || is_of_time || is_temporary || word.iter().any(u8::is_ascii_digit))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_same(one: &'static str, other: &'static str) -> bool {
        is_same_failure(&Reply::ok(one), &Reply::ok(other))
    }

    #[test]
    fn failures_are_compared_without_times_ports_and_padding() {
        assert!(is_same("a failed in 0.51s on host:4711", "a failed in 12.07s on host:815"));
        assert!(is_same("a failed     9ms", "a failed    10ms"));
        assert!(is_same("Compiling a\na failed", "a failed"));
        assert!(is_same("ok ( 9/12) a", "ok (10/12) a"));
        assert!(is_same("=== 1 failed in 9.9s ===", "== 1 failed in 10.0s ==="));
        assert!(is_same("Time: 5.4 s\nok a", "Time: 3.4 s, estimated 4 s\nok a (6 ms)"));
        assert!(is_same("no file '/tmp/tmpabc'", "no file '/tmp/tmpxyz'"));
        assert!(is_same("ok m/a 0.01s\nFAIL m/b", "ok m/a (cached)\nFAIL m/b"));
        assert!(!is_same("a failed", "b failed"));
    }

    #[test]
    fn numbers_in_the_names_of_tests_count() {
        assert!(!is_same("test net::ipv4 ... FAILED", "test net::ipv6 ... FAILED"));
        assert!(!is_same("FAIL: test_1", "FAIL: test_2"));
        assert!(!is_same("--- FAIL: TestV1 (0.00s)", "--- FAIL: TestV2 (0.00s)"));
        assert!(is_same("refused by [::1]:4711", "refused by [::1]:815"));
    }
}
