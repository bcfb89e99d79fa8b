//! Tests which Kubernetes objects the cluster `demo`, whose UID is `UID`, adopts and owns.
//!
//! A *foreign* object has a name that the cluster needs, but belongs to another owner. The operator reports it and writes nothing.
//! A *leftover* object comes from an earlier cluster with the same name. The new cluster usually *adopts* (takes over) the object.
//! The PVC label `annulus.dev/cluster-uid` names the cluster for which the PVC was created.
//!
//! `ApiServer` is an in-memory fake. `insert` stores a given object, and `put` stores an empty object with a given owner. `writes`
//! returns the method, path and body of each create, update and patch. `owner(kind, uid)` is a reference to an owner named `demo`.

use crate::fake_api::{ApiServer, UID, owner};
use annulus_operator::apply::{ActionExecutor, ApplyError};
use annulus_operator::build::{Defaults, build};
use annulus_operator::crd::KeyValueCluster;
use annulus_operator::credentials::ensure;
use annulus_operator::jobs::{self, DesiredJobs, may_have_jobs};
use annulus_operator::nodes::NodeClient;
use annulus_operator::observe::{self, observe};
use annulus_operator::rejection::Rejections;
use annulus_operator::validate::validate;
use annulus_planner::plan;
use dynamo::token::HashKey;
use http::Method;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use kube::Api;
use serde_json::{Value, json};
use std::time::Duration;

/// UID of an owner other than the cluster under test.
const FOREIGN_UID: &str = "7c2f0c1e-1111-4f0a-9f57-0d8a5b0c1d2e";
/// The Secret with the password of the default user.
const USER_SECRET: &str = "/api/v1/namespaces/default/secrets/demo-user";
const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
/// The hash key that the planner would use for a new ring. Its value does not matter here.
const NEW_HASH_KEY: HashKey = HashKey([1; 16]);

fn cluster() -> KeyValueCluster {
    serde_json::from_value(json!({
        "apiVersion": "annulus.dev/v1alpha1", "kind": "KeyValueCluster",
        "metadata": {"name": "demo", "namespace": "default", "uid": UID},
        "spec": {"storage": {"size": "1Gi"}, "networkPolicy": true},
    }))
    .unwrap()
}

fn defaults() -> Defaults {
    Defaults { node_image: Some("node:1".to_owned()), operator_namespace: "default".to_owned(), user: Some(65532) }
}

/// Observes, plans and applies once for the cluster `demo`. The planned action must be `ApplyObjects`. To get that action a second
/// time, tests remove the `StatefulSet`.
async fn reconcile(server: &ApiServer) -> Result<(), ApplyError> {
    let cluster = cluster();
    crate::rbac::store_cluster(server, &cluster);
    let (client, nodes) = (server.client(), NodeClient { timeout: Duration::from_secs(1), credentials: None });
    let defaults = defaults();
    let (cached_objects, existing_pvc_size) = (None, None);
    let mut snapshot = observe(&client, &nodes, &cluster, cached_objects).await.unwrap();
    let built = build(&cluster, &defaults, existing_pvc_size);
    snapshot.compare(&built, &Rejections::default());
    let desired = validate(&cluster, defaults.node_image.as_deref()).unwrap();
    let plan = plan(&desired, &snapshot.observed, NEW_HASH_KEY);
    assert_eq!(plan.action.as_ref().map(|action| action.code()), Some("ApplyObjects"));
    let executor = ActionExecutor {
        client: &client,
        nodes: &nodes,
        cluster: &cluster,
        snapshot: &snapshot,
        desired_objects: &built,
    };
    executor.apply(&plan).await.map(|_| ())
}

#[tokio::test]
async fn foreign_objects_are_reported_and_left_unchanged() {
    for (path, kind, name) in [
        ("/api/v1/namespaces/default/services/demo", "Service", "demo"),
        ("/api/v1/namespaces/default/services/demo-nodes", "Service", "demo-nodes"),
        ("/api/v1/namespaces/default/configmaps/demo-ring", "ConfigMap", "demo-ring"),
        (USER_SECRET, "Secret", "demo-user"),
        ("/apis/apps/v1/namespaces/default/statefulsets/demo", "StatefulSet", "demo"),
        ("/apis/policy/v1/namespaces/default/poddisruptionbudgets/demo", "PodDisruptionBudget", "demo"),
        ("/apis/networking.k8s.io/v1/namespaces/default/networkpolicies/demo", "NetworkPolicy", "demo"),
    ] {
        for (owner, owner_name, advice) in [
            (owner("Deployment", FOREIGN_UID), "Deployment demo", "or choose another name for the cluster"),
            (owner("KeyValueCluster", FOREIGN_UID), "KeyValueCluster demo", "this cluster will then be created"),
        ] {
            let server = ApiServer::default();
            server.put(path, name, &owner);
            let error = reconcile(&server).await.expect_err(path);
            let message = error.to_string();
            assert!(
                message.contains(&format!("{kind} {name} already exists and belongs to {owner_name}")),
                "{message}"
            );
            assert!(message.ends_with(advice), "{message}");
            assert_eq!(error.code(), "ObjectNotOwned");
            assert_eq!(server.writes(), [], "{path}");
            server.remove(path);
            reconcile(&server).await.expect(path);
        }
    }
}

