//! Finds the places at which the caller of a check may expect a report.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::commands::watcher::Watcher;
use crate::commands::workspace::rules::PathKind;
use crate::observe::Program;

/// A path in an argument or a variable, without its symlinks.
pub(super) enum Place {
    Existing(PathBuf),
    /// How the names begin that a program makes of `cov/app-%p.profraw`, or of a mere prefix.
    Beginning(PathBuf),
}

impl Place {
    fn of(word: &str, cwd: &Path, home: Option<&Path>) -> Option<Self> {
        // Many programs expand this themselves.
        let (cwd, word) = home.zip(word.strip_prefix("~/")).unwrap_or((cwd, word));
        if let Ok(path) = cwd.join(word).canonicalize() {
            return (path != Path::new("/")).then_some(Self::Existing(path));
        }
        let (dir, name) = word.split(['%', '{', '*', '$']).next()?.rsplit_once('/')?;
        let dir = cwd.join(dir).canonicalize().ok().filter(|_| !dir.is_empty())?;
        Some(Self::Beginning(dir.join(name)))
    }

    fn path(&self) -> &Path {
        let (Self::Existing(path) | Self::Beginning(path)) = self;
        path
    }

    fn covers(&self, path: &Path) -> bool {
        match self {
            Self::Existing(place) => path.starts_with(place),
            Self::Beginning(it) => {
                path.as_os_str().as_bytes().starts_with(it.as_os_str().as_bytes())
            }
        }
    }
}

impl Watcher<'_> {
    /// The places that arguments name, and the temporary ones that variables name.
    pub(super) fn named_places(&self) -> Vec<Place> {
        let question = self.question;
        let values = question
            .env
            .iter()
            .filter(|(name, _)| !question.project.profiles().is_ambient(&name.to_string_lossy()));
        let mut places: Vec<_> =
            values.flat_map(|(_, value)| self.places_in(&value.to_string_lossy())).collect();
        // `HOME`, `TMPDIR` and `PIP_CACHE_DIR` ask for nothing.
        places.retain(|place| {
            let asks = match place {
                Place::Existing(path) => {
                    !self.rules.is_temporary_root(path)
                        && question.dirs.home.as_ref() != Some(path)
                        && !self.rules.is_download(path)
                }
                Place::Beginning(_) => true,
            };
            let is_cached_file = self.rules.is_download(place.path()) && place.path().is_file();
            asks && self.rules.kind(place.path()) == PathKind::Temporary || is_cached_file
        });
        let args = question.argv.iter().chain(&self.args_of_runners);
        places.extend(args.flat_map(|arg| self.places_in(arg)));
        places
    }

    /// Notes the arguments of a runner or a nested run, which may name a report too.
    pub(in crate::commands::watcher) fn note_args_of_runner(&mut self, program: &Program) {
        let traits = self.processes.traits();
        if traits.is_runner() || traits.profiles.iter().any(|it| it.name().starts_with("evalmesh"))
        {
            // A script is an argument of its interpreter, and yarn leaves one in `/tmp`.
            let args = program.args.iter().skip(1).filter(|arg| **arg != program.path);
            let args = args.filter_map(|arg| arg.to_str());
            self.args_of_runners.extend(args.filter(|it| it.contains('/')).map(str::to_owned));
        }
    }

    /// Whether one of these places asks for a path that a replay does not restore.
    pub(super) fn is_asked_for(&self, path: &Path, places: &[Place]) -> bool {
        let is_download = self.rules.is_download(path);
        let is_left = match self.rules.kind(path) {
            PathKind::Temporary => true,
            PathKind::Ordinary => is_download,
            PathKind::Cache(_) | PathKind::Ignored => false,
        };
        places.iter().any(|place| {
            // The home directory does not ask for all that is in `~/.cache`.
            let is_near = !is_download || self.rules.is_download(place.path());
            place.path() == path && path.is_file()
                || is_left && is_near && place.covers(path) && !self.rules.is_disposable(path)
        })
    }

    /// The places in a text such as `--report=xml:../out`.
    fn places_in(&self, text: &str) -> Vec<Place> {
        let words = text.split(|c: char| c.is_whitespace() || "=:,;\"'".contains(c));
        // A path may have spaces, or be joined to a short option.
        let words = words.chain(text.splitn(2, '='));
        let words = words.map(|it| it.strip_prefix('-').and_then(|it| it.get(1..)).unwrap_or(it));
        words
            .filter_map(|word| {
                Place::of(word, &self.question.cwd, self.question.dirs.home.as_deref())
            })
            .collect()
    }
}
