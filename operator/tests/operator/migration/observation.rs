//! Tests which volumes the operator finds outdated or misplaced, with a fake API server.

mod check;
pub mod check_volumes;

use crate::fake_api::{ApiServer, UID, owner};
use crate::rbac::{cluster, defaults};
use annulus_operator::build::{build, stateful_set};
use annulus_operator::crd::KeyValueCluster;
use annulus_operator::nodes::NodeClient;
use annulus_operator::observe::{Snapshot, observe};
use annulus_planner::VolumeCheck;
use serde_json::{Value, json};
use std::time::Duration;

const STATEFUL_SET_PATH: &str = "/apis/apps/v1/namespaces/default/statefulsets/demo";

fn list(items: Value) -> Value {
    json!({"kind": "List", "apiVersion": "v1", "metadata": {}, "items": items})
}

/// A cluster with one pod, whose claim has this class, request and capacity.
struct Fixture {
    server: ApiServer,
    cluster: KeyValueCluster,
}

impl Fixture {
    fn new(storage: &Value, [class, requested, capacity]: [&str; 3]) -> Self {
        let (server, mut cluster) = (ApiServer::default(), cluster(json!({"storage": storage})));
        cluster.status = serde_json::from_value(json!({"volumeSize": capacity})).unwrap();
        let claim = json!({
            "metadata": {"name": "data-demo-0", "uid": "0"},
            "spec": {"storageClassName": class, "volumeName": "volume", "resources": {"requests": {"storage": requested}}},
            "status": {"phase": "Bound", "capacity": {"storage": capacity}},
        });
        server.insert("/api/v1/namespaces/default/persistentvolumeclaims", list(json!([claim])));
        let is_default = json!({"storageclass.kubernetes.io/is-default-class": "true"});
        let classes = json!([
            {"metadata": {"name": "slow", "annotations": is_default}, "provisioner": "csi"},
            {"metadata": {"name": "fast"}, "provisioner": "csi", "allowVolumeExpansion": true},
        ]);
        server.insert("/apis/storage.k8s.io/v1/storageclasses", list(classes));
        let fixture = Self { server, cluster };
        fixture.create_stateful_set(|_| ());
        fixture
    }

    /// Creates the `StatefulSet` from the current spec. `webhook` may change the spec of its claim template.
    fn create_stateful_set(&self, webhook: impl FnOnce(&mut Value)) {
        let mut set = json!(stateful_set(&self.cluster, &defaults(), None));
        set["metadata"]["ownerReferences"] = json!([owner("KeyValueCluster", UID)]);
        webhook(&mut set["spec"]["volumeClaimTemplates"][0]["spec"]);
        self.server.insert(STATEFUL_SET_PATH, set);
    }

    /// Replaces the claim with one of 10 GiB that was created at this time.
    fn set_claim(&self, class: &str, created_at: &str) {
        let claim = json!({
            "metadata": {"name": "data-demo-0", "uid": "0", "creationTimestamp": created_at},
            "spec": {"storageClassName": class, "volumeName": "volume", "resources": {"requests": {"storage": "10Gi"}}},
            "status": {"phase": "Bound", "capacity": {"storage": "10Gi"}},
        });
        self.server.insert("/api/v1/namespaces/default/persistentvolumeclaims", list(json!([claim])));
    }

    async fn reconcile(&mut self) -> Snapshot {
        let nodes = NodeClient { timeout: Duration::from_millis(100), credentials: None };
        let snapshot = observe(&self.server.client(), &nodes, &self.cluster, None).await.unwrap();
        self.cluster.status.get_or_insert_default().storage = Some(snapshot.storage.clone());
        snapshot
    }

    async fn edit(&mut self, storage: Value) -> Snapshot {
        self.reconcile().await;
        self.cluster.spec.storage = serde_json::from_value(storage).unwrap();
        self.reconcile().await;
        self.reconcile().await
    }
}

