//! Checks the planner's decision table. Each row of `decisions.md` is a situation that is set up here, with the planner's
//! decision.

use crate::world::World;
use annulus_planner::{
    Answer, Desired, LeftWorkload, Objects, Observation, Observed, Pod, Standby, StoredRing, plan,
};
use annulus_proto::v1::standby;
use dynamo::ring::Quorums;
use dynamo::token::{HashKey, PartitionCount};
use uuid::Uuid;

const PAGE: &str = include_str!("decisions.md");

type Situation = (Desired, Observed);

/// A converged cluster with `replicas` nodes.
fn settled(replicas: u32) -> World {
    let mut world = World::new(replicas, 1);
    world.settle();
    world
}

fn of(world: &World) -> Situation {
    (world.desired.clone(), world.observe())
}

/// A new cluster whose pods are running, but which has no ring yet.
fn begun(replicas: u32) -> World {
    let mut world = World::new(replicas, 1);
    world.tick();
    world
}

/// Five members, two of which are leaving and have handed off their data. No pod has been removed yet.
fn leaving() -> World {
    let mut world = settled(5);
    world.desired.replicas = 3;
    for _ in 0..1000 {
        let (desired, observed) = of(&world);
        let action = plan(&desired, &observed, HashKey([0; 16])).action;
        if action.is_some_and(|action| action.code() == "ScaleWorkload/Shrink") {
            return world;
        }
        world.tick();
    }
    panic!("never came to let go");
}

/// Two leaving members whose pods were removed after their proofs, but which are still in the ring.
fn let_go(delete: bool) -> World {
    let mut world = leaving();
    world.desired.delete_on_scale_in = delete;
    world.tick();
    assert_eq!(world.actions.last(), Some(&"ScaleWorkload/Shrink"));
    world
}

fn silence(observed: &mut Observed, ordinal: u32) {
    pod(observed, ordinal).node = Observation::NoAnswer("no answer within 1500 ms".to_owned());
}

fn pod(observed: &mut Observed, ordinal: u32) -> &mut Pod {
    observed.pods.iter_mut().find(|pod| pod.ordinal == ordinal).unwrap()
}

fn answer(observed: &mut Observed, ordinal: u32) -> &mut Answer {
    match &mut pod(observed, ordinal).node {
        Observation::Answer(answer) => answer,
        other => panic!("{other:?}"),
    }
}

/// Makes a pod's node report that it cannot use its data.
fn stand_by(observed: &mut Observed, ordinal: u32, reason: standby::Reason) {
    let Answer { incarnation, .. } = *answer(observed, ordinal);
    let (cluster, why) = (Some(Uuid::from_u128(99)), "its volume is of no use".to_owned());
    let standby = Standby { reason, why, incarnation: Some(incarnation), cluster, ..Standby::default() };
    pod(observed, ordinal).node = Observation::Standby(Box::new(standby));
}

fn with(world: &World, change: impl FnOnce(&mut Observed)) -> Situation {
    let (desired, mut observed) = of(world);
    change(&mut observed);
    (desired, observed)
}

fn wanting(world: &World, change: impl FnOnce(&mut Desired)) -> Situation {
    let (mut desired, observed) = of(world);
    change(&mut desired);
    (desired, observed)
}

fn making() -> Vec<(&'static str, Situation)> {
    vec![
        ("`spec.paused`", wanting(&settled(3), |desired| desired.paused = true)),
        ("objects are missing, or were built from another spec", of(&World::new(3, 1))),
        ("no ring; every node answers that it has none", of(&begun(3))),
        ("no ring; a node does not answer", with(&begun(3), |observed| silence(observed, 1))),
        (
            "no ring; a volume holds another cluster's data",
            with(&begun(3), |observed| stand_by(observed, 1, standby::Reason::OtherCluster)),
        ),
        (
            "no ring, though the status says that there was one",
            with(&begun(3), |observed| observed.known_epoch = 9),
        ),
        (
            "no ring; a volume beyond the wanted ones may hold one",
            with(&begun(5), |observed| {
                observed.pods.retain(|pod| pod.ordinal < 4);
            }),
        ),
        (
            "the `ConfigMap` is damaged, and no node holds a ring",
            with(&begun(3), |observed| {
                let (resource_version, why) = ("1".to_owned(), "it has no key ring.json".to_owned());
                observed.stored = StoredRing::Damaged { resource_version, why };
            }),
        ),
    ]
    .into_iter()
    .map(|(text, (mut desired, observed))| {
        if text.contains("beyond the wanted") {
            desired.replicas = 4;
        }
        (text, (desired, observed))
    })
    .collect()
}

