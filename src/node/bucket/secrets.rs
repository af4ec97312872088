//! Keeps the bucket key and the credentials out of answers. Readers of the bucket must not get
//! them.

use std::collections::VecDeque;
use std::sync::Mutex;

use memchr::memmem;

use super::key::BucketKey;
use super::lock;

pub(super) struct Secrets {
    key: Option<String>,
    /// The latest ones, since short-lived credentials are renewed.
    credentials: Mutex<VecDeque<String>>,
}

impl Secrets {
    pub(super) fn new(key: Option<String>) -> Self {
        let secrets = Self { key, credentials: Mutex::default() };
        for name in ["AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"] {
            secrets.add(std::env::var(name).unwrap_or_default().trim());
        }
        secrets
    }

    pub(super) fn add(&self, credential: &str) {
        let mut known = lock(&self.credentials);
        if credential.len() >= MIN_LEN && !known.iter().any(|it| it == credential) {
            known.push_front(credential.to_owned());
            known.truncate(MAX_CREDENTIALS);
        }
    }

    pub(super) fn occur_in(&self, bytes: &[u8]) -> bool {
        let credentials = lock(&self.credentials).clone();
        let mut pieces = self.key.iter().chain(&credentials).flat_map(|it| halves(it.as_bytes()));
        pieces.any(|piece| memmem::find(bytes, piece).is_some()) || BucketKey::occurs_in(bytes)
    }
}

/// A large value is stored in several answers. If that splits a secret, one half is still whole.
fn halves(secret: &[u8]) -> impl Iterator<Item = &[u8]> {
    let is_long = secret.len() >= 3 * MIN_LEN;
    secret.chunks(if is_long { secret.len().div_ceil(2) } else { secret.len() })
}

/// A shorter one, such as that of a test server, may be an ordinary word.
const MIN_LEN: usize = 12;
const MAX_CREDENTIALS: usize = 8;
