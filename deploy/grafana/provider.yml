apiVersion: 1
providers:
  - name: microos
    type: file
    options:
      path: /etc/grafana/dashboards
