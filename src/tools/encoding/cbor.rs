//! Writes a [`Value`] as CBOR, and reads that back.
//!
//! Integers and lengths have their shortest form, floats have 64 bits, and the entries of maps and
//! the items of sets are sorted by their encoding.
//!
//! No library does this, because the bytes are cache keys: they must stay the same whichever
//! version of a library a program is built with. `ciborium` would also need a conversion to and
//! from its own values that is nearly as long as this file, and copies every byte string.

use bytes::{Buf, Bytes};

use super::value::{Error, MAX_DEPTH, Value, error, too_deep};
use crate::compact::SortCompact;

/// The tag that marks data as CBOR. No JSON starts like this.
pub(super) const MAGIC: [u8; 3] = [0xd9, 0xd9, 0xf7];

pub(super) fn write(value: &Value) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    put(&mut out, value);
    out
}

fn put(out: &mut Vec<u8>, value: &Value) {
    match value {
        Value::Null => head(out, SIMPLE, NULL),
        Value::Bool(value) => head(out, SIMPLE, if *value { TRUE } else { FALSE }),
        Value::Some(value) => {
            head(out, TAG, SOME_TAG);
            put(out, value);
        }
        Value::Unsigned(value) => integer(out, UNSIGNED, UNSIGNED_TAG, *value),
        Value::Negative(value) => integer(out, NEGATIVE, NEGATIVE_TAG, (!value).cast_unsigned()),
        Value::Float(value) => {
            out.push(FLOAT);
            out.extend(value.to_be_bytes());
        }
        Value::Text(text) => string(out, TEXT, text.as_bytes()),
        Value::Bytes(bytes) => string(out, BYTES, bytes),
        Value::Octets(octets) => tagged(out, OCTETS_TAG, octets),
        Value::Json(text) => tagged(out, JSON_TAG, text.as_bytes()),
        Value::List(items) => {
            head(out, LIST, items.len() as u64);
            for item in items {
                put(out, item);
            }
        }
        Value::Set(items) => sorted(out, LIST, items.iter().map(|item| [item])),
        Value::Map(entries) => sorted(out, MAP, entries.iter().map(|(key, value)| [key, value])),
        Value::Ordered(entries) => {
            head(out, MAP, entries.len() as u64);
            for (key, value) in entries {
                put(out, key);
                put(out, value);
            }
        }
    }
}

/// Writes the start of an item: its major type, and a number such as its length.
fn head(out: &mut Vec<u8>, major: u8, number: u64) {
    let bytes = number.to_be_bytes();
    let (low_bits, len) = match number {
        0..24 => (bytes[7], 0),
        24..0x100 => (24, 1),
        0x100..0x1_0000 => (25, 2),
        0x1_0000..0x1_0000_0000 => (26, 4),
        _ => (27, 8),
    };
    out.push(major << 5 | low_bits);
    out.extend_from_slice(&bytes[8 - len..]);
}

fn integer(out: &mut Vec<u8>, major: u8, tag: u64, number: u128) {
    match number.try_into() {
        Ok(number) => head(out, major, number),
        Err(_) => tagged(out, tag, &number.to_be_bytes()[number.leading_zeros() as usize / 8..]),
    }
}

