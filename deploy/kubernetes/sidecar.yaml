# A pod that sees /data of the namespace at /mnt/data. Kubernetes 1.29 and later start the sidecar before
# the program and end it after it. Name your image and your metadata servers, then:
#   kubectl apply -f sidecar.yaml && kubectl logs -f arustio-reader
apiVersion: v1
kind: Pod
metadata:
  name: arustio-reader
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 60
  # The mount sees which programs still have a file open, and publishes it when the last one closes it.
  shareProcessNamespace: true
  initContainers:
    - name: mount
      image: arustio/arustio:local
      restartPolicy: Always
      command: ["arustio"]
      args: ["fuse", "mount", "--foreground", "-o", "allow_other,X-mount.mkdir", "/mnt/data", "/data"]
      env:
        - name: ARUSTIO_SERVER
          value: arustio:7411
        - name: XDG_CACHE_HOME
          value: /var/cache
      securityContext:
        # Kubernetes lets only such a container show its mounts to others.
        privileged: true
        runAsUser: 0
      startupProbe:
        exec:
          command: ["arustio", "fuse", "status", "/mnt/data"]
        periodSeconds: 1
        failureThreshold: 120
      resources:
        requests:
          memory: 512Mi
      volumeMounts:
        - name: shared
          mountPath: /mnt
          mountPropagation: Bidirectional
        - name: cache
          mountPath: /var/cache
  containers:
    - name: reader
      image: debian:bookworm-slim
      command: ["ls", "-l", "/mnt/data"]
      securityContext:
        runAsUser: 65534
        allowPrivilegeEscalation: false
      volumeMounts:
        - name: shared
          mountPath: /mnt
          mountPropagation: HostToContainer
  volumes:
    - name: shared
      emptyDir: {}
    # Files that could not be stored go with the pod; a persistent volume keeps them.
    - name: cache
      emptyDir: {}
