#!/usr/bin/env bash
# Lints and tests the clients for Python and Node, with pinned tools in target/clients. The same
# eslint also checks the dashboard's scripts, the preload of `evalmesh tape`, and vitest's plugin.
#
#   tests/clients/run.sh [install|lint|test]      only that part
#
# The tests need $EVALMESH (or target/debug/evalmesh) and the example `shared_tool` of the same
# build. They run in namespaces of their own, so that nothing gets out or keeps running.
set -euo pipefail
cd "$(dirname "$0")/../.."

work=$PWD/target/clients
export EVALMESH=${EVALMESH:-$PWD/target/debug/evalmesh}
export PATH=$work/venv/bin:$work/node/node_modules/.bin:$PATH
# The tests start many interpreters, which would each compile what they import.
unset PYTHONDONTWRITEBYTECODE

# Installing and building change nothing that is up to date, since other tests may be using it.
install_python() {
    local wanted
    wanted=$(cat clients/python/{tests/requirements.txt,pyproject.toml})
    [[ ! -f $work/venv/installed || $(<"$work/venv/installed") != "$wanted" ]] || return 0
    [[ -x $work/venv/bin/pip ]] || python3 -m venv "$work/venv"
    pip install --quiet --no-compile --requirement clients/python/tests/requirements.txt
    pip install --quiet --no-build-isolation --editable clients/python
    echo "$wanted" >"$work/venv/installed"
}

install_node() {
    mkdir -p "$work/node"
    if ! cmp -s clients/node/package-lock.json "$work/node/installed.json"; then
        cp clients/node/{package.json,package-lock.json} "$work/node"
        npm ci --prefix "$work/node" --no-audit --no-fund --loglevel error
        cp clients/node/package-lock.json "$work/node/installed.json"
    fi
    [[ -e clients/node/node_modules ]] ||
        ln -sfn "$work/node/node_modules" clients/node/node_modules
}

build_node() {
    local built=clients/node/build/sources.sha256 sources
    sources=$(sha256sum clients/node/{src/*,test/*,package-lock.json,tsconfig.json})
    [[ ! -d clients/node/dist || ! -f $built || $(<"$built") != "$sources" ]] || return 0
    rm -rf clients/node/{dist,build}
    tsc --project clients/node
    tsc --project clients/node/test
    echo "$sources" >"$built"
}

lint_python() {
    ruff format --no-cache --quiet --check clients/python
    # tests/lint/run.sh runs `ruff check`.
    mypy --config-file clients/python/pyproject.toml --cache-dir "$work/mypy" clients/python/src \
        clients/python/tests/typed.py examples/python_*.py benches/python_*.py
}

lint_node() {
    (cd clients/node && eslint src test)
    eslint --config tests/lint/dashboard.config.mjs src/serve/dashboard/page
    eslint --config tests/lint/preload.config.mjs src/serve/proxy/preload.cjs
    eslint --config tests/lint/plugin.config.mjs src/commands/parts/test_files/plugin
    eslint --config tests/lint/dashboard.config.mjs src/cli/agents/opencode.mjs
}

isolated() {
    local as_root=()
    ((EUID == 0)) || as_root=(--map-root-user)
    # Node parses these at each start, and the tests reach no server that needs them.
    unset NODE_EXTRA_CA_CERTS
    # The shell stays, as the process that reaps orphans.
    unshare "${as_root[@]}" --net --pid --kill-child --mount-proc \
        bash -c 'ip link set lo up && "$@"; exit' - "$@"
}

test_python() {
    isolated pytest --quiet -p no:cacheprovider clients/python &&
        isolated python benches/python_hit.py "$EVALMESH" 10 >/dev/null
}

test_node() {
    isolated node --test --test-reporter=spec clients/node/build/*.test.js
}

stage=${1:-all}
if (($# > 1)) || [[ ! $stage =~ ^(all|install|lint|test)$ ]]; then
    echo "usage: $0 [install|lint|test]" >&2
    exit 2
fi
install_node &
install_python
wait $!
build_node
[[ $stage != install ]] || exit 0
# The Python tests take as long as all the rest.
(
    [[ $stage == lint ]] || test_node
    [[ $stage == test ]] || lint_python
    [[ $stage == test ]] || lint_node
) &
status=0
[[ $stage == lint ]] || test_python || status=$?
wait $!
exit "$status"
