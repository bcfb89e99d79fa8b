//! The cluster's two Services: a headless one that gives each node a DNS name, and one for clients.
//!
//! Clients are blocked while a new cluster restores its data, and while a cluster is a standby or a fenced primary:
//!
//! * A *standby* (`spec.restore.follow`) keeps restoring the backups of its *primary* cluster. Removing `follow` *promotes* it.
//! * A primary is *fenced* once it finds that its standby has been promoted.

use super::{metadata, selector};
use crate::crd::{ClientService, JobPhase, KeyValueCluster, Restore, RestoreStatus, ServiceType};
use crate::location::Location;
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;

/// Port of the peer protocol and of the operator's requests.
pub const PEER_PORT: u16 = 7400;
/// Port for Redis clients.
pub const RESP_PORT: u16 = 6379;
const GRPC_PORT: u16 = 7379;
const HTTP_PORT: u16 = 9090;

/// Builds the headless Service that gives each node its DNS name. It includes unready pods, so that nodes can find each other
/// during startup.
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

/// An IPv4 range from which no client can connect: the broadcast address.
const NO_IPV4_SOURCE: &str = "255.255.255.255/32";
/// An IPv6 range from which no client can connect: an address in the discard prefix of RFC 6666.
const NO_IPV6_SOURCE: &str = "100::/128";

/// A label that no pod has. Adding it to the Service's selector blocks clients.
const BLOCK_CLIENTS_LABEL: &str = "annulus.dev/opens-after-restore";

/// Returns whether clients are blocked because the cluster was created with `spec.restore`, and that restore is incomplete. Adding
/// `spec.restore` to a running cluster does not block its clients.
#[must_use]
pub fn is_awaiting_restore(cluster: &KeyValueCluster) -> bool {
    let status = cluster.status.as_ref();
    match status.and_then(|status| status.restore.as_ref()) {
        Some(restore) => restore.clients_wait && restore.job.phase != JobPhase::Succeeded,
        // The restore has no status yet. Block clients only if the cluster is new, which means that it has no ring yet.
        None => cluster.spec.restore.is_some() && status.is_none_or(|status| status.ring.is_none()),
    }
}

/// Returns whether even clients that bypass the Service must be blocked. This applies to a standby, whose next restore would delete
/// their writes. It also applies to a fenced primary, whose writes would never reach the new primary.
#[must_use]
pub fn is_closed_to_clients(cluster: &KeyValueCluster) -> bool {
    let wants_standby = cluster.spec.restore.as_ref().is_some_and(|restore| restore.follow);
    // After `follow` is removed, the standby stays closed until it has finished restoring the last backup.
    let status = cluster.status.as_ref().and_then(|status| status.restore.as_ref());
    let may_have_been_standby = status.is_some_and(RestoreStatus::may_have_followed);
    promoted_standby(cluster).is_some() || (wants_standby || may_have_been_standby) && is_awaiting_restore(cluster)
}

/// Returns whether the cluster is a standby that has restored at least one backup.
#[must_use]
pub fn is_following(cluster: &KeyValueCluster) -> bool {
    let status = cluster.status.as_ref().and_then(|status| status.restore.as_ref());
    let wants_standby = cluster.spec.restore.as_ref().is_some_and(|restore| restore.follow);
    // `up_to`, the standby's recovery point, is set once a backup has been restored.
    wants_standby && is_awaiting_restore(cluster) && status.is_some_and(|restore| restore.up_to.is_some())
}

/// Describes the promoted standby that has replaced this cluster, if a Job has found one. This cluster is then fenced.
#[must_use]
pub fn promoted_standby(cluster: &KeyValueCluster) -> Option<&String> {
    let backup = cluster.status.as_ref()?.backup.as_ref()?;
    // Fall back to the last successful backup, because the operators and CRDs of version 0.6.0 and earlier have no
    // `fence`.
    backup
        .fence
        .as_ref()
        .map(|fence| &fence.taken_over)
        .or_else(|| backup.last_success.as_ref()?.taken_over.as_ref())
}

