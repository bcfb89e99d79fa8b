//! Whose an object is. The operator writes and deletes what its cluster controls; an object that somebody else has made
//! under a name that the cluster needs is left alone, and status says whose it is.

use crate::build::{CLUSTER, CLUSTER_UID, selector};
use crate::crd::{KeyValueCluster, VolumePolicy};
use crate::validate::NODE_CONTAINER;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ManagedFieldsEntry, ObjectMeta, OwnerReference};
use kube::{Resource, ResourceExt};
use serde_json::{Value, json};

/// The one field manager of everything that the operator writes.
pub const FIELD_MANAGER: &str = "annulus-operator";

/// An object that has a name which the cluster needs, and is not the cluster's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the cluster needs the name of {kind} {name}, which {whose}; {}", advice(.kind, *.leaves))]
pub struct Foreign {
    /// Its kind.
    pub kind: String,
    /// Its name.
    pub name: String,
    /// Whose it is, as a clause.
    pub whose: String,
    /// Whether it goes by itself: a cluster of the same name was deleted just now.
    pub leaves: bool,
}

fn advice(kind: &str, leaves: bool) -> &'static str {
    match (leaves, kind) {
        (true, _) => "Kubernetes removes it with that cluster, and this one is made then",
        (false, "StatefulSet") => {
            "it was left as it is. Delete it if nobody needs it, but first set its persistentVolumeClaimRetentionPolicy to Retain, or the volumes go with it; or choose another name for the cluster"
        }
        (false, _) => "it was left as it is. Delete it if nobody needs it, or choose another name for the cluster",
    }
}

/// Volume claims that have names which the cluster needs, and hold the data of somebody else.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster needs the names of volume claims that are not its own: {}. They were left as they are, since they may hold the only copy of their data. Choose another name for the cluster",
    listed(.0)
)]
pub struct ForeignClaims(pub Vec<Foreign>);

fn listed(claims: &[Foreign]) -> String {
    let claims: Vec<String> =
        claims.iter().map(|claim| format!("{}, which {}", claim.name, claim.whose)).collect();
    claims.join("; ")
}

/// Whether a cluster, or a user, controls an object: by UID, so that one of the same name made later does not.
#[must_use]
pub fn controls(owner: &impl ResourceExt, object: &ObjectMeta) -> bool {
    let uid = owner.uid();
    uid.is_some() && controller(object).map(|owner| &owner.uid) == uid.as_ref()
}

/// Whether the cluster may run on a volume claim of its name: it was made for this cluster, or for an earlier one of the same name,
/// or nothing says for whom, as after a restore by hand. No owner says so, since claims may outlive their `StatefulSet`.
#[must_use]
pub fn may_take(cluster: &KeyValueCluster, claim: &ObjectMeta) -> bool {
    let uid = cluster.uid();
    if uid.is_some() && label(claim, CLUSTER_UID) == uid.as_ref() {
        return true;
    }
    // Those of applications: claims of a StatefulSet always have the labels of its pods.
    let names_another = |key: &String| !key.contains('/') || key.starts_with("app.kubernetes.io/");
    let is_owned = claim.owner_references.iter().flatten().any(|owner| Some(&owner.uid) != uid.as_ref());
    !is_owned
        && match label(claim, CLUSTER) {
            Some(name) => *name == cluster.name_any(),
            None => !claim.labels.iter().flatten().any(|(key, _)| names_another(key)),
        }
}

