//! `go test` keeps the output of a test that has passed. It runs the test again when its code has
//! changed, or a variable or a file of the module that the test has logged. That misses servers,
//! other programs, `init`, `TestMain` and files outside the module.
//!
//! So the origin of a result has all that the test's processes used. The format of the cache is
//! that of `cmd/go/internal/cache`, and results are recognized as in `cmd/go/internal/test`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tracing::debug;

use crate::commands::config::profile::Results;
use crate::commands::key::input::Inputs;
use crate::commands::watcher::Watcher;
use crate::commands::watcher::processes::UnitId;
use crate::commands::workspace::environment::Environment;

/// The last line of a result is within this many bytes of its end, unless it lists a great many
/// packages for `-coverpkg`.
const TAIL_BYTES: u64 = 16 * 1024;

#[derive(Default)]
pub(in crate::commands::watcher) struct GoResults {
    /// The entries that go has written, results and others, each with go's variables.
    pub(in crate::commands::watcher) written: BTreeMap<PathBuf, Arc<Environment>>,
    /// The results of earlier runs that it has read.
    pub(in crate::commands::watcher) used: Vec<UsedResult>,
    /// See [`Watcher::expire_results`].
    expired_until: u64,
}

pub(in crate::commands::watcher) struct UsedResult {
    pub(in crate::commands::watcher) entry: PathBuf,
    pub(in crate::commands::watcher) package: String,
    /// When its test ran, in microseconds since 1970.
    pub(in crate::commands::watcher) made_at: u64,
    /// `None` if its origin is unknown, or it is outdated and could not be removed.
    pub(in crate::commands::watcher) recipe: Option<u32>,
    /// The unit of go's process.
    pub(in crate::commands::watcher) unit: UnitId,
}

/// A file `HASH-a`, which names the file with the data of an action.
#[derive(Debug, PartialEq, Eq)]
struct Entry<'t> {
    data: &'t str,
    len: u64,
    /// When it was written, in nanoseconds since 1970.
    time: u64,
}

impl Watcher<'_> {
    /// Makes go run the tests again whose results it has from up to this time, in microseconds.
    /// Otherwise they would renew an answer that has expired or was forgotten.
    pub(in crate::commands) fn expire_results(&mut self, until: u64) {
        self.go.expired_until = until;
    }

    pub(super) fn note_go_entry(&mut self, path: &Path) {
        if let Some(env) = self.processes.traits().go_env.as_ref().filter(|_| is_entry(path)) {
            self.go.written.insert(path.to_owned(), Arc::clone(env));
        }
    }

    pub(super) fn use_go_result(&mut self, path: &Path) {
        let traits = self.processes.traits();
        let Some(env) = traits.go_env.as_ref().filter(|_| is_entry(path)) else { return };
        let Some((package, made_at)) = result_in(path) else { return };
        if self.go.written.contains_key(path) {
            // The command has the inputs of that test already, but the current job lacks them.
            return self.processes.taint();
        }
        // go renews the time of an entry that it uses, after which the origin is not found.
        let recipe = match self.go.used.iter().find(|it| it.entry == path) {
            Some(earlier) => earlier.recipe,
            None => self.recipe_of_result(path, Results::Go),
        };
        let holds = |recipe: u32| {
            self.origins.environment(recipe).is_some_and(|then| then.is_same_for_tests(env))
                && self.is_current(recipe)
        };
        let must_run = self.question.is_fresh
            || self.question.compares_files
            || traits.always_runs
            || made_at <= self.go.expired_until
            || recipe.is_some_and(|it| !holds(it));
        if must_run && fs::remove_file(path).is_ok() {
            debug!(package, "removed a result of go, so that its test runs");
            return;
        }
        let recipe = recipe.filter(|_| !must_run);
        if let Some(recipe) = recipe {
            let sources: Inputs = self.sources_of_result(recipe).cloned().collect();
            self.adopt(&sources);
        }
        let unit = self.processes.unit();
        // The origin of an outer test would not have the variables of this one.
        if self.processes.ancestors(unit).any(|it| self.processes.units[it].go_test.is_some()) {
            self.processes.taint();
        }
        self.go.used.push(UsedResult { entry: path.to_owned(), package, made_at, recipe, unit });
    }
}

