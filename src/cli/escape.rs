//! Escapes untrusted text before it reaches a terminal.

/// Makes untrusted text, such as a name in a wasm module, safe to print. Control characters and
/// bidirectional overrides become `\uXXXX`, which is also valid in JSON strings.
pub(super) fn printable(text: &str) -> String {
    use std::fmt::Write;

    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        let is_bidi_control = matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if is_bidi_control || (c.is_control() && !matches!(c, '\n' | '\t')) {
            // Writing to a string cannot fail.
            let _ = write!(escaped, "\\u{:04x}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Failure;

    #[test]
    fn text_of_strangers_does_not_control_the_terminal() {
        let refusal = crate::error::Refusal::Entry {
            entry: "run".to_owned(),
            why: "it exports `\u{1b}]0;title\u{7}\u{9b}2J\u{202e}é`".to_owned(),
        };
        let escaped = Failure::from(crate::error::EvalError::from(refusal)).to_string();
        assert!(escaped.contains(r"`\u001b]0;title\u0007\u009b2J\u202eé`"), "{escaped}");
        assert_eq!(printable("two\nlines"), "two\nlines");
    }
}
