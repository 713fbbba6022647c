# For `promtool test rules`: the alerts that check.py cannot provoke within a minute.
rule_files: [../../deploy/prometheus/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - { series: 'outrigger_agent_restarts_total{instance="bad"}', values: 0+1x30 }
      - { series: 'outrigger_agent_restarts_total{instance="good"}', values: 9x20 10x9 }
      - { series: 'outrigger_replica_free_bytes{instance="bad"}', values: 1e11-1e9x30 }
      - { series: 'outrigger_replica_free_bytes{instance="good"}', values: 1e11-1e6x30 }
      - { series: 'outrigger_slot_left_seconds{instance="bad"}', values: 4000-60x30 }
      - { series: 'outrigger_slot_left_seconds{instance="good"}', values: 90000-60x30 }
      - { series: 'outrigger_retention_bytes{instance="bad"}', values: 80x30 }
      - { series: 'outrigger_retention_limit_bytes{instance="bad"}', values: 100x30 }
      - { series: 'outrigger_retention_bytes{instance="good"}', values: 70x30 }
      - { series: 'outrigger_retention_limit_bytes{instance="good"}', values: 100x30 }
      - { series: 'outrigger_wal_scrub_corrupt_ranges_total{instance="bad"}', values: 0x20 1x9 }
      - { series: 'outrigger_wal_scrub_corrupt_ranges_total{instance="good"}', values: 1x30 }
      - { series: 'outrigger_archive_needs_attention{instance="bad"}', values: 0x20 1x9 }
      - { series: 'outrigger_archive_needs_attention{instance="good"}', values: 0x27 1x2 }
      - { series: 'outrigger_archive_lost_objects{instance="lost"}', values: 0x28 1 }
      - { series: 'outrigger_archive_lost_objects{instance="good"}', values: 0x30 }
      - { series: 'outrigger_archive_verified_timestamp_seconds{instance="bad"}', values: -11000x30 }
      - { series: 'outrigger_archive_verified_timestamp_seconds{instance="good"}', values: 0x30 }
      - { series: 'process_open_fds{job="outrigger",instance="bad"}', values: 900x30 }
      - { series: 'process_max_fds{job="outrigger",instance="bad"}', values: 1024x30 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 29m
        exp_samples:
          - { labels: '{alertname="OutriggerProcessesRestart",instance="bad"}', value: 1 }
          - { labels: '{alertname="OutriggerDiskFillsUp",instance="bad"}', value: 1 }
          - { labels: '{alertname="OutriggerRetainedLogEndsSoon",instance="bad"}', value: 1 }
          - { labels: '{alertname="OutriggerRetentionNearLimit",instance="bad"}', value: 1 }
          - { labels: '{alertname="OutriggerLogCorruption",instance="bad"}', value: 1 }
          - { labels: '{alertname="OutriggerFileLimitNear",instance="bad"}', value: 1 }
          - { labels: '{alertname="OutriggerArchiveLostObjects",instance="lost"}', value: 1 }
          - { labels: '{alertname="OutriggerArchiveNotVerified",instance="bad"}', value: 1 }
          - { labels: '{alertname="OutriggerArchiveLags",instance="bad"}', value: 1 }

  - interval: 1m
    input_series:
      - { series: 'up{job="outrigger-pg",instance="good"}', values: 1x10 }
      - { series: 'outrigger_pg_healthy{job="outrigger-pg",instance="good"}', values: 1x10 }
      - { series: 'outrigger_pg_findings{job="outrigger-pg",instance="good"}', values: 0x10 }
      - { series: 'outrigger_pg_timeline{job="outrigger-pg",instance="good"}', values: 1x10 }
      - { series: 'up{job="outrigger-pg",instance="witness"}', values: 1x10 }
      - { series: 'outrigger_pg_healthy{job="outrigger-pg",instance="witness"}', values: 0x10 }
      - { series: 'outrigger_pg_findings{job="outrigger-pg",instance="witness"}', values: 1x10 }
      - { series: 'up{job="outrigger-pg-bad",instance="bad"}', values: 1x10 }
      - { series: 'outrigger_pg_healthy{job="outrigger-pg-bad",instance="bad"}', values: 0x10 }
      - { series: 'outrigger_pg_findings{job="outrigger-pg-bad",instance="bad"}', values: 1x10 }
      - { series: 'outrigger_pg_timeline{job="outrigger-pg-bad",instance="bad"}', values: 1x10 }
      - { series: 'up{job="outrigger",instance="standby"}', values: 1x10 }
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - { labels: '{alertname="OutriggerPgUnhealthy",job="outrigger-pg-bad"}', value: 1 }
          - { labels: '{alertname="OutriggerPgFindings",job="outrigger-pg-bad"}', value: 1 }
          - { labels: '{alertname="OutriggerNoCoordinator",job="outrigger"}', value: 1 }
