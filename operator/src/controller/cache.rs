//! The in-memory state of each cluster: cached reads, and the timestamps that pace reconciliations.
//!
//! An idle cluster is reconciled once per *resync interval*. While an operation is in progress, the shorter *requeue interval*
//! applies. The requeue interval is also the minimum time between publishing two *epochs* (versions) of the ring.

use super::Operator;
use crate::apply::ApplyError;
use crate::crd::{KeyValueCluster, SecretTemplate};
use crate::credentials;
use crate::nodes::Credentials;
use crate::observe::{SilentSince, Snapshot, StableObjects, StallDetector, StrandedSince};
use crate::rejection::Rejections;
use crate::users::LoadedUsers;
use crate::users::tenants::handover::PublishedUsers;
use annulus_planner::ObjectsState;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

/// How many requeue intervals the *stable objects* are cached for. These are the metadata of the cluster's Kubernetes objects and the
/// zones of its hosts, which rarely change.
const STABLE_CACHE_INTERVALS: u32 = 5;

/// In-memory state of a cluster between reconciliations. It is used only for caching and pacing, so losing it is harmless.
#[derive(Clone, Default)]
pub(super) struct ClusterCache {
    pub last_publish: Option<LastPublish>,
    /// When all of the cluster's Kubernetes objects were last applied.
    pub applied_at: Option<Instant>,
    /// The spec's template for the default user's Secret, as of the last reconciliation.
    secret_template: Option<SecretTemplate>,
    /// The cached stable objects, and when they were read.
    pub stable: Option<(Instant, StableObjects)>,
    /// The cached keys and certificates of the cluster, and when they were read.
    pub credentials: Option<(Instant, Arc<Credentials>)>,
    /// Fingerprint of the credentials that all nodes report using.
    credentials_in_use: Option<String>,
    /// Which ACL users the nodes report having loaded.
    loaded_users: LoadedUsers,
    /// The users file that was last written for the nodes.
    pub published_users: Option<PublishedUsers>,
    silent_since: SilentSince,
    /// Objects that the API server has rejected.
    pub rejections: Rejections,
    /// When the credentials of *guests* (backup and restore pods) were last checked, and the backup `CronJob` was last reapplied.
    pub guests_checked_at: Option<Instant>,
    /// The progress of backup and restore Jobs.
    pub stalls: StallDetector,
    /// The last generation of the `StatefulSet` that is known to have the desired pod template.
    pub checked_generation: Option<i64>,
}

/// Records when the last epoch was published.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastPublish {
    pub at: Instant,
    /// Generation of the `KeyValueCluster` at that time.
    pub generation: Option<i64>,
}

impl LastPublish {
    /// Returns the time remaining until the next epoch may be published.
    fn remaining(&self, requeue_interval: Duration, now: Instant) -> Option<Duration> {
        requeue_interval.checked_sub(now - self.at).filter(|remaining| !remaining.is_zero())
    }
}

impl Operator {
    pub(super) fn with_cache<T>(
        &self,
        cluster: &KeyValueCluster,
        change: impl FnOnce(&mut ClusterCache) -> T,
    ) -> T {
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        change(cache.entry(cluster.uid().unwrap_or_default()).or_default())
    }

    /// Records which users the nodes of a cluster report having loaded.
    pub fn record_loaded_users(&self, cluster: &KeyValueCluster, loaded: LoadedUsers) {
        self.with_cache(cluster, |cache| cache.loaded_users = loaded);
    }

    pub(super) fn record_published_users(&self, cluster: &KeyValueCluster, published: Option<PublishedUsers>) {
        // Create no entry, because the cluster may have been deleted since it was listed.
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = cache.get_mut(&cluster.uid().unwrap_or_default()) {
            known.published_users = published;
        }
    }

    /// Returns the nodes' last report of the users that they have loaded.
    pub(super) fn loaded_users(&self, cluster: &KeyValueCluster) -> LoadedUsers {
        let cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        let known = cache.get(&cluster.uid().unwrap_or_default());
        known.map(|known| known.loaded_users.clone()).unwrap_or_default()
    }
}

/// Caches the observations that later reconciliations need. `used_cache` is whether the stable objects came from the cache.
pub(super) fn record_observations(
    operator: &Operator,
    cluster: &KeyValueCluster,
    snapshot: &mut Snapshot,
    used_cache: bool,
) {
    if !used_cache {
        operator.with_cache(cluster, |cache| cache.stable = Some((Instant::now(), snapshot.stable.clone())));
    }
    operator.with_cache(cluster, |cache| cache.credentials_in_use = credentials::in_use(&snapshot.observed));
    operator.record_loaded_users(cluster, LoadedUsers::from_observed(&snapshot.observed));
    operator.with_cache(cluster, |cache| cache.silent_since.record(&mut snapshot.observed.pods, Instant::now()));
    if snapshot.volumes_checked {
        // The check for unreachable volumes has succeeded, so record its result. `record` also updates `snapshot`: a pod's time
        // as unscheduled counts only from when its volume became unreachable.
        let mut since = StrandedSince(std::mem::take(&mut snapshot.storage.stranded_since));
        since.record(&mut snapshot.observed, Timestamp::now());
        snapshot.storage.stranded_since = since.0;
    }
}

