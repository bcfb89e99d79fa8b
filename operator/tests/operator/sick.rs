//! Tests restarts, evictions, replacements and the status while nodes respond but are sick. Faults persist across restarts.

use crate::backups::cluster as resource_with_spec;
use crate::hosts::{assert_condition, running, status};
use crate::world::World;
use crate::world::node::Faults;
use annulus_operator::observe::SilentSince;
use annulus_operator::{build, events};
use annulus_planner::{Action, Evictions, plan};
use annulus_proto::v1::Symptom;
use dynamo::token::HashKey;
use serde_json::json;
use std::time::{Duration, Instant};

fn faults(world: &mut World, ordinal: u32) -> &mut Faults {
    &mut world.volumes.get_mut(&ordinal).unwrap().node.faults
}

fn report<'a>(world: &'a mut World, ordinal: u32, reason: &str) -> &'a mut Faults {
    let faults = faults(world, ordinal);
    faults.symptoms.push(Symptom { reason: reason.to_owned(), message: "it is faulty".to_owned() });
    faults
}

fn hold_hints(world: &mut World, holder: u32, target: u32) {
    let target = world.volumes[&target].node.incarnation;
    faults(world, holder).hint_targets.push(target);
}

fn cut_link(world: &mut World, one: u32, other: u32) {
    for (from, to) in [(one, other), (other, one)] {
        let incarnation = world.volumes[&to].node.incarnation;
        report(world, from, "MissingLinks").unreachable.push(incarnation);
        hold_hints(world, from, to);
    }
}

/// Changes the pod template. Returns the ordinals of the restarted pods in order, and what the operator then waits for.
fn upgrade(world: &mut World) -> (Vec<u32>, String) {
    (world.revision, world.generated_objects_up_to_date) = (world.revision + 1, false);
    let mut restarted = Vec::new();
    for _ in 0..20 {
        if let Some(Action::RestartPods(pods)) = world.tick().action {
            restarted.extend(pods.iter().map(|(name, _)| world.desired.ordinal(name).unwrap()));
        }
    }
    (restarted, status(world).waiting.join("; "))
}

#[test]
fn upgrade_starts_with_a_working_sick_pod_and_completes() {
    for reason in ["SlowCommits", "SlowReads", "SlowCpu", "SlowNetwork", "WrongClock", "ClockUnconfirmed", "New"] {
        let mut world = running(3, "");
        report(&mut world, 0, reason);
        if reason.starts_with("Slow") {
            hold_hints(&mut world, 1, 0);
        }
        assert_eq!(upgrade(&mut world), (vec![0, 2, 1], String::new()), "{reason}");
    }
}

#[test]
fn upgrade_restarts_a_failed_pod_and_then_waits_for_it() {
    for (reason, is_unready) in [("SlowReads", true), ("Isolated", true), ("StorageErrors", false)] {
        let mut world = running(3, "");
        report(&mut world, 0, reason).is_unready = is_unready;
        hold_hints(&mut world, 1, 0);
        hold_hints(&mut world, 0, 2);
        let (restarted, waiting) = upgrade(&mut world);
        assert_eq!(restarted, [0], "{reason}");
        assert!(waiting.contains(&format!("demo-0 is sick: it is faulty ({reason})")), "{waiting}");
        assert!(waiting.contains("restarting demo-2 would leave 256 partitions without a quorum"), "{waiting}");
        (0..3).for_each(|ordinal| *faults(&mut world, ordinal) = Faults::default());
        world.converge();
    }
}

#[test]
fn upgrade_waits_for_a_stalled_commit_before_the_pod_becomes_unready() {
    let mut world = running(3, "");
    report(&mut world, 0, "SlowCommits").commit_age_ms = 1500;
    assert_eq!(upgrade(&mut world).0, [0]);
}

#[test]
fn upgrade_restarts_both_ends_of_a_cut_link_but_not_the_third_node() {
    let mut world = running(3, "");
    cut_link(&mut world, 0, 1);
    let (restarted, waiting) = upgrade(&mut world);
    assert_eq!(restarted, [1, 0]);
    assert!(waiting.contains("MissingLinks") && waiting.contains("restarting demo-2 would"), "{waiting}");
}

#[test]
fn upgrade_finds_the_pod_that_all_cut_links_share() {
    let mut world = running(5, "");
    cut_link(&mut world, 0, 3);
    cut_link(&mut world, 0, 4);
    assert_eq!(upgrade(&mut world).0, [0]);
}

#[test]
fn upgrade_waits_for_hints_that_a_quorum_needs() {
    let mut world = running(3, "");
    report(&mut world, 0, "SlowCpu");
    hold_hints(&mut world, 2, 0);
    hold_hints(&mut world, 2, 1);
    assert!(upgrade(&mut world).0.is_empty(), "a healthy node lacks writes");
    report(&mut world, 1, "SlowCpu");
    assert_eq!(upgrade(&mut world).0, [1, 0], "only demo-2 has all writes");
}

#[test]
fn sick_pod_is_not_restarted_while_another_is_down() {
    let mut world = running(3, "");
    report(&mut world, 2, "Isolated").is_unready = true;
    world.pods.get_mut(&0).unwrap().silent = true;
    assert!(upgrade(&mut world).0.is_empty());
}

