# For `promtool test rules`. Each test lists every alert that fires after 30 minutes.
rule_files: [../../docs/monitoring/alerts.yaml]
tests:
  - name: a restart, one election, a due renewal, a full LRU map and policy drops are normal
    interval: 1m
    input_series:
      - {series: 'pintle_server_ready{instance="a"}', values: '1x30'}
      - {series: 'store_is_voter{instance="a"}', values: '1x30'}
      - {series: 'store_voters{instance="a"}', values: '3x30'}
      - {series: 'pintle_server_ready{instance="b"}', values: '1x30'}
      - {series: 'store_is_voter{instance="b"}', values: '1x30'}
      - {series: 'store_voters{instance="b"}', values: '3x30'}
      - {series: 'pintle_server_ready{instance="c"}', values: '1x27 0 0 0'}
      - {series: 'store_is_voter{instance="c"}', values: '1x30'}
      - {series: 'store_voters{instance="c"}', values: '3x30'}
      - {series: 'store_term', values: '1x20 2x9'}
      - {series: 'store_disk_full', values: '0x30'}
      - {series: 'store_log_sync_duration_seconds_bucket{le="0.5"}', values: '0+999x30'}
      - {series: 'store_log_sync_duration_seconds_bucket{le="1.0"}', values: '0+1000x30'}
      - {series: 'store_log_sync_duration_seconds_bucket{le="+Inf"}', values: '0+1000x30'}
      - {series: 'apiserver_audit_error_total', values: '7x30'}
      - {series: 'pintle_certificate_expiration_timestamp_seconds{certificate="serving"}', values: '2592000x30'}
      - {series: 'pintle_net_path_up', values: '1x30'}
      - {series: 'pintle_net_service_fault', values: '0x30'}
      - {series: 'pintle_net_dropped_total{reason="policy-ingress"}', values: '0+9x30'}
      - {series: 'pintle_net_map_entries{map="PEERS"}', values: '100x30'}
      - {series: 'pintle_net_map_capacity{map="PEERS"}', values: '100x30'}
      - {series: 'pintle_net_map_entries{map="BACKENDS"}', values: '50x30'}
      - {series: 'pintle_net_map_capacity{map="BACKENDS"}', values: '100x30'}
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: []
  - name: a learner does not replace a voter that has left the targets
    interval: 1m
    input_series:
      - {series: 'pintle_server_ready{instance="a"}', values: '1x30'}
      - {series: 'store_is_voter{instance="a"}', values: '1x30'}
      - {series: 'store_voters{instance="a"}', values: '3x30'}
      - {series: 'pintle_server_ready{instance="b"}', values: '1x30'}
      - {series: 'store_is_voter{instance="b"}', values: '1x30'}
      - {series: 'store_voters{instance="b"}', values: '3x30'}
      - {series: 'pintle_server_ready{instance="d"}', values: '1x30'}
      - {series: 'store_is_voter{instance="d"}', values: '0x30'}
      - {series: 'store_voters{instance="d"}', values: '3x30'}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="PintleStoreVotersMissing"}', value: 1}
  - name: quorum is lost
    interval: 1m
    input_series:
      - {series: 'pintle_server_ready{instance="a"}', values: '0x30'}
      - {series: 'store_is_voter{instance="a"}', values: '1x30'}
      - {series: 'store_voters{instance="a"}', values: '3x30'}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="PintleNoServerReady"}', value: 1}
          - {labels: '{alertname="PintleServerNotReady"}', value: 1}
          - {labels: '{alertname="PintleStoreVotersMissing"}', value: 1}
  - name: one limit of the store's quota is near, and the other reached
    interval: 1m
    input_series:
      - {series: 'store_quota_bytes{limit="disk"}', values: '100x30'}
      - {series: 'store_quota_used_bytes{limit="disk"}', values: '85x30'}
      - {series: 'store_quota_bytes{limit="memory"}', values: '100x30'}
      - {series: 'store_quota_used_bytes{limit="memory"}', values: '101x30'}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="PintleStoreQuotaAlmostFull"}', value: 2}
          - {labels: '{alertname="PintleStoreQuotaExceeded"}', value: 1}
  - name: a bad disk
    interval: 1m
    input_series:
      - {series: 'store_disk_full', values: '1x30'}
      - {series: 'store_term', values: '1+1x30'}
      - {series: 'store_log_sync_duration_seconds_bucket{le="0.5"}', values: '0+9x30'}
      - {series: 'store_log_sync_duration_seconds_bucket{le="1.0"}', values: '0+9x30'}
      - {series: 'store_log_sync_duration_seconds_bucket{le="+Inf"}', values: '0+10x30'}
      - {series: 'apiserver_audit_error_total', values: '0x25 1x4'}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="PintleStoreDiskFull"}', value: 1}
          - {labels: '{alertname="PintleStoreDiskSlow"}', value: 1}
          - {labels: '{alertname="PintleStoreElectionsFrequent"}', value: 1}
          - {labels: '{alertname="PintleAuditEventsLost"}', value: 1}
  - name: one component is stalled, one has restarted, and one is well
    interval: 1m
    input_series:
      - {series: 'pintle_component_healthy{component="a"}', values: '1x20 0x9'}
      - {series: 'pintle_component_healthy{component="b"}', values: '1x29 0'}
      - {series: 'pintle_component_failures_total{component="b"}', values: '0x29 1'}
      - {series: 'pintle_component_object_panics_total{component="b"}', values: '0x30'}
      - {series: 'pintle_component_failures_total{component="c"}', values: '1x30'}
      - {series: 'pintle_component_object_panics_total{component="c"}', values: '0x30'}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="PintleComponentDown"}', value: 1}
          - {labels: '{alertname="PintleComponentPanicked"}', value: 1}
  - name: ten days left warn, and one day is also critical
    interval: 1m
    input_series:
      - {series: 'pintle_certificate_expiration_timestamp_seconds{certificate="serving"}', values: '864000x30'}
      - {series: 'pintle_certificate_expiration_timestamp_seconds{certificate="node"}', values: '86400x30'}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="PintleCertificateExpiring"}', value: 3}
  - name: of three clusters one fails to back up, one succeeds, and one has no schedule
    interval: 1m
    input_series:
      - {series: 'pintle_backup_failed{cluster="a"}', values: '1x30'}
      - {series: 'pintle_backup_interval_seconds{cluster="a"}', values: '60x30'}
      - {series: 'pintle_backup_last_success_timestamp_seconds{cluster="a"}', values: '0x30'}
      - {series: 'pintle_backup_failed{cluster="b"}', values: '0x25 1x4'}
      - {series: 'pintle_backup_interval_seconds{cluster="b"}', values: '60x30'}
      - {series: 'pintle_backup_last_success_timestamp_seconds{cluster="b"}', values: '0+60x30'}
      - {series: 'pintle_backup_interval_seconds{cluster="c"}', values: '0x30'}
      - {series: 'pintle_backup_last_success_timestamp_seconds{cluster="c"}', values: '0x30'}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="PintleBackupFailing"}', value: 1}
          - {labels: '{alertname="PintleBackupOverdue"}', value: 1}
  - name: volume backups
    interval: 1m
    input_series:
      - {series: 'pintle_backup_interval_seconds{cluster="a"}', values: '60x130'}
      - {series: 'pintle_backup_oldest_volume_timestamp_seconds{cluster="a"}', values: '1x130'}
      - {series: 'pintle_backup_interval_seconds{cluster="b"}', values: '60x130'}
      - {series: 'pintle_backup_oldest_volume_timestamp_seconds{cluster="b"}', values: '0x130'}
    promql_expr_test:
      - expr: *firing
        eval_time: 130m
        exp_samples:
          - {labels: '{alertname="PintleVolumeBackupOverdue"}', value: 1}
  - name: the data path
    interval: 1m
    input_series:
      - {series: 'pintle_net_path_up', values: '0x30'}
      - {series: 'pintle_net_service_fault', values: '1x30'}
      - {series: 'pintle_net_dropped_total{reason="no-port"}', values: '0+1x30'}
      - {series: 'pintle_net_map_entries{map="BACKENDS"}', values: '81x30'}
      - {series: 'pintle_net_map_capacity{map="BACKENDS"}', values: '100x30'}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="PintlePathDown"}', value: 1}
          - {labels: '{alertname="PintleServicesIncomplete"}', value: 1}
          - {labels: '{alertname="PintleMapAlmostFull"}', value: 1}
          - {labels: '{alertname="PintleSNATPortsExhausted"}', value: 1}
