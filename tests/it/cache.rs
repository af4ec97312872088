//! The build cache, over HTTP as build tools speak it.

pub(crate) mod promises;
// Other systems have no 127.0.0.2.
#[cfg(target_os = "linux")]
mod tls;

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use sha2::{Digest, Sha256};

use crate::cli::{Folder, Up, evalmesh, text, wait_for};

/// More than two pieces.
const LARGE: usize = 9 * 1024 * 1024 + 5;

/// The cache of a node, with a token.
pub(crate) struct Cache {
    pub(crate) port: u16,
    pub(crate) token: String,
}

#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    head: String,
    pub(crate) body: Vec<u8>,
}

impl Answer {
    fn header(&self, name: &str) -> Option<&str> {
        let lines = self.head.lines().filter_map(|line| line.split_once(": "));
        lines.into_iter().find(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, it)| it)
    }
}

/// Reads one answer. Its body has the length that the head says.
fn read(stream: &mut TcpStream, has_body: bool) -> Answer {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).expect("an answer");
        head.push(byte[0]);
    }
    let head = text(&head);
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status");
    let mut answer = Answer { status, head, body: Vec::new() };
    let len = answer.header("content-length").and_then(|len| len.parse().ok()).unwrap_or(0);
    answer.body.resize(if has_body { len } else { 0 }, 0);
    stream.read_exact(&mut answer.body).expect("the whole body");
    answer
}

impl Cache {
    /// Turns the cache of a node on, and takes a token.
    pub(crate) fn of(node: &Up, more: &[&str]) -> Self {
        let output = evalmesh(&[&["cache", "--data", &node.data], more].concat());
        assert!(output.status.success(), "{}", text(&output.stderr));
        Self::from_output(&text(&output.stdout))
    }

    pub(crate) fn from_output(told: &str) -> Self {
        let word = |name: &str| {
            let line = told.lines().find_map(|line| line.strip_prefix(name));
            line.expect("it is printed").trim().to_owned()
        };
        let address = word("address");
        let port = address.rsplit(':').next().and_then(|port| port.parse().ok());
        Self { port: port.expect("a port"), token: word("token") }
    }

    fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(("127.0.0.1", self.port)).expect("it listens");
        stream.set_read_timeout(Some(Duration::from_secs(30))).expect("a timeout");
        stream
    }

    fn head(&self, method: &str, path: &str, more: &str) -> String {
        let token = &self.token;
        format!("{method} {path} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {token}\r\n{more}")
    }

    fn ask(&self, method: &str, path: &str, headers: &str) -> Answer {
        let mut stream = self.connect();
        let head = self.head(method, path, headers);
        stream.write_all(format!("{head}\r\n").as_bytes()).expect("sent");
        read(&mut stream, method != "HEAD")
    }

    pub(crate) fn get(&self, path: &str) -> Answer {
        self.ask("GET", path, "")
    }

    pub(crate) fn put(&self, path: &str, bytes: &[u8]) -> u16 {
        self.put_with(path, bytes, "").status
    }

    fn put_with(&self, path: &str, bytes: &[u8], headers: &str) -> Answer {
        let mut stream = self.connect();
        let length = format!("{headers}Content-Length: {}\r\n\r\n", bytes.len());
        stream.write_all(self.head("PUT", path, &length).as_bytes()).expect("sent");
        stream.write_all(bytes).expect("sent");
        read(&mut stream, true)
    }
}

/// Bytes that do not repeat.
pub(crate) fn bytes(seed: u8, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut bytes);
    bytes
}

fn cas(bytes: &[u8]) -> String {
    // It is written like any hash.
    format!("/cas/{}", evalmesh::id::Digest::from_bytes(Sha256::digest(bytes).into()))
}

