//! Checks that the chart grants exactly the RBAC permissions that the operator uses. Every operation runs once against a fake API
//! server, which records the permission that each request needs.
//!
//! `granted()` returns the permissions in the chart, and `UID` is the UID of the test cluster. `World` simulates a cluster, and is
//! used here only to obtain a valid ring.

use crate::fake_api::{ApiServer, UID, granted, owner};
use crate::migration::observation::check_volumes::retained_volume;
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
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Resource;
use kube::runtime::events::{Event, EventType, Recorder, Reporter};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

const API_GROUP_PATH: &str = "/apis/annulus.dev/v1alpha1";
/// Minimum run time, so that the operator has a chance to make unexpected requests.
const RUN_MIN: Duration = Duration::from_secs(2);
const RUN_MAX: Duration = Duration::from_secs(60);

pub fn cluster(spec: Value) -> KeyValueCluster {
    serde_json::from_value(json!({
        "apiVersion": "annulus.dev/v1alpha1", "kind": "KeyValueCluster",
        "metadata": {"name": "demo", "namespace": "default", "uid": UID, "generation": 1}, "spec": spec,
    }))
    .unwrap()
}

pub fn defaults() -> Defaults {
    Defaults { node_image: Some("node:1".to_owned()), operator_namespace: "default".to_owned(), user: Some(65532) }
}

/// Stores a cluster in the fake API server.
pub fn store_cluster(server: &ApiServer, cluster: &KeyValueCluster) {
    let path = format!("{API_GROUP_PATH}/namespaces/default/keyvalueclusters/demo");
    server.insert(&path, serde_json::to_value(cluster).unwrap());
    let list =
        json!({"kind": "List", "apiVersion": "v1", "metadata": {"resourceVersion": "1"}, "items": [cluster]});
    server.insert(&format!("{API_GROUP_PATH}/keyvalueclusters"), list);
}

/// Exercises the watches and the requests of a normal reconciliation.
async fn exercise_controller(server: &ApiServer) {
    let mut cluster = cluster(json!({}));
    // A check has left a volume, which the operator reclaims.
    cluster.status =
        serde_json::from_value(json!({"storage": {"size": "10Gi", "checkVolumes": ["pvc-1"]}})).unwrap();
    let volumes = [retained_volume("demo-check-0123456789-x7k2p-data", "1")];
    server.insert("/api/v1/persistentvolumes", json!({"kind": "List", "metadata": {}, "items": volumes}));
    store_cluster(server, &cluster);
    // Store an empty Secret that the cluster owns. The operator fills in the credentials, which exercises updating a Secret.
    let secret = "/api/v1/namespaces/default/secrets/demo-peers";
    server.put(secret, "demo-peers", &owner("KeyValueCluster", UID));
    let user = json!({
        "metadata": {"name": "shop", "namespace": "default", "uid": "1"},
        "spec": {"cluster": {"name": "demo"}, "rules": "~* +@all"},
    });
    let list = json!({"kind": "List", "apiVersion": "v1", "metadata": {"resourceVersion": "1"}, "items": [user]});
    server.insert(&format!("{API_GROUP_PATH}/keyvalueusers"), list);
    // Run until the operator has used these permissions, which the other steps of the test do not exercise.
    let mut awaited = granted();
    awaited.retain(|(resource, verb)| *verb == "watch" || resource == "secrets" || resource.ends_with("/status"));
    run_operator(server, |_| server.permissions_used().is_superset(&awaited)).await;
}

