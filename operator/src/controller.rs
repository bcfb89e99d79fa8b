//! The control loop, and one round of it: observe, validate, build, plan, apply, report.

mod jobs;
mod users;

pub use users::look_after_users;

use self::jobs::JobRound;
use crate::api_server::Object;
use crate::apply::{ActionExecutor, Applied, ApplyError, store_status};
use crate::build::{self, Built, Defaults};
use crate::crd::{KeyValueCluster, KeyValueClusterStatus};
use crate::jobs::JobReport;
use crate::metrics::{ClusterLabels, Metrics};
use crate::nodes::{Credentials, GrpcNodes};
use crate::observe::{ObserveError, Seen, StableObjects, StrandedSince, observe};
use crate::ownership::{FIELD_MANAGER, template_editor};
use crate::refusal::Refusals;
use crate::status::{Round, status};
use crate::users::InForce;
use crate::validate::{Invalid, check_pods, validate};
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

/// How long a round waits for the next while something is under way, unless told otherwise.
const BEAT: Duration = Duration::from_secs(1);
/// How many beats a round that failed waits for the next.
const BEATS_AFTER_ERROR: u32 = 3;
/// For so many beats stable objects are not read again.
const BEATS_OF_STABLE_OBJECTS: u32 = 5;

/// A round that did not get to its end. The next one starts from what is then observed.
#[derive(Debug, thiserror::Error)]
pub enum RoundError {
    /// Something could not be read; nothing was changed.
    #[error(transparent)]
    Observe(#[from] ObserveError),
    /// The planned action was not performed.
    #[error(transparent)]
    Apply(#[from] ApplyError),
    /// The status could not be written; everything else was done.
    #[error("writing the status failed: {0}")]
    Status(#[source] kube::Error),
}

/// What the control loop works with.
pub struct Operator {
    /// Of the API server.
    pub client: Client,
    /// How long a request to a node may take.
    pub node_timeout: Duration,
    /// What every cluster gets.
    pub defaults: Defaults,
    /// Where it counts.
    pub metrics: Arc<Metrics>,
    /// How often a cluster is looked at, and its objects are written again, when nothing happens.
    pub resync: Duration,
    /// How long a round waits for the next while something is under way. Also the least time between two epochs.
    pub beat: Duration,
    /// The only namespaces to look at; none: all.
    pub namespaces: BTreeSet<String>,
    recorder: Recorder,
    memory: Mutex<BTreeMap<String, Memory>>,
}

/// What is remembered of a cluster between rounds, for pace alone: forgetting it does no harm.
#[derive(Clone, Default)]
struct Memory {
    published: Option<Published>,
    refreshed: Option<Instant>,
    /// When they were read, too.
    stable: Option<(Instant, StableObjects)>,
    /// The same of the cluster's keys.
    credentials: Option<(Instant, Arc<Credentials>)>,
    /// What all nodes speak to each other with, by their own word.
    credentials_in_use: Option<String>,
    /// What nodes say of the users that they were given.
    users_in_force: InForce,
    /// Since when volumes are out of reach for good, by the UIDs of their claims.
    stranded: StrandedSince,
    /// What the API server does not take.
    refusals: Refusals,
    /// When it was made sure that pods of backups have their credentials, and the `CronJob` was written again.
    guests_given: Option<Instant>,
    /// Generation of the `StatefulSet` at which its pod template was the one that was built.
    template_checked: Option<i64>,
    /// The CRD is of a release that knows no lost data, so that none can be noted.
    notes_no_losses: bool,
}

/// The epoch that was published last.
#[derive(Clone, Copy, Debug)]
struct Published {
    at: Instant,
    /// Of the resource then.
    generation: Option<i64>,
}

impl Published {
    /// For how long nothing more is to be published.
    fn rest(&self, beat: Duration, now: Instant) -> Option<Duration> {
        beat.checked_sub(now - self.at).filter(|rest| !rest.is_zero())
    }
}

impl Operator {
    /// An operator that has done nothing yet.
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

    /// Looks after every cluster and its users until `stop` is done; rounds under way come to their end.
    pub async fn run(self: Arc<Self>, stop: impl Future<Output = ()> + Send + Sync + 'static) {
        let stop = stop.shared();
        let clusters = self.scopes().into_iter().map(|scope| self.look_after(scope, stop.clone()));
        tokio::join!(join_all(clusters), users::run(&self, stop.clone()));
    }

    /// The namespaces that are looked at, or `None` for all. A watch is of one namespace or of all, and the right to watch all is not
    /// given for some.
    fn scopes(&self) -> Vec<Option<&str>> {
        match self.namespaces.is_empty() {
            true => vec![None],
            false => self.namespaces.iter().map(|name| Some(name.as_str())).collect(),
        }
    }

    /// Looks after the clusters of a namespace, or of all.
    async fn look_after(
        self: &Arc<Self>,
        namespace: Option<&str>,
        stop: impl Future<Output = ()> + Send + Sync + 'static,
    ) {
        let clusters = self.api::<KeyValueCluster>(namespace);
        let (reader, writer) = reflector::store();
        // A status that was just written is no reason for another round; a change of the spec is, or one of an annotation, by which
        // people ask for something.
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
            // One that is deleted while its pod runs is to be told of before somebody restarts the pod.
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
                    Ok((cluster, _)) => tracing::trace!(%cluster, "round done"),
                    // Deleted while a round was waiting for its turn.
                    Err(controller::Error::ObjectNotFound(cluster)) => {
                        tracing::debug!(%cluster, "gone");
                        let ObjectRef { name, namespace, .. } = *cluster;
                        self.metrics.forget(&ClusterLabels { namespace: namespace.unwrap_or_default(), name });
                    }
                    Err(controller::Error::ReconcilerFailed(error, cluster)) => {
                        tracing::warn!(%cluster, %error, "round failed");
                    }
                    Err(error) => tracing::warn!(%error, "watching failed"),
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

    /// Remembers what the nodes of a cluster say of the users that they were given.
    pub fn note_users(&self, cluster: &KeyValueCluster, in_force: InForce) {
        self.remember(cluster, |memory| memory.users_in_force = in_force);
    }

    /// What the nodes of a cluster have last said of the users that they were given.
    fn users_in_force(&self, cluster: &KeyValueCluster) -> InForce {
        let memory = self.memory.lock().unwrap_or_else(PoisonError::into_inner);
        let known = memory.get(&cluster.uid().unwrap_or_default());
        known.map(|known| known.users_in_force.clone()).unwrap_or_default()
    }

    /// Tells of something that happens once, each time in its own words.
    async fn tell(&self, object: &impl Object, event: &Event) {
        // A recorder of its own: the shared one would fold this into the last Event of the same reason.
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
        // Whatever it owns goes with it, by its owner references.
        operator.metrics.forget(&labels(&cached));
        let mut memory = operator.memory.lock().unwrap_or_else(PoisonError::into_inner);
        memory.remove(&cached.uid().unwrap_or_default());
        return Ok(Action::await_change());
    };
    let result = round(&operator, &cluster).await;
    operator.metrics.round(&labels(&cluster), started.elapsed(), result.is_err());
    result
}

/// One round.
async fn round(operator: &Operator, cluster: &KeyValueCluster) -> Result<Action, RoundError> {
    let (began, earlier) = (Instant::now(), recent_stable_objects(operator, cluster));
    // Without credentials no node answers and no ring is verified. The status tells why, and nothing is planned.
    let (credentials, without) = match credentials(operator, cluster).await {
        Ok(credentials) => (Some(credentials), None),
        // There are none before those of an earlier cluster are out of use, which is planned.
        Err(ApplyError::Predecessor) => (None, None),
        Err(error) => (None, Some(error)),
    };
    let nodes = GrpcNodes { timeout: operator.node_timeout, credentials };
    let mut seen = observe(&operator.client, &nodes, cluster, earlier.as_ref()).await?;
    if matches!(seen.observed.stored, StoredRing::Damaged { .. }) {
        // Another operator may have signed the ring with a key that is newer than the credentials remembered here.
        let older = |memory: &mut Memory| memory.credentials.take_if(|(read, _)| *read < began);
        if operator.remember(cluster, older).is_some() {
            return Ok(Action::requeue(Duration::ZERO));
        }
    }
    if earlier.is_none() {
        let read = (Instant::now(), seen.stable.clone());
        operator.remember(cluster, |memory| memory.stable = Some(read));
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
    // Whatever else has failed: who deletes the cluster next goes by what the spec says.
    let failed = failed.or(executor.own_claims(active).await.err());
    let applied = applied.and_then(|applied| failed.map_or(Ok(applied), Err));
    let invalid = desired.err().or(pods_invalid).or(refused).or(jobs_invalid);
    report(operator, cluster, &seen, &plan, invalid.as_ref(), &applied, &jobs).await?;
    applied?;
    // A cluster that cannot be made waits for another spec.
    let busy = busy && (invalid.is_none() || seen.observed.workload.is_some());
    let pause = pause(operator.beat, operator.resync, busy, earlier.is_some());
    Ok(Action::requeue(pause.min(jobs::pause(operator, cluster, &jobs))))
}

/// Compares what is with what would be built. Leaves as it is what cannot be had: what the API server has refused, and pods about
/// which the spec is wrong. Returns what is wrong with them.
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
            desired.volume_bytes = 0;
        }
    }
    seen.compare(built, &refusals);
    // What somebody else has set in the pod template is taken out of it before anything is made from that.
    let unchecked = seen.stateful_set.as_ref().filter(|there| there.metadata.generation != checked);
    if unchecked.and_then(template_editor).is_some() {
        seen.observed.objects = Objects::Differ;
    }
    invalid
}

/// The cluster's keys, looked at anew now and then.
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

/// For how long a round towards this generation of the resource is put off, since it could not publish. What brings a round
/// about right after an epoch is as a rule the epoch's own writing, which the API server tells of as of any other: it would
/// read everything once more, in the very moment in which all nodes take up the ring. A change of the spec is looked at at
/// once.
fn put_off(
    published: Option<Published>,
    generation: Option<i64>,
    beat: Duration,
    now: Instant,
) -> Option<Duration> {
    published.filter(|last| last.generation == generation)?.rest(beat, now)
}

/// How long a round waits for the next. `earlier`: whether it went by stable objects that were read before.
fn pause(beat: Duration, resync: Duration, busy: bool, earlier: bool) -> Duration {
    match busy {
        true => beat,
        // What brought the round about may be a change to those.
        false if earlier => (beat * BEATS_OF_STABLE_OBJECTS).min(resync),
        false => resync,
    }
}

/// What was read of them, if that was not long ago.
fn recent_stable_objects(operator: &Operator, cluster: &KeyValueCluster) -> Option<StableObjects> {
    let (read, stable) = operator.remember(cluster, |memory| memory.stable.clone())?;
    (read.elapsed() < operator.beat * BEATS_OF_STABLE_OBJECTS).then_some(stable)
}

/// Fills in what only the clock knows: whether an epoch was published just now, and whether objects are due to be
/// written again, which undoes what somebody else has changed in them.
fn fill_in_times(operator: &Operator, cluster: &KeyValueCluster, seen: &mut Seen) {
    let (published, refreshed) = operator.remember(cluster, |memory| (memory.published, memory.refreshed));
    let rest = published.and_then(|last| last.rest(operator.beat, Instant::now()));
    seen.observed.published_just_now = rest.is_some();
    let due = refreshed.is_none_or(|at| at.elapsed() >= operator.resync);
    if due && seen.observed.objects == Objects::Current {
        seen.observed.objects = Objects::Due;
    }
}

/// Remembers and tells what was done.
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
            "somebody ({editor}) changed the pod template of StatefulSet {name}; it was put back. To change the pods, edit spec.podTemplate, spec.resources or spec.image of kvc/{name}"
        );
        operator.tell(cluster, &events::warning("StatefulSetPutBack", note)).await;
    }
    for (object, editor) in seen.edited.iter().filter(|_| all_written) {
        let note = format!(
            "somebody ({editor}) changed {object}, which the operator keeps as kvc/{} says; it was put back",
            cluster.name_any()
        );
        operator.tell(cluster, &events::warning("ObjectPutBack", note)).await;
    }
    for event in events::of_action(action, &seen.observed, &cluster.name_any()) {
        operator.tell(cluster, &event).await;
    }
}

/// Writes the status, if it is another than before, and tells of what only a person can mend.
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

/// What only a person can mend, as far as the last status does not say it already.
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
    // The end of a restore is told as such.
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
    fn an_epoch_just_published_puts_the_next_round_off_unless_the_spec_is_another() {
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
    fn a_round_that_has_not_looked_around_is_followed_by_one_that_does() {
        let (beat, resync) = (BEAT, Duration::from_secs(30));
        assert_eq!(pause(beat, resync, true, true), beat);
        assert_eq!(pause(beat, resync, false, false), resync);
        let next = pause(beat, resync, false, true);
        assert!(next >= beat * BEATS_OF_STABLE_OBJECTS, "what was read is too old by then");
        assert!(next < resync);
    }
}
