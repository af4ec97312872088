//! Finds the files below a directory from which a program may take a base URL.
//!
//! It does not know which of them the program loads, so a finding is only a reason to doubt.

use std::collections::{BTreeSet, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};

/// These limit the time that a search takes. The nearest files come first.
const MAX_DIRECTORIES: usize = 1000;
const MAX_SOURCES: usize = 2000;
const MAX_FILE_BYTES: u64 = 1024 * 1024;
const DEPENDENCIES: [&str; 5] =
    ["__pycache__", "node_modules", "site-packages", "target", "vendor"];
const QUOTES: [char; 3] = ['"', '\'', '`'];
const MAX_LITERALS: usize = 8;
const MAX_DIRECTORY_NAMES: usize = 64;
const LOADERS: [&str; 4] = ["load_dotenv(", "dotenv.config(", "env_file=", "read_env("];
const SCRIPTS: [&str; 6] =
    ["Makefile", "Procfile", "justfile", "package.json", "pyproject.toml", "pytest.ini"];
const SOURCES: [&str; 8] = ["cjs", "js", "mjs", "mts", "py", "sh", "ts", "tsx"];

/// The files in and below some directories, without dependencies and other repositories.
pub(super) fn files(dirs: &[PathBuf]) -> Vec<PathBuf> {
    let mut queue: VecDeque<PathBuf> = dirs.iter().cloned().collect();
    let (mut seen, mut files) = (BTreeSet::new(), Vec::new());
    while let Some(dir) = queue.pop_front().filter(|_| seen.len() < MAX_DIRECTORIES) {
        // The `.git` of a submodule is a file too, but that is a part of the project.
        let git = dir.join(".git");
        let is_foreign = || {
            git.is_dir() || read(&git).contains("/worktrees/") || dir.join("pyvenv.cfg").exists()
        };
        if !seen.insert(dir.clone()) || !dirs.contains(&dir) && is_foreign() {
            continue;
        }
        // What this user cannot read, the program cannot either.
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if !entry.file_type().is_ok_and(|it| it.is_dir()) {
                files.push(entry.path());
            } else if !name.starts_with('.') && !DEPENDENCIES.contains(&&*name) {
                queue.push_back(entry.path());
            }
        }
    }
    files
}

/// Whether a path is named as those of tests are.
pub(crate) fn is_test(path: &Path) -> bool {
    let is_test_word = |word: &str| ["test", "tests", "conftest", "spec"].contains(&word);
    path.to_string_lossy().split(['/', '\\', '.', '_', '-']).any(is_test_word)
}

/// The text of a regular file that is not too large.
pub(super) fn read(file: &Path) -> String {
    // `.env` may also be a virtual environment, or a pipe of a password manager.
    if !fs::metadata(file).is_ok_and(|it| it.is_file() && it.len() <= MAX_FILE_BYTES) {
        return String::new();
    }
    String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).into_owned()
}

/// What a program's code uses if a variable is not set.
pub(super) struct Fallback {
    pub(super) file: PathBuf,
    pub(super) variable: &'static str,
    pub(super) value: Other,
}

#[derive(Debug, PartialEq)]
pub(super) enum Other {
    /// A literal without its quotes, or the start of an expression.
    Code(String),
    Variable(String),
}

/// What source files say of base URLs.
#[derive(Default)]
pub(super) struct InCode {
    pub(super) fallbacks: Vec<Fallback>,
    /// The existing `.env` files that they name, wherever these are.
    pub(super) env_files: Vec<PathBuf>,
}

