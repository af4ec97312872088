#!/usr/bin/env bash
# Installs what the tests need beyond Rust - software Vulkan drivers, without root, into
# target/drivers - then runs all of them, with all features. Arguments go to `cargo test`.
#
# A test that lacks something (root, pinned drivers) says that it is skipped. With EVALMESH_NO_SKIP
# set, as in CI, it fails.
set -euo pipefail
cd "$(dirname "$0")/.."
# The Vulkan loader would hide the tests' drivers, or add others.
unset "${!VK_@}"
# Tests compare paths with those that the kernel reports, which have no symlinks.
TMPDIR=$(cd "${TMPDIR:-/tmp}" && pwd -P)
export TMPDIR
tests/drivers.sh || [[ $? == 3 ]]
exec cargo test --locked --all-features "$@"
