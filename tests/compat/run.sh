#!/usr/bin/env bash
# Checks that $EVALMESH, or target/debug/evalmesh, and the clients keep what releases offered:
# the facts of facts.txt, and the data directories in data/. Needs a binary with all features,
# Node.js, and network namespaces.
#
# api/run.sh checks the Rust API, main.rs what only the library can read, and
# `tests/release.sh fleet` the work with nodes of releases.
set -euo pipefail
cd "$(dirname "$0")/../.."

# The checks have no network, so all that they need is installed first.
tests/drivers.sh
tests/clients/run.sh install
status=0
tests/compat/facts.py || status=1
tests/compat/data.py || status=1
exit "$status"