#[tokio::test]
async fn only_an_edit_that_expansion_cannot_satisfy_replaces_volumes() {
    let (size, class) = (|size: &str| json!({"size": size}), |class: &str| json!({"storageClassName": class}));
    let growing = |size: &str, max: &str| json!({"size": size, "maxSize": max});
    let (plain, grown) = (["slow", "10Gi", "10Gi"], ["slow", "50Gi", "50Gi"]);
    // The last value is the size of the new volume in GiB, if the old one is replaced.
    for (before, claim, after, expected) in [
        (class("fast"), grown, class("fast"), None),
        (growing("10Gi", "99Gi"), grown, size("10Gi"), None),
        (size("10Gi"), grown, size("20Gi"), None),
        (size("20Gi"), ["slow", "20Gi", "10Gi"], size("10Gi"), None),
        (size("30Gi"), plain, size("20Gi"), None),
        (size("20Gi"), ["slow", "10Gi", "64Gi"], size("10Gi"), None),
        (growing("20Gi", "99Gi"), grown, growing("10Gi", "99Gi"), None),
        (json!({}), plain, class("slow"), None),
        (class("slow"), plain, json!({}), None),
        (json!({}), plain, class("fast"), Some(10)),
        (class("fast"), ["fast", "10Gi", "10Gi"], json!({}), Some(10)),
        (size("10Gi"), plain, size("5Gi"), Some(5)),
        (size("1Gi"), ["slow", "1Gi", "1Gi"], size("10Gi"), Some(10)),
        (size("1Gi"), ["fast", "1Gi", "1Gi"], size("10Gi"), None),
        (size("10Gi"), ["slow", "1Gi", "1Gi"], size("10Gi"), None),
        (growing("20Gi", "99Gi"), grown, growing("10Gi", "30Gi"), Some(30)),
        (growing("10Gi", "99Gi"), grown, growing("20Gi", "20Gi"), Some(20)),
        (growing("10Gi", "99Gi"), grown, growing("10Gi", "60Gi"), None),
        (growing("10Gi", "99Gi"), grown, json!({"maxSize": "99Gi", "storageClassName": "fast"}), Some(50)),
    ] {
        let migration = Fixture::new(&before, claim).edit(after.clone()).await.observed.migration;
        let found = migration.outdated.contains_key(&0).then_some(migration.bytes >> 30);
        assert_eq!(found, expected, "{before} to {after} with {claim:?}");
        assert!(expected.is_none() || migration.is_template_outdated, "{before} to {after}");
    }
}

#[tokio::test]
async fn reverted_edit_ends_the_change_and_its_check() {
    let mut fixture = Fixture::new(&json!({}), ["slow", "10Gi", "10Gi"]);
    let name = fixture.edit(json!({"storageClassName": "fast"})).await.storage.check_job.unwrap();
    let job = json!({"metadata": {"name": name, "uid": "7"}, "status": {"succeeded": 1}});
    fixture.server.insert("/apis/batch/v1/namespaces/default/jobs", list(json!([job])));
    assert_eq!(fixture.reconcile().await.observed.migration.check, VolumeCheck::Passed);
    let reverted = fixture.edit(json!({})).await;
    assert_eq!(reverted.observed.migration.obsolete_check, Some((name, "7".to_owned())));
    assert!(reverted.storage.changing_since.is_none() && reverted.observed.migration.outdated.is_empty());
    fixture.server.insert("/apis/batch/v1/namespaces/default/jobs", list(json!([])));
    assert_eq!(fixture.reconcile().await.storage.check_job, None);
}

#[tokio::test]
async fn default_class_is_the_one_that_kubernetes_chooses() {
    let class = |name: &str, group: &str, year: u32| {
        let annotations = json!({format!("{group}/is-default-class"): "true"});
        let created_at = format!("{year}-01-01T00:00:00Z");
        json!({"metadata": {"name": name, "annotations": annotations, "creationTimestamp": created_at}, "provisioner": "csi"})
    };
    let (stable, beta) = ("storageclass.kubernetes.io", "storageclass.beta.kubernetes.io");
    for (classes, expected) in [
        (json!([class("a", beta, 2020)]), "a"),
        (json!([class("a", stable, 2020), class("b", beta, 2021)]), "b"),
        (json!([class("a", stable, 2020), class("b", stable, 2020)]), "a"),
    ] {
        let mut fixture = Fixture::new(&json!({"storageClassName": "fast"}), ["fast", "10Gi", "10Gi"]);
        fixture.server.insert("/apis/storage.k8s.io/v1/storageclasses", list(classes));
        let migration = fixture.edit(json!({})).await.observed.migration;
        assert_eq!(migration.check, VolumeCheck::NotStarted);
        assert_eq!(migration.outdated[&0], format!("its storage class is not {expected:?}"));
    }
}

