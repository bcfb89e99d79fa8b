//! Tests the Kubernetes objects that the operator builds from the example manifests. The `PLAIN` example is a cluster named `demo`,
//! with three nodes, 1Gi volumes and default settings. Most tests edit its text.

use annulus_operator::build::{Defaults, DesiredObjects, build, client_tls, user_secret, with_replicas};
use annulus_operator::crd::{ClientTls, KeyValueCluster, KeyValueClusterStatus, RingStatus};
use annulus_operator::validate::{SpecError, check_pods, validate};
use k8s_openapi::api::core::v1::{Container, PodSpec};
use k8s_openapi::api::networking::v1::{NetworkPolicyIngressRule, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::json;
use std::collections::BTreeSet;

const UID: &str = "0b7b2b4e-6d3f-4f0a-9f57-0d8a5b0c1d2e";
/// The last argument of `build` for a cluster that has no `StatefulSet` yet, and so no volume claim template.
const NO_EXISTING_CLAIM_SIZE: Option<&Quantity> = None;
/// The operator's default node image, for specs that name no image.
const DEFAULT_IMAGE: Option<&str> = Some("node");

fn cluster(yaml: &str) -> KeyValueCluster {
    let mut cluster: KeyValueCluster = serde_saphyr::from_str(yaml).unwrap();
    cluster.metadata.namespace = Some("default".to_owned());
    cluster.metadata.uid = Some(UID.to_owned());
    cluster
}

fn defaults() -> Defaults {
    Defaults {
        node_image: Some("node:default".to_owned()),
        operator_namespace: "annulus-system".to_owned(),
        user: Some(65532),
    }
}

/// Builds the objects of a new cluster.
fn built(yaml: &str) -> DesiredObjects {
    build(&cluster(yaml), &defaults(), NO_EXISTING_CLAIM_SIZE)
}

fn pod(built: &DesiredObjects) -> PodSpec {
    built.stateful_set.spec.as_ref().unwrap().template.spec.clone().unwrap()
}

fn node_container(built: &DesiredObjects) -> Container {
    pod(built).containers.remove(0)
}

const PLAIN: &str = include_str!("../../../examples/cluster.yaml");
const PRODUCTION: &str = include_str!("../../../examples/production.yaml");
const FIVE: &str = include_str!("../../../examples/five.yaml");

/// Compares the plain example's `StatefulSet` with a golden file. Run with `UPDATE=1` to regenerate the file.
#[test]
fn example_stateful_set_matches_the_golden_file() {
    let path = "tests/operator/objects/stateful_set.yaml";
    let removed_members = BTreeSet::new();
    let stateful_set = with_replicas(built(PLAIN).stateful_set, 3, &removed_members);
    // Omit the annotation `built-from`. It only holds the object's *fingerprint*, which is a hash of the other fields.
    let mut value = serde_json::to_value(&stateful_set).unwrap();
    value["metadata"]["annotations"].as_object_mut().unwrap().remove("annulus.dev/built-from").unwrap();
    let yaml = serde_saphyr::to_string(&value).unwrap();
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(path, &yaml).unwrap();
    }
    assert_eq!(std::fs::read_to_string(path).unwrap(), yaml);
}

#[test]
fn every_example_is_valid() {
    for (yaml, replicas, n, r) in [(PLAIN, 3, 3, 2), (PRODUCTION, 6, 3, 2), (FIVE, 5, 5, 3)] {
        let desired = validate(&cluster(yaml), Some("node:default")).unwrap();
        assert_eq!((desired.replicas, desired.quorums.n, desired.quorums.r), (replicas, n, r));
    }
}

#[test]
fn pods_meet_the_restricted_security_standard() {
    let built = built(PRODUCTION);
    let pod = pod(&built);
    assert_eq!(pod.automount_service_account_token, Some(false));
    let security = pod.security_context.unwrap();
    assert_eq!((security.run_as_non_root, security.run_as_user), (Some(true), Some(65532)));
    let container = node_container(&built).security_context.unwrap();
    assert_eq!(container.allow_privilege_escalation, Some(false));
    assert_eq!(container.read_only_root_filesystem, Some(true));
    assert_eq!(container.capabilities.unwrap().drop, Some(vec!["ALL".to_owned()]));
}

