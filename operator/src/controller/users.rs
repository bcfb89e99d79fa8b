//! The loop that reconciles all [users](crate::users), independently of the cluster controller.

use super::Operator;
use crate::api_server::explain;
use crate::apply::store_status;
use crate::crd::{KeyValueCluster, KeyValueUser};
use crate::events;
use crate::users::round::{Found, Round};
use crate::users::{NotReady, status};
use futures::stream::{self, StreamExt, select_all};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::api::ListParams;
use kube::runtime::{WatchStreamExt, watcher};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;

/// Maximum number of clusters whose users are reconciled concurrently.
const CLUSTERS_AT_ONCE_MAX: usize = 16;
/// Maximum number of watch events that are handled as one batch.
const CHANGES_AT_ONCE_MAX: usize = 1000;
/// Interval between checks of whether nodes have loaded a new users file, in beats.
const BEATS_OF_NODES: u32 = 10;

/// Reconciles all users until `stop` completes.
pub(super) async fn run(operator: &Operator, stop: impl Future<Output = ()>) {
    let watch = |scope| watcher(operator.api::<KeyValueUser>(scope), watcher::Config::default());
    let changes =
        operator.scopes().into_iter().map(|scope| watch(scope).default_backoff().touched_objects().boxed());
    let mut changes = select_all(changes).ready_chunks(CHANGES_AT_ONCE_MAX);
    let mut stop = pin!(stop);
    loop {
        let pause =
            if look_after_users(operator).await { operator.beat * BEATS_OF_NODES } else { operator.resync };
        tokio::select! {
            () = &mut stop => return,
            () = tokio::time::sleep(pause) => {}
            // Debounce, because more changes may follow. The operator's own status updates also arrive here.
            _ = changes.next() => tokio::time::sleep(operator.beat).await,
        }
    }
}

/// Reconciles every user once. Returns whether another pass is needed soon.
pub async fn look_after_users(operator: &Operator) -> bool {
    let (mut users, mut clusters, mut unread) = (Vec::new(), Vec::new(), BTreeSet::new());
    for scope in operator.scopes() {
        let (of_users, of_clusters) =
            (operator.api::<KeyValueUser>(scope), operator.api::<KeyValueCluster>(scope));
        let all = ListParams::default();
        match tokio::try_join!(of_users.list(&all), of_clusters.list(&all)) {
            Ok((some_users, some_clusters)) => {
                users.extend(some_users);
                clusters.extend(some_clusters);
            }
            Err(error) => {
                tracing::warn!(
                    error = explain(&error),
                    scope,
                    "cannot list KeyValueUsers; their permissions remain unchanged"
                );
                unread.insert(scope.unwrap_or_default());
            }
        }
    }
    // If the quota cannot fit all users, older ones take precedence.
    users.sort_by_key(ResourceExt::creation_timestamp);
    let mut by_cluster: BTreeMap<(String, String), Vec<KeyValueUser>> = BTreeMap::new();
    for user in users {
        let cluster = &user.spec.cluster;
        let namespace = cluster.namespace.clone().or_else(|| user.namespace()).unwrap_or_default();
        by_cluster.entry((namespace, cluster.name.clone())).or_default().push(user);
    }
    let mut rounds = Vec::new();
    for cluster in &clusters {
        let users = by_cluster.remove(&(cluster.namespace().unwrap_or_default(), cluster.name_any()));
        let in_force = operator.users_in_force(cluster);
        let round = Round { client: &operator.client, cluster, in_force, unread: &unread, now: Timestamp::now() };
        rounds.push(async move {
            round.look_after(users.unwrap_or_default()).await.unwrap_or_else(|error| {
                let cluster = cluster.name_any();
                tracing::warn!(error = explain(&error), cluster, "cannot send the users to the nodes; will retry");
                Found { waits: true, ..Found::default() }
            })
        });
    }
    let mut found = stream::iter(rounds).buffer_unordered(CLUSTERS_AT_ONCE_MAX);
    let mut waits = false;
    while let Some(found) = found.next().await {
        waits |= found.waits;
        for (user, verdict) in found.verdicts {
            report(operator, &user, verdict.err().as_ref()).await;
        }
    }
    by_cluster.retain(|(namespace, _), _| !unread.contains(namespace.as_str()));
    for user in by_cluster.into_values().flatten() {
        report(operator, &user, Some(&NotReady::missing(&user))).await;
    }
    waits
}

/// Writes a user's status if it has changed, and publishes a warning for a problem that needs manual action.
async fn report(operator: &Operator, user: &KeyValueUser, why: Option<&NotReady>) {
    let now = status(user, why, Timestamp::now());
    if user.status.as_ref() == Some(&now) {
        return;
    }
    let before = user.status.iter().flat_map(|status| &status.conditions).map(|condition| &condition.message);
    if let Some(why) =
        why.filter(|why| !matches!(why, NotReady::Pending | NotReady::Paused | NotReady::Terminating))
        && before.into_iter().all(|before| *before != why.to_string())
    {
        operator.tell(user, &events::warning(why.code(), why.to_string())).await;
    }
    if let Err(error) = store_status(&operator.client, user, &now).await {
        tracing::warn!(
            error = explain(&error),
            user = user.name_any(),
            "cannot write the status of a KeyValueUser"
        );
    }
}
