//! Runs the planner, which decides the operator's next action, in a closed loop with an in-memory cluster. Each test is a short
//! scenario, and the last test generates random scenarios.
//!
//! `World::new(nodes, seed)` creates the in-memory cluster, which checks the invariants at each action. `tick` runs one reconcile and
//! returns its plan, and `converge` ticks until the cluster matches the spec (`desired`). `recreate` deletes and recreates the
//! `KeyValueCluster`, so that only the volumes remain. The operator then *adopts* the volumes: it reuses the ring stored on them.
//!
//! `config_map` holds the published ring, whose `target` is set during a rebalance. `workload` is the `StatefulSet`. A `silent` pod
//! does not respond.

use crate::world::World;
use annulus_planner::Reason;
use dynamo::ring::Quorums;
use dynamo::token::PartitionCount;
use proptest::prelude::*;

#[test]
fn new_cluster_applies_objects_and_creates_a_ring() {
    let mut world = World::new(3, 1);
    world.converge();
    assert_eq!(world.actions, ["ApplyObjects", "CreateRing"]);
    assert_eq!(world.ring().unwrap().epoch, 1);
}

#[test]
fn scales_from_three_to_five_nodes_and_back() {
    let mut world = World::new(3, 2);
    world.converge();
    world.desired.replicas = 5;
    world.converge();
    assert_eq!(world.ring().unwrap().members.len(), 5);
    world.desired.replicas = 3;
    world.converge();
    assert_eq!(world.pods.len(), 3);
    assert_eq!(world.volumes.len(), 5, "volumes are retained");
    // The retained volumes return with their old incarnations.
    world.desired.replicas = 5;
    world.converge();
}

#[test]
fn volumes_are_deleted_after_scale_in_if_configured() {
    let mut world = World::new(5, 3);
    world.desired.delete_on_scale_in = true;
    world.converge();
    world.desired.replicas = 3;
    world.converge();
    assert_eq!(world.volumes.len(), 3);
    assert_eq!(world.actions.iter().filter(|action| **action == "DeleteVolume").count(), 2);
}

#[test]
fn scale_out_can_be_reverted_while_data_is_moving() {
    let mut world = World::new(3, 4);
    world.converge();
    world.desired.replicas = 5;
    while world.ring().unwrap().target.is_none() {
        world.tick();
    }
    for _ in 0..4 {
        world.tick();
    }
    assert!(world.ring().unwrap().target.is_some());
    world.desired.replicas = 3;
    world.converge();
}

#[test]
fn reverted_scale_in_reinstates_leaving_members() {
    let mut world = World::new(5, 5);
    world.converge();
    world.desired.replicas = 3;
    for _ in 0..4 {
        world.tick();
    }
    assert!(world.ring().unwrap().target.is_some());
    let actions_before = world.actions.len();
    world.desired.replicas = 5;
    world.converge();
    assert!(!world.actions[actions_before..].contains(&"ScaleWorkload/Shrink"));
}

#[test]
fn a_deleted_ring_is_restored_from_the_nodes() {
    let mut world = World::new(3, 6);
    world.converge();
    let ring = world.ring().unwrap().clone();
    world.config_map = None;
    world.converge();
    assert_eq!(world.ring().unwrap(), &ring);
}

#[test]
fn ring_deleted_during_a_rebalance_is_restored() {
    let mut world = World::new(3, 7);
    world.converge();
    world.desired.replicas = 5;
    while world.ring().unwrap().target.is_none() {
        world.tick();
    }
    for round in 0..3 {
        // The ring is deleted, then corrupted, then deleted again.
        world.config_map = if round == 1 { Some(Err(())) } else { None };
        for _ in 0..5 {
            world.tick();
        }
    }
    world.converge();
}

