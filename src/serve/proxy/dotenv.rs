//! Reads the `.env` files that a program may load.
//!
//! Loaders keep a variable that is set already. So the proxy's base URL hides the one in such a
//! file, and the proxy must send the requests there itself.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use super::project;

/// Files whose names have one of these words are not loaded by programs.
const TEMPLATES: [&str; 5] = ["dist", "example", "sample", "template", "vault"];

/// The variables in the files of some directories, and above and below them.
pub(super) struct Dotenv {
    dirs: Vec<PathBuf>,
    pub(super) assignments: Vec<Assignment>,
    /// One that a password manager feeds. Reading it would take its content from the program.
    pub(super) pipe: Option<PathBuf>,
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
    /// `below` are the files in and below `dirs`, and `named` those that the code names.
    pub(super) fn read(dirs: &[PathBuf], below: &[PathBuf], named: &[PathBuf]) -> Self {
        let above: BTreeSet<_> = dirs.iter().flat_map(|dir| dir.ancestors()).collect();
        // What this user cannot read, the program cannot either.
        let entries = above.into_iter().flat_map(fs::read_dir).flatten().flatten();
        let is_env_file = |file: &PathBuf| {
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            let is_below = || dirs.iter().any(|dir| file.starts_with(dir));
            let has_name = named.contains(file)
                || [".env.", ".env-", ".env_", ".flaskenv"].iter().any(|it| name.starts_with(it))
                || name == ".env"
                || name.rsplit('.').next() == Some("env") && is_below();
            has_name && !name.split(['.', '-', '_']).any(|word| TEMPLATES.contains(&word))
        };
        let files = entries.map(|entry| entry.path()).chain(below.iter().chain(named).cloned());
        let files: BTreeSet<_> = files.filter(is_env_file).collect();
        let assignments = files.iter().flat_map(|file| read_file(file)).collect();
        Self { dirs: dirs.to_vec(), assignments, pipe: files.into_iter().find(|it| is_pipe(it)) }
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
        // A module in a subdirectory may load the file beside it, and pydantic's settings ignore
        // the case of names.
        let mut all = self.assignments.iter().filter(|it| it.name.eq_ignore_ascii_case(name));
        let Some(first) = found.iter().find(|it| is_usual(it)).or(found.first()) else {
            return all.next().map_or(Found::Nothing, |it| Found::Unclear(&it.file));
        };
        let below =
            all.filter(|it| first.file.parent().is_some_and(|dir| it.file.starts_with(dir)));
        match found.iter().copied().chain(below).find(|other| other.value != first.value) {
            Some(other) => Found::Unclear(&other.file),
            None if !is_usual(first) || first.value.contains('$') => Found::Unclear(&first.file),
            None if self.is_above_repository(&first.file) => Found::Unclear(&first.file),
            None => Found::One(first),
        }
    }

    /// Some loaders search that far, but such a file is as likely to be that of other projects.
    fn is_above_repository(&self, file: &Path) -> bool {
        let Some(Ok(top)) = file.parent().map(Path::canonicalize) else { return true };
        let leaves_repository =
            |start: PathBuf| start.ancestors().take_while(|dir| *dir != top).any(is_repository);
        // Other directories, such as that of an interpreter, may lie in no repository.
        let starts = self.dirs.iter().flat_map(|dir| dir.canonicalize());
        starts.filter(|start| start.starts_with(&top)).any(leaves_repository)
    }
}

/// Whether a directory is the root of a repository. A submodule belongs to the one around it.
fn is_repository(dir: &Path) -> bool {
    let is_submodule_of = |outer: &Path| {
        let modules = project::read(&outer.join(".gitmodules"));
        let mut settings = modules.lines().filter_map(parse);
        settings.any(|(name, value)| name == "path" && outer.join(value) == dir)
    };
    dir.join(".git").exists() && !dir.ancestors().skip(1).any(is_submodule_of)
}

fn is_pipe(file: &Path) -> bool {
    let Ok(target) = file.canonicalize() else { return false };
    !target.is_file() && !target.is_dir() && target != Path::new("/dev/null")
}

fn read_file(file: &Path) -> Vec<Assignment> {
    let mut assignments: Vec<Assignment> = Vec::new();
    for line in project::read(file).trim_start_matches('\u{feff}').lines() {
        let Some((name, value)) = parse(line) else { continue };
        assignments.retain(|earlier| earlier.name != name);
        if !value.is_empty() {
            let value = value.replace("\\\"", "\"").replace("\\'", "'");
            assignments.push(Assignment { file: file.to_owned(), name: name.to_owned(), value });
        }
    }
    assignments
}

/// The name and value in a line such as `export NAME = "value" # comment`. The loaders of Node and
/// Ruby also take `NAME: value`, and that of Python `'NAME'=value`.
fn parse(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.split_once(['=', ':'])?;
    let has_colon = line[name.len()..].starts_with(':');
    if has_colon && !value.starts_with([' ', '\t']) {
        return None;
    }
    let name = match name.split_whitespace().collect::<Vec<_>>()[..] {
        [name] | ["export", name] if !name.starts_with('#') => name.trim_matches('\''),
        _ => return None,
    };
    let value = value.trim();
    let value = match value.chars().next() {
        Some(quote @ ('"' | '\'' | '`')) => {
            let mut ends = value.match_indices(quote).skip(1).map(|(at, _)| at);
            let first = ends.clone().next().unwrap_or(value.len());
            &value[1..ends.find(|at| !value[..*at].ends_with('\\')).unwrap_or(first)]
        }
        Some('#') => "",
        _ => value.split(" #").next()?.split("\t#").next()?.trim(),
    };
    Some((name, value))
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn a_file_above_the_repository_may_not_be_meant() {
        let top = tempfile::tempdir().unwrap();
        let (app, source) = (top.path().join("app"), top.path().join("app/src"));
        fs::create_dir_all(&source).unwrap();
        fs::write(top.path().join(".env"), "A=above\nB=above").unwrap();
        fs::write(app.join(".env"), "B=own").unwrap();
        let dotenv = Dotenv::read(std::slice::from_ref(&source), &[], &[]);
        assert!(matches!(dotenv.find("A"), Found::One(_)));
        fs::create_dir(app.join(".git")).unwrap();
        assert!(matches!(dotenv.find("A"), Found::Unclear(_)));
        assert!(matches!(dotenv.find("B"), Found::One(it) if it.value == "own"));
        // The command also names a file outside of the repository.
        let dotenv = Dotenv::read(&[app.join(".."), source.clone()], &[], &[]);
        assert!(matches!(dotenv.find("A"), Found::Unclear(_)));
        let dotenv = Dotenv::read(&[source], &[], &[]);
        fs::write(app.join("src/.git"), "gitdir: ../.git/modules/src").unwrap();
        assert!(matches!(dotenv.find("B"), Found::Unclear(_)));
        fs::write(app.join(".gitmodules"), "[submodule \"src\"]\n\tpath = src\n").unwrap();
        assert!(matches!(dotenv.find("B"), Found::One(it) if it.value == "own"));
    }

    #[test]
    fn a_pipe_is_noted_and_an_escaped_quote_ends_no_value() {
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join(".env");
        assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        fs::write(dir.path().join(".env.local"), r#"A="b\"c" # d"#).unwrap();
        let dotenv = Dotenv::read(&[dir.path().to_owned()], &[], &[]);
        assert!(matches!(dotenv.find("A"), Found::One(it) if it.value == "b\"c"));
        assert_eq!(dotenv.pipe, Some(pipe));
    }
}
