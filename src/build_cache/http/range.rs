//! Parses the HTTP `Range` header (RFC 9110, section 14).

use std::ops::Range;

use hyper::header::HeaderValue;

/// Which bytes a client wants.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RequestedRange {
    All,
    /// These bytes, at least one.
    Part(Range<u64>),
    /// A range that contains no byte of the value.
    Unsatisfiable,
}

/// Reads a `Range` header for a value of `len` bytes. A header that is malformed or names several
/// ranges is ignored, as the standard allows.
pub(super) fn parse_range(header: &HeaderValue, len: u64) -> RequestedRange {
    let range = header.to_str().ok().and_then(|text| text.trim().strip_prefix("bytes="));
    let Some((first, last)) = range.and_then(|range| range.split_once('-')) else {
        return RequestedRange::All;
    };
    let range = match (first.trim().parse::<u64>(), last.trim().parse::<u64>()) {
        (Ok(first), Ok(last)) if first <= last => first..last.saturating_add(1).min(len),
        (Ok(first), Err(_)) if last.trim().is_empty() => first..len,
        (Err(_), Ok(count)) if first.trim().is_empty() => len.saturating_sub(count)..len,
        _ => return RequestedRange::All,
    };
    if range.start < range.end {
        RequestedRange::Part(range)
    } else {
        RequestedRange::Unsatisfiable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_read_as_the_standard_says() {
        for (text, expected) in [
            ("bytes=0-0", RequestedRange::Part(0..1)),
            ("bytes=2-", RequestedRange::Part(2..10)),
            ("bytes=-3", RequestedRange::Part(7..10)),
            ("bytes=-30", RequestedRange::Part(0..10)),
            ("bytes=5-18446744073709551615", RequestedRange::Part(5..10)),
            ("bytes=10-", RequestedRange::Unsatisfiable),
            ("bytes=-0", RequestedRange::Unsatisfiable),
            ("bytes=3-2", RequestedRange::All),
            ("bytes=0-1,4-5", RequestedRange::All),
            ("bytes=x-5", RequestedRange::All),
            ("lines=1-2", RequestedRange::All),
        ] {
            assert_eq!(parse_range(&HeaderValue::from_static(text), 10), expected, "{text}");
        }
    }
}
