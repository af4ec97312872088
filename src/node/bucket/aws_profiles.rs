//! Rewrites the files in `~/.aws` into the syntax that `reqsign` reads.
//!
//! The AWS command line parses them with Python's `configparser`. That also accepts `key: value`,
//! and takes a line for a continuation only if it is indented further than the key above it.

/// Whether `text` begins with a section, as the files of profiles do.
pub(super) fn has_sections(text: &str) -> bool {
    significant_lines(text).next().is_some_and(|line| line.trim_start().starts_with('['))
}

/// The same settings, with `=` after each key, and with only continuations indented.
pub(super) fn normalize(text: &str) -> String {
    let mut normalized = String::new();
    // That of the latest key in this section.
    let mut key_indent = None;
    for line in significant_lines(text) {
        let content = line.trim_start();
        let indent = line.len() - content.len();
        if key_indent.is_some_and(|key_indent| indent > key_indent) {
            normalized.push(' ');
            normalized.push_str(content);
        } else if content.starts_with('[') {
            key_indent = None;
            normalized.push_str(content);
        } else {
            key_indent = Some(indent);
            normalized.push_str(&content.replacen(['=', ':'], "=", 1));
        }
        normalized.push('\n');
    }
    normalized
}

fn significant_lines(text: &str) -> impl Iterator<Item = &str> {
    text.trim_start_matches('\u{feff}').lines().filter(|line| {
        let content = line.trim_start();
        !content.is_empty() && !content.starts_with(['#', ';'])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profiles_keep_the_meaning_that_configparser_gives_them() {
        for (written, expected) in [
            ("[a]\nx = 1", "[a]\nx = 1\n"),
            ("\u{feff}# note\r\n[a]\r\n\r\n\tx = 1\r\n  ; note\r\n\ty = 2", "[a]\nx = 1\ny = 2\n"),
            ("[a]\nx: http://h/?q=1\ny = a:b", "[a]\nx= http://h/?q=1\ny = a:b\n"),
            ("[a]\n  s3 =\n    x = 1\n  y = 2", "[a]\ns3 =\n x = 1\ny = 2\n"),
            ("  [a]\n    x = 1\n  [b]\n      y = 2", "[a]\nx = 1\n[b]\ny = 2\n"),
            ("[a]\n    x = 1\n  y = 2\n    z: 3\n    [b]", "[a]\nx = 1\ny = 2\n z: 3\n [b]\n"),
        ] {
            assert!(has_sections(written), "{written:?}");
            assert_eq!(normalize(written), expected);
        }
    }

    #[test]
    fn tokens_and_json_are_no_profiles() {
        for text in ["", "eyJh.b:c\n", "{\n  \"scopes\":\n  [\n    \"sso:account\"\n  ]\n}"] {
            assert!(!has_sections(text), "{text:?}");
        }
    }
}
