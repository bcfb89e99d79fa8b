//! Tests that a new or changed entry of `spec.auth.namespaces` takes nothing from the tenants that exist.

use super::{any_entry, cluster, effective};
use crate::world::World;
use annulus_operator::crd::KeyValueCluster;
use annulus_operator::users::tenants::handover::{PublishedUsers, next_record};
use annulus_operator::users::tenants::{namespace_lines, problem};
use annulus_planner::{Observation, Observed};
use proptest::prelude::*;
use serde_json::{Value, json};
use std::sync::LazyLock;

static THREE_NODES: LazyLock<Observed> = LazyLock::new(|| {
    let mut world = World::new(3, 1);
    world.converge();
    world.observe()
});

/// A cluster whose entries are edited.
struct History {
    cluster: KeyValueCluster,
    /// The key counts of the last node. The other nodes are empty.
    database_keys: Vec<u64>,
    users: PublishedUsers,
    are_users_loaded: bool,
    is_node_down: bool,
}

impl History {
    fn new(entries: Value) -> Self {
        let users = PublishedUsers { file_hash: Some("new".to_owned()), ..PublishedUsers::default() };
        let (cluster, database_keys) = (cluster(entries), vec![0; 16]);
        let mut history = Self { cluster, database_keys, users, are_users_loaded: true, is_node_down: false };
        history.settle();
        history
    }

    fn edit(&mut self, entries: Value) {
        self.cluster.spec = cluster(entries).spec;
    }

    /// Reconciles the cluster, and then its users.
    fn reconcile(&mut self) {
        let mut observed = THREE_NODES.clone();
        for pod in &mut observed.pods {
            let Observation::Serving(node) = &mut pod.node else { panic!("{pod:?}") };
            let is_last = pod.ordinal == 2;
            node.status.database_keys = if is_last { self.database_keys.clone() } else { vec![0; 16] };
            node.status.operator_users_hash =
                if is_last && !self.are_users_loaded { "old" } else { "new" }.to_owned();
        }
        observed.pods.truncate(if self.is_node_down { 2 } else { 3 });
        self.users.tenants = next_record(&self.cluster, &observed, Some(&self.users));
        self.cluster.status.get_or_insert_default().tenants = self.users.tenants.clone();
    }

    fn settle(&mut self) {
        (0..5).for_each(|_| self.reconcile());
    }

    fn may_use(&self, namespace: &str, key: &str, database: i32) -> bool {
        effective(&self.cluster, namespace, &format!("~{key} db={database}")).is_ok()
    }

    /// Returns whether `a` and `b` may use the key `shop:b` of a database.
    fn users_of(&self, database: i32) -> [bool; 2] {
        ["a", "b"].map(|namespace| self.may_use(namespace, "shop:b", database))
    }

    fn problem(&self) -> String {
        problem(&self.cluster).map(|problem| problem.to_string()).unwrap_or_default()
    }
}

fn shop() -> Value {
    json!({"keyPrefix": "shop:"})
}

#[test]
fn newcomer_with_the_same_keys_waits_and_changes_nothing() {
    for newcomer in [json!({"databases": [0, 1]}), json!({"keyPrefix": "shop:eu:"}), json!({"keyPrefix": "s"})] {
        let mut history = History::new(json!([shop()]));
        let access =
            |history: &History| (effective(&history.cluster, "a", "+@all"), namespace_lines(&history.cluster));
        let before = access(&history);
        history.edit(json!([shop(), newcomer]));
        for _ in 0..4 {
            assert_eq!(access(&history), before, "{newcomer}");
            let refusal = effective(&history.cluster, "b", "db=1").unwrap_err();
            assert!(
                refusal.starts_with("NamespaceRefused") && refusal.contains("waits for database 0"),
                "{refusal}"
            );
            history.reconcile();
        }
        assert!(problem(&history.cluster).unwrap().is_conflict());
    }
}

#[test]
fn database_that_may_be_in_use_stays_with_its_tenant_until_the_owner_takes_it() {
    let uses: [fn(&mut History); 3] = [
        |history| history.database_keys[3] = 1,
        |history| history.database_keys.clear(),
        |history| _ = history.users.named_databases.insert(("a".to_owned(), 3)),
    ];
    for use_database in uses {
        let mut history = History::new(json!([shop()]));
        use_database(&mut history);
        history.edit(json!([shop(), {"databases": [3, 4]}]));
        for _ in 0..4 {
            assert_eq!([history.users_of(3), history.users_of(4)], [[true, false]; 2]);
            history.reconcile();
        }
        assert!(history.problem().contains("waits for database 3, which a may be using"), "{}", history.problem());
        history.edit(json!([{"keyPrefix": "shop:", "databases": [0]}, {"databases": [3, 4]}]));
        assert_eq!((history.users_of(3), history.problem()), ([false, true], String::new()));
    }
}

#[test]
fn empty_database_is_granted_after_all_nodes_have_revoked_it() {
    for is_written_meanwhile in [false, true] {
        let mut history = History::new(json!([shop()]));
        history.edit(json!([shop(), {"databases": [3]}]));
        history.is_node_down = true;
        history.settle();
        assert_eq!(history.users_of(3), [true, false], "the node that is down may have keys");
        assert!(effective(&history.cluster, "b", "+@all").unwrap_err().starts_with("Pending"));
        (history.is_node_down, history.are_users_loaded) = (false, false);
        history.settle();
        assert_eq!(history.users_of(3), [false, false], "a node still lets a write");
        history.database_keys[3] = is_written_meanwhile.into();
        history.are_users_loaded = true;
        history.settle();
        assert_eq!(history.users_of(3), [is_written_meanwhile, !is_written_meanwhile]);
        assert_eq!(history.problem().is_empty(), !is_written_meanwhile, "{}", history.problem());
    }
}

#[test]
fn changed_entry_keeps_its_databases_and_takes_none() {
    let databases = |list: &[i32]| json!({"databases": list});
    let mut history = History::new(json!([databases(&[1]), databases(&[2])]));
    history.edit(json!([databases(&[1]), databases(&[1, 2])]));
    history.settle();
    assert_eq!([history.users_of(1), history.users_of(2)], [[true, false], [false, true]]);
    history.edit(json!([databases(&[2]), databases(&[1])]));
    assert_eq!([history.users_of(1), history.users_of(2)], [[false, true], [true, false]], "both give theirs up");
}

proptest! {
    #[test]
    fn edits_of_other_entries_never_take_used_keys_or_grant_a_key_twice(
        first in any_entry(),
        edits in prop::collection::vec((any_entry(), any_entry(), 0..4), 1..4),
    ) {
        let mut history = History::new(json!([first]));
        history.database_keys[1] = 1;
        let keys = || (0..3).flat_map(|database| ["a", "ab", "b"].map(|key| (key, database)));
        let used: Vec<_> = keys().filter(|&(key, database)| database < 2 && history.may_use("a", key, database)).collect();
        for (second, third, reconciliations) in edits {
            history.edit(json!([first, second, third]));
            for _ in 0..reconciliations {
                history.reconcile();
            }
            for (key, database) in keys() {
                let users = ["a", "b", "c"].map(|namespace| history.may_use(namespace, key, database));
                prop_assert!(users.iter().filter(|may| **may).count() <= 1, "{key} in {database}: {users:?}");
                prop_assert!(users[0] || !used.contains(&(key, database)), "a has lost {key} in {database}");
            }
        }
    }
}
