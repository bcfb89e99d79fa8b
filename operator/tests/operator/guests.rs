//! Tests the backup and restore Jobs that are built from a spec. Their pods are guests.
//!
//! `cluster(spec)` returns a `KeyValueCluster` named `demo` in the namespace `shop`, and `defaults()` returns the operator's settings.
//! `job` builds the cluster's Job for a purpose, and `arguments` returns the command line of a pod template.

use crate::backups::{UID, arguments, cluster, defaults, job};
use annulus_operator::build::{JobPurpose, build, cron_job};
use annulus_operator::crd::{KeyValueCluster, KeyValueClusterStatus, RingStatus};
use annulus_operator::jobs::DesiredJobs;
use annulus_operator::validate::check_backups;
use k8s_openapi::api::batch::v1::CronJobSpec;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const EXAMPLE: &str = include_str!("../../../examples/backup.yaml");

fn cron_job_spec(spec: &Value) -> CronJobSpec {
    cron_job(&cluster(spec), &defaults()).unwrap().spec.unwrap()
}

/// Returns the status of a cluster that has a ring, and no restore in progress.
fn bootstrapped_cluster_status() -> KeyValueClusterStatus {
    let ring = RingStatus { epoch: 1, partitions: 64, members: 3 };
    KeyValueClusterStatus { ring: Some(ring), ..KeyValueClusterStatus::default() }
}

#[test]
fn backup_example_builds_a_cron_job() {
    let (cluster_yaml, _secret_yaml) = EXAMPLE.split_once("\n---\n").unwrap();
    let mut cluster: KeyValueCluster = serde_saphyr::from_str(cluster_yaml).unwrap();
    cluster.metadata.uid = Some(UID.to_owned());
    assert_eq!(check_backups(&cluster), Ok(()));
    let cron_job = cron_job(&cluster, &defaults()).unwrap();
    assert_eq!(cron_job.metadata.owner_references.unwrap()[0].uid, UID);
    let spec = cron_job.spec.unwrap();
    assert_eq!((spec.schedule.as_str(), spec.time_zone.as_deref()), ("0 3 * * *", Some("Etc/UTC")));
    assert_eq!(spec.concurrency_policy.as_deref(), Some("Forbid"));
    let job = spec.job_template.spec.unwrap();
    assert!(job.active_deadline_seconds.is_none() && job.backoff_limit.is_some());
    assert!(arguments(&job.template).contains(&"--keep=14".to_owned()));
}

/// A guest must not match the label selectors for the nodes' pods. These are used by the Services, the StatefulSet, the disruption
/// budget, and any topology spread constraints that a user adds.
#[test]
fn guest_pod_has_the_guest_label_and_matches_no_node_selector() {
    let spec = json!({
        "backup": {"to": "s3://backups/demo", "secretName": "keys", "schedule": "0 3 * * *"},
        "podTemplate": {"labels": {"team": "shop", "annulus.dev/cluster": "x"}},
    });
    let template = cron_job_spec(&spec).job_template.spec.unwrap().template;
    let labels = template.metadata.unwrap().labels.unwrap();
    assert_eq!((labels["annulus.dev/guest-of"].as_str(), labels["team"].as_str()), ("demo", "shop"));
    let claim_size = None;
    let built = build(&cluster(&spec), &defaults(), claim_size);
    let selects_guest = |selector: Option<BTreeMap<String, String>>| {
        selector.unwrap().iter().all(|(label, value)| labels.get(label) == Some(value))
    };
    assert!(!selects_guest(built.client_service.spec.unwrap().selector));
    assert!(!selects_guest(built.nodes_service.spec.unwrap().selector));
    assert!(!selects_guest(built.stateful_set.spec.unwrap().selector.match_labels));
    assert!(!selects_guest(built.pod_disruption_budget.spec.unwrap().selector.unwrap().match_labels));
    assert!(!labels.contains_key("annulus.dev/cluster"));
}

