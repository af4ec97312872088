//! `evalmesh init`: proposes the variables that a project's commands get.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use walkdir::WalkDir;

use super::config::patterns::any_matches;
use super::config::project::{FILE, Project};
use super::key::variables;
use super::workspace::git;

/// Larger files are data, and are not searched.
const MAX_SEARCHED_BYTES: u64 = 512 * 1024;
/// Limit on the files that are searched.
const MAX_FILES: usize = 50_000;
/// Texts for people. The variables in their examples are not read by commands.
const DOCUMENTS: [&str; 4] = ["md", "rst", "txt", "adoc"];
const LINE_WIDTH: usize = 100;

const HEAD: &str = "\
# Settings of evalmesh. Commit this file.

# Commands get these variables and no others, so a team shares answers whatever else its shells
# export. A name may contain `*`. Add a variable here when a command needs it.
";

/// It is only offered, since it changes how vitest is started.
const TEST_FILES: &str = "
# After an edit, vitest runs only the test files that the edit can reach. evalmesh loads a plugin
# into it for that.
# test_files = true
";

const EXAMPLES: &str = r#"
# Further commands that are run only for their output and exit status.
# checks = ["./ci.sh"]

# Caches that a tool validates itself.
# scratch = ["build/cache"]

# Files that never affect an answer.
# ignore = ["logs/**"]
"#;

/// The path of the project's settings, and their text with a list of variables added. `None` if
/// they have such a list.
pub(crate) fn propose(workspace: &Path, project: &Project) -> (PathBuf, Option<String>) {
    let path = workspace.join(FILE);
    if project.variables.is_some() {
        return (path, None);
    }
    let files = project_files(workspace);
    let has_sign = |signs: &[String]| {
        let mut names = files.iter().filter_map(|path| path.file_name());
        signs.is_empty() || names.any(|name| any_matches(signs, name.as_encoded_bytes()))
    };
    let (mut listed, mut text) = (Vec::new(), format!("{HEAD}variables = [\n"));
    for profile in project.profiles().iter().filter(|it| has_sign(&it.signs)) {
        let built_with = profile.build.iter().flat_map(|build| &build.variables);
        let names = profile.variables.iter().chain(built_with).chain(&profile.option_variables);
        let title = if profile.name() == "*" { "every project" } else { profile.name() };
        add_group(&mut text, &format!("For {title}"), names.cloned(), &mut listed);
    }
    let named: BTreeSet<_> = files.iter().flat_map(|path| variables_of(path)).collect();
    add_group(&mut text, "Named in the project's files", named.into_iter(), &mut listed);
    text.push_str("]\n");
    if !project.test_files && files.iter().any(|path| uses_vitest(path)) {
        text.push_str(TEST_FILES);
    }
    // The list goes first, because a key after a table would belong to that table.
    let text = match fs::read_to_string(&path) {
        Ok(old) if old.contains("\r\n") => text.replace('\n', "\r\n") + "\r\n" + without_mark(&old),
        Ok(old) => text + "\n" + without_mark(&old),
        Err(_) => text + EXAMPLES,
    };
    (path, Some(text))
}

fn uses_vitest(path: &Path) -> bool {
    path.ends_with("package.json")
        && fs::read_to_string(path).is_ok_and(|text| text.contains("\"vitest\""))
}

/// Whether a proposal offers `test_files`.
pub(crate) fn offers_test_files(text: &str) -> bool {
    text.lines().any(|line| line == "# test_files = true")
}

/// A byte order mark is valid only at the start of a file.
fn without_mark(text: &str) -> &str {
    text.trim_start_matches('\u{feff}')
}

/// Writes those of the names that are not listed yet, under a comment.
fn add_group(
    text: &mut String,
    title: &str,
    names: impl Iterator<Item = String>,
    listed: &mut Vec<String>,
) {
    let mut lines: Vec<String> = Vec::new();
    for name in names {
        if any_matches(listed, &name) {
            continue;
        }
        let item = format!(" {},", toml::Value::from(name.as_str()));
        match lines.last_mut().filter(|line| line.len() + item.len() < LINE_WIDTH) {
            Some(line) => line.push_str(&item),
            None => lines.push(item),
        }
        listed.push(name);
    }
    if !lines.is_empty() {
        let _ =
            writeln!(text, "  # {}\n {}", title.replace(char::is_control, " "), lines.join("\n "));
    }
}

/// The files that git does not ignore, or else all but hidden and installed ones.
fn project_files(workspace: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = if let Some(files) = git::files(workspace) {
        files.into_keys().collect()
    } else {
        let is_own = |entry: &walkdir::DirEntry| {
            let name = entry.file_name().to_string_lossy();
            !name.starts_with('.') && !["node_modules", "site-packages", "target"].contains(&&*name)
        };
        let walk = WalkDir::new(workspace).min_depth(1).into_iter().filter_entry(is_own);
        walk.flatten().take(MAX_FILES).map(walkdir::DirEntry::into_path).collect()
    };
    files.sort();
    files.truncate(MAX_FILES);
    files
}

/// The variables that a file reads before it gives them a value itself.
fn variables_of(path: &Path) -> BTreeSet<String> {
    let is_document = path.extension().is_some_and(|it| DOCUMENTS.iter().any(|other| it == *other))
        && !path.ends_with("CMakeLists.txt");
    let is_small =
        fs::metadata(path).is_ok_and(|it| it.is_file() && it.len() <= MAX_SEARCHED_BYTES);
    let bytes =
        if is_small && !is_document { fs::read(path).unwrap_or_default() } else { Vec::new() };
    let text = String::from_utf8_lossy(if bytes.contains(&0) { &[] } else { &bytes });
    variables_in(&text)
}

fn variables_in(text: &str) -> BTreeSet<String> {
    let (mut found, mut assigned) = (BTreeSet::new(), BTreeSet::new());
    let is_name = |word: &&str| {
        !word.is_empty() && word.chars().all(|it| it.is_ascii_alphanumeric() || it == '_')
    };
    let text = variables::with_calls_joined(text);
    for line in text.lines().map(str::trim) {
        let read = variables::read_in(line).filter(|name| !assigned.contains(name));
        let defaulted = line.split_once("?=").map(|(name, _)| name.trim_end());
        // A nested run would withhold it from its own command.
        let exported = line.strip_prefix("export ").filter(|name| assigned.contains(name));
        let named = [variables::tested_in(line), defaulted, exported].into_iter().flatten();
        found.extend(read.chain(named.filter(is_name)).map(str::to_owned));
        let target = line.split_once('=').map(|(name, _)| name.trim_end_matches([' ', '\t', ':']));
        assigned.extend(target);
    }
    found.extend(variables::of_packages(text.as_bytes()));
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_counts_unless_the_file_has_set_it_for_itself() {
        for (text, expected) in [
            ("MODE = a\necho $(MODE)", ""),
            ("MODE=${MODE:-a}", "MODE"),
            ("ifeq ($(MODE),)\nMODE = a\nendif", "MODE"),
            ("MODE=a\nexport MODE", "MODE"),
            ("echo $V", "V"),
            ("const {\n  A,\n  B,\n} = process.env", "A B"),
            ("os.environ.get(\n    'MODE', 1\n)", "MODE"),
            ("prefix ?= /usr", "prefix"),
            ("FIND_PACKAGE (Foo QUIET)", "FOO_ROOT Foo_DIR Foo_ROOT"),
        ] {
            assert_eq!(Vec::from_iter(variables_in(text)).join(" "), expected, "{text}");
        }
    }
}
