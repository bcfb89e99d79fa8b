//! Determines who owns a Kubernetes object. The operator writes and deletes only objects that belong to the `KeyValueCluster` that it
//! is reconciling. If an unrelated object has a name that the cluster needs, the operator leaves the object unchanged, and reports
//! the object's owner in the cluster's status.

use crate::build::{CLUSTER_LABEL, CLUSTER_UID_LABEL, selector};
use crate::crd::{KeyValueCluster, VolumePolicy};
use crate::validate::NODE_CONTAINER;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ManagedFieldsEntry, ObjectMeta, OwnerReference};
use kube::{Resource, ResourceExt};
use serde_json::{Value, json};

/// The field manager for all of the operator's writes.
pub const FIELD_MANAGER: &str = "annulus-operator";

/// An object that has a name that the cluster needs, but does not belong to the cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("name conflict: {kind} {name} already exists and {owner_description}; {}", advice(.kind, *.is_being_deleted))]
pub struct ForeignObject {
    /// Kind of the object.
    pub kind: String,
    /// Name of the object.
    pub name: String,
    /// Describes the owner, as a clause such as "belongs to Deployment demo".
    pub owner_description: String,
    /// Whether the object will disappear without intervention, for example because a cluster with the same name was just deleted.
    pub is_being_deleted: bool,
}

fn advice(kind: &str, is_being_deleted: bool) -> &'static str {
    match (is_being_deleted, kind) {
        (true, _) => "Kubernetes will delete it with that cluster, and this cluster will then be created",
        (false, "StatefulSet") => {
            "it was left unchanged. Delete it if it is unused, but first set its persistentVolumeClaimRetentionPolicy to Retain, or its volumes are deleted too; or choose another name for the cluster"
        }
        (false, _) => "it was left unchanged. Delete it if it is unused, or choose another name for the cluster",
    }
}

/// PVCs that have names that the cluster needs, but hold unrelated data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "name conflict with PVCs that the cluster does not own: {}. They were left unchanged, since they may contain the only copy of their data. Choose another name for the cluster",
    format_claims(.0)
)]
pub struct ForeignClaims(pub Vec<ForeignObject>);

fn format_claims(claims: &[ForeignObject]) -> String {
    let claims: Vec<String> =
        claims.iter().map(|claim| format!("{}, which {}", claim.name, claim.owner_description)).collect();
    claims.join("; ")
}

/// Returns whether `owner`, a `KeyValueCluster` or `KeyValueUser`, is the controller of an object. UIDs are compared, so a recreated
/// owner with the same name does not match.
#[must_use]
pub fn controls(owner: &impl ResourceExt, object: &ObjectMeta) -> bool {
    let uid = owner.uid();
    uid.is_some() && controller(object).map(|owner| &owner.uid) == uid.as_ref()
}

/// Returns whether the cluster may *adopt* (use as its own) an existing PVC whose name it needs. Adoption is allowed in two cases:
///
/// * The PVC was created for this cluster, or for an earlier cluster with the same name.
/// * Nothing identifies the PVC's creator, as after a manual restore.
///
/// Labels identify the creator, because a PVC may outlive its `StatefulSet` and have no owner reference.
#[must_use]
pub fn may_adopt(cluster: &KeyValueCluster, claim: &ObjectMeta) -> bool {
    let uid = cluster.uid();
    if uid.is_some() && label(claim, CLUSTER_UID_LABEL) == uid.as_ref() {
        return true;
    }
    // A StatefulSet copies its selector labels to its PVCs, and these labels are usually unprefixed or start with
    // `app.kubernetes.io/`. A label of either form therefore suggests that another application created the PVC.
    let identifies_other_app = |key: &String| !key.contains('/') || key.starts_with("app.kubernetes.io/");
    let has_other_owner = claim.owner_references.iter().flatten().any(|owner| Some(&owner.uid) != uid.as_ref());
    !has_other_owner
        && match label(claim, CLUSTER_LABEL) {
            Some(name) => *name == cluster.name_any(),
            None => !claim.labels.iter().flatten().any(|(key, _)| identifies_other_app(key)),
        }
}