fn restoring() -> Vec<(&'static str, Situation)> {
    let mut lost = settled(3);
    lost.config_map = None;
    let mut newer = settled(3);
    let mut ring = newer.ring().unwrap().clone();
    ring.epoch += 5;
    newer.volumes.get_mut(&0).unwrap().node.install(&ring);
    let mut older = settled(3);
    older.status_epoch = 9;
    vec![
        ("the `ConfigMap` is lost; every pod and member answers", of(&lost)),
        ("the `ConfigMap` is lost; a member does not answer", with(&lost, |observed| silence(observed, 2))),
        (
            "the `ConfigMap` is lost, and the key that has signed what nodes hold",
            with(&lost, |observed| {
                for ordinal in 0..3 {
                    let answer = answer(observed, ordinal);
                    (answer.held, answer.unverified) = (None, true);
                }
            }),
        ),
        ("a node holds a newer ring than the `ConfigMap`", of(&newer)),
        ("the `ConfigMap` holds an older ring than the status says; everyone answers", of(&older)),
        (
            "the `ConfigMap` holds an older ring than the status says; a member does not answer",
            with(&older, |observed| silence(observed, 2)),
        ),
    ]
}

/// A cluster that was deleted and recreated, and whose nodes have reported the contents of their volumes.
fn made_again(replicas: u32) -> World {
    let mut world = settled(replicas);
    world.recreate();
    world.tick();
    world
}

/// The previous cluster was deleted, but its `StatefulSet` was left behind.
fn left(deletes_claims: bool, owned_claims: &[&str]) -> Situation {
    let mut world = settled(3);
    world.recreate();
    with(&world, |observed| {
        observed.predecessors = vec!["demo-1".to_owned()];
        let owned_claims = owned_claims.iter().map(|claim| (*claim).to_owned()).collect();
        observed.left_workload = Some(LeftWorkload { uid: "left".to_owned(), deletes_claims, owned_claims });
    })
}

fn adopting() -> Vec<(&'static str, Situation)> {
    let mut fewer = settled(5);
    fewer.recreate();
    fewer.desired.replicas = 3;
    fewer.tick();
    let lacking = |ordinals: &[u32]| {
        let mut world = settled(3);
        world.recreate();
        ordinals.iter().for_each(|ordinal| world.lose_volume(*ordinal));
        world.tick();
        world
    };
    let mut given_up = lacking(&[0, 1]);
    given_up.given_up = given_up.destroyed.clone();
    let mut taken = made_again(3);
    taken.tick();
    vec![
        ("pods of the deleted cluster are still there", {
            let mut world = settled(3);
            world.recreate();
            with(&world, |observed| observed.predecessors = vec!["demo-1".to_owned()])
        }),
        ("its `StatefulSet` was left, and volume claims would go with it", left(true, &[])),
        ("its `StatefulSet` was left, and still owns volume claims", left(false, &["data-demo-0"])),
        ("its `StatefulSet` was left", left(false, &[])),
        ("all volumes are there", of(&made_again(3))),
        ("there were more nodes than the spec asks for", of(&fewer)),
        ("a node has yet to say what is on its volume", with(&made_again(3), |observed| silence(observed, 1))),
        ("one of three volumes is missing", of(&lacking(&[1]))),
        ("two of three volumes are missing", of(&lacking(&[0, 1]))),
        ("two of three volumes are missing, and a person has given them up", of(&given_up)),
        ("a volume holds the data of yet another cluster", {
            with(&made_again(3), |observed| {
                if let Observation::Standby(standby) = &mut pod(observed, 1).node {
                    standby.incarnation = Some(Uuid::from_u128(1));
                    standby.held.as_mut().unwrap().hash_key = HashKey([9; 16]);
                }
            })
        }),
        ("the ring is published, and nodes have yet to take it up", {
            let mut world = made_again(3);
            world.config_map = taken.config_map.clone();
            of(&world)
        }),
    ]
}

