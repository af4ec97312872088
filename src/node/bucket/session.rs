//! Finds the endpoint, the region and the credentials, and signs requests. All of it blocks.
//!
//! `reqsign` knows where AWS tools look for credentials, and renews short-lived ones. Its errors
//! may quote a file with secrets, so they are not passed on.

use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use reqsign_aws_v4::{Credential, DefaultCredentialProvider, RequestSigner, SharedConfig};
use reqsign_core::{CommandExecute, CommandOutput, Context, FileRead, HttpSend, Signer, StaticEnv};
use reqsign_crypto_rustcrypto::RustCryptoProvider;
use ureq::Agent;
use ureq::http::{Request, Response, request};

use super::aws_profiles;
use super::fault::Fault;
use super::secrets::Secrets;
use crate::certificates;
use crate::node::block_on;
use crate::node::bucket_calls::BUCKET_KEY_VAR;
use crate::node::config::bucket::{BucketSettings, parse_endpoint, parse_region};

pub(super) struct Session {
    /// That of the bucket, without a slash at its end.
    pub(super) url: String,
    pub(super) region: String,
    pub(super) agent: Agent,
    signer: Signer<Credential>,
}

impl Session {
    pub(super) fn open(bucket: &str, settings: &BucketSettings) -> Result<Self, Fault> {
        let context = Context::new()
            .with_env(variables())
            .with_crypto(RustCryptoProvider::new())
            .with_file_read(System)
            .with_http_send(System)
            .with_command_execute(System);
        let profile = block_on(SharedConfig::new().load(&context))
            .map_err(|_| Fault::Setting("its configuration or credentials file cannot be read"))?;
        let region = settings.region.as_deref().or(profile.region()).unwrap_or(DEFAULT_REGION);
        let region = parse_region(region).map_err(Fault::Setting)?;
        let of_service = context.env_var("AWS_ENDPOINT_URL_S3");
        let endpoint = settings.endpoint.as_deref().or(of_service.as_deref());
        let endpoint = endpoint.or(profile.endpoint_url()).map(parse_endpoint).transpose();

        let mut credentials = DefaultCredentialProvider::builder();
        let url = if let Some(endpoint) = endpoint.map_err(Fault::Setting)? {
            // The role of an EC2 machine means nothing to another server.
            credentials = credentials.no_imds();
            format!("{endpoint}/{bucket}")
        } else {
            url_at_aws(bucket, &region)
        };
        let signer = Signer::new(context, credentials.build(), RequestSigner::new("s3", &region));
        Ok(Self { agent: agent(url.starts_with("https:")), url, region, signer })
    }

    pub(super) fn sign(
        &self,
        request: &mut request::Parts,
        secrets: &Secrets,
    ) -> Result<(), Fault> {
        secrets.add_from_environment();
        let found = block_on(self.signer.credential_for(None)).map_err(|_| Fault::NoCredentials)?;
        secrets.add(&found.secret_access_key);
        secrets.add(found.session_token.as_deref().unwrap_or_default());
        block_on(self.signer.sign(request, None)).map_err(|_| Fault::NoCredentials)
    }
}

/// An empty variable counts as unset: that is how CI systems withhold a secret.
fn variables() -> StaticEnv {
    let texts = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let trimmed = texts.map(|(name, value)| (name, value.trim().to_owned()));
    let envs = trimmed.filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty());
    StaticEnv { home_dir: std::env::home_dir(), envs: envs.collect() }
}

fn url_at_aws(bucket: &str, region: &str) -> String {
    let domain = if region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
    // The wildcard of the certificate matches no name with a dot.
    if bucket.contains('.') {
        format!("https://s3.{region}.{domain}/{bucket}")
    } else {
        format!("https://{bucket}.s3.{region}.{domain}")
    }
}

fn agent(is_https: bool) -> Agent {
    let config = Agent::config_builder()
        .proxy(if is_https { ureq::Proxy::try_from_env() } else { None })
        .tls_config(certificates::client_config())
        .timeout_global(Some(CREDENTIAL_REQUEST_TIME))
        .max_idle_connections(MAX_IDLE_CONNECTIONS)
        .max_idle_connections_per_host(MAX_IDLE_CONNECTIONS)
        // A redirect would take the session token to an address that nobody has configured.
        .max_redirects(0)
        .http_status_as_error(false);
    config.build().into()
}

/// What `reqsign` needs of this machine.
#[derive(Debug)]
struct System;

impl FileRead for System {
    async fn file_read(&self, path: &str) -> reqsign_core::Result<Vec<u8>> {
        let bytes = std::fs::read(path).map_err(failed)?;
        // Tokens and the caches of SSO are read through this too.
        Ok(match str::from_utf8(&bytes) {
            Ok(text) if aws_profiles::has_sections(text) => aws_profiles::normalize(text).into(),
            _ => bytes,
        })
    }
}

impl HttpSend for System {
    async fn http_send(&self, request: Request<Bytes>) -> reqsign_core::Result<Response<Bytes>> {
        let agent = agent(request.uri().scheme_str() == Some("https"));
        let response = if request.method().is_safe() {
            agent.run(request.map(drop))
        } else {
            agent.run(request.map(Vec::from))
        };
        let (head, mut body) = response.map_err(failed)?.into_parts();
        Ok(Response::from_parts(head, body.read_to_vec().map_err(failed)?.into()))
    }
}

impl CommandExecute for System {
    async fn command_execute<'a>(
        &'a self,
        program: &'a str,
        args: &'a [&'a str],
    ) -> reqsign_core::Result<CommandOutput> {
        let mut command = Command::new(program);
        command.args(args).env_remove(BUCKET_KEY_VAR).stdin(Stdio::null());
        let std::process::Output { status, stdout, stderr } = command.output().map_err(failed)?;
        Ok(CommandOutput { status: status.code().unwrap_or(-1), stdout, stderr })
    }
}

fn failed(error: impl std::error::Error + Send + Sync + 'static) -> reqsign_core::Error {
    reqsign_core::Error::unexpected("a source of credentials has failed").with_source(error)
}

const DEFAULT_REGION: &str = "us-east-1";
const MAX_IDLE_CONNECTIONS: usize = 32;
/// Requests to the bucket have limits of their own.
const CREDENTIAL_REQUEST_TIME: Duration = Duration::from_secs(4);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_at_aws_is_a_host_unless_its_name_has_a_dot() {
        assert_eq!(url_at_aws("a", "eu-west-1"), "https://a.s3.eu-west-1.amazonaws.com");
        assert_eq!(url_at_aws("a.b", "cn-north-1"), "https://s3.cn-north-1.amazonaws.com.cn/a.b");
    }
}
