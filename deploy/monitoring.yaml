# Prometheus and Grafana, with the alerting rules and the dashboard. compose.yaml includes this
# file. For a cluster elsewhere, edit the targets in prometheus/prometheus.yml and run it alone.
name: microos

services:
  prometheus:
    image: prom/prometheus:v3.13.7
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus]
    user: "65534:65534"
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus:/etc/prometheus:ro
      - prometheus:/prometheus
  grafana:
    image: grafana/grafana:13.4.1
    restart: unless-stopped
    environment:
      GF_SECURITY_ADMIN_PASSWORD: ${GRAFANA_PASSWORD:?choose one and put it in deploy/.env}
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./grafana/datasource.yml:/etc/grafana/provisioning/datasources/microos.yml:ro
      - ./grafana/provider.yml:/etc/grafana/provisioning/dashboards/microos.yml:ro
      - ./grafana/dashboard.json:/etc/grafana/dashboards/microos.json:ro
      - grafana:/var/lib/grafana

volumes:
  prometheus:
  grafana:
