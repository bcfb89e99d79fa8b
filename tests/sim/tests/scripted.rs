//! Runs each scripted scenario, a fixed sequence of requests and faults, in the simulator, and checks that no invariant is violated.
//!
//! While a partition moves, it has an old and a new preference *list* of replicas. Once reads use the new list,
//! the old list is *retiring*: it only receives writes.
//!
//! In a transaction across hash slots, each slot other than the home slot first stores its writes as an *intent*. The home slot's
//! *commit record* then decides whether the intents are applied.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::process::Command;

fn run_scripted(name: &str) {
    let program = env!("CARGO_BIN_EXE_annulus-sim");
    // The subcommand `one` runs a single seed.
    let output = Command::new(program).args(["one", "--seed", "1", "--scenario", name]).output().unwrap();
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(output.status.success(), "{stdout}{stderr}replay with: make sim SEED=1 SCENARIO={name}");
}

#[test]
fn new_nodes_copy_writes_that_one_replica_lacks() {
    run_scripted("stale-replica");
}

#[test]
fn a_new_node_copies_data_again_if_its_storage_commit_fails() {
    run_scripted("failed-commit-during-copy");
}

#[test]
fn writes_during_a_move_reach_the_new_list() {
    run_scripted("write-during-copy");
}

#[test]
fn replicas_in_a_retiring_list_retain_their_data() {
    run_scripted("retiring-list");
}

#[test]
fn an_old_list_retires_only_when_it_cannot_serve_stale_reads() {
    run_scripted("old-list-misses-ring-change");
}

#[test]
fn a_node_hands_over_keys_that_it_does_not_own_before_dropping_them() {
    run_scripted("stray-copies");
}

#[test]
fn a_node_that_returns_with_an_old_volume_does_not_resurrect_deleted_keys() {
    run_scripted("returning-volume");
}

#[test]
fn a_crash_disconnects_only_subscribers_that_lack_messages() {
    run_scripted("crash-of-publisher");
}

#[test]
fn a_dot_is_not_reused_after_a_power_loss() {
    run_scripted("write-lost-by-coordinator");
}

#[test]
fn a_dot_is_not_reused_after_its_tombstone_is_collected() {
    run_scripted("context-from-before-gc");
}

#[test]
fn retried_write_does_not_overwrite_a_later_one() {
    run_scripted("superseded-write");
}

#[test]
fn only_keys_that_have_expired_are_shrunk_during_an_outage() {
    run_scripted("expiry-during-outage");
}

#[test]
fn transactions_that_lock_in_opposite_orders_do_not_deadlock() {
    run_scripted("opposite-lock-order");
}

#[test]
fn a_script_does_not_read_an_undeclared_key_from_a_stale_copy() {
    run_scripted("stale-undeclared-key");
}

#[test]
fn a_transaction_discards_its_reads_after_losing_a_slot_lock() {
    run_scripted("lost-lock");
}

#[test]
fn an_aborted_intent_is_never_applied() {
    run_scripted("aborted-intent");
}

#[test]
fn a_transaction_that_was_reported_as_aborted_never_commits_later() {
    run_scripted("lost-commit");
}

#[test]
fn a_commit_whose_acknowledgements_are_lost_is_not_repeated() {
    run_scripted("unacknowledged-commit");
}

#[test]
fn a_leader_that_has_not_stored_its_own_intent_does_not_serve_lease_reads() {
    run_scripted("leader-without-intent");
}

#[test]
fn intents_are_resolved_when_two_slots_are_home_to_each_others_transaction() {
    run_scripted("mutually-dependent-intents");
}

#[test]
fn a_commit_record_retains_the_outcome_of_an_old_intent() {
    run_scripted("long-undecided-intent");
}

#[test]
fn backup_contains_only_whole_transactions() {
    run_scripted("commits-during-backup");
}

#[test]
fn archive_waits_for_the_last_log_that_lists_a_write() {
    run_scripted("archive-lost-logs");
}

#[test]
fn archive_waits_for_hints() {
    run_scripted("archive-hints");
}

#[test]
fn scaling_causes_a_gap_only_while_the_archiver_is_down() {
    run_scripted("archive-scaling");
}

#[test]
fn a_late_snapshot_has_no_partial_transaction() {
    run_scripted("archive-late-snapshots");
}

#[test]
fn a_recovery_point_has_the_predecessors_of_its_writes() {
    run_scripted("archive-causality");
}

#[test]
fn segments_have_the_time_of_the_cluster() {
    run_scripted("archive-wrong-clock");
}

#[test]
fn an_abandoned_restore_stops_suspending_sweeps_and_is_not_resumed() {
    run_scripted("archive-abandoned-restore");
}

#[test]
fn deletions_and_flushes_are_archived() {
    run_scripted("archive-deletions");
}

#[test]
fn recovery_points_are_valid_under_random_faults() {
    run_scripted("archive-random-faults");
}

#[test]
fn errors_say_whether_a_part_was_written() {
    run_scripted("partial-writes");
}
