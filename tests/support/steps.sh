# shellcheck shell=bash
# shellcheck disable=SC2030,SC2031 # each subshell has lanes of its own
# Runs the steps of tests/run.sh and .ci/run, some of them side by side.

# Runs a command, then prints its output in one piece, so that it does not mix with that of others.
# The CPU time lacks that of processes which nobody waits for, such as nodes in the background.
step() {
    local log took status=0 result=passed TIMEFORMAT='%0R s (CPU: %0U s user, %0S s system)'
    log=$(mktemp)
    # A shell's background jobs ignore these signals, and the tests send them.
    { time env --default-signal=INT,QUIT "$@" >"$log" 2>&1 </dev/null; } 2>"$log.time" || status=$?
    took=$(tail -n 1 "$log.time")
    ((status == 0)) || result="FAILED with status $status"
    printf '\n== %s\n%s\n== %s in %s: %s\n' "$*" "$(<"$log")" "$result" "$took" "$*"
    ((status == 0)) || summarize "$*" "$log" >>"${summary_of_failures:-/dev/null}"
    rm "$log" "$log.time"
    return "$status"
}

# Prints why a step has failed, for the end of a long output: the reports of Rust's tests, unittest,
# pytest and Node, or else the last lines.
summarize() {
    local reports='^thread .* panicked at |^(FAIL|ERROR): |^E   |^✖ '
    printf '\n== FAILED: %s\n' "$1"
    grep --text -E --max-count 5 --after-context 12 "$reports" "$2" || tail -n 30 "$2"
}

lanes=()

# Starts a command or function in the background. It may itself use `start` and `finish`.
start() {
    (
        # Otherwise Ctrl-C would end only the current step, and the next one would start.
        trap 'exit 130' INT
        lanes=()
        "$@"
    ) &
    lanes+=($!)
}

# Waits for all that was started. Fails if any of it has failed.
finish() {
    local lane status=0
    for lane in "${lanes[@]}"; do
        wait "$lane" || status=$?
    done
    lanes=()
    return "$status"
}

# Runs the other arguments in their order, the given number at a time. Each is a command or function
# whose words are separated by spaces. Fails, once all have run, if any of them has failed.
queue() {
    local width=$1 taken lane status=0
    shift
    taken=$(mktemp -d)
    for ((lane = 0; lane < width; lane++)); do
        start run_untaken "$taken" "$@"
    done
    finish || status=$?
    rm -r "$taken"
    return "$status"
}

# One lane of `queue`. It takes a command by making a directory, which only one lane can do.
run_untaken() {
    local taken=$1 line words number=0 status=0
    shift
    for line in "$@"; do
        number=$((number + 1))
        if ! mkdir "$taken/$number" 2>/dev/null; then
            [[ ! -d $taken/$number ]] || continue
            echo "== FAILED to start, since $taken cannot be written: $line" >&2
            return 1
        fi
        read -ra words <<<"$line"
        # In a lane of its own, since `||` would turn off `set -e` within a function.
        start "${words[@]}"
        finish || status=$?
    done
    return "$status"
}
