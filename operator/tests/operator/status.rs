//! Tests the status in scenarios such as scaling out, unresponsive nodes and an invalid spec.
//!
//! `World::new(nodes, seed)` simulates a Kubernetes cluster with Annulus nodes. `world.desired` is the spec. `tick` runs one
//! reconciliation, and `converge` ticks until the cluster matches the spec. A `silent` pod does not respond. The *ring* assigns the
//! data, in *partitions*, to the nodes. It has a `target` while it is being rebalanced.

mod progress;
mod restores;
mod security;

use crate::world::{PARTITIONS, World};
use annulus_operator::crd::{KeyValueCluster, KeyValueClusterStatus};
use annulus_operator::events;
use annulus_operator::status::{StatusInput, status};
use annulus_operator::validate::SpecError;
use annulus_planner::{Action, Loss, ObjectsState, Observation, Observed, Plan, Pod, StoredRing, plan};
use dynamo::ring::Quorums;
use dynamo::token::HashKey;
use k8s_openapi::jiff::Timestamp;

const SEED: u64 = 1;
/// Size of each replica of a partition in a `World`.
const PARTITION_BYTES: i64 = 1000;
/// The hash key that the planner would use for a new ring. Its value does not matter here.
const NEW_HASH_KEY: HashKey = HashKey([0; 16]);
const NO_SPEC_ERROR: Option<&SpecError> = None;

/// Computes the status that a reconciliation at `now_seconds` would write, and stores it in `cluster`. The previous status in
/// `cluster` is one of the inputs.
fn update_status(world: &World, cluster: &mut KeyValueCluster, now_seconds: i64) -> KeyValueClusterStatus {
    let observed = world.observe();
    let plan = plan(&world.desired, &observed, NEW_HASH_KEY);
    update_status_with_plan(world, cluster, now_seconds, &plan, NO_SPEC_ERROR)
}

fn update_status_with_plan(
    world: &World,
    cluster: &mut KeyValueCluster,
    now_seconds: i64,
    plan: &Plan,
    spec_error: Option<&SpecError>,
) -> KeyValueClusterStatus {
    compute_status(&world.observe(), plan, spec_error, cluster, now_seconds)
}

pub fn compute_status(
    observed: &Observed,
    plan: &Plan,
    spec_error: Option<&SpecError>,
    cluster: &mut KeyValueCluster,
    now_seconds: i64,
) -> KeyValueClusterStatus {
    compute_status_with_leftovers(observed, plan, spec_error, cluster, now_seconds, &[])
}

/// `left_volumes` are volumes of an earlier cluster with the same name. This cluster has not *adopted* them: it does not use
/// their data.
fn compute_status_with_leftovers(
    observed: &Observed,
    plan: &Plan,
    spec_error: Option<&SpecError>,
    cluster: &mut KeyValueCluster,
    now_seconds: i64,
    left_volumes: &[String],
) -> KeyValueClusterStatus {
    let serving = observed.pods.iter().filter_map(|pod| Some((pod.serving()?.incarnation, &pod.uid)));
    let volumes_in_use = serving.map(|(incarnation, pod)| (incarnation, format!("pv-of-{pod}"))).collect();
    let ring = match &observed.stored_ring {
        StoredRing::Valid { ring, .. } => Some(&**ring),
        StoredRing::Missing | StoredRing::Corrupt { .. } => None,
    };
    let now = Timestamp::from_second(now_seconds).unwrap();
    let input = StatusInput {
        cluster,
        observed,
        invalid: spec_error,
        plan,
        failed: None,
        ring,
        volume_size: None,
        fixed_size_class: None,
        volumes_in_use: &volumes_in_use,
        left_volumes,
        is_rotating_ca: false,
        password_since: None,
        now,
    };
    let found = status(&input);
    cluster.status = Some(found.clone());
    found
}

fn cluster() -> KeyValueCluster {
    let mut cluster = KeyValueCluster::new("demo", annulus_operator::crd::KeyValueClusterSpec::default());
    cluster.metadata.generation = Some(4);
    (cluster.spec.replicas, cluster.spec.replication_factor) = (3, 3);
    cluster
}

/// Returns a condition's status, its reason, and the time of its last transition in seconds.
fn condition<'a>(status: &'a KeyValueClusterStatus, type_: &str) -> (&'a str, &'a str, i64) {
    let condition = status.conditions.iter().find(|condition| condition.type_ == type_).unwrap();
    (&condition.status, &condition.reason, condition.last_transition_time.0.as_second())
}

