//! Tests upgrades of the operator: a cluster either restarts one pod at a time, or is held until it has hibernated.

mod jobs;
mod stored_objects;

use crate::backups::cluster;
use crate::status::compute_status;
use crate::world::World;
use crate::world::node::Release;
use annulus_operator::events;
use annulus_operator::metrics::{ClusterLabels, Metrics};
use annulus_planner::{
    Action, Observation, Observed, Plan, Process, Processes, Reason, is_held, plan, plan_repair,
};
use dynamo::ring::{DATA_LEVEL, Ring};
use dynamo::token::HashKey;
use serde_json::json;

/// The releases and data levels from which no rolling upgrade is possible.
const TOO_OLD: [(Release, u32); 4] =
    [(Release::Older, 1), (Release::Older, 5), (Release::Older, 6), (Release::Previous, 5)];

fn running(seed: u64) -> World {
    let mut world = World::new(3, seed);
    world.converge();
    world
}

/// Makes a cluster one of this release and level, whose operator has just been upgraded.
fn aged(mut world: World, release: Release, level: u32) -> World {
    let published = world.config_map.iter_mut().flatten();
    let installed = world.volumes.values_mut().filter_map(|volume| volume.node.ring.as_mut());
    published.chain(installed).for_each(|ring| ring.level = level);
    world.volumes.values_mut().for_each(|volume| volume.node.release = release);
    world.template_release = release;
    world.was_too_old = TOO_OLD.contains(&(release, level));
    set_image(&mut world, Release::This);
    world
}

fn set_image(world: &mut World, release: Release) {
    world.release = release;
    world.revision += 1;
    world.generated_objects_up_to_date = false;
}

fn next_plan(world: &World, observed: &Observed) -> Plan {
    plan(&world.desired, observed, HashKey([0; 16]))
}

fn releases(world: &World) -> Vec<Release> {
    world.pods.keys().map(|ordinal| world.volumes[ordinal].node.release).collect()
}

/// Checks that the operator changes nothing, for longer than `spec.replaceAfter`.
#[track_caller]
fn assert_held(world: &mut World) {
    for _ in 0..2 * world.desired.replace_after_seconds {
        assert!(plan_repair(&world.desired, &world.observe(), None).action.is_none());
        let plan = world.tick();
        assert!(plan.action.is_none() && plan.lagging.is_empty(), "{plan:?}");
        assert_eq!(plan.waiting.first(), Some(&Reason::ReleaseTooOld));
    }
}

fn hibernate(world: &mut World) {
    world.desired.hibernate = true;
    (0..3).for_each(|_| drop(world.tick()));
    assert!(world.pods.is_empty());
    world.desired.hibernate = false;
}

/// Checks that the cluster converges on this release, and keeps its volumes.
#[track_caller]
fn assert_upgrades(world: &mut World) {
    world.converge();
    assert!(releases(world).iter().all(|release| *release == Release::This));
    assert_eq!(world.ring().unwrap().level, DATA_LEVEL);
    assert!(world.observe().pods.iter().all(|pod| pod.serving().is_some()));
    assert!(!world.actions.contains(&"ReplaceVolume") && world.destroyed.is_empty() && world.loss.is_none());
}

#[test]
fn chart_checks_for_the_release_and_level_that_the_operator_needs() {
    let template = include_str!("../../../charts/annulus/templates/old-clusters.yaml");
    assert!(template.contains(&format!("$previous := \"{}\"", annulus_proto::previous::VERSION)));
    assert!(template.contains(&format!("$level := {DATA_LEVEL} ")));
}

#[test]
fn previous_release_is_upgraded_and_rolled_back_one_pod_at_a_time() {
    let mut world = aged(running(1), Release::Previous, DATA_LEVEL);
    let ring = world.ring().cloned();
    assert_upgrades(&mut world);
    set_image(&mut world, Release::Previous);
    world.converge();
    assert_eq!((releases(&world), world.ring()), (vec![Release::Previous; 3], ring.as_ref()));
    assert_eq!(world.actions.iter().filter(|action| **action == "RestartPod").count(), 6);
}

#[test]
fn old_cluster_is_held_and_upgraded_by_hibernation() {
    for ((release, level), seed) in TOO_OLD.into_iter().flat_map(|old| (0..5).map(move |seed| (old, seed))) {
        let mut world = aged(running(seed), release, level);
        world.desired.replicas = 4;
        assert_held(&mut world);
        world.pods.remove(&1);
        assert_held(&mut world);
        assert_eq!(releases(&world), [release; 3], "the evicted pod returns with its old image");
        hibernate(&mut world);
        assert_upgrades(&mut world);
    }
}

#[test]
fn nodes_show_that_they_are_too_old_even_if_the_status_does_not() {
    for (release, level) in TOO_OLD {
        for has_config_map in [true, false] {
            let mut world = aged(running(1), release, level);
            world.was_too_old = false;
            world.config_map.take_if(|_| !has_config_map);
            assert_held(&mut world);
        }
    }
}

