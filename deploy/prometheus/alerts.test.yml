# Run with `promtool test rules alerts.test.yml`. In each test the first ten minutes are healthy, or
# unhealthy in a way that must not fire the alert.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: KvorumClusterDown
    interval: 1m
    input_series:
      - series: kvorum_node_info{cluster="c",member="a-0"}
        values: 1x10 stale _x200 1x10
      - series: kvorum_node_info{cluster="c",member="b-0"}
        values: 1x3 stale
      - series: kvorum_node_info{cluster="other",member="a-0"}
        values: 1x230
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumClusterDown", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumClusterDown", alertstate="firing"})
        eval_time: 14m
        exp_samples: [{value: 1}]
      - expr: count(ALERTS{alertname="KvorumClusterDown", alertstate="firing"})
        eval_time: 200m
        exp_samples: [{value: 1}]
      - expr: count(ALERTS{alertname="KvorumClusterDown", alertstate="firing"})
        eval_time: 215m
        exp_samples: []

  - name: KvorumScrapeFailing
    interval: 1m
    input_series:
      - series: up{job="k",instance="a"}
        values: 1x10 0x90
      - series: kvorum_node_info{job="k",instance="a"}
        values: 1x10 stale
      - series: up{job="other",instance="b"}
        values: 0x100
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumScrapeFailing", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumScrapeFailing", alertstate="firing"})
        eval_time: 17m
        exp_samples: [{value: 1}]
      - expr: count(ALERTS{alertname="KvorumScrapeFailing", alertstate="firing"})
        eval_time: 95m
        exp_samples: [{value: 1}]

  - name: KvorumShardDown
    interval: 1m
    input_series:
      - series: kvorum_shard_slots{cluster="c",member="a-0",shard="0"}
        values: 8192x100
      - series: kvorum_shard_slots{cluster="c",member="b-0",shard="0"}
        values: 8192x100
      - series: kvorum_shard_slots{cluster="c",member="a-1",shard="1"}
        values: 8192x10 stale
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumShardDown", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumShardDown", alertstate="firing"})
        eval_time: 14m
        exp_samples: [{value: 1}]

  - name: KvorumNodeAtLimit
    interval: 1m
    input_series:
      - series: kvorum_condition{cluster="c",member="a-0",condition="disk_low"}
        values: 0x10 1x90
      - series: kvorum_condition{cluster="c",member="a-0",condition="strong_full"}
        values: 0x100
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumNodeAtLimit", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumNodeAtLimit", alertstate="firing"})
        eval_time: 13m
        exp_samples: [{value: 1}]

  - name: KvorumZoneDown
    interval: 1m
    input_series:
      - series: kvorum_members{cluster="c",member="a-0",zone="a",member_zone="c",state="up"}
        values: 1x10 0x90
      - series: kvorum_members{cluster="c",member="c-0",zone="c",member_zone="c",state="up"}
        values: 1x100
      - series: kvorum_members{cluster="c",member="c-0",zone="c",member_zone="a",state="up"}
        values: 1x10 0x90
      - series: kvorum_members{cluster="c",member="b-0",zone="b",member_zone="a",state="up"}
        values: 1x100
      - series: kvorum_node_info{cluster="c",member="c-0",zone="c"}
        values: 1x100
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumZoneDown", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumZoneDown", alertstate="firing"})
        eval_time: 13m
        exp_samples: [{value: 1}]

  - name: KvorumNodeDown
    interval: 1m
    input_series:
      - series: kvorum_members{cluster="c",member="a-0",zone="a",member_zone="c",state="down"}
        values: 0x10 1x90
      - series: kvorum_members{cluster="c",member="b-0",zone="b",member_zone="c",state="down"}
        values: 0x10 1x90
      - series: kvorum_members{cluster="c",member="a-0",zone="a",member_zone="b",state="down"}
        values: 1x100
      - series: kvorum_members{cluster="c",member="b-0",zone="b",member_zone="b",state="down"}
        values: 0x100
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumNodeDown", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumNodeDown", alertstate="firing"})
        eval_time: 14m
        exp_samples: [{value: 1}]

  - name: KvorumNodeNotReady
    interval: 1m
    input_series:
      - series: kvorum_ready{cluster="c",member="a-0",zone="a",shard="0"}
        values: 1x10 0x90
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumNodeNotReady", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumNodeNotReady", alertstate="firing"})
        eval_time: 22m
        exp_samples: [{value: 1}]

  - name: KvorumNodeNotSafeToStop
    interval: 1m
    input_series:
      - series: kvorum_safe_to_stop{cluster="c",member="a-0",zone="a",shard="0"}
        values: 1x10 0x90
      - series: kvorum_replication_connected{cluster="c",member="a-0",zone="a",shard="0",peer="b"}
        values: 1x100
      - series: kvorum_replication_connected{cluster="c",member="a-0",zone="a",shard="0",peer="c"}
        values: 1x100
      - series: kvorum_safe_to_stop{cluster="single",member="a-0"}
        values: 0x100
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumNodeNotSafeToStop", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumNodeNotSafeToStop", alertstate="firing"})
        eval_time: 42m
        exp_samples: [{value: 1}]

  - name: KvorumNodeSlow
    interval: 1m
    input_series:
      - series: kvorum_event_loop_delay_seconds_bucket{cluster="c",member="a-0",zone="a",shard="0",le="0.01"}
        values: 0+60x10 600x90
      - series: kvorum_event_loop_delay_seconds_bucket{cluster="c",member="a-0",zone="a",shard="0",le="0.5"}
        values: 0+60x100
      - series: kvorum_event_loop_delay_seconds_bucket{cluster="c",member="a-0",zone="a",shard="0",le="+Inf"}
        values: 0+60x100
      - series: kvorum_peer_round_trip_seconds{cluster="c",member="a-0",zone="a",shard="0",peer="b-0"}
        values: 0.001x10 0.3x90
      - series: kvorum_peer_round_trip_seconds{cluster="c",member="c-0",peer="b-0"}
        values: 0.001x100
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumNodeSlow", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumNodeSlow", alertstate="firing"})
        eval_time: 19m
        exp_samples: [{value: 1}]

  - name: KvorumNoLeader
    interval: 1m
    input_series:
      - series: kvorum_raft_has_leader{cluster="c",member="a-0",zone="a",shard="0",group="control"}
        values: 1x10 0x90
      - series: kvorum_raft_has_leader{cluster="c",member="b-0",group="control"}
        values: 0x100
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumNoLeader", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumNoLeader", alertstate="firing"})
        eval_time: 13m
        exp_samples: [{value: 1}]

  - name: KvorumReplicaNotVoting
    interval: 1m
    input_series:
      - series: kvorum_raft_halted{cluster="c",member="a-0",zone="a",shard="0",group="control"}
        values: 0x100
      - series: kvorum_raft_is_voter{cluster="c",member="a-0",zone="a",shard="0",group="control"}
        values: 1x10 0x90
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumReplicaNotVoting", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumReplicaNotVoting", alertstate="firing"})
        eval_time: 22m
        exp_samples: [{value: 1}]

  - name: KvorumDiskFailed
    interval: 1m
    input_series:
      - series: kvorum_strong_disk_failed{cluster="c",member="a-0",zone="a",shard="0"}
        values: 0x10 1x90
      - series: kvorum_cold_disk_errors_total{cluster="c",member="a-0",zone="a",shard="0"}
        values: 0x100
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumDiskFailed", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumDiskFailed", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{value: 1}]

  - name: KvorumDriveOutOfUse
    interval: 1m
    input_series:
      - series: kvorum_cold_drive_condition{cluster="c",member="a-0",zone="a",shard="0",directory="/a",condition="low_space"}
        values: 1x100
      - series: kvorum_cold_drive_condition{cluster="c",member="a-0",zone="a",shard="0",directory="/b",condition="hung"}
        values: _x21 1x80
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumDriveOutOfUse", alertstate="firing"})
        eval_time: 20m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumDriveOutOfUse", alertstate="firing"})
        eval_time: 32m
        exp_samples: [{value: 1}]

  - name: KvorumDriveOutOfUse names a host node, whose full drive is no alert
    interval: 1m
    input_series:
      - series: kvorum_cold_drive_condition{host="gpu-1", directory="/a", condition="hung"}
        values: 1x20
      - series: kvorum_filesystem_free_bytes{host="gpu-1", directory="cold_dir"}
        values: 1x20
      - series: kvorum_filesystem_size_bytes{host="gpu-1", directory="cold_dir"}
        values: 100x20
    promql_expr_test:
      - expr: count(ALERTS)
        eval_time: 15m
        exp_samples: [{value: 1}]
    alert_rule_test:
      - alertname: KvorumDriveOutOfUse
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, host: gpu-1, directory: /a}
            exp_annotations:
              summary: The drive /a of gpu-1 is out of use.
              runbook_url: docs/guides/runbooks.md#kvorumdriveoutofuse

  - name: KvorumDiskAlmostFull beside a full cold tier
    interval: 1m
    input_series:
      - series: kvorum_filesystem_free_bytes{cluster="c",member="a-0",zone="a",shard="0",directory="state_dir"}
        values: 5x100
      - series: kvorum_filesystem_size_bytes{cluster="c",member="a-0",zone="a",shard="0",directory="state_dir"}
        values: 100x100
      - series: kvorum_filesystem_free_bytes{cluster="c",member="a-0",zone="a",shard="0",directory="cold_dir"}
        values: 5x100
      - series: kvorum_filesystem_size_bytes{cluster="c",member="a-0",zone="a",shard="0",directory="cold_dir"}
        values: 100x100
      - series: kvorum_cold_beside_state_bytes{cluster="c",member="a-0",zone="a",shard="0"}
        values: 60x20 2x80
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumDiskAlmostFull", alertstate="firing"})
        eval_time: 20m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumDiskAlmostFull", alertstate="firing"})
        eval_time: 32m
        exp_samples: [{value: 1}]

  - name: KvorumDiskAlmostFull beside the full cold tier of a host node
    interval: 1m
    input_series:
      - series: kvorum_filesystem_free_bytes{cluster="c",member="a-0",instance="gpu-1:9411",directory="state_dir"}
        values: 5x100
      - series: kvorum_filesystem_size_bytes{cluster="c",member="a-0",instance="gpu-1:9411",directory="state_dir"}
        values: 100x100
      - series: kvorum_cold_beside_state_bytes{cluster="c",member="a-0",instance="gpu-1:9411"}
        values: 0x100
      - series: kvorum_filesystem_free_bytes{cluster="c",member="b-0",instance="gpu-2:9411",directory="state_dir"}
        values: 5x100
      - series: kvorum_filesystem_size_bytes{cluster="c",member="b-0",instance="gpu-2:9411",directory="state_dir"}
        values: 100x100
      - series: kvorum_cold_beside_state_bytes{cluster="c",member="b-0",instance="gpu-2:9411"}
        values: 0x100
      - series: kvorum_cold_beside_state_bytes{cluster="c",host="gpu-1",instance="gpu-1:9421"}
        values: 60x20 2x80
    promql_expr_test:
      - expr: count by (member) (ALERTS{alertname="KvorumDiskAlmostFull", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{member="b-0"}', value: 1}]
      - expr: count(ALERTS{alertname="KvorumDiskAlmostFull", alertstate="firing"})
        eval_time: 32m
        exp_samples: [{value: 2}]

  - name: KvorumDiskAlmostFull
    interval: 1m
    input_series:
      - series: kvorum_filesystem_free_bytes{cluster="c",member="a-0",zone="a",shard="0",directory="state_dir"}
        values: 50x100
      - series: kvorum_filesystem_size_bytes{cluster="c",member="a-0",zone="a",shard="0",directory="state_dir"}
        values: 100x100
      - series: kvorum_disk_used_bytes{cluster="c",member="a-0",zone="a",shard="0",tier="strong"}
        values: 50x10 95x90
      - series: kvorum_strong_capacity_bytes{cluster="c",member="a-0",zone="a",shard="0"}
        values: 100x100
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumDiskAlmostFull", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumDiskAlmostFull", alertstate="firing"})
        eval_time: 22m
        exp_samples: [{value: 1}]

  - name: KvorumReplicationLagging
    interval: 1m
    input_series:
      - series: kvorum_replication_lag_seconds{cluster="c",member="a-0",zone="a",shard="0",peer="b-0"}
        values: 1x10 30x90
      - series: kvorum_replication_connected{cluster="c",member="a-0",zone="a",shard="0",peer="b-0"}
        values: 1x100
      - series: kvorum_replication_lag_seconds{cluster="c",member="a-0",zone="a",shard="0",peer="c-0"}
        values: 99x100
      - series: kvorum_replication_connected{cluster="c",member="a-0",zone="a",shard="0",peer="c-0"}
        values: 0x100
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumReplicationLagging", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumReplicationLagging", alertstate="firing"})
        eval_time: 17m
        exp_samples: [{value: 1}]

  - name: KvorumUnderReplicated
    interval: 1m
    input_series:
      - series: kvorum_under_replicated_blocks{cluster="c",member="a-0",zone="a",shard="0",tier="strong"}
        values: 0x10 1x90
      - series: kvorum_under_replicated_blocks{cluster="c",member="a-0",zone="a",shard="0",tier="eventual"}
        values: 5x100
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumUnderReplicated", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumUnderReplicated", alertstate="firing"})
        eval_time: 27m
        exp_samples: [{value: 1}]

  - name: KvorumRequestsRefused
    interval: 1m
    input_series:
      - series: kvorum_refused_requests_total{cluster="c",member="a-0",zone="a",shard="0",limit="puts"}
        values: 0x10 60+60x90
      - series: kvorum_request_duration_seconds_count{cluster="c",member="a-0",zone="a",shard="0",operation="put"}
        values: 0+600x100
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumRequestsRefused", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumRequestsRefused", alertstate="firing"})
        eval_time: 23m
        exp_samples: [{value: 1}]

  - name: KvorumCorruptBlocks
    interval: 1m
    input_series:
      - series: kvorum_corrupt_blocks_total{cluster="c",member="a-0",zone="a",shard="0",tier="cold"}
        values: 0x10 1x90
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumCorruptBlocks", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumCorruptBlocks", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{value: 1}]

  - name: KvorumCertificateExpiring
    interval: 1m
    input_series:
      - series: kvorum_tls_expiry_timestamp_seconds{cluster="c",member="a-0",zone="a",shard="0",kind="ca"}
        values: 1210500x100
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumCertificateExpiring", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumCertificateExpiring", alertstate="firing"})
        eval_time: 22m
        exp_samples: [{value: 1}]

  - name: KvorumMigrationStalled
    interval: 1m
    input_series:
      - series: kvorum_migration_slots{cluster="c",member="a-0",zone="a",shard="0",step="copy"}
        values: 64x100
      - series: kvorum_slot_map_epoch{cluster="c",member="a-0",zone="a",shard="0"}
        values: 3x100
      - series: kvorum_migration_sent_bytes_total{cluster="c",member="a-0",zone="a",shard="0"}
        values: 0+60x10 600x90
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumMigrationStalled", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumMigrationStalled", alertstate="firing"})
        eval_time: 52m
        exp_samples: [{value: 1}]

  - name: KvorumCachedShareLow
    interval: 1m
    input_series:
      - series: kvorum_client_hit_tokens_total{job="w",cache_namespace="n"}
        values: 0+50x10 500x90
      - series: kvorum_client_lookup_tokens_total{job="w",cache_namespace="n"}
        values: 0+60x100
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumCachedShareLow", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumCachedShareLow", alertstate="firing"})
        eval_time: 50m
        exp_samples: [{value: 1}]

  - name: KvorumHitsNotLoaded
    interval: 1m
    input_series:
      - series: kvorum_client_unloaded_tokens_total{job="w",reason="load_failed"}
        values: 0+5x30 200+50x70
      - series: kvorum_client_unloaded_tokens_total{job="w",reason="no_state"}
        values: 0+50x100
      - series: kvorum_client_cached_tokens_total{job="w"}
        values: 0+100x100
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumHitsNotLoaded", alertstate="firing"})
        eval_time: 30m
        exp_samples: []
      - expr: count by (reason) (ALERTS{alertname="KvorumHitsNotLoaded", alertstate="firing"})
        eval_time: 60m
        exp_samples: [{labels: '{reason="load_failed"}', value: 1}]

  - name: KvorumAuditFailed
    interval: 1m
    input_series:
      - series: kvorum_client_audit_failed{job="w",instance="a"}
        values: 0x10 1x10
      - series: kvorum_client_audit_failed{job="w",instance="b"}
        values: 0x20
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumAuditFailed", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="KvorumAuditFailed", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{instance="a"}', value: 1}]

  - name: KvorumEngineStopped
    interval: 1m
    input_series:
      - series: kvorum_audit_engine_stopped{cluster="k",tenant="t",cache_namespace="chat",member="a",engine="000bad",engine_name="gpu-7",state="faulty_writer"}
        values: _x5 1x15 stale
      - series: kvorum_audit_engine_stopped{cluster="k",tenant="t",cache_namespace="chat",member="b",engine="000bad",engine_name="gpu-7",state="faulty_writer"}
        values: _x5 1x15 stale
    alert_rule_test:
      - {alertname: KvorumEngineStopped, eval_time: 4m, exp_alerts: []}
      - alertname: KvorumEngineStopped
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: k, tenant: t, cache_namespace: chat, engine: 000bad, engine_name: gpu-7, state: faulty_writer}
            exp_annotations:
              summary: "Audits stopped the engine gpu-7 (000bad) from using t/chat: faulty_writer."
              runbook_url: docs/guides/runbooks.md#kvorumenginestopped
      - {alertname: KvorumEngineStopped, eval_time: 22m, exp_alerts: []}

  - name: KvorumWrongKvRemoved
    interval: 1m
    input_series:
      - series: kvorum_audit_recent_finding_tokens{cluster="k",tenant="t",cache_namespace="chat",member="a",writer="000bad",writer_name="gpu-7",state="disputed"}
        values: 256x30
      - series: kvorum_audit_recent_finding_tokens{cluster="k",tenant="t",cache_namespace="chat",member="a",writer="000bad",writer_name="gpu-7",state="removed"}
        values: _x5 768x15 stale
      - series: kvorum_audit_recent_finding_tokens{cluster="k",tenant="t",cache_namespace="chat",member="b",writer="000bad",writer_name="gpu-7",state="removed"}
        values: _x5 768x15 stale
    alert_rule_test:
      - {alertname: KvorumWrongKvRemoved, eval_time: 4m, exp_alerts: []}
      - alertname: KvorumWrongKvRemoved
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: k, tenant: t, cache_namespace: chat, writer: 000bad, writer_name: gpu-7}
            exp_annotations:
              summary: "Audits removed 768 tokens from t/chat, for wrong KV of the engine gpu-7 (000bad)."
              runbook_url: docs/guides/runbooks.md#kvorumwrongkvremoved
      - {alertname: KvorumWrongKvRemoved, eval_time: 22m, exp_alerts: []}

  - name: KvorumLatencyHigh
    interval: 1m
    input_series:
      - series: kvorum_client_call_duration_seconds_bucket{job="w",operation="generate",le="2.0"}
        values: 0+60x10 650+50x90
      - series: kvorum_client_call_duration_seconds_bucket{job="w",operation="generate",le="5.0"}
        values: 0+60x100
      - series: kvorum_client_call_duration_seconds_bucket{job="w",operation="generate",le="+Inf"}
        values: 0+60x100
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumLatencyHigh", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumLatencyHigh", alertstate="firing"})
        eval_time: 25m
        exp_samples: [{value: 1}]

  - name: KvorumSuccessRateLow
    interval: 1m
    input_series:
      - series: kvorum_client_calls_total{job="w",operation="lookup",result="failure"}
        values: 0x10 60+60x90
      - series: kvorum_client_calls_total{job="w",operation="lookup",result="success"}
        values: 0+600x100
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumSuccessRateLow", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumSuccessRateLow", alertstate="firing"})
        eval_time: 23m
        exp_samples: [{value: 1}]

  - name: KvorumGpuMemoryHigh
    interval: 1m
    input_series:
      - series: DCGM_FI_DEV_FB_USED{gpu="0"}
        values: 80x10 90x90
      - series: DCGM_FI_DEV_FB_FREE{gpu="0"}
        values: 20x10 10x90
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumGpuMemoryHigh", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumGpuMemoryHigh", alertstate="firing"})
        eval_time: 27m
        exp_samples: [{value: 1}]

  - name: KvorumAutoscalerStopped
    interval: 1m
    input_series:
      - series: kvorum_autoscaler_last_step_timestamp_seconds{cluster="c",actuator="aws"}
        values: 0+60x10 600x90
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumAutoscalerStopped", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumAutoscalerStopped", alertstate="firing"})
        eval_time: 25m
        exp_samples: [{value: 1}]

  - name: KvorumAutoscalerFailing
    interval: 1m
    input_series:
      - series: kvorum_autoscaler_failing{cluster="c"}
        values: 0x10 1x90
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumAutoscalerFailing", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumAutoscalerFailing", alertstate="firing"})
        eval_time: 25m
        exp_samples: [{value: 1}]

  - name: KvorumMarginalPerformanceLow
    interval: 1m
    input_series:
      - series: kvorum_autoscaler_marginal_performance_low{cluster="c"}
        values: 0x10 1x90
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumMarginalPerformanceLow", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumMarginalPerformanceLow", alertstate="firing"})
        eval_time: 75m
        exp_samples: [{value: 1}]

  # 4 GB/s are restored, which is worth 2.5 per hour. After two hours, 0.1 GB/s cross zones for 7.2.
  - name: KvorumLosingMoney
    interval: 1m
    input_series:
      - series: kvorum_restored_bytes_total{cluster="c"}
        values: 0+240000000000x300
      - series: kvorum_zone_traffic_bytes_total{cluster="c", caller_zone="b"}
        values: 0+600000000x120 72000000000+6000000000x180
      - series: kvorum_zone_traffic_bytes_total{cluster="c", caller_zone="(unknown)"}
        values: 0+60000000000x300
      - series: kvorum_cross_zone_price_per_gigabyte{cluster="c"}
        values: 0.02x300
      - series: kvorum_gpu_price_per_hour{cluster="c"}
        values: 2.5x300
      - series: kvorum_gpu_kv_bytes_per_second{cluster="c"}
        values: 4000000000x300
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumLosingMoney"})
        eval_time: 2h
        exp_samples: []
      - expr: count(ALERTS{alertname="KvorumLosingMoney", alertstate="firing"})
        eval_time: 4h
        exp_samples: [{value: 1}]

  - name: KvorumBackupOverdue
    interval: 5m
    input_series:
      - series: kube_cronjob_created{namespace="failing", cronjob="kvorum-backup"}
        values: 0x340
      - series: kube_cronjob_status_last_successful_time{namespace="failing", cronjob="kvorum-backup"}
        values: 600x340
      - series: kube_cronjob_status_last_schedule_time{namespace="failing", cronjob="kvorum-backup"}
        values: 86400x340
      - series: kube_cronjob_next_schedule_time{namespace="failing", cronjob="kvorum-backup"}
        values: 604800x340
      - series: kube_cronjob_created{namespace="never", cronjob="kvorum-backup"}
        values: 0x340
      - series: kube_cronjob_status_last_schedule_time{namespace="never", cronjob="kvorum-backup"}
        values: 86400x340
      - series: kube_cronjob_next_schedule_time{namespace="never", cronjob="kvorum-backup"}
        values: 604800x340
      - series: kube_cronjob_created{namespace="weekly", cronjob="kvorum-backup"}
        values: 0x340
      - series: kube_cronjob_status_last_successful_time{namespace="weekly", cronjob="kvorum-backup"}
        values: 600x340
      - series: kube_cronjob_status_last_schedule_time{namespace="weekly", cronjob="kvorum-backup"}
        values: 300x340
      - series: kube_cronjob_next_schedule_time{namespace="weekly", cronjob="kvorum-backup"}
        values: 604800x340
      - series: kube_cronjob_created{namespace="other", cronjob="database-backup"}
        values: 0x340
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumBackupOverdue"})
        eval_time: 25h
        exp_samples: []
      - expr: count by (namespace) (ALERTS{alertname="KvorumBackupOverdue", alertstate="firing"})
        eval_time: 28h
        exp_samples: [{labels: '{namespace="failing"}', value: 1}, {labels: '{namespace="never"}', value: 1}]

  - name: KvorumNoHostServing
    interval: 1m
    input_series:
      - series: kvorum_hosts{cluster="never-started", state="serving"}
        values: 0x70
      - series: kvorum_hosts_failed_searches_total{cluster="never-started"}
        values: 0x10 0+30x60
      - series: kvorum_hosts{cluster="members-restarted", state="serving"}
        values: 5x10 0x60
      - series: kvorum_hosts_failed_searches_total{cluster="members-restarted"}
        values: 0x10 0+30x20 _ 0+30x40
      - series: kvorum_hosts{cluster="scaled-to-zero", state="serving"}
        values: 5x10 0x60
      - series: kvorum_hosts_failed_searches_total{cluster="scaled-to-zero"}
        values: 0x10 30x60
      - series: kvorum_host_leaving{cluster="scaled-to-zero"}
        values: 0x10 1x20
      - series: kvorum_hosts{cluster="cut-off", state="serving"}
        values: 5x10 0x60
      - series: kvorum_hosts_failed_searches_total{cluster="cut-off"}
        values: 0x70
      - series: kvorum_host_leaving{cluster="cut-off"}
        values: 0x70
      - series: kube_daemonset_status_number_ready{namespace="crashing", daemonset="kvorum-host"}
        values: 0x70
      - series: kube_daemonset_status_desired_number_scheduled{namespace="crashing", daemonset="kvorum-host"}
        values: 0x10 4x60
      - series: kube_daemonset_status_number_ready{namespace="scaled-to-zero", daemonset="kvorum-host"}
        values: 4x10 0x60
      - series: kube_daemonset_status_desired_number_scheduled{namespace="scaled-to-zero", daemonset="kvorum-host"}
        values: 4x10 0x60
      - series: kube_daemonset_status_number_ready{namespace="restoring", daemonset="kvorum-host"}
        values: 0x70
      - series: kube_daemonset_status_desired_number_scheduled{namespace="restoring", daemonset="kvorum-host"}
        values: 4x70
      - series: kvorum_hosts{cluster="restoring", namespace="restoring", state="serving"}
        values: 4x70
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumNoHostServing"})
        eval_time: 9m
        exp_samples: []
      - expr: count(last_over_time(ALERTS{alertname="KvorumNoHostServing", alertstate="firing"}[1h]))
        eval_time: 1h
        exp_samples: [{value: 4}]
      - expr: count by (cluster, namespace) (ALERTS{alertname="KvorumNoHostServing", alertstate="firing"})
        eval_time: 1h
        exp_samples:
          - {labels: '{cluster="never-started"}', value: 1}
          - {labels: '{cluster="members-restarted"}', value: 1}
          - {labels: '{cluster="cut-off"}', value: 1}
          - {labels: '{namespace="crashing"}', value: 1}

  - name: KvorumHostWithoutLease
    interval: 1m
    input_series:
      - series: kvorum_host_lease_seconds{host="cut-off"}
        values: 9x10 0x60
      - series: kvorum_host_lease_seconds{host="left"}
        values: 9x10 0 stale
      - series: kvorum_host_lease_seconds{host="started"}
        values: 0 9x70
      - series: kvorum_host_lease_seconds{host="cut-off-with-long-lease"}
        values: 3560x10 3500-60x55
      - series: kvorum_host_lease_seconds{host="shortened"}
        values: 3560x10 9x60
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumHostWithoutLease"})
        eval_time: 9m
        exp_samples: []
      - expr: count(last_over_time(ALERTS{alertname="KvorumHostWithoutLease", alertstate="firing"}[1h]))
        eval_time: 1h
        exp_samples: [{value: 2}]

  - name: KvorumHostNotReady
    interval: 1m
    input_series:
      - series: kvorum_host_ready{host="stuck"}
        values: 1x10 0x60
      - series: kvorum_host_lease_seconds{host="stuck"}
        values: 9x70
      - series: kvorum_host_ready{host="drained"}
        values: 0x70
      - series: kvorum_host_lease_seconds{host="drained"}
        values: 9x70
      - series: kvorum_host_leaving{host="drained"}
        values: 1x70
      - series: kvorum_host_ready{host="cut-off"}
        values: 0x70
      - series: kvorum_host_lease_seconds{host="cut-off"}
        values: 0x70
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumHostNotReady"})
        eval_time: 9m
        exp_samples: []
      - expr: count(last_over_time(ALERTS{alertname="KvorumHostNotReady", alertstate="firing"}[1h]))
        eval_time: 1h
        exp_samples: [{value: 1}]

  - name: KvorumHostCopiesFailing
    interval: 1m
    input_series:
      - series: kvorum_host_copies_total{host="failing"}
        values: 0+100x70
      - series: kvorum_host_failed_copies_total{host="failing"}
        values: 0x10 0+30x60
      - series: kvorum_host_copies_total{host="busy"}
        values: 0+1000x70
      - series: kvorum_host_failed_copies_total{host="busy"}
        values: 0+10x70
      - series: kvorum_host_copies_total{host="one-burst"}
        values: 0+100x70
      - series: kvorum_host_failed_copies_total{host="one-burst"}
        values: 0x20 100x50
      - series: kvorum_host_copies_total{host="idle"}
        values: 0+0.2x70
      - series: kvorum_host_failed_copies_total{host="idle"}
        values: 0+0.2x70
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumHostCopiesFailing"})
        eval_time: 9m
        exp_samples: []
      - expr: count(last_over_time(ALERTS{alertname="KvorumHostCopiesFailing", alertstate="firing"}[1h]))
        eval_time: 1h
        exp_samples: [{value: 1}]

  - name: KvorumHostSlowHolder
    interval: 1m
    input_series:
      - series: kvorum_host_slow_holder{host="a", holder="slow"}
        values: _x10 1x60
      - series: kvorum_host_slow_holder{host="b", holder="slow"}
        values: _x10 1x5 stale 1x5 stale 1x5 stale
      - series: kvorum_host_slow_holder{host="a", holder="one-reader"}
        values: 1x70
      - series: kvorum_host_slow_holder{host="a", holder="recovered"}
        values: _x10 1x5 stale
      - series: kvorum_host_slow_holder{host="b", holder="recovered"}
        values: _x10 1x5 stale
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumHostSlowHolder"})
        eval_time: 9m
        exp_samples: []
      - expr: count(last_over_time(ALERTS{alertname="KvorumHostSlowHolder", alertstate="firing"}[1h]))
        eval_time: 1h
        exp_samples: [{value: 1}]

  - name: KvorumDirectoryFull
    interval: 1m
    input_series:
      - series: kvorum_directory_dropped_locations_total{shard="0", member="a"}
        values: 0x10 0+100x60
      - series: kvorum_directory_dropped_locations_total{shard="0", member="b"}
        values: 0x10 0+100x60
      - series: kvorum_directory_dropped_locations_total{shard="1", member="c"}
        values: 500x70
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvorumDirectoryFull"})
        eval_time: 9m
        exp_samples: []
      - expr: count(last_over_time(ALERTS{alertname="KvorumDirectoryFull", alertstate="firing"}[1h]))
        eval_time: 1h
        exp_samples: [{value: 1}]
