//! Replaces hosts with local volumes. [`Fleet::tick`] checks that neither the operator nor an eviction that it allows takes a quorum.

use super::fleet::Fleet;
use super::{assert_condition, status};
use crate::migration::{replacements, toggle_class};
use crate::world::World;
use annulus_operator::events;
use annulus_planner::{Plan, Reason, places_to_avoid};
use annulus_proto::v1::Symptom;
use rand::RngExt;
use rand::seq::IteratorRandom;

fn codes(plan: &Plan) -> Vec<&str> {
    plan.waiting.iter().map(Reason::code).collect()
}

pub fn run_until(fleet: &mut Fleet, is_done: impl Fn(&Fleet) -> bool) {
    for _ in 0..300 {
        if is_done(fleet) {
            return;
        }
        fleet.tick();
    }
    panic!("{:?}", fleet.tick().waiting);
}

pub fn is_rebuilding(fleet: &Fleet) -> bool {
    fleet.world.ring().unwrap().has_lost_replicas()
}

#[test]
#[ignore = "slow: make unit-system"]
fn drain_at_any_moment_of_a_rebuild_or_a_restart_takes_no_quorum() {
    for (ticks, is_restart) in (0..25).flat_map(|ticks| [(ticks, false), (ticks, true)]) {
        let mut fleet = Fleet::new(3, ticks);
        match is_restart {
            true => (fleet.world.revision, fleet.world.generated_objects_up_to_date) = (2, false),
            false => toggle_class(&mut fleet.world),
        }
        (0..ticks).for_each(|_| drop(fleet.tick()));
        fleet.uncordon(3);
        fleet.drain(1);
        run_until(&mut fleet, |fleet| fleet.pods_on(1).is_empty());
        fleet.settle();
    }
}

#[test]
fn provider_replaces_every_host_without_waiting_for_replace_after() {
    for replicas in [3, 4, 6] {
        let mut fleet = Fleet::new(replicas, 1);
        let limit = fleet.world.desired.copy_bytes_per_second;
        fleet.hosts.values_mut().for_each(|is_cordoned| *is_cordoned = true);
        for host in 0..3 {
            fleet.uncordon(host + 3);
            fleet.drain(host);
            run_until(&mut fleet, |fleet| fleet.pods_on(host).is_empty());
            fleet.delete(host);
            run_until(&mut fleet, is_rebuilding);
            assert!(host == 2 || fleet.world.ring().unwrap().copy_bytes_per_second > limit);
        }
        fleet.settle();
        assert_eq!((&fleet.world.loss, fleet.world.ring().unwrap().copy_bytes_per_second), (&None, limit));
        assert_condition(&fleet.world, "FaultTolerant", &["True"]);
    }
}

#[test]
fn refused_edit_does_not_delay_the_rebuild_after_a_host_is_deleted() {
    let mut fleet = Fleet::new(3, 1);
    (fleet.world.disk_bytes, fleet.world.migration.bytes) = (1 << 30, 1 << 20);
    toggle_class(&mut fleet.world);
    assert_eq!(codes(&fleet.run(10)), ["VolumeTooSmall"]);
    fleet.uncordon(3);
    fleet.delete(0);
    run_until(&mut fleet, is_rebuilding);
}

#[test]
fn new_volume_avoids_the_zones_of_the_other_replicas() {
    let mut world = World::new(3, 1);
    world.desired.zones = true;
    world.converge();
    toggle_class(&mut world);
    assert_eq!(Vec::from_iter(places_to_avoid(&world.desired, &world.observe()).zones), ["zone-1", "zone-2"]);
}

#[test]
fn drained_host_keeps_its_volumes_without_a_spare_host_or_the_policy() {
    for (replicas, has_spare) in [(3, false), (6, false), (3, true)] {
        let mut fleet = Fleet::new(replicas, 1);
        fleet.hosts.insert(3, !has_spare);
        fleet.world.desired.rebuilds_after_eviction = !has_spare;
        fleet.drain(0);
        fleet.tick();
        assert!(!fleet.run(100).waiting.iter().any(Reason::needs_help));
        assert_condition(&fleet.world, "Ready", &["False", "kubectl uncordon 0"]);
        fleet.uncordon(0);
        fleet.settle();
        assert_eq!(replacements(&fleet.world), 0);
    }
}

