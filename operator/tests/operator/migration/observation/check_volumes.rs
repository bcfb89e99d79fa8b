//! Tests what becomes of the volumes of checks in a class with the reclaim policy `Retain`.

use super::{Fixture, list};
use crate::rbac::{run_operator, store_cluster};
use annulus_planner::VolumeCheck;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

const JOBS_PATH: &str = "/apis/batch/v1/namespaces/default/jobs";
const VOLUMES_PATH: &str = "/api/v1/persistentvolumes";

/// Returns a cluster that is changing to a class with `Retain`, and the name of its check.
async fn changing_to_retain() -> (Fixture, String) {
    let mut fixture = Fixture::new(&json!({}), ["slow", "10Gi", "10Gi"]);
    let class = json!({"metadata": {"name": "kept"}, "provisioner": "csi", "reclaimPolicy": "Retain"});
    fixture.server.insert("/apis/storage.k8s.io/v1/storageclasses", list(json!([class])));
    let job = fixture.edit(json!({"storageClassName": "kept"})).await.storage.check_job.unwrap();
    (fixture, job)
}

/// Returns the retained volume `pvc-UID`, which was provisioned for this claim.
pub fn retained_volume(claim: &str, uid: &str) -> Value {
    let claim = json!({"namespace": "default", "name": claim, "uid": uid});
    json!({
        "metadata": {"name": format!("pvc-{uid}"), "resourceVersion": "5"},
        "spec": {"claimRef": claim, "storageClassName": "kept", "persistentVolumeReclaimPolicy": "Retain"},
    })
}

/// Returns `status.storage.checkVolumes` of a cluster whose checks have left these volumes.
pub async fn reported_volumes(volumes: Value) -> Value {
    let (mut fixture, _) = changing_to_retain().await;
    fixture.server.insert(VOLUMES_PATH, list(volumes));
    json!(fixture.reconcile().await.storage)["checkVolumes"].clone()
}

fn store_passed_job(fixture: &Fixture, name: &str, minutes_ago: i64) {
    let at = (Timestamp::now() - SignedDuration::from_mins(minutes_ago)).to_string();
    let metadata = json!({"name": name, "namespace": "default", "uid": "7"});
    let job = json!({"metadata": metadata, "status": {"succeeded": 1, "completionTime": at}});
    fixture.server.insert(JOBS_PATH, list(json!([job])));
}

#[tokio::test]
async fn only_a_volume_that_was_provisioned_for_a_check_is_reclaimed() {
    let (fixture, job) = changing_to_retain().await;
    let claim = format!("{job}-x7k2p-data");
    let mut existed_before = retained_volume(&claim, "1");
    existed_before["metadata"]["name"] = json!("prepared");
    let mut of_another_namespace = retained_volume(&claim, "2");
    of_another_namespace["spec"]["claimRef"]["namespace"] = json!("other");
    // A class that the administrator has not listed may give all claims the same directory.
    let mut of_an_unlisted_class = retained_volume(&claim, "6");
    of_an_unlisted_class["spec"]["storageClassName"] = json!("shared");
    let volumes = json!([
        of_an_unlisted_class,
        existed_before,
        of_another_namespace,
        retained_volume("data-demo-0", "3"),
        retained_volume("demo-check-service-0-data", "4"),
        retained_volume("demo-check-0123abcd-check-0123abcd-x7k2p-data", "5"),
        retained_volume(&claim, "of-this-check"),
        retained_volume("demo-check-0123abcd-x7k2p-data", "of-version-0-10"),
    ]);
    fixture.server.insert(VOLUMES_PATH, list(volumes));
    store_cluster(&fixture.server, &fixture.cluster);
    let has_status = || fixture.server.writes().iter().any(|(_, path, _)| path.ends_with("/demo/status"));
    run_operator(&fixture.server, |_| has_status()).await;
    let mut reclaimed = std::collections::BTreeSet::new();
    for (_, path, patch) in fixture.server.writes() {
        let Some(name) = path.strip_prefix("/api/v1/persistentvolumes/") else { continue };
        assert_eq!(patch["spec"], json!({"persistentVolumeReclaimPolicy": "Delete"}));
        assert_eq!(patch["metadata"]["resourceVersion"], "5", "the volume may have been bound again");
        reclaimed.insert(name.to_owned());
    }
    assert_eq!(Vec::from_iter(reclaimed), ["pvc-of-this-check", "pvc-of-version-0-10"]);
}

