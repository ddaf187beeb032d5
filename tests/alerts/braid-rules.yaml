# What each of braid's alert rules fires at, and what it does not: `promtool test rules tests/alerts/braid-rules.yaml`. Every case
# begins with something that is nothing to be told, up to the limit where there is one.
rule_files: [../../docs/deploy/helm/braid/monitoring/alerts.yaml]
evaluation_interval: 1m
tests:
# One server of three is away.
- interval: 1m
  input_series:
  - {series: 'up{job="braid",instance="n1"}', values: '1x60'}
  - {series: 'up{job="braid",instance="n2"}', values: '1x20 0x40'}
  promql_expr_test:
  - {expr: &firing 'group by (alertname) (ALERTS{alertstate="firing"})', eval_time: 25m}
  - expr: *firing
    eval_time: 30m
    exp_samples: [{labels: '{alertname="BraidDown"}', value: 1}]
# All are away.
- interval: 1m
  input_series:
  - {series: 'up{job="braid",instance="n1"}', values: '1x20 0x40'}
  - {series: 'up{job="braid",instance="n2"}', values: '1x20 0x40'}
  promql_expr_test:
  - {expr: *firing, eval_time: 22m}
  - expr: *firing
    eval_time: 30m
    exp_samples: [{labels: '{alertname="BraidAllDown"}', value: 1}, {labels: '{alertname="BraidDown"}', value: 1}]
# One is gone, and then all are: Prometheus finds nobody to ask.
- interval: 1m
  input_series:
  - {series: 'up{job="braid",instance="n1"}', values: '1x20 stale'}
  - {series: 'up{job="braid",instance="n2"}', values: '1x10 stale'}
  promql_expr_test:
  - {expr: *firing, eval_time: 22m}
  - expr: *firing
    eval_time: 30m
    exp_samples: [{labels: '{alertname="BraidAllDown"}', value: 1}]
# A leader follows the other, then none does.
- interval: 1m
  input_series:
  - {series: 'braid_placement_is_leader{job="braid",instance="n1"}', values: '1x10 0x50'}
  - {series: 'braid_placement_is_leader{job="braid",instance="n2"}', values: '0x10 1x10 0x40'}
  promql_expr_test:
  - {expr: *firing, eval_time: 21m}
  - expr: *firing
    eval_time: 25m
    exp_samples: [{labels: '{alertname="BraidNoLeader"}', value: 1}]
# One of three is cut off. Then another one is gone, and the third leads a cluster of its own.
- interval: 1m
  input_series:
  - {series: 'braid_placement_is_leader{job="braid",instance="n1"}', values: '1x60'}
  - {series: 'braid_placement_is_leader{job="braid",instance="n2"}', values: '0x60'}
  - {series: 'braid_placement_takes_part{job="braid",instance="n1"}', values: '1x60'}
  - {series: 'braid_placement_takes_part{job="braid",instance="n2"}', values: '1x60'}
  - {series: 'etcd_server_has_leader{job="braid",instance="n1"}', values: '1x60'}
  - {series: 'etcd_server_has_leader{job="braid",instance="n2"}', values: '0x60'}
  - {series: 'etcd_server_has_leader{job="braid",instance="n3"}', values: '1x20 stale'}
  promql_expr_test:
  - {expr: *firing, eval_time: 20m}
  - expr: *firing
    eval_time: 25m
    exp_samples: [{labels: '{alertname="BraidNoLeader"}', value: 1}]
# Of two proxies without a member, one is cut off.
- interval: 1m
  input_series:
  - {series: 'braid_placement_is_leader{job="braid",instance="m1"}', values: '1x60'}
  - {series: 'braid_placement_takes_part{job="braid",instance="m1"}', values: '1x60'}
  - {series: 'etcd_server_has_leader{job="braid",instance="p1"}', values: '1x60'}
  - {series: 'etcd_server_has_leader{job="braid",instance="p2"}', values: '0x60'}
  promql_expr_test:
  - {expr: *firing, eval_time: 30m}
