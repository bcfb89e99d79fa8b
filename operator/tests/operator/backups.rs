//! Tests backups and restores across reconciliations: each runs once, and the status reports it.

use annulus_operator::build::{Defaults, Purpose, REQUEST, build, clients_wait, knows_loss};
use annulus_operator::crd::{
    BackupStatus, JobPhase, JobStatus, KeyValueCluster, KeyValueClusterStatus, LostData, RingStatus,
};
use annulus_operator::events;
use annulus_operator::jobs::{Asked, JobPlan, JobReport, may_have_jobs, plan, report};
use annulus_operator::observe::{SeenJob, SeenJobs};
use annulus_operator::validate::check_backups;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use serde_json::{Value, json};

pub const UID: &str = "0b7b2b4e-6d3f-4f0a-9f57-0d8a5b0c1d2e";

pub fn cluster(spec: &Value) -> KeyValueCluster {
    serde_json::from_value(json!({
        "apiVersion": "annulus.dev/v1alpha1", "kind": "KeyValueCluster",
        "metadata": {"name": "demo", "namespace": "shop", "uid": UID, "generation": 1}, "spec": spec,
    }))
    .unwrap()
}

pub fn defaults() -> Defaults {
    Defaults { node_image: Some("node:1".to_owned()), operator_namespace: "system".to_owned(), user: Some(65532) }
}

pub fn at(second: i64) -> Timestamp {
    Timestamp::from_second(1_800_000_000 + second).unwrap()
}

pub fn arguments(template: &PodTemplateSpec) -> Vec<String> {
    template.spec.as_ref().unwrap().containers[0].args.clone().unwrap()
}

pub fn job(cluster: &KeyValueCluster, purpose: Purpose) -> Job {
    Asked::of(cluster, &defaults()).jobs[&purpose].clone()
}

/// A simulation of Jobs: plans are applied in memory, and the test decides how each Job finishes.
pub struct World {
    pub cluster: KeyValueCluster,
    pub seen: SeenJobs,
    second: i64,
}

impl World {
    pub fn new(spec: &Value) -> Self {
        Self { cluster: cluster(spec), seen: SeenJobs::default(), second: 0 }
    }

    pub fn with_ring(spec: &Value) -> Self {
        let mut world = Self::new(spec);
        world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
        world
    }

    pub fn status(&mut self) -> &mut KeyValueClusterStatus {
        self.cluster.status.get_or_insert_default()
    }

    /// Runs one reconciliation, without any state other than the objects.
    pub fn round(&mut self) -> JobPlan {
        self.second += 1;
        if !may_have_jobs(&self.cluster) {
            return JobPlan::default();
        }
        let asked = Asked::of(&self.cluster, &defaults());
        let has_ring = self.status().ring.is_some();
        let plan = plan(&self.cluster, &asked, &self.seen, has_ring, false);
        let controlled = |job: &Job| job.spec.as_ref().unwrap().ttl_seconds_after_finished.is_none();
        for job in &plan.create {
            let task = job.labels()["annulus.dev/task"].clone();
            let made = SeenJob::made(job.name_any());
            let knows_loss = knows_loss(job);
            self.seen.jobs.push(SeenJob { task, once: controlled(job), uid: job.name_any(), knows_loss, ..made });
        }
        if let Some(cron_job) = &plan.cron_job {
            self.seen.cron_job = Some(cron_job.annotations().get("annulus.dev/built-from").cloned());
        }
        let said = report(&self.cluster, &asked, &self.seen, at(self.second));
        self.seen.jobs.retain(|job| !plan.delete.iter().any(|(name, _)| *name == job.name));
        if plan.remove_cron_job {
            self.seen.cron_job = None;
        }
        let JobReport { backup, restore, request } = said;
        let status = self.status();
        (status.backup, status.restore, status.request) = (backup, restore, request);
        plan
    }

    /// Finishes all running Jobs with this phase and message.
    pub fn end(&mut self, phase: JobPhase, message: &str) {
        self.second += 1;
        let now = Some(Time(at(self.second)));
        for job in self.seen.jobs.iter_mut().filter(|job| !job.status.phase.is_final()) {
            let message = Some(message.to_owned());
            job.status =
                JobStatus { phase, message, keys: Some(7), finished_at: now.clone(), ..job.status.clone() };
        }
    }

