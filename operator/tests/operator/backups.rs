//! Tests backups and restores across reconciliations: each backup or restore runs once, and the status reports its outcome.
//!
//! The operator runs a Job for a new name in `spec.backup.now`, for `spec.restore`, and for a *request*: a command that
//! `kubectl annulus` writes to an annotation. A cluster gets `status.ring` once it has been formed. If a cluster has `spec.restore`
//! before then, that is its *initial restore*, and clients are blocked until it completes.

use annulus_operator::build::{
    Defaults, JobPurpose, REQUEST_ANNOTATION, build, is_awaiting_restore, marks_data_loss,
};
use annulus_operator::crd::{
    BackupStatus, JobPhase, JobStatus, KeyValueCluster, KeyValueClusterStatus, LostData, RingStatus,
};
use annulus_operator::events;
use annulus_operator::jobs::{
    DesiredJobs, JobPlan, JobReport, may_have_jobs, plan, plan_for_invalid_spec, report,
};
use annulus_operator::observe::{ObservedJob, ObservedJobs, StallDetector};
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

/// Returns the time `second` seconds after the start of the simulation, which is 2027-01-15T08:00:00Z.
pub fn at(second: i64) -> Timestamp {
    Timestamp::from_second(1_800_000_000 + second).unwrap()
}

pub fn arguments(template: &PodTemplateSpec) -> Vec<String> {
    template.spec.as_ref().unwrap().containers[0].args.clone().unwrap()
}

/// Returns the Job that the operator would create for this purpose.
pub fn job(cluster: &KeyValueCluster, purpose: JobPurpose) -> Job {
    DesiredJobs::of(cluster, &defaults()).jobs[&purpose].clone()
}

/// A simulation of Jobs: plans are applied in memory, and the test decides how each Job finishes.
pub struct JobsWorld {
    pub cluster: KeyValueCluster,
    pub observed: ObservedJobs,
    /// The simulated clock, as an argument for `at`.
    pub second: i64,
    stalls: StallDetector,
}

impl JobsWorld {
    pub fn new(spec: &Value) -> Self {
        Self {
            cluster: cluster(spec),
            observed: ObservedJobs::default(),
            second: 0,
            stalls: StallDetector::default(),
        }
    }

    pub fn with_ring(spec: &Value) -> Self {
        let mut world = Self::new(spec);
        world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
        world
    }

    pub fn status(&mut self) -> &mut KeyValueClusterStatus {
        self.cluster.status.get_or_insert_default()
    }

    /// Runs one reconciliation: plans, applies the plan to `observed`, and updates the status. Returns the plan.
    pub fn reconcile(&mut self) -> JobPlan {
        self.second += 1;
        if !may_have_jobs(&self.cluster) {
            return JobPlan::default();
        }
        self.observed.at = at(self.second);
        self.stalls.update(&mut self.observed.jobs, at(self.second));
        let desired = DesiredJobs::of(&self.cluster, &defaults());
        let has_ring = self.status().ring.is_some();
        let is_resync_due = false;
        let plan = match check_backups(&self.cluster) {
            Ok(()) => plan(&self.cluster, &desired, &self.observed, has_ring, is_resync_due),
            Err(_) => plan_for_invalid_spec(&self.cluster, &self.observed),
        };
        // The Job of a request has a TTL. A Job for `spec.backup.now` or `spec.restore` has none.
        let is_from_spec = |job: &Job| job.spec.as_ref().unwrap().ttl_seconds_after_finished.is_none();
        for job in &plan.create {
            let task = job.labels()["annulus.dev/task"].clone();
            let mut created = ObservedJob::just_created(job.name_any());
            created.status.started_at = Some(Time(at(self.second)));
            let marks_data_loss = marks_data_loss(job);
            self.observed.jobs.push(ObservedJob {
                task,
                is_from_spec: is_from_spec(job),
                uid: job.name_any(),
                spec: job.spec.clone(),
                marks_data_loss,
                ..created
            });
        }
        if let Some(cron_job) = &plan.cron_job {
            self.observed.cron_job_fingerprint =
                Some(cron_job.annotations().get("annulus.dev/built-from").cloned());
        }
        let job_report = report(&self.cluster, &desired, &self.observed, at(self.second));
        self.observed.jobs.retain(|job| !plan.delete.iter().any(|(name, _)| *name == job.name));
        if plan.remove_cron_job {
            self.observed.cron_job_fingerprint = None;
        }
        let JobReport { backup, restore, request } = job_report;
        let status = self.status();
        (status.backup, status.restore, status.request) = (backup, restore, request);
        plan
    }

