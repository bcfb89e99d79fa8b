//! Tests the continuous archive across reconciliations: its Job, its status, the fence, and restores from it.

use crate::backups::{JobsWorld, arguments, at, cluster, job};
use annulus_operator::build::{JobPurpose, is_closed_to_clients};
use annulus_operator::crd::{ArchiveStatus, JobPhase, RingStatus};
use annulus_operator::jobs::may_have_jobs;
use annulus_operator::metrics::{ClusterLabels, Metrics};
use annulus_operator::validate::{check_backups, ineffective_fields, validate};
use dynamo::ring::Policy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use serde_json::{Value, json};

const URL: &str = "s3://backups/demo";

/// Returns a cluster whose archiver has just been created.
fn archiving() -> JobsWorld {
    let mut world = JobsWorld::with_ring(&json!({"backup": {"to": URL, "continuous": {}}}));
    world.status().data_level = Some(6);
    assert_eq!(world.reconcile().create.len(), 1);
    world
}

/// Sets the report of the first Job's pod, and reconciles.
fn report(world: &mut JobsWorld, mut report: Value) {
    report["phase"] = json!("Running");
    report["startedAt"] = json!(world.observed.jobs[0].status.started_at);
    world.observed.jobs[0].status = serde_json::from_value(report).unwrap();
    world.reconcile();
}

fn time(second: i64) -> Option<Time> {
    Some(Time(at(second)))
}

fn archive(world: &mut JobsWorld) -> ArchiveStatus {
    world.status().backup.clone().unwrap().archive.unwrap()
}

fn policy(world: &JobsWorld) -> Policy {
    validate(&world.cluster, Some("node:1")).unwrap().policy
}

#[test]
fn archiver_starts_after_the_initial_restore() {
    let backup = json!({"to": URL, "continuous": {"interval": "2s", "keepDays": 3, "workers": 8}});
    let mut world = JobsWorld::new(&json!({"backup": backup, "restore": {"from": URL}}));
    world.reconcile();
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    world.status().data_level = Some(6);
    assert_eq!(world.reconcile().create.len(), 1);
    // The pod reports its recovery point before Kubernetes marks the Job as complete.
    report(&mut world, json!({"name": "archive", "percent": 100, "upTo": time(0)}));
    assert!(!is_closed_to_clients(&world.cluster), "this cluster is not a standby");
    assert!(!policy(&world).key_log && world.status().backup.clone().unwrap().archive.is_none());
    world.finish_jobs(JobPhase::Succeeded, "");
    world.reconcile();
    assert_eq!(world.status().restore.clone().unwrap().up_to, time(0));
    let arguments = arguments(&world.reconcile().create.remove(0).spec.unwrap().template);
    assert_eq!(arguments[..5].join(" "), format!("archive --to={URL} --interval=2s --keep-days=3 --workers=8"));
    assert!(policy(&world).key_log);
}

#[test]
fn low_data_level_is_reported_and_does_not_stop_backups() {
    let mut world = JobsWorld::with_ring(&json!({"backup": {"to": URL, "continuous": {}, "now": "one"}}));
    world.status().data_level = Some(5);
    world.reconcile();
    assert_eq!((world.observed.jobs.len(), world.observed.jobs[0].task.as_str()), (1, "backup"));
    assert_eq!(check_backups(&world.cluster), Ok(()));
    assert!(ineffective_fields(&world.cluster, None).unwrap().contains("raise spec.dataLevel"));
    world.status().data_level = Some(6);
    assert_eq!((world.reconcile().create.len(), ineffective_fields(&world.cluster, None)), (1, None));
}

#[test]
fn archiver_is_replaced_only_if_it_fails_or_is_evicted() {
    let mut world = archiving();
    report(&mut world, json!({"archive": {"from": time(0), "upTo": time(1), "segment": 7}}));
    world.finish_jobs(JobPhase::Failed, "access denied");
    assert!(world.reconcile().delete.is_empty(), "it has only just started");
    assert_eq!(archive(&mut world).message.as_deref(), Some("access denied"));
    world.second += 60;
    assert_eq!((world.reconcile().delete.len(), world.reconcile().create.len()), (1, 1));
    assert_eq!(archive(&mut world).progress.up_to, time(1), "the window outlasts the pod");
    for _ in 0..3 {
        world.second += 100 * 3600;
        assert!(world.reconcile().delete.is_empty(), "an archiver has no key count that could stall");
    }
    world.observed.jobs[0].is_terminating = true;
    assert_eq!((world.reconcile().delete.len(), world.reconcile().create.len()), (1, 1));
}

#[test]
fn archiver_restarts_with_its_previous_settings_while_the_spec_is_invalid() {
    let mut world = archiving();
    let (valid, settings) = (world.cluster.spec.clone(), world.observed.jobs[0].spec.clone());
    world.cluster.spec = cluster(&json!({"backup": {"to": URL, "continuous": {"workers": 65}}})).spec;
    for _ in 0..2 {
        // Kubernetes adds these fields, and rejects another Job that has them.
        let spec = world.observed.jobs[0].spec.as_mut().unwrap();
        spec.selector.get_or_insert_default();
        let labels = spec.template.metadata.as_mut().unwrap().labels.as_mut().unwrap();
        labels.extend(["job-name", "batch.kubernetes.io/controller-uid"].map(|label| (label.into(), "1".into())));
        assert!(world.reconcile().create.is_empty());
        world.finish_jobs(JobPhase::Failed, "access denied");
        world.second += 60;
        let plan = world.reconcile();
        assert_eq!((&plan.create[0].spec, plan.delete.len()), (&settings, 0));
        world.reconcile();
        assert_eq!(world.names(), [plan.create[0].name_any()]);
    }
    report(&mut world, json!({"takenOver": "cluster 7"}));
    assert!(policy(&world).read_only);
    world.cluster.spec = valid;
    let plan = world.reconcile();
    assert_eq!((plan.delete.len(), plan.create.len()), (1, 1));
}