    pub fn names(&self) -> Vec<String> {
        self.seen.jobs.iter().map(|job| job.name.clone()).collect()
    }

    fn ask(&mut self, request: &Value) {
        self.cluster.annotations_mut().insert(REQUEST.to_owned(), request.to_string());
    }
}

#[test]
fn new_backup_name_triggers_one_backup_even_if_its_job_is_deleted() {
    let mut world = World::with_ring(&json!({"backup": {"to": "s3://backups/demo", "now": "one"}}));
    assert_eq!(world.round().create.len(), 1);
    assert_eq!(world.round().create.len(), 0, "it runs");
    assert!(world.status().backup.as_ref().unwrap().running.is_some());
    world.end(JobPhase::Succeeded, "");
    world.round();
    let backup = world.status().backup.clone().unwrap();
    assert_eq!((backup.last_success.unwrap().keys, backup.running), (Some(7), None));
    world.seen.jobs.clear();
    assert_eq!(world.round().create.len(), 0, "it was done");
    assert!(world.status().backup.as_ref().unwrap().last_success.is_some(), "what came of it is not forgotten");

    let names = |world: &mut World, name: &str| {
        world.cluster.spec.backup.as_mut().unwrap().now = Some(name.to_owned());
        world.round();
        world.names()
    };
    let two = names(&mut world, "two");
    world.end(JobPhase::Failed, "no space");
    world.round();
    assert_eq!(
        world.status().backup.as_ref().unwrap().last_failure.as_ref().unwrap().message.as_deref(),
        Some("no space")
    );
    let one = names(&mut world, "one");
    assert!(two.len() == 1 && one.len() == 1 && one != two, "another name makes another, also one from before");
}

#[test]
fn due_time_advances_only_after_a_successful_backup() {
    let spec = json!({"backup": {"to": "s3://backups/demo", "schedule": "0 * * * *"}});
    let mut world = World::with_ring(&spec);
    assert!(world.round().cron_job.is_some());
    assert!(world.round().cron_job.is_none(), "it is there");
    let hour =
        |world: &mut World| world.status().backup.as_ref().unwrap().due.as_ref().unwrap().0.as_second() / 3600;
    let first = hour(&mut world);
    let began = Time(at(3600));
    let status = JobStatus { started_at: Some(began), ..JobStatus::default() };
    world.seen.jobs.push(SeenJob {
        task: "backup".to_owned(),
        name: "demo-backup-1".to_owned(),
        status,
        ..SeenJob::default()
    });
    world.end(JobPhase::Failed, "");
    world.round();
    assert_eq!(hour(&mut world), first, "one that failed is none");
    world.seen.jobs[0].status.phase = JobPhase::Succeeded;
    world.round();
    assert_eq!(hour(&mut world), first + 1);

    world.cluster.spec.backup.as_mut().unwrap().keep = Some(3);
    assert!(world.round().cron_job.is_some(), "it is changed with the spec");
    world.cluster.spec.backup = None;
    assert!(world.round().remove_cron_job);
    world.round();
    assert!(world.status().backup.is_none() && !may_have_jobs(&world.cluster));
}

#[test]
fn no_backup_is_due_during_the_initial_restore() {
    let mut world = World::new(&json!({
        "backup": {"to": "s3://backups/demo", "schedule": "0 * * * *"}, "restore": {"from": "redis://old"},
    }));
    world.round();
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    let due = |world: &mut World| {
        world.round();
        world.status().backup.as_ref().unwrap().due.as_ref().map(|due| due.0)
    };
    assert_eq!(due(&mut world), None);
    // The restore takes a day.
    world.second += 24 * 3600;
    assert_eq!(due(&mut world), None);
    world.end(JobPhase::Succeeded, "");
    world.round();
    assert!(due(&mut world).unwrap() > at(24 * 3600), "not one of the day before");
}