#[test]
fn status_tracks_the_progress_of_a_scale_out() {
    let (mut world, mut cluster) = (World::new(3, SEED), cluster());
    world.converge();
    let before = update_status(&world, &mut cluster, 100);
    assert_eq!(before.phase.as_deref(), Some("Running"));
    assert_eq!(condition(&before, "Available"), ("True", "QuorumsUp", 100));
    assert_eq!(condition(&before, "Ready"), ("True", "Running", 100));
    assert!(before.rebalance.is_none() && before.waiting.is_empty());

    world.desired.replicas = 5;
    let requested = update_status(&world, &mut cluster, 105);
    assert_eq!(
        requested.phase.as_deref(),
        Some("Updating"),
        "the phase must not be Running before the spec is applied"
    );
    assert_eq!(condition(&requested, "Ready"), ("False", "Updating", 105));
    while world.ring().unwrap().target.is_none() {
        world.tick();
    }
    let moves = world.ring().unwrap().target.as_ref().unwrap().replica_moves;
    let started = update_status(&world, &mut cluster, 110).rebalance.unwrap();
    // `from` and `to` are numbers of members. `bytes_before` is the size of all stored data, and `bytes_total` the amount to move.
    assert_eq!((started.from, started.to), (3, 5));
    assert_eq!(started.bytes_before, 3 * PARTITION_BYTES * i64::from(PARTITIONS));
    assert_eq!(started.bytes_total, PARTITION_BYTES * i64::from(moves));

    // Later reconciliations must report the same start time and initial size, which they can read only from the previous status.
    for now_seconds in 111..1000 {
        world.tick();
        let now = update_status(&world, &mut cluster, now_seconds);
        assert_eq!(condition(&now, "Available").0, "True");
        let Some(rebalance) = &now.rebalance else {
            break;
        };
        assert_eq!(now.phase.as_deref(), Some("Rebalancing"));
        assert_eq!((rebalance.bytes_before, &rebalance.started_at), (started.bytes_before, &started.started_at));
        assert!(rebalance.bytes_moved <= rebalance.bytes_total);
    }
    let after = update_status(&world, &mut cluster, 1001);
    let last = after.last_rebalance.clone().unwrap();
    assert_eq!(condition(&after, "Ready").0, "True");
    assert_eq!(last.bytes_moved, PARTITION_BYTES * i64::from(moves));
    assert_eq!((last.from, last.to, last.target_epoch), (3, 5, started.target_epoch));
    assert!(last.finished_at > last.started_at);
    assert_eq!(after.ring.unwrap().members, 5);
}

/// The bytes to move are estimated from the data size at the start, when each partition has three replicas. The estimate must not
/// change as partitions gain replicas. `bytes_minimum` is the least that any equally balanced placement would have to move.
#[test]
fn bytes_to_move_are_estimated_once_when_replication_factor_grows() {
    let (mut world, mut cluster) = (World::new(5, 3), cluster());
    world.converge();
    update_status(&world, &mut cluster, 100);
    world.desired.quorums = Quorums { n: 5, r: 3, w: 3, sloppy: true };
    while world.ring().unwrap().target.is_none() {
        world.tick();
    }
    let started = update_status(&world, &mut cluster, 110).rebalance.unwrap();
    let partitions = i64::from(PARTITIONS);
    assert_eq!(started.bytes_before, 3 * PARTITION_BYTES * partitions);
    assert_eq!(
        (started.bytes_total, started.bytes_minimum),
        (2 * PARTITION_BYTES * partitions, 2 * PARTITION_BYTES * partitions)
    );
    for now_seconds in 111..1000 {
        world.tick();
        let Some(now) = update_status(&world, &mut cluster, now_seconds).rebalance else {
            break;
        };
        assert_eq!((now.bytes_total, now.bytes_minimum), (started.bytes_total, started.bytes_minimum));
    }
    let last = update_status(&world, &mut cluster, 1001).last_rebalance.unwrap();
    assert_eq!((last.bytes_moved, last.bytes_minimum), (started.bytes_total, started.bytes_minimum));
}

/// The estimate must include the data of nodes that are unresponsive when the rebalance starts.
#[test]
fn bytes_to_move_are_extrapolated_from_responding_nodes() {
    let (mut world, mut cluster) = (World::new(3, SEED), cluster());
    world.converge();
    world.desired.replicas = 5;
    while world.ring().unwrap().target.is_none() {
        world.tick();
    }
    world.pods.get_mut(&2).unwrap().silent = true;
    let started = update_status(&world, &mut cluster, 110).rebalance.unwrap();
    let moves = world.ring().unwrap().target.as_ref().unwrap().replica_moves;
    assert_eq!(started.bytes_before, 3 * PARTITION_BYTES * i64::from(PARTITIONS));
    assert_eq!(started.bytes_total, PARTITION_BYTES * i64::from(moves));
}

