//! The cache promises only what it can deliver: with holders that are gone, little space and many
//! clients.

use std::io::Write;
use std::net::TcpStream;

use serde_json::{Value, json};

use super::{Cache, LARGE, bytes, read};
use crate::cli::{Folder, Up, evalmesh, text, wait_for};

const MIB: usize = 1024 * 1024;

/// Two nodes of one fleet, the first with these flags.
pub(crate) fn pair(folder: &Folder, flags: &[&str]) -> [(Up, Cache); 2] {
    let (a, b) = (folder.up("a", flags), folder.up("b", &[]));
    a.let_in(&b.data);
    wait_for("the two to meet", || !a.line("peer").is_empty() && !b.line("peer").is_empty());
    [a, b].map(|node| {
        let cache = Cache::of(&node, &[]);
        (node, cache)
    })
}

/// What `evalmesh cache --stats` says of a tool.
pub(crate) fn counts(data: &str, tool: &str) -> Value {
    let output = evalmesh(&["cache", "--data", data, "--stats", "--json"]);
    serde_json::from_slice::<Value>(&output.stdout).expect("JSON")["tools"][tool].clone()
}

#[test]
fn a_value_whose_holder_has_stopped_is_a_miss_and_can_be_replaced() {
    let folder = Folder::new();
    let [(a, first), (_b, second)] = pair(&folder, &[]);
    let (path, value) = ("/v8/artifacts/large", bytes(1, LARGE));
    assert_eq!(first.put(path, &value), 200);
    // B gets the list of the chunks, and only the first chunk.
    let start = || second.ask("GET", path, "Range: bytes=0-9\r\n");
    wait_for("B to hear of it", || start().status == 206);
    drop(a);
    assert_eq!([second.get(path).status, second.ask("HEAD", path, "").status], [404, 404]);
    let rebuilt = bytes(2, LARGE);
    assert_eq!(second.put(path, &rebuilt), 200);
    assert!(second.get(path).body == rebuilt);
}

#[test]
fn a_large_value_of_an_expelled_member_is_a_miss_and_can_be_stored_again() {
    let folder = Folder::new();
    let [(a, first), (b, second)] = pair(&folder, &[]);
    let (theirs, ours, value) = ("/v8/artifacts/theirs", "/v8/artifacts/ours", bytes(1, LARGE));
    assert_eq!(second.put(theirs, &value), 200);
    wait_for("A to fetch it", || first.get(theirs).status == 200);
    // This refers to the chunks of B.
    assert_eq!(first.put(ours, &value), 200);
    assert!(
        evalmesh(&["peers", "expel", "--data", &a.data, &b.line("node")[..64]]).status.success()
    );
    for path in [theirs, ours] {
        assert_eq!([first.ask("HEAD", path, "").status, first.get(path).status], [404, 404]);
    }
    for path in [theirs, ours] {
        assert_eq!(first.put(path, &value), 200);
        assert!(first.get(path).body == value, "{path}");
    }
}

#[test]
fn a_value_that_its_holder_has_evicted_is_a_miss_and_can_be_replaced() {
    let folder = Folder::new();
    // What is evicted from the disk could still be served from memory.
    let flags = ["--disk-budget", "20MiB", "--memory", "1MiB"];
    let [(_a, first), (_b, second)] = pair(&folder, &flags);
    let path = |seed| format!("/v1/cache/{seed}");
    for seed in 0..6 {
        assert_eq!(first.put(&path(seed), &bytes(seed, 5 * MIB)), 200);
    }
    let is_lost = |seed: &u8| first.ask("HEAD", &path(*seed), "").status == 404;
    wait_for("an eviction", || (0..6).any(|seed| is_lost(&seed)));
    let lost = (0..6).find(is_lost).expect("it stays lost");
    assert_eq!(second.put(&path(lost), b"rebuilt"), 200);
    assert_eq!(second.get(&path(lost)).body, b"rebuilt");
    for seed in (0..6).filter(|seed| *seed != lost) {
        for cache in [&second, &first] {
            let answer = cache.get(&path(seed));
            assert!(answer.status == 404 || answer.body == bytes(seed, 5 * MIB), "{seed}");
        }
    }
}

#[test]
fn a_value_that_the_budget_cannot_hold_is_refused() {
    let folder = Folder::new();
    let node = folder.up("a", &["--disk-budget", "10MiB"]);
    let (cache, huge) = (Cache::of(&node, &[]), bytes(1, 12 * MIB));
    assert_eq!(cache.put("/small", &huge[..MIB]), 200);
    let refused = cache.put_with("/huge", &huge, "");
    assert_eq!((refused.status, refused.header("content-type")), (413, Some("text/plain")));
    assert!(text(&refused.body).contains("disk budget"));
    assert_eq!(cache.put("/v1/cache/1", &huge), 403, "after which Nx goes on");
    let waiting = format!("Expect: 100-continue\r\nContent-Length: {}\r\n", huge.len());
    assert_eq!(cache.ask("PUT", "/huge", &waiting).status, 413, "before it is sent");
    // Without a length in advance.
    let mut stream = cache.connect();
    let framing = format!("Transfer-Encoding: chunked\r\n\r\n{:x}\r\n", huge.len());
    let head = cache.head("PUT", "/huge", &framing);
    stream.write_all(&[head.as_bytes(), &huge, b"\r\n0\r\n\r\n"].concat()).expect("sent");
    assert_eq!(read(&mut stream, true).status, 413);
    assert_eq!([cache.get("/huge").status, cache.get("/small").status], [404, 200]);
}