/// What makes the cluster an owner of a volume claim that is to go with it, and of no other; `None`: it is so. The `StatefulSet`,
/// which was one under earlier releases, is taken off: whoever deletes it alone keeps the data. `workload`: the one that the cluster
/// controls. `is_own`: the data is the cluster's.
#[must_use]
pub fn claim_patch(
    cluster: &KeyValueCluster,
    workload: Option<&StatefulSet>,
    claim: &ObjectMeta,
    is_own: bool,
) -> Option<Value> {
    let deletes = cluster.spec.storage.on_delete == VolumePolicy::Delete;
    let owner = cluster.owner_ref(&())?;
    let owners = || claim.owner_references.iter().flatten();
    let is_workload = |found: &OwnerReference| found.kind == "StatefulSet" && found.name == owner.name;
    let is_owner = owners().any(|found| found.uid == owner.uid);
    // What was the cluster's stays so after a scale in. What an earlier cluster of the name has left is not yet this one's.
    let was_own = workload.is_some_and(|own| owners().any(|found| Some(&found.uid) == own.metadata.uid.as_ref()));
    let goes = deletes && (is_own || is_owner || was_own);
    let is_needless = |found: &&OwnerReference| is_workload(found) || (found.uid == owner.uid && !goes);
    let needless = owners().filter(is_needless).map(|found| json!({"$patch": "delete", "uid": found.uid}));
    let missing = (goes && !is_owner).then(|| json!(owner));
    let changes: Vec<Value> = needless.chain(missing).collect();
    (!changes.is_empty()).then(|| json!({"metadata": {"uid": claim.uid, "ownerReferences": changes}}))
}

/// Whether an object has stayed behind from an earlier cluster of the same name: with its volumes, or since that was deleted with
/// `--cascade=orphan`.
#[must_use]
pub fn stayed_behind(cluster: &KeyValueCluster, object: &ObjectMeta) -> bool {
    is_orphan(object) && label(object, CLUSTER) == Some(&cluster.name_any())
}

/// Whether the operator wrote an object that now has no controller.
#[must_use]
pub fn is_orphan(object: &ObjectMeta) -> bool {
    controller(object).is_none()
        && label(object, "app.kubernetes.io/managed-by").is_some_and(|manager| manager == FIELD_MANAGER)
}

/// Whether an object has all labels by which those of the cluster are found.
#[must_use]
pub fn has_labels(cluster: &KeyValueCluster, object: &ObjectMeta) -> bool {
    selector(&cluster.name_any()).iter().all(|(key, value)| label(object, key) == Some(value))
}

/// Whether the cluster may write an object: it controls it, or an earlier one of the same name has left it. Of a `StatefulSet` that was
/// left, the pods would still be those of the earlier cluster.
#[must_use]
pub fn may_write(cluster: &KeyValueCluster, kind: &str, object: &ObjectMeta) -> bool {
    controls(cluster, object) || (kind != "StatefulSet" && stayed_behind(cluster, object))
}

/// The cluster that a pod's node was started for; `None`: it does not say.
#[must_use]
pub fn runs_for(pod: &Pod) -> Option<&String> {
    let mut containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let node = containers.find(|container| container.name == NODE_CONTAINER)?;
    let mut arguments = node.args.iter().flatten().skip_while(|argument| *argument != "--cluster");
    arguments.nth(1)
}

/// Who has set something in the pod template of a `StatefulSet` besides the operator, which applies it. Annotations do not
/// count: `kubectl rollout restart` sets one.
#[must_use]
pub fn template_editor(stateful_set: &StatefulSet) -> Option<String> {
    let is_set = |entry: &&ManagedFieldsEntry| {
        let template = entry.fields_v1.as_ref().and_then(|fields| fields.0.pointer("/f:spec/f:template"));
        let parts = |value: &Value| value.as_object().map(|parts| parts.keys().cloned().collect::<Vec<_>>());
        let metadata = template.and_then(|template| parts(template.get("f:metadata")?)).unwrap_or_default();
        template.is_some_and(|template| template.get("f:spec").is_some())
            || metadata.iter().any(|part| part != "f:annotations" && part != ".")
    };
    let entries = stateful_set.metadata.managed_fields.iter().flatten();
    entries.filter(|entry| !is_applied(entry)).find(is_set).map(|entry| entry.manager.clone().unwrap_or_default())
}

