//! What this machine knows about the files of a checkout: which are sources, and how the others
//! were made.

pub(super) mod clues;
pub(super) mod disk;
pub(super) mod environment;
pub(super) mod git;
pub(super) mod history;
pub(super) mod origins;
pub(super) mod owner;
pub(super) mod rules;
pub(super) mod settings;
pub(super) mod staleness;
