#!/bin/bash
# Usage: verify.sh tarball|package
#
# Installs one release artifact and tests it. `cargo xtask dist --verify` runs this as root in a
# disposable system, in a directory that also holds the artifacts and the README's quick start.
set -eEuo pipefail
trap 'echo "failed at line $LINENO: $BASH_COMMAND"; journalctl --no-pager -n 30 -u "arustio*"' ERR
cd "$(dirname "$0")"
export DEBIAN_FRONTEND=noninteractive SYSTEMD_PAGER=cat

step() { echo "--- $*"; }
fails() { ! "$@"; }
as_user() { runuser --login user --command "$*"; }
server_pid() { systemctl show --property MainPID --value arustio-server; }
has_three_voters() { test "$(arustio --json admin raft list | grep -cE '"role":"(leader|voter)"')" = 3; }
apt_get() { apt-get --yes --quiet=2 -o Dpkg::Use-Pty=0 "$@"; }

wait_for() {
    for _ in $(seq 600); do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 0.1
    done
    "$@"
}

# Tests the installation under the prefix $1.
check_installation() {
    step "man pages, completions and licenses"
    for program in arustio arustio-server; do
        test "$(command -v $program)" = "$1/bin/$program"
        man --warnings $program >page.txt 2>warnings.txt
        grep -q '^SYNOPSIS' page.txt
        diff /dev/null warnings.txt
        bash -ec "source $1/share/bash-completion/completions/$program; complete -p $program"
    done
    grep -q rocksdb "$1/share/doc/arustio/THIRD-PARTY-LICENSES"
    arustio-server --version | grep '(RocksDB [0-9.]*)$'

    step "the quick start, as an unprivileged user"
    as_user bash -ex "$PWD/quick-start.sh"
    test "$(cat /tmp/bucket/first.txt)" = hello
    wait_for fails pidof arustio-server
}

check_service() {
    step "the service"
    systemd-analyze verify arustio-server.service arustio-mount@mnt-data.service
    systemctl enable --now arustio-server
    wait_for arustio-server health --ready
    test "$(stat --format %U "/proc/$(server_pid)")" = arustio
    mkdir /srv/store
    arustio fs mount /kept file:///srv/store
    echo kept | arustio fs copy-from-local - /kept/file
    fails as_user arustio fs list
    usermod --append --groups arustio user
    as_user arustio fs list

    step "the mount unit"
    mkdir -p /etc/arustio /mnt/data
    printf 'NAMESPACE=/kept\nOPTIONS=allow_other\n' >/etc/arustio/mnt-data.mount
    systemctl enable --now arustio-mount@mnt-data
    grep -q kept /mnt/data/file

    step "a reload replaces the mount under an open file"
    mount_pid=$(systemctl show --value --property MainPID arustio-mount@mnt-data)
    { systemctl reload arustio-mount@mnt-data && grep -q kept; } </mnt/data/file
    wait_for test ! -e "/proc/$mount_pid"
    systemctl is-active --quiet arustio-mount@mnt-data
    grep -q kept /mnt/data/file
}

# Sets up the service as a member of a cluster, as deploy/README.md describes, from the samples under
# the prefix $1. The other two members are plain processes on other ports.
check_cluster() {
    step "the service as a member of a cluster of three"
    systemctl stop arustio-mount@mnt-data arustio-server
    rm -r /var/lib/arustio
    samples=$1/share/doc/arustio/deploy
    echo '127.0.0.1 node1 node2 node3' >>/etc/hosts
    sed 's/"node2"/"node2:7421"/; s/"node3"/"node3:7431"/' "$samples/three-machines.toml" >/etc/arustio/server.toml
    echo 'FLAGS=--init --advertise node1' >/run/arustio-start.env
    systemctl start arustio-server
    test ! -e /run/arustio-start.env
    wait_for arustio-server health --ready
    (umask 077 && arustio admin join-token --role metadata | grep -o 'arustio_join_[0-9a-f]*' >/srv/join.token)
    for n in 2 3; do
        systemd-run --unit "arustio-member$n" arustio-server --data-dir /srv/member$n \
            --advertise "node$n:74${n}1" --token-file /srv/join.token
    done
    wait_for has_three_voters
    arustio fs mount /kept file:///srv/store

    step "a user without the local token needs an access token"
    gpasswd --delete user arustio
    fails as_user arustio fs list
    (umask 077 && arustio admin user add ada | grep '^arustio_user_' >/etc/arustio/mnt-data.token)
    arustio admin grant ada /kept write
    as_user arustio login --server node1:7411 </etc/arustio/mnt-data.token
    test "$(as_user arustio fs cat /kept/file)" = kept

    step "the mount unit with an access token"
    printf 'NAMESPACE=/kept\nOPTIONS=allow_other,server=node2:7421,token=@/etc/arustio/mnt-data.token\n' >/etc/arustio/mnt-data.mount
    systemctl start arustio-mount@mnt-data
    wait_for grep -q kept /mnt/data/file

    step "the service restarts after a key rotation"
    arustio admin rotate-key
    systemctl restart arustio-server
    wait_for arustio-server health --ready
    test "$(as_user arustio fs cat /kept/file)" = kept
}

tarball() {
    step "install the tarball"
    tar -xzf arustio-*.tar.gz -C /usr/local --strip-components=1 --no-overwrite-dir
    check_installation /usr/local
    useradd --system --user-group --home-dir /var/lib/arustio --shell /usr/sbin/nologin arustio
    systemctl daemon-reload
    check_service
    check_cluster /usr/local
}

package() {
    step "install the package"
    apt_get install ./arustio_*.deb
    fails systemctl is-active arustio-server
    check_installation /usr
    check_service

    step "mount(8)"
    mkdir /mnt/other
    mount -t arustio /kept /mnt/other
    grep -q kept /mnt/other/file
    umount /mnt/other

    step "an upgrade restarts the server, and keeps the settings and the mount"
    echo '# edited' >>/etc/arustio/server.toml
    old_pid=$(server_pid)
    dpkg --install arustio_*.deb
    wait_for arustio-server health --ready
    test "$(server_pid)" != "$old_pid"
    grep -q '^# edited' /etc/arustio/server.toml
    grep -q kept /mnt/data/file

    step "removing the package stops its units, and keeps the settings"
    apt_get remove arustio
    fails pidof arustio arustio-server
    fails mountpoint /mnt/data
    test -f /etc/arustio/server.toml

    step "purging the package keeps the data, and reports that"
    apt_get purge arustio | tee purge.txt
    grep -q /var/lib/arustio purge.txt
    test ! -e /etc/arustio/server.toml
    test -z "$(find /etc/systemd -name 'arustio*')"

    step "a new installation uses the data"
    apt_get install ./arustio_*.deb
    systemctl start arustio-server
    wait_for arustio-server health --ready
    test "$(arustio fs cat /kept/file)" = kept
}

sha256sum --check SHA256SUMS
# This is the FUSE device, with the mode that udev gives it outside a container.
test -e /dev/fuse || mknod /dev/fuse c 10 229
chmod 666 /dev/fuse
useradd --create-home --shell /bin/bash user
"$1"
touch passed
