//! Tests the placement of replicas on hosts and zones, and the conditions that report on it.

mod checks;
mod fleet;
mod hand_off;
mod maintenance;
mod random;
mod remedies;
mod replacement;

use crate::backups::cluster as resource_with_spec;
use crate::status::compute_status;
use crate::world::World;
use annulus_operator::build::{self, Defaults};
use annulus_operator::crd::KeyValueClusterStatus;
use annulus_planner::{HOST_SETTLING_SECONDS, Location, Reason, plan};
use dynamo::token::{HashKey, PartitionCount};
use serde_json::json;

/// Returns a cluster that is yet to be created. Each letter of `hosts` is the host of one pod, including future pods.
fn planned(replicas: u32, hosts: &str) -> World {
    let mut world = World::new(replicas, 1);
    world.desired.partitions = PartitionCount::new(256).unwrap();
    let location =
        |host: char| Location { host: host.into(), seconds: HOST_SETTLING_SECONDS, ..Location::default() };
    world.locations = (0..).zip(hosts.chars().map(location)).collect();
    world
}

pub fn running(replicas: u32, hosts: &str) -> World {
    let mut world = planned(replicas, hosts);
    world.converge();
    world
}

fn scale(world: &mut World, replicas: u32) {
    world.desired.replicas = replicas;
    world.converge();
}

fn move_pod(world: &mut World, ordinal: u32, host: &str, seconds: u64) {
    world.locations.insert(ordinal, Location { host: host.to_owned(), seconds, ..Location::default() });
}

pub fn status(world: &World) -> KeyValueClusterStatus {
    let spec = if world.desired.zones { json!({"zones": {"topologyKey": build::ZONE_LABEL}}) } else { json!({}) };
    let observed = world.observe();
    compute_status(
        &observed,
        &plan(&world.desired, &observed, HashKey([0; 16])),
        None,
        &mut resource_with_spec(&spec),
        0,
    )
}

/// Asserts that a condition, formatted as `STATUS REASON: MESSAGE`, contains all `parts`.
#[track_caller]
pub fn assert_condition(world: &World, kind: &str, parts: &[&str]) {
    let found = status(world).conditions.into_iter().find(|condition| condition.type_ == kind).unwrap();
    let text = format!("{} {}: {}", found.status, found.reason, found.message);
    assert!(parts.iter().all(|part| text.contains(part)), "{text}");
}

#[test]
fn five_pods_on_three_hosts_survive_each_host_and_report_their_capacity() {
    let mut world = running(3, "abcabc");
    scale(&mut world, 5);
    assert_condition(&world, "FaultTolerant", &["True SurvivesOneFailure: any one pod or host can be lost"]);
    assert_condition(
        &world,
        "Balanced",
        &["False", "demo-2 stores 100%", "5 pods have the capacity of 3", "more hosts"],
    );
    for host in 0..3 {
        world.pods.iter_mut().for_each(|(ordinal, pod)| pod.silent = ordinal % 3 == host);
        assert_condition(&world, "Available", &["True"]);
        assert_condition(
            &world,
            "FaultTolerant",
            &["False ReplicasDown", &format!("no response from demo-{host}")],
        );
    }
    world.restore_responses();
    scale(&mut world, 6);
    assert_condition(&world, "Balanced", &["True"]);
}

#[test]
fn hosts_do_not_affect_placement_if_all_pods_or_none_share_one() {
    let lists = |hosts| {
        let mut world = running(3, hosts);
        scale(&mut world, 5);
        dynamo::moves::target_lists(world.ring().unwrap())
    };
    assert_eq!(lists("aaaaa"), lists(""));
    assert_eq!(lists("abcde"), lists(""));
    assert_condition(&running(3, "aaa"), "FaultTolerant", &["False", "256 of 256", "at least 3 hosts"]);
}

#[test]
fn cluster_that_ignores_hosts_is_warned_and_moves_data_only_when_it_is_switched() {
    let mut world = running(5, "");
    world.desired.spreads_over_hosts = false;
    let before = world.ring().cloned();
    world.locations = planned(5, "abcab").locations;
    world.converge();
    assert_eq!(world.ring(), before.as_ref());
    assert_condition(&world, "Ready", &["True"]);
    assert_condition(
        &world,
        "FaultTolerant",
        &["False ReplicasShareHost: losing host", "set spec.failureDomain to Host"],
    );
    for (setting, expected) in [(true, "True"), (false, "False")] {
        world.desired.spreads_over_hosts = setting;
        world.converge();
        assert_condition(&world, "FaultTolerant", &[expected]);
    }
}

