//! One reconciliation of a cluster. It has six steps: observe, validate, build, plan, apply, and update the status.
//!
//! The *planner* chooses at most one action from the desired and the observed state. One such action is to *publish* a new ring,
//! the assignment of data to nodes. A *predecessor* is a deleted cluster of the same name whose pods still exist.

use super::cache::{
    ClusterCache, cached_stable_objects, credentials, mark_recent_publish_and_due_reapply, publish_delay,
    record_observations, requeue_delay,
};
use super::jobs::{self, JobsOutcome};
use super::report::{record_action, report_status};
use super::{Operator, ReconcileError, labels};
use crate::apply::{ActionExecutor, Applied, ApplyError};
use crate::build::{self, DesiredObjects};
use crate::crd::KeyValueCluster;
use crate::events;
use crate::metrics::ReconcileOutcome;
use crate::nodes::NodeClient;
use crate::observe::{ObserveError, Snapshot, observe};
use crate::ownership::template_editor;
use crate::users::tenants;
use crate::validate::{SpecError, check_pods, validate};
use annulus_planner::{Desired, Evictions, ObjectsState, Plan, StoredRing, VolumeCheck, is_held};
use dynamo::token::HashKey;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::controller::Action;
use kube::{Api, ResourceExt};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

/// Rereads a cluster from the API server and reconciles it, unless it is being deleted. If a ring was published less than one
/// requeue interval ago and the spec has not changed, the reconciliation is postponed.
pub(super) async fn reconcile(
    cached: Arc<KeyValueCluster>,
    operator: Arc<Operator>,
) -> Result<Action, ReconcileError> {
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
        operator.metrics.record_reconcile(&labels(&cached), started.elapsed(), ReconcileOutcome::Failed);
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
    let outcome = if result.is_ok() { ReconcileOutcome::Succeeded } else { ReconcileOutcome::Failed };
    operator.metrics.record_reconcile(&labels(&cluster), started.elapsed(), outcome);
    result
}

/// Runs one reconciliation.
async fn reconcile_cluster(operator: &Operator, cluster: &KeyValueCluster) -> Result<Action, ReconcileError> {
    let Some(observation) = observe_cluster(operator, cluster).await? else {
        return Ok(Action::requeue(Duration::ZERO));
    };
    let Observation { mut snapshot, nodes, credentials_error, used_cache } = observation;

    let mut desired = validate(cluster, operator.defaults.node_image.as_deref());
    let usable_nodes = credentials_error.is_none().then_some(&nodes);
    let (desired_objects, mut plan, pods_error) =
        build_and_plan(operator, cluster, &mut snapshot, &mut desired, usable_nodes);

    let executor = ActionExecutor {
        client: &operator.client,
        nodes: &nodes,
        cluster,
        snapshot: &snapshot,
        desired_objects: &desired_objects,
    };
    let desired_unless_paused = desired.as_ref().ok().filter(|desired| !desired.paused);
    let Some(writes) = apply_plan(operator, &executor, desired_unless_paused, credentials_error, &mut plan).await
    else {
        return Ok(Action::requeue(Duration::ZERO));
    };
    // Decide this before more reasons are added to the plan below, because those reasons do not need a quick
    // requeue.
    let has_work = has_work_in_progress(cluster, &snapshot, &plan);
    plan.waiting.extend(snapshot.problems.iter().cloned());
    let rejection_error = record_rejections(operator, &executor, &writes);

    let may_write = writes.planned.is_ok() && !cluster.spec.paused;
    let JobsOutcome { report: jobs, refusals, invalid: jobs_spec_error, error: jobs_error } =
        jobs::reconcile_jobs(operator, &executor, may_write, desired.is_ok()).await;
    plan.waiting.extend(refusals.into_iter().chain(jobs.waiting(cluster)));

    // Update the PVCs' owner references even if the planned action failed. They implement `spec.storage.onDelete`, and the user may
    // delete the cluster at any time.
    let owners_error = executor.update_claim_owners(desired_unless_paused).await.err();
    let access_error = match may_write && desired.is_ok() && is_held(&snapshot.observed) {
        true => executor.update_client_access().await.err(),
        false => None,
    };

    let applied = writes.into_result(jobs_error.or(owners_error).or(access_error));
    let spec_error = desired.err().or(pods_error).or(rejection_error).or(jobs_spec_error);
    report_status(operator, cluster, &snapshot, &plan, spec_error.as_ref(), &applied, &jobs).await?;
    applied?;

    // If an invalid spec prevents creating the StatefulSet (`workload`), only a spec change can help.
    let needs_spec_change = spec_error.is_some() && snapshot.observed.workload.is_none();
    let is_busy = has_work && !needs_spec_change;
    let delay = requeue_delay(operator.requeue_interval, operator.resync_interval, is_busy, used_cache);
    Ok(Action::requeue(delay.min(jobs::requeue_delay_max(operator, cluster, &jobs))))
}

