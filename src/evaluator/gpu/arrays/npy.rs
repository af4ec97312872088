//! Reads and writes numpy's `.npy` files: a header that is a Python dictionary, then the numbers.

use bytes::Bytes;

use super::{Array, count, for_each_offset, show};

const MAGIC: &[u8] = b"\x93NUMPY";
/// As in numpy.
const MAX_DIMENSIONS: usize = 64;
const KINDS: [(&str, &str); 5] =
    [("f", "float"), ("i", "int"), ("u", "uint"), ("c", "complex"), ("b", "bool")];

/// Whether numpy has saved this file, so that it is no raw buffer.
pub(crate) fn is_npy(file: &[u8]) -> bool {
    file.starts_with(MAGIC) || is_archive(file) || is_recoded(file)
}

/// Whether a `.npy` file was saved as UTF-16, as by `>` in Windows `PowerShell`.
fn is_recoded(file: &[u8]) -> bool {
    file.starts_with(b"\xff\xfe") && file.get(4..14) == Some(b"N\0U\0M\0P\0Y\0".as_slice())
}

/// Whether this is what `numpy.savez` writes: a zip file that begins with a `.npy` file.
fn is_archive(file: &[u8]) -> bool {
    file.starts_with(b"PK\x03\x04") && file.windows(4).take(256).any(|it| it == b".npy")
}

/// Reads a file of either byte order, in C or Fortran order.
pub(crate) fn read(file: &Bytes) -> Result<Array, String> {
    if is_archive(file) {
        return Err("it is an .npz archive: save the array with `numpy.save`".to_owned());
    }
    if is_recoded(file) {
        return Err("the .npy file was saved as text: use --output-dir, not `>`".to_owned());
    }
    let malformed = || "the header of the .npy file is malformed".to_owned();
    let (header, mut data) = split(file).ok_or_else(malformed)?;
    let value = |key: &str| Some(header.split_once(&format!("'{key}':"))?.1);
    let (is_big_endian, kind, width) = value("descr")
        .and_then(number_type)
        .ok_or("the .npy file holds no plain numbers: save each member of a structure by itself")?;
    let shape = value("shape").and_then(shape).ok_or_else(malformed)?;
    let is_fortran = match value("fortran_order") {
        Some(rest) if rest.starts_with("True") => true,
        Some(rest) if rest.starts_with("False") => false,
        _ => return Err(malformed()),
    };
    let len = count(&shape).saturating_mul(width);
    if data.len() != len {
        return Err(format!(
            "the .npy file has {} bytes of data, its header says {len}",
            data.len()
        ));
    }
    if is_fortran && len > 0 {
        let strided = |index| (shape[index], count(&shape[..index]) * width);
        let axes: Vec<_> = (0..shape.len()).map(strided).collect();
        let mut rows = Vec::with_capacity(len);
        for_each_offset(&axes, 0, &mut |offset| rows.extend_from_slice(&data[offset..][..width]));
        data = rows.into();
    }
    if is_big_endian {
        data = data.chunks(width).flat_map(|number| number.iter().rev().copied()).collect();
    }
    Ok(Array { dtype: format!("{kind}{}", width * 8), shape, data })
}

/// The file for an output, whose type is one of WGSL's.
pub(crate) fn write(Array { dtype, shape, data }: &Array) -> Result<Bytes, String> {
    if shape.len() > MAX_DIMENSIONS {
        return Err(format!("a .npy file has at most {MAX_DIMENSIONS} dimensions"));
    }
    let descr = format!("<{}{}", &dtype[..1], data.len() / count(shape));
    let shape = show(shape);
    let header = format!("{{'descr': '{descr}', 'fortran_order': False, 'shape': {shape}, }}");
    // The data begins at a multiple of 64 bytes. Ten come before the header, and a line feed after.
    let width = (header.len() + 11).next_multiple_of(64) - 11;
    let header = format!("{header:width$}\n");
    let len = u16::try_from(header.len()).expect("the dimensions are few").to_le_bytes();
    Ok([MAGIC, &[1, 0], &len, header.as_bytes(), data].concat().into())
}

/// The header, without spaces and with single quotes, and the data.
fn split(file: &Bytes) -> Option<(String, Bytes)> {
    let (len, rest) = match file.strip_prefix(MAGIC)? {
        [1, _, a, b, rest @ ..] => ([*a, *b, 0, 0], rest),
        [2 | 3, _, a, b, c, d, rest @ ..] => ([*a, *b, *c, *d], rest),
        _ => return None,
    };
    let (header, data) = rest.split_at_checked(u32::from_le_bytes(len) as usize)?;
    let header = String::from_utf8_lossy(header).replace(' ', "").replace('"', "'");
    Some((header, file.slice_ref(data)))
}

/// Parses a text that begins like `'<f4'`: whether it is big-endian, its kind, and its bytes.
fn number_type(text: &str) -> Option<(bool, &'static str, usize)> {
    let (descr, _) = text.strip_prefix('\'')?.split_once('\'')?;
    let (letter, width) = descr.trim_start_matches(['<', '>', '|', '=']).split_at_checked(1)?;
    let (_, kind) = KINDS.iter().find(|(known, _)| *known == letter)?;
    let width: std::num::NonZeroU8 = width.parse().ok()?;
    Some((descr.starts_with('>'), kind, width.get().into()))
}

/// Parses a text that begins like `(2,3)`. Python 2 on Windows wrote `(2L,3L)`.
fn shape(text: &str) -> Option<Vec<usize>> {
    let (lengths, _) = text.strip_prefix('(')?.split_once(')')?;
    let lengths = lengths.split_terminator(',').map(|len| len.trim_end_matches('L').parse().ok());
    lengths.collect::<Option<Vec<_>>>().filter(|shape| shape.len() <= MAX_DIMENSIONS)
}