fn joining() -> Vec<(&'static str, Situation)> {
    let mut joined = settled(3);
    joined.desired.replicas = 5;
    joined.tick();
    vec![
        ("more replicas are wanted than there are pods", wanting(&settled(3), |desired| desired.replicas = 5)),
        ("newcomers run and all of them answer", of(&joined)),
        ("newcomers run and one does not answer", with(&joined, |observed| silence(observed, 4))),
        (
            "a newcomer still drops what it kept from an earlier membership",
            with(&joined, |observed| answer(observed, 4).status.leftover_partitions = 3),
        ),
        (
            "a newcomer's volume holds another cluster's data",
            with(&joined, |observed| stand_by(observed, 4, standby::Reason::OtherCluster)),
        ),
    ]
}

/// Three members and two that were just added to the ring. All nodes have this epoch, and no partition is moving yet.
fn targeted() -> Situation {
    let mut world = settled(3);
    world.desired.replicas = 5;
    while world.ring().unwrap().target.is_none() {
        world.tick();
    }
    let epoch = world.ring().unwrap().epoch;
    with(&world, |observed| (0..5).for_each(|ordinal| answer(observed, ordinal).status.epoch = epoch))
}

/// Three members, and two joining members that are copying data.
fn copying() -> World {
    let mut moving = settled(3);
    moving.desired.replicas = 5;
    until_moving(moving)
}

fn until_moving(mut world: World) -> World {
    while world.ring().unwrap().partitions.iter().all(|placement| placement.pending.is_none()) {
        world.tick();
    }
    world
}

/// All nodes have the current ring, and none has synced any partition for it.
fn nothing_synced(world: &World) -> Situation {
    let epoch = world.ring().unwrap().epoch;
    with(world, |observed| {
        for ordinal in 0..5 {
            let status = &mut answer(observed, ordinal).status;
            status.synced.clear();
            status.epoch = epoch;
        }
    })
}

fn moving() -> Vec<(&'static str, Situation)> {
    let mut joined = settled(3);
    joined.desired.replicas = 5;
    joined.tick();
    let moving = copying();
    let (_, quiet) = nothing_synced(&moving);
    vec![
        ("newcomers are not yet reached by all members", {
            let (desired, mut observed) = targeted();
            for newcomer in [3, 4] {
                let unmet = answer(&mut observed, newcomer).incarnation.as_bytes().to_vec();
                answer(&mut observed, 0).status.unreachable.push(unmet.into());
            }
            (desired, observed)
        }),
        ("newcomers are reached by all members", targeted()),
        ("newcomers copy", (moving.desired.clone(), quiet.clone())),
        (
            "fewer replicas are wanted while newcomers copy",
            (
                {
                    let mut desired = moving.desired.clone();
                    desired.replicas = 3;
                    desired
                },
                quiet,
            ),
        ),
        (
            "a document could be published, less than a second after the last",
            with(&joined, |observed| observed.published_just_now = true),
        ),
        ("a member does not answer; nothing else is wanted", with(&settled(3), |o| silence(o, 1))),
        (
            "a member's pod answers with a fresh volume",
            with(&settled(3), |observed| {
                let fresh = answer(observed, 1);
                fresh.incarnation = Uuid::from_u128(1234);
                fresh.status.epoch = 0;
            }),
        ),
        (
            "two pods run on each other's volumes",
            with(&settled(3), |observed| {
                let (one, two) = (answer(observed, 1).incarnation, answer(observed, 2).incarnation);
                answer(observed, 1).incarnation = two;
                answer(observed, 2).incarnation = one;
            }),
        ),
        (
            "n is raised beyond the members there are",
            wanting(&settled(3), |desired| {
                desired.replicas = 4;
                desired.quorums.n = 4;
            }),
        ),
    ]
}

