//! Reads and checks the user's certificate and private key.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{CertificateError, Error, RootCertStore};

use crate::certificates::ciphers;
use crate::cli::{Failure, exit};

/// The longest PEM file. A chain of certificates has a few kilobytes.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

/// Absolute paths of two PEM files, which may be the same one. Symlinks are not resolved, because a
/// renewal may point them to new files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CertificateFiles {
    pub(super) certificate: PathBuf,
    pub(super) key: PathBuf,
}

/// Why a file cannot be used. It never quotes the file, which may hold a key.
#[derive(Debug)]
pub(super) struct UnusableFile {
    pub(super) message: String,
    pub(super) hint: &'static str,
}

impl UnusableFile {
    fn new(path: &Path, why: &str, hint: &'static str) -> Self {
        Self { message: format!("cannot use {} for TLS: {why}", path.display()), hint }
    }
}

impl From<UnusableFile> for Failure {
    fn from(error: UnusableFile) -> Self {
        Self::new(exit::INPUT, error.message, error.hint)
    }
}

impl CertificateFiles {
    /// Fails unless the certificate is valid now, and the key belongs to it. Blocks.
    pub(super) fn load(&self) -> Result<CertifiedKey, UnusableFile> {
        let chain = self.read_chain()?;
        self.check_dates(&chain)?;
        CertifiedKey::from_der(chain, self.read_key()?, &ciphers()).map_err(|error| {
            if matches!(error, Error::InconsistentKeys(_)) {
                let why = format!("it is not the key of {}", self.certificate.display());
                let hint = "name the matching key; in a chain, the server's certificate is first";
                return UnusableFile::new(&self.key, &why, hint);
            }
            let hint = "use RSA with 2048 to 4096 bits, ECDSA with P-256 or P-384, or Ed25519";
            UnusableFile::new(&self.key, "this kind of key is not supported", hint)
        })
    }

    /// Fails if clients that connect to `host` would reject the certificate for its names.
    pub(super) fn check_host(&self, host: &str) -> Result<(), UnusableFile> {
        let chain = self.read_chain()?;
        let certificate = self.parse_first(&chain)?;
        let name = ServerName::try_from(host);
        if name.is_ok_and(|name| verify_server_name(&certificate, &name).is_ok()) {
            return Ok(());
        }
        let hint = "give --tls-name a host from the certificate's subjectAltName, without a port";
        Err(UnusableFile::new(&self.certificate, &format!("it is not valid for `{host}`"), hint))
    }

    fn read_chain(&self) -> Result<Vec<CertificateDer<'static>>, UnusableFile> {
        let pem = read_pem(&self.certificate)?;
        let chain: Result<_, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        chain.map_err(|_| {
            UnusableFile::new(&self.certificate, "it is damaged", "copy the whole PEM file again")
        })
    }

    fn parse_first<'a>(
        &self,
        chain: &'a [CertificateDer<'a>],
    ) -> Result<ParsedCertificate<'a>, UnusableFile> {
        let Some(first) = chain.first() else {
            let hint = "--tls-cert takes a PEM file with `BEGIN CERTIFICATE`";
            return Err(UnusableFile::new(&self.certificate, "it has no certificate", hint));
        };
        ParsedCertificate::try_from(first).map_err(|_| {
            let hint = "use a certificate with a subjectAltName";
            UnusableFile::new(&self.certificate, "it is not valid X.509 of version 3", hint)
        })
    }

    fn check_dates(&self, chain: &[CertificateDer<'_>]) -> Result<(), UnusableFile> {
        // Without roots this always fails, but it checks the dates first. Trust is up to clients.
        let verified = verify_server_cert_signed_by_trust_anchor(
            &self.parse_first(chain)?,
            &RootCertStore::empty(),
            &[],
            UnixTime::now(),
            &[],
        );
        let Err(Error::InvalidCertificate(error)) = verified else { return Ok(()) };
        let why = match error {
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => "it has expired",
            CertificateError::NotValidYetContext { .. } => "it is not valid yet",
            _ => return Ok(()),
        };
        Err(UnusableFile::new(&self.certificate, why, "renew it, or correct this machine's clock"))
    }

    fn read_key(&self) -> Result<PrivateKeyDer<'static>, UnusableFile> {
        let pem = read_pem(&self.key)?;
        if pem.contains("BEGIN ENCRYPTED") || pem.contains("Proc-Type: 4,ENCRYPTED") {
            let hint = "decrypt it with `openssl pkey -in FILE -out NEW_FILE`";
            return Err(UnusableFile::new(&self.key, "the key is encrypted", hint));
        }
        PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| {
            let hint = "--tls-key takes a whole PEM file with a `PRIVATE KEY`";
            UnusableFile::new(&self.key, "it has no private key", hint)
        })
    }
}

fn read_pem(path: &Path) -> Result<String, UnusableFile> {
    let unreadable = |error: std::io::Error| {
        let hint = "check the path, and that the node's user may read it";
        UnusableFile::new(path, &error.to_string(), hint)
    };
    let metadata = std::fs::metadata(path).map_err(unreadable)?;
    if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
        let hint = "name a PEM file that the node can read again later";
        return Err(UnusableFile::new(path, "it is not a small regular file", hint));
    }
    // Concatenated files may each begin with a byte order mark.
    let bytes = std::fs::read(path).map_err(unreadable)?;
    Ok(String::from_utf8_lossy(&bytes).replace('\u{feff}', ""))
}
