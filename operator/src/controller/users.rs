//! The loop that reconciles all [`KeyValueUser`]s, independently of the controller for clusters.
//!
//! The users of a cluster are written to an ACL file, the *users file*, which the nodes load from a Secret. A *scope* is a namespace
//! that the operator watches, or `None` for all namespaces.

use super::Operator;
use crate::api_server::describe_error;
use crate::apply::apply_status;
use crate::crd::{KeyValueCluster, KeyValueUser};
use crate::events;
use crate::users::reconcile::{UserReconciler, UsersOutcome};
use crate::users::{UserNotReady, status, tenants};
use futures::stream::{self, StreamExt, select_all};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::api::ListParams;
use kube::runtime::{WatchStreamExt, watcher};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;

/// Maximum number of clusters whose users are reconciled concurrently.
const CLUSTER_CONCURRENCY: usize = 16;
/// Maximum number of watch events that are handled as one batch.
const EVENTS_PER_BATCH_MAX: usize = 1000;
/// How long to wait before checking again whether the nodes have loaded a new users file, as a multiple of `requeue_interval`.
const POLL_DELAY_FACTOR: u32 = 10;

/// Reconciles all users until `stop` completes.
pub(super) async fn run(operator: &Operator, stop: impl Future<Output = ()>) {
    let watch = |scope| watcher(operator.api::<KeyValueUser>(scope), watcher::Config::default());
    let changes =
        operator.scopes().into_iter().map(|scope| watch(scope).default_backoff().touched_objects().boxed());
    let mut changes = select_all(changes).ready_chunks(EVENTS_PER_BATCH_MAX);
    let mut stop = pin!(stop);
    loop {
        let is_pending = reconcile_users(operator).await;
        let delay =
            if is_pending { operator.requeue_interval * POLL_DELAY_FACTOR } else { operator.resync_interval };
        tokio::select! {
            () = &mut stop => return,
            () = tokio::time::sleep(delay) => {}
            // Debounce, because more changes may follow. The operator's own status updates also arrive here.
            _ = changes.next() => tokio::time::sleep(operator.requeue_interval).await,
        }
    }
}

/// Reconciles every user once. Returns whether to reconcile again soon, for example because nodes have not loaded the current
/// users file yet.
pub async fn reconcile_users(operator: &Operator) -> bool {
    let mut users = Vec::new();
    let mut clusters = Vec::new();
    let mut unlisted_namespaces = BTreeSet::new();
    for scope in operator.scopes() {
        let (users_api, clusters_api) =
            (operator.api::<KeyValueUser>(scope), operator.api::<KeyValueCluster>(scope));
        let all = ListParams::default();
        match tokio::try_join!(users_api.list(&all), clusters_api.list(&all)) {
            Ok((listed_users, listed_clusters)) => {
                users.extend(listed_users);
                clusters.extend(listed_clusters);
            }
            Err(error) => {
                tracing::warn!(
                    error = describe_error(&error),
                    scope,
                    "cannot list KeyValueUsers; their permissions remain unchanged"
                );
                unlisted_namespaces.insert(scope.unwrap_or_default());
            }
        }
    }
    // The size of the users file is limited. If not all users fit, the oldest take precedence.
    users.sort_by_key(ResourceExt::creation_timestamp);
    let mut by_cluster: BTreeMap<(String, String), Vec<KeyValueUser>> = BTreeMap::new();
    for user in users {
        let cluster = &user.spec.cluster;
        let namespace = cluster.namespace.clone().or_else(|| user.namespace()).unwrap_or_default();
        by_cluster.entry((namespace, cluster.name.clone())).or_default().push(user);
    }
    let mut reconciles = Vec::new();
    for cluster in &clusters {
        let users = by_cluster.remove(&(cluster.namespace().unwrap_or_default(), cluster.name_any()));
        // The users that the cluster's nodes last reported as loaded.
        let loaded = operator.loaded_users(cluster);
        let reconciler = UserReconciler {
            client: &operator.client,
            cluster,
            loaded,
            unlisted_namespaces: &unlisted_namespaces,
            now: Timestamp::now(),
        };
        reconciles.push(async move {
            let outcome = reconciler.reconcile(users.unwrap_or_default()).await.unwrap_or_else(|error| {
                let cluster = cluster.name_any();
                tracing::warn!(
                    error = describe_error(&error),
                    cluster,
                    "cannot send the users to the nodes; will retry"
                );
                UsersOutcome { is_pending: true, ..UsersOutcome::default() }
            });
            operator.record_published_users(cluster, outcome.published.clone());
            outcome
        });
    }
    let mut outcomes = stream::iter(reconciles).buffer_unordered(CLUSTER_CONCURRENCY);
    let mut is_pending = clusters.iter().any(tenants::is_handing_over);
    while let Some(outcome) = outcomes.next().await {
        is_pending |= outcome.is_pending;
        for (user, readiness) in outcome.readiness {
            report_status(operator, &user, readiness.err().as_ref()).await;
        }
    }
    // The remaining users refer to clusters that were not found. Report that, unless the cluster's namespace could not be listed.
    by_cluster.retain(|(namespace, _), _| !unlisted_namespaces.contains(namespace.as_str()));
    for user in by_cluster.into_values().flatten() {
        report_status(operator, &user, Some(&UserNotReady::missing(&user))).await;
    }
    is_pending
}

/// Writes a user's status if it has changed, and publishes a warning Event for a new problem that needs manual action.
async fn report_status(operator: &Operator, user: &KeyValueUser, not_ready: Option<&UserNotReady>) {
    let new_status = status(user, not_ready, Timestamp::now());
    if user.status.as_ref() == Some(&new_status) {
        return;
    }
    let previous_messages =
        user.status.iter().flat_map(|status| &status.conditions).map(|condition| &condition.message);
    if let Some(not_ready) =
        not_ready.filter(|not_ready| !matches!(not_ready.code(), "Pending" | "Paused" | "Terminating"))
        && previous_messages.into_iter().all(|message| *message != not_ready.to_string())
    {
        operator.publish_separate_event(user, &events::warning(not_ready.code(), not_ready.to_string())).await;
    }
    if let Err(error) = apply_status(&operator.client, user, &new_status).await {
        tracing::warn!(
            error = describe_error(&error),
            user = user.name_any(),
            "cannot write the status of a KeyValueUser"
        );
    }
}
