//! Limits the nesting depth of an untrusted GPU shader, by counting the tokens of its WGSL text.
//!
//! Parsers, validators and drivers recurse over the syntax tree, and 80 KB of `x + x + ...`
//! overflow their stacks. This scan estimates the tree's depth without building it. It is only a
//! first filter: text that passes may be invalid, and is parsed in a worker process that may crash
//! safely. The GPU evaluator runs the scan before it hands a shader to that worker.

use std::collections::BTreeMap;

use crate::error::Refusal;
use crate::evaluator::gpu::comments::{check_limit, comment_end};
use crate::evaluator::gpu::limits;

/// Refuses a text with too many nested brackets or operators, or chained `else if`.
pub(in crate::evaluator::gpu) fn check_nesting(text: &str) -> Result<(), Refusal> {
    let mut counts = Counts::default();
    let bytes = text.as_bytes();
    let mut offset = 0;
    while let Some(&byte) = bytes.get(offset) {
        if let Some(end) = comment_end(text, offset)? {
            offset = end;
            continue;
        }
        offset = match byte {
            byte if is_word_byte(byte) => {
                let end = bytes[offset..]
                    .iter()
                    .position(|byte| !is_word_byte(*byte))
                    .map_or(bytes.len(), |len| offset + len);
                counts.count_word(&bytes[offset..end])?;
                end
            }
            byte => {
                counts.count_punctuation(byte)?;
                offset + 1
            }
        };
    }
    Ok(())
}

/// What was counted up to the current token.
#[derive(Default)]
struct Counts {
    /// A stack with one entry per open bracket: the value of `operators` when it was opened. A
    /// comma or the closing bracket restores that value, since list items are siblings in the tree.
    open_brackets: Vec<usize>,
    /// Operator characters in the current expression and those that enclose it.
    operators: usize,
    /// The number of `<` in this statement. Each may open a nested type, as in `a<1, a<1, ...`, so
    /// a comma does not reset this count.
    angles: usize,
    /// The number of `else if` since the last plain `if`, for each depth of brackets.
    else_ifs: BTreeMap<usize, usize>,
    /// Whether the last word was `else`.
    after_else: bool,
}

impl Counts {
    fn count_word(&mut self, word: &[u8]) -> Result<(), Refusal> {
        let else_ifs = self.else_ifs.entry(self.open_brackets.len()).or_default();
        if self.after_else && word == b"if" {
            *else_ifs += 1;
            check_limit("`else if` in one chain", *else_ifs, limits::MAX_ELSE_IFS)?;
        } else if word == b"if" {
            *else_ifs = 0;
        }
        self.after_else = word == b"else";
        Ok(())
    }

    fn count_punctuation(&mut self, byte: u8) -> Result<(), Refusal> {
        match byte {
            b'(' | b'[' | b'{' => {
                // A block begins a new statement.
                if byte == b'{' {
                    (self.operators, self.angles) = (0, 0);
                }
                self.open_brackets.push(self.operators);
                check_limit("depth of brackets", self.open_brackets.len(), limits::MAX_NESTING)?;
            }
            b')' | b']' => self.operators = self.open_brackets.pop().unwrap_or(0),
            b'}' => {
                self.open_brackets.pop();
                (self.operators, self.angles) = (0, 0);
            }
            b',' => self.operators = self.open_brackets.last().copied().unwrap_or(0),
            b';' => {
                (self.operators, self.angles) = (self.open_brackets.last().copied().unwrap_or(0), 0)
            }
            b'+' | b'-' | b'*' | b'/' | b'%' | b'&' | b'|' | b'^' | b'!' | b'~' | b'<' | b'>'
            | b'=' | b'.' => {
                self.operators += 1;
                self.angles += usize::from(byte == b'<');
                check_limit(
                    "operators in one statement",
                    self.operators.max(self.angles),
                    limits::MAX_OPERATORS,
                )?;
            }
            _ => {}
        }
        Ok(())
    }
}

/// Whether this byte can be part of a name, a number or a keyword. All non-ASCII bytes count,
/// because names may contain Unicode letters.
fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || byte >= 0x80
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_text_passes() {
        let text = "/* a /* nested */ comment */ @compute @workgroup_size(64) fn main() { \
            // }}}}\n if x { } else if y { } else { a = b + c; } }";
        assert_eq!(check_nesting(text), Ok(()));
        assert_eq!(check_nesting(&"if a { x = x + 1; } ".repeat(5000)), Ok(()));
        assert_eq!(
            check_nesting(&"} ".repeat(5000)),
            Ok(()),
            "unbalanced brackets are for the parser to refuse"
        );
        assert_eq!(check_nesting("/* no end"), Ok(()));
        assert_eq!(check_nesting("/"), Ok(()));
        assert_eq!(
            check_nesting(&format!("const t = array<i32>({});", "-1, ".repeat(5000))),
            Ok(()),
            "a table"
        );
    }

    #[test]
    fn deep_nesting_is_refused() {
        let refused = |text: String| match check_nesting(&text) {
            Err(Refusal::TooLarge { rule, .. }) => rule,
            other => panic!("{other:?}"),
        };
        assert_eq!(refused("x + ".repeat(2000)), "operators in one statement");
        assert_eq!(refused("-".repeat(2000)), "operators in one statement");
        assert_eq!(refused("(".repeat(100)), "depth of brackets");
        assert_eq!(refused("{ ".repeat(100)), "depth of brackets");
        assert_eq!(refused("array<".repeat(2000)), "operators in one statement");
        assert_eq!(refused("a<1, ".repeat(2000)), "operators in one statement");
        assert_eq!(
            refused(format!("{}{}", "x + ".repeat(900), "(y + ".repeat(200))),
            "depth of brackets"
        );
        assert_eq!(
            refused(format!("{}({}", "x + ".repeat(900), "y + ".repeat(200))),
            "operators in one statement"
        );
        assert_eq!(
            refused(format!("if a {{}} {}", "else if b { if c {} } ".repeat(100))),
            "`else if` in one chain"
        );
        assert_eq!(refused("/*".repeat(100)), "comments within comments");
        assert_eq!(
            refused("a = b // \u{2028} + c \n".to_owned() + &"+ x".repeat(2000)),
            "operators in one statement"
        );
    }
}
