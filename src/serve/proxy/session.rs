//! The settings of the proxy for one program. They travel in its base URLs, with a token that
//! covers them. So the URLs outlast a restart of the node, and a request cannot name an upstream.

use std::path::PathBuf;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use super::PREFIX;
use super::options::Options;
use super::provider::Provider;
use crate::client::{Host, Policy};
use crate::serve::door::Purpose;

/// How long an upstream may be silent, as in the SDKs.
const DEFAULT_TIMEOUT: Duration = Duration::from_mins(10);

/// The upstream of a session whose requests must not be sent anywhere.
pub(super) const UNKNOWN_UPSTREAM: &str = "";

/// What one base URL stands for. A change of the fields needs a new text in [`secret_for`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Session {
    /// A random number if equal requests are counted as samples.
    pub(super) run: Option<[u8; 8]>,
    tape: Option<PathBuf>,
    policy: String,
    upstream: String,
    /// A base URL of 490660e6 serves two providers. In new ones, both upstreams are the same.
    anthropic: String,
    pub(super) timeout: Duration,
    /// Where requests for Azure go, if they come to this URL only because the proxy has set
    /// `OPENAI_BASE_URL`. In a URL it follows the other fields, and older ones end before it.
    #[serde(skip)]
    pub(super) azure: Option<String>,
}

impl Session {
    /// A session in which every request is sample 0. It has no upstream yet.
    pub(super) fn new(options: &Options) -> Result<Self, String> {
        let policy = options.policy.clone().unwrap_or_else(|| "normal".to_owned());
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
            tape: options.tape.clone(),
            policy,
            upstream: UNKNOWN_UPSTREAM.to_owned(),
            anthropic: UNKNOWN_UPSTREAM.to_owned(),
            timeout,
            azure: None,
        })
    }

    /// Replaces the policy `once` with what it means now. A node may outlive many sessions.
    pub(super) fn decide_once(&mut self, may_run: bool) {
        if self.policy == "once" {
            if may_run { "normal" } else { "replay" }.clone_into(&mut self.policy);
        }
    }

    /// The base URL that leads to an upstream through the door at `door`, which has this secret.
    pub(super) fn url(
        &self,
        provider: Provider,
        upstream: &str,
        door: &str,
        secret: &[u8; 32],
    ) -> String {
        let session =
            Self { upstream: upstream.to_owned(), anthropic: upstream.to_owned(), ..self.clone() };
        let mut bytes = postcard::to_vec(&session).expect("the path is UTF-8");
        if let Some(azure) = &self.azure {
            bytes.extend(postcard::to_vec(azure).expect("any text can be encoded"));
        }
        let encoded = URL_SAFE_NO_PAD.encode(bytes);
        let token = Purpose::Proxy.token(&secret_for(&encoded, secret));
        let version = if provider == Provider::OpenAi { "/v1" } else { "" };
        format!("{door}{PREFIX}{token}.{encoded}/{}{version}", provider.name())
    }

    /// The upstream of a base URL of any proxy.
    pub(super) fn upstream_behind(url: &str) -> Option<String> {
        let mut segments = url.split_once(PREFIX)?.1.split('/');
        let session = Self::decode(segments.next()?.split_once('.')?.1)?;
        Some(session.upstream(Provider::named(segments.next()?)?).to_owned())
    }

    /// The session of a base URL, if that was made with this secret.
    pub(super) fn at(url: &str, secret: &[u8; 32]) -> Option<Self> {
        Self::admit(url.split_once(PREFIX)?.1.split('/').next()?, secret)
    }

    /// The session of a segment of a URL, if that was made with this secret.
    pub(super) fn admit(segment: &str, secret: &[u8; 32]) -> Option<Self> {
        let (token, encoded) = segment.split_once('.')?;
        Purpose::Proxy.admits(token, &secret_for(encoded, secret)).then(|| Self::decode(encoded))?
    }

    fn decode(encoded: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(encoded).ok()?;
        let (session, rest) = postcard::take_from_bytes::<Self>(&bytes).ok()?;
        Some(Self { azure: postcard::from_bytes(rest).ok(), ..session })
    }

    /// The same node, with this policy and tape.
    pub(crate) fn applied_to(&self, host: &Host) -> Host {
        let host = host.with(Policy::parse(&self.policy).expect("`new` has checked it"));
        self.tape.as_ref().map_or_else(|| host.clone(), |tape| host.tape(tape))
    }

    pub(super) fn upstream(&self, provider: Provider) -> &str {
        if provider == Provider::Anthropic { &self.anthropic } else { &self.upstream }
    }
}

fn secret_for(encoded: &str, secret: &[u8; 32]) -> [u8; 32] {
    blake3::keyed_hash(secret, format!("session 1 {encoded}").as_bytes()).into()
}
