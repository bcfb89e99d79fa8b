//! Tests the replacement of volumes that no longer match the spec. At each replacement, `World` checks that a new volume is available,
//! and that no other node is down. `observation` tests which volumes count as outdated.

mod observation;

use crate::world::{self, World};
use annulus_planner::{Reason, VolumeCheck, plan_repair};
use dynamo::ring::Quorums;

fn converged(replicas: u32, (n, r, w): (u8, u8, u8), seed: u64) -> World {
    let mut world = World::new(replicas, seed);
    world.desired = world::desired(replicas, Quorums { n, r, w, sloppy: true });
    world.converge();
    world
}

/// Changes the storage class, or reverts that change: the volumes that were up to date become outdated, and the others match again.
fn toggle_class(world: &mut World) {
    let matching = (0..world.desired.replicas).filter(|ordinal| !world.migration.outdated.contains_key(ordinal));
    world.migration.outdated = matching.map(|ordinal| (ordinal, "another class".to_owned())).collect();
    world.migration.is_template_outdated ^= true;
    world.migration.check = VolumeCheck::NotStarted;
}

/// Changes the pod template so that it excludes the hosts of all volumes.
fn change_hosts(world: &mut World) {
    world.migration.misplaced = (0..world.desired.replicas).map(|ordinal| (ordinal, "old".to_owned())).collect();
    world.revision += 1;
    world.generated_objects_up_to_date = false;
}

fn replacements(world: &World) -> usize {
    world.actions.iter().filter(|action| **action == "ReplaceVolume").count()
}

/// Runs until all volumes match, and checks that no step asks for manual action.
fn finish(world: &mut World) {
    for _ in 0..2000 {
        let plan = world.tick();
        assert!(!plan.waiting.iter().any(Reason::needs_help), "{:?}", plan.waiting);
        if plan.action.is_none() && plan.waiting.is_empty() && world.is_converged() {
            assert!(world.migration.outdated.is_empty() && world.migration.misplaced.is_empty());
            return assert_eq!(world.loss, None);
        }
    }
    panic!("{:?} after {:?}", world.tick(), world.actions);
}

const SHAPES: [(u32, (u8, u8, u8)); 6] =
    [(3, (3, 2, 2)), (5, (3, 2, 2)), (1, (1, 1, 1)), (3, (1, 1, 1)), (2, (2, 2, 2)), (3, (3, 1, 1))];

#[test]
fn each_volume_is_replaced_once() {
    for ((replicas, quorums), seed) in SHAPES.into_iter().flat_map(|shape| (0..3).map(move |seed| (shape, seed))) {
        for change in [toggle_class, change_hosts] {
            let mut world = converged(replicas, quorums, seed);
            world.desired.moves_volumes = true;
            change(&mut world);
            finish(&mut world);
            assert_eq!(replacements(&world), replicas as usize, "{replicas} nodes with {quorums:?}");
            assert!(!world.actions.contains(&"RestartPod"), "a pod restarted needlessly");
        }
    }
}

#[test]
fn change_survives_any_interruption() {
    let interruptions: [fn(&mut World); 5] = [
        toggle_class,
        |world| world.desired.replicas += 1,
        |world| (world.revision, world.generated_objects_up_to_date) = (2, false),
        |world| {
            world.desired.hibernate = true;
            (0..10).for_each(|_| drop(world.tick()));
            world.desired.hibernate = false;
        },
        |world| {
            world.pods.values_mut().take(1).for_each(|pod| pod.silent = true);
            (0..30).for_each(|_| drop(world.tick()));
            world.restore_responses();
        },
    ];
    for (replicas, quorums) in [SHAPES[0], SHAPES[2], SHAPES[4]] {
        for (interrupt, ticks) in
            interruptions.into_iter().flat_map(|f| (0..40).step_by(2).map(move |ticks| (f, ticks)))
        {
            let mut world = converged(replicas, quorums, ticks);
            toggle_class(&mut world);
            (0..ticks).for_each(|_| drop(world.tick()));
            interrupt(&mut world);
            finish(&mut world);
        }
    }
}

#[test]
fn nothing_changes_until_a_new_volume_can_be_provisioned_and_lost_volumes_are_still_rebuilt() {
    let mut world = converged(3, (3, 2, 2), 1);
    world.check_result = VolumeCheck::Failing("no space".to_owned());
    toggle_class(&mut world);
    world.lose_volume(1);
    (0..100).for_each(|_| drop(world.tick()));
    assert!(matches!(&world.tick().waiting[..], [Reason::NoNewVolume { why }] if why == "no space"));
    assert!(world.is_converged() && !world.actions.contains(&"RecreateWorkload"));
    assert_eq!(replacements(&world), 0);
    toggle_class(&mut world);
    finish(&mut world);
    assert_eq!(replacements(&world), 0, "the reverted edit has no effect");
}

#[test]
fn intact_volume_is_not_replaced_while_other_writes_fail() {
    let mut world = converged(3, (3, 2, 2), 1);
    toggle_class(&mut world);
    (world.migration.is_template_outdated, world.migration.check) = (false, VolumeCheck::Passed);
    assert!(plan_repair(&world.desired, &world.observe(), None).action.is_none());
}

#[test]
fn pods_stay_on_excluded_hosts_until_their_volumes_may_be_replaced() {
    for is_evicted in [false, true] {
        let mut world = converged(3, (3, 2, 2), 1);
        change_hosts(&mut world);
        world.tick();
        world.pods.retain(|ordinal, _| !is_evicted || *ordinal != 1);
        (0..100).for_each(|_| drop(world.tick()));
        let codes: Vec<&str> = world.tick().waiting.iter().map(Reason::code).collect();
        assert_eq!(codes, ["VolumeOnWrongHost"; 3]);
        assert!(!world.actions.contains(&"RestartPod") && replacements(&world) == 0);
        world.desired.moves_volumes = true;
        finish(&mut world);
    }
}

#[test]
fn pending_pod_keeps_a_volume_that_may_have_the_only_copy_of_a_write() {
    let mut world = converged(3, (3, 3, 1), 1);
    world.desired.moves_volumes = true;
    change_hosts(&mut world);
    world.pods.remove(&1);
    (0..100).for_each(|_| drop(world.tick()));
    assert_eq!(replacements(&world), 0);
    assert!(world.tick().waiting.iter().any(|reason| reason.to_string().contains("the only copy")));
}
