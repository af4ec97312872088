//! The ciphers of TLS, the certificates that HTTPS clients trust, and when they use no proxy.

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

/// Whether `NO_PROXY` has a prefix of this host that ends with a dot, such as `192.168.`. ureq
/// handles all other entries, but takes such a one for a whole name.
pub(crate) fn has_prefix_in_no_proxy(host: &str) -> bool {
    let list = std::env::var("NO_PROXY").or_else(|_| std::env::var("no_proxy"));
    list.is_ok_and(|list| has_prefix_in(&list, host))
}

fn has_prefix_in(list: &str, host: &str) -> bool {
    let host = host.to_ascii_lowercase();
    let mut entries = list.split(',').map(|entry| entry.trim().to_ascii_lowercase());
    entries.any(|entry| entry.ends_with('.') && host.starts_with(&entry))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_entry_that_ends_with_a_dot_is_a_prefix() {
        for (host, expected) in
            [("192.168.7.7", true), ("Models.lan", true), ("10.0.0.12", false), ("a.b", false)]
        {
            assert_eq!(has_prefix_in("10.0.0.1,192.168., models.,,.", host), expected, "{host}");
        }
    }
}