pub(super) fn search<'a>(
    files: impl Iterator<Item = &'a PathBuf>,
    variables: &[&'static str],
) -> InCode {
    let is_source = |file: &&PathBuf| {
        SOURCES.iter().any(|it| file.extension() == Some(it.as_ref()))
            || SCRIPTS.iter().any(|it| file.ends_with(it))
    };
    let mut found = InCode::default();
    let mut tried = BTreeSet::new();
    for file in files.filter(is_source).take(MAX_SOURCES) {
        let text = read(file);
        for &variable in variables {
            let places = text.match_indices(variable).map(|(at, _)| text.split_at(at));
            let looked_up =
                places.filter_map(|(before, it)| fallback(before, &it[variable.len()..]));
            let declared = declared_default(&text, variable).map(|it| Other::Code(it.to_owned()));
            for value in looked_up.chain(declared) {
                found.fallbacks.push(Fallback { file: file.clone(), variable, value });
            }
        }
        for path in text.lines().flat_map(env_files_in).chain(in_named_directories(&text)) {
            if !tried.insert((file.parent(), path.clone())) {
                continue;
            }
            // The code may start from any directory above itself. The nearest is likeliest.
            let mut starts = file.ancestors().map(Path::to_owned).chain(std::env::home_dir());
            found.env_files.extend(
                starts
                    .find_map(|dir| dir.join(&path).canonicalize().ok().filter(|it| it.is_file())),
            );
        }
    }
    found
}

/// The paths that the literals of a line may spell, if it may load a `.env` file.
fn env_files_in(line: &str) -> Vec<PathBuf> {
    if !line.contains("env") || is_comment(line) {
        return Vec::new();
    }
    let loads = LOADERS.iter().any(|it| line.contains(it));
    // As in `f"{ROOT}/config/.env"`.
    let literals = line.split(QUOTES).skip(1).step_by(2).filter_map(|it| it.rsplit("}/").next());
    let literals: Vec<_> =
        literals.map(|it| it.trim_start_matches("~/")).take(MAX_LITERALS).collect();
    let mut paths = Vec::new();
    for (end, last) in literals.iter().enumerate() {
        if loads || last.contains(".env") {
            paths.extend((0..=end).map(|start| literals[start..=end].iter().collect::<PathBuf>()));
        }
    }
    // As in a command line.
    let words = line.split(|it: char| it.is_whitespace() || "\"'`=;".contains(it));
    let named = words.filter(|it| it.contains(".env") && it.contains('/'));
    paths.extend(
        named.map(|it| {
            it.rsplit(['}', ')', '~']).next().unwrap_or(it).trim_start_matches('/').into()
        }),
    );
    // A file of this name is searched anyway.
    paths.retain(|it| it != Path::new(".env"));
    paths
}

/// The `.env` in each directory that a source may load one from.
fn in_named_directories(text: &str) -> BTreeSet<PathBuf> {
    let literals = || text.lines().flat_map(|line| line.split(QUOTES).skip(1).step_by(2));
    let joins =
        text.contains(".env") && literals().any(|it| it == ".env" || it.ends_with("}/.env"));
    // A package beside this one may load its own file.
    let imports = text.contains("sys.path");
    let names = literals().filter(|it| joins || imports && it.starts_with("../"));
    let names = names.filter(|it| it.contains(char::is_alphabetic) && !it.contains(' '));
    names.take(MAX_DIRECTORY_NAMES).map(|it| Path::new(it).join(".env")).collect()
}

fn is_comment(line: &str) -> bool {
    ["#", "//"].iter().any(|mark| line.trim_start().starts_with(mark))
}

/// The URL in a field of pydantic's settings, or of a schema of the environment such as zod's.
fn declared_default<'a>(text: &'a str, variable: &str) -> Option<&'a str> {
    let has_settings = text.contains("BaseSettings");
    text.lines().find_map(|line| {
        let (name, rest) = line.split_once(':')?;
        let is_field = name.trim().eq_ignore_ascii_case(variable)
            && (has_settings || rest.contains("default"));
        rest.split(QUOTES).find(|it| is_field && it.starts_with("http"))
    })
}

