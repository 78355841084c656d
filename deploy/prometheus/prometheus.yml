# Prometheus configuration for a cluster with TLS and authentication. See docs/operations/monitoring.md.
# File names are relative to this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: wharf
    scheme: https
    tls_config:
      ca_file: wharf-ca.crt
    authorization:
      credentials_file: wharf.token
    static_configs:
      - targets: ["wharf1:7413", "wharf2:7413", "wharf3:7413"]
