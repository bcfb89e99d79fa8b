//! Reads and caches the Kubernetes objects that rarely change: a cluster's Services, `PodDisruptionBudget`, `NetworkPolicy` and
//! default user's Secret, its storage class, the redirected DNS names, and the zones of its hosts (Kubernetes Nodes).
//!
//! During an operation such as scaling, the cluster is reconciled every second. Without a cache, these objects would account for half
//! of the API reads. They are cached for a few seconds, so the operator may take a few seconds longer to revert a manual edit.

use super::{ObserveError, read_error, removed_names};
use crate::build::{self, DesiredObjects, FINGERPRINT_ANNOTATION};
use crate::crd::KeyValueCluster;
use crate::ownership;
use annulus_planner::{Evictions, Reason};
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod, Secret, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::{Api, Client, ResourceExt};
use std::collections::{BTreeMap, BTreeSet};

/// The taints with which the cluster autoscaler, Karpenter and administrators announce the removal of a host.
const REMOVAL_TAINTS: [&str; 3] =
    ["ToBeDeletedByClusterAutoscaler", "karpenter.sh/disrupted", "node.kubernetes.io/out-of-service"];

/// A cacheable snapshot of the observations that rarely change.
#[derive(Clone, Debug, Default)]
pub struct StableObjects {
    /// Kind and metadata of each object, including its annotations and managed fields.
    objects: Vec<(&'static str, ObjectMeta)>,
    /// The evictions that the `PodDisruptionBudget` allows.
    pub(super) evictions: Evictions,
    /// The IP families of the client Service. Empty until it exists.
    pub ip_families: Vec<String>,
    /// The pod names that DNS resolves to the client Service.
    pub redirected_names: Vec<String>,
    /// The hosts on which the cluster's pods run, by name.
    hosts: BTreeMap<String, Host>,
    /// The storage class of the volumes, if the spec has a `maxSize` and the class is known not to allow expansion.
    pub fixed_size_class: Option<String>,
}

/// What the operator needs to know about a host.
#[derive(Clone, Debug)]
pub(super) struct Host {
    pub labels: BTreeMap<String, String>,
    /// Whether it is neither cordoned nor tainted. Autoscalers taint a host before they drain it.
    pub is_schedulable: bool,
    /// Whether it is cordoned, or has one of the [`REMOVAL_TAINTS`].
    pub is_departing: bool,
}

impl From<Node> for Host {
    fn from(node: Node) -> Self {
        let spec = node.spec.unwrap_or_default();
        let is_tainted = spec.taints.iter().flatten().any(|taint| taint.effect == "NoSchedule");
        Self {
            labels: node.metadata.labels.unwrap_or_default(),
            is_schedulable: !is_tainted && spec.unschedulable != Some(true),
            is_departing: spec.unschedulable == Some(true)
                || spec.taints.iter().flatten().any(|taint| REMOVAL_TAINTS.contains(&taint.key.as_str())),
        }
    }
}

impl StableObjects {
    /// Reads the objects, or returns a copy of `cached` if it is given.
    pub(super) async fn read(
        client: &Client,
        cluster: &KeyValueCluster,
        cached: Option<&Self>,
    ) -> Result<Self, ObserveError> {
        if let Some(cached) = cached {
            return Ok(cached.clone());
        }
        let (objects, redirected_names) =
            tokio::join!(read_owned_objects(client, cluster), removed_names::read(client, cluster));
        Ok(Self { redirected_names, ..objects? })
    }

    /// Returns a reason if the names of some `pods` are redirected. Before it does, it rereads the redirected
    /// names, because a scale-out may have withdrawn a redirection since they were cached.
    pub(super) async fn check_redirected_names(
        &mut self,
        client: &Client,
        cluster: &KeyValueCluster,
        pods: &[annulus_planner::Pod],
    ) -> Option<Reason> {
        removed_names::problem(cluster, pods, &self.redirected_names)?;
        self.redirected_names = removed_names::read(client, cluster).await;
        removed_names::problem(cluster, pods, &self.redirected_names)
    }

    /// Returns the fingerprint of each object, by kind and name. A fingerprint identifies the desired state that was last applied.
    pub(super) fn fingerprints(&self) -> BTreeMap<(&'static str, String), Option<String>> {
        let fingerprint = |object: &ObjectMeta| object.annotations.as_ref()?.get(FINGERPRINT_ANNOTATION).cloned();
        let name = |object: &ObjectMeta| object.name.clone().unwrap_or_default();
        self.objects.iter().map(|(kind, object)| ((*kind, name(object)), fingerprint(object))).collect()
    }

    /// Returns the objects in which someone else has changed a field that the operator applied. Each entry is the object's kind and
    /// name, and the field manager that made the change.
    pub(super) fn edited(&self, desired_objects: &DesiredObjects) -> Vec<(String, String)> {
        let edited = self.objects.iter().filter_map(|(kind, object)| {
            let name = object.name.clone()?;
            let editor = ownership::editor(object, &desired_objects.spec_of(kind, &name)?)?;
            Some((format!("{kind} {name}"), editor))
        });
        edited.collect()
    }

