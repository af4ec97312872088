//! Reads the configuration file, and changes one value in it without touching the rest.

use std::path::Path;
use std::{fs, io};

use toml::de::DeTable;

use super::Source;
use crate::node::builder::StartError;

/// A key of the file, which may be unknown, with its value.
pub(super) struct Entry {
    pub(super) key: String,
    pub(super) words: Vec<String>,
    pub(super) source: Source,
}

/// The text of the file, or `None` if there is none.
pub(super) fn read(path: &Path) -> Result<Option<String>, StartError> {
    let error = |why: String| StartError::Config(format!("{}: {why}", path.display()));
    match fs::read(path) {
        Ok(bytes) => String::from_utf8(bytes)
            .map(Some)
            .map_err(|_| error("this is not UTF-8; save it in that encoding".to_owned())),
        // The defaults may be more open than what the link led to.
        Err(_) if path.is_symlink() && !path.exists() => Err(error("a broken link".to_owned())),
        Err(why) if is_missing(&why) => Ok(None),
        Err(why) => Err(error(why.to_string())),
    }
}

/// A data directory that is no directory has no files. Opening the ledger reports it.
pub(super) fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// The keys and values of a text.
pub(super) fn entries(path: &Path, text: &str) -> Result<Vec<Entry>, StartError> {
    let at = |offset: usize| {
        let before = &text[..text.floor_char_boundary(offset)];
        Source::File(path.to_owned(), before.matches('\n').count() + 1)
    };
    let malformed = |error: toml::de::Error| {
        at(error.span().map_or(0, |span| span.start)).error(error.message().replace('\n', "; "))
    };
    let values: toml::Table = text.parse().map_err(malformed)?;
    let entry = |key: &toml::Spanned<toml::de::DeString<'_>>| {
        let (source, key) = (at(key.span().start), key.get_ref().to_string());
        let words = words(&values[&key]).map_err(|why| source.error(format!("`{key}`: {why}")))?;
        Ok(Entry { key, words, source })
    };
    DeTable::parse(text).map_err(malformed)?.get_ref().keys().map(entry).collect()
}

/// The items of a list, or a single value, as texts.
pub(super) fn words(value: &toml::Value) -> Result<Vec<String>, &'static str> {
    let word = |value: &toml::Value| match value {
        toml::Value::String(text) => Ok(text.clone()),
        toml::Value::Integer(_) | toml::Value::Boolean(_) => Ok(value.to_string()),
        toml::Value::Table(_) => Err("this file has no sections"),
        _ => Err("expected a text in quotes"),
    };
    match value {
        toml::Value::Array(items) => items.iter().map(word).collect(),
        value => Ok(vec![word(value)?]),
    }
}

/// The text with another value for a key. A new key goes below the comment with its default, or
/// else at the end.
pub(super) fn with_value(
    text: &str,
    key: &str,
    value: &toml::Value,
) -> Result<String, toml::de::Error> {
    let mut edited = text.to_owned();
    let table = DeTable::parse(text)?;
    if let Some((_, old)) = table.get_ref().iter().find(|(name, _)| name.get_ref() == key) {
        edited.replace_range(old.span(), &value.to_string());
        return Ok(edited);
    }
    let newline = if text.contains("\r\n") { "\r\n" } else { "\n" };
    if !text.is_empty() && !text.ends_with('\n') {
        edited.push_str(newline);
    }
    let is_in_a_value = |at: &usize| table.get_ref().values().any(|it| it.span().contains(at));
    let default = edited.find(&format!("\n#{key} = ")).filter(|at| !is_in_a_value(at));
    let below = default.and_then(|start| Some(start + 2 + edited[start + 1..].find('\n')?));
    edited.insert_str(below.unwrap_or(edited.len()), &format!("{key} = {value}{newline}"));
    Ok(edited)
}
