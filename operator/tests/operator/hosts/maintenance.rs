//! Tests drains, rolling restarts, and repairs while other actions fail. All hosts are cordoned unless a test changes that.

use super::{assert_condition, planned, resource_with_spec, running};
use crate::world::World;
use annulus_operator::{build, events};
use annulus_planner::{Action, Evictions, plan, plan_repair};
use dynamo::ring::{Quorums, Ring};
use dynamo::token::HashKey;
use proptest::prelude::*;

fn with_quorums(hosts: &str, n: u8, w: u8) -> World {
    let mut world = planned(hosts.len() as u32, hosts);
    world.desired.quorums = Quorums { n, r: n / 2 + 1, w, sloppy: true };
    world.converge();
    world
}

/// Evicts a pod if the budget allows it. The pod stays down, as it would with a local volume.
fn evict(world: &mut World, ordinal: u32) -> bool {
    let is_allowed = match &world.evictions {
        Evictions::AnyOne => world.pods.values().all(|pod| !pod.silent),
        Evictions::Only(pods) => pods.contains(&world.desired.pod(ordinal)),
    };
    world.pods.get_mut(&ordinal).unwrap().silent |= is_allowed;
    is_allowed
}

/// Evicts the first pod, lets the operator react, and returns the other pods that can then be evicted.
fn followers_of_first_pod(world: &mut World) -> Vec<u32> {
    assert!(evict(world, 0));
    (0..2).for_each(|_| drop(world.tick()));
    (1..world.desired.replicas).filter(|&ordinal| evict(world, ordinal)).collect()
}

#[test]
fn first_eviction_frees_the_rest_of_its_host_and_nothing_else() {
    for (n, w) in [(3, 2), (5, 3), (1, 1), (2, 2), (3, 3)] {
        let mut world = with_quorums("abcabca", n, w);
        assert_eq!(followers_of_first_pod(&mut world), [3, 6], "n = {n}, w = {w}");
        let budget = build::pod_disruption_budget(&resource_with_spec(&serde_json::json!({})), &world.evictions);
        assert_eq!(build::allowed_evictions(&budget), world.evictions);
        world.restore_responses();
        world.tick();
        assert_eq!(world.evictions, Evictions::AnyOne);
    }
}

#[test]
fn host_with_a_majority_is_not_freed() {
    assert!(followers_of_first_pod(&mut running(4, "abab")).is_empty());
}

#[test]
fn host_that_is_not_cordoned_is_not_freed() {
    let mut world = running(6, "abcabc");
    world.locations.values_mut().for_each(|location| location.is_schedulable = true);
    assert!(followers_of_first_pod(&mut world).is_empty());
}

#[test]
fn pod_that_has_not_joined_yet_does_not_block_a_drain() {
    let mut world = running(3, "abca");
    world.desired.replicas = 4;
    world.tick();
    assert!(evict(&mut world, 3));
    (0..2).for_each(|_| drop(world.tick()));
    assert!(evict(&mut world, 0));
}

#[test]
fn ring_that_needs_a_freed_pod_ends_the_drain_first() {
    let mut world = running(6, "abcabc");
    followers_of_first_pod(&mut world);
    let mut next: Ring = world.ring().unwrap().clone();
    assert!(!world.evictions.endanger(&world.observe(), &next));
    next.partitions[0].preference = [0, 1, 3].map(dynamo::preference::MemberIndex).into();
    assert!(world.evictions.endanger(&world.observe(), &next));
}

proptest! {
    /// The operator writes each budget arbitrarily long after its observation, or never.
    #[test]
    fn no_interleaving_of_drains_loses_a_quorum(steps in prop::collection::vec((0..3, 0..6_u32), 200)) {
        let (mut world, mut unwritten) = (running(6, "abcabc"), None);
        for (kind, ordinal) in steps {
            match kind {
                0 => _ = evict(&mut world, ordinal),
                1 => world.pods.get_mut(&ordinal).unwrap().silent = false,
                _ => match unwritten.take() {
                    Some(evictions) => world.evictions = evictions,
                    None => unwritten = Some(Evictions::next(&world.observe())),
                },
            }
            let hosts: Vec<u32> = world.pods.iter().filter(|(_, pod)| pod.silent).map(|(ordinal, _)| ordinal % 3).collect();
            prop_assert!(hosts.iter().all(|host| *host == hosts[0]), "pods of the hosts {hosts:?} are down");
        }
    }
}

/// Changes the pod template, and returns the actions that restart pods.
fn roll(world: &mut World) -> Vec<Action> {
    (world.revision, world.generated_objects_up_to_date) = (world.revision + 1, false);
    (0..40).filter_map(|_| world.tick().action).filter(|action| action.code() == "RestartPod").collect()
}

#[test]
fn pods_restart_together_only_if_they_share_no_partition() {
    let mut world = running(9, "abcabcabc");
    for (limit, largest) in [(1, 1), (2, 2), (9, 3)] {
        world.desired.restarts_max = limit;
        let mut sizes = Vec::new();
        for action in roll(&mut world) {
            let (Action::RestartPods(pods), Some(ring)) = (action, world.ring()) else { unreachable!() };
            let restarts = |index| pods.iter().any(|(name, _)| *name == ring.member(index).unwrap().name);
            let mut lists = ring.partitions.iter().map(|placement| &placement.preference);
            assert!(lists.all(|list| list.iter().filter(|&&index| restarts(index)).count() <= 1), "{pods:?}");
            sizes.push(pods.len());
        }
        assert_eq!((sizes[0], sizes.iter().max(), sizes.iter().sum()), (1, Some(&largest), 9), "{sizes:?}");
    }
}

#[test]
fn quorum_of_all_replicas_is_reported_before_and_during_a_rolling_restart() {
    for (n, w, field) in [(2, 2, "spec.replicationFactor"), (3, 3, "spec.consistency.write")] {
        let mut world = with_quorums("abc", n, w);
        assert_condition(
            &world,
            "FaultTolerant",
            &["False QuorumNeedsAllReplicas: losing pod", "each restart", field],
        );
        let restarts = roll(&mut world);
        assert_eq!(restarts.len(), 3);
        let event = events::for_action(&restarts[0], &world.observe(), "demo").remove(0);
        assert!(event.note.unwrap().contains("no quorum"));
    }
}

#[test]
fn lost_volumes_are_rebuilt_while_the_planned_action_keeps_failing() {
    for (refused, replicas) in [("ApplyObjects", 3), ("ScaleWorkload/Grow", 4)] {
        let mut world = running(3, "abca");
        (world.desired.replicas, world.generated_objects_up_to_date) = (replicas, refused != "ApplyObjects");
        world.lose_host(1);
        for _ in 0..100 {
            world.tick_with(|desired, observed| {
                let failed = plan(desired, observed, HashKey([0; 16])).action.unwrap();
                assert_eq!(failed.code(), refused);
                plan_repair(desired, observed, Some(&failed))
            });
        }
        assert_condition(&world, "FaultTolerant", &["True"]);
    }
}