    /// Finishes all running Jobs with this phase and message.
    pub fn finish_jobs(&mut self, phase: JobPhase, message: &str) {
        self.second += 1;
        let now = Some(Time(at(self.second)));
        for job in self.observed.jobs.iter_mut().filter(|job| !job.status.phase.is_final()) {
            let message = Some(message.to_owned());
            job.status =
                JobStatus { phase, message, keys: Some(7), finished_at: now.clone(), ..job.status.clone() };
        }
    }

    /// Returns the names of the existing Jobs.
    pub fn names(&self) -> Vec<String> {
        self.observed.jobs.iter().map(|job| job.name.clone()).collect()
    }

    pub fn set_request(&mut self, request: &Value) {
        self.cluster.annotations_mut().insert(REQUEST_ANNOTATION.to_owned(), request.to_string());
    }
}

#[test]
fn new_backup_name_triggers_one_backup_even_if_its_job_is_deleted() {
    let mut world = JobsWorld::with_ring(&json!({"backup": {"to": "s3://backups/demo", "now": "one"}}));
    assert_eq!(world.reconcile().create.len(), 1);
    assert_eq!(world.reconcile().create.len(), 0, "the Job is already running");
    assert!(world.status().backup.as_ref().unwrap().running.is_some());
    world.finish_jobs(JobPhase::Succeeded, "");
    world.reconcile();
    let backup = world.status().backup.clone().unwrap();
    assert_eq!((backup.last_success.unwrap().keys, backup.running), (Some(7), None));
    world.observed.jobs.clear();
    assert_eq!(world.reconcile().create.len(), 0, "the backup has already run");
    assert!(world.status().backup.as_ref().unwrap().last_success.is_some(), "the result stays in the status");

    let request_backup = |world: &mut JobsWorld, name: &str| {
        world.cluster.spec.backup.as_mut().unwrap().now = Some(name.to_owned());
        world.reconcile();
        world.names()
    };
    let jobs_for_two = request_backup(&mut world, "two");
    world.finish_jobs(JobPhase::Failed, "no space");
    world.reconcile();
    assert_eq!(
        world.status().backup.as_ref().unwrap().last_failure.as_ref().unwrap().message.as_deref(),
        Some("no space")
    );
    let jobs_for_one = request_backup(&mut world, "one");
    assert!(
        jobs_for_two.len() == 1 && jobs_for_one.len() == 1 && jobs_for_one != jobs_for_two,
        "each name change starts a backup, even with a reused name"
    );
}

#[test]
fn due_time_advances_only_after_a_successful_backup() {
    let spec = json!({"backup": {"to": "s3://backups/demo", "schedule": "0 * * * *"}});
    let mut world = JobsWorld::with_ring(&spec);
    assert!(world.reconcile().cron_job.is_some());
    assert!(world.reconcile().cron_job.is_none(), "the CronJob already exists");
    let due_hour =
        |world: &mut JobsWorld| world.status().backup.as_ref().unwrap().due.as_ref().unwrap().0.as_second() / 3600;
    let first_due_hour = due_hour(&mut world);
    let started = Time(at(3600));
    let status = JobStatus { started_at: Some(started), ..JobStatus::default() };
    world.observed.jobs.push(ObservedJob {
        task: "backup".to_owned(),
        name: "demo-backup-1".to_owned(),
        status,
        ..ObservedJob::default()
    });
    world.finish_jobs(JobPhase::Failed, "");
    world.reconcile();
    assert_eq!(due_hour(&mut world), first_due_hour, "a failed backup does not count");
    world.observed.jobs[0].status.phase = JobPhase::Succeeded;
    world.reconcile();
    assert_eq!(due_hour(&mut world), first_due_hour + 1);

    world.cluster.spec.backup.as_mut().unwrap().keep = Some(3);
    assert!(world.reconcile().cron_job.is_some(), "the CronJob is updated with the spec");
    world.cluster.spec.backup = None;
    assert!(world.reconcile().remove_cron_job);
    world.reconcile();
    assert!(world.status().backup.is_none() && !may_have_jobs(&world.cluster));
}