#[test]
fn unresponsive_member_blocks_restoring_the_ring() {
    let mut world = World::new(3, 8);
    world.converge();
    world.config_map = None;
    world.pods.get_mut(&1).unwrap().silent = true;
    for _ in 0..20 {
        let plan = world.tick();
        assert!(plan.action.is_none());
        assert_eq!(plan.waiting[0].code(), "RestoreNeedsMember");
    }
    world.pods.get_mut(&1).unwrap().silent = false;
    world.converge();
}

#[test]
fn unresponsive_leaving_member_is_not_removed() {
    let mut world = World::new(5, 9);
    world.converge();
    world.desired.replicas = 3;
    world.pods.get_mut(&4).unwrap().silent = true;
    for _ in 0..100 {
        world.tick();
    }
    assert_eq!(world.pods.len(), 5);
    world.pods.get_mut(&4).unwrap().silent = false;
    world.converge();
}

#[test]
fn leaving_member_with_undelivered_hints_is_not_removed() {
    let mut world = World::new(4, 10);
    world.converge();
    world.desired.replicas = 3;
    for _ in 0..100 {
        world.volumes.get_mut(&3).unwrap().node.hints = 5;
        world.tick();
    }
    assert_eq!(world.pods.len(), 4);
    world.converge();
}

#[test]
fn manual_scaling_of_the_stateful_set_is_reverted() {
    let mut world = World::new(3, 11);
    world.converge();
    world.workload.as_mut().unwrap().replicas = 2;
    let plan = world.tick();
    // `PutBack` restores the replica count that the operator had set.
    assert_eq!(plan.action.unwrap().code(), "ScaleWorkload/PutBack");
    world.converge();
    world.workload.as_mut().unwrap().replicas = 6;
    world.converge();
    assert_eq!(world.actions.iter().filter(|action| **action == "ScaleWorkload/PutBack").count(), 2);
}

#[test]
fn recreated_cluster_adopts_its_volumes() {
    let mut world = World::new(5, 22);
    world.converge();
    let before = world.ring().unwrap().clone();
    world.recreate();
    // The manifest may predate a scale-out, and so ask for fewer nodes than there are volumes.
    world.desired.replicas = 3;
    let actions_before = world.actions.len();
    world.converge();
    assert_eq!(world.actions[actions_before..][..3], ["ApplyObjects", "ScaleWorkload/Grow", "AdoptRing"]);
    let after = world.ring().unwrap();
    assert_eq!((after.hash_key, after.cluster), (before.hash_key, world.desired.cluster));
    for member in &after.members {
        assert_eq!(before.member_by_incarnation(member.incarnation).unwrap().name, member.name);
    }
    assert!(!world.actions.contains(&"ReplaceVolume"));
}

#[test]
fn surplus_volume_needs_no_manual_action_while_nodes_start() {
    let mut world = World::new(4, 39);
    world.converge();
    world.recreate();
    world.desired.replicas = 3;
    world.tick();
    world.pods.values_mut().for_each(|pod| pod.silent = true);
    for _ in 0..5 {
        let waiting = world.tick().waiting;
        assert!(!waiting.is_empty() && !waiting.iter().any(Reason::needs_help), "{waiting:?}");
    }
    world.restore_responses();
    world.converge();
}

#[test]
fn cluster_recreated_during_a_rebalance_completes_it() {
    let mut world = World::new(3, 23);
    world.converge();
    world.desired.replicas = 5;
    while world.ring().unwrap().partitions.iter().all(|placement| placement.pending.is_none()) {
        world.tick();
    }
    for _ in 0..3 {
        world.recreate();
        (0..7).for_each(|_| drop(world.tick()));
    }
    world.converge();
    assert_eq!(world.actions.iter().filter(|action| **action == "CreateRing").count(), 1);
}

#[test]
fn recreated_cluster_tolerates_one_missing_volume() {
    let mut world = World::new(3, 24);
    world.converge();
    world.recreate();
    world.lose_volume(1);
    world.converge();
    assert!(world.actions.contains(&"AdoptRing"));
}

