#!/usr/bin/env bash
# Installs the missing programs of tests/differential, tests/bucket and tests/agents, from Debian's
# packages. That needs root. Does nothing if all of them are there.
set -euo pipefail

# The package of each program.
declare -A packages=([ninja]=ninja-build [ctest]=cmake [clang]=clang [clang++]=clang [zstd]=zstd
    [bwrap]=bubblewrap [socat]=socat [go]=golang-go [meson]=meson [strace]=strace)

missing=()
for program in "${!packages[@]}"; do
    command -v "$program" >/dev/null || missing+=("${packages[$program]}")
done
((${#missing[@]})) || exit 0

if ((EUID != 0)) || ! command -v apt-get >/dev/null; then
    echo "tests/tools.sh: needs root and apt-get; or install these yourself: ${missing[*]}" >&2
    exit 1
fi
export DEBIAN_FRONTEND=noninteractive
apt-get -qq update
apt-get -qq -o DPkg::Lock::Timeout=300 install --no-install-recommends "${missing[@]}"
