# shellcheck shell=sh disable=SC1091,SC2154,SC3028
# Puts the shims of evalmesh on the PATH of a coding agent's shell. `evalmesh init --agents` writes
# this file, and sets evalmesh_data and evalmesh_shims in its first lines.

evalmesh_typed=${BASH_EXECUTION_STRING-${ZSH_EXECUTION_STRING-}}
# Through BASH_ENV, the scripts that an agent starts get here too. They have the PATH already.
if [ -z "${EVALMESH_INSIDE-}" ] && { [ -n "$evalmesh_typed" ] || [ -z "${EVALMESH_TYPED+set}" ]; }
then
    # If evalmesh is missing or broken, the agent gets the tools themselves.
    case $({ BASH_ENV='' "$evalmesh_shims/evalmesh" --version || true; } 2>/dev/null </dev/null) in
    "evalmesh "*)
        export EVALMESH_DATA="${EVALMESH_DATA:-$evalmesh_data}"
        export EVALMESH_AGENT="${EVALMESH_AGENT:-agent}"
        [ "${PATH%%:*}" = "$evalmesh_shims" ] || export PATH="$evalmesh_shims:$PATH"
        [ ! -r "$evalmesh_shims/.functions.sh" ] || . "$evalmesh_shims/.functions.sh"

        # By this the hook tells `SKIP=1 pytest` from `pytest`. Agents wrap it in code of their own.
        [ "${#evalmesh_typed}" -lt 16000 ] || evalmesh_typed=
        case $evalmesh_typed in
        *__CODEX_SNAPSHOT_*) evalmesh_typed= ;;
        *"&& eval "*) [ -z "${CLAUDECODE-}" ] || evalmesh_typed=${evalmesh_typed#*"&& eval "} ;;
        esac
        evalmesh_typed="${EVALMESH_TYPED-};$evalmesh_typed"
        [ "${#evalmesh_typed}" -gt 16000 ] || export EVALMESH_TYPED="$evalmesh_typed"
        ;;
    esac
fi
unset evalmesh_data evalmesh_shims evalmesh_typed
