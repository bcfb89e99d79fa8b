//! Tests the Job that checks for a successor of a volume, and how its result is read.

use super::{Fixture, list, with_local_volume};
use annulus_operator::build::volume_check;
use annulus_operator::validate::NODE_CONTAINER;
use annulus_planner::VolumeCheck;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

fn is_in(key: &str, value: &str) -> Value {
    json!({"key": key, "operator": "In", "values": [value]})
}

#[tokio::test]
async fn check_without_a_provisioner_claims_nothing_and_runs_beside_an_available_volume() {
    let mut fixture = Fixture::new(&json!({}), ["slow", "10Gi", "10Gi"]);
    let required = json!({"nodeSelectorTerms": [{"matchExpressions": [is_in("pool", "a")]}]});
    let affinity = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}});
    let template = json!({"affinity": affinity, "tolerations": [{"key": "dedicated"}]});
    fixture.cluster.spec.pod_template = serde_json::from_value(template).unwrap();
    fixture.create_stateful_set(|_| ());
    let mut names = Vec::new();
    for hosts in [&["x", "y", "x"][..], &["x"]] {
        let volume = |host: &&str| {
            let affinity =
                json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [is_in("host", host)]}]}});
            let spec = json!({"storageClassName": "manual", "capacity": {"storage": "10Gi"}, "accessModes": ["ReadWriteOnce"], "nodeAffinity": affinity});
            json!({"metadata": {}, "spec": spec, "status": {"phase": "Available"}})
        };
        fixture.server.insert("/api/v1/persistentvolumes", list(hosts.iter().map(volume).collect()));
        let snapshot = fixture.edit(json!({"storageClassName": "manual"})).await;
        let (set, successor) = (snapshot.stateful_set.unwrap(), snapshot.volume_check.unwrap());
        let job = json!(volume_check(&fixture.cluster, &set, &successor, None, &[]));
        let pod = &job["spec"]["template"]["spec"];
        assert_eq!((&pod["volumes"], &pod["tolerations"]), (&Value::Null, &json!([{"key": "dedicated"}])));
        let terms = hosts
            .iter()
            .take(2)
            .map(|host| json!({"matchExpressions": [is_in("pool", "a"), is_in("host", host)]}));
        let found = &pod["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
        assert_eq!(found["nodeSelectorTerms"], terms.collect::<Value>());
        names.push(job["metadata"]["name"].clone());
    }
    assert_ne!(names[0], names[1], "the check passed beside a volume that has been taken");
}

#[tokio::test]
async fn result_of_a_check_is_reported_and_expires() {
    let mut fixture = Fixture::new(&json!({}), ["slow", "10Gi", "10Gi"]);
    let name = fixture.edit(json!({"storageClassName": "fast"})).await.storage.check_job.unwrap();
    let failing = VolumeCheck::Failing(format!("Job {name} has tried one on host: no space"));
    for (state, exit_code, minutes, expected) in [
        ("state", 0, 0, VolumeCheck::Passed),
        ("state", 0, 2, VolumeCheck::NotStarted),
        ("lastState", 1, 0, failing),
        ("lastState", 1, 6, VolumeCheck::NotStarted),
    ] {
        let at = (Timestamp::now() - SignedDuration::from_mins(minutes)).to_string();
        let job = json!({"metadata": {"name": name, "namespace": "default", "uid": "7", "creationTimestamp": at}});
        fixture.server.insert("/apis/batch/v1/namespaces/default/jobs", list(json!([job])));
        let exit =
            json!({"terminated": {"exitCode": exit_code, "finishedAt": at, "message": "Error: no space\n"}});
        let status = json!({"containerStatuses": [{"name": NODE_CONTAINER, state: exit}]});
        let pod = json!({"metadata": {"name": "check"}, "spec": {"containers": [], "nodeName": "host"}, "status": status});
        fixture.server.insert("/api/v1/namespaces/default/pods", list(json!([pod])));
        let migration = fixture.reconcile().await.observed.migration;
        assert_eq!(migration.obsolete_check.is_some(), expected == VolumeCheck::NotStarted);
        assert_eq!(migration.check, expected);
    }
}

#[tokio::test]
async fn check_whose_pod_never_starts_is_repeated() {
    let mut fixture = Fixture::new(&json!({}), ["slow", "10Gi", "10Gi"]);
    let name = fixture.edit(json!({"storageClassName": "fast"})).await.storage.check_job.unwrap();
    let failing = VolumeCheck::Failing(format!("Job {name} has not found a place for one"));
    for pods in [json!([]), json!([{"metadata": {"name": "check"}}])] {
        fixture.server.insert("/api/v1/namespaces/default/pods", list(pods));
        for (minutes, expected) in [(1, &VolumeCheck::Running), (14, &failing), (16, &VolumeCheck::NotStarted)] {
            let at = (Timestamp::now() - SignedDuration::from_mins(minutes)).to_string();
            let metadata = json!({"name": name, "namespace": "default", "uid": "7", "creationTimestamp": at});
            fixture.server.insert("/apis/batch/v1/namespaces/default/jobs", list(json!([{"metadata": metadata}])));
            let migration = fixture.reconcile().await.observed.migration;
            assert_eq!(migration.check, *expected);
            assert_eq!(migration.obsolete_check.is_some(), *expected == VolumeCheck::NotStarted);
        }
    }
}

/// With a driver that ignores `fsGroup`, an init container may make the volume writable.
#[tokio::test]
async fn check_writes_to_the_volume_unless_an_init_container_mounts_it() {
    for (mounted, should_write) in [("scripts", true), ("data", false)] {
        let mut fixture = Fixture::new(&json!({}), ["slow", "10Gi", "10Gi"]);
        let template = json!({
            "initContainers": [{"name": "first", "volumeMounts": [{"name": mounted, "mountPath": "/mounted"}]}],
            "volumes": [{"name": "scripts", "emptyDir": {}}],
        });
        fixture.cluster.spec.pod_template = serde_json::from_value(template).unwrap();
        fixture.create_stateful_set(|_| ());
        let snapshot = fixture.edit(json!({"storageClassName": "fast"})).await;
        let job = volume_check(
            &fixture.cluster,
            &snapshot.stateful_set.unwrap(),
            &snapshot.volume_check.unwrap(),
            None,
            &[],
        );
        let pod = job.spec.unwrap().template.spec.unwrap();
        let writes = pod.containers[0].env.iter().flatten().any(|variable| variable.name == "ANNULUS_CHECK_WRITE");
        assert_eq!((writes, pod.init_containers), (should_write, None), "{mounted}");
    }
}

#[tokio::test]
async fn only_a_local_volume_ties_its_pod_to_a_cordoned_host() {
    for (is_cordoned, is_local) in [(true, true), (true, false), (false, true)] {
        let mut fixture = with_local_volume(Some(json!({"unschedulable": is_cordoned})));
        if !is_local {
            fixture.server.insert("/api/v1/persistentvolumes/volume", json!({"metadata": {}, "spec": {}}));
        }
        let metadata = json!({"name": "demo-0", "labels": {"controller-revision-hash": "old"}});
        let pod = json!({"metadata": metadata, "spec": {"containers": [], "nodeName": "host"}});
        fixture.server.insert("/api/v1/namespaces/default/pods", list(json!([pod])));
        let cordoned = fixture.reconcile().await.observed.migration.cordoned;
        assert_eq!(cordoned.contains_key(&0), is_cordoned && is_local);
    }
}
