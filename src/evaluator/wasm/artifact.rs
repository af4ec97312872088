//! The keys and values of the caches for compiled wasm programs.
//!
//! An [`Artifact`] is the native code of one program, and its [`Fingerprint`] is its cache key. The
//! cache on this node's disk and the remote caches, which nodes share, both use these types.

use super::validate::ProgramInfo;
use crate::id::Digest;

/// What native code was compiled for. The code runs only if all of this matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fingerprint {
    /// The digest of the wasm program.
    pub(super) program: Digest,
    /// The digest of the engine: compiler version, settings, CPU features.
    pub(super) engine: Digest,
    /// The version of the validation rules, `limits::POLICY_VERSION`.
    pub(super) policy: u32,
}

impl Fingerprint {
    /// The hash of all fields. Caches name the artifact's file after it.
    pub(super) fn name(&self) -> Digest {
        let mut hasher = blake3::Hasher::new_derive_key("evalmesh 2026-11-21 artifact name v1");
        hasher
            .update(self.program.as_bytes())
            .update(self.engine.as_bytes())
            .update(&self.policy.to_le_bytes());
        Digest::from_bytes(*hasher.finalize().as_bytes())
    }
}

/// Serialized native code, with the properties of its program that are needed to load and link it.
#[derive(Debug)]
pub(super) struct Artifact {
    pub(super) info: ProgramInfo,
    pub(super) code: Vec<u8>,
}