#[test]
fn values_are_written_and_read_with_the_codes_of_http() {
    let folder = Folder::new();
    let node = folder.up("a", &[]);
    let cache = Cache::of(&node, &[]);
    let missing = cache.get("/0a/missing");
    assert_eq!((missing.status, missing.header("content-length")), (404, Some("0")));
    assert_eq!(cache.put("/0a/key", b"0123456789"), 200);
    assert_eq!(cache.put("/0a/key", b"0123456789"), 200, "the same again");
    assert_eq!(cache.get("/0a/key").body, b"0123456789");
    let head = cache.ask("HEAD", "/0a/key", "");
    assert_eq!((head.status, head.header("content-length")), (200, Some("10")));
    let part = cache.ask("GET", "/0a/key", "Range: bytes=2-4\r\n");
    assert_eq!((part.status, &part.body[..]), (206, &b"234"[..]));
    assert_eq!(part.header("content-range"), Some("bytes 2-4/10"));
    let behind = cache.ask("GET", "/0a/key", "Range: bytes=10-\r\n");
    assert_eq!((behind.status, behind.header("content-range")), (416, Some("bytes */10")));
    assert_eq!(cache.ask("DELETE", "/0a/key", "").status, 405);
    assert_eq!(cache.ask("PUT", "/0a/x", "Content-Range: bytes 0-1/9\r\n").status, 400);
    for path in ["/a/../b", "/%2e%2e/b", "/./a", "/cas/xyz", &format!("/{}", "a".repeat(2000))] {
        assert!(matches!(cache.put(path, b"x"), 400 | 414), "{path}");
    }

    // Bytes by their hash.
    let right = cas(b"bytes");
    assert_eq!(cache.put(&right, b"other"), 400);
    assert_eq!(cache.get(&right).status, 404);
    assert_eq!(cache.put(&format!("/any/prefix{right}"), b"bytes"), 200);
    assert_eq!(cache.get(&right).body, b"bytes");
    let empty = cache.get(&cas(b""));
    assert_eq!((empty.status, empty.body.len()), (200, 0), "nothing need not be stored");

    // A second value is refused, and told of.
    let conflict = cache.put_with("/0a/key", b"something else", "");
    assert_eq!(conflict.status, 409, "{conflict:?}");
    assert_eq!(cache.put("/0a/key", b"a third one"), 409);
    assert_eq!(cache.get("/0a/key").body, b"0123456789");
    let flaky = text(&evalmesh(&["flaky", "--data", &node.data]).stdout);
    assert_eq!(flaky.matches("scope main: 0a/key").count(), 1, "{flaky}");
}

#[test]
fn of_two_values_that_are_written_at_once_exactly_one_is_accepted() {
    let folder = Folder::new();
    let node = folder.up("a", &[]);
    let (cache, start) = (Cache::of(&node, &[]), std::sync::Barrier::new(2));
    for path in (0..20).map(|key| format!("/{key}")) {
        let put = |value| {
            start.wait();
            cache.put(&path, value)
        };
        let codes = std::thread::scope(|scope| {
            let other = scope.spawn(|| put(b"b"));
            [put(b"a"), other.join().expect("it ends")]
        });
        let expected = if cache.get(&path).body == b"a" { [200, 409] } else { [409, 200] };
        assert_eq!(codes, expected, "{path}");
    }
}

#[test]
fn the_cache_stays_at_its_port_if_another_one_is_taken() {
    let folder = Folder::new();
    let node = folder.up("a", &[]);
    let cache = Cache::of(&node, &[]);
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = taken.local_addr().expect("an address").port().to_string();
    assert_eq!(evalmesh(&["cache", "--data", &node.data, "--port", &port]).status.code(), Some(22));
    assert_eq!(Cache::of(&node, &[]).port, cache.port);
    assert_eq!(cache.put("/key", b"value"), 200);
}

#[test]
fn nothing_is_answered_without_a_token() {
    let folder = Folder::new();
    let node = folder.up("a", &[]);
    let cache = Cache::of(&node, &[]);
    assert_eq!(cache.put("/k", b"v"), 200);
    let wrong = |token: &str| Cache { token: token.to_owned(), ..cache };
    let changed = cache.token.replace(".main", ".other");
    for token in ["", "x", &changed, &cache.token[1..]] {
        let cache = wrong(token);
        let refused = cache.get("/k");
        assert_eq!(refused.status, 401, "{token}");
        assert!(refused.header("www-authenticate").is_some());
        assert_eq!(refused.header("content-type"), Some("text/plain"), "which Nx insists on");
        assert_eq!((cache.put("/k2", b"v"), cache.get("/status").status), (401, 401));
    }
    assert_eq!(cache.get("/k2").status, 404);

    // The body is asked for only with a right token.
    let expecting = |cache: &Cache| {
        let mut stream = cache.connect();
        let more = "Expect: 100-continue\r\nContent-Length: 5\r\n\r\n";
        stream.write_all(cache.head("PUT", "/e", more).as_bytes()).expect("sent");
        let first = read(&mut stream, true).status;
        if first == 100 {
            stream.write_all(b"value").expect("sent");
            assert_eq!(read(&mut stream, true).status, 200);
        }
        first
    };
    assert_eq!((expecting(&wrong("x")), expecting(&cache)), (401, 100));
    assert_eq!(cache.get("/e").body, b"value");

    // A password does as well, and a connection stays after a miss.
    let mut stream = cache.connect();
    let basic = base64::Engine::encode(
        &base64::prelude::BASE64_STANDARD,
        format!("anybody:{}", cache.token),
    );
    for (path, expected) in [("/missing", 404), ("/k", 200)] {
        let head =
            format!("GET {path} HTTP/1.1\r\nHost: x\r\nAuthorization: Basic {basic}\r\n\r\n");
        stream.write_all(head.as_bytes()).expect("sent");
        assert_eq!(read(&mut stream, true).status, expected);
    }
}

