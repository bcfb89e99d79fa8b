//! Tests the Jobs of a held cluster.

use crate::backups::{JobsWorld, at, defaults};
use annulus_operator::build::{Defaults, stateful_set};
use annulus_operator::crd::JobPhase;
use annulus_operator::jobs::{JobPlan, JobReport, held, report};
use k8s_openapi::api::batch::v1::Job;
use serde_json::json;

const URL: &str = "s3://backups/demo";

/// Reconciles with an operator that has a new image, without applying the result. The nodes have the image of `defaults`.
fn reconcile_held(world: &JobsWorld) -> (JobPlan, JobReport) {
    let JobsWorld { cluster, observed, .. } = world;
    let existing = stateful_set(cluster, &defaults(), /* claim_size */ None);
    // Another user ID stands for any change in how this release builds Jobs.
    let upgraded = Defaults { node_image: Some("node:2".to_owned()), user: Some(1), ..defaults() };
    let desired = held::desired(cluster, &upgraded, /* limit_ranges */ &[], Some(&existing), observed);
    (held::plan(cluster, &desired, observed), report(cluster, &desired, observed, at(world.second)))
}

fn images(jobs: &[Job]) -> Vec<String> {
    let image = |job: &Job| job.spec.clone()?.template.spec?.containers.remove(0).image;
    jobs.iter().filter_map(image).collect()
}

#[test]
fn schedule_and_archiver_keep_their_image_and_requested_backups_get_it() {
    let mut world =
        JobsWorld::with_ring(&json!({"backup": {"to": URL, "schedule": "0 3 * * *", "continuous": {}}}));
    world.reconcile();
    let (plan, _) = reconcile_held(&world);
    assert!(plan.cron_job.is_none() && plan.create.is_empty() && plan.delete.is_empty(), "{plan:?}");

    world.finish_jobs(JobPhase::Failed, "access denied");
    world.observed.at = at(3600);
    world.cluster.spec.backup.as_mut().unwrap().now = Some("one".to_owned());
    world.set_request(&json!({"id": "1", "command": {"backup": {}}}));
    assert_eq!(images(&reconcile_held(&world).0.create), ["node:1"; 3]);
}

#[test]
fn no_archiver_or_restore_starts() {
    let spec = json!({"backup": {"to": URL, "continuous": {}}, "restore": {"from": URL, "onlyMissing": true}});
    let mut world = JobsWorld::with_ring(&spec);
    world.set_request(&json!({"id": "1", "command": {"restore": {"from": "latest", "keys": "*"}}}));
    let (plan, report) = reconcile_held(&world);
    assert!(plan.create.is_empty(), "{plan:?}");
    let request = report.request.unwrap().job;
    assert!(request.phase == JobPhase::Failed && request.message.unwrap().contains("ReleaseTooOld"));
}

#[test]
fn standby_keeps_its_job_and_reports_on_it() {
    let mut world = JobsWorld::new(&json!({"restore": {"from": URL, "follow": true}}));
    world.reconcile();
    world.status().ring = JobsWorld::with_ring(&json!({})).status().ring.clone();
    assert_eq!(world.reconcile().create.len(), 1);
    let (plan, report) = reconcile_held(&world);
    assert!(plan.create.is_empty() && plan.delete.is_empty(), "{plan:?}");
    assert_eq!(report.restore.unwrap().job.job, world.observed.jobs[0].name);
}