/// The operator periodically reapplies its Kubernetes objects. Doing so must not change the status.
#[test]
fn reapplying_unchanged_objects_is_not_reported_as_progress() {
    let (mut world, mut cluster) = (World::new(3, SEED), cluster());
    world.converge();
    let mut observed = world.observe();
    observed.objects = ObjectsState::ReapplyDue;
    let idle_plan = plan(&world.desired, &observed, NEW_HASH_KEY);
    assert!(matches!(idle_plan.action, Some(Action::ApplyObjects { .. })), "{idle_plan:?}");
    let found = compute_status(&observed, &idle_plan, NO_SPEC_ERROR, &mut cluster, 100);
    assert_eq!(found.phase.as_deref(), Some("Running"));
    assert_eq!(condition(&found, "Progressing"), ("False", "Settled", 100));

    world.desired.replicas = 5;
    let scale_plan = plan(&world.desired, &observed, NEW_HASH_KEY);
    assert!(
        matches!(scale_plan.action, Some(Action::ScaleWorkload { .. })),
        "reapplying must not delay scaling: {scale_plan:?}"
    );
}

#[test]
fn cluster_is_degraded_with_one_node_down_and_unavailable_with_two() {
    let (mut world, mut cluster) = (World::new(3, SEED), cluster());
    world.converge();
    update_status(&world, &mut cluster, 100);
    world.pods.get_mut(&1).unwrap().silent = true;
    let one = update_status(&world, &mut cluster, 101);
    assert_eq!(one.phase.as_deref(), Some("Degraded"));
    assert_eq!(condition(&one, "Degraded"), ("True", "NodesSilent", 101));
    assert_eq!(condition(&one, "Available"), ("True", "QuorumsUp", 100));
    world.pods.get_mut(&2).unwrap().silent = true;
    let two = update_status(&world, &mut cluster, 102);
    assert_eq!(condition(&two, "Available"), ("False", "PartitionsWithoutQuorum", 102));
    assert_eq!(two.ready_replicas, 1);
    assert!(two.waiting.iter().any(|reason| reason.starts_with("demo-1 is not responding")), "{:?}", two.waiting);
}

#[test]
fn an_event_names_the_pods_that_are_removed() {
    for (replicas, message) in [
        (4, "demo-3 has handed over all its data and is being removed"),
        (5, "demo-4, demo-3 have handed over all their data and are being removed"),
    ] {
        let mut world = World::new(replicas, SEED);
        world.converge();
        world.desired.replicas = 3;
        let note = (0..1000).find_map(|_| {
            let (observed, plan) = (world.observe(), world.tick());
            let action = plan.action.filter(|action| action.code() == "ScaleWorkload/Shrink")?;
            events::for_action(&action, &observed, "demo").remove(0).note
        });
        assert_eq!(note.as_deref(), Some(message));
    }
}

/// `status.ring` must remain when the ring's `ConfigMap` is lost, because that field shows that the cluster is not new.
#[test]
fn a_lost_ring_stays_in_the_status() {
    let (mut world, mut cluster) = (World::new(3, SEED), cluster());
    world.converge();
    let before = update_status(&world, &mut cluster, 100).ring;
    world.config_map = None;
    let after = update_status(&world, &mut cluster, 101);
    assert_eq!(after.ring, before);
    assert_eq!(condition(&after, "Available"), ("True", "NodesServe", 100), "clients are unaffected");
    assert_eq!(after.phase.as_deref(), Some("Degraded"));
    [0, 1].into_iter().for_each(|ordinal| world.pods.get_mut(&ordinal).unwrap().silent = true);
    assert_eq!(condition(&update_status(&world, &mut cluster, 102), "Available"), ("False", "NoRing", 102));
}