#[tokio::test]
async fn role_that_cannot_reclaim_volumes_fails_no_reconciliation() {
    let (fixture, job) = changing_to_retain().await;
    fixture.server.insert(VOLUMES_PATH, list(json!([retained_volume(&format!("{job}-x7k2p-data"), "1")])));
    fixture.server.revoke("persistentvolumes", &["patch"]);
    store_cluster(&fixture.server, &fixture.cluster);
    let written = || fixture.server.writes().into_iter().find(|(_, path, _)| path.ends_with("/demo/status"));
    run_operator(&fixture.server, |_| written().is_some()).await;
    let (.., written) = written().unwrap();
    assert_eq!(written["status"]["storage"]["checkVolumes"], json!(["pvc-1"]));
    assert!(!written.to_string().contains("is not granted"), "{written}");
}

#[tokio::test]
async fn check_is_not_repeated_while_its_volume_is_retained() {
    let (mut fixture, job) = changing_to_retain().await;
    let mut volume = retained_volume(&format!("{job}-x7k2p-data"), "1");
    fixture.server.insert(VOLUMES_PATH, list(json!([volume])));
    store_passed_job(&fixture, &job, 60);
    let migration = fixture.reconcile().await.observed.migration;
    assert_eq!((migration.check, migration.obsolete_check), (VolumeCheck::Passed, None));

    // An edit that does not concern the check keeps its result.
    fixture.cluster.spec.replicas += 1;
    fixture.cluster.metadata.generation = Some(2);
    assert_eq!(fixture.reconcile().await.observed.migration.check, VolumeCheck::Passed);

    fixture.cluster.spec.pod_template = serde_json::from_value(json!({"priorityClassName": "high"})).unwrap();
    fixture.cluster.metadata.generation = Some(3);
    let check = fixture.reconcile().await.observed.migration.check;
    assert!(matches!(&check, VolumeCheck::Failing(why) if why.contains("PersistentVolume pvc-1")), "{check:?}");

    volume["spec"]["persistentVolumeReclaimPolicy"] = json!("Delete");
    fixture.server.insert(VOLUMES_PATH, list(json!([volume])));
    assert_eq!(fixture.reconcile().await.observed.migration.check, VolumeCheck::NotStarted);
}

#[tokio::test]
async fn status_names_a_retained_volume_until_it_is_gone() {
    let (mut fixture, job) = changing_to_retain().await;
    // The edit is reverted before the operator has seen the volume.
    fixture.server.insert(VOLUMES_PATH, list(json!([retained_volume(&format!("{job}-x7k2p-data"), "1")])));
    store_passed_job(&fixture, &job, 0);
    fixture.cluster.spec.storage.storage_class_name = None;
    fixture.reconcile().await;
    fixture.server.insert(JOBS_PATH, list(json!([])));
    for _ in 0..3 {
        assert_eq!(json!(fixture.reconcile().await.storage)["checkVolumes"], json!(["pvc-1"]));
    }
    fixture.server.insert(VOLUMES_PATH, list(json!([])));
    assert_eq!(json!(fixture.reconcile().await.storage), json!({"size": "10Gi"}));
}

#[tokio::test]
async fn no_check_starts_if_its_retained_volume_could_not_be_found() {
    let (mut fixture, _) = changing_to_retain().await;
    fixture.server.revoke("persistentvolumes", &["list"]);
    let check = fixture.reconcile().await.observed.migration.check;
    assert!(matches!(&check, VolumeCheck::Failing(why) if why.contains("PersistentVolumes")), "{check:?}");
}
