//! Why a command runs without being observed, and so without a lookup or a record.

use crate::cli::Failure;
use crate::commands::RunError;
use crate::observe::Obstacle;

/// "It" is the command.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unobserved {
    #[error("an argument is not UTF-8")]
    NotText,
    #[error("commands cannot be observed on this system, and evalmesh.toml lists no inputs for it")]
    Platform,
    #[error("it is within another run, and cannot be a part of that; `-v` there may say why")]
    NoPart,
    #[error("it is within another run, and its resource limits are too tight for a part")]
    TightLimits,
    #[error("it is within another run, and has --timeout or --local")]
    OwnTerms,
    #[error("`{0}` leaves evalmesh too little room")]
    Limit(&'static str),
    #[error("it cannot be observed here: {0}")]
    Obstacle(Obstacle),
    /// There is no runtime or no node, or the directory or the settings cannot be read.
    #[error("{}", first_line(.0))]
    Failure(Failure),
    #[error(transparent)]
    Run(#[from] RunError),
}

impl From<Failure> for Unobserved {
    fn from(failure: Failure) -> Self {
        Self::Failure(failure)
    }
}

fn first_line(failure: &Failure) -> String {
    let text = failure.to_string();
    text.lines().next().unwrap_or_default().trim_start_matches("evalmesh: ").to_owned()
}
