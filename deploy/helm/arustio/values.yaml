# The values of the Arustio chart, with their defaults. docs/operations/kubernetes.md is the guide.

# Replaces the prefix of all object names, which is otherwise derived from the release name.
fullnameOverride: ""
# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

# The image with arustio, arustio-server and arustio-csi.
image:
  repository: arustio/arustio
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # The names of Secrets for a private registry.
  pullSecrets: []

# Further labels for all pods.
podLabels: {}
# Further environment variables, as in a container's `env`, for the servers, the Jobs, the CSI
# controller and the mounters. Mounters do not get entries with `valueFrom`.
env: []
# The HTTP proxies through which the same pods reach stores and identity providers.
proxy:
  # For http:// and for https:// addresses, such as http://proxy.example.com:3128.
  http: ""
  https: ""
  # Further hosts, domains and networks that bypass the proxies. Names under .svc and clusterDomain,
  # loopback, and the clouds' instance metadata services always do.
  noProxy: []

# The cloud identity from which users get their access to mounts without a credentialsSecret. Only
# the metadata servers (service account FULLNAME-metadata), the pod for `mounts` and `helm test`
# (both FULLNAME-admin) have it.
identity:
  # The stores for which the servers may use it, such as s3://warehouse.
  allowedStores: []
  # Such as {eks.amazonaws.com/role-arn: ARN}.
  serviceAccountAnnotations: {}
  # Such as {azure.workload.identity/use: "true"}.
  podLabels: {}
  # As in a container's `env`.
  env: []
  # If set, the file /var/run/secrets/identity/token has a service account token with this audience.
  # This is for clusters in which no webhook adds one.
  tokenAudience: ""

# Stores to mount, and their grants. The Deployment FULLNAME-apply applies this list. It revokes every
# other grant on these mounts, and all grants of a mount that is removed. It never unmounts a store.
mounts: []
#  - path: /data
#    uri: s3://warehouse
#    readOnly: false
#    # See docs/reference/mount-options.md.
#    options:
#      endpoint: http://minio.minio.svc:9000
#    # A Secret in the release's namespace, with the keys access_key_id and secret_access_key
#    # (S3), account_key or sas_token (Azure), or service_account_key (Google Cloud Storage).
#    # Omit it for a store in identity.allowedStores.
#    credentialsSecret: warehouse
#    # Each grant has a serviceAccount (NAMESPACE/NAME), a user or a group. The access is read or
#    # write.
#    grants:
#      - {serviceAccount: ml/trainer, access: read}
#      - {group: research, access: write}

# Scheduled backups of the metadata, which the leader writes to a bucket.
backup:
  # Such as s3://backups/arustio. If it is empty, there are no backups.
  location: ""
  interval: 1h
  # As in `mounts`.
  options: {}
  # A Secret in the release's namespace, whose keys are secret options, as in `mounts`. Without it,
  # the servers use `identity`. They read it when they start.
  credentialsSecret: ""

# Indexed Jobs that load paths into the cache. Each entry creates a CronJob, which is suspended
# unless it has a schedule. Start one with: kubectl create job NAME --from cronjob/arustio-warmup-train
warmups: []
#  - name: train
#    paths: [/data/train]
#    # The number of pods, each of which loads a disjoint part of the files. Default: 4.
#    shards: 4
#    # The limit for each pod's reads from the store, per second. Default: none.
#    bandwidth: 100MiB
#    schedule: "0 5 * * *"

metadata:
  # 1, 3 or 5. Three tolerate the loss of one. See the guide before you change it in a running cluster.
  replicas: 3
  # The member IDs of the pods whose volumes were replaced, by ordinal, such as {"1": 6}. Every other
  # pod's ID is its ordinal plus 1.
  memberIds: {}
  storage:
    size: 10Gi
    # Default: the cluster's default class. "-" selects volumes without a class.
    storageClass: ""
  # How long a restarted server must be ready before an upgrade stops the next one.
  minReadySeconds: 10
  # "preferred" spreads the pods over nodes if possible. "required" needs a node for each pod.
  antiAffinity: preferred
  resources:
    requests: {cpu: 100m, memory: 512Mi}
    limits: {memory: 2Gi}
  # Further server settings, such as {log.filter: debug}. See docs/reference/server-settings.md.
  settings: {}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}
  priorityClassName: ""

