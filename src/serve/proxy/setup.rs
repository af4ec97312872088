//! Turns options into the variables that lead a program to the proxy.
//!
//! Invariant: a request goes to the server that the program would have used without the proxy. If
//! that cannot be told, it goes nowhere.

use std::path::Path;

use serde_json::{Value, json};

use super::TapedRequest;
use super::answer::TOOL_NAME;
use super::dotenv::{Dotenv, Found};
use super::options::Options;
use super::project::{self, Fallback, InCode, Other};
use super::provider::Provider;
use super::recording::Recorded;
use super::session::{Session, UNKNOWN_UPSTREAM};
use crate::client::{Host, Redaction};
use crate::error::EvalError;

/// Checked [`Options`].
pub(crate) struct Setup {
    pub(crate) session: Session,
    /// What the user should know of the upstreams that were inferred.
    pub(crate) notes: Vec<String>,
    redirects: Vec<Redirect>,
    options: Options,
    dotenv: Dotenv,
    fallbacks: Vec<Fallback>,
}

/// A variable that gets a URL of the proxy.
struct Redirect {
    variable: &'static str,
    provider: Provider,
    upstream: String,
}

impl Setup {
    pub(crate) fn new(options: Options) -> Result<Self, String> {
        if let Some(name) = options.upstreams.keys().find(|it| Provider::named(it).is_none()) {
            return Err(format!("`{name}` is not openai, anthropic, gemini, azure or ollama"));
        }
        if options.dirs.iter().any(|dir| dir.is_relative()) {
            return Err("`dirs` must be absolute paths".to_owned());
        }
        let session = Session::new(&options)?;
        let files = project::files(&options.dirs);
        let is_test = |file: &Path| {
            let mut below = options.dirs.iter().filter_map(|dir| file.strip_prefix(dir).ok());
            below.all(project::is_test)
        };
        let loadable = files.iter().filter(|file| !(options.runs_no_tests && is_test(file)));
        let InCode { fallbacks, mut env_files } = match options.policy.as_deref() {
            // No request leaves the machine.
            Some("replay") => InCode::default(),
            _ => project::search(loadable, &Provider::ALL.map(Provider::variable)),
        };
        // As `DOTENV_CONFIG_PATH` and `UV_ENV_FILE` do.
        for (_, path) in options.variables().iter().filter(|(name, _)| name.contains("ENV_")) {
            let paths = options.dirs.iter().filter_map(|dir| dir.join(path).canonicalize().ok());
            env_files.extend(paths.filter(|it| it.is_file()));
        }
        let dotenv = Dotenv::read(&options.dirs, &files, &env_files);
        for assignment in &dotenv.assignments {
            Redaction::learn(&assignment.name, &assignment.value);
            // For Node's loaders, a comment needs no space before it. A mere word is no secret.
            if let Some((value, _)) = assignment.value.split_once('#')
                && value.contains(|it: char| it.is_ascii_digit())
            {
                Redaction::learn(&assignment.name, value);
            }
        }
        for (name, value) in options.variables() {
            Redaction::learn(&name, &value);
        }
        let mut setup =
            Self { session, notes: Vec::new(), redirects: Vec::new(), options, dotenv, fallbacks };
        for provider in Provider::ALL {
            setup.redirect(provider)?;
        }
        Ok(setup)
    }

    /// Adds the variables of a provider. An alias that is not in use stays unset, since it would
    /// take precedence over what the program sets itself.
    fn redirect(&mut self, provider: Provider) -> Result<(), String> {
        let chosen = self.options.upstreams.get(provider.name()).cloned().flatten();
        let chosen = chosen.map(|url| checked(provider, provider.variable(), &url)).transpose()?;
        let mut of_alias = None;
        for &variable in provider.aliases() {
            let is_used = self.options.variable(variable).is_some()
                || !matches!(self.dotenv.find(variable), Found::Nothing);
            if is_used
                && let Some(upstream) = chosen.clone().or_else(|| self.of(provider, variable))
            {
                of_alias.get_or_insert_with(|| (variable, upstream.clone()));
                self.redirects.push(Redirect { variable, provider, upstream });
            }
        }
        let variable = provider.variable();
        if chosen.is_none()
            && matches!(provider, Provider::OpenAi | Provider::Anthropic)
            && let Some(url) = self.options.variable(variable)
        {
            checked(provider, variable, &url)?;
        }
        let mut upstream = chosen.or_else(|| self.of(provider, variable));
        if let (None, Some((alias, url))) = (&upstream, of_alias) {
            // Some frameworks use an alias only while the SDK's variable is not set.
            self.notes.push(format!(
                "{variable} is not set, so its requests go to the server of {alias} too; set it if \
                 they are meant for another"
            ));
            upstream = Some(url);
        }
        if let Some(upstream) = upstream.or_else(|| self.by_default(provider)) {
            self.redirects.push(Redirect { variable, provider, upstream });
        }
        Ok(())
    }