/// If a restart counted as degraded, Argo CD would show the cluster as degraded during each upgrade.
#[test]
fn a_node_that_restarts_does_not_degrade_the_cluster() {
    let (mut world, mut cluster) = (World::new(3, SEED), cluster());
    world.converge();
    let mut status_with_pods = |change: &dyn Fn(&mut Vec<Pod>)| {
        let mut observed = world.observe();
        change(&mut observed.pods);
        let plan = plan(&world.desired, &observed, NEW_HASH_KEY);
        let found = compute_status(&observed, &plan, NO_SPEC_ERROR, &mut cluster, 100);
        let (status, reason, _) = condition(&found, "Degraded");
        (found.phase.clone().unwrap(), status.to_owned(), reason.to_owned())
    };
    let silence =
        |pod: &mut Pod| (pod.node, pod.ready) = (Observation::Unreachable("it is down".to_owned()), false);
    let restarting = ("Updating".to_owned(), "False".to_owned(), "NodeRestarts".to_owned());
    let degraded = ("Degraded".to_owned(), "True".to_owned(), "NodesSilent".to_owned());
    let terminate = |pod: &mut Pod| {
        silence(pod);
        pod.terminating = true;
    };
    assert_eq!(status_with_pods(&|pods| terminate(&mut pods[1])), restarting);
    assert_eq!(
        status_with_pods(&|pods| drop(pods.remove(1))),
        restarting,
        "the deleted pod is about to be recreated"
    );
    let start = |pod: &mut Pod| {
        silence(pod);
        pod.starting = true;
    };
    assert_eq!(status_with_pods(&|pods| start(&mut pods[1])), restarting);
    assert_eq!(status_with_pods(&|pods| silence(&mut pods[1])), degraded);
    assert_eq!(
        status_with_pods(&|pods| pods[1..].iter_mut().for_each(start)),
        degraded,
        "two starting pods are not a planned restart"
    );
    let lose_host = |pod: &mut Pod| {
        terminate(pod);
        pod.unreachable_host = Some("host".to_owned());
    };
    assert_eq!(status_with_pods(&|pods| lose_host(&mut pods[1])), degraded);
}

/// The status lists the volume of each ring member. If the member's pod temporarily runs on another volume, the status must still
/// list the original volume.
#[test]
fn member_volume_stays_in_the_status_until_the_member_is_replaced() {
    let (mut world, mut cluster) = (World::new(3, SEED), cluster());
    world.converge();
    let before = update_status(&world, &mut cluster, 100).volumes;
    assert_eq!(
        before.iter().map(|volume| volume.node.as_str()).collect::<Vec<_>>(),
        ["demo-0", "demo-1", "demo-2"]
    );
    // Delete the PVCs but retain the volumes, so that the pods restart on new, empty volumes.
    world.release_volumes();
    for now_seconds in 101..120 {
        world.tick();
        assert_eq!(update_status(&world, &mut cluster, now_seconds).volumes, before);
    }
    // An administrator abandons the original volumes, so the operator replaces their members.
    world.abandoned_incarnations = world.released.values().map(|volume| volume.node.incarnation).collect();
    world.destroyed = world.abandoned_incarnations.clone();
    world.converge();
    let after = update_status(&world, &mut cluster, 200).volumes;
    assert!(after.len() == 3 && after.iter().all(|volume| !before.contains(volume)), "{after:?}");
}

#[test]
fn volumes_that_a_new_cluster_did_not_adopt_are_reported() {
    let (mut world, mut cluster) = (World::new(3, SEED), cluster());
    cluster.metadata.namespace = Some("shop".to_owned());
    let left = ["old-0".to_owned(), "old-1".to_owned()];
    let mut update_status = |world: &World, left: &[String]| {
        let (observed, empty_plan) = (world.observe(), Plan::default());
        compute_status_with_leftovers(&observed, &empty_plan, NO_SPEC_ERROR, &mut cluster, 100, left)
    };
    assert_eq!(update_status(&world, &left).left_volumes.len(), 0, "the cluster may still adopt them");
    world.converge();
    let found = update_status(&world, &left);
    assert_eq!((found.phase.as_deref(), found.left_volumes.as_slice()), (Some("Running"), left.as_slice()));
    assert_eq!(condition(&found, "VolumesLeft"), ("True", "BeganEmpty", 100));
    let message = &found.conditions.iter().find(|condition| condition.type_ == "VolumesLeft").unwrap().message;
    assert!(message.contains("kubectl patch pv old-0 old-1 --type=merge"), "{message}");
    assert!(message.contains("kubectl delete --namespace shop kvc/demo"), "{message}");
    assert_eq!(condition(&update_status(&world, &[]), "VolumesLeft"), ("False", "NoneLeft", 100));
}

