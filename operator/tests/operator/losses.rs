//! Tests the loss of volumes, hosts and data: nodes are replaced without further loss, and lost data is reported.
//!
//! `World::new(nodes, random_seed)` simulates a cluster. `tick` runs one reconciliation and returns its plan: an action, and the
//! reasons for waiting. `converge` ticks until nothing is left to do, and panics if that takes too long. Pods and volumes are
//! indexed by ordinal, and a `silent` pod does not respond.
//!
//! `world.destroyed` holds the incarnations whose data no longer exists, and `world.abandoned_incarnations` holds the ones that an
//! administrator has abandoned with `GIVE_UP_ANNOTATION`. `world.loss` is the data loss that the cluster's status reports, if any.

use crate::world::node::PARTS;
use crate::world::{PARTITIONS, World};
use annulus_planner::{GIVE_UP_ANNOTATION, LastBackup, Reason};
use dynamo::ring::{Member, Phase, Placement, Quorums};
use uuid::Uuid;

#[test]
fn a_lost_volume_is_replaced() {
    let mut world = World::new(3, 12);
    world.converge();
    world.lose_volume(1);
    world.converge();
    let ring = world.ring().unwrap();
    let member = ring.members.iter().find(|member| member.name == "demo-1").unwrap();
    assert_eq!(member.incarnation, world.volumes[&1].node.incarnation);
}

/// Ticks until the ring matches the spec and each member has its volume. Returns the remaining reasons for waiting.
fn tick_until_serving(world: &mut World) -> Vec<Reason> {
    for _ in 0..200 {
        let plan = world.tick();
        let has_volume =
            |member: &Member| world.volumes.values().any(|volume| volume.node.incarnation == member.incarnation);
        if plan.action.is_none() && world.is_converged() && world.ring().unwrap().members.iter().all(has_volume) {
            return plan.waiting;
        }
    }
    panic!("clients are not served: {:?}", world.tick().waiting);
}

#[test]
fn total_data_loss_is_reported_until_confirmed() {
    let mut world = World::new(3, 31);
    world.converge();
    (0..3).for_each(|ordinal| world.lose_volume(ordinal));
    let (name, at) = ("monday".to_owned(), "2026-01-05T03:00:00Z".to_owned());
    world.last_backup = Some(LastBackup { name, at, keys: 907 });
    for _ in 0..3 {
        let waiting = tick_until_serving(&mut world);
        let [lost] = waiting.as_slice() else { panic!("{waiting:?}") };
        assert_eq!((lost.code(), lost.needs_help()), ("DataLost", true));
        let message = lost.to_string();
        assert!(
            message.starts_with(&format!("all complete replicas of {PARTITIONS} partitions were lost")),
            "{message}"
        );
        assert!(
            message.contains("kubectl annulus restore demo --from monday --only-missing --namespace shop,"),
            "{message}"
        );
        assert!(message.contains("monday of 2026-01-05T03:00:00Z with 907 keys"), "{message}");
        let (_, incarnations) = message.split_once(&format!("{GIVE_UP_ANNOTATION}=")).unwrap();
        assert_eq!(incarnations.split(',').count(), 3, "{message}");
    }
    world.desired.paused = true;
    assert!(world.tick().waiting.iter().any(|reason| reason.code() == "DataLost"));
    world.desired.paused = false;
    world.abandoned_incarnations = world.destroyed.clone();
    world.converge();
    assert_eq!(world.loss, None);
}

#[test]
fn partitions_that_lost_all_replicas_are_counted() {
    let mut world = World::new(6, 32);
    world.converge();
    let ring = world.ring().unwrap().clone();
    let partitions_lost_with = |ordinals: &[u32]| {
        let names: Vec<String> = ordinals.iter().map(|ordinal| format!("demo-{ordinal}")).collect();
        let is_lost = |index| names.contains(&ring.member(index).unwrap().name);
        ring.partitions.iter().filter(|placement| placement.preference.iter().all(|index| is_lost(*index))).count()
    };
    let triples = (0..6).flat_map(|a| (0..a).flat_map(move |b| (0..b).map(move |c| [a, b, c])));
    let worst_triple = triples.max_by_key(|triple| partitions_lost_with(triple)).unwrap();
    worst_triple.into_iter().for_each(|ordinal| world.lose_volume(ordinal));
    tick_until_serving(&mut world);
    assert_eq!(world.loss.as_ref().map(|loss| loss.partitions), Some(partitions_lost_with(&worst_triple)));
    // Losing two of three replicas is not reported as data loss. If it were, `converge` would panic.
    let mut other = World::new(3, 33);
    other.converge();
    [0, 1].into_iter().for_each(|ordinal| other.lose_volume(ordinal));
    other.converge();
}