#[test]
fn idle_connections_make_room_and_busy_ones_stay() {
    let folder = Folder::new();
    let node = folder.up("a", &[]);
    let (cache, value) = (Cache::of(&node, &[]), bytes(1, 3 * LARGE));
    assert_eq!(cache.put("/large", &value), 200);
    let begin = |method, path, rest| {
        let mut stream = cache.connect();
        stream.write_all(cache.head(method, path, rest).as_bytes()).expect("sent");
        stream
    };
    let mut download = begin("GET", "/large", "\r\n");
    let mut upload = begin("PUT", "/key", "Content-Length: 2\r\n\r\na");
    // More than the listener takes at once. Without room, a read fails before hyper's own timeout.
    let connect = |number| {
        let mut stream = begin("GET", "/status", if number % 3 == 0 { "" } else { "\r\n" });
        if number % 3 != 0 {
            stream.set_read_timeout(Some(std::time::Duration::from_secs(20))).expect("a timeout");
            assert_eq!(read(&mut stream, true).status, 200);
        }
        stream
    };
    let _idle: Vec<TcpStream> = (0..600).map(connect).collect();
    upload.write_all(b"b").expect("sent");
    assert_eq!(read(&mut upload, true).status, 200);
    assert!(read(&mut download, true).body == value);
}

#[cfg(target_os = "linux")]
#[test]
fn a_further_address_serves_the_cache_and_needs_a_token() {
    let folder = Folder::new();
    let node = folder.up("a", &[]);
    let cache = Cache::of(&node, &[]);
    assert_eq!(cache.put("/key", b"value"), 200);
    let connect = || TcpStream::connect(("127.0.0.2", cache.port));
    let with = |address| evalmesh(&["cache", "turbo", "--data", &node.data, "--address", address]);
    assert!(connect().is_err());
    let settings = text(&with("127.0.0.2").stdout);
    assert!(settings.contains(&format!("http://127.0.0.2:{}", cache.port)), "{settings}");
    assert_eq!(Cache::of(&node, &[]).port, cache.port, "which changes nothing");
    for (token, expected) in [(cache.token.as_str(), 200), ("wrong", 401)] {
        let mut stream = connect().expect("it listens");
        let head = Cache { token: token.to_owned(), ..cache }.head("GET", "/key", "\r\n");
        stream.write_all(head.as_bytes()).expect("sent");
        assert_eq!(read(&mut stream, true).status, expected);
    }
    assert_eq!(cache.get("/key").body, b"value", "the loopback address stays");
    assert_eq!(with("192.0.2.1").status.code(), Some(22), "not of this machine");
    assert!(connect().is_ok());
    assert!(with("127.0.0.1").status.success());
    wait_for("the address to close", || connect().is_err());
}

#[cfg(unix)]
#[test]
fn each_tool_has_counts_that_last() {
    let folder = Folder::new();
    let node = folder.up("a", &[]);
    let (cache, data, path) = (Cache::of(&node, &[]), node.data.clone(), "/v8/artifacts/1");
    assert_eq!(cache.get(path).status, 404);
    assert_eq!(cache.put_with(path, b"archive", "x-artifact-duration: 61500\r\n").status, 200);
    assert_eq!(cache.get(path).status, 200);
    // ccache reports no time, so that between its miss and its write counts.
    let agent = "User-Agent: ccache/4.7.5\r\n";
    assert_eq!(cache.ask("GET", "/0a/key", agent).status, 404);
    std::thread::sleep(std::time::Duration::from_millis(20));
    assert_eq!(cache.put_with("/0a/key", b"object", agent).status, 200);
    assert_eq!(cache.ask("GET", "/0a/key", agent).status, 200);
    wait_for("the counts", || counts(&data, "ccache")["hits"] == 1);
    assert!(counts(&data, "ccache")["saved_ms"].as_u64() >= Some(20));
    node.stop();
    let node = folder.up("a", &[]);
    assert_eq!(Cache::of(&node, &[]).get(path).status, 200);
    node.stop();
    let expected = json!({
        "hits": 2, "misses": 1, "read_bytes": 14, "written_bytes": 7, "saved_ms": 123_000
    });
    assert_eq!(counts(&data, "turbo"), expected);
    let table = text(&evalmesh(&["cache", "--data", &data, "--stats"]).stdout);
    let row: Vec<_> = table.lines().last().expect("a row").split_whitespace().collect();
    assert_eq!(row.join(" "), "turbo 2 1 14 B 7 B 2m 3s");
}