#[test]
fn invalid_spec_is_reported() {
    let (mut world, mut cluster) = (World::new(3, SEED), cluster());
    world.converge();
    let now = update_status_with_plan(&world, &mut cluster, 100, &Plan::default(), Some(&SpecError::NoImage));
    assert_eq!(condition(&now, "Valid"), ("False", "SpecRefused", 100));
    assert_eq!(condition(&now, "Ready"), ("False", "SpecRefused", 100));
    assert_eq!(condition(&now, "Progressing"), ("False", "SpecRefused", 100));
    assert_eq!(condition(&now, "Degraded"), ("True", "SpecRefused", 100));
    assert_eq!((now.phase.as_deref(), now.observed_generation), (Some("Degraded"), Some(4)));
}

#[test]
fn the_degraded_condition_agrees_with_the_phase() {
    let (mut world, mut cluster) = (World::new(3, SEED), cluster());
    world.converge();
    let loss = Loss { partitions: 1, members: vec!["demo-0".to_owned()], incarnations: Vec::new() };
    let plan = Plan { waiting: vec![loss.reason("demo", "shop", None)], ..Plan::default() };
    let now = update_status_with_plan(&world, &mut cluster, 100, &plan, NO_SPEC_ERROR);
    assert_eq!((now.phase.as_deref(), condition(&now, "Degraded")), (Some("Degraded"), ("True", "DataLost", 100)));
}

const ALERTS: &str = include_str!("../../../charts/annulus/files/alerts.yaml");
const STATUS_REFERENCE: &str = include_str!("../../../docs/reference/status.md");
const REASON_SOURCE: &str = include_str!("../../../crates/planner/src/reason.rs");

/// Each status reason that needs manual action (`needs_help`) must be marked as such in `STATUS_REFERENCE`, and have an alert. The
/// test finds the reasons by parsing the source of two functions in `reason.rs`.
#[test]
fn reasons_that_need_manual_action_are_documented_and_have_alerts() {
    let function_body =
        |start: &str| REASON_SOURCE.split_once(start).unwrap().1.split_once("\n    }\n").unwrap().0;
    let (codes, manual) = (function_body("pub fn code("), function_body("pub fn needs_help("));
    let codes = codes.lines().filter_map(|line| line.trim().strip_prefix("Self::")?.split_once(" => \""));
    let marked = STATUS_REFERENCE.lines().find(|line| line.starts_with("| needs manual action |")).unwrap();
    let mut manual_count = 0;
    for (variant, code) in codes {
        let (name, code) = (variant.split([' ', '(']).next().unwrap(), code.trim_end_matches("\","));
        let needs_help = manual.split_whitespace().any(|word| word == format!("Self::{name}"));
        assert_eq!(marked.contains(&format!("[`{code}`]")), needs_help, "{code}");
        manual_count += usize::from(needs_help);
    }
    assert!(manual_count > 10);
    // One general alert covers all reasons that need manual action. Each reason that it excludes must have an alert of its own.
    let excluded = ALERTS.split_once(r#"{needs_help="true",reason!~""#).unwrap().1.split_once('"').unwrap().0;
    for code in excluded.split('|') {
        assert!(ALERTS.contains(&format!("- alert: Annulus{code}\n")), "there is no alert for {code}");
    }
}

#[test]
fn status_reports_the_versions_of_the_operator_and_the_nodes() {
    let mut world = World::new(3, SEED);
    world.converge();
    let mut observed = world.observe();
    for pod in &mut observed.pods {
        let Observation::Serving(answer) = &mut pod.node else { panic!("{pod:?}") };
        let (version, commit) = if pod.ordinal == 2 { ("0.6.0", "0123456789ab") } else { ("0.1.0", "") };
        (answer.status.version, answer.status.commit) = (version.to_owned(), commit.to_owned());
    }
    let mut resource = crate::backups::cluster(&serde_json::json!({}));
    let all_up = compute_status(&observed, &Plan::default(), NO_SPEC_ERROR, &mut resource, 100);
    assert_eq!(all_up.operator_version, Some(format!("{} (unknown)", env!("CARGO_PKG_VERSION"))));
    let nodes: Vec<_> =
        all_up.node_versions.iter().map(|entry| (entry.node.as_str(), entry.version.as_str())).collect();
    assert_eq!(nodes, [("demo-0", "0.1.0"), ("demo-1", "0.1.0"), ("demo-2", "0.6.0 (0123456789ab)")]);

    observed.pods[2].node = Observation::Unreachable("it is down".to_owned());
    let one_down = compute_status(&observed, &Plan::default(), NO_SPEC_ERROR, &mut resource, 101);
    assert_eq!(one_down.node_versions, all_up.node_versions);
    observed.pods.pop();
    assert_eq!(
        compute_status(&observed, &Plan::default(), NO_SPEC_ERROR, &mut resource, 102).node_versions.len(),
        2
    );
}
