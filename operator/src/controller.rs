//! The controller, which watches clusters and reconciles them. Each reconciliation has six steps: observe, validate, build, plan,
//! apply, and update the status.

mod jobs;
mod users;

pub use users::reconcile_users;

use self::jobs::JobsOutcome;
use crate::api_server::NamespacedResource;
use crate::apply::{ActionExecutor, Applied, ApplyError, apply_status};
use crate::build::{self, Defaults, DesiredObjects};
use crate::crd::{KeyValueCluster, KeyValueClusterStatus, SecretTemplate};
use crate::jobs::JobReport;
use crate::metrics::{ClusterLabels, Metrics};
use crate::nodes::{Credentials, NodeClient};
use crate::observe::{ObserveError, Snapshot, StableObjects, StrandedSince, observe};
use crate::ownership::{FIELD_MANAGER, template_editor};
use crate::rejection::Rejections;
use crate::status::{StatusInput, status};
use crate::users::LoadedUsers;
use crate::validate::{SpecError, check_eviction, check_pods, validate};
use crate::{credentials, events};
use annulus_planner::{Desired, ObjectsState, Plan, Reason, StoredRing};
use dynamo::token::HashKey;
use futures::future::join_all;
use futures::{FutureExt, StreamExt};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::controller::{self, Action};
use kube::runtime::events::{Event, Recorder, Reporter};
use kube::runtime::reflector::{self, ObjectRef};
use kube::runtime::{Controller, Predicate, PredicateConfig, WatchStreamExt, predicates, watcher};
use kube::{Api, Client, ResourceExt};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Default requeue interval while an operation is in progress. The constants that end in `_INTERVALS` are multiples of it.
const REQUEUE_INTERVAL: Duration = Duration::from_secs(1);
/// Requeue delay after a failed reconciliation, in requeue intervals.
const ERROR_BACKOFF_INTERVALS: u32 = 3;
/// How long objects that rarely change ([`StableObjects`]) are cached, in requeue intervals.
const STABLE_CACHE_INTERVALS: u32 = 5;