#[test]
fn clients_are_blocked_until_the_initial_restore_completes() {
    let mut world = World::new(&json!({"restore": {"from": "s3://backups/demo/latest"}}));
    assert!(clients_wait(&world.cluster));
    assert_eq!(world.round().create.len(), 0, "there is nothing to restore into");
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    assert_eq!(world.round().create.len(), 1);
    assert!(clients_wait(&world.cluster));
    let selector = build(&world.cluster, &defaults(), None).client_service.spec.unwrap().selector.unwrap();
    assert!(selector.len() > 3, "it selects no pod");
    world.end(JobPhase::Succeeded, "");
    world.round();
    assert!(!clients_wait(&world.cluster) && !may_have_jobs(&world.cluster));

    // The restore does not run again if `spec.restore` stays in the manifest and its Job is deleted.
    world.seen.jobs.clear();
    world.cluster.spec.restore.as_mut().unwrap().from = "s3://backups/demo/other".to_owned();
    assert_eq!(world.round().create.len(), 0);
    assert!(!clients_wait(&world.cluster));
}

/// For example, because the operator lacks permission to read Jobs.
#[test]
fn clients_are_blocked_even_if_the_restore_cannot_start() {
    let mut world = World::new(&json!({"restore": {"from": "s3://backups/demo/latest"}}));
    let status = JobReport::before(&world.cluster).added_to(KeyValueClusterStatus::default());
    let ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    world.cluster.status = Some(KeyValueClusterStatus { ring, ..status });
    assert!(clients_wait(&world.cluster));
}

/// Adding `spec.restore` must neither cause an outage nor reinitialize the cluster.
#[test]
fn restore_does_not_block_clients_of_a_serving_cluster() {
    let mut world = World::with_ring(&json!({"restore": {"from": "s3://backups/demo/latest"}}));
    assert!(!clients_wait(&world.cluster));
    assert_eq!(world.round().create.len(), 1, "the program knows whether the cluster is empty");
    world.end(JobPhase::Failed, "the cluster holds 7 keys");
    world.round();
    let restore = world.status().restore.clone().unwrap();
    assert_eq!(restore.job.message.as_deref(), Some("the cluster holds 7 keys"));
    assert!(!clients_wait(&world.cluster));
    assert_eq!(world.round().create.len(), 0);
}

#[test]
fn failed_restore_is_retried_after_spec_fix_or_job_deletion() {
    let mut world = World::new(&json!({"restore": {"from": "s3://backups/dmeo/latest"}}));
    world.status().ring = None;
    world.round();
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    world.round();
    world.end(JobPhase::Failed, "no such backup");
    world.round();
    assert!(clients_wait(&world.cluster), "what it holds is not what was asked for");
    world.seen.jobs.clear();
    assert_eq!(world.round().create.len(), 1, "a person has deleted it");
    world.cluster.spec.restore.as_mut().unwrap().from = "s3://backups/demo/latest".to_owned();
    let plan = world.round();
    assert_eq!((plan.create.len(), plan.delete.len()), (0, 1), "the earlier one is not to go on");
    assert_eq!(world.round().create.len(), 1);
    world.cluster.spec.restore = None;
    assert_eq!(world.round().delete.len(), 1);
    assert!(clients_wait(&world.cluster), "its pod may still write");
    world.round();
    assert!(!clients_wait(&world.cluster) && world.status().restore.is_none());
}

/// Otherwise both would write to the cluster concurrently.
#[test]
fn restore_waits_for_the_pod_of_the_previous_restore() {
    let mut world = World::new(&json!({"restore": {"from": "s3://backups/demo/damaged"}}));
    world.round();
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    world.round();
    world.seen.restoring = world.names();
    assert_eq!(world.round().delete.len(), 0, "its own pod is in no way");
    world.cluster.spec.restore.as_mut().unwrap().from = "s3://backups/demo/good".to_owned();
    let plan = world.round();
    assert_eq!((plan.create.len(), plan.delete.len()), (0, 1));
    assert_eq!(world.round().create.len(), 0);
    let said = world.status().restore.clone().unwrap().job.message.unwrap();
    assert!(said.contains("earlier restore"), "{said}");
    world.seen.restoring.clear();
    assert_eq!(world.round().create.len(), 1);
}

