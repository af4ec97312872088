//! Makes what a check printed at one terminal fit for terminals of other widths.

use memchr::memmem;

/// Goes to the start of the line, and erases it.
const ERASE_LINE: [&[u8]; 2] = [b"\r\x1b[K", b"\r\x1b[2K"];

/// Removes text that was erased within its line, such as a progress bar. In a narrower terminal it
/// would wrap, and stay. Output that moves the cursor up counts its rows, and is left alone.
pub(super) fn without_erased(text: Vec<u8>) -> Vec<u8> {
    if moves_up(&text) {
        return text;
    }
    let rest = |line: &'_ [u8]| ERASE_LINE.iter().filter_map(|it| memmem::rfind(line, it)).max();
    let lines = text.split_inclusive(|byte| *byte == b'\n');
    lines.flat_map(|line| &line[rest(line).unwrap_or(0)..]).copied().collect()
}

/// Whether text redraws rows that wrap at this width, so that it is garbled at any other.
pub(super) fn needs_width(text: &[u8], columns: usize) -> bool {
    let len = |row: &[u8]| {
        let mut parts = row.split(|byte| *byte == 0x1b);
        let first = parts.next().unwrap_or_default();
        // An escape sequence ends with a letter.
        let after_code =
            |it: &'_ [u8]| it.iter().position(u8::is_ascii_alphabetic).map_or(0, |at| at + 1);
        let visible = parts.map(|part| &part[after_code(part)..]).chain([first]);
        visible.map(|it| String::from_utf8_lossy(it).chars().count()).sum::<usize>()
    };
    moves_up(text) && text.split(|byte| b"\r\n".contains(byte)).any(|row| len(row) >= columns)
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
        assert_eq!(kept("a\r\n[> ]\r[=>]\r\x1b[Kb\r\nc\rd"), "a\r\n\r\x1b[Kb\r\nc\rd");
        assert_eq!(kept("a\r\x1b[Kb\x1b[1A"), "a\r\x1b[Kb\x1b[1A");
    }

    #[test]
    fn the_width_matters_if_full_rows_are_redrawn() {
        assert!(needs_width("ab█d\x1b[1A".as_bytes(), 4));
        assert!(!needs_width("\x1b[31ma█c\x1b[0m\r\n\x1b[1A".as_bytes(), 4));
        assert!(!needs_width(b"abcdefgh\r\n", 4));
    }
}