# One leads beside the other for a minute, and then for good.
- interval: 1m
  input_series:
  - {series: 'braid_placement_is_leader{job="braid",instance="n1"}', values: '1x60'}
  - {series: 'braid_placement_is_leader{job="braid",instance="n2"}', values: '0x10 1 0x9 1x40'}
  promql_expr_test:
  - {expr: *firing, eval_time: 12m}
  - {expr: *firing, eval_time: 21m}
  - expr: *firing
    eval_time: 25m
    exp_samples: [{labels: '{alertname="BraidTwoClusters"}', value: 1}]
# Three new leaders are no trouble, four are.
- interval: 1m
  input_series:
  - {series: 'etcd_server_leader_changes_seen_total{job="braid",instance="n1"}', values: '1 2 3 4x30 5 6 7 8 9x30'}
  promql_expr_test:
  - {expr: *firing, eval_time: 30m}
  - expr: *firing
    eval_time: 42m
    exp_samples: [{labels: '{alertname="BraidLeaderChanges"}', value: 1}]
# A member waits.
- interval: 1m
  input_series:
  - {series: 'braid_placement_takes_part{job="braid",instance="n1"}', values: '0x10 1x20 0x40'}
  promql_expr_test:
  - {expr: *firing, eval_time: 30m}
  - expr: *firing
    eval_time: 50m
    exp_samples: [{labels: '{alertname="BraidMemberWaits"}', value: 1}]
# Placement knows less than a store.
- interval: 1m
  input_series:
  - {series: 'braid_sequencer_behind{job="braid",instance="n1"}', values: '0x20 1x20'}
  - {series: 'braid_sequencer_behind{job="braid",instance="n2"}', values: '0x40'}
  promql_expr_test:
  - {expr: *firing, eval_time: 20m}
  - expr: *firing
    eval_time: 25m
    exp_samples: [{labels: '{alertname="BraidNumbersStandStill"}', value: 1}]
# A fault is found.
- interval: 1m
  input_series:
  - {series: 'braid_broken_invariants_total{job="braid",instance="n1",invariant="O4"}', values: '0x20 1x20'}
  promql_expr_test:
  - {expr: *firing, eval_time: 20m}
  - expr: *firing
    eval_time: 21m
    exp_samples: [{labels: '{alertname="BraidInvariantBroken"}', value: 1}]
# One request in a hundred fails, then two.
- interval: 1m
  input_series:
  - {series: 'grpc_server_handled_total{job="braid",instance="n1",grpc_code="OK"}', values: '0+99x60'}
  - {series: 'grpc_server_handled_total{job="braid",instance="n1",grpc_code="Unavailable"}', values: '0+1x30 32+2x30'}
  promql_expr_test:
  - {expr: *firing, eval_time: 30m}
  - expr: *firing
    eval_time: 50m
    exp_samples: [{labels: '{alertname="BraidRequestsFail"}', value: 1}]
# Puts take half a second, then two.
- interval: 1m
  input_series:
  - {series: 'grpc_server_handling_seconds_bucket{job="braid",instance="n1",grpc_type="unary",grpc_method="Put",le="0.5"}', values: '0+9x30 270x30'}
  - {series: 'grpc_server_handling_seconds_bucket{job="braid",instance="n1",grpc_type="unary",grpc_method="Put",le="2"}', values: '0+9x60'}
  - {series: 'grpc_server_handling_seconds_bucket{job="braid",instance="n1",grpc_type="unary",grpc_method="Put",le="+Inf"}', values: '0+9x60'}
  promql_expr_test:
  - {expr: *firing, eval_time: 30m}
  - expr: *firing
    eval_time: 50m
    exp_samples: [{labels: '{alertname="BraidRequestsSlow"}', value: 1}]
# Connections are refused.
- interval: 1m
  input_series:
  - {series: 'braid_connections_refused_total{job="braid",instance="n1"}', values: '3x20 4+1x20'}
  promql_expr_test:
  - {expr: *firing, eval_time: 20m}
  - expr: *firing
    eval_time: 30m
    exp_samples: [{labels: '{alertname="BraidConnectionsRefused"}', value: 1}]
