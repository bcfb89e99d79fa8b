//! Tests disk use in the status, volumes that grow automatically, and the eviction policy.
//!
//! A `World` simulates a cluster in Kubernetes. From its `Desired` and `Observed` state, `plan` chooses the operator's next action.

use crate::backups::cluster as resource_with_spec;
use crate::status::compute_status;
use crate::world::World;
use annulus_operator::validate::validate;
use annulus_planner::{Action, Desired, Observation, Observed, Plan, VolumeCheck, plan};
use dynamo::ring::{EvictionOrder, from_json, to_json};
use dynamo::token::HashKey;
use serde_json::json;

const GIB: u64 = 1 << 30;

/// Three nodes with volumes of 10 GiB. The first node uses `used_bytes`, and the other two use half as much. On each node, half of the
/// used space is live data. A volume's `bytes` is its requested size, and `actual_bytes` is the size that it has.
fn cluster_using(used_bytes: u64) -> (Desired, Observed) {
    let (replicas, seed) = (3, 1);
    let mut world = World::new(replicas, seed);
    world.desired.volume_bytes = (10 * GIB).into();
    world.converge();
    let mut observed = world.observe();
    for volume in &mut observed.volumes {
        (volume.bytes, volume.actual_bytes) = ((10 * GIB).into(), (10 * GIB).into());
    }
    for pod in &mut observed.pods {
        let Observation::Serving(node) = &mut pod.node else { panic!("{pod:?}") };
        let used_bytes = if pod.ordinal == 0 { used_bytes } else { used_bytes / 2 };
        (node.status.disk_bytes_used, node.status.bytes) = (used_bytes, used_bytes / 2);
        // The file system is larger than the volume, as when several volumes share it. The volume's size is then the capacity.
        (node.status.disk_bytes_total, node.status.disk_bytes_free) = (500 * GIB, 100 * GIB);
    }
    (world.desired, observed)
}

/// The volume that is enlarged next, and its new size in GiB.
fn next_expansion(desired: &Desired, observed: &Observed) -> Option<(String, u128)> {
    let unused_hash_key = HashKey([0; 16]);
    match plan(desired, observed, unused_hash_key).action? {
        Action::GrowVolume { name, bytes } => Some((name, bytes >> 30)),
        other => panic!("{other:?}"),
    }
}

#[test]
fn status_reports_significant_changes_in_disk_use() {
    let mut resource = resource_with_spec(&json!({}));
    let (spec_error, now_s) = (None, 100);
    let mut status_for =
        |observed: &Observed| compute_status(observed, &Plan::default(), spec_error, &mut resource, now_s);
    let first = status_for(&cluster_using(4 * GIB).1);
    let disk = json!({"node": "demo-0", "liveBytes": 2 * GIB, "usedBytes": 4 * GIB, "capacityBytes": 10 * GIB});
    assert_eq!((first.disk_use.as_deref(), json!(first.disks[0]), first.disks.len()), (Some("40%"), disk, 3));
    // A change of 0.5% of the capacity is too small to be reported.
    assert_eq!(status_for(&cluster_using(4 * GIB + GIB / 20).1).disks, first.disks);
    let (_, mut observed) = cluster_using(5 * GIB);
    assert_eq!(status_for(&observed).disk_use.as_deref(), Some("50%"));
    // An unreachable node keeps its last reported disk use.
    observed.pods[0].node = Observation::Unreachable("it is down".to_owned());
    assert_eq!(status_for(&observed).disk_use.as_deref(), Some("50%"));
}

#[test]
fn disk_use_counts_only_the_space_that_other_files_leave() {
    for (total_gib, free_gib, expected) in [(500, 0, "100%"), (500, 1, "50%"), (10, 0, "100%"), (10, 8, "10%")] {
        let (_, mut observed) = cluster_using(GIB);
        let Observation::Serving(node) = &mut observed.pods[0].node else { panic!() };
        (node.status.disk_bytes_total, node.status.disk_bytes_free) = (total_gib * GIB, free_gib * GIB);
        let status = compute_status(&observed, &Plan::default(), None, &mut resource_with_spec(&json!({})), 0);
        assert_eq!(status.disk_use.as_deref(), Some(expected), "{free_gib} of {total_gib} GiB are free");
    }
}