#[test]
fn fields_of_the_spec_reach_the_pods() {
    let built = built(PRODUCTION);
    let arguments = node_container(&built).args.unwrap().join(" ");
    assert!(arguments.contains(&format!("--cluster {UID}")));
    let template = &built.stateful_set.spec.as_ref().unwrap().template;
    assert_eq!(template.metadata.as_ref().unwrap().labels.as_ref().unwrap()["team"], "web");
    assert_eq!(pod(&built).termination_grace_period_seconds, Some(60));
    let constraints = pod(&built).topology_spread_constraints.unwrap();
    assert_eq!(constraints[0].topology_key, "topology.kubernetes.io/zone", "the default starts with the host");
    let may_return = constraints.iter().all(|constraint| constraint.when_unsatisfiable == "ScheduleAnyway");
    assert!(may_return, "an empty host must not keep pods from their local volumes");
}

/// Returns the ingress rules of the NetworkPolicy, as ports and sources.
fn ingress_rules(yaml: &str) -> Vec<(String, serde_json::Value)> {
    let rules = built(yaml).network_policy.unwrap().spec.unwrap().ingress.unwrap();
    let ports = |rule: &NetworkPolicyIngressRule| -> Vec<String> {
        let name = |port: &NetworkPolicyPort| match port.port.as_ref().unwrap() {
            IntOrString::String(name) => name.clone(),
            IntOrString::Int(number) => number.to_string(),
        };
        rule.ports.iter().flatten().map(name).collect()
    };
    rules.iter().map(|rule| (ports(rule).join(" "), serde_json::to_value(&rule.from).unwrap())).collect()
}

#[test]
fn network_policy_restricts_each_port_by_default() {
    let any_pod = json!([{"namespaceSelector": {}}]);
    let peers = json!([
        {"podSelector": {"matchLabels": {"annulus.dev/cluster": "demo"}}},
        // Guests are peers that are not members of the ring, such as the pods of a backup Job.
        {"podSelector": {"matchLabels": {"annulus.dev/guest-of": "demo"}}},
        {
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "annulus-system"}},
            "podSelector": {"matchLabels": {"app.kubernetes.io/name": "annulus-operator"}},
        },
    ]);
    let plain = ingress_rules(PLAIN);
    let expected = [("resp grpc", &any_pod), ("http", &any_pod), ("peer", &peers)];
    assert_eq!(plain, expected.map(|(ports, from)| (ports.to_owned(), from.clone())));

    let shop = "  networkPolicyPeers: [{namespaceSelector: {matchLabels: {team: shop}}}]\n";
    let narrow = ingress_rules(&PLAIN.replace("spec:\n", &format!("spec:\n{shop}")));
    assert_eq!(narrow[0].1, json!([{"namespaceSelector": {"matchLabels": {"team": "shop"}}}]));
    assert_eq!(narrow[1..], plain[1..]);
    assert!(built(&PLAIN.replace("spec:\n", "spec:\n  networkPolicy: false\n")).network_policy.is_none());
}

/// Claim templates are immutable, so a larger size must not change them.
#[test]
fn larger_volume_size_does_not_change_the_claim_template() {
    let larger = cluster(&PLAIN.replace("1Gi", "2Gi"));
    let existing_claim_size = Quantity("1Gi".to_owned());
    let built_now = build(&larger, &defaults(), Some(&existing_claim_size));
    assert_eq!(built_now.stateful_set, built(PLAIN).stateful_set);
}

#[test]
fn fingerprint_changes_only_for_the_changed_object() {
    let plain = built(PLAIN).fingerprints();
    assert_eq!(plain, built(PLAIN).fingerprints());
    let other_image = build(
        &cluster(PLAIN),
        &Defaults { node_image: Some("other".to_owned()), ..defaults() },
        NO_EXISTING_CLAIM_SIZE,
    );
    let changed: Vec<_> =
        other_image.fingerprints().into_iter().filter(|(key, value)| plain[key] != *value).collect();
    assert_eq!(changed.len(), 1);
    let ((kind, _name), _fingerprint) = &changed[0];
    assert_eq!(*kind, "StatefulSet");
}

