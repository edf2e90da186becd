apiVersion: apps/v1
kind: Deployment
metadata:
  name: postrider
  labels:
    app.kubernetes.io/name: postrider
spec:
  # One streams, the other takes over as soon as the slot is free.
  replicas: 2
  # A relay is stopped only once its replacement is ready, so a broken version never interrupts delivery.
  strategy:
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: postrider
  template:
    metadata:
      labels:
        app.kubernetes.io/name: postrider
    spec:
      automountServiceAccountToken: false
      # Service links would inject POSTRIDER_* variables, which look like configuration.
      enableServiceLinks: false
      # More than limits.drain_timeout_ms.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: postrider
      containers:
        - name: postrider
          image: postrider
          env:
            - name: POSTRIDER_CONFIG
              value: /etc/postrider/postrider.toml
          ports:
            - name: http
              containerPort: 9465
          # Checks only the main loop, because a restart does not help when a server is down.
          livenessProbe:
            httpGet:
              path: /livez
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            httpGet:
              path: /readyz?standby=ok
              port: http
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests:
              cpu: 100m
              memory: 64Mi
            # limits.in_flight_bytes, and several times the largest row.
            limits:
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: configuration
              mountPath: /etc/postrider
              readOnly: true
            - name: passwords
              mountPath: /run/secrets/postrider
              readOnly: true
      volumes:
        - name: configuration
          configMap:
            name: postrider
        - name: passwords
          secret:
            secretName: postrider
            defaultMode: 0440
