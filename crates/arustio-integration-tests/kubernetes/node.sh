#!/usr/bin/env bash
# Runs a single-node Kubernetes cluster in its own namespaces and cgroups, with its files in DIR.
#
#   node.sh DIR up                 start the cluster, unless it is running
#   node.sh DIR run COMMAND...     run a command on the node, with the cluster's kubeconfig
#   node.sh DIR once COMMAND...    the same, but start the cluster first and delete it afterward
#   node.sh DIR down               delete the cluster, except for DIR/logs
#
# `cargo xtask kube` installs the programs, and sets PATH and CNI_PATH for `up`. The node has no
# route to the host's network, so it cannot pull images. The script needs root and cgroup v1.
set -euo pipefail

[ $# -ge 2 ] || { sed -n '2,7s/^# \?//p' "$0"; exit 2; }
self=$(realpath "$0")
dir=$(realpath -m "$1")
verb=$2
shift 2
state=$dir/state
node=10.200.0.1
# A forgotten cluster stops using CPU time after three hours.
max_lifetime_seconds=10800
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

# Prints the host's PID of the node's init process. Fails if the cluster is not running.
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
        "subjectAltName=IP:$node,IP:10.96.0.1,DNS:kubernetes.default.svc,DNS:kubernetes.default.svc.cluster.local"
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
    cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "registry.k8s.io/pause:test"
restrict_oom_score_adj = true # lowering a score needs CAP_SYS_RESOURCE
disable_apparmor = true
cni = { bin_dir = "$CNI_PATH", conf_dir = "$state/cni" }
END
    mkdir cni
    cat >cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "isDefaultGateway": true,
  "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"}}]}
END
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

# Moves this process into a new child of each of its cgroups, so that their limits still apply.
enter_new_cgroups() {
    local controllers path mount group
    while IFS=: read -r _ controllers path; do
        mount=/sys/fs/cgroup/${controllers#name=}
        [ -n "$controllers" ] || mount=/sys/fs/cgroup/unified
        group=$mount${path%/}/kube-$$
        [ -d "$mount" ] && mkdir "$group" || continue
        echo "$group" >>"$state/cgroups"
        if [ "$controllers" = cpuset ]; then
            cat "$group/../cpuset.cpus" >"$group/cpuset.cpus"
            cat "$group/../cpuset.mems" >"$group/cpuset.mems"
        fi
        echo $BASHPID >"$group/cgroup.procs"
    done <<<"$(cat /proc/self/cgroup)"
}

start() { "$@" >"$dir/logs/$1.log" 2>&1 & }

init() {
    local controllers setting path
    [ $$ = 1 ] || die "init is an internal command"
    cd "$state"
    hostname node

    mount -t sysfs sysfs /sys
    mount -t tmpfs cgroup /sys/fs/cgroup
    for controllers in $(cut -d: -f2 /proc/self/cgroup); do
        mkdir "/sys/fs/cgroup/${controllers#name=}"
        mount -t cgroup -o "$controllers" cgroup "/sys/fs/cgroup/${controllers#name=}"
    done
    for path in /var/lib /var/log; do
        mkdir -p "$state$path"
        mount --bind "$state$path" $path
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
    ip link add node type bridge
    ip address add $node/24 dev node
    ip link set node up
    ip route add default dev node # Service addresses need a route before they are translated

    start containerd --config containerd.toml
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
    start kubelet --kubeconfig kubeconfig --config kubelet.yaml --node-ip $node
    start kube-proxy --kubeconfig kubeconfig --proxy-mode nftables --cluster-cidr 10.244.0.0/24 \
        --conntrack-max-per-core 0 --oom-score-adj 0
    start coredns -conf Corefile
    sleep $max_lifetime_seconds &
    wait $!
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
    /run/* | /var/lib/* | /var/log/*) die "the node has its own /run, /var/lib and /var/log; choose another directory" ;;
    esac
    down
    mkdir -p "$dir/logs"
    mkdir -m 700 "$state"
    touch "$state/cgroups"
    echo "$PATH" >"$state/path"
    (cd "$state" && create_certificates 2>"$dir/logs/openssl.log" && write_settings)
    (
        enter_new_cgroups
        # An inherited pipe or lock would stay open for as long as the cluster runs.
        for path in "/proc/$BASHPID/fd"/*; do
            descriptor=${path##*/}
            [ "$descriptor" -le 2 ] || exec {descriptor}>&-
        done
        exec setsid unshare --mount --net --pid --uts --ipc --cgroup --fork --mount-proc bash "$self" "$dir" init
    ) </dev/null >"$dir/logs/node.log" 2>&1 &
    await "the init process" pgrep -P $! -f ' init$'
    pgrep -P $! >"$state/pid"
    await "the node" run kubectl wait --for condition=Ready node/node --timeout 5s
    await "the default service account" run kubectl get serviceaccount default
}

# A cluster that was already running is not deleted.
once() {
    init_pid >/dev/null || trap down EXIT
    up
    run "$@"
}

case $verb in
up | run | once | down | init) "$verb" "$@" ;;
*) die "unknown command: $verb" ;;
esac
