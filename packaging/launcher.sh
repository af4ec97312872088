#!/bin/sh
# The command `evalmesh` of the npm package. Runs the binary of this platform's package.
#
# It is a shell script because of `exec`: the binary takes over the process, with its signals, file
# descriptors and exit status. Starting Node would take longer than a hit.

# A subshell, so that no variable of the caller changes.
find_binary() (
    PATH=$PATH:/usr/bin:/bin
    platform=$(uname -sm)
    case $platform in
    "Linux x86_64") packages="evalmesh-linux-x64" ;;
    "Linux aarch64") packages="evalmesh-linux-arm64" ;;
    # With Rosetta, npm may have run as the other processor.
    "Darwin arm64") packages="evalmesh-darwin-arm64 evalmesh-darwin-x64" ;;
    "Darwin x86_64") packages="evalmesh-darwin-x64 evalmesh-darwin-arm64" ;;
    *) fail "there is no package for $platform" "build evalmesh from source" ;;
    esac

    # macOS 11 has no `readlink -f`.
    script=$0
    while :; do
        case $script in
        /*) ;;
        *) script=./$script ;;
        esac
        CDPATH='' cd -P "${script%/*}/" || exit
        [ -L "${script##*/}" ] || break
        script=$(readlink "./${script##*/}")
    done

    # Like Node, look into `node_modules` of each directory above this file.
    directory=$PWD
    while [ -n "$directory" ]; do
        directory=${directory%/*}
        for package in $packages; do
            binary=$directory/node_modules/$package/bin/evalmesh
            if [ -f "$binary" ]; then
                printf %s "$binary"
                exit
            fi
        done
    done
    fail "the package ${packages%% *}, which has the program, is not installed" \
        "reinstall evalmesh here, without --omit=optional; on musl, build it from source"
)

fail() {
    printf 'evalmesh: %s (hint: %s)\n' "$1" "$2" >&2
    exit 1
}

set -- "$(find_binary)" "$@"
[ -n "$1" ] || exit 127
exec "$@"
