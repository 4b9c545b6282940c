#!/bin/sh
# Sets up a machine on which the Debian package is installed, prints `ready`, and keeps running.
#
# Usage, under network.sh: unshare --net --mount --uts sh machine.sh NAME ADDRESS CLI SERVER
set -eu
name=$1 address=$2 cli=$3 server=$4
scripts=$(dirname "$0")

hostname "$name"
ip link set lo up
ip link add eth0 type veth peer name "$name" netns 1
ip address add "$address/24" dev eth0
ip link set eth0 up
nsenter --target 1 --net ip link set "$name" master switch up

# The files are collected in /run first, because the mounts below may hide their sources.
mount -t tmpfs -o mode=755 run /run
mkdir -p /run/bin /run/doc/arustio /run/etc /run/etc-work
touch /run/bin/arustio /run/bin/arustio-server
mount --bind "$cli" /run/bin/arustio
mount --bind "$server" /run/bin/arustio-server
install "$scripts/systemctl.sh" /run/bin/systemctl
cp -R "$scripts/../../../../../deploy" /run/doc/arustio
mount --rbind /run/bin /usr/local/bin
mount --bind /run/doc /usr/share/doc
mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/etc-work etc /etc
for dir in /mnt /var/cache /var/lib; do
    mount -t tmpfs -o mode=755 empty "$dir"
done
mount -t tmpfs tmp /tmp

rm -rf /etc/arustio
install -D -m 644 /usr/share/doc/arustio/deploy/debian/server.toml /etc/arustio/server.toml
if ! grep -q ^arustio: /etc/passwd; then
    echo arustio:x:7411:7411::/var/lib/arustio:/usr/sbin/nologin >>/etc/passwd
    echo arustio:x:7411: >>/etc/group
fi
cat >/etc/hosts <<EOF
127.0.0.1 localhost
192.0.2.1 node1
192.0.2.2 node2
192.0.2.3 node3
192.0.2.4 node4
192.0.2.9 node9
EOF

echo ready
exec sleep infinity