#[test]
fn hung_pod_restarts_although_it_blocks_a_rebalance() {
    let mut world = running(3, "");
    let hung = report(&mut world, 0, "SlowCommits");
    (hung.is_unready, hung.commit_age_ms) = (true, 60_000);
    world.desired.replicas = 4;
    assert_eq!(upgrade(&mut world).0, [0]);
    assert!(!world.is_converged());
}

#[test]
fn abandoned_volume_is_replaced_only_after_a_minute_of_silence() {
    let (mut world, mut silent_since, start) = (running(3, ""), SilentSince::default(), Instant::now());
    report(&mut world, 1, "Isolated").is_unready = true;
    world.abandoned_incarnations.insert(world.volumes[&1].node.incarnation);
    for (second, is_silent) in [(0, true), (50, false), (70, true), (129, true), (130, true)] {
        world.pods.get_mut(&1).unwrap().silent = is_silent;
        let mut observed = world.observe();
        silent_since.record(&mut observed.pods, start + Duration::from_secs(second));
        let action = plan(&world.desired, &observed, HashKey([0; 16])).action;
        assert_eq!(action.map(|action| action.code()), (second == 130).then_some("ReplaceVolume"), "{second} s");
    }
}

#[test]
fn volume_is_kept_while_the_disk_of_another_replica_fails() {
    let mut world = running(3, "");
    report(&mut world, 0, "StorageErrors");
    world.volumes.get_mut(&1).unwrap().deleted = true;
    assert!(world.tick().action.is_none());
    assert!(status(&world).waiting.concat().contains("once the disk of demo-0 works"));
}

#[test]
fn stranded_volumes_are_rebuilt_from_an_unready_survivor_only_if_its_disk_works() {
    for (reason, is_replaced) in [("Isolated", true), ("StorageErrors", false)] {
        let mut world = running(3, "");
        report(&mut world, 0, reason).is_unready = true;
        (1..3).for_each(|ordinal| world.lose_host(ordinal));
        (0..30).for_each(|_| drop(world.tick()));
        assert_eq!(world.actions.contains(&"ReplaceVolume"), is_replaced, "{reason}");
    }
}

#[test]
fn unready_pods_are_in_dns_and_count_for_the_disruption_budget() {
    for (replicas, policy) in [(2, "AlwaysAllow"), (3, "IfHealthyBudget")] {
        let cluster = resource_with_spec(&json!({"replicas": replicas}));
        let objects = build::build(&cluster, &build::Defaults::default(), None);
        assert_eq!(objects.nodes_service.spec.unwrap().publish_not_ready_addresses, Some(true));
        assert_eq!(objects.pod_disruption_budget.spec.unwrap().unhealthy_pod_eviction_policy.unwrap(), policy);
    }
}

#[test]
fn unready_pod_whose_claim_was_deleted_blocks_evictions() {
    let mut world = running(3, "");
    report(&mut world, 0, "Isolated").is_unready = true;
    world.volumes.get_mut(&0).unwrap().deleted = true;
    assert_eq!(Evictions::next(&world.observe()), Evictions::NONE);
}

#[test]
fn host_with_unready_pods_can_be_drained() {
    let mut world = running(6, "abcabc");
    for ordinal in [0, 3] {
        report(&mut world, ordinal, "SlowCommits").is_unready = true;
        (0..2).for_each(|_| drop(world.tick()));
        assert_eq!(world.evictions, Evictions::Only(["demo-0".to_owned(), "demo-3".to_owned()].into()));
    }
}

#[test]
fn status_and_one_event_name_a_slow_node() {
    let mut world = running(3, "");
    report(&mut world, 1, "SlowCpu");
    assert_condition(&world, "Degraded", &["True NodesSick: demo-1 is sick: it is faulty (SlowCpu)"]);
    assert_condition(&world, "Ready", &["False Degraded: demo-1 is sick"]);
    assert_condition(&world, "Progressing", &["False Settled"]);
    assert_condition(&world, "FaultTolerant", &["True"]);
    let sick = status(&world).sick_nodes;
    let event = events::for_sick_nodes(&[], &sick).remove(0);
    assert_eq!(event.note.unwrap(), "demo-1 is sick: it is faulty (SlowCpu)");
    assert!(events::for_sick_nodes(&sick, &sick).is_empty());
}

#[test]
fn corrected_clock_is_reported_but_leaves_the_cluster_ready() {
    let mut world = running(3, "");
    report(&mut world, 1, "WrongClock");
    assert_eq!(status(&world).sick_nodes[0].reason, "WrongClock");
    assert_condition(&world, "Ready", &["True"]);
}

#[test]
fn hung_node_counts_as_down_even_if_it_reports_no_symptom() {
    let mut world = running(3, "");
    faults(&mut world, 1).commit_age_ms = 5000;
    assert_condition(&world, "FaultTolerant", &["False ReplicasDown", "demo-1 is sick: its disk writes hang"]);
    assert_condition(&world, "Available", &["True"]);
    world.pods.get_mut(&2).unwrap().silent = true;
    assert_condition(&world, "Available", &["False PartitionsWithoutQuorum"]);
}

#[test]
fn cut_link_makes_the_third_node_indispensable() {
    let mut world = running(3, "");
    cut_link(&mut world, 0, 1);
    assert_condition(&world, "Available", &["True"]);
    assert_condition(&world, "FaultTolerant", &["False ReplicasDown: losing pod demo-2", "MissingLinks"]);
}
