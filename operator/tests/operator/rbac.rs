//! Checks that the chart grants exactly the RBAC permissions that the operator uses. Every operation runs once against a fake API
//! server, which records the permission that each request needs.

use crate::fake_api::{ApiServer, UID, granted, owner};
use crate::world::World;
use annulus_operator::apply::ActionExecutor;
use annulus_operator::build::{Defaults, build};
use annulus_operator::controller::Operator;
use annulus_operator::crd::KeyValueCluster;
use annulus_operator::jobs::{DesiredJobs, JobPlan, plan};
use annulus_operator::metrics::Metrics;
use annulus_operator::nodes::{Credentials, NodeClient};
use annulus_operator::observe::{jobs, observe, unclaimed};
use annulus_pki::{Authority, Bundle, RingSigner, Role, Subject, UnixTime};
use annulus_planner::{Action, Plan, Scaling};
use kube::Resource;
use kube::runtime::events::{Event, EventType, Recorder, Reporter};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

const CLUSTERS: &str = "/apis/annulus.dev/v1alpha1";
/// Minimum run time, so that the operator has a chance to make unexpected requests.
const RUN_MIN: Duration = Duration::from_secs(2);
const RUN_MAX: Duration = Duration::from_secs(60);

fn cluster(spec: Value) -> KeyValueCluster {
    serde_json::from_value(json!({
        "apiVersion": "annulus.dev/v1alpha1", "kind": "KeyValueCluster",
        "metadata": {"name": "demo", "namespace": "default", "uid": UID, "generation": 1}, "spec": spec,
    }))
    .unwrap()
}

fn defaults() -> Defaults {
    Defaults { node_image: Some("node:1".to_owned()), operator_namespace: "default".to_owned(), user: Some(65532) }
}

/// Stores a cluster in the fake API server.
fn store_cluster(server: &ApiServer, cluster: &KeyValueCluster) {
    let path = format!("{CLUSTERS}/namespaces/default/keyvalueclusters/demo");
    server.insert(&path, serde_json::to_value(cluster).unwrap());
    let list =
        json!({"kind": "List", "apiVersion": "v1", "metadata": {"resourceVersion": "1"}, "items": [cluster]});
    server.insert(&format!("{CLUSTERS}/keyvalueclusters"), list);
}

/// Exercises the watches and the requests of a normal reconciliation.
async fn exercise_controller(server: &ApiServer) {
    store_cluster(server, &cluster(json!({})));
    // Incomplete credentials are replaced, which exercises updating a Secret.
    let secret = "/api/v1/namespaces/default/secrets/demo-peers";
    server.put(secret, "demo-peers", &owner("KeyValueCluster", UID));
    let user = json!({
        "metadata": {"name": "shop", "namespace": "default", "uid": "1"},
        "spec": {"cluster": {"name": "demo"}, "rules": "~* +@all"},
    });
    let list = json!({"kind": "List", "apiVersion": "v1", "metadata": {"resourceVersion": "1"}, "items": [user]});
    server.insert(&format!("{CLUSTERS}/keyvalueusers"), list);
    // Only a running operator uses these permissions.
    let mut awaited = granted();
    awaited.retain(|(resource, verb)| *verb == "watch" || resource == "secrets" || resource.ends_with("/status"));
    run(server, |_| server.permissions_used().is_superset(&awaited)).await;
}

