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
