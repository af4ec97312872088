#!/usr/bin/env bash
# Tests the model proxy with the official SDKs of PyPI and npm, against a stand-in for the
# providers. Installs pinned versions into target/proxy. The tests have only a loopback network.
#
#   tests/proxy/run.sh [OPTIONS OF UNITTEST, such as -k samples]
#   tests/proxy/run.sh install       only installs
#
# The program is $EVALMESH, or target/debug/evalmesh.
set -euo pipefail
cd "$(dirname "$0")"
target=$(cd ../.. && pwd)/target
export EVALMESH=${EVALMESH:-$target/debug/evalmesh} SDKS=$target/proxy

mkdir -p "$SDKS"
if ! cmp -s requirements.txt "$SDKS/requirements.txt"; then
    python3 -m venv --clear "$SDKS/venv"
    "$SDKS/venv/bin/pip" install --quiet --no-compile --no-deps -r requirements.txt
    cp requirements.txt "$SDKS"
fi
if ! cmp -s package-lock.json "$SDKS/installed.json"; then
    cp package.json package-lock.json "$SDKS"
    (cd "$SDKS" && npm ci --silent --ignore-scripts --no-audit --no-fund)
    cp package-lock.json "$SDKS/installed.json"
fi
# Node looks for packages beside the program.
cp agent.mjs "$SDKS"
[[ $* != install ]] || exit 0

sandbox=(unshare --net --pid --kill-child --mount-proc)
((EUID == 0)) || sandbox+=(--map-root-user)
# Node parses these at each start, and the tests reach no server that needs them.
unset NODE_EXTRA_CA_CERTS
# The shell stays, and reaps the background nodes.
"${sandbox[@]}" bash -c 'ip link set lo up && python3 -B -m unittest "$@"; exit' - "$@"
