//! One reconciliation of a cluster. It has six steps: observe, validate, build, plan, apply, and update the status.

use super::cache::{
    ClusterCache, add_timing, cached_stable_objects, credentials, publish_delay, record_observations,
    requeue_delay,
};
use super::jobs::{self, JobsOutcome};
use super::report::{record_action, report_status};
use super::{Operator, ReconcileError, labels};
use crate::apply::{ActionExecutor, Applied, ApplyError};
use crate::build::{self, DesiredObjects};
use crate::crd::KeyValueCluster;
use crate::nodes::NodeClient;
use crate::observe::{ObserveError, Snapshot, observe};
use crate::ownership::template_editor;
use crate::validate::{SpecError, check_eviction, check_pods, validate};
use annulus_planner::{Desired, ObjectsState, Plan, StoredRing};
use dynamo::token::HashKey;
use kube::runtime::controller::Action;
use kube::{Api, ResourceExt};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

/// Rereads a cluster from the API server and reconciles it, unless it is being deleted or a ring was published too recently.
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