/// The observed state of a cluster, and the client that has queried its nodes.
struct Observation {
    snapshot: Snapshot,
    nodes: NodeClient,
    /// Why the cluster's credentials could not be loaded or renewed.
    credentials_error: Option<ApplyError>,
    /// Whether the stable objects came from the cache.
    used_cache: bool,
}

/// Observes a cluster. Returns `None` if the reconciliation must start again, because the cached credentials may be outdated.
async fn observe_cluster(
    operator: &Operator,
    cluster: &KeyValueCluster,
) -> Result<Option<Observation>, ObserveError> {
    let started = Instant::now();
    // The metadata of the cluster's Kubernetes objects and the zones of its hosts rarely change, so these *stable objects* are cached
    // between reconciliations.
    let cached_stable = cached_stable_objects(operator, cluster);
    let (nodes, credentials_error) = node_client(operator, cluster).await;
    let mut snapshot = observe(&operator.client, &nodes, cluster, cached_stable.as_ref()).await?;
    if matches!(snapshot.observed.stored_ring, StoredRing::Corrupt { .. }) {
        // Another operator may have signed the ring with a key that the cached credentials lack. If they were cached before this
        // reconciliation, drop them and retry.
        let take_stale = |cache: &mut ClusterCache| cache.credentials.take_if(|(read_at, _)| *read_at < started);
        if operator.with_cache(cluster, take_stale).is_some() {
            return Ok(None);
        }
    }
    let used_cache = cached_stable.is_some();
    record_observations(operator, cluster, &mut snapshot, used_cache);
    Ok(Some(Observation { snapshot, nodes, credentials_error, used_cache }))
}

/// The results of applying a plan.
struct Writes {
    planned: Result<Applied, ApplyError>,
    /// The result of the [`repair`] that follows a failed or rejected write.
    repaired: Result<Applied, ApplyError>,
}

impl Writes {
    /// Returns what the plan has applied, unless the repair, the plan or a later step has failed.
    fn into_result(self, later_error: Option<ApplyError>) -> Result<Applied, ApplyError> {
        self.repaired?;
        let applied = self.planned?;
        later_error.map_or(Ok(applied), Err)
    }
}

/// Executes the plan, and a repair if one of its writes fails. `desired` is `None` if the spec is invalid or paused. Returns `None`
/// if the action must be [planned again](Budget::JustClosed).
async fn apply_plan(
    operator: &Operator,
    executor: &ActionExecutor<'_>,
    desired: Option<&Desired>,
    credentials_error: Option<ApplyError>,
    plan: &mut Plan,
) -> Option<Writes> {
    if desired.is_some() {
        executor.reclaim_check_volumes(&operator.free_check_volumes_in).await;
    }
    let planned = match credentials_error {
        Some(error) => Err(error),
        None if desired.is_some() => match update_budget(operator, executor, plan).await {
            Ok(Budget::JustClosed) => return None,
            Ok(Budget::Settled) => executor.apply(plan).await,
            Err(error) => Err(error),
        },
        None => Ok(Applied::default()),
    };
    if let (Ok(applied), Some(action)) = (&planned, &plan.action) {
        record_action(operator, executor.cluster, executor.snapshot, action, applied).await;
    }
    let repaired = match &planned {
        Ok(applied) if applied.rejections.is_empty() => Ok(Applied::default()),
        _ => repair(operator, executor, desired, plan).await,
    };
    Some(Writes { planned, repaired })
}

/// Whether the cluster will soon need another step, even if no administrator makes a change.
fn has_work_in_progress(cluster: &KeyValueCluster, snapshot: &Snapshot, plan: &Plan) -> bool {
    // `plan.waiting` lists why other work has to wait. A persistent reason lasts until an administrator makes a change.
    plan.action.is_some()
        || plan.waiting.iter().any(|reason| !reason.is_persistent())
        || crate::status::starting(cluster, &snapshot.observed).is_some()
        || tenants::is_handing_over(cluster)
}

