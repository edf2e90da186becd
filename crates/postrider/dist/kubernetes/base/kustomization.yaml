# Two relays, one of which streams while the other stands by. See docs/deployment.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - deployment.yaml
  - networkpolicy.yaml
  - poddisruptionbudget.yaml
  - service.yaml
configMapGenerator:
  - name: postrider
    files:
      - postrider.toml