    /// Returns the metadata of the default user's Secret.
    fn user_secret(&self) -> Option<&ObjectMeta> {
        self.objects.iter().find(|(kind, _)| *kind == "Secret").map(|(_, object)| object)
    }

    /// Returns the owners of the default user's Secret.
    pub(super) fn user_secret_owners(&self) -> Option<&Vec<OwnerReference>> {
        self.user_secret()?.owner_references.as_ref()
    }

    /// Returns when the default user's Secret was recreated with a new password, or `None` if it never was.
    pub fn password_since(&self) -> Option<&str> {
        self.user_secret()?.annotations.as_ref()?.get(build::PASSWORD_SINCE_ANNOTATION).map(String::as_str)
    }

    /// Reads the hosts that are not cached yet. An error is ignored unless the placement depends on zones.
    pub(super) async fn add_hosts(
        &mut self,
        client: &Client,
        cluster: &KeyValueCluster,
        pods: &[Pod],
    ) -> Result<(), ObserveError> {
        let hosts: BTreeSet<String> = pods.iter().filter_map(|pod| pod.spec.as_ref()?.node_name.clone()).collect();
        let api: &Api<Node> = &Api::all(client.clone());
        let uncached = hosts.into_iter().filter(|host| !self.hosts.contains_key(host));
        let requests = uncached.map(|host| async move { api.get_opt(&host).await });
        match futures::future::try_join_all(requests).await {
            Ok(nodes) => self.hosts.extend(nodes.into_iter().flatten().map(|node| (node.name_any(), node.into()))),
            Err(error) if cluster.spec.zones.is_some() => return Err(read_error("Nodes")(error)),
            Err(error) => tracing::warn!(%error, "cannot read the zones of hosts"),
        }
        Ok(())
    }

    /// Sets `fixed_size_class`. If the class cannot be read, a rejected expansion reveals the problem later.
    pub(super) async fn check_storage_class(&mut self, client: &Client, claims: &[PersistentVolumeClaim]) {
        let class = claims.iter().find_map(|claim| claim.spec.as_ref()?.storage_class_name.clone());
        let Some(name) = class.filter(|name| !name.is_empty()) else { return };
        match Api::<StorageClass>::all(client.clone()).get(&name).await {
            Ok(class) => self.fixed_size_class = (class.allow_volume_expansion != Some(true)).then_some(name),
            Err(error) => tracing::debug!(%error, class = name, "cannot check whether volumes can be expanded"),
        }
    }

    /// Returns a host, unless it could not be read.
    pub(super) fn host(&self, host: &str) -> Option<&Host> {
        self.hosts.get(host)
    }
}

/// Reads the metadata of the objects whose controlling owner is the cluster. Ignores other objects with the same names.
async fn read_owned_objects(client: &Client, cluster: &KeyValueCluster) -> Result<StableObjects, ObserveError> {
    let namespace = cluster.namespace().unwrap_or_default();
    let services: Api<Service> = Api::namespaced(client.clone(), &namespace);
    let budgets: Api<PodDisruptionBudget> = Api::namespaced(client.clone(), &namespace);
    let policies: Api<NetworkPolicy> = Api::namespaced(client.clone(), &namespace);
    let secrets: Api<Secret> = Api::namespaced(client.clone(), &namespace);
    let name = cluster.name_any();
    let nodes_service_name = format!("{name}-nodes");
    let secret_name = build::user_secret_name(cluster);
    let (nodes_service, client_service, budget, policy, secret) = tokio::try_join!(
        services.get_metadata_opt(&nodes_service_name),
        services.get_opt(&name),
        budgets.get_opt(&name),
        policies.get_metadata_opt(&name),
        async {
            match &secret_name {
                Some(name) => secrets.get_metadata_opt(name).await,
                None => Ok(None),
            }
        },
    )
    .map_err(read_error("Services, PodDisruptionBudget, NetworkPolicy and Secret"))?;
    let evictions = budget.as_ref().map(build::allowed_evictions).unwrap_or_default();
    let ip_families = client_service.as_ref().and_then(|service| service.spec.as_ref()?.ip_families.clone());
    let found = [
        ("Service", nodes_service.map(|object| object.metadata)),
        ("Service", client_service.map(|object| object.metadata)),
        ("PodDisruptionBudget", budget.map(|object| object.metadata)),
        ("NetworkPolicy", policy.map(|object| object.metadata)),
        ("Secret", secret.map(|object| object.metadata)),
    ];
    let existing = found.into_iter().filter_map(|(kind, object)| Some((kind, object?)));
    let objects = existing.filter(|(_, object)| ownership::controls(cluster, object)).collect();
    Ok(StableObjects {
        objects,
        evictions,
        ip_families: ip_families.unwrap_or_default(),
        ..StableObjects::default()
    })
}
