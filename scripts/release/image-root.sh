#!/usr/bin/env bash
# Builds the root of the container image, without a container engine and without privileges.
# Usage: image-root.sh PROGRAM DIRECTORY
#
# The libraries and the CA certificates are those of this system, which is Debian or Ubuntu.
set -euo pipefail
umask 022

program=$1
root=${2:?usage: image-root.sh PROGRAM DIRECTORY}
copy() { install -D -m "$1" "$2" "$root$2"; }

mkdir "$root"
install -D "$program" "$root/usr/bin/metastore"
mkdir -p "$root/usr/local/bin"
ln -s ../../bin/metastore "$root/usr/local/bin/etcd"
libraries=$(ldd "$program" | grep -o '/[^ ]*')
libc=$(dirname "$(grep '/libc\.so' <<<"$libraries")")
# Before 2.34, glibc loads the last three to resolve names.
for library in $libraries "$libc"/lib{nss_dns,nss_files,resolv}.so.2; do copy 755 "$library"; done

# Not the system's bundle, which includes the builder's private authorities.
mkdir -p "$root/etc/ssl/certs"
(export LC_ALL=C; awk 1 /usr/share/ca-certificates/mozilla/*.crt) \
    >"$root/etc/ssl/certs/ca-certificates.crt"

# Scanners for vulnerabilities read the versions from here.
mkdir -p "$root/var/lib/dpkg/status.d"
for package in libc6:amd64 libgcc-s1:amd64 ca-certificates; do
    dpkg-query --status $package >"$root/var/lib/dpkg/status.d/${package%:*}"
    copy 644 "/usr/share/doc/${package%:*}/copyright"
done
for file in /etc/os-release /usr/share/common-licenses/{GPL-2,GPL-3,LGPL-2.1}; do
    copy 644 "$file"
done

printf '%s:/sbin/nologin\n' root:x:0:0::/ metastore:x:10001:10001::/var/lib/metastore \
    >"$root/etc/passwd"
printf '%s\n' root:x:0: metastore:x:10001: >"$root/etc/group"
echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
install -d -m 1777 "$root/tmp"
install -d -m 700 "$root/var/lib/metastore"