#[test]
fn archiver_follows_the_spec() {
    let mut world = archiving();
    report(&mut world, json!({"archive": {"upTo": time(1)}}));
    world.cluster.spec.backup.as_mut().unwrap().to = "s3://other/demo".to_owned();
    let plan = world.reconcile();
    assert_eq!((plan.delete.len(), plan.create.len(), archive(&mut world).progress.up_to), (1, 1, None));
    world.cluster.spec.backup = None;
    assert_eq!(world.reconcile().delete.len(), 1);
    assert!(may_have_jobs(&world.cluster), "the deletion has not been observed yet");
    world.reconcile();
    assert!(!may_have_jobs(&world.cluster) && !policy(&world).key_log);
}

#[test]
fn promotion_fences_the_primary_until_a_later_check_finds_none() {
    let mut world = archiving();
    // The archiver's clock is ahead of the operator's.
    report(&mut world, json!({"archive": {"checkedAt": time(100)}}));
    report(&mut world, json!({"takenOver": "cluster 7", "archive": {"checkedAt": time(101)}}));
    assert!(policy(&world).read_only && policy(&world).key_log);
    assert!(world.reconcile().delete.is_empty(), "the last writes must still be archived");
    for inconclusive in [json!({}), json!({"archive": {}}), json!({"archive": {"checkedAt": time(1)}})] {
        report(&mut world, inconclusive);
        assert!(policy(&world).read_only);
    }
    world.cluster.spec.backup.as_mut().unwrap().now = Some("fenced".to_owned());
    world.reconcile();
    world.finish_jobs(JobPhase::Succeeded, "");
    world.observed.jobs[1].status.taken_over = Some("cluster 7".to_owned());
    // The backup's outdated report must not restore the fence while the archiver restarts.
    for later in [json!({"archive": {"checkedAt": time(200)}}), json!({}), json!({"archive": {}})] {
        report(&mut world, later);
        assert!(!policy(&world).read_only);
    }
}

#[test]
fn metrics_age_even_if_the_archiver_never_starts() {
    let (mut world, metrics) = (archiving(), Metrics::default());
    let labels = ClusterLabels { namespace: "shop".to_owned(), name: "demo".to_owned() };
    for (progress, expected) in [(json!(null), [1, 1]), (json!({"archivedAt": time(9), "upTo": time(5)}), [9, 5])]
    {
        report(&mut world, json!({"archive": progress}));
        metrics.record_status(&labels, world.status(), &[]);
        for (name, second) in ["segment", "up_to"].into_iter().zip(expected) {
            let series = format!("archive_{name}_timestamp_seconds{{namespace=\"shop\",name=\"demo\"}}");
            assert!(metrics.text().unwrap().contains(&format!("{series} {}", at(second).as_second())), "{series}");
        }
    }
}

#[test]
fn restore_is_replaced_when_its_time_or_workers_change() {
    let restore = |until: &str, workers: i32| {
        job(&cluster(&json!({"restore": {"from": URL, "until": until, "workers": workers}})), JobPurpose::Restore)
    };
    let first = restore("2026-03-01T13:00:00+01:00", 8);
    assert_eq!(first.name_any(), restore("2026-03-01T12:00:00Z", 8).name_any());
    assert_ne!(first.name_any(), restore("2026-03-01T12:00:01Z", 8).name_any());
    assert_ne!(first.name_any(), restore("2026-03-01T12:00:00Z", 2).name_any());
    assert_eq!(arguments(&first.spec.unwrap().template)[2..4], ["--until=2026-03-01T12:00:00Z", "--workers=8"]);
}

#[test]
fn invalid_settings_are_rejected() {
    let until = "2026-03-01T12:00:00Z";
    for (spec, expected) in [
        (json!({"backup": {"to": URL, "continuous": {"interval": "31s"}}}), "from 1s to 30s"),
        (json!({"backup": {"to": URL, "continuous": {"workers": 65}}}), "continuous.workers"),
        (json!({"backup": {"to": URL, "continuous": {"keepDays": 0}}}), "continuous.keepDays"),
        (json!({"restore": {"from": URL, "workers": 0}}), "restore.workers"),
        (json!({"restore": {"from": URL, "until": "2026-03-01T12:00:00"}}), "time zone"),
        (json!({"restore": {"from": URL, "until": until, "follow": true}}), "remove follow"),
        (json!({"restore": {"from": URL, "until": until, "onlyMissing": true}}), "onlyMissing"),
        (json!({"restore": {"from": "s3://backups/demo/latest", "until": until}}), "directory"),
        (json!({"restore": {"from": "redis://old", "until": until}}), "directory"),
    ] {
        let error = check_backups(&cluster(&spec)).unwrap_err().to_string();
        assert!(error.contains(expected), "{spec}: {error}");
    }
}
