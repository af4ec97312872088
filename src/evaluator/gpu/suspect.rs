//! Searches a shader's text for code that `shader/miscompiled` or `shader/branches` refuses, or
//! that `shader/zeros` rewrites.
//!
//! Only a worker process may parse a shader, so this errs on the side of finding some.

use std::collections::BTreeSet;

pub(super) fn may_be_miscompiled(text: &str) -> bool {
    // What cannot be searched is refused by all versions.
    let text = &super::comments::without_comments(text).unwrap_or_default();
    let may_nest_structures = text.matches("struct").count() > 1;
    let has_odd_member = ["align", "mat2x2", "mat3x2", "mat4x2"].iter().any(|it| text.contains(it));
    (may_nest_structures && has_odd_member)
        || text.contains("pack4xI8Clamp")
        || zero_values(text).next().is_some()
        || may_nest_deeply(text)
}

/// Each level needs a branch of its own, and lavapipe fails at 80.
fn may_nest_deeply(text: &str) -> bool {
    const MAX_BRANCHES: usize = 70;
    let words = text.split(|it| !is_of_word(it));
    words.filter(|word| matches!(*word, "if" | "case" | "default")).count() > MAX_BRANCHES
}

/// The type of each constructor without arguments, and the position of its closing parenthesis.
pub(super) fn zero_values(text: &str) -> impl Iterator<Item = (&str, usize)> {
    let words = text.split(|it| !is_of_word(it)).filter(|word| !word.is_empty());
    let declared = words.clone().zip(words.skip(1)).filter(|(keyword, _)| *keyword == "fn");
    let functions: BTreeSet<_> = declared.map(|(_, name)| name).collect();
    text.match_indices(')').filter_map(move |(end, _)| {
        let head = text[..end].trim_end().strip_suffix('(')?.trim_end();
        let start = without_template(head)?.trim_end().trim_end_matches(is_of_word).len();
        let callee = &head[start..];
        let is_function = functions.contains(callee) || callee.ends_with("Barrier");
        (!callee.is_empty() && !is_function).then_some((callee, end))
    })
}

/// Drops a list such as `<vec2<f32>, 3>` from the end.
fn without_template(text: &str) -> Option<&str> {
    // Keeps the search linear in the length of the shader.
    const MAX_LETTERS: usize = 256;
    if !text.ends_with('>') {
        return Some(text);
    }
    let mut depth = 0;
    for (at, letter) in text.char_indices().rev().take(MAX_LETTERS) {
        depth += i32::from(letter == '>') - i32::from(letter == '<');
        if depth == 0 {
            return Some(&text[..at]);
        }
    }
    None
}

pub(super) fn is_of_word(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_constructors_count_as_zero_values() {
        let plain = "fn next() {} fn main() { next(); storageBarrier(); }";
        assert!(!may_be_miscompiled(plain));
        let text = "let a = b > V( ) + array<vec2<f32>, 2>()[0];";
        let types: Vec<_> = zero_values(text).map(|(ty, _)| ty).collect();
        assert_eq!(types, ["V", "array<vec2<f32>, 2>"]);
        assert!(may_be_miscompiled(text));
        assert!(may_be_miscompiled("vec3u(/* black */)"));
    }

    #[test]
    fn many_early_exits_are_suspect() {
        assert!(!may_be_miscompiled(&"if x { return; }".repeat(10)));
        assert!(may_be_miscompiled(&"if x { return; }".repeat(80)));
    }
}
