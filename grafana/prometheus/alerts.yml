# Each alert names the node that it is about (`instance`, or `node` if it has no target), and the page that says what to do.
# The pages are served by the Prometheus of grafana/compose.yaml: elsewhere put its address, or that of your own pages, in
# place of http://localhost:9090/user.
# Edit grafana/prometheus/alerts.yml, and copy it to the chart's files/, since Helm reads nothing outside a chart.
# critical: data or clients are in danger now. warning: they will be, if nobody does anything.
groups:
  - name: redynamo
    rules:
      - alert: RedynamoNodeDown
        expr: up{job="redynamo"} == 0 and scrape_duration_seconds{job="redynamo"} < 1
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is down"
          description: Its machine refuses connections, so the process has ended. Others serve its keys meanwhile.
          runbook_url: http://localhost:9090/user/RedynamoNodeDown.md

      - alert: RedynamoNodeSilent
        expr: up{job="redynamo"} == 0 and scrape_duration_seconds{job="redynamo"} >= 1
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: The node is paused, hung or overloaded, or its machine cannot be reached.
          runbook_url: http://localhost:9090/user/RedynamoNodeSilent.md

      # Service discovery drops a pod without an address or a terminated machine, which then has no `up` either.
      - alert: RedynamoNodeMissing
        expr: >-
          max by (job, node) (redynamo_peer_live{job="redynamo"}) == 0
          unless on (job, node) redynamo_node_info{job="redynamo"}
          unless on (job, node) (last_over_time(redynamo_node_info{job="redynamo"}[1d]) and on (job, instance) up{job="redynamo"} == 0)
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} is a member, but neither its peers nor Prometheus see it"
          description: Its machine or pod may be gone. Others serve its keys meanwhile.
          runbook_url: http://localhost:9090/user/RedynamoNodeSilent.md

      - alert: RedynamoNetworkCut
        expr: >-
          redynamo_node_info{job="redynamo"}
          * on (job, node) group_left () (min by (job, node) (redynamo_peer_live{job="redynamo"})) == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: Other nodes do not reach {{ $labels.node }}, which runs
          description: The network between nodes is cut, in one direction at least. A minority refuses commands, except those that stand-ins serve. Conflicting writes are merged or kept as siblings.
          runbook_url: http://localhost:9090/user/RedynamoNetworkCut.md

      - alert: RedynamoQuorumAtRisk
        expr: redynamo_partitions_without_quorum{job="redynamo"} > 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.instance }} have fewer owners than a write needs"
          description: Strict writes to these partitions are refused, and other writes use stand-in nodes. Another failure may lose the last copy.
          runbook_url: http://localhost:9090/user/RedynamoQuorumAtRisk.md

      - alert: RedynamoStoreFailed
        expr: redynamo_writable{job="redynamo"} == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: The store of {{ $labels.instance }} takes no writes
          description: A write or a sync has failed, or the disk is full. Others coordinate in its place.
          runbook_url: http://localhost:9090/user/RedynamoStoreFailed.md

      - alert: RedynamoDataDamaged
        expr: redynamo_damaged{job="redynamo"} > 0 or increase(redynamo_damage_found_total{job="redynamo"}[15m]) > 0
        for: 0s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found damaged data on its disk"
          description: The node replaces it with the copies of other owners, if there are any. Its disk may be failing.
          runbook_url: http://localhost:9090/user/RedynamoDataDamaged.md

      - alert: RedynamoDiskNearlyFull
        expr: >-
          redynamo_disk_free_bytes{job="redynamo"} < 2 * redynamo_disk_free_limit_bytes{job="redynamo"}
          or redynamo_disk_free_bytes{job="redynamo"} < 0.05 * redynamo_disk_size_bytes{job="redynamo"}
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanize1024 }}B are left on the disk of {{ $labels.instance }}"
          description: Below disk-free-min the node is excluded from quorums and accepts only deletions.
          runbook_url: http://localhost:9090/user/RedynamoDiskNearlyFull.md

      - alert: RedynamoDiskFillingUp
        expr: >-
          predict_linear(redynamo_disk_free_bytes{job="redynamo"}[1h], 24 * 3600) < 0
          and redynamo_disk_free_bytes{job="redynamo"} / redynamo_disk_size_bytes{job="redynamo"} < 0.5
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} will be full within a day
          description: The forecast is based on disk usage growth in the last hour.
          runbook_url: http://localhost:9090/user/RedynamoDiskNearlyFull.md

      - alert: RedynamoDataLimitReached
        expr: >-
          max_over_time(redynamo_data_limit_reached{job="redynamo"}[1m]) == 1
          or max_over_time(redynamo_database_limit_reached{job="redynamo"}[1m]) == 1
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses new data{{ with $labels.db }} in database {{ . }}{{ end }}, because max-data is reached"
          description: Commands that add data get OOM. Reads and deletions still work.
          runbook_url: http://localhost:9090/user/RedynamoDataLimitReached.md

      - alert: RedynamoNodeSick
        expr: >-
          redynamo_sick{job="redynamo", reason!="wrong-clock"} * on (job, instance) group_left (node) redynamo_node_info{job="redynamo"} == 1
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is sick: {{ $labels.reason }}"
          description: The node runs, but other nodes coordinate in its place. Its own clients may be slow or get errors, and the cluster has less reserve for a failure.
          runbook_url: http://localhost:9090/user/RedynamoNodeSick.md

      - alert: RedynamoClockSkew
        expr: >-
          redynamo_node_info{job="redynamo"} * on (job, node) group_left ()
          (count by (job, node) (abs(redynamo_peer_clock_offset_seconds{job="redynamo"})
          > on (job, instance) group_left () redynamo_clock_offset_limit_seconds{job="redynamo"})
          / count by (job, node) (redynamo_peer_clock_offset_seconds{job="redynamo"})) > 0.5
        for: 10s
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ $labels.node }} is off
          description: It differs from the clocks of most other nodes by more than max-clock-skew-ms. Its timestamps are rejected, or keys expire too early or too late on that node.
          runbook_url: http://localhost:9090/user/RedynamoClockSkew.md

      - alert: RedynamoHintsPilingUp
        expr: >-
          sum by (job, instance) (redynamo_hints_pending{job="redynamo"}) > 500
          and sum by (job, instance) (deriv(redynamo_hints_pending{job="redynamo"}[1m])) > 0
        for: 10s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps {{ $value | humanize }} hints for unreachable owners, and the number is growing"
          description: Hints are delivered when the owner returns. Beyond hint-limit whole regions are compared instead, which takes longer.
          runbook_url: http://localhost:9090/user/RedynamoHintsPilingUp.md

      - alert: RedynamoSyncStalled
        expr: redynamo_unverified_overdue{job="redynamo", owner="live"} > 0
        for: 20s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not compared {{ $value }} copies in time"
          description: Differences between replicas may go undetected. Repairs are throttled too much, or are failing.
          runbook_url: http://localhost:9090/user/RedynamoSyncStalled.md

      - alert: RedynamoSyncMissedRows
        expr: increase(redynamo_sync_missed_rows_total{job="redynamo"}[10m]) > 0
        for: 0s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} noticed that a comparison had missed rows"
          description: The comparison was repeated and the missed rows were repaired, but this indicates a bug.
          runbook_url: http://localhost:9090/user/RedynamoSyncMissedRows.md

      - alert: RedynamoBackupFailed
        expr: redynamo_backup_failed{job="redynamo"} == 1 and redynamo_backup_age_limit_seconds{job="redynamo"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The latest backup of {{ $labels.instance }} has failed"
          description: Earlier backups are kept. DYNAMO.BACKUP on the node says why.
          runbook_url: http://localhost:9090/user/RedynamoBackupFailed.md

      - alert: RedynamoArchiveBehind
        expr: redynamo_archive_age_seconds{job="redynamo"} > 60
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not written the archive for {{ $value | humanizeDuration }}"
          description: Clients are served, but this time may not be restorable. DYNAMO.BACKUP on the node says why.
          runbook_url: http://localhost:9090/user/RedynamoArchiveBehind.md

      - alert: RedynamoLinkBehind
        expr: max by (job) (redynamo_link_age_seconds{job="redynamo"}) > 60
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "The following site is {{ $value | humanizeDuration }} behind its home"
          description: The home serves its clients, but these writes exist only there. 'redynamo link' says why.
          runbook_url: http://localhost:9090/user/RedynamoLinkBehind.md

      - alert: RedynamoBackupTooOld
        expr: redynamo_backup_age_seconds{job="redynamo"} > (redynamo_backup_age_limit_seconds{job="redynamo"} > 0)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has made no good backup for {{ $value | humanizeDuration }}"
          description: It has missed a scheduled backup, and the next one is due.
          runbook_url: http://localhost:9090/user/RedynamoBackupTooOld.md

      - alert: RedynamoCertificateExpiring
        expr: (redynamo_tls_certificate_expiry_time_seconds{job="redynamo"} > 0) - time() < 30 * 86400
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} has {{ $value | humanizeDuration }} left"
          description: Once the certificate expires, neither clients nor other nodes can connect to the node.
          runbook_url: http://localhost:9090/user/RedynamoCertificateExpiring.md

      - alert: RedynamoLayoutDisagreement
        expr: >-
          redynamo_layout_disputes{job="redynamo"} > 0
          or max by (job) (redynamo_layout_latest_version{job="redynamo"})
          - on (job) group_right () redynamo_layout_latest_version{job="redynamo"} > 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not follow the layout that others follow"
          description: The node has not received the latest layout, which blocks the change, or other nodes have a different layout for the same members.
          runbook_url: http://localhost:9090/user/RedynamoLayoutDisagreement.md

      - alert: RedynamoSlow
        expr: >-
          histogram_quantile(0.999, sum by (job, instance, le)
          (rate(redynamo_command_duration_seconds_bucket{job="redynamo", class=~"read|write"}[1m]))) > 0.3
        for: 10s
        labels: {severity: warning}
        annotations:
          summary: One in 1000 commands at {{ $labels.instance }} takes more than {{ $value | humanizeDuration }}
          description: The limit is 300 ms. Adjust it to your latency objective.
          runbook_url: http://localhost:9090/user/RedynamoSlow.md

      - alert: RedynamoTooManySiblings
        expr: >-
          sum by (job, instance) (redynamo_sibling_keys{job="redynamo"}) > 100
          and sum by (job, instance) (redynamo_sibling_keys{job="redynamo"})
          / sum by (job, instance) (redynamo_keys{job="redynamo"}) > 0.01
        for: 10s
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} keys have several values"
          description: These keys were written concurrently or without a causal context, and their conflicting values have not been merged.
          runbook_url: http://localhost:9090/user/RedynamoTooManySiblings.md

      - alert: RedynamoWritesFailing
        expr: >-
          sum by (job, instance) (rate(redynamo_write_quorum_failures_total{job="redynamo"}[1m])
          + rate(redynamo_unknown_outcomes_total{job="redynamo"}[1m])) > 0.1
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | printf \"%.1f\" }} writes a second fail at {{ $labels.instance }}"
          description: Too few replicas can be reached, or they answer too late.
          runbook_url: http://localhost:9090/user/RedynamoWritesFailing.md

      - alert: RedynamoSyncToDiskSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(redynamo_storage_sync_duration_seconds_bucket{job="redynamo"}[5m]))) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} to fsync the journal
          description: Under appendfsync always every write waits for it; otherwise more than a second of writes may be lost with the machine.
          runbook_url: http://localhost:9090/user/RedynamoSyncToDiskSlow.md

      - alert: RedynamoCompactionBacklog
        expr: redynamo_storage_flushes_pending{job="redynamo"} > 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} full journals of {{ $labels.instance }} wait to be written into tables"
          description: The disk cannot keep up with the write rate. Writes stall when three journals are waiting.
          runbook_url: http://localhost:9090/user/RedynamoCompactionBacklog.md

      - alert: RedynamoIndexMemory
        expr: redynamo_storage_index_bytes{job="redynamo"} / (redynamo_storage_index_limit_bytes{job="redynamo"} > 0) > 0.75
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The table indexes of {{ $labels.instance }} use {{ $value | humanizePercentage }} of their memory"
          description: At the limit, the node accepts only deletions.
          runbook_url: http://localhost:9090/user/RedynamoIndexMemory.md

      - alert: RedynamoFileDescriptors
        expr: process_open_fds{job="redynamo"} / process_max_fds{job="redynamo"} > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its file descriptors open"
          description: At the limit, the node cannot accept clients or open data files.
          runbook_url: http://localhost:9090/user/RedynamoFileDescriptors.md