/// Returns an object that was left behind by a cluster deleted with `--cascade=orphan`.
fn leftover_object(name: &str, spec: &Value) -> Value {
    let labels = json!({"annulus.dev/cluster": "demo", "app.kubernetes.io/managed-by": "annulus-operator"});
    json!({"metadata": {"name": name, "uid": "leftover-uid", "resourceVersion": "7", "labels": labels}, "spec": spec})
}

#[tokio::test]
async fn objects_of_an_earlier_cluster_are_adopted() {
    let server = ApiServer::default();
    let service = "/api/v1/namespaces/default/services/demo";
    server.insert(service, leftover_object("demo", &json!({})));
    reconcile(&server).await.unwrap();
    let (_, _, adopted) = server.writes().into_iter().find(|(_, path, _)| path == service).unwrap();
    assert_eq!(
        (&adopted["metadata"]["uid"], &adopted["metadata"]["ownerReferences"][0]["uid"]),
        (&json!("leftover-uid"), &json!(UID))
    );
}

/// If the operator ignored the old `CronJob`, it would keep running every night, with credentials that no node accepts.
#[tokio::test]
async fn backup_jobs_of_an_earlier_cluster_are_adopted_or_deleted() {
    let (cron_job, jobs_path) = ("demo-backup", "/apis/batch/v1/namespaces/default/jobs");
    for backup in [json!({"to": "s3://backups/demo", "schedule": "0 3 * * *"}), Value::Null] {
        let server = ApiServer::default();
        server.insert(
            &format!("/apis/batch/v1/namespaces/default/cronjobs/{cron_job}"),
            leftover_object(cron_job, &Value::Null),
        );
        let mut job = leftover_object("demo-restore-1", &Value::Null);
        job["metadata"]["labels"]["annulus.dev/task"] = json!("restore");
        server.insert(&format!("{jobs_path}/demo-restore-1"), job.clone());
        server.insert(jobs_path, json!({"kind": "List", "apiVersion": "v1", "metadata": {}, "items": [job]}));

        let mut cluster = cluster();
        cluster.spec.backup = serde_json::from_value(backup.clone()).unwrap();
        assert!(may_have_jobs(&cluster));
        let (client, nodes) = (server.client(), NodeClient { timeout: Duration::from_secs(1), credentials: None });
        let snapshot = observe(&client, &nodes, &cluster, None).await.unwrap();
        let built = build(&cluster, &defaults(), None);
        let executor = ActionExecutor {
            client: &client,
            nodes: &nodes,
            cluster: &cluster,
            snapshot: &snapshot,
            desired_objects: &built,
        };
        let found = observe::jobs(&client, &cluster, Duration::from_secs(1)).await.unwrap();
        let (has_ring, is_resync_due) = (false, false);
        let plan = jobs::plan(&cluster, &DesiredJobs::of(&cluster, &defaults()), &found, has_ring, is_resync_due);
        executor.apply_jobs(&plan).await.unwrap();

        let job_api: Api<Job> = Api::default_namespaced(client.clone());
        assert!(
            job_api.get_opt("demo-restore-1").await.unwrap().is_none(),
            "the leftover Job must be deleted, because a new Job may need its name"
        );
        let cron_jobs: Api<CronJob> = Api::default_namespaced(client.clone());
        let remaining = cron_jobs.get_opt(cron_job).await.unwrap();
        assert_eq!(remaining.is_some(), !backup.is_null());
        for (_, _, adopted) in server.writes() {
            let owner = &adopted["metadata"]["ownerReferences"][0]["uid"];
            assert_eq!((&adopted["metadata"]["uid"], owner), (&json!("leftover-uid"), &json!(UID)));
        }
    }
}

