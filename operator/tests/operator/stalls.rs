//! A Job may run for as long as it makes progress.

use crate::backups::JobsWorld;
use serde_json::json;

/// Starts the Job that the cluster asks for, and checks that Kubernetes will not end it.
fn start(world: &mut JobsWorld) {
    assert_eq!(world.reconcile().create.remove(0).spec.unwrap().active_deadline_seconds, None);
    world.reconcile();
}

/// Advances the clock, and returns whether the operator then deletes the Job.
fn is_aborted_after(world: &mut JobsWorld, hours: i64) -> bool {
    world.second += hours * 3600;
    !world.reconcile().delete.is_empty()
}

#[test]
fn backup_is_aborted_only_after_a_day_without_progress() {
    let mut world = JobsWorld::with_ring(&json!({"backup": {"to": "s3://backups/demo", "now": "one"}}));
    start(&mut world);
    for keys in 0..10 {
        world.observed.jobs[0].status.keys = Some(keys);
        assert!(!is_aborted_after(&mut world, 25) && !is_aborted_after(&mut world, 23));
    }
    world.observed.jobs[0].is_reachable = Some(false);
    assert!(!is_aborted_after(&mut world, 100), "its progress is unknown");
    world.observed.jobs[0].is_reachable = Some(true);
    assert!(is_aborted_after(&mut world, 0));
    let failure = world.status().backup.clone().unwrap().last_failure.unwrap();
    assert!(failure.message.unwrap().contains("no progress"));
    assert!(world.reconcile().create.is_empty());
}

#[test]
fn kubelet_ends_a_stalled_pod_after_an_hour() {
    let mut world = JobsWorld::with_ring(&json!({"backup": {"to": "s3://backups/demo", "now": "one"}}));
    world.set_request(&json!({"id": "1", "command": {"restore": {"from": "latest", "keys": "*"}}}));
    let jobs = json!(world.reconcile().create);
    for index in 0..2 {
        let probe = &jobs[index]["spec"]["template"]["spec"]["containers"][0]["livenessProbe"];
        assert_eq!(probe["httpGet"], json!({"path": "/progress?stallSeconds=3000", "port": 9090}));
        assert_eq!([&probe["periodSeconds"], &probe["failureThreshold"]], [60, 10]);
    }
}

#[test]
fn requested_restore_whose_pod_never_starts_is_aborted() {
    let mut world = JobsWorld::with_ring(&json!({"backup": {"to": "s3://backups/demo"}}));
    world.set_request(&json!({"id": "1", "command": {"restore": {"from": "latest", "keys": "*"}}}));
    start(&mut world);
    assert!(!is_aborted_after(&mut world, 23) && is_aborted_after(&mut world, 2));
    assert!(world.reconcile().create.is_empty());
}

/// A standby or a live migration is idle while its source is.
#[test]
fn restore_in_the_spec_is_never_aborted() {
    let mut world = JobsWorld::with_ring(&json!({"restore": {"from": "s3://backups/demo"}}));
    start(&mut world);
    assert!(!is_aborted_after(&mut world, 1000));
}
