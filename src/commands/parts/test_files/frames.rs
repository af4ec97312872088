//! The standard output of a test file under `node --test`, which its runner parses.
//!
//! It has what the tests printed, and between that *frames*: a header, a length of four bytes, and
//! an event in V8's serialization format. Events name their file by its absolute path. See
//! `lib/internal/test_runner/reporter/v8-serializer.js` in Node's source.

use memchr::memmem;

/// V8's tag for a version, and that version. It begins a frame, and again its event.
const HEADER: &[u8] = b"\xff\x0f";
/// A key as a string of one-byte characters, and the tag of such a value.
const FILE_KEYS: [&[u8]; 2] = [b"\"\x04file\"", b"\"\x09entryFile\""];
const FAILURE: &[u8] = b"\xff\x0fo\"\x04type\"\x09test:fail";
const TODO_KEY: &[u8] = b"\"\x04todo";
/// Stands for the checkout's path in a recorded answer.
pub(super) const PLACEHOLDER: &[u8] = b"<evalmesh:project>";

/// Output that was understood.
pub(super) struct Frames<'a>(Vec<Piece<'a>>);

enum Piece<'a> {
    Event(&'a [u8]),
    Text(&'a str),
}

impl<'a> Frames<'a> {
    /// `None` for binary output, and for events of another version.
    pub(super) fn parse(mut output: &'a [u8]) -> Option<Self> {
        let mut pieces = Vec::new();
        while !output.is_empty() {
            if let Some(rest) = output.strip_prefix(HEADER) {
                let (len, rest) = rest.split_first_chunk()?;
                let (event, rest) = rest.split_at_checked(u32::from_be_bytes(*len) as usize)?;
                pieces.push(Piece::Event(event));
                output = rest;
            } else {
                let (text, rest) =
                    output.split_at(memmem::find(output, HEADER).unwrap_or(output.len()));
                pieces.push(Piece::Text(str::from_utf8(text).ok()?));
                output = rest;
            }
        }
        Some(Self(pieces))
    }

    /// Whether a test has failed that was meant to pass. The process may still exit with 0.
    pub(super) fn has_failure(&self) -> bool {
        self.0.iter().any(|piece| {
            matches!(piece, Piece::Event(event)
                if event.starts_with(FAILURE) && memmem::find(event, TODO_KEY).is_none())
        })
    }

    /// The output to record for a file in this checkout.
    pub(super) fn portable(&self, workspace: &[u8]) -> Vec<u8> {
        let bytes = |piece: &Piece<'_>| match piece {
            Piece::Event(event) => frame(&relocate(event, workspace, PLACEHOLDER)),
            Piece::Text(text) => text.as_bytes().to_owned(),
        };
        self.0.iter().flat_map(bytes).collect()
    }

    /// What a replay writes. `file` is the argument by which the runner has named the test file.
    ///
    /// A replay is read all at once, and the runner takes a text that follows a frame in one read
    /// for another frame. So such a text becomes the event that the runner would make of it.
    pub(super) fn replayed(&self, workspace: &[u8], file: &str) -> Vec<u8> {
        let bytes = |(index, piece): (usize, &Piece<'_>)| match piece {
            Piece::Event(event) => frame(&relocate(event, PLACEHOLDER, workspace)),
            Piece::Text(text) if index == 0 => text.as_bytes().to_owned(),
            Piece::Text(text) => frame(&event_of_text(file, text)),
        };
        self.0.iter().enumerate().flat_map(bytes).collect()
    }
}

fn frame(event: &[u8]) -> Vec<u8> {
    let len = u32::try_from(event.len()).expect("recorded output is limited");
    [HEADER, &len.to_be_bytes(), event].concat()
}

/// Exchanges the directory in the paths of an event's files.
fn relocate(event: &[u8], from: &[u8], to: &[u8]) -> Vec<u8> {
    // A path with other characters is in the key, and V8 does not write it as UTF-8.
    if !from.is_ascii() || !to.is_ascii() {
        return event.to_owned();
    }
    let mut event = event.to_owned();
    for key in FILE_KEYS {
        let Some(start) = memmem::rfind(&event, key).map(|at| at + key.len()) else { continue };
        let Some((path, rest)) = split_string(&event[start..]) else { continue };
        if let Some(below) = path.strip_prefix(from).filter(|it| it.starts_with(b"/")) {
            event = [&event[..start], &with_length(&[to, below].concat()), rest].concat();
        }
    }
    event
}

/// `{ type: "test:stdout", data: { file, message } }`.
fn event_of_text(file: &str, message: &str) -> Vec<u8> {
    // `S` is the tag of UTF-8. An object ends with the number of its properties.
    let strings = |texts: &[&str]| -> Vec<u8> {
        texts.iter().flat_map(|it| [b"S", &with_length(it.as_bytes())[..]].concat()).collect()
    };
    let outer = strings(&["type", "test:stdout", "data"]);
    let inner = strings(&["file", file, "message", message]);
    [HEADER, b"o", &outer, b"o", &inner, b"{\x02{\x02"].concat()
}

/// V8 and postcard both put the length before a string as a varint.
fn with_length(bytes: &[u8]) -> Vec<u8> {
    postcard::to_vec(bytes).expect("bytes encode into memory")
}

fn split_string(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    postcard::take_from_bytes(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As Node writes it, without the other properties.
    fn event(kind: &str, file: &str) -> Vec<u8> {
        let [kind, file] = [kind, file].map(|it| with_length(it.as_bytes()));
        let data = [b"\"\x04datao\"\x04file\"", &file[..], b"{\x01{\x02"].concat();
        frame(&[HEADER, b"o\"\x04type\"", &kind, &data].concat())
    }

    fn moved(output: &[u8], from: &str, to: &str) -> Vec<u8> {
        let recorded = Frames::parse(output).unwrap().portable(from.as_bytes());
        Frames::parse(&recorded).unwrap().replayed(to.as_bytes(), "a.js")
    }

    #[test]
    fn events_name_the_files_of_the_checkout_that_replays_them() {
        let long = "/x".repeat(100);
        let output = event("test:pass", "/app/a.js");
        assert_eq!(moved(&output, "/app", &long), event("test:pass", &format!("{long}/a.js")));
        let neighbor = event("test:pass", "/app2/a.js");
        assert_eq!(moved(&neighbor, "/app", &long), neighbor);
    }

    #[test]
    fn a_text_after_a_frame_is_replayed_as_an_event() {
        let pass = event("test:pass", "/a.js");
        let output = [b"first\n", &pass[..], "✓\n".as_bytes()].concat();
        let text = b"\xff\x0f\0\0\0\x3c\xff\x0foS\x04typeS\x0btest:stdoutS\x04data\
                     oS\x04fileS\x04a.jsS\x07messageS\x04\xe2\x9c\x93\n{\x02{\x02";
        assert_eq!(moved(&output, "/app", "/app"), [b"first\n", &pass[..], text].concat());
    }

    #[test]
    fn other_versions_and_cut_frames_are_not_understood() {
        let mut output = event("test:pass", "/a.js");
        assert!(Frames::parse(&output[..output.len() - 1]).is_none());
        output[1] += 1;
        assert!(Frames::parse(&output).is_none());
    }

    #[test]
    fn a_failure_is_found() {
        let has_failure = |kind| Frames::parse(&event(kind, "/a.js")).unwrap().has_failure();
        assert!(has_failure("test:fail"));
        assert!(!has_failure("test:pass"));
    }
}
