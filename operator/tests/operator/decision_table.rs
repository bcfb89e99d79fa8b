//! Checks that the table in `decisions.md` matches the *planner*, which chooses the operator's next action from the desired and the
//! observed state. This file sets up the situation of each row.
//!
//! A `World` is a simulated Kubernetes cluster. Its `tick` runs one reconciliation, and then lets the pods and nodes make progress.
//! Its `workload` is the `StatefulSet`, and its `ConfigMap` stores the ring. Pods and volumes are identified by their `StatefulSet`
//! ordinal.

use crate::world::World;
use annulus_planner::{
    Desired, ObjectsState, Observation, Observed, OrphanedWorkload, Pod, Quarantine, ServingNode, StoredRing,
    VolumeCheck, plan,
};
use annulus_proto::v1::quarantine;
use dynamo::ring::Quorums;
use dynamo::token::{HashKey, PartitionCount};
use uuid::Uuid;

const DECISIONS_MD: &str = include_str!("decisions.md");
/// Seed of each `World`'s random number generator.
const SEED: u64 = 1;
/// The hash key that the planner assigns if it creates a first ring.
const NEW_HASH_KEY: HashKey = HashKey([0; 16]);

type Situation = (Desired, Observed);

/// A converged cluster with `replicas` nodes.
fn converged(replicas: u32) -> World {
    let mut world = World::new(replicas, SEED);
    world.converge();
    world
}

fn situation(world: &World) -> Situation {
    (world.desired.clone(), world.observe())
}

/// A new cluster whose pods are running, but which has no ring yet.
fn without_ring(replicas: u32) -> World {
    let mut world = World::new(replicas, SEED);
    world.tick();
    world
}

/// Five members, two of which are leaving and have handed off their data. No pod has been removed yet.
fn leaving() -> World {
    let mut world = converged(5);
    world.desired.replicas = 3;
    for _ in 0..1000 {
        let (desired, observed) = situation(&world);
        let action = plan(&desired, &observed, NEW_HASH_KEY).action;
        if action.is_some_and(|action| action.code() == "ScaleWorkload/Shrink") {
            return world;
        }
        world.tick();
    }
    panic!("the leaving members never became removable");
}

/// Two leaving members have reported that they can be removed. Their pods are gone, but the members are still in the ring.
fn after_pod_removal(delete_volumes: bool) -> World {
    let mut world = leaving();
    world.desired.delete_on_scale_in = delete_volumes;
    world.tick();
    assert_eq!(world.actions.last(), Some(&"ScaleWorkload/Shrink"));
    world
}

fn make_unresponsive(observed: &mut Observed, ordinal: u32) {
    pod(observed, ordinal).node = Observation::Unreachable("no answer within 1500 ms".to_owned());
}

fn pod(observed: &mut Observed, ordinal: u32) -> &mut Pod {
    observed.pods.iter_mut().find(|pod| pod.ordinal == ordinal).unwrap()
}

/// Returns the status that a pod's node has reported.
fn serving_node(observed: &mut Observed, ordinal: u32) -> &mut ServingNode {
    match &mut pod(observed, ordinal).node {
        Observation::Serving(node) => node,
        other => panic!("{other:?}"),
    }
}

/// Makes a pod's node report that it cannot use its data. Such a node is in *quarantine*: it reports its status, but serves nothing.
fn make_unusable(observed: &mut Observed, ordinal: u32, reason: quarantine::Reason) {
    let ServingNode { incarnation, .. } = *serving_node(observed, ordinal);
    let (cluster, why) = (Some(Uuid::from_u128(99)), "its volume is unusable".to_owned());
    let quarantine = Quarantine { reason, why, incarnation: Some(incarnation), cluster, ..Quarantine::default() };
    pod(observed, ordinal).node = Observation::Quarantine(Box::new(quarantine));
}

fn with_observed(world: &World, change: impl FnOnce(&mut Observed)) -> Situation {
    let (desired, mut observed) = situation(world);
    change(&mut observed);
    (desired, observed)
}

fn with_desired(world: &World, change: impl FnOnce(&mut Desired)) -> Situation {
    let (mut desired, observed) = situation(world);
    change(&mut desired);
    (desired, observed)
}

