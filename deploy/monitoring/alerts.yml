# Prometheus alert rules for Arustio. See docs/operations/monitoring.md.
#
# The `job` label identifies a cluster. Only the leader exports values other than 0 for cluster-wide
# gauges, so the rules take their maximum. A critical alert means that requests fail, or soon will.
# A warning means that the cluster is slower or has lost redundancy.

groups:
  - name: arustio-availability
    rules:
      # Starting from `up` makes this alert fire even if no server can be scraped.
      - alert: ArustioNoLeader
        expr: count by (job) (up{job=~"arustio.*"}) unless on (job) arustio_meta_leading == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Cluster {{ $labels.job }} has no metadata leader, so it serves no requests.
          description: >-
            Start a majority of the metadata servers, and check that they can reach each other.
            `arustio admin doctor` and each server's /readyz show which ones are missing.

      - alert: ArustioServerDown
        expr: up{job=~"arustio.*"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Prometheus cannot scrape server {{ $labels.instance }}.
          description: >-
            Check that the server is running, and that Prometheus can reach its `http.listen`
            address. If you have removed the server, remove it from the scrape configuration too.

      - alert: ArustioMetadataServerDown
        expr: max by (job) (arustio_meta_members{state="down"}) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: >-
            The leader of cluster {{ $labels.job }} gets no response from {{ $value }} of its
            metadata servers.
          description: >-
            Another failure can cost the cluster its majority. Find the member with
            `arustio admin raft list`, and start or replace it.

      - alert: ArustioMetadataDiskLow
        expr: max by (job) (arustio_cluster_problems{code="disk_low"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Cluster {{ $labels.job }} has little space on {{ $value }} of its metadata disks.
          description: Find the disk with `arustio admin report`, and free space on it or enlarge it.

      - alert: ArustioMetadataDiskFull
        expr: max by (job) (arustio_cluster_problems{code="disk_full"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Cluster {{ $labels.job }} is below the reserve on {{ $value }} of its metadata disks.
          description: >-
            A server exits when its disk fills completely. Find the disk with
            `arustio admin report`, and free space on it or enlarge it.

      # Each election increases the term by at least one. A rolling restart of three servers causes
      # up to three elections.
      - alert: ArustioFrequentElections
        expr: max by (job) (changes(arustio_meta_term[15m])) > 5
        labels:
          severity: warning
        annotations:
          summary: Cluster {{ $labels.job }} had {{ $value }} elections in 15 minutes.
          description: >-
            Requests stall during each election. Check the metadata servers for restarts, CPU
            starvation, slow disks and packet loss.

      # This also covers the health checks that have no alert of their own, such as pending
      # operations that keep failing.
      - alert: ArustioClusterDegraded
        expr: max by (job) (arustio_cluster_health{status="degraded"}) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Cluster {{ $labels.job }} is degraded.
          description: Run `arustio admin doctor`, which prints each problem with its fix.

  - name: arustio-cache
    rules:
      - alert: ArustioBlockNodeDown
        expr: >-
          max by (job) (
            arustio_server_nodes{state="registered"}
            - ignoring (state) arustio_server_nodes{state="live"}
          ) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: >-
            The leader of cluster {{ $labels.job }} gets no heartbeats from {{ $value }} of its
            block nodes.
          description: >-
            Clients read that data from the store again. Find the node with
            `arustio admin node list`, and start it or remove it with `arustio admin node remove`.

      - alert: ArustioCacheUnreachable
        expr: max by (job) (arustio_clients_cache_unreachable) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            A live block node of cluster {{ $labels.job }} is unreachable for {{ $value }} of its
            clients.
          description: >-
            These clients bypass the node. Find their hosts with `arustio admin clients`, and check
            the firewall for the block port (7412 by default) and the node's `frames.advertise`.

      - alert: ArustioCacheDirectoryOff
        expr: sum by (job, instance) (arustio_block_directories_off) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            Block node {{ $labels.instance }} cannot write to {{ $value }} of its cache directories.
          description: >-
            The node's log has the directory and the reason. Free space on that disk, mount it
            again or replace it. The node retries by itself.

      - alert: ArustioCacheCorruption
        expr: sum by (job, instance) (increase(arustio_block_corruptions_total[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: Block node {{ $labels.instance }} has dropped corrupt blocks in the last hour.
          description: >-
            No data is lost, because clients fetch these blocks from the store again. A power
            failure can cause this once. If it recurs, replace the node's disk.

  - name: arustio-requests
    rules:
      # Stores fail a few requests in normal operation, and clients retry those. The thresholds are
      # those of `arustio admin report`.
      - alert: ArustioStoreErrors
        expr: >-
          sum by (job, mount) (increase(arustio_clients_ufs_errors_total[5m]))
          / sum by (job, mount) (increase(arustio_clients_ufs_requests_total[5m])) >= 0.05
          and sum by (job, mount) (increase(arustio_clients_ufs_errors_total[5m])) >= 10
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of the requests to the store of mount
            {{ $labels.mount }} in cluster {{ $labels.job }} fail.
          description: >-
            Check the store and the mount's credentials with `arustio admin doctor`.
            `arustio admin clients` shows which clients are affected.

      # Status 501 is for S3 features that the endpoint does not implement.
      - alert: ArustioS3Errors
        expr: >-
          sum by (job, instance) (increase(arustio_s3_requests_total{status=~"50[0234]"}[5m]))
          / sum by (job, instance) (increase(arustio_s3_requests_total[5m])) >= 0.05
          and
          sum by (job, instance) (increase(arustio_s3_requests_total{status=~"50[0234]"}[5m])) >= 10
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: >-
            The S3 endpoint of {{ $labels.instance }} fails {{ $value | humanizePercentage }} of its
            requests with a server error.
          description: >-
            Run `arustio admin doctor`. If the cluster and the stores are healthy, the endpoint is
            probably at one of its limits; see its log and the `s3` settings.

  - name: arustio-security
    rules:
      # The certificates that the cluster issues last at least a day and are renewed hourly.
      - alert: ArustioCertificateExpiring
        expr: arustio_server_certificate_expiry_timestamp_seconds - time() < 12 * 3600
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: >-
            The {{ $labels.role }} certificate of {{ $labels.instance }} has expired or expires
            within 12 hours.
          description: >-
            Connections fail once it has expired. If it comes from a file, replace that file.
            Otherwise check the server's clock, and its log for failed renewals.

      # The second condition excludes the short-lived certificates that are being renewed.
      - alert: ArustioCertificateNotRenewed
        expr: >-
          arustio_server_certificate_expiry_timestamp_seconds - time() < 14 * 86400
          and arustio_server_certificate_expiry_timestamp_seconds
          == arustio_server_certificate_expiry_timestamp_seconds offset 3h
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            The {{ $labels.role }} certificate of {{ $labels.instance }} expires within 14 days and
            is not being renewed.
          description: >-
            If it comes from a file, replace that file. Otherwise check the server's log for failed
            renewals.

      # The delay excludes tokens that are issued for less than a day. The range bridges elections.
      - alert: ArustioTokenExpiring
        expr: max by (job) (max_over_time(arustio_cluster_problems{code="token_expiring"}[5m])) > 0
        for: 1d
        labels:
          severity: warning
        annotations:
          summary: An access token of cluster {{ $labels.job }} expires within 14 days.
          description: >-
            Find the user with `arustio admin report`. Unless the expiry is intended, replace the
            token with `arustio admin user rotate-token`.

      - alert: ArustioAuditRecordsDropped
        expr: increase(arustio_server_audit_dropped_records_total[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: Server {{ $labels.instance }} has dropped audit records.
          description: >-
            Check that the disk of its audit log is neither full nor slow, and search the log for a
            flood of denied requests.

      # The delay covers the first backup of a new cluster.
      - alert: ArustioBackupOverdue
        expr: >-
          time() - max by (job) (arustio_meta_backup_last_success_timestamp_seconds)
          > 2 * (max by (job) (arustio_meta_backup_interval_seconds) > 0)
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: The newest backup of {{ $labels.job }} is more than two intervals old.
          description: >-
            `arustio admin report` shows the last error. Check that the metadata servers can write
            to backup.location, and that it has free space.
