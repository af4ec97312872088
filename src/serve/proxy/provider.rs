//! The families of APIs, and the variables by which their SDKs find a server.

use hyper::Uri;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Provider {
    OpenAi,
    Anthropic,
    Gemini,
    Azure,
    Ollama,
}

impl Provider {
    pub(super) const ALL: [Self; 5] =
        [Self::OpenAi, Self::Anthropic, Self::Gemini, Self::Azure, Self::Ollama];

    pub(super) fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|provider| provider.name() == name)
    }

    /// In URLs of the proxy, and in options.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::OpenAi => "openai",
            Self::Anthropic => "anthropic",
            Self::Gemini => "gemini",
            Self::Azure => "azure",
            Self::Ollama => "ollama",
        }
    }

    /// The variable of the official SDK.
    pub(super) fn variable(self) -> &'static str {
        match self {
            Self::OpenAi => "OPENAI_BASE_URL",
            Self::Anthropic => "ANTHROPIC_BASE_URL",
            Self::Gemini => "GOOGLE_GEMINI_BASE_URL",
            Self::Azure => "AZURE_OPENAI_ENDPOINT",
            Self::Ollama => "OLLAMA_HOST",
        }
    }

    /// The variables that frameworks prefer to that of the SDK.
    pub(super) fn aliases(self) -> &'static [&'static str] {
        match self {
            Self::OpenAi => &["OPENAI_API_BASE"],
            Self::Anthropic => &["ANTHROPIC_API_BASE", "ANTHROPIC_API_URL"],
            Self::Azure => &["AZURE_API_BASE"],
            Self::Ollama => &["OLLAMA_API_BASE"],
            Self::Gemini => &[],
        }
    }

    /// Where the SDK sends requests unless it is told otherwise.
    pub(super) fn default_upstream(self) -> Option<&'static str> {
        match self {
            Self::OpenAi => Some("https://api.openai.com/v1"),
            Self::Anthropic => Some("https://api.anthropic.com"),
            Self::Gemini => Some("https://generativelanguage.googleapis.com"),
            Self::Azure => None,
            Self::Ollama => Some("http://127.0.0.1:11434"),
        }
    }

    /// The path below the upstream. Libraries disagree on whether a base URL ends with `/v1`.
    pub(super) fn upstream_path(self, path: &str) -> &str {
        let path = with_one_slash(path);
        match self {
            Self::OpenAi => path
                .strip_prefix("/v1")
                .filter(|it| it.starts_with('/'))
                .map_or(path, with_one_slash),
            Self::Anthropic if path == "/messages" => "/v1/messages",
            _ => path,
        }
    }

    /// The upstream that the value of a variable names, if it is valid.
    pub(super) fn upstream(self, value: &str) -> Option<String> {
        let url = if self == Self::Ollama { ollama_url(value) } else { value.to_owned() };
        let uri = url.parse::<Uri>().ok()?;
        let is_valid = matches!(uri.scheme_str(), Some("http" | "https"))
            && uri.host().is_some_and(|host| !host.is_empty())
            && uri.authority().is_some_and(|it| !it.as_str().contains('@'))
            && !url.contains(['?', '#']);
        let mut url = url.trim_end_matches('/');
        if self == Self::Anthropic {
            url = url.trim_end_matches("/v1/messages").trim_end_matches("/v1");
        }
        is_valid.then(|| url.to_owned())
    }
}

/// Some programs add a slash to a base URL that ends with one.
fn with_one_slash(path: &str) -> &str {
    if path.starts_with("//") { &path[1..] } else { path }
}

/// Ollama's clients also take `host`, `host:port` and `:port`.
fn ollama_url(value: &str) -> String {
    if value.contains("://") {
        return value.to_owned();
    }
    let (authority, path) = value.split_at(value.find('/').unwrap_or(value.len()));
    let host = if authority.starts_with(':') { "127.0.0.1" } else { "" };
    let has_port = authority.contains(':') && !authority.ends_with(']');
    let port = if has_port { "" } else { ":11434" };
    format!("http://{host}{authority}{port}{path}")
}
