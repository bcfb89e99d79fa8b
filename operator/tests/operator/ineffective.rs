//! Tests fields that the API server accepts, but that do not do what their author may expect.

use crate::fake_api::{ApiServer, UID, owner};
use crate::rbac::{cluster, defaults, run_operator, store_cluster};
use crate::users::Fixture;
use annulus_operator::build::{client_service, network_policy};
use annulus_operator::validate::{ineffective_fields, validate};
use serde_json::{Value, json};

#[test]
fn empty_lists_of_sources_admit_no_client() {
    let balanced = cluster(json!({"service": {"type": "LoadBalancer", "loadBalancerSourceRanges": []}}));
    assert_eq!(
        client_service(&balanced).spec.unwrap().load_balancer_source_ranges.unwrap(),
        ["255.255.255.255/32"]
    );
    assert!(ineffective_fields(&balanced, None).unwrap().contains("accepts no clients"));
    // The API server rejects source ranges in other types of Services.
    let internal = cluster(json!({"service": {"loadBalancerSourceRanges": []}}));
    assert_eq!(client_service(&internal).spec.unwrap().load_balancer_source_ranges, None);
    assert_eq!(ineffective_fields(&internal, None), None);
    let policy = network_policy(&cluster(json!({"networkPolicyPeers": []})), &defaults()).unwrap();
    assert!(!json!(policy).to_string().contains("resp"));
}

/// kube-proxy admits every client of an IP family that has no range. Some load balancers reject a range of a family that they lack.
#[tokio::test]
async fn source_ranges_restrict_each_ip_family_of_the_service() {
    const PATH: &str = "/api/v1/namespaces/default/services/demo";
    let (no_ipv4, no_ipv6) = ("255.255.255.255/32", "100::/128");
    let (ipv4, ipv6) = ("203.0.113.0/24", "2001:db8::/32");
    let cases = [
        (json!(["IPv4"]), json!([]), json!([no_ipv4])),
        (json!(["IPv6"]), json!([]), json!([no_ipv4, no_ipv6])),
        (json!(["IPv4", "IPv6"]), json!([]), json!([no_ipv4, no_ipv6])),
        (json!(["IPv4", "IPv6"]), json!([ipv4]), json!([ipv4, no_ipv6])),
        (json!(["IPv4", "IPv6"]), json!([ipv4, ipv6]), json!([ipv4, ipv6])),
        (json!(["IPv4"]), json!([ipv6]), json!([ipv6, no_ipv4])),
        (json!(["IPv6"]), Value::Null, Value::Null),
    ];
    let runs = cases.map(async |(families, ranges, expected)| {
        let server = ApiServer::default();
        let service = json!({"type": "LoadBalancer", "loadBalancerSourceRanges": ranges});
        store_cluster(&server, &cluster(json!({"service": service})));
        let metadata = json!({"name": "demo", "uid": "1", "ownerReferences": [owner("KeyValueCluster", UID)]});
        server.insert(PATH, json!({"metadata": metadata, "spec": {"ipFamilies": families}}));
        let first_write = || server.writes().into_iter().find(|(_, path, _)| path == PATH);
        run_operator(&server, |_| first_write().is_some()).await;
        let (.., written) = first_write().unwrap();
        assert_eq!(written["spec"]["loadBalancerSourceRanges"], expected, "{ranges} with {families}");
    });
    futures::future::join_all(runs).await;
}

#[test]
fn noeviction_is_the_default() {
    let cluster = cluster(json!({"eviction": {"policy": "noeviction"}}));
    assert_eq!(validate(&cluster, Some("node")).unwrap().policy.eviction, None);
}

#[tokio::test]
async fn max_size_is_reported_at_once_if_the_storage_class_cannot_expand() {
    let valid_condition = async |can_expand: bool| {
        let server = ApiServer::default();
        store_cluster(&server, &cluster(json!({"storage": {"maxSize": "1Ti"}})));
        let claim =
            json!({"metadata": {"name": "data-demo-0", "uid": "2"}, "spec": {"storageClassName": "local"}});
        let claims =
            json!({"kind": "List", "apiVersion": "v1", "metadata": {"resourceVersion": "1"}, "items": [claim]});
        server.insert("/api/v1/namespaces/default/persistentvolumeclaims", claims);
        let class =
            json!({"metadata": {"name": "local"}, "provisioner": "local", "allowVolumeExpansion": can_expand});
        server.insert("/apis/storage.k8s.io/v1/storageclasses/local", class);
        let find = || -> Option<Value> {
            let (.., written) =
                server.writes().into_iter().rfind(|(_, path, _)| path.ends_with("/demo/status"))?;
            written["status"]["conditions"]
                .as_array()?
                .iter()
                .find(|condition| condition["type"] == "Valid")
                .cloned()
        };
        run_operator(&server, |_| find().is_some()).await;
        find().unwrap()
    };
    let (expandable, fixed) = tokio::join!(valid_condition(true), valid_condition(false));
    assert_eq!([&expandable["reason"], &fixed["reason"]], ["SpecWorks", "FieldIneffective"]);
    assert!(
        fixed["message"].as_str().unwrap().contains("StorageClass local does not allow volume expansion; set")
    );
}

#[tokio::test]
async fn an_unknown_placeholder_is_reported_unless_it_is_escaped() {
    for (template, expanded, reason) in [
        ("$(port) $(Password)", "6379 $(Password)", "UnknownPlaceholder"),
        ("$$(port) $$(Password) $(date +%s)", "$6379 $(Password) $(date +%s)", "InForce"),
    ] {
        let (mut fixture, template) = (Fixture::new(), json!({"data": {"entry": template}}));
        fixture.add_user("stores", "app", "~* +@all");
        fixture.users[0]["spec"]["secretTemplate"] = template.clone();
        fixture.reconcile().await;
        assert!(fixture.load_on_nodes().contains("stores.app"));
        assert_eq!(fixture.reconcile().await, [reason]);
        assert_eq!(fixture.secret_entry("/api/v1/namespaces/stores/secrets/app-kvuser", "entry"), expanded);
        let problem = ineffective_fields(&cluster(json!({"auth": {"secretTemplate": template}})), None);
        assert_eq!(problem.is_some_and(|problem| problem.contains("$(password)")), reason != "InForce");
    }
}
