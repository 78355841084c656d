# Unit tests of alerts.yml: promtool test rules alerts.test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: only other jobs remain
    interval: 1m
    input_series:
      - {series: 'up{job="wharf", instance="a"}', values: 1x4 stale}
      - {series: 'up{job="node", instance="x"}', values: 1x20}
    alert_rule_test:
      - {alertname: WharfNotScraped, eval_time: 4m, exp_alerts: []}
      - alertname: WharfNotScraped
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Prometheus has no targets in a job whose name starts with wharf
              runbook_url: docs/operations/runbook.md#wharfnotscraped

  - name: one node stays down, another restarts, and another job is down
    interval: 1m
    input_series:
      - {series: 'up{job="wharf", instance="a"}', values: 1 0x9}
      - {series: 'up{job="wharf", instance="b"}', values: 1 1 1 0 1x6}
      - {series: 'up{job="node", instance="x"}', values: 0x10}
    alert_rule_test:
      - {alertname: WharfNodeDown, eval_time: 2m, exp_alerts: []}
      - alertname: WharfNodeDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, job: wharf, instance: a}
            exp_annotations:
              summary: a cannot be scraped
              runbook_url: docs/operations/runbook.md#wharfnodedown

  - name: a node forms a second cluster, while another job has its own
    interval: 1m
    input_series:
      - {series: 'wharf_cluster_info{job="wharf", instance="a", cluster_id="01"}', values: 1x9}
      - {series: 'wharf_cluster_info{job="wharf", instance="b", cluster_id="01"}', values: 1x2 stale}
      - {series: 'wharf_cluster_info{job="wharf", instance="b", cluster_id="02"}', values: _x4 1x5}
      - {series: 'wharf_cluster_info{job="wharf-eu", instance="c", cluster_id="03"}', values: 1x9}
    alert_rule_test:
      - {alertname: WharfTwoClusters, eval_time: 2m, exp_alerts: []}
      - alertname: WharfTwoClusters
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, job: wharf}
            exp_annotations:
              summary: The nodes of wharf belong to 2 different clusters
              runbook_url: docs/operations/runbook.md#wharftwoclusters

  - name: a cluster loses its leader while another cluster has one
    interval: 1m
    input_series:
      - {series: 'up{job="wharf", instance="a"}', values: 1x9}
      - {series: 'wharf_raft_is_leader{job="wharf", instance="a"}', values: 1 1 0x7}
      - {series: 'up{job="wharf-eu", instance="x"}', values: 1x9}
      - {series: 'wharf_raft_is_leader{job="wharf-eu", instance="x"}', values: 1x9}
    alert_rule_test:
      - {alertname: WharfNoLeader, eval_time: 2m, exp_alerts: []}
      - alertname: WharfNoLeader
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, job: wharf}
            exp_annotations:
              summary: wharf has no leader and cannot accept writes
              runbook_url: docs/operations/runbook.md#wharfnoleader

  - name: every node is down
    interval: 1m
    input_series:
      - {series: 'up{job="wharf", instance="a"}', values: 0x9}
      - {series: 'up{job="wharf", instance="b"}', values: 0x9}
    alert_rule_test:
      - alertname: WharfNoLeader
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: wharf}
            exp_annotations:
              summary: wharf has no leader and cannot accept writes
              runbook_url: docs/operations/runbook.md#wharfnoleader

  - name: two nodes cannot reach the third
    interval: 1m
    input_series:
      - {series: 'wharf_raft_peer_reachable{job="wharf", instance="a", peer="3"}', values: 1 0x9}
      - {series: 'wharf_raft_peer_reachable{job="wharf", instance="b", peer="3"}', values: 1 0x9}
      - {series: 'wharf_raft_peer_reachable{job="wharf", instance="a", peer="2"}', values: 1x10}
    alert_rule_test:
      - {alertname: WharfPeerUnreachable, eval_time: 2m, exp_alerts: []}
      - alertname: WharfPeerUnreachable
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, job: wharf, peer: "3"}
            exp_annotations:
              summary: Other members of wharf cannot reach node 3
              runbook_url: docs/operations/runbook.md#wharfpeerunreachable

  - name: a rolling restart, then constant elections
    interval: 1m
    input_series:
      - {series: 'wharf_raft_leader_changes_total{job="wharf", instance="a"}', values: 1x15 2 3 4x15 5+1x10}
    alert_rule_test:
      - {alertname: WharfFrequentLeaderChanges, eval_time: 20m, exp_alerts: []}
      - alertname: WharfFrequentLeaderChanges
        eval_time: 44m
        exp_alerts:
          - exp_labels: {severity: warning, job: wharf}
            exp_annotations:
              summary: wharf changed its leader more than 5 times in 15 minutes
              runbook_url: docs/operations/runbook.md#wharffrequentleaderchanges

  - name: a follower stays behind across a leader change
    interval: 1m
    input_series:
      - {series: 'wharf_raft_peer_lag_entries{job="wharf", instance="a", peer="3"}', values: 5000x2 stale}
      - {series: 'wharf_raft_peer_lag_entries{job="wharf", instance="b", peer="3"}', values: _ _ _ 6000x5}
      - {series: 'wharf_raft_peer_lag_entries{job="wharf", instance="a", peer="2"}', values: 40x9}
    alert_rule_test:
      - {alertname: WharfReplicationLag, eval_time: 4m, exp_alerts: []}
      - alertname: WharfReplicationLag
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: wharf, peer: "3"}
            exp_annotations:
              summary: Node 3 of wharf is 6000 log entries behind
              runbook_url: docs/operations/runbook.md#wharfreplicationlag

  - name: a standby stays behind across a leader change, and another recovers
    interval: 1m
    input_series:
      - {series: 'wharf_raft_standby_lag_seconds{job="wharf", instance="a", peer="4"}', values: 0 40 stale}
      - {series: 'wharf_raft_standby_lag_seconds{job="wharf", instance="b", peer="4"}', values: _ _ Inf Inf}
      - {series: 'wharf_raft_standby_lag_seconds{job="wharf", instance="a", peer="5"}', values: 0 40 0 0}
      - {series: 'wharf_alarm{job="wharf", instance="b", alarm="STANDBY_BEHIND"}', values: _ _ 1 1}
    alert_rule_test:
      - {alertname: WharfStandbyBehind, eval_time: 2m, exp_alerts: []}
      - {alertname: WharfAlarm, eval_time: 3m, exp_alerts: []}
      - alertname: WharfStandbyBehind
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, job: wharf, peer: "4"}
            exp_annotations:
              summary: Standby node 4 of wharf lacks more than 10 seconds of writes
              runbook_url: docs/operations/runbook.md#wharfstandbybehind

  - name: each alarm fires exactly one rule until it clears
    interval: 1m
    input_series:
      - {series: 'wharf_alarm{job="wharf", instance="a", alarm="DISK_FULL"}', values: 1 1 stale}
      - {series: 'wharf_alarm{job="wharf", instance="a", alarm="DISK_STALLED"}', values: 1 1 stale}
      - {series: 'wharf_alarm{job="wharf", instance="a", alarm="LOG_REVERTED"}', values: 1 1 stale}
      - {series: 'wharf_alarm{job="wharf", instance="a", alarm="NO_QUORUM"}', values: 1 1 stale}
      - {series: 'wharf_alarm{job="wharf", instance="a", alarm="STATE_DIVERGED"}', values: 1 1 stale}
      - {series: 'wharf_alarm{job="wharf", instance="a", alarm="CERTIFICATE_EXPIRING"}', values: 1 1 stale}
      - {series: 'wharf_alarm{job="wharf", instance="a", alarm="CLOCK_JUMP"}', values: 1 1 stale}
      - {series: 'wharf_alarm{job="wharf", instance="a", alarm="CLOCK_SKEW"}', values: 1 1 stale}
      - {series: 'wharf_alarm{job="wharf", instance="a", alarm="MEMORY_LIMIT"}', values: 1 1 stale}
      - {series: 'wharf_alarm{job="wharf", instance="a", alarm="NODE_WIPED"}', values: 1 1 stale}
    alert_rule_test:
      - alertname: WharfCriticalAlarm
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: wharf, instance: a, alarm: DISK_FULL}
            exp_annotations:
              summary: a has raised DISK_FULL
              runbook_url: docs/operations/runbook.md#wharfcriticalalarm
          - exp_labels: {severity: critical, job: wharf, instance: a, alarm: DISK_STALLED}
            exp_annotations:
              summary: a has raised DISK_STALLED
              runbook_url: docs/operations/runbook.md#wharfcriticalalarm
          - exp_labels: {severity: critical, job: wharf, instance: a, alarm: LOG_REVERTED}
            exp_annotations:
              summary: a has raised LOG_REVERTED
              runbook_url: docs/operations/runbook.md#wharfcriticalalarm
          - exp_labels: {severity: critical, job: wharf, instance: a, alarm: NO_QUORUM}
            exp_annotations:
              summary: a has raised NO_QUORUM
              runbook_url: docs/operations/runbook.md#wharfcriticalalarm
          - exp_labels: {severity: critical, job: wharf, instance: a, alarm: STATE_DIVERGED}
            exp_annotations:
              summary: a has raised STATE_DIVERGED
              runbook_url: docs/operations/runbook.md#wharfcriticalalarm
      - alertname: WharfAlarm
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: warning, job: wharf, instance: a, alarm: CERTIFICATE_EXPIRING}
            exp_annotations:
              summary: a has raised CERTIFICATE_EXPIRING
              runbook_url: docs/operations/runbook.md#wharfalarm
          - exp_labels: {severity: warning, job: wharf, instance: a, alarm: CLOCK_JUMP}
            exp_annotations:
              summary: a has raised CLOCK_JUMP
              runbook_url: docs/operations/runbook.md#wharfalarm
          - exp_labels: {severity: warning, job: wharf, instance: a, alarm: CLOCK_SKEW}
            exp_annotations:
              summary: a has raised CLOCK_SKEW
              runbook_url: docs/operations/runbook.md#wharfalarm
          - exp_labels: {severity: warning, job: wharf, instance: a, alarm: MEMORY_LIMIT}
            exp_annotations:
              summary: a has raised MEMORY_LIMIT
              runbook_url: docs/operations/runbook.md#wharfalarm
          - exp_labels: {severity: warning, job: wharf, instance: a, alarm: NODE_WIPED}
            exp_annotations:
              summary: a has raised NODE_WIPED
              runbook_url: docs/operations/runbook.md#wharfalarm
      - {alertname: WharfCriticalAlarm, eval_time: 3m, exp_alerts: []}
      - {alertname: WharfAlarm, eval_time: 3m, exp_alerts: []}

  - name: a slow disk, a fast disk with outliers, and an idle disk
    interval: 1m
    input_series:
      - {series: 'wharf_fsync_seconds_bucket{job="wharf", instance="a", le="0.1"}', values: 0+900x30}
      - {series: 'wharf_fsync_seconds_bucket{job="wharf", instance="a", le="1.0"}', values: 0+1000x30}
      - {series: 'wharf_fsync_seconds_bucket{job="wharf", instance="a", le="+Inf"}', values: 0+1000x30}
      - {series: 'wharf_fsync_seconds_bucket{job="wharf", instance="b", le="0.1"}', values: 0+995x30}
      - {series: 'wharf_fsync_seconds_bucket{job="wharf", instance="b", le="1.0"}', values: 0+1000x30}
      - {series: 'wharf_fsync_seconds_bucket{job="wharf", instance="b", le="+Inf"}', values: 0+1000x30}
      - {series: 'wharf_fsync_seconds_bucket{job="wharf", instance="c", le="0.1"}', values: 0+0x30}
      - {series: 'wharf_fsync_seconds_bucket{job="wharf", instance="c", le="1.0"}', values: 0+0x30}
      - {series: 'wharf_fsync_seconds_bucket{job="wharf", instance="c", le="+Inf"}', values: 0+0x30}
    alert_rule_test:
      - {alertname: WharfSlowFsync, eval_time: 9m, exp_alerts: []}
      - alertname: WharfSlowFsync
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: wharf, instance: a}
            exp_annotations:
              summary: The p99 of log flushes on a is above 100 ms
              runbook_url: docs/operations/runbook.md#wharfslowfsync

  - name: one disk is nearly full
    interval: 1m
    input_series:
      - {series: 'wharf_disk_free_bytes{job="wharf", instance="a"}', values: 20x15}
      - {series: 'wharf_disk_total_bytes{job="wharf", instance="a"}', values: 100x15}
      - {series: 'wharf_disk_free_bytes{job="wharf", instance="b"}', values: 30x15}
      - {series: 'wharf_disk_total_bytes{job="wharf", instance="b"}', values: 100x15}
    alert_rule_test:
      - {alertname: WharfDiskLow, eval_time: 9m, exp_alerts: []}
      - alertname: WharfDiskLow
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: warning, job: wharf, instance: a}
            exp_annotations:
              summary: a has 20% of its disk free
              runbook_url: docs/operations/runbook.md#wharfdisklow

  - name: packages fill the memory budget
    interval: 1m
    input_series:
      - {series: 'wharf_packages_bytes{job="wharf", instance="a"}', values: 70x14 85x15}
      - {series: 'wharf_memory_budget_bytes{job="wharf", instance="a"}', values: 100x30}
    alert_rule_test:
      - {alertname: WharfMemoryBudgetLow, eval_time: 14m, exp_alerts: []}
      - alertname: WharfMemoryBudgetLow
        eval_time: 26m
        exp_alerts:
          - exp_labels: {severity: warning, job: wharf}
            exp_annotations:
              summary: Packages use 85% of the memory budget of wharf
              runbook_url: docs/operations/runbook.md#wharfmemorybudgetlow

  - name: one node is near its memory limit, and another has no limit
    interval: 1m
    input_series:
      - {series: 'wharf_process_resident_memory_bytes{job="wharf", instance="a"}', values: 80x9 95x9}
      - {series: 'wharf_memory_limit_bytes{job="wharf", instance="a"}', values: 100x20}
      - {series: 'wharf_process_resident_memory_bytes{job="wharf", instance="b"}', values: 95x20}
      - {series: 'wharf_memory_limit_bytes{job="wharf", instance="b"}', values: 0x20}
    alert_rule_test:
      - {alertname: WharfMemoryHigh, eval_time: 9m, exp_alerts: []}
      - alertname: WharfMemoryHigh
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: wharf, instance: a}
            exp_annotations:
              summary: a uses 95% of its memory limit
              runbook_url: docs/operations/runbook.md#wharfmemoryhigh

  - name: the first backup is late
    interval: 1m
    input_series:
      - {series: 'wharf_last_backup_seconds{job="wharf", instance="a"}', values: 0x1700 102000x20}
    alert_rule_test:
      - {alertname: WharfBackupMissing, eval_time: 59m, exp_alerts: []}
      - alertname: WharfBackupMissing
        eval_time: 27h
        exp_alerts:
          - exp_labels: {severity: warning, job: wharf}
            exp_annotations:
              summary: wharf has never been backed up
              runbook_url: docs/operations/runbook.md#wharfbackupmissing
      - {alertname: WharfBackupOld, eval_time: 27h, exp_alerts: []}
      - {alertname: WharfBackupMissing, eval_time: 28h30m, exp_alerts: []}

  - name: backups stop, and a lagging node reports an older one
    interval: 1m
    input_series:
      - {series: 'wharf_last_backup_seconds{job="wharf", instance="a"}', values: 7200x1800}
      - {series: 'wharf_last_backup_seconds{job="wharf", instance="b"}', values: 1x1800}
    alert_rule_test:
      - {alertname: WharfBackupOld, eval_time: 27h, exp_alerts: []}
      - alertname: WharfBackupOld
        eval_time: 29h
        exp_alerts:
          - exp_labels: {severity: warning, job: wharf}
            exp_annotations:
              summary: The last backup of wharf is more than 26 hours old
              runbook_url: docs/operations/runbook.md#wharfbackupold

  - name: a certificate nears its end, another is short-lived, and a node has no TLS
    interval: 1m
    input_series:
      - {series: 'wharf_tls_certificate_expiry_seconds{job="wharf", instance="a"}', values: 605400x20}
      - {series: 'wharf_alarm{job="wharf", instance="a", alarm="CERTIFICATE_EXPIRING"}', values: 1x20}
      - {series: 'wharf_tls_certificate_expiry_seconds{job="wharf", instance="b"}', values: 86400x20}
      - {series: 'wharf_tls_certificate_expiry_seconds{job="wharf", instance="c"}', values: 0x20}
    alert_rule_test:
      - {alertname: WharfCertificateExpiring, eval_time: 9m, exp_alerts: []}
      - alertname: WharfCertificateExpiring
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: critical, job: wharf, instance: a}
            exp_annotations:
              summary: The certificate of a has less than 7 days left
              runbook_url: docs/operations/runbook.md#wharfcertificateexpiring

  - name: denials are rare, then frequent on two nodes
    interval: 1m
    input_series:
      - {series: 'wharf_auth_denials_total{job="wharf", instance="a"}', values: 0+1x19 20+4x20}
      - {series: 'wharf_auth_denials_total{job="wharf", instance="b"}', values: 0+1x19 20+4x20}
    alert_rule_test:
      - {alertname: WharfAuthDenials, eval_time: 19m, exp_alerts: []}
      - alertname: WharfAuthDenials
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, job: wharf}
            exp_annotations:
              summary: wharf denies more than 5 requests per minute
              runbook_url: docs/operations/runbook.md#wharfauthdenials

  - name: an audit record is lost
    interval: 1m
    input_series:
      - {series: 'wharf_audit_records_lost_total{job="wharf", instance="a"}', values: 0x4 1x30}
    alert_rule_test:
      - {alertname: WharfAuditRecordsLost, eval_time: 4m, exp_alerts: []}
      - alertname: WharfAuditRecordsLost
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: wharf, instance: a}
            exp_annotations:
              summary: a could not write audit records
              runbook_url: docs/operations/runbook.md#wharfauditrecordslost
      - {alertname: WharfAuditRecordsLost, eval_time: 25m, exp_alerts: []}

  - name: queues that are abandoned, slow, healthy and empty
    interval: 1m
    input_series:
      - {series: 'wharf_queue_packages{job="wharf", instance="a", queue="abandoned", state="ready"}', values: 7x30}
      - {series: 'wharf_queue_workers{job="wharf", instance="a", queue="abandoned"}', values: 0x30}
      - {series: 'wharf_queue_oldest_ready_seconds{job="wharf", instance="a", queue="abandoned"}', values: 0+60x30}
      - {series: 'wharf_queue_packages{job="wharf", instance="a", queue="slow", state="ready"}', values: 7x30}
      - {series: 'wharf_queue_workers{job="wharf", instance="a", queue="slow"}', values: 2x30}
      - {series: 'wharf_queue_oldest_ready_seconds{job="wharf", instance="a", queue="slow"}', values: 0+60x30}
      - {series: 'wharf_queue_packages{job="wharf", instance="a", queue="healthy", state="ready"}', values: 7x30}
      - {series: 'wharf_queue_workers{job="wharf", instance="a", queue="healthy"}', values: 2x30}
      - {series: 'wharf_queue_oldest_ready_seconds{job="wharf", instance="a", queue="healthy"}', values: 3x30}
      - {series: 'wharf_queue_packages{job="wharf", instance="a", queue="empty", state="ready"}', values: 0x30}
      - {series: 'wharf_queue_workers{job="wharf", instance="a", queue="empty"}', values: 0x30}
      - {series: 'wharf_queue_oldest_ready_seconds{job="wharf", instance="a", queue="empty"}', values: 0x30}
    alert_rule_test:
      - {alertname: WharfQueueWithoutWorkers, eval_time: 9m, exp_alerts: []}
      - alertname: WharfQueueWithoutWorkers
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: wharf, queue: abandoned}
            exp_annotations:
              summary: Queue abandoned has 7 ready packages and no workers
              runbook_url: docs/operations/runbook.md#wharfqueuewithoutworkers
      - {alertname: WharfQueueDelayed, eval_time: 15m, exp_alerts: []}
      - alertname: WharfQueueDelayed
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: wharf, queue: slow}
            exp_annotations:
              summary: A package in queue slow has been ready for more than 15 minutes
              runbook_url: docs/operations/runbook.md#wharfqueuedelayed

  - name: only new dead packages fire
    interval: 1m
    input_series:
      - {series: 'wharf_queue_packages{job="wharf", instance="a", queue="mail", state="dead"}', values: 3x4 5x40}
      - {series: 'wharf_queue_packages{job="wharf", instance="b", queue="mail", state="dead"}', values: 3x4 5x40}
      - {series: 'wharf_queue_packages{job="wharf", instance="a", queue="purged", state="dead"}', values: 9x4 0x40}
      - {series: 'wharf_queue_dead_letters{job="wharf", instance="a", queue="sync"}', values: 0x4 20x40}
      - {series: 'wharf_queue_dead_letters{job="wharf", instance="a", queue="redriven"}', values: 9x4 0x40}
      - {series: 'wharf_queue_died_total{job="wharf", instance="a", queue="consumed"}', values: 7x4 9x40}
    alert_rule_test:
      - {alertname: WharfDeadPackages, eval_time: 4m, exp_alerts: []}
      - alertname: WharfDeadPackages
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: wharf, queue: mail}
            exp_annotations:
              summary: Queue mail has new dead packages, at least 5
              runbook_url: docs/operations/runbook.md#wharfdeadpackages
          - exp_labels: {severity: warning, job: wharf, queue: sync}
            exp_annotations:
              summary: Queue sync has new dead packages, at least 20
              runbook_url: docs/operations/runbook.md#wharfdeadpackages
          - exp_labels: {severity: warning, job: wharf, queue: consumed}
            exp_annotations:
              summary: Queue consumed has new dead packages, at least 2
              runbook_url: docs/operations/runbook.md#wharfdeadpackages
      - {alertname: WharfDeadPackages, eval_time: 40m, exp_alerts: []}

  - name: the token loses its permission to read queues
    interval: 1m
    input_series:
      - {series: 'wharf_queues_not_shown{job="wharf", instance="a"}', values: 0x14 4x15}
    alert_rule_test:
      - {alertname: WharfQueuesNotMonitored, eval_time: 14m, exp_alerts: []}
      - alertname: WharfQueuesNotMonitored
        eval_time: 26m
        exp_alerts:
          - exp_labels: {severity: warning, job: wharf}
            exp_annotations:
              summary: The metrics of wharf omit 4 queues
              runbook_url: docs/operations/runbook.md#wharfqueuesnotmonitored

  - name: only a quota that stays exhausted fires
    interval: 1m
    input_series:
      - {series: 'wharf_quota_exhausted{job="wharf", instance="a", quota="shop/*"}', values: 1x10}
      - {series: 'wharf_quota_exhausted{job="wharf", instance="b", quota="shop/*"}', values: 1x10}
      - {series: 'wharf_quota_exhausted{job="wharf", instance="a", quota="burst/*"}', values: 1x2 0x7}
    alert_rule_test:
      - {alertname: WharfQuotaExhausted, eval_time: 2m, exp_alerts: []}
      - alertname: WharfQuotaExhausted
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: wharf, quota: shop/*}
            exp_annotations:
              summary: Quota shop/* is refusing submits
              runbook_url: docs/operations/runbook.md#wharfquotaexhausted

  - name: only work that stays parked fires, once per cluster
    interval: 1m
    input_series:
      - {series: 'wharf_parked_packages{job="wharf", instance="a"}', values: 3x10}
      - {series: 'wharf_parked_packages{job="wharf", instance="b"}', values: 3x10}
      - {series: 'wharf_parked_packages{job="burst", instance="c"}', values: 3x2 0x7}
      - {series: 'wharf_alarm{job="wharf", instance="a", alarm="WORK_PARKED"}', values: 1x10}
    alert_rule_test:
      - {alertname: WharfAlarm, eval_time: 2m, exp_alerts: []}
      - {alertname: WharfWorkParked, eval_time: 2m, exp_alerts: []}
      - alertname: WharfWorkParked
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: wharf}
            exp_annotations:
              summary: 3 packages of wharf are parked
              runbook_url: docs/operations/runbook.md#wharfworkparked