/// The operator validates specs itself, and does not rely on the CEL rules of the CRD.
#[test]
fn validation_rejects_invalid_specs_without_cel() {
    let rejection =
        |from: &str, to: &str| validate(&cluster(&PLAIN.replace(from, to)), DEFAULT_IMAGE).unwrap_err();
    let storage = "  storage:";
    assert!(matches!(
        rejection(storage, "  podTemplate: {env: [{name: ANNULUS_DATA_DIR, value: x}]}\n  storage:"),
        SpecError::Env(_)
    ));
    assert!(matches!(
        rejection(storage, "  podTemplate: {sidecars: [{name: node, image: x}]}\n  storage:"),
        SpecError::SidecarName(_)
    ));
    assert!(matches!(rejection("replicas: 3", "replicas: 2"), SpecError::TooFewReplicas { .. }));
    assert!(matches!(rejection("1Gi", "0"), SpecError::Size(_)));
    assert!(matches!(rejection(storage, "  partitions: 100\n  storage:"), SpecError::Partitions(100)));
    assert!(matches!(rejection("name: demo", "name: 0demo"), SpecError::Name(_)));
    assert_eq!(validate(&cluster(PLAIN), None), Err(SpecError::NoImage));
    let resources = "  resources: {limits: {memory: 4GB}}\n  storage:";
    let quantity = rejection(storage, resources).to_string();
    assert!(quantity.starts_with("spec.resources.limits.memory must be a quantity"), "{quantity}");
    let sidecar = "  podTemplate: {sidecars: [{name: x, resources: {requests: {cpu: one}}}]}\n  storage:";
    let quantity = rejection(storage, sidecar).to_string();
    assert!(quantity.starts_with("spec.podTemplate.sidecars[0].resources.requests.cpu must"), "{quantity}");
}

/// A volume size or memory limit that is too low for a new cluster must not stop the reconciliation of a running cluster.
#[test]
fn minimum_sizes_apply_only_to_new_clusters() {
    for (from, to) in [("1Gi", "511Mi"), ("  storage:", "  resources: {limits: {memory: 255Mi}}\n  storage:")] {
        let mut cluster = cluster(&PLAIN.replace(from, to));
        let rejection = validate(&cluster, DEFAULT_IMAGE).unwrap_err();
        assert!(matches!(rejection, SpecError::SizeTooSmall(_) | SpecError::MemoryTooSmall(_)), "{rejection}");
        // A ring in the status marks the cluster as running.
        let ring = RingStatus { epoch: 3, partitions: 1024, members: 3 };
        cluster.status = Some(KeyValueClusterStatus { ring: Some(ring), ..KeyValueClusterStatus::default() });
        assert_eq!(
            (validate(&cluster, DEFAULT_IMAGE).is_ok(), check_pods(&cluster, DEFAULT_IMAGE)),
            (true, Ok(()))
        );
    }
}

#[test]
fn standalone_flags_are_passed_only_if_set() {
    let flags = ["--report-standalone", "--refuse-cluster"];
    for (redis, expected) in
        [("{}", [false; 2]), ("{reportStandalone: true}", [true, false]), ("{refuseCluster: true}", [false, true])]
    {
        let resource = PLAIN.replace("  storage:", &format!("  redis: {redis}\n  storage:"));
        let arguments = node_container(&built(&resource)).args.unwrap();
        assert_eq!(flags.map(|flag| arguments.contains(&flag.to_owned())), expected);
    }
}

#[test]
fn pipeline_order_is_passed_only_if_set() {
    let flag = |redis: &str| {
        let resource = PLAIN.replace("  storage:", &format!("  redis: {redis}\n  storage:"));
        let arguments = node_container(&built(&resource)).args.unwrap();
        arguments.into_iter().skip_while(|argument| argument != "--pipeline-order").nth(1)
    };
    assert_eq!(flag("{}"), None);
    assert_eq!(flag("{pipelineOrder: Full}").as_deref(), Some("full"));
    assert_eq!(flag("{pipelineOrder: Key}").as_deref(), Some("key"));
    assert_eq!(flag("{pipelineOrder: Connection}").as_deref(), Some("connection"));
}

#[test]
fn cross_slot_setting_is_passed_only_if_set() {
    let with = |fields: &str| PLAIN.replace("  storage:", &format!("{fields}\n  storage:"));
    let flag = |fields: &str| {
        let arguments = node_container(&built(&with(fields))).args.unwrap();
        arguments.into_iter().skip_while(|argument| argument != "--cross-slot-transactions").nth(1)
    };
    assert_eq!(flag("  redis: {}"), None);
    assert_eq!(flag("  redis: {crossSlotTransactions: Batch}").as_deref(), Some("batch"));
    assert_eq!(flag("  redis: {crossSlotTransactions: Atomic}").as_deref(), Some("atomic"));
}

