#!/usr/bin/env bash
# Lints the scripts, also those that git does not track yet: shell with shellcheck, Python with
# ruff, and Python outside of tests with mypy. Installs pinned versions into target/lint.
# With the argument `install` it does only that.
set -euo pipefail
cd "$(dirname "$0")/../.."

tools=$PWD/target/lint
python_tools=(ruff==0.17.8 mypy==2.5.0)
debian_shellcheck=0.9.0-1
# Scripts that are older than these checks. Nothing is added to this list.
exempt=(benches/commands.py examples/guests/build.sh tests/drivers.sh tests/gpu/real-gpu.sh
    tests/differential/{programs,sequences,wasi_calls}.py tests/operations/build_tools.py)

install_python_tools() {
    [[ -x $tools/venv/bin/pip ]] || python3 -m venv "$tools/venv"
    "$tools/venv/bin/pip" install --quiet --no-compile "${python_tools[@]}"
}

# Unpacks Debian 12's package, which needs no root. Other systems use their own shellcheck.
install_shellcheck() {
    local folder=$tools/shellcheck-$debian_shellcheck
    PATH=$folder/usr/bin:$PATH
    if ! grep -qs VERSION_CODENAME=bookworm /etc/os-release; then
        command -v shellcheck >/dev/null && return
        echo "tests/lint/run.sh: install shellcheck; only Debian 12 has a pinned one" >&2
        exit 1
    fi
    [[ ! -x $folder/usr/bin/shellcheck ]] || return 0
    local work=$tools/apt
    local apt=(apt-get -qq -o "Dir::State::lists=$work/lists" -o "Dir::Cache=$work/cache"
        -o APT::Sandbox::User=root)
    mkdir -p "$work/lists/partial" "$work/cache/archives/partial"
    "${apt[@]}" update
    (cd "$work" && "${apt[@]}" download "shellcheck=$debian_shellcheck")
    # Moved once it is whole, since the next run takes what it finds there.
    dpkg -x "$work"/shellcheck_*.deb "$work/unpacked"
    mv "$work/unpacked" "$folder"
    rm -r "$work"
}

shell=() python=() typed=()
while IFS= read -r -d '' file; do
    [[ -f $file && " ${exempt[*]} " != *" $file "* ]] || continue
    first_line=
    [[ ! -x $file ]] || read -r first_line <"$file" || true
    if [[ $file == *.sh || $first_line == '#!'*sh ]]; then
        shell+=("$file")
    elif [[ $file == *.py || $first_line == '#!'*python* ]]; then
        python+=("$file")
        # These import packages that only tests/clients/run.sh installs, so it checks their types.
        [[ $file != clients/* && $file != */python_*.py ]] || continue
        [[ /$file == */tests/* || /$file == */test_*.py ]] || typed+=("$file")
    fi
done < <(git ls-files -z --cached --others --exclude-standard)
((${#shell[@]})) || { echo "$0: git lists no scripts; is this a clone?" >&2 && exit 1; }

install_python_tools
install_shellcheck
[[ ${1:-} != install ]] || exit 0
status=0
shellcheck --external-sources "${shell[@]}" || status=1
if ((${#python[@]})); then
    "$tools/venv/bin/ruff" check --no-cache --line-length 100 --extend-select E501 "${python[@]}" ||
        status=1
fi
if ((${#typed[@]})); then
    MYPYPATH=tests/bucket "$tools/venv/bin/mypy" --disallow-untyped-defs --scripts-are-modules \
        --cache-dir "$tools/mypy" "${typed[@]}" || status=1
fi
exit "$status"
