#!/usr/bin/env bash
# Makes the files of a release from a program. Usage: package.sh [--trial] PROGRAM DIRECTORY
#
# Times come from the commit, and order, owners and modes are fixed, so equal input gives equal
# bytes. --trial accepts a changed tree and a development build, and compresses quickly.
set -euo pipefail
export LC_ALL=C TZ=UTC
umask 022

trial=
if [ "${1:-}" = --trial ]; then trial=1; shift; fi
[ $# -eq 2 ] || { echo "usage: package.sh [--trial] PROGRAM DIRECTORY" >&2; exit 2; }
program=$(realpath --canonicalize-existing "$1")
out=$(realpath --canonicalize-missing "$2")
cd "$(dirname "$0")/../.."

read -r _ version revision < <("$program" --version)
level=1
if [ -z "$trial" ]; then
    level=9
    scripts/release/clean-tree.sh
    scripts/release/glibc.sh "$program"
    [[ $(git rev-parse HEAD) == "${revision//[()]/}"* ]] ||
        echo "release: warning: the program is from another commit $revision" >&2
fi
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct)}
export SOURCE_DATE_EPOCH
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
name=metastore-$version-linux-amd64
tree=$work/$name
made=$work/made
mkdir "$made"

# Runs tar with files that belong to the user with this id.
pack() {
    tar --format=gnu --sort=name --mtime="@$SOURCE_DATE_EPOCH" --numeric-owner \
        --owner="$1" --group="$1" "${@:2}"
}

# The archive has the layout of /usr/local.
archive() {
    local share=$tree/share doc=$tree/share/doc/metastore
    install -D "$program" "$tree/bin/metastore"
    mkdir -p "$share"/{bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}
    "$program" completions bash >"$share/bash-completion/completions/metastore"
    "$program" completions zsh >"$share/zsh/site-functions/_metastore"
    "$program" completions fish >"$share/fish/vendor_completions.d/metastore.fish"
    "$program" man --dir "$share/man/man1"
    install -D -m 644 -t "$tree/lib/systemd/system" deploy/systemd/*.{service,timer}
    install -D -m 644 -t "$share/metastore" deploy/systemd/*.env deploy/grafana/*.json \
        deploy/prometheus/*.rules.yml deploy/kubernetes/*.yaml
    cp -R deploy/kubernetes/restore deploy/helm "$share/metastore/"
    install -D -m 644 -t "$doc" LICENSE README.md CHANGELOG.md CONTRIBUTING.md
    cp -R docs "$doc/"
    scripts/release/licenses.sh "$doc/licenses"
    chmod -R u=rwX,go=rX "$tree"
    pack 0 --create --directory "$work" "$name" | gzip --no-name -$level >"$made/$name.tar.gz"
}

debian() {
    local root=$work/debian size
    mkdir "$root"
    cp -a "$tree" "$root/usr"
    sed -i 's|/usr/local/bin/|/usr/bin/|' "$root"/usr/lib/systemd/system/*.service
    mv "$root"/usr/share/zsh/{site-functions,vendor-completions}
    cp LICENSE "$root/usr/share/doc/metastore/copyright"
    chmod 644 "$root/usr/share/doc/metastore/copyright"
    gzip --no-name -9 "$root"/usr/share/man/man1/*
    install -D -m 600 -t "$root/etc/metastore" deploy/systemd/*.env
    # du would depend on the file system.
    size=$(find "$root" -type f -printf '%s\n' | awk '{ n += int($1 / 1024) + 1 } END { print n }')
    install -D -t "$root/DEBIAN" deploy/debian/{postinst,prerm,postrm}
    # A tilde makes a pre-release sort before its release.
    sed "s/@VERSION@/${version/-/\~}/; s/@SIZE@/$size/" deploy/debian/control >"$root/DEBIAN/control"
    (
        cd "$root"
        find etc -type f -printf '/%p\n' | sort >DEBIAN/conffiles
        find usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums
        find . -exec touch --date="@$SOURCE_DATE_EPOCH" {} +
    )
    dpkg-deb --root-owner-group -Zgzip -z$level \
        --build "$root" "$made/metastore_${version}_amd64.deb" >/dev/null
}

image() {
    local root=$work/image file=$made/$name-rootfs.tar data=./var/lib/metastore
    scripts/release/image-root.sh "$program" "$root"
    mkdir "$root/usr/share/doc/metastore"
    cp -a "$tree"/share/doc/metastore/{LICENSE,licenses} "$root/usr/share/doc/metastore/"
    pack 0 --create --file "$file" --directory "$root" --exclude=$data .
    pack 10001 --append --file "$file" --directory "$root" $data
    gzip --no-name -$level "$file"
    for file in deploy/image/*Dockerfile; do
        sed "s/@VERSION@/$version/" "$file" >"$made/${file##*/}"
    done
}

archive
debian
image
(cd "$made" && sha256sum Dockerfile etcd.Dockerfile metastore* | tee SHA256SUMS)
mkdir -p "$out"
mv "$made"/* "$out/"
echo "release: the files are in $out" >&2