/// Starts a new operator, and runs it until `is_done` returns true for the operator's metrics. The run lasts at least `RUN_MIN` and at
/// most `RUN_MAX`. Returns the final metrics.
pub async fn run_operator(server: &ApiServer, is_done: impl Fn(&str) -> bool) -> String {
    let (timeout, metrics) = (Duration::from_millis(100), Arc::new(Metrics::default()));
    let mut operator = Operator::new(server.client(), timeout, defaults(), metrics.clone());
    operator.requeue_interval = Duration::from_millis(20);
    operator.free_check_volumes_in = vec![String::from("kept")];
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

/// An alert relies on this metric to detect that all reconciliations of a cluster fail, for example because the RBAC roles are still
/// those of an earlier release.
#[tokio::test]
async fn failure_to_read_the_cluster_counts_as_a_reconcile_error() {
    let server = ApiServer::default();
    let list = json!({
        "kind": "List", "apiVersion": "v1", "metadata": {"resourceVersion": "1"}, "items": [cluster(json!({}))],
    });
    server.insert(&format!("{API_GROUP_PATH}/keyvalueclusters"), list);
    // The cluster is listed, but reading it returns something that cannot be parsed.
    server.insert(&format!("{API_GROUP_PATH}/namespaces/default/keyvalueclusters/demo"), json!("no object"));
    let count = |metrics: &str, name: &str| {
        let name = format!("annulus_operator_{name}_total{{namespace=\"default\",name=\"demo\"}} ");
        metrics.lines().find_map(|line| line.strip_prefix(&name)?.parse::<u64>().ok())
    };
    let has_reconciles = |metrics: &str| count(metrics, "reconciles").is_some_and(|reconciles| reconciles > 0);
    let metrics = run_operator(&server, has_reconciles).await;
    assert!(has_reconciles(&metrics), "{metrics}");
    assert_eq!(count(&metrics, "reconciles"), count(&metrics, "reconcile_errors"));
}

/// During a rebalance, for example, every reconciliation performs an action. These actions must not make the operator rewrite an
/// unchanged `CronJob`.
#[tokio::test]
async fn cron_job_is_not_rewritten_in_each_reconciliation() {
    let server = ApiServer::default();
    let backup = json!({"to": "s3://backups/demo", "schedule": "0 3 * * *"});
    store_cluster(&server, &cluster(json!({"backup": backup})));
    let writes =
        |path_suffix: &str| server.writes().iter().filter(|(_, path, _)| path.ends_with(path_suffix)).count();
    run_operator(&server, |_| writes("/cronjobs/demo-backup") > 0).await;
    // Add a node's pod that lacks its labels. Every reconciliation labels it again, because the fake pod list never changes.
    let node = json!({"name": "node", "args": ["--cluster", UID]});
    let pods = json!([{"metadata": {"name": "astray", "uid": "7"}, "spec": {"containers": [node]}}]);
    let list = json!({"kind": "List", "apiVersion": "v1", "metadata": {"resourceVersion": "1"}, "items": pods});
    server.insert("/api/v1/namespaces/default/pods", list);
    let before = writes("/cronjobs/demo-backup");
    run_operator(&server, |_| writes("/pods/astray") > 1 && writes("/cronjobs/demo-backup") > before).await;
    assert!(writes("/pods/astray") > 1, "the cluster was not reconciled repeatedly");
    assert_eq!(writes("/cronjobs/demo-backup"), before + 1, "the second operator must write the CronJob once");
}

/// Returns credentials that can sign rings.
fn credentials() -> Credentials {
    let (authority, signer) = (Authority::create(UID, UnixTime::now()).unwrap(), RingSigner::create().unwrap());
    let subject = Subject { role: Role::Node, dns_names: Vec::new(), addresses: Vec::new() };
    let now = UnixTime::now();
    let node_bundle = Bundle::issue(&authority, &signer, &subject, now, Duration::from_secs(3600)).unwrap();
    Credentials::new(UID, &authority, signer, &node_bundle, now).unwrap()
}

/// Executes one action.
async fn apply_action(server: &ApiServer, spec: Value, action: Action) {
    let nodes = NodeClient { timeout: Duration::from_millis(100), credentials: Some(Arc::new(credentials())) };
    let client = server.client();
    let cluster = cluster(spec);
    store_cluster(server, &cluster);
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

/// Creates the backup `CronJob` and a Job for an immediate backup (`spec.backup.now`), and deletes both again.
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
    let observed = jobs(&client, &cluster, Duration::from_millis(100)).await.unwrap();
    let (has_ring, is_resync_due) = (true, false);
    let job_plan = plan(&cluster, &DesiredJobs::of(&cluster, &defaults()), &observed, has_ring, is_resync_due);
    let applied = executor.apply_jobs(&job_plan).await.unwrap();
    assert_eq!(applied.created.len(), 1);
    // Each Job to delete is identified by its name and UID. The fake API server gives every written object this UID.
    let delete = applied.created.into_iter().map(|name| (name, "given-by-the-server".to_owned())).collect();
    executor.apply_jobs(&JobPlan { delete, remove_cron_job: true, ..JobPlan::default() }).await.unwrap();
    let remaining = jobs(&client, &cluster, Duration::from_millis(100)).await.unwrap();
    assert!(remaining.cron_job_fingerprint.is_none());
}

/// Adds two pods that make the operator read cluster-scoped objects. `demo-0` is unschedulable, so the operator reads its volume.
/// `demo-1` is scheduled, so the operator reads the zone of its Kubernetes node.
fn add_problem_pods(server: &ApiServer) {
    let list = |items: Value| json!({"kind": "List", "apiVersion": "v1", "metadata": {}, "items": items});
    let unscheduled =
        json!({"type": "PodScheduled", "status": "False", "lastTransitionTime": "2026-01-01T00:00:00Z"});
    let pods = json!([
        {"metadata": {"name": "demo-0", "uid": "0"}, "spec": {"containers": []}, "status": {"conditions": [unscheduled]}},
        {"metadata": {"name": "demo-1", "uid": "1"}, "spec": {"containers": [], "nodeName": "host"}},
    ]);
    let claims = json!([{"metadata": {"name": "data-demo-0", "uid": "2"}, "spec": {"volumeName": "volume", "storageClassName": "standard"}}]);
    server.insert("/api/v1/namespaces/default/pods", list(pods));
    server.insert("/api/v1/namespaces/default/persistentvolumeclaims", list(claims));
}

/// Returns a simulated cluster of three nodes that has formed its ring.
fn converged_world() -> World {
    let (replicas, seed) = (3, 1);
    let mut world = World::new(replicas, seed);
    world.converge();
    world
}

/// Adopts objects that were left behind by a cluster deleted with `--cascade=orphan`.
async fn adopt(server: &ApiServer) {
    let labels = json!({"annulus.dev/cluster": "demo", "app.kubernetes.io/managed-by": "annulus-operator"});
    for (collection, name) in [
        ("/api/v1/namespaces/default/secrets", "demo-user"),
        ("/api/v1/namespaces/default/services", "demo"),
        ("/api/v1/namespaces/default/configmaps", "demo-ring"),
        ("/apis/policy/v1/namespaces/default/poddisruptionbudgets", "demo"),
    ] {
        let metadata = json!({"name": name, "uid": "left", "resourceVersion": "7", "labels": labels});
        server.insert(&format!("{collection}/{name}"), json!({"metadata": metadata}));
    }
    let world = converged_world();
    apply_action(server, json!({}), Action::ApplyObjects { replicas: 3, decommissioned: BTreeSet::new() }).await;
    apply_action(server, json!({}), Action::CreateRing(Box::new(world.ring().unwrap().clone()))).await;
}

/// Scales in and out, and checks which DNS names are redirected after each step.
async fn scale_in_and_out(server: &ApiServer) {
    let service = json!({"metadata": {"name": "demo"}, "spec": {"clusterIP": "10.0.0.7"}});
    server.insert("/api/v1/namespaces/default/services/demo", service);
    let slices = kube::Api::<EndpointSlice>::default_namespaced(server.client());
    for (replicas, expected) in
        [(5, ""), (4, "demo-4"), (3, "demo-3 demo-4"), (0, "demo-3 demo-4"), (4, "demo-4"), (5, "")]
    {
        let action = Action::ScaleWorkload { replicas, decommissioned: BTreeSet::new(), why: Scaling::Grow };
        apply_action(server, json!({}), action).await;
        let endpoints = slices.get_opt("demo-removed-nodes").await.unwrap().unwrap_or_default().endpoints;
        assert!(endpoints.iter().all(|endpoint| endpoint.addresses == ["10.0.0.7"]));
        let names: Vec<_> = endpoints.into_iter().filter_map(|endpoint| endpoint.hostname).collect();
        assert_eq!(names.join(" "), expected, "with {replicas} replicas");
    }
}

#[tokio::test]
async fn chart_grants_exactly_the_permissions_in_use() {
    let server = ApiServer::default();
    exercise_controller(&server).await;
    add_problem_pods(&server);
    let zones = json!({"zones": {"topologyKey": "zone"}, "storage": {"maxSize": "1Ti"}});
    let world = converged_world();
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
        Action::RestartPods(vec![(name, uid.clone())]),
        Action::RecreateWorkload { uid: uid.clone() },
        Action::RetryPods,
        Action::KeepClaims { uid: uid.clone() },
        Action::DeleteWorkload { uid },
    ] {
        apply_action(&server, zones.clone(), action).await;
    }
    // Request a cert-manager certificate.
    let issuer = json!({"tls": {"issuerRef": {"name": "company"}}});
    apply_action(&server, issuer, Action::ApplyObjects { replicas: 3, decommissioned: decommissioned.clone() })
        .await;
    // Remove the certificate from the spec again, and make the operator delete an existing NetworkPolicy.
    let policy = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies/demo";
    server.put(policy, "demo", &owner("KeyValueCluster", UID));
    apply_action(&server, json!({"networkPolicy": false}), Action::ApplyObjects { replicas: 3, decommissioned })
        .await;
    // The claim template has no class, so this spec changes it.
    apply_action(&server, json!({"storage": {"storageClassName": "fast"}}), Action::StartVolumeCheck).await;
    // List the volumes that have no PVC.
    unclaimed(&server.client(), &cluster(json!({}))).await.unwrap();
    publish_event_twice(&server).await;
    back_up(&server).await;
    let server_with_orphans = ApiServer::default();
    adopt(&server_with_orphans).await;
    scale_in_and_out(&server_with_orphans).await;

    let (granted, used) = (granted(), &server.permissions_used() | &server_with_orphans.permissions_used());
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