#[test]
fn all_volumes_grow_by_half_when_one_is_three_quarters_full() {
    let with_max_gib = |gibibytes: u128, (desired, observed): (Desired, Observed)| {
        (Desired { volume_bytes_max: gibibytes << 30, ..desired }, observed)
    };
    let next_gib =
        |(desired, observed): (Desired, Observed)| next_expansion(&desired, &observed).map(|(_, size)| size);
    assert_eq!(next_gib(cluster_using(9 * GIB)), None, "volumes grow only if a maximum size is set");
    assert_eq!(next_gib(with_max_gib(100, cluster_using(7 * GIB))), None);
    assert_eq!(next_gib(with_max_gib(12, cluster_using(8 * GIB))), Some(12));
    assert_eq!(next_gib(with_max_gib(10, cluster_using(9 * GIB))), None);

    let (desired, mut observed) = with_max_gib(100, cluster_using(8 * GIB));
    for ordinal in 0..3 {
        assert_eq!(next_expansion(&desired, &observed), Some((observed.volumes[ordinal].name.clone(), 15)));
        observed.volumes[ordinal].bytes = (15 * GIB).into();
    }
    assert_eq!(next_expansion(&desired, &observed), None, "the expansion is in progress");
    observed.volumes.iter_mut().for_each(|volume| volume.actual_bytes = volume.bytes);
    assert_eq!(next_expansion(&desired, &observed), None, "the enlarged volumes have enough room");
    if let Observation::Serving(node) = &mut observed.pods[0].node {
        node.status.disk_bytes_total = 10 * GIB;
    }
    assert_eq!(next_expansion(&desired, &observed), None, "the file system has yet to be resized");
}

#[test]
fn the_eviction_policy_is_published_in_the_ring() {
    let spec = json!({"storage": {"size": "1Gi", "maxSize": "8Gi"}, "eviction": {"policy": "allkeys-lrm"}});
    let mut resource = resource_with_spec(&spec);
    let mut world = World::new(3, 1);
    world.converge();
    // The volumes have already grown beyond the size in the spec.
    resource.status.get_or_insert_default().volume_size = Some("2Gi".to_owned());
    let default_image = Some("node:1");
    // `policy` is the ring's policy for client writes, which includes the eviction settings.
    world.desired.policy = validate(&resource, default_image).unwrap().policy;
    world.converge();
    let ring = from_json(to_json(world.ring().unwrap()).as_bytes()).unwrap();
    let eviction = ring.policy.eviction.unwrap();
    let found = (eviction.order, eviction.threshold_percent, eviction.volume_bytes);
    let default_threshold_percent = 70;
    assert_eq!(found, (EvictionOrder::AllkeysLrm, default_threshold_percent, Some(2 * GIB)));
}

#[test]
fn lfu_is_an_alias_of_lru() {
    for (name, expected) in [
        ("allkeys-lru", EvictionOrder::AllkeysLru),
        ("allkeys-lfu", EvictionOrder::AllkeysLru),
        ("volatile-lru", EvictionOrder::VolatileLru),
        ("volatile-lfu", EvictionOrder::VolatileLru),
    ] {
        let resource = resource_with_spec(&json!({"eviction": {"policy": name}}));
        let policy = validate(&resource, Some("node:1")).unwrap().policy;
        assert_eq!(policy.eviction.unwrap().order, expected);
    }
}

#[test]
fn volume_whose_replacement_is_blocked_grows_if_it_is_nearly_full() {
    let (mut desired, mut observed) = cluster_using(8 * GIB);
    desired.volume_bytes_max = 100 << 30;
    observed.migration.outdated = (0..3).map(|ordinal| (ordinal, "another class".to_owned())).collect();
    observed.migration.bytes = 10 << 30;
    observed.migration.check = VolumeCheck::Failing("no such class".to_owned());
    assert_eq!(next_expansion(&desired, &observed), Some(("data-demo-0".to_owned(), 15)));
    observed.volumes[0].bytes = 15 << 30;
    assert_eq!(next_expansion(&desired, &observed), None, "the other volumes have room");
}

#[test]
fn expansion_that_the_provider_cannot_supply_is_cancelled_by_a_lower_size() {
    let (mut desired, mut observed) = cluster_using(GIB);
    observed.volumes[0].bytes = 500 << 30;
    desired.volume_bytes = 11 << 30;
    assert_eq!(next_expansion(&desired, &observed), Some(("data-demo-0".to_owned(), 11)));
}