#[test]
fn ring_without_hosts_learns_them_and_moves_data_only_if_pods_share_hosts() {
    for (hosts, moves_data) in [("abcde", false), ("abcab", true)] {
        let mut world = running(5, "");
        world.locations = planned(5, hosts).locations;
        world.converge();
        assert_condition(&world, "FaultTolerant", &["True"]);
        assert_eq!(world.copied() > 0, moves_data, "{hosts}");
    }
}

#[test]
fn pod_that_moves_to_an_empty_host_moves_no_data() {
    for hosts in ["abcde", "abcab"] {
        let mut world = running(5, hosts);
        let before = world.ring().cloned();
        move_pod(&mut world, 0, "z", HOST_SETTLING_SECONDS);
        world.converge();
        assert_eq!(world.ring(), before.as_ref());
    }
}

#[test]
fn pods_that_come_to_share_a_host_move_data_after_a_delay() {
    let mut world = running(4, "abcd");
    let before = world.ring().cloned();
    move_pod(&mut world, 3, "a", HOST_SETTLING_SECONDS - 1);
    world.converge();
    assert_eq!(world.ring(), before.as_ref());
    world.lose_volume(1);
    world.converge();
    assert_condition(&world, "FaultTolerant", &["False", "losing host a", "for 5 minutes"]);
    move_pod(&mut world, 3, "a", HOST_SETTLING_SECONDS);
    world.converge();
    assert_condition(&world, "FaultTolerant", &["True"]);
}

#[test]
fn full_copy_that_does_not_fit_is_refused_and_lost_volumes_are_still_rebuilt() {
    let crowd: fn(&mut World) = |world| world.locations = planned(5, "abcab").locations;
    let add_a_host: fn(&mut World) = |world| world.desired.replicas = 6;
    let use_zones: fn(&mut World) = |world| world.desired.zones = true;
    for (hosts, change, lone_pod) in
        [("abcde", crowd, "demo-2"), ("aaaaab", add_a_host, "demo-5"), ("abcde", use_zones, "demo-2")]
    {
        let mut world = running(5, hosts);
        // Each node has three fifths of the data, and space for four fifths.
        world.disk_bytes = world.observe().pods[0].serving().unwrap().status.bytes * 3 / 2;
        change(&mut world);
        world.lose_volume(1);
        (0..100).for_each(|_| drop(world.tick()));
        // A missed response must not bypass the check.
        world.pods.get_mut(&2).unwrap().silent = true;
        world.tick();
        world.restore_responses();
        let waiting = world.tick().waiting;
        assert!(matches!(&waiting[..], [Reason::DiskTooSmall { pod, .. }] if pod == lone_pod), "{waiting:?}");
        let ring = world.ring().unwrap();
        assert!(ring.member_by_incarnation(world.volumes[&1].node.incarnation).is_some());
        assert_eq!((ring.members.len(), ring.has_lost_replicas()), (5, false));
        world.disk_bytes *= 2;
        world.converge();
    }
}

#[test]
fn zone_with_a_majority_is_reported_with_or_without_spec_zones() {
    for (zones, remedy) in [(true, "at least 3 zones"), (false, "set spec.zones.topologyKey")] {
        let mut world = planned(3, "abcd");
        world.desired.zones = zones;
        world
            .locations
            .values_mut()
            .zip("xxyz".chars())
            .for_each(|(location, zone)| location.zone = Some(zone.into()));
        for (replicas, is_safe) in [(3, false), (4, zones), (3, false)] {
            scale(&mut world, replicas);
            let warning = ["False ReplicasShareZone: losing zone x", remedy];
            assert_condition(&world, "FaultTolerant", if is_safe { &["True", "or zone"] } else { &warning });
            assert_condition(&world, "Ready", &["True"]);
        }
    }
}

#[test]
fn host_names_as_zones_yield_one_spread_constraint() {
    let resource = resource_with_spec(&json!({"zones": {"topologyKey": "kubernetes.io/hostname"}}));
    let pod = build::stateful_set(&resource, &Defaults::default(), None).spec.unwrap().template.spec.unwrap();
    assert_eq!(pod.topology_spread_constraints.unwrap().len(), 1);
}