#[test]
fn no_backup_is_due_during_the_initial_restore() {
    let mut world = JobsWorld::new(&json!({
        "backup": {"to": "s3://backups/demo", "schedule": "0 * * * *"}, "restore": {"from": "redis://old"},
    }));
    world.reconcile();
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    let due = |world: &mut JobsWorld| {
        world.reconcile();
        world.status().backup.as_ref().unwrap().due.as_ref().map(|due| due.0)
    };
    assert_eq!(due(&mut world), None);
    // The restore takes a day.
    world.second += 24 * 3600;
    assert_eq!(due(&mut world), None);
    world.finish_jobs(JobPhase::Succeeded, "");
    world.reconcile();
    assert!(due(&mut world).unwrap() > at(24 * 3600), "no backup is due for the time during the restore");
}

#[test]
fn clients_are_blocked_until_the_initial_restore_completes() {
    let mut world = JobsWorld::new(&json!({"restore": {"from": "s3://backups/demo/latest"}}));
    assert!(is_awaiting_restore(&world.cluster));
    assert_eq!(world.reconcile().create.len(), 0, "there is nothing to restore into");
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    assert_eq!(world.reconcile().create.len(), 1);
    assert!(is_awaiting_restore(&world.cluster));
    let selector = build(&world.cluster, &defaults(), None).client_service.spec.unwrap().selector.unwrap();
    // The selector normally has three labels. To block clients, it gets a fourth, which no pod has.
    assert!(selector.len() > 3, "the Service must select no pod");
    world.finish_jobs(JobPhase::Succeeded, "");
    world.reconcile();
    assert!(!is_awaiting_restore(&world.cluster) && !may_have_jobs(&world.cluster));

    // The restore does not run again if `spec.restore` stays in the manifest and its Job is deleted.
    world.observed.jobs.clear();
    world.cluster.spec.restore.as_mut().unwrap().from = "s3://backups/demo/other".to_owned();
    assert_eq!(world.reconcile().create.len(), 0);
    assert!(!is_awaiting_restore(&world.cluster));
}

/// A restore cannot start if, for example, the operator lacks permission to read Jobs.
#[test]
fn clients_are_blocked_even_if_the_restore_cannot_start() {
    let mut world = JobsWorld::new(&json!({"restore": {"from": "s3://backups/demo/latest"}}));
    // Write the status without reconciling Jobs. `JobReport::previous` derives the state of the Jobs from the resource alone.
    let status = JobReport::previous(&world.cluster).merged_into(KeyValueClusterStatus::default());
    let ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    world.cluster.status = Some(KeyValueClusterStatus { ring, ..status });
    assert!(is_awaiting_restore(&world.cluster));
}

/// Adding `spec.restore` must neither cause an outage nor reinitialize the cluster.
#[test]
fn restore_does_not_block_clients_of_a_serving_cluster() {
    let mut world = JobsWorld::with_ring(&json!({"restore": {"from": "s3://backups/demo/latest"}}));
    assert!(!is_awaiting_restore(&world.cluster));
    assert_eq!(world.reconcile().create.len(), 1, "the Job itself checks that the cluster is empty");
    world.finish_jobs(JobPhase::Failed, "the cluster holds 7 keys");
    world.reconcile();
    let restore = world.status().restore.clone().unwrap();
    assert_eq!(restore.job.message.as_deref(), Some("the cluster holds 7 keys"));
    assert!(!is_awaiting_restore(&world.cluster));
    assert_eq!(world.reconcile().create.len(), 0);
}

