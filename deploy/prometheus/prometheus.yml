# Scrapes a PALM gateway and evaluates the alert rules next to this file:
#   prometheus --config.file deploy/prometheus/prometheus.yml
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: palm
    authorization:
      credentials_file: read-token # the file given to `palm gateway --read-token-file`
    static_configs:
      - targets: ["127.0.0.1:8080"]
