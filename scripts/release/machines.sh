# shellcheck shell=bash
# Boots throw-away copies of the Debian root in $base, each with systemd as process 1. The script
# that reads this runs in mount and network namespaces of its own; the machines share that network.

work=$(mktemp -d)
# systemd manages every control group that it sees, so each machine sees only a new one.
groups=$(findmnt -nf -t cgroup2 -o TARGET)$(sed -n 's/^0:://p' /proc/self/cgroup)
groups=$(mktemp -d "$groups/metastore.XXXXXX")
declare -A init

fail() { echo "try: $*" >&2; exit 1; }

# Repeats a command until it succeeds, for about a minute.
await() {
    for _ in $(seq 300); do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 0.2
    done
    fail "waited in vain for: $*"
}

# Usage: on MACHINE COMMANDS
on() {
    nsenter --target "${init[$1]}" --mount --pid --uts --ipc --root \
        env -i --chdir=/mnt PATH=/usr/local/bin:/usr/sbin:/usr/bin ID="$1" \
        DEBIAN_FRONTEND=noninteractive sh -ec "$2"
}

# Runs as process 1 of a machine. Leaves it no disks, and the kernel's settings read-only.
enter() {
    cd "$1" || exit
    mount -t proc proc proc
    mount --bind -o ro proc/sys proc/sys
    mount -t sysfs -o ro sysfs sys
    mount -t cgroup2 cgroup2 sys/fs/cgroup
    mount -t tmpfs -o mode=755 tmpfs dev
    cp -a /dev/{null,zero,full,random,urandom,tty} dev/
    ln -s pts/ptmx dev/ptmx
    pivot_root . media
    hash -r
    umount --lazy /media
    mount --make-rshared /
    exec setpriv --bounding-set=-sys_module,-sys_time,-sys_rawio,-syslog,-audit_control,-audit_read \
        env -i container=other /lib/systemd/systemd --unit=basic.target
}

# Usage: boot MACHINE DIRECTORY. The machine sees the directory as /mnt.
boot() {
    local dir=$work/$1
    mkdir -p "$dir"/{changes,work,root} "$groups/$1"
    mount -t overlay -o "lowerdir=$base,upperdir=$dir/changes,workdir=$dir/work" overlay "$dir/root"
    mount --bind -o ro "$2" "$dir/root/mnt"
    (
        echo 0 >"$groups/$1/cgroup.procs"
        exec unshare --mount --pid --uts --ipc --cgroup --kill-child \
            bash -ec "$(declare -f enter); enter \"\$0\"" "$dir/root"
    ) &
    await pgrep --parent $! --exact systemd
    init[$1]=$(pgrep --parent $!)
    await on "$1" 'systemctl is-active basic.target'
}

shut_down() {
    local status=$? machine
    set +e
    for machine in "${!init[@]}"; do
        [ $status -eq 0 ] || on "$machine" 'journalctl --no-pager --lines 20'
    done
    # shellcheck disable=SC2046 # a list of numbers
    { kill -KILL $(jobs -p); wait; } 2>/dev/null
    await find "$groups" -depth -type d -delete
    umount --lazy "$work"/*/root
    rm -rf --one-file-system "$work"
}
trap shut_down EXIT
