# Each alert has an entry in docs/troubleshooting.md. Its summary says what to do first, since that page may not be at hand.
alerts:
  - alert: AnnulusUnavailable
    expr: annulus_operator_available == 0
    for: 1m
    severity: critical
    summary: "{{ $labels.namespace }}/{{ $labels.name }} cannot read or write some keys: too few of their replicas are reachable. Do not delete any PVC. `kubectl annulus explain {{ $labels.name }} -n {{ $labels.namespace }}` names the nodes to bring back"
  - alert: AnnulusDataLost
    expr: annulus_operator_waiting{reason="DataLost"} > 0
    for: 0m
    severity: critical
    summary: "{{ $labels.namespace }}/{{ $labels.name }} has lost all replicas of some data, and is serving the rest. `kubectl annulus explain {{ $labels.name }} -n {{ $labels.namespace }}` names the backup to restore"
  - alert: AnnulusActionNeeded
    expr: annulus_operator_waiting{needs_help="true",reason!~"DataLost|DiskFull"} > 0
    for: 5m
    severity: warning
    summary: "{{ $labels.namespace }}/{{ $labels.name }} needs manual action: {{ $labels.reason }}. `kubectl annulus explain {{ $labels.name }} -n {{ $labels.namespace }}` says what to do"
  - alert: AnnulusNodeAway
    expr: annulus_operator_waiting{reason=~"NodeSilent|VolumeStranded"} > 0
    for: 10m
    severity: warning
    summary: "{{ $labels.namespace }}/{{ $labels.name }}: a node is unreachable. Clients are still served unless AnnulusUnavailable also fires. Do not delete its PVC. `kubectl annulus explain {{ $labels.name }} -n {{ $labels.namespace }}` names it"
  - alert: AnnulusNodeSick
    # A node may recover briefly, because its demotion removes load.
    expr: max_over_time(annulus_sick[2m]) > 0
    for: 5m
    severity: warning
    summary: "{{ $labels.namespace }}/{{ $labels.pod }} is running but sick: {{ $labels.reason }}. Check its host. `kubectl annulus status {{ $labels.name }} -n {{ $labels.namespace }}` describes the fault"
  - alert: AnnulusCommitStalled
    expr: annulus_commit_age_seconds > 5
    for: 0m
    severity: warning
    summary: "{{ $labels.namespace }}/{{ $labels.pod }} has been waiting {{ $value | humanizeDuration }} for a disk write. Check its volume"
  - alert: AnnulusNotFaultTolerant
    # Only the smallest domain is reported, because it implies the larger ones.
    expr: annulus_operator_partitions_at_risk{domain="pod"} > 0 or ignoring(domain) annulus_operator_partitions_at_risk{domain="host"} > 0 or ignoring(domain) annulus_operator_partitions_at_risk{domain="zone"} > 0
    for: 30m
    severity: warning
    summary: "{{ $labels.namespace }}/{{ $labels.name }}: losing one {{ $labels.domain }} would leave {{ $value }} partitions without a quorum. `kubectl annulus status {{ $labels.name }} -n {{ $labels.namespace }}` names it, and the remedy"
  - alert: AnnulusDiskFilling
    expr: annulus_disk_free_bytes / annulus_disk_total_bytes < 0.15
    for: 10m
    severity: warning
    summary: "{{ $labels.namespace }}/{{ $labels.pod }} has {{ $value | humanizePercentage }} of its disk free"
  - alert: AnnulusDiskFull
    expr: increase(annulus_commits_refused_total[5m]) > 0
    for: 1m
    severity: critical
    summary: "{{ $labels.namespace }}/{{ $labels.pod }} refuses writes because its disk is full"
  - alert: AnnulusCollectionBlocked
    expr: annulus_collect_blocked_seconds > 3600
    for: 0m
    severity: warning
    summary: "{{ $labels.namespace }}/{{ $labels.pod }} has not been able to remove deleted and expired keys for {{ $value | humanizeDuration }}. Bring back or replace the unreachable node"
  - alert: AnnulusDiskFullSoon
    expr: annulus_collect_seconds_until_full < 12 * 3600
    for: 10m
    severity: critical
    summary: "{{ $labels.namespace }}/{{ $labels.pod }} cannot remove deleted and expired keys, and its disk will be full in {{ $value | humanizeDuration }}. Bring back or replace the unreachable node"
  - alert: AnnulusInvariantFailed
    # Not `increase`, which misses a failure before the first scrape. The alert lasts until the node restarts.
    expr: annulus_invariant_failures_total > 0
    for: 0m
    severity: critical
    summary: "{{ $labels.namespace }}/{{ $labels.pod }}: the internal invariant {{ $labels.invariant }} has failed. Take a backup, and report this bug"
  - alert: AnnulusTaskRestarted
    expr: increase(annulus_task_restarts_total[15m]) > 0
    for: 0m
    severity: warning
    summary: "{{ $labels.namespace }}/{{ $labels.pod }}: the background task {{ $labels.task }} has failed and was restarted. The node's log has the cause"
  - alert: AnnulusClockSkew
    expr: abs(annulus_clock_skew_seconds) > 0.05
    for: 10m
    severity: warning
    summary: "{{ $labels.namespace }}/{{ $labels.pod }}: the clock differs from the other nodes by {{ $value | humanizeDuration }}. Check the time synchronization of its host"
  - alert: AnnulusCertificateExpiring
    expr: annulus_certificate_expiring > 0
    for: 1h
    severity: critical
    summary: "{{ $labels.namespace }}/{{ $labels.pod }}: the certificate for {{ $labels.shown_to }} expires within a week and was not renewed"
  - alert: AnnulusRequestsFail
    expr: |-
      sum by (namespace, name) (rate(annulus_request_errors_total[5m]))
        / sum by (namespace, name) (rate(annulus_request_duration_seconds_count[5m])) > 0.01
    for: 5m
    severity: warning
    summary: "{{ $labels.namespace }}/{{ $labels.name }}: {{ $value | humanizePercentage }} of all requests are failing"
  - alert: AnnulusBackupFailed
    expr: annulus_operator_backup_failure_timestamp_seconds > annulus_operator_backup_success_timestamp_seconds
    for: 1m
    severity: warning
    summary: "{{ $labels.namespace }}/{{ $labels.name }}: the last backup failed"
  - alert: AnnulusBackupOld
    expr: time() - annulus_operator_backup_due_timestamp_seconds > 3 * 3600
    for: 5m
    severity: critical
    summary: "{{ $labels.namespace }}/{{ $labels.name }}: the next backup was due {{ $value | humanizeDuration }} ago, and none has completed since"
  - alert: AnnulusArchiveBehind
    expr: time() - annulus_operator_archive_segment_timestamp_seconds > 120
    for: 3m
    severity: critical
    summary: "{{ $labels.namespace }}/{{ $labels.name }}: no changes have been archived for {{ $value | humanizeDuration }}"
  - alert: AnnulusArchiveNeedsBase
    expr: annulus_operator_archive_segment_timestamp_seconds - annulus_operator_archive_up_to_timestamp_seconds > 3600
    for: 5m
    severity: warning
    summary: "{{ $labels.namespace }}/{{ $labels.name }}: the changes of the last {{ $value | humanizeDuration }} cannot be restored until a base is complete"
  - alert: AnnulusFollowerOld
    expr: time() - annulus_operator_restore_up_to_timestamp_seconds > 2 * 3600
    for: 5m
    severity: warning
    summary: "{{ $labels.namespace }}/{{ $labels.name }} is a standby, and its data is {{ $value | humanizeDuration }} old. `kubectl annulus explain {{ $labels.name }} -n {{ $labels.namespace }}` says why"
  - alert: AnnulusRebalanceStuck
    expr: |-
      max by (namespace, name) (max_over_time(annulus_operator_rebalance_partitions_left[30m]))
        == min by (namespace, name) (min_over_time(annulus_operator_rebalance_partitions_left[30m]))
        and max by (namespace, name) (annulus_operator_rebalance_partitions_left offset 30m) > 0
        and max by (namespace, name) (annulus_operator_rebalance_partitions_left)
    for: 5m
    severity: warning
    summary: "{{ $labels.namespace }}/{{ $labels.name }}: no partition has moved for half an hour"
  - alert: AnnulusLeftoversStuck
    # A node that is leaving deletes nothing, and keeps its leftovers until the rebalance ends.
    expr: |-
      annulus_leftover_bytes > 0 and changes(annulus_leftover_bytes[30m]) == 0 and annulus_leftover_bytes offset 30m
        unless on (namespace, name) annulus_operator_rebalance_partitions_left > 0
    for: 5m
    severity: warning
    summary: "{{ $labels.namespace }}/{{ $labels.pod }} cannot delete {{ $value | humanize1024 }}B that have moved to other nodes. Check that those nodes are healthy. Its log says why"
  - alert: AnnulusRoundsFail
    expr: rate(annulus_operator_reconcile_errors_total[5m]) / rate(annulus_operator_reconciles_total[5m]) > 0.99
    for: 10m
    severity: warning
    summary: "{{ $labels.namespace }}/{{ $labels.name }} is not being managed: every reconcile fails, and the status may be out of date"
  - alert: AnnulusOperatorDown
    expr: absent(annulus_operator_leader == 1)
    for: 5m
    severity: warning
    summary: No Annulus operator is running. Reads and writes continue; nothing is scaled, replaced or restarted
