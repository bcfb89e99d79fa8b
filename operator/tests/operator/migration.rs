//! Tests the replacement of volumes that no longer match the spec. At each replacement, `World` checks that a new volume is available,
//! and that no other node is down. `observation` tests which volumes count as outdated.

pub mod observation;

use crate::world::{self, World};
use annulus_planner::{Action, Observation, Reason, VolumeCheck, plan, plan_repair};
use dynamo::ring::{MemberState, Quorums};
use dynamo::token::HashKey;

fn converged(replicas: u32, (n, r, w): (u8, u8, u8), seed: u64) -> World {
    let mut world = World::new(replicas, seed);
    world.desired = world::desired(replicas, Quorums { n, r, w, sloppy: true });
    world.converge();
    world
}

/// Changes the storage class, or reverts that change: the volumes that were up to date become outdated, and the others match again.
pub fn toggle_class(world: &mut World) {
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

pub fn replacements(world: &World) -> usize {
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

/// Runs until the planner replaces a volume, and returns without executing that action.
fn run_until_replacement(world: &mut World) {
    let mut is_due = false;
    for _ in 0..500 {
        world.tick_with(|desired, observed| {
            let mut plan = plan(desired, observed, HashKey([0; 16]));
            is_due = plan.action.take_if(|action| matches!(action, Action::ReplaceVolume { .. })).is_some();
            plan
        });
        if is_due {
            return;
        }
    }
    panic!("{:?}", world.actions);
}

#[test]
fn drained_node_stays_empty_if_only_its_claim_was_deleted() {
    for (replicas, quorums) in [(3, (3, 1, 1)), (4, (3, 1, 1)), (2, (2, 2, 2)), (1, (1, 1, 1))] {
        let mut world = converged(replicas, quorums, 1);
        toggle_class(&mut world);
        run_until_replacement(&mut world);
        world.volumes.get_mut(&0).unwrap().deleted = true;
        world.migration.check = VolumeCheck::NotStarted;
        let incarnation = world.volumes[&0].node.incarnation;
        for _ in 0..50 {
            world.tick();
            let member = world.ring().unwrap().member_by_incarnation(incarnation);
            assert!(member.is_none_or(|member| member.state == MemberState::Leaving), "{quorums:?}");
        }
        finish(&mut world);
    }
}

#[test]
fn drain_continues_although_it_fills_the_other_nodes() {
    let mut world = converged(2, (1, 1, 1), 1);
    toggle_class(&mut world);
    (world.disk_bytes, world.migration.bytes) = (10 << 30, 5 << 30);
    for _ in 0..300 {
        world.tick_with(|desired, observed| {
            // The nodes store 4 GiB in total.
            let mut observed = observed.clone();
            observed.volumes.iter_mut().for_each(|volume| volume.actual_bytes = 10 << 30);
            let ring = observed.ring().unwrap().clone();
            for pod in &mut observed.pods {
                let Observation::Serving(node) = &mut pod.node else { continue };
                let member = ring.member_by_incarnation(node.incarnation);
                let partitions = member.map_or(0, |member| ring.assigned_partitions(member.index));
                if node.status.bytes > 0 {
                    node.status.bytes = (4 << 30) * partitions as u64 / ring.partitions.len() as u64;
                }
            }
            plan(desired, &observed, HashKey([0; 16]))
        });
    }
    assert_eq!(replacements(&world), 2);
}

#[test]
fn no_further_node_is_drained_while_a_replacement_cannot_start() {
    for (replicas, quorums) in [(3, (1, 1, 1)), (5, (3, 1, 1))] {
        let mut world = converged(replicas, quorums, 1);
        toggle_class(&mut world);
        run_until_replacement(&mut world);
        let old_pod = world.pods[&0].uid.clone();
        for _ in 0..300 {
            // As with a class that has no provisioner, the check passes without a Job.
            world.migration.check = VolumeCheck::Passed;
            world.pods.get_mut(&0).into_iter().for_each(|pod| pod.silent = pod.uid != old_pod);
            world.tick();
        }
        assert_eq!(replacements(&world), 1, "{quorums:?}");
        world.restore_responses();
        finish(&mut world);
    }
}

#[test]
fn pods_that_cannot_be_rebuilt_ask_for_their_old_hosts() {
    for (replicas, quorums) in [SHAPES[0], SHAPES[2]] {
        let mut world = converged(replicas, quorums, 1);
        world.desired.moves_volumes = true;
        change_hosts(&mut world);
        world.pods.clear();
        (0..100).for_each(|_| drop(world.tick()));
        let waiting = world.tick().waiting;
        let advice = waiting.iter().find(|reason| reason.needs_help()).map(Reason::to_string);
        assert!(advice.is_some_and(|advice| advice.contains("allow the old hosts again")), "{waiting:?}");
        assert_eq!(replacements(&world), 0);
    }
}
