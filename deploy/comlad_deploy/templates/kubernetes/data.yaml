# A volume for large files and the devices' local data, and a pod for uploading them:
#
#     kubectl -n {{ namespace | tojson }} cp DIRECTORY/. comlad-upload:/data
#
# This file is not listed in kustomization.yaml, so deleting a run keeps the data.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: comlad-data
  namespace: {{ namespace | tojson }}
spec:
  accessModes: [ReadWriteMany]  # ReadWriteOnce is enough on a single node, as with kind
  resources:
    requests:
      storage: 10Gi
---
apiVersion: v1
kind: Pod
metadata:
  name: comlad-upload
  namespace: {{ namespace | tojson }}
spec:
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: 0
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: upload
      image: {{ image | tojson }}
      imagePullPolicy: IfNotPresent
      command: [sleep, infinity]
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
      volumeMounts:
        - name: data
          mountPath: /data
  volumes:
    - name: data
      persistentVolumeClaim:
        claimName: comlad-data
