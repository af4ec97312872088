#!/usr/bin/env bash
# Runs the tests of the crate with all features, of the clients and of the model proxy. Installs
# what they need into target/, without root: software Vulkan drivers, and packages of PyPI and npm.
#
#   tests/run.sh               all of these tests
#   tests/run.sh ARGUMENT..    only `cargo test ARGUMENT..`
#
# A test that lacks something (root, pinned drivers) says that it is skipped. With EVALMESH_NO_SKIP
# set, as in CI, it fails. tests/README.md lists the other tests.
# shellcheck disable=SC2317 # `start` calls the functions
set -euo pipefail
cd "$(dirname "$0")/.."
source tests/support/steps.sh
# The Vulkan loader would hide the tests' drivers, or add others.
unset "${!VK_@}"
# Tests compare paths with those that the kernel reports, which have no symlinks.
TMPDIR=$(cd "${TMPDIR:-/tmp}" && pwd -P)
export TMPDIR
EVALMESH=$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}/debug/evalmesh")
export EVALMESH

install_drivers() {
    # Status 3: there are none for this system.
    tests/drivers.sh || [[ $? == 3 ]]
}

test_clients_and_proxy() {
    local status=0
    step tests/clients/run.sh test || status=$?
    step tests/proxy/run.sh || status=$?
    return "$status"
}

if (($#)); then
    install_drivers
    exec cargo test --locked --all-features "$@"
fi

for program in python3 node npm openssl ip unshare; do
    if ! command -v "$program" >/dev/null; then
        echo "tests/run.sh: $program is not on the PATH; CONTRIBUTING.md lists what to install" >&2
        exit 2
    fi
done

status=0
start install_drivers
start step tests/clients/run.sh install
start step tests/proxy/run.sh install
cargo test --locked --all-features --no-run || status=$?
finish || status=$?
((status == 0)) || exit "$status"

start test_clients_and_proxy
cargo test --locked --all-features --no-fail-fast || status=$?
finish || status=$?
if ((status == 0)); then
    echo "tests/run.sh: all tests passed"
else
    echo "tests/run.sh: some tests FAILED; see above" >&2
fi
exit "$status"
