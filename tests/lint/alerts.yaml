# When the alerts of the chart fire, for promtool: see chart.sh.
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - series: 'annulus_certificate_expiring{namespace="shop",pod="demo-0",shown_to="nodes"}'
        values: "0x9 1x100"
      - series: 'annulus_certificate_expiring{namespace="shop",pod="demo-0",shown_to="clients"}'
        values: "0x110"
      - series: 'annulus_operator_waiting{namespace="shop",name="demo",reason="RingUnverified",needs_help="true"}'
        values: "1x110"
      - series: 'annulus_operator_waiting{namespace="shop",name="demo",reason="DataLost",needs_help="true"}'
        values: "1x110"
      - series: 'annulus_operator_available{namespace="shop",name="demo"}'
        values: "1x9 0x400"
      # The last good backup is done at minute 10 and the next is due at minute 20. One fails at minute 30.
      - series: 'annulus_operator_backup_success_timestamp_seconds{namespace="shop",name="demo"}'
        values: "0x9 600x400"
      - series: 'annulus_operator_backup_failure_timestamp_seconds{namespace="shop",name="demo"}'
        values: "0x29 1800x400"
      - series: 'annulus_operator_backup_due_timestamp_seconds{namespace="shop",name="demo"}'
        values: "1200x400"
      # What was acknowledged before minute 10 is there.
      - series: 'annulus_operator_restore_up_to_timestamp_seconds{namespace="shop",name="second"}'
        values: "600x400"
      # All rounds fail from minute 30 on; of another cluster, one of ten does.
      - series: 'annulus_operator_reconciles_total{namespace="shop",name="demo"}'
        values: "0+2x30 80+20x400"
      - series: 'annulus_operator_reconcile_errors_total{namespace="shop",name="demo"}'
        values: "0x30 20+20x400"
      - series: 'annulus_operator_reconciles_total{namespace="shop",name="other"}'
        values: "0+10x430"
      - series: 'annulus_operator_reconcile_errors_total{namespace="shop",name="other"}'
        values: "0+1x430"
      # One rebalance stands still, over which the operator restarts in minute 100. The other has just begun when it does.
      - series: 'annulus_operator_rebalance_partitions_left{namespace="shop",name="demo",pod="one"}'
        values: "0x19 50x80 stale"
      - series: 'annulus_operator_rebalance_partitions_left{namespace="shop",name="demo",pod="two"}'
        values: "_x100 50x100"
      - series: 'annulus_operator_rebalance_partitions_left{namespace="shop",name="other",pod="one"}'
        values: "0x95 90 80 70 60 stale"
      - series: 'annulus_operator_rebalance_partitions_left{namespace="shop",name="other",pod="two"}'
        values: "_x100 60x20 0x100"
      # A cluster hibernates during a rebalance, which removes its series.
      - series: 'annulus_operator_rebalance_partitions_left{namespace="shop",name="hibernated",pod="one"}'
        values: "0x69 50x20 stale"
    alert_rule_test:
      - eval_time: 40m
        alertname: AnnulusRebalanceStuck
        exp_alerts: []
      - eval_time: 115m
        alertname: AnnulusRebalanceStuck
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, name: demo}
            exp_annotations:
              summary: "shop/demo: no partition has moved for half an hour"
              runbook_url: "runbook#annulusrebalancestuck"
      - eval_time: 30m
        alertname: AnnulusRoundsFail
        exp_alerts: []
      - eval_time: 50m
        alertname: AnnulusRoundsFail
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, name: demo}
            exp_annotations:
              summary: "shop/demo is not being managed: every reconcile fails, and the status may be out of date"
              runbook_url: "runbook#annulusroundsfail"
      - eval_time: 10m
        alertname: AnnulusUnavailable
        exp_alerts: []
      - eval_time: 11m
        alertname: AnnulusUnavailable
        exp_alerts:
          - exp_labels: {severity: critical, namespace: shop, name: demo}
            exp_annotations:
              summary: "shop/demo cannot read or write some keys: too few of their replicas are reachable. Do not delete any PVC. `kubectl annulus explain demo -n shop` names the nodes to bring back"
              runbook_url: "runbook#annulusunavailable"
      - eval_time: 29m
        alertname: AnnulusBackupFailed
        exp_alerts: []
      - eval_time: 32m
        alertname: AnnulusBackupFailed
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, name: demo}
            exp_annotations:
              summary: "shop/demo: the last backup failed"
              runbook_url: "runbook#annulusbackupfailed"
      - eval_time: 200m
        alertname: AnnulusBackupOld
        exp_alerts: []
      - eval_time: 210m
        alertname: AnnulusBackupOld
        exp_alerts:
          - exp_labels: {severity: critical, namespace: shop, name: demo}
            exp_annotations:
              summary: "shop/demo: the next backup was due 3h 10m 0s ago, and none has completed since"
              runbook_url: "runbook#annulusbackupold"
      - eval_time: 135m
        alertname: AnnulusFollowerOld
        exp_alerts: []
      - eval_time: 136m
        alertname: AnnulusFollowerOld
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, name: second}
            exp_annotations:
              summary: "shop/second is a standby, and its data is 2h 6m 0s old. `kubectl annulus explain second -n shop` says why"
              runbook_url: "runbook#annulusfollowerold"
      - eval_time: 60m
        alertname: AnnulusCertificateExpiring
        exp_alerts: []
      - eval_time: 75m
        alertname: AnnulusCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: critical, namespace: shop, pod: demo-0, shown_to: nodes}
            exp_annotations:
              summary: "shop/demo-0: the certificate for nodes expires within a week and was not renewed"
              runbook_url: "runbook#annuluscertificateexpiring"
      - eval_time: 10m
        alertname: AnnulusActionNeeded
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, name: demo, reason: RingUnverified, needs_help: "true"}
            exp_annotations:
              summary: "shop/demo needs manual action: RingUnverified. `kubectl annulus explain demo -n shop` says what to do"
              runbook_url: "runbook#annulusactionneeded"
      # Lost data has an alert of its own.
      - eval_time: 1m
        alertname: AnnulusDataLost
        exp_alerts:
          - exp_labels: {severity: critical, namespace: shop, name: demo, reason: DataLost, needs_help: "true"}
            exp_annotations:
              summary: "shop/demo has lost all replicas of some data, and is serving the rest. `kubectl annulus explain demo -n shop` names the backup to restore"
              runbook_url: "runbook#annulusdatalost"
  # The archive has a gap at minute 10, and stops at minute 100.
  - interval: 1m
    input_series:
      - series: 'annulus_operator_archive_segment_timestamp_seconds{namespace="shop",name="demo"}'
        values: "0+60x100 6000x20"
      - series: 'annulus_operator_archive_up_to_timestamp_seconds{namespace="shop",name="demo"}'
        values: "0+60x10 600x110"
    alert_rule_test:
      - eval_time: 75m
        alertname: AnnulusArchiveNeedsBase
        exp_alerts: []
      - eval_time: 76m
        alertname: AnnulusArchiveNeedsBase
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, name: demo}
            exp_annotations:
              summary: "shop/demo: the changes of the last 1h 6m 0s cannot be restored until a base is complete"
              runbook_url: "runbook#annulusarchiveneedsbase"
      - eval_time: 105m
        alertname: AnnulusArchiveBehind
        exp_alerts: []
      - eval_time: 106m
        alertname: AnnulusArchiveBehind
        exp_alerts:
          - exp_labels: {severity: critical, namespace: shop, name: demo}
            exp_annotations:
              summary: "shop/demo: no changes have been archived for 6m 0s"
              runbook_url: "runbook#annulusarchivebehind"
  # An invariant has failed before the first scrape.
  - interval: 1m
    input_series:
      - series: 'annulus_invariant_failures_total{namespace="shop",pod="demo-0",invariant="WriteIsLatest"}'
        values: "1x5"
      - series: 'annulus_invariant_failures_total{namespace="shop",pod="demo-1",invariant="WriteIsLatest"}'
        values: "0x5"
    alert_rule_test:
      - eval_time: 2m
        alertname: AnnulusInvariantFailed
        exp_alerts:
          - exp_labels: {severity: critical, namespace: shop, pod: demo-0, invariant: WriteIsLatest}
            exp_annotations:
              summary: "shop/demo-0: the internal invariant WriteIsLatest has failed. Take a backup, and report this bug"
              runbook_url: "runbook#annulusinvariantfailed"
  # One task is restarted once, in minute 5.
  - interval: 1m
    input_series:
      - series: 'annulus_task_restarts_total{namespace="shop",pod="demo-0",task="anti-entropy"}'
        values: "0x4 1x30"
      - series: 'annulus_task_restarts_total{namespace="shop",pod="demo-0",task="checkpointer"}'
        values: "0x35"
    alert_rule_test:
      - eval_time: 6m
        alertname: AnnulusTaskRestarted
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, pod: demo-0, task: anti-entropy}
            exp_annotations:
              summary: "shop/demo-0: the background task anti-entropy has failed and was restarted. The node's log has the cause"
              runbook_url: "runbook#annulustaskrestarted"
      - eval_time: 25m
        alertname: AnnulusTaskRestarted
  # Garbage collection is blocked from minute 10 on. The clock of demo-1 is two seconds behind.
  - interval: 1m
    input_series:
      - series: 'annulus_collect_blocked_seconds{namespace="shop",pod="demo-0"}'
        values: "0x9 0+60x100"
      - series: 'annulus_collect_seconds_until_full{namespace="shop",pod="demo-0"}'
        values: "1e9x9 7200x100"
      - series: 'annulus_clock_skew_seconds{namespace="shop",pod="demo-0"}'
        values: "0.01x110"
      - series: 'annulus_clock_skew_seconds{namespace="shop",pod="demo-1"}'
        values: "-2x110"
    alert_rule_test:
      - eval_time: 15m
        alertname: AnnulusDiskFullSoon
        exp_alerts: []
      - eval_time: 25m
        alertname: AnnulusDiskFullSoon
        exp_alerts:
          - exp_labels: {severity: critical, namespace: shop, pod: demo-0}
            exp_annotations:
              summary: "shop/demo-0 cannot remove deleted and expired keys, and its disk will be full in 2h 0m 0s. Bring back or replace the unreachable node"
              runbook_url: "runbook#annulusdiskfullsoon"
      - eval_time: 60m
        alertname: AnnulusCollectionBlocked
        exp_alerts: []
      - eval_time: 80m
        alertname: AnnulusCollectionBlocked
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, pod: demo-0}
            exp_annotations:
              summary: "shop/demo-0 has not been able to remove deleted and expired keys for 1h 10m 0s. Bring back or replace the unreachable node"
              runbook_url: "runbook#annuluscollectionblocked"
      - eval_time: 15m
        alertname: AnnulusClockSkew
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, pod: demo-1}
            exp_annotations:
              summary: "shop/demo-1: the clock differs from the other nodes by 2s. Check the time synchronization of its host"
              runbook_url: "runbook#annulusclockskew"
  - interval: 1m
    input_series:
      - series: 'annulus_operator_partitions_at_risk{namespace="shop",name="demo",domain="pod"}'
        values: "0x60"
      - series: 'annulus_operator_partitions_at_risk{namespace="shop",name="demo",domain="host"}'
        values: "312x60"
      - series: 'annulus_operator_partitions_at_risk{namespace="shop",name="demo",domain="zone"}'
        values: "1024x60"
    alert_rule_test:
      - eval_time: 20m
        alertname: AnnulusNotFaultTolerant
        exp_alerts: []
      - eval_time: 40m
        alertname: AnnulusNotFaultTolerant
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, name: demo, domain: host}
            exp_annotations:
              summary: "shop/demo: losing one host would leave 312 partitions without a quorum. `kubectl annulus status demo -n shop` names it, and the remedy"
              runbook_url: "runbook#annulusnotfaulttolerant"
  - interval: 1m
    input_series:
      # One fault lasts, with a brief recovery. The other ends after two minutes.
      - series: 'annulus_sick{namespace="shop",name="demo",pod="demo-0",reason="MissingLinks"}'
        values: "1 1 1 0 1x10"
      - series: 'annulus_sick{namespace="shop",name="demo",pod="demo-1",reason="SlowCpu"}'
        values: "1 1 0x10"
      - series: 'annulus_commit_age_seconds{namespace="shop",pod="demo-2"}'
        values: "0 4 30 0"
    alert_rule_test:
      - eval_time: 5m
        alertname: AnnulusNodeSick
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, name: demo, pod: demo-0, reason: MissingLinks}
            exp_annotations:
              summary: "shop/demo-0 is running but sick: MissingLinks. Check its host. `kubectl annulus status demo -n shop` describes the fault"
              runbook_url: "runbook#annulusnodesick"
      - eval_time: 1m
        alertname: AnnulusCommitStalled
        exp_alerts: []
      - eval_time: 2m
        alertname: AnnulusCommitStalled
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, pod: demo-2}
            exp_annotations:
              summary: "shop/demo-2 has been waiting 30s for a disk write. Check its volume"
              runbook_url: "runbook#annuluscommitstalled"
  - interval: 1m
    input_series:
      # One node is stuck, one is deleting slowly, and one is waiting to leave.
      - series: 'annulus_leftover_bytes{namespace="shop",name="demo",pod="demo-0"}'
        values: "0 2048x60"
      - series: 'annulus_leftover_bytes{namespace="shop",name="demo",pod="demo-1"}'
        values: "0 2048-1x60"
      - series: 'annulus_leftover_bytes{namespace="shop",name="other",pod="other-3"}'
        values: "0 2048x60"
      - series: 'annulus_operator_rebalance_partitions_left{namespace="shop",name="other"}'
        values: "100-1x60"
    alert_rule_test:
      - eval_time: 30m
        alertname: AnnulusLeftoversStuck
        exp_alerts: []
      - eval_time: 40m
        alertname: AnnulusLeftoversStuck
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, name: demo, pod: demo-0}
            exp_annotations:
              summary: "shop/demo-0 cannot delete 2kiB that have moved to other nodes. Check that those nodes are healthy. Its log says why"
              runbook_url: "runbook#annulusleftoversstuck"
