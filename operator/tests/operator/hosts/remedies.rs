//! Follows the advice of the status, from the state in which it is given. `tests/README.md` lists the tests of the other remedies.

use super::fleet::Fleet;
use super::replacement::{add_tainted_host, reboot, run_until};
use super::{assert_condition, running};
use crate::migration::{replacements, toggle_class};
use crate::world::World;
use annulus_planner::{Observation, Pod, Quarantine, Reason, plan};
use annulus_proto::v1::quarantine;
use dynamo::token::HashKey;
use rand::RngExt;

/// Raises `spec.storage.size` on a class that cannot expand volumes.
fn raise_size(world: &mut World) {
    toggle_class(world);
    (world.migration.is_growing, world.migration.bytes) = (true, 2 << 30);
}

/// Runs for a while, and returns the reason with this code.
#[track_caller]
fn advice(world: &mut World, code: &str) -> Reason {
    let waiting = (0..60).map(|_| world.tick().waiting).last().unwrap();
    waiting.iter().find(|reason| reason.code() == code).unwrap_or_else(|| panic!("{waiting:?}")).clone()
}

#[test]
fn full_nodes_get_larger_volumes_although_they_refuse_hints() {
    for spare_hosts in 0..2 {
        let mut fleet = Fleet::on_hosts(3 + spare_hosts, 3, 1);
        fleet.world.migration.has_disposable_volumes = true;
        fleet.world.fill_disks_with_hints_for_all();
        raise_size(&mut fleet.world);
        fleet.settle();
        assert!(!fleet.world.has_full_disk() && replacements(&fleet.world) == 3);
    }
}

#[test]
fn full_nodes_without_hints_get_larger_volumes_first() {
    for (replicas, w) in [(6, 2), (3, 1)] {
        let mut fleet = Fleet::on_hosts(4, replicas, 1);
        fleet.world.desired.quorums.w = w;
        fleet.settle();
        fleet.world.fill_disks();
        raise_size(&mut fleet.world);
        fleet.settle();
        assert!(!fleet.world.has_full_disk() && replacements(&fleet.world) == replicas as usize);
    }
}

/// That node takes the write with an ordinary delivery, and would then have the only copy.
#[test]
fn full_disk_does_not_waive_the_hints_for_a_node_with_space() {
    let mut fleet = Fleet::new(6, 1);
    let target = fleet.world.volumes[&1].node.incarnation;
    let node = &mut fleet.world.volumes.get_mut(&2).unwrap().node;
    (node.faults.disk_bytes, node.faults.hint_targets) = (Some(node.bytes()), vec![target]);
    raise_size(&mut fleet.world);
    fleet.run(60);
    assert_eq!(replacements(&fleet.world), 0);
}

/// With w = 1, a node must hand off its data before it gives up its volume.
#[test]
fn full_nodes_with_the_only_copies_wait_for_more_nodes() {
    let mut fleet = Fleet::new(6, 1);
    fleet.world.desired.quorums.w = 1;
    fleet.settle();
    fleet.world.fill_disks();
    raise_size(&mut fleet.world);
    fleet.run(30);
    assert_condition(&fleet.world, "Ready", &["False", "add nodes"]);
    fleet.world.desired.replicas = 12;
    fleet.settle();
    assert!(!fleet.world.has_full_disk() && replacements(&fleet.world) == 6);
}

#[test]
fn refused_hints_that_may_count_toward_quorums_wait_for_more_nodes() {
    let mut fleet = Fleet::new(6, 1);
    fleet.world.fill_disks_with_hints_for_all();
    raise_size(&mut fleet.world);
    fleet.run(30);
    assert_condition(&fleet.world, "Ready", &["False", "which full nodes refuse; add nodes"]);
    fleet.world.desired.replicas = 9;
    fleet.settle();
    assert!(!fleet.world.has_full_disk() && replacements(&fleet.world) == 6);
}

/// `HOST_SEEDS` sets the number of histories.
#[test]
#[ignore = "slow: make unit-system"]
fn full_cluster_accepts_writes_again_after_random_remedies() {
    for seed in 0..std::env::var("HOST_SEEDS").map_or(24, |count| count.parse().unwrap()) {
        println!("seed {seed}");
        let replicas = [3, 3, 4, 6][seed as usize % 4];
        let mut fleet = Fleet::new(replicas, seed);
        fleet.world.migration.has_disposable_volumes = fleet.world.rng.random();
        fleet.world.fill_disks();
        add_tainted_host(&mut fleet, 3);
        if fleet.world.rng.random() {
            fleet.world.desired.replicas += 3;
        } else {
            raise_size(&mut fleet.world);
            fleet.is_file_system_full = fleet.world.rng.random();
        }
        for _ in 0..4 {
            (0..fleet.world.rng.random_range(1..20)).for_each(|_| drop(fleet.tick()));
            let host = fleet.world.rng.random_range(0..3);
            reboot(&mut fleet, host);
        }
        fleet.is_file_system_full = false;
        run_until(&mut fleet, |fleet| !fleet.world.has_full_disk() && fleet.unavailable() == 0);
        assert_eq!(fleet.world.loss, None);
    }
}

#[test]
fn scale_in_that_does_not_fit_continues_on_larger_volumes() {
    let mut fleet = Fleet::new(6, 1);
    for volume in fleet.world.volumes.values_mut() {
        volume.node.faults.disk_bytes = Some(volume.node.bytes() * 3 / 2);
    }
    fleet.world.desired.replicas = 3;
    assert!(advice(&mut fleet.world, "DiskTooSmall").to_string().contains("raise spec.storage.size"));
    raise_size(&mut fleet.world);
    fleet.is_file_system_full = true;
    fleet.run(10);
    assert_condition(&fleet.world, "Ready", &["False", "a new one cannot be provisioned"]);
    fleet.is_file_system_full = false;
    fleet.settle();
}

