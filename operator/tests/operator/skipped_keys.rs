//! Tests the Jobs, status and Events of restores that skip keys.

use crate::backups::{JobsWorld, job};
use annulus_operator::build::JobPurpose;
use annulus_operator::crd::{JobPhase, RingStatus};
use annulus_operator::events;
use annulus_operator::jobs::JobReport;
use kube::ResourceExt;
use kube::runtime::events::EventType;
use serde_json::json;

/// Returns a cluster whose initial restore has succeeded, and has skipped two keys.
fn finished_restore() -> JobsWorld {
    let mut world = JobsWorld::new(&json!({"restore": {"from": "redis://old"}}));
    world.reconcile();
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    world.reconcile();
    world.finish_jobs(JobPhase::Succeeded, "skipped 2: key \"large\"");
    world.observed.jobs[0].status.skipped = Some(2);
    world
}

#[test]
fn permission_to_skip_keys_replaces_the_job() {
    for from in ["redis://old", "s3://backups/demo"] {
        let jobs = |is_allowed: bool| {
            let mut world = JobsWorld::new(&json!({"restore": {"from": from, "allowSkippedKeys": is_allowed}}));
            let restore = json!({"from": "s3://backups/demo", "keys": "*", "allowSkippedKeys": is_allowed});
            world.set_request(&json!({"id": is_allowed.to_string(), "command": {"restore": restore}}));
            [JobPurpose::Restore, JobPurpose::Request].map(|purpose| {
                let job = job(&world.cluster, purpose);
                let template = job.spec.clone().unwrap().template;
                let env = template.spec.as_ref().unwrap().containers[0].env.as_ref().unwrap();
                let variable = env.iter().find(|variable| variable.name == "ANNULUS_ALLOW_SKIPPED_KEYS");
                assert_eq!(variable.and_then(|variable| variable.value.as_deref()), is_allowed.then_some("true"));
                job.name_any()
            })
        };
        for (name, allowed_name) in jobs(false).into_iter().zip(jobs(true)) {
            assert_ne!(name, allowed_name);
        }
    }
}

#[test]
fn successful_restore_that_skipped_keys_produces_a_warning() {
    let mut world = finished_restore();
    let before = JobReport::previous(&world.cluster);
    world.reconcile();
    let [event] = &events::for_jobs(&before, &JobReport::previous(&world.cluster))[..] else { panic!() };
    assert_eq!(event.type_, EventType::Warning);
    assert!(event.note.as_ref().unwrap().contains("key \"large\""), "{:?}", event.note);
}