/// The fallback in the code before and after the name of a variable.
fn fallback(before: &str, after: &str) -> Option<Other> {
    let line = before.rsplit('\n').next()?.trim_start();
    let is_in_longer_name = before.ends_with(|c: char| c.is_alphanumeric() || c == '_');
    if is_in_longer_name || is_comment(line) {
        return None;
    }
    let call = before.trim_end_matches(QUOTES).trim_end();
    let after = after.trim_start_matches(QUOTES).trim_start();
    let is_lookup = ["setdefault(", "getenv(", "get("].iter().any(|it| call.ends_with(it));
    let value = match after.strip_prefix(',') {
        Some(value) if is_lookup => value.trim_start().trim_start_matches("default="),
        _ => {
            let after = after.trim_start_matches([')', ']', ' ', '\n']);
            let operators = ["??=", "||=", "??", "||", "or ", ":-", ":="];
            operators.iter().find_map(|it| after.strip_prefix(it))?.trim_start()
        }
    };
    let lookups = ["os.getenv(", "os.environ.get(", "os.environ[", "process.env."];
    if let Some(name) = lookups.iter().find_map(|it| value.strip_prefix(it)) {
        let mut words =
            name.trim_start_matches(QUOTES).split(|c: char| !c.is_alphanumeric() && c != '_');
        return words.next().map(|it| Other::Variable(it.to_owned()));
    }
    let value = value.trim_start_matches(QUOTES);
    let value = value.split(|c: char| QUOTES.contains(&c) || "}),; \n".contains(c)).next()?;
    // A condition may follow too, as in `if not getenv(..) or is_ci`.
    let is_server = value.contains(':') && !value.ends_with(':')
        || value.contains("URL") && !value.contains("env")
        || call.ends_with("setdefault(") && !value.is_empty();
    is_server.then(|| Other::Code(value.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_and_declared_defaults_are_found_in_code() {
        for (line, expected) in [
            ("config({ path: '../config/.env', encoding: 'utf8' })", Some("../config/.env")),
            ("load_dotenv(ROOT / 'etc' / 'app.env')", Some("etc/app.env")),
            ("load_dotenv(f'{ROOT}/etc/.env.ci')", Some("etc/.env.ci")),
            ("load_dotenv('.envs/.django')", Some(".envs/.django")),
            ("node --env-file=../config/.env a.js", Some("../config/.env")),
            ("process.env['A']", None),
        ] {
            assert_eq!(
                env_files_in(line).into_iter().max_by_key(|it| it.as_os_str().len()),
                expected.map(PathBuf::from),
                "{line}"
            );
        }
        for (code, expected) in [
            ("class S(BaseSettings):\n  v: str = 'http://a'", Some("http://a")),
            ("  V: z.string().default('http://a'),", Some("http://a")),
            ("  V: 'http://a',", None),
        ] {
            assert_eq!(declared_default(code, "V"), expected, "{code}");
        }
    }

    #[test]
    fn a_path_may_be_built_over_several_lines() {
        let found = in_named_directories("d = '../config'\nload(d / '.env')");
        assert!(found.contains(Path::new("../config/.env")));
        assert!(in_named_directories("d = 'config'\nload_dotenv()").is_empty());
    }

    #[test]
    fn fallbacks_are_found_in_code() {
        for (code, expected) in [
            ("os.environ.setdefault(\n  'V', settings.url)", Some("settings.url")),
            ("os.getenv('V', 'http://a/v1')", Some("http://a/v1")),
            ("os.environ.get('V') or DEFAULT_URL\n", Some("DEFAULT_URL")),
            ("process.env.V ??= `http://a`;", Some("http://a")),
            ("${V:-http://a}", Some("http://a")),
            ("os.getenv('V', '')", None),
            ("os.getenv('V', None)", None),
            ("if not os.getenv('V') or is_ci:", None),
            ("monkeypatch.setenv('V', 'http://a')", None),
            ("# os.getenv('V', 'http://a')", None),
        ] {
            let (before, after) = code.split_once('V').unwrap();
            assert_eq!(
                fallback(before, after),
                expected.map(|it| Other::Code(it.into())),
                "{code}"
            );
        }
        assert_eq!(fallback("getenv('", "') or os.getenv('W')"), Some(Other::Variable("W".into())));
    }
}