fn first_ring_rows() -> Vec<(&'static str, Situation)> {
    vec![
        ("`spec.paused`", with_desired(&converged(3), |desired| desired.paused = true)),
        ("`spec.hibernate`", with_desired(&converged(3), |desired| desired.hibernate = true)),
        ("objects are missing, or were built from another spec", situation(&World::new(3, SEED))),
        ("no ring; every node reports that it has none", situation(&without_ring(3))),
        (
            "no ring; a node does not respond",
            with_observed(&without_ring(3), |observed| make_unresponsive(observed, 1)),
        ),
        (
            "no ring; a volume holds another cluster's data",
            with_observed(&without_ring(3), |observed| {
                make_unusable(observed, 1, quarantine::Reason::OtherCluster)
            }),
        ),
        (
            "no ring, although the status records one",
            with_observed(&without_ring(3), |observed| observed.known_epoch = 9),
        ),
        (
            "no ring; a volume beyond the desired replicas may contain one",
            with_observed(&without_ring(5), |observed| {
                observed.pods.retain(|pod| pod.ordinal < 4);
            }),
        ),
        (
            "the `ConfigMap` is corrupt, and no node has a ring",
            with_observed(&without_ring(3), |observed| {
                let (resource_version, why) = ("1".to_owned(), "it has no key ring.json".to_owned());
                observed.stored_ring = StoredRing::Corrupt { resource_version, why };
            }),
        ),
    ]
    .into_iter()
    .map(|(text, (mut desired, observed))| {
        // One row also needs a different desired state: four replicas, although there are five volumes.
        if text.contains("beyond the desired") {
            desired.replicas = 4;
        }
        (text, (desired, observed))
    })
    .collect()
}

fn lost_ring_rows() -> Vec<(&'static str, Situation)> {
    let mut lost = converged(3);
    lost.config_map = None;
    let mut newer = converged(3);
    let mut ring = newer.ring().unwrap().clone();
    ring.epoch += 5;
    newer.volumes.get_mut(&0).unwrap().node.install(&ring);
    let mut older = converged(3);
    older.status_epoch = 9;
    vec![
        ("the `ConfigMap` is lost; every pod and member responds", situation(&lost)),
        (
            "the `ConfigMap` is lost; a member does not respond",
            with_observed(&lost, |observed| make_unresponsive(observed, 2)),
        ),
        (
            "the `ConfigMap` is lost, and so is the key that signed the nodes' ring",
            with_observed(&lost, |observed| {
                for ordinal in 0..3 {
                    let node = serving_node(observed, ordinal);
                    (node.ring, node.has_unverified_ring) = (None, true);
                }
            }),
        ),
        ("a node holds a newer ring than the `ConfigMap`", situation(&newer)),
        ("the `ConfigMap` holds an older ring than the status says; all members respond", situation(&older)),
        (
            "the `ConfigMap` holds an older ring than the status says; a member does not respond",
            with_observed(&older, |observed| make_unresponsive(observed, 2)),
        ),
    ]
}

/// A cluster that was deleted and recreated, and whose nodes have reported the contents of their volumes.
fn recreated(replicas: u32) -> World {
    let mut world = converged(replicas);
    world.recreate();
    world.tick();
    world
}

/// The previous cluster was deleted, but its `StatefulSet` was left behind. `deletes_claims` is whether the retention policy of
/// the `StatefulSet` would delete the volume claims with it.
fn leftover_stateful_set(deletes_claims: bool, owned_claims: &[&str]) -> Situation {
    let mut world = converged(3);
    world.recreate();
    with_observed(&world, |observed| {
        observed.predecessors = vec!["demo-1".to_owned()];
        let owned_claims = owned_claims.iter().map(|claim| (*claim).to_owned()).collect();
        observed.orphaned_workload =
            Some(OrphanedWorkload { uid: "left".to_owned(), deletes_claims, owned_claims });
    })
}