fn string(out: &mut Vec<u8>, major: u8, bytes: &[u8]) {
    head(out, major, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn tagged(out: &mut Vec<u8>, tag: u64, bytes: &[u8]) {
    head(out, TAG, tag);
    string(out, BYTES, bytes);
}

fn sorted<'a, const N: usize>(
    out: &mut Vec<u8>,
    major: u8,
    entries: impl Iterator<Item = [&'a Value; N]>,
) {
    let encode = |entry: [&Value; N]| {
        let mut bytes = Vec::new();
        for value in entry {
            put(&mut bytes, value);
        }
        bytes
    };
    let mut entries: Vec<_> = entries.map(encode).collect();
    entries.sort_compact();
    head(out, major, entries.len() as u64);
    for entry in entries {
        out.extend_from_slice(&entry);
    }
}

/// Reads what [`write`] wrote.
pub(super) fn read(mut input: Bytes) -> Result<Value, Error> {
    take(&mut input, MAGIC.len() as u64)?;
    let value = item(&mut input, 0)?;
    if input.is_empty() { Ok(value) } else { Err(malformed()) }
}

fn item(input: &mut Bytes, depth: usize) -> Result<Value, Error> {
    if depth > MAX_DEPTH {
        return Err(too_deep());
    }
    let is_float = input.first() == Some(&FLOAT);
    let (major, number) = read_head(input)?;
    let mut next = || item(input, depth + 1);
    Ok(match (major, number) {
        _ if is_float => Value::Float(f64::from_bits(number)),
        (UNSIGNED, _) => Value::Unsigned(number.into()),
        (NEGATIVE, _) => Value::Negative(!i128::from(number)),
        (BYTES, len) => Value::Bytes(take(input, len)?),
        (TEXT, len) => Value::Text(text(take(input, len)?)?),
        (LIST, len) => Value::List((0..len).map(|_| next()).collect::<Result<_, _>>()?),
        (MAP, len) => {
            Value::Map((0..len).map(|_| Ok((next()?, next()?))).collect::<Result<_, Error>>()?)
        }
        (TAG, SOME_TAG) => Value::Some(Box::new(next()?)),
        (TAG, tag) => read_tagged(input, tag)?,
        (SIMPLE, FALSE | TRUE) => Value::Bool(number == TRUE),
        (SIMPLE, NULL) => Value::Null,
        _ => return Err(malformed()),
    })
}

fn read_head(input: &mut Bytes) -> Result<(u8, u64), Error> {
    let first = input.try_get_u8().map_err(|_| malformed())?;
    let number = match first & 0x1f {
        number @ 0..24 => number.into(),
        size @ 24..28 => input.try_get_uint(1 << (size - 24)).map_err(|_| malformed())?,
        _ => return Err(malformed()),
    };
    Ok((first >> 5, number))
}

/// Reads the byte string after a tag.
fn read_tagged(input: &mut Bytes, tag: u64) -> Result<Value, Error> {
    let (BYTES, len) = read_head(input)? else { return Err(malformed()) };
    let bytes = take(input, len)?;
    let number = || bytes.iter().fold(0, |number, byte| number << 8 | u128::from(*byte));
    Ok(match tag {
        UNSIGNED_TAG if len <= 16 => Value::Unsigned(number()),
        NEGATIVE_TAG if len <= 16 => Value::Negative(!i128::try_from(number()).map_err(error)?),
        OCTETS_TAG => Value::Octets(bytes),
        JSON_TAG => Value::Json(text(bytes)?),
        _ => return Err(malformed()),
    })
}

fn take(input: &mut Bytes, len: u64) -> Result<Bytes, Error> {
    let len = usize::try_from(len).ok().filter(|len| *len <= input.len());
    Ok(input.split_to(len.ok_or_else(malformed)?))
}

fn text(bytes: Bytes) -> Result<String, Error> {
    String::from_utf8(bytes.into()).map_err(error)
}

fn malformed() -> Error {
    error("malformed CBOR")
}

// The major types.
const UNSIGNED: u8 = 0;
const NEGATIVE: u8 = 1;
const BYTES: u8 = 2;
const TEXT: u8 = 3;
const LIST: u8 = 4;
const MAP: u8 = 5;
const TAG: u8 = 6;
const SIMPLE: u8 = 7;

const FALSE: u64 = 20;
const TRUE: u64 = 21;
const NULL: u64 = 22;
/// The first byte of a float with 64 bits.
const FLOAT: u8 = 0xfb;

const UNSIGNED_TAG: u64 = 2;
const NEGATIVE_TAG: u64 = 3;
const OCTETS_TAG: u64 = 64;
const SOME_TAG: u64 = 121;
const JSON_TAG: u64 = 262;
