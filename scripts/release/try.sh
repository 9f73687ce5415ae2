#!/usr/bin/env bash
# Tries a release with the commands of docs/install.md. Usage, as root: try.sh RELEASE ROOT
#
# RELEASE is the directory with the files. ROOT is a Debian root, which debootstrap makes if it is
# missing (SUITE names the version). It is never changed, so it serves any number of runs.
set -euo pipefail

[ $# -eq 2 ] && [ "$(id -u)" -eq 0 ] || { echo "usage, as root: try.sh RELEASE ROOT" >&2; exit 2; }
release=$(realpath --canonicalize-existing "$1")
base=$(realpath --canonicalize-missing "$2")
if [ "${ISOLATED_PROCESS:-}" != $$ ]; then
    [ -e "$base" ] ||
        debootstrap --variant=minbase --include=systemd,dbus,curl "${SUITE:-bookworm}" "$base"
    ISOLATED_PROCESS=$$ exec unshare --mount --net "$0" "$@"
fi
cd "$(dirname "$0")/../.."
. scripts/release/machines.sh

# Usage: follow MACHINE HEADING [N]. Runs the first or the Nth block of commands below a heading.
follow() {
    local commands
    commands=$(awk -v heading="$2" -v wanted="${3:-1}" '
        /^#+ / { sub(/^#+ /, ""); here = $0 == heading }
        /^```/ { prints = here && /sh$/ && ++blocks == wanted; next }
        prints' docs/install.md)
    [ -n "$commands" ] || fail "docs/install.md has no commands under $2"
    echo "== machine $1: $2"
    on "$1" "$commands"
}

put() { on 1 "curl -fsS -XPUT -d '$2' http://$1:12380/my-key"; }
has() { [ "$(on 1 "curl -fsS http://$1:12380/my-key")" = "$2" ]; }

ip link set lo up
for id in 1 2 3; do
    ip address add "10.0.0.$id/32" dev lo
    boot $id "$release"
    follow $id "Debian and Ubuntu"
    if on $id 'systemctl -q is-active metastore || systemctl -q is-enabled metastore'; then
        fail "the package starts its service"
    fi
    follow $id "Start three members"
done
await put 10.0.0.3 first

follow 3 "Kill one"
await has 10.0.0.3 "still there"
[ "$(on 3 'systemctl show --value -p NRestarts metastore')" = 1 ] || fail "expected one restart"

follow 1 "Back up every night"
on 1 'echo BACKUP_KEEP=2 >>/etc/metastore/backup.env'
on 1 'systemctl start metastore-backup; systemctl start metastore-backup'
[ "$(on 1 'ls /var/lib/metastore-backup' | wc -l)" = 2 ] || fail "expected two back-ups"
await put 10.0.0.1 "after the back-up"
for id in 1 2 3; do follow $id "Restore a back-up" 1; done
follow 1 "Restore a back-up" 2
for id in 2 3; do follow $id "Restore a back-up" 3; done
for id in 1 2 3; do await has "10.0.0.$id" "still there"; done

echo "== an upgrade keeps the process and the options; a purge stops it and keeps the data"
pid=$(on 3 'systemctl show --value -p MainPID metastore')
on 3 "dpkg -i ./*.deb; kill -0 $pid; grep -q ^METASTORE_ID=3 /etc/metastore/metastore.env"
on 3 "dpkg --purge metastore; test -d /var/lib/metastore/3; test ! -e /proc/$pid"

boot 4 "$release"
follow 4 Archive
on 4 'systemctl enable --now metastore'
await put 127.0.0.1 archive
on 4 'systemctl start metastore-backup; systemctl stop metastore'

echo "== the image's root"
on 4 'mkdir /image; tar -xzf ./*-rootfs.tar.gz -C /image
    echo 127.0.0.1 store >/image/etc/hosts
    systemd-run chroot --userspec=10001:10001 /image \
        /usr/bin/metastore --data-dir /var/lib/metastore --cluster http://store:12379'
await put 127.0.0.1 image
has 127.0.0.1 image
echo "== all passed"
