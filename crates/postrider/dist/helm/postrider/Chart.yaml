apiVersion: v2
name: postrider
description: Transactional outbox relays from PostgreSQL to RabbitMQ, with a standby for each database
type: application
version: 0.15.0
appVersion: 0.15.0
# The disruption budget needs unhealthyPodEvictionPolicy.
kubeVersion: ">=1.27.0-0"
