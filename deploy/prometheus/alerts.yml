# Alert rules for Outrigger. tests/monitoring/ makes each of them trigger.
groups:
  - name: outrigger
    rules:
      - alert: OutriggerNoCoordinator
        expr: >-
          count by (job) (up{job=~"outrigger.*", job!~"outrigger.pg.*"})
          unless on (job) outrigger_coordinator_epoch
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: No coordinator is active, so no content can fail over
          description: Run `outrigger state`. If its host is lost, run `outrigger standby activate`.

      - alert: OutriggerContentUnavailable
        expr: outrigger_content_writable == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: Content {{ $labels.content }} takes no writes
          description: Run `outrigger state -e`.

      - alert: OutriggerReplicaOut
        expr: outrigger_instance_in_sync * outrigger_instance_up == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: The replica of content {{ $labels.content }} on {{ $labels.host }} is down or not in sync
          description: Run `outrigger state -e`, then `outrigger recover`.

      - alert: OutriggerHostDown
        expr: outrigger_host_up == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The agent of {{ $labels.host }} does not answer
          description: Run `systemctl status outrigger-agent` on that host.

      - alert: OutriggerPrimaryChanged
        expr: changes(outrigger_content_epoch[10m]) > 0
        labels: { severity: info }
        annotations:
          summary: The primary of content {{ $labels.content }} has changed or restarted
          description: Run `outrigger catalog gp_configuration_history`.

      - alert: OutriggerRolesSwitched
        expr: outrigger_instance_primary{content!="-1"} > outrigger_instance_preferred_primary
        for: 1h
        labels: { severity: info }
        annotations:
          summary: The mirror of content {{ $labels.content }} on {{ $labels.host }} acts as primary
          description: Run `outrigger recover -r`.

      - alert: OutriggerProcessUnhealthy
        expr: outrigger_healthy == 0 or up{job=~"outrigger.*"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The process at {{ $labels.instance }} is unhealthy, or does not answer
          description: Read its page /health, and run `outrigger state -e` or `outrigger-pg state`.

      - alert: OutriggerProcessesRestart
        expr: increase(outrigger_agent_restarts_total[15m]) > 5
        labels: { severity: warning }
        annotations:
          summary: Processes on {{ $labels.host }} exit again and again
          description: Read instances/DBID.log in the data directory of the host's agent.

      - alert: OutriggerDiskFillsUp
        expr: >-
          outrigger_replica_free_bytes < 2^30
          or predict_linear(outrigger_replica_free_bytes[1h], 4 * 3600) < 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The disk of {{ $labels.instance }} has less than 1 GiB or four hours left
          description: Make room. Primaries retain log for absent mirrors until `outrigger recover`.

      - alert: OutriggerRetainedLogEndsSoon
        expr: outrigger_slot_left_seconds < 3600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Within an hour, a mirror of {{ $labels.instance }} will need a full recovery
          description: Run `outrigger recover` now.

      - alert: OutriggerRetentionNearLimit
        expr: outrigger_retention_bytes >= 0.75 * outrigger_retention_limit_bytes
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} will soon recycle log that its state retains"
          description: Let the consumers catch up, make room, or raise `slot_max_bytes`.

      - alert: OutriggerLogCorruption
        expr: >-
          increase(outrigger_wal_scrub_corrupt_ranges_total[1h]) > 0
          or increase(outrigger_replica_repaired_ranges_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: The log of {{ $labels.instance }} had corrupt bytes
          description: Check the disk. `outrigger state -e` shows what could not be repaired.

      - alert: OutriggerFileLimitNear
        expr: process_open_fds{job=~"outrigger.*"} / process_max_fds > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The process at {{ $labels.instance }} uses over 80% of its file descriptors
          description: Look for a client that leaks connections, or raise LimitNOFILE in the unit.

      - alert: OutriggerCertificateEnds
        expr: >-
          min by (job, host) (outrigger_certificate_expiry_timestamp_seconds{host!=""})
          < time() + 30 * 86400
        labels: { severity: warning }
        annotations:
          summary: A certificate of {{ $labels.host }} expires on {{ $value | humanizeTimestamp }}
          description: Renew it with `outrigger cert`. The new files need no restart.

      - alert: OutriggerRevocationListsDiffer
        expr: outrigger_cluster_revocation_lists > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A host still accepts a certificate that others have revoked
          description: Copy revoked.pem to the hosts that `outrigger state -e` names.

      - alert: OutriggerVoteMissing
        expr: outrigger_cluster_votes < outrigger_cluster_voters
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Only {{ $value }} of the voters vote
          description: Run `outrigger state -e`, which says how many more may be lost.

      - alert: OutriggerNoMajority
        expr: outrigger_cluster_votes * 2 <= (outrigger_cluster_voters > 0)
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: The voters have no majority, so failovers may be blocked
          description: Start the agents that `outrigger state -e` names.

      - alert: OutriggerArchiveLostObjects
        expr: outrigger_archive_lost_objects > 0
        labels: { severity: critical }
        annotations:
          summary: Objects of the archive are missing or corrupt
          description: Run `outrigger backup verify`, which names them and the moments that are left.

      - alert: OutriggerArchiveNotVerified
        expr: time() - outrigger_archive_verified_timestamp_seconds > 3 * 3600
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: No verification of the archive has succeeded lately
          description: Run `outrigger state -e`, which names the last error.

      - alert: OutriggerArchiveLags
        expr: outrigger_archive_needs_attention == 1 unless outrigger_archive_lost_objects > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: New commits do not reach the archive, or this second site
          description: Run `outrigger state -e`, which names the last error.

  - name: outrigger-pg
    rules:
      # A witness is never healthy, so one healthy node speaks for its group.
      - alert: OutriggerPgUnhealthy
        expr: >-
          count by (job) (up{job=~"outrigger.pg.*"})
          unless on (job) outrigger_pg_healthy == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The commits of PostgreSQL wait for {{ $labels.job }}, or are not protected
          description: Run `outrigger-pg state`.

      # Only nodes that hold the log have a timeline.
      - alert: OutriggerPgFindings
        expr: outrigger_pg_findings > 0 and outrigger_pg_timeline
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The node at {{ $labels.instance }} reports a problem
          description: Run `outrigger-pg state` on its host.
