//! The controller. Each reconciliation, called a round in the code, has six steps: observe, validate, build, plan, apply, and
//! update the status.

mod jobs;
mod users;

pub use users::look_after_users;

use self::jobs::JobRound;
use crate::api_server::Object;
use crate::apply::{ActionExecutor, Applied, ApplyError, store_status};
use crate::build::{self, Built, Defaults};
use crate::crd::{KeyValueCluster, KeyValueClusterStatus, SecretTemplate};
use crate::jobs::JobReport;
use crate::metrics::{ClusterLabels, Metrics};
use crate::nodes::{Credentials, GrpcNodes};
use crate::observe::{ObserveError, Seen, StableObjects, StrandedSince, observe};
use crate::ownership::{FIELD_MANAGER, template_editor};
use crate::refusal::Refusals;
use crate::status::{Round, status};
use crate::users::InForce;
use crate::validate::{Invalid, check_eviction, check_pods, validate};
use crate::{credentials, events};
use annulus_planner::{Desired, Objects, Plan, Reason, StoredRing};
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

/// Default requeue interval while an operation is in progress. Other intervals are multiples of this beat.
const BEAT: Duration = Duration::from_secs(1);
/// Requeue delay after a failed reconciliation, in beats.
const BEATS_AFTER_ERROR: u32 = 3;
/// How long stable objects are cached, in beats.
const BEATS_OF_STABLE_OBJECTS: u32 = 5;

/// A reconciliation failed. The next one starts again from the observed state.
#[derive(Debug, thiserror::Error)]
pub enum RoundError {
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
    pub resync: Duration,
    /// Requeue interval while an operation is in progress. It is also the minimum time between two ring epochs.
    pub beat: Duration,
    /// The namespaces to watch, or all if empty.
    pub namespaces: BTreeSet<String>,
    recorder: Recorder,
    memory: Mutex<BTreeMap<String, Memory>>,
}

/// In-memory state of a cluster between reconciliations. It is used only for caching and pacing, so losing it is harmless.
#[derive(Clone, Default)]
struct Memory {
    published: Option<Published>,
    refreshed: Option<Instant>,
    /// The template of the default user's Secret in the last reconcile.
    secret_template: Option<SecretTemplate>,
    /// The cached stable objects, and when they were read.
    stable: Option<(Instant, StableObjects)>,
    /// The cached credentials, and when they were read.
    credentials: Option<(Instant, Arc<Credentials>)>,
    /// Fingerprint of the credentials that all nodes report using.
    credentials_in_use: Option<String>,
    /// The users file that nodes report having loaded.
    users_in_force: InForce,
    /// When each volume was first seen to be permanently unreachable.
    stranded: StrandedSince,
    /// Objects that the API server has rejected.
    refusals: Refusals,
    /// When the guest credentials were last checked and the `CronJob` was reapplied.
    guests_given: Option<Instant>,
    /// Generation of the `StatefulSet` at which its pod template was last known to match the desired one.
    template_checked: Option<i64>,
    /// Set if the installed CRD is too old to have `status.lostData`, so that data loss cannot be recorded.
    notes_no_losses: bool,
}

/// Records when the last epoch was published.
#[derive(Clone, Copy, Debug)]
struct Published {
    at: Instant,
    /// Generation of the `KeyValueCluster` at that time.
    generation: Option<i64>,
}

