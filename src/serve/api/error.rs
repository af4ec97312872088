//! Why a request to the API failed.

use bytes::Bytes;
use hyper::{Response, StatusCode};
use serde_json::{Value as Json, json};

use crate::error::EvalError;
use crate::program_inputs::InputError;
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
    #[error(transparent)]
    Input(#[from] InputError),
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
            Self::Body(BodyError::TooLarge(_)) | Self::Input(InputError::TooLarge(_)) => {
                ("too_large", StatusCode::PAYLOAD_TOO_LARGE)
            }
            Self::Invalid(_) | Self::Input(_) | Self::Body(BodyError::Incomplete) => {
                ("invalid", StatusCode::BAD_REQUEST)
            }
            Self::Unauthorized => ("unauthorized", StatusCode::UNAUTHORIZED),
            Self::NotFound(_) => ("not_found", StatusCode::NOT_FOUND),
            Self::Missing(_) => ("missing", StatusCode::NOT_FOUND),
            Self::Tape(_) => ("tape", StatusCode::UNPROCESSABLE_ENTITY),
            Self::Busy | Self::Node(_) => ("node", StatusCode::SERVICE_UNAVAILABLE),
        }
    }

    pub(super) fn json(&self) -> Json {
        json!({ "kind": self.kind().0, "message": self.to_string() })
    }

    /// As [`Self::json`], for a program. The kind `node` is released, so a cause stands beside it.
    pub(super) fn program_json(&self) -> Json {
        let mut json = self.json();
        if let Self::Node(error) = self {
            json["cause"] = error.cause().into();
            json["limit"] = error.limit_name().into();
        }
        json
    }

    pub(super) fn event(&self) -> Bytes {
        http::event("error", &self.json())
    }

    pub(super) fn response(&self) -> Response<Body> {
        http::json(self.kind().1, &json!({ "error": self.json() }))
    }
}