# Watches wait.
- interval: 1m
  input_series:
  - {series: 'braid_proxy_watch_held_back_seconds{job="braid",instance="n1"}', values: '0 1 9x20 11+60x20'}
  promql_expr_test:
  - {expr: *firing, eval_time: 21m}
  - expr: *firing
    eval_time: 26m
    exp_samples: [{labels: '{alertname="BraidWatchesHeldBack"}', value: 1}]
# A certificate ends two weeks and an hour after the beginning, another one after 25 hours.
- interval: 1m
  input_series:
  - {series: 'braid_certificate_expiry_timestamp_seconds{job="braid",instance="n1",file="/tls/a.pem"}', values: '1213200x130'}
  promql_expr_test:
  - {expr: *firing, eval_time: 119m}
  - expr: *firing
    eval_time: 122m
    exp_samples: [{labels: '{alertname="BraidCertificateEndsSoon"}', value: 1}]
- interval: 1m
  input_series:
  - {series: 'braid_certificate_expiry_timestamp_seconds{job="braid",instance="n1",file="/tls/a.pem"}', values: '90000x130'}
  promql_expr_test:
  - expr: *firing
    eval_time: 62m
    exp_samples: [{labels: '{alertname="BraidCertificateEndsSoon"}', value: 1}]
  - expr: *firing
    eval_time: 70m
    exp_samples:
    - {labels: '{alertname="BraidCertificateEndsSoon"}', value: 1}
    - {labels: '{alertname="BraidCertificateEndsToday"}', value: 1}
# A certificate for 24 hours: its last quarter begins after 18 hours, and its last tenth after 21.6 hours.
- interval: 1m
  input_series:
  - {series: 'braid_certificate_expiry_timestamp_seconds{job="braid",instance="n1",file="/tls/a.pem"}', values: '86400x1320'}
  - {series: 'braid_certificate_lifetime_seconds{job="braid",instance="n1",file="/tls/a.pem"}', values: '86400x1320'}
  promql_expr_test:
  - {expr: *firing, eval_time: 18h59m}
  - expr: *firing
    eval_time: 21h35m
    exp_samples: [{labels: '{alertname="BraidCertificateEndsSoon"}', value: 1}]
  - expr: *firing
    eval_time: 21h45m
    exp_samples:
    - {labels: '{alertname="BraidCertificateEndsSoon"}', value: 1}
    - {labels: '{alertname="BraidCertificateEndsToday"}', value: 1}
# No client's certificate is in its last quarter. Then one is, which ends two weeks and an hour after the beginning. Then it is renewed.
- interval: 1m
  input_series:
  - {series: 'braid_client_certificate_expiry_timestamp_seconds{job="braid",instance="n1"}', values: '0x20 1213200x60 0x20'}
  - {series: 'braid_client_certificate_expiry_timestamp_seconds{job="braid",instance="n2"}', values: '0x102'}
  promql_expr_test:
  - {expr: *firing, eval_time: 20m}
  - {expr: *firing, eval_time: 69m}
  - expr: *firing
    eval_time: 72m
    exp_samples: [{labels: '{alertname="BraidClientCertificateEndsSoon"}', value: 1}]
  - {expr: *firing, eval_time: 85m}
# A few handshakes fail on a quiet server; then many, but only half of all; then nearly all.
- interval: 1m
  input_series:
  - {series: 'braid_client_handshakes_total{job="braid",instance="n1",result="failed"}', values: '0+3x20 160+100x39'}
  - {series: 'braid_client_handshakes_total{job="braid",instance="n1",result="accepted"}', values: '0x20 100+100x19 2005+5x19'}
  promql_expr_test:
  - {expr: *firing, eval_time: 20m}
  - {expr: *firing, eval_time: 40m}
  - expr: *firing
    eval_time: 52m
    exp_samples: [{labels: '{alertname="BraidHandshakesFail"}', value: 1}]
# A backup falls behind.
- interval: 1m
  input_series:
  - {series: 'braid_backup_behind_seconds{job="braid",instance="b"}', values: '2 300x20 301x20'}
  promql_expr_test:
  - {expr: *firing, eval_time: 21m}
  - expr: *firing
    eval_time: 30m
    exp_samples: [{labels: '{alertname="BraidBackupBehind"}', value: 1}]