#[test]
fn a_client_that_stops_in_the_middle_leaves_nothing_visible() {
    let folder = Folder::new();
    let node = folder.up("a", &[]);
    let cache = Cache::of(&node, &[]);
    let value = bytes(1, LARGE);
    for path in ["/key", &cas(&value)] {
        for framing in [format!("Content-Length: {LARGE}"), "Transfer-Encoding: chunked".to_owned()]
        {
            let mut stream = cache.connect();
            let head = cache.head("PUT", path, &format!("{framing}\r\n\r\n"));
            stream.write_all(head.as_bytes()).expect("sent");
            if framing.starts_with('T') {
                stream.write_all(format!("{LARGE:x}\r\n").as_bytes()).expect("sent");
            }
            stream.write_all(&value[..LARGE - 1]).expect("sent");
            stream.shutdown(Shutdown::Write).expect("it ends");
            // The node has read everything when it closes the connection.
            let _ = stream.read_to_end(&mut Vec::new());
            assert_eq!(cache.get(path).status, 404, "{path} {framing}");
        }
        assert_eq!(cache.put(path, &value), 200);
        assert!(cache.get(path).body == value, "what was sent before does no harm");
    }
    let range = format!("Range: bytes={}-{}\r\n", 4 * 1024 * 1024 - 2, 8 * 1024 * 1024 + 1);
    let part = cache.ask("GET", "/key", &range);
    assert_eq!(part.status, 206);
    assert!(part.body == value[4 * 1024 * 1024 - 2..8 * 1024 * 1024 + 2], "over three pieces");
}

#[test]
fn a_scope_is_read_only_where_a_token_says_so() {
    let folder = Folder::new();
    let node = folder.up("a", &[]);
    let main = Cache::of(&node, &[]);
    let fork = Cache::of(&node, &["--scope", "pr-17", "--reads", "main"]);
    let alone = Cache::of(&node, &["--scope", "pr-18"]);
    assert_eq!(main.put("/ac/1", b"of main"), 200);
    assert_eq!(fork.put("/ac/2", b"of the fork"), 200);
    assert_eq!(fork.get("/ac/1").body, b"of main");
    assert_eq!([main.get("/ac/2").status, alone.get("/ac/1").status], [404, 404]);
    assert_eq!(fork.put("/ac/1", b"poison"), 200, "in its own scope");
    assert_eq!(main.get("/ac/1").body, b"of main");
    let refused = evalmesh(&["cache", "--data", &node.data, "--scope", "a/b"]);
    assert_eq!(refused.status.code(), Some(2), "{}", text(&refused.stderr));
}

