# Unit tests of deploy/monitoring/alerts.yml, for `promtool test rules`. Each check lists all alerts
# that fire at that time, with their number of instances. Samples are one minute apart.

rule_files:
  - ../../../../deploy/monitoring/alerts.yml

tests:
  - name: all servers are down, next to a healthy cluster and an unrelated job
    interval: 1m
    input_series:
      - series: 'up{job="arustio", instance="a"}'
        values: 1 1 0x10
      - series: 'arustio_meta_leading{job="arustio", instance="a"}'
        values: 1 1 stale
      - series: 'up{job="arustio-other", instance="b"}'
        values: 1x12
      - series: 'arustio_meta_leading{job="arustio-other", instance="b"}'
        values: 1x12
      - series: 'up{job="node", instance="c"}'
        values: 0x12
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="ArustioNoLeader"}', value: 1 }
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="ArustioNoLeader"}', value: 1 }
          - { labels: '{alertname="ArustioServerDown"}', value: 1 }

  - name: a leader failover is silent
    interval: 1m
    input_series:
      - series: 'up{job="arustio", instance="a"}'
        values: 1 1 0 1 1
      - series: 'arustio_meta_leading{job="arustio", instance="a"}'
        values: 1 1 stale 0 0
      - series: 'up{job="arustio", instance="b"}'
        values: 1x4
      - series: 'arustio_meta_leading{job="arustio", instance="b"}'
        values: 0 0 0 1 1
      - series: 'arustio_meta_term{job="arustio", instance="b"}'
        values: 1 1 1 2 2
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 3m
        exp_samples: []

  - name: a server stays down while the leader changes
    interval: 1m
    input_series:
      - series: 'arustio_meta_members{job="arustio", instance="a", state="down"}'
        values: 1 0x20
      - series: 'arustio_meta_members{job="arustio", instance="b", state="down"}'
        values: 0 1x20
      - series: 'arustio_server_nodes{job="arustio", instance="a", state="registered"}'
        values: 3 0x20
      - series: 'arustio_server_nodes{job="arustio", instance="a", state="live"}'
        values: 2 0x20
      - series: 'arustio_server_nodes{job="arustio", instance="b", state="registered"}'
        values: 0 3x20
      - series: 'arustio_server_nodes{job="arustio", instance="b", state="live"}'
        values: 0 2x20
      - series: 'arustio_cluster_health{job="arustio", instance="a", status="degraded"}'
        values: 1 0x20
      - series: 'arustio_cluster_health{job="arustio", instance="b", status="degraded"}'
        values: 0 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="ArustioMetadataServerDown"}', value: 1 }
          - { labels: '{alertname="ArustioBlockNodeDown"}', value: 1 }
      - expr: *firing
        eval_time: 14m
        exp_samples:
          - { labels: '{alertname="ArustioMetadataServerDown"}', value: 1 }
          - { labels: '{alertname="ArustioBlockNodeDown"}', value: 1 }
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="ArustioMetadataServerDown"}', value: 1 }
          - { labels: '{alertname="ArustioBlockNodeDown"}', value: 1 }
          - { labels: '{alertname="ArustioClusterDegraded"}', value: 1 }

  - name: the sixth election in 15 minutes fires
    interval: 1m
    input_series:
      - series: 'arustio_meta_term{job="arustio", instance="a"}'
        values: 1+1x6 7x20
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ArustioFrequentElections"}', value: 1 }
      - expr: *firing
        eval_time: 25m
        exp_samples: []

  - name: lasting cache faults fire after five minutes
    interval: 1m
    input_series:
      - series: 'arustio_clients_cache_unreachable{job="arustio", instance="a"}'
        values: 2x10
      - series: 'arustio_block_directories_off{job="arustio", instance="a", tier="disk"}'
        values: 1x10
      - series: 'arustio_block_directories_off{job="arustio", instance="b", tier="disk"}'
        values: 0x10
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="ArustioCacheUnreachable"}', value: 1 }
          - { labels: '{alertname="ArustioCacheDirectoryOff"}', value: 1 }

  - name: one corrupt block or lost audit record fires for a while
    interval: 1m
    input_series:
      - series: 'arustio_block_corruptions_total{job="arustio", instance="a", tier="disk"}'
        values: 0 0 1x70
      - series: 'arustio_server_audit_dropped_records_total{job="arustio", instance="a"}'
        values: 0 0 1x70
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="ArustioCacheCorruption"}', value: 1 }
          - { labels: '{alertname="ArustioAuditRecordsDropped"}', value: 1 }
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="ArustioCacheCorruption"}', value: 1 }
      - expr: *firing
        eval_time: 65m
        exp_samples: []

  - name: store errors need both a share (mounts 1 and 2) and a number (mounts 1 and 3)
    interval: 1m
    input_series:
      - series: 'arustio_clients_ufs_requests_total{job="arustio", instance="a", mount="1"}'
        values: 0+1000x10
      - series: 'arustio_clients_ufs_errors_total{job="arustio", instance="a", mount="1"}'
        values: 0+60x10
      - series: 'arustio_clients_ufs_requests_total{job="arustio", instance="a", mount="2"}'
        values: 0+1000x10
      - series: 'arustio_clients_ufs_errors_total{job="arustio", instance="a", mount="2"}'
        values: 0+40x10
      - series: 'arustio_clients_ufs_requests_total{job="arustio", instance="a", mount="3"}'
        values: 0+1x10
      - series: 'arustio_clients_ufs_errors_total{job="arustio", instance="a", mount="3"}'
        values: 0+1x10
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="ArustioStoreErrors"}', value: 1 }

  - name: only frequent server errors of the S3 endpoint fire
    interval: 1m
    input_series:
      - series: 'arustio_s3_requests_total{job="arustio", instance="a", status="200"}'
        values: 0+940x10
      - series: 'arustio_s3_requests_total{job="arustio", instance="a", status="503"}'
        values: 0+60x10
      - series: 'arustio_s3_requests_total{job="arustio", instance="b", status="404"}'
        values: 0+480x10
      - series: 'arustio_s3_requests_total{job="arustio", instance="b", status="501"}'
        values: 0+480x10
      - series: 'arustio_s3_requests_total{job="arustio", instance="b", status="500"}'
        values: 0+40x10
      - series: 'arustio_s3_requests_total{job="arustio", instance="c", status="500"}'
        values: 0+1x10
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="ArustioS3Errors"}', value: 1 }

  - name: a metadata disk that fills fires a warning and then a critical alert
    interval: 1m
    input_series:
      - series: 'arustio_cluster_problems{job="arustio", instance="a", code="disk_low"}'
        values: 1x9 0x5
      - series: 'arustio_cluster_problems{job="arustio", instance="a", code="disk_full"}'
        values: 0x9 1x5
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="ArustioMetadataDiskLow"}', value: 1 }
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - { labels: '{alertname="ArustioMetadataDiskFull"}', value: 1 }

  - name: an expiring token fires after a day, even if an election interrupts the metric
    interval: 1m
    input_series:
      - series: 'arustio_cluster_problems{job="arustio", instance="a", code="token_expiring"}'
        values: 1x600 0 1x900
    promql_expr_test:
      - expr: *firing
        eval_time: 23h
        exp_samples: []
      - expr: *firing
        eval_time: 1450m
        exp_samples:
          - { labels: '{alertname="ArustioTokenExpiring"}', value: 1 }

  - name: certificates that last a day and are renewed hourly, or last 20 days, are silent
    interval: 1m
    input_series:
      - series: 'arustio_server_certificate_expiry_timestamp_seconds{job="arustio", instance="a", role="metadata"}'
        values: 86400x59 90000x59 93600x59 97200x59 100800x59
      - series: 'arustio_server_certificate_expiry_timestamp_seconds{job="arustio", instance="a", role="s3"}'
        values: 1728000x300
    promql_expr_test:
      - expr: *firing
        eval_time: 270m
        exp_samples: []

  - name: a certificate that is not renewed fires a warning and then a critical alert
    interval: 1m
    input_series:
      - series: 'arustio_server_certificate_expiry_timestamp_seconds{job="arustio", instance="a", role="s3"}'
        values: 86400x800
    promql_expr_test:
      - expr: *firing
        eval_time: 180m
        exp_samples: []
      - expr: *firing
        eval_time: 190m
        exp_samples:
          - { labels: '{alertname="ArustioCertificateNotRenewed"}', value: 1 }
      - expr: *firing
        eval_time: 720m
        exp_samples:
          - { labels: '{alertname="ArustioCertificateNotRenewed"}', value: 1 }
      - expr: *firing
        eval_time: 730m
        exp_samples:
          - { labels: '{alertname="ArustioCertificateNotRenewed"}', value: 1 }
          - { labels: '{alertname="ArustioCertificateExpiring"}', value: 1 }

  - name: a backup is overdue after two intervals, unless backups are not scheduled
    interval: 1m
    input_series:
      - series: 'arustio_meta_backup_interval_seconds{job="arustio", instance="a"}'
        values: 3600x180
      - series: 'arustio_meta_backup_last_success_timestamp_seconds{job="arustio", instance="a"}'
        values: 60x180
      - series: 'arustio_meta_backup_interval_seconds{job="arustio-other", instance="b"}'
        values: 0x180
      - series: 'arustio_meta_backup_last_success_timestamp_seconds{job="arustio-other", instance="b"}'
        values: 0x180
    promql_expr_test:
      - expr: *firing
        eval_time: 150m
        exp_samples: []
      - expr: *firing
        eval_time: 155m
        exp_samples:
          - { labels: '{alertname="ArustioBackupOverdue"}', value: 1 }