/// The package whose result an entry has. `None` for any other entry, and for a result that
/// `go clean -testcache` has put out of use.
pub(in crate::commands::watcher) fn tested_package(path: &Path) -> Option<String> {
    result_in(path).map(|(package, _)| package)
}

/// The same, with [`UsedResult::made_at`].
fn result_in(path: &Path) -> Option<(String, u64)> {
    let (text, cache) = (fs::read_to_string(path).ok()?, path.parent()?.parent()?);
    let entry = Entry::parse(&text).filter(|it| it.len > 0)?;
    let data = cache.join(entry.data.get(..2)?).join(format!("{}-d", entry.data));
    let (mut file, mut tail) = (File::open(data).ok()?, Vec::new());
    file.seek(SeekFrom::Start(entry.len.saturating_sub(TAIL_BYTES))).ok()?;
    file.take(TAIL_BYTES).read_to_end(&mut tail).ok()?;
    let package = package_in_last_line(&tail)?;

    let expiry = fs::read_to_string(cache.join("testexpire.txt")).unwrap_or_default();
    (entry.time >= expiry.trim().parse().unwrap_or(0)).then_some((package, entry.time / 1000))
}

/// Whether go may have given this name to the test program of a package.
pub(in crate::commands::watcher) fn is_test_of(program: &Path, package: &str) -> bool {
    // It leaves out the version of `example.org/app/v2`.
    let has_version = package.rsplit_once("/v").is_some_and(|it| it.1.parse::<u32>().is_ok());
    let mut names = package.rsplit('/').take(if has_version { 2 } else { 1 });
    names.any(|name| program.ends_with(format!("{name}.test")))
}

fn is_entry(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    let hash = name.strip_suffix(b"-a").unwrap_or_default();
    hash.len() == 64 && hash.iter().all(u8::is_ascii_hexdigit)
}

fn package_in_last_line(data: &[u8]) -> Option<String> {
    let line = data.strip_suffix(b"\n")?.rsplit(|byte| *byte == b'\n').next()?;
    let package = line.strip_prefix(b"ok  \t")?.split(|byte| *byte == b'\t').next()?;
    Some(String::from_utf8_lossy(package).into_owned())
}

impl<'t> Entry<'t> {
    fn parse(text: &'t str) -> Option<Self> {
        let fields: Vec<_> = text.split_whitespace().collect();
        let ["v1", _action, data, len, time] = fields[..] else { return None };
        Some(Self { data, len: len.parse().ok()?, time: time.parse().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_names_its_data() {
        let entry = Entry::parse("v1 0a1b 2c3d                   31  1799051550000000000\n");
        assert_eq!(entry, Some(Entry { data: "2c3d", len: 31, time: 1_799_051_550_000_000_000 }));
        assert_eq!(["", "v2 0a 2c 31 1", "v1 0a 2c 31"].map(Entry::parse), [None, None, None]);
    }

    #[test]
    fn a_result_ends_with_the_line_of_its_package() {
        for (data, package) in [
            ("ok  \texample.org/app\t0.002s\n", Some("example.org/app")),
            ("=== RUN   TestA\nPASS\nok  \tapp\t0.1s\tcoverage: 50.0%\n", Some("app")),
            ("# test log\ngetenv HOME\n", None),
            ("ok  \tapp\t0.002s\nmore\n", None),
        ] {
            assert_eq!(package_in_last_line(data.as_bytes()).as_deref(), package, "{data}");
        }
    }

    #[test]
    fn a_test_program_is_named_after_its_package() {
        let program = Path::new("/tmp/go-build1/b001/app.test");
        let packages = ["app", "example.org/app", "a.org/app/v2", "a.org/myapp", "a.org/app/one"];
        assert_eq!(packages.map(|it| is_test_of(program, it)), [true, true, true, false, false]);
    }
}