/// Rows in which a recreated cluster finds the volumes of its predecessor, and may *adopt* their data.
fn adoption_rows() -> Vec<(&'static str, Situation)> {
    let mut fewer_replicas = converged(5);
    fewer_replicas.recreate();
    fewer_replicas.desired.replicas = 3;
    fewer_replicas.tick();
    let without_volumes = |ordinals: &[u32]| {
        let mut world = converged(3);
        world.recreate();
        ordinals.iter().for_each(|ordinal| world.lose_volume(*ordinal));
        world.tick();
        world
    };
    let mut abandoned = without_volumes(&[0, 1]);
    // `abandoned_incarnations` lists the incarnations whose data an administrator has declared lost.
    abandoned.abandoned_incarnations = abandoned.destroyed.clone();
    let mut adopted = recreated(3);
    adopted.tick();
    vec![
        ("pods of the deleted cluster are still there", {
            let mut world = converged(3);
            world.recreate();
            with_observed(&world, |observed| observed.predecessors = vec!["demo-1".to_owned()])
        }),
        (
            "its `StatefulSet` was left, and volume claims would be deleted with it",
            leftover_stateful_set(/* deletes_claims */ true, &[]),
        ),
        (
            "its `StatefulSet` was left, and still owns volume claims",
            leftover_stateful_set(/* deletes_claims */ false, &["data-demo-0"]),
        ),
        ("its `StatefulSet` was left", leftover_stateful_set(/* deletes_claims */ false, &[])),
        ("all volumes are there", situation(&recreated(3))),
        ("there were more nodes than the spec asks for", situation(&fewer_replicas)),
        (
            "a node has not yet reported the contents of its volume",
            with_observed(&recreated(3), |observed| make_unresponsive(observed, 1)),
        ),
        ("one of three volumes is missing", situation(&without_volumes(&[1]))),
        ("two of three volumes are missing", situation(&without_volumes(&[0, 1]))),
        ("two of three volumes are missing, and an administrator has abandoned them", situation(&abandoned)),
        ("a volume holds the data of yet another cluster", {
            with_observed(&recreated(3), |observed| {
                if let Observation::Quarantine(quarantine) = &mut pod(observed, 1).node {
                    quarantine.incarnation = Some(Uuid::from_u128(1));
                    quarantine.ring.as_mut().unwrap().hash_key = HashKey([9; 16]);
                }
            })
        }),
        ("the ring is published, and nodes have not installed it yet", {
            let mut world = recreated(3);
            world.config_map = adopted.config_map.clone();
            situation(&world)
        }),
    ]
}

fn joining_rows() -> Vec<(&'static str, Situation)> {
    let mut joined = converged(3);
    joined.desired.replicas = 5;
    joined.tick();
    vec![
        (
            "`spec.replicas` exceeds the number of pods",
            with_desired(&converged(3), |desired| desired.replicas = 5),
        ),
        ("new nodes are running, and all of them respond", situation(&joined)),
        (
            "new nodes are running, and one does not respond",
            with_observed(&joined, |observed| make_unresponsive(observed, 4)),
        ),
        (
            "a new node is still deleting data from an earlier membership",
            with_observed(&joined, |observed| serving_node(observed, 4).status.leftover_partitions = 3),
        ),
        (
            "a new node's volume holds another cluster's data",
            with_observed(&joined, |observed| make_unusable(observed, 4, quarantine::Reason::OtherCluster)),
        ),
    ]
}

/// Three members and two that were just added to the ring. All nodes have installed that ring, and no partition is moving yet.
fn members_just_added() -> Situation {
    let mut world = converged(3);
    world.desired.replicas = 5;
    while world.ring().unwrap().target.is_none() {
        world.tick();
    }
    let epoch = world.ring().unwrap().epoch;
    with_observed(&world, |observed| {
        (0..5).for_each(|ordinal| serving_node(observed, ordinal).status.epoch = epoch)
    })
}

/// Three members, and two joining members that are copying data.
fn copying() -> World {
    let mut moving = converged(3);
    moving.desired.replicas = 5;
    until_moving(moving)
}

fn until_moving(mut world: World) -> World {
    while world.ring().unwrap().partitions.iter().all(|placement| placement.pending.is_none()) {
        world.tick();
    }
    world
}

/// All nodes have the current ring, and none has finished copying any partition that this ring moves.
fn nothing_synced(world: &World) -> Situation {
    let epoch = world.ring().unwrap().epoch;
    with_observed(world, |observed| {
        for ordinal in 0..5 {
            let status = &mut serving_node(observed, ordinal).status;
            status.synced.clear();
            status.epoch = epoch;
        }
    })
}

