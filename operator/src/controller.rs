//! The controller, which watches clusters and triggers their reconciliation. The module `reconcile` observes a cluster
//! and applies changes, `report` publishes the outcome, and `cache` keeps state in memory between reconciliations. `jobs` handles
//! backups and restores, and `users` reconciles `KeyValueUser`s.

mod cache;
mod jobs;
mod reconcile;
mod report;
mod users;

pub use users::reconcile_users;

use self::cache::ClusterCache;
use crate::api_server::NamespacedResource;
use crate::apply::ApplyError;
use crate::build::{self, Defaults};
use crate::crd::KeyValueCluster;
use crate::metrics::{ClusterLabels, Metrics};
use crate::observe::ObserveError;
use crate::ownership::FIELD_MANAGER;
use futures::future::join_all;
use futures::{FutureExt, StreamExt};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::runtime::controller::{self, Action};
use kube::runtime::events::{Event, Recorder, Reporter};
use kube::runtime::reflector::{self, ObjectRef};
use kube::runtime::{Controller, Predicate, PredicateConfig, WatchStreamExt, predicates, watcher};
use kube::{Api, Client, ResourceExt};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Default requeue interval while an operation is in progress.
const REQUEUE_INTERVAL: Duration = Duration::from_secs(1);
/// Requeue delay after a failed reconciliation, as a multiple of `Operator::requeue_interval`.
const ERROR_BACKOFF_INTERVALS: u32 = 3;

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
    /// Requeue interval while an operation is in progress. It is also the minimum time between two versions of a ring.
    pub requeue_interval: Duration,
    /// The namespaces to watch, or all if empty.
    pub namespaces: BTreeSet<String>,
    /// The storage classes in which the operator may free the retained volumes of its checks.
    pub free_check_volumes_in: Vec<String>,
    recorder: Recorder,
    /// The state of each cluster, by its UID.
    cache: Mutex<BTreeMap<String, ClusterCache>>,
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
            free_check_volumes_in: Vec::new(),
            recorder,
            cache: Mutex::default(),
        }
    }

    /// Reconciles all `KeyValueCluster`s and `KeyValueUser`s until `stop` completes. Running reconciliations are allowed to finish.
    pub async fn run(self: Arc<Self>, stop: impl Future<Output = ()> + Send + Sync + 'static) {
        let stop = stop.shared();
        let clusters = self.scopes().into_iter().map(|scope| self.run_controller(scope, stop.clone()));
        tokio::join!(join_all(clusters), users::run(&self, stop.clone()));
    }

    /// Returns the scope of each watch: a namespace, or `None` for all namespaces. An operator that is restricted to some namespaces
    /// lacks permission for a cluster-wide watch, so it needs one watch for each namespace.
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
        // Ignore status updates. Reconcile only when the spec or the annotations change. Annotations carry requests to the operator.
        let changes = watcher(clusters, watcher::Config::default())
            .default_backoff()
            .reflect(writer)
            .applied_objects()
            .predicate_filter(spec_and_annotations, PredicateConfig::default());
        let cluster_objects = watcher::Config::default().labels(build::CLUSTER_LABEL);
        // Guests are the pods of backups and restores. They connect to a cluster's nodes without being members of its ring.
        let guests = watcher::Config::default().labels(build::GUEST_OF_LABEL);
        let config = controller::Config::default().debounce(self.requeue_interval / 10).concurrency(16);
        let results = Controller::for_stream(changes, reader)
            .with_config(config)
            .owns(self.api::<StatefulSet>(namespace), cluster_objects.clone())
            .owns(self.api::<Service>(namespace), cluster_objects.clone())
            .owns(self.api::<ConfigMap>(namespace), cluster_objects.clone())
            .owns(self.api::<PodDisruptionBudget>(namespace), cluster_objects.clone())
            // Watch PVCs. If someone deletes a PVC that a pod still uses, the status should report it before the pod is restarted.
            .watches(self.api::<PersistentVolumeClaim>(namespace), cluster_objects.clone(), |claim| {
                cluster_of(&claim, build::CLUSTER_LABEL)
            })
            .watches(self.api::<Pod>(namespace), cluster_objects, |pod| cluster_of(&pod, build::CLUSTER_LABEL))
            .watches(self.api::<Pod>(namespace), guests, |pod| cluster_of(&pod, build::GUEST_OF_LABEL))
            .graceful_shutdown_on(stop)
            .run(
                reconcile::reconcile,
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

    /// Publishes an Event without aggregating it with earlier ones, so that each occurrence keeps its own message.
    async fn publish_separate_event(&self, object: &impl NamespacedResource, event: &Event) {
        // Use a new recorder, because the shared one would merge this Event into the last one with the same reason.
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

/// Returns a hash that changes whenever the cluster's spec or annotations change.
fn spec_and_annotations(cluster: &KeyValueCluster) -> Option<u64> {
    predicates::generation::<KeyValueCluster>.combine(predicates::annotations).hash_property(cluster)
}

/// Returns the cluster that the object's `label` names.
fn cluster_of(object: &impl ResourceExt, label: &str) -> Option<ObjectRef<KeyValueCluster>> {
    let name = object.labels().get(label)?;
    Some(ObjectRef::new(name).within(&object.namespace()?))
}

/// Returns the labels of a cluster's metrics.
fn labels(cluster: &KeyValueCluster) -> ClusterLabels {
    ClusterLabels { namespace: cluster.namespace().unwrap_or_default(), name: cluster.name_any() }
}
