apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: postrider
  labels:
    app.kubernetes.io/name: postrider
spec:
  maxUnavailable: 1
  # A relay is unready while a server is down, and that must not block the draining of a node.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: postrider
