# Lets the Prometheus Operator discover the server's metrics. This file is not listed in
# kustomization.yaml, because clusters without the operator do not support PodMonitor.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: comlad-server
  namespace: {{ namespace | tojson }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: comlad
      app.kubernetes.io/component: server
  podMetricsEndpoints:
    - port: metrics
      interval: 15s
