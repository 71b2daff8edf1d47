# Alerting rules. Each has a runbook in docs/guides/runbooks.md and a test in alerts.test.yml.
groups:
  - name: kvorum
    rules:
      # These two select their own ALERTS series, so that they fire until the nodes are back.
      - alert: KvorumClusterDown
        expr: |
          group by (cluster) (last_over_time(kvorum_node_info[1h]) or ALERTS{alertname="KvorumClusterDown"})
          unless on (cluster) kvorum_node_info
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.cluster }} can be scraped."
          runbook_url: docs/guides/runbooks.md#kvorumclusterdown

      - alert: KvorumScrapeFailing
        expr: |
          up == 0 and on (job, instance)
          (last_over_time(kvorum_node_info[1h]) or ALERTS{alertname="KvorumScrapeFailing"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          runbook_url: docs/guides/runbooks.md#kvorumscrapefailing

      - alert: KvorumShardDown
        expr: sum by (cluster) (max by (cluster, shard) (kvorum_shard_slots)) < 16384
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Only {{ $value }} of the 16384 slots of {{ $labels.cluster }} have a node."
          runbook_url: docs/guides/runbooks.md#kvorumsharddown

      - alert: KvorumNodeAtLimit
        expr: kvorum_condition == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ or $labels.member $labels.host }} refuses clients or is about to: {{ $labels.condition }}."
          runbook_url: docs/guides/runbooks.md#kvorumnodeatlimit

      - alert: KvorumZoneDown
        expr: |
          max by (cluster, member_zone) (
            sum without (state) (kvorum_members{state=~"up|draining"})
            # A zone that is cut off still sees itself, so only the other zones count.
            unless on (cluster, zone, member_zone) label_replace(kvorum_node_info, "member_zone", "$1", "zone", "(.*)")
          ) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No other zone reaches zone {{ $labels.member_zone }} of {{ $labels.cluster }}."
          runbook_url: docs/guides/runbooks.md#kvorumzonedown

      - alert: KvorumNodeDown
        expr: min by (cluster, member_zone) (kvorum_members{state="down"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes are down in zone {{ $labels.member_zone }} of {{ $labels.cluster }}."
          runbook_url: docs/guides/runbooks.md#kvorumnodedown

      - alert: KvorumNodeNotReady
        expr: kvorum_ready == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} is not ready."
          runbook_url: docs/guides/runbooks.md#kvorumnodenotready

      - alert: KvorumNodeNotSafeToStop
        expr: kvorum_safe_to_stop == 0 and on (cluster, member) count by (cluster, member) (kvorum_replication_connected) >= 2
        for: 30m
        labels: {severity: info}
        annotations:
          summary: "Stopping {{ $labels.member }} would lose data or a quorum."
          runbook_url: docs/guides/runbooks.md#kvorumnodenotsafetostop

      - alert: KvorumNodeSlow
        expr: |
          histogram_quantile(0.9, rate(kvorum_event_loop_delay_seconds_bucket[2m])) > 0.1
          or label_replace(min by (cluster, peer) (kvorum_peer_round_trip_seconds), "member", "$1", "peer", "(.*)") > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} responds after {{ $value | humanizeDuration }}."
          runbook_url: docs/guides/runbooks.md#kvorumnodeslow

      - alert: KvorumNoLeader
        expr: max by (cluster, group) (kvorum_raft_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Group {{ $labels.group }} of {{ $labels.cluster }} has no leader."
          runbook_url: docs/guides/runbooks.md#kvorumnoleader

      - alert: KvorumReplicaNotVoting
        expr: kvorum_raft_halted == 1 or kvorum_raft_is_voter == 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.member }} does not vote in {{ $labels.group }}."
          runbook_url: docs/guides/runbooks.md#kvorumreplicanotvoting

      - alert: KvorumDiskFailed
        expr: |
          kvorum_strong_disk_failed == 1 or kvorum_cold_failed_drives > 0
          or increase(kvorum_cold_disk_errors_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "A disk of {{ or $labels.member $labels.host }} failed."
          runbook_url: docs/guides/runbooks.md#kvorumdiskfailed

      - alert: KvorumDriveOutOfUse
        expr: max without (condition) (kvorum_cold_drive_condition{condition=~"hung|slow|read_only|absent|errors"}) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The drive {{ $labels.directory }} of {{ or $labels.member $labels.host }} is out of use."
          runbook_url: docs/guides/runbooks.md#kvorumdriveoutofuse

      # A full cold tier is normal, and its space on the file system of state_dir counts as free.
      # So does that of a host node which is scraped at the member's address, on another port.
      - alert: KvorumDiskAlmostFull
        expr: |
          kvorum_filesystem_free_bytes{directory="state_dir"} / kvorum_filesystem_size_bytes < 0.1
          unless (kvorum_filesystem_free_bytes + ignoring (directory) group_left () kvorum_cold_beside_state_bytes) / kvorum_filesystem_size_bytes >= 0.1
          unless on (cluster, member) (
            label_replace(0.1 * kvorum_filesystem_size_bytes - kvorum_filesystem_free_bytes{directory="state_dir"}, "machine", "$1", "instance", "(.*):.*")
            <= on (cluster, machine) group_left ()
            sum by (cluster, machine) (label_replace(kvorum_cold_beside_state_bytes{member=""}, "machine", "$1", "instance", "(.*):.*"))
          )
          or kvorum_disk_used_bytes{tier="strong"} / ignoring (tier) kvorum_strong_capacity_bytes > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A disk of {{ $labels.member }} is over 90 % full."
          runbook_url: docs/guides/runbooks.md#kvorumdiskalmostfull

      - alert: KvorumReplicationLagging
        expr: kvorum_replication_lag_seconds > 10 and kvorum_replication_connected == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} is {{ $value | humanizeDuration }} behind {{ $labels.member }}."
          runbook_url: docs/guides/runbooks.md#kvorumreplicationlagging

      - alert: KvorumUnderReplicated
        expr: kvorum_under_replicated_blocks{tier="strong"} > 0 or rate(kvorum_replication_dropped_entries_total[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Blocks of {{ $labels.member }} lack copies."
          runbook_url: docs/guides/runbooks.md#kvorumunderreplicated

      - alert: KvorumRequestsRefused
        expr: |
          sum by (cluster, member, host, limit) (rate(kvorum_refused_requests_total[5m]))
          / on (cluster, member, host) group_left
          sum by (cluster, member, host) (rate(kvorum_request_duration_seconds_count[5m])) > 0.01
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.member $labels.host }} refuses requests at its {{ $labels.limit }} limit."
          runbook_url: docs/guides/runbooks.md#kvorumrequestsrefused

      - alert: KvorumCorruptBlocks
        expr: increase(kvorum_corrupt_blocks_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.member $labels.host }} found corrupt blocks on the {{ $labels.tier }} tier."
          runbook_url: docs/guides/runbooks.md#kvorumcorruptblocks

      - alert: KvorumCertificateExpiring
        expr: kvorum_tls_expiry_timestamp_seconds - time() < 14 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.kind }} of {{ or $labels.member $labels.host }} expires in {{ $value | humanizeDuration }}."
          runbook_url: docs/guides/runbooks.md#kvorumcertificateexpiring

      - alert: KvorumMigrationStalled
        expr: |
          sum by (cluster) (kvorum_migration_slots) > 0
          unless max by (cluster) (changes(kvorum_slot_map_epoch[10m])) > 0
          unless sum by (cluster) (rate(kvorum_migration_sent_bytes_total[10m])) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "A migration in {{ $labels.cluster }} makes no progress."
          runbook_url: docs/guides/runbooks.md#kvorummigrationstalled

      - alert: KvorumCachedShareLow
        expr: |
          sum by (job, cache_namespace) (rate(kvorum_client_hit_tokens_total[10m]))
          / sum by (job, cache_namespace) (rate(kvorum_client_lookup_tokens_total[10m])) < 0.7
        for: 30m
        labels: {severity: info}
        annotations:
          summary: "Only {{ $value | humanizePercentage }} of the tokens in {{ $labels.cache_namespace }} are cached."
          runbook_url: docs/guides/runbooks.md#kvorumcachedsharelow

      - alert: KvorumHitsNotLoaded
        expr: |
          sum by (job, reason) (rate(kvorum_client_unloaded_tokens_total{reason!~"no_state|not_requested"}[10m]))
          / on (job) group_left () (
            sum by (job) (rate(kvorum_client_unloaded_tokens_total[10m]))
            + sum by (job) (rate(kvorum_client_cached_tokens_total[10m]))
          ) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Engines recompute {{ $value | humanizePercentage }} of the tokens that they find: {{ $labels.reason }}."
          runbook_url: docs/guides/runbooks.md#kvorumhitsnotloaded

      - alert: KvorumAuditFailed
        expr: max_over_time(kvorum_client_audit_failed[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "The engine {{ $labels.instance }} and the stored KV repeatedly differ."
          runbook_url: docs/guides/runbooks.md#kvorumauditfailed

      # These two need only the members' metrics, which end by themselves.
      - alert: KvorumEngineStopped
        expr: max by (cluster, tenant, cache_namespace, engine, engine_name, state) (kvorum_audit_engine_stopped) > 0
        labels: {severity: critical}
        annotations:
          summary: "Audits stopped the engine {{ $labels.engine_name }} ({{ $labels.engine }}) from using {{ $labels.tenant }}/{{ $labels.cache_namespace }}: {{ $labels.state }}."
          runbook_url: docs/guides/runbooks.md#kvorumenginestopped

      - alert: KvorumWrongKvRemoved
        expr: max by (cluster, tenant, cache_namespace, writer, writer_name) (kvorum_audit_recent_finding_tokens{state="removed"})
        labels: {severity: warning}
        annotations:
          summary: "Audits removed {{ $value }} tokens from {{ $labels.tenant }}/{{ $labels.cache_namespace }}, for wrong KV of the engine {{ $labels.writer_name }} ({{ $labels.writer }})."
          runbook_url: docs/guides/runbooks.md#kvorumwrongkvremoved

      - alert: KvorumLatencyHigh
        expr: histogram_quantile(0.99, sum by (job, operation, le) (rate(kvorum_client_call_duration_seconds_bucket[5m]))) > 2
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The p99 of {{ $labels.operation }} is {{ $value | humanizeDuration }}."
          runbook_url: docs/guides/runbooks.md#kvorumlatencyhigh

      - alert: KvorumSuccessRateLow
        expr: |
          sum by (job, operation) (rate(kvorum_client_calls_total{result="failure"}[5m]))
          / sum by (job, operation) (rate(kvorum_client_calls_total[5m])) > 0.01
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the {{ $labels.operation }} calls fail."
          runbook_url: docs/guides/runbooks.md#kvorumsuccessratelow

      - alert: KvorumGpuMemoryHigh
        expr: DCGM_FI_DEV_FB_USED / (DCGM_FI_DEV_FB_USED + DCGM_FI_DEV_FB_FREE) > 0.85
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "GPU {{ $labels.gpu }} of {{ $labels.Hostname }} uses {{ $value | humanizePercentage }} of its memory."
          runbook_url: docs/guides/runbooks.md#kvorumgpumemoryhigh

      - alert: KvorumAutoscalerStopped
        expr: time() - max by (cluster) (kvorum_autoscaler_last_step_timestamp_seconds{actuator!="dry-run"}) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The autoscaler of {{ $labels.cluster }} has not run for {{ $value | humanizeDuration }}."
          runbook_url: docs/guides/runbooks.md#kvorumautoscalerstopped

      - alert: KvorumAutoscalerFailing
        expr: min by (cluster) (kvorum_autoscaler_failing) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The autoscaler of {{ $labels.cluster }} cannot apply its decisions."
          runbook_url: docs/guides/runbooks.md#kvorumautoscalerfailing

      - alert: KvorumMarginalPerformanceLow
        expr: min by (cluster) (kvorum_autoscaler_marginal_performance_low) == 1
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "Fewer shards would do for {{ $labels.cluster }}, and more would add little for their cost."
          runbook_url: docs/guides/runbooks.md#kvorummarginalperformancelow

      # Host and edge nodes are included. Costs below 0.1 per hour, such as those of heartbeats, are ignored.
      - alert: KvorumLosingMoney
        expr: |
          (
            sum by (cluster) (rate(kvorum_zone_traffic_bytes_total{caller_zone!="(unknown)"}[1h])
              or rate(kvorum_edge_zone_traffic_bytes_total{caller_zone!="(unknown)"}[1h]))
            * 3600 / 1e9 * max by (cluster) (kvorum_cross_zone_price_per_gigabyte)
          ) - (
            sum by (cluster) (max by (cluster, tenant, cache_namespace, entry) (
              rate(kvorum_model_prompt_tokens_total{entry=~"memory|disk|remote"}[1h])
              * ignoring (entry) group_left kvorum_model_prefill_gpu_seconds_per_token))
            or
            sum by (cluster) (rate(kvorum_restored_bytes_total[1h]) or rate(kvorum_edge_restored_bytes_total[1h]))
            / max by (cluster) (kvorum_gpu_kv_bytes_per_second)
          ) * max by (cluster) (kvorum_gpu_price_per_hour) > 0.1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Traffic between the zones of {{ $labels.cluster }} costs {{ $value | humanize }} per hour more than the GPU time saved."
          runbook_url: docs/guides/runbooks.md#kvorumlosingmoney

      # From kube-state-metrics. `unless` exempts a longer schedule whose last run succeeded.
      - alert: KvorumBackupOverdue
        expr: |
          time() - max by (cluster, namespace, cronjob) (
            kube_cronjob_status_last_successful_time{cronjob=~".*kvorum.*-backup"}
            or kube_cronjob_created{cronjob=~".*kvorum.*-backup"}
          ) > 26 * 3600
          unless on (cluster, namespace, cronjob) (
            kube_cronjob_next_schedule_time > time()
            unless kube_cronjob_status_last_schedule_time > (kube_cronjob_status_last_successful_time or kube_cronjob_created)
          )
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.cronjob }} has not succeeded for {{ $value | humanizeDuration }}."
          runbook_url: docs/guides/runbooks.md#kvorumbackupoverdue

      # A fleet that is scaled to zero has no engines, host nodes or DaemonSet pods, and fires nothing.
      - alert: KvorumNoHostServing
        expr: |
          (
            max by (cluster) (kvorum_hosts{state="serving"}) == 0
            and on (cluster) (rate(kvorum_hosts_failed_searches_total[2m]) > 0 or kvorum_host_leaving == 0)
          ) or (
            # From kube-state-metrics. A host that restores its drives serves before it is ready.
            max by (cluster, namespace, daemonset) (
              kube_daemonset_status_number_ready{daemonset=~".*kvorum.*-host"} == 0
              and kube_daemonset_status_desired_number_scheduled > 0
            ) unless on (namespace) kvorum_hosts{state="serving"} > 0
          )
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ or $labels.daemonset $labels.cluster }} should have host nodes, but none serves."
          runbook_url: docs/guides/runbooks.md#kvorumnohostserving

      # A host that leaves is normal, and fires none of these.
      - alert: KvorumHostWithoutLease
        # A long lease that is not renewed falls by a second per second.
        expr: kvorum_host_lease_seconds == 0 or deriv(kvorum_host_lease_seconds[2m]) < -0.5 > -1.5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The host node {{ $labels.host }} cannot renew its lease."
          runbook_url: docs/guides/runbooks.md#kvorumhostwithoutlease

      - alert: KvorumHostNotReady
        expr: kvorum_host_ready == 0 and kvorum_host_lease_seconds > 0 unless kvorum_host_leaving == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The host node {{ $labels.host }} is not ready."
          runbook_url: docs/guides/runbooks.md#kvorumhostnotready

      - alert: KvorumHostCopiesFailing
        expr: |
          rate(kvorum_host_failed_copies_total[5m]) / rate(kvorum_host_copies_total[5m]) > 0.1
          and increase(kvorum_host_failed_copies_total[5m]) >= 3
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the copies from other hosts to {{ $labels.host }} fail."
          runbook_url: docs/guides/runbooks.md#kvorumhostcopiesfailing

      # In a large fleet, one bad holder fails only a small share of each reader's copies.
      - alert: KvorumHostSlowHolder
        expr: count by (cluster, holder) (max_over_time(kvorum_host_slow_holder[5m])) >= 2
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} hosts avoid the host node {{ $labels.holder }}, because its copies are slow or fail."
          runbook_url: docs/guides/runbooks.md#kvorumhostslowholder

      - alert: KvorumDirectoryFull
        expr: max by (cluster, shard) (rate(kvorum_directory_dropped_locations_total[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The directory of shard {{ $labels.shard }} of {{ $labels.cluster }} drops locations."
          runbook_url: docs/guides/runbooks.md#kvorumdirectoryfull
