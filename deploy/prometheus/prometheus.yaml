# The configuration for the Prometheus of deploy/compose.yaml. For your own Prometheus, copy the job and list your nodes' addresses.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yaml

scrape_configs:
  - job_name: mangrove
    static_configs:
      - targets: ["n1:7710", "n2:7710", "n3:7710"]

  # The members report on all followers. To scrape followers as well, use a job whose name does not begin with `mangrove`:
  # - job_name: followers
  #   dns_sd_configs:
  #     - {names: [follower], type: A, port: 7710}
