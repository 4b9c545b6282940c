#!/usr/bin/env bash
# Runs a Kubernetes cluster of two nodes, each in its own namespaces and cgroups, with files in DIR.
#
#   node.sh DIR up                 start the cluster, unless it is running
#   node.sh DIR run COMMAND...     run a command on the first node, with the cluster's kubeconfig
#   node.sh DIR once COMMAND...    the same, but start the cluster first and delete it afterward
#   node.sh DIR load ARCHIVE       load an image on both nodes; use it within `run` or `once`
#   node.sh DIR down               delete the cluster, except for DIR/logs
#
# `cargo xtask kube` installs the programs, and sets PATH and CNI_PATH for `up`. The nodes have no
# route to the host's network, so they cannot pull images. The script needs root and cgroup v1.
set -euo pipefail

[ $# -ge 2 ] || { sed -n '2,8s/^# \?//p' "$0"; exit 2; }
self=$(realpath "$0")
dir=$(realpath -m "$1")
verb=$2
shift 2
state=$dir/state
# Node N has the address 10.200.0.N, and its pods 10.244.N.0/24. The first runs the control plane.
node=10.200.0.1
# A forgotten cluster stops using CPU time after three hours.
max_lifetime_seconds=10800
unshare=(unshare --mount --pid --uts --ipc --cgroup --fork --mount-proc)
export KUBECONFIG=$state/kubeconfig
unset HTTP_PROXY HTTPS_PROXY http_proxy https_proxy

die() { echo "node.sh: $*" >&2; exit 1; }

await() { # DESCRIPTION COMMAND...
    local description=$1 deadline=$((SECONDS + 240))
    shift
    until "$@" >/dev/null 2>&1; do
        [ $SECONDS -lt $deadline ] || die "timed out waiting for $description; see $dir/logs"
        sleep 0.5
    done
}

# Prints the host's PID of the first node's init process. Fails if the cluster is not running.
init_pid() {
    local pid
    pid=$(cat "$state/pid" 2>/dev/null) && grep -qszxF "$dir" "/proc/$pid/cmdline" && echo "$pid"
}

run() {
    local pid
    pid=$(init_pid) || die "no cluster is running in $dir"
    PATH=$(cat "$state/path") nsenter -t "$pid" --mount --net --pid --uts --ipc --cgroup \
        --wdns="$PWD" env KUBECACHEDIR="$state/cache" HELM_CACHE_HOME="$state/cache" "$@"
}

create_certificates() {
    local new=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30)
    local leaf=(-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE)
    "${new[@]}" -subj /CN=ca -keyout ca.key -out ca.crt
    "${new[@]}" "${leaf[@]}" -subj /O=system:masters/CN=admin -keyout admin.key -out admin.crt
    "${new[@]}" "${leaf[@]}" -subj /CN=node -keyout node.key -out node.crt -addext \
        "subjectAltName=IP:$node,IP:10.200.0.2,IP:10.96.0.1,DNS:kubernetes.default.svc,DNS:kubernetes.default.svc.cluster.local"
    openssl genrsa -out accounts.key 2048
}

write_settings() {
    cat >kubeconfig <<END
apiVersion: v1
kind: Config
current-context: here
contexts: [{name: here, context: {cluster: here, user: admin}}]
clusters: [{name: here, cluster: {server: "https://$node:6443", certificate-authority: ca.crt}}]
users: [{name: admin, user: {client-certificate: admin.crt, client-key: admin.key}}]
END
    chmod 600 kubeconfig
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: $state/ca.crt}}
tlsCertFile: $state/node.crt
tlsPrivateKeyFile: $state/node.key
clusterDNS: [$node]
clusterDomain: cluster.local
resolvConf: ""
failCgroupV1: false
failSwapOn: false
oomScoreAdj: 0
protectKernelDefaults: true
makeIPTablesUtilChains: false
volumePluginDir: /var/lib/kubelet/volume-plugins
imageGCHighThresholdPercent: 100 # a deleted image cannot be pulled again
evictionHard: {memory.available: 100Mi}
END
    cat >Corefile <<END