#[tokio::test]
async fn class_without_a_provisioner_needs_an_available_volume() {
    let mut fixture = Fixture::new(&json!({}), ["slow", "10Gi", "10Gi"]);
    fixture.edit(json!({"storageClassName": "manual"})).await;
    for (class, size, phase, is_suitable) in [
        ("manual", "10Gi", "Available", true),
        ("manual", "9Gi", "Available", false),
        ("manual", "10Gi", "Released", false),
        ("slow", "10Gi", "Available", false),
    ] {
        let spec =
            json!({"storageClassName": class, "capacity": {"storage": size}, "accessModes": ["ReadWriteOnce"]});
        let volume = json!({"metadata": {"name": "v"}, "spec": spec, "status": {"phase": phase}});
        fixture.server.insert("/api/v1/persistentvolumes", list(json!([volume])));
        match fixture.reconcile().await.observed.migration.check {
            VolumeCheck::Failing(why) => assert!(!is_suitable && why.contains("does not exist"), "{why}"),
            check => assert!(is_suitable && check == VolumeCheck::NotStarted, "{volume}: {check:?}"),
        }
    }
}

#[tokio::test]
async fn only_a_local_volume_on_an_excluded_host_is_misplaced() {
    let host = json!({"metadata": {"name": "host", "labels": {"pool": "old", "kubernetes.io/hostname": "host", "zone": "a"}}});
    let unscheduled =
        json!([{"type": "PodScheduled", "status": "False", "lastTransitionTime": "2026-01-01T00:00:00Z"}]);
    let pods = [
        json!({"metadata": {"name": "demo-0"}, "spec": {"containers": [], "nodeName": "host"}}),
        json!({"metadata": {"name": "demo-0"}, "status": {"conditions": unscheduled}}),
    ];
    let terms = |key: &str, value: &str| json!({"nodeSelectorTerms": [{"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]}]});
    let affinity =
        json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms("pool", "new")}});
    for (template, volume, is_misplaced) in [
        (json!({"nodeSelector": {"pool": "new"}}), terms("kubernetes.io/hostname", "host"), true),
        (json!({"affinity": affinity}), terms("kubernetes.io/hostname", "host"), true),
        (json!({"nodeSelector": {"pool": "old"}}), terms("kubernetes.io/hostname", "host"), false),
        (json!({"nodeSelector": {"pool": "new"}}), terms("zone", "a"), false),
    ] {
        for pod in &pods {
            let mut fixture = Fixture::new(&json!({}), ["slow", "10Gi", "10Gi"]);
            fixture.cluster.spec.pod_template = serde_json::from_value(template.clone()).unwrap();
            fixture.server.insert("/api/v1/namespaces/default/pods", list(json!([pod])));
            fixture.server.insert("/api/v1/nodes", list(json!([host])));
            fixture.server.insert("/api/v1/nodes/host", host.clone());
            let volume = json!({"metadata": {}, "spec": {"nodeAffinity": {"required": volume}}});
            fixture.server.insert("/api/v1/persistentvolumes/volume", volume);
            let misplaced = fixture.reconcile().await.observed.migration.misplaced;
            assert_eq!(misplaced.get(&0).map(String::as_str), is_misplaced.then_some("host"), "{template} {pod}");
        }
    }
}

#[tokio::test]
async fn reverted_edit_keeps_the_volumes_from_before_it() {
    for claim in [["former-default", "10Gi", "10Gi"], ["slow", "20Gi", "20Gi"]] {
        let mut fixture = Fixture::new(&json!({}), claim);
        fixture.edit(json!({"storageClassName": "mistyped"})).await;
        fixture.edit(json!({"storageClassName": "mistyped-again"})).await;
        let reverted = fixture.edit(json!({})).await;
        assert!(reverted.observed.migration.outdated.is_empty(), "{claim:?}");
        assert_eq!(json!(reverted.storage), json!({"size": "10Gi"}));
    }
}

#[tokio::test]
async fn reverted_edit_replaces_the_volumes_that_it_created() {
    let mut fixture = Fixture::new(&json!({}), ["slow", "10Gi", "10Gi"]);
    let since = fixture.edit(json!({"storageClassName": "fast"})).await.storage.changing_since.unwrap();
    fixture.set_claim("fast", &since.0.to_string());
    assert!(fixture.edit(json!({})).await.observed.migration.outdated.contains_key(&0));
}

#[tokio::test]
async fn volume_from_before_the_edit_does_not_replace_the_check() {
    let mut fixture = Fixture::new(&json!({}), ["kept", "10Gi", "10Gi"]);
    fixture.set_claim("kept", "2020-01-01T00:00:00Z");
    let class = json!({"metadata": {"name": "kept"}, "provisioner": "csi", "reclaimPolicy": "Retain"});
    fixture.server.insert("/apis/storage.k8s.io/v1/storageclasses", list(json!([class])));
    let migration = fixture.edit(json!({"storageClassName": "kept"})).await.observed.migration;
    assert_eq!(migration.check, VolumeCheck::NotStarted);
}

#[tokio::test]
async fn class_that_a_webhook_set_in_the_template_starts_no_change() {
    for storage in [json!({}), json!({"storageClassName": "slow"})] {
        let mut fixture = Fixture::new(&storage, ["fast", "10Gi", "10Gi"]);
        fixture.create_stateful_set(|claim| claim["storageClassName"] = json!("fast"));
        for _ in 0..2 {
            assert_eq!(fixture.reconcile().await.storage.changing_since, None, "{storage}");
        }
    }
}

#[tokio::test]
async fn template_from_an_earlier_release_reveals_only_an_edit_that_names_a_class() {
    for (class, is_edit) in [(None, false), (Some("fast"), false), (Some("slow"), true)] {
        let mut fixture = Fixture::new(&json!({"storageClassName": "fast"}), ["fast", "10Gi", "10Gi"]);
        let mut set = fixture.server.get(STATEFUL_SET_PATH);
        set["metadata"]["annotations"] = json!({});
        fixture.server.insert(STATEFUL_SET_PATH, set);
        fixture.cluster.spec.storage.storage_class_name = class.map(str::to_owned);
        for _ in 0..2 {
            assert_eq!(fixture.reconcile().await.storage.changing_since.is_some(), is_edit, "{class:?}");
        }
    }
}

#[tokio::test]
async fn class_that_a_webhook_added_to_the_new_template_does_not_recreate_it_again() {
    let mut fixture = Fixture::new(&json!({"storageClassName": "fast"}), ["fast", "10Gi", "10Gi"]);
    assert!(fixture.edit(json!({})).await.observed.migration.is_template_outdated);
    fixture.create_stateful_set(|claim| claim["storageClassName"] = json!("slow"));
    let migration = fixture.reconcile().await.observed.migration;
    assert!(!migration.is_template_outdated && migration.outdated.contains_key(&0));
    assert_eq!(migration.check, VolumeCheck::NotStarted);
}

#[tokio::test]
async fn template_stays_outdated_when_the_stateful_set_is_applied_again() {
    let mut fixture = Fixture::new(&json!({}), ["slow", "10Gi", "10Gi"]);
    let snapshot = fixture.edit(json!({"storageClassName": "fast", "size": "5Gi"})).await;
    let mut objects = build(&fixture.cluster, &defaults(), snapshot.claim_size().as_ref());
    objects.keep_storage_class(snapshot.stateful_set.as_ref().unwrap());
    let (existing, applied) = (fixture.server.get(STATEFUL_SET_PATH), json!(objects.stateful_set));
    assert_eq!(applied["spec"]["volumeClaimTemplates"], existing["spec"]["volumeClaimTemplates"]);
    fixture.server.insert(STATEFUL_SET_PATH, applied);
    assert!(fixture.edit(json!({"storageClassName": "fast"})).await.observed.migration.is_template_outdated);
}

#[tokio::test]
async fn webhook_that_overrides_the_edit_stops_the_change_until_it_is_reverted() {
    for storage in [json!({"storageClassName": "fast"}), json!({"size": "5Gi"})] {
        let webhook = |claim: &mut Value| {
            claim["storageClassName"] = json!("slow");
            claim["resources"]["requests"]["storage"] = json!("10Gi");
        };
        let mut fixture = Fixture::new(&json!({}), ["slow", "10Gi", "10Gi"]);
        fixture.edit(storage.clone()).await;
        fixture.create_stateful_set(webhook);
        let migration = fixture.reconcile().await.observed.migration;
        assert!(!migration.is_template_outdated, "{storage}");
        let VolumeCheck::Failing(why) = migration.check else { panic!("{storage}: {migration:?}") };
        assert!(why.contains("webhook") && why.contains("10Gi of class \"slow\""), "{why}");

        assert!(fixture.edit(json!({})).await.observed.migration.is_template_outdated, "{storage}");
        fixture.create_stateful_set(webhook);
        assert_eq!(fixture.reconcile().await.storage.changing_since, None, "{storage}");
    }
}

#[tokio::test]
async fn webhook_that_restores_a_removed_class_stops_the_change() {
    let mut fixture = Fixture::new(&json!({"storageClassName": "fast"}), ["fast", "10Gi", "10Gi"]);
    fixture.edit(json!({})).await;
    fixture.create_stateful_set(|claim| claim["storageClassName"] = json!("fast"));
    let check = fixture.reconcile().await.observed.migration.check;
    assert!(matches!(&check, VolumeCheck::Failing(why) if why.contains("webhook")), "{check:?}");
}

#[tokio::test]
async fn retained_volume_is_outdated_once_it_is_needed_again() {
    let mut fixture = Fixture::new(&json!({}), ["slow", "10Gi", "10Gi"]);
    fixture.cluster.spec.replicas = 0;
    fixture.edit(json!({"storageClassName": "fast"})).await;
    fixture.create_stateful_set(|_| ());
    assert_eq!(fixture.reconcile().await.storage.changing_since, None);
    fixture.cluster.spec.replicas = 1;
    for _ in 0..2 {
        assert!(fixture.reconcile().await.observed.migration.outdated.contains_key(&0));
    }
}

#[tokio::test]
async fn retained_volume_that_cannot_be_expanded_starts_no_change() {
    let mut fixture = Fixture::new(&json!({}), ["slow", "10Gi", "10Gi"]);
    fixture.cluster.spec.replicas = 0;
    assert_eq!(fixture.edit(json!({"size": "20Gi"})).await.storage.changing_since, None);
}

/// Returns a cluster whose volume is local to a host with this spec, or to a deleted one.
fn with_local_volume(host: Option<Value>) -> Fixture {
    let fixture = Fixture::new(&json!({}), ["slow", "10Gi", "10Gi"]);
    let terms = json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["host"]}]}]);
    let volume = json!({"metadata": {}, "spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}});
    fixture.server.insert("/api/v1/persistentvolumes/volume", volume);
    let host = host.map(|spec| json!({"metadata": {"name": "host"}, "spec": spec}));
    fixture.server.insert("/api/v1/nodes", list(json!(host.as_slice())));
    host.into_iter().for_each(|host| fixture.server.insert("/api/v1/nodes/host", host));
    fixture
}

#[tokio::test]
async fn pending_pod_is_evicted_only_if_its_host_is_being_removed() {
    let tainted = |key: &str| Some(json!({"taints": [{"key": key, "effect": "NoSchedule"}]}));
    for (host, is_evicted) in [
        (None, true),
        (Some(json!({"unschedulable": true})), true),
        (tainted("karpenter.sh/disrupted"), true),
        (tainted("node.kubernetes.io/unreachable"), false),
    ] {
        let mut fixture = with_local_volume(host.clone());
        let pending =
            json!([{"type": "PodScheduled", "status": "False", "lastTransitionTime": "2026-01-01T00:00:00Z"}]);
        let pod = json!({"metadata": {"name": "demo-0"}, "status": {"conditions": pending}});
        fixture.server.insert("/api/v1/namespaces/default/pods", list(json!([pod])));
        assert_eq!(fixture.reconcile().await.observed.migration.evicted.contains_key(&0), is_evicted, "{host:?}");
    }
}

#[tokio::test]
async fn hibernated_cluster_is_not_ready_without_the_host_of_a_volume() {
    let (mut fixture, mut world) = (with_local_volume(None), crate::hosts::running(3, "abc"));
    (fixture.cluster.spec.hibernate, world.desired.hibernate) = (true, true);
    world.tick();
    let (plan, mut observed) = (world.tick(), world.observe());
    observed.volumes[0] = fixture.reconcile().await.observed.volumes.remove(0);
    let ready =
        crate::status::compute_status(&observed, &plan, None, &mut fixture.cluster, 0).conditions.remove(0);
    assert!(ready.status == "False" && ready.message.contains("1 of their volumes are lost"), "{ready:?}");
}