fn shrinking() -> Vec<(&'static str, Situation)> {
    let world = leaving();
    let mut taken_back = leaving();
    taken_back.desired.replicas = 5;
    let mut stopping = of(&let_go(false));
    let leavers = of(&leaving()).1.pods.into_iter().filter(|pod| pod.ordinal >= 3);
    stopping.1.pods.extend(leavers.map(|pod| Pod { terminating: true, ..pod }));
    let mut scaled_down = settled(3);
    scaled_down.workload.as_mut().unwrap().replicas = 2;
    let mut scaled_up = settled(3);
    scaled_up.workload.as_mut().unwrap().replicas = 6;
    vec![
        ("fewer replicas are wanted", wanting(&settled(5), |desired| desired.replicas = 3)),
        ("fewer replicas are wanted, and the data does not fit on those that stay", {
            let mut small = settled(5);
            small.disk_bytes = 30_000;
            wanting(&small, |desired| desired.replicas = 3)
        }),
        ("leaving members prove that they are dispensable", of(&world)),
        ("a leaving member does not answer", with(&world, |observed| silence(observed, 4))),
        ("a leaving member owes hints", with(&world, |observed| answer(observed, 4).status.hints = 2)),
        ("a leaving member says that it is listed", with(&world, |o| answer(o, 4).status.listed_partitions = 1)),
        (
            "a leaving member has yet to hand partitions over",
            with(&world, |o| answer(o, 4).status.leftover_partitions = 1),
        ),
        ("a leaving member is at an older epoch", with(&world, |observed| answer(observed, 4).status.epoch -= 1)),
        ("leaving members prove it; a staying member does not answer", with(&world, |o| silence(o, 0))),
        ("leaving members are wanted again", of(&taken_back)),
        ("pods let go on proof are still there", stopping),
        ("pods let go are gone; volumes are retained", of(&let_go(false))),
        ("pods let go are gone; volumes are to be deleted", of(&let_go(true))),
        ("somebody lowered the `StatefulSet`'s replicas", of(&scaled_down)),
        ("somebody raised the `StatefulSet`'s replicas", of(&scaled_up)),
    ]
}

/// A converged cluster with five members in three zones.
fn zoned() -> World {
    let mut world = World::new(5, 1);
    world.desired.zones = true;
    world.settle();
    world
}

/// Five members whose replication factor is being lowered from five to three.
fn thinning() -> World {
    let mut world = World::new(5, 1);
    world.desired.quorums = quorums(5, 3, 3);
    world.settle();
    world.desired.quorums = quorums(3, 2, 2);
    until_moving(world)
}

fn quorums(n: u8, r: u8, w: u8) -> Quorums {
    Quorums { n, r, w, sloppy: true }
}

fn reshaping() -> Vec<(&'static str, Situation)> {
    let world = settled(5);
    let more = |world: &World| wanting(world, |desired| desired.quorums = quorums(5, 3, 3));
    vec![
        ("a higher n is wanted", more(&world)),
        ("a higher n is wanted, and the data does not fit", {
            let mut small = settled(5);
            small.disk_bytes = 30_000;
            more(&small)
        }),
        ("a lower n is wanted", wanting(&world, |desired| desired.quorums = quorums(2, 1, 2))),
        ("n is lowered; those that stay have yet to compare", nothing_synced(&thinning())),
        ("other r and w are wanted", wanting(&world, |desired| desired.quorums = quorums(3, 1, 3))),
        (
            "a zone's nodes are given more weight",
            wanting(&zoned(), |desired| {
                desired.zone_weights.insert("zone-0".to_owned(), 3);
            }),
        ),
        ("a member's pod runs in another zone than the ring says", {
            with(&zoned(), |observed| pod(observed, 1).zone = Some("zone-2".to_owned()))
        }),
        ("a newcomer's zone is not known", {
            let mut world = zoned();
            world.desired.replicas = 6;
            world.tick();
            with(&world, |observed| pod(observed, 5).zone = None)
        }),
    ]
}

