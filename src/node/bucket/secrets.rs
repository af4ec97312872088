//! Keeps the bucket key and the credentials out of answers. Readers of the bucket must not get
//! them.

use std::collections::VecDeque;
use std::path::Path;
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
        secrets.add_from_environment();
        secrets
    }

    /// Reads files, whose tokens the platform replaces from time to time.
    pub(super) fn add_from_environment(&self) {
        for name in SECRET_VARIABLES {
            self.add(std::env::var(name).unwrap_or_default().trim());
        }
        for path in TOKEN_FILE_VARIABLES.into_iter().filter_map(std::env::var_os) {
            // The token in a pipe is left for the signer.
            if Path::new(&path).is_file() {
                self.add(std::fs::read_to_string(path).unwrap_or_default().trim());
            }
        }
    }

    pub(super) fn add(&self, credential: &str) {
        let mut known = lock(&self.credentials);
        if credential.len() >= MIN_LEN {
            // It moves to the front, so that renewals do not displace one that is still in use.
            known.retain(|it| it != credential);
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

const SECRET_VARIABLES: [&str; 3] =
    ["AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_CONTAINER_AUTHORIZATION_TOKEN"];
/// These name files with a token for which its bearer gets the credentials of a role.
const TOKEN_FILE_VARIABLES: [&str; 2] =
    ["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"];
/// A shorter one, such as that of a test server, may be an ordinary word.
const MIN_LEN: usize = 12;
const MAX_CREDENTIALS: usize = 16;
