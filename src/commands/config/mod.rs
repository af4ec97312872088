//! What is known about tools and projects before a command runs: the built-in profiles, and
//! `evalmesh.toml`.

pub(super) mod aliases;
pub(super) mod built_in;
mod mode;
pub(super) mod part;
pub(super) mod patterns;
pub(super) mod profile;
pub(super) mod project;
pub(super) mod signatures;
