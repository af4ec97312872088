//! The entries of a command in the memo table: finding, awaiting, storing and explaining them.

pub(super) mod cache;
pub(super) mod download;
pub(crate) mod explain;
pub(super) mod failures;
pub(super) mod flaky;
pub(crate) mod nested;
pub(super) mod test_files;
pub(super) mod turn;
pub(super) mod verdict;
pub(crate) mod view;
