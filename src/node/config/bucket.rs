//! The settings of a bucket. Errors do not repeat a value, which may have a password by mistake.

use std::fmt;
use std::str::FromStr;

use crate::id::NodeId;

#[derive(Debug, Clone, Default)]
pub(crate) struct BucketSettings {
    pub(crate) address: Option<BucketAddress>,
    /// Without a slash at its end.
    pub(crate) endpoint: Option<String>,
    pub(crate) region: Option<String>,
    pub(crate) founder: Option<NodeId>,
}

/// Neither part needs escaping in a URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BucketAddress {
    pub(crate) name: String,
    /// Empty, or ends with a slash.
    pub(crate) prefix: String,
}

impl FromStr for BucketAddress {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        const EXPECTED: &str = "expected s3://NAME/PREFIX, with letters, digits, `-`, `_` and `.`";
        let path = text.strip_prefix("s3://").ok_or(EXPECTED)?.trim_end_matches('/');
        if path.len() > MAX_ADDRESS_LEN || !path.split('/').all(is_plain) {
            return Err(EXPECTED);
        }
        Ok(match path.split_once('/') {
            Some((name, prefix)) => Self { name: name.to_owned(), prefix: format!("{prefix}/") },
            None => Self { name: path.to_owned(), prefix: String::new() },
        })
    }
}

impl fmt::Display for BucketAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s3://{}/{}", self.name, self.prefix)
    }
}

pub(crate) fn parse_endpoint(text: &str) -> Result<String, &'static str> {
    let text = text.trim_end_matches('/');
    let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    let is_allowed = |it: char| it.is_ascii_alphanumeric() || "-_.:/[]".contains(it);
    match rest {
        Some(rest) if !rest.starts_with(['/', ':']) && rest.chars().all(is_allowed) => {
            Ok(text.to_owned())
        }
        _ => Err("expected an endpoint such as https://HOST:PORT, without a user or a query"),
    }
}

pub(crate) fn parse_region(text: &str) -> Result<String, &'static str> {
    if is_plain(text) { Ok(text.to_owned()) } else { Err("expected a region such as `eu-west-1`") }
}

fn is_plain(word: &str) -> bool {
    !matches!(word, "" | "." | "..")
        && word.chars().all(|it| it.is_ascii_alphanumeric() || "-_.".contains(it))
}

/// The whole name of an object has at most 1,024 bytes.
const MAX_ADDRESS_LEN: usize = 800;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_safe_in_a_url_is_accepted() {
        for (text, prefix) in [("s3://b", ""), ("s3://b/", ""), ("s3://b/x/y.z/", "x/y.z/")] {
            assert_eq!(text.parse::<BucketAddress>().unwrap().prefix, prefix);
        }
        for text in ["b", "s3://", "s3:///x", "s3://b//x", "s3://b/../c", "s3://k:s@b", "s3://b/?"]
        {
            assert!(text.parse::<BucketAddress>().is_err(), "{text}");
        }
        assert_eq!(parse_endpoint("http://[::1]:9000/s3/").unwrap(), "http://[::1]:9000/s3");
        for text in ["host", "https://", "https://k:s@host", "https://host?x", "ftp://host"] {
            assert!(parse_endpoint(text).is_err(), "{text}");
        }
    }
}