/// Returns a patch for a PVC's owner references, or `None` if they are correct. The cluster is an owner only if the PVC should be
/// deleted with the cluster. `holds_cluster_data` means that the PVC was created for this cluster, or that its pod is in the ring.
///
/// Earlier releases made the `StatefulSet` an owner. The patch removes that reference, so that the data survives if only the
/// `StatefulSet` is deleted.
#[must_use]
pub fn claim_owner_patch(
    cluster: &KeyValueCluster,
    stateful_set: Option<&StatefulSet>,
    claim: &ObjectMeta,
    holds_cluster_data: bool,
) -> Option<Value> {
    let deletes_volumes = cluster.spec.storage.on_delete == VolumePolicy::Delete;
    let cluster_ref = cluster.owner_ref(&())?;
    let owners = || claim.owner_references.iter().flatten();
    let is_stateful_set = |found: &OwnerReference| found.kind == "StatefulSet" && found.name == cluster_ref.name;
    let cluster_is_owner = owners().any(|found| found.uid == cluster_ref.uid);
    // A PVC that the cluster or its StatefulSet already owns stays owned, even after scaling in has removed its pod from the ring.
    // A PVC left by an earlier cluster has neither owner, so it becomes owned only when its pod is in the ring.
    let stateful_set_is_owner =
        stateful_set.is_some_and(|set| owners().any(|found| Some(&found.uid) == set.metadata.uid.as_ref()));
    let should_own = deletes_volumes && (holds_cluster_data || cluster_is_owner || stateful_set_is_owner);
    let is_obsolete =
        |found: &&OwnerReference| is_stateful_set(found) || (found.uid == cluster_ref.uid && !should_own);
    let obsolete = owners().filter(is_obsolete).map(|found| json!({"$patch": "delete", "uid": found.uid}));
    let missing = (should_own && !cluster_is_owner).then(|| json!(cluster_ref));
    let changes: Vec<Value> = obsolete.chain(missing).collect();
    (!changes.is_empty()).then(|| json!({"metadata": {"uid": claim.uid, "ownerReferences": changes}}))
}

/// Returns whether an earlier cluster with the same name left this object behind. That happens to objects that are retained together
/// with the volumes, and when a cluster is deleted with `--cascade=orphan`.
#[must_use]
pub fn is_leftover(cluster: &KeyValueCluster, object: &ObjectMeta) -> bool {
    is_orphan(object) && label(object, CLUSTER_LABEL) == Some(&cluster.name_any())
}

/// Returns whether the operator wrote an object that now has no controller.
#[must_use]
pub fn is_orphan(object: &ObjectMeta) -> bool {
    controller(object).is_none()
        && label(object, "app.kubernetes.io/managed-by").is_some_and(|manager| manager == FIELD_MANAGER)
}

/// Returns whether an object has all the labels in the cluster's selector.
#[must_use]
pub fn has_labels(cluster: &KeyValueCluster, object: &ObjectMeta) -> bool {
    selector(&cluster.name_any()).iter().all(|(key, value)| label(object, key) == Some(value))
}

/// Returns whether the cluster may write an object, because it controls the object or because the object [`is_leftover`]. A leftover
/// `StatefulSet` is excluded, because its pods would still belong to the earlier cluster.
#[must_use]
pub fn may_write(cluster: &KeyValueCluster, kind: &str, object: &ObjectMeta) -> bool {
    controls(cluster, object) || (kind != "StatefulSet" && is_leftover(cluster, object))
}

/// Returns the cluster UID from the arguments of a pod's node container, if present.
#[must_use]
pub fn pod_cluster_uid(pod: &Pod) -> Option<&String> {
    let mut containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let node = containers.find(|container| container.name == NODE_CONTAINER)?;
    let mut arguments = node.args.iter().flatten().skip_while(|argument| *argument != "--cluster");
    arguments.nth(1)
}

/// Returns the field manager of a manual edit to a `StatefulSet`'s pod template, if there is one. Annotations are ignored,
/// because `kubectl rollout restart` sets one.
#[must_use]
pub fn template_editor(stateful_set: &StatefulSet) -> Option<String> {
    let sets_template = |entry: &&ManagedFieldsEntry| {
        let template = entry.fields_v1.as_ref().and_then(|fields| fields.0.pointer("/f:spec/f:template"));
        let keys = |value: &Value| value.as_object().map(|fields| fields.keys().cloned().collect::<Vec<_>>());
        let metadata = template.and_then(|template| keys(template.get("f:metadata")?)).unwrap_or_default();
        template.is_some_and(|template| template.get("f:spec").is_some())
            || metadata.iter().any(|key| key != "f:annotations" && key != ".")
    };
    let entries = stateful_set.metadata.managed_fields.iter().flatten();
    entries
        .filter(|entry| !is_operator_apply(entry))
        .find(sets_template)
        .map(|entry| entry.manager.clone().unwrap_or_default())
}