#[test]
fn failed_restore_is_retried_after_spec_fix_or_job_deletion() {
    let mut world = JobsWorld::new(&json!({"restore": {"from": "s3://backups/dmeo/latest"}}));
    world.status().ring = None;
    world.reconcile();
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    world.reconcile();
    world.finish_jobs(JobPhase::Failed, "no such backup");
    world.reconcile();
    assert!(is_awaiting_restore(&world.cluster), "the restored data is incomplete");
    world.observed.jobs.clear();
    assert_eq!(world.reconcile().create.len(), 1, "deleting the Job retries the restore");
    world.cluster.spec.restore.as_mut().unwrap().from = "s3://backups/demo/latest".to_owned();
    let plan = world.reconcile();
    assert_eq!((plan.create.len(), plan.delete.len()), (0, 1), "the earlier restore must stop");
    assert_eq!(world.reconcile().create.len(), 1);
    world.cluster.spec.restore = None;
    assert_eq!(world.reconcile().delete.len(), 1);
    assert!(is_awaiting_restore(&world.cluster), "the deleted Job's pod may still write");
    world.reconcile();
    assert!(!is_awaiting_restore(&world.cluster) && world.status().restore.is_none());
}

/// If the new restore did not wait, both restores would write to the cluster concurrently.
#[test]
fn restore_waits_for_the_pod_of_the_previous_restore() {
    let mut world = JobsWorld::new(&json!({"restore": {"from": "s3://backups/demo/damaged"}}));
    world.reconcile();
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    world.reconcile();
    // `restores_with_live_pods` lists the Jobs, even deleted ones, whose pods may still write to the cluster.
    world.observed.restores_with_live_pods = world.names();
    assert_eq!(world.reconcile().delete.len(), 0, "a restore is not blocked by its own pod");
    world.cluster.spec.restore.as_mut().unwrap().from = "s3://backups/demo/good".to_owned();
    let plan = world.reconcile();
    assert_eq!((plan.create.len(), plan.delete.len()), (0, 1));
    assert_eq!(world.reconcile().create.len(), 0);
    let message = world.status().restore.clone().unwrap().job.message.unwrap();
    assert!(message.contains("earlier restore"), "{message}");
    world.observed.restores_with_live_pods.clear();
    assert_eq!(world.reconcile().create.len(), 1);
}

#[test]
fn restore_may_delete_existing_keys_only_while_clients_are_blocked() {
    // `ANNULUS_RESTORE_ANEW` allows a restore to delete the keys that an unfinished earlier restore has left.
    let may_delete_keys = |cluster: &KeyValueCluster, purpose| {
        let template = job(cluster, purpose).spec.unwrap().template.spec.unwrap();
        let mut env = template.containers[0].env.clone().unwrap().into_iter();
        env.any(|variable| variable.name == "ANNULUS_RESTORE_ANEW" && variable.value.as_deref() == Some("true"))
    };
    let mut world = JobsWorld::new(&json!({"restore": {"from": "s3://backups/demo/latest"}}));
    let restore = json!({"from": "s3://backups/demo/latest", "keys": "*"});
    world.set_request(&json!({"id": "a", "command": {"restore": restore}}));
    assert!(
        may_delete_keys(&world.cluster, JobPurpose::Restore)
            && !may_delete_keys(&world.cluster, JobPurpose::Request)
    );
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    assert!(!may_delete_keys(&world.cluster, JobPurpose::Restore), "the cluster has already served clients");
}

