//! Two Services: one that names each node, and one for clients.

use super::{metadata, selector};
use crate::crd::{ClientService, JobPhase, KeyValueCluster, Restore};
use crate::location::Location;
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;

/// Port of the peer protocol and of the operator's requests.
pub const PEER_PORT: u16 = 7400;
/// Port of Redis clients.
pub const RESP_PORT: u16 = 6379;
const GRPC_PORT: u16 = 7379;
const HTTP_PORT: u16 = 9090;

/// The headless Service that gives each node its name. Nodes find each other by it before they are ready.
#[must_use]
pub fn nodes_service(cluster: &KeyValueCluster) -> Service {
    let name = cluster.name_any();
    let ports = [("peer", PEER_PORT), ("resp", RESP_PORT), ("grpc", GRPC_PORT), ("http", HTTP_PORT)];
    Service {
        metadata: metadata(cluster, format!("{name}-nodes")),
        spec: Some(ServiceSpec {
            cluster_ip: Some("None".to_owned()),
            publish_not_ready_addresses: Some(true),
            selector: Some(selector(&name)),
            ports: Some(ports.map(port).to_vec()),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
}

/// A label that no pod has.
const NOBODY: &str = "annulus.dev/opens-after-restore";

/// Whether clients are kept out, since the cluster begins with a restore that is not complete. One that has served before stays open.
#[must_use]
pub fn clients_wait(cluster: &KeyValueCluster) -> bool {
    let status = cluster.status.as_ref();
    match status.and_then(|status| status.restore.as_ref()) {
        Some(restore) => restore.clients_wait && restore.job.phase != JobPhase::Succeeded,
        None => cluster.spec.restore.is_some() && status.is_none_or(|status| status.ring.is_none()),
    }
}

/// Whether a client that reaches nodes without the Service would lose what it writes, or nobody would find it.
#[must_use]
pub fn is_closed(cluster: &KeyValueCluster) -> bool {
    let follows = cluster.spec.restore.as_ref().is_some_and(|restore| restore.follow);
    // The last backup is completed when the spec no longer says so.
    let status = cluster.status.as_ref().and_then(|status| status.restore.as_ref());
    let has_followed = status.is_some_and(|restore| restore.up_to.is_some());
    taken_over(cluster).is_some() || (follows || has_followed) && clients_wait(cluster)
}

/// Whether the cluster follows another one, and holds what that had at some time.
#[must_use]
pub fn follows(cluster: &KeyValueCluster) -> bool {
    let status = cluster.status.as_ref().and_then(|status| status.restore.as_ref());
    let is_asked = cluster.spec.restore.as_ref().is_some_and(|restore| restore.follow);
    is_asked && clients_wait(cluster) && status.is_some_and(|restore| restore.up_to.is_some())
}

/// Which cluster has taken over from this one, so that clients are kept out.
#[must_use]
pub fn taken_over(cluster: &KeyValueCluster) -> Option<&String> {
    cluster.status.as_ref()?.backup.as_ref()?.last_success.as_ref()?.taken_over.as_ref()
}

/// Whether a server that runs was to be copied into a cluster that clients use already, or another cluster followed by it: what they
/// write would be deleted.
#[must_use]
pub fn copies_too_late(cluster: &KeyValueCluster) -> bool {
    if cluster.spec.restore.as_ref().is_some_and(|restore| restore.follow) {
        return !clients_wait(cluster);
    }
    let is_server = |restore: &Restore| Location::of_data(&restore.from).is_ok_and(|place| place.is_server());
    let status = cluster.status.as_ref().and_then(|status| status.restore.as_ref());
    let is_done = status.is_some_and(|restore| restore.job.phase == JobPhase::Succeeded);
    cluster.spec.restore.as_ref().is_some_and(is_server) && !clients_wait(cluster) && !is_done
}

/// The Service that clients use: any ready node serves any key.
#[must_use]
pub fn client_service(cluster: &KeyValueCluster) -> Service {
    let name = cluster.name_any();
    let mut selector = selector(&name);
    if clients_wait(cluster) || taken_over(cluster).is_some() {
        selector.insert(NOBODY.to_owned(), "true".to_owned());
    }
    let mut service = Service {
        metadata: metadata(cluster, name),
        spec: Some(ServiceSpec {
            selector: Some(selector),
            ports: Some([("resp", RESP_PORT), ("grpc", GRPC_PORT)].map(port).to_vec()),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    };
    if let (Some(wanted), Some(spec)) = (&cluster.spec.service, &mut service.spec) {
        let ClientService {
            type_,
            annotations,
            names: _,
            load_balancer_class,
            load_balancer_source_ranges,
            external_traffic_policy,
        } = wanted;
        spec.type_ = Some(format!("{type_:?}"));
        spec.load_balancer_class = load_balancer_class.clone();
        let ranges = load_balancer_source_ranges;
        spec.load_balancer_source_ranges = (!ranges.is_empty()).then(|| ranges.clone());
        spec.external_traffic_policy = external_traffic_policy.map(|policy| format!("{policy:?}"));
        service.metadata.annotations = (!annotations.is_empty()).then(|| annotations.clone());
    }
    service
}

/// `host:port` of a node, by the name that it keeps over restarts.
#[must_use]
pub fn node_address(cluster: &str, namespace: &str, pod: &str, port: u16) -> String {
    format!("{pod}.{cluster}-nodes.{namespace}.svc:{port}")
}

fn port((name, number): (&str, u16)) -> ServicePort {
    ServicePort {
        name: Some(name.to_owned()),
        port: number.into(),
        target_port: Some(IntOrString::String(name.to_owned())),
        protocol: Some("TCP".to_owned()),
        ..ServicePort::default()
    }
}