#[test]
fn reboot_moves_no_data_beside_another_pod() {
    for (hosts, replicas) in [(4, 4), (5, 5), (3, 4), (4, 7)] {
        let mut fleet = Fleet::on_hosts(hosts, replicas, 1);
        for host in 0..hosts {
            fleet.drain(host);
            run_until(&mut fleet, |fleet| fleet.pods_on(host).is_empty());
            fleet.run(60);
            fleet.uncordon(host);
            fleet.settle();
        }
        assert_eq!(replacements(&fleet.world), 0);
    }
}

#[test]
fn node_of_a_deleted_host_is_rebuilt_beside_another_pod() {
    let mut fleet = Fleet::on_hosts(4, 4, 1);
    fleet.delete(0);
    run_until(&mut fleet, is_rebuilding);
}

#[test]
fn pod_on_a_cordoned_host_is_not_restarted() {
    let mut fleet = Fleet::new(3, 1);
    fleet.hosts.extend([(1, true), (3, false)]);
    (fleet.world.revision, fleet.world.generated_objects_up_to_date) = (2, false);
    fleet.run(60);
    assert_condition(&fleet.world, "Progressing", &["RolloutWaits", "demo-1", "uncordon"]);
    assert_eq!(fleet.world.pods.values().filter(|pod| pod.revision == "r2").count(), 2);
    fleet.uncordon(1);
    fleet.settle();
    assert_eq!((replacements(&fleet.world), fleet.world.pods[&1].revision.as_str()), (0, "r2"));
}

#[test]
fn evicted_pod_keeps_its_volume_during_a_change_of_class_or_while_hints_are_pending() {
    for has_policy in [false, true] {
        let mut fleet = Fleet::new(3, 1);
        fleet.world.desired.rebuilds_after_eviction = has_policy;
        let target = fleet.world.volumes[&1].node.incarnation;
        fleet.world.volumes.get_mut(&2).unwrap().node.faults.hint_targets.extend(has_policy.then_some(target));
        fleet.uncordon(3);
        fleet.drain(0);
        toggle_class(&mut fleet.world);
        fleet.run(60);
        assert_eq!(replacements(&fleet.world), 0);
    }
}

#[test]
fn move_to_a_pool_with_one_host_waits_for_more_unless_hosts_are_ignored() {
    for (replicas, ignores_hosts) in [(3, false), (6, false), (3, true)] {
        let mut fleet = Fleet::new(replicas, 1);
        fleet.uncordon(3);
        fleet.first_allowed = 3;
        assert_eq!(codes(&fleet.run(200)), ["NoNewVolume"]);
        assert_eq!(fleet.pods_on(3).len() as u32, replicas / 3);
        assert_condition(&fleet.world, "Ready", &["False"]);
        match ignores_hosts {
            true => fleet.world.desired.spreads_over_hosts = false,
            false => fleet.hosts.extend([(4, false), (5, false)]),
        }
        fleet.settle();
    }
}

#[test]
fn pod_on_a_crowded_host_tries_again_three_times_and_then_stops_the_change() {
    for (bad_choices, expected, replaced) in [(3, &[][..], 6), (100, &["SpreadLost"], 4)] {
        let mut fleet = Fleet::new(3, 1);
        fleet.bad_choices = bad_choices;
        toggle_class(&mut fleet.world);
        assert_eq!(codes(&fleet.run(300)), expected);
        assert!(fleet.world.is_converged() && replacements(&fleet.world) == replaced);
    }
}

#[test]
fn volume_that_a_scale_in_has_retained_delays_nothing() {
    let changes: [fn(&mut Fleet); 3] = [
        |fleet| fleet.delete(3),
        |fleet| fleet.drain(3),
        |fleet| _ = fleet.world.migration.outdated.insert(3, "another class".to_owned()),
    ];
    for change in changes {
        let mut fleet = Fleet::new(3, 1);
        (fleet.world.desired.moves_volumes, fleet.world.desired.rebuilds_after_eviction) = (false, false);
        fleet.uncordon(3);
        for replicas in [4, 3] {
            fleet.world.desired.replicas = replicas;
            fleet.settle();
        }
        change(&mut fleet);
        fleet.world.desired.replicas = 4;
        run_until(&mut fleet, |fleet| replacements(&fleet.world) == 1);
        assert_eq!(fleet.world.ring().unwrap().members.len(), 3, "the old volume has joined");
        fleet.settle();
    }
}

#[test]
fn scale_in_onto_too_few_hosts_warns() {
    for (hosts, is_warned) in [("aabc", true), ("abca", false)] {
        let mut world = super::running(4, hosts);
        world.desired.replicas = 3;
        let observed = world.observe();
        let events = events::for_action(&world.tick().action.unwrap(), &observed, "demo");
        assert_eq!(events.iter().any(|event| event.reason == "SpreadLost"), is_warned);
    }
}

