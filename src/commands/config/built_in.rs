//! The profiles that come with evalmesh.

use std::sync::LazyLock;

use super::part::PartRules;
use super::profile::Profile;
use crate::id::Digest;
use crate::memo::entry::Key;

pub(super) static PROFILES: LazyLock<Vec<Profile>> = LazyLock::new(|| {
    let parse = |text| {
        let (before, parts) = PartRules::split_off(text);
        Profile { parts, ..toml::from_str(before).expect("a test parses them") }
    };
    TEXTS.iter().copied().map(parse).collect()
});

/// The hash of their texts.
pub(crate) static DIGEST: LazyLock<Digest> =
    LazyLock::new(|| TEXTS.iter().fold(Key::new("profiles"), Key::with).finish());

const TEXTS: &[&str] = &[
    include_str!("../profiles/system.toml"),
    include_str!("../profiles/bash.toml"),
    include_str!("../profiles/binutils.toml"),
    include_str!("../profiles/cc.toml"),
    include_str!("../profiles/cmake.toml"),
    include_str!("../profiles/compilers.toml"),
    include_str!("../profiles/coverage.toml"),
    include_str!("../profiles/ctest.toml"),
    include_str!("../profiles/eslint.toml"),
    include_str!("../profiles/evalmesh.toml"),
    include_str!("../profiles/git.toml"),
    include_str!("../profiles/go.toml"),
    include_str!("../profiles/gofmt.toml"),
    include_str!("../profiles/jest.toml"),
    include_str!("../profiles/js-tests.toml"),
    include_str!("../profiles/just.toml"),
    include_str!("../profiles/jvm.toml"),
    include_str!("../profiles/launchers.toml"),
    include_str!("../profiles/linters.toml"),
    include_str!("../profiles/make.toml"),
    include_str!("../profiles/maven.toml"),
    include_str!("../profiles/meson.toml"),
    include_str!("../profiles/nextest.toml"),
    include_str!("../profiles/ninja.toml"),
    include_str!("../profiles/node.toml"),
    include_str!("../profiles/npm.toml"),
    include_str!("../profiles/pnpm.toml"),
    include_str!("../profiles/poetry.toml"),
    include_str!("../profiles/pytest.toml"),
    include_str!("../profiles/python.toml"),
    include_str!("../profiles/python-tests.toml"),
    include_str!("../profiles/ruff.toml"),
    include_str!("../profiles/rust.toml"),
    include_str!("../profiles/rustc.toml"),
    include_str!("../profiles/tox.toml"),
    include_str!("../profiles/tsc.toml"),
    include_str!("../profiles/uv.toml"),
];

#[cfg(test)]
mod tests {
    use super::*;

    /// A section after the first `[[parts]]` would get lost.
    #[test]
    fn parsing_in_two_steps_gives_the_whole_profile() {
        for (text, profile) in TEXTS.iter().zip(PROFILES.iter()) {
            assert_eq!(*profile, toml::from_str(text).unwrap());
        }
        assert!(PROFILES.iter().any(|profile| !profile.parts.is_empty()));
    }
}
