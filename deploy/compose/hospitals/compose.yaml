# A cluster in containers: a server, 5 devices, their keys, and a report.
# Written by: comlad compose --devices 5 --own-data
#
#   docker compose up                 trains, and writes a page and tables to ./out
#   docker compose down --volumes     deletes the run and the keys
#
# http://localhost:8080 shows the run while it is in progress, and ./out/run/page.html later.
# With --profile metrics before `up` and `down`, Grafana shows the run on http://127.0.0.1:3000, and
# Prometheus takes queries on http://127.0.0.1:9090.
#
# docker-compose 1.29 works too. The Byzantine devices, their attack and other settings are in
# .env, the rest of the experiment in experiment.toml. All containers that need them see the files
# beside it, such as data and Python files. `up` resumes an interrupted run.
#
# Each device has data of its own, in a volume that no other device mounts, and the server has
# held-out samples. For files of yours, mount directories with samples.csv and held-out.csv in place
# of these volumes. The report has all data, to compare the model with that of each device alone,
# and no network.

x-comlad: &comlad
  image: ${COMLAD_IMAGE:-comlad:local}
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-device: &device
  <<: *comlad
  depends_on:
    keys: {condition: service_completed_successfully}
    data: {condition: service_completed_successfully}
  restart: on-failure:5
  mem_limit: ${DEVICE_MEMORY:-128m}
  environment: &attack
    BYZANTINE: ${BYZANTINE-8,9}
    ATTACK: ${ATTACK:-sign-flip}
    ATTACK_PARAMETERS: ${ATTACK_PARAMETERS-}

services:
  # Creates missing keys. No other container sees the authority's key.
  keys:
    <<: *comlad
    build:
      context: ${COMLAD_SOURCE:-../..}
      dockerfile: deploy/docker/Dockerfile
      network: ${BUILD_NETWORK:-host}
      args:
        - PYTHON_IMAGE=${PYTHON_IMAGE:-python:3.12-slim}
        - EXTRAS=${EXTRAS:-lab}
        - PIP_INDEX_URL
        - PIP_EXTRA_INDEX_URL
        - PIP_TRUSTED_HOST
    command: [cluster-keys, "5"]
    user: "0:0"
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    network_mode: none
    mem_limit: 128m
    volumes:
      - key-authority:/keys
      - key-server:/keys/server
      - key-watcher:/keys/watcher
      - key-0:/keys/device-0
      - key-1:/keys/device-1
      - key-2:/keys/device-2
      - key-3:/keys/device-3
      - key-4:/keys/device-4

  # Writes the files that are missing.
  data:
    <<: *comlad
    command: [cluster-data, "5"]
    user: "0:0"
    network_mode: none
    mem_limit: 512m
    environment:
      SPLIT: ${SPLIT:-breast-cancer}
    volumes:
      - data-server:/data/server
      - data-device-0:/data/device-0
      - data-device-1:/data/device-1
      - data-device-2:/data/device-2
      - data-device-3:/data/device-3
      - data-device-4:/data/device-4

  server:
    <<: *comlad
    depends_on:
      keys: {condition: service_completed_successfully}
      data: {condition: service_completed_successfully}
    command: [cluster-server, "5"]
    restart: on-failure:5
    mem_limit: ${SERVER_MEMORY:-512m}
    stop_grace_period: 30s
    environment:
      <<: *attack
      ROUNDS: ${ROUNDS:-1500}
      TABLE: ${TABLE:-5}
      METRICS: metrics:9464
      PAGE: page:8080
    ports: ["127.0.0.1:${PAGE_PORT:-8080}:8080"]
    # Devices see neither page nor metrics, and requests for them are not among the counted bytes.
    # Docker publishes a port of the network whose name comes first, which has the page.
    networks:
      browser: {aliases: [page]}
      default:
      metrics: {aliases: [metrics]}
    volumes:
      - .:/experiment:ro
      - results:/results
      - key-server:/keys:ro
      - key-watcher:/watcher:ro
      - data-server:/data/server:ro
    healthcheck:
      test: [CMD, comlad, watch, "127.0.0.1:5757", --keys, /watcher, --once]
      interval: 15s
      timeout: 10s
      start_period: 30s

  # Waits for the end of the run. Its files get the owner of the output directory.
  report:
    <<: *comlad
    depends_on: [server]
    command: [cluster-report]
    user: "0:0"
    cap_add: [SETUID, SETGID]
    network_mode: none
    mem_limit: 768m
    volumes:
      - .:/experiment:ro
      - results:/results:ro
      - ${OUT:-./out}:/out
      - data-server:/data/server:ro
      - data-device-0:/data/device-0:ro
      - data-device-1:/data/device-1:ro
      - data-device-2:/data/device-2:ro
      - data-device-3:/data/device-3:ro
      - data-device-4:/data/device-4:ro
    environment:
      <<: *attack
      ROUNDS: ${ROUNDS:-1500}

  prometheus:
    <<: *comlad
    profiles: [metrics]
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.5.0}
    mem_limit: 512m
    networks: [metrics]
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ${COMLAD_SOURCE:-../..}/deploy/metrics/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - prometheus:/prometheus

  # Without a password: only this host can connect, and viewers change nothing.
  grafana:
    <<: *comlad
    profiles: [metrics]
    image: ${GRAFANA_IMAGE:-grafana/grafana:12.1.0}
    mem_limit: 512m
    networks: [metrics]
    ports: ["127.0.0.1:3000:3000"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_BASIC_ENABLED: "false"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_PLUGINS_PREINSTALL_DISABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/provisioning/dashboards/comlad.json
    volumes:
      - ${COMLAD_SOURCE:-../..}/deploy/metrics/grafana:/etc/grafana/provisioning:ro
      - grafana:/var/lib/grafana

  device-0:
    <<: *device
    command: [cluster-device, "0", "5"]
    volumes: ["key-0:/keys:ro", "state-0:/state", ".:/experiment:ro", "data-device-0:/data/device-0:ro"]

  device-1:
    <<: *device
    command: [cluster-device, "1", "5"]
    volumes: ["key-1:/keys:ro", "state-1:/state", ".:/experiment:ro", "data-device-1:/data/device-1:ro"]

  device-2:
    <<: *device
    command: [cluster-device, "2", "5"]
    volumes: ["key-2:/keys:ro", "state-2:/state", ".:/experiment:ro", "data-device-2:/data/device-2:ro"]

  device-3:
    <<: *device
    command: [cluster-device, "3", "5"]
    volumes: ["key-3:/keys:ro", "state-3:/state", ".:/experiment:ro", "data-device-3:/data/device-3:ro"]

  device-4:
    <<: *device
    command: [cluster-device, "4", "5"]
    volumes: ["key-4:/keys:ro", "state-4:/state", ".:/experiment:ro", "data-device-4:/data/device-4:ro"]

networks:
  browser:
  metrics:

volumes:
  results:
  prometheus:
  grafana:
  key-authority:
  key-server:
  key-watcher:
  key-0:
  key-1:
  key-2:
  key-3:
  key-4:
  state-0:
  state-1:
  state-2:
  state-3:
  state-4:
  data-server:
  data-device-0:
  data-device-1:
  data-device-2:
  data-device-3:
  data-device-4:
