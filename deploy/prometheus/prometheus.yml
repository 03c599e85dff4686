# The targets are the nodes of compose.yaml. For any other cluster, replace them with your own.
global:
  scrape_interval: 15s
  scrape_timeout: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: microos
    # Each target serves the metrics of the whole cluster, including clients and all workers.
    metrics_path: /metrics/cluster
    # Keep each process's own `instance` label. All targets then write to the same series, so
    # nothing is counted twice.
    honor_labels: true
    static_configs:
      # List several nodes, so that monitoring survives the loss of one. If their scrapes overlap,
      # Prometheus warns about out-of-order samples and drops the older one, which loses no counts.
      - targets: ["microos-1:7980", "microos-2:7980", "microos-3:7980"]