/// If the backup were not aborted, Kubernetes would wait forever for its pod. The Job would never finish, and would block all later
/// scheduled backups.
#[test]
fn backup_on_a_lost_host_is_aborted() {
    let mut world = JobsWorld::with_ring(&json!({"backup": {"to": "s3://backups/demo", "now": "one"}}));
    world.reconcile();
    world.observed.jobs.push(ObservedJob {
        task: "backup".to_owned(),
        name: "demo-backup-1".to_owned(),
        status: JobStatus { job: "demo-backup-1".to_owned(), ..JobStatus::default() },
        ..ObservedJob::default()
    });
    world.observed.jobs.iter_mut().for_each(|job| job.is_lost = true);
    assert_eq!(world.reconcile().delete.len(), 2);
    assert_eq!(world.reconcile().create.len(), 0, "the lost pod may still write to the backup's directory");
    let backup = world.status().backup.clone().unwrap();
    assert!(backup.running.is_none());
    assert!(backup.last_failure.unwrap().message.unwrap().contains("the host of its pod"));

    // A restore is not aborted, because its pod and its replacement could write to the cluster concurrently.
    let mut world = JobsWorld::new(&json!({"restore": {"from": "s3://backups/demo/latest"}}));
    world.reconcile();
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    world.reconcile();
    world.observed.jobs[0].is_lost = true;
    assert_eq!(world.reconcile().delete.len(), 0);
}

/// After the cluster has lost data, each backup is marked as taken after a loss. Otherwise a backup of the remaining data would look
/// complete.
#[test]
fn backups_after_data_loss_are_marked_and_last_good_one_is_remembered() {
    let mut world = JobsWorld::with_ring(&json!({
        "backup": {"to": "s3://backups/demo", "schedule": "0 3 * * *", "now": "complete", "keep": 2, "keepDays": 30},
    }));
    world.reconcile();
    world.finish_jobs(JobPhase::Succeeded, "");
    world.observed.jobs[0].status.name = Some("complete".to_owned());
    world.reconcile();
    let request_backup = |world: &mut JobsWorld, name: &str| {
        world.cluster.spec.backup.as_mut().unwrap().now = Some(name.to_owned());
        world.reconcile()
    };
    request_backup(&mut world, "in-progress");
    let report_loss = |world: &mut JobsWorld| {
        let last_backup = world.cluster.last_backup();
        report_data_loss(world, LostData { last_backup, ..LostData::default() });
    };
    report_loss(&mut world);
    let plan = world.reconcile();
    assert_eq!(plan.delete.len(), 1, "a backup that ran during the loss is incomplete");
    let template = plan.cron_job.unwrap().spec.unwrap().job_template.spec.unwrap().template;
    assert_eq!(arguments(&template)[2..4], ["--keep=2", "--keep-days=30"]);
    let env = serde_json::to_value(&template.spec.unwrap().containers[0].env).unwrap();
    for (name, value) in [("ANNULUS_AFTER_LOSS", "true"), ("ANNULUS_LOST_AT", "2027-01-15T08:01:40Z")] {
        assert!(env.as_array().unwrap().contains(&json!({"name": name, "value": value})), "{env}");
    }
    let failure = world.status().backup.clone().unwrap().last_failure.unwrap();
    assert!(failure.message.unwrap().contains("data was lost while it ran"));

    assert!(marks_data_loss(&request_backup(&mut world, "after-loss").create[0]));
    assert_eq!(world.reconcile().delete.len(), 0);
    world.finish_jobs(JobPhase::Succeeded, "");
    let marked = world.observed.jobs.last_mut().unwrap();
    (marked.status.name, marked.status.after_loss) = (Some("after-loss".to_owned()), true);
    // Each reconciliation rewrites the status, which must keep the last backup from before the loss.
    for _ in 0..2 {
        world.reconcile();
        report_loss(&mut world);
        assert_eq!(world.cluster.last_backup().unwrap().name.as_deref(), Some("complete"));
    }

    // An administrator confirms the loss by listing the lost node's ID in this annotation. A backup that is requested afterwards is
    // not marked, even though the status still reports the loss.
    world.cluster.annotations_mut().insert("annulus.dev/give-up".to_owned(), UID.to_owned());
    world.status().backup_before_loss = Some("complete".to_owned());
    let job = request_backup(&mut world, "after-confirmation").create.remove(0);
    assert!(!marks_data_loss(&job));
    let env = serde_json::to_value(&job.spec.unwrap().template.spec.unwrap().containers[0].env).unwrap();
    assert!(
        env.as_array().unwrap().contains(&json!({"name": "ANNULUS_BEFORE_LOSS", "value": "complete"})),
        "{env}"
    );
}