#[test]
fn old_cluster_stays_held_while_its_nodes_are_silent_or_missing() {
    let mut world = aged(running(1), Release::Older, DATA_LEVEL);
    world.pods.values_mut().for_each(|pod| pod.silent = true);
    assert_held(&mut world);
    assert_eq!(world.tick().waiting.iter().filter(|reason| reason.code() == "NodeSilent").count(), 3);
    world.pods.clear();
    assert_held(&mut world);
    assert_eq!(releases(&world), [Release::Older; 3]);
}

#[test]
fn supported_node_does_not_vouch_for_a_silent_pod_of_another_revision() {
    let mut world = aged(running(1), Release::Previous, DATA_LEVEL);
    world.was_too_old = true;
    world.pods.get_mut(&0).unwrap().silent = true;
    assert!(!is_held(&world.observe()));
    world.pods.get_mut(&0).unwrap().revision = "older".to_owned();
    assert_held(&mut world);
}

#[test]
fn hold_is_reported_and_causes_an_alert() {
    let mut world = aged(running(1), Release::Older, 5);
    let plan = world.tick();
    let status = compute_status(&world.observe(), &plan, None, &mut cluster(&json!({})), 0);
    let condition = |kind: &str| status.conditions.iter().find(|condition| condition.type_ == kind).unwrap();
    let values = ["ReleaseTooOld", "Degraded", "Available", "Ready"].map(|kind| &*condition(kind).status);
    assert_eq!(values, ["True", "True", "True", "False"]);
    assert!(condition("ReleaseTooOld").message.contains("spec.hibernate") && status.shows_old_release());
    let metrics = Metrics::default();
    metrics.record_status(
        &ClusterLabels { namespace: "shop".into(), name: "demo".into() },
        &status,
        &plan.waiting,
    );
    let is_alerting =
        |line: &str| line.contains(r#"reason="ReleaseTooOld""#) && line.contains(r#"needs_help="true""#);
    assert!(metrics.text().unwrap().lines().any(is_alerting));

    hibernate(&mut world);
    let status = compute_status(&world.observe(), &world.tick(), None, &mut cluster(&json!({})), 0);
    assert!(status.data_level == Some(5) && !status.shows_old_release());
}

#[test]
fn pinned_old_image_is_held_again_after_hibernation_and_keeps_its_level() {
    for release in [Release::Older, Release::Previous] {
        let mut world = aged(running(1), release, 5);
        set_image(&mut world, release);
        hibernate(&mut world);
        world.tick();
        assert_held(&mut world);
        assert_eq!((releases(&world), world.ring().unwrap().level), (vec![release; 3], 5));
    }
}

#[test]
fn new_cluster_with_an_old_image_gets_no_ring() {
    let mut world = World::new(3, 1);
    world.release = Release::Older;
    world.tick();
    assert_held(&mut world);
    set_image(&mut world, Release::This);
    hibernate(&mut world);
    assert_upgrades(&mut world);
}

#[test]
fn old_image_in_an_upgraded_cluster_can_be_reverted_without_downtime() {
    let mut world = running(1);
    set_image(&mut world, Release::Older);
    while !releases(&world).contains(&Release::Older) {
        world.tick();
    }
    set_image(&mut world, Release::This);
    assert_upgrades(&mut world);
}

#[test]
fn cluster_that_an_old_operator_has_hibernated_is_not_held() {
    let mut world = running(1);
    hibernate(&mut world);
    assert_upgrades(&mut aged(world, Release::Older, 5));
}

#[test]
fn rebalance_continues_after_the_level_is_raised() {
    for ticks in 0..12 {
        let mut world = World::new(5, ticks);
        world.converge();
        world.desired.replicas = if ticks % 2 == 0 { 3 } else { 7 };
        (0..ticks).for_each(|_| drop(world.tick()));
        let mut world = aged(world, Release::Older, 5);
        assert_held(&mut world);
        hibernate(&mut world);
        assert_upgrades(&mut world);
    }
}

/// Returns a cluster of level 5 whose pods have just started with this release.
fn resumed() -> World {
    let mut world = aged(running(1), Release::Older, 5);
    hibernate(&mut world);
    world.tick();
    assert!(world.observe().pods.iter().all(|pod| pod.quarantine().unwrap().has_old_level()));
    world
}

#[test]
fn level_rises_without_a_dead_member_which_gets_the_ring_later() {
    let mut world = resumed();
    world.pods.get_mut(&2).unwrap().silent = true;
    world.desired.policy.read_only = true;
    let before = world.ring().cloned().unwrap();
    let action = world.tick().action.unwrap();
    let expected = Ring { epoch: before.epoch + 1, level: DATA_LEVEL, policy: world.desired.policy, ..before };
    assert_eq!(world.ring(), Some(&expected));
    assert_eq!(events::for_action(&action, &world.observe(), "demo")[0].reason, "DataLevelRaised");
    (0..60).for_each(|_| drop(world.tick()));
    world.restore_responses();
    assert_upgrades(&mut world);
}

#[test]
fn level_does_not_rise_while_an_old_pod_may_run() {
    let world = resumed();
    let mut observed = world.observe();
    observed.pods[0].node = Observation::Unreachable("silent".to_owned());
    observed.pods[0].revision = "older".to_owned();
    observed.pods[0].terminating = true;
    assert!(next_plan(&world, &observed).action.is_none());
    observed.pods[0].unreachable_host = Some("dead".to_owned());
    assert!(matches!(next_plan(&world, &observed).action, Some(Action::PublishRing { .. })));
    observed.pods.iter_mut().for_each(|pod| pod.node = Observation::Unreachable("silent".to_owned()));
    assert!(next_plan(&world, &observed).action.is_none(), "the image may be an old one");
}

#[test]
fn volume_that_was_lost_during_the_hold_is_rebuilt_after_the_upgrade() {
    let mut world = aged(running(1), Release::Older, 5);
    world.lose_host(1);
    assert_held(&mut world);
    hibernate(&mut world);
    world.converge();
    assert_eq!((releases(&world), world.destroyed.len(), world.loss), (vec![Release::This; 3], 1, None));
}

#[test]
fn lost_ring_is_restored_from_the_waiting_nodes() {
    for config_map in [None, Some(Err(()))] {
        let mut world = resumed();
        let hash_key = world.ring().unwrap().hash_key;
        world.config_map = config_map;
        world.pods.get_mut(&0).unwrap().silent = true;
        assert_eq!(world.tick().waiting[0].code(), "RestoreNeedsMember");
        world.restore_responses();
        assert_upgrades(&mut world);
        assert_eq!(world.ring().unwrap().hash_key, hash_key);
    }
}

/// The cluster could not resume, because the silent member may have the newest ring.
#[test]
fn held_cluster_without_its_ring_keeps_serving_while_a_member_is_silent() {
    let (release, level) = TOO_OLD[0];
    let mut world = aged(running(1), release, level);
    world.config_map = None;
    world.pods.get_mut(&0).unwrap().silent = true;
    world.desired.hibernate = true;
    let plan = world.tick();
    assert!(plan.action.is_none() && plan.waiting.iter().any(|reason| reason.code() == "RestoreNeedsMember"));
    world.restore_responses();
    hibernate(&mut world);
    assert_upgrades(&mut world);
}

#[test]
fn held_cluster_says_that_a_deleted_claim_prevents_its_hibernation() {
    let (release, level) = TOO_OLD[0];
    let mut world = aged(running(1), release, level);
    world.desired.hibernate = true;
    let mut observed = world.observe();
    observed.volumes[0].terminating = true;
    let plan = next_plan(&world, &observed);
    assert!(plan.action.is_none() && plan.waiting.iter().any(|reason| reason.code() == "ClaimDeleted"));
}

#[test]
fn ring_of_a_waiting_node_is_not_used_without_a_valid_signature() {
    let mut world = resumed();
    world.config_map = None;
    let mut observed = world.observe();
    for pod in &mut observed.pods {
        let Observation::Quarantine(quarantine) = &mut pod.node else { panic!() };
        quarantine.ring = None;
    }
    let plan = next_plan(&world, &observed);
    assert!(plan.action.is_none() && plan.waiting[0].code() == "RingUnverified", "{plan:?}");
}

#[test]
fn recreated_cluster_adopts_the_volumes_of_a_held_one() {
    for seed in 0..10 {
        let mut world = aged(running(seed), Release::Older, 5);
        world.recreate();
        assert_upgrades(&mut world);
        assert!(world.actions.contains(&"AdoptRing"));
    }
}

#[test]
fn stateful_set_of_a_held_cluster_stops_deleting_its_claims() {
    let mut world = aged(running(1), Release::Older, 1);
    world.workload.as_mut().unwrap().deletes_claims = true;
    assert!(matches!(next_plan(&world, &world.observe()).action, Some(Action::KeepClaims { .. })));
}

#[test]
fn level_of_local_processes_is_raised_and_sent_to_them() {
    let world = resumed();
    let mut processes = Processes { count: 3, ring: world.ring().cloned().map(Box::new), ..Processes::default() };
    let observe = |processes: &Processes| {
        let nodes = world.volumes.iter().map(|(&ordinal, volume)| Process {
            ordinal,
            peer_address: format!("demo-{ordinal}:7400"),
            client_address: format!("demo-{ordinal}:6379"),
            status: Some(volume.node.status(world.desired.cluster)),
        });
        processes.observed(&world.desired, nodes, 0..3)
    };
    processes.apply(&next_plan(&world, &observe(&processes)).action.unwrap());
    assert_eq!(processes.ring.as_ref().unwrap().level, DATA_LEVEL);
    assert_eq!(next_plan(&world, &observe(&processes)).lagging, ["demo-0", "demo-1", "demo-2"]);
}