/// Returns a field manager that has changed a field of `applied`, the spec that the operator applies. Kubernetes records such a
/// change by transferring the field from the operator's `managedFields` entry to the editor's.
#[must_use]
pub fn editor(object: &ObjectMeta, applied: &Value) -> Option<String> {
    let entries = || object.managed_fields.iter().flatten().filter(|entry| entry.subresource.is_none());
    let spec = |entry: &ManagedFieldsEntry| entry.fields_v1.as_ref()?.0.get("f:spec").cloned();
    let ours = entries().find(|entry| is_operator_apply(entry)).and_then(spec)?;
    let others = entries().filter(|entry| !is_operator_apply(entry));
    let has_taken = |entry: &&ManagedFieldsEntry| {
        spec(entry).is_some_and(|theirs| has_taken_field(&theirs, Some(&ours), applied))
    };
    others.filter(has_taken).map(|entry| entry.manager.clone().unwrap_or_default()).next()
}

/// Returns whether a `managedFields` entry comes from the operator's server-side apply.
fn is_operator_apply(entry: &ManagedFieldsEntry) -> bool {
    entry.manager.as_deref() == Some(FIELD_MANAGER) && entry.operation.as_deref() == Some("Apply")
}

/// Returns whether some field of `applied` is in `theirs` but not in `ours`. Both sets are in the `managedFields` format.
fn has_taken_field(theirs: &Value, ours: Option<&Value>, applied: &Value) -> bool {
    let child = |fields: &Value, name: &str| fields.get(name).cloned();
    match (applied, theirs.as_object()) {
        (Value::Object(fields), Some(their_children)) if !their_children.is_empty() => {
            fields.iter().any(|(name, value)| {
                let name = format!("f:{name}");
                let ours = ours.and_then(|ours| child(ours, &name));
                child(theirs, &name).is_some_and(|theirs| has_taken_field(&theirs, ours.as_ref(), value))
            })
        }
        // Ignore array items that are not in `ours`, because adding an item is not an edit.
        (Value::Array(items), Some(their_children)) if !their_children.is_empty() => {
            their_children.iter().any(|(key, theirs)| {
                let ours = ours.and_then(|ours| child(ours, key));
                ours.is_some_and(|ours| items.iter().any(|item| has_taken_field(theirs, Some(&ours), item)))
            })
        }
        _ => ours.is_none(),
    }
}

/// Describes an object that does not belong to `claimant`, the cluster or user that needs its name.
#[must_use]
pub fn describe_foreign<T: Resource<DynamicType = ()>>(
    claimant: &T,
    kind: &str,
    object: &ObjectMeta,
) -> ForeignObject {
    // The owner is not `claimant`, and names are unique. An owner with the kind and name of `claimant` has therefore been deleted.
    let is_predecessor = |owner: &OwnerReference| owner.kind == T::kind(&()) && owner.name == claimant.name_any();
    let is_being_deleted = object.deletion_timestamp.is_some() || controller(object).is_some_and(is_predecessor);
    let name = object.name.clone().unwrap_or_default();
    ForeignObject { kind: kind.to_owned(), name, owner_description: owner_description(object), is_being_deleted }
}

fn controller(object: &ObjectMeta) -> Option<&OwnerReference> {
    object.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
}

fn label<'a>(object: &'a ObjectMeta, key: &str) -> Option<&'a String> {
    object.labels.as_ref()?.get(key)
}

