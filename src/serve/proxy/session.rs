//! The settings of the proxy for one program. They travel in its base URLs, with a token that
//! covers them. So the URLs outlast a restart of the node, and a request cannot name an upstream.

use std::path::PathBuf;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hyper::Uri;
use serde::{Deserialize, Serialize};

use super::PREFIX;
use crate::client::{Host, Policy};
use crate::serve::door::Purpose;

/// How long an upstream may be silent, as in the SDKs.
const DEFAULT_TIMEOUT: Duration = Duration::from_mins(10);

/// A family of APIs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Provider {
    OpenAi,
    Anthropic,
}

impl Provider {
    pub(super) fn named(name: &str) -> Option<Self> {
        match name {
            "openai" => Some(Self::OpenAi),
            "anthropic" => Some(Self::Anthropic),
            _ => None,
        }
    }

    fn variable(self) -> &'static str {
        match self {
            Self::OpenAi => "OPENAI_BASE_URL",
            Self::Anthropic => "ANTHROPIC_BASE_URL",
        }
    }

    /// The path below the upstream. Libraries disagree on whether a base URL ends with `/v1`.
    pub(super) fn upstream_path(self, path: &str) -> &str {
        match self {
            Self::OpenAi => {
                path.strip_prefix("/v1").filter(|it| it.starts_with('/')).unwrap_or(path)
            }
            Self::Anthropic if path == "/messages" => "/v1/messages",
            Self::Anthropic => path,
        }
    }

    /// The configured base URL, or else that of this process's environment or of the provider.
    fn upstream(self, configured: Option<String>) -> Result<String, String> {
        let inherited = || std::env::var(self.variable()).ok().filter(|url| !url.is_empty());
        let url = match (configured.or_else(inherited), self) {
            (Some(url), _) => url,
            (None, Self::OpenAi) => "https://api.openai.com/v1".to_owned(),
            (None, Self::Anthropic) => "https://api.anthropic.com".to_owned(),
        };
        // Two proxies in a row would both record.
        let mut segments = url.split_once(PREFIX).unwrap_or_default().1.split('/');
        if let Some(outer) = segments.next().and_then(|it| Session::decode(it.split_once('.')?.1))
            && let Some(provider) = segments.next().and_then(Self::named)
        {
            return Ok(outer.upstream(provider).to_owned());
        }
        let is_valid = url.parse::<Uri>().is_ok_and(|uri| {
            matches!(uri.scheme_str(), Some("http" | "https"))
                && uri.host().is_some_and(|host| !host.is_empty())
                && uri.authority().is_some_and(|it| !it.as_str().contains('@'))
        });
        if !is_valid || url.contains(['?', '#']) {
            // The URL may hold a password.
            return Err(format!(
                "the upstream for {} must be an http:// or https:// URL without a user or a query",
                self.variable()
            ));
        }
        let url = url.trim_end_matches('/');
        Ok(if self == Self::Anthropic { url.trim_end_matches("/v1") } else { url }.to_owned())
    }
}

/// What a user asks of a session. The body of `POST /proxy/sessions`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Options {
    pub(crate) tape: Option<PathBuf>,
    pub(crate) policy: Option<String>,
    pub(crate) upstreams: Upstreams,
    /// In seconds.
    pub(crate) timeout: Option<f64>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Upstreams {
    pub(crate) openai: Option<String>,
    pub(crate) anthropic: Option<String>,
}

impl Options {
    /// Takes the upstreams and the timeout that are not set from `defaults`.
    pub(super) fn or(mut self, defaults: Self) -> Self {
        self.upstreams.openai = self.upstreams.openai.or(defaults.upstreams.openai);
        self.upstreams.anthropic = self.upstreams.anthropic.or(defaults.upstreams.anthropic);
        self.timeout = self.timeout.or(defaults.timeout);
        self
    }
}

/// Checked [`Options`]. A change of the fields needs a new text in [`secret_for`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Session {
    /// A random number if equal requests are counted as samples.
    pub(super) run: Option<[u8; 8]>,
    tape: Option<PathBuf>,
    policy: String,
    openai: String,
    anthropic: String,
    pub(super) timeout: Duration,
}

impl Session {
    /// A session in which every request is sample 0.
    pub(crate) fn new(options: Options) -> Result<Self, String> {
        let policy = options.policy.unwrap_or_else(|| "normal".to_owned());
        Policy::parse(&policy)?;
        if options.tape.as_ref().is_some_and(|it| it.is_relative() || it.to_str().is_none()) {
            return Err("the path of a tape must be absolute, and UTF-8".to_owned());
        }
        let timeout = match options.timeout {
            None => DEFAULT_TIMEOUT,
            Some(seconds) if (0.001..=86_400.0).contains(&seconds) => {
                Duration::from_secs_f64(seconds)
            }
            Some(_) => return Err("the timeout must be from a millisecond to a day".to_owned()),
        };
        Ok(Self {
            run: None,
            tape: options.tape,
            policy,
            openai: Provider::OpenAi.upstream(options.upstreams.openai)?,
            anthropic: Provider::Anthropic.upstream(options.upstreams.anthropic)?,
            timeout,
        })
    }

    /// The same settings for a new run, whose samples are counted from 0.
    pub(crate) fn counted(self) -> std::io::Result<Self> {
        Ok(Self { run: Some(crate::node::random()?), ..self })
    }

    /// The variables that lead the SDKs to the door at `url`, which has this secret.
    pub(crate) fn variables(&self, url: &str, secret: &[u8; 32]) -> [(&'static str, String); 2] {
        let encoded = URL_SAFE_NO_PAD.encode(postcard::to_stdvec(self).expect("the path is UTF-8"));
        let token = Purpose::Proxy.token(&secret_for(&encoded, secret));
        [(Provider::OpenAi, "openai/v1"), (Provider::Anthropic, "anthropic")].map(
            |(provider, path)| {
                (provider.variable(), format!("{url}{PREFIX}{token}.{encoded}/{path}"))
            },
        )
    }

    /// The session of a segment of a URL, if that was made with this secret.
    pub(super) fn admit(segment: &str, secret: &[u8; 32]) -> Option<Self> {
        let (token, encoded) = segment.split_once('.')?;
        Purpose::Proxy.admits(token, &secret_for(encoded, secret)).then(|| Self::decode(encoded))?
    }

    fn decode(encoded: &str) -> Option<Self> {
        postcard::from_bytes(&URL_SAFE_NO_PAD.decode(encoded).ok()?).ok()
    }

    /// The same node, with this policy and tape.
    pub(crate) fn applied_to(&self, host: &Host) -> Host {
        let host = host.with(Policy::parse(&self.policy).expect("`new` has checked it"));
        self.tape.as_ref().map_or_else(|| host.clone(), |tape| host.tape(tape))
    }

    pub(super) fn upstream(&self, provider: Provider) -> &str {
        match provider {
            Provider::OpenAi => &self.openai,
            Provider::Anthropic => &self.anthropic,
        }
    }
}

fn secret_for(encoded: &str, secret: &[u8; 32]) -> [u8; 32] {
    blake3::keyed_hash(secret, format!("session 1 {encoded}").as_bytes()).into()
}
