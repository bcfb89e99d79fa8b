//! Tests the compute resources of nodes and Jobs.

use crate::backups::{JobsWorld, UID, cluster, defaults};
use crate::fake_api::{ApiServer, owner};
use crate::status::compute_status;
use annulus_operator::build::{JobPurpose, build};
use annulus_operator::crd::KeyValueCluster;
use annulus_operator::jobs::{DesiredJobs, refusals, report};
use annulus_operator::observe;
use annulus_planner::{Observed, Plan};
use serde_json::{Value, json};
use std::time::Duration;

fn node_resources(cluster: &KeyValueCluster) -> Value {
    let pod = build(cluster, &defaults(), None).stateful_set.spec.unwrap().template.spec.unwrap();
    json!(pod.containers[0].resources)
}

#[test]
fn only_new_clusters_get_a_default_memory_limit_and_both_kinds_keep_their_default() {
    let mut upgraded = cluster(&json!({}));
    upgraded.status = serde_json::from_value(json!({"phase": "Running", "operatorVersion": "0.7.0"})).unwrap();
    let mut new = cluster(&json!({}));
    // The API server sets this default.
    new.status = serde_json::from_value(json!({"observedGeneration": -1})).unwrap();
    for (mut cluster, expected) in [
        (upgraded, json!({"requests": {"cpu": "100m", "memory": "256Mi"}})),
        (new, json!({"requests": {"cpu": "100m", "memory": "1Gi"}, "limits": {"memory": "1Gi"}})),
    ] {
        for second in 0..3 {
            assert_eq!(node_resources(&cluster), expected, "after {second} reconciliations");
            compute_status(&Observed::default(), &Plan::default(), None, &mut cluster, second);
        }
    }
    assert_eq!(node_resources(&cluster(&json!({"resources": {}}))), json!({}));
}

