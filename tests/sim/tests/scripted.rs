//! Every scripted scenario runs to its end without a violation.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::process::Command;

fn run_scripted(name: &str) {
    let program = env!("CARGO_BIN_EXE_annulus-sim");
    let output = Command::new(program).args(["one", "--seed", "1", "--scenario", name]).output().unwrap();
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(output.status.success(), "{stdout}{stderr}replay with: make sim SEED=1 SCENARIO={name}");
}

#[test]
fn new_nodes_copy_writes_that_one_replica_lacks() {
    run_scripted("stale-replica");
}

#[test]
fn a_copy_is_repeated_after_a_failed_commit() {
    run_scripted("failed-commit-during-copy");
}

#[test]
fn writes_during_a_move_reach_the_new_list() {
    run_scripted("write-during-copy");
}

#[test]
fn a_retiring_list_retains_its_data() {
    run_scripted("retiring-list");
}

#[test]
fn an_old_list_retires_only_when_it_cannot_serve_stale_reads() {
    run_scripted("old-list-misses-ring-change");
}

#[test]
fn stray_copies_are_handed_over_before_they_are_dropped() {
    run_scripted("stray-copies");
}

#[test]
fn a_returning_volume_does_not_resurrect_deleted_keys() {
    run_scripted("returning-volume");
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
fn transactions_that_lock_in_opposite_orders_do_not_deadlock() {
    run_scripted("opposite-lock-order");
}

#[test]
fn undeclared_key_is_not_read_from_a_stale_copy() {
    run_scripted("stale-undeclared-key");
}

#[test]
fn reads_under_a_lost_lock_are_not_used() {
    run_scripted("lost-lock");
}

#[test]
fn an_aborted_intent_is_never_applied() {
    run_scripted("aborted-intent");
}

#[test]
fn a_commit_that_was_reported_as_aborted_is_never_recovered() {
    run_scripted("lost-commit");
}

#[test]
fn a_commit_whose_acknowledgements_are_lost_is_not_repeated() {
    run_scripted("unacknowledged-commit");
}

#[test]
fn leader_that_lacks_its_intent_does_not_serve_lease_reads() {
    run_scripted("leader-without-intent");
}

#[test]
fn two_slots_in_doubt_about_each_other_are_resolved() {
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
