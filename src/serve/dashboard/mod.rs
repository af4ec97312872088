//! The read-only views of a node over HTTP: the dashboard, `/metrics` and `/health`.
//!
//! The page is static and holds no data. Its script takes the token from the fragment of its
//! address, which a browser never sends, and polls the routes under `/dashboard/data/`.
//!
//! Invariants: no route changes the node. Requests under another host's name, or made by another
//! site, are refused. The script puts data into the page only as text.

mod metrics;
mod records;

use hyper::body::Incoming;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use serde_json::{Value, json};

use crate::client::Host;
use crate::error::EvalError;
use crate::node::activity::{ActivityCall, Overview};
use crate::node::control::calls;
use crate::serve::door::{Body, Purpose, http};

/// The path of the page.
pub(crate) const PAGE: &str = "/dashboard/";

const TEXT: &str = "text/plain; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
/// The name, type and content of each file of the page.
const FILES: [(&str, &str, &str); 5] = [
    ("", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("style.css", "text/css; charset=utf-8", include_str!("page/style.css")),
    ("main.js", SCRIPT, include_str!("page/main.js")),
    ("charts.js", SCRIPT, include_str!("page/charts.js")),
    ("text.js", SCRIPT, include_str!("page/text.js")),
];
const HEADERS: [(&str, &str); 4] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
         img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'",
    ),
    ("cache-control", "no-store"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];

pub(crate) struct Dashboard {
    host: Host,
    secret: [u8; 32],
}

impl Dashboard {
    pub(crate) fn new(host: Host, secret: [u8; 32]) -> Self {
        Self { host, secret }
    }

    pub(crate) fn serves(path: &str) -> bool {
        path.starts_with(PAGE) || matches!(path, "/metrics" | "/health")
    }

    pub(crate) async fn handle(&self, request: Request<Incoming>) -> Response<Body> {
        let (request, _) = request.into_parts();
        let mut response = if !is_local(&request.headers, &request.uri) {
            text(StatusCode::FORBIDDEN, "only for this machine's own address and pages")
        } else if request.method != Method::GET && request.method != Method::HEAD {
            text(StatusCode::METHOD_NOT_ALLOWED, "only GET and HEAD")
        } else {
            self.get(request.uri.path(), &request.headers).await.unwrap_or_else(|error| {
                let is_missing = matches!(error, EvalError::NotHeld { .. });
                let status = if is_missing {
                    StatusCode::NOT_FOUND
                } else {
                    StatusCode::SERVICE_UNAVAILABLE
                };
                text(status, &error.to_string())
            })
        };
        for (name, value) in HEADERS {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }

    async fn get(&self, path: &str, headers: &HeaderMap) -> Result<Response<Body>, EvalError> {
        if path == "/health" {
            // It needs no token, so it gives no details.
            let overview: Overview =
                self.host.call(calls::activity(&ActivityCall::Overview)).await?;
            let is_healthy = overview.summary.is_healthy();
            let status = if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
            return Ok(text(status, if is_healthy { "ok" } else { "failing" }));
        }
        let name = path.strip_prefix(PAGE);
        if let Some((_, kind, content)) = FILES.iter().find(|(file, ..)| Some(*file) == name) {
            return Ok(http::whole(StatusCode::OK, kind, *content));
        }
        let purpose = if name.is_some() { Purpose::Dashboard } else { Purpose::Metrics };
        if !purpose.admits(http::bearer(headers).unwrap_or_default(), &self.secret) {
            return Ok(text(StatusCode::UNAUTHORIZED, "missing or invalid token"));
        }
        let value: Value = match name {
            None => {
                let format = metrics::Format::accepted_by(headers);
                let metrics = format.convert(self.host.metrics().await?);
                return Ok(http::whole(StatusCode::OK, format.content_type(), metrics));
            }
            Some("data/overview") => {
                self.host.call(calls::activity(&ActivityCall::Overview)).await?
            }
            Some("data/machines") => {
                self.host.call(calls::activity(&ActivityCall::Machines)).await?
            }
            Some("data/flaky") => json!(records::flaky(&self.host).await?),
            Some(other) => match other.strip_prefix("data/answers/").map(str::parse) {
                Some(Ok(id)) => records::answer(&self.host, id).await?,
                _ => return Ok(text(StatusCode::NOT_FOUND, "not found")),
            },
        };
        Ok(http::json(StatusCode::OK, &value))
    }
}

fn text(status: StatusCode, line: &str) -> Response<Body> {
    http::whole(status, TEXT, format!("{line}\n"))
}

/// Whether a request names the loopback interface, and comes from no other site's page. A site can
/// make its own name resolve to this machine. The port may differ, as through an SSH tunnel.
fn is_local(headers: &HeaderMap, uri: &hyper::Uri) -> bool {
    let value = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let authority = uri.authority().map(hyper::http::uri::Authority::as_str);
    let Some(authority) = authority.or(value(header::HOST.as_str())) else { return false };
    let with_port = authority.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
    let host = with_port.map_or(authority, |(host, _)| host);
    // Another page may lead to this one, which tells it nothing.
    let is_visit = uri.path() == PAGE && value("sec-fetch-dest") == Some("document");
    matches!(host, "127.0.0.1" | "localhost" | "[::1]")
        && value("origin").is_none_or(|origin| origin.strip_prefix("http://") == Some(authority))
        && (is_visit
            || value("sec-fetch-site").is_none_or(|it| matches!(it, "same-origin" | "none")))
}
