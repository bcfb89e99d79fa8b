//! Tests that readiness and progress are reported when they happen, and not before or after.

use super::{SEED, cluster, condition, update_status, update_status_with_plan};
use crate::hosts::assert_condition;
use crate::world::World;
use annulus_operator::events;
use annulus_planner::{Action, Plan, Reason};
use annulus_proto::v1::Symptom;
use dynamo::moves;
use dynamo::ring::Quorums;

#[test]
fn new_cluster_is_ready_only_when_its_pods_are_ready_and_connected() {
    let (mut world, mut cluster) = (World::new(3, SEED), cluster());
    world.tick();
    update_status(&world, &mut cluster, 0);
    world.converge();
    world.volumes.values_mut().for_each(|volume| volume.node.faults.is_unready = true);
    let unready = update_status(&world, &mut cluster, 1);
    assert_eq!(condition(&unready, "Ready"), ("False", "Creating", 0));
    assert_eq!(condition(&unready, "Available").0, "False");
    world.volumes.values_mut().for_each(|volume| volume.node.faults.is_unready = false);
    let peer = world.volumes[&1].node.incarnation;
    for (unreachable, expected) in [(vec![peer], "False"), (vec![], "True"), (vec![peer], "True")] {
        world.volumes.get_mut(&0).unwrap().node.faults.unreachable = unreachable;
        assert_eq!(condition(&update_status(&world, &mut cluster, 2), "Ready").0, expected);
    }
}

#[test]
fn isolated_nodes_do_not_blame_their_clocks() {
    let mut world = World::new(3, SEED);
    world.converge();
    let symptom = |reason: &str| Symptom { reason: reason.to_owned(), message: reason.to_lowercase() };
    for volume in world.volumes.values_mut() {
        volume.node.faults.symptoms = ["ClockUnconfirmed", "Isolated"].map(symptom).into();
    }
    assert_condition(&world, "Ready", &["False", "demo-0 is sick: isolated (Isolated);"]);
}

#[test]
fn partitions_left_fall_within_a_wave_and_copying_blocks_nothing() {
    let (mut world, mut cluster) = (World::new(3, SEED), cluster());
    world.converge();
    world.desired.replicas = 5;
    while world.ring().unwrap().partitions.iter().all(|placement| placement.pending.is_none()) {
        world.tick();
    }
    let copying =
        |error| moves::Reason::Copying { member: "demo-3".to_owned(), partitions: 1, is_responding: true, error };
    let plan = Plan {
        waiting: [None, Some("no space".to_owned())].map(copying).map(Reason::Move).into(),
        ..Plan::default()
    };
    // The nodes copy, but no further ring is published.
    for _ in 0..30 {
        world.tick_with(|_, _| plan.clone());
    }
    let rebalance = update_status_with_plan(&world, &mut cluster, 0, &plan, None).rebalance.unwrap();
    let in_ring = moves::progress(world.ring().unwrap());
    assert_eq!(rebalance.partitions_left as usize, in_ring.left - in_ring.filling);
    assert_eq!(rebalance.blocked_by, [plan.waiting[1].to_string()]);
}

#[test]
fn change_of_the_replication_factor_is_named() {
    let mut world = World::new(5, SEED);
    world.desired.quorums = Quorums { n: 5, r: 3, w: 3, sloppy: true };
    world.converge();
    (world.desired.replicas, world.desired.quorums) = (3, Quorums { n: 3, r: 2, w: 2, sloppy: true });
    let (observed, action) = (world.observe(), world.tick().action.unwrap());
    assert!(matches!(action, Action::PublishRing { .. }));
    let note = events::for_action(&action, &observed, "demo").remove(0).note.unwrap();
    assert_eq!(note, "from 5 to 3 members, replication factor from 5 to 3");
}