/// All volumes are lost, and the pods run on new ones.
fn all_lost() -> World {
    let mut world = settled(3);
    (0..3).for_each(|ordinal| world.lose_volume(ordinal));
    world.tick();
    world
}

/// All PVCs were deleted, but their volumes were retained.
fn released() -> World {
    let mut world = settled(3);
    world.release_volumes();
    world.tick();
    world
}

/// All PVCs were deleted while their pods are running. `n` is the replication factor.
fn deleted(n: u8) -> Situation {
    let mut world = World::new(3, 1);
    world.desired.quorums = quorums(n, n / 2 + 1, n / 2 + 1);
    world.settle();
    world.volumes.values_mut().for_each(|volume| volume.deleted = true);
    of(&world)
}

fn losing() -> Vec<(&'static str, Situation)> {
    let mut noted = all_lost();
    let (desired, observed) = of(&noted);
    noted.loss = plan(&desired, &observed, HashKey([0; 16])).loss(&observed).cloned();
    vec![
        ("all volumes are lost", of(&all_lost())),
        ("all volumes are lost, and the status says so", of(&noted)),
        ("two of three volumes are lost", {
            let mut world = settled(3);
            [0, 1].into_iter().for_each(|ordinal| world.lose_volume(ordinal));
            world.tick();
            of(&world)
        }),
        ("all volume claims were deleted, and their `PersistentVolumes` are left", of(&released())),
        ("volume claims were deleted while their pods run", deleted(3)),
        ("volume claims were deleted, and the first pod that goes over to a new volume still ends", {
            let (desired, mut observed) = deleted(3);
            observed.pods[0].terminating = true;
            (desired, observed)
        }),
        ("volume claims were deleted while their pods run, and there is one replica", deleted(1)),
        ("`PersistentVolumes` are left of deleted claims, and a person has given them up", {
            let mut world = released();
            world.given_up = world.released.values().map(|volume| volume.node.incarnation).collect();
            of(&world)
        }),
    ]
}

/// Kubernetes refuses to create a pod. `retried_seconds` is the time since the last forced retry.
fn refused(retried_seconds: Option<u64>) -> Situation {
    with(&settled(3), |observed| {
        observed.pods.remove(1);
        let workload = observed.workload.as_mut().unwrap();
        workload.refused = Some("exceeded quota: small".to_owned());
        workload.retried_seconds = retried_seconds;
    })
}

