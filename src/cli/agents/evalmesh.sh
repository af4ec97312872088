# shellcheck shell=sh disable=SC3028,SC3045,SC3047
# Puts the shims of evalmesh on the PATH of a coding agent's shell. `evalmesh init --agents` writes
# this file, and fills in the words between the at signs.
{ evalmesh_last=${_-} evalmesh_options=$-; set +x; } 2>/dev/null
evalmesh_shims=@SHIMS@

# A shim would make a missing tool seem installed. So those that the set-up has not found have
# directories of their own.
evalmesh_add_shims() {
    # shellcheck disable=SC2043
    for evalmesh_tool in @TOOLS@; do
        ! command -v "$evalmesh_tool" >/dev/null || PATH=$evalmesh_shims/.$evalmesh_tool:$PATH
    done
    PATH=$evalmesh_shims:$PATH
}

evalmesh_typed=${BASH_EXECUTION_STRING-${ZSH_EXECUTION_STRING-}}
# Through BASH_ENV, the scripts that an agent starts get here too. They have the PATH already.
if [ -z "${EVALMESH_INSIDE-}" ] && { [ -n "$evalmesh_typed" ] || [ -z "${EVALMESH_TYPED+set}" ]; }
then
    # If evalmesh is missing or broken, the agent gets the tools themselves.
    case $({ BASH_ENV='' "$evalmesh_shims/evalmesh" --version || true; } 2>/dev/null </dev/null) in
    "evalmesh "*)
        [ -n "${EVALMESH_DATA-}" ] || export EVALMESH_DATA=@DATA@
        export EVALMESH_AGENT="${EVALMESH_AGENT:-agent}"
        if [ "${PATH%%:*}" != "$evalmesh_shims" ] || [ -z "${EVALMESH_TYPED-}" ]; then
            evalmesh_add_shims
        fi

        # Activating a virtual environment puts that first. Shell functions would get around it,
        # but after `python server.py &`, `$!` would then be a subshell.
        if [ -n "${BASH_EXECUTION_STRING-}" ] && [ -z "$(trap -p DEBUG)" ]; then
            trap '{ [[ ${PATH-} != "${VIRTUAL_ENV-:}/bin:"* ]] || evalmesh_add_shims "$_"; } 2>&-' \
                DEBUG
        fi

        # By this the hook tells `SKIP=1 pytest` from `pytest`. Agents wrap it in code of their own.
        case $evalmesh_typed in
        *__CODEX_SNAPSHOT_*) evalmesh_typed= ;;
        *"&& eval "*) [ -z "${CLAUDECODE-}" ] || evalmesh_typed=${evalmesh_typed#*"&& eval "} ;;
        esac
        export EVALMESH_TYPED="${EVALMESH_TYPED:-0a}"
        case $evalmesh_typed in
        *=* | *env* | *set* | *export*)
            # A text that is too long for a variable counts as one that changes some.
            [ $((${#EVALMESH_TYPED} + ${#evalmesh_typed})) -lt 8000 ] || evalmesh_typed="unset any"
            # In hexadecimal, or `env | grep NAME` would find itself.
            EVALMESH_TYPED=$EVALMESH_TYPED$(
                printf '%s;' "$evalmesh_typed" | command -p od -An -vtx1 |
                    command -p tr -d '\n' || true
            )
            ;;
        esac
        ;;
    esac
fi
# By `$_` a script tells whether it is sourced.
{ case $evalmesh_options in *x*) set -x ;; esac; : "$evalmesh_last"; } 2>/dev/null
