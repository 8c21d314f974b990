# The configuration for `docker compose --profile metrics up`. To scrape other servers, add their
# --metrics addresses as targets.
global:
  scrape_interval: 5s

scrape_configs:
  - job_name: comlad
    static_configs:
      - targets: ["server:9464"]
