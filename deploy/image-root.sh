#!/bin/sh
# Usage: image-root.sh ROOT PROGRAM...
#
# Copies the given binaries and only what they need to run into the directory ROOT, with no shell
# and no package manager. Runs in a build stage of the Dockerfiles.
set -eu

root=$1
shift

mkdir -p "$root/usr/local/bin" "$root/etc/ssl/certs"
for program in "$@"; do
    if ! "$program" --version >/dev/null; then
        echo "$program does not run on this base image. If it was compiled against a newer C library, choose a newer base with --build-arg BASE=..., or build with Dockerfile.source" >&2
        exit 1
    fi
    cp "$program" "$root/usr/local/bin/"
done

# Copy the shared libraries and the dynamic loader, preserving their paths.
ldd "$@" | awk '$2 == "=>" && $3 ~ /^\// { print $3 } $1 ~ /^\// && $2 ~ /^\(/ { print $1 }' |
    sort -u | while read -r library; do
    mkdir -p "$root$(dirname "$library")"
    cp -L "$library" "$root$library"
done
# The loader needs its cache to find libraries outside its default directories, such as those of a
# compiler that was installed separately.
if [ -f /etc/ld.so.cache ]; then
    cp /etc/ld.so.cache "$root/etc/"
fi

# Copy the CA certificates, for stores that use HTTPS.
if [ ! -s /etc/ssl/certs/ca-certificates.crt ]; then
    apt-get update
    apt-get install -y --no-install-recommends ca-certificates
fi
cp -L /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/"

# Create a dedicated user, and resolve host names from /etc/hosts before DNS.
echo 'arustio:x:10001:10001:Arustio:/var/lib/arustio:/nologin' >"$root/etc/passwd"
echo 'arustio:x:10001:' >"$root/etc/group"
echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
