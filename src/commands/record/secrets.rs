//! Keeps the values of secret variables out of answers.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::path::Path;

use memchr::memmem;

use crate::commands::key::question::Question;
use crate::commands::key::variables;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::watcher::Observed;
use crate::node::bucket_calls::BUCKET_KEY_VAR;

/// Any text may contain a shorter value by chance.
pub(super) const MIN_VALUE_LEN: usize = 6;

/// Answers are shared with other machines, so they must not contain the value of a variable such as
/// `API_TOKEN`.
pub(super) fn reject(
    question: &Question,
    observed: &Observed,
    texts: &[&[u8]],
) -> Result<(), Unrecordable> {
    // A value that the command does not get may reach it in an argument, a file or another
    // variable.
    let of_process: Vec<_> = std::env::vars_os().collect();
    // A test file's answer also has the output that its runner does not show.
    let files = observed.read.iter().filter(|_| question.test_file().is_some());
    let of_files: Vec<_> = files.flat_map(|(path, _)| variables_in(path)).collect();
    let all: BTreeSet<_> = question.env.iter().chain(&of_process).chain(&of_files).collect();
    let mut secrets =
        all.into_iter().filter(|(name, _)| variables::is_secret(name) || name == BUCKET_KEY_VAR);
    let occurs = |form: &Vec<u8>| texts.iter().any(|text| memmem::find(text, form).is_some());
    let leaked = secrets.find(|(_, value)| {
        value.len() >= MIN_VALUE_LEN && encodings(value, question).iter().any(occurs)
    });
    leaked.map_or(Ok(()), |(name, _)| Err(Unrecordable::Secret(name.display().to_string())))
}

/// The forms in which a value may be recorded. V8 serializes the texts of a test file's events as
/// Latin-1 or UTF-16.
fn encodings(value: &OsStr, question: &Question) -> Vec<Vec<u8>> {
    let mut forms = vec![value.as_encoded_bytes().to_owned()];
    if let Some(text) = value.to_str().filter(|_| question.test_file().is_some()) {
        forms.push(text.encode_utf16().flat_map(u16::to_le_bytes).collect());
        forms.extend(text.chars().map(u8::try_from).collect::<Result<Vec<_>, _>>());
    }
    forms
}

/// The assignments in a file, if it has a name such as `.env.test` or `ci.env`.
fn variables_in(path: &Path) -> Vec<(OsString, OsString)> {
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    if !name.starts_with(b".env") && !name.ends_with(b".env") {
        return Vec::new();
    }
    std::fs::read_to_string(path).unwrap_or_default().lines().filter_map(assignment).collect()
}

fn assignment(line: &str) -> Option<(OsString, OsString)> {
    let (name, value) = line.split_once('=')?;
    let name = name.trim().trim_start_matches("export ");
    let value = match value.trim().split_at_checked(1)? {
        (quote @ ("\"" | "'" | "`"), rest) => rest.split(quote).next()?,
        _ => value.split('#').next()?.trim(),
    };
    Some((name.into(), value.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_values_of_a_file_of_variables_are_read_without_quotes_and_comments() {
        for line in ["A=b c", "export A = 'b c' # why", "A=b c # why", "A=\"b c\"\r"] {
            assert_eq!(assignment(line), Some(("A".into(), "b c".into())), "{line}");
        }
        assert_eq!(assignment("A="), None);
    }
}
