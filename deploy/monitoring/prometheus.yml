# Sample Prometheus configuration for the cluster of ../three-machines.toml. See docs/operations/monitoring.md.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # Use one job for each cluster. The alerts and the dashboard expect its name to start with
  # "arustio".
  - job_name: arustio
    static_configs:
      # List every server, of any role. Each must set `http.listen` to an address that Prometheus
      # can reach, because the default is loopback.
      - targets: ["node1:7413", "node2:7413", "node3:7413"]
