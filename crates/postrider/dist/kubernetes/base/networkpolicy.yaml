apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: postrider
  labels:
    app.kubernetes.io/name: postrider
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: postrider
  policyTypes: ["Ingress", "Egress"]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - port: http
  egress:
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
    # Postgres, and RabbitMQ with and without TLS.
    - ports:
        - port: 5432
        - port: 5671
        - port: 5672
    # RabbitMQ's management API with and without TLS, and traces over OTLP/HTTP.
    - ports:
        - port: 15671
        - port: 15672
        - port: 4318
