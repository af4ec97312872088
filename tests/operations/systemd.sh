#!/usr/bin/env bash
# Runs the units of `evalmesh service` under this machine's build of systemd. Needs root.
#
#   tests/operations/systemd.sh BINARY
#
# systemd boots in namespaces and a cgroup of its own. It sees /usr read-only, and none of the
# machine's units.
set -euo pipefail

# Makes a root file system in the directory $1, and boots it.
boot() {
    local root=$1 binary=$2 name
    mount -t tmpfs -o mode=755 root "$root"
    cd "$root"
    mkdir -p usr etc/systemd/system proc sys dev run tmp var root home/ada opt old
    mount --bind -o ro /usr usr
    for name in bin sbin lib lib64; do ln -s "usr/$name" "$name"; done
    for name in usr/lib/systemd/{system,user}{,-generators}; do
        [[ ! -d $name ]] || mount -t tmpfs -o mode=755 units "$name"
    done
    for name in null zero full random urandom; do cp -a "/dev/$name" dev; done
    mount -t proc proc proc
    mount --bind -o ro proc/sys proc/sys
    mount -t sysfs -o ro sys sys
    mount -t cgroup2 cgroup sys/fs/cgroup
    chmod 1777 tmp
    chown 1000:1000 home/ada
    install "$binary" opt/evalmesh
    install "$0" "$(dirname "$0")/../../examples/guests/queens.wasm" opt
    printf '%s\n' root:x:0:0::/root:/bin/sh ada:x:1000:1000::/home/ada:/bin/sh >etc/passwd
    printf '%s\n' root:x:0: ada:x:1000: >etc/group
    cp -L /etc/os-release etc
    for name in system/{sysinit,basic,multi-user,network-online} user/{basic,default}; do
        echo '[Unit]' >"usr/lib/systemd/$name.target"
    done
    printf '%s\n' '[Service]' Type=notify User=ada Delegate=yes RuntimeDirectory=ada \
        Environment=XDG_RUNTIME_DIR=/run/ada 'ExecStart=/lib/systemd/systemd --user' \
        >usr/lib/systemd/system/ada.service
    ip link set lo up
    pivot_root . old
    umount -l /old
    exec env -i container=test /lib/systemd/systemd --unit=multi-user.target --log-target=null
}

as_ada() {
    setpriv --reuid 1000 --regid 1000 --clear-groups \
        env HOME=/home/ada XDG_RUNTIME_DIR=/run/ada "$@"
}

wait_until() {
    for _ in {1..600}; do
        if "$@" &>/dev/null; then return 0; fi
        sleep 0.1
    done
    echo "waited too long for: $*" >&2
    return 1
}

fails() { ! "$@"; }
node_pid() { as_ada evalmesh status --json | grep -oP '"pid": ?\K\d+'; }
is_main() { [[ $(node_pid) == $("${control[@]}" show --value -p MainPID evalmesh) ]]; }
is_restarted() { is_main && [[ $(node_pid) != "$1" ]]; }
origin() { as_ada evalmesh run --verbose --entry queens /opt/queens.wasm "$1" >/dev/null; } 2>&1

# Uses the arrays `control`, `install` and `uninstall`.
check_service() {
    local pid
    rm -rf /home/ada/.local
    origin 4 >/dev/null
    "${install[@]}"
    is_main
    grep -q 'NoNewPrivs:.1' "/proc/$(node_pid)/status"
    # Everything that the node does must work in the unit's sandbox.
    [[ $(origin 5) == computed* && $(origin 5) == ram* && $(origin 4) == disk* ]]
    as_ada evalmesh run cat /etc/group >/dev/null
    as_ada evalmesh invite >/dev/null 2>&1
    as_ada evalmesh dashboard >/dev/null
    as_ada evalmesh doctor
    pid=$(node_pid)
    kill -KILL "$pid"
    wait_until is_restarted "$pid"
    [[ $(origin 4) == disk* ]]

    # A service that cannot start leaves the installed one running.
    fails "${install[@]}" --data /usr/unwritable
    wait_until is_main

    "${control[@]}" stop evalmesh
    [[ $("${control[@]}" show --value -p Result evalmesh) == success ]]
    "${control[@]}" is-enabled --quiet evalmesh
    "${uninstall[@]}"
    fails "${install[@]}" --data /usr/unwritable
    fails "${control[@]}" cat evalmesh &>/dev/null
    [[ $("${control[@]}" show --value -p ActiveState evalmesh) == inactive ]]
}

check() {
    trap 'echo "failed in line $LINENO: $BASH_COMMAND" >&2' ERR
    set -E
    cd /home/ada
    wait_until systemctl start ada
    control=(as_ada systemctl --user)
    install=(as_ada evalmesh service install) uninstall=(as_ada evalmesh service uninstall)
    check_service
    control=(systemctl)
    install=(evalmesh service install --system --user ada)
    uninstall=(evalmesh service uninstall --system)
    check_service
    fails evalmesh service install --system --user nobody-here
    [[ ! -e /etc/systemd/system/evalmesh.service ]]
    echo "both units work"
}

clean_up() {
    echo 1 >"$cgroup/cgroup.kill"
    wait_until grep -q 'populated 0' "$cgroup/cgroup.events"
    find "$cgroup" -depth -type d -delete
    rmdir "$root"
}

case ${1-} in
--boot) boot "$2" "$3" ;;
--check) check ;;
*)
    [[ $# == 1 && -x $1 && $EUID == 0 ]] || { sed -n '2,4s/^# \?//p' "$0" >&2 && exit 2; }
    cgroup=$(findmnt -n -f -t cgroup2 -o TARGET)$(sed -n 's/^0:://p' /proc/self/cgroup)/evalmesh-$$
    mkdir "$cgroup"
    root=$(mktemp -d)
    trap clean_up EXIT
    (
        echo "$BASHPID" >"$cgroup/cgroup.procs"
        exec unshare --cgroup --ipc --mount --net --pid --uts --fork --kill-child \
            "$(realpath "$0")" --boot "$root" "$(realpath "$1")"
    ) &
    outer=$!
    disown
    wait_until pgrep -P "$outer" -x systemd
    nsenter --all --target "$(pgrep -P "$outer")" \
        env -i PATH=/opt:/usr/bin bash /opt/systemd.sh --check
    ;;
esac
