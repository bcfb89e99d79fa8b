//! The template from which the `StatefulSet` creates each node's PVC.

use super::{CLUSTER_UID_LABEL, selector};
use crate::crd::{KeyValueCluster, VolumeSettings};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimSpec, VolumeResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;
use std::collections::BTreeMap;

/// The `StatefulSet` annotation with the class and size that the operator requested for the template. An admission webhook may have
/// changed the template itself.
pub(super) const REQUESTED_VOLUME_ANNOTATION: &str = "annulus.dev/requested-volume";

/// Builds the template. It requests `claim_size`, or else the size in the spec.
#[must_use]
pub fn claim_template(cluster: &KeyValueCluster, claim_size: Option<&Quantity>) -> PersistentVolumeClaim {
    let storage = &cluster.spec.storage;
    let size = claim_size.cloned().unwrap_or_else(|| Quantity(storage.size.clone()));
    let mut labels = selector(&cluster.name_any());
    labels.insert(CLUSTER_UID_LABEL.to_owned(), cluster.uid().unwrap_or_default());
    PersistentVolumeClaim {
        metadata: ObjectMeta { name: Some("data".to_owned()), labels: Some(labels), ..ObjectMeta::default() },
        spec: Some(PersistentVolumeClaimSpec {
            access_modes: Some(vec!["ReadWriteOnce".to_owned()]),
            storage_class_name: storage.storage_class_name.clone(),
            resources: Some(VolumeResourceRequirements {
                requests: Some(BTreeMap::from([("storage".to_owned(), size)])),
                limits: None,
            }),
            ..PersistentVolumeClaimSpec::default()
        }),
        ..PersistentVolumeClaim::default()
    }
}

/// Returns the claim template of a `StatefulSet`.
#[must_use]
pub fn claim_template_of(stateful_set: &StatefulSet) -> Option<&PersistentVolumeClaim> {
    stateful_set.spec.as_ref()?.volume_claim_templates.as_ref()?.first()
}

/// Returns the class and size in a claim template.
#[must_use]
pub fn volume_settings(template: &PersistentVolumeClaim) -> VolumeSettings {
    VolumeSettings {
        size: requested_size(template).map(|size| size.0.clone()).unwrap_or_default(),
        max_size: None,
        storage_class_name: template.spec.as_ref().and_then(|spec| spec.storage_class_name.clone()),
    }
}

/// Returns the class and size that the operator requested when it created a `StatefulSet`. Releases before 0.8.0 did not record them,
/// so the template's are returned instead.
#[must_use]
pub fn requested_volume(stateful_set: &StatefulSet) -> Option<VolumeSettings> {
    let recorded = stateful_set.annotations().get(REQUESTED_VOLUME_ANNOTATION);
    recorded
        .and_then(|text| serde_json::from_str(text).ok())
        .or_else(|| claim_template_of(stateful_set).map(volume_settings))
}

/// Returns the size that a claim requests.
#[must_use]
pub fn requested_size(claim: &PersistentVolumeClaim) -> Option<&Quantity> {
    claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get("storage")
}