#[tokio::test]
async fn pods_of_an_earlier_cluster_stop_before_its_ca_is_replaced() {
    let (server, cluster) = (ApiServer::default(), cluster());
    let (authority, stateful_set) = (
        "/api/v1/namespaces/default/secrets/demo-authority",
        "/apis/apps/v1/namespaces/default/statefulsets/demo",
    );
    server.insert(authority, leftover_object("demo-authority", &Value::Null));
    let policy = json!({"whenDeleted": "Delete", "whenScaled": "Retain"});
    let selector = json!({"matchLabels": {}});
    let spec = json!({
        "persistentVolumeClaimRetentionPolicy": policy, "selector": selector, "template": {}, "serviceName": "",
    });
    server.insert(stateful_set, leftover_object("demo", &spec));
    let (fingerprint_in_use, cached) = (None, None);
    let ensure_credentials = async || ensure(&server.client(), &cluster, fingerprint_in_use, cached).await;
    assert!(matches!(ensure_credentials().await, Err(ApplyError::PredecessorRunning)));
    assert_eq!(server.writes(), []);
    let nodes = NodeClient { timeout: Duration::from_secs(1), credentials: None };
    let observed = observe(&server.client(), &nodes, &cluster, None).await.unwrap().observed;
    let desired = validate(&cluster, Some("node:1")).unwrap();
    let action = plan(&desired, &observed, NEW_HASH_KEY).action.unwrap();
    // `KeepClaims` changes the retention policy of the leftover StatefulSet, so that its PVCs survive its deletion.
    assert_eq!(action.code(), "KeepClaims", "the PVCs must be protected before the StatefulSet is deleted");
    server.remove(stateful_set);
    ensure_credentials().await.unwrap();
    assert_eq!(server.writes()[0].0, Method::PUT, "new keys replace those in the existing Secret");
}

#[tokio::test]
async fn all_foreign_pvcs_are_reported_together() {
    let server = ApiServer::default();
    server.put(&format!("{CLAIMS}/data-demo-0"), "data-demo-0", &owner("Deployment", FOREIGN_UID));
    let other_labels = json!({"annulus.dev/cluster": "other", "annulus.dev/cluster-uid": FOREIGN_UID});
    let claim = json!({"metadata": {"name": "data-demo-2", "uid": "2", "labels": other_labels}});
    server.insert(&format!("{CLAIMS}/data-demo-2"), claim);
    let error = reconcile(&server).await.expect_err("the PVCs are foreign");
    let message = error.to_string();
    let claims = format!(
        "data-demo-0, which belongs to Deployment demo (UID {FOREIGN_UID}); data-demo-2, which contains data of KeyValueCluster other (UID {FOREIGN_UID})"
    );
    assert!(message.contains(&claims) && !message.to_lowercase().contains("delete"), "{message}");
    assert_eq!(error.code(), "ObjectNotOwned");
    assert_eq!(server.writes(), []);
}

#[tokio::test]
async fn pvcs_of_an_earlier_cluster_are_adopted_and_labelled() {
    let server = ApiServer::default();
    let labels = json!({"annulus.dev/cluster": "demo", "annulus.dev/cluster-uid": FOREIGN_UID});
    for (name, labels) in [("data-demo-0", labels), ("data-demo-1", json!({}))] {
        let claim = json!({"metadata": {"name": name, "uid": name, "labels": labels}});
        server.insert(&format!("{CLAIMS}/{name}"), claim);
    }
    reconcile(&server).await.unwrap();
    let labelled = server.writes().into_iter().filter(|(_, path, _)| path.starts_with(CLAIMS));
    let labelled: Vec<_> = labelled.map(|(_, _, patch)| patch["metadata"]["labels"].clone()).collect();
    assert_eq!(labelled.len(), 2);
    assert!(labelled.iter().all(|labels| labels["annulus.dev/cluster"] == "demo"
        && labels["app.kubernetes.io/name"] == "annulus"
        && labels.get("annulus.dev/cluster-uid").is_none()));
}