/// Covers the usual pod customizations, and the Service settings that external clients need.
#[test]
fn pod_template_and_service_settings_are_applied() {
    let spec = r#"
  service: {type: LoadBalancer, annotations: {internal: "true"}, names: [store.example.com]}
  podTemplate:
    imagePullSecrets: [{name: registry}]
    priorityClassName: high
    serviceAccountName: store
    securityContext: {runAsUser: 1000680000, fsGroup: 1000680000}
    volumes: [{name: extra, emptyDir: {}}]
    volumeMounts: [{name: extra, mountPath: /extra}]
    initContainers: [{name: first, image: x}]
"#;
    let built = built(&PLAIN.replace("spec:\n", &format!("spec:{spec}")));
    let pod = pod(&built);
    assert_eq!(pod.image_pull_secrets.unwrap()[0].name, "registry");
    assert_eq!(
        (pod.priority_class_name.as_deref(), pod.service_account_name.as_deref()),
        (Some("high"), Some("store"))
    );
    let security = pod.security_context.unwrap();
    assert_eq!((security.run_as_user, security.fs_group), (Some(1_000_680_000), Some(1_000_680_000)));
    assert_eq!(
        (security.run_as_non_root, security.run_as_group),
        (Some(true), Some(65532)),
        "unset fields keep their defaults"
    );
    assert!(pod.volumes.unwrap().iter().any(|volume| volume.name == "extra"));
    assert!(node_container(&built).volume_mounts.unwrap().iter().any(|mount| mount.mount_path == "/extra"));
    assert_eq!(pod.init_containers.unwrap()[0].name, "first");
    let service = &built.client_service;
    assert_eq!(service.metadata.annotations.as_ref().unwrap()["internal"], "true");
    assert_eq!(service.spec.as_ref().unwrap().type_.as_deref(), Some("LoadBalancer"));
    let policy = built.network_policy.unwrap().spec.unwrap().ingress.unwrap();
    assert_eq!(policy[0].from, None, "external sources are allowed too");
}

#[test]
fn numeric_size_and_empty_storage_class_are_accepted() {
    let storage =
        cluster(&PLAIN.replace("size: 1Gi", "size: 39696061952\n    storageClassName: \"\"")).spec.storage;
    assert_eq!((storage.size.as_str(), storage.storage_class_name.as_deref()), ("39696061952", Some("")));
}

/// The Secret's volume must not be `optional`. If it were, a pod could start and admit clients before the users are loaded.
#[test]
fn users_come_from_a_secret() {
    for (auth, name, key, is_generated, is_login_optional) in [
        ("", "demo-user", "acl", true, false),
        ("  auth: {mode: None}\n", "demo-user", "acl", true, true),
        ("  auth: {secretName: people}\n", "people", "users.acl", false, false),
        ("  auth: {secretName: people, key: who}\n", "people", "who", false, false),
    ] {
        let built = built(&PLAIN.replace("spec:\n", &format!("spec:\n{auth}")));
        assert_eq!(built.user_secret.as_deref(), is_generated.then_some(name), "{auth}");
        let volumes = pod(&built).volumes.unwrap();
        let users = volumes.iter().find(|volume| volume.name == "users").unwrap().secret.as_ref().unwrap();
        assert_eq!((users.secret_name.as_deref(), users.optional), (Some(name), None));
        let items = users.items.as_ref().unwrap();
        assert_eq!((items.len(), items[0].key.as_str()), (1, key), "only this key of the Secret is mounted");
        let node = node_container(&built);
        let arguments = node.args.unwrap().join(" ");
        assert!(arguments.contains("--acl-file /etc/annulus/users/users.acl"), "{arguments}");
        assert_eq!(arguments.contains("--login-optional"), is_login_optional, "{arguments}");
        let mounts = node.volume_mounts.unwrap();
        let mount = mounts.iter().find(|mount| mount.name == "users").unwrap();
        assert_eq!((mount.mount_path.as_str(), mount.read_only), ("/etc/annulus/users", Some(true)));
    }
}

#[test]
fn only_disabling_read_leases_changes_the_pods() {
    let with =
        |value| built(&PLAIN.replace("spec:\n", &format!("spec:\n  consistency: {{readLeases: {value}}}\n")));
    assert_eq!(pod(&with(true)), pod(&built(PLAIN)));
    let mut expected = node_container(&built(PLAIN)).args.unwrap();
    assert!(!expected.join(" ").contains("lease"));
    expected.push("--no-read-leases".to_owned());
    assert_eq!(node_container(&with(false)).args.unwrap(), expected);
}

#[test]
fn zone_local_reads_change_the_pods_and_the_client_service() {
    for (setting, traffic_distribution) in [("", None), (", localReads: true", Some("PreferClose"))] {
        let built = built(&PLAIN.replace("spec:\n", &format!("spec:\n  zones: {{topologyKey: zone{setting}}}\n")));
        let has_flag = node_container(&built).args.unwrap().contains(&"--zone-local-reads".to_owned());
        assert_eq!(has_flag, traffic_distribution.is_some());
        assert_eq!(built.client_service.spec.unwrap().traffic_distribution.as_deref(), traffic_distribution);
    }
}

