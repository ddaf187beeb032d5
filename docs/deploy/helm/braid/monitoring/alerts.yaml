# Written by docs/deploy/monitoring/make.sh.
groups:
- name: braid
  rules:
  - alert: BraidDown
    expr: "up{job=~\".*braid.*\"} == 0"
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} of {{ $labels.job }} is unreachable"
      runbook_url: docs/operations/alerts.md#braiddown
  - alert: BraidAllDown
    expr: "sum by (job) (up{job=~\".*braid.*\"}) == 0 or count by (job) (last_over_time(up{job=~\".*braid.*\"}[1d])) unless count by (job) (up{job=~\".*braid.*\"})"
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "No process of {{ $labels.job }} is reachable"
      runbook_url: docs/operations/alerts.md#braidalldown
  - alert: BraidNoLeader
    expr: "max by (job) (braid_placement_is_leader{job=~\".*braid.*\"}) == 0 or count by (job) (etcd_server_has_leader{job=~\".*braid.*\"} == 0 and on (job, instance) braid_placement_takes_part{job=~\".*braid.*\"}) >= count by (job) (etcd_server_has_leader{job=~\".*braid.*\"} == 1)"
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "Placement of {{ $labels.job }} has no leader: writes are unavailable"
      runbook_url: docs/operations/alerts.md#braidnoleader
  - alert: BraidTwoClusters
    expr: "sum by (job) (braid_placement_is_leader{job=~\".*braid.*\"}) > 1"
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "Two clusters run as {{ $labels.job }}: clients may read and write either"
      runbook_url: docs/operations/alerts.md#braidtwoclusters
  - alert: BraidLeaderChanges
    expr: "max by (job) (increase(etcd_server_leader_changes_seen_total{job=~\".*braid.*\"}[15m])) >= 4"
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "Placement of {{ $labels.job }} has had {{ $value | humanize }} leader changes in 15 minutes"
      runbook_url: docs/operations/alerts.md#braidleaderchanges
  - alert: BraidMemberWaits
    expr: "braid_placement_takes_part{job=~\".*braid.*\"} == 0"
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} is waiting to join the placement group"
      runbook_url: docs/operations/alerts.md#braidmemberwaits
  - alert: BraidNumbersStandStill
    expr: "max by (job) (braid_sequencer_behind{job=~\".*braid.*\"}) == 1"
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "Placement of {{ $labels.job }} is not allocating revisions: writes are unavailable"
      runbook_url: docs/operations/alerts.md#braidnumbersstandstill
  - alert: BraidInvariantBroken
    expr: "max_over_time(braid_broken_invariants_total{job=~\".*braid.*\"}[1h]) > 0"
    for: 0m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} has detected an invariant violation: {{ $labels.invariant }}"
      runbook_url: docs/operations/alerts.md#braidinvariantbroken
  - alert: BraidRequestsFail
    expr: "sum by (job) (rate(grpc_server_handled_total{job=~\".*braid.*\", grpc_code=~\"DataLoss|DeadlineExceeded|Internal|Unavailable|Unknown\"}[5m])) / sum by (job) (rate(grpc_server_handled_total{job=~\".*braid.*\"}[5m])) > 0.01"
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.job }} fail"
      runbook_url: docs/operations/alerts.md#braidrequestsfail
  - alert: BraidRequestsSlow
    expr: "histogram_quantile(0.99, sum by (le, job, grpc_method) (rate(grpc_server_handling_seconds_bucket{job=~\".*braid.*\", grpc_method=~\"DeleteRange|Put|Range|Txn\"}[5m]))) > 1"
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "The p99 latency of {{ $labels.grpc_method }} is {{ $value | humanizeDuration }} at {{ $labels.job }}"
      runbook_url: docs/operations/alerts.md#braidrequestsslow
  - alert: BraidConnectionsRefused
    expr: "rate(braid_connections_refused_total{job=~\".*braid.*\"}[5m]) > 0"
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} is rejecting connections for lack of memory or open files"
      runbook_url: docs/operations/alerts.md#braidconnectionsrefused
  - alert: BraidWatchesHeldBack
    expr: "braid_proxy_watch_held_back_seconds{job=~\".*braid.*\"} > 10"
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "Watches at {{ $labels.instance }} have been stalled for {{ $value | humanizeDuration }}"
      runbook_url: docs/operations/alerts.md#braidwatchesheldback
  - alert: BraidCertificateEndsSoon
    expr: "braid_certificate_expiry_timestamp_seconds{job=~\".*braid.*\"} - time() < 14 * 86400 unless braid_certificate_expiry_timestamp_seconds{job=~\".*braid.*\"} - time() > braid_certificate_lifetime_seconds{job=~\".*braid.*\"} / 4"
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "The certificate {{ $labels.file }} of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
      runbook_url: docs/operations/alerts.md#braidcertificateendssoon
  - alert: BraidCertificateEndsToday
    expr: "braid_certificate_expiry_timestamp_seconds{job=~\".*braid.*\"} - time() < 86400 unless braid_certificate_expiry_timestamp_seconds{job=~\".*braid.*\"} - time() > braid_certificate_lifetime_seconds{job=~\".*braid.*\"} / 10"
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "The certificate {{ $labels.file }} of {{ $labels.instance }} expires within a day, or has expired"
      runbook_url: docs/operations/alerts.md#braidcertificateendstoday
  - alert: BraidClientCertificateEndsSoon
    expr: "min by (job) (braid_client_certificate_expiry_timestamp_seconds{job=~\".*braid.*\"} > 0) - time() < 14 * 86400"
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "The certificate of a client of {{ $labels.job }} expires in {{ $value | humanizeDuration }}; braid admin health names it"
      runbook_url: docs/operations/alerts.md#braidclientcertificateendssoon
  - alert: BraidHandshakesFail
    expr: "increase(braid_client_handshakes_total{job=~\".*braid.*\",result=\"failed\"}[5m]) >= 18 >= ignoring (result) 9 * increase(braid_client_handshakes_total{job=~\".*braid.*\",result=\"accepted\"}[5m])"
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "Nearly all TLS handshakes of clients fail at {{ $labels.instance }}, because of a certificate"
      runbook_url: docs/operations/alerts.md#braidhandshakesfail
  - alert: BraidBackupBehind
    expr: "braid_backup_behind_seconds{job=~\".*braid.*\"} > 300"
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "The backup of {{ $labels.job }} lacks the last {{ $value | humanizeDuration }} of writes"
      runbook_url: docs/operations/alerts.md#braidbackupbehind
  - alert: BraidBackupLate
    expr: "max by (job) (braid_placement_backups_late{job=~\".*braid.*\"}) > 0"
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "Overdue backups of {{ $labels.job }}: {{ $value }}"
      runbook_url: docs/operations/alerts.md#braidbackuplate
  - alert: BraidStandbyBehind
    expr: "max by (job) (braid_placement_standby_late{job=~\".*braid.*\"}) > 0"
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "The standby {{ $labels.job }} lags behind its source, cannot load its backups, or differs from them"
      runbook_url: docs/operations/alerts.md#braidstandbybehind
  - alert: BraidReplicasDiffer
    expr: "max by (job) (braid_placement_regions_differing{job=~\".*braid.*\"}) > 0"
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "Regions of {{ $labels.job }} with inconsistent replicas: {{ $value }}"
      runbook_url: docs/operations/alerts.md#braidreplicasdiffer
  - alert: BraidStoreSilent
    expr: "max by (job) (braid_placement_stores{job=~\".*braid.*\", state=\"down\"}) > 0"
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "Stores of {{ $labels.job }} that send no heartbeats: {{ $value }}"
      runbook_url: docs/operations/alerts.md#braidstoresilent
  - alert: BraidRegionsWithoutLeader
    expr: "max by (job) (braid_placement_regions{job=~\".*braid.*\", state=\"leaderless\"}) > 0"
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "Regions of {{ $labels.job }} without a leader, unavailable for reads and writes: {{ $value }}"
      runbook_url: docs/operations/alerts.md#braidregionswithoutleader
  - alert: BraidReplicasMissing
    expr: "max by (job) (braid_placement_regions{job=~\".*braid.*\", state=\"unwell\"}) > 0"
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "Regions of {{ $labels.job }} that have been under-replicated for an hour: {{ $value }}"
      runbook_url: docs/operations/alerts.md#braidreplicasmissing
  - alert: BraidStoreFull
    expr: "braid_store_writable{job=~\".*braid.*\"} == 0"
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "The store of {{ $labels.instance }} is full and rejects puts"
      runbook_url: docs/operations/alerts.md#braidstorefull
  - alert: BraidStoreFullSoon
    expr: "predict_linear(etcd_mvcc_db_total_size_in_bytes{job=~\".*braid.*\"}[6h], 86400) > etcd_server_quota_backend_bytes{job=~\".*braid.*\"}"
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} will run out of space within a day at the current growth rate"
      runbook_url: docs/operations/alerts.md#braidstorefullsoon
  - alert: BraidStoreNearlyFull
    expr: "braid_store_free_bytes{job=~\".*braid.*\"} < 2 * braid_store_free_bytes_min{job=~\".*braid.*\"} or etcd_mvcc_db_total_size_in_bytes{job=~\".*braid.*\"} > 0.9 * etcd_server_quota_backend_bytes{job=~\".*braid.*\"}"
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has nearly run out of space"
      runbook_url: docs/operations/alerts.md#braidstorenearlyfull
  - alert: BraidCompactionWaitsForSpace
    expr: "braid_store_compactions_wait_for_space{job=~\".*braid.*\"} == 1"
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "The disk of {{ $labels.instance }} has too little space for compactions"
      runbook_url: docs/operations/alerts.md#braidcompactionwaitsforspace
  - alert: BraidQuotaNearlyFull
    expr: "max by (job, quota) (braid_quota_used_bytes{job=~\".*braid.*\"} / (braid_quota_limit_bytes{job=~\".*braid.*\"} > 0)) >= 0.8"
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "The quota {{ $labels.quota }} in {{ $labels.job }} is {{ $value | humanizePercentage }} full"
      runbook_url: docs/operations/alerts.md#braidquotanearlyfull
  - alert: BraidQuotaExceeded
    expr: "max by (job, quota) (braid_quota_blocked{job=~\".*braid.*\"} == 1 and braid_quota_limit_bytes{job=~\".*braid.*\"} > 0)"
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "The quota {{ $labels.quota }} in {{ $labels.job }} is full, and rejects puts"
      runbook_url: docs/operations/alerts.md#braidquotaexceeded
  - alert: BraidQuotaRequestsFail
    expr: "sum by (job, quota) (rate(braid_quota_failures_total{job=~\".*braid.*\"}[5m])) / sum by (job, quota) (rate(braid_quota_requests_total{job=~\".*braid.*\"}[5m])) > 0.05"
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $value | humanizePercentage }} of the requests under the quota {{ $labels.quota }} in {{ $labels.job }} fail"
      runbook_url: docs/operations/alerts.md#braidquotarequestsfail
  - alert: BraidDiskSlow
    expr: "histogram_quantile(0.99, sum by (le, job, instance) (rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~\".*braid.*\"}[5m]))) > 0.25"
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "The p99 WAL fsync latency is {{ $value | humanizeDuration }} at {{ $labels.instance }}"
      runbook_url: docs/operations/alerts.md#braiddiskslow
  - alert: BraidPutsSlowedDown
    expr: "braid_store_put_limit_bytes_per_second{job=~\".*braid.*\"} > 0 or braid_store_delayed_write_bytes_per_second{job=~\".*braid.*\"} > 0 or braid_store_writes_stopped{job=~\".*braid.*\"} > 0"
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} is throttling puts because compaction is behind"
      runbook_url: docs/operations/alerts.md#braidputssloweddown
  - alert: BraidDiskDamaged
    expr: "max_over_time(braid_damaged_regions_total{job=~\".*braid.*\"}[1h]) > 0 or max_over_time(braid_raft_log_unreadable_total{job=~\".*braid.*\"}[1h]) > 0"
    for: 0m
    labels: {severity: warning}
    annotations:
      summary: "The disk of {{ $labels.instance }} has corrupt data"
      runbook_url: docs/operations/alerts.md#braiddiskdamaged
  - alert: BraidLogLinesLost
    expr: "increase(braid_log_lines_lost_total{job=~\".*braid.*\"}[15m]) > 0 or braid_log_lines_lost_total{job=~\".*braid.*\"} > 0 unless braid_log_lines_lost_total{job=~\".*braid.*\"} offset 15m"
    for: 0m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot write its log"
      runbook_url: docs/operations/alerts.md#braidloglineslost
  - alert: BraidAuditRecordsDropped
    expr: "increase(braid_audit_records_dropped_total{job=~\".*braid.*\"}[15m]) > 0 or braid_audit_records_dropped_total{job=~\".*braid.*\"} > 0 unless braid_audit_records_dropped_total{job=~\".*braid.*\"} offset 15m"
    for: 0m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has dropped audit records"
      runbook_url: docs/operations/alerts.md#braidauditrecordsdropped