#[tokio::test]
async fn pvcs_are_owned_by_the_cluster_instead_of_its_stateful_set() {
    let stateful_set = json!({
        "metadata": {"name": "demo", "uid": "stateful-set-uid", "ownerReferences": [owner("KeyValueCluster", UID)]},
        "spec": {"replicas": 0, "selector": {"matchLabels": {}}, "template": {}, "serviceName": ""},
    });
    let owner = |kind: &str, version: &str, uid: &str| json!({"apiVersion": version, "kind": kind, "name": "demo", "uid": uid});
    let (cluster_owner, stateful_set_owner) = (
        owner("KeyValueCluster", "annulus.dev/v1alpha1", UID),
        owner("StatefulSet", "apps/v1", "stateful-set-uid"),
    );
    let leftover_owner = owner("StatefulSet", "apps/v1", "leftover-uid");
    let removal_of = |uid: &str| json!({"$patch": "delete", "uid": uid});
    // Columns: `spec.storage.onDelete`, the cluster that created the PVC, the PVC's owners, and the expected patch to the owners.
    for (on_delete, created_for, owners, expected) in [
        ("Delete", UID, json!([]), Some(json!([cluster_owner]))),
        ("Delete", UID, json!([cluster_owner]), None),
        ("Delete", UID, json!([stateful_set_owner]), Some(json!([removal_of("stateful-set-uid"), cluster_owner]))),
        ("Delete", FOREIGN_UID, json!([]), None),
        ("Delete", FOREIGN_UID, json!([cluster_owner]), None),
        (
            "Delete",
            FOREIGN_UID,
            json!([stateful_set_owner]),
            Some(json!([removal_of("stateful-set-uid"), cluster_owner])),
        ),
        ("Delete", FOREIGN_UID, json!([leftover_owner]), Some(json!([removal_of("leftover-uid")]))),
        ("Retain", UID, json!([]), None),
        ("Retain", UID, json!([cluster_owner]), Some(json!([removal_of(UID)]))),
        ("Retain", UID, json!([stateful_set_owner]), Some(json!([removal_of("stateful-set-uid")]))),
    ] {
        let server = ApiServer::default();
        let labels = json!({"annulus.dev/cluster": "demo", "annulus.dev/cluster-uid": created_for});
        let claim = json!({
            "metadata": {"name": "data-demo-0", "uid": "volume", "labels": labels, "ownerReferences": owners},
            "status": {"phase": "Bound"},
        });
        server.insert(CLAIMS, json!({"kind": "List", "apiVersion": "v1", "metadata": {}, "items": [claim]}));
        server.insert("/apis/apps/v1/namespaces/default/statefulsets/demo", stateful_set.clone());
        let mut cluster = cluster();
        cluster.spec.storage.on_delete = serde_json::from_value(json!(on_delete)).unwrap();
        let (client, nodes) = (server.client(), NodeClient { timeout: Duration::from_secs(1), credentials: None });
        let snapshot = observe(&client, &nodes, &cluster, None).await.unwrap();
        let built = build(&cluster, &defaults(), None);
        let policy = built.stateful_set.spec.as_ref().unwrap().persistent_volume_claim_retention_policy.clone();
        assert_eq!(policy.unwrap().when_deleted.as_deref(), Some("Retain"));
        let desired = validate(&cluster, Some("node:1")).unwrap();
        let executor = ActionExecutor {
            client: &client,
            nodes: &nodes,
            cluster: &cluster,
            snapshot: &snapshot,
            desired_objects: &built,
        };
        executor.update_claim_owners(Some(&desired)).await.unwrap();
        let written =
            server.writes().into_iter().map(|(_, _, patch)| patch["metadata"]["ownerReferences"].clone());
        assert_eq!(written.collect::<Vec<_>>(), Vec::from_iter(expected), "{on_delete}, {owners}");
    }
}

#[tokio::test]
async fn failed_read_prevents_all_writes() {
    let (server, claim) = (ApiServer::default(), "/api/v1/namespaces/default/persistentvolumeclaims/data-demo-2");
    server.insert(claim, json!("no object"));
    let message = reconcile(&server).await.expect_err("the PVC cannot be parsed").to_string();
    let expected = "reading PersistentVolumeClaim data-demo-2 failed; nothing was changed: ";
    assert!(message.starts_with(expected), "{message}");
    assert_eq!(server.writes(), []);
}

#[tokio::test]
async fn existing_objects_are_applied_with_their_observed_uid() {
    let server = ApiServer::default();
    let service = "/api/v1/namespaces/default/services/demo";
    server.put(service, "demo", &owner("KeyValueCluster", UID));
    reconcile(&server).await.unwrap();
    let writes = server.writes();
    assert_eq!(writes.len(), 6);
    for (_, path, object) in writes {
        let uid = &object["metadata"]["uid"];
        // `put` gave the Service the UID "there-already". The other objects are new.
        assert_eq!(uid.as_str(), (path == service).then_some("there-already"), "{path}");
    }
}

