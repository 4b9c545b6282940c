#!/bin/bash
# Usage: with-docker.sh COMMAND...
#
# Runs a command with a private Docker daemon, in new network, PID and mount namespaces. It touches
# no image, port or firewall rule of the host, and cannot pull images. Its files are in memory, so
# the kernel removes them and all containers when this script exits. Needs root. Exits with 77 if
# the daemon cannot start.
set -eu

if [ $$ != 1 ]; then
    # The containers' cgroups are the only resource that outlives the namespaces.
    export ARUSTIO_TEST_CGROUP=arustio-containers-$$
    clean_up() {
        pkill -KILL --parent $! || true
        wait
        find /sys/fs/cgroup -depth -type d -regex ".*/$ARUSTIO_TEST_CGROUP\(/.*\)?" -delete || true
    }
    setpriv --pdeathsig KILL unshare --net --pid --mount-proc --kill-child "$0" "$@" &
    trap clean_up EXIT
    wait $!
    exit
fi

trap 'echo "Docker cannot run on this machine" >&2; exit 77' ERR
mount -t tmpfs tmpfs /run
# dockerd and containerd create a key and directories here.
for dir in /etc /opt; do
    mkdir -p /run/{upper,work}$dir
    mount -t overlay overlay -o lowerdir=$dir,upperdir=/run/upper$dir,workdir=/run/work$dir $dir
done
# Mounts propagate between containers, as under systemd, but not to the host.
mount --make-rshared /
ip link set lo up

unset "${!DOCKER_@}"
export DOCKER_HOST=unix:///run/docker.sock DOCKER_CONFIG=/run/docker-client TMPDIR=/run
echo '{}' >/run/daemon.json
dockerd --host $DOCKER_HOST --config-file /run/daemon.json --data-root /run/docker-data \
    --cgroup-parent "$ARUSTIO_TEST_CGROUP" &>/run/dockerd.log &
until timeout 60 docker version &>/dev/null; do
    if [ ! -e /proc/$! ] || [ $SECONDS -gt 60 ]; then
        tail -n 5 /run/dockerd.log >&2
        false
    fi
    sleep 0.5
done
trap - ERR

"$@"