cluster.local {
    bind $node
    kubernetes cluster.local {
        kubeconfig $KUBECONFIG
    }
}
END
}

write_runtime_settings() { # NUMBER
    mkdir /run/cni
    cat >/run/cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "isDefaultGateway": true,
  "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "10.244.$1.0/24"}}]}
END
    cat >/run/containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "registry.k8s.io/pause:test"
restrict_oom_score_adj = true # lowering a score needs CAP_SYS_RESOURCE
disable_apparmor = true
cni = { bin_dir = "$CNI_PATH", conf_dir = "/run/cni" }
END
    [ "$1" = 1 ] || cat >>/run/containerd.toml <<END
containerd.runtimes.runc = { runtime_type = "io.containerd.runc.v2", base_runtime_spec = "$state/spec.json" }
END
}

# Arustio identifies a host by the kernel's boot ID, so the second node's containers need another one.
# runc rejects such a mount in a specification, but a hook can add it. The default limit of 1,024
# open files is removed, as it is on the first node.
write_container_spec() {
    local path=proc/sys/kernel/random/boot_id
    local arguments="\"mount\", \"--no-mtab\", \"--no-canonicalize\", \"--bind\", \"$state/boot_id\", \"$path\""
    local hook="{\"path\": \"$(command -v mount)\", \"args\": [$arguments]}"
    install -m 444 /proc/sys/kernel/random/uuid boot_id
    ctr oci spec | sed -e '/"rlimits"/,/]/d' -e "1a \"hooks\": {\"createContainer\": [$hook]}," >spec.json
}