/// The pod template was edited manually, and the API server rejects the template that the operator builds from the spec.
#[tokio::test]
async fn rejected_pod_template_does_not_block_other_objects() {
    let (server, stateful_set) = (ApiServer::default(), "/apis/apps/v1/namespaces/default/statefulsets/demo");
    let fields = json!({"f:spec": {"f:template": {"f:spec": {"f:containers": {}}}}});
    let edited = json!({"manager": "kubectl-set", "operation": "Update", "fieldsV1": fields});
    let owners = [owner("KeyValueCluster", UID)];
    server.insert(
        stateful_set,
        json!({
            "metadata": {"name": "demo", "uid": "set", "ownerReferences": owners, "managedFields": [edited]},
            "spec": {"selector": {"matchLabels": {}}, "template": {}, "serviceName": ""},
        }),
    );
    server.reject_writes(stateful_set);
    reconcile(&server).await.unwrap();
    assert!(server.writes().iter().any(|(_, path, _)| path.ends_with("/services/demo")));
}

/// The operator never changes an existing password, because applications may be using it. It generates a new password only if the
/// Secret has been deleted.
#[tokio::test]
async fn user_secret_is_created_once_and_recreated_if_deleted() {
    let server = ApiServer::default();
    let password = || server.get(USER_SECRET)["stringData"]["password"].as_str().unwrap().to_owned();
    reconcile(&server).await.unwrap();
    let first = password();
    assert!(first.len() >= 32 && first.bytes().all(|byte| byte.is_ascii_alphanumeric()), "{first}");
    let kinds: Vec<String> =
        server.writes().iter().map(|(_, path, _)| path.split('/').nth_back(1).unwrap().to_owned()).collect();
    assert!(
        kinds.last().is_some_and(|kind| kind == "statefulsets"),
        "the StatefulSet must be written last: {kinds:?}"
    );

    // Simulates an operator crash before the StatefulSet was created.
    server.remove("/apis/apps/v1/namespaces/default/statefulsets/demo");
    reconcile(&server).await.unwrap();
    assert_eq!(password(), first);

    server.remove(USER_SECRET);
    reconcile(&server).await.unwrap();
    assert_ne!(password(), first);
}

/// The Secret is created before the PVCs, so the PVCs are added to its owners later. On OpenShift, changing the owners of an existing
/// object needs the `delete` permission. The fake API server enforces this rule too.
#[tokio::test]
async fn volumes_become_owners_of_the_existing_user_secret() {
    let server = ApiServer::default();
    reconcile(&server).await.unwrap();
    let labels = json!({"annulus.dev/cluster": "demo", "annulus.dev/cluster-uid": UID});
    let claim = json!({"metadata": {"name": "data-demo-0", "uid": "volume", "labels": labels}, "status": {"phase": "Bound"}});
    server.insert(CLAIMS, json!({"kind": "List", "apiVersion": "v1", "metadata": {}, "items": [claim]}));
    server.remove("/apis/apps/v1/namespaces/default/statefulsets/demo");
    reconcile(&server).await.unwrap();
    assert_eq!(server.get(USER_SECRET)["metadata"]["ownerReferences"][1]["uid"], "volume");
}

#[tokio::test]
async fn user_secret_lasts_as_long_as_the_volumes() {
    let server = ApiServer::default();
    let labels = json!({"annulus.dev/cluster": "demo", "annulus.dev/cluster-uid": FOREIGN_UID});
    let claim = json!({"metadata": {"name": "data-demo-0", "uid": "volume", "labels": labels}, "status": {"phase": "Bound"}});
    server.insert(&format!("{CLAIMS}/data-demo-0"), claim.clone());
    server.insert(CLAIMS, json!({"kind": "List", "apiVersion": "v1", "metadata": {}, "items": [claim]}));
    reconcile(&server).await.unwrap();
    let created = server.get(USER_SECRET);
    let owners = created["metadata"]["ownerReferences"].as_array().unwrap();
    let owners: Vec<_> = owners.iter().map(|owner| (owner["kind"].clone(), owner["uid"].clone())).collect();
    assert_eq!(
        owners,
        [(json!("KeyValueCluster"), json!(UID)), (json!("PersistentVolumeClaim"), json!("volume"))]
    );

    // After the cluster is deleted, the PVC is the Secret's only remaining owner.
    let mut leftover = created.clone();
    leftover["metadata"]["ownerReferences"].as_array_mut().unwrap().remove(0);
    server.insert(USER_SECRET, leftover);
    server.remove("/apis/apps/v1/namespaces/default/statefulsets/demo");
    reconcile(&server).await.unwrap();
    let adopted = server.get(USER_SECRET);
    assert_eq!(adopted["stringData"], created["stringData"]);
    assert_eq!(adopted["metadata"]["ownerReferences"], created["metadata"]["ownerReferences"]);
}
