apiVersion: 1
providers:
  - name: Postrider
    type: file
    options:
      path: /etc/grafana/dashboards
