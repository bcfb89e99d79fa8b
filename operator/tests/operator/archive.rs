//! Tests the continuous archive across reconciliations: its Job, its status, the fence, and restores from it.

use crate::backups::{JobsWorld, UID, arguments, at, cluster, job, report_data_loss};
use annulus_operator::build::{JobPurpose, is_closed_to_clients};
use annulus_operator::crd::{ArchiveStatus, JobPhase, LostData, RingStatus};
use annulus_operator::jobs::may_have_jobs;
use annulus_operator::metrics::{ClusterLabels, Metrics};
use annulus_operator::validate::{check_backups, has_only_manual_backups, ineffective_fields, validate};
use dynamo::ring::Policy;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use serde_json::{Value, json};

const URL: &str = "s3://backups/demo";

/// Returns a cluster whose archiver has just been created.
fn archiving() -> JobsWorld {
    let mut world = JobsWorld::with_ring(&json!({"backup": {"to": URL, "continuous": {}}}));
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

fn variable(job: &Job, name: &str) -> Option<String> {
    let pod = job.spec.clone()?.template.spec?;
    pod.containers[0].env.iter().flatten().find(|variable| variable.name == name)?.value.clone()
}

#[test]
fn continuous_without_a_value_enables_the_archive() {
    let (absent, null) = (json!({"backup": {"to": URL}}), json!({"backup": {"to": URL, "continuous": null}}));
    // A client-side `kubectl apply` leaves the null only in its annotation.
    for (spec, applied, is_archived) in [(&null, &absent, true), (&absent, &null, true), (&absent, &absent, false)]
    {
        let (mut world, applied) = (JobsWorld::with_ring(spec), json!({"spec": applied}).to_string());
        world.cluster.annotations_mut().insert("kubectl.kubernetes.io/last-applied-configuration".into(), applied);
        assert_eq!((world.reconcile().create.len(), policy(&world).key_log), (is_archived.into(), is_archived));
        assert_eq!(has_only_manual_backups(&world.cluster), !is_archived);
    }
}

#[test]
fn archiver_is_told_of_a_data_loss_until_it_is_confirmed() {
    let mut world = archiving();
    report_data_loss(&mut world, LostData::default());
    let plan = world.reconcile();
    assert_eq!((variable(&plan.create[0], "ANNULUS_LOST_AT"), plan.delete.len()), (Some(at(100).to_string()), 1));
    world.cluster.annotations_mut().insert("annulus.dev/give-up".to_owned(), UID.to_owned());
    assert_eq!(variable(&world.reconcile().create[0], "ANNULUS_LOST_AT"), None);
}

#[test]
fn discard_starts_a_new_restore() {
    let restore =
        |discard| job(&cluster(&json!({"restore": {"from": URL, "discard": discard}})), JobPurpose::Restore);
    let (plain, discarding) = (restore(None), restore(Some(UID)));
    assert_eq!(plain.name_any(), "demo-restore-e4c4fc06", "an upgrade must not replace a running restore");
    assert_ne!(plain.name_any(), discarding.name_any());
    assert_eq!([plain, discarding].map(|job| variable(&job, "ANNULUS_RESTORE_DISCARD")), [None, Some(UID.into())]);
}

#[test]
fn restore_checks_the_own_backup_directory_if_its_pod_can_read_it() {
    for (from, to, backup_secret, expected) in [
        (URL, URL, "keys", Some(URL)),
        (URL, "s3://backups/new", "other", None),
        ("pvc://archive/old", "pvc://archive/new", "other", Some("file:///backup/new")),
        ("pvc://archive/old", "pvc://another/new", "keys", None),
        (URL, "pvc://archive/new", "keys", None),
    ] {
        let (restore, backup) =
            (json!({"from": from, "secretName": "keys"}), json!({"to": to, "secretName": backup_secret}));
        let cluster = cluster(&json!({"restore": restore, "backup": backup}));
        assert_eq!((check_backups(&cluster), ineffective_fields(&cluster, None)), (Ok(()), None));
        assert_eq!(
            variable(&job(&cluster, JobPurpose::Restore), "ANNULUS_BACKUP_TO").as_deref(),
            expected,
            "{to}"
        );
    }
}

#[test]
fn request_passes_its_selection_as_flags_and_gets_a_temporary_volume() {
    let mut world = JobsWorld::with_ring(&json!({"backup": {"to": URL}}));
    let restore = json!({"from": "_archive", "keys": "*", "databases": [8, 9], "dryRun": true, "until": "2026-03-01T13:00:00.123+01:00"});
    world.set_request(&json!({"id": "a", "command": {"restore": restore}}));
    let restore = job(&world.cluster, JobPurpose::Request);
    let (directory, template) = (variable(&restore, "TMPDIR").unwrap(), restore.spec.unwrap().template);
    assert_eq!(
        arguments(&template)[1..7].join(" "),
        format!(
            "--from={URL}/_archive --keys=* --database=8 --database=9 --dry-run --until=2026-03-01T12:00:00.123Z"
        )
    );
    let mounts = template.spec.unwrap().containers.remove(0).volume_mounts.unwrap();
    assert!(mounts.iter().any(|mount| mount.mount_path == directory));

    world.set_request(&json!({"id": "b", "command": {"backups": {"check": true}}}));
    let list = job(&world.cluster, JobPurpose::Request);
    assert!(variable(&list, "ANNULUS_LIST_ALL").is_some());
    assert_eq!(arguments(&list.spec.unwrap().template)[2..], ["--check"]);
}

#[test]
fn archiver_starts_after_the_initial_restore() {
    let backup = json!({"to": URL, "continuous": {"interval": "2s", "keepDays": 3, "workers": 8}});
    let mut world = JobsWorld::new(&json!({"backup": backup, "restore": {"from": URL}}));
    world.reconcile();
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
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
