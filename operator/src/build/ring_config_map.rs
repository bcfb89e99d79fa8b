//! The `ConfigMap` with the durable copy of the *ring document*, which lists a cluster's members and the partitions that they store.
//! Unlike the cluster's other Kubernetes objects, this `ConfigMap` is written with compare-and-swap.

use super::metadata;
use crate::crd::KeyValueCluster;
use annulus_proto::v1::SignedRing;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt;
use std::collections::BTreeMap;

/// Key of the ring document in the `ConfigMap`, which is also its file name in the pods.
pub const RING_KEY: &str = "ring.json";
/// Key of the operator's signature of the document.
pub const SIGNATURE_KEY: &str = "ring.sig";
/// The annotation with the document's version, its *epoch*. The annotation is only informational.
const EPOCH_ANNOTATION: &str = "annulus.dev/epoch";

/// Returns the name of the ring's `ConfigMap`.
#[must_use]
pub fn ring_config_map_name(cluster: &str) -> String {
    format!("{cluster}-ring")
}

/// Builds the ring's `ConfigMap`. To replace an existing `ConfigMap`, pass its `resource_version`. To create one, pass `None`.
#[must_use]
pub fn ring_config_map(
    cluster: &KeyValueCluster,
    epoch: u64,
    ring: &SignedRing,
    resource_version: Option<&str>,
) -> ConfigMap {
    let mut metadata = metadata(cluster, ring_config_map_name(&cluster.name_any()));
    metadata.resource_version = resource_version.map(str::to_owned);
    metadata.annotations = Some(BTreeMap::from([(EPOCH_ANNOTATION.to_owned(), epoch.to_string())]));
    ConfigMap {
        metadata,
        data: Some(BTreeMap::from([(RING_KEY.to_owned(), String::from_utf8_lossy(&ring.document).into_owned())])),
        binary_data: Some(BTreeMap::from([(SIGNATURE_KEY.to_owned(), ByteString(ring.signature.to_vec()))])),
        ..ConfigMap::default()
    }
}

/// Returns the ring document and signature from a `ConfigMap`, or `None` if it has no document. Does not verify the signature.
#[must_use]
pub fn signed_ring(config_map: &ConfigMap) -> Option<SignedRing> {
    let document = config_map.data.as_ref()?.get(RING_KEY)?.clone();
    let signature = config_map.binary_data.as_ref().and_then(|data| data.get(SIGNATURE_KEY));
    let signature = signature.map(|signature| signature.0.clone()).unwrap_or_default();
    Some(SignedRing { document: document.into(), signature: signature.into() })
}
