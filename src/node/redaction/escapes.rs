//! Finds a secret in a text that has escaped it for JSON, a URL or HTML.
//!
//! Encoders differ in what they leave alone, so each character may have any of its forms.

use std::ops::Range;

use crate::compact::SortCompact;

/// Where a value is in a text.
pub(super) fn occurrences(text: &str, value: &str) -> Vec<Range<usize>> {
    let Some(first) = value.chars().next() else { return Vec::new() };
    // No encoder changes letters and digits.
    let start = value.split(|it: char| !it.is_ascii_alphanumeric()).next().unwrap_or_default();
    let at = |(at, _)| Some(at..text.len() - after(&text[at..], value)?.len());
    if start.is_empty() {
        text.match_indices([first, '%', '\\', '&']).filter_map(at).collect()
    } else {
        text.match_indices(start).chain(text.match_indices(value)).filter_map(at).collect()
    }
}

/// The rest of a text that begins with the value.
fn after<'a>(text: &'a str, value: &str) -> Option<&'a str> {
    // A `%` may stand for itself, or begin its own escape.
    let mut rests = vec![text];
    for character in value.chars() {
        let forms = |text: &'a str| [text.strip_prefix(character), after_escape(text, character)];
        rests = rests.into_iter().flat_map(forms).flatten().collect();
        rests.sort_compact_by_key(|it| it.len());
        rests.dedup_by_key(|it| it.len());
        if rests.is_empty() {
            return None;
        }
    }
    rests.first().copied()
}

fn after_escape(text: &str, character: char) -> Option<&str> {
    fn strip<'a>(text: &'a str, form: &str) -> Option<&'a str> {
        let (start, rest) = text.split_at_checked(form.len())?;
        start.eq_ignore_ascii_case(form).then_some(rest)
    }
    let mut short = SHORT_FORMS.iter().filter(|(it, _)| *it == character);
    if let Some(rest) = short.find_map(|(_, form)| text.strip_prefix(form)) {
        return Some(rest);
    }
    match text.chars().next()? {
        '%' => character
            .encode_utf8(&mut [0; 4])
            .bytes()
            .try_fold(text, |text, byte| strip(text, &format!("%{byte:02x}"))),
        '\\' => after_backslashes(text).strip_prefix(character).or_else(|| {
            character.encode_utf16(&mut [0; 2]).iter().try_fold(text, |text, unit| {
                strip(after_backslashes(text), &format!("u{unit:04x}"))
            })
        }),
        '&' => {
            let number = u32::from(character);
            strip(text, &format!("&#{number};")).or_else(|| strip(text, &format!("&#x{number:x};")))
        }
        _ => None,
    }
}

/// JSON within JSON has more than one. Without a limit, a long run would take quadratic time.
fn after_backslashes(text: &str) -> &str {
    const MAX_BACKSLASHES: usize = 8;
    &text[text.bytes().take(MAX_BACKSLASHES).take_while(|it| *it == b'\\').count()..]
}

const SHORT_FORMS: [(char, &str); 10] = [
    (' ', "+"),
    ('\\', r"\\"),
    ('\n', r"\n"),
    ('\r', r"\r"),
    ('\t', r"\t"),
    ('&', "&amp;"),
    ('<', "&lt;"),
    ('>', "&gt;"),
    ('"', "&quot;"),
    ('\'', "&apos;"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_character_may_be_escaped_in_its_own_way() {
        for (value, written) in [
            ("a*b!c d", "a*b%21c+d"),
            ("@ä$", "%40%c3%a4$"),
            ("Kä\"😀", r#"K\\u00e4\"\ud83d\ude00"#),
            ("a%25\\", r"a%2525\\"),
            ("a%25\\", r"a%25\"),
            ("a&'<", "a&amp;&#x27;&#60;"),
        ] {
            let text = format!("é {written} é");
            assert_eq!(occurrences(&text, value).first(), Some(&(3..3 + written.len())), "{text}");
        }
        assert!(occurrences("a%41 a% a\\", "a@").is_empty());
    }
}