#[test]
fn recreated_cluster_that_may_lack_writes_requires_confirmation() {
    let mut world = World::new(3, 25);
    world.converge();
    let lost = [0, 1].map(|ordinal| world.volumes[&ordinal].node.incarnation);
    world.recreate();
    [0, 1].into_iter().for_each(|ordinal| world.lose_volume(ordinal));
    for _ in 0..20 {
        world.tick();
    }
    let plan = world.tick();
    let missing = plan.waiting.iter().find(|reason| reason.code() == "VolumesMissing").unwrap();
    let advice = format!("annotate this resource with annulus.dev/give-up={},{}", lost[0], lost[1]);
    assert!(plan.action.is_none() && missing.to_string().ends_with(&advice), "{missing}");
    // `abandoned_incarnations` holds the incarnations in that annotation.
    world.abandoned_incarnations.insert(lost[0]);
    assert!(world.tick().action.is_none(), "both incarnations must be listed");
    world.abandoned_incarnations.insert(lost[1]);
    world.converge();
}

#[test]
fn adoption_handles_volumes_bound_to_different_pods() {
    let mut world = World::new(4, 26);
    world.converge();
    world.recreate();
    let mut volumes: Vec<_> = std::mem::take(&mut world.volumes).into_values().collect();
    volumes.rotate_left(1);
    // Each volume moves to another pod. The former volume of pod 3 is lost, and pod 2 gets an empty one.
    let lost = volumes.remove(2).node.incarnation;
    world.destroyed.insert(lost);
    world.volumes = [0, 1, 3].into_iter().zip(volumes).collect();
    world.converge();
    let ring = world.ring().unwrap();
    assert!(ring.member_by_incarnation(lost).is_none());
    for (ordinal, volume) in &world.volumes {
        assert_eq!(ring.member_by_incarnation(volume.node.incarnation).unwrap().name, world.desired.pod(*ordinal));
    }
}

#[test]
fn volumes_of_two_different_clusters_are_not_adopted() {
    let (mut world, mut other) = (World::new(3, 27), World::new(3, 28));
    world.converge();
    other.converge();
    world.recreate();
    world.volumes.insert(2, other.volumes.remove(&2).unwrap());
    for _ in 0..20 {
        let plan = world.tick();
        assert!(!world.actions.contains(&"AdoptRing"), "{:?}", plan.waiting);
    }
    assert!(world.tick().waiting.iter().any(|reason| reason.code() == "ForeignData"));
}

#[test]
fn partition_split_and_scale_out_can_be_requested_together() {
    let mut world = World::new(3, 19);
    world.converge();
    world.desired.replicas = 5;
    world.desired.partitions = PartitionCount::new(128).unwrap();
    world.converge();
    let ring = world.ring().unwrap();
    assert_eq!((ring.partitions.len(), ring.members.len()), (128, 5));
}

#[test]
fn replication_factor_can_be_raised_and_lowered() {
    let mut world = World::new(5, 20);
    world.converge();
    for n in [5, 3, 1, 3] {
        world.desired.quorums = Quorums { n, r: n / 2 + 1, w: n / 2 + 1, sloppy: true };
        world.converge();
        let ring = world.ring().unwrap();
        assert!(ring.partitions.iter().all(|placement| placement.preference.len() == usize::from(n)));
    }
}

#[test]
fn scale_in_waits_for_enough_disk_space() {
    let mut world = World::new(5, 21);
    world.converge();
    // Each node now reports a disk of this size, which is too small for the data after the scale-in.
    world.disk_bytes = 30_000;
    world.desired.replicas = 3;
    for _ in 0..20 {
        let plan = world.tick();
        let too_small = plan.waiting.iter().find(|reason| reason.code() == "DiskTooSmall");
        let advice = "raise spec.storage.size or spec.replicas, or lower spec.replicationFactor";
        assert!(too_small.is_some_and(|too_small| too_small.to_string().ends_with(advice)), "{:?}", plan.waiting);
        assert!(world.ring().unwrap().target.is_none(), "no rebalance may start while the data does not fit");
    }
    world.disk_bytes = 100_000;
    world.converge();
    assert_eq!(world.pods.len(), 3);
}