/// Returns whether the cluster already serves clients, and `spec.restore` would delete their writes. Two kinds of restore delete
/// writes: following a primary as a standby, and an unfinished migration from a running Redis server.
#[must_use]
pub fn restore_would_delete_writes(cluster: &KeyValueCluster) -> bool {
    if cluster.spec.restore.as_ref().is_some_and(|restore| restore.follow) {
        return !is_awaiting_restore(cluster);
    }
    let is_redis_server = |restore: &Restore| {
        Location::parse_restore_source(&restore.from).is_ok_and(|location| location.is_redis_server())
    };
    let status = cluster.status.as_ref().and_then(|status| status.restore.as_ref());
    let is_done = status.is_some_and(|restore| restore.job.phase == JobPhase::Succeeded);
    cluster.spec.restore.as_ref().is_some_and(is_redis_server) && !is_awaiting_restore(cluster) && !is_done
}

/// Whether a Service for clients selects no pod.
#[must_use]
pub fn blocks_clients(service: &Service) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector.is_some_and(|selector| selector.contains_key(BLOCK_CLIENTS_LABEL))
}

/// Builds the Service for clients. Any ready node can serve any key.
#[must_use]
pub fn client_service(cluster: &KeyValueCluster) -> Service {
    let name = cluster.name_any();
    let mut selector = selector(&name);
    if is_awaiting_restore(cluster) || promoted_standby(cluster).is_some() {
        selector.insert(BLOCK_CLIENTS_LABEL.to_owned(), "true".to_owned());
    }
    let has_local_reads = cluster.spec.zones.as_ref().is_some_and(|zones| zones.local_reads);
    let mut service = Service {
        metadata: metadata(cluster, name),
        spec: Some(ServiceSpec {
            selector: Some(selector),
            ports: Some([("resp", RESP_PORT), ("grpc", GRPC_PORT)].map(port).to_vec()),
            // Local reads avoid traffic between zones only if the client connects to a node in its own zone.
            traffic_distribution: has_local_reads.then(|| "PreferClose".to_owned()),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    };
    if let (Some(desired), Some(spec)) = (&cluster.spec.service, &mut service.spec) {
        let ClientService {
            type_,
            annotations,
            // These DNS names are for the TLS certificate, not for the Service.
            names: _,
            load_balancer_class,
            load_balancer_source_ranges,
            external_traffic_policy,
        } = desired;
        spec.type_ = Some(format!("{type_:?}"));
        spec.load_balancer_class = load_balancer_class.clone();
        spec.load_balancer_source_ranges = match load_balancer_source_ranges.as_deref() {
            // In a Service, an empty list would accept all addresses.
            Some([]) => (*type_ == ServiceType::LoadBalancer).then(|| vec![NO_IPV4_SOURCE.to_owned()]),
            _ => load_balancer_source_ranges.clone(),
        };
        spec.external_traffic_policy = external_traffic_policy.map(|policy| format!("{policy:?}"));
        service.metadata.annotations = (!annotations.is_empty()).then(|| annotations.clone());
    }
    service
}

/// Blocks the clients of each IP family that the Service has (`ip_families`), but that its source ranges omit.
/// kube-proxy would otherwise admit every client of such a family. To block a family, this adds a range from which
/// no client can connect.
///
/// A family that the Service does not have gets no range, because some load balancers reject a range of a family
/// that they lack.
pub(super) fn close_omitted_families(service: &mut Service, ip_families: &[String]) {
    let Some(ranges) = service.spec.as_mut().and_then(|spec| spec.load_balancer_source_ranges.as_mut()) else {
        return;
    };
    let is_ipv6 = |range: &str| range.contains(':');
    for family in ip_families {
        let no_source = if family == "IPv6" { NO_IPV6_SOURCE } else { NO_IPV4_SOURCE };
        if !ranges.iter().any(|range| is_ipv6(range) == is_ipv6(no_source)) {
            ranges.push(no_source.to_owned());
        }
    }
}

/// Returns a node's `host:port`, using its DNS name, which is stable across restarts.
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
        // The other ports accept TLS, so proxies must not parse them. Istio would infer plaintext HTTP/2 from the name `grpc`.
        app_protocol: Some(if number == HTTP_PORT { "http" } else { "tcp" }.to_owned()),
        ..ServicePort::default()
    }
}