#[test]
fn tools_find_what_is_special_to_them() {
    let folder = Folder::new();
    let node = folder.up("a", &[]);
    let cache = Cache::of(&node, &[]);
    // sccache looks for folders, and makes them.
    assert_eq!(cache.get("/.sccache_check").status, 404);
    let folder_there = cache.ask("PROPFIND", "/a/b/", "Depth: 0\r\n");
    assert_eq!(folder_there.status, 207);
    assert!(text(&folder_there.body).contains("<D:collection/>"));
    assert_eq!(cache.ask("PROPFIND", "/a/b/key", "Depth: 0\r\n").status, 404);
    assert_eq!(cache.ask("MKCOL", "/a/b/", "").status, 201);
    // Turborepo gets its signature and duration back.
    assert_eq!(cache.get("/v8/artifacts/status").body, br#"{"status":"enabled"}"#);
    let headers = "x-artifact-tag: signed+/=\r\nx-artifact-duration: 1234\r\n";
    let path = "/v8/artifacts/12ab?slug=team";
    assert_eq!(cache.put_with(path, b"archive", headers).status, 200);
    let artifact = cache.get(path);
    assert_eq!(artifact.header("x-artifact-tag"), Some("signed+/="));
    assert_eq!(artifact.header("x-artifact-duration"), Some("1234"));
    let mut stream = cache.connect();
    let events = cache.head("POST", "/v8/artifacts/events", "Content-Length: 2\r\n\r\n[]");
    stream.write_all(events.as_bytes()).expect("sent");
    assert_eq!(read(&mut stream, true).status, 200);
    // Gradle would use the cache no more after an error.
    let path = format!("/gradle/{}", "0a".repeat(16));
    assert_eq!([cache.put(&path, b"1"), cache.put(&path, b"2")], [200, 200]);
    assert_eq!(cache.get(&path).body, b"1");
    // The lists of ccache grow.
    let (short, long) = (b"\xcc\xac\x01\x01 a", b"\xcc\xac\x01\x01 a b");
    assert_eq!([cache.put("/0a/list", short), cache.put("/0a/list", long)], [200, 200]);
    assert_eq!(cache.get("/0a/list").body, long);
    // The result of an action counts as long as what it names is there.
    let (action, output) = (format!("/ac/{}", "1".repeat(64)), cas(b"output"));
    assert_eq!(cache.put(&action, format!("1 {}", &output[5..]).as_bytes()), 200);
    let again = format!("2 {}", &output[5..]);
    assert_eq!(cache.put(&action, again.as_bytes()), 200, "its output is gone");
    assert_eq!(cache.put(&output, b"output"), 200);
    assert_eq!(cache.put(&action, b"3"), 409);
    assert_eq!(cache.get(&action).body, again.as_bytes());
}

#[cfg(unix)]
#[test]
fn the_cache_stays_on_until_it_is_turned_off() {
    let folder = Folder::new();
    let node = folder.up("a", &[]);
    let cache = Cache::of(&node, &[]);
    assert_eq!(cache.put("/key", b"value"), 200);
    node.stop();
    let node = folder.up("a", &[]);
    wait_for("the cache", || TcpStream::connect(("127.0.0.1", cache.port)).is_ok());
    assert_eq!(cache.get("/key").body, b"value");
    let again = Cache::of(&node, &[]);
    assert_eq!((again.port, &again.token), (cache.port, &cache.token));
    let settings = text(&evalmesh(&["cache", "ccache", "--data", &node.data]).stdout);
    assert!(settings.contains(&cache.token) && settings.contains("CCACHE_"), "{settings}");
    assert!(evalmesh(&["cache", "--off", "--data", &node.data]).status.success());
    wait_for("the port to close", || TcpStream::connect(("127.0.0.1", cache.port)).is_err());
    let on = Cache::of(&node, &[]);
    assert_eq!(Cache { port: on.port, ..cache }.get("/key").status, 401, "an old token");
    assert_eq!(on.get("/key").body, b"value");
}

#[test]
fn what_is_put_through_one_node_is_served_by_another_one_alone() {
    let folder = Folder::new();
    let (a, b) = (folder.up("a", &[]), folder.up("b", &[]));
    a.let_in(&b.data);
    wait_for("the two to meet", || !a.line("peer").is_empty() && !b.line("peer").is_empty());
    let (first, second) = (Cache::of(&a, &[]), Cache::of(&b, &[]));
    let large = bytes(2, LARGE);
    assert_eq!([first.put("/small", b"value"), first.put(&cas(&large), &large)], [200, 200]);
    wait_for("B to hear of it", || second.get(&cas(&large)).status == 200);
    assert!(second.get(&cas(&large)).body == large);
    assert_eq!(second.get("/small").body, b"value");
    assert_eq!(second.put("/small", b"other"), 409, "the first value counts for all");
    // Copies are written in the background. Until then, B fetches again.
    let fetched = || b.status().split(", ").find(|it| it.ends_with("fetched")).map(str::to_owned);
    wait_for("B to have its copies", || {
        let before = fetched().expect("a counter");
        second.get(&cas(&large));
        second.get("/small");
        fetched() == Some(before)
    });
    drop(a);
    assert!(second.get(&cas(&large)).body == large, "it has a copy");
    assert_eq!(second.get("/small").body, b"value");
    assert_eq!(second.get("/missing").status, 404);
}
