# Alert rules for Wharf. Each cluster needs its own scrape job, with a name that starts with `wharf`.
# See docs/operations/monitoring.md. Test changes with `promtool test rules alerts.test.yml`.
groups:
  - name: wharf-availability
    rules:
      - alert: WharfNotScraped
        expr: absent(up{job=~"wharf.*"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus has no targets in a job whose name starts with wharf"
          runbook_url: docs/operations/runbook.md#wharfnotscraped

      - alert: WharfNodeDown
        expr: up{job=~"wharf.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          runbook_url: docs/operations/runbook.md#wharfnodedown

      # This starts from `up`, so that it also fires when no node reports anything.
      - alert: WharfNoLeader
        expr: count by (job) (up{job=~"wharf.*"}) unless sum by (job) (wharf_raft_is_leader) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader and cannot accept writes"
          runbook_url: docs/operations/runbook.md#wharfnoleader

      - alert: WharfTwoClusters
        expr: count by (job) (count by (job, cluster_id) (wharf_cluster_info)) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The nodes of {{ $labels.job }} belong to {{ $value }} different clusters"
          runbook_url: docs/operations/runbook.md#wharftwoclusters

      - alert: WharfPeerUnreachable
        expr: count by (job, peer) (wharf_raft_peer_reachable == 0)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Other members of {{ $labels.job }} cannot reach node {{ $labels.peer }}"
          runbook_url: docs/operations/runbook.md#wharfpeerunreachable

      - alert: WharfFrequentLeaderChanges
        expr: max by (job) (increase(wharf_raft_leader_changes_total[15m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} changed its leader more than 5 times in 15 minutes"
          runbook_url: docs/operations/runbook.md#wharffrequentleaderchanges

      - alert: WharfReplicationLag
        expr: max by (job, peer) (wharf_raft_peer_lag_entries) > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.peer }} of {{ $labels.job }} is {{ $value }} log entries behind"
          runbook_url: docs/operations/runbook.md#wharfreplicationlag

      # The lag is infinite while it is unknown.
      - alert: WharfStandbyBehind
        expr: max by (job, peer) (wharf_raft_standby_lag_seconds) >= 10
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Standby node {{ $labels.peer }} of {{ $labels.job }} lacks more than 10 seconds of writes"
          runbook_url: docs/operations/runbook.md#wharfstandbybehind

      - alert: WharfCriticalAlarm
        expr: wharf_alarm{alarm=~"DISK_FULL|DISK_STALLED|LOG_REVERTED|NODE_STALE|NO_QUORUM|PAYLOAD_DAMAGED|REPLICATION_STALLED|STATE_DIVERGED|STORAGE_DAMAGED"}
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has raised {{ $labels.alarm }}"
          runbook_url: docs/operations/runbook.md#wharfcriticalalarm

      # All other alarms, including those that a later release adds.
      - alert: WharfAlarm
        expr: wharf_alarm{alarm!~"DISK_FULL|DISK_STALLED|LOG_REVERTED|NODE_STALE|NO_QUORUM|PAYLOAD_DAMAGED|REPLICATION_STALLED|STANDBY_BEHIND|STATE_DIVERGED|STORAGE_DAMAGED|WORK_PARKED"}
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has raised {{ $labels.alarm }}"
          runbook_url: docs/operations/runbook.md#wharfalarm

  - name: wharf-resources
    rules:
      # The threshold is a bucket bound. Between bounds, the quantile is only an estimate.
      - alert: WharfSlowFsync
        expr: histogram_quantile(0.99, rate(wharf_fsync_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 of log flushes on {{ $labels.instance }} is above 100 ms"
          runbook_url: docs/operations/runbook.md#wharfslowfsync

      - alert: WharfDiskLow
        expr: wharf_disk_free_bytes / wharf_disk_total_bytes < 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk free"
          runbook_url: docs/operations/runbook.md#wharfdisklow

      - alert: WharfMemoryBudgetLow
        expr: max by (job) (wharf_packages_bytes / (wharf_memory_budget_bytes > 0)) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Packages use {{ $value | humanizePercentage }} of the memory budget of {{ $labels.job }}"
          runbook_url: docs/operations/runbook.md#wharfmemorybudgetlow

      - alert: WharfMemoryHigh
        expr: wharf_process_resident_memory_bytes / (wharf_memory_limit_bytes > 0) > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory limit"
          runbook_url: docs/operations/runbook.md#wharfmemoryhigh

      - alert: WharfBackupMissing
        expr: max by (job) (wharf_last_backup_seconds) == 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has never been backed up"
          runbook_url: docs/operations/runbook.md#wharfbackupmissing

      - alert: WharfBackupOld
        expr: time() - (max by (job) (wharf_last_backup_seconds) > 0) > 26 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The last backup of {{ $labels.job }} is more than 26 hours old"
          runbook_url: docs/operations/runbook.md#wharfbackupold

  - name: wharf-security
    rules:
      # The alarm takes the certificate's lifetime into account, so short-lived certificates do not fire this constantly.
      - alert: WharfCertificateExpiring
        expr: |-
          wharf_tls_certificate_expiry_seconds - time() < 7 * 86400
          and on (job, instance) wharf_alarm{alarm="CERTIFICATE_EXPIRING"}
        labels: {severity: critical}
        annotations:
          summary: "The certificate of {{ $labels.instance }} has less than 7 days left"
          runbook_url: docs/operations/runbook.md#wharfcertificateexpiring

      - alert: WharfAuthDenials
        expr: sum by (job) (rate(wharf_auth_denials_total[5m])) * 60 > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} denies more than 5 requests per minute"
          runbook_url: docs/operations/runbook.md#wharfauthdenials

      - alert: WharfAuditRecordsLost
        expr: increase(wharf_audit_records_lost_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} could not write audit records"
          runbook_url: docs/operations/runbook.md#wharfauditrecordslost

  - name: wharf-queues
    rules:
      - alert: WharfQueueWithoutWorkers
        expr: |-
          max by (job, queue) (wharf_queue_packages{state="ready"}) > 0
          and max by (job, queue) (wharf_queue_workers) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.queue }} has {{ $value }} ready packages and no workers"
          runbook_url: docs/operations/runbook.md#wharfqueuewithoutworkers

      - alert: WharfQueueDelayed
        expr: |-
          min by (job, queue) (wharf_queue_oldest_ready_seconds) > 15 * 60
          and max by (job, queue) (wharf_queue_workers) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A package in queue {{ $labels.queue }} has been ready for more than 15 minutes"
          runbook_url: docs/operations/runbook.md#wharfqueuedelayed

      - alert: WharfDeadPackages
        expr: |-
          max by (job, queue) (wharf_queue_packages{state="dead"})
          > min by (job, queue) (min_over_time(wharf_queue_packages{state="dead"}[30m]))
          or
          max by (job, queue) (wharf_queue_dead_letters)
          > min by (job, queue) (min_over_time(wharf_queue_dead_letters[30m]))
          or
          max by (job, queue) (wharf_queue_died_total - min_over_time(wharf_queue_died_total[30m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.queue }} has new dead packages, at least {{ $value }}"
          runbook_url: docs/operations/runbook.md#wharfdeadpackages

      - alert: WharfQueuesNotMonitored
        expr: max by (job) (wharf_queues_not_shown) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The metrics of {{ $labels.job }} omit {{ $value }} queues"
          runbook_url: docs/operations/runbook.md#wharfqueuesnotmonitored

      - alert: WharfQuotaExhausted
        expr: max by (job, quota) (wharf_quota_exhausted) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Quota {{ $labels.quota }} is refusing submits"
          runbook_url: docs/operations/runbook.md#wharfquotaexhausted

      # A pipeline that drains can park packages briefly, so WharfAlarm ignores WORK_PARKED.
      - alert: WharfWorkParked
        expr: max by (job) (wharf_parked_packages) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} packages of {{ $labels.job }} are parked"
          runbook_url: docs/operations/runbook.md#wharfworkparked
