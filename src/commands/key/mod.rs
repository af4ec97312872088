//! What an answer depends on: the key, which is known before a command runs, and the inputs, which
//! are known after.

pub(super) mod confinement;
pub(super) mod identity;
pub(super) mod input;
pub(super) mod libraries;
pub(super) mod locations;
mod package_scope;
pub(super) mod question;
pub(super) mod search_path;
pub(super) mod software;
pub(crate) mod streams;
pub(super) mod texts;
pub(super) mod variables;
pub(super) mod way;
