#!/usr/bin/env bash
# Builds the Python interpreter of docs/guides/wasm.md in target/interpreter, and tests it with
# $EVALMESH, or target/debug/evalmesh. Needs network namespaces.
#
#   tests/interpreter/run.sh [install]      only build it
set -euo pipefail
cd "$(dirname "$0")/../.."

work=$PWD/target/interpreter
# The guide's own commands, so that they are tested.
commands=$(grep -E '^(pip install )?componentize-py' docs/guides/wasm.md)
wanted=$(cat examples/interpreter/{runner.py,python.wit} - <<<"$commands")
if [[ ! -f $work/built || $(<"$work/built") != "$wanted" ]]; then
    [[ -x $work/venv/bin/pip ]] || python3 -m venv "$work/venv"
    mkdir -p "$work/examples"
    cp -r examples/interpreter "$work/examples"
    (cd "$work" && PATH=$work/venv/bin:$PATH PIP_QUIET=1 bash -ec "$commands")
    echo "$wanted" >"$work/built"
fi
[[ ${1:-} != install ]] || exit 0
PYTHONPATH=$PWD/tests/compat:$PWD/clients/python/src:$PWD/examples \
    exec python3 tests/interpreter/sandbox.py