#[test]
fn restore_may_delete_existing_keys_only_while_clients_are_blocked() {
    let anew = |cluster: &KeyValueCluster, purpose| {
        let template = job(cluster, purpose).spec.unwrap().template.spec.unwrap();
        let mut env = template.containers[0].env.clone().unwrap().into_iter();
        env.any(|variable| variable.name == "ANNULUS_RESTORE_ANEW" && variable.value.as_deref() == Some("true"))
    };
    let mut world = World::new(&json!({"restore": {"from": "s3://backups/demo/latest"}}));
    let restore = json!({"from": "s3://backups/demo/latest", "keys": "*"});
    world.ask(&json!({"id": "a", "command": {"restore": restore}}));
    assert!(anew(&world.cluster, Purpose::Restore) && !anew(&world.cluster, Purpose::Request));
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    assert!(!anew(&world.cluster, Purpose::Restore), "it has served before");
}

/// Otherwise Kubernetes would wait forever for the pod, which would block its Job and all later scheduled backups.
#[test]
fn backup_on_a_lost_host_is_aborted() {
    let mut world = World::with_ring(&json!({"backup": {"to": "s3://backups/demo", "now": "one"}}));
    world.round();
    world.seen.jobs.push(SeenJob {
        task: "backup".to_owned(),
        name: "demo-backup-1".to_owned(),
        status: JobStatus { job: "demo-backup-1".to_owned(), ..JobStatus::default() },
        ..SeenJob::default()
    });
    world.seen.jobs.iter_mut().for_each(|job| job.is_lost = true);
    assert_eq!(world.round().delete.len(), 2);
    assert_eq!(world.round().create.len(), 0, "its pod may still write into the folder of that name");
    let backup = world.status().backup.clone().unwrap();
    assert!(backup.running.is_none());
    assert!(backup.last_failure.unwrap().message.unwrap().contains("the host of its pod"));

    // A restore is not aborted, because its pod and its replacement could write to the cluster concurrently.
    let mut world = World::new(&json!({"restore": {"from": "s3://backups/demo/latest"}}));
    world.round();
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    world.round();
    world.seen.jobs[0].is_lost = true;
    assert_eq!(world.round().delete.len(), 0);
}

/// Otherwise a backup of the remaining data would look complete.
#[test]
fn backups_after_data_loss_are_marked_and_last_good_one_is_remembered() {
    let mut world = World::with_ring(&json!({
        "backup": {"to": "s3://backups/demo", "schedule": "0 3 * * *", "now": "whole", "keep": 2, "keepDays": 30},
    }));
    world.round();
    world.end(JobPhase::Succeeded, "");
    world.seen.jobs[0].status.name = Some("whole".to_owned());
    world.round();
    let now = |world: &mut World, name: &str| {
        world.cluster.spec.backup.as_mut().unwrap().now = Some(name.to_owned());
        world.round()
    };
    now(&mut world, "under-way");
    let lost = |world: &mut World| {
        let last_backup = world.cluster.last_backup();
        lose(world, LostData { last_backup, ..LostData::default() });
    };
    lost(&mut world);
    let plan = world.round();
    assert_eq!(plan.delete.len(), 1, "it holds some data from before, and none of the rest");
    let template = plan.cron_job.unwrap().spec.unwrap().job_template.spec.unwrap().template;
    assert_eq!(arguments(&template)[2..4], ["--keep=2", "--keep-days=30"]);
    let env = serde_json::to_value(&template.spec.unwrap().containers[0].env).unwrap();
    for (name, value) in [("ANNULUS_AFTER_LOSS", "true"), ("ANNULUS_LOST_AT", "2027-01-15T08:01:40Z")] {
        assert!(env.as_array().unwrap().contains(&json!({"name": name, "value": value})), "{env}");
    }
    let failure = world.status().backup.clone().unwrap().last_failure.unwrap();
    assert!(failure.message.unwrap().contains("data was lost while it ran"));

    assert!(knows_loss(&now(&mut world, "rest").create[0]));
    assert_eq!(world.round().delete.len(), 0);
    world.end(JobPhase::Succeeded, "");
    let rest = world.seen.jobs.last_mut().unwrap();
    (rest.status.name, rest.status.after_loss) = (Some("rest".to_owned()), true);
    // Each reconciliation rewrites the status, which must keep the last backup from before the loss.
    for _ in 0..2 {
        world.round();
        lost(&mut world);
        assert_eq!(world.cluster.last_backup().unwrap().name.as_deref(), Some("whole"));
    }

    // The status reports a confirmed loss until the next reconciliation, but a backup requested right away is not marked.
    world.cluster.annotations_mut().insert("annulus.dev/give-up".to_owned(), UID.to_owned());
    world.status().backup_before_loss = Some("whole".to_owned());
    let job = now(&mut world, "whole-again").create.remove(0);
    assert!(!knows_loss(&job));
    let env = serde_json::to_value(&job.spec.unwrap().template.spec.unwrap().containers[0].env).unwrap();
    assert!(env.as_array().unwrap().contains(&json!({"name": "ANNULUS_BEFORE_LOSS", "value": "whole"})), "{env}");
}

