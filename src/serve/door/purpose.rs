//! Tokens. Each is a keyed hash of its purpose, so a node stores only its secret, and the owner of
//! one token cannot make another.

/// What a token opens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Api,
    Proxy,
    Dashboard,
    Metrics,
}

impl Purpose {
    pub(crate) fn token(self, secret: &[u8; 32]) -> String {
        self.hash(secret).to_string()
    }

    /// Whether `token` was made for this purpose from `secret`.
    pub(crate) fn admits(self, token: &str, secret: &[u8; 32]) -> bool {
        // `blake3::Hash` compares in constant time.
        blake3::Hash::from_hex(token).is_ok_and(|token| token == self.hash(secret))
    }

    fn hash(self, secret: &[u8; 32]) -> blake3::Hash {
        let name = match self {
            Self::Api => "token api",
            Self::Proxy => "token proxy",
            Self::Dashboard => "token dashboard",
            Self::Metrics => "token metrics",
        };
        blake3::keyed_hash(secret, name.as_bytes())
    }
}