#[test]
fn copied_data_is_not_lost_when_its_sources_are() {
    let mut world = World::new(3, 44);
    world.converge();
    world.lose_volume(0);
    // Wait until the new node has copied all data, which the simulation tracks in `PARTS` ranges. Some partitions are then still
    // `Filling`: the new node does not serve them yet.
    while world.volumes.get(&0).is_none_or(|volume| volume.node.stored_parts.len() < PARTS as usize) {
        world.tick();
    }
    let is_filling =
        |placement: &Placement| placement.pending.as_ref().is_some_and(|pending| pending.phase == Phase::Filling);
    assert!(world.ring().unwrap().partitions.iter().any(is_filling));
    [1, 2].into_iter().for_each(|ordinal| world.lose_volume(ordinal));
    world.converge();
    assert_eq!(world.loss, None);
}

#[test]
fn operator_waits_for_released_volumes_to_be_rebound() {
    // One rebound volume is not enough, even with a write quorum of 3: a transaction's writes may be on only the other two volumes.
    [2, 3].into_iter().for_each(check_waits_for_volumes);
}

/// Checks that the operator leaves the ring unchanged until the *released* volumes are rebound. A volume is released if its PVC was
/// deleted, but the volume itself was retained.
fn check_waits_for_volumes(write_quorum: u8) {
    let mut world = World::new(3, 34);
    world.desired.quorums.w = write_quorum;
    world.converge();
    world.release_volumes();
    let epoch = world.ring().unwrap().epoch;
    for _ in 0..30 {
        world.tick();
    }
    let waiting = world.tick().waiting;
    let codes: Vec<&str> = waiting.iter().map(Reason::code).collect();
    assert_eq!(codes, ["VolumesReleased"]);
    let message = waiting[0].to_string();
    assert!(message.contains("patch pv volume-0 volume-1 volume-2 "), "{message}");
    assert!(message.contains("kubectl delete --namespace shop pvc/data-demo-0 pod/demo-0 "), "{message}");
    assert_eq!(world.ring().unwrap().epoch, epoch);
    world.rebind_volume(0);
    (0..10).for_each(|_| drop(world.tick()));
    assert_eq!(world.ring().unwrap().epoch, epoch, "volumes 1 and 2 may have a write that volume 0 lacks");
    [1, 2].into_iter().for_each(|ordinal| world.rebind_volume(ordinal));
    world.converge();
    assert_eq!(
        (world.loss.clone(), world.ring().unwrap().epoch),
        (None, epoch),
        "no data is lost and the ring is unchanged"
    );
}

#[test]
fn recreated_cluster_missing_two_of_three_volumes_requires_confirmation() {
    for w in [2, 3] {
        let mut world = World::new(3, 43);
        world.desired.quorums.w = w;
        world.converge();
        // Delete and recreate the KeyValueCluster. Only the volumes remain.
        world.recreate();
        [0, 1].into_iter().for_each(|ordinal| world.lose_volume(ordinal));
        world.tick();
        let plan = world.tick();
        let codes: Vec<&str> = plan.waiting.iter().map(Reason::code).collect();
        assert_eq!((plan.action.is_none(), codes.as_slice()), (true, ["VolumesMissing"].as_slice()), "w = {w}");
    }
}

#[test]
fn released_volumes_can_be_abandoned() {
    let mut world = World::new(3, 35);
    world.converge();
    world.release_volumes();
    (0..10).for_each(|_| drop(world.tick()));
    world.abandoned_incarnations = world.released.values().map(|volume| volume.node.incarnation).collect();
    world.destroyed = world.abandoned_incarnations.clone();
    world.converge();
}

/// Deletes all PVCs while their pods are running, and returns the incarnations on them.
fn delete_claims(world: &mut World) -> Vec<Uuid> {
    world.volumes.values_mut().for_each(|volume| volume.deleted = true);
    world.volumes.values().map(|volume| volume.node.incarnation).collect()
}

#[test]
fn nodes_with_deleted_pvcs_move_to_new_volumes_one_at_a_time() {
    let mut world = World::new(4, 36);
    world.converge();
    let old_incarnations = delete_claims(&mut world);
    let waiting = world.tick().waiting;
    assert!(waiting.iter().filter(|reason| reason.code() == "ClaimDeleted").count() >= 3, "{waiting:?}");
    world.converge();
    assert_eq!(world.loss, None);
    assert!(world.volumes.values().all(|volume| !old_incarnations.contains(&volume.node.incarnation)));
}

#[test]
fn no_deleted_pvc_is_replaced_while_a_node_is_unresponsive() {
    let mut world = World::new(3, 37);
    world.converge();
    delete_claims(&mut world);
    world.pods.get_mut(&1).unwrap().silent = true;
    // Change the pod template, which would normally restart the pods.
    (world.revision, world.generated_objects_up_to_date) = (2, false);
    for _ in 0..60 {
        world.tick();
    }
    assert_eq!(world.destroyed.len(), 0, "no volume may be destroyed, even to roll out a new template");
    world.restore_responses();
    world.converge();
}

