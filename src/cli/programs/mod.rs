//! The subcommands that run programs, and print their answers.

pub(super) mod answer;
pub(super) mod files;
#[cfg(feature = "gpu")]
pub(super) mod gpu;
#[cfg(feature = "wasm")]
pub(super) mod inspect;
pub(super) mod limits;
mod listing;
pub(super) mod live;
pub(super) mod map;
mod permissions;
#[cfg(feature = "wasm")]
pub(super) mod publish;
pub(super) mod run;
pub(crate) mod shader;
#[cfg(feature = "wasm")]
pub(super) mod slots;
pub(super) mod spinner;
mod write_back;
