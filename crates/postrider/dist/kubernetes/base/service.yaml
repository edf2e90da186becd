# Exposes the health and metrics endpoints. Events do not pass through this service.
apiVersion: v1
kind: Service
metadata:
  name: postrider
  labels:
    app.kubernetes.io/name: postrider
spec:
  selector:
    app.kubernetes.io/name: postrider
  ports:
    - name: http
      port: 9465
      targetPort: http
  # Relays that are not ready must be scraped too.
  publishNotReadyAddresses: true