#[test]
fn status_of_a_rebuild_says_so_and_leads_with_an_outage() {
    let mut fleet = Fleet::new(3, 1);
    fleet.world.lose_volume(0);
    run_until(&mut fleet, is_rebuilding);
    assert_condition(&fleet.world, "Rebalancing", &["rebuilding demo-0"]);
    fleet.world.pods.get_mut(&1).unwrap().silent = true;
    let isolated = Symptom { reason: "Isolated".to_owned(), ..Symptom::default() };
    fleet.world.volumes.get_mut(&2).unwrap().node.faults.symptoms.push(isolated);
    assert_condition(
        &fleet.world,
        "Ready",
        &["Degraded: 32 of 32 partitions are unavailable: demo-1 is not responding"],
    );
    assert_eq!(status(&fleet.world).sick_nodes, []);
    fleet.world.volumes.get_mut(&2).unwrap().node.faults.symptoms.clear();
    fleet.world.restore_responses();
    run_until(&mut fleet, |fleet| {
        assert!(status(&fleet.world).conditions.iter().all(|found| found.reason != "QuorumNeedsAllReplicas"));
        fleet.world.is_converged()
    });
}

/// The planner has no memory, so each reconciliation is like the first after a restart of the operator. `HOST_SEEDS` sets the
/// number of histories.
#[test]
#[ignore = "slow: make unit-system"]
fn random_maintenance_keeps_all_quorums_and_settles_or_says_why_not() {
    for seed in 0..std::env::var("HOST_SEEDS").map_or(40, |count| count.parse().unwrap()) {
        println!("seed {seed}");
        let mut fleet = Fleet::on_hosts(3 + seed as u32 / 4 % 2, 3 + seed as u32 % 4, seed);
        fleet.world.migration.has_disposable_volumes = seed % 3 > 0;
        for new_host in 4..16 {
            disturb(&mut fleet, new_host);
            (0..fleet.world.rng.random_range(1..12)).for_each(|_| drop(fleet.tick()));
        }
        fleet.world.desired.hibernate = false;
        let hosts: Vec<u32> = fleet.hosts.keys().copied().chain(20..23).collect();
        hosts.into_iter().for_each(|host| fleet.uncordon(host));
        let plan = fleet.run(600);
        let is_explained = codes(&plan).iter().any(|code| ["SpreadLost", "VolumeStranded"].contains(code));
        assert!(plan.action.is_none() && (plan.waiting.is_empty() || is_explained), "{:?}", plan.waiting);
        assert_eq!(fleet.world.loss, None);
    }
}

fn disturb(fleet: &mut Fleet, new_host: u32) {
    let host = *fleet.hosts.keys().choose(&mut fleet.world.rng).unwrap();
    let kind = fleet.world.rng.random_range(0..13);
    println!("disturbance {kind}, host {host}");
    match kind {
        0 | 1 => fleet.drain(host),
        2 => _ = fleet.hosts.insert(host, true),
        3 => fleet.uncordon(host),
        4 => fleet.uncordon(new_host),
        5 if fleet.unavailable() == 0 => {
            let drained = fleet.draining.iter().copied().find(|&host| fleet.pods_on(host).is_empty());
            drained.into_iter().for_each(|host| fleet.delete(host));
        }
        6 => fleet.world.desired.replicas = fleet.world.rng.random_range(3..7),
        7 => toggle_class(&mut fleet.world),
        8 => fleet.bad_choices += 1,
        9 => add_tainted_host(fleet, new_host),
        10 => reboot(fleet, host),
        11 => (fleet.world.revision, fleet.world.generated_objects_up_to_date) = (new_host, false),
        _ => fleet.world.desired.hibernate = !fleet.world.desired.hibernate && fleet.world.rng.random(),
    }
    if fleet.hosts.iter().all(|(host, is_cordoned)| *is_cordoned || fleet.tainted.contains(host)) {
        fleet.uncordon(new_host + 100);
    }
}

pub fn add_tainted_host(fleet: &mut Fleet, host: u32) {
    fleet.uncordon(host);
    fleet.tainted.insert(host);
}

/// Drains a host, and uncordons it a little later. Does nothing if no other host would be left for new volumes.
pub fn reboot(fleet: &mut Fleet, host: u32) {
    if fleet.open_hosts().any(|other| other != host) {
        fleet.drain(host);
        (0..15).for_each(|_| drop(fleet.tick()));
        fleet.uncordon(host);
    }
}
