//! Why a request to the API failed.

use bytes::Bytes;
use hyper::{Response, StatusCode};
use serde_json::{Value as Json, json};

use crate::error::EvalError;
use crate::serve::door::http::BodyError;
use crate::serve::door::{Body, http};
use crate::tools::Miss;

#[derive(Debug, thiserror::Error)]
pub(super) enum ApiError {
    #[error("{0}")]
    Invalid(String),
    #[error("the token is missing or wrong; `evalmesh api` prints it")]
    Unauthorized,
    #[error("{0}")]
    NotFound(String),
    #[error(transparent)]
    Body(#[from] BodyError),
    #[error(transparent)]
    Missing(Miss),
    #[error("{0}")]
    Tape(String),
    #[error("too many calls are open at once")]
    Busy,
    #[error(transparent)]
    Node(#[from] EvalError),
}

impl ApiError {
    fn kind(&self) -> (&'static str, StatusCode) {
        match self {
            Self::Invalid(_) | Self::Body(BodyError::Incomplete) => {
                ("invalid", StatusCode::BAD_REQUEST)
            }
            Self::Unauthorized => ("unauthorized", StatusCode::UNAUTHORIZED),
            Self::NotFound(_) => ("not_found", StatusCode::NOT_FOUND),
            Self::Body(BodyError::TooLarge(_)) => ("too_large", StatusCode::PAYLOAD_TOO_LARGE),
            Self::Missing(_) => ("missing", StatusCode::NOT_FOUND),
            Self::Tape(_) => ("tape", StatusCode::UNPROCESSABLE_ENTITY),
            Self::Busy | Self::Node(_) => ("node", StatusCode::SERVICE_UNAVAILABLE),
        }
    }

    pub(super) fn json(&self) -> Json {
        json!({ "kind": self.kind().0, "message": self.to_string() })
    }

    pub(super) fn event(&self) -> Bytes {
        http::event("error", &self.json())
    }

    pub(super) fn response(&self) -> Response<Body> {
        http::json(self.kind().1, &json!({ "error": self.json() }))
    }
}
