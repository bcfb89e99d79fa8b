//! Tests what the entries of `spec.auth.namespaces` grant, and how their problems are reported. `tests/processes/tenants.rs` tests the
//! resulting rules on real nodes.

mod newcomers;

use crate::status::compute_status;
use crate::users::{Fixture, long_rules};
use crate::world::World;
use annulus_operator::crd::KeyValueCluster;
use annulus_operator::users::acl::{is_permitted, rules};
use annulus_operator::users::tenants::{TenantProblem, problem};
use annulus_planner::Plan;
use proptest::prelude::*;
use serde_json::{Value, json};

/// Returns a cluster with these entries, which get the names `a`, `b` and `c`.
fn cluster(mut entries: Value) -> KeyValueCluster {
    entries
        .as_array_mut()
        .unwrap()
        .iter_mut()
        .zip(["a", "b", "c"])
        .for_each(|(entry, name)| entry["name"] = json!(name));
    let metadata = json!({"name": "demo", "namespace": "stores"});
    serde_json::from_value(json!({"metadata": metadata, "spec": {"auth": {"namespaces": entries}}})).unwrap()
}

/// Returns a user's effective rules, or the reason and message of its rejection.
fn effective(cluster: &KeyValueCluster, namespace: &str, requested: &str) -> Result<String, String> {
    let user = json!({"metadata": {"name": "app", "namespace": namespace}, "spec": {"cluster": {"name": "demo"}, "rules": requested}});
    rules(cluster, &serde_json::from_value(user).unwrap()).map_err(|error| format!("{}: {error}", error.code()))
}

#[test]
fn users_get_only_databases_that_no_other_tenant_claims() {
    let (prefix, databases) = (|prefix| json!({"keyPrefix": prefix}), |list: &[u8]| json!({"databases": list}));
    let all_but_1_and_2 = "db=0,3,4,5,6,7,8,9,10,11,12,13,14,15 -@admin";
    for (own, other, requested, expected) in [
        (databases(&[]), prefix("b:"), "+@all", "databases of a in spec.auth.namespaces is empty"),
        (prefix(""), prefix("b:"), "resetdbs", "keyPrefix of a in spec.auth.namespaces is empty"),
        (prefix("a:"), prefix(""), "+@all", "+@all -@admin"),
        (prefix("a:"), databases(&[1, 2]), "+@all", all_but_1_and_2),
        (prefix("a:"), databases(&[1, 2]), "db=3 alldbs", all_but_1_and_2),
        (prefix("a:"), databases(&[1, 2]), "db=1", "RulesRefused"),
        (prefix("a:"), json!({"keyPrefix": "", "databases": [1, 2]}), "+@all", all_but_1_and_2),
        (prefix("a:"), json!({"keyPrefix": "", "databases": [0]}), "+@all", "+@all -@admin"),
        (prefix("a:"), databases(&[0]), "+@all", "the same keys of database 0 to a and b"),
        (prefix("a:"), prefix("a:b:"), "db=5", "NamespaceRefused"),
        (prefix("a:"), json!({"keyPrefix": "a:b:", "tenant": "a"}), "+@all", "+@all -@admin"),
        (databases(&[1, 2]), databases(&[2, 3]), "+@all", "+@all db=1 -@admin"),
        (databases(&[2, 3]), databases(&[1, 2]), "+@all", "NamespaceRefused"),
        (databases(&[2, 3]), databases(&[1, 2]), "db=3", "db=3 -@admin"),
        (databases(&[8, 9]), json!({}), "db=8-9", "no ranges; list each number, such as db=8,9"),
    ] {
        let found = effective(&cluster(json!([own, other])), "a", requested).unwrap_or_else(|message| message);
        assert!(found.contains(expected), "{own} beside {other} with {requested}: {found}");
    }
}

fn any_entry() -> impl Strategy<Value = Value> {
    let prefix = prop::option::of(prop::sample::select(vec!["", "a", "ab", "b"]));
    (prefix, prop::option::of(prop::collection::vec(0..4, 0..3)))
        .prop_filter("unrestricted", |(prefix, databases)| prefix.is_some() || databases.is_some())
        .prop_map(|(prefix, databases)| json!({"keyPrefix": prefix, "databases": databases}))
}

proptest! {
    #[test]
    fn no_key_is_granted_to_two_tenants(entries in prop::collection::vec(any_entry(), 3)) {
        let cluster = cluster(json!(entries));
        for requested in (0..5).flat_map(|database| ["a", "ab", "b"].map(|key| format!("~{key} db={database}"))) {
            let granted = ["a", "b", "c"].map(|namespace| effective(&cluster, namespace, &requested));
            prop_assert!(granted.iter().flatten().count() <= 1, "{granted:?}");
        }
        if let Ok(rules) = effective(&cluster, "a", "+@all") {
            let line = format!("user a.app on {rules} #1");
            prop_assert!(is_permitted(&cluster, &line), "{line}");
        }
        prop_assert!(!is_permitted(&cluster, "user a.app on +@all #1"));
    }
}

#[test]
fn problems_of_tenants_are_reported_without_degrading_the_cluster() {
    let mut world = World::new(3, 1);
    world.converge();
    for (other, expected) in [
        (json!({"databases": [1]}), "True Isolated"),
        (json!({"keyPrefix": "b:"}), "True Isolated"),
        (json!({"databases": []}), "False EmptyRestriction"),
        (json!({"databases": [0]}), "False TenantsOverlap"),
        (json!({"databases": [0], "tenant": "a"}), "True Isolated"),
        (json!({}), "False UnrestrictedNamespace"),
        (json!({"unrestricted": true}), "True Isolated"),
    ] {
        let mut cluster = cluster(json!([{"keyPrefix": "a:"}, other]));
        let status = compute_status(&world.observe(), &Plan::default(), None, &mut cluster, 0);
        let found = status.conditions.iter().find(|condition| condition.type_ == "TenantsIsolated").unwrap();
        assert_eq!(format!("{} {}", found.status, found.reason), expected, "{other}");
        assert_eq!(status.phase.as_deref(), Some("Running"));
    }
}

#[test]
fn namespaces_whose_restrictions_are_all_null_are_reported() {
    let cluster = cluster(json!([{"keyPrefix": null}, {"databases": null}]));
    assert_eq!(problem(&cluster), Some(TenantProblem::Unrestricted("a".to_owned())));
}

#[tokio::test]
async fn a_new_tenant_removes_no_user_of_a_namespace_that_has_used_its_quota() {
    let mut fixture = Fixture::new();
    (0..50).for_each(|number| fixture.add_user("team-a", &format!("long-{number}"), &long_rules()));
    assert_eq!(fixture.reconcile().await[49], "TooManyUsers");
    let before = fixture.load_on_nodes().lines().count();
    fixture.cluster["spec"]["auth"]["namespaces"]
        .as_array_mut()
        .unwrap()
        .push(json!({"name": "team-b", "databases": [1]}));
    fixture.reconcile().await;
    assert_eq!(fixture.load_on_nodes().lines().filter(|line| line.contains(" db=0,2,")).count(), before);
}
