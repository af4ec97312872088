//! Turns an observed run into an answer, and an answer back into output and files.

pub(super) mod answer;
mod composed;
pub(super) mod files;
mod idioms;
mod linked;
pub(super) mod mentions;
pub(super) mod restore;
mod secrets;
pub(super) mod wrapping;
