//! Tests that hibernation stops all pods at any moment, raises no alarm, and loses nothing.

use crate::backups::{JobsWorld, cluster};
use crate::status::compute_status;
use crate::world::World;
use annulus_operator::build::REQUEST_ANNOTATION;
use annulus_operator::crd::JobPhase;
use annulus_operator::jobs::plan_for_invalid_spec;
use annulus_operator::metrics::{ClusterLabels, Metrics};
use annulus_planner::{Plan, plan_repair};
use kube::ResourceExt;
use serde_json::json;

/// Hibernates for longer than `spec.replaceAfter`, and checks that the ring and the volumes stay unchanged.
fn hibernate(world: &mut World) {
    let state = |world: &World| {
        (world.ring().cloned(), world.volumes.values().map(|volume| volume.uid.clone()).collect::<Vec<_>>())
    };
    let before = state(world);
    world.desired.hibernate = true;
    world.tick();
    assert!(world.pods.is_empty());
    for _ in 0..2 * world.desired.replace_after_seconds {
        assert!(plan_repair(&world.desired, &world.observe(), None).action.is_none());
        let plan = world.tick();
        assert!(plan.waiting.is_empty() && world.pods.is_empty(), "{plan:?}");
    }
    assert_eq!(state(world), before);
}

#[test]
fn any_operation_continues_after_hibernation() {
    let changes: [fn(&mut World); 4] = [
        |world| world.desired.replicas = 7,
        |world| world.desired.replicas = 3,
        |world| world.lose_volume(1),
        |world| world.lose_host(1),
    ];
    for (change, ticks) in changes.into_iter().flat_map(|change| (0..20).map(move |ticks| (change, ticks))) {
        let mut world = World::new(5, ticks);
        world.converge();
        change(&mut world);
        (0..ticks).for_each(|_| drop(world.tick()));
        hibernate(&mut world);
        world.desired.hibernate = false;
        world.converge();
        assert_eq!(world.loss, None);
    }
}

#[test]
fn new_cluster_starts_no_pods_until_it_resumes() {
    let mut world = World::new(3, 1);
    hibernate(&mut world);
    world.desired.hibernate = false;
    world.converge();
}

#[test]
fn nodes_whose_claims_were_deleted_get_new_volumes_before_they_stop() {
    let mut world = World::new(3, 1);
    world.converge();
    world.volumes.values_mut().for_each(|volume| volume.deleted = true);
    world.desired.hibernate = true;
    (0..300).for_each(|_| drop(world.tick()));
    assert!(world.pods.is_empty());
    world.desired.hibernate = false;
    world.converge();
    assert_eq!(world.loss, None);
}

#[test]
fn hibernated_cluster_is_not_degraded_and_exports_nothing_that_alerts() {
    let mut world = World::new(3, 1);
    world.converge();
    world.desired.replicas = 5;
    while world.ring().unwrap().target.is_none() {
        world.tick();
    }
    let mut resource = cluster(&json!({"hibernate": true}));
    resource.status = serde_json::from_value(json!({"backup": {"due": "2026-01-01T00:00:00Z"}})).unwrap();
    let (metrics, labels) = (Metrics::default(), ClusterLabels { namespace: "shop".into(), name: "demo".into() });
    let alerting =
        ["available", "partitions_at_risk", "rebalance_partitions_left", "backup_due_timestamp_seconds"];
    let mut report = |world: &World| {
        let status = compute_status(&world.observe(), &Plan::default(), None, &mut resource, 0);
        metrics.record_status(&labels, &status, &[]);
        let text = metrics.text().unwrap();
        (status, alerting.map(|name| text.contains(&format!("annulus_operator_{name}{{"))))
    };
    let (status, exported) = report(&world);
    assert_eq!((status.phase.as_deref(), exported), (Some("Rebalancing"), [true; 4]), "the pods still run");
    hibernate(&mut world);
    let (status, exported) = report(&world);
    assert_eq!((status.phase.as_deref(), exported), (Some("Hibernated"), [false; 4]));
    for (kind, expected) in
        [("Ready", "True"), ("Available", "False"), ("Degraded", "False"), ("FaultTolerant", "False")]
    {
        let found = status.conditions.iter().find(|condition| condition.type_ == kind).unwrap();
        assert_eq!((found.status.as_str(), found.reason.as_str()), (expected, "Hibernated"), "{kind}");
    }
}

#[test]
fn jobs_stop_and_only_those_of_the_spec_start_again() {
    let backup = json!({"to": "pvc://a/b", "schedule": "0 3 * * *", "continuous": {}, "now": "one"});
    let mut world =
        JobsWorld::with_ring(&json!({"backup": backup, "restore": {"from": "pvc://a/c", "onlyMissing": true}}));
    let request = json!({"id": "1", "command": {"backup": {}}}).to_string();
    world.cluster.annotations_mut().insert(REQUEST_ANNOTATION.to_owned(), request);
    assert_eq!(world.reconcile().create.len(), 4);

    world.cluster.spec.hibernate = true;
    let plan = world.reconcile();
    assert_eq!((plan.delete.len(), plan.cron_job.unwrap().spec.unwrap().suspend), (4, Some(true)));
    assert!(world.reconcile().create.is_empty());
    let status = world.status().clone();
    for job in [status.request.unwrap().job, status.backup.unwrap().last_failure.unwrap()] {
        assert!(job.phase == JobPhase::Failed && job.message.unwrap().contains("hibernated"));
    }

    world.cluster.spec.hibernate = false;
    let plan = world.reconcile();
    let tasks: Vec<&str> = plan.create.iter().map(|job| job.labels()["annulus.dev/task"].as_str()).collect();
    assert_eq!(tasks, ["archive", "restore"]);
    assert_eq!(plan.cron_job.unwrap().spec.unwrap().suspend, None);
}

#[test]
fn hibernated_cluster_is_not_ready_if_its_volumes_are_missing_or_outdated() {
    let mut world = World::new(3, 1);
    world.converge();
    hibernate(&mut world);
    let (mut deleted, mut outdated) = (world.observe(), world.observe());
    deleted.volumes.remove(1);
    outdated.migration.outdated.insert(0, "another class".to_owned());
    for (observed, expected) in [(deleted, "the PVC of demo-1 was deleted"), (outdated, "spec.storage")] {
        let status =
            compute_status(&observed, &Plan::default(), None, &mut cluster(&json!({"hibernate": true})), 0);
        let ready = status.conditions.iter().find(|condition| condition.type_ == "Ready").unwrap();
        assert!(ready.status == "False" && ready.message.contains(expected), "{ready:?}");
        assert!(status.conditions.iter().all(|condition| !condition.message.contains("are retained")));
    }
}

#[test]
fn archiver_runs_until_the_nodes_stop() {
    let mut world =
        JobsWorld::with_ring(&json!({"hibernate": true, "backup": {"to": "pvc://a/b", "continuous": {}}}));
    world.observed.are_nodes_running = true;
    assert_eq!(world.reconcile().create.len(), 1);
    assert!(world.reconcile().delete.is_empty());
    assert!(plan_for_invalid_spec(&world.cluster, &world.observed).delete.is_empty());
    world.observed.are_nodes_running = false;
    assert_eq!(world.reconcile().delete.len(), 1);
}