/// With a custom Secret of users (`auth.secretName`), TLS is required by default, so that passwords are not sent in plaintext.
#[test]
fn client_tls_follows_the_spec_and_defaults_to_required_for_custom_users() {
    for (spec, expected) in [
        ("", ClientTls::Optional),
        ("  auth: {secretName: people}\n", ClientTls::Required),
        ("  auth: {secretName: people}\n  tls: {secretName: mine}\n", ClientTls::Required),
        ("  auth: {secretName: people}\n  tls: {clients: Optional}\n", ClientTls::Optional),
        ("  tls: {clients: Required}\n", ClientTls::Required),
    ] {
        let yaml = PLAIN.replace("spec:\n", &format!("spec:\n{spec}"));
        assert_eq!(client_tls(&cluster(&yaml)), expected, "{spec}");
        let arguments = node_container(&built(&yaml)).args.unwrap().join(" ");
        assert_eq!(arguments.contains("--require-client-tls"), expected == ClientTls::Required, "{spec}");
        let url = user_secret(&cluster(&yaml), "swordfish").string_data.unwrap().remove("REDIS_URL").unwrap();
        assert_eq!(url.starts_with("rediss://"), expected == ClientTls::Required, "{url}");
    }
}

#[test]
fn custom_client_facing_certificate_is_mounted_if_configured() {
    assert!(!node_container(&built(PLAIN)).args.unwrap().contains(&"--client-tls".to_owned()));
    for (tls, secret) in [("{secretName: mine}", "mine"), ("{issuerRef: {name: company}}", "demo-clients")] {
        let built = built(&PLAIN.replace("spec:\n", &format!("spec:\n  tls: {tls}\n")));
        let volumes = pod(&built).volumes.unwrap();
        let mounted = volumes.iter().find(|volume| volume.name == "client-tls").unwrap().secret.as_ref().unwrap();
        assert_eq!((mounted.secret_name.as_deref(), mounted.optional), (Some(secret), Some(true)));
        let node = node_container(&built);
        assert!(node.args.unwrap().join(" ").contains("--client-tls /etc/annulus/client-tls"));
        let mounts = node.volume_mounts.unwrap();
        assert!(mounts.iter().any(|mount| mount.mount_path == "/etc/annulus/client-tls"));
        let Some(certificate) = built.certificate else {
            assert_eq!(secret, "mine");
            continue;
        };
        let certificate = serde_json::to_value(&certificate).unwrap();
        assert_eq!(
            (&certificate["apiVersion"], &certificate["kind"]),
            (&json!("cert-manager.io/v1"), &json!("Certificate"))
        );
        assert_eq!(certificate["metadata"]["ownerReferences"][0]["uid"], UID);
        assert_eq!(certificate["spec"]["secretName"], "demo-clients");
        let issuer = json!({"name": "company", "kind": "Issuer", "group": "cert-manager.io"});
        assert_eq!(certificate["spec"]["issuerRef"], issuer);
        let names = certificate["spec"]["dnsNames"].as_array().unwrap();
        assert!(names.contains(&json!("demo.default.svc")) && names.contains(&json!("*.demo-nodes.default.svc")));
    }
}

/// Public issuers reject the whole request if it includes Kubernetes-internal names.
#[test]
fn certificate_is_requested_only_for_the_listed_dns_names() {
    let tls = "{issuerRef: {name: public}, dnsNames: [store.example.com, db.example.com]}";
    let built = built(&PLAIN.replace("spec:\n", &format!("spec:\n  tls: {tls}\n")));
    assert_eq!(built.certificate.as_ref().unwrap().spec.dns_names, ["store.example.com", "db.example.com"]);
    let arguments = node_container(&built).args.unwrap().join(" ");
    assert!(arguments.contains("--client-tls-names store.example.com,db.example.com"), "{arguments}");
}

#[test]
fn user_secret_has_connection_details_and_a_password_hash() {
    let secret = user_secret(&cluster(PLAIN), "swordfish");
    assert_eq!(secret.metadata.owner_references.unwrap()[0].uid, UID);
    let data = secret.string_data.unwrap();
    let expected = [
        ("REDIS_URL", "redis://default:swordfish@demo.default.svc:6379"),
        // The hash is the SHA-256 of the password. `# overlap` makes nodes accept the previous password for a few more minutes.
        (
            "acl",
            "# overlap\nuser default on #b9f195c5cc7ef6afadbfbc42892ad47d3b24c6bc94bb510c4564a90a14e8b799 allkeys allchannels +@all\n",
        ),
        ("host", "demo.default.svc"),
        ("password", "swordfish"),
        ("port", "6379"),
        ("user", "default"),
    ];
    assert_eq!(data, expected.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
}
