"""`comlad compose`: the Docker Compose file of a server and N devices.

Each device is a service of its own, not a replica, because each mounts only the volumes with
its own key, state and data. The file works with both docker-compose 1.29 and `docker compose`.
"""

from comlad.config import require

__all__ = ["compose_file"]

_MAX_DEVICES = 1000  # Docker networks have about that many addresses; more devices share processes

# The places in the file where data of the devices' own is mentioned.
_OF_DATA = (
    *("option", "about_data", "needs_data", "data"),
    *("server_needs_data", "server_data", "all_data"),
)

_HEAD = """\
# A cluster in containers: a server, {count} devices, their keys, and a report.
# Written by: comlad compose --devices {count}{option}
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
{about_data}
x-comlad: &comlad
  image: ${{COMLAD_IMAGE:-comlad:local}}
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-device: &device
  <<: *comlad
  depends_on:
    keys: {{condition: service_completed_successfully}}{needs_data}
  restart: on-failure:5
  mem_limit: ${{DEVICE_MEMORY:-128m}}
  environment: &attack
    BYZANTINE: ${{BYZANTINE-8,9}}
    ATTACK: ${{ATTACK:-sign-flip}}
    ATTACK_PARAMETERS: ${{ATTACK_PARAMETERS-}}

services:
  # Creates missing keys. No other container sees the authority's key.
  keys:
    <<: *comlad
    build:
      context: ${{COMLAD_SOURCE:-../..}}
      dockerfile: deploy/docker/Dockerfile
      network: ${{BUILD_NETWORK:-host}}
      args:
        - PYTHON_IMAGE=${{PYTHON_IMAGE:-python:3.12-slim}}
        - EXTRAS=${{EXTRAS:-lab}}
        - PIP_INDEX_URL
        - PIP_EXTRA_INDEX_URL
        - PIP_TRUSTED_HOST
    command: [cluster-keys, "{count}"]
    user: "0:0"
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    network_mode: none
    mem_limit: 128m
    volumes:
      - key-authority:/keys
      - key-server:/keys/server
      - key-watcher:/keys/watcher
{keys}
{data}
  server:
    <<: *comlad
    depends_on:
      keys: {{condition: service_completed_successfully}}{server_needs_data}
    command: [cluster-server, "{count}"]
    restart: on-failure:5
    mem_limit: ${{SERVER_MEMORY:-512m}}
    stop_grace_period: 30s
    environment:
      <<: *attack
      ROUNDS: ${{ROUNDS:-1500}}
      TABLE: ${{TABLE:-5}}
      METRICS: metrics:9464
      PAGE: page:8080
    ports: ["127.0.0.1:${{PAGE_PORT:-8080}}:8080"]
    # Devices see neither page nor metrics, and requests for them are not among the counted bytes.
    # Docker publishes a port of the network whose name comes first, which has the page.
    networks:
      browser: {{aliases: [page]}}
      default:
      metrics: {{aliases: [metrics]}}
    volumes:
      - .:/experiment:ro
      - results:/results
      - key-server:/keys:ro
      - key-watcher:/watcher:ro{server_data}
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
      - ${{OUT:-./out}}:/out{all_data}

  prometheus:
    <<: *comlad
    profiles: [metrics]
    image: ${{PROMETHEUS_IMAGE:-prom/prometheus:v3.5.0}}
    mem_limit: 512m
    networks: [metrics]
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ${{COMLAD_SOURCE:-../..}}/deploy/metrics/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - prometheus:/prometheus

  # Without a password: only this host can connect, and viewers change nothing.
  grafana:
    <<: *comlad
    profiles: [metrics]
    image: ${{GRAFANA_IMAGE:-grafana/grafana:12.1.0}}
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
      - ${{COMLAD_SOURCE:-../..}}/deploy/metrics/grafana:/etc/grafana/provisioning:ro
      - grafana:/var/lib/grafana
"""

_ABOUT_DATA = """\
#
# Each device has data of its own, in a volume that no other device mounts, and the server has
# held-out samples. For files of yours, mount directories with samples.csv and held-out.csv in place
# of these volumes. The report has all data, to compare the model with that of each device alone,
# and no network.
"""

_DATA = """
  # Writes the files that are missing.
  data:
    <<: *comlad
    command: [cluster-data, "{count}"]
    user: "0:0"
    network_mode: none
    mem_limit: 512m
    environment:
      SPLIT: ${{SPLIT:-breast-cancer}}
    volumes:
{volumes}
"""

_DEVICE = """\
  device-{device}:
    <<: *device
    command: [cluster-device, "{device}", "{count}"]
    volumes: ["key-{device}:/keys:ro", "state-{device}:/state", ".:/experiment:ro"{data}]
"""

_VOLUMES = """\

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
"""


def compose_file(count: int, own_data: bool = False) -> str:
    """The text of compose.yaml.

    Args:
        count: The number of devices, from 1 to 1000; others raise ConfigError.
        own_data: Whether each device has data of its own, in a volume.
    """
    require(1 <= count <= _MAX_DEVICES, "--devices", count, f"must be from 1 to {_MAX_DEVICES}")
    devices = range(count)
    head = {
        "count": count,
        "keys": "\n".join(f"      - key-{device}:/keys/device-{device}" for device in devices),
        **dict.fromkeys(_OF_DATA, ""),
    }
    volumes = [f"{kind}-{device}" for kind in ("key", "state") for device in devices]
    mounts = [""] * count
    if own_data:
        owners = ["server", *(f"device-{device}" for device in devices)]
        volumes += [f"data-{owner}" for owner in owners]
        mounts = [f', "data-{owner}:/data/{owner}:ro"' for owner in owners[1:]]
        written = "\n".join(f"      - data-{owner}:/data/{owner}" for owner in owners)
        needed = "data: {condition: service_completed_successfully}"
        head |= {
            "option": " --own-data",
            "about_data": _ABOUT_DATA,
            "needs_data": f"\n    {needed}",
            "data": _DATA.format(count=count, volumes=written),
            "server_needs_data": f"\n      {needed}",
            "server_data": "\n      - data-server:/data/server:ro",
            "all_data": "".join(f"\n      - data-{owner}:/data/{owner}:ro" for owner in owners)
            + "\n    environment:\n      <<: *attack\n      ROUNDS: ${ROUNDS:-1500}",
        }
    services = "".join(
        "\n" + _DEVICE.format(device=device, count=count, data=mounts[device]) for device in devices
    )
    declared = "".join(f"  {volume}:\n" for volume in volumes)
    return _HEAD.format(**head) + services + _VOLUMES + declared
