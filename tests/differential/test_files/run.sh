#!/usr/bin/env bash
# Tests the caching of single test files with `node --test` and vitest: fixed cases, and a seeded
# share of the planted faults. Installs a pinned vitest into target/test_files.
#
#   tests/differential/test_files/run.sh                     both
#   tests/differential/test_files/run.sh install             only installs
#   tests/differential/test_files/run.sh cases [OPTIONS OF UNITTEST]
#   tests/differential/test_files/run.sh faults [OPTIONS OF faults.py]
#
# The program is $EVALMESH, or target/debug/evalmesh. To try another version, put its `node` on the
# PATH, and name a `node_modules` with its vitest in $VITEST_MODULES.
set -euo pipefail
cd "$(dirname "$0")/.."
work=$(cd ../.. && pwd)/target/test_files

install() {
    ! cmp -s test_files/package-lock.json "$work/installed.json" || return 0
    mkdir -p "$work"
    cp test_files/package{,-lock}.json "$work"
    (cd "$work" && npm ci --silent --ignore-scripts --no-audit --no-fund)
    cp test_files/package-lock.json "$work/installed.json"
}

isolated() {
    local sandbox=(unshare --net --pid --kill-child --mount-proc)
    ((EUID == 0)) || sandbox+=(--map-root-user)
    # Node parses these at each start, and the tests reach no server that needs them.
    unset NODE_EXTRA_CA_CERTS
    # The shell stays, and reaps the background nodes.
    "${sandbox[@]}" bash -c 'ip link set lo up && python3 -B -m "$@"; exit' - "$@"
}

[[ -n ${VITEST_MODULES:-} ]] || install
export VITEST_MODULES=${VITEST_MODULES:-$work/node_modules}
case ${1:-all} in
install) ;;
cases) isolated unittest test_files.cases "${@:2}" ;;
faults) isolated test_files.faults "${@:2}" ;;
all)
    isolated unittest test_files.cases
    isolated test_files.faults node --faults 24
    isolated test_files.faults vitest --faults 6
    ;;
*) echo "$0: unknown step $1; see its first lines" >&2 && exit 2 ;;
esac
