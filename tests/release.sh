#!/usr/bin/env bash
# The checks that are too slow for CI. Run them before a release, and after a change to the wire,
# the control socket or the disk.
#
#   tests/release.sh            all steps
#   tests/release.sh STEP..     only these:
#
#   package   installs the packaged crate outside the checkout, and runs its demo
#   git       the same from a git URL; this takes HEAD, without uncommitted changes
#   fleet     builds c804c23 and 490660e6, and runs their nodes and clients together with today's;
#             needs root, iproute2 and avahi-daemon
#   default   runs the tests with the default features; CI runs them with all
#   monitors  the dashboard in Chromium, and the metrics in Prometheus; both must be on the PATH
#   binaries  packages the binary for pip, npm and tar, and installs each package
#   systemd   runs the units of `evalmesh service` under systemd; needs root
#   systems   type-checks for macOS and Windows; needs rustup
#   parts     sequences of edits in C, C++ and Rust projects: tests/differential/parts.py
#   files     300 planted faults each for the test files of `node --test` and vitest
#   agents    Claude Code, Codex and OpenCode from npm, with a stand-in model; needs root
#   benches   checks the benchmark crates and the fuzzer, with only the features that they ask for
#   iroh      compiles the benchmark that compares with iroh-blobs
#
# All builds are debug builds in one target directory, so they share their dependencies.
# monitors, binaries and systemd test $EVALMESH instead if that is set, for example to the binary
# of packaging/build.py.
set -euo pipefail
cd "$(dirname "$0")/.."

