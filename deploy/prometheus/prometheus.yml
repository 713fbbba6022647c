# One job for each cluster. Replace sdw1 and sdw2 with the hosts of the coordinator and the standby.
# The ports are those of `metrics_port_offset = 10000`. Without `metrics_tls`, use http.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # The rules and the dashboard look at jobs whose name begins with `outrigger`.
  - job_name: outrigger
    scheme: https
    tls_config: &tls
      # The authority that has signed the certificates of `metrics_tls`.
      ca_file: pages-authority.pem
    static_configs:
      - targets: ["sdw1:17000", "sdw2:17000"]
    # The active coordinator lists all agents and instances.
    http_sd_configs:
      - { url: "https://sdw1:17000/targets", refresh_interval: 15s, tls_config: *tls }
      - { url: "https://sdw2:17000/targets", refresh_interval: 15s, tls_config: *tls }

  # One job for each group of `outrigger-pg`. The rules expect its name to begin like this.
  # - job_name: outrigger-pg
  #   static_configs:
  #     - targets: ["db1:7402", "db2:7402", "db3:7402"]