/// An earlier release neither records the last backup before a loss nor marks later backups.
#[test]
fn unmarked_backup_after_data_loss_is_not_taken_for_the_last_good_one() {
    for (second, expected) in [(99, Some("unmarked")), (101, None)] {
        let mut world = World::with_ring(&json!({"backup": {"to": "s3://backups/demo"}}));
        let (name, finished_at) = (Some("unmarked".to_owned()), Some(Time(at(second))));
        let last_success = Some(JobStatus { name, finished_at, ..JobStatus::default() });
        world.status().backup = Some(BackupStatus { last_success, ..BackupStatus::default() });
        lose(&mut world, LostData::default());
        assert_eq!(world.cluster.last_backup().and_then(|backup| backup.name).as_deref(), expected);
    }
}

/// Makes the status report data loss since second 100.
fn lose(world: &mut World, lost: LostData) {
    let condition = json!({
        "type": "DataLost", "status": "True", "reason": "", "message": "", "lastTransitionTime": at(100).to_string(),
    });
    world.status().conditions = vec![serde_json::from_value(condition).unwrap()];
    world.status().lost_data = Some(LostData { incarnations: vec![UID.to_owned()], ..lost });
}

#[test]
fn failed_restore_requires_manual_action() {
    let mut world = World::new(&json!({"restore": {"from": "redis://old"}}));
    world.round();
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    let waiting = |world: &mut World| {
        world.round();
        JobReport::before(&world.cluster).waiting(&world.cluster).pop().unwrap()
    };
    let reason = waiting(&mut world);
    assert_eq!((reason.code(), reason.needs_help()), ("Restoring", false));
    world.end(JobPhase::Failed, "WRONGPASS.");
    let reason = waiting(&mut world);
    assert_eq!((reason.code(), reason.needs_help()), ("RestoreFailed", true));
    assert!(
        reason.to_string().starts_with("redis://old was not restored: WRONGPASS. Clients are blocked"),
        "{reason}"
    );
    world.end(JobPhase::Succeeded, "");
    world.seen.jobs[0].status.phase = JobPhase::Succeeded;
    world.round();
    assert_eq!(JobReport::before(&world.cluster).waiting(&world.cluster), []);
}

#[test]
fn only_missing_restore_keeps_existing_keys() {
    let mut world = World::new(&json!({"restore": {"from": "s3://backups/demo/latest"}}));
    let whole = job(&world.cluster, Purpose::Restore);
    world.cluster.spec.restore.as_mut().unwrap().only_missing = true;
    let restore = json!({"from": "s3://backups/demo/latest", "keys": "*", "onlyMissing": true});
    world.ask(&json!({"id": "a", "command": {"restore": restore}}));
    let words =
        [(Purpose::Restore, vec!["--only-missing"]), (Purpose::Request, vec!["--keys=*", "--only-missing"])];
    for (purpose, words) in words {
        let job = job(&world.cluster, purpose);
        assert_ne!(job.name_any(), whole.name_any(), "it is another one");
        let template = job.spec.unwrap().template;
        assert_eq!(arguments(&template)[2..2 + words.len()], words[..]);
        let env = template.spec.unwrap().containers[0].env.clone().unwrap();
        assert!(env.iter().all(|variable| variable.name != "ANNULUS_RESTORE_ANEW"), "that removes all keys");
    }
}