/// Earlier releases did not record the last good backup in the status, and did not mark backups taken after a loss. For such a
/// status, the operator compares the backup's finish time with the time of the loss, which is second 100 here.
#[test]
fn unmarked_backup_after_data_loss_is_not_mistaken_for_the_last_good_backup() {
    for (second, expected) in [(99, Some("unmarked")), (101, None)] {
        let mut world = JobsWorld::with_ring(&json!({"backup": {"to": "s3://backups/demo"}}));
        let (name, finished_at) = (Some("unmarked".to_owned()), Some(Time(at(second))));
        let last_success = Some(JobStatus { name, finished_at, ..JobStatus::default() });
        world.status().backup = Some(BackupStatus { last_success, ..BackupStatus::default() });
        report_data_loss(&mut world, LostData::default());
        assert_eq!(world.cluster.last_backup().and_then(|backup| backup.name).as_deref(), expected);
    }
}

/// Makes the status report that a node's data was lost at second 100. `UID` doubles as that node's ID, its incarnation.
pub fn report_data_loss(world: &mut JobsWorld, lost: LostData) {
    let condition = json!({
        "type": "DataLost", "status": "True", "reason": "", "message": "", "lastTransitionTime": at(100).to_string(),
    });
    world.status().conditions = vec![serde_json::from_value(condition).unwrap()];
    world.status().lost_data = Some(LostData { incarnations: vec![UID.to_owned()], ..lost });
}

#[test]
fn failed_restore_requires_manual_action() {
    let mut world = JobsWorld::new(&json!({"restore": {"from": "redis://old"}}));
    world.reconcile();
    world.status().ring = Some(RingStatus { epoch: 1, partitions: 16, members: 3 });
    let waiting = |world: &mut JobsWorld| {
        world.reconcile();
        JobReport::previous(&world.cluster).waiting(&world.cluster).pop().unwrap()
    };
    let reason = waiting(&mut world);
    assert_eq!((reason.code(), reason.needs_help()), ("Restoring", false));
    world.finish_jobs(JobPhase::Failed, "WRONGPASS.");
    let reason = waiting(&mut world);
    assert_eq!((reason.code(), reason.needs_help()), ("RestoreFailed", true));
    assert!(
        reason.to_string().starts_with("redis://old was not restored: WRONGPASS. Clients are blocked"),
        "{reason}"
    );
    world.finish_jobs(JobPhase::Succeeded, "");
    world.observed.jobs[0].status.phase = JobPhase::Succeeded;
    world.reconcile();
    assert_eq!(JobReport::previous(&world.cluster).waiting(&world.cluster), []);
}

#[test]
fn restore_with_only_missing_option_keeps_existing_keys() {
    let mut world = JobsWorld::new(&json!({"restore": {"from": "s3://backups/demo/latest"}}));
    let full_restore = job(&world.cluster, JobPurpose::Restore);
    world.cluster.spec.restore.as_mut().unwrap().only_missing = true;
    let restore = json!({"from": "s3://backups/demo/latest", "keys": "*", "onlyMissing": true});
    world.set_request(&json!({"id": "a", "command": {"restore": restore}}));
    let cases =
        [(JobPurpose::Restore, vec!["--only-missing"]), (JobPurpose::Request, vec!["--keys=*", "--only-missing"])];
    for (purpose, flags) in cases {
        let job = job(&world.cluster, purpose);
        assert_ne!(job.name_any(), full_restore.name_any(), "the Job must have a different name");
        let template = job.spec.unwrap().template;
        assert_eq!(arguments(&template)[2..2 + flags.len()], flags[..]);
        let env = template.spec.unwrap().containers[0].env.clone().unwrap();
        assert!(
            env.iter().all(|variable| variable.name != "ANNULUS_RESTORE_ANEW"),
            "this variable would delete existing keys"
        );
    }
}

