# Input of `promtool test rules`: node a is healthy, and the others have one problem or several.
rule_files: [../../tuning/alerts.yml]
tests:
  - name: the loss of one node is a warning, and that of the majority is critical
    interval: 1m
    input_series:
      - {series: 'up{job="distribkv",instance="a"}', values: 1+0x20}
      - {series: 'up{job="distribkv",instance="b"}', values: 1+0x10 0+0x9}
      - {series: 'up{job="distribkv",instance="c"}', values: 0+0x20}
      - {series: 'up{job="other",instance="d"}', values: 0+0x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="DistribKVNodeDown"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="DistribKVNodeDown"}', value: 2}
          - {labels: '{alertname="DistribKVNoQuorum"}', value: 1}

  - name: rules that combine series match their labels
    interval: 1m
    input_series:
      - series: grpc_server_handled_total{job="distribkv",instance="a",grpc_type="unary",grpc_code="NotFound"}
        values: 0+10x20
      - series: grpc_server_handled_total{job="distribkv",instance="b",grpc_type="unary",grpc_code="OK"}
        values: 0+90x20
      - series: grpc_server_handled_total{job="distribkv",instance="b",grpc_type="unary",grpc_code="Unknown"}
        values: 0+10x20
      - {series: 'distribkv_server_groups{instance="a",group="hashed"}', values: 64+0x20}
      - {series: 'distribkv_server_groups{instance="b",group="hashed"}', values: 8+0x20}
      - {series: 'distribkv_server_leader_changes_seen_total{instance="a",group="hashed"}', values: 0+8x20}
      - {series: 'distribkv_server_leader_changes_seen_total{instance="b",group="hashed"}', values: 0+8x20}
      - {series: 'distribkv_disk_free_bytes{instance="a"}', values: 1000-1x20}
      - {series: 'distribkv_disk_free_bytes{instance="b"}', values: 1000-4x20}
      - {series: 'distribkv_disk_watermark_bytes{instance="a"}', values: 100+0x20}
      - {series: 'distribkv_disk_watermark_bytes{instance="b"}', values: 100+0x20}
      # Found at the start, before the first scrape.
      - {series: 'distribkv_damages_found_total{instance="b"}', values: 1+0x20}
      - {series: 'process_start_time_seconds{instance="b"}', values: 0+0x20}
      - {series: 'distribkv_tls_certificate_expiry_timestamp_seconds{instance="a"}', values: 9000000+0x20}
      - {series: 'distribkv_tls_certificate_expiry_timestamp_seconds{instance="b"}', values: 900000+0x20}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="DistribKVCallsFailing",instance="b"}', value: 1}
          - {labels: '{alertname="DistribKVFrequentLeaderChanges",instance="b"}', value: 1}
          - {labels: '{alertname="DistribKVDiskFilling",instance="b"}', value: 1}
          - {labels: '{alertname="DistribKVDamageFound",instance="b"}', value: 1}
          - {labels: '{alertname="DistribKVCertificateExpiresSoon",instance="b"}', value: 1}

  - name: a learner is no change of members
    interval: 1m
    input_series:
      - {series: 'distribkv_cluster_members{job="a",state="voter"}', values: 3+0x40}
      - {series: 'distribkv_cluster_members{job="a",state="learner"}', values: 1+0x40}
      - {series: 'distribkv_cluster_members{job="b",state="voter"}', values: 2+0x40}
      - {series: 'distribkv_cluster_members{job="b",state="unstarted"}', values: 1+0x40}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 39m
        exp_samples:
          - {labels: '{alertname="DistribKVMemberChangeStuck",job="b"}', value: 1}
          - {labels: '{alertname="DistribKVTwoVoters",job="b"}', value: 1}

  - name: with placement, the leaders decide whether a minority of the nodes is enough
    interval: 1m
    input_series:
      - {series: 'up{job="distribkv-serves",instance="a"}', values: 1+0x5}
      - {series: 'up{job="distribkv-serves",instance="b"}', values: 0+0x5}
      - {series: 'distribkv_placement_replicas{job="distribkv-serves",instance="a"}', values: 3+0x5}
      - {series: 'distribkv_server_has_leader{job="distribkv-serves",instance="a",group="hashed"}', values: 1+0x5}
      - {series: 'up{job="distribkv-stops",instance="a"}', values: 1+0x5}
      - {series: 'up{job="distribkv-stops",instance="b"}', values: 0+0x5}
      - {series: 'distribkv_placement_replicas{job="distribkv-stops",instance="a"}', values: 3+0x5}
      - {series: 'distribkv_server_has_leader{job="distribkv-stops",instance="a",group="hashed"}', values: 0+0x5}
      - {series: 'distribkv_server_has_leader{job="distribkv-stops",instance="a",group="system"}', values: 1+0x5}
      - {series: 'up{job="distribkv-unplaced",instance="a"}', values: 1+0x5}
      - {series: 'up{job="distribkv-unplaced",instance="b"}', values: 0+0x5}
      - {series: 'distribkv_placement_replicas{job="distribkv-unplaced",instance="a"}', values: 0+0x5}
      - {series: 'distribkv_server_has_leader{job="distribkv-unplaced",instance="a",group="hashed"}', values: 1+0x5}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="DistribKVNoQuorum",job="distribkv-stops"}', value: 1}
          - {labels: '{alertname="DistribKVNoLeader",job="distribkv-stops"}', value: 1}
          - {labels: '{alertname="DistribKVNoQuorum",job="distribkv-unplaced"}', value: 1}

  - name: a long drain is quiet, but its symptoms without moves are not
    interval: 1m
    input_series:
      - {series: 'distribkv_cluster_members{job="drain",instance="a",state="leaving"}', values: 1+0x40}
      - {series: 'distribkv_placement_moves{job="drain",instance="b",state="running"}', values: 1+0x40}
      - {series: 'distribkv_placement_revision{job="drain",instance="a"}', values: 9+1x40}
      - {series: 'distribkv_server_proposals_failed_total{job="drain",instance="a",group="hashed"}', values: 0+600x40}
      - {series: 'distribkv_server_groups{job="drain",instance="a",group="hashed"}', values: 32-1x32 0+0x7}
      - {series: 'distribkv_server_leader_changes_seen_total{job="drain",instance="a",group="hashed"}', values: 0+1x32 32+0x7}
      - {series: 'distribkv_replicas_arriving{job="drain",instance="b"}', values: 1+0x15 0+0x24}
      - {series: 'distribkv_disk_free_bytes{job="drain",instance="b"}', values: 1000-30x15 550+0x24}
      - {series: 'distribkv_disk_watermark_bytes{job="drain",instance="b"}', values: 100+0x40}
      - {series: 'distribkv_cluster_members{job="idle",instance="a",state="leaving"}', values: 1+0x40}
      - {series: 'distribkv_placement_moves{job="idle",instance="b",state="running"}', values: 0+0x40}
      - {series: 'distribkv_placement_revision{job="idle",instance="a"}', values: 9+0x40}
      - {series: 'distribkv_server_proposals_failed_total{job="idle",instance="a",group="hashed"}', values: 0+600x40}
      - {series: 'distribkv_server_groups{job="idle",instance="a",group="hashed"}', values: 1+0x40}
      - {series: 'distribkv_server_leader_changes_seen_total{job="idle",instance="a",group="hashed"}', values: 0+1x32 32+0x7}
      - {series: 'distribkv_replicas_arriving{job="idle",instance="b"}', values: 0+0x40}
      - {series: 'distribkv_disk_free_bytes{job="idle",instance="b"}', values: 1000-30x15 550+0x24}
      - {series: 'distribkv_disk_watermark_bytes{job="idle",instance="b"}', values: 100+0x40}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 39m
        exp_samples:
          - {labels: '{alertname="DistribKVMemberChangeStuck",job="idle"}', value: 1}
          - {labels: '{alertname="DistribKVProposalsFailing",job="idle"}', value: 1}
          - {labels: '{alertname="DistribKVFrequentLeaderChanges",job="idle"}', value: 1}
          - {labels: '{alertname="DistribKVDiskFilling",job="idle"}', value: 1}

  - name: a long copy, a pause and a reboot raise no alert of placement
    interval: 1m
    input_series:
      - {series: 'distribkv_placement_moves{job="copying",instance="a",state="running"}', values: 1+0x20}
      - {series: 'distribkv_replicas_arriving{job="copying",instance="b"}', values: 1+0x20}
      - {series: 'distribkv_table_fetch_progress_bytes{job="copying",instance="b",group="hashed"}', values: 5+9x20}
      - {series: 'distribkv_table_fetch_failures_total{job="copying",instance="b"}', values: 0+0x20}
      - {series: 'distribkv_placement_moves{job="stalled",instance="a",state="running"}', values: 1+0x20}
      - {series: 'distribkv_replicas_arriving{job="stalled",instance="b"}', values: 1+0x20}
      - {series: 'distribkv_table_fetch_progress_bytes{job="stalled",instance="b",group="hashed"}', values: 5+0x20}
      - {series: 'distribkv_table_fetch_failures_total{job="stalled",instance="b"}', values: 0+0x20}
      - {series: 'distribkv_placement_moves{job="failing",instance="a",state="running"}', values: 1+0x20}
      - {series: 'distribkv_replicas_arriving{job="failing",instance="b"}', values: 1+0x20}
      - {series: 'distribkv_table_fetch_progress_bytes{job="failing",instance="b",group="hashed"}', values: 5+9x20}
      - {series: 'distribkv_table_fetch_failures_total{job="failing",instance="b"}', values: 0+1x20}
      - {series: 'distribkv_placement_moves{job="forgotten",state="waiting"}', values: 2+0x20}
      - {series: 'distribkv_placement_moves{job="paused",state="waiting"}', values: 2+0x20}
      - {series: 'distribkv_placement_moves{job="blocked",state="waiting"}', values: 2+0x20}
      - {series: 'distribkv_placement_paused{job="paused"}', values: 1+0x20}
      - {series: 'distribkv_placement_moves{job="blocked",state="blocked"}', values: 1+0x20}
      - {series: 'distribkv_placement_degraded_shards{job="down",instance="a"}', values: 4+0x9 0+0x10}
      - {series: 'distribkv_placement_degraded_shards{job="down",instance="b"}', values: 0+0x9 4+0x10}
      - {series: 'distribkv_placement_degraded_shards{job="reboot"}', values: 0+0x9 4+0x10}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="DistribKVMoveStuck",job="stalled"}', value: 1}
          - {labels: '{alertname="DistribKVMoveStuck",job="failing"}', value: 1}
          - {labels: '{alertname="DistribKVMoveStuck",job="forgotten"}', value: 1}
          - {labels: '{alertname="DistribKVMoveBlocked",job="blocked"}', value: 1}
          - {labels: '{alertname="DistribKVShardsDegraded",job="down"}', value: 1}

  - name: a keyspace raises one alert for all nodes, except for its port
    interval: 1m
    input_series:
      - {series: 'distribkv_keyspace_has_leader{instance="a",keyspace="fine"}', values: 1+0x20}
      - {series: 'distribkv_keyspace_has_leader{instance="b",keyspace="fine"}', values: 0+0x20}
      - {series: 'distribkv_keyspace_has_leader{instance="a",keyspace="lost"}', values: 0+0x20}
      - {series: 'distribkv_keyspace_has_leader{instance="b",keyspace="lost"}', values: 0+0x20}
      - {series: 'distribkv_keyspace_used_bytes{instance="a",keyspace="fine"}', values: 70+0x20}
      - {series: 'distribkv_keyspace_quota_bytes{instance="a",keyspace="fine"}', values: 100+0x20}
      - {series: 'distribkv_keyspace_used_bytes{instance="a",keyspace="unlimited"}', values: 90+0x20}
      - {series: 'distribkv_keyspace_quota_bytes{instance="a",keyspace="unlimited"}', values: 0+0x20}
      - {series: 'distribkv_keyspace_used_bytes{instance="a",keyspace="large"}', values: 90+0x20}
      - {series: 'distribkv_keyspace_quota_bytes{instance="a",keyspace="large"}', values: 100+0x20}
      - {series: 'distribkv_keyspace_alarm{instance="a",keyspace="fine"}', values: 0+0x20}
      - {series: 'distribkv_keyspace_alarm{instance="a",keyspace="full"}', values: 1+0x20}
      - {series: 'distribkv_keyspace_alarm{instance="b",keyspace="full"}', values: 1+0x20}
      - {series: 'distribkv_keyspace_port_failed{instance="a",keyspace="blocked"}', values: 0+0x20}
      - {series: 'distribkv_keyspace_port_failed{instance="b",keyspace="blocked"}', values: 1+0x20}
    promql_expr_test:
      - expr: count by (alertname, keyspace, instance) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="DistribKVKeyspaceNoLeader",keyspace="lost"}', value: 1}
          - {labels: '{alertname="DistribKVKeyspaceNearQuota",keyspace="large"}', value: 1}
          - {labels: '{alertname="DistribKVKeyspaceAlarm",keyspace="full"}', value: 1}
          - {labels: '{alertname="DistribKVKeyspacePortFailed",keyspace="blocked",instance="b"}', value: 1}

  - name: many keyspaces without a leader raise only the alert of the node
    interval: 1m
    input_series:
      - {series: 'distribkv_server_has_leader{instance="b",group="keyspaces"}', values: 0+0x20}
      - {series: 'distribkv_keyspace_has_leader{instance="b",keyspace="1"}', values: 0+0x20}
      - {series: 'distribkv_keyspace_has_leader{instance="b",keyspace="2"}', values: 0+0x20}
      - {series: 'distribkv_keyspace_has_leader{instance="b",keyspace="3"}', values: 0+0x20}
      - {series: 'distribkv_keyspace_has_leader{instance="b",keyspace="4"}', values: 0+0x20}
      - {series: 'distribkv_keyspace_has_leader{instance="b",keyspace="5"}', values: 0+0x20}
      - {series: 'distribkv_keyspace_has_leader{instance="b",keyspace="6"}', values: 0+0x20}
      - {series: 'distribkv_keyspace_has_leader{instance="b",keyspace="7"}', values: 0+0x20}
      - {series: 'distribkv_keyspace_has_leader{instance="b",keyspace="8"}', values: 0+0x20}
      - {series: 'distribkv_keyspace_has_leader{instance="b",keyspace="9"}', values: 0+0x20}
      - {series: 'distribkv_keyspace_has_leader{instance="b",keyspace="10"}', values: 0+0x20}
      - {series: 'distribkv_keyspace_has_leader{instance="b",keyspace="11"}', values: 0+0x20}
    alert_rule_test:
      - {alertname: DistribKVKeyspaceNoLeader, eval_time: 19m, exp_alerts: []}
      - alertname: DistribKVNoLeader
        eval_time: 19m
        exp_alerts:
          - exp_labels: {severity: critical, instance: b, group: keyspaces}
            exp_annotations:
              summary: b reaches no leader of some created keyspace.
              description: Requests to that group fail on this node. Check the other nodes and the network.

  - name: a refused scrape of keyspaces is no lost node, and their creation is no change of leaders
    interval: 1m
    input_series:
      - {series: 'up{job="distribkv",instance="a"}', values: 1+0x20}
      - {series: 'up{job="distribkv-keyspaces",instance="a"}', values: 0+0x20}
      - {series: 'distribkv_server_groups{group="keyspaces"}', values: 1+0x20}
      - {series: 'distribkv_server_leader_changes_seen_total{group="keyspaces"}', values: 0+1x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="DistribKVKeyspacesNotScraped"}', value: 1}

  - name: an archiver is no node, and one that works is enough for its job
    interval: 1m
    input_series:
      - {series: 'up{job="distribkv-archive/pair",instance="a"}', values: 1+0x20}
      - {series: 'up{job="distribkv-archive/pair",instance="b"}', values: 0+0x20}
      - {series: 'up{job="distribkv-archive/down",instance="c"}', values: 0+0x20}
      - {series: 'up{job="distribkv-archive/gone",instance="d"}', values: 1 1 stale}
      - {series: 'distribkv_archive_restorable_age_seconds{job="pair",instance="a"}', values: 11+0x20}
      - {series: 'distribkv_archive_restorable_age_seconds{job="pair",instance="b"}', values: 0+60x20}
      - {series: 'distribkv_archive_restorable_age_seconds{job="stuck",instance="e"}', values: 0+60x20}
      - {series: 'distribkv_archive_native_restorable_age_seconds{job="pair",instance="a"}', values: 60+0x20}
      - {series: 'distribkv_archive_native_restorable_age_seconds{job="stuck",instance="e"}', values: 3600+60x20}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="DistribKVArchiveNativeKeysBehind",job="stuck"}', value: 1}
          - {labels: '{alertname="DistribKVArchiverDown",job="distribkv-archive/down"}', value: 1}
          - {labels: '{alertname="DistribKVArchiverDown",job="distribkv-archive/gone"}', value: 1}
          - {labels: '{alertname="DistribKVArchiveBehind",job="stuck"}', value: 1}

  - name: native keys may be minutes old only in a job that has no entries, and that gets a warning
    interval: 1m
    input_series:
      - {series: 'distribkv_archive_native_log_active{job="pair",instance="a"}', values: 1+0x70}
      - {series: 'distribkv_archive_native_restorable_age_seconds{job="pair",instance="a"}', values: 11+0x70}
      - {series: 'distribkv_archive_native_log_active{job="pair",instance="b"}', values: 0+0x70}
      - {series: 'distribkv_archive_native_restorable_age_seconds{job="pair",instance="b"}', values: 0+60x70}
      - {series: 'distribkv_archive_native_log_active{job="stuck",instance="c"}', values: 1+0x70}
      - {series: 'distribkv_archive_native_restorable_age_seconds{job="stuck",instance="c"}', values: 0+60x5 300+0x64}
      - {series: 'distribkv_archive_native_log_active{job="gap",instance="d"}', values: 1 1 0+0x68}
      - {series: 'distribkv_archive_native_restorable_age_seconds{job="gap",instance="d"}', values: 0+60x5 300+0x64}
      - {series: 'distribkv_archive_native_log_active{job="unfinalized",instance="e"}', values: 0+0x70}
      - {series: 'distribkv_archive_native_restorable_age_seconds{job="unfinalized",instance="e"}', values: 600+0x70}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="DistribKVArchiveNativeEntriesBehind",job="stuck"}', value: 1}
          - {labels: '{alertname="DistribKVArchiveNativeEntriesBehind",job="gap"}', value: 1}
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 69m
        exp_samples:
          - {labels: '{alertname="DistribKVArchiveNativeEntriesBehind",job="stuck"}', value: 1}
          - {labels: '{alertname="DistribKVArchiveNativeEntriesBehind",job="gap"}', value: 1}
          - {labels: '{alertname="DistribKVArchiveWithoutNativeEntries",job="gap"}', value: 1}
          - {labels: '{alertname="DistribKVArchiveWithoutNativeEntries",job="unfinalized"}', value: 1}

  - name: a gap counts for an hour, also if it was found before the first scrape of a process
    interval: 5m
    input_series:
      - {series: 'distribkv_archive_gaps_total{instance="a"}', values: _x12 0+0x4}
      - {series: 'distribkv_archive_gaps_total{instance="old"}', values: 1 1 1 stale 1+0x12}
      - {series: 'distribkv_archive_gaps_total{instance="running"}', values: 0+0x11 1+0x4}
      - {series: 'distribkv_archive_gaps_total{instance="new"}', values: _x12 1+0x4}
      - {series: 'distribkv_archive_gaps_total{instance="restarted"}', values: 1+0x16}
      - {series: 'distribkv_archive_uploaded_bytes_total{instance="restarted"}', values: 0+9x11 0+9x4}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="DistribKVArchiveGap",alertstate="firing"})
        eval_time: 76m
        exp_samples:
          - {labels: '{instance="running"}', value: 1}
          - {labels: '{instance="new"}', value: 1}
          - {labels: '{instance="restarted"}', value: 1}

  - name: an archive without a retention is reported after an hour
    interval: 1m
    input_series:
      - {series: 'distribkv_archive_retention_seconds{job="none"}', values: 0+0x70}
      - {series: 'distribkv_archive_retention_seconds{job="new"}', values: _x30 0+0x40}
      - {series: 'distribkv_archive_retention_seconds{job="week"}', values: 604800+0x70}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="DistribKVArchiveWithoutRetention",alertstate="firing"})
        eval_time: 69m
        exp_samples:
          - {labels: '{job="none"}', value: 1}

  - name: only the leader of a mirror reports its lag and its switch, also after a change of leaders
    interval: 1m
    input_series:
      - {series: 'etcd_server_is_leader{job="kv",instance="a"}', values: 1+0x7 0+0x2}
      - {series: 'etcd_server_is_leader{job="kv",instance="b"}', values: 0+0x7 1+0x2}
      - {series: 'distribkv_mirror_lag_seconds{job="kv",instance="a"}', values: 0+60x10}
      - {series: 'distribkv_mirror_lag_seconds{job="kv",instance="b"}', values: 0+60x10}
      - {series: 'distribkv_mirror_switching{job="kv",instance="a"}', values: 0+0x4 1+0x5}
      - {series: 'distribkv_mirror_switching{job="kv",instance="b"}', values: 0+0x4 1+0x2 0+0x2}
      - {series: 'distribkv_keyspace_is_leader{job="ks",instance="a",keyspace="late"}', values: 1+0x10}
      - {series: 'distribkv_keyspace_is_leader{job="ks",instance="a",keyspace="fine"}', values: 1+0x10}
      - {series: 'distribkv_keyspace_is_leader{job="ks",instance="b",keyspace="fine"}', values: 0+0x10}
      - {series: 'distribkv_keyspace_mirror_lag_seconds{job="ks",instance="a",keyspace="late"}', values: 40+0x10}
      - {series: 'distribkv_keyspace_mirror_lag_seconds{job="ks",instance="a",keyspace="fine"}', values: 1+0x10}
      - {series: 'distribkv_keyspace_mirror_lag_seconds{job="ks",instance="b",keyspace="fine"}', values: 0+60x10}
      - {series: 'distribkv_keyspace_mirror_switching{job="ks",instance="a",keyspace="late"}', values: 1+0x10}
      - {series: 'distribkv_keyspace_mirror_switching{job="ks",instance="a",keyspace="fine"}', values: 0+0x9 1}
      - {series: 'distribkv_keyspace_mirror_switching{job="ks",instance="b",keyspace="fine"}', values: 1+0x10}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="DistribKVMirrorSwitchUnfinished",alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{job="kv"}', value: 1}, {labels: '{job="ks"}', value: 1}]
    alert_rule_test:
      - alertname: DistribKVMirrorLagging
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: kv}
            exp_annotations:
              summary: The mirror etcd of kv is 10m 0s behind.
              description: Check that kvctl mirror run is running, and read its log. See mirror/problems.md.
          - exp_labels: {severity: warning, job: ks, keyspace: late}
            exp_annotations:
              summary: The mirror late of ks is 40s behind.
              description: Check that kvctl mirror run is running, and read its log. See mirror/problems.md.
      - alertname: DistribKVMirrorSwitchUnfinished
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: ks, keyspace: late}
            exp_annotations:
              summary: The switch to late of ks is not finished.
              description: Neither side may take writes. kvctl mirror status names the next command.
