# Denies all traffic to and from comlad's pods, except as allowed below. Has no effect unless the
# cluster's network plug-in enforces policies.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: comlad-nothing
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: comlad
  policyTypes: [Ingress, Egress]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: comlad-server
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: comlad
      app.kubernetes.io/component: server
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: comlad
              app.kubernetes.io/component: device
      ports:
        - port: 5757
          protocol: TCP
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - port: 9464
          protocol: TCP
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: comlad-devices
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: comlad
      app.kubernetes.io/component: device
  policyTypes: [Egress]
  egress:
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: comlad
              app.kubernetes.io/component: server
      ports:
        - port: 5757
          protocol: TCP
    - to:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: kube-system
          podSelector:
            matchLabels:
              k8s-app: kube-dns
      ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
