# Alert rules for Prometheus; see monitoring/prometheus.md. They expect one job for each cluster, with
# "distribkv" in its name. That of /metrics/keyspaces begins with "distribkv-keyspaces", and that of an archive with
# "distribkv-archive". The descriptions name other pages of this directory.
groups:
  - name: distribkv
    rules:
      - alert: DistribKVNodeDown
        expr: |
          up{job=~".*distribkv.*",job!~"distribkv-(keyspaces|archive).*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer scrapes."
          description: Check the process and its log. A group serves while a majority of its voters is up.

      # With placement, a minority of the nodes may have all quorums, and a majority may lack one: see the next rule.
      - alert: DistribKVNoQuorum
        expr: |
          sum by (job) (up{job=~".*distribkv.*",job!~"distribkv-(keyspaces|archive).*"})
          <= count by (job) (up{job=~".*distribkv.*",job!~"distribkv-(keyspaces|archive).*"}) / 2
          unless on (job) (min without (group) (distribkv_server_has_leader) == 1 and distribkv_placement_replicas > 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No majority of the nodes of {{ $labels.job }} is up."
          description: Start the stopped nodes. If their disks are lost, see recovery/lost-majority.md.

      - alert: DistribKVNoLeader
        expr: |
          distribkv_server_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $labels.instance }} reaches no leader of some
            {{ if eq $labels.group "keyspaces" }}created keyspace{{ else -}}
            {{ reReplaceAll "ordered" "etcd" $labels.group }} group{{ end }}.
          description: Requests to that group fail on this node. Check the other nodes and the network.

      - alert: DistribKVPeerUnreachable
        expr: |
          distribkv_network_peer_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no link to node {{ $labels.peer }}."
          description: The status page and the log have the reason.

      # Each creation of a keyspace counts as a change, so their sum is left out. Shards may have moved away.
      - alert: DistribKVFrequentLeaderChanges
        expr: |
          increase(distribkv_server_leader_changes_seen_total{group!="keyspaces"}[15m])
          / clamp_min(max_over_time(distribkv_server_groups[15m]), 1) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }} saw more than 5 leaders per
            {{ reReplaceAll "ordered" "etcd" $labels.group }} group in 15 min.
          description: Look for slow disks, packet loss or a lack of CPU time.

      - alert: DistribKVFollowerBehind
        expr: |
          distribkv_server_follower_lag_entries > 50000 and distribkv_network_peer_up == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.peer }} is {{ $value | humanize }} entries behind {{ $labels.instance }}."
          description: Its disk or its network is slower than the rate of writes.

      # A leader that hands over a moving shard refuses proposals, which then go to its successor.
      - alert: DistribKVProposalsFailing
        expr: |
          rate(distribkv_server_proposals_failed_total[5m]) > 1
          unless ignoring (group) changes(distribkv_placement_revision[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} fails {{ $value | humanize }} proposals per second."
          description: The node is overloaded, or keeps losing its leaderships.

      - alert: DistribKVCallsFailing
        expr: |
          sum without (grpc_code) (rate(grpc_server_handled_total{job=~".*distribkv.*",grpc_type="unary",
            grpc_service!~"v3(lock|election)pb.*",
            grpc_code=~"Unknown|DeadlineExceeded|ResourceExhausted|Internal|Unavailable|DataLoss"}[5m]))
          / sum without (grpc_code) (rate(grpc_server_handled_total{job=~".*distribkv.*"}[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "More than 5 % of the {{ $labels.grpc_method }} calls fail on {{ $labels.instance }}."
          description: The label grpc_code of the metric shows how.

      - alert: DistribKVOperationsFailing
        expr: |
          sum by (job, instance) (rate(distribkv_pipeline_operations_total{
            grpc_code=~"Unknown|DeadlineExceeded|ResourceExhausted|Internal|Unavailable|DataLoss"}[5m]))
          / sum by (job, instance) (rate(distribkv_pipeline_operations_total[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "More than 5 % of the Pipeline and Batch operations fail on {{ $labels.instance }}."
          description: The label grpc_code of the metric shows how.

      - alert: DistribKVCallsSlow
        expr: |
          histogram_quantile(0.99, rate(grpc_server_handling_seconds_bucket{job=~".*distribkv.*",
            grpc_type="unary",grpc_service=~".*KV",grpc_method!="Compact"}[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 of {{ $labels.grpc_method }} on {{ $labels.instance }} is above 250 ms."
          description: Run kvctl stages to see where the time goes.

      - alert: DistribKVFsyncSlow
        expr: |
          histogram_quantile(0.99, rate(distribkv_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 of log writes on {{ $labels.instance }} is above 100 ms."
          description: The disk is too slow, or another program uses it.

      - alert: DistribKVDiskStalled
        expr: |
          distribkv_disk_wal_oldest_pending_seconds > 5
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A log write on {{ $labels.instance }} has been pending for more than 5 s."
          description: Check the disk and the kernel's log.

      # The copy of a shard is no trend.
      - alert: DistribKVDiskFilling
        expr: |
          (predict_linear(distribkv_disk_free_bytes[1h], 4 * 3600) < distribkv_disk_watermark_bytes
            unless max_over_time(distribkv_replicas_arriving[1h]) > 0)
          or distribkv_disk_free_bytes / distribkv_disk_size_bytes < 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is 90 % full, or will be full within 4 h."
          description: Delete keys, compact the history, or enlarge the file system.

      - alert: DistribKVDiskFull
        expr: |
          distribkv_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes that grow the data."
          description: Free some space. The node then accepts writes again by itself.

      - alert: DistribKVDamageFound
        expr: |
          increase(distribkv_damages_found_total[1h]) > 0
          or (distribkv_damages_found_total > 0 and time() - process_start_time_seconds < 3600)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} found damaged data in the last hour."
          description: The node repairs it from its peers. Check the disk; the log names the file.

      - alert: DistribKVRepairStuck
        expr: |
          distribkv_replicas_damaged + distribkv_replicas_recovering > 0
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has been repairing replicas for 30 min."
          description: A repair needs the other nodes. See recovery/damaged-files.md.

      # Moving the shards of a leaving member may take hours. The alerts for moves watch that.
      - alert: DistribKVMemberChangeStuck
        expr: |
          max by (job, state) (distribkv_cluster_members{state=~"unstarted|joining|promoting|leaving"}) > 0
          unless on (job, state) (distribkv_cluster_members{state="leaving"}
            and on (job) distribkv_placement_moves{state="running"} > 0)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "A member of {{ $labels.job }} has been {{ $labels.state }} for 30 min."
          description: "`kvctl member list` shows what it waits for. See members/reference.md."

      - alert: DistribKVTwoVoters
        expr: |
          max by (job) (distribkv_cluster_members{state="voter"}) == 2
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has two voters, so it needs both nodes and both disks."
          description: Add a third member. See members/add.md.

      - alert: DistribKVTableWritesFailing
        expr: |
          increase(distribkv_table_write_failures_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write tables, so its log and its memory grow."
          description: The log has the error.

      - alert: DistribKVClientsRefused
        expr: |
          rate(distribkv_network_client_refusals_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses clients."
          description: The log names the limit. See gates.md.

      - alert: DistribKVOpenFilesHigh
        expr: |
          process_open_fds{job=~".*distribkv.*"} / process_max_fds > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses more than 80 % of its file descriptors."
          description: Raise LimitNOFILE, or look for a client that leaks connections.

      - alert: DistribKVCertificateExpiresSoon
        expr: |
          distribkv_tls_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.certificate }} of {{ $labels.instance }} is valid for less than 30 days."
          description: Replace the file. The node reloads it without a restart.

      - alert: DistribKVCertificateExpiresNow
        expr: |
          distribkv_tls_certificate_expiry_timestamp_seconds - time() < 2 * 86400
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.certificate }} of {{ $labels.instance }} is valid for less than 2 days."
          description: Replace the file. New connections fail once it has expired.

  - name: distribkv-placement
    rules:
      - alert: DistribKVShardsDegraded
        expr: |
          max by (job) (distribkv_placement_degraded_shards) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} shards of {{ $labels.job }} have a holder without a vote."
          description: It is down, stalled or lacks its data. `kvctl status` names it. Repair or replace it.

      - alert: DistribKVMoveBlocked
        expr: |
          max by (job) (distribkv_placement_moves{state="blocked"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} moves of {{ $labels.job }} are blocked."
          description: "`kvctl placement` shows the reason for each. See placement.md."

      # Moves are due, but none begins or ends, and no copy advances without failures.
      - alert: DistribKVMoveStuck
        expr: |
          max by (job) (distribkv_placement_moves{state="running"} > 0
            or (distribkv_placement_moves{state="waiting"} > 0
              unless ignoring (state) distribkv_placement_moves{state="blocked"} > 0
              unless ignoring (state) distribkv_placement_paused == 1))
          unless on (job) changes(distribkv_placement_revision[10m]) > 0
          unless on (job) (distribkv_replicas_arriving > 0
            and ignoring (group) changes(distribkv_table_fetch_progress_bytes{group="hashed"}[10m]) > 0
            unless increase(distribkv_table_fetch_failures_total[10m]) > 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The moves of {{ $labels.job }} make no progress."
          description: "`kvctl placement` shows the moves. Read the logs of their members."

  - name: distribkv-keyspaces
    rules:
      - alert: DistribKVKeyspacesNotScraped
        expr: |
          max by (job) (up{job=~"distribkv-keyspaces.*"}) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "No node answers {{ $labels.job }}, so the alerts for keyspaces cannot fire."
          description: With access control, the job needs an operator's login or the listener for metrics.

      # Above ten keyspaces only DistribKVNoLeader fires, once for each node.
      - alert: DistribKVKeyspaceNoLeader
        expr: |
          max by (job, keyspace) (distribkv_keyspace_has_leader) == 0
          unless on (job) count by (job) (max by (job, keyspace) (distribkv_keyspace_has_leader) == 0) > 10
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} has no leader."
          description: Its requests fail. Check kvctl status. If its data is lost, see keyspaces/backup.md.

      - alert: DistribKVKeyspaceNearQuota
        expr: |
          max by (job, keyspace) (distribkv_keyspace_used_bytes / (distribkv_keyspace_quota_bytes > 0)) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} uses {{ $value | humanizePercentage }} of its quota."
          description: Delete keys and compact the history, or run kvctl keyspace update with a higher --quota.

      - alert: DistribKVKeyspaceAlarm
        expr: |
          max by (job, keyspace) (distribkv_keyspace_alarm) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} has a NOSPACE alarm, and refuses writes."
          description: Free space or raise its quota. Then run kvctl --keyspace NAME alarm disarm.

      - alert: DistribKVKeyspacePortFailed
        expr: |
          distribkv_keyspace_port_failed == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot listen on the port of keyspace {{ $labels.keyspace }}."
          description: The log has the cause. Free the port, or change it with kvctl keyspace update.

  # These read the leader's values, because a node that is cut off has an old state.
  - name: distribkv-mirrors
    rules:
      - alert: DistribKVMirrorLagging
        expr: |
          max by (job, keyspace) (
            (distribkv_mirror_lag_seconds and on (job, instance) etcd_server_is_leader == 1)
            or (distribkv_keyspace_mirror_lag_seconds and distribkv_keyspace_is_leader == 1)) > 30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The mirror {{ or $labels.keyspace "etcd" }} of {{ $labels.job }} is {{ $value | humanizeDuration }} behind.
          description: Check that kvctl mirror run is running, and read its log. See mirror/problems.md.

      - alert: DistribKVMirrorSwitchUnfinished
        expr: |
          max by (job, keyspace) (
            (distribkv_mirror_switching and on (job, instance) etcd_server_is_leader == 1)
            or (distribkv_keyspace_mirror_switching and distribkv_keyspace_is_leader == 1)) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The switch to {{ or $labels.keyspace "etcd" }} of {{ $labels.job }} is not finished.
          description: Neither side may take writes. kvctl mirror status names the next command.

  # The archivers of one job write the same archive, so one that works is enough.
  - name: distribkv-archive
    rules:
      # A pod that cannot be scheduled is no target, so a job that has vanished counts for a day.
      - alert: DistribKVArchiverDown
        expr: |
          max by (job) (last_over_time(up{job=~"distribkv-archive.*"}[1d]))
          unless on (job) up{job=~"distribkv-archive.*"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No archiver of {{ $labels.job }} answers scrapes."
          description: Check the process and its log. A compaction before its return leaves a gap.

      # The threshold must be well above --interval. Kubernetes keeps 5 min of history.
      - alert: DistribKVArchiveBehind
        expr: |
          min by (job) (distribkv_archive_restorable_age_seconds) > 120
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The newest restorable point of {{ $labels.job }} is {{ $value | humanizeDuration }} old."
          description: The archiver's log has the keyspace and the cause.

      # A gap sets native_log_active to 0 until the next base, so a job counts for a day after its last entries.
      # The threshold must be well above --interval.
      - alert: DistribKVArchiveNativeEntriesBehind
        expr: |
          min by (job) (distribkv_archive_native_restorable_age_seconds) > 120
          and on (job) max by (job) (max_over_time(distribkv_archive_native_log_active[1d])) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The newest restorable point of the native keys of {{ $labels.job }} is {{ $value | humanizeDuration }} old."
          description: The archiver's log has the shard and the cause. After a gap, restart it with --snapshot-now.

      - alert: DistribKVArchiveWithoutNativeEntries
        expr: |
          max by (job) (distribkv_archive_native_log_active) == 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The native keys of {{ $labels.job }} get only whole backups."
          description: Run kvctl cluster finalize. If the cluster is finalized, check the archiver's log and its proxy.

      # Without entries, the interval of the backups grows with their size. Then raise the threshold above 5 GiB.
      - alert: DistribKVArchiveNativeKeysBehind
        expr: |
          min by (job) (distribkv_archive_native_restorable_age_seconds) > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The newest restorable point of the native keys of {{ $labels.job }} is {{ $value | humanizeDuration }} old."
          description: The archiver's log has the cause.

      # Most gaps are found at a start, before the first scrape: then the series is new, or the others are reset.
      - alert: DistribKVArchiveGap
        expr: |
          increase(distribkv_archive_gaps_total[1h]) > 0
          or (distribkv_archive_gaps_total > 0 unless last_over_time(distribkv_archive_gaps_total[1h] offset 1h))
          or (distribkv_archive_gaps_total > 0 and resets(distribkv_archive_uploaded_bytes_total[1h]) > 0)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} found a gap in its archive in the last hour."
          description: It continues with a snapshot or a base. kvctl archive verify shows the times that cannot be restored.

      - alert: DistribKVArchiveWithoutRetention
        expr: |
          max by (job) (distribkv_archive_retention_seconds) == 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.job }} has no retention, so nothing expires."
          description: Start the archiver once with --retention.