# A scheduled backup is late, for a moment and then for long.
- interval: 1m
  input_series:
  - {series: 'braid_placement_backups_late{job="braid",instance="n1"}', values: '0x12 1 0x11 1x20'}
  - {series: 'braid_placement_backups_late{job="braid",instance="n2"}', values: '0x50'}
  promql_expr_test:
  - {expr: *firing, eval_time: 14m}
  - {expr: *firing, eval_time: 26m}
  - expr: *firing
    eval_time: 28m
    exp_samples: [{labels: '{alertname="BraidBackupLate"}', value: 1}]
# A standby loads, follows, and then falls behind.
- interval: 1m
  input_series:
  - {series: 'braid_placement_standby_late{job="braid",instance="n1"}', values: '1x10 0x20 1x19'}
  - {series: 'braid_placement_standby_late{job="braid",instance="n2"}', values: '0x51'}
  promql_expr_test:
  - expr: *firing
    eval_time: 10m
    exp_samples: [{labels: '{alertname="BraidStandbyBehind"}', value: 1}]
  - {expr: *firing, eval_time: 31m}
  - expr: *firing
    eval_time: 34m
    exp_samples: [{labels: '{alertname="BraidStandbyBehind"}', value: 1}]
# A prefix grows to its quota. Another one is blocked on purpose.
- interval: 1m
  input_series:
  - {series: 'braid_quota_used_bytes{job="braid",instance="n1",quota="0a"}', values: '79x14 80x14 100x10'}
  - {series: 'braid_quota_limit_bytes{job="braid",instance="n1",quota="0a"}', values: '100x40'}
  - {series: 'braid_quota_blocked{job="braid",instance="n1",quota="0a"}', values: '0x29 1x10'}
  - {series: 'braid_quota_used_bytes{job="braid",instance="n1",quota="0b"}', values: '5x40'}
  - {series: 'braid_quota_limit_bytes{job="braid",instance="n1",quota="0b"}', values: '0x40'}
  - {series: 'braid_quota_blocked{job="braid",instance="n1",quota="0b"}', values: '1x40'}
  promql_expr_test:
  - {expr: *firing, eval_time: 14m}
  - expr: *firing
    eval_time: 28m
    exp_samples: [{labels: '{alertname="BraidQuotaNearlyFull"}', value: 1}]
  - expr: *firing
    eval_time: 33m
    exp_samples: [{labels: '{alertname="BraidQuotaNearlyFull"}', value: 1}, {labels: '{alertname="BraidQuotaExceeded"}', value: 1}]
# A tenant's requests fail at one of two proxies. Another tenant has few failures, and a third one is idle.
- interval: 1m
  input_series:
  - {series: 'braid_quota_requests_total{job="braid",instance="n1",quota="shop"}', values: '0+60x40'}
  - {series: 'braid_quota_failures_total{job="braid",instance="n1",quota="shop"}', values: '0x10 30+30x29'}
  - {series: 'braid_quota_requests_total{job="braid",instance="n2",quota="shop"}', values: '0+60x40'}
  - {series: 'braid_quota_failures_total{job="braid",instance="n2",quota="shop"}', values: '0x40'}
  - {series: 'braid_quota_requests_total{job="braid",instance="n1",quota="mail"}', values: '0+60x40'}
  - {series: 'braid_quota_failures_total{job="braid",instance="n1",quota="mail"}', values: '0+1x40'}
  - {series: 'braid_quota_requests_total{job="braid",instance="n1",quota="0a"}', values: '0x40'}
  - {series: 'braid_quota_failures_total{job="braid",instance="n1",quota="0a"}', values: '0x40'}
  promql_expr_test:
  - {expr: *firing, eval_time: 19m}
  - expr: ALERTS{alertstate="firing"}
    eval_time: 25m
    exp_samples:
    - {labels: 'ALERTS{alertname="BraidQuotaRequestsFail",alertstate="firing",job="braid",quota="shop",severity="warning"}', value: 1}