/// Returns the desired objects, the plan, and the validation error of the pod settings. Without `nodes`, the plan is empty.
fn build_and_plan(
    operator: &Operator,
    cluster: &KeyValueCluster,
    snapshot: &mut Snapshot,
    desired: &mut Result<Desired, SpecError>,
    nodes: Option<&NodeClient>,
) -> (DesiredObjects, Plan, Option<SpecError>) {
    let mut objects = build::build(cluster, &operator.defaults, snapshot.claim_size().as_ref());
    objects.restrict_ip_families(&snapshot.stable.ip_families);
    // The evictions to allow depend on the plan, which does not exist yet. For the comparison, use the observed
    // evictions, so that they do not count as a difference.
    objects.pod_disruption_budget = build::pod_disruption_budget(cluster, &snapshot.observed.evictions);
    let pods_error = compare_objects(operator, cluster, snapshot, &mut objects, desired);
    mark_recent_publish_and_due_reapply(operator, cluster, snapshot);
    let (Ok(desired), Some(nodes)) = (desired, nodes) else { return (objects, Plan::default(), pods_error) };
    let plan = plan_action(desired, snapshot, nodes);
    let observed = &snapshot.observed;
    let action = plan.action.as_ref();
    objects.pod_disruption_budget = build::pod_disruption_budget(cluster, &Evictions::during(action, observed));
    snapshot.storage.record_spread(annulus_planner::next_spread(desired, observed, action), Timestamp::now());
    (objects, plan, pods_error)
}

enum Budget {
    /// The action may be executed.
    Settled,
    /// The action must be planned again: see [`Evictions::conflict_with`].
    JustClosed,
}

/// Writes the `PodDisruptionBudget` if the plan needs it to allow other evictions than it does now. Does nothing
/// if the planned action is `ApplyObjects`, which writes the budget anyway.
async fn update_budget(
    operator: &Operator,
    executor: &ActionExecutor<'_>,
    plan: &Plan,
) -> Result<Budget, ApplyError> {
    let observed = &executor.snapshot.observed;
    let action = plan.action.as_ref();
    let evictions = build::allowed_evictions(&executor.desired_objects.pod_disruption_budget);
    if evictions == observed.evictions || matches!(action, Some(annulus_planner::Action::ApplyObjects { .. })) {
        return Ok(Budget::Settled);
    }
    operator.with_cache(executor.cluster, |cache| cache.stable = None);
    if !executor.allow_evictions(&evictions).await? {
        let note = "an admission policy rejects or changes the PodDisruptionBudget, so a drain may evict a pod that is needed; let the operator set maxUnavailable to 0";
        let event = events::warning("BudgetRefused", note.to_owned());
        operator.publish_event(&operator.recorder, executor.cluster, &event).await;
        return Ok(Budget::Settled);
    }
    Ok(if Evictions::conflict_with(action, observed) { Budget::JustClosed } else { Budget::Settled })
}

/// Returns the client for a cluster's nodes, and the error if its credentials could not be loaded or renewed. Without credentials,
/// the operator can neither query nodes nor verify the ring.
async fn node_client(operator: &Operator, cluster: &KeyValueCluster) -> (NodeClient, Option<ApplyError>) {
    let (credentials, error) = match credentials(operator, cluster).await {
        Ok(credentials) => (Some(credentials), None),
        // This cluster's credentials cannot be created while the pods of a predecessor still use the old ones. That is not an error:
        // the planner runs, and removes those pods.
        Err(ApplyError::PredecessorRunning) => (None, None),
        Err(error) => (crate::credentials::stored(&operator.client, cluster).await.map(Arc::new), Some(error)),
    };
    (NodeClient { timeout: operator.node_timeout, credentials }, error)
}

