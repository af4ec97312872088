//! The ciphers of TLS, and the certificates that HTTPS clients trust.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use ureq::tls::{PemItem, RootCerts, TlsConfig};

/// Names a PEM file with the certificates to trust, as it does for OpenSSL and curl.
const CERTIFICATES_VAR: &str = "SSL_CERT_FILE";

/// Those of ring. They have no post-quantum key exchange, for which rustls needs aws-lc.
#[expect(deprecated, reason = "aws-lc would be a second library of ciphers to build")]
pub(crate) fn ciphers() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// The settings of each HTTPS client.
pub(crate) fn client_config() -> TlsConfig {
    let config = TlsConfig::builder().root_certs(root_certificates());
    config.unversioned_rustls_crypto_provider(ciphers()).build()
}

/// Those of that file, or else Mozilla's.
/// A file that cannot be read holds no certificate, so no server is trusted.
fn root_certificates() -> RootCerts {
    let Some(path) = std::env::var_os(CERTIFICATES_VAR).filter(|path| !path.is_empty()) else {
        return RootCerts::WebPki;
    };
    let pem = std::fs::read(&path).unwrap_or_default();
    let certificates = ureq::tls::parse_pem(&pem).filter_map(|item| match item {
        Ok(PemItem::Certificate(certificate)) => Some(certificate),
        _ => None,
    });
    let certificates: Vec<_> = certificates.collect();
    if certificates.is_empty() {
        tracing::warn!(file = %path.display(), "{CERTIFICATES_VAR} names no file of certificates");
    }
    RootCerts::new_with_certs(&certificates)
}
