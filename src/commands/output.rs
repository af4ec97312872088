//! Captures what a command prints, preserving the interleaving of stdout and stderr, so that it can
//! be recorded (cached) and later replayed instead of running the command again.
//!
//! In recorded output, placeholders replace the paths of the two *base directories*: the workspace
//! (the project's root) and the home directory. A replay expands them to the paths of the machine
//! on which it happens.

use std::io;

use serde::{Deserialize, Serialize};

use super::unrecordable::Unrecordable;
use crate::observe::Channel;
use crate::record::RootKind;
use crate::tools::Dependency;
use crate::tools::state::{BaseDirs, LOCATION_NAMES};

/// A command that prints more is not recorded.
const MAX_OUTPUT_BYTES: usize = 64 * 1024 * 1024;
/// Shorter secrets are not searched for, because any text may contain them by chance.
const MIN_SECRET_LEN: usize = 6;

const WORKSPACE_PLACEHOLDER: &[u8] = b"{evalmesh:workspace}";
const HOME_PLACEHOLDER: &[u8] = b"{evalmesh:home}";

/// Consecutive bytes on one stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Chunk {
    pub(super) channel: Stream,
    pub(super) bytes: Vec<u8>,
}

/// The serializable counterpart of [`Channel`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stream {
    Stdout,
    Stderr,
}

impl From<Channel> for Stream {
    fn from(channel: Channel) -> Self {
        match channel {
            Channel::Stdout => Self::Stdout,
            Channel::Stderr => Self::Stderr,
        }
    }
}

impl Stream {
    /// Writes to this process's own stream.
    pub(super) fn write(self, bytes: &[u8]) -> io::Result<()> {
        let channel = if self == Self::Stdout { Channel::Stdout } else { Channel::Stderr };
        crate::observe::write_output(channel, bytes)
    }
}

/// The output captured so far.
#[derive(Debug, Default)]
pub(super) struct Output {
    chunks: Vec<Chunk>,
    /// The total bytes printed, including those dropped after the limit was exceeded.
    len: usize,
}

impl Output {
    /// Captures output. Once the limit is exceeded, drops everything and returns `false`.
    pub(super) fn capture(&mut self, channel: Channel, bytes: &[u8]) -> bool {
        let channel = channel.into();
        self.len += bytes.len();
        if self.len > MAX_OUTPUT_BYTES {
            self.chunks = Vec::new();
        } else if let Some(last) = self.chunks.last_mut().filter(|last| last.channel == channel) {
            last.bytes.extend_from_slice(bytes);
        } else {
            self.chunks.push(Chunk { channel, bytes: bytes.to_owned() });
        }
        self.len <= MAX_OUTPUT_BYTES
    }

    /// Takes the captured output, with placeholders inserted. Fails if it exceeded the limit.
    pub(super) fn take(&mut self, dirs: &BaseDirs) -> Result<Vec<Chunk>, Unrecordable> {
        if self.len > MAX_OUTPUT_BYTES {
            return Err(Unrecordable::TooLarge);
        }
        let mut chunks = std::mem::take(&mut self.chunks);
        for Chunk { bytes, .. } in &mut chunks {
            // A replay would wrongly expand a placeholder that the command printed literally. The
            // case is too rare for its own variant, so it borrows `TooLarge`.
            if find(bytes, WORKSPACE_PLACEHOLDER)
                .or_else(|| find(bytes, HOME_PLACEHOLDER))
                .is_some()
            {
                return Err(Unrecordable::TooLarge);
            }
            *bytes = insert_placeholders(bytes, dirs);
        }
        Ok(chunks)
    }
}

/// Fails if `bytes` contain the value of a secret environment variable. `secrets` has (name, value)
/// pairs.
pub(super) fn reject_secrets(
    bytes: &[u8],
    secrets: &[(String, String)],
) -> Result<(), Unrecordable> {
    let is_leaked =
        |value: &str| value.len() >= MIN_SECRET_LEN && find(bytes, value.as_bytes()).is_some();
    match secrets.iter().find(|(_, value)| is_leaked(value)) {
        Some((name, _)) => Err(Unrecordable::Secret(name.clone())),
        None => Ok(()),
    }
}

/// Replaces the paths of the workspace and the home directory with placeholders.
pub(super) fn insert_placeholders(bytes: &[u8], dirs: &BaseDirs) -> Vec<u8> {
    let mut bytes = bytes.to_owned();
    for (dir, placeholder) in substitutions(dirs) {
        bytes = replace(&bytes, &dir, placeholder);
    }
    bytes
}

/// Returns a dependency on the location of each base directory whose path occurs in `bytes`, the
/// contents of a file or the target of a symlink that the command wrote. Files may be binary and
/// get no placeholders, so they are valid only where that path is the same.
pub(super) fn embedded_dirs(bytes: &[u8], dirs: &BaseDirs) -> impl Iterator<Item = Dependency> {
    let is_embedded = |dir: &[u8]| find(bytes, dir).is_some();
    let embedded_dirs =
        substitutions(dirs).zip(LOCATION_NAMES).filter(move |((dir, _), _)| is_embedded(dir));
    // `External` is the kind for state outside the workspace, such as environment variables.
    embedded_dirs.map(|(_, name)| Dependency { kind: RootKind::External, name: name.to_owned() })
}