#[test]
fn request_is_executed_once() {
    let mut world = World::with_ring(&json!({"backup": {"to": "s3://backups/demo", "secretName": "keys"}}));
    let restore = json!({"from": "before-2.0", "keys": "cart:*"});
    world.ask(&json!({"id": "a", "command": {"restore": restore}}));
    let plan = world.round();
    let template = plan.create[0].spec.clone().unwrap().template;
    assert_eq!(arguments(&template)[..3], ["restore", "--from=s3://backups/demo/before-2.0", "--keys=cart:*"]);
    let container = &template.spec.unwrap().containers[0];
    assert_eq!(container.env_from.as_ref().unwrap()[0].secret_ref.as_ref().unwrap().name, "keys");
    assert!(!clients_wait(&world.cluster));
    world.end(JobPhase::Succeeded, "");
    world.round();
    world.seen.jobs.clear();
    assert_eq!(world.round().create.len(), 0, "it would overwrite what was written since");
    let request = world.status().request.clone().unwrap();
    assert_eq!((request.id.as_str(), request.job.phase), ("a", JobPhase::Succeeded));

    world.ask(&json!({"id": "b", "command": {"backup": {}}}));
    world.round();
    world.seen.jobs.clear();
    world.round();
    let request = world.status().request.clone().unwrap();
    assert_eq!((request.id.as_str(), request.job.phase), ("b", JobPhase::Failed), "somebody has deleted its Job");
}

#[test]
fn secret_of_a_request_overrides_that_of_the_spec() {
    for command in [
        json!({"restore": {"from": "latest", "keys": "*", "secretName": "other"}}),
        json!({"backups": {"secretName": "other"}}),
    ] {
        let mut world = World::with_ring(&json!({"backup": {"to": "s3://backups/demo", "secretName": "keys"}}));
        world.ask(&json!({"id": "a", "command": command}));
        let pod = json!(job(&world.cluster, Purpose::Request).spec.unwrap().template.spec);
        assert_eq!(pod["containers"][0]["envFrom"], json!([{"secretRef": {"name": "other"}}]), "{command}");
    }
}

#[test]
fn invalid_request_fails_with_a_reason() {
    let mut world = World::with_ring(&json!({}));
    for (command, expected) in [
        (json!({"backup": {}}), "no spec.backup"),
        (json!({"backups": {"at": "ftp://x/y"}}), "is not s3://"),
        (json!({"restore": {"from": "latest", "keys": "*"}}), "no spec.backup"),
        (json!({"destroy": {}}), "unknown variant"),
    ] {
        world.ask(&json!({"id": expected, "command": command}));
        assert_eq!(world.round().create.len(), 0);
        let job = world.status().request.clone().unwrap().job;
        assert!(job.phase == JobPhase::Failed && job.message.unwrap().contains(expected), "{command}");
        assert!(!may_have_jobs(&world.cluster));
    }
}

#[test]
fn finished_job_produces_one_event() {
    let mut world = World::with_ring(&json!({"backup": {"to": "s3://backups/demo", "now": "one"}}));
    world.round();
    let before = JobReport::before(&world.cluster);
    world.end(JobPhase::Failed, "the bucket does not exist");
    world.round();
    let after = JobReport::before(&world.cluster);
    let told = events::of_jobs(&before, &after);
    assert_eq!(told.len(), 1);
    assert!(told[0].note.as_ref().unwrap().contains("the bucket does not exist"));
    assert!(events::of_jobs(&after, &after).is_empty());
}

#[test]
fn invalid_backup_settings_name_the_field() {
    for (spec, expected) in [
        (json!({"backup": {"to": "http://x/y"}}), "spec.backup.to"),
        (json!({"backup": {"to": "s3://x1/y", "schedule": "0 25 * * *"}}), "spec.backup.schedule"),
        (json!({"backup": {"to": "s3://x1/y", "keep": 0}}), "spec.backup.keep"),
        (json!({"backup": {"to": "s3://x1/y", "keepDays": 0}}), "spec.backup.keepDays"),
        (json!({"backup": {"to": "s3://x1/y", "now": "a/b"}}), "spec.backup.now"),
        (json!({"restore": {"from": "latest"}}), "spec.restore.from"),
        (json!({"restore": {"from": "redis://old", "onlyMissing": true}}), "remove onlyMissing"),
        (json!({"restore": {"from": "redis://old", "follow": true}}), "spec.restore.follow"),
        (json!({"restore": {"from": "s3://x1/dump.rdb", "follow": true}}), "spec.restore.follow"),
        (json!({"restore": {"from": "s3://x1/y", "follow": true, "onlyMissing": true}}), "spec.restore.follow"),
    ] {
        let error = check_backups(&cluster(&spec)).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