#[test]
fn request_is_executed_once() {
    let mut world = JobsWorld::with_ring(&json!({"backup": {"to": "s3://backups/demo", "secretName": "keys"}}));
    let restore = json!({"from": "before-2.0", "keys": "cart:*"});
    world.set_request(&json!({"id": "a", "command": {"restore": restore}}));
    let plan = world.reconcile();
    let template = plan.create[0].spec.clone().unwrap().template;
    assert_eq!(arguments(&template)[..3], ["restore", "--from=s3://backups/demo/before-2.0", "--keys=cart:*"]);
    let container = &template.spec.unwrap().containers[0];
    assert_eq!(container.env_from.as_ref().unwrap()[0].secret_ref.as_ref().unwrap().name, "keys");
    assert!(!is_awaiting_restore(&world.cluster));
    world.finish_jobs(JobPhase::Succeeded, "");
    world.reconcile();
    world.observed.jobs.clear();
    assert_eq!(world.reconcile().create.len(), 0, "a second restore would overwrite newer writes");
    let request = world.status().request.clone().unwrap();
    assert_eq!((request.id.as_str(), request.job.phase), ("a", JobPhase::Succeeded));

    world.set_request(&json!({"id": "b", "command": {"backup": {}}}));
    world.reconcile();
    world.observed.jobs.clear();
    world.reconcile();
    let request = world.status().request.clone().unwrap();
    assert_eq!((request.id.as_str(), request.job.phase), ("b", JobPhase::Failed), "its Job was deleted");
}

#[test]
fn request_finishes_even_if_its_annotation_is_removed() {
    let mut world = JobsWorld::with_ring(&json!({}));
    world.set_request(
        &json!({"id": "a", "command": {"restore": {"from": "s3://backups/demo/latest", "keys": "*"}}}),
    );
    world.reconcile();
    world.cluster.annotations_mut().remove(REQUEST_ANNOTATION);
    world.reconcile();
    assert!(!world.status().request.clone().unwrap().job.phase.is_final());
    world.finish_jobs(JobPhase::Succeeded, "");
    world.reconcile();
    assert_eq!(world.status().request.clone().unwrap().job.phase, JobPhase::Succeeded);
}

#[test]
fn secret_in_a_request_overrides_the_secret_in_the_spec() {
    for command in [
        json!({"restore": {"from": "latest", "keys": "*", "secretName": "other"}}),
        json!({"backups": {"secretName": "other"}}),
    ] {
        let mut world =
            JobsWorld::with_ring(&json!({"backup": {"to": "s3://backups/demo", "secretName": "keys"}}));
        world.set_request(&json!({"id": "a", "command": command}));
        let pod = json!(job(&world.cluster, JobPurpose::Request).spec.unwrap().template.spec);
        assert_eq!(pod["containers"][0]["envFrom"], json!([{"secretRef": {"name": "other"}}]), "{command}");
    }
}

#[test]
fn invalid_request_fails_with_a_reason() {
    let mut world = JobsWorld::with_ring(&json!({}));
    for (command, expected) in [
        (json!({"backup": {}}), "no spec.backup"),
        (json!({"backups": {"at": "ftp://x/y"}}), "is not s3://"),
        (json!({"restore": {"from": "latest", "keys": "*"}}), "no spec.backup"),
        (json!({"destroy": {}}), "unknown variant"),
    ] {
        world.set_request(&json!({"id": expected, "command": command}));
        assert_eq!(world.reconcile().create.len(), 0);
        let job = world.status().request.clone().unwrap().job;
        assert!(job.phase == JobPhase::Failed && job.message.unwrap().contains(expected), "{command}");
        assert!(!may_have_jobs(&world.cluster));
    }
}

#[test]
fn finished_job_produces_one_event() {
    let mut world = JobsWorld::with_ring(&json!({"backup": {"to": "s3://backups/demo", "now": "one"}}));
    world.reconcile();
    let before = JobReport::previous(&world.cluster);
    world.finish_jobs(JobPhase::Failed, "the bucket does not exist");
    world.reconcile();
    let after = JobReport::previous(&world.cluster);
    let new_events = events::for_jobs(&before, &after);
    assert_eq!(new_events.len(), 1);
    assert!(new_events[0].note.as_ref().unwrap().contains("the bucket does not exist"));
    assert!(events::for_jobs(&after, &after).is_empty());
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
