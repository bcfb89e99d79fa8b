//! Observes backup and restore Jobs, and the progress that their pods report.

mod state;

use super::{ObserveError, read_error, warnings};
use crate::build::{
    self, CLUSTER_LABEL, CLUSTER_UID_LABEL, FINGERPRINT_ANNOTATION, GUEST_OF_LABEL, PROGRESS_PORT, TASK_LABEL,
};
use crate::crd::{JobPhase, JobStatus, KeyValueCluster};
use crate::ownership;
use bytes::Bytes;
use futures::future::join_all;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::batch::v1::{CronJob, Job, JobSpec};
use k8s_openapi::api::core::v1::{LimitRange, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::net::TcpStream;

/// Maximum size of a pod's progress report, in bytes.
const PROGRESS_BYTES_MAX: usize = 16 << 10;
/// Time without progress after which a Job counts as stalled.
const STALLED_AFTER: SignedDuration = SignedDuration::from_secs(build::STALL_SECONDS);
/// The pod label with the name of its Job.
const JOB_NAME_LABEL: &str = "batch.kubernetes.io/job-name";
/// The pod label with the UID of its Job.
const JOB_UID_LABEL: &str = "batch.kubernetes.io/controller-uid";

/// The observed state of a Job.
#[derive(Clone, Debug, Default)]
pub struct ObservedJob {
    /// Name of the Job.
    pub name: String,
    /// UID of the Job.
    pub uid: String,
    /// The task: `archive`, `backup`, `restore` or `backups` (which lists the existing backups).
    pub task: String,
    /// Whether this is a one-off Job that the cluster's spec requested. False if the backup `CronJob` or a `kubectl annulus`
    /// command started the Job.
    pub is_from_spec: bool,
    /// Progress of the Job.
    pub status: JobStatus,
    /// Whether the Job flags its backup as taken after the cluster lost data, so that the backup is not mistaken for a complete one.
    pub marks_data_loss: bool,
    /// Whether its pod is stuck terminating, which indicates that the pod's host is unreachable. The Job then never finishes, and
    /// blocks later backups.
    pub is_lost: bool,
    /// Whether its pod is being deleted.
    pub is_terminating: bool,
    /// Whether it has made no progress for a day. Set by [`StallDetector`].
    pub is_stalled: bool,
    /// Whether its pod reported its progress in this reconcile. `None` if no pod is running.
    pub is_reachable: Option<bool>,
    /// Why Kubernetes refuses to create its pod, if it does.
    pub refused: Option<String>,
    /// The Job's spec, from which an archiver can be restarted.
    pub spec: Option<JobSpec>,
}

impl ObservedJob {
    /// Returns the state of a Job that was just created.
    #[must_use]
    pub fn just_created(name: String) -> Self {
        let status =
            JobStatus { job: name.clone(), message: Some("it has no pod yet".to_owned()), ..JobStatus::default() };
        // Set `marks_data_loss`, because a new Job already reflects any data loss. The operator aborts backups that would hide one.
        Self { name, status, marks_data_loss: true, ..Self::default() }
    }
}

/// The observed backup and restore objects of a cluster.
#[derive(Clone, Debug, Default)]
pub struct ObservedJobs {
    /// The Jobs.
    pub jobs: Vec<ObservedJob>,
    /// Names of the restore Jobs whose pods may still write to the cluster. Includes deleted Jobs.
    pub restores_with_live_pods: Vec<String>,
    /// `Some` if the backup `CronJob` exists. The inner value is its fingerprint annotation, if any, with which the operator detects
    /// that the `CronJob` is out of date.
    pub cron_job_fingerprint: Option<Option<String>>,
    /// The failure of the scheduled backup that is due, if Kubernetes refuses to create its Job.
    pub refused_backup: Option<JobStatus>,
    /// Jobs that an earlier cluster with the same name left behind, by name and UID.
    pub jobs_of_earlier_cluster: Vec<(String, String)>,
    /// Whether the `StatefulSet` is scaled above zero. The caller of [`jobs`] sets it.
    pub are_nodes_running: bool,
    /// Time of the observation.
    pub at: Timestamp,
}

/// Detects Jobs that make no progress. Its state is in memory, so a restart of the operator delays the detection.
#[derive(Clone, Debug, Default)]
pub struct StallDetector {
    /// For each Job's UID, its progress counters and the time at which they last changed.
    progress: BTreeMap<String, ([Option<i64>; 4], Timestamp)>,
}

impl StallDetector {
    /// Records the progress of all of a cluster's Jobs, and sets their `is_stalled`.
    pub fn update(&mut self, jobs: &mut [ObservedJob], now: Timestamp) {
        let previous = std::mem::take(&mut self.progress);
        for job in jobs {
            let last = previous.get(&job.uid).copied();
            // A running pod that does not respond may be making progress. If it is not, its liveness probe ends it.
            if job.is_reachable == Some(false) {
                self.progress.extend(last.map(|last| (job.uid.clone(), last)));
                continue;
            }
            let counters = [job.status.keys, job.status.bytes, job.status.kept, job.status.skipped];
            let changed_at = last.filter(|(last, _)| *last == counters).map_or(now, |(_, at)| at);
            job.is_stalled = now.duration_since(changed_at) > STALLED_AFTER;
            self.progress.insert(job.uid.clone(), (counters, changed_at));
        }
    }
}

/// Reads a cluster's Jobs, and queries the progress of each running pod with `timeout`.
///
/// # Errors
/// Fails with [`ObserveError`] if an API server request fails. An unresponsive pod is not an error.
pub async fn jobs(
    client: &Client,
    cluster: &KeyValueCluster,
    timeout: Duration,
) -> Result<ObservedJobs, ObserveError> {
    let name = cluster.name_any();
    let namespace = cluster.namespace().unwrap_or_default();
    let uid = cluster.uid().unwrap_or_default();
    let jobs: Api<Job> = Api::namespaced(client.clone(), &namespace);
    let cron_jobs: Api<CronJob> = Api::namespaced(client.clone(), &namespace);
    let pods: Api<Pod> = Api::namespaced(client.clone(), &namespace);
    let cluster_selector = ListParams::default().labels(&format!("{CLUSTER_LABEL}={name},{TASK_LABEL}"));
    // Job pods are labelled as *guests*: pods that connect to the cluster's nodes but are not members of the ring.
    let guest_selector =
        ListParams::default().labels(&format!("{CLUSTER_UID_LABEL}={uid},{GUEST_OF_LABEL}={name}"));
    let cron_job_name = build::cron_job_name(&name);
    let (jobs, pods, cron_job) = tokio::try_join!(
        jobs.list(&cluster_selector),
        pods.list(&guest_selector),
        cron_jobs.get_metadata_opt(&cron_job_name),
    )
    .map_err(read_error("Jobs and CronJobs"))?;
    // Ignore a `CronJob` that has the expected name but belongs to someone else.
    let cron_job = cron_job.filter(|found| ownership::may_write(cluster, "CronJob", &found.metadata));
    let is_own = |job: &Job| job.labels().get(CLUSTER_UID_LABEL) == Some(&uid);
    let (jobs, foreign_jobs): (Vec<Job>, Vec<Job>) = jobs.items.into_iter().partition(is_own);
    let leftover = foreign_jobs.iter().filter(|job| ownership::is_leftover(cluster, &job.metadata));
    let leftover = leftover.map(|job| (job.name_any(), job.uid().unwrap_or_default())).collect();
    let observed = jobs.iter().filter(|job| job.metadata.deletion_timestamp.is_none());
    let observed = observed.map(|job| observe_job(client, cluster, job, newest_pod(job, &pods.items), timeout));
    let restoring = pods.items.iter().filter(|pod| {
        pod.labels().get(TASK_LABEL).is_some_and(|task| task == "restore") && !state::has_ended(pod)
    });
    let restoring = restoring.filter_map(|pod| {
        let name = pod.labels().get(JOB_NAME_LABEL)?;
        let uid = pod.labels().get(JOB_UID_LABEL);
        // If the pod's Job was deleted, a new Job may have the same name. Append "(deleted)" to tell the two apart.
        let job_exists = jobs.iter().any(|job| job.metadata.uid.as_ref() == uid);
        Some(if job_exists { name.clone() } else { format!("{name} (deleted)") })
    });
    let restoring = restoring.collect();
    let fingerprint = |found: &ObjectMeta| found.annotations.as_ref()?.get(FINGERPRINT_ANNOTATION).cloned();
    let refused_backup = match &cron_job {
        Some(cron_job) => refused_backup(client, cluster, cron_job, &jobs).await,
        None => None,
    };
    let cron_job = cron_job.map(|found| fingerprint(&found.metadata));
    Ok(ObservedJobs {
        refused_backup,
        jobs: join_all(observed).await,
        restores_with_live_pods: restoring,
        cron_job_fingerprint: cron_job,
        jobs_of_earlier_cluster: leftover,
        are_nodes_running: false,
        at: Timestamp::now(),
    })
}

/// Returns a failure if Kubernetes refuses to create the Job of a backup that is due.
async fn refused_backup(
    client: &Client,
    cluster: &KeyValueCluster,
    cron_job: &impl ResourceExt,
    jobs: &[Job],
) -> Option<JobStatus> {
    let due = cluster.status.as_ref()?.backup.as_ref()?.due.as_ref().filter(|due| due.0 < Timestamp::now())?;
    let backups = jobs.iter().filter(|job| job.labels().get(TASK_LABEL).is_some_and(|task| task == "backup"));
    let last_created = backups.filter_map(ResourceExt::creation_timestamp).map(|time| time.0).max();
    let after = last_created.max(Some(due.0 - SignedDuration::from_secs(1)));
    let refusal = warnings::creation_error(client, cron_job, after).await;
    let why = refusal
        .inspect_err(|error| tracing::warn!(%error, "cannot read why a scheduled backup has no Job"))
        .ok()??;
    Some(JobStatus {
        job: cron_job.name_any(),
        phase: JobPhase::Failed,
        message: Some(format!("Kubernetes refuses to create the Job: {why}")),
        finished_at: Some(due.clone()),
        ..JobStatus::default()
    })
}

async fn observe_job(
    client: &Client,
    cluster: &KeyValueCluster,
    job: &Job,
    pod: Option<&Pod>,
    timeout: Duration,
) -> ObservedJob {
    let now = Timestamp::now();
    let reported = match pod.and_then(running_ip) {
        Some(ip) => tokio::time::timeout(timeout, fetch_progress(ip)).await.ok().flatten(),
        None => None,
    };
    let is_reachable = pod.and_then(running_ip).map(|_| reported.is_some());
    let mut status = state::status(job, pod, reported, now);
    let mut refused = None;
    if !status.phase.is_final() && pod.is_none_or(state::has_ended) {
        let last_created = pod.and_then(ResourceExt::creation_timestamp).map(|time| time.0);
        match warnings::creation_error(client, job, last_created).await {
            Ok(why) => refused = why,
            Err(error) => tracing::warn!(%error, "cannot read why a Job has no pod"),
        }
    }
    if let Some(why) = &refused {
        status.message = Some(format!("Kubernetes refuses to create its pod: {why}"));
    }
    ObservedJob {
        name: job.name_any(),
        uid: job.uid().unwrap_or_default(),
        task: job.labels().get(TASK_LABEL).cloned().unwrap_or_default(),
        // Scheduled Jobs are controlled by the `CronJob`, and Jobs for `kubectl annulus` commands have a TTL.
        is_from_spec: ownership::controls(cluster, &job.metadata)
            && job.spec.as_ref().is_some_and(|spec| spec.ttl_seconds_after_finished.is_none()),
        marks_data_loss: build::marks_data_loss(job),
        is_reachable,
        status,
        is_lost: pod.is_some_and(|pod| state::is_lost(pod, now)),
        is_terminating: pod.is_some_and(|pod| pod.metadata.deletion_timestamp.is_some()),
        is_stalled: false,
        refused,
        spec: job.spec.clone(),
    }
}

/// Lists the `LimitRanges` of a cluster's namespace. The list is empty if the operator has no permission to read them.
///
/// # Errors
/// Fails with [`ObserveError`] if the API server request fails for another reason.
pub async fn limit_ranges(client: &Client, cluster: &KeyValueCluster) -> Result<Vec<LimitRange>, ObserveError> {
    let api: Api<LimitRange> = Api::namespaced(client.clone(), &cluster.namespace().unwrap_or_default());
    match api.list(&ListParams::default()).await.map_err(read_error("LimitRanges")) {
        Err(error) if error.is_forbidden() => Ok(Vec::new()),
        listed => Ok(listed?.items),
    }
}

fn newest_pod<'a>(job: &Job, pods: &'a [Pod]) -> Option<&'a Pod> {
    // Match by UID, because a deleted Job with the same name may have left a pod behind.
    let own = pods.iter().filter(|pod| pod.labels().get(JOB_UID_LABEL) == job.metadata.uid.as_ref());
    own.max_by_key(|pod| pod.metadata.creation_timestamp.as_ref().map(|time| time.0))
}

/// Returns the IP address of a pod, if it is running.
fn running_ip(pod: &Pod) -> Option<IpAddr> {
    let status = pod.status.as_ref().filter(|status| status.phase.as_deref() == Some("Running"))?;
    status.pod_ip.as_ref()?.parse().ok()
}

/// Fetches a pod's progress report.
async fn fetch_progress(ip: IpAddr) -> Option<JobStatus> {
    let stream = TcpStream::connect(SocketAddr::new(ip, PROGRESS_PORT)).await.ok()?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.ok()?;
    let request = http::Request::get("/progress").header(http::header::HOST, ip.to_string());
    let request = request.body(Empty::<Bytes>::new()).ok()?;
    // The spawned task drives the connection, and exits when `sender` is dropped.
    tokio::spawn(connection);
    let response = sender.send_request(request).await.ok()?;
    let body = Limited::new(response.into_body(), PROGRESS_BYTES_MAX).collect().await.ok()?;
    serde_json::from_slice(&body.to_bytes()).ok()
}
