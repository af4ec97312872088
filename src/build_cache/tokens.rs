//! Access tokens of the build cache, which a node serves to tools such as Bazel and ccache.
//!
//! Every cached value belongs to a scope: a namespace such as `main` or `pr-17`. A token names one
//! scope that its owner may write and read, and others that are read-only. For example,
//! `MAC.pr-17~main` writes `pr-17` and also reads `main`. `MAC` is a BLAKE3 hash of the scope list,
//! keyed with the node's secret. The node therefore stores no tokens, and the owner of a token
//! cannot forge one for other scopes.

use crate::request::Name;

/// The key with which a node makes and verifies tokens.
pub type Secret = [u8; 32];

/// Separates the scopes in a token. No name contains it, and it is plain text in URLs and shells.
const SEPARATOR: char = '~';
/// Maximum number of read-only scopes in a token. A cache miss costs one lookup in each.
const MAX_READS: usize = 8;
/// The longest name of a scope, in bytes. Names are part of the token.
const MAX_SCOPE: usize = 100;

/// Why a list of scopes is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ScopeError {
    /// A name is empty, too long, or has a character that is not allowed.
    #[error("`{0}` is not a scope: use 1 to {MAX_SCOPE} lower-case letters, digits and `-_.`")]
    Name(String),
    /// There are too many read-only scopes.
    #[error("a token reads at most {MAX_READS} other scopes")]
    TooMany,
}

/// What the owner of a token may do: write and read one scope, and read others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rights {
    /// All may be read. Only the first one, the owner's own scope, may be written.
    scopes: Vec<Name>,
}

impl Rights {
    /// The rights to write and read `scope`, and to read `reads`. Lookups try them in this order.
    pub fn new(scope: &str, reads: &[String]) -> Result<Self, ScopeError> {
        if reads.len() > MAX_READS {
            return Err(ScopeError::TooMany);
        }
        let names = std::iter::once(scope).chain(reads.iter().map(String::as_str));
        let scopes = names.map(|name| {
            // `Name` allows `/` and `:`, which would break a URL that has the token as its
            // password.
            let is_allowed = name.len() <= MAX_SCOPE && !name.contains(['/', ':']);
            let parsed = name.parse().ok().filter(|_| is_allowed);
            parsed.ok_or_else(|| ScopeError::Name(name.to_owned()))
        });
        Ok(Self { scopes: scopes.collect::<Result<_, _>>()? })
    }

    /// The token for these rights.
    #[must_use]
    pub fn token(&self, secret: &Secret) -> String {
        let scopes: Vec<_> = self.scopes.iter().map(Name::as_str).collect();
        let scopes = scopes.join(&SEPARATOR.to_string());
        format!("{}.{scopes}", blake3::keyed_hash(secret, scopes.as_bytes()))
    }

    /// What a token allows. `None` if it was not made from this secret.
    pub(super) fn from_token(token: &str, secret: &Secret) -> Option<Self> {
        let (hash, scopes) = token.split_once('.')?;
        // `blake3::Hash` compares in constant time.
        if blake3::Hash::from_hex(hash).ok()? != blake3::keyed_hash(secret, scopes.as_bytes()) {
            return None;
        }
        let scopes = scopes.split(SEPARATOR).map(|name| name.parse().ok());
        Some(Self { scopes: scopes.collect::<Option<_>>()? })
    }

    /// The scope that may be written.
    pub(super) fn writable(&self) -> &Name {
        &self.scopes[0]
    }

    /// All scopes that may be read, starting with the writable one.
    pub(super) fn readable(&self) -> &[Name] {
        &self.scopes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_allows_what_it_was_made_for_and_nothing_else() {
        let rights = Rights::new("pr-17", &["main".to_owned()]).expect("names");
        let token = rights.token(&[7; 32]);
        assert_eq!(Rights::from_token(&token, &[7; 32]), Some(rights));
        assert_eq!(Rights::from_token(&token, &[8; 32]), None, "another node's");
        let (hash, _) = token.split_once('.').expect("a hash");
        for other in ["main", "main~pr-17", "pr-17", "pr-17~main~x", ""] {
            assert_eq!(Rights::from_token(&format!("{hash}.{other}"), &[7; 32]), None, "{other}");
        }
        for other in ["", ".", "x", hash] {
            assert_eq!(Rights::from_token(other, &[7; 32]), None, "{other}");
        }
    }

    #[test]
    fn scopes_have_plain_names() {
        for name in ["", "a b", "A", "a~b", "a/b", "a:b", "ä", &"a".repeat(101)] {
            assert!(matches!(Rights::new(name, &[]), Err(ScopeError::Name(_))), "{name}");
        }
        assert_eq!(Rights::new("a", &vec!["b".to_owned(); 9]), Err(ScopeError::TooMany));
    }
}