fn moving_rows() -> Vec<(&'static str, Situation)> {
    let mut joined = converged(3);
    joined.desired.replicas = 5;
    joined.tick();
    let moving = copying();
    let (_, observed_while_copying) = nothing_synced(&moving);
    vec![
        ("some members cannot reach the new nodes yet", {
            let (desired, mut observed) = members_just_added();
            for newcomer in [3, 4] {
                let unreachable = serving_node(&mut observed, newcomer).incarnation.as_bytes().to_vec();
                serving_node(&mut observed, 0).status.unreachable.push(unreachable.into());
            }
            (desired, observed)
        }),
        ("all members can reach the new nodes", members_just_added()),
        ("new nodes are copying data", (moving.desired.clone(), observed_while_copying.clone())),
        (
            "`spec.replicas` is lowered while new nodes are copying data",
            (
                {
                    let mut desired = moving.desired.clone();
                    desired.replicas = 3;
                    desired
                },
                observed_while_copying,
            ),
        ),
        (
            "a ring is due less than a second after the previous one",
            with_observed(&joined, |observed| observed.published_recently = true),
        ),
        (
            "a member does not respond; no change is pending",
            with_observed(&converged(3), |observed| make_unresponsive(observed, 1)),
        ),
        (
            "a member's pod responds with an empty volume",
            with_observed(&converged(3), |observed| {
                let fresh = serving_node(observed, 1);
                fresh.incarnation = Uuid::from_u128(1234);
                fresh.status.epoch = 0;
            }),
        ),
        (
            "two pods run on each other's volumes",
            with_observed(&converged(3), |observed| {
                let (one, two) = (serving_node(observed, 1).incarnation, serving_node(observed, 2).incarnation);
                serving_node(observed, 1).incarnation = two;
                serving_node(observed, 2).incarnation = one;
            }),
        ),
        (
            "n is raised above the number of members",
            with_desired(&converged(3), |desired| {
                desired.replicas = 4;
                desired.quorums.n = 4;
            }),
        ),
    ]
}

fn scale_in_rows() -> Vec<(&'static str, Situation)> {
    let world = leaving();
    let mut reverted = leaving();
    reverted.desired.replicas = 5;
    let mut stopping = situation(&after_pod_removal(/* delete_volumes */ false));
    // Add the two removed pods to the observed state again, as terminating.
    let leavers = situation(&leaving()).1.pods.into_iter().filter(|pod| pod.ordinal >= 3);
    stopping.1.pods.extend(leavers.map(|pod| Pod { terminating: true, ..pod }));
    let mut scaled_down = converged(3);
    scaled_down.workload.as_mut().unwrap().replicas = 2;
    let mut scaled_up = converged(3);
    scaled_up.workload.as_mut().unwrap().replicas = 6;
    vec![
        ("`spec.replicas` is lowered", with_desired(&converged(5), |desired| desired.replicas = 3)),
        ("`spec.replicas` is lowered, and the data does not fit on the remaining nodes", {
            let mut small = converged(5);
            small.disk_bytes = 30_000;
            with_desired(&small, |desired| desired.replicas = 3)
        }),
        ("leaving members prove that they can be removed", situation(&world)),
        ("a leaving member does not respond", with_observed(&world, |observed| make_unresponsive(observed, 4))),
        (
            "a leaving member has undelivered hints",
            with_observed(&world, |observed| serving_node(observed, 4).status.hints = 2),
        ),
        (
            "a leaving member reports that it is in a preference list",
            with_observed(&world, |observed| serving_node(observed, 4).status.assigned_partitions = 1),
        ),
        (
            "a leaving member has not handed off all partitions yet",
            with_observed(&world, |observed| serving_node(observed, 4).status.leftover_partitions = 1),
        ),
        (
            "a leaving member is at an older epoch",
            with_observed(&world, |observed| serving_node(observed, 4).status.epoch -= 1),
        ),
        (
            "leaving members can be removed; a remaining member does not respond",
            with_observed(&world, |observed| make_unresponsive(observed, 0)),
        ),
        ("scaling in is reverted while members are leaving", situation(&reverted)),
        ("removed pods are still terminating", stopping),
        ("removed pods are gone; volumes are retained", situation(&after_pod_removal(/* delete_volumes */ false))),
        (
            "removed pods are gone; volumes are to be deleted",
            situation(&after_pod_removal(/* delete_volumes */ true)),
        ),
        ("the `StatefulSet` was scaled down manually", situation(&scaled_down)),
        ("the `StatefulSet` was scaled up manually", situation(&scaled_up)),
    ]
}