impl Published {
    /// Returns the time remaining until the next epoch may be published.
    fn rest(&self, beat: Duration, now: Instant) -> Option<Duration> {
        beat.checked_sub(now - self.at).filter(|rest| !rest.is_zero())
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
            resync: Duration::from_secs(30),
            beat: BEAT,
            namespaces: BTreeSet::new(),
            recorder,
            memory: Mutex::default(),
        }
    }

    /// Reconciles all clusters and their users until `stop` completes. Reconciliations in progress are allowed to finish.
    pub async fn run(self: Arc<Self>, stop: impl Future<Output = ()> + Send + Sync + 'static) {
        let stop = stop.shared();
        let clusters = self.scopes().into_iter().map(|scope| self.look_after(scope, stop.clone()));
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
    async fn look_after(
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
        let ours = watcher::Config::default().labels(build::CLUSTER);
        let guests = watcher::Config::default().labels(build::GUEST_OF);
        let config = controller::Config::default().debounce(self.beat / 10).concurrency(16);
        let rounds = Controller::for_stream(changes, reader)
            .with_config(config)
            .owns(self.api::<StatefulSet>(namespace), ours.clone())
            .owns(self.api::<Service>(namespace), ours.clone())
            .owns(self.api::<ConfigMap>(namespace), ours.clone())
            .owns(self.api::<PodDisruptionBudget>(namespace), ours.clone())
            // Watch PVCs, so that the deletion of one that is in use is reported before anyone restarts its pod.
            .watches(self.api::<PersistentVolumeClaim>(namespace), ours.clone(), |claim| {
                cluster_of(&claim, build::CLUSTER)
            })
            .watches(self.api::<Pod>(namespace), ours, |pod| cluster_of(&pod, build::CLUSTER))
            .watches(self.api::<Pod>(namespace), guests, |pod| cluster_of(&pod, build::GUEST_OF))
            .graceful_shutdown_on(stop)
            .run(reconcile, |_, _, operator| Action::requeue(operator.beat * BEATS_AFTER_ERROR), self.clone());
        rounds
            .for_each(|round| async {
                match round {
                    Ok((cluster, _)) => tracing::trace!(%cluster, "reconcile completed"),
                    // The cluster was deleted while its reconciliation was queued.
                    Err(controller::Error::ObjectNotFound(cluster)) => {
                        tracing::debug!(%cluster, "gone");
                        let ObjectRef { name, namespace, .. } = *cluster;
                        self.metrics.forget(&ClusterLabels { namespace: namespace.unwrap_or_default(), name });
                    }
                    Err(controller::Error::ReconcilerFailed(error, cluster)) => {
                        tracing::warn!(%cluster, %error, "reconcile failed");
                    }
                    Err(error) => tracing::warn!(%error, "watch failed"),
                }
            })
            .await;
    }

    fn api<T: Object>(&self, namespace: Option<&str>) -> Api<T> {
        match namespace {
            Some(namespace) => Api::namespaced(self.client.clone(), namespace),
            None => Api::all(self.client.clone()),
        }
    }

    fn remember<T>(&self, cluster: &KeyValueCluster, change: impl FnOnce(&mut Memory) -> T) -> T {
        let mut memory = self.memory.lock().unwrap_or_else(PoisonError::into_inner);
        change(memory.entry(cluster.uid().unwrap_or_default()).or_default())
    }

    /// Records which users the nodes of a cluster report having loaded.
    pub fn note_users(&self, cluster: &KeyValueCluster, in_force: InForce) {
        self.remember(cluster, |memory| memory.users_in_force = in_force);
    }

    /// Returns the nodes' last report of the users that they have loaded.
    fn users_in_force(&self, cluster: &KeyValueCluster) -> InForce {
        let memory = self.memory.lock().unwrap_or_else(PoisonError::into_inner);
        let known = memory.get(&cluster.uid().unwrap_or_default());
        known.map(|known| known.users_in_force.clone()).unwrap_or_default()
    }

    /// Publishes an Event without aggregating it with earlier ones, so that each occurrence keeps its own message.
    async fn tell(&self, object: &impl Object, event: &Event) {
        // Use a new recorder, because the shared one would merge this into the last Event with the same reason.
        self.publish(&Recorder::new(self.client.clone(), reporter()), object, event).await;
    }

    async fn publish(&self, recorder: &Recorder, object: &impl Object, event: &Event) {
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

async fn reconcile(cached: Arc<KeyValueCluster>, operator: Arc<Operator>) -> Result<Action, RoundError> {
    let started = Instant::now();
    let published = operator.remember(&cached, |memory| memory.published);
    if let Some(rest) = put_off(published, cached.metadata.generation, operator.beat, started) {
        return Ok(Action::requeue(rest));
    }
    let api: Api<KeyValueCluster> =
        Api::namespaced(operator.client.clone(), &cached.namespace().unwrap_or_default());
    let live = api.get_opt(&cached.name_any()).await.map_err(|source| {
        operator.metrics.round(&labels(&cached), started.elapsed(), true);
        ObserveError { what: "the KeyValueCluster", source }
    })?;
    let Some(cluster) = live.filter(|live| live.metadata.deletion_timestamp.is_none()) else {
        // The garbage collector deletes the cluster's objects through their owner references.
        operator.metrics.forget(&labels(&cached));
        let mut memory = operator.memory.lock().unwrap_or_else(PoisonError::into_inner);
        memory.remove(&cached.uid().unwrap_or_default());
        return Ok(Action::await_change());
    };
    let result = round(&operator, &cluster).await;
    operator.metrics.round(&labels(&cluster), started.elapsed(), result.is_err());
    result
}

/// Runs one reconciliation.
async fn round(operator: &Operator, cluster: &KeyValueCluster) -> Result<Action, RoundError> {
    let (began, earlier) = (Instant::now(), recent_stable_objects(operator, cluster));
    // Without credentials, the operator can neither query nodes nor verify the ring. It plans nothing, and reports the error in
    // the status.
    let (credentials, without) = match credentials(operator, cluster).await {
        Ok(credentials) => (Some(credentials), None),
        // Credentials cannot be created while an earlier cluster's pods still use the old ones. The planner removes those pods.
        Err(ApplyError::Predecessor) => (None, None),
        Err(error) => (None, Some(error)),
    };
    let nodes = GrpcNodes { timeout: operator.node_timeout, credentials };
    let mut seen = observe(&operator.client, &nodes, cluster, earlier.as_ref()).await?;
    if matches!(seen.observed.stored, StoredRing::Damaged { .. }) {
        // Another operator may have signed the ring with a key that is newer than the cached credentials. Reload them and retry.
        let older = |memory: &mut Memory| memory.credentials.take_if(|(read, _)| *read < began);
        if operator.remember(cluster, older).is_some() {
            return Ok(Action::requeue(Duration::ZERO));
        }
    }
    if earlier.is_none() {
        operator.remember(cluster, |memory| memory.stable = Some((Instant::now(), seen.stable.clone())));
    }
    operator.remember(cluster, |memory| memory.credentials_in_use = credentials::in_use(&seen.observed));
    operator.note_users(cluster, InForce::of(&seen.observed));
    if seen.volumes_checked {
        operator.remember(cluster, |memory| memory.stranded.note(&mut seen.observed, Instant::now()));
    }
    let mut desired = validate(cluster, operator.defaults.node_image.as_deref());
    let mut built = build::build(cluster, &operator.defaults, seen.claim_size().as_ref());
    if seen.observed.forbids_drains() {
        built.forbid_drains();
    }
    let pods_invalid = keep_refused(operator, cluster, &mut seen, &mut built, &mut desired);
    fill_in_times(operator, cluster, &mut seen);
    let mut plan = match &desired {
        Ok(desired) if without.is_none() => {
            annulus_planner::plan(desired, &seen.observed, HashKey(rand::random()))
        }
        _ => Plan::default(),
    };
    if nodes.credentials.is_none() {
        plan.action = plan.action.filter(annulus_planner::Action::is_about_predecessor);
    }
    let executor = ActionExecutor { client: &operator.client, nodes: &nodes, cluster, seen: &seen, built: &built };
    let active = desired.as_ref().ok().filter(|desired| !desired.paused);
    let applied = match without {
        Some(error) => Err(error),
        None if active.is_some() => executor.apply(&plan).await,
        None => Ok(Applied::default()),
    };
    if let (Ok(applied), Some(action)) = (&applied, &plan.action) {
        note(operator, cluster, &seen, action, applied).await;
    }
    let busy = plan.action.is_some() || plan.waiting.iter().any(|reason| !reason.stays());
    plan.waiting.extend(seen.troubles.iter().cloned());
    let refused = applied.as_ref().map(|applied| applied.refused.clone()).unwrap_or_default();
    let refused = operator.remember(cluster, |memory| {
        memory.refusals.note(cluster, &built, refused, Instant::now());
        memory.refusals.message().map(Invalid::Refused)
    });
    let acts = applied.is_ok() && active.is_some();
    let JobRound { report: jobs, invalid: jobs_invalid, failed } =
        jobs::look_after(operator, &executor, acts).await;
    plan.waiting.extend(jobs.waiting(cluster));
    // Update the PVCs' owners even if other steps failed, because a user who deletes the cluster relies on
    // `spec.storage.onDelete`.
    let failed = failed.or(executor.own_claims(active).await.err());
    let applied = applied.and_then(|applied| failed.map_or(Ok(applied), Err));
    let invalid = desired.err().or(pods_invalid).or(refused).or(jobs_invalid);
    let invalid = invalid.or(check_eviction(cluster, seen.observed.ring()).err());
    report(operator, cluster, &seen, &plan, invalid.as_ref(), &applied, &jobs).await?;
    applied?;
    // Do not requeue quickly if an invalid spec prevents creating the cluster, because only a spec change can help.
    let busy = busy && (invalid.is_none() || seen.observed.workload.is_some());
    let pause = pause(operator.beat, operator.resync, busy, earlier.is_some());
    Ok(Action::requeue(pause.min(jobs::pause(operator, cluster, &jobs))))
}

/// Compares the observed objects with the desired ones. Objects that the API server has rejected stay unchanged, and so does the
/// pod template if the spec's pod settings are invalid. Returns the validation error of the pod settings, if any.
fn keep_refused(
    operator: &Operator,
    cluster: &KeyValueCluster,
    seen: &mut Seen,
    built: &mut Built,
    desired: &mut Result<Desired, Invalid>,
) -> Option<Invalid> {
    let invalid = check_pods(cluster, operator.defaults.node_image.as_deref()).err();
    let (refusals, checked, notes_no_losses) = operator.remember(cluster, |memory| {
        memory.refusals.retain(cluster, built, Instant::now());
        (memory.refusals.clone(), memory.template_checked, memory.notes_no_losses)
    });
    if let Some(there) = &seen.stateful_set
        && (invalid.is_some() || refusals.has("StatefulSet", &cluster.name_any()))
    {
        built.keep_pods(there);
    }
    if let Ok(desired) = desired {
        desired.notes_losses = !notes_no_losses;
        if refusals.has_size() {
            (desired.volume_bytes, desired.volume_bytes_max) = (0, 0);
        }
    }
    seen.compare(built, &refusals);
    // Force an apply, so that manual edits of the pod template are reverted before any pod is created from it.
    let unchecked = seen.stateful_set.as_ref().filter(|there| there.metadata.generation != checked);
    if unchecked.and_then(template_editor).is_some() {
        seen.observed.objects = Objects::Differ;
    }
    invalid
}

/// Returns the cluster's credentials, which are cached for one resync interval.
async fn credentials(operator: &Operator, cluster: &KeyValueCluster) -> Result<Arc<Credentials>, ApplyError> {
    let earlier = operator.remember(cluster, |memory| memory.credentials.clone());
    if let Some((_, credentials)) = earlier.as_ref().filter(|(read, _)| read.elapsed() < operator.resync) {
        return Ok(credentials.clone());
    }
    let earlier = earlier.as_ref().map(|(_, credentials)| &**credentials);
    let in_use = operator.remember(cluster, |memory| memory.credentials_in_use.clone());
    let credentials = Arc::new(credentials::ensure(&operator.client, cluster, in_use.as_deref(), earlier).await?);
    operator.remember(cluster, |memory| memory.credentials = Some((Instant::now(), credentials.clone())));
    Ok(credentials)
}

/// Returns how long to delay a reconciliation that could not publish an epoch yet. The trigger right after an epoch is usually
/// the watch event of the operator's own write. Reconciling then would reread everything just as all nodes install the new ring.
/// A reconciliation for a new `generation` of the spec is never delayed.
fn put_off(
    published: Option<Published>,
    generation: Option<i64>,
    beat: Duration,
    now: Instant,
) -> Option<Duration> {
    published.filter(|last| last.generation == generation)?.rest(beat, now)
}

/// Returns the requeue delay. `earlier` is whether this reconciliation used cached stable objects.
fn pause(beat: Duration, resync: Duration, busy: bool, earlier: bool) -> Duration {
    match busy {
        true => beat,
        // The trigger may have been a change to a cached object, so reconcile again when the cache has expired.
        false if earlier => (beat * BEATS_OF_STABLE_OBJECTS).min(resync),
        false => resync,
    }
}

/// Returns the cached stable objects, unless they have expired.
fn recent_stable_objects(operator: &Operator, cluster: &KeyValueCluster) -> Option<StableObjects> {
    let (read, stable) = operator.remember(cluster, |memory| memory.stable.clone())?;
    (read.elapsed() < operator.beat * BEATS_OF_STABLE_OBJECTS).then_some(stable)
}

/// Fills in the observations that depend on time: whether an epoch was just published, and whether the objects are due to be
/// reapplied, which reverts manual edits.
fn fill_in_times(operator: &Operator, cluster: &KeyValueCluster, seen: &mut Seen) {
    let template = cluster.spec.auth.as_ref().and_then(|auth| auth.secret_template.clone());
    let (published, refreshed) = operator.remember(cluster, |memory| {
        // The Secret has no fingerprint, so a template change must be detected here.
        if memory.secret_template != template {
            (memory.secret_template, memory.refreshed) = (template, None);
        }
        (memory.published, memory.refreshed)
    });
    let rest = published.and_then(|last| last.rest(operator.beat, Instant::now()));
    seen.observed.published_just_now = rest.is_some();
    let due = refreshed.is_none_or(|at| at.elapsed() >= operator.resync);
    if due && seen.observed.objects == Objects::Current {
        seen.observed.objects = Objects::Due;
    }
}

/// Records a completed action in memory, and publishes its Events.
async fn note(
    operator: &Operator,
    cluster: &KeyValueCluster,
    seen: &Seen,
    action: &annulus_planner::Action,
    applied: &Applied,
) {
    let now = Instant::now();
    let published =
        applied.ring.is_some().then_some(Published { at: now, generation: cluster.metadata.generation });
    let all_written = matches!(action, annulus_planner::Action::ApplyObjects { .. });
    operator.remember(cluster, |memory| {
        memory.published = published.or(memory.published);
        if all_written {
            memory.refreshed = Some(now);
            memory.template_checked = applied.generation.or(memory.template_checked);
            memory.stable = None;
        }
    });
    tracing::debug!(cluster = cluster.name_any(), action = action.code(), "action completed");
    if let Some(error) = &applied.no_certificate {
        operator.publish(&operator.recorder, cluster, &events::warning(error.code(), error.to_string())).await;
    }
    if let Some(editor) = &applied.put_back {
        let name = cluster.name_any();
        let note = format!(
            "the pod template of StatefulSet {name} was edited by {editor}; the edit was reverted. To change the pods, edit spec.podTemplate, spec.resources or spec.image of kvc/{name}"
        );
        operator.tell(cluster, &events::warning("StatefulSetPutBack", note)).await;
    }
    for (object, editor) in seen.edited.iter().filter(|_| all_written) {
        let note = format!(
            "{object} was edited by {editor}, but the operator manages it for kvc/{}; the edit was reverted",
            cluster.name_any()
        );
        operator.tell(cluster, &events::warning("ObjectPutBack", note)).await;
    }
    for event in events::of_action(action, &seen.observed, &cluster.name_any()) {
        operator.tell(cluster, &event).await;
    }
}

/// Writes the status if it has changed, and publishes warnings for problems that need manual action.
async fn report(
    operator: &Operator,
    cluster: &KeyValueCluster,
    seen: &Seen,
    plan: &Plan,
    invalid: Option<&Invalid>,
    applied: &Result<Applied, ApplyError>,
    jobs: &JobReport,
) -> Result<(), RoundError> {
    let failed = applied.as_ref().err();
    let published = applied.as_ref().ok().and_then(|applied| applied.ring.as_deref());
    let now = status(&Round {
        cluster,
        observed: &seen.observed,
        invalid,
        plan,
        failed,
        ring: published.or(seen.observed.ring()),
        volume_size: seen.volume_size.as_ref(),
        volumes_in_use: &seen.volumes_in_use,
        left_volumes: &seen.left.names,
        authority_is_new: seen.authority_is_new,
        password_since: seen.stable.password_since(),
        now: Timestamp::now(),
    });
    let now = jobs.added_to(now);
    operator.metrics.found(&labels(cluster), &now, &plan.waiting);
    for event in news(cluster, plan, invalid, failed) {
        operator.publish(&operator.recorder, cluster, &event).await;
    }
    if cluster.status.as_ref() == Some(&now) {
        return Ok(());
    }
    write_status(operator, cluster, &now).await.map_err(RoundError::Status)
}

/// Returns warnings for problems that need manual action, unless the previous status already reports them.
fn news(
    cluster: &KeyValueCluster,
    plan: &Plan,
    invalid: Option<&Invalid>,
    failed: Option<&ApplyError>,
) -> Vec<Event> {
    let before = cluster.status.clone().unwrap_or_default();
    let invalid = invalid.map(|invalid| ("SpecRefused", invalid.to_string()));
    let needs_help = |error: &&ApplyError| match error {
        ApplyError::Foreign(foreign) => !foreign.leaves,
        ApplyError::ForeignClaims(_) | ApplyError::Credentials { .. } => true,
        _ => false,
    };
    let foreign = failed.filter(needs_help);
    let foreign = foreign.map(|error| (error.code(), error.to_string()));
    let known = |note: &str| before.conditions.iter().any(|condition| condition.message == note);
    let refused = invalid.into_iter().chain(foreign).filter(|(_, note)| !known(note));
    // A failed restore has its own Event.
    let is_new = |reason: &&Reason| reason.needs_help() && !matches!(reason, Reason::RestoreFailed { .. });
    let helpless = plan.waiting.iter().filter(is_new);
    let helpless = helpless.map(|reason| (reason.code(), reason.to_string()));
    let helpless = helpless.filter(|(_, note)| !before.waiting.contains(note));
    refused.chain(helpless).map(|(code, note)| events::warning(code, note)).collect()
}

async fn write_status(
    operator: &Operator,
    cluster: &KeyValueCluster,
    status: &KeyValueClusterStatus,
) -> Result<(), kube::Error> {
    let written = store_status(&operator.client, cluster, status).await?;
    let kept = written.status.and_then(|status| status.lost_data).is_some();
    if status.lost_data.is_some() && !kept {
        tracing::warn!(
            cluster = cluster.name_any(),
            "the CRD is older than the operator, and lacks status.lostData"
        );
        operator.remember(cluster, |memory| memory.notes_no_losses = true);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_epoch_delays_the_next_reconcile_unless_the_spec_changed() {
        let (beat, now) = (BEAT, Instant::now());
        let ago = |ago| Some(Published { at: now.checked_sub(ago).unwrap(), generation: Some(3) });
        let same = |published| put_off(published, Some(3), beat, now);
        assert_eq!(same(None), None, "none was published");
        assert_eq!(same(ago(beat / 10)), Some(beat * 9 / 10));
        assert_eq!(same(ago(beat)), None);
        assert_eq!(same(ago(beat * 2)), None);
        assert_eq!(put_off(ago(beat / 10), Some(4), beat, now), None, "it is looked at");
        assert_eq!(ago(beat / 10).unwrap().rest(beat, now), Some(beat * 9 / 10), "but nothing is published");
    }

    #[test]
    fn reconcile_from_cache_is_followed_by_one_with_fresh_reads() {
        let (beat, resync) = (BEAT, Duration::from_secs(30));
        assert_eq!(pause(beat, resync, true, true), beat);
        assert_eq!(pause(beat, resync, false, false), resync);
        let next = pause(beat, resync, false, true);
        assert!(next >= beat * BEATS_OF_STABLE_OBJECTS, "what was read is too old by then");
        assert!(next < resync);
    }
}
