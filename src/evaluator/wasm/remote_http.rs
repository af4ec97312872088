//! The HTTPS transport of the remote cache for compiled wasm programs: `GET {base}/{digest}.bin`.
//!
//! The caller verifies each file's signature, so TLS is only needed for privacy: the requested
//! digests reveal which programs a node runs. Therefore plain HTTP is allowed only to the loopback
//! interface, and redirects are not followed. Every failure is a cache [`Miss`], after which the
//! node compiles the program itself. After a slow failure, the server is not asked for a while.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ureq::http::Uri;

use super::cache_report::Miss;
use super::remote_cache::{Fetch, file_name, read_bounded};
use crate::certificates;
use crate::evaluator::stopwatch::Stopwatch;
use crate::id::Digest;

/// Time for one request: plenty for 40 MB within a data centre.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Time to look up the host, and to connect. If the server is down the program is compiled instead.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a server may send nothing.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// A failure that takes this long starts a pause. After a quicker one, asking again costs little.
const SLOW_FAILURE: Duration = Duration::from_secs(1);
/// The pause after a slow failure, and the longest one that a server can ask for.
const PAUSE: Duration = Duration::from_mins(5);

/// A client for a server that holds wasm programs compiled to native code, as signed files.
#[derive(Debug, Clone)]
pub struct Https {
    /// The base URL up to the end of its path, without a trailing slash.
    base: String,
    /// The query of the base URL with its `?`, or nothing.
    query: String,
    client: ureq::Agent,
    pause: Arc<Mutex<Option<Pause>>>,
}

/// A time in which the server is not asked, and every lookup fails as the last one did.
#[derive(Debug, Clone, Copy)]
struct Pause {
    since: Stopwatch,
    length: Duration,
    cause: Miss,
}

/// A base URL that is neither HTTPS nor HTTP to an explicit port on the loopback interface.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not an https:// address (plain http:// is allowed on this machine only)")]
pub struct AddressError(String);

impl Https {
    /// Creates a client for the files below this base URL. It trusts the certificates in the file
    /// that `SSL_CERT_FILE` names, or else Mozilla's root certificates.
    pub fn new(base: &str) -> Result<Self, AddressError> {
        let invalid = || AddressError(base.to_owned());
        let url: Uri = base.parse().map_err(|_| invalid())?;
        let (scheme, authority) = url.scheme_str().zip(url.authority()).ok_or_else(invalid)?;
        let host = authority.host().to_ascii_lowercase();
        let is_loopback = matches!(&*host, "127.0.0.1" | "[::1]" | "localhost");
        let may_be_plain = is_loopback && authority.port().is_some();
        if host.is_empty() || !(scheme == "https" || scheme == "http" && may_be_plain) {
            return Err(invalid());
        }
        // A proxy is another machine: it cannot reach this one's loopback interface.
        let is_direct = is_loopback || certificates::has_prefix_in_no_proxy(&host);
        let proxy = if is_direct { None } else { ureq::Proxy::try_from_env() };
        let config = ureq::Agent::config_builder()
            .proxy(proxy)
            .tls_config(certificates::client_config())
            .timeout_global(Some(REQUEST_TIMEOUT))
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_resolve(Some(CONNECT_TIMEOUT))
            .timeout_per_read(Some(READ_TIMEOUT))
            .max_redirects(0)
            .http_status_as_error(false)
            .build();
        Ok(Self {
            base: format!("{scheme}://{authority}{}", url.path().trim_end_matches('/')),
            query: url.query().map_or_default(|query| format!("?{query}")),
            client: config.into(),
            pause: Arc::default(),
        })
    }

    fn start_pause(&self, length: Duration, cause: Miss) {
        tracing::warn!(%cause, ?length, "a server of compiled programs is not asked for a while");
        let pause = Pause { since: Stopwatch::start(), length, cause };
        *self.pause.lock().unwrap_or_else(PoisonError::into_inner) = Some(pause);
    }