/// The volume of a deleted PVC disappears when its pod stops. An eviction could therefore destroy the only copy of some data.
#[test]
fn drains_are_blocked_while_a_pod_uses_a_deleted_pvc() {
    let mut world = World::new(3, 1);
    world.converge();
    assert!(!world.observe().must_block_evictions());
    world.volumes.get_mut(&0).unwrap().deleted = true;
    assert!(world.observe().must_block_evictions());
}

/// In this scenario, three volumes of the current size can hold all the data, so no volume needs to expand.
#[test]
fn volumes_that_cannot_expand_do_not_block_scale_in() {
    let mut world = World::new(5, 21);
    world.converge();
    world.disk_bytes = 100_000;
    // 0 leaves the size of the volumes unchanged.
    world.desired.volume_bytes = 0;
    world.desired.replicas = 3;
    world.converge();
    assert_eq!(world.pods.len(), 3);
}

/// The test simulates a spec change: it raises the `revision` of the pod template, and marks the generated objects as outdated.
#[test]
fn a_new_template_restarts_every_pod_once() {
    let mut world = World::new(3, 13);
    world.converge();
    world.revision = 2;
    world.generated_objects_up_to_date = false;
    world.converge();
    assert!(world.pods.values().all(|pod| pod.revision == "r2"));
    assert_eq!(world.actions.iter().filter(|action| **action == "RestartPod").count(), 3);
}

#[test]
fn rollout_of_a_broken_template_stops_and_can_be_fixed() {
    let mut world = World::new(3, 13);
    world.converge();
    world.unready_revision = Some("r2".to_owned());
    (world.revision, world.generated_objects_up_to_date) = (2, false);
    for _ in 0..20 {
        world.tick();
    }
    let restarted = world.pods.values().filter(|pod| pod.revision == "r2").count();
    assert_eq!(restarted, 1, "no other pod restarts while one is not ready");
    (world.revision, world.generated_objects_up_to_date) = (3, false);
    world.converge();
    assert!(world.pods.values().all(|pod| pod.revision == "r3"));
}

#[test]
fn replication_factor_and_node_count_can_grow_together() {
    let mut world = World::new(3, 14);
    world.converge();
    world.desired.replicas = 5;
    world.desired.quorums.n = 5;
    world.desired.quorums.r = 3;
    world.desired.quorums.w = 3;
    world.converge();
    assert!(world.ring().unwrap().partitions.iter().all(|placement| placement.preference.len() == 5));
}

#[test]
fn paused_cluster_plans_no_action() {
    let mut world = World::new(3, 15);
    world.converge();
    world.desired.paused = true;
    world.desired.replicas = 5;
    world.config_map = None;
    let plan = world.tick();
    // `lagging` lists the pods to which the operator would send the ring.
    assert!(plan.action.is_none() && plan.lagging.is_empty());
}

/// One event in a random scenario.
#[derive(Clone, Debug)]
enum Event {
    Scale(u32),
    Ticks(u8),
    StopResponding(u32),
    RestoreResponses,
    DeleteRing,
    CorruptRing,
    DeleteStatefulSet,
    ScaleStatefulSet(u32),
    NewTemplate,
    LoseVolume(u32),
    LoseHost(u32),
    SetReplicationFactor(u8),
    DoublePartitions,
    AddHints(u32),
    DeleteVolumesOnScaleIn(bool),
    Recreate,
}

