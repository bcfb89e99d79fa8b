//! Points the DNS names of removed nodes at the Service for clients. Some cluster clients refresh their topology only after a
//! redirection, which nodes never send, so they dial a removed node forever. Any node serves any key, and has a certificate for all
//! of these names.

use super::metadata;
use crate::crd::KeyValueCluster;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use kube::ResourceExt;
use std::net::IpAddr;
use std::ops::Range;

/// Kubernetes accepts no more endpoints in one slice.
const ENDPOINTS_MAX: usize = 1000;

/// Returns the name of the `EndpointSlice`.
#[must_use]
pub fn removed_names_slice_name(cluster: &KeyValueCluster) -> String {
    format!("{}-removed-nodes", cluster.name_any())
}

/// Builds an additional `EndpointSlice` of the headless Service, which resolves the pods with these ordinals to `address`.
#[must_use]
pub fn removed_names_slice(cluster: &KeyValueCluster, ordinals: Range<u32>, address: IpAddr) -> EndpointSlice {
    let name = cluster.name_any();
    let endpoint = |ordinal| Endpoint {
        addresses: vec![address.to_string()],
        hostname: Some(format!("{name}-{ordinal}")),
        conditions: Some(EndpointConditions { ready: Some(true), ..EndpointConditions::default() }),
        ..Endpoint::default()
    };
    let mut slice = EndpointSlice {
        metadata: metadata(cluster, removed_names_slice_name(cluster)),
        address_type: if address.is_ipv4() { "IPv4" } else { "IPv6" }.to_owned(),
        endpoints: ordinals.take(ENDPOINTS_MAX).map(endpoint).collect(),
        ports: Some(vec![EndpointPort {
            name: Some("resp".to_owned()),
            port: Some(super::RESP_PORT.into()),
            ..EndpointPort::default()
        }]),
    };
    slice.labels_mut().extend([
        ("kubernetes.io/service-name".to_owned(), format!("{name}-nodes")),
        ("endpointslice.kubernetes.io/managed-by".to_owned(), "annulus.dev".to_owned()),
    ]);
    slice
}

/// Returns the highest ordinal in such a slice.
#[must_use]
pub fn last_removed_ordinal(slice: &EndpointSlice) -> Option<u32> {
    slice.endpoints.last()?.hostname.as_ref()?.rsplit('-').next()?.parse().ok()
}
