#!/usr/bin/env bash
# Builds and runs one of the benchmarks that are crates of their own (see benches/workspace).
#
#   benches/run.sh cache|fleet|peers|stream|transfer [CARGO OPTIONS] [-- ARGUMENTS]
set -euo pipefail
manifest=$(dirname "$0")/${1:-}/Cargo.toml
if [[ ! -f $manifest ]]; then
    echo "usage: $0 cache|fleet|peers|stream|transfer [CARGO OPTIONS] [-- ARGUMENTS]" >&2
    exit 2
fi
exec cargo run --release --locked --manifest-path "$manifest" --example "$@"