/// Returns the cluster's credentials, which are cached for one resync interval.
pub(super) async fn credentials(
    operator: &Operator,
    cluster: &KeyValueCluster,
) -> Result<Arc<Credentials>, ApplyError> {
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

/// Returns how long to delay a reconciliation that comes less than `requeue_interval` after an epoch was published. Such a
/// reconciliation is usually triggered by the operator's own write. It would reread everything while the nodes are still installing
/// that epoch. A reconciliation for a new `generation` of the spec is never delayed.
pub(super) fn publish_delay(
    last_publish: Option<LastPublish>,
    generation: Option<i64>,
    requeue_interval: Duration,
    now: Instant,
) -> Option<Duration> {
    last_publish.filter(|last| last.generation == generation)?.remaining(requeue_interval, now)
}

/// Returns the time until the next reconciliation. `is_busy` is whether an operation is in progress. `used_cache` is whether this
/// reconciliation used cached stable objects.
pub(super) fn requeue_delay(
    requeue_interval: Duration,
    resync_interval: Duration,
    is_busy: bool,
    used_cache: bool,
) -> Duration {
    match is_busy {
        true => requeue_interval,
        // The cache may have hidden the change that triggered this reconciliation, so reconcile again once the cache has expired.
        false if used_cache => (requeue_interval * STABLE_CACHE_INTERVALS).min(resync_interval),
        false => resync_interval,
    }
}

/// Returns the cached stable objects, unless they have expired.
pub(super) fn cached_stable_objects(operator: &Operator, cluster: &KeyValueCluster) -> Option<StableObjects> {
    let (read_at, stable) = operator.with_cache(cluster, |cache| cache.stable.clone())?;
    (read_at.elapsed() < operator.requeue_interval * STABLE_CACHE_INTERVALS).then_some(stable)
}

/// Adds two time-dependent facts to `snapshot`: whether an epoch was just published, and whether the Kubernetes objects are due to be
/// reapplied. Reapplying them reverts manual edits.
pub(super) fn mark_recent_publish_and_due_reapply(
    operator: &Operator,
    cluster: &KeyValueCluster,
    snapshot: &mut Snapshot,
) {
    let template = cluster.spec.auth.as_ref().and_then(|auth| auth.secret_template.clone());
    let (last_publish, applied_at) = operator.with_cache(cluster, |cache| {
        // Force a reapply if the template of the default user's Secret has changed. Other objects have a hash annotation that shows
        // when they are out of date, but this Secret has none.
        if cache.secret_template != template {
            cache.secret_template = template;
            cache.applied_at = None;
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controller::REQUEUE_INTERVAL;

    #[test]
    fn new_epoch_delays_the_next_reconcile_unless_the_spec_changed() {
        let (requeue_interval, now) = (REQUEUE_INTERVAL, Instant::now());
        let (generation, new_generation) = (Some(3), Some(4));
        let published_ago = |age| Some(LastPublish { at: now.checked_sub(age).unwrap(), generation });
        let delay = |last_publish| publish_delay(last_publish, generation, requeue_interval, now);
        assert_eq!(delay(None), None, "no epoch was published");
        assert_eq!(delay(published_ago(requeue_interval / 10)), Some(requeue_interval * 9 / 10));
        assert_eq!(delay(published_ago(requeue_interval)), None);
        assert_eq!(delay(published_ago(requeue_interval * 2)), None);
        assert_eq!(
            publish_delay(published_ago(requeue_interval / 10), new_generation, requeue_interval, now),
            None,
            "a spec change is reconciled immediately"
        );
        assert_eq!(
            published_ago(requeue_interval / 10).unwrap().remaining(requeue_interval, now),
            Some(requeue_interval * 9 / 10),
            "even after a spec change, the next epoch must wait"
        );
    }

    #[test]
    fn reconcile_from_cache_is_followed_by_one_with_fresh_reads() {
        let (requeue_interval, resync_interval) = (REQUEUE_INTERVAL, Duration::from_secs(30));
        let (busy, idle, cached, fresh) = (true, false, true, false);
        assert_eq!(requeue_delay(requeue_interval, resync_interval, busy, cached), requeue_interval);
        assert_eq!(requeue_delay(requeue_interval, resync_interval, idle, fresh), resync_interval);
        let next = requeue_delay(requeue_interval, resync_interval, idle, cached);
        assert!(next >= requeue_interval * STABLE_CACHE_INTERVALS, "the cache has expired by then");
        assert!(next < resync_interval);
    }
}