/// Who has changed something in the spec of an object that the operator had applied: the field is theirs then, and no longer the
/// operator's.
#[must_use]
pub fn editor(object: &ObjectMeta, applied: &Value) -> Option<String> {
    let entries = || object.managed_fields.iter().flatten().filter(|entry| entry.subresource.is_none());
    let spec = |entry: &ManagedFieldsEntry| entry.fields_v1.as_ref()?.0.get("f:spec").cloned();
    let ours = entries().find(|entry| is_applied(entry)).and_then(spec)?;
    let others = entries().filter(|entry| !is_applied(entry));
    let has_taken =
        |entry: &&ManagedFieldsEntry| spec(entry).is_some_and(|theirs| is_taken(&theirs, Some(&ours), applied));
    others.filter(has_taken).map(|entry| entry.manager.clone().unwrap_or_default()).next()
}

/// Whether these fields are those that the operator has applied.
fn is_applied(entry: &ManagedFieldsEntry) -> bool {
    entry.manager.as_deref() == Some(FIELD_MANAGER) && entry.operation.as_deref() == Some("Apply")
}

/// Whether a field of `applied` is among `theirs` and not among `ours`. Both are as `managedFields` has them.
fn is_taken(theirs: &Value, ours: Option<&Value>, applied: &Value) -> bool {
    let part = |fields: &Value, name: &str| fields.get(name).cloned();
    match (applied, theirs.as_object()) {
        (Value::Object(fields), Some(parts)) if !parts.is_empty() => fields.iter().any(|(name, value)| {
            let name = format!("f:{name}");
            let ours = ours.and_then(|ours| part(ours, &name));
            part(theirs, &name).is_some_and(|theirs| is_taken(&theirs, ours.as_ref(), value))
        }),
        // Items that others have added are theirs.
        (Value::Array(items), Some(parts)) if !parts.is_empty() => parts.iter().any(|(key, theirs)| {
            let ours = ours.and_then(|ours| part(ours, key));
            ours.is_some_and(|ours| items.iter().any(|item| is_taken(theirs, Some(&ours), item)))
        }),
        _ => ours.is_none(),
    }
}

/// What to tell about an object that is not the cluster's, or the user's.
#[must_use]
pub fn foreign<T: Resource<DynamicType = ()>>(wants: &T, kind: &str, object: &ObjectMeta) -> Foreign {
    // There is but one of a name, so the owner is gone.
    let is_of_this_name = |owner: &OwnerReference| owner.kind == T::kind(&()) && owner.name == wants.name_any();
    let leaves = object.deletion_timestamp.is_some() || controller(object).is_some_and(is_of_this_name);
    let name = object.name.clone().unwrap_or_default();
    Foreign { kind: kind.to_owned(), name, whose: whose(object), leaves }
}

fn controller(object: &ObjectMeta) -> Option<&OwnerReference> {
    object.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
}

fn label<'a>(object: &'a ObjectMeta, key: &str) -> Option<&'a String> {
    object.labels.as_ref()?.get(key)
}