    fn request(&self, name: &Digest) -> Result<Vec<u8>, Miss> {
        let url = format!("{}/{}{}", self.base, file_name(name), self.query);
        let response = self.client.get(url).call();
        let mut response = response.map_err(|error| {
            tracing::warn!(%error, "a server of compiled programs cannot be reached");
            Miss::Transport
        })?;
        match response.status().as_u16() {
            // `read_bounded` gives `Ok(None)` if the body exceeds the size limit of a cache file.
            200 => read_bounded(response.body_mut().as_reader())
                .map_err(|_| Miss::Transport)?
                .ok_or(Miss::TooLarge),
            404 | 410 => Err(Miss::Absent),
            429 | 503 => {
                if let Some(value) = response.headers().get("retry-after") {
                    // The header's other form is a date, which gets the longest pause.
                    let seconds = value.to_str().unwrap_or_default().parse();
                    let length = seconds.map_or(PAUSE, Duration::from_secs);
                    self.start_pause(length.min(PAUSE), Miss::Server);
                }
                Err(Miss::Server)
            }
            _ => Err(Miss::Server),
        }
    }
}

impl Fetch for Https {
    fn fetch(&self, name: &Digest) -> Result<Vec<u8>, Miss> {
        let pause = *self.pause.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(pause) = pause
            && pause.since.elapsed() < pause.length
        {
            return Err(pause.cause);
        }
        let started = Stopwatch::start();
        let fetched = self.request(name);
        if let Err(cause @ (Miss::Transport | Miss::Server | Miss::Absent)) = fetched
            && started.elapsed() >= SLOW_FAILURE
        {
            self.start_pause(PAUSE, cause);
        }
        fetched
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::thread;

    use super::*;

    /// Sends the next of these responses to each connection, and returns the request lines.
    fn serve(responses: Vec<&'static [u8]>) -> (String, thread::JoinHandle<Vec<String>>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let base = format!("http://{}/copies/", listener.local_addr().unwrap());
        let server = thread::spawn(move || {
            let respond = |bytes: &&[u8]| {
                let (mut stream, _) = listener.accept().unwrap();
                let mut received = [0; 2048];
                let len = stream.read(&mut received).unwrap();
                stream.write_all(bytes).unwrap();
                String::from_utf8_lossy(&received[..len])
                    .lines()
                    .next()
                    .unwrap_or_default()
                    .to_owned()
            };
            responses.iter().map(respond).collect()
        });
        (base, server)
    }

    #[test]
    fn every_response_is_a_hit_or_a_miss_with_its_reason() {
        let (base, server) = serve(vec![
            b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\nConnection: close\r\n\r\ncopy",
            b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
            b"HTTP/1.1 503 Busy\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
            b"HTTP/1.1 302 Found\r\nLocation: http://127.0.0.1:1/\r\n\
              Content-Length: 0\r\nConnection: close\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nContent-Length: 400\r\nConnection: close\r\n\r\nbroken off",
            b"not HTTP",
        ]);
        // A client of its own for each response, so that none starts a pause for the next.
        let source = || Https::new(&base).unwrap();
        let name = Digest::of(b"x");
        let found: Vec<_> = (0..6).map(|_| source().fetch(&name)).collect();
        let transport = || Err(Miss::Transport);
        let expected = [
            Ok(b"copy".to_vec()),
            Err(Miss::Absent),
            Err(Miss::Server),
            Err(Miss::Server),
            transport(),
            transport(),
        ];
        assert_eq!(found, expected);
        let received = server.join().unwrap();
        assert!(
            received.iter().all(|line| *line == format!("GET /copies/{name}.bin HTTP/1.1")),
            "{received:?}"
        );
        assert_eq!(source().fetch(&name), transport(), "the server has ended");
    }

    #[test]
    fn plain_http_is_allowed_on_this_machine_only() {
        for address in [
            "http://example.org/",
            "ftp://x",
            "",
            "https:/example.org",
            "https://exa mple.org",
            "http://127.0.0.1.example.org/",
            "http://localhost:80@example.org/",
        ] {
            assert!(Https::new(address).is_err(), "{address}");
        }
        assert!(Https::new("https://example.org/copies").is_ok());
    }
}