fn owner_description(object: &ObjectMeta) -> String {
    if let Some(owner) = controller(object).or_else(|| object.owner_references.iter().flatten().next()) {
        return format!("belongs to {} {} (UID {})", owner.kind, owner.name, owner.uid);
    }
    if let Some(uid) = label(object, CLUSTER_UID_LABEL) {
        let name = label(object, CLUSTER_LABEL)
            .map_or("another KeyValueCluster".to_owned(), |name| format!("KeyValueCluster {name}"));
        return format!("contains data of {name} (UID {uid})");
    }
    let release = object.annotations.as_ref().and_then(|annotations| annotations.get("meta.helm.sh/release-name"));
    if let Some(release) = release {
        return format!("belongs to the Helm release {release}");
    }
    let first_manager = object.managed_fields.iter().flatten().find_map(|fields| fields.manager.as_ref());
    match label(object, "app.kubernetes.io/managed-by").or(first_manager) {
        Some(manager) => format!("has no owner and was written by {manager}"),
        None => "has no owner".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn meta(fields: Value) -> ObjectMeta {
        serde_json::from_value(fields).unwrap()
    }

    fn owner(kind: &str, uid: &str, controller: bool) -> Value {
        json!({"apiVersion": "x/v1", "kind": kind, "name": "demo", "uid": uid, "controller": controller})
    }

    fn cluster() -> KeyValueCluster {
        serde_json::from_value(json!({
            "apiVersion": "annulus.dev/v1alpha1", "kind": "KeyValueCluster",
            "metadata": {"name": "demo", "uid": "one"}, "spec": {"storage": {"size": "1Gi"}},
        }))
        .unwrap()
    }

    #[test]
    fn control_requires_a_controller_reference_with_the_same_uid() {
        let cluster = cluster();
        let owned_by = |owner| meta(json!({"ownerReferences": [owner]}));
        assert!(controls(&cluster, &owned_by(owner("KeyValueCluster", "one", true))));
        assert!(!controls(&cluster, &owned_by(owner("KeyValueCluster", "two", true))), "the UID differs");
        assert!(!controls(&cluster, &owned_by(owner("KeyValueCluster", "one", false))));
        assert!(!controls(&cluster, &meta(json!({}))));
    }

    #[test]
    fn pvcs_are_adopted_unless_they_belong_to_something_else() {
        let cluster = cluster();
        for (fields, is_adoptable) in [
            (json!({"labels": {"annulus.dev/cluster-uid": "one", "app": "x"}}), true),
            (json!({"labels": {"annulus.dev/cluster-uid": "two", "annulus.dev/cluster": "demo"}}), true),
            (json!({"labels": {"annulus.dev/cluster-uid": "two", "annulus.dev/cluster": "other"}}), false),
            (json!({}), true),
            (json!({"labels": {"velero.io/restore-name": "sunday"}}), true),
            (json!({"labels": {"app": "web"}}), false),
            (json!({"labels": {"app.kubernetes.io/name": "redis"}}), false),
            (json!({"ownerReferences": [owner("StatefulSet", "7", false)]}), false),
            (json!({"ownerReferences": [owner("KeyValueCluster", "one", false)]}), true),
        ] {
            assert_eq!(may_adopt(&cluster, &meta(fields.clone())), is_adoptable, "{fields}");
        }
    }

    #[test]
    fn cluster_uid_is_read_from_the_pod_arguments() {
        let pod = |containers| serde_json::from_value::<Pod>(json!({"spec": {"containers": containers}})).unwrap();
        let node = json!({"name": "node", "args": ["serve", "--data-dir", "/data", "--cluster", "7"]});
        assert_eq!(pod_cluster_uid(&pod(json!([{"name": "sidecar"}, node]))).map(String::as_str), Some("7"));
        assert_eq!(pod_cluster_uid(&pod(json!([{"name": "node", "args": ["--cluster"]}]))), None);
    }

    #[test]
    fn edits_of_applied_fields_are_detected_and_additions_are_ignored() {
        let port = r#"k:{"port":6379,"protocol":"TCP"}"#;
        let applied =
            json!({"selector": {"app": "x"}, "ports": [{"port": 6379, "protocol": "TCP", "targetPort": "resp"}]});
        let ours = |fields: Value| json!({"manager": FIELD_MANAGER, "operation": "Apply", "fieldsV1": {"f:spec": fields}});
        let theirs =
            |fields: Value| json!({"manager": "kubectl", "operation": "Update", "fieldsV1": {"f:spec": fields}});
        let all = json!({"f:selector": {}, "f:ports": {port: {".": {}, "f:port": {}, "f:targetPort": {}}}});
        let no_selector = json!({"f:ports": {port: {".": {}, "f:port": {}, "f:targetPort": {}}}});
        let no_target = json!({"f:selector": {}, "f:ports": {port: {".": {}, "f:port": {}}}});
        for (our_fields, their_fields, edited) in [
            (&all, json!({"f:sessionAffinity": {}}), false),
            (&all, json!({"f:selector": {}}), false),
            (&all, json!({"f:ports": {r#"k:{"port":1,"protocol":"TCP"}"#: {"f:port": {}}}}), false),
            (&no_selector, json!({"f:selector": {}}), true),
            (&no_target, json!({"f:ports": {port: {"f:targetPort": {}}}}), true),
        ] {
            let object = meta(json!({"managedFields": [ours(our_fields.clone()), theirs(their_fields.clone())]}));
            assert_eq!(editor(&object, &applied).is_some(), edited, "{their_fields}");
        }
    }

    #[test]
    fn owner_of_a_foreign_object_is_described() {
        for (fields, expected) in [
            (json!({"ownerReferences": [owner("Deployment", "7", true)]}), "belongs to Deployment demo (UID 7)"),
            (
                json!({"labels": {"annulus.dev/cluster-uid": "7"}}),
                "contains data of another KeyValueCluster (UID 7)",
            ),
            (json!({"annotations": {"meta.helm.sh/release-name": "web"}}), "belongs to the Helm release web"),
            (json!({"managedFields": [{"manager": "kubectl"}]}), "has no owner and was written by kubectl"),
            (json!({}), "has no owner"),
        ] {
            assert_eq!(describe_foreign(&cluster(), "Service", &meta(fields)).owner_description, expected);
        }
    }
}