fn whose(object: &ObjectMeta) -> String {
    if let Some(owner) = controller(object).or_else(|| object.owner_references.iter().flatten().next()) {
        return format!("belongs to {} {} (UID {})", owner.kind, owner.name, owner.uid);
    }
    if let Some(uid) = label(object, CLUSTER_UID) {
        let name = label(object, CLUSTER)
            .map_or("another KeyValueCluster".to_owned(), |name| format!("KeyValueCluster {name}"));
        return format!("holds data of {name} (UID {uid})");
    }
    let release = object.annotations.as_ref().and_then(|annotations| annotations.get("meta.helm.sh/release-name"));
    if let Some(release) = release {
        return format!("belongs to the Helm release {release}");
    }
    let first = object.managed_fields.iter().flatten().find_map(|fields| fields.manager.as_ref());
    match label(object, "app.kubernetes.io/managed-by").or(first) {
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
    fn only_the_very_cluster_controls_its_objects() {
        let cluster = cluster();
        let owned_by = |owner| meta(json!({"ownerReferences": [owner]}));
        assert!(controls(&cluster, &owned_by(owner("KeyValueCluster", "one", true))));
        assert!(!controls(&cluster, &owned_by(owner("KeyValueCluster", "two", true))), "an earlier one");
        assert!(!controls(&cluster, &owned_by(owner("KeyValueCluster", "one", false))));
        assert!(!controls(&cluster, &meta(json!({}))));
    }

    #[test]
    fn claims_of_the_same_name_are_taken_unless_they_are_somebody_elses() {
        let cluster = cluster();
        for (fields, taken) in [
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
            assert_eq!(may_take(&cluster, &meta(fields.clone())), taken, "{fields}");
        }
    }

    #[test]
    fn a_pod_says_for_which_cluster_it_runs() {
        let pod = |containers| serde_json::from_value::<Pod>(json!({"spec": {"containers": containers}})).unwrap();
        let node = json!({"name": "node", "args": ["serve", "--data-dir", "/data", "--cluster", "7"]});
        assert_eq!(runs_for(&pod(json!([{"name": "sidecar"}, node]))).map(String::as_str), Some("7"));
        assert_eq!(runs_for(&pod(json!([{"name": "node", "args": ["--cluster"]}]))), None);
    }

    #[test]
    fn a_change_of_what_was_applied_is_seen_and_an_addition_is_not() {
        let port = r#"k:{"port":6379,"protocol":"TCP"}"#;
        let applied =
            json!({"selector": {"app": "x"}, "ports": [{"port": 6379, "protocol": "TCP", "targetPort": "resp"}]});
        let ours = |fields: Value| json!({"manager": FIELD_MANAGER, "operation": "Apply", "fieldsV1": {"f:spec": fields}});
        let theirs =
            |fields: Value| json!({"manager": "kubectl", "operation": "Update", "fieldsV1": {"f:spec": fields}});
        let all = json!({"f:selector": {}, "f:ports": {port: {".": {}, "f:port": {}, "f:targetPort": {}}}});
        let no_selector = json!({"f:ports": {port: {".": {}, "f:port": {}, "f:targetPort": {}}}});
        let no_target = json!({"f:selector": {}, "f:ports": {port: {".": {}, "f:port": {}}}});
        for (ours_is, theirs_is, edited) in [
            (&all, json!({"f:sessionAffinity": {}}), false),
            (&all, json!({"f:selector": {}}), false),
            (&all, json!({"f:ports": {r#"k:{"port":1,"protocol":"TCP"}"#: {"f:port": {}}}}), false),
            (&no_selector, json!({"f:selector": {}}), true),
            (&no_target, json!({"f:ports": {port: {"f:targetPort": {}}}}), true),
        ] {
            let object = meta(json!({"managedFields": [ours(ours_is.clone()), theirs(theirs_is.clone())]}));
            assert_eq!(editor(&object, &applied).is_some(), edited, "{theirs_is}");
        }
    }

    #[test]
    fn it_is_said_whose_an_object_is() {
        for (fields, expected) in [
            (json!({"ownerReferences": [owner("Deployment", "7", true)]}), "belongs to Deployment demo (UID 7)"),
            (json!({"labels": {"annulus.dev/cluster-uid": "7"}}), "holds data of another KeyValueCluster (UID 7)"),
            (json!({"annotations": {"meta.helm.sh/release-name": "web"}}), "belongs to the Helm release web"),
            (json!({"managedFields": [{"manager": "kubectl"}]}), "has no owner and was written by kubectl"),
            (json!({}), "has no owner"),
        ] {
            assert_eq!(foreign(&cluster(), "Service", &meta(fields)).whose, expected);
        }
    }
}
