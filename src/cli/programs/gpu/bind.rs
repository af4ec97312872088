//! Parses two options of `evalmesh run`: `--bind`, which describes one buffer of a compute shader,
//! and `--groups`, the number of workgroups to dispatch.

use std::path::Path;

use super::{BufferSpec, Scalar, usage_error};
use crate::cli::programs::files;
use crate::cli::{Failure, parse_size};
use crate::evaluator::gpu::{Binding, Kind, Size};

/// Parses `[GROUP.]BINDING[:NAME]=KIND:VALUE`, for example `0=in:data.bin`, `1=out:64KiB` or
/// `2=u32:1,2,3`. The group defaults to 0, and the name to `GROUP.BINDING`.
///
/// `GROUP` and `BINDING` are the shader's `@group` and `@binding`. A `scratch` buffer starts zeroed
/// like an `out` buffer, but is not returned.
///
/// The name of a variable may stand before the `=` instead. The caller then fills in the numbers.
pub(super) fn parse(text: &str) -> Result<BufferSpec, Failure> {
    let malformed = || {
        usage_error(&format!("`{text}` is not VARIABLE=KIND:VALUE or [GROUP.]BINDING[:NAME]=.."))
    };
    let (target, rest) = text.split_once('=').ok_or_else(malformed)?;
    let (kind, value) = rest.split_once(':').ok_or_else(malformed)?;
    let is_by_name = target.starts_with(|first: char| first.is_alphabetic() || first == '_');
    let (numbers, name) = match target.split_once(':') {
        _ if is_by_name => ("0", Some(target)),
        Some((numbers, name)) => (numbers, Some(name)),
        None => (target, None),
    };
    let (group, binding) = numbers.split_once('.').unwrap_or(("0", numbers));
    let (group, binding) =
        (group.parse().map_err(|_| malformed())?, binding.parse().map_err(|_| malformed())?);
    let name = name.map_or_else(|| format!("{group}.{binding}"), str::to_owned);
    let name = name.parse().map_err(crate::error::EvalError::from)?;
    let (mut bytes, mut size_from) = (None, None);
    let mut output_size = || {
        if let Ok(len) = parse_size(value) {
            Size::Bytes(len)
        } else {
            // Not a size, so the name of a buffer of equal size. The size is scaled by
            // `times / over`, and `resolve_buffers` later replaces the 0 with that buffer's index.
            size_from = Some(value.to_owned());
            Size::Of { binding: 0, times: 1, over: 1 }
        }
    };
    let invalid = |why: String| usage_error(&format!("`{text}`: {why}"));
    let numbers =
        [Scalar::U32, Scalar::I32, Scalar::F32].into_iter().find(|it| it.to_string() == kind);
    let mut npy = None;
    let kind = match kind {
        "npy" => {
            let shape = parse_lengths(value);
            size_from = shape.is_none().then(|| value.to_owned());
            npy = Some(shape.unwrap_or_default());
            // The size depends on the variable's type.
            Kind::Output(Size::Bytes(0))
        }
        "out" => Kind::Output(output_size()),
        "scratch" => Kind::Scratch(output_size()),
        "in" | "inout" => {
            bytes = Some(files::read(Path::new(value))?);
            if kind == "in" { Kind::Input } else { Kind::InOut }
        }
        "u32" | "i32" | "f32" => {
            bytes = Some(encode_numbers(kind, value.split(',')).map_err(invalid)?);
            Kind::Input
        }
        other => {
            let why = format!("`{other}` is none of in, inout, out, npy, scratch, u32, i32, f32");
            return Err(invalid(why));
        }
    };
    let binding = Binding { group, binding, name, kind };
    let file = (bytes.is_some() && numbers.is_none()).then(|| value.to_owned());
    Ok(BufferSpec {
        binding,
        file,
        bytes: bytes.map(Into::into),
        numbers,
        npy,
        is_by_name,
        size_from,
    })
}

/// Parses `480x640` or `480,640`.
pub(super) fn parse_lengths(text: &str) -> Option<Vec<usize>> {
    text.split(['x', ',']).map(|len| len.trim().parse().ok()).collect()
}

/// Encodes numbers in little-endian order. `kind` is `u32`, `i32` or `f32`.
fn encode_numbers<'a>(kind: &str, texts: impl Iterator<Item = &'a str>) -> Result<Vec<u8>, String> {
    let number = |text: &str| {
        let text = text.trim();
        let bytes = match kind {
            "u32" => text.parse::<u32>().ok().map(u32::to_le_bytes),
            "i32" => text.parse::<i32>().ok().map(i32::to_le_bytes),
            _ => {
                // Digits that are out of range parse as infinity.
                let has_digits = text.contains(|it: char| it.is_ascii_digit());
                let number = text.parse::<f32>().ok();
                number.filter(|it| it.is_finite() || !has_digits).map(f32::to_le_bytes)
            }
        };
        bytes.ok_or_else(|| format!("`{text}` is not a valid {kind}"))
    };
    let numbers = texts.map(number).collect::<Result<Vec<_>, String>>()?;
    Ok(numbers.concat())
}

/// Parses the workgroup counts `X[,Y[,Z]]`. An omitted count is 1.
pub(super) fn parse_groups(text: &str) -> Result<[u32; 3], Failure> {
    let malformed = || usage_error(&format!("--groups {text} is not X[,Y[,Z]]"));
    let mut groups = [1; 3];
    let parts: Vec<_> = text.split(',').collect();
    if parts.len() > groups.len() {
        return Err(malformed());
    }
    for (group, part) in groups.iter_mut().zip(parts) {
        *group = part.trim().parse().map_err(|_| malformed())?;
    }
    Ok(groups)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_in_one_word() {
        let buffer = parse("1.2:table=u32:1,2,4294967295").unwrap();
        assert_eq!(
            (buffer.binding.group, buffer.binding.binding, buffer.binding.name.as_str()),
            (1, 2, "table")
        );
        assert_eq!(
            (buffer.binding.kind, buffer.bytes),
            (Kind::Input, Some([1_u32, 2, u32::MAX].map(u32::to_le_bytes).concat().into()))
        );
        let buffer = parse("3=out:64KiB").unwrap();
        assert_eq!(
            (buffer.binding.name.as_str(), buffer.binding.kind),
            ("0.3", Kind::Output(Size::Bytes(65_536)))
        );
        assert_eq!(parse("3=scratch:table").unwrap().size_from.as_deref(), Some("table"));
        for malformed in
            ["", "1", "1=out", "1x=out:4", "1=nothing:4", "1=u32:-1", "1:../x=out:4", "1=f32:one"]
        {
            assert!(parse(malformed).is_err(), "{malformed}");
        }
        assert_eq!(parse_groups("4,5").unwrap(), [4, 5, 1]);
        assert!(parse_groups("4,5,6,7").is_err() && parse_groups("x").is_err());
    }
}
