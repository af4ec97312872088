//! The build cache with the user's certificate. 127.0.0.2 stands for an address on a network.

use std::fs;
use std::process::Output;

use ureq::tls::{Certificate, RootCerts, TlsConfig};

use super::*;

const HOST: &str = "127.0.0.2";

/// Writes `NAME.crt` and `NAME.key` as an editor on Windows would. Returns the certificate.
fn issue(folder: &Folder, name: &str, last_year: i32) -> String {
    let key = rcgen::KeyPair::generate().expect("a key");
    let hosts = [HOST.to_owned(), "cache.test".to_owned()];
    let mut params = rcgen::CertificateParams::new(hosts).expect("valid names");
    params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
    let certificate = params.self_signed(&key).expect("signed").pem();
    for (ending, pem) in [("crt", &certificate), ("key", &key.serialize_pem())] {
        let pem = format!("\u{feff}{}", pem.replace('\n', "\r\n"));
        fs::write(folder.path(&format!("{name}.{ending}")), pem).expect("written");
    }
    certificate
}

/// Runs `evalmesh cache` in the folder, for its node `a`.
fn command(folder: &Folder, args: &str) -> Output {
    let mut command = crate::support::evalmesh();
    command.args(["cache", "--no-daemon", "--data", &folder.path("a"), "--address", HOST]);
    command.args(args.split(' ')).current_dir(folder.path("")).output().expect("it runs")
}

fn turn_on(folder: &Folder) -> Cache {
    let output = command(folder, "--tls-cert own.crt --tls-key own.key");
    assert!(text(&output.stdout).contains("https://127.0.0.2:"), "{output:?}");
    Cache::from_output(&text(&output.stdout))
}

fn get(cache: &Cache, trusted: &str) -> Result<String, ureq::Error> {
    let roots = RootCerts::new_with_certs(&[Certificate::from_pem(trusted.as_bytes())?]);
    #[expect(deprecated, reason = "the ciphers that evalmesh is built with")]
    let ciphers = rustls::crypto::ring::default_provider().into();
    let tls = TlsConfig::builder().root_certs(roots).unversioned_rustls_crypto_provider(ciphers);
    let tls = tls.build();
    let agent = ureq::Agent::config_builder().proxy(None).tls_config(tls).build().new_agent();
    let request = agent.get(format!("https://{HOST}:{}/key", cache.port));
    let request = request.header("authorization", format!("Bearer {}", cache.token));
    request.call()?.body_mut().read_to_string()
}

fn get_in_clear(cache: &Cache) -> std::io::Result<String> {
    let mut stream = TcpStream::connect((HOST, cache.port))?;
    stream.write_all(cache.head("GET", "/key", "Connection: close\r\n\r\n").as_bytes())?;
    std::io::read_to_string(stream)
}

#[test]
fn the_address_needs_tls_and_follows_renewals() {
    let folder = Folder::new();
    let node = folder.up("a", &[]);
    let [old, new] = ["own", "new"].map(|name| issue(&folder, name, 3000));
    let cache = turn_on(&folder);
    assert_eq!(cache.put("/key", b"value"), 200, "127.0.0.1 needs no TLS");
    assert_eq!(get(&cache, &old).expect("trusted"), "value");
    assert!(get_in_clear(&cache).expect("a response").contains("use https://"));
    for (args, expected) in [
        ("turbo --tls-name cache.test", "'https://cache.test:"),
        ("moon", "s://cache.test:"),
        ("ccache", "'https://evalmesh:"),
        ("gradle", "allowInsecureProtocol = false"),
    ] {
        let output = command(&folder, args);
        assert!(text(&output.stdout).contains(expected), "{output:?}");
    }

    let status = || text(&evalmesh(&["status", "--data", &folder.path("a")]).stdout);
    fs::rename(folder.path("new.crt"), folder.path("own.crt")).expect("moved");
    get(&cache, &old).expect("half of a renewal changes nothing");
    assert!(status().contains("is not the key of"), "{}", status());
    fs::rename(folder.path("new.key"), folder.path("own.key")).expect("moved");
    get(&cache, &new).expect("renewed");
    assert!(!status().contains("TLS"), "{}", status());

    // A node that starts without its key does not fall back to plain text.
    node.stop();
    fs::remove_file(folder.path("own.key")).expect("removed");
    let node = folder.up("a", &[]);
    assert_eq!(Cache::of(&node, &[]).get("/key").body, b"value");
    get(&cache, &new).expect_err("there is no key");
    assert!(get_in_clear(&cache).expect("a response").starts_with("HTTP/1.1 400"));
    assert!(command(&folder, "--no-tls").status.success());
    assert!(get_in_clear(&cache).expect("a response").ends_with("value"));
}

#[test]
fn stalled_handshakes_make_room_for_other_clients() {
    let folder = Folder::new();
    let _node = folder.up("a", &[]);
    let certificate = issue(&folder, "own", 3000);
    let cache = turn_on(&folder);
    cache.put("/key", b"value");
    let stall = |_| {
        let mut stream = TcpStream::connect((HOST, cache.port)).expect("it listens");
        stream.write_all(&[22]).expect("sent");
        stream
    };
    let _stalled: Vec<_> = (0..512).map(stall).collect();
    assert_eq!(get(&cache, &certificate).expect("served"), "value");
}

#[cfg(feature = "remote-api")]
#[tokio::test]
async fn grpc_works_over_tls_and_distrust_is_not_retried() {
    use evalmesh::build_cache::tasks::{Backend, Remote, TaskError};

    let folder = Folder::new();
    let _node = folder.up("a", &[]);
    let trusted = ["own", "other"].map(|name| issue(&folder, name, 3000));
    let Cache { port, token } = turn_on(&folder);
    let remote = Remote::new(&format!("grpcs://{HOST}:{port}")).token(&token);
    let [own, other] =
        trusted.map(|it| remote.clone().ca_certificate(it).connect().expect("valid"));
    own.health(true).await.expect("it answers");
    let failed = other.health(true).await;
    assert!(matches!(failed, Err(TaskError::Refused(_))), "{failed:?}");
}

#[test]
fn unusable_files_are_explained_and_change_nothing() {
    let folder = Folder::new();
    let certificate = issue(&folder, "own", 3000);
    issue(&folder, "old", 2001);
    fs::write(folder.path("cut.crt"), &certificate[..200]).expect("written");
    for (name, label) in [("locked.key", "ENCRYPTED PRIVATE KEY"), ("odd.key", "PRIVATE KEY")] {
        fs::write(folder.path(name), certificate.replace("CERTIFICATE", label)).expect("written");
    }
    for (certificate, key, expected) in [
        ("none.crt", "own.key", "none.crt for TLS: No such file"),
        (".", "own.key", "regular file"),
        ("own.key", "own.crt", "has no certificate"),
        ("cut.crt", "own.key", "damaged"),
        ("old.crt", "old.key", "has expired"),
        ("own.crt", "own.crt", "has no private key"),
        ("own.crt", "old.key", "is not the key of"),
        ("own.crt", "locked.key", "openssl pkey"),
        ("own.crt", "odd.key", "not supported"),
        ("own.crt", "own.key --tls-name other.test", "not valid for `other.test`"),
    ] {
        let output = command(&folder, &format!("--tls-cert {certificate} --tls-key {key}"));
        assert_eq!(output.status.code(), Some(10), "{output:?}");
        assert!(text(&output.stderr).contains(expected), "{output:?}");
    }
    assert_eq!(command(&folder, "--tls-name cache.test").status.code(), Some(2));
    assert!(fs::metadata(folder.path("a/build-cache.json")).is_err());
}