/// A converged cluster with five members in three zones.
fn zoned() -> World {
    let mut world = World::new(5, SEED);
    world.desired.zones = true;
    world.converge();
    world
}

/// Five members whose replication factor is being lowered from five to three.
fn lowering_replication_factor() -> World {
    let mut world = World::new(5, SEED);
    world.desired.quorums = quorums(5, 3, 3);
    world.converge();
    world.desired.quorums = quorums(3, 2, 2);
    until_moving(world)
}

fn quorums(n: u8, r: u8, w: u8) -> Quorums {
    Quorums { n, r, w, sloppy: true }
}

fn placement_rows() -> Vec<(&'static str, Situation)> {
    let world = converged(5);
    let raise_n = |world: &World| with_desired(world, |desired| desired.quorums = quorums(5, 3, 3));
    vec![
        ("n is raised", raise_n(&world)),
        ("n is raised, and the data does not fit", {
            let mut small = converged(5);
            small.disk_bytes = 30_000;
            raise_n(&small)
        }),
        ("n is lowered", with_desired(&world, |desired| desired.quorums = quorums(2, 1, 2))),
        (
            "n is lowered; the remaining replicas have not synced yet",
            nothing_synced(&lowering_replication_factor()),
        ),
        ("r and w are changed", with_desired(&world, |desired| desired.quorums = quorums(3, 1, 3))),
        (
            "a zone's nodes are given more weight",
            with_desired(&zoned(), |desired| {
                desired.zone_weights.insert("zone-0".to_owned(), 3);
            }),
        ),
        ("a member's pod runs in another zone than the ring says", {
            with_observed(&zoned(), |observed| pod(observed, 1).zone = Some("zone-2".to_owned()))
        }),
        ("a new node's zone is not known", {
            let mut world = zoned();
            world.desired.replicas = 6;
            world.tick();
            with_observed(&world, |observed| pod(observed, 5).zone = None)
        }),
    ]
}

/// All volumes are lost, and the pods run on new ones.
fn all_lost() -> World {
    let mut world = converged(3);
    (0..3).for_each(|ordinal| world.lose_volume(ordinal));
    world.tick();
    world
}

/// All PVCs were deleted, but their volumes were retained. The world lists those volumes in `released`.
fn claims_deleted_and_volumes_retained() -> World {
    let mut world = converged(3);
    world.release_volumes();
    world.tick();
    world
}

/// All PVCs were deleted while their pods are running. `n` is the replication factor.
fn claims_deleted_with_replication_factor(n: u8) -> Situation {
    let mut world = World::new(3, SEED);
    world.desired.quorums = quorums(n, n / 2 + 1, n / 2 + 1);
    world.converge();
    world.volumes.values_mut().for_each(|volume| volume.deleted = true);
    situation(&world)
}

fn data_loss_rows() -> Vec<(&'static str, Situation)> {
    let mut reported = all_lost();
    let (desired, observed) = situation(&reported);
    // Make the status report the data loss that the planner has detected.
    reported.loss = plan(&desired, &observed, NEW_HASH_KEY).loss(&observed).cloned();
    vec![
        ("all volumes are lost", situation(&all_lost())),
        ("all volumes are lost, and the status says so", situation(&reported)),
        ("two of three volumes are lost", {
            let mut world = converged(3);
            [0, 1].into_iter().for_each(|ordinal| world.lose_volume(ordinal));
            world.tick();
            situation(&world)
        }),
        (
            "all volume claims were deleted, and their `PersistentVolumes` are left",
            situation(&claims_deleted_and_volumes_retained()),
        ),
        ("volume claims were deleted while their pods run", claims_deleted_with_replication_factor(3)),
        ("volume claims were deleted, and the first pod to get a new volume is still terminating", {
            let (desired, mut observed) = claims_deleted_with_replication_factor(3);
            observed.pods[0].terminating = true;
            (desired, observed)
        }),
        (
            "volume claims were deleted while their pods run, and there is one replica",
            claims_deleted_with_replication_factor(1),
        ),
        ("`PersistentVolumes` of deleted claims remain, and an administrator has abandoned them", {
            let mut world = claims_deleted_and_volumes_retained();
            world.abandoned_incarnations = world.released.values().map(|volume| volume.node.incarnation).collect();
            situation(&world)
        }),
    ]
}

