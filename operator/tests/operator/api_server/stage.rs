//! The test fixture: a cluster on the API server, its operators, and helpers that wait for conditions.

use super::fate::Fate;
use super::kubelet::{Nodes, kubelet};
use annulus_operator::build::Defaults;
use annulus_operator::controller::Operator;
use annulus_operator::crd::{KeyValueCluster, KeyValueClusterStatus};
use annulus_operator::metrics::Metrics;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde_json::json;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

pub const NAMESPACE: &str = "default";
pub const NAME: &str = "api-server-test";
const LIMIT: Duration = Duration::from_secs(60);
/// A short requeue interval, so that scaling takes about a second.
const BEAT: Duration = Duration::from_millis(30);

pub struct Stage {
    pub client: Client,
    pub clusters: Api<KeyValueCluster>,
    pub nodes: Arc<Mutex<Nodes>>,
    operators: Vec<JoinHandle<()>>,
    kubelet: JoinHandle<()>,
}

impl Stage {
    /// Creates the fixture, after deleting the leftovers of an earlier run.
    pub async fn new() -> Self {
        let client = Client::try_default().await.unwrap();
        let clusters: Api<KeyValueCluster> = Api::namespaced(client.clone(), NAMESPACE);
        let _ = clusters.delete(NAME, &DeleteParams::default()).await;
        // If an operator crashed early, the PVCs have no owner and are not garbage-collected with the cluster.
        let of_cluster = ListParams::default().labels(&format!("annulus.dev/cluster={NAME}"));
        let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), NAMESPACE);
        let _ = claims.delete_collection(&DeleteParams::default(), &of_cluster).await;
        let nodes = Arc::new(Mutex::new(Nodes::default()));
        let kubelet = tokio::spawn(kubelet(client.clone(), nodes.clone()));
        let stage = Self { client, clusters, nodes, operators: Vec::new(), kubelet };
        stage.eventually("the earlier cluster going", async || stage.is_empty().await).await;
        stage
    }

    /// Returns whether the cluster's `StatefulSet` and PVCs are gone.
    pub async fn is_empty(&self) -> bool {
        let of_cluster = ListParams::default().labels(&format!("annulus.dev/cluster={NAME}"));
        let claims: Api<PersistentVolumeClaim> = self.api();
        let sets: Api<StatefulSet> = self.api();
        sets.get_opt(NAME).await.unwrap().is_none() && claims.list(&of_cluster).await.unwrap().items.is_empty()
    }

    /// Creates the cluster, with the fields in `more` added to the base spec.
    pub async fn create(&self, more: serde_json::Value) {
        let mut spec = json!({
            "partitions": 16,
            "storage": {"size": "1Gi", "onScaleIn": "Delete", "onDelete": "Delete"},
            // No host has this label, so that no real kubelet runs the pods.
            "podTemplate": {"nodeSelector": {"annulus.dev/host": "of-a-test"}},
        });
        spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let cluster: KeyValueCluster = serde_json::from_value(json!({
            "apiVersion": "annulus.dev/v1alpha1", "kind": "KeyValueCluster", "metadata": {"name": NAME}, "spec": spec,
        }))
        .unwrap();
        self.clusters.create(&PostParams::default(), &cluster).await.unwrap();
    }

    /// Starts an operator, in addition to any that are running.
    pub async fn operate(&mut self, fate: &Fate) {
        self.operate_with(fate, BEAT).await;
    }

    /// Starts an operator with the requeue interval `beat`.
    pub async fn operate_with(&mut self, fate: &Fate, beat: Duration) {
        let defaults = Defaults {
            node_image: Some("node:1".to_owned()),
            operator_namespace: NAMESPACE.to_owned(),
            user: Some(65532),
        };
        let node_timeout = Duration::from_millis(1500);
        let metrics = Arc::new(Metrics::default());
        let mut operator = Operator::new(fate.client().await, node_timeout, defaults, metrics);
        operator.namespaces = [NAMESPACE.to_owned()].into();
        operator.resync = Duration::from_secs(2);
        operator.beat = beat;
        self.operators.push(tokio::spawn(Arc::new(operator).run(std::future::pending())));
    }

    /// Aborts all operators immediately.
    pub async fn kill_operators(&mut self) {
        for operator in self.operators.drain(..) {
            operator.abort();
            let _ = operator.await;
        }
    }

    pub async fn status(&self) -> KeyValueClusterStatus {
        self.clusters.get(NAME).await.unwrap().status.unwrap_or_default()
    }

    pub async fn until(&self, what: &str, holds: impl Fn(&KeyValueCluster, &KeyValueClusterStatus) -> bool) {
        let started = Instant::now();
        loop {
            if let Some(cluster) = self.clusters.get_opt(NAME).await.unwrap_or_default() {
                let status = cluster.status.clone().unwrap_or_default();
                if holds(&cluster, &status) {
                    return;
                }
                assert!(started.elapsed() < LIMIT, "{what} did not happen: {status:#?}");
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until the cluster matches its spec, and checks that no invariant was violated.
    pub async fn settled(&self) {
        self.until("everything as the spec says", |cluster, status| {
            status.phase.as_deref() == Some("Running")
                && status.observed_generation == cluster.metadata.generation
                && status.replicas == cluster.spec.replicas
                && status.ready_replicas == cluster.spec.replicas
                && status.ring.as_ref().is_some_and(|ring| ring.members == cluster.spec.replicas)
        })
        .await;
        self.nothing_went_wrong();
    }

    pub fn nothing_went_wrong(&self) {
        let violations = &self.nodes.lock().unwrap().violations;
        assert!(violations.is_empty(), "{violations:#?}");
    }

    pub async fn patch(&self, spec: serde_json::Value) -> Result<KeyValueCluster, kube::Error> {
        let patch = Patch::Merge(json!({"spec": spec}));
        self.clusters.patch(NAME, &PatchParams::default(), &patch).await
    }

    pub fn api<T: kube::Resource<Scope = kube::core::NamespaceResourceScope, DynamicType = ()>>(&self) -> Api<T> {
        Api::namespaced(self.client.clone(), NAMESPACE)
    }

    pub async fn eventually(&self, what: &str, holds: impl AsyncFn() -> bool) {
        let started = Instant::now();
        while !holds().await {
            assert!(started.elapsed() < LIMIT, "{what} did not happen");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Deletes the cluster, and waits until its objects are gone.
    pub async fn end(mut self) {
        self.nothing_went_wrong();
        self.nodes.lock().unwrap().ending = true;
        self.clusters.delete(NAME, &DeleteParams::default()).await.unwrap();
        self.eventually("everything going", async || self.is_empty().await).await;
        self.kill_operators().await;
        self.kubelet.abort();
        self.nodes.lock().unwrap().stop();
    }
}