    /// The upstream that a variable names, in the environment or else in a file.
    fn of(&mut self, provider: Provider, variable: &str) -> Option<String> {
        let upstream = match (self.options.variable(variable), self.dotenv.find(variable)) {
            (Some(url), _) => checked(provider, variable, &url),
            (None, Found::Nothing) => return None,
            (None, Found::One(found)) => {
                self.notes.push(format!("{variable} is taken from {}", found.file.display()));
                checked(provider, variable, &found.value)
            }
            (None, Found::Unclear(file)) => {
                Err(format!("cannot tell what {} makes of {variable}", file.display()))
            }
        };
        // The program may not use this provider at all, so it starts anyway.
        Some(upstream.unwrap_or_else(|why| self.refuse(&why)))
    }

    /// The provider's own server, unless the program's code has another for an unset variable.
    fn by_default(&mut self, provider: Provider) -> Option<String> {
        let (default, variable) = (provider.default_upstream()?, provider.variable());
        if let Some(pipe) = &self.dotenv.pipe
            && self.options.policy.as_deref() != Some("replay")
        {
            let why = format!("{} is a pipe, which may set {variable}", pipe.display());
            return Some(self.refuse(&why));
        }
        let differs = |url: &str| {
            provider.upstream(&url.replace("localhost", "127.0.0.1")).as_deref() != Some(default)
        };
        let is_other = |it: &&Fallback| match &it.value {
            _ if it.variable != variable => false,
            Other::Code(url) => differs(url),
            Other::Variable(name) => {
                let in_files = self.dotenv.assignments.iter().filter(|it| it.name == *name);
                let mut values =
                    in_files.map(|it| it.value.clone()).chain(self.options.variable(name));
                values.any(|it| it.contains("://") && differs(&it))
            }
        };
        Some(match self.fallbacks.iter().find(is_other) {
            Some(it) => self.refuse(&format!("{} has a default for {variable}", it.file.display())),
            None => default.to_owned(),
        })
    }

    fn refuse(&mut self, why: &str) -> String {
        self.notes.push(format!("{why}; its requests are refused until you set the variable"));
        UNKNOWN_UPSTREAM.to_owned()
    }

    /// Adds what depends on the tape as it is now. Fails if that cannot be read.
    pub(crate) async fn with_tape_of(mut self, host: &Host) -> Result<Self, EvalError> {
        let host = self.session.applied_to(host).for_one_run();
        if host.tape_path().is_none() {
            return Ok(self);
        }
        let may_run = host.may_run().await?;
        self.session.decide_once(may_run);
        // Azure has no default, and its SDK does not start without an endpoint.
        let provider = Provider::Azure;
        if !may_run
            && self.redirects.iter().all(|it| it.provider != provider)
            && super::taped_requests(&host).await?.iter().any(TapedRequest::is_for_azure)
        {
            let upstream = UNKNOWN_UPSTREAM.to_owned();
            self.redirects.push(Redirect { variable: provider.variable(), provider, upstream });
        }
        Ok(self)
    }

    /// The same settings for a new run, whose samples are counted from 0.
    pub(crate) fn counted(mut self) -> std::io::Result<Self> {
        self.session.run = Some(crate::node::random()?);
        Ok(self)
    }

    /// The same without a redirect to Ollama's default. In a shell, `ollama serve` would try to
    /// listen at the proxy's address.
    pub(crate) fn for_shell(mut self) -> Self {
        let ollama = Provider::Ollama;
        if self.options.variable(ollama.variable()).is_none() {
            self.redirects.retain(|it| {
                Some(&*it.upstream) != ollama.default_upstream() || it.provider != ollama
            });
        }
        self
    }

    /// The variables that lead the SDKs to the door at `url`, which has this secret.
    pub(crate) fn variables(&self, url: &str, secret: &[u8; 32]) -> Vec<(&'static str, String)> {
        let with_url = |it: &Redirect| {
            let mut session = self.session.clone();
            if it.variable == Provider::OpenAi.variable() {
                session.azure = self.azure_behind_openai();
            }
            let slash = if self.ends_with_slash(it) { "/" } else { "" };
            (it.variable, session.url(it.provider, &it.upstream, url, secret) + slash)
        };
        self.redirects.iter().map(with_url).collect()
    }