#[test]
fn guest_pod_inherits_the_pod_template() {
    let spec = json!({
        "backup": {"to": "pvc://archive/demo", "secretName": "keys", "schedule": "0 3 * * *"},
        "image": "mine:2", "imagePullPolicy": "Always",
        "resources": {"limits": {"memory": "4Gi", "cpu": "50m"}, "requests": {"memory": "4Gi"}},
        "podTemplate": {
            "imagePullSecrets": [{"name": "registry"}], "serviceAccountName": "cloud", "priorityClassName": "high",
            "nodeSelector": {"disk": "fast"}, "tolerations": [{"key": "store", "operator": "Exists"}],
            "securityContext": {"runAsUser": 1000}, "env": [{"name": "HTTPS_PROXY", "value": "x"}],
            "affinity": {
                "nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": []}},
                "podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "kubernetes.io/hostname"}]},
            },
            "volumes": [{"name": "trust", "configMap": {"name": "trust"}}],
            "volumeMounts": [{"name": "trust", "mountPath": "/trust"}, {"name": "data", "mountPath": "/more", "subPath": "x"}],
            "sidecars": [{"name": "proxy", "image": "x"}], "initContainers": [{"name": "first", "image": "x"}],
        },
    });
    let pod = cron_job_spec(&spec).job_template.spec.unwrap().template.spec.unwrap();
    assert_eq!(pod.image_pull_secrets.unwrap()[0].name, "registry");
    assert_eq!(
        (pod.service_account_name.as_deref(), pod.priority_class_name.as_deref()),
        (Some("cloud"), Some("high"))
    );
    assert_eq!((pod.node_selector.unwrap()["disk"].as_str(), pod.tolerations.unwrap().len()), ("fast", 1));
    let affinity = pod.affinity.unwrap();
    assert!(
        affinity.node_affinity.is_some() && affinity.pod_anti_affinity.is_none(),
        "a guest may share a host with a node"
    );
    let security = pod.security_context.unwrap();
    assert_eq!((security.run_as_user, security.run_as_non_root), (Some(1000), Some(true)));
    assert_eq!(
        (pod.containers.len(), pod.init_containers),
        (1, None),
        "a sidecar would keep the Job from completing"
    );
    let guest = &pod.containers[0];
    assert_eq!((guest.image.as_deref(), guest.image_pull_policy.as_deref()), (Some("mine:2"), Some("Always")));
    assert_eq!(guest.env.as_ref().unwrap()[0].name, "HTTPS_PROXY");
    assert_eq!(guest.env_from.as_ref().unwrap()[0].secret_ref.as_ref().unwrap().name, "keys");
    assert_eq!(guest.security_context.as_ref().unwrap().read_only_root_filesystem, Some(true));
    let resources = serde_json::to_value(&guest.resources).unwrap();
    assert_eq!(
        resources["requests"],
        json!({"cpu": "50m", "memory": "256Mi"}),
        "requests must not exceed the limits"
    );
    // The mount at `/more` is omitted, because a guest has no `data` volume.
    let mounts = guest.volume_mounts.iter().flatten().map(|mount| mount.mount_path.as_str());
    assert_eq!(mounts.collect::<Vec<_>>(), ["/trust", "/etc/annulus/tls", "/backup"]);
    let volumes = serde_json::to_value(pod.volumes).unwrap();
    assert_eq!(volumes[1]["secret"]["secretName"], "demo-guest", "guests must not get a node's key");
    assert_eq!(volumes[2]["persistentVolumeClaim"]["claimName"], "archive");
}

#[test]
fn job_arguments_include_the_location_and_seed_nodes() {
    let mut cluster = cluster(&json!({
        "replicas": 7, "backup": {"to": "pvc://archive/demo", "keep": 3, "now": "before-2.0", "schedule": "0 3 * * *"},
        "restore": {"from": "s3://backups/$(HOME)/latest"},
    }));
    let is_suspended = |cluster: &KeyValueCluster| cron_job(cluster, &defaults()).unwrap().spec.unwrap().suspend;
    // The cluster has no ring yet, so its initial restore is still to come. Neither scheduled nor one-off backups may run.
    assert_eq!(is_suspended(&cluster), Some(true));
    assert!(
        !DesiredJobs::of(&cluster, &defaults()).jobs.contains_key(&JobPurpose::BackupNow),
        "a backup of partly restored data would look complete"
    );
    cluster.status = Some(bootstrapped_cluster_status());
    assert_eq!(is_suspended(&cluster), None);
    let backup = job(&cluster, JobPurpose::BackupNow);
    let owner = &backup.metadata.owner_references.as_ref().unwrap()[0];
    assert_eq!((owner.uid.as_str(), owner.controller), (UID, Some(true)));
    let template = backup.spec.unwrap().template;
    let check_common_arguments = |arguments: &[String]| {
        // At most five of the seven nodes are passed as seeds.
        let seed_nodes = arguments.iter().filter(|argument| argument.starts_with("--node=")).count();
        assert_eq!(seed_nodes, 5);
        assert!(arguments.contains(&"--node=demo-4.demo-nodes.shop.svc:7400".to_owned()));
        assert!(arguments.contains(&format!("--cluster={UID}")));
        assert!(arguments.contains(&"--peer-tls=/etc/annulus/tls".to_owned()));
    };
    let args = arguments(&template);
    assert_eq!(args[..4], ["backup", "--to=file:///backup/demo", "--name=before-2.0", "--keep=3"]);
    check_common_arguments(&args);
    let args = arguments(&job(&cluster, JobPurpose::Restore).spec.unwrap().template);
    assert_eq!(args[..2], ["restore", "--from=s3://backups/$$(HOME)/latest"], "Kubernetes unescapes $$ to $");
    check_common_arguments(&args);
}

#[test]
fn restore_from_a_redis_url_runs_a_live_migration() {
    let cluster = cluster(&json!({"restore": {"from": "redis://me@old", "secretName": "old"}}));
    let job = job(&cluster, JobPurpose::Restore);
    assert!(job.metadata.name.as_ref().unwrap().starts_with("demo-restore-"));
    let template = job.spec.unwrap().template;
    assert_eq!(arguments(&template)[..2], ["copy", "--from=redis://me@old"]);
    let environment = template.spec.unwrap().containers[0].env_from.clone().unwrap();
    assert_eq!(environment[0].secret_ref.as_ref().unwrap().name, "old", "this Secret holds the password");
    // If the cluster already serves clients, a live migration would delete their writes, so it is rejected.
    let mut serving = cluster;
    serving.status = Some(bootstrapped_cluster_status());
    assert!(DesiredJobs::of(&serving, &defaults()).jobs.is_empty());
    assert!(check_backups(&serving).unwrap_err().to_string().contains("into a new cluster"));
}
