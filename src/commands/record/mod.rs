//! Turns an observed run into an answer, and an answer back into output and files.

pub(super) mod answer;
pub(super) mod files;
mod linked;
pub(super) mod mentions;
pub(super) mod restore;
mod secrets;
pub(super) mod wrapping;
