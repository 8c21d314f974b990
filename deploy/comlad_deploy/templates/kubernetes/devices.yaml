{% for name, job in jobs.items() %}
{# Only attackers get the experiment's seed and data, which omniscient attacks need. #}
{% set attacks = name == "byzantine" %}
{% if not loop.first %}
---
{% endif %}
# One pod per device, running {{ job.program }}.
apiVersion: batch/v1
kind: Job
metadata:
  name: comlad-{{ name }}
spec:
  completionMode: Indexed
  completions: {{ job.ids | length }}
  parallelism: {{ job.ids | length }}  # all at once, because the start of the run waits for the devices
  backoffLimitPerIndex: 20
  podFailurePolicy:
    rules:
      # A drained node does not count as a failure.
      - action: Ignore
        onPodConditions:
          - type: DisruptionTarget
            status: "True"
      # Exit status 2: an option is invalid, so a restart would not help.
      - action: FailIndex
        onExitCodes:
          containerName: device
          operator: In
          values: [2]
  template:
    metadata:
      labels:
        app.kubernetes.io/name: comlad
        app.kubernetes.io/component: device
    spec:
      restartPolicy: Never  # the Job creates a new pod with the same index
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 120  # time for a training script to save
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: comlad
              app.kubernetes.io/component: device
      # All pods of a Job share one template, so the Secret holds the keys of all its devices. Only
      # this init container mounts it. The device container gets a copy of its own key and data.
      initContainers:
        - name: key
          image: {{ image | tojson }}
          imagePullPolicy: IfNotPresent
          command: [sh, -euc]
          args:
            - |
              umask 077
              set -- {{ job.ids | join(" ") }}
              shift "$JOB_COMPLETION_INDEX"
              device=$1
              echo "$device" >/keys/device-id
              cp "/all/ca.pem" /keys/ca.pem
              cp "/all/device-$device.cert.pem" /keys/cert.pem
              cp "/all/device-$device.key.pem" /keys/key.pem
              {% if data %}
              cp -R {{ own_entry }} /own/
              {% endif %}
          resources:
            requests:
              cpu: 10m
              memory: 16Mi
            limits:
              cpu: 100m
              memory: 32Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: all-keys
              mountPath: /all
              readOnly: true
            - name: key
              mountPath: /keys
            {% if data %}
            - name: own
              mountPath: /own
            - name: data
              mountPath: /data
              readOnly: true
            {% endif %}
      containers:
        - name: device
          image: {{ image | tojson }}
          imagePullPolicy: IfNotPresent
          # The shell adds the pod's device ID, and then replaces itself with the program.
          command:
            - sh
            - -euc
            - |
              read -r COMLAD_DEVICE </keys/device-id
              export COMLAD_DEVICE
              exec "$0" --device="$COMLAD_DEVICE" "$@"
            - {{ job.program }}
          args:
            {% for word in job.arguments %}
            - {{ word | tojson }}
            {% endfor %}
          env:
            {% for variable, value in job.variables.items() %}
            - name: {{ variable }}
              value: {{ value | tojson }}
            {% endfor %}
          resources:
            requests:
              cpu: 50m
              memory: {{ job.memory.request }}
            limits:
              cpu: "1"
              memory: {{ job.memory.limit }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: key
              mountPath: /keys
              readOnly: true
            - name: files
              mountPath: /etc/comlad
              readOnly: true
            - name: state
              mountPath: /state
            - name: tmp
              mountPath: /tmp
            {% for path in on_volume if attacks %}
            - name: data
              mountPath: {{ ("/data/" ~ path) | tojson }}
              subPath: {{ path | tojson }}
              readOnly: true
            {% endfor %}
            {% if data %}
            - name: own
              mountPath: /own
              readOnly: true
            {% endif %}
      volumes:
        - name: files
          configMap:
            name: {{ "comlad-experiment" if attacks else "comlad-code" }}
            defaultMode: 0555  # a filter or a training script may be a program
        - name: tmp
          {% if has_script %}
          emptyDir: {}  # a training script may write temporary files of any size
          {% else %}
          emptyDir:
            sizeLimit: 16Mi
          {% endif %}
        - name: state  # the device's state and its dataset; they are lost with the pod
          emptyDir: {}
        - name: all-keys
          secret:
            secretName: comlad-{{ name }}
            defaultMode: 0440
        - name: key
          emptyDir:
            medium: Memory
            sizeLimit: 1Mi
        {% if data or (attacks and on_volume) %}
        - name: data
          persistentVolumeClaim:
            claimName: comlad-data
            readOnly: true
        {% endif %}
        {% if data %}
        - name: own
          emptyDir: {}
        {% endif %}
{% endfor %}