#[test]
fn only_replica_is_handed_off_before_its_deleted_pvc_is_replaced() {
    for replicas in [3, 1] {
        let mut world = World::new(replicas, 38);
        world.desired.quorums = Quorums { n: 1, r: 1, w: 1, sloppy: true };
        world.converge();
        delete_claims(&mut world);
        world.converge();
        assert!(world.loss.is_none() && world.volumes.values().filter(|volume| volume.deleted).count() == 0);
        assert_eq!(world.pods.len(), replicas as usize);
    }
}

#[test]
fn node_on_a_lost_host_is_replaced_after_the_timeout() {
    let mut world = World::new(4, 16);
    world.converge();
    let lost = world.volumes[&1].node.incarnation;
    world.lose_host(1);
    world.tick();
    for _ in 0..10 {
        let plan = world.tick();
        let codes: Vec<&str> = plan.waiting.iter().map(Reason::code).collect();
        assert_eq!(codes, ["VolumeStranded"], "only one wait reason is reported");
    }
    world.converge();
    assert_eq!(world.actions.iter().filter(|action| **action == "ReplaceVolume").count(), 1);
    assert!(world.ring().unwrap().member_by_incarnation(lost).is_none());
}

#[test]
fn leaving_member_on_a_lost_host_does_not_block_scale_in() {
    let mut world = World::new(5, 17);
    world.converge();
    world.desired.replicas = 3;
    world.tick();
    world.lose_host(4);
    world.converge();
    assert_eq!(world.pods.len(), 3);
}

#[test]
fn possible_last_copy_is_never_abandoned_automatically() {
    let mut world = World::new(3, 18);
    world.converge();
    world.lose_host(1);
    (0..3).filter(|ordinal| *ordinal != 1).for_each(|ordinal| world.pods.get_mut(&ordinal).unwrap().silent = true);
    for _ in 0..60 {
        world.tick();
    }
    let plan = world.tick();
    assert!(plan.waiting.iter().any(|reason| reason.code() == "LastCopy"), "{:?}", plan.waiting);
    world.restore_responses();
    world.converge();
}

#[test]
fn corrupt_node_is_rebuilt_once_the_other_replicas_are_complete() {
    let mut world = World::new(4, 29);
    world.converge();
    let corrupt = world.volumes[&1].node.incarnation;
    world.volumes.get_mut(&1).unwrap().node.corrupt = true;
    world.pods.get_mut(&3).unwrap().silent = true;
    let waits_for = |world: &mut World, description: &str| {
        let plan = world.tick();
        assert!(plan.action.is_none());
        let reason = plan.waiting.iter().find(|reason| reason.code() == "VolumeDamaged").unwrap().to_string();
        assert!(reason.contains(description), "{reason}");
    };
    (0..30).for_each(|_| waits_for(&mut world, "once demo-3 responds"));
    world.restore_responses();
    world.volumes.get_mut(&3).unwrap().node.hints = 2;
    waits_for(&mut world, "once demo-3 has delivered its hints");
    world.converge();
    assert!(world.ring().unwrap().member_by_incarnation(corrupt).is_none());
    assert_eq!(world.actions.iter().filter(|action| **action == "ReplaceVolume").count(), 1);
}

#[test]
fn two_corrupt_nodes_require_manual_action() {
    let mut world = World::new(3, 30);
    world.converge();
    for ordinal in [0, 1] {
        world.volumes.get_mut(&ordinal).unwrap().node.corrupt = true;
    }
    for _ in 0..60 {
        assert!(world.tick().action.is_none());
    }
    world.abandoned_incarnations.insert(world.volumes[&0].node.incarnation);
    world.converge();
    assert!(world.volumes.values().all(|volume| !volume.node.corrupt));
}

#[test]
fn data_loss_is_reported_even_if_one_replica_was_abandoned_earlier() {
    let mut world = World::new(3, 41);
    world.converge();
    world.lose_volume(0);
    world.abandoned_incarnations = world.destroyed.clone();
    // Lose volumes 1 and 2 after the ring has marked node 0's data as destroyed (`gone`), but before its replacement has copied the
    // data.
    while !world.ring().unwrap().members.iter().any(|member| member.gone) {
        world.tick();
    }
    [1, 2].into_iter().for_each(|ordinal| world.lose_volume(ordinal));
    tick_until_serving(&mut world);
    assert!(world.loss.is_some());
}

#[test]
fn ready_node_is_not_abandoned_after_one_missed_response() {
    let mut world = World::new(3, 42);
    world.converge();
    world.abandoned_incarnations = world.volumes.values().map(|volume| volume.node.incarnation).collect();
    world.pods.get_mut(&1).unwrap().silent = true;
    let mut observed = world.observe();
    observed.pods.iter_mut().for_each(|pod| pod.ready = true);
    let any_hash_key = dynamo::token::HashKey([0; 16]);
    let plan = annulus_planner::plan(&world.desired, &observed, any_hash_key);
    assert!(plan.action.is_none(), "{:?}", plan.action);
}