/// Kubernetes refuses to create a pod. `retried_seconds` is the time since the operator last made Kubernetes retry, if ever.
fn pod_rejected(retried_seconds: Option<u64>) -> Situation {
    with_observed(&converged(3), |observed| {
        observed.pods.remove(1);
        let workload = observed.workload.as_mut().unwrap();
        workload.refused = Some("exceeded quota: small".to_owned());
        workload.retried_seconds = retried_seconds;
    })
}

fn restart_rows() -> Vec<(&'static str, Situation)> {
    let change_pod_template = |observed: &mut Observed| {
        observed.objects = ObjectsState::Current;
        observed.workload.as_mut().unwrap().revision = "r2".to_owned();
    };
    let world = converged(3);
    vec![
        ("nothing is to be done", situation(&world)),
        ("a quota refuses a pod", pod_rejected(None)),
        ("a quota refuses a pod, which was retried less than ten seconds ago", pod_rejected(Some(3))),
        ("a label was removed from a pod", {
            with_observed(&world, |observed| {
                let pod = observed.pods.remove(1);
                observed.unlabelled.push((pod.name, pod.uid));
            })
        }),
        ("pods have an outdated template, and the cluster is healthy", with_observed(&world, change_pod_template)),
        (
            "pods have an outdated template; a node has undelivered hints",
            with_observed(&world, |observed| {
                change_pod_template(observed);
                serving_node(observed, 0).status.hints = 1;
            }),
        ),
        (
            "pods have an outdated template; a node cannot reach another",
            with_observed(&world, |observed| {
                change_pod_template(observed);
                serving_node(observed, 0).status.unreachable = vec![vec![0; 16].into()];
            }),
        ),
        (
            "pods have an outdated template; one of them is not running",
            with_observed(&world, |observed| {
                change_pod_template(observed);
                make_unresponsive(observed, 0);
                pod(observed, 0).ready = false;
                pod(observed, 0).running = false;
            }),
        ),
    ]
}

fn migration_rows() -> Vec<(&'static str, Situation)> {
    let world = converged(3);
    let outdated = |check: VolumeCheck, change: fn(&mut Observed)| {
        with_observed(&world, |observed| {
            observed.migration.outdated = (0..3).map(|ordinal| (ordinal, "another class".to_owned())).collect();
            observed.migration.check = check;
            change(observed);
        })
    };
    vec![
        ("the storage class or size was changed", outdated(VolumeCheck::NotStarted, |_| {})),
        ("a new volume cannot be provisioned", outdated(VolumeCheck::Failing("no space".to_owned()), |_| {})),
        (
            "it can, and the claim template is outdated",
            outdated(VolumeCheck::Passed, |observed| observed.migration.is_template_outdated = true),
        ),
        ("it can, and the cluster is healthy", outdated(VolumeCheck::Passed, |_| {})),
        (
            "it can, but a node does not respond",
            outdated(VolumeCheck::Passed, |observed| make_unresponsive(observed, 2)),
        ),
        (
            "it can, but the data would not fit",
            outdated(VolumeCheck::Passed, |observed| serving_node(observed, 1).status.disk_bytes_total = 1 << 30),
        ),
        (
            "an outdated claim has no volume yet, and a node does not respond",
            outdated(VolumeCheck::NotStarted, |observed| {
                observed.volumes[2].bound = false;
                make_unresponsive(observed, 2);
            }),
        ),
        (
            "the Job of an earlier check exists",
            with_observed(&world, |observed| observed.migration.obsolete_check = Some(Default::default())),
        ),
        (
            "the new pod template excludes the host of a local volume",
            with_observed(&world, |observed| {
                observed.migration.misplaced.insert(1, "host".to_owned());
                pod(observed, 1).revision = "old".to_owned();
            }),
        ),
    ]
}

