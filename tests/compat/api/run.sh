#!/usr/bin/env bash
# Checks that the public API, with all features and hidden items, still has everything that the
# lists tests/compat/api-*.txt record. Needs cargo and Python 3.11, and no history of git.
# A warning of rustdoc, such as a broken link, is also a failure.
#
#   tests/compat/api/run.sh          checks; exits with 1 and names each break
#   tests/compat/api/run.sh list     prints the present API as such a list, for a new release
set -euo pipefail
cd "$(dirname "$0")/../../.."

target=${CARGO_TARGET_DIR:-target}
mkdir -p "$target/api"
target=$(cd "$target" && pwd)

# rustdoc's JSON is unstable. Only rustdoc is told to allow that: build scripts that saw the
# variable would run again, and all dependencies would be checked anew.
cat >"$target/api/rustdoc" <<'END'
#!/bin/sh
case " $* " in *" --crate-name evalmesh "*) RUSTC_BOOTSTRAP=1 exec rustdoc "$@" ;; esac
END
# That skips the examples, so nothing reads the check of the library that cargo makes for them.
cat >"$target/api/rustc" <<'END'
#!/bin/sh
case " $* " in *" --crate-name evalmesh "*) ;; *) exec "$@" ;; esac
END
chmod +x "$target/api/rustdoc" "$target/api/rustc"

# Without its output, cargo cannot take the documentation for fresh.
rm -rf "$target/doc/evalmesh" "$target/doc/evalmesh.json"
# `--examples` turns on the dev-dependencies' features, so that clippy's dependencies are reused.
RUSTDOC=$target/api/rustdoc RUSTC_WORKSPACE_WRAPPER=$target/api/rustc \
    RUSTDOCFLAGS='-D warnings -Z unstable-options --output-format json --document-hidden-items' \
    cargo doc --locked --quiet --no-deps --all-features --lib --examples --profile test \
    --target-dir "$target"
exec python3 -B tests/compat/api/main.py "${1:-check}" "$target/doc/evalmesh.json" Cargo.toml \
    tests/compat/api-*.txt