steps=(package git fleet default monitors binaries systemd systems parts files agents benches iroh)
released=(c804c23 490660e6) # the oldest first
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}
[[ $CARGO_TARGET_DIR == /* ]] || CARGO_TARGET_DIR=$PWD/$CARGO_TARGET_DIR

forget_build() { rm -rf "$CARGO_TARGET_DIR"/debug/build/evalmesh/*/fingerprint; }

# The build of tests/run.sh.
build() { cargo build --locked --all-features --profile test --bins --examples; }

# Installs into $work/NAME. The other arguments say from where.
install_as() {
    local name=$1 status=0 config=$PWD/.cargo/config.toml
    shift
    # Cargo gives evalmesh the same files in the target directory from whichever path it is built,
    # and could take a build of other sources for fresh.
    forget_build
    # With other flags than those of the checkout, cargo would build the dependencies again.
    (cd "$work" && cargo install --debug --locked --config "$config" --root "$work/$name" "$@") ||
        status=$?
    forget_build
    return "$status"
}

check_commit() {
    "$work/$1/bin/evalmesh" --version | grep -F "(commit $(git rev-parse HEAD | cut -c 1-12))"
}

run_demo() {
    (cd "$work" && "$work/$1/bin/evalmesh" demo) | tee "$work/demo.log"
    # Without cargo, the demo leaves out this part and still succeeds.
    grep -q 'the edit is undone' "$work/demo.log"
}

# Unpacks an archive into $work/DIRECTORY.
unpack() {
    mkdir "$work/$1"
    tar -x --strip-components 1 -C "$work/$1" -f "$2"
}

step_package() {
    cargo package --locked --allow-dirty --no-verify --target-dir "$work/packaged"
    unpack crate "$work"/packaged/package/evalmesh-*.crate
    install_as package --path "$work/crate"
    check_commit package
    run_demo package
}

step_git() {
    install_as git --git "file://$PWD" --rev "$(git rev-parse HEAD)"
    check_commit git
    run_demo git
}

step_fleet() {
    local new=$CARGO_TARGET_DIR/debug release old releases=() binaries=()
    for release in "${released[@]}"; do
        old=$CARGO_TARGET_DIR/released/$release-$(git hash-object tests/compat/tool.rs)
        if [[ ! -d $old ]]; then
            git archive --prefix sources/ --output "$work/$release.tar" "$release"
            unpack "sources-$release" "$work/$release.tar"
            # Later releases have this example, at the path that their manifest names.
            grep -q release_tool "$work/sources-$release/Cargo.toml" ||
                cp tests/compat/tool.rs "$work/sources-$release/examples/release_tool.rs"
            install_as "$release" --path "$work/sources-$release" --bin evalmesh \
                --example release_tool
            mkdir -p "$(dirname "$old")"
            mv "$work/$release/bin" "$old"
        fi
        releases+=("$release" "$old/evalmesh" "$old/release_tool")
        binaries+=("$old/evalmesh")
    done
    build
    tests/compat/mixed_fleet.py "$new/evalmesh" "$new/examples/release_tool" "${releases[@]}"
    for old in "${binaries[@]}"; do tests/compat/discovery.py "$old" "$new/evalmesh"; done
}

step_default() {
    tests/drivers.sh || [[ $? == 3 ]]
    cargo test --locked
}

# Prints the path of the binary to test.
binary() {
    [[ -n ${EVALMESH-} ]] || build || return
    realpath "${EVALMESH:-$CARGO_TARGET_DIR/debug/evalmesh}"
}

step_monitors() {
    local program
    program=$(binary)
    python3 -m venv "$work/monitors"
    "$work/monitors/bin/pip" install --quiet playwright==1.66.1
    EVALMESH=$program "$work/monitors/bin/python" tests/operations/monitors.py
}

step_binaries() {
    local program
    program=$(binary)
    strip -o "$work/evalmesh" "$program"
    packaging/build.py --binary "$work/evalmesh" --out "$work/binaries"
    tests/operations/packages.py "$work/binaries"
}

step_systemd() {
    local program
    program=$(binary)
    tests/operations/systemd.sh "$program"
}

step_systems() {
    local targets=(aarch64-apple-darwin x86_64-pc-windows-msvc) target
    local directory=$CARGO_TARGET_DIR/systems
    rustup target add "${targets[@]}"
    mkdir -p "$directory"
    # Nothing is linked, so the C code of dependencies need not be compiled, and no SDK is needed.
    # Their build scripts only expect an archive. The feature `pure` is that of blake3.
    cat >"$directory/ar" <<'END'
#!/bin/sh
for word; do case $word in -out:*) : >"${word#-out:}" ;; *.a) : >"$word" ;; esac; done
END
    chmod +x "$directory/ar"
    for target in "${targets[@]}"; do
        TARGET_CC=true TARGET_AR=$directory/ar CARGO_FEATURE_PURE=1 \
            cargo check --locked --target "$target" --target-dir "$directory"
    done
}

step_parts() {
    local program
    program=$(binary)
    EVALMESH=$program tests/differential/parts.py
}

step_files() {
    local program
    program=$(binary)
    EVALMESH=$program tests/differential/test_files/run.sh faults node
    EVALMESH=$program tests/differential/test_files/run.sh faults vitest
}

step_agents() {
    local program
    program=$(binary)
    tests/tools.sh
    npm install --silent --prefix "$work/agents" \
        @anthropic-ai/claude-code@2.1.358 @openai/codex@0.177.4 opencode-ai@1.19.5
    # They run as another user.
    cp "$program" "$work/agents/evalmesh"
    chmod a+x "$work"
    AGENTS=$work/agents/node_modules/.bin EVALMESH=$work/agents/evalmesh tests/agents/real.py
}

step_benches() {
    cargo check --locked --manifest-path benches/workspace/Cargo.toml --no-default-features \
        --bins --examples
}

step_iroh() {
    cargo check --locked --examples --manifest-path benches/transfer/Cargo.toml
}

for step in "$@"; do
    if [[ " ${steps[*]} " != *" $step "* ]]; then
        echo "tests/release.sh: there is no step '$step'; the steps are: ${steps[*]}" >&2
        exit 2
    fi
done
(($#)) || set -- "${steps[@]}"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
for step in "$@"; do
    printf '\n== %s\n' "$step"
    began=$SECONDS
    "step_$step"
    printf '== %s: %s s\n' "$step" $((SECONDS - began))
done
