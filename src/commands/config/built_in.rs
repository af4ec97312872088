//! The texts of the profiles that come with evalmesh.

use std::sync::LazyLock;

use crate::id::Digest;
use crate::memo::entry::Key;

/// Their hash.
pub(crate) static DIGEST: LazyLock<Digest> =
    LazyLock::new(|| TEXTS.iter().fold(Key::new("profiles"), Key::with).finish());

pub(super) const TEXTS: &[&str] = &[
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
