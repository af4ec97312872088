//! Integration tests, one binary with a module per topic: linking wasmtime and libp2p once is
//! enough.

mod activity;
#[cfg(unix)]
mod api;
#[cfg(all(unix, feature = "artifacts-http"))]
mod artifacts;
mod cache;
mod cli;
#[cfg(target_os = "linux")]
mod commands;
#[cfg(unix)]
mod config;
mod conformance;
mod door;
mod everyday;
#[cfg(unix)]
mod fleet;
mod formats;
mod fuzz;
mod fuzz_bodies;
mod fuzz_wasm;
mod joining;
#[cfg(target_os = "linux")]
mod keeping;
mod ledger;
#[cfg(unix)]
mod ledger_disk;
mod ledger_model;
mod legacy_cli;
#[cfg(target_os = "linux")]
mod map;
#[cfg(unix)]
mod membership;
mod network;
#[cfg(target_os = "linux")]
mod python;
#[cfg(feature = "remote-api")]
mod remote_api;
mod request_id;
mod sandbox;
mod sim;
mod sim_agents;
#[cfg(unix)]
mod slots;
mod streams;
#[path = "../support/mod.rs"]
mod support;
mod tapes;
#[cfg(all(unix, feature = "remote-api"))]
mod task_cache;
mod time_limits;
mod tools;
mod tools_in_a_fleet;
#[cfg(feature = "component")]
mod wasi_preview2;