fn tending() -> Vec<(&'static str, Situation)> {
    let outdated = |observed: &mut Observed| {
        observed.objects = Objects::Current;
        observed.workload.as_mut().unwrap().revision = "r2".to_owned();
    };
    let world = settled(3);
    vec![
        ("nothing is to be done", of(&world)),
        ("a quota refuses a pod", refused(None)),
        ("a quota refuses a pod, which was tried again less than ten seconds ago", refused(Some(3))),
        ("somebody took a label from a pod", {
            with(&world, |observed| {
                let pod = observed.pods.remove(1);
                observed.unlabelled.push((pod.name, pod.uid));
            })
        }),
        ("pods are of an older template, and everything is well", with(&world, outdated)),
        (
            "pods are of an older template; a node owes hints",
            with(&world, |observed| {
                outdated(observed);
                answer(observed, 0).status.hints = 1;
            }),
        ),
        (
            "pods are of an older template; a node cannot reach another",
            with(&world, |observed| {
                outdated(observed);
                answer(observed, 0).status.unreachable = vec![vec![0; 16].into()];
            }),
        ),
        (
            "pods are of an older template; one of them does not even run",
            with(&world, |observed| {
                outdated(observed);
                silence(observed, 0);
                pod(observed, 0).ready = false;
                pod(observed, 0).running = false;
            }),
        ),
        ("a volume's Node is gone, for less than `spec.replaceAfter`", host_gone(3)),
        ("a volume's Node is gone for longer", host_gone(30)),
        ("a volume's Node is gone, and it may hold the last copy of something", {
            let (desired, mut observed) = host_gone(30);
            [0, 2].into_iter().for_each(|ordinal| silence(&mut observed, ordinal));
            (desired, observed)
        }),
        ("a node's data is damaged; all others have everything", damaged(|_| {})),
        ("a node's data is damaged; another node does not answer", damaged(|observed| silence(observed, 2))),
        ("a node's data is damaged; another owes hints", damaged(|observed| answer(observed, 2).status.hints = 1)),
        ("a node's data is damaged, and so is another's", {
            damaged(|observed| stand_by(observed, 2, standby::Reason::Damaged))
        }),
        (
            "more partitions are wanted",
            wanting(&world, |desired| {
                desired.partitions = PartitionCount::new(desired.partitions.get() * 2).unwrap();
            }),
        ),
        ("a volume is smaller than wanted", wanting(&world, |desired| desired.volume_bytes *= 2)),
        (
            "a volume has not grown as it was asked to, and less is wanted now",
            with(&world, |observed| {
                let volume = &mut observed.volumes[1];
                (volume.bytes, volume.has_bytes) = (volume.bytes * 2, volume.bytes / 2);
            }),
        ),
    ]
}

/// Three members, one of which has corrupt data.
fn damaged(change: impl FnOnce(&mut Observed)) -> Situation {
    with(&settled(3), |observed| {
        stand_by(observed, 1, standby::Reason::Damaged);
        change(observed);
    })
}

/// A member whose host has been gone for `rounds` reconciliations.
fn host_gone(rounds: usize) -> Situation {
    let mut world = settled(3);
    world.lose_host(1);
    for _ in 0..rounds {
        world.tick();
        if world.actions.last() == Some(&"ReplaceVolume") {
            break;
        }
    }
    world.lose_host(1);
    world.tick();
    with(&world, |observed| pod(observed, 1).unscheduled_seconds = Some(rounds as u64))
}

fn row(text: &str, (desired, observed): &Situation) -> String {
    let plan = plan(desired, observed, HashKey([0; 16]));
    let action = plan.action.as_ref().map_or("—".to_owned(), |action| format!("`{}`", action.code()));
    let mut waiting: Vec<String> = plan.waiting.iter().map(|reason| format!("`{}`", reason.code())).collect();
    waiting.dedup();
    let waiting = if waiting.is_empty() { "—".to_owned() } else { waiting.join(", ") };
    format!("| {text} | {action} | {waiting} |\n")
}

fn table() -> String {
    let parts = [
        ("A first ring", making()),
        ("A lost ring", restoring()),
        ("Volumes of a deleted cluster of the same name", adopting()),
        ("Members", joining().into_iter().chain(moving()).collect()),
        ("Replicas, zones and weights", reshaping()),
        ("Scale in", shrinking()),
        ("Lost data", losing()),
        ("Restarts and volumes", tending()),
    ];
    let mut table = String::new();
    for (title, rows) in parts {
        table.push_str(&format!("\n## {title}\n\n| situation | action | waits for |\n|---|---|---|\n"));
        table.extend(rows.iter().map(|(text, situation)| row(text, situation)));
    }
    table
}

#[test]
fn decision_table_matches_the_planner() {
    let table = table();
    assert!(
        PAGE.ends_with(&table),
        "decisions.md is out of date; after its introduction there has to be:\n{table}"
    );
}