/// Continues to rebuild and rebalance although a write has failed, because the same write may fail in every reconciliation.
async fn repair(
    operator: &Operator,
    executor: &ActionExecutor<'_>,
    desired: Option<&Desired>,
    failed: &mut Plan,
) -> Result<Applied, ApplyError> {
    let ActionExecutor { cluster, snapshot, nodes, .. } = *executor;
    // Some writes may have been applied.
    operator.with_cache(cluster, |cache| cache.stable = None);
    let Some(desired) = desired.filter(|_| nodes.credentials.is_some()) else { return Ok(Applied::default()) };
    let mut plan = annulus_planner::plan_repair(desired, &snapshot.observed, failed.action.as_ref());
    // Planning the repair has examined more than the failed plan did. Its reasons to wait therefore replace the
    // failed plan's reasons with the same code.
    failed.waiting.retain(|reason| plan.waiting.iter().all(|newer| newer.code() != reason.code()));
    failed.waiting.append(&mut plan.waiting);
    // Before an action, write the budget even if it seems unchanged: it may have been written since it was
    // observed.
    let evictions = Evictions::during(plan.action.as_ref(), &snapshot.observed);
    if (evictions != snapshot.observed.evictions || plan.action.is_some())
        && let Err(error) = executor.allow_evictions(&evictions).await
    {
        tracing::warn!(cluster = cluster.name_any(), %error, "cannot update the disruption budget");
    }
    let applied = executor.apply(&plan).await?;
    if let Some(action) = &plan.action {
        record_action(operator, cluster, snapshot, action, &applied).await;
    }
    Ok(applied)
}

/// Remembers the objects that the API server has rejected, and returns all current rejections as an error in the
/// spec. If a rejection has made the whole action fail, it is returned but not remembered, because that action is
/// retried.
fn record_rejections(operator: &Operator, executor: &ActionExecutor<'_>, writes: &Writes) -> Option<SpecError> {
    let ActionExecutor { cluster, desired_objects, .. } = *executor;
    let results = [&writes.planned, &writes.repaired];
    let skipped = results.into_iter().flatten().flat_map(|applied| applied.rejections.clone()).collect();
    let mut rejections = operator.with_cache(cluster, |cache| {
        cache.rejections.record(cluster, desired_objects, skipped, Instant::now());
        cache.rejections.clone()
    });
    let failed = results.into_iter().filter_map(|result| result.as_ref().err()?.rejection()).collect();
    rejections.record(cluster, desired_objects, failed, Instant::now());
    rejections.message().map(SpecError::Rejected)
}

/// Runs the planner. Without credentials, the only allowed actions are those that clean up after a predecessor.
fn plan_action(desired: &Desired, snapshot: &Snapshot, nodes: &NodeClient) -> Plan {
    let hash_key_for_first_ring = HashKey(rand::random());
    let mut plan = annulus_planner::plan(desired, &snapshot.observed, hash_key_for_first_ring);
    if nodes.credentials.is_none() {
        plan.action = plan.action.filter(annulus_planner::Action::cleans_up_predecessor);
    }
    plan
}

/// Compares the observed objects with the desired ones, and records the result in `snapshot`. Objects that the API server has
/// rejected are not compared. The existing pod template is kept if the cluster is held, the `StatefulSet` was rejected, or the
/// spec's pod settings are invalid. Returns the validation error of the pod settings, if any.
fn compare_objects(
    operator: &Operator,
    cluster: &KeyValueCluster,
    snapshot: &mut Snapshot,
    desired_objects: &mut DesiredObjects,
    desired: &mut Result<Desired, SpecError>,
) -> Option<SpecError> {
    let pods_error = check_pods(cluster, operator.defaults.node_image.as_deref()).err();
    let (rejections, checked_generation) = operator.with_cache(cluster, |cache| {
        // Forget the rejections of objects that have changed since, or are due for a retry.
        cache.rejections.retain(cluster, desired_objects, Instant::now());
        (cache.rejections.clone(), cache.checked_generation)
    });
    if let Some(existing) = &snapshot.stateful_set {
        desired_objects.keep_storage_class(existing);
        if is_held(&snapshot.observed) {
            desired_objects.keep_pod_template(existing);
        }
        if pods_error.is_some() || rejections.contains("StatefulSet", &cluster.name_any()) {
            desired_objects.keep_pod_template(existing);
            snapshot.observed.migration.check = VolumeCheck::Failing("the spec of the pods is invalid".to_owned());
        }
    }
    if let Ok(desired) = desired {
        if snapshot.stable.fixed_size_class.is_some() {
            desired.volume_bytes_max = 0;
        }
        if rejections.has_rejected_resize() {
            // Zero disables resizing.
            desired.volume_bytes = 0;
            desired.volume_bytes_max = 0;
        }
    }
    snapshot.compare(desired_objects, &rejections);
    // If someone has edited the pod template since it was last checked, force an apply. That reverts the edit before any pod is
    // created from the template.
    let unchecked =
        snapshot.stateful_set.as_ref().filter(|existing| existing.metadata.generation != checked_generation);
    if unchecked.and_then(template_editor).is_some() {
        snapshot.observed.objects = ObjectsState::Outdated;
    }
    pods_error
}