    /// Node's `AzureOpenAI` prefers `OPENAI_BASE_URL` to its own variable. Unless the user has set
    /// that, its requests are meant for this upstream.
    fn azure_behind_openai(&self) -> Option<String> {
        let (name, variable) = (Provider::OpenAi.name(), Provider::OpenAi.variable());
        let is_named = self.options.upstreams.get(name).is_some_and(Option::is_some)
            || self.options.variable(variable).is_some()
            || !matches!(self.dotenv.find(variable), Found::Nothing);
        if is_named {
            return None;
        }
        let azure = self.redirects.iter().find(|it| it.variable == Provider::Azure.variable());
        Some(azure.map_or(UNKNOWN_UPSTREAM, |it| &it.upstream).to_owned())
    }

    /// Whether the program's own value ends with a slash, to which it may append a path.
    fn ends_with_slash(&self, redirect: &Redirect) -> bool {
        match (self.options.variable(redirect.variable), self.dotenv.find(redirect.variable)) {
            (Some(url), _) => url.ends_with('/'),
            (None, Found::One(found)) => found.value.ends_with('/'),
            // The value of the recording is not known. A slash too many does no harm.
            (None, _) => redirect.provider == Provider::Azure,
        }
    }

    /// The named upstreams and the providers' own servers, each with the base URL that leads to it.
    pub(crate) fn routes(&self, url: &str, secret: &[u8; 32]) -> Value {
        let named = self.redirects.iter().map(|it| (it.provider, it.upstream.as_str()));
        let public = Provider::ALL.into_iter().filter_map(|it| Some((it, it.default_upstream()?)));
        let mut servers = Vec::new();
        for server in named.chain(public) {
            if server.1 != UNKNOWN_UPSTREAM && !servers.contains(&server) {
                servers.push(server);
            }
        }
        let route = |(provider, from): (Provider, &str)| {
            let to = self.session.url(provider, from, url, secret);
            json!({ "provider": provider.name(), "from": from, "to": to })
        };
        servers.into_iter().map(route).collect()
    }

    /// The provider and the upstream of each variable.
    pub(super) fn upstreams(&self) -> Value {
        let described = |Redirect { variable, provider, upstream }: &Redirect| {
            let (name, default) = (provider.name(), provider.default_upstream());
            (*variable, json!({ "provider": name, "url": upstream, "default": default }))
        };
        self.redirects.iter().map(described).collect()
    }

    /// The variables of API keys that need a placeholder. The SDKs refuse to start without a key,
    /// even for a replay.
    pub(crate) async fn missing_keys(&self, host: &Host) -> Result<Vec<&'static str>, EvalError> {
        let host = self.session.applied_to(host);
        let may_run = host.may_run().await?;
        let mut keys = vec!["OPENAI_API_KEY", "ANTHROPIC_API_KEY"];
        let taped = super::taped_requests(&host).await?;
        if !may_run && self.redirects.iter().any(|it| it.provider == Provider::Azure) {
            // Node's client refuses a key beside a token provider.
            let results = host.taped_results::<Recorded>(TOOL_NAME).await?;
            let with_provider = results.iter().filter(|it| it.token_provider).count();
            let all = taped.iter().filter(|it| it.is_for_azure()).count();
            if all == 0 || with_provider < all {
                keys.push("AZURE_OPENAI_API_KEY");
            }
        }
        // Programs choose their provider by the keys that are set.
        let uses_gemini =
            host.tape_path().is_none() || taped.iter().any(TapedRequest::is_for_gemini);
        if !may_run && uses_gemini && self.options.variable("GOOGLE_API_KEY").is_none() {
            keys.push("GEMINI_API_KEY");
            if host.tape_path().is_some() && self.options.variable("GEMINI_API_KEY").is_none() {
                keys.push("GOOGLE_API_KEY");
            }
        }
        keys.retain(|name| {
            // A placeholder would hide the key in the file.
            let is_in_file = may_run && !matches!(self.dotenv.find(name), Found::Nothing);
            self.options.variable(name).is_none() && !is_in_file
        });
        Ok(keys)
    }
}

fn checked(provider: Provider, variable: &str, url: &str) -> Result<String, String> {
    // Two proxies in a row would both record.
    Session::upstream_behind(url).or_else(|| provider.upstream(url)).ok_or_else(|| {
        // The URL may hold a password.
        format!(
            "the upstream for {variable} must be an http:// or https:// URL without a user or a \
             query"
        )
    })
}