fn volume_rows() -> Vec<(&'static str, Situation)> {
    let world = converged(3);
    vec![
        ("a volume's Node is gone, for less than `spec.replaceAfter`", host_gone_for(3)),
        ("a volume's Node is gone for longer", host_gone_for(30)),
        ("a volume's Node is gone, and it may hold the last replica of some data", {
            let (desired, mut observed) = host_gone_for(30);
            [0, 2].into_iter().for_each(|ordinal| make_unresponsive(&mut observed, ordinal));
            (desired, observed)
        }),
        ("a node's data is corrupt; all other replicas are complete", corrupt(|_| {})),
        (
            "a node's data is corrupt; another node does not respond",
            corrupt(|observed| make_unresponsive(observed, 2)),
        ),
        (
            "a node's data is corrupt; another has undelivered hints",
            corrupt(|observed| serving_node(observed, 2).status.hints = 1),
        ),
        ("a node's data is corrupt, and so is another's", {
            corrupt(|observed| make_unusable(observed, 2, quarantine::Reason::Corrupt))
        }),
        (
            "`spec.partitions` is raised",
            with_desired(&world, |desired| {
                desired.partitions = PartitionCount::new(desired.partitions.get() * 2).unwrap();
            }),
        ),
        ("a volume is smaller than the spec requests", with_desired(&world, |desired| desired.volume_bytes *= 2)),
        (
            "a volume has not expanded as requested, and the spec now requests less",
            with_observed(&world, |observed| {
                let volume = &mut observed.volumes[1];
                (volume.bytes, volume.actual_bytes) = (volume.bytes * 2, volume.bytes / 2);
            }),
        ),
    ]
}

/// Three members, one of which has corrupt data.
fn corrupt(change: impl FnOnce(&mut Observed)) -> Situation {
    with_observed(&converged(3), |observed| {
        make_unusable(observed, 1, quarantine::Reason::Corrupt);
        change(observed);
    })
}

/// A member whose host has been gone for `seconds`, at one reconciliation per second. `spec.replaceAfter` is 20 seconds.
fn host_gone_for(seconds: usize) -> Situation {
    let mut world = converged(3);
    world.lose_host(1);
    for _ in 0..seconds {
        world.tick();
        if world.actions.last() == Some(&"ReplaceVolume") {
            break;
        }
    }
    // The row must show the planner's decision about a lost volume. The loop may have replaced that volume, so lose the host again.
    world.lose_host(1);
    world.tick();
    with_observed(&world, |observed| pod(observed, 1).unscheduled_seconds = Some(seconds as u64))
}

fn row(text: &str, (desired, observed): &Situation) -> String {
    let plan = plan(desired, observed, NEW_HASH_KEY);
    let action = plan.action.as_ref().map_or("—".to_owned(), |action| format!("`{}`", action.code()));
    let mut waiting: Vec<String> = plan.waiting.iter().map(|reason| format!("`{}`", reason.code())).collect();
    waiting.dedup();
    let waiting = if waiting.is_empty() { "—".to_owned() } else { waiting.join(", ") };
    format!("| {text} | {action} | {waiting} |\n")
}

fn table() -> String {
    let sections = [
        ("A first ring", first_ring_rows()),
        ("A lost ring", lost_ring_rows()),
        ("Volumes of a deleted cluster of the same name", adoption_rows()),
        ("Members", joining_rows().into_iter().chain(moving_rows()).collect()),
        ("Replicas, zones and weights", placement_rows()),
        ("Scale in", scale_in_rows()),
        ("Lost data", data_loss_rows()),
        ("Restarts and volumes", restart_rows().into_iter().chain(volume_rows()).collect()),
        ("Volumes that no longer match the spec", migration_rows()),
    ];
    let mut table = String::new();
    for (title, rows) in sections {
        table.push_str(&format!("\n## {title}\n\n| situation | action | waits for |\n|---|---|---|\n"));
        table.extend(rows.iter().map(|(text, situation)| row(text, situation)));
    }
    table
}

#[test]
fn decision_table_matches_the_planner() {
    let table = table();
    assert!(
        DECISIONS_MD.ends_with(&table),
        "decisions.md is out of date; its introduction must be followed by:\n{table}"
    );
}