# Replicas differ.
- interval: 1m
  input_series:
  - {series: 'braid_placement_regions_differing{job="braid",instance="n1"}', values: '0x10 1x10'}
  promql_expr_test:
  - {expr: *firing, eval_time: 10m}
  - expr: *firing
    eval_time: 16m
    exp_samples: [{labels: '{alertname="BraidReplicasDiffer"}', value: 1}]
# A store is silent.
- interval: 1m
  input_series:
  - {series: 'braid_placement_stores{job="braid",instance="n1",state="down"}', values: '0x20 1x20'}
  - {series: 'braid_placement_stores{job="braid",instance="n1",state="up"}', values: '3x20 2x20'}
  promql_expr_test:
  - {expr: *firing, eval_time: 20m}
  - expr: *firing
    eval_time: 30m
    exp_samples: [{labels: '{alertname="BraidStoreSilent"}', value: 1}]
# Regions have no leader.
- interval: 1m
  input_series:
  - {series: 'braid_placement_regions{job="braid",instance="n1",state="leaderless"}', values: '0 1 0x20 2x20'}
  - {series: 'braid_placement_regions{job="braid",instance="n1",state="known"}', values: '8x45'}
  promql_expr_test:
  - {expr: *firing, eval_time: 21m}
  - expr: *firing
    eval_time: 25m
    exp_samples: [{labels: '{alertname="BraidRegionsWithoutLeader"}', value: 1}]
# Replicas are made anew within half an hour, then they are not.
- interval: 1m
  input_series:
  - {series: 'braid_placement_regions{job="braid",instance="n1",state="unwell"}', values: '4x30 0x10 4x80'}
  promql_expr_test:
  - {expr: *firing, eval_time: 45m}
  - expr: *firing
    eval_time: 110m
    exp_samples: [{labels: '{alertname="BraidReplicasMissing"}', value: 1}]
# A store is full.
- interval: 1m
  input_series:
  - {series: 'braid_store_writable{job="braid",instance="n1"}', values: '1x20 0x20'}
  promql_expr_test:
  - {expr: *firing, eval_time: 20m}
  - expr: *firing
    eval_time: 25m
    exp_samples: [{labels: '{alertname="BraidStoreFull"}', value: 1}]
# What it grows by in a day is less than there is room for, then more.
- interval: 1m
  input_series:
  - {series: 'etcd_mvcc_db_total_size_in_bytes{job="braid",instance="n1"}', values: '0+10x140'}
  - {series: 'etcd_server_quota_backend_bytes{job="braid",instance="n1"}', values: '20000x60 15000x80'}
  promql_expr_test:
  - {expr: *firing, eval_time: 115m}
  - expr: *firing
    eval_time: 130m
    exp_samples: [{labels: '{alertname="BraidStoreFullSoon"}', value: 1}]
# The disk has less and less.
- interval: 1m
  input_series:
  - {series: 'braid_store_free_bytes{job="braid",instance="n1"}', values: '200x20 199x20'}
  - {series: 'braid_store_free_bytes_min{job="braid",instance="n1"}', values: '100x40'}
  promql_expr_test:
  - {expr: *firing, eval_time: 20m}
  - expr: *firing
    eval_time: 35m
    exp_samples: [{labels: '{alertname="BraidStoreNearlyFull"}', value: 1}]
# The quota is nearly used up.
- interval: 1m
  input_series:
  - {series: 'etcd_mvcc_db_total_size_in_bytes{job="braid",instance="n1"}', values: '90x20 91x20'}
  - {series: 'etcd_server_quota_backend_bytes{job="braid",instance="n1"}', values: '100x40'}
  promql_expr_test:
  - {expr: *firing, eval_time: 20m}
  - expr: *firing
    eval_time: 35m
    exp_samples: [{labels: '{alertname="BraidStoreNearlyFull"}', value: 1}]
