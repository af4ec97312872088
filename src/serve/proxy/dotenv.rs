//! Reads the `.env` files that a program may load.
//!
//! Loaders keep a variable that is set already. So the proxy's base URL hides the one in such a
//! file, and the proxy must send the requests there itself.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Files whose names contain one of these are not loaded by programs.
const TEMPLATES: [&str; 5] = ["dist", "example", "sample", "template", "vault"];
const MAX_FILE_BYTES: u64 = 1024 * 1024;

/// The variables in the files of some directories and their ancestors.
pub(super) struct Dotenv {
    dirs: Vec<PathBuf>,
    pub(super) assignments: Vec<Assignment>,
}

pub(super) struct Assignment {
    pub(super) file: PathBuf,
    pub(super) name: String,
    pub(super) value: String,
}

/// What the files say of a variable.
pub(super) enum Found<'a> {
    Nothing,
    One(&'a Assignment),
    /// It depends on which files the program loads. This is one of them.
    Unclear(&'a Path),
}

impl Dotenv {
    pub(super) fn read(dirs: &[PathBuf]) -> Self {
        let searched: BTreeSet<_> = dirs.iter().flat_map(|dir| dir.ancestors()).collect();
        let mut assignments = Vec::new();
        for dir in searched {
            // What this user cannot read, the program cannot either.
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                let is_env_file = name.starts_with(".env.")
                    || name == ".env"
                    || name.rsplit('.').next() == Some("env") && dirs.iter().any(|it| it == dir);
                if is_env_file && !TEMPLATES.iter().any(|it| name.contains(it)) {
                    assignments.extend(read_file(&entry.path()));
                }
            }
        }
        Self { dirs: dirs.to_vec(), assignments }
    }

    pub(super) fn find(&self, name: &str) -> Found<'_> {
        let mut found: Vec<&Assignment> = Vec::new();
        for start in &self.dirs {
            // The nearest directory that sets it counts.
            for dir in start.ancestors() {
                let before = found.len();
                let is_here = |it: &&Assignment| it.name == name && it.file.parent() == Some(dir);
                found.extend(self.assignments.iter().filter(is_here));
                if found.len() > before {
                    break;
                }
            }
        }
        let is_usual =
            |it: &Assignment| it.file.ends_with(".env") || it.file.ends_with(".env.local");
        let Some(first) = found.iter().find(|it| is_usual(it)).or(found.first()) else {
            return Found::Nothing;
        };
        match found.iter().find(|other| other.value != first.value) {
            Some(other) => Found::Unclear(&other.file),
            None if !is_usual(first) || first.value.contains('$') => Found::Unclear(&first.file),
            None => Found::One(first),
        }
    }
}

fn read_file(file: &Path) -> Vec<Assignment> {
    // `.env` may also be a virtual environment, or a pipe of a password manager.
    if !fs::metadata(file).is_ok_and(|it| it.is_file() && it.len() <= MAX_FILE_BYTES) {
        return Vec::new();
    }
    let bytes = fs::read(file).unwrap_or_default();
    let mut assignments: Vec<Assignment> = Vec::new();
    for line in String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').lines() {
        let Some((name, value)) = parse(line) else { continue };
        assignments.retain(|earlier| earlier.name != name);
        if !value.is_empty() {
            let (name, value) = (name.to_owned(), value.to_owned());
            assignments.push(Assignment { file: file.to_owned(), name, value });
        }
    }
    assignments
}

/// The name and value in a line such as `export NAME = "value" # comment`.
fn parse(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.split_once('=')?;
    let name = name.trim().trim_start_matches("export ").trim();
    if name.starts_with('#') {
        return None;
    }
    let value = value.trim();
    let value = match value.chars().next() {
        Some(quote @ ('"' | '\'' | '`')) => value[1..].split(quote).next()?,
        Some('#') => "",
        _ => value.split(" #").next()?.split("\t#").next()?.trim(),
    };
    Some((name, value))
}