/// A reconciliation failed. The next one starts again from the observed state.
#[derive(Debug, thiserror::Error)]
pub enum ReconcileError {
    /// A read failed, and nothing was changed.
    #[error(transparent)]
    Observe(#[from] ObserveError),
    /// The planned action failed.
    #[error(transparent)]
    Apply(#[from] ApplyError),
    /// Only the status update failed.
    #[error("writing the status failed: {0}")]
    Status(#[source] kube::Error),
}

/// The controller's configuration and shared state.
pub struct Operator {
    /// Client for the API server.
    pub client: Client,
    /// Timeout for requests to nodes.
    pub node_timeout: Duration,
    /// Settings that apply to every cluster.
    pub defaults: Defaults,
    /// The operator's metrics.
    pub metrics: Arc<Metrics>,
    /// Interval at which an idle cluster is reconciled and its objects are reapplied.
    pub resync_interval: Duration,
    /// Requeue interval while an operation is in progress. It is also the minimum time between two ring epochs.
    pub requeue_interval: Duration,
    /// The namespaces to watch, or all if empty.
    pub namespaces: BTreeSet<String>,
    recorder: Recorder,
    cache: Mutex<BTreeMap<String, ClusterCache>>,
}

/// In-memory state of a cluster between reconciliations. It is used only for caching and pacing, so losing it is harmless.
#[derive(Clone, Default)]
struct ClusterCache {
    last_publish: Option<LastPublish>,
    applied_at: Option<Instant>,
    /// The template of the default user's Secret in the last reconcile.
    secret_template: Option<SecretTemplate>,
    /// The cached stable objects, and when they were read.
    stable: Option<(Instant, StableObjects)>,
    /// The cached credentials, and when they were read.
    credentials: Option<(Instant, Arc<Credentials>)>,
    /// Fingerprint of the credentials that all nodes report using.
    credentials_in_use: Option<String>,
    /// The users file that nodes report having loaded.
    loaded_users: LoadedUsers,
    /// When each volume was first seen to be permanently unreachable.
    stranded_since: StrandedSince,
    /// Objects that the API server has rejected.
    rejections: Rejections,
    /// When the credentials of backup and restore pods were last checked and the `CronJob` was reapplied.
    guests_checked_at: Option<Instant>,
    /// Generation of the `StatefulSet` at which its pod template was last known to match the desired one.
    checked_generation: Option<i64>,
    /// Set if the installed CRD is too old to have `status.lostData`, so that data loss cannot be recorded.
    crd_lacks_lost_data: bool,
}

/// Records when the last epoch was published.
#[derive(Clone, Copy, Debug)]
struct LastPublish {
    at: Instant,
    /// Generation of the `KeyValueCluster` at that time.
    generation: Option<i64>,
}

impl LastPublish {
    /// Returns the time remaining until the next epoch may be published.
    fn remaining(&self, requeue_interval: Duration, now: Instant) -> Option<Duration> {
        requeue_interval.checked_sub(now - self.at).filter(|remaining| !remaining.is_zero())
    }
}

impl Operator {
    /// Creates an operator with the default intervals.
    #[must_use]
    pub fn new(client: Client, node_timeout: Duration, defaults: Defaults, metrics: Arc<Metrics>) -> Self {
        let recorder = Recorder::new(client.clone(), reporter());
        Self {
            client,
            node_timeout,
            defaults,
            metrics,
            resync_interval: Duration::from_secs(30),
            requeue_interval: REQUEUE_INTERVAL,
            namespaces: BTreeSet::new(),
            recorder,
            cache: Mutex::default(),
        }
    }

    /// Reconciles all clusters and their users until `stop` completes. Reconciliations in progress are allowed to finish.
    pub async fn run(self: Arc<Self>, stop: impl Future<Output = ()> + Send + Sync + 'static) {
        let stop = stop.shared();
        let clusters = self.scopes().into_iter().map(|scope| self.run_controller(scope, stop.clone()));
        tokio::join!(join_all(clusters), users::run(&self, stop.clone()));
    }

    /// Returns one scope per watch: each configured namespace, or `None` for all. A watch covers either one namespace or all, and
    /// an operator that is restricted to some namespaces lacks permission to watch all.
    fn scopes(&self) -> Vec<Option<&str>> {
        match self.namespaces.is_empty() {
            true => vec![None],
            false => self.namespaces.iter().map(|name| Some(name.as_str())).collect(),
        }
    }

    /// Runs the controller for the clusters in one namespace, or in all.
    async fn run_controller(
        self: &Arc<Self>,
        namespace: Option<&str>,
        stop: impl Future<Output = ()> + Send + Sync + 'static,
    ) {
        let clusters = self.api::<KeyValueCluster>(namespace);
        let (reader, writer) = reflector::store();
        // Ignore status updates. Reconcile only when the spec changes, or the annotations, which carry users' requests.
        let changes = watcher(clusters, watcher::Config::default())
            .default_backoff()
            .reflect(writer)
            .applied_objects()
            .predicate_filter(spec_and_annotations, PredicateConfig::default());
        let cluster_objects = watcher::Config::default().labels(build::CLUSTER_LABEL);
        let guests = watcher::Config::default().labels(build::GUEST_OF_LABEL);
        let config = controller::Config::default().debounce(self.requeue_interval / 10).concurrency(16);
        let results = Controller::for_stream(changes, reader)
            .with_config(config)
            .owns(self.api::<StatefulSet>(namespace), cluster_objects.clone())
            .owns(self.api::<Service>(namespace), cluster_objects.clone())
            .owns(self.api::<ConfigMap>(namespace), cluster_objects.clone())
            .owns(self.api::<PodDisruptionBudget>(namespace), cluster_objects.clone())
            // Watch PVCs, so that the deletion of one that is in use is reported before anyone restarts its pod.
            .watches(self.api::<PersistentVolumeClaim>(namespace), cluster_objects.clone(), |claim| {
                cluster_of(&claim, build::CLUSTER_LABEL)
            })
            .watches(self.api::<Pod>(namespace), cluster_objects, |pod| cluster_of(&pod, build::CLUSTER_LABEL))
            .watches(self.api::<Pod>(namespace), guests, |pod| cluster_of(&pod, build::GUEST_OF_LABEL))
            .graceful_shutdown_on(stop)
            .run(
                reconcile,
                |_, _, operator| Action::requeue(operator.requeue_interval * ERROR_BACKOFF_INTERVALS),
                self.clone(),
            );
        results
            .for_each(|result| async {
                match result {
                    Ok((cluster, _)) => tracing::trace!(%cluster, "reconcile completed"),
                    // The cluster was deleted while its reconciliation was queued.
                    Err(controller::Error::ObjectNotFound(cluster)) => {
                        tracing::debug!(%cluster, "gone");
                        let ObjectRef { name, namespace, .. } = *cluster;
                        self.metrics
                            .remove_cluster(&ClusterLabels { namespace: namespace.unwrap_or_default(), name });
                    }
                    Err(controller::Error::ReconcilerFailed(error, cluster)) => {
                        tracing::warn!(%cluster, %error, "reconcile failed");
                    }
                    Err(error) => tracing::warn!(%error, "watch failed"),
                }
            })
            .await;
    }

    fn api<T: NamespacedResource>(&self, namespace: Option<&str>) -> Api<T> {
        match namespace {
            Some(namespace) => Api::namespaced(self.client.clone(), namespace),
            None => Api::all(self.client.clone()),
        }
    }

    fn with_cache<T>(&self, cluster: &KeyValueCluster, change: impl FnOnce(&mut ClusterCache) -> T) -> T {
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        change(cache.entry(cluster.uid().unwrap_or_default()).or_default())
    }

    /// Records which users the nodes of a cluster report having loaded.
    pub fn record_loaded_users(&self, cluster: &KeyValueCluster, loaded: LoadedUsers) {
        self.with_cache(cluster, |cache| cache.loaded_users = loaded);
    }

    /// Returns the nodes' last report of the users that they have loaded.
    fn loaded_users(&self, cluster: &KeyValueCluster) -> LoadedUsers {
        let cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        let known = cache.get(&cluster.uid().unwrap_or_default());
        known.map(|known| known.loaded_users.clone()).unwrap_or_default()
    }

    /// Publishes an Event without aggregating it with earlier ones, so that each occurrence keeps its own message.
    async fn publish_separate_event(&self, object: &impl NamespacedResource, event: &Event) {
        // Use a new recorder, because the shared one would merge this into the last Event with the same reason.
        self.publish_event(&Recorder::new(self.client.clone(), reporter()), object, event).await;
    }

    async fn publish_event(&self, recorder: &Recorder, object: &impl NamespacedResource, event: &Event) {
        tracing::info!(object = object.name_any(), reason = event.reason, note = event.note, "event");
        if let Err(error) = recorder.publish(event, &object.object_ref(&())).await {
            tracing::warn!(%error, "cannot write an Event");
        }
    }
}

fn reporter() -> Reporter {
    Reporter { controller: FIELD_MANAGER.to_owned(), instance: std::env::var("POD_NAME").ok() }
}

fn spec_and_annotations(cluster: &KeyValueCluster) -> Option<u64> {
    predicates::generation::<KeyValueCluster>.combine(predicates::annotations).hash_property(cluster)
}

fn cluster_of(object: &impl ResourceExt, label: &str) -> Option<ObjectRef<KeyValueCluster>> {
    let name = object.labels().get(label)?;
    Some(ObjectRef::new(name).within(&object.namespace()?))
}

fn labels(cluster: &KeyValueCluster) -> ClusterLabels {
    ClusterLabels { namespace: cluster.namespace().unwrap_or_default(), name: cluster.name_any() }
}

async fn reconcile(cached: Arc<KeyValueCluster>, operator: Arc<Operator>) -> Result<Action, ReconcileError> {
    let started = Instant::now();
    let last_publish = operator.with_cache(&cached, |cache| cache.last_publish);
    if let Some(remaining) =
        publish_delay(last_publish, cached.metadata.generation, operator.requeue_interval, started)
    {
        return Ok(Action::requeue(remaining));
    }
    let api: Api<KeyValueCluster> =
        Api::namespaced(operator.client.clone(), &cached.namespace().unwrap_or_default());
    let live = api.get_opt(&cached.name_any()).await.map_err(|source| {
        operator.metrics.record_reconcile(&labels(&cached), started.elapsed(), true);
        ObserveError { target: "the KeyValueCluster", source }
    })?;
    let Some(cluster) = live.filter(|live| live.metadata.deletion_timestamp.is_none()) else {
        // The garbage collector deletes the cluster's objects through their owner references.
        operator.metrics.remove_cluster(&labels(&cached));
        let mut cache = operator.cache.lock().unwrap_or_else(PoisonError::into_inner);
        cache.remove(&cached.uid().unwrap_or_default());
        return Ok(Action::await_change());
    };
    let result = reconcile_cluster(&operator, &cluster).await;
    operator.metrics.record_reconcile(&labels(&cluster), started.elapsed(), result.is_err());
    result
}

/// Runs one reconciliation.
async fn reconcile_cluster(operator: &Operator, cluster: &KeyValueCluster) -> Result<Action, ReconcileError> {
    let (started, cached_stable) = (Instant::now(), cached_stable_objects(operator, cluster));
    // Without credentials, the operator can neither query nodes nor verify the ring. It plans nothing, and reports the error in
    // the status.
    let (credentials, credentials_error) = match credentials(operator, cluster).await {
        Ok(credentials) => (Some(credentials), None),
        // Credentials cannot be created while an earlier cluster's pods still use the old ones. The planner removes those pods.
        Err(ApplyError::PredecessorRunning) => (None, None),
        Err(error) => (None, Some(error)),
    };
    let nodes = NodeClient { timeout: operator.node_timeout, credentials };
    let mut snapshot = observe(&operator.client, &nodes, cluster, cached_stable.as_ref()).await?;
    if matches!(snapshot.observed.stored, StoredRing::Corrupt { .. }) {
        // Another operator may have signed the ring with a key that is newer than the cached credentials. Reload them and retry.
        let take_older = |cache: &mut ClusterCache| cache.credentials.take_if(|(read_at, _)| *read_at < started);
        if operator.with_cache(cluster, take_older).is_some() {
            return Ok(Action::requeue(Duration::ZERO));
        }
    }
    record_observations(operator, cluster, &mut snapshot, cached_stable.is_some());

    let mut desired = validate(cluster, operator.defaults.node_image.as_deref());
    let mut desired_objects = build::build(cluster, &operator.defaults, snapshot.claim_size().as_ref());
    if snapshot.observed.must_block_evictions() {
        desired_objects.block_evictions();
    }
    let pods_invalid = compare_objects(operator, cluster, &mut snapshot, &mut desired_objects, &mut desired);
    add_timing(operator, cluster, &mut snapshot);
    let plannable = desired.as_ref().ok().filter(|_| credentials_error.is_none());
    let mut plan = plan_action(plannable, &snapshot, &nodes);

    let executor = ActionExecutor {
        client: &operator.client,
        nodes: &nodes,
        cluster,
        snapshot: &snapshot,
        desired_objects: &desired_objects,
    };
    let active = desired.as_ref().ok().filter(|desired| !desired.paused);
    let applied = match credentials_error {
        Some(error) => Err(error),
        None if active.is_some() => executor.apply(&plan).await,
        None => Ok(Applied::default()),
    };
    if let (Ok(applied), Some(action)) = (&applied, &plan.action) {
        record_action(operator, cluster, &snapshot, action, applied).await;
    }
    let is_busy = plan.action.is_some() || plan.waiting.iter().any(|reason| !reason.is_persistent());
    plan.waiting.extend(snapshot.problems.iter().cloned());
    let rejections = applied.as_ref().map(|applied| applied.rejections.clone()).unwrap_or_default();
    let rejections = operator.with_cache(cluster, |cache| {
        cache.rejections.record(cluster, &desired_objects, rejections, Instant::now());
        cache.rejections.message().map(SpecError::Rejected)
    });
    let may_write = applied.is_ok() && active.is_some();
    let JobsOutcome { report: jobs, invalid: jobs_invalid, error: failed } =
        jobs::reconcile_jobs(operator, &executor, may_write).await;
    plan.waiting.extend(jobs.waiting(cluster));
    // Update the PVCs' owners even if other steps failed, because a user who deletes the cluster relies on
    // `spec.storage.onDelete`.
    let failed = failed.or(executor.update_claim_owners(active).await.err());
    let applied = applied.and_then(|applied| failed.map_or(Ok(applied), Err));
    let invalid = desired.err().or(pods_invalid).or(rejections).or(jobs_invalid);
    let invalid = invalid.or(check_eviction(cluster, snapshot.observed.ring()).err());
    report_status(operator, cluster, &snapshot, &plan, invalid.as_ref(), &applied, &jobs).await?;
    applied?;
    // Do not requeue quickly if an invalid spec prevents creating the cluster, because only a spec change can help.
    let is_busy = is_busy && (invalid.is_none() || snapshot.observed.workload.is_some());
    let delay =
        requeue_delay(operator.requeue_interval, operator.resync_interval, is_busy, cached_stable.is_some());
    Ok(Action::requeue(delay.min(jobs::requeue_delay_max(operator, cluster, &jobs))))
}

/// Caches the observations that later reconciliations need. `used_cache` is whether the stable objects came from the cache.
fn record_observations(operator: &Operator, cluster: &KeyValueCluster, snapshot: &mut Snapshot, used_cache: bool) {
    if !used_cache {
        operator.with_cache(cluster, |cache| cache.stable = Some((Instant::now(), snapshot.stable.clone())));
    }
    operator.with_cache(cluster, |cache| cache.credentials_in_use = credentials::in_use(&snapshot.observed));
    operator.record_loaded_users(cluster, LoadedUsers::from_observed(&snapshot.observed));
    if snapshot.volumes_checked {
        operator.with_cache(cluster, |cache| cache.stranded_since.record(&mut snapshot.observed, Instant::now()));
    }
}

/// Runs the planner, unless `desired` is `None`. Without credentials, it may only remove what an earlier cluster left behind.
fn plan_action(desired: Option<&Desired>, snapshot: &Snapshot, nodes: &NodeClient) -> Plan {
    let Some(desired) = desired else { return Plan::default() };
    let mut plan = annulus_planner::plan(desired, &snapshot.observed, HashKey(rand::random()));
    if nodes.credentials.is_none() {
        plan.action = plan.action.filter(annulus_planner::Action::cleans_up_predecessor);
    }
    plan
}

/// Compares the observed objects with the desired ones. Objects that the API server has rejected stay unchanged, and so does the
/// pod template if the spec's pod settings are invalid. Returns the validation error of the pod settings, if any.
fn compare_objects(
    operator: &Operator,
    cluster: &KeyValueCluster,
    snapshot: &mut Snapshot,
    desired_objects: &mut DesiredObjects,
    desired: &mut Result<Desired, SpecError>,
) -> Option<SpecError> {
    let invalid = check_pods(cluster, operator.defaults.node_image.as_deref()).err();
    let (rejections, checked, crd_lacks_lost_data) = operator.with_cache(cluster, |cache| {
        cache.rejections.retain(cluster, desired_objects, Instant::now());
        (cache.rejections.clone(), cache.checked_generation, cache.crd_lacks_lost_data)
    });
    if let Some(existing) = &snapshot.stateful_set
        && (invalid.is_some() || rejections.contains("StatefulSet", &cluster.name_any()))
    {
        desired_objects.keep_pod_template(existing);
    }
    if let Ok(desired) = desired {
        desired.records_losses = !crd_lacks_lost_data;
        if rejections.has_rejected_resize() {
            (desired.volume_bytes, desired.volume_bytes_max) = (0, 0);
        }
    }
    snapshot.compare(desired_objects, &rejections);
    // Force an apply, so that manual edits of the pod template are reverted before any pod is created from it.
    let unchecked = snapshot.stateful_set.as_ref().filter(|existing| existing.metadata.generation != checked);
    if unchecked.and_then(template_editor).is_some() {
        snapshot.observed.objects = ObjectsState::Outdated;
    }
    invalid
}

/// Returns the cluster's credentials, which are cached for one resync interval.
async fn credentials(operator: &Operator, cluster: &KeyValueCluster) -> Result<Arc<Credentials>, ApplyError> {
    let cached = operator.with_cache(cluster, |cache| cache.credentials.clone());
    if let Some((_, credentials)) =
        cached.as_ref().filter(|(read_at, _)| read_at.elapsed() < operator.resync_interval)
    {
        return Ok(credentials.clone());
    }
    let cached = cached.as_ref().map(|(_, credentials)| &**credentials);
    let in_use = operator.with_cache(cluster, |cache| cache.credentials_in_use.clone());
    let credentials = Arc::new(credentials::ensure(&operator.client, cluster, in_use.as_deref(), cached).await?);
    operator.with_cache(cluster, |cache| cache.credentials = Some((Instant::now(), credentials.clone())));
    Ok(credentials)
}

/// Returns how long to delay a reconciliation, if a ring was published too recently to publish another. Such a reconciliation is
/// usually triggered by the operator's own write, and would reread everything while the nodes are installing the new ring. A
/// reconciliation for a new `generation` of the spec is never delayed.
fn publish_delay(
    last_publish: Option<LastPublish>,
    generation: Option<i64>,
    requeue_interval: Duration,
    now: Instant,
) -> Option<Duration> {
    last_publish.filter(|last| last.generation == generation)?.remaining(requeue_interval, now)
}

/// Returns the requeue delay. `used_cache` is whether this reconciliation used cached stable objects.
fn requeue_delay(
    requeue_interval: Duration,
    resync_interval: Duration,
    is_busy: bool,
    used_cache: bool,
) -> Duration {
    match is_busy {
        true => requeue_interval,
        // The trigger may have been a change to a cached object, so reconcile again when the cache has expired.
        false if used_cache => (requeue_interval * STABLE_CACHE_INTERVALS).min(resync_interval),
        false => resync_interval,
    }
}

/// Returns the cached stable objects, unless they have expired.
fn cached_stable_objects(operator: &Operator, cluster: &KeyValueCluster) -> Option<StableObjects> {
    let (read_at, stable) = operator.with_cache(cluster, |cache| cache.stable.clone())?;
    (read_at.elapsed() < operator.requeue_interval * STABLE_CACHE_INTERVALS).then_some(stable)
}

/// Adds the observations that depend on time: whether an epoch was just published, and whether the objects are due to be
/// reapplied, which reverts manual edits.
fn add_timing(operator: &Operator, cluster: &KeyValueCluster, snapshot: &mut Snapshot) {
    let template = cluster.spec.auth.as_ref().and_then(|auth| auth.secret_template.clone());
    let (last_publish, applied_at) = operator.with_cache(cluster, |cache| {
        // The Secret has no fingerprint, so a template change must be detected here.
        if cache.secret_template != template {
            (cache.secret_template, cache.applied_at) = (template, None);
        }
        (cache.last_publish, cache.applied_at)
    });
    let remaining = last_publish.and_then(|last| last.remaining(operator.requeue_interval, Instant::now()));
    snapshot.observed.published_recently = remaining.is_some();
    let due = applied_at.is_none_or(|at| at.elapsed() >= operator.resync_interval);
    if due && snapshot.observed.objects == ObjectsState::Current {
        snapshot.observed.objects = ObjectsState::ReapplyDue;
    }
}

/// Records a completed action in memory, and publishes its Events.
async fn record_action(
    operator: &Operator,
    cluster: &KeyValueCluster,
    snapshot: &Snapshot,
    action: &annulus_planner::Action,
    applied: &Applied,
) {
    let now = Instant::now();
    let last_publish =
        applied.ring.is_some().then_some(LastPublish { at: now, generation: cluster.metadata.generation });
    let applied_all = matches!(action, annulus_planner::Action::ApplyObjects { .. });
    operator.with_cache(cluster, |cache| {
        cache.last_publish = last_publish.or(cache.last_publish);
        if applied_all {
            cache.applied_at = Some(now);
            cache.checked_generation = applied.generation.or(cache.checked_generation);
            cache.stable = None;
        }
    });
    tracing::debug!(cluster = cluster.name_any(), action = action.code(), "action completed");
    if let Some(error) = &applied.certificate_error {
        operator
            .publish_event(&operator.recorder, cluster, &events::warning(error.code(), error.to_string()))
            .await;
    }
    if let Some(editor) = &applied.reverted_editor {
        let name = cluster.name_any();
        let note = format!(
            "the pod template of StatefulSet {name} was edited by {editor}; the edit was reverted. To change the pods, edit spec.podTemplate, spec.resources or spec.image of kvc/{name}"
        );
        operator.publish_separate_event(cluster, &events::warning("StatefulSetPutBack", note)).await;
    }
    for (object, editor) in snapshot.edited.iter().filter(|_| applied_all) {
        let note = format!(
            "{object} was edited by {editor}, but the operator manages it for kvc/{}; the edit was reverted",
            cluster.name_any()
        );
        operator.publish_separate_event(cluster, &events::warning("ObjectPutBack", note)).await;
    }
    for event in events::for_action(action, &snapshot.observed, &cluster.name_any()) {
        operator.publish_separate_event(cluster, &event).await;
    }
}

/// Writes the status if it has changed, and publishes warnings for problems that need manual action.
async fn report_status(
    operator: &Operator,
    cluster: &KeyValueCluster,
    snapshot: &Snapshot,
    plan: &Plan,
    invalid: Option<&SpecError>,
    applied: &Result<Applied, ApplyError>,
    jobs: &JobReport,
) -> Result<(), ReconcileError> {
    let failed = applied.as_ref().err();
    let published_ring = applied.as_ref().ok().and_then(|applied| applied.ring.as_deref());
    let new_status = status(&StatusInput {
        cluster,
        observed: &snapshot.observed,
        invalid,
        plan,
        failed,
        ring: published_ring.or(snapshot.observed.ring()),
        volume_size: snapshot.volume_size.as_ref(),
        volumes_in_use: &snapshot.volumes_in_use,
        left_volumes: &snapshot.leftover.names,
        is_rotating_ca: snapshot.is_rotating_ca,
        password_since: snapshot.stable.password_since(),
        now: Timestamp::now(),
    });
    let new_status = jobs.merged_into(new_status);
    operator.metrics.record_status(&labels(cluster), &new_status, &plan.waiting);
    for event in new_warnings(cluster, plan, invalid, failed) {
        operator.publish_event(&operator.recorder, cluster, &event).await;
    }
    if cluster.status.as_ref() == Some(&new_status) {
        return Ok(());
    }
    write_status(operator, cluster, &new_status).await.map_err(ReconcileError::Status)
}

/// Returns warnings for problems that need manual action, unless the previous status already reports them.
fn new_warnings(
    cluster: &KeyValueCluster,
    plan: &Plan,
    invalid: Option<&SpecError>,
    failed: Option<&ApplyError>,
) -> Vec<Event> {
    let previous = cluster.status.clone().unwrap_or_default();
    let invalid = invalid.map(|invalid| ("SpecRefused", invalid.to_string()));
    let needs_manual_action = |error: &&ApplyError| match error {
        ApplyError::ForeignObject(foreign) => !foreign.is_being_deleted,
        ApplyError::ForeignClaims(_) | ApplyError::Credentials { .. } => true,
        _ => false,
    };
    let foreign = failed.filter(needs_manual_action);
    let foreign = foreign.map(|error| (error.code(), error.to_string()));
    let is_reported = |note: &str| previous.conditions.iter().any(|condition| condition.message == note);
    let spec_and_ownership = invalid.into_iter().chain(foreign).filter(|(_, note)| !is_reported(note));
    // A failed restore has its own Event.
    let is_new = |reason: &&Reason| reason.needs_help() && !matches!(reason, Reason::RestoreFailed { .. });
    let manual = plan.waiting.iter().filter(is_new);
    let manual = manual.map(|reason| (reason.code(), reason.to_string()));
    let manual = manual.filter(|(_, note)| !previous.waiting.contains(note));
    spec_and_ownership.chain(manual).map(|(code, note)| events::warning(code, note)).collect()
}

async fn write_status(
    operator: &Operator,
    cluster: &KeyValueCluster,
    status: &KeyValueClusterStatus,
) -> Result<(), kube::Error> {
    let written = apply_status(&operator.client, cluster, status).await?;
    let is_stored = written.status.and_then(|status| status.lost_data).is_some();
    if status.lost_data.is_some() && !is_stored {
        tracing::warn!(
            cluster = cluster.name_any(),
            "the CRD is older than the operator, and lacks status.lostData"
        );
        operator.with_cache(cluster, |cache| cache.crd_lacks_lost_data = true);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_epoch_delays_the_next_reconcile_unless_the_spec_changed() {
        let (requeue_interval, now) = (REQUEUE_INTERVAL, Instant::now());
        let ago = |ago| Some(LastPublish { at: now.checked_sub(ago).unwrap(), generation: Some(3) });
        let same = |last_publish| publish_delay(last_publish, Some(3), requeue_interval, now);
        assert_eq!(same(None), None, "none was published");
        assert_eq!(same(ago(requeue_interval / 10)), Some(requeue_interval * 9 / 10));
        assert_eq!(same(ago(requeue_interval)), None);
        assert_eq!(same(ago(requeue_interval * 2)), None);
        assert_eq!(
            publish_delay(ago(requeue_interval / 10), Some(4), requeue_interval, now),
            None,
            "a spec change is reconciled immediately"
        );
        assert_eq!(
            ago(requeue_interval / 10).unwrap().remaining(requeue_interval, now),
            Some(requeue_interval * 9 / 10),
            "but nothing is published"
        );
    }

    #[test]
    fn reconcile_from_cache_is_followed_by_one_with_fresh_reads() {
        let (requeue_interval, resync_interval) = (REQUEUE_INTERVAL, Duration::from_secs(30));
        assert_eq!(requeue_delay(requeue_interval, resync_interval, true, true), requeue_interval);
        assert_eq!(requeue_delay(requeue_interval, resync_interval, false, false), resync_interval);
        let next = requeue_delay(requeue_interval, resync_interval, false, true);
        assert!(next >= requeue_interval * STABLE_CACHE_INTERVALS, "the cache has expired by then");
        assert!(next < resync_interval);
    }
}