# Compactions have no room.
- interval: 1m
  input_series:
  - {series: 'braid_store_compactions_wait_for_space{job="braid",instance="n1"}', values: '0x20 1x20'}
  promql_expr_test:
  - {expr: *firing, eval_time: 20m}
  - expr: *firing
    eval_time: 35m
    exp_samples: [{labels: '{alertname="BraidCompactionWaitsForSpace"}', value: 1}]
# Syncs take a tenth of a second, then half of one.
- interval: 1m
  input_series:
  - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="braid",instance="n1",le="0.1"}', values: '0+9x30 270x30'}
  - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="braid",instance="n1",le="0.5"}', values: '0+9x60'}
  - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="braid",instance="n1",le="+Inf"}', values: '0+9x60'}
  promql_expr_test:
  - {expr: *firing, eval_time: 30m}
  - expr: *firing
    eval_time: 50m
    exp_samples: [{labels: '{alertname="BraidDiskSlow"}', value: 1}]
# Puts are let through at 8 MiB a second.
- interval: 1m
  input_series:
  - {series: 'braid_store_put_limit_bytes_per_second{job="braid",instance="n1"}', values: '0x20 8388608x20'}
  - {series: 'braid_store_delayed_write_bytes_per_second{job="braid",instance="n1"}', values: '0x40'}
  - {series: 'braid_store_writes_stopped{job="braid",instance="n1"}', values: '0x40'}
  promql_expr_test:
  - {expr: *firing, eval_time: 20m}
  - expr: *firing
    eval_time: 35m
    exp_samples: [{labels: '{alertname="BraidPutsSlowedDown"}', value: 1}]
# RocksDB stops writes.
- interval: 1m
  input_series:
  - {series: 'braid_store_put_limit_bytes_per_second{job="braid",instance="n1"}', values: '0x40'}
  - {series: 'braid_store_writes_stopped{job="braid",instance="n1"}', values: '0x20 1x20'}
  promql_expr_test:
  - {expr: *firing, eval_time: 20m}
  - expr: *firing
    eval_time: 35m
    exp_samples: [{labels: '{alertname="BraidPutsSlowedDown"}', value: 1}]
# A read meets damage.
- interval: 1m
  input_series:
  - {series: 'braid_damaged_regions_total{job="braid",instance="n1"}', values: '0x20 1x20'}
  promql_expr_test:
  - {expr: *firing, eval_time: 20m}
  - expr: *firing
    eval_time: 21m
    exp_samples: [{labels: '{alertname="BraidDiskDamaged"}', value: 1}]
# The log cannot be read.
- interval: 1m
  input_series:
  - {series: 'braid_raft_log_unreadable_total{job="braid",instance="n1"}', values: '0x20 1x20'}
  promql_expr_test:
  - {expr: *firing, eval_time: 20m}
  - expr: *firing
    eval_time: 21m
    exp_samples: [{labels: '{alertname="BraidDiskDamaged"}', value: 1}]
# Audit records are dropped once.
- interval: 1m
  input_series:
  - {series: 'braid_audit_records_dropped_total{job="braid",instance="n1"}', values: '0x20 9x40'}
  promql_expr_test:
  - {expr: *firing, eval_time: 20m}
  - expr: *firing
    eval_time: 22m
    exp_samples: [{labels: '{alertname="BraidAuditRecordsDropped"}', value: 1}]
  - {expr: *firing, eval_time: 40m}
# Log lines are lost, here for the first time, there anew after a day.
- interval: 1m
  input_series:
  - {series: 'braid_log_lines_lost_total{job="braid",instance="n1"}', values: '_x20 9x40'}
  promql_expr_test:
  - {expr: *firing, eval_time: 19m}
  - expr: *firing
    eval_time: 22m
    exp_samples: [{labels: '{alertname="BraidLogLinesLost"}', value: 1}]
  - {expr: *firing, eval_time: 40m}
- interval: 1m
  input_series:
  - {series: 'braid_log_lines_lost_total{job="braid",instance="n1"}', values: '7x30 9x20'}
  promql_expr_test:
  - {expr: *firing, eval_time: 30m}
  - expr: *firing
    eval_time: 32m
    exp_samples: [{labels: '{alertname="BraidLogLinesLost"}', value: 1}]