#[test]
fn size_in_the_message_is_large_enough() {
    let mut world = running(3, "abc");
    (world.disk_bytes, world.migration.bytes) = (1 << 30, 1 << 20);
    toggle_class(&mut world);
    let Reason::VolumeTooSmall { needed_mebibytes, .. } = advice(&mut world, "VolumeTooSmall") else { panic!() };
    world.migration.bytes = u128::from(needed_mebibytes) << 20;
    world.converge();
    assert_eq!(replacements(&world), 3);
}

#[test]
fn lost_spread_is_restored_or_accepted() {
    for is_accepted in [false, true] {
        let mut fleet = Fleet::new(3, 1);
        fleet.bad_choices = 4;
        toggle_class(&mut fleet.world);
        assert!(matches!(fleet.run(300).waiting[..], [Reason::SpreadLost { .. }]));
        match is_accepted {
            true => fleet.world.desired.spreads_over_hosts = false,
            false => fleet.world.lose_volume(0),
        }
        fleet.settle();
    }
}

#[test]
fn pod_that_shares_its_host_moves_when_its_volume_is_deleted() {
    let mut fleet = Fleet::on_hosts(2, 3, 1);
    assert_condition(&fleet.world, "FaultTolerant", &["False ReplicasShareHost"]);
    fleet.uncordon(2);
    fleet.world.lose_volume(0);
    fleet.settle();
    assert_condition(&fleet.world, "FaultTolerant", &["True"]);
}

#[test]
fn first_ring_is_created_once_a_corrupt_config_map_is_deleted() {
    let mut world = World::new(3, 1);
    world.config_map = Some(Err(()));
    advice(&mut world, "RingDamaged");
    world.config_map = None;
    world.converge();
}

#[test]
fn lost_ring_is_restored_or_created_again() {
    for has_config_map in [true, false] {
        let mut world = running(3, "abc");
        let saved = world.config_map.take();
        (0..3).for_each(|ordinal| world.lose_volume(ordinal));
        advice(&mut world, "RingLost");
        if has_config_map {
            world.config_map = saved;
            advice(&mut world, "DataLost");
            world.abandoned_incarnations = world.destroyed.clone();
        } else {
            world.recreate();
            world.volumes.clear();
        }
        world.converge();
    }
}

#[test]
fn ring_is_planned_once_a_cloned_volume_is_deleted() {
    let mut world = World::new(3, 1);
    world.tick();
    world.volumes.get_mut(&1).unwrap().node.incarnation = world.volumes[&0].node.incarnation;
    assert!(advice(&mut world, "Unplannable").to_string().contains("is requested twice"));
    world.volumes.remove(&1);
    world.pods.remove(&1);
    world.converge();
}

#[test]
fn volume_without_a_pod_is_checked_once_there_are_enough_replicas() {
    let mut world = World::new(5, 1);
    world.tick();
    world.recreate();
    world.desired.replicas = 3;
    let Reason::VolumeMayHoldRing { replicas, .. } = advice(&mut world, "VolumeMayHoldRing") else { panic!() };
    world.desired.replicas = replicas;
    world.converge();
}

#[test]
fn swapped_volumes_are_bound_to_their_own_pods_again() {
    let mut world = running(3, "abc");
    let swap = |world: &mut World| {
        let [first, second] = [0, 1].map(|ordinal| world.volumes.remove(&ordinal).unwrap());
        world.volumes.extend([(0, second), (1, first)]);
    };
    swap(&mut world);
    advice(&mut world, "VolumesSwapped");
    swap(&mut world);
    world.converge();
}

#[test]
fn joiner_with_old_data_joins_once_its_volume_is_deleted() {
    let mut world = running(3, "abcd");
    world.desired.replicas = 4;
    world.tick();
    let ring = world.ring().cloned();
    let node = &mut world.volumes.get_mut(&3).unwrap().node;
    (node.ring, node.stored_parts) = (ring, [0].into());
    assert_condition(&world, "Progressing", &["JoinerDrops"]);
    world.lose_volume(3);
    world.converge();
}

#[test]
fn paused_change_continues() {
    let mut world = running(3, "abcd");
    (world.desired.replicas, world.desired.paused) = (4, true);
    advice(&mut world, "Paused");
    world.desired.paused = false;
    world.converge();
}

#[test]
fn new_template_reaches_a_node_that_cannot_run_with_the_old_one() {
    let cannot_read_volume = |pod: &mut Pod| {
        let reason = quarantine::Reason::OtherFormat;
        (pod.ready, pod.node) =
            (false, Observation::Quarantine(Box::new(Quarantine { reason, ..Quarantine::default() })));
    };
    let runs_out_of_memory = |pod: &mut Pod| {
        (pod.ready, pod.running, pod.node) = (false, false, Observation::Unreachable("OOMKilled".to_owned()));
    };
    for fault in [cannot_read_volume, runs_out_of_memory] {
        let mut world = running(3, "abc");
        (world.revision, world.generated_objects_up_to_date) = (2, false);
        for _ in 0..30 {
            let mut observed = world.observe();
            observed.pods.iter_mut().filter(|pod| pod.ordinal == 0 && pod.revision == "r1").for_each(fault);
            world.execute(plan(&world.desired, &observed, HashKey([0; 16])), &observed);
        }
        assert!(world.pods.values().all(|pod| pod.revision == "r2") && replacements(&world) == 0);
    }
}