/// Generates a random event. Excludes `Recreate`, which can require an administrator's decision and has its own tests.
fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => (3u32..8).prop_map(Event::Scale),
        8 => (1u8..30).prop_map(Event::Ticks),
        2 => (0u32..8).prop_map(Event::StopResponding),
        2 => Just(Event::RestoreResponses),
        1 => Just(Event::DeleteRing),
        1 => Just(Event::CorruptRing),
        1 => Just(Event::DeleteStatefulSet),
        1 => (0u32..9).prop_map(Event::ScaleStatefulSet),
        1 => Just(Event::NewTemplate),
        1 => (0u32..8).prop_map(Event::LoseVolume),
        1 => (0u32..8).prop_map(Event::LoseHost),
        2 => prop_oneof![Just(3u8), Just(5)].prop_map(Event::SetReplicationFactor),
        1 => Just(Event::DoublePartitions),
        1 => (0u32..8).prop_map(Event::AddHints),
        1 => any::<bool>().prop_map(Event::DeleteVolumesOnScaleIn),
    ]
}

/// Applies an event. `losses` counts the volumes and hosts that the scenario has lost so far.
fn apply_event(world: &mut World, event: &Event, losses: &mut u32) {
    match event {
        Event::Scale(replicas) => {
            world.desired.replicas = (*replicas).max(world.desired.quorums.n.into());
        }
        Event::Ticks(count) => (0..*count).for_each(|_| drop(world.tick())),
        Event::StopResponding(ordinal) => {
            world.pods.entry(*ordinal).and_modify(|pod| pod.silent = true);
        }
        Event::RestoreResponses => world.restore_responses(),
        Event::DeleteRing => world.config_map = None,
        Event::CorruptRing => world.config_map = Some(Err(())),
        Event::DeleteStatefulSet => {
            world.workload = None;
            world.pods.clear();
        }
        Event::ScaleStatefulSet(replicas) => {
            if let Some(workload) = &mut world.workload {
                workload.replicas = *replicas;
            }
        }
        Event::NewTemplate => {
            world.revision += 1;
            world.generated_objects_up_to_date = false;
        }
        // At most one loss: with n = 3 and r = w = 2, a second one may legitimately lose data.
        Event::LoseVolume(ordinal) if *losses == 0 && world.volumes.contains_key(ordinal) => {
            world.lose_volume(*ordinal);
            *losses += 1;
        }
        Event::LoseHost(ordinal) if *losses == 0 && world.volumes.contains_key(ordinal) => {
            world.lose_host(*ordinal);
            *losses += 1;
        }
        Event::LoseVolume(_) | Event::LoseHost(_) => {}
        Event::SetReplicationFactor(n) if u32::from(*n) <= world.desired.replicas => {
            let majority = n / 2 + 1;
            world.desired.quorums = Quorums { n: *n, r: majority, w: majority, sloppy: true };
        }
        Event::SetReplicationFactor(_) => {}
        Event::DoublePartitions => {
            let doubled = (world.desired.partitions.get() * 2).min(256);
            world.desired.partitions = PartitionCount::new(doubled).unwrap();
        }
        Event::AddHints(ordinal) => {
            if let Some(volume) = world.volumes.get_mut(ordinal)
                && world.config_map.is_some()
            {
                volume.node.hints = 3;
            }
        }
        Event::DeleteVolumesOnScaleIn(delete) => world.desired.delete_on_scale_in = *delete,
        Event::Recreate => world.recreate(),
    }
}

#[test]
fn leftover_pvc_on_a_lost_host_must_be_deleted_manually() {
    let mut world = World::new(3, 0);
    world.converge();
    let scenario =
        [Event::ScaleStatefulSet(5), Event::Ticks(1), Event::LoseHost(3), Event::Recreate, Event::Scale(4)];
    for event in &scenario {
        let mut losses = 0;
        apply_event(&mut world, event, &mut losses);
    }
    // `converge` also acts as the administrator, who deletes the PVC.
    world.converge();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    /// For any sequence of events, no data is lost, and the cluster converges to its spec afterwards.
    #[test]
    #[ignore = "slow: make unit-system"]
    fn any_scenario_converges(seed in any::<u64>(), scenario in prop::collection::vec(event(), 1..25)) {
        let mut world = World::new(3, seed);
        let mut losses = 0;
        world.converge();
        for event in &scenario {
            apply_event(&mut world, event, &mut losses);
        }
        world.restore_responses();
        world.converge();
    }
}
