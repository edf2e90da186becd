# Example Prometheus configuration that scrapes the relays and loads the alert rules.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - postrider.rules.yml

scrape_configs:
  - job_name: postrider
    # With http.token_file:
    # authorization: {credentials_file: /etc/prometheus/postrider.token}
    static_configs:
      # http.listen of each relay; it has to be an address that Prometheus can reach.
      - targets: [postrider:9465]

  # PostriderQueueBehind watches the queues of the job with this name. List every node of the broker.
  # - job_name: postrider-queues
  #   metrics_path: /metrics/detailed
  #   params:
  #     family: [queue_coarse_metrics, channel_queue_metrics]
  #     vhost: [shop]
  #   static_configs:
  #     - targets: [rabbitmq:15692]

# To send alerts to Alertmanager:
# alerting:
#   alertmanagers:
#     - static_configs:
#         - targets: [alertmanager:9093]
