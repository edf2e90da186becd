# The base deployment plus a ServiceMonitor for the Prometheus operator.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../base
  - servicemonitor.yaml