/// Replaces placeholders with this machine's paths.
pub(super) fn expand_placeholders(bytes: &[u8], dirs: &BaseDirs) -> Vec<u8> {
    let mut bytes = bytes.to_owned();
    for (dir, placeholder) in substitutions(dirs) {
        bytes = replace(&bytes, placeholder, &dir);
    }
    bytes
}

/// Each base directory's path and placeholder, in the order of [`LOCATION_NAMES`]. The workspace
/// comes first because it is often inside the home directory.
fn substitutions(dirs: &BaseDirs) -> impl Iterator<Item = (Vec<u8>, &'static [u8])> {
    let bytes = |path: &std::path::PathBuf| path.as_os_str().as_encoded_bytes().to_owned();
    let home = dirs.home.as_ref().map(|home| (bytes(home), HOME_PLACEHOLDER));
    std::iter::once((bytes(&dirs.workspace), WORKSPACE_PLACEHOLDER)).chain(home)
}

fn find(bytes: &[u8], wanted: &[u8]) -> Option<usize> {
    memchr::memmem::find(bytes, wanted)
}

/// Replaces `pattern` with `replacement`, except within another path: `/app` matches neither in
/// `/apple` nor in `src/app`.
fn replace(bytes: &[u8], pattern: &[u8], replacement: &[u8]) -> Vec<u8> {
    let (mut copied_until, mut replaced) = (0, Vec::with_capacity(bytes.len()));
    for start in memchr::memmem::find_iter(bytes, pattern) {
        let end = start + pattern.len();
        let is_within_path = pattern.starts_with(b"/") && ends_with_file_name(&bytes[..start]);
        if is_within_path || continues_file_name(&bytes[end..]) {
            continue;
        }
        replaced.extend_from_slice(&bytes[copied_until..start]);
        replaced.extend_from_slice(replacement);
        copied_until = end;
    }
    replaced.extend_from_slice(&bytes[copied_until..]);
    replaced
}

/// Whether the last word is a file name, and not an option (`-I`), an escape (`\n`), or the end of
/// a terminal's colour or cursor code (`ESC[1;31m`). An absolute path may follow each of those.
fn ends_with_file_name(text: &[u8]) -> bool {
    let start = text.iter().rposition(|byte| !is_name_byte(*byte)).map_or(0, |index| index + 1);
    match text.split_at(start) {
        (_, [] | [b'-', ..]) | ([.., b'\\'], [_]) => false,
        ([.., b'[' | b';'], [code @ .., b'm' | b'A'..=b'K']) => {
            !code.iter().all(u8::is_ascii_digit)
        }
        _ => true,
    }
}

/// Whether `text` starts with more of a file name. Dots alone are punctuation: `Built in /app.`
fn continues_file_name(text: &[u8]) -> bool {
    text.iter().copied().find(|byte| *byte != b'.').is_some_and(is_name_byte)
}

fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_output_names_the_folders_of_its_reader() {
        let dirs = |home: &str| BaseDirs {
            workspace: format!("{home}/project").into(),
            home: Some(home.into()),
        };
        let (here, there) = (dirs("/home/a"), dirs("/srv/b"));
        let mut output = Output::default();
        let text =
            "at /home/a/project/src, /home/a/x, /home/a: but /home/ab and /home/a/project-2\n";
        output.capture(Channel::Stdout, text.as_bytes());
        let chunks = output.take(&here).unwrap();
        let shown = expand_placeholders(&chunks[0].bytes, &there);
        let wanted = "at /srv/b/project/src, /srv/b/x, /srv/b: but /home/ab and /srv/b/project-2\n";
        assert_eq!(String::from_utf8(shown).unwrap(), wanted);
    }

    #[test]
    fn a_directory_is_not_replaced_within_another_path() {
        let text = b"/app src/app/x ./app /srv/app -I/app \x1b[1;31m/app \\n/app file:///app";
        let wanted = b"/w src/app/x ./app /srv/app -I/w \x1b[1;31m/w \\n/w file:///w";
        assert_eq!(replace(text, b"/app", b"/w"), wanted);
        assert_eq!(replace(b"\x1b[1G/app [a/app", b"/app", b"/w"), b"\x1b[1G/w [a/app");
    }

    #[test]
    fn a_directory_is_replaced_at_the_end_of_a_sentence() {
        assert_eq!(replace(b"/app.old /app... /app.", b"/app", b"/w"), b"/app.old /w... /w.");
    }

    #[test]
    fn a_secret_is_not_remembered() {
        let secrets = [("SHORT", "ab"), ("TOKEN", "abcdef1")];
        let secrets = secrets.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(
            reject_secrets(b"key=abcdef1;", &secrets),
            Err(Unrecordable::Secret("TOKEN".to_owned()))
        );
        assert_eq!(reject_secrets(b"key=abcdef2;", &secrets), Ok(()));
    }
}