block:
  # A StatefulSet caches on PersistentVolumeClaims, and a DaemonSet on directories of each node.
  kind: StatefulSet
  # The number of block nodes in a StatefulSet.
  replicas: 2
  # The cache disks of each block node. The first one also holds its identity and its audit log.
  # `capacity` limits the cached data; leave 1GiB of the disk free.
  disks:
    - name: cache
      capacity: 16GiB
      # For a StatefulSet. `storageClass` is optional, as in metadata.storage.
      size: 20Gi
      # For a DaemonSet, instead of `size`:
      # hostPath: /mnt/nvme0/arustio
  # The size of the memory cache. It counts against the memory limit.
  memoryCache: 512MiB
  # Lets volumes read from a block node on the same node through shared file descriptors. This needs
  # a hostPath directory for the socket, and an init container that changes its owner.
  sameHostReads: true
  minReadySeconds: 5
  antiAffinity: preferred
  resources:
    requests: {cpu: 100m, memory: 768Mi}
    limits: {memory: 2Gi}
  settings: {}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}
  priorityClassName: ""

# The S3 endpoint, a Deployment without the cluster key. It requires TLS and signed requests.
s3:
  enabled: true
  replicas: 2
  # The URL that clients use. Default: that of the Service.
  publicUrl: ""
  # A Secret of the type kubernetes.io/tls. Default: a certificate from Arustio's own CA.
  tlsSecret: ""
  service:
    type: ClusterIP
    annotations: {}
  antiAffinity: preferred
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 2Gi}
  settings: {}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}
  priorityClassName: ""

# The web console of the first metadata server. It requires TLS or a forwarded port, and a login.
console:
  enabled: true
  # The URL that browsers use. Default: http://127.0.0.1:7413, for `kubectl port-forward`.
  publicUrl: ""
  # A Secret of the type kubernetes.io/tls. Default: a self-signed certificate.
  tlsSecret: ""
  service:
    type: ClusterIP
    annotations: {}

# How the metadata servers verify service account tokens.
serviceAccountTokens:
  # The URL of the public keys. Default: the API server's /openid/v1/jwks.
  jwksUrl: ""

# The pods that apply `mounts`, run `warmups` and run `helm test`.
jobs:
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 1Gi}
  nodeSelector: {}
  tolerations: []

# Lets a node drain evict only one metadata server, one block node and one S3 server at a time.
podDisruptionBudgets: true

# A ServiceMonitor for the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}

# Limits which pods can connect to the servers. The release's own pods and its volumes always can.
networkPolicy:
  enabled: false
  # NetworkPolicy peers that may use the client ports (7411, 7412 and 7414).
  clients: []
  # NetworkPolicy peers that may use the port of the metrics and the console (7413).
  monitoring: []

# The CSI driver, which gives pods their volumes. See docs/guides/kubernetes-volumes.md.
csi:
  enabled: true
  # Each release in a Kubernetes cluster needs its own name.
  driverName: csi.arustio.io
  # Kubelet's --root-dir on the nodes.
  kubeletDir: /var/lib/kubelet
  # The lifetime of the service account tokens of volumes. Kubelet replaces a token after 80% of it.
  tokenExpirationSeconds: 3600
  # Storage classes that give each claim a directory under `mount`/`directory`. Kubernetes rejects
  # changes to an existing class, so add one with another name.
  storageClasses: []
  #  - name: arustio
  #    mount: /data
  #    directory: volumes
  #    reclaimPolicy: Retain   # With Delete, deleting a claim deletes its files from the store.
  #    uid: 1000               # The owner and group of files that have none.
  #    gid: 1000
  # The privileged driver on each node. The mounter has the same nodes and the same priority.
  node:
    resources:
      requests: {cpu: 10m, memory: 32Mi}
      limits: {memory: 256Mi}
    nodeSelector: {kubernetes.io/os: linux}
    tolerations: [{operator: Exists}]
    priorityClassName: system-node-critical
  # The pod on each node that runs a process for each volume. Changes apply once a node has no volumes.
  mounter:
    # What the scheduler reserves for all volumes of a node together. They can use more.
    requests: {cpu: 100m, memory: 256Mi}
  # The limits of one volume of one pod. Changes apply to new volumes.
  mount:
    # Its process is killed and replaced above this. A multiple of 1Gi. Its transfer buffers follow
    # the node's memory, up to a quarter of this.
    memoryLimit: 4Gi
    # For staging files and the read cache, on the node's ephemeral storage.
    cacheSize: 10Gi
  # The pod that creates and deletes the directories of claims. It runs if there is a storage class.
  controller:
    resources:
      requests: {cpu: 10m, memory: 32Mi}
      limits: {memory: 512Mi}
    nodeSelector: {}
    tolerations: []
  # Kubernetes' sidecar in the controller's pod.
  provisioner:
    image: registry.k8s.io/sig-storage/csi-provisioner:v6.4.1
    resources:
      requests: {cpu: 10m, memory: 32Mi}
      limits: {memory: 512Mi}
