//! TLS on the port of the build cache. The first byte of a connection tells whether it uses TLS.
//!
//! Invariant: with TLS on, plain requests are served only at 127.0.0.1, even while the certificate
//! cannot be used.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::server::{ClientHello, ResolvesServerCert};
use tokio_rustls::rustls::sign::CertifiedKey;

use super::certificate::CertificateFiles;
use crate::certificates::ciphers;
use crate::node::Node;
use crate::node::activity::Problem;
use crate::serve::door::{Handshake, Transport};

/// The name under which the node keeps a problem with the certificate.
pub(super) const PROBLEM: &str = "build cache certificate";
/// How often the files are checked without a connection, so that `doctor` knows of an expiry.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// The first bytes of two kinds of TLS records (RFC 8446, section 5.1).
const HANDSHAKE_RECORD: u8 = 22;
const ALERT_RECORD: u8 = 21;
const PLAIN_REFUSAL: &[u8] = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n\
    this address of the build cache needs TLS: use https:// or grpcs://\n";

pub(super) struct TlsServer {
    node: Node,
    files: CertificateFiles,
    latest: Arc<LatestCertificate>,
    acceptor: TlsAcceptor,
}

impl TlsServer {
    pub(super) fn new(node: Node, files: CertificateFiles) -> Arc<Self> {
        let latest = Arc::<LatestCertificate>::default();
        let mut config = ServerConfig::builder_with_provider(ciphers())
            .with_safe_default_protocol_versions()
            .expect("ring supports the default versions")
            .with_no_client_auth()
            .with_cert_resolver(latest.clone());
        // gRPC clients insist on `h2`.
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        Arc::new(Self { node, files, latest, acceptor: Arc::new(config).into() })
    }

    /// Never returns.
    pub(super) async fn watch_files(&self) {
        loop {
            self.reload().await;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// A renewal replaces the files one by one, so the last usable pair stays after an error.
    async fn reload(&self) {
        let files = self.files.clone();
        let Ok(loaded) = tokio::task::spawn_blocking(move || files.load()).await else { return };
        match loaded {
            Ok(key) => {
                *self.latest.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(key));
                self.node.set_problem(PROBLEM, None);
            }
            Err(error) => {
                let what = format!("the build cache {}", error.message);
                self.node.set_problem(PROBLEM, Some(Problem::fault("ports", what, error.hint)));
            }
        }
    }

    async fn open(&self, mut stream: TcpStream) -> io::Result<Box<dyn Transport>> {
        let mut first = [0];
        stream.peek(&mut first).await?;
        if first == [HANDSHAKE_RECORD] {
            self.reload().await;
            return Ok(Box::new(self.acceptor.accept(stream).await?));
        }
        if stream.local_addr()?.ip() == Ipv4Addr::LOCALHOST {
            return Ok(Box::new(stream));
        }
        stream.write_all(PLAIN_REFUSAL).await?;
        stream.shutdown().await?;
        // Closing with unread bytes resets the connection, and the client may lose the response.
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
        Err(io::Error::other("the client does not use TLS"))
    }
}

impl Handshake for TlsServer {
    fn accept(&self, stream: TcpStream) -> BoxFuture<'_, io::Result<Box<dyn Transport>>> {
        Box::pin(self.open(stream))
    }
}

/// Handshakes fail while this is empty.
#[derive(Debug, Default)]
struct LatestCertificate(Mutex<Option<Arc<CertifiedKey>>>);

impl ResolvesServerCert for LatestCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Whether a TLS server listens at this address. It answers an empty `ClientHello` with an alert,
/// so this works without trusting its certificate.
pub(super) async fn is_served(address: SocketAddr) -> io::Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(&[HANDSHAKE_RECORD, 3, 1, 0, 4, 1, 0, 0, 0]).await?;
    Ok(stream.read_u8().await? == ALERT_RECORD)
}