#[test]
fn default_requests_of_jobs_satisfy_the_limit_ranges() {
    let nodes = json!({"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"cpu": "2", "memory": "1Gi"}});
    let requests = |cpu: &str, memory: &str| json!({"cpu": cpu, "memory": memory});
    let ratio = json!({"type": "Container", "maxLimitRequestRatio": {"memory": "2"}});
    for (spec, rule, expected) in [
        (json!({"resources": nodes}), json!({"type": "Container"}), requests("100m", "256Mi")),
        (json!({"resources": nodes}), ratio.clone(), requests("100m", "512Mi")),
        (json!({}), ratio.clone(), requests("100m", "512Mi")),
        (
            json!({"resources": nodes}),
            json!({"type": "Pod", "maxLimitRequestRatio": {"cpu": "3", "memory": "1500m"}}),
            requests("667m", "683Mi"),
        ),
        (
            json!({"resources": nodes}),
            json!({"type": "Container", "min": {"cpu": "250m", "memory": "1Mi"}}),
            requests("250m", "256Mi"),
        ),
        (
            json!({"resources": {}}),
            json!({"type": "Container", "default": {"cpu": "50m", "memory": "4Gi"}, "maxLimitRequestRatio": {"memory": "2"}}),
            requests("50m", "2048Mi"),
        ),
        (json!({"jobResources": {"requests": requests("1", "3Gi")}}), ratio, requests("1", "3Gi")),
    ] {
        let mut spec = spec;
        spec["restore"] = json!({"from": "pvc://archive/demo"});
        let range = serde_json::from_value(json!({"spec": {"limits": [rule]}})).unwrap();
        let job = json!(DesiredJobs::within(&cluster(&spec), &defaults(), &[range]).jobs[&JobPurpose::Restore]);
        assert_eq!(job["spec"]["template"]["spec"]["containers"][0]["resources"]["requests"], expected, "{rule}");
    }
}

#[tokio::test]
async fn job_whose_pod_is_refused_reports_why() {
    let (server, cluster) = (ApiServer::default(), cluster(&json!({})));
    let list = |item: Value| json!({"kind": "List", "apiVersion": "v1", "metadata": {}, "items": [item]});
    let labels = json!({"annulus.dev/cluster-uid": UID, "annulus.dev/task": "archive"});
    let job = json!({"metadata": {"name": "demo-archive-1", "namespace": "shop", "uid": "1", "labels": labels}});
    server.insert("/apis/batch/v1/namespaces/shop/jobs", list(job));
    let note = r#"Error creating: pods "demo-archive-1-x7k2p" is forbidden: exceeded quota: small"#;
    server.insert("/apis/events.k8s.io/v1/namespaces/shop/events", list(json!({"metadata": {}, "note": note})));
    let observed = observe::jobs(&server.client(), &cluster, Duration::from_millis(100)).await.unwrap();
    let message = observed.jobs[0].status.message.as_deref();
    assert_eq!(message, Some("Kubernetes refuses to create its pod: exceeded quota: small"));
    let [reason] = &refusals(&observed)[..] else { panic!("{observed:?}") };
    assert!(reason.needs_help() && reason.to_string().contains("Job demo-archive-1: exceeded quota"), "{reason}");
}

#[tokio::test]
async fn scheduled_backup_whose_job_is_refused_reports_why() {
    let (server, mut cluster) = (ApiServer::default(), cluster(&json!({"backup": {"to": "pvc://a/b"}})));
    let list = |item: Value| json!({"kind": "List", "apiVersion": "v1", "metadata": {}, "items": [item]});
    let metadata =
        json!({"name": "demo-backup", "namespace": "shop", "ownerReferences": [owner("KeyValueCluster", UID)]});
    server.insert("/apis/batch/v1/namespaces/shop/cronjobs/demo-backup", json!({"metadata": metadata}));
    let note = r#"Error creating job: jobs.batch "demo-backup-29" is forbidden: exceeded quota: small"#;
    let event = json!({"metadata": {}, "note": note, "deprecatedLastTimestamp": "2020-01-02T03:00:00Z"});
    server.insert("/apis/events.k8s.io/v1/namespaces/shop/events", list(event));
    let mut failure = async |due: &str| {
        cluster.status = serde_json::from_value(json!({"backup": {"due": due}})).unwrap();
        let observed = observe::jobs(&server.client(), &cluster, Duration::from_millis(100)).await.unwrap();
        report(&cluster, &DesiredJobs::default(), &observed, observed.at).backup.unwrap().last_failure
    };
    let message = failure("2020-01-02T03:00:00Z").await.unwrap().message.unwrap();
    assert_eq!(message, "Kubernetes refuses to create the Job: exceeded quota: small");
    assert_eq!(failure("2020-01-03T03:00:00Z").await, None, "a backup has succeeded since");
    let labels = json!({"annulus.dev/cluster-uid": UID, "annulus.dev/task": "backup"});
    let metadata =
        json!({"name": "demo-backup-29", "labels": labels, "creationTimestamp": "2020-01-02T03:01:00Z"});
    server.insert("/apis/batch/v1/namespaces/shop/jobs", list(json!({"metadata": metadata})));
    assert_eq!(failure("2020-01-02T03:00:00Z").await, None, "the Job was created after all");
}

#[test]
fn only_a_refused_job_is_replaced_when_its_resources_change() {
    for spec in [json!({"restore": {"from": "pvc://a/b"}}), json!({"backup": {"to": "pvc://a/b", "now": "one"}})] {
        let mut world = JobsWorld::with_ring(&spec);
        world.reconcile();
        let changes = |world: &mut JobsWorld| {
            let plan = world.reconcile();
            (plan.delete.len(), plan.create.len())
        };
        world.observed.jobs[0].refused = Some("exceeded quota".to_owned());
        assert_eq!(changes(&mut world), (0, 0), "Kubernetes retries by itself");
        world.cluster.spec.job_resources = serde_json::from_value(json!({"limits": {"memory": "300Mi"}})).unwrap();
        let refused = world.observed.jobs[0].refused.take();
        assert_eq!(changes(&mut world), (0, 0), "a Job that has a pod continues");
        world.observed.jobs[0].refused = refused;
        assert_eq!(changes(&mut world), (1, 1));
    }
}