# Moves this process into a new child of each of its cgroups, so that their limits still apply.
# Prints the new directories.
enter_new_cgroups() {
    local controllers path mount group
    while IFS=: read -r _ controllers path; do
        mount=/sys/fs/cgroup/${controllers#name=}
        [ -n "$controllers" ] || mount=/sys/fs/cgroup/unified
        group=$mount${path%/}/kube-$$
        [ -d "$mount" ] && mkdir "$group" || continue
        echo "$group"
        if [ "$controllers" = cpuset ]; then
            cat "$group/../cpuset.cpus" >"$group/cpuset.cpus"
            cat "$group/../cpuset.mems" >"$group/cpuset.mems"
        fi
        echo $BASHPID >"$group/cgroup.procs"
    done <<<"$(cat /proc/self/cgroup)"
}

start() { "$@" >"$dir/logs/$HOSTNAME.$1.log" 2>&1 & }

set_up_node() { # NUMBER
    local controllers setting path
    HOSTNAME=node-$1
    hostname "$HOSTNAME"

    mount -t sysfs sysfs /sys
    mount -t tmpfs cgroup /sys/fs/cgroup
    for controllers in $(cut -d: -f2 /proc/self/cgroup); do
        mkdir "/sys/fs/cgroup/${controllers#name=}"
        mount -t cgroup -o "$controllers" cgroup "/sys/fs/cgroup/${controllers#name=}"
    done
    for path in /var/lib /var/log; do
        mkdir -p "$HOSTNAME$path"
        mount --bind "$HOSTNAME$path" $path
    done
    mount -t tmpfs node /run
    # kubelet requires these values, but they apply to the whole host. Regular files replace them.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        path=$(mktemp -p /run)
        echo "${setting#*=}" >"$path"
        mount --bind "$path" "/proc/sys/${setting%=*}"
    done
    mount --make-rshared / # only with pods, because unshare has made the mounts private

    ip link set lo up
    ip address add "10.200.0.$1/24" dev node
    ip link set node up
    ip route add default dev node # Service addresses need a route before they are translated
    ip route add "10.244.$((3 - $1)).0/24" via "10.200.0.$((3 - $1))"

    write_runtime_settings "$1"
    start containerd --config /run/containerd.toml
}

join_cluster() { # NUMBER
    await "API server" kubectl --cache-dir cache get --raw /readyz
    start kubelet --kubeconfig kubeconfig --config kubelet.yaml --node-ip "10.200.0.$1"
    start kube-proxy --kubeconfig kubeconfig --proxy-mode nftables --cluster-cidr 10.244.0.0/16 \
        --conntrack-max-per-core 0 --oom-score-adj 0
}

# The second node's namespaces and cgroups are nested in the first's, so they are deleted with them.
start_second_node() {
    await "containerd" ctr version
    write_container_spec
    ip netns add node-2
    ip link set peer netns node-2 name node
    (
        enter_new_cgroups >/dev/null
        exec nsenter --net=/run/netns/node-2 "${unshare[@]}" bash "$self" "$dir" init 2
    ) &
    ln -s /proc/$!/root /run/node-2
}

start_control_plane() {
    start etcd --data-dir etcd --unsafe-no-fsync
    start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $node --allow-privileged \
        --service-cluster-ip-range 10.96.0.0/16 --authorization-mode RBAC --client-ca-file ca.crt \
        --tls-cert-file node.crt --tls-private-key-file node.key --kubelet-preferred-address-types InternalIP \
        --kubelet-client-certificate admin.crt --kubelet-client-key admin.key \
        --service-account-issuer https://kubernetes.default.svc.cluster.local \
        --service-account-key-file accounts.key --service-account-signing-key-file accounts.key
    await "API server" kubectl --cache-dir cache get --raw /readyz
    start kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --root-ca-file ca.crt \
        --service-account-private-key-file accounts.key --flex-volume-plugin-dir /run/volume-plugins
    start kube-scheduler --kubeconfig kubeconfig --leader-elect=false
    start coredns -conf Corefile
}

init() { # NUMBER
    [ $$ = 1 ] || die "init is an internal command"
    cd "$state"
    [ "$1" = 2 ] || ip link add node type veth peer name peer
    set_up_node "$1"
    if [ "$1" = 1 ]; then
        start_second_node
        start_control_plane
    fi
    join_cluster "$1"
    sleep $max_lifetime_seconds &
    wait $!
}

load() { # ARCHIVE
    local root
    [ -e /run/node-2 ] || die "load works only within \`run\` or \`once\`"
    for root in "" /run/node-2; do
        ctr --address "$root/run/containerd/containerd.sock" -n k8s.io images import "$1"
    done
}

down() {
    local pid group
    if pid=$(init_pid); then
        kill -KILL "$pid" # the kernel then removes the namespaces' processes, mounts and links
        await "the cluster to stop" test ! -e "/proc/$pid"
    fi
    for group in $(cat "$state/cgroups" 2>/dev/null); do
        [ ! -d "$group" ] || await "the removal of $group" find "$group" -depth -type d -delete
    done
    [ ! -e "$state/cgroups" ] || rm -rf --one-file-system "$state"
}

up() {
    if init_pid >/dev/null; then return; fi
    case $dir/ in
    /run/* | /var/lib/* | /var/log/*) die "each node has its own /run, /var/lib and /var/log; choose another directory" ;;
    esac
    down
    mkdir -p "$dir/logs"
    mkdir -m 700 "$state"
    touch "$state/cgroups"
    echo "$PATH" >"$state/path"
    (cd "$state" && create_certificates 2>"$dir/logs/openssl.log" && write_settings)
    (
        enter_new_cgroups >"$state/cgroups"
        # An inherited pipe or lock would stay open for as long as the cluster runs.
        for path in "/proc/$BASHPID/fd"/*; do
            descriptor=${path##*/}
            [ "$descriptor" -le 2 ] || exec {descriptor}>&-
        done
        exec setsid "${unshare[@]}" --net bash "$self" "$dir" init 1
    ) </dev/null >"$dir/logs/node.log" 2>&1 &
    await "the init process" pgrep -P $! -f ' init 1$'
    pgrep -P $! >"$state/pid"
    await "the nodes" run kubectl wait --for condition=Ready node/node-1 node/node-2 --timeout 5s
    await "the default service account" run kubectl get serviceaccount default
}

# A cluster that was already running is not deleted.
once() {
    init_pid >/dev/null || trap down EXIT
    up
    run "$@"
}

case $verb in
up | run | once | load | down | init) "$verb" "$@" ;;
*) die "unknown command: $verb" ;;
esac
