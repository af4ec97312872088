//! Reads text as Windows saves it: UTF-8 or UTF-16 after a byte order mark.

use std::io::{self, BufRead, Cursor, Read};

/// The text as UTF-8, without its mark. Bytes without a mark pass unchanged, as they arrive.
pub(crate) fn to_utf8(mut text: impl BufRead) -> io::Result<impl BufRead> {
    let mark_len = match text.fill_buf()?.first() {
        Some(0xef) => 3,
        Some(0xfe | 0xff) => 2,
        _ => 0,
    };
    let mut start = Vec::new();
    text.by_ref().take(mark_len).read_to_end(&mut start)?;
    match start[..] {
        [0xef, 0xbb, 0xbf] => start.clear(),
        [0xff, 0xfe] => start = read_utf16(&mut text, u16::from_le_bytes)?,
        [0xfe, 0xff] => start = read_utf16(&mut text, u16::from_be_bytes)?,
        _ => {}
    }
    Ok(Cursor::new(start).chain(text))
}

/// As [`to_utf8`], for a whole shader. Letters of a code page become U+FFFD, which WGSL allows only
/// in comments.
#[cfg(feature = "gpu")]
pub(crate) fn decode(bytes: &[u8]) -> io::Result<String> {
    // UTF-16 without a mark has a NUL in its first letter.
    if bytes.iter().take(2).any(|byte| *byte == 0) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "it is not UTF-8; save it as that"));
    }
    let mut text = Vec::new();
    to_utf8(bytes)?.read_to_end(&mut text)?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

fn read_utf16(text: &mut impl Read, unit: fn([u8; 2]) -> u16) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    text.read_to_end(&mut bytes)?;
    let (units, rest) = bytes.as_chunks();
    match char::decode_utf16(units.iter().copied().map(unit)).collect::<Result<String, _>>() {
        Ok(text) if rest.is_empty() => Ok(text.into_bytes()),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "it is not valid UTF-16")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(feature = "gpu")]
    #[test]
    fn a_letter_of_a_code_page_does_not_take_the_end_of_its_line() {
        assert_eq!(decode(b"// \xe9\nfn").unwrap(), "// \u{fffd}\nfn");
    }

    #[test]
    fn every_encoding_gives_the_same_text_also_if_it_arrives_byte_by_byte() {
        let read =
            |bytes: &[u8]| io::read_to_string(to_utf8(io::BufReader::with_capacity(1, bytes))?);
        // The first letter begins with the same byte as the mark.
        let text = "\u{ff21}é\r\n\u{1f600}";
        let marked = format!("\u{feff}{text}");
        let little: Vec<_> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<_> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [text.as_bytes(), marked.as_bytes(), &little, &big] {
            assert_eq!(read(bytes).unwrap(), text);
        }
        assert!(read(&little[..5]).is_err());
        assert!(read(&little[..little.len() - 2]).is_err());
    }
}