/// Runs an operator for at least `RUN_MIN`, and on a busy machine until `is_done` accepts its metrics. Returns the metrics.
async fn run(server: &ApiServer, is_done: impl Fn(&str) -> bool) -> String {
    let (timeout, metrics) = (Duration::from_millis(100), Arc::new(Metrics::default()));
    let mut operator = Operator::new(server.client(), timeout, defaults(), metrics.clone());
    operator.requeue_interval = Duration::from_millis(20);
    let (stop_tx, stop_rx) = tokio::sync::oneshot::channel::<()>();
    let wait = async {
        let started = Instant::now();
        tokio::time::sleep(RUN_MIN).await;
        while !is_done(&metrics.text().unwrap()) && started.elapsed() < RUN_MAX {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        drop(stop_tx);
    };
    tokio::join!(Arc::new(operator).run(async { _ = stop_rx.await }), wait);
    metrics.text().unwrap()
}

/// An alert detects clusters whose reconciliations all fail, for example with the RBAC roles of an earlier release.
#[tokio::test]
async fn failure_to_read_the_cluster_counts_as_a_reconcile_error() {
    let server = ApiServer::default();
    let list = json!({
        "kind": "List", "apiVersion": "v1", "metadata": {"resourceVersion": "1"}, "items": [cluster(json!({}))],
    });
    server.insert(&format!("{CLUSTERS}/keyvalueclusters"), list);
    server.insert(&format!("{CLUSTERS}/namespaces/default/keyvalueclusters/demo"), json!("no object"));
    let count = |metrics: &str, name: &str| {
        let name = format!("annulus_operator_{name}_total{{namespace=\"default\",name=\"demo\"}} ");
        metrics.lines().find_map(|line| line.strip_prefix(&name)?.parse::<u64>().ok())
    };
    let has_reconciles = |metrics: &str| count(metrics, "reconciles").is_some_and(|reconciles| reconciles > 0);
    let metrics = run(&server, has_reconciles).await;
    assert!(has_reconciles(&metrics), "{metrics}");
    assert_eq!(count(&metrics, "reconciles"), count(&metrics, "reconcile_errors"));
}

/// While each reconciliation has another action to perform, as in a rebalance, unchanged objects are not rewritten.
#[tokio::test]
async fn cron_job_is_not_rewritten_in_each_reconciliation() {
    let server = ApiServer::default();
    let backup = json!({"to": "s3://backups/demo", "schedule": "0 3 * * *"});
    store_cluster(&server, &cluster(json!({"backup": backup})));
    let writes = |end: &str| server.writes().iter().filter(|(_, path, _)| path.ends_with(end)).count();
    run(&server, |_| writes("/cronjobs/demo-backup") > 0).await;
    // The pod is relabelled in each reconciliation, because the fake list never changes.
    let node = json!({"name": "node", "args": ["--cluster", UID]});
    let pods = json!([{"metadata": {"name": "astray", "uid": "7"}, "spec": {"containers": [node]}}]);
    let list = json!({"kind": "List", "apiVersion": "v1", "metadata": {"resourceVersion": "1"}, "items": pods});
    server.insert("/api/v1/namespaces/default/pods", list);
    let before = writes("/cronjobs/demo-backup");
    run(&server, |_| writes("/pods/astray") > 1 && writes("/cronjobs/demo-backup") > before).await;
    assert!(writes("/pods/astray") > 1, "the cluster was not reconciled repeatedly");
    assert_eq!(writes("/cronjobs/demo-backup"), before + 1, "a new operator writes it only once");
}

/// Returns credentials that can sign rings.
fn credentials() -> Credentials {
    let (authority, signer) = (Authority::create(UID, UnixTime::now()).unwrap(), RingSigner::create().unwrap());
    let subject = Subject { role: Role::Node, dns_names: Vec::new(), addresses: Vec::new() };
    let now = UnixTime::now();
    let members = Bundle::issue(&authority, &signer, &subject, now, Duration::from_secs(3600)).unwrap();
    Credentials::new(UID, &authority, signer, &members, now).unwrap()
}

/// Executes one action.
async fn apply_action(server: &ApiServer, spec: Value, action: Action) {
    let nodes = NodeClient { timeout: Duration::from_millis(100), credentials: Some(Arc::new(credentials())) };
    let client = server.client();
    let cluster = cluster(spec);
    let snapshot = observe(&client, &nodes, &cluster, None).await.unwrap();
    let built = build(&cluster, &defaults(), None);
    let executor = ActionExecutor {
        client: &client,
        nodes: &nodes,
        cluster: &cluster,
        snapshot: &snapshot,
        desired_objects: &built,
    };
    let code = action.code();
    let plan = Plan { action: Some(action), ..Plan::default() };
    // Only the attempted requests matter here, not the result.
    if let Err(error) = executor.apply(&plan).await {
        println!("{code}: {error}");
    }
}

/// Creates the backup Jobs, and deletes them again.
async fn back_up(server: &ApiServer) {
    let nodes = NodeClient { timeout: Duration::from_millis(100), credentials: None };
    let (client, backup) =
        (server.client(), json!({"to": "s3://backups/demo", "schedule": "0 3 * * *", "now": "one"}));
    let cluster = cluster(json!({"backup": backup}));
    let snapshot = observe(&client, &nodes, &cluster, None).await.unwrap();
    let built = build(&cluster, &defaults(), None);
    let executor = ActionExecutor {
        client: &client,
        nodes: &nodes,
        cluster: &cluster,
        snapshot: &snapshot,
        desired_objects: &built,
    };
    let found = jobs(&client, &cluster, Duration::from_millis(100)).await.unwrap();
    let job_plan = plan(&cluster, &DesiredJobs::of(&cluster, &defaults()), &found, true, false);
    let applied = executor.apply_jobs(&job_plan).await.unwrap();
    assert_eq!(applied.created.len(), 1);
    let delete = applied.created.into_iter().map(|name| (name, "given-by-the-server".to_owned())).collect();
    executor.apply_jobs(&JobPlan { delete, remove_cron_job: true, ..JobPlan::default() }).await.unwrap();
    let left = jobs(&client, &cluster, Duration::from_millis(100)).await.unwrap();
    assert!(left.cron_job.is_none());
}

/// Adds an unschedulable pod whose volume may be unreachable, and a pod on a host whose zone must be read.
fn add_problem_pods(server: &ApiServer) {
    let list = |items: Value| json!({"kind": "List", "apiVersion": "v1", "metadata": {}, "items": items});
    let unscheduled =
        json!({"type": "PodScheduled", "status": "False", "lastTransitionTime": "2026-01-01T00:00:00Z"});
    let pods = json!([
        {"metadata": {"name": "demo-0", "uid": "0"}, "spec": {"containers": []}, "status": {"conditions": [unscheduled]}},
        {"metadata": {"name": "demo-1", "uid": "1"}, "spec": {"containers": [], "nodeName": "host"}},
    ]);
    let claims = json!([{"metadata": {"name": "data-demo-0", "uid": "2"}, "spec": {"volumeName": "volume"}}]);
    server.insert("/api/v1/namespaces/default/pods", list(pods));
    server.insert("/api/v1/namespaces/default/persistentvolumeclaims", list(claims));
}

/// Adopts objects that were left behind by a cluster deleted with `--cascade=orphan`.
async fn adopt(server: &ApiServer) {
    let labels = json!({"annulus.dev/cluster": "demo", "app.kubernetes.io/managed-by": "annulus-operator"});
    for (kind, name) in [
        ("/api/v1/namespaces/default/secrets", "demo-user"),
        ("/api/v1/namespaces/default/services", "demo"),
        ("/api/v1/namespaces/default/configmaps", "demo-ring"),
        ("/apis/policy/v1/namespaces/default/poddisruptionbudgets", "demo"),
    ] {
        let metadata = json!({"name": name, "uid": "left", "resourceVersion": "7", "labels": labels});
        server.insert(&format!("{kind}/{name}"), json!({"metadata": metadata}));
    }
    let mut world = World::new(3, 1);
    world.converge();
    apply_action(server, json!({}), Action::ApplyObjects { replicas: 3, decommissioned: BTreeSet::new() }).await;
    apply_action(server, json!({}), Action::CreateRing(Box::new(world.ring().unwrap().clone()))).await;
}

#[tokio::test]
async fn chart_grants_exactly_the_permissions_in_use() {
    let server = ApiServer::default();
    exercise_controller(&server).await;
    add_problem_pods(&server);
    let zones = json!({"zones": {"topologyKey": "zone"}});
    let mut world = World::new(3, 1);
    world.converge();
    let ring = || Box::new(world.ring().unwrap().clone());
    let (name, uid) = ("demo-0".to_owned(), "0".to_owned());
    let decommissioned = BTreeSet::new();
    let shrink = Scaling::Shrink { proofs: Vec::new(), resource_version: "1".to_owned() };
    for action in [
        Action::ApplyObjects { replicas: 3, decommissioned: decommissioned.clone() },
        Action::CreateRing(ring()),
        Action::RestoreRing { ring: ring(), from: name.clone() },
        Action::ScaleWorkload { replicas: 2, decommissioned: decommissioned.clone(), why: shrink },
        Action::GrowVolume { name: name.clone(), bytes: 20 << 30 },
        Action::DeleteVolume { name: name.clone(), uid: uid.clone() },
        Action::LabelPod { name: name.clone(), uid: uid.clone() },
        Action::RestartPod { name, uid: uid.clone() },
        Action::RetryPods,
        Action::KeepClaims { uid: uid.clone() },
        Action::DeleteWorkload { uid },
    ] {
        apply_action(&server, zones.clone(), action).await;
    }
    // Request a certificate, and then remove it from the spec.
    let issuer = json!({"tls": {"issuerRef": {"name": "company"}}});
    apply_action(&server, issuer, Action::ApplyObjects { replicas: 3, decommissioned: decommissioned.clone() })
        .await;
    let policy = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies/demo";
    server.put(policy, "demo", &owner("KeyValueCluster", UID));
    apply_action(&server, json!({"networkPolicy": false}), Action::ApplyObjects { replicas: 3, decommissioned })
        .await;
    unclaimed(&server.client(), &cluster(json!({}))).await.unwrap();
    publish_event_twice(&server).await;
    back_up(&server).await;
    let orphans = ApiServer::default();
    adopt(&orphans).await;

    let (granted, used) = (granted(), &server.permissions_used() | &orphans.permissions_used());
    let missing: Vec<_> = used.difference(&granted).collect();
    let unused: Vec<_> = granted.difference(&used).collect();
    assert!(missing.is_empty() && unused.is_empty(), "missing: {missing:?}\nunused: {unused:?}");
}

/// Publishes an Event twice, so that it is created and then patched.
async fn publish_event_twice(server: &ApiServer) {
    let reporter = Reporter { controller: "test".to_owned(), instance: Some("test".to_owned()) };
    let recorder = Recorder::new(server.client(), reporter);
    let event = Event {
        type_: EventType::Normal,
        reason: "Test".to_owned(),
        note: None,
        action: "Test".to_owned(),
        secondary: None,
    };
    for _ in 0..2 {
        recorder.publish(&event, &cluster(json!({})).object_ref(&())).await.unwrap();
    }
}
