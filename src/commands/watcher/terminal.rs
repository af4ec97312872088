//! Makes what a check printed at one terminal fit for terminals of other widths.

use memchr::memmem;

/// Erase the rest of the row, and all of it.
const ERASE: [&[u8]; 2] = [b"\x1b[K", b"\x1b[2K"];

/// Removes text that was erased or overwritten within its line, such as a progress bar. In a
/// narrower terminal it would wrap, and stay. Output that moves the cursor up counts its rows, and
/// is left alone.
pub(crate) fn without_erased(text: Vec<u8>) -> Vec<u8> {
    if moves_up(&text) {
        return text;
    }
    let mut kept = Vec::new();
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        // Each piece begins in the first column, and covers those before it as far as it reaches.
        let (mut visible, mut covered) = (Vec::new(), 0);
        for piece in line.rsplit(|byte| *byte == b'\r') {
            let len = visible_len(piece);
            if len > covered || len == 0 {
                visible.push(piece);
            }
            let erases = ERASE.iter().any(|code| piece.starts_with(code));
            covered = if erases { usize::MAX } else { covered.max(len) };
        }
        visible.reverse();
        kept.extend(visible.join(&b'\r'));
    }
    kept
}

/// Whether text redraws rows that wrap at this width, so that it is garbled at any other.
pub(crate) fn needs_width(text: &[u8], columns: usize) -> bool {
    let mut rows = text.split(|byte| b"\r\n".contains(byte));
    moves_up(text) && rows.any(|row| visible_len(row) >= columns)
}

/// The number of characters outside of escape sequences, which end with a letter.
fn visible_len(row: &[u8]) -> usize {
    let mut parts = row.split(|byte| *byte == 0x1b);
    let first = parts.next().unwrap_or_default();
    let code_len = |it: &[u8]| it.iter().position(u8::is_ascii_alphabetic).map_or(0, |at| at + 1);
    let visible = parts.map(|part| &part[code_len(part)..]).chain([first]);
    visible.map(|it| String::from_utf8_lossy(it).chars().filter(|c| *c != '\n').count()).sum()
}

fn moves_up(text: &[u8]) -> bool {
    let command = |at: usize| text[at + 2..].iter().find(|byte| !byte.is_ascii_digit());
    memmem::find_iter(text, b"\x1b[").any(|at| matches!(command(at), Some(b'A' | b'F')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_erased_text_is_removed() {
        let kept = |text: &str| String::from_utf8(without_erased(text.into())).unwrap();
        assert_eq!(kept("a\r\n[> ]\r[=>]\r\x1b[Kb\r\n"), "a\r\n\x1b[Kb\r\n");
        assert_eq!(kept("1 of 9 \r2 of 9 \rdone   \r\nlong\rab"), "done   \r\nlong\rab");
        assert_eq!(kept("a\r\x1b[Kb\x1b[1A"), "a\r\x1b[Kb\x1b[1A");
    }

    #[test]
    fn the_width_matters_if_full_rows_are_redrawn() {
        assert!(needs_width("ab█d\x1b[1A".as_bytes(), 4));
        assert!(!needs_width("\x1b[31ma█c\x1b[0m\r\n\x1b[1A".as_bytes(), 4));
        assert!(!needs_width(b"abcdefgh\r\n", 4));
    }
}
