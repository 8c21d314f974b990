apiVersion: v1
kind: Service
metadata:
  name: comlad-server
spec:
  # The address stays the same when the pod moves, so devices reconnect without a DNS query.
  type: ClusterIP
  selector:
    app.kubernetes.io/name: comlad
    app.kubernetes.io/component: server
  ports:
    - name: training
      port: 5757
      targetPort: training
    - name: metrics
      port: 9464
      targetPort: metrics
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: comlad-server
spec:
  serviceName: comlad-server
  replicas: 1            # a run has one server; a new pod resumes from the last checkpoint
  podManagementPolicy: Parallel  # otherwise a crashing pod is never replaced after a fix
  selector:
    matchLabels:
      app.kubernetes.io/name: comlad
      app.kubernetes.io/component: server
  template:
    metadata:
      labels:
        app.kubernetes.io/name: comlad
        app.kubernetes.io/component: server
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9464"
    spec:
      shareProcessNamespace: true  # as PID 1, the server would ignore SIGTERM during startup
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60  # time to checkpoint a large model
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001   # to read the key and write to the volume
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: server
          image: {{ image | tojson }}
          imagePullPolicy: IfNotPresent
          command: [comlad-server]
          args:
            - --experiment=/etc/comlad/experiment.toml
            - --listen=0.0.0.0:5757
            - --metrics=0.0.0.0:9464
            - --keys=/keys/server
            - --out=/out/run
            - --resume
            - --hold     # keep running for late devices, and so that the results can be copied
            - --log-format=json
          ports:
            - name: training
              containerPort: 5757
            - name: metrics
              containerPort: 9464
          # The server prepares the data before it listens.
          startupProbe:
            httpGet:
              path: /metrics
              port: metrics
            periodSeconds: 2
            failureThreshold: 150
          # /health would fail once the run has ended, but late devices must still reach the server.
          readinessProbe:
            httpGet:
              path: /metrics
              port: metrics
            periodSeconds: 10
            timeoutSeconds: 5
          # Tests TLS and the event loop that training uses. A server that hangs is restarted and
          # resumes from its last checkpoint.
          livenessProbe:
            exec:
              command: [comlad, watch, "127.0.0.1:5757", --keys, /keys/watcher, --once]
            periodSeconds: 60
            timeoutSeconds: 20
            failureThreshold: 5
          resources:
            requests:
              cpu: 500m
              memory: {{ server_memory.request }}
            limits:
              cpu: "2"
              memory: {{ server_memory.limit }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: experiment
              mountPath: /etc/comlad
              readOnly: true
            - name: server-key
              mountPath: /keys/server
              readOnly: true
            - name: watcher-key
              mountPath: /keys/watcher
              readOnly: true
            - name: out
              mountPath: /out
            - name: tmp
              mountPath: /tmp
            {# Only the files that the experiment refers to, not the whole volume. #}
            {% for path in on_volume %}
            - name: data
              mountPath: {{ ("/data/" ~ path) | tojson }}
              subPath: {{ path | tojson }}
              readOnly: true
            {% endfor %}
      volumes:
        - name: experiment
          configMap:
            name: comlad-experiment
        - name: server-key
          secret:
            secretName: comlad-server
            defaultMode: 0440
        - name: watcher-key
          secret:
            secretName: comlad-watcher
            defaultMode: 0440
        - name: tmp
          emptyDir:
            sizeLimit: 16Mi
        - name: out
          persistentVolumeClaim:
            claimName: comlad-results
        {% if on_volume %}
        - name: data
          persistentVolumeClaim:
            claimName: comlad-data
            readOnly: true
        {% endif %}
---
# Not a volumeClaimTemplate: that volume would outlive the StatefulSet and keep old checkpoints.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: comlad-results
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: {{ results_size }}
