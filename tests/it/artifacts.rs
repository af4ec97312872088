//! Compiled programs from an HTTPS server, which is Python's, with a certificate made by OpenSSL.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::{Child, Stdio};

use evalmesh::evaluator::wasm::{Fetch, Https, Miss};
use evalmesh::id::Digest;

use crate::cli::{Folder, evalmesh, guest, text};
use crate::support;

const SERVER: &str = "
import http.server, ssl
server = http.server.HTTPServer(('127.0.0.1', 0), http.server.SimpleHTTPRequestHandler)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain('certificate.pem', 'key.pem')
server.socket = tls.wrap_socket(server.socket, server_side=True)
print(server.server_port, flush=True)
server.serve_forever()
";

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Serves a folder. Returns the server and its port.
fn serve(folder: &str) -> std::io::Result<(Server, String)> {
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test \
                   -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE \
                   -keyout key.pem -out certificate.pem";
    let made = support::command("openssl").args(request.split(' ')).current_dir(folder).output()?;
    assert!(made.status.success(), "{}", text(&made.stderr));
    let mut python = support::command("python3");
    python.args(["-c", SERVER]).current_dir(folder).stdout(Stdio::piped()).stderr(Stdio::null());
    let (mut server, mut port) = (Server(python.spawn()?), String::new());
    BufReader::new(server.0.stdout.take().expect("a pipe")).read_line(&mut port)?;
    Ok((server, port.trim().to_owned()))
}

#[test]
fn a_background_node_loads_code_from_a_configured_server_whose_certificate_it_trusts() {
    let folder = Folder::new();
    let (maker, public, queens) = (folder.path("maker"), folder.path("public"), guest("queens"));
    let published =
        evalmesh(&["publish", &queens, "--to", &public, "--source", "examples", "--data", &maker]);
    let said = text(&published.stderr);
    let signer = said.split_whitespace().last().expect("a signer");
    let (_server, port) = match serve(&folder.path("")) {
        Ok(serving) => serving,
        Err(error) => return support::skip(format!("no openssl or python3: {error}")),
    };
    let certificate = folder.path("certificate.pem");
    let loaded = "remote 1; compiled 0";
    for (name, place, trusted, expected) in [
        ("trusts", format!("https://127.0.0.1:{port}/public"), &*certificate, loaded),
        ("distrusts", format!("https://127.0.0.1:{port}/public"), "", "transport failed: 1"),
        ("other-name", format!("https://localhost:{port}/public"), &certificate, "transport"),
        ("absent", format!("https://127.0.0.1:{port}/none"), &certificate, "remote: absent: 1"),
        ("directory", "../public".to_owned(), "", loaded),
    ] {
        let data = folder.path(name);
        fs::create_dir(&data).expect("a directory");
        let config = format!("artifacts = ['{place}']\nartifact_signers = ['{signer}']\n");
        fs::write(format!("{data}/config.toml"), config).expect("written");
        let mut run = support::evalmesh();
        run.args(["run", "--data", &data, "--entry", "queens", &queens, "6"]);
        let output = run.env("SSL_CERT_FILE", trusted).output().expect("it runs");
        let status = text(&evalmesh(&["status", "--verbose", "--data", &data]).stdout);
        evalmesh(&["stop", "--data", &data]);
        assert_eq!(text(&output.stdout), "4\n", "{name}: {}", text(&output.stderr));
        assert!(status.contains(expected), "{name}: {status}");
    }
}

#[test]
fn a_place_needs_signers_and_an_address_needs_tls() {
    let folder = Folder::new();
    let signers = format!("artifact_signers = ['{}']", "ab".repeat(32));
    for (config, expected) in [
        ("artifacts = ['code']".to_owned(), ":1: `artifacts` needs `artifact_signers`"),
        (format!("{signers}\nartifacts = ['ftp://127.0.0.1/']"), ":2: `artifacts`: `ftp:"),
        ("artifact_signers = ['me']".to_owned(), "expected 64 hexadecimal digits"),
    ] {
        fs::write(folder.path("config.toml"), config).expect("written");
        let output = evalmesh(&["config", "--data", &folder.path("")]);
        let said = text(&output.stderr);
        assert!(!output.status.success() && said.contains(expected), "{said}");
    }
}

fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    (listener, address)
}

/// Answers one lookup with this status. Returns the request line.
fn answer(listener: &TcpListener, client: &Https, status: &str) -> String {
    std::thread::scope(|scope| {
        scope.spawn(|| client.fetch(&Digest::of(b"x")));
        let (mut stream, _) = listener.accept().expect("a client");
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        let response = format!("HTTP/1.1 {status}\r\nConnection: close\r\n\r\n");
        stream.write_all(response.as_bytes()).expect("sent");
        head[0].clone()
    })
}

#[test]
fn the_name_of_a_file_goes_before_the_query_of_its_address() {
    let (listener, address) = listen();
    for (rest, expected) in [
        ("/code/?sig=a%2Fb&dir=c/", "/code/NAME.bin?sig=a%2Fb&dir=c/"),
        ("?user=a@b", "/NAME.bin?user=a@b"),
        ("/code#part?x", "/code/NAME.bin"),
    ] {
        let client = Https::new(&format!("HTTP://{address}{rest}")).expect("an address");
        let expected = expected.replace("NAME", &Digest::of(b"x").to_string());
        assert_eq!(answer(&listener, &client, "200 OK"), format!("GET {expected} HTTP/1.1"));
    }
}

#[test]
fn a_server_that_stalls_or_asks_for_a_pause_is_left_alone() {
    let (listener, address) = listen();
    let client = || Https::new(&format!("http://{address}")).expect("an address");
    let busy = client();
    answer(&listener, &busy, "429 Busy\r\nRetry-After: 200");
    assert_eq!(busy.fetch(&Digest::of(b"y")), Err(Miss::Server));

    let stalled = client();
    for program in [b"a", b"b", b"c"] {
        assert_eq!(stalled.fetch(&Digest::of(program)), Err(Miss::Transport));
    }
    listener.set_nonblocking(true).expect("set");
    assert_eq!(listener.incoming().map_while(Result::ok).count(), 1);
}
