//! Finds the comments of WGSL text, without a parser.

use super::limits;
use crate::error::Refusal;

/// Leaves only the line breaks of comments, so that the text can be searched for code.
pub(super) fn without_comments(text: &str) -> Result<String, Refusal> {
    let mut code = String::new();
    let mut at = 0;
    while let Some(letter) = text[at..].chars().next() {
        if let Some(end) = comment_end(text, at)? {
            code.push(' ');
            code.extend(text[at..end].matches('\n'));
            at = end;
        } else {
            code.push(letter);
            at += letter.len_utf8();
        }
    }
    Ok(code)
}

/// The offset after the comment that begins at `start`. `None` if no comment begins there.
///
/// This must agree exactly with the WGSL parser, or a comment could hide code from a check.
pub(super) fn comment_end(text: &str, start: usize) -> Result<Option<usize>, Refusal> {
    let is_line_break = |c| matches!(c, '\n'..='\r' | '\u{85}' | '\u{2028}' | '\u{2029}');
    Ok(match text.get(start..start + 2) {
        Some("//") => Some(text[start..].find(is_line_break).map_or(text.len(), |len| start + len)),
        Some("/*") => Some(block_comment_end(text.as_bytes(), start)?),
        _ => None,
    })
}

/// The offset after the block comment at `start`, or the end of the text if it is never closed.
/// Block comments nest.
fn block_comment_end(bytes: &[u8], start: usize) -> Result<usize, Refusal> {
    let (mut offset, mut depth) = (start, 0_usize);
    while offset < bytes.len() {
        match bytes.get(offset..offset + 2) {
            Some(b"/*") => {
                depth += 1;
                offset += 2;
            }
            Some(b"*/") => {
                depth -= 1;
                offset += 2;
                if depth == 0 {
                    return Ok(offset);
                }
            }
            _ => offset += 1,
        }
        check_limit("comments within comments", depth, limits::MAX_NESTING)?;
    }
    Ok(offset)
}

/// Fails if `found` exceeds `bound`. `rule` names the quantity in the error message.
pub(super) fn check_limit(rule: &str, found: usize, bound: usize) -> Result<(), Refusal> {
    if found <= bound {
        return Ok(());
    }
    Err(Refusal::TooLarge { rule: rule.to_owned(), found: found as u64, bound: bound as u64 })
}
