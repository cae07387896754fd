# promtool test rules: alerts that no test makes fire on a real cluster, that a healthy one is left in peace, and how long the
# others take as shipped. tests/prometheus makes them fire on a real cluster, with shorter waits.
rule_files: [alerts.yml]
evaluation_interval: 5s

tests:
  - name: a healthy cluster fires nothing
    interval: 1m
    input_series:
      - {series: 'up{job="redynamo", instance="a:1"}', values: "1x30"}
      - {series: 'scrape_duration_seconds{job="redynamo", instance="a:1"}', values: "0.01x30"}
      - {series: 'redynamo_writable{job="redynamo", instance="a:1"}', values: "1x30"}
      - {series: 'redynamo_node_info{job="redynamo", instance="a:1", node="a"}', values: "1x30"}
      - {series: 'redynamo_peer_live{job="redynamo", instance="b:1", node="a"}', values: "1x30"}
      - {series: 'redynamo_clock_offset_limit_seconds{job="redynamo", instance="b:1"}', values: "0.5x30"}
      - {series: 'redynamo_peer_clock_offset_seconds{job="redynamo", instance="b:1", node="a"}', values: "-0.1x30"}
      - {series: 'redynamo_disk_free_bytes{job="redynamo", instance="a:1"}', values: "80e9x30"}
      - {series: 'redynamo_disk_size_bytes{job="redynamo", instance="a:1"}', values: "100e9x30"}
      - {series: 'redynamo_disk_free_limit_bytes{job="redynamo", instance="a:1"}', values: "64e6x30"}
      - {series: 'redynamo_hints_pending{job="redynamo", instance="a:1", node="b"}', values: "0x30"}
    promql_expr_test:
      - {expr: 'count(ALERTS)', eval_time: 30m, exp_samples: []}

  - name: max-data is reached, although expiring keys make room now and then
    interval: 5s
    input_series:
      - {series: 'redynamo_data_limit_reached{job="redynamo", instance="a:1"}', values: "0x5 1 0 1 0 1 0 1 0x30"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1m10s
        exp_samples: [{labels: '{alertname="RedynamoDataLimitReached"}', value: 1}]
      - {expr: 'count(ALERTS)', eval_time: 2m30s, exp_samples: []}

  - name: one database is at its own limit
    interval: 5s
    input_series:
      - {series: 'redynamo_database_limit_reached{job="redynamo", instance="a:1", db="0"}', values: "0x40"}
      - {series: 'redynamo_database_limit_reached{job="redynamo", instance="a:1", db="2"}', values: "0x5 1x8 0x30"}
    promql_expr_test:
      - expr: count by (alertname, db) (ALERTS{alertstate="firing"})
        eval_time: 1m10s
        exp_samples: [{labels: '{alertname="RedynamoDataLimitReached", db="2"}', value: 1}]
      - {expr: 'count(ALERTS)', eval_time: 2m30s, exp_samples: []}

  - name: a slow node, and a wrong clock, which has an alert of its own
    interval: 5s
    input_series:
      - {series: 'redynamo_node_info{job="redynamo", instance="a:1", node="a"}', values: "1x40"}
      - {series: 'redynamo_node_info{job="redynamo", instance="b:1", node="b"}', values: "1x40"}
      - {series: 'redynamo_sick{job="redynamo", instance="a:1", reason="slow"}', values: "0x5 1x15 0x20"}
      - {series: 'redynamo_sick{job="redynamo", instance="b:1", reason="wrong-clock"}', values: "1x40"}
    promql_expr_test:
      - expr: count by (alertname, node, reason) (ALERTS{alertstate="firing"})
        eval_time: 1m10s
        exp_samples: [{labels: '{alertname="RedynamoNodeSick", node="a", reason="slow"}', value: 1}]
      - {expr: 'count(ALERTS)', eval_time: 2m10s, exp_samples: []}

  - name: each dead member has one alert, also if its target has vanished, never existed or now is another node
    interval: 5s
    input_series:
      - {series: 'up{job="redynamo", instance="listed:1"}', values: "1x11 0x20"}
      - {series: 'scrape_duration_seconds{job="redynamo", instance="listed:1"}', values: "0.01x32"}
      - {series: 'up{job="redynamo", instance="vanished:1"}', values: "1x11 stale"}
      - {series: 'up{job="redynamo", instance="reused:1"}', values: "1x32"}
      - {series: 'redynamo_node_info{job="redynamo", instance="listed:1", node="listed"}', values: "1x11 stale"}
      - {series: 'redynamo_node_info{job="redynamo", instance="vanished:1", node="vanished"}', values: "1x11 stale"}
      - {series: 'redynamo_node_info{job="redynamo", instance="reused:1", node="replaced"}', values: "1x11 stale"}
      - {series: 'redynamo_peer_live{job="redynamo", instance="a:1", node="listed"}', values: "1x11 0x20"}
      - {series: 'redynamo_peer_live{job="redynamo", instance="a:1", node="vanished"}', values: "1x11 0x20"}
      - {series: 'redynamo_peer_live{job="redynamo", instance="a:1", node="replaced"}', values: "1x11 0x20"}
      - {series: 'redynamo_peer_live{job="redynamo", instance="a:1", node="unlisted"}', values: "1x11 0x20"}
    promql_expr_test:
      - {expr: 'count(ALERTS)', eval_time: 55s, exp_samples: []}
      - expr: count by (alertname, instance, node) (ALERTS{alertstate="firing"})
        eval_time: 1m50s
        exp_samples:
          - {labels: '{alertname="RedynamoNodeDown", instance="listed:1"}', value: 1}
          - {labels: '{alertname="RedynamoNodeMissing", node="vanished"}', value: 1}
          - {labels: '{alertname="RedynamoNodeMissing", node="replaced"}', value: 1}
          - {labels: '{alertname="RedynamoNodeMissing", node="unlisted"}', value: 1}

  - name: a disk that fills up
    interval: 1m
    input_series:
      - {series: 'redynamo_disk_free_bytes{job="redynamo", instance="a:1"}', values: "40e9-50e6x100"}
      - {series: 'redynamo_disk_size_bytes{job="redynamo", instance="a:1"}', values: "100e9x100"}
      - {series: 'redynamo_disk_free_limit_bytes{job="redynamo", instance="a:1"}', values: "64e6x100"}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 90m
        exp_samples:
          - {labels: 'ALERTS{alertname="RedynamoDiskFillingUp", alertstate="firing", job="redynamo", instance="a:1", severity="warning"}', value: 1}

  - name: what is left is said in bytes, and how many writes fail in writes
    interval: 10s
    input_series:
      - {series: 'redynamo_disk_free_bytes{job="redynamo", instance="a:1"}', values: "4294967296x30"}
      - {series: 'redynamo_disk_size_bytes{job="redynamo", instance="a:1"}', values: "100e9x30"}
      - {series: 'redynamo_disk_free_limit_bytes{job="redynamo", instance="a:1"}', values: "64e6x30"}
      - {series: 'redynamo_write_quorum_failures_total{job="redynamo", instance="a:1"}', values: "0+2x30"}
      - {series: 'redynamo_unknown_outcomes_total{job="redynamo", instance="a:1"}', values: "0x30"}
    alert_rule_test:
      - eval_time: 3m
        alertname: RedynamoDiskNearlyFull
        exp_alerts:
          - exp_labels: {job: redynamo, instance: "a:1", severity: critical}
            exp_annotations:
              summary: 4GiB are left on the disk of a:1
              description: Below disk-free-min the node is excluded from quorums and accepts only deletions.
              runbook_url: http://localhost:9090/user/RedynamoDiskNearlyFull.md
      - eval_time: 3m
        alertname: RedynamoWritesFailing
        exp_alerts:
          - exp_labels: {job: redynamo, instance: "a:1", severity: critical}
            exp_annotations:
              summary: 0.2 writes a second fail at a:1
              description: Too few replicas can be reached, or they answer too late.
              runbook_url: http://localhost:9090/user/RedynamoWritesFailing.md

  - name: a clock that is behind, and one that is ahead
    interval: 10s
    input_series:
      - {series: 'redynamo_node_info{job="redynamo", instance="a:1", node="a"}', values: "1x30"}
      - {series: 'redynamo_node_info{job="redynamo", instance="b:1", node="b"}', values: "1x30"}
      - {series: 'redynamo_node_info{job="redynamo", instance="c:1", node="c"}', values: "1x30"}
      - {series: 'redynamo_clock_offset_limit_seconds{job="redynamo", instance="a:1"}', values: "0.5x30"}
      - {series: 'redynamo_clock_offset_limit_seconds{job="redynamo", instance="b:1"}', values: "0.5x30"}
      - {series: 'redynamo_clock_offset_limit_seconds{job="redynamo", instance="c:1"}', values: "0.5x30"}
      - {series: 'redynamo_peer_clock_offset_seconds{job="redynamo", instance="a:1", node="b"}', values: "-5x12 0x12"}
      - {series: 'redynamo_peer_clock_offset_seconds{job="redynamo", instance="a:1", node="c"}', values: "0x12 5x12"}
      - {series: 'redynamo_peer_clock_offset_seconds{job="redynamo", instance="b:1", node="a"}', values: "5x12 0x12"}
      - {series: 'redynamo_peer_clock_offset_seconds{job="redynamo", instance="b:1", node="c"}', values: "5x12 5x12"}
      - {series: 'redynamo_peer_clock_offset_seconds{job="redynamo", instance="c:1", node="a"}', values: "0x12 -5x12"}
      - {series: 'redynamo_peer_clock_offset_seconds{job="redynamo", instance="c:1", node="b"}', values: "-5x12 -5x12"}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 1m
        exp_samples:
          - {labels: 'ALERTS{alertname="RedynamoClockSkew", alertstate="firing", job="redynamo", instance="b:1", node="b", severity="warning"}', value: 1}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 4m
        exp_samples:
          - {labels: 'ALERTS{alertname="RedynamoClockSkew", alertstate="firing", job="redynamo", instance="c:1", node="c", severity="warning"}', value: 1}

  - name: writes that fail, a slow disk, journals that wait, too many files
    interval: 30s
    input_series:
      - {series: 'redynamo_write_quorum_failures_total{job="redynamo", instance="a:1"}', values: "0+60x30"}
      - {series: 'redynamo_unknown_outcomes_total{job="redynamo", instance="a:1"}', values: "0x30"}
      - {series: 'redynamo_storage_sync_duration_seconds_bucket{job="redynamo", instance="a:1", le="0.1024"}', values: "0x30"}
      - {series: 'redynamo_storage_sync_duration_seconds_bucket{job="redynamo", instance="a:1", le="1.6384"}', values: "0+60x30"}
      - {series: 'redynamo_storage_sync_duration_seconds_bucket{job="redynamo", instance="a:1", le="+Inf"}', values: "0+60x30"}
      - {series: 'redynamo_storage_flushes_pending{job="redynamo", instance="a:1"}', values: "0x10 2x20"}
      - {series: 'process_open_fds{job="redynamo", instance="a:1"}', values: "900x30"}
      - {series: 'process_max_fds{job="redynamo", instance="a:1"}', values: "1000x30"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="RedynamoCompactionBacklog"}', value: 1}
          - {labels: '{alertname="RedynamoFileDescriptors"}', value: 1}
          - {labels: '{alertname="RedynamoSyncToDiskSlow"}', value: 1}
          - {labels: '{alertname="RedynamoWritesFailing"}', value: 1}

  - name: table indexes near their limit, and never without a limit
    interval: 1m
    input_series:
      - {series: 'redynamo_storage_index_bytes{job="redynamo", instance="full:1"}', values: "80x5"}
      - {series: 'redynamo_storage_index_limit_bytes{job="redynamo", instance="full:1"}', values: "100x5"}
      - {series: 'redynamo_storage_index_bytes{job="redynamo", instance="spacious:1"}', values: "70x5"}
      - {series: 'redynamo_storage_index_limit_bytes{job="redynamo", instance="spacious:1"}', values: "100x5"}
      - {series: 'redynamo_storage_index_bytes{job="redynamo", instance="unlimited:1"}', values: "80x5"}
      - {series: 'redynamo_storage_index_limit_bytes{job="redynamo", instance="unlimited:1"}', values: "0x5"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="RedynamoIndexMemory", instance="full:1"}', value: 1}

  - name: hourly backups that fail are named, and a node without a schedule never
    interval: 1m
    input_series:
      - {series: 'redynamo_backup_age_seconds{job="redynamo", instance="failing:1"}', values: "6900+60x10"}
      - {series: 'redynamo_backup_age_limit_seconds{job="redynamo", instance="failing:1"}', values: "6900+60x4 3600+60x5"}
      - {series: 'redynamo_backup_failed{job="redynamo", instance="failing:1"}', values: "1x10"}
      - {series: 'redynamo_backup_age_seconds{job="redynamo", instance="good:1"}', values: "3300+60x5 60+60x4"}
      - {series: 'redynamo_backup_age_limit_seconds{job="redynamo", instance="good:1"}', values: "6900+60x4 3600+60x5"}
      - {series: 'redynamo_backup_failed{job="redynamo", instance="good:1"}', values: "0x10"}
      - {series: 'redynamo_backup_age_seconds{job="redynamo", instance="manual:1"}', values: "90000+60x10"}
      - {series: 'redynamo_backup_age_limit_seconds{job="redynamo", instance="manual:1"}', values: "0x10"}
      - {series: 'redynamo_backup_failed{job="redynamo", instance="manual:1"}', values: "1x10"}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 4m, exp_samples: []}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="RedynamoBackupFailed", instance="failing:1"}', value: 1}
          - {labels: '{alertname="RedynamoBackupTooOld", instance="failing:1"}', value: 1}

  - name: an archive that stays behind is named, and an idle one or another node's is not
    interval: 1m
    input_series:
      - {series: 'redynamo_archive_age_seconds{job="redynamo", instance="behind:1"}', values: "5 5 20+60x5"}
      - {series: 'redynamo_archive_age_seconds{job="redynamo", instance="idle:1"}', values: "5x7"}
      - {series: 'redynamo_archive_age_seconds{job="redynamo", instance="other:1"}', values: "0x7"}
    promql_expr_test:
      - {expr: 'count(ALERTS)', eval_time: 2m, exp_samples: []}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="RedynamoArchiveBehind", instance="behind:1"}', value: 1}

  - name: a link that stays behind raises one alert for all its nodes
    interval: 1m
    input_series:
      - {series: 'redynamo_link_age_seconds{job="redynamo", instance="a:1"}', values: "0.2 0.5 20+60x5"}
      - {series: 'redynamo_link_age_seconds{job="redynamo", instance="b:1"}', values: "0.2 0.5 21+60x5"}
    promql_expr_test:
      - {expr: 'count(ALERTS)', eval_time: 2m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="RedynamoLinkBehind"}', value: 1}

  - name: a certificate is named a month before it ends, and a node without one never
    interval: 1m
    input_series:
      - {series: 'redynamo_tls_certificate_expiry_time_seconds{job="redynamo", instance="a:1"}', values: "2592300x10"}
      - {series: 'redynamo_tls_certificate_expiry_time_seconds{job="redynamo", instance="b:1"}', values: "0x10"}
    promql_expr_test:
      - {expr: 'count(ALERTS)', eval_time: 4m, exp_samples: []}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="RedynamoCertificateExpiring", instance="a:1"}', value: 1}

  - name: damage that was repaired between two scrapes, and damage that stays
    interval: 30s
    input_series:
      - {series: 'redynamo_damage_found_total{job="redynamo", instance="a:1"}', values: "0x10 1x60"}
      - {series: 'redynamo_damaged{job="redynamo", instance="b:1"}', values: "0x10 1x60"}
    promql_expr_test:
      - {expr: 'count(ALERTS)', eval_time: 4m, exp_samples: []}
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 7m, exp_samples: [{labels: '{}', value: 2}]}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="RedynamoDataDamaged", instance="b:1"}', value: 1}

  - name: a comparison that missed rows
    interval: 30s
    input_series:
      - {series: 'redynamo_sync_missed_rows_total{job="redynamo", instance="a:1"}', values: "0x10 3x40"}
    promql_expr_test:
      - {expr: 'count(ALERTS)', eval_time: 4m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="RedynamoSyncMissedRows"}', value: 1}

  # From 1m on all is broken. Within a minute of that a node must have been scraped as well, which may take 9 s more.
  - name: what is broken is named within a minute
    interval: 5s
    input_series:
      - {series: 'up{job="redynamo", instance="dead:1"}', values: "1x11 0x20"}
      - {series: 'scrape_duration_seconds{job="redynamo", instance="dead:1"}', values: "0.01x31"}
      - {series: 'up{job="redynamo", instance="paused:1"}', values: "1x11 0x20"}
      - {series: 'scrape_duration_seconds{job="redynamo", instance="paused:1"}', values: "0.01x11 4x20"}
      - {series: 'redynamo_node_info{job="redynamo", instance="a:1", node="a"}', values: "1x31"}
      - {series: 'redynamo_peer_live{job="redynamo", instance="b:1", node="a"}', values: "1x11 0x20"}
      - {series: 'redynamo_clock_offset_limit_seconds{job="redynamo", instance="b:1"}', values: "0.5x31"}
      - {series: 'redynamo_peer_clock_offset_seconds{job="redynamo", instance="b:1", node="a"}', values: "0x11 5x20"}
      - {series: 'redynamo_partitions_without_quorum{job="redynamo", instance="a:1"}', values: "0x11 85x20"}
      - {series: 'redynamo_writable{job="redynamo", instance="a:1"}', values: "1x11 0x20"}
      - {series: 'redynamo_disk_free_bytes{job="redynamo", instance="a:1"}', values: "80e9x11 1e9x20"}
      - {series: 'redynamo_disk_size_bytes{job="redynamo", instance="a:1"}', values: "100e9x31"}
      - {series: 'redynamo_disk_free_limit_bytes{job="redynamo", instance="a:1"}', values: "64e6x31"}
      - {series: 'redynamo_hints_pending{job="redynamo", instance="a:1", node="b"}', values: "0x11 100+100x20"}
      - {series: 'redynamo_unverified_overdue{job="redynamo", instance="a:1", owner="live"}', values: "0x11 9x20"}
      - {series: 'redynamo_layout_latest_version{job="redynamo", instance="a:1"}', values: "1x31"}
      - {series: 'redynamo_layout_latest_version{job="redynamo", instance="b:1"}', values: "1x11 2x20"}
      - {series: 'redynamo_command_duration_seconds_bucket{job="redynamo", instance="a:1", class="write", le="0.1024"}', values: "0+500x11 5500x20"}
      - {series: 'redynamo_command_duration_seconds_bucket{job="redynamo", instance="a:1", class="write", le="0.4096"}', values: "0+500x31"}
      - {series: 'redynamo_command_duration_seconds_bucket{job="redynamo", instance="a:1", class="write", le="+Inf"}', values: "0+500x31"}
      - {series: 'redynamo_keys{job="redynamo", instance="a:1", db="0"}', values: "5000x31"}
      - {series: 'redynamo_sibling_keys{job="redynamo", instance="a:1", db="0"}', values: "0x11 200x20"}
    promql_expr_test:
      - {expr: 'count(ALERTS)', eval_time: 55s, exp_samples: []}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m50s
        exp_samples:
          - {labels: '{alertname="RedynamoNodeDown", instance="dead:1"}', value: 1}
          - {labels: '{alertname="RedynamoNodeSilent", instance="paused:1"}', value: 1}
          - {labels: '{alertname="RedynamoNetworkCut", instance="a:1"}', value: 1}
          - {labels: '{alertname="RedynamoQuorumAtRisk", instance="a:1"}', value: 1}
          - {labels: '{alertname="RedynamoStoreFailed", instance="a:1"}', value: 1}
          - {labels: '{alertname="RedynamoDiskNearlyFull", instance="a:1"}', value: 1}
          - {labels: '{alertname="RedynamoClockSkew", instance="a:1"}', value: 1}
          - {labels: '{alertname="RedynamoHintsPilingUp", instance="a:1"}', value: 1}
          - {labels: '{alertname="RedynamoSyncStalled", instance="a:1"}', value: 1}
          - {labels: '{alertname="RedynamoLayoutDisagreement", instance="a:1"}', value: 1}
          - {labels: '{alertname="RedynamoSlow", instance="a:1"}', value: 1}
          - {labels: '{alertname="RedynamoTooManySiblings", instance="a:1"}', value: 1}
