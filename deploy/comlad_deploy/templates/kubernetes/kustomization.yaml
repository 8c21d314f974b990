apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

namespace: {{ namespace | tojson }}

# namespace.yaml is omitted, so that deleting a run does not delete the Secrets.
resources:
  - server.yaml
  - devices.yaml
  - network-policy.yaml

configMapGenerator:
  - name: comlad-experiment  # for the server and Byzantine devices
    files: {{ files | tojson }}
  - name: comlad-code        # for honest devices
    files: {{ code | tojson }}

labels:
  - pairs:
      app.kubernetes.io/part-of: comlad
    includeSelectors: false
    includeTemplates: true
