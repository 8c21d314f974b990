apiVersion: v1
kind: Namespace
metadata:
  name: {{ namespace | tojson }}
  labels:
    # Admit only pods that meet the strictest Pod Security Standard.
    pod-security.kubernetes.io/enforce: restricted
