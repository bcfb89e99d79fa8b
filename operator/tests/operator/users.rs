//! Tests the reconciliation of `KeyValueUser`s, with a fake API server and simulated nodes.
//!
//! The operator writes a Secret and a status for each user. It also writes the *users file*, a Redis ACL file with one line per user,
//! which the nodes load. The reason in a user's status is `Pending` until the nodes have loaded its line, and then `InForce`.
//!
//! Each namespace has a quota of bytes in the users file. A user whose line does not fit gets the reason `TooManyUsers`.

use crate::fake_api::{ApiServer, UID, owner};
use annulus_operator::build::{Defaults, sha256};
use annulus_operator::controller::Operator;
use annulus_operator::controller::reconcile_users;
use annulus_operator::crd::{KeyValueCluster, KeyValueUser};
use annulus_operator::metrics::Metrics;
use annulus_operator::users::acl::{acl_line, has_same_access, is_permitted, rules, with_rules};
use annulus_operator::users::{LoadedUsers, UserNotReady};
use k8s_openapi::ByteString;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const API: &str = "/apis/annulus.dev/v1alpha1";
/// The Secret that the nodes mount. It contains the users file.
const NODES_SECRET: &str = "/api/v1/namespaces/stores/secrets/demo-peers";

pub struct Fixture {
    server: ApiServer,
    operator: Operator,
    pub cluster: Value,
    pub users: Vec<Value>,
}

impl Fixture {
    /// Creates the cluster `demo` in the namespace `stores`, which also admits users from `team-a`, for keys that start with
    /// `shop:`.
    pub fn new() -> Self {
        let server = ApiServer::default();
        let namespaces = json!([{"name": "team-a", "keyPrefix": "shop:"}]);
        let cluster = json!({
            "apiVersion": "annulus.dev/v1alpha1", "kind": "KeyValueCluster",
            "metadata": {"name": "demo", "namespace": "stores", "uid": UID}, "spec": {"auth": {"namespaces": namespaces}},
        });
        let metadata = json!({"name": "demo-peers", "resourceVersion": "1", "ownerReferences": [owner("KeyValueCluster", UID)]});
        let ca_certificates = ByteString(b"authorities".to_vec());
        server.insert(NODES_SECRET, json!({"metadata": metadata, "data": {"ca.crt": ca_certificates}}));
        let (node_timeout, metrics) = (Duration::from_millis(100), Arc::new(Metrics::default()));
        let operator = Operator::new(server.client(), node_timeout, Defaults::default(), metrics);
        Self { server, operator, cluster, users: Vec::new() }
    }

    pub fn add_user(&mut self, namespace: &str, name: &str, rules: &str) {
        self.users.push(json!({
            "apiVersion": "annulus.dev/v1alpha1", "kind": "KeyValueUser",
            "metadata": {"name": name, "namespace": namespace, "uid": format!("{namespace}/{name}"), "generation": 1},
            "spec": {"cluster": {"name": "demo", "namespace": "stores"}, "rules": rules},
        }));
    }

    /// Reconciles all users, and returns the reason in each user's status, in the order in which the users were added.
    pub async fn reconcile(&mut self) -> Vec<String> {
        let list = |items: Value| json!({"kind": "List", "apiVersion": "v1", "metadata": {}, "items": items});
        self.server.insert(&format!("{API}/keyvalueclusters"), list(json!([self.cluster])));
        self.server.insert(&format!("{API}/keyvalueusers"), list(json!(self.users)));
        reconcile_users(&self.operator).await;
        for (_, path, written) in self.server.writes() {
            let user = self.users.iter_mut().find(|user| {
                let metadata = &user["metadata"];
                let (namespace, name) =
                    (metadata["namespace"].as_str().unwrap(), metadata["name"].as_str().unwrap());
                path == format!("{API}/namespaces/{namespace}/keyvalueusers/{name}/status")
            });
            if let Some(user) = user {
                user["status"] = written["status"].clone();
            }
        }
        let reason =
            |user: &Value| user["status"]["conditions"][0]["reason"].as_str().unwrap_or_default().to_owned();
        self.users.iter().map(reason).collect()
    }

    pub fn secret_entry(&self, path: &str, key: &str) -> String {
        let value = self.server.get(path)["data"][key].take();
        let value: Option<ByteString> = serde_json::from_value(value).unwrap();
        String::from_utf8(value.unwrap_or_default().0).unwrap()
    }

    fn password(&self, namespace: &str, name: &str) -> String {
        self.secret_entry(&format!("/api/v1/namespaces/{namespace}/secrets/{name}-kvuser"), "password")
    }

    fn has_secret(&self, namespace: &str, name: &str) -> bool {
        let path = format!("/api/v1/namespaces/{namespace}/secrets");
        self.server
            .writes()
            .iter()
            .any(|(_, written, secret)| *written == path && secret["metadata"]["name"] == format!("{name}-kvuser"))
    }

    /// Simulates nodes loading the users file, and returns the lines of its users. The nodes reject the rule `+nonsense`.
    pub fn load_on_nodes(&self) -> String {
        let file = self.secret_entry(NODES_SECRET, "users.acl");
        let rejected = file.lines().filter(|line| line.contains("+nonsense"));
        let rejected = rejected.map(|line| (line.split(' ').nth(1).unwrap().to_owned(), "+nonsense".to_owned()));
        let loaded =
            LoadedUsers { file_hash: Some(sha256(&file)), rejected: rejected.collect::<BTreeMap<_, _>>() };
        let cluster: KeyValueCluster = serde_json::from_value(self.cluster.clone()).unwrap();
        self.operator.record_loaded_users(&cluster, loaded);
        file.split_inclusive('\n').filter(|line| line.starts_with("user ")).collect()
    }
}

#[tokio::test]
async fn only_users_that_the_cluster_admits_get_permissions() {
    let mut fixture = Fixture::new();
    fixture.add_user("stores", "admin", "~* &* +@all");
    fixture.add_user("team-a", "shop", "~shop:* +@all");
    fixture.add_user("team-a", "greedy", "~* +@all");
    fixture.add_user("team-b", "shop", "~shop:* +@all");
    fixture.add_user("stores", "lost", "~* +@all");
    fixture.users[4]["spec"]["cluster"]["name"] = json!("gone");
    let rejected = ["RulesRefused", "NotAllowed", "NoCluster"];
    assert_eq!(fixture.reconcile().await, [&["Pending", "Pending"], &rejected[..]].concat());
    let file = fixture.load_on_nodes();
    assert_eq!(fixture.reconcile().await, [&["InForce", "InForce"], &rejected[..]].concat());
    let (admin, shop) = (fixture.password("stores", "admin"), fixture.password("team-a", "shop"));
    assert_eq!(
        file,
        format!(
            "user stores.admin on ~* &* +@all #{}\nuser team-a.shop on ~shop:* +@all -@admin -flushall -flushdb -function -script|flush #{}\n",
            sha256(&admin),
            sha256(&shop)
        )
    );
    assert_eq!(fixture.secret_entry(NODES_SECRET, "users.acl"), format!("{file}namespace team-a team-a shop:\n"));
    assert!(!file.contains(&shop), "nodes get only password hashes");
    for (namespace, name) in [("team-a", "greedy"), ("team-b", "shop"), ("stores", "lost")] {
        assert!(!fixture.has_secret(namespace, name), "{namespace}/{name}");
    }
    let secret = "/api/v1/namespaces/team-a/secrets/shop-kvuser";
    let url = format!("redis://team-a.shop:{shop}@demo.stores.svc:6379");
    assert_eq!(
        [fixture.secret_entry(secret, "REDIS_URL"), fixture.secret_entry(secret, "ca.crt")],
        [url, "authorities".to_owned()]
    );

    let writes = fixture.server.writes().len();
    fixture.reconcile().await;
    assert_eq!(fixture.server.writes().len(), writes, "nothing has changed");
    fixture.cluster["spec"]["auth"]["namespaces"] = json!([]);
    assert_eq!(fixture.reconcile().await[1], "NotAllowed");
    assert!(!fixture.load_on_nodes().contains("team-a"));
}

#[tokio::test]
async fn users_of_a_paused_cluster_are_not_changed() {
    let mut fixture = Fixture::new();
    fixture.add_user("stores", "old", "~* +@all");
    fixture.reconcile().await;
    let file = fixture.load_on_nodes();
    fixture.reconcile().await;
    fixture.cluster["spec"]["paused"] = json!(true);
    fixture.add_user("stores", "new", "~* +@all");
    assert_eq!(fixture.reconcile().await, ["InForce", "Paused"]);
    assert!(fixture.load_on_nodes() == file && !fixture.has_secret("stores", "new"));
    fixture.cluster["spec"]["paused"] = json!(false);
    assert_eq!(fixture.reconcile().await, ["InForce", "Pending"]);
    assert!(fixture.load_on_nodes().contains("stores.new"));
}

#[tokio::test]
async fn a_namespace_is_limited_to_its_databases() {
    let mut fixture = Fixture::new();
    fixture.cluster["spec"]["auth"]["namespaces"] = json!([{"name": "team-a", "databases": [3, 4]}]);
    for (name, rules) in
        [("all", "~* +@all"), ("one", "~* +@all db=4"), ("more", "~* db=4,5"), ("any", "db=3 alldbs")]
    {
        fixture.add_user("team-a", name, rules);
    }
    assert_eq!(fixture.reconcile().await, ["Pending", "Pending", "RulesRefused", "RulesRefused"]);
    let file = fixture.load_on_nodes();
    let lines: Vec<&str> = file.lines().collect();
    assert!(
        lines[0].starts_with("user team-a.all on ~* +@all db=3,4 -@admin -flushall -function -script|flush #"),
        "{file}"
    );
    assert!(lines[1].starts_with("user team-a.one on ~* +@all db=4 -@admin "), "{file}");
    assert!(
        fixture.secret_entry("/api/v1/namespaces/team-a/secrets/one-kvuser", "REDIS_URL").ends_with(":6379/4")
    );

    fixture.cluster["spec"]["auth"]["namespaces"][0]["databases"] = json!([4]);
    let cluster: KeyValueCluster = serde_json::from_value(fixture.cluster.clone()).unwrap();
    assert!(!is_permitted(&cluster, lines[0]) && is_permitted(&cluster, lines[1]));
    assert!(!is_permitted(&cluster, &lines[1].replace(" db=4", "")), "a line without `db=` grants all databases");
}

#[tokio::test]
async fn a_password_comes_from_the_users_own_secret() {
    let (mut fixture, own_secret) = (Fixture::new(), "/api/v1/namespaces/stores/secrets/own");
    fixture.add_user("stores", "app", "~* +@all");
    fixture.users[0]["spec"]["passwordFrom"] = json!({"secretName": "own"});
    assert_eq!(fixture.reconcile().await, ["NoPassword"]);
    let set_password = |fixture: &Fixture, password: &str| {
        fixture.server.insert(
            own_secret,
            json!({"metadata": {"name": "own"}, "data": {"password": ByteString(password.into())}}),
        );
    };
    set_password(&fixture, "p@ss word");
    fixture.reconcile().await;
    assert!(fixture.load_on_nodes().ends_with(&format!(" #{}\n", sha256("p@ss word"))));
    let url = fixture.secret_entry("/api/v1/namespaces/stores/secrets/app-kvuser", "REDIS_URL");
    assert_eq!(url, "redis://stores.app:p%40ss%20word@demo.stores.svc:6379");

    set_password(&fixture, "next");
    fixture.reconcile().await;
    let file = fixture.load_on_nodes();
    assert!(
        file.ends_with(&format!(" #{} #{}\n", sha256("next"), sha256("p@ss word"))),
        "both passwords work for a while: {file}"
    );
    fixture.server.remove(own_secret);
    assert_eq!(fixture.reconcile().await, ["NoPassword"]);
    let only_current = file.replace(&format!(" #{}", sha256("p@ss word")), "");
    assert_eq!((fixture.load_on_nodes(), fixture.password("stores", "app")), (only_current, "next".to_owned()));

    // Without its status, the user looks like a new user with the same name. Such a user does not inherit the password.
    fixture.users[0].as_object_mut().unwrap().remove("status");
    assert_eq!(fixture.reconcile().await, ["NoPassword"]);
    assert_eq!(fixture.load_on_nodes(), "");
}

#[tokio::test]
async fn secret_template_adds_entries_and_removes_only_the_entries_that_it_added() {
    let (mut fixture, secret) = (Fixture::new(), "/api/v1/namespaces/stores/secrets/app-kvuser");
    fixture.add_user("stores", "app", "~* +@all");
    fixture.users[0]["spec"]["secretTemplate"] = json!({
        "data": {"redis-password": "$(password)", "connection": "redis://$(user):$(urlPassword)@$(host):$(port)/1 $(other)", "user": "x"},
        "labels": {"team": "shop"}, "annotations": {"reload": "true"},
    });
    fixture.reconcile().await;
    let password = fixture.password("stores", "app");
    assert_eq!(fixture.secret_entry(secret, "redis-password"), password);
    assert_eq!(
        fixture.secret_entry(secret, "connection"),
        format!("redis://stores.app:{password}@demo.stores.svc:6379/1 $(other)")
    );
    let mut found = fixture.server.get(secret);
    assert_eq!(
        [&found["metadata"]["labels"]["team"], &found["metadata"]["annotations"]["reload"]],
        ["shop", "true"]
    );
    let writes = fixture.server.writes().len();
    fixture.reconcile().await;
    assert_eq!(fixture.server.writes().len(), writes, "nothing has changed");

    found["metadata"]["labels"]["of-another-tool"] = json!("stays");
    fixture.server.insert(secret, found);
    fixture.users[0]["spec"]["secretTemplate"] = json!(null);
    fixture.reconcile().await;
    let found = fixture.server.get(secret);
    assert_eq!(
        found["metadata"]["labels"],
        json!({"app.kubernetes.io/managed-by": "annulus-operator", "of-another-tool": "stays"})
    );
    assert!(found["metadata"]["annotations"].is_null() && found["data"]["connection"].is_null(), "{found}");
    assert_eq!(fixture.password("stores", "app"), password);
}

#[tokio::test]
async fn users_are_updated_and_deleted_independently() {
    let mut fixture = Fixture::new();
    fixture.add_user("stores", "one", "~one:* +@all");
    fixture.add_user("stores", "two", "~two:* +@all");
    fixture.reconcile().await;
    fixture.load_on_nodes();
    assert_eq!(fixture.reconcile().await, ["InForce", "InForce"]);

    // Deleting the Secret rotates the password. The old and the new password are both valid while applications restart.
    let (secret, first) = ("/api/v1/namespaces/stores/secrets/two-kvuser", fixture.password("stores", "two"));
    fixture.server.remove(secret);
    assert_eq!(fixture.reconcile().await, ["InForce", "Pending"], "the other user is unaffected");
    let second = fixture.password("stores", "two");
    assert_ne!(first, second);
    assert!(fixture.load_on_nodes().contains(&format!("#{} #{}\n", sha256(&second), sha256(&first))));
    assert_eq!(fixture.reconcile().await, ["InForce", "InForce"]);
    // The old password is dropped once the new Secret is five minutes old.
    let mut aged = fixture.server.get(secret);
    aged["metadata"]["creationTimestamp"] = json!("2026-01-01T00:00:00Z");
    fixture.server.insert(secret, aged);
    assert_eq!(
        fixture.reconcile().await,
        ["InForce", "InForce"],
        "dropping the old password does not affect readiness"
    );
    assert!(!fixture.load_on_nodes().contains(&sha256(&first)));

    fixture.users[1]["spec"]["rules"] = json!("~two:* +nonsense");
    fixture.users[1]["metadata"]["generation"] = json!(2);
    assert_eq!(fixture.reconcile().await, ["InForce", "Pending"]);
    fixture.load_on_nodes();
    assert_eq!(fixture.reconcile().await, ["InForce", "RefusedByNodes"]);

    fixture.users.clear();
    fixture.reconcile().await;
    assert_eq!(fixture.load_on_nodes(), "");
}

#[tokio::test]
async fn foreign_secrets_and_users_of_unreadable_namespaces_are_left_unchanged() {
    let mut fixture = Fixture::new();
    fixture.add_user("team-a", "shop", "~shop:* +@all");
    let foreign = json!({"metadata": {"name": "shop-kvuser", "resourceVersion": "1"}, "data": {}});
    let secret = "/api/v1/namespaces/team-a/secrets/shop-kvuser";
    fixture.server.insert(secret, foreign.clone());
    assert_eq!(fixture.reconcile().await, ["ObjectNotOwned"]);
    assert_eq!(fixture.server.get(secret), foreign);
    fixture.server.remove(secret);
    fixture.reconcile().await;
    let file = fixture.load_on_nodes();
    assert!(file.starts_with("user team-a.shop "));

    // The operator watches two namespaces, and listing the users of `team-a` fails because the response is malformed.
    fixture.operator.namespaces = ["stores".to_owned(), "team-a".to_owned()].into();
    let list = json!({"kind": "List", "apiVersion": "v1", "metadata": {}, "items": [fixture.cluster]});
    fixture.server.insert(&format!("{API}/namespaces/stores/keyvalueclusters"), list);
    fixture.server.insert(&format!("{API}/namespaces/team-a/keyvalueusers"), json!("no list"));
    reconcile_users(&fixture.operator).await;
    assert_eq!(fixture.load_on_nodes(), file);
    fixture.server.remove(&format!("{API}/namespaces/team-a/keyvalueusers"));
    reconcile_users(&fixture.operator).await;
    assert_eq!(fixture.load_on_nodes(), "", "there are no users any more");
}

/// Rules of about 4,000 characters.
pub fn long_rules() -> String {
    format!("~shop:{} +@all", "x".repeat(3980))
}

#[tokio::test]
async fn one_namespace_cannot_displace_the_users_of_another() {
    let mut fixture = Fixture::new();
    fixture.cluster["spec"]["auth"]["namespaces"].as_array_mut().unwrap().push(json!({"name": "team-b"}));
    for number in 0..66 {
        fixture.add_user("team-a", &format!("user-{number}"), "~shop:* +@all");
    }
    fixture.add_user("team-b", "web", &long_rules());
    fixture.reconcile().await;
    let before = fixture.load_on_nodes();
    for user in &mut fixture.users[..66] {
        user["spec"]["rules"] = json!(long_rules());
        user["metadata"]["generation"] = json!(2);
    }
    fixture.reconcile().await;
    let (after, reasons) = (fixture.load_on_nodes(), fixture.reconcile().await);
    assert_eq!([&reasons[0], &reasons[65], &reasons[66]], ["InForce", "TooManyUsers", "InForce"]);
    // The namespaces' quotas add up to 256 KiB.
    assert!(after.len() <= 256 << 10, "{} bytes", after.len());
    assert_eq!(after.lines().count(), 67, "no active user is dropped");
    let line_of = |file: &str, login: &str| file.lines().find(|line| line.contains(login)).unwrap().to_owned();
    for login in ["team-a.user-65 ", "team-b.web "] {
        assert_eq!(line_of(&after, login), line_of(&before, login));
    }

    // `team-b` still has room for a new user, but `team-a` does not. `user-65`, whose longer rules were rejected, can still rotate
    // its password.
    fixture.add_user("team-b", "new", &long_rules());
    fixture.add_user("team-a", "new", &long_rules());
    fixture.server.remove("/api/v1/namespaces/team-a/secrets/user-65-kvuser");
    fixture.reconcile().await;
    let (file, reasons) = (fixture.load_on_nodes(), fixture.reconcile().await);
    assert_eq!(reasons[67..], ["InForce", "TooManyUsers"]);
    assert!(line_of(&file, "team-a.user-65 ").contains(&sha256(&fixture.password("team-a", "user-65"))));
}

/// Restricting a user usually makes its line longer. If the quota rejected that change, the user would keep the revoked permissions.
#[tokio::test]
async fn a_namespace_that_has_used_its_quota_can_still_restrict_a_user() {
    let mut fixture = Fixture::new();
    fixture.add_user("team-a", "shop", "~shop:* +@all");
    (0..50).for_each(|number| fixture.add_user("team-a", &format!("long-{number}"), &long_rules()));
    (0..50).for_each(|number| fixture.add_user("team-a", &format!("short-{number}"), "~shop:* +@all"));
    assert_eq!(fixture.reconcile().await.last().unwrap(), "TooManyUsers");
    let restricted = format!("~shop:orders:* +@all{}", " -@dangerous -@scripting -@pubsub -del -unlink".repeat(4));
    fixture.users[0]["spec"]["rules"] = json!(restricted);
    fixture.users[0]["metadata"]["generation"] = json!(2);
    fixture.reconcile().await;
    assert!(fixture.load_on_nodes().contains(&format!("team-a.shop on {restricted} ")));
    let reasons = fixture.reconcile().await;
    assert_eq!([&reasons[0], &reasons[100]], ["InForce", "TooManyUsers"]);
}

#[tokio::test]
async fn a_user_is_revoked_when_its_deletion_starts() {
    let mut fixture = Fixture::new();
    fixture.add_user("team-a", "shop", "~shop:* +@all");
    fixture.reconcile().await;
    assert!(fixture.load_on_nodes().contains("team-a.shop"));
    fixture.users[0]["metadata"]["finalizers"] = json!(["example.com/hold"]);
    fixture.users[0]["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    assert_eq!(fixture.reconcile().await, ["Terminating"]);
    assert_eq!(fixture.load_on_nodes(), "");
}

/// Simulates a restore by Velero, which removes owner references and gives the user a new UID.
#[tokio::test]
async fn a_secret_without_an_owner_is_adopted_with_its_password() {
    let mut fixture = Fixture::new();
    fixture.add_user("team-a", "shop", "~shop:* +@all");
    fixture.reconcile().await;
    let (file, password) = (fixture.load_on_nodes(), fixture.password("team-a", "shop"));
    let path = "/api/v1/namespaces/team-a/secrets/shop-kvuser";
    let mut restored = fixture.server.get(path);
    restored["metadata"]["ownerReferences"].take();
    restored["metadata"]["labels"]["velero.io/restore-name"] = json!("one");
    fixture.server.insert(path, restored.clone());
    fixture.users[0]["metadata"]["uid"] = json!("restored");
    assert_eq!(fixture.reconcile().await, ["InForce"]);
    assert_eq!((fixture.load_on_nodes(), fixture.password("team-a", "shop")), (file, password));
    let adopted = fixture.server.get(path);
    assert_eq!(adopted["metadata"]["ownerReferences"][0]["uid"], "restored");
    assert_eq!(adopted["metadata"]["labels"], restored["metadata"]["labels"]);

    // A Secret that names a different user is not adopted, even if it has the operator's label.
    restored["data"]["user"] = json!(ByteString(b"team-b.shop".to_vec()));
    fixture.server.insert(path, restored.clone());
    assert_eq!(fixture.reconcile().await, ["ObjectNotOwned"]);
    assert_eq!(fixture.server.get(path), restored);
}

fn user(namespace: &str, rules: &str) -> KeyValueUser {
    serde_json::from_value(json!({
        "apiVersion": "annulus.dev/v1alpha1", "kind": "KeyValueUser",
        "metadata": {"name": "shop", "namespace": namespace},
        "spec": {"cluster": {"name": "demo", "namespace": "stores"}, "rules": rules},
    }))
    .unwrap()
}

/// Returns a cluster in the namespace `stores` that admits two other namespaces: one without limits, and one with a key prefix.
fn cluster() -> KeyValueCluster {
    let namespaces = json!([{"name": "unlimited"}, {"name": "prefixed", "keyPrefix": "shop:"}]);
    let cluster = json!({
        "apiVersion": "annulus.dev/v1alpha1", "kind": "KeyValueCluster",
        "metadata": {"name": "demo", "namespace": "stores"}, "spec": {"auth": {"namespaces": namespaces}},
    });
    serde_json::from_value(cluster).unwrap()
}

/// Returns the rules that the operator writes for a user of `cluster()` in `namespace` who requests the rules `text`.
fn effective_rules(namespace: &str, text: &str) -> Result<String, UserNotReady> {
    rules(&cluster(), &user(namespace, text))
}

/// `is_permitted` needs only the cluster's spec and an existing line of the users file. The operator can therefore revoke
/// permissions even while it cannot read a namespace's users or their Secrets.
#[test]
fn no_user_keeps_permissions_that_the_cluster_has_revoked() {
    // `#1` and `#2` stand for password hashes.
    let line_of = |namespace: &str, text: &str| format!("user {namespace}.shop on {text} #1 #2");
    let effective = effective_rules("prefixed", "~shop:* +@all").unwrap();
    for (namespace, text) in [("stores", "~* +@all"), ("unlimited", "~* +@all"), ("prefixed", &effective)] {
        assert!(is_permitted(&cluster(), &line_of(namespace, text)), "{namespace}");
    }
    // The last case has the right prefix, but lacks the restrictions that the operator appends, such as `-flushall`.
    for (namespace, text) in [("other", "~* +@all"), ("prefixed", "~* +@all"), ("prefixed", "~shop:* +@all")] {
        assert!(!is_permitted(&cluster(), &line_of(namespace, text)), "{namespace} {text}");
    }
    assert_eq!(with_rules(&line_of("unlimited", "~* +@all"), "~a"), line_of("unlimited", "~a"));
}

#[test]
fn only_listed_namespaces_get_permissions() {
    for namespace in ["stores", "unlimited"] {
        assert_eq!(effective_rules(namespace, "allkeys\n +@all ").unwrap(), "allkeys +@all");
    }
    assert!(matches!(effective_rules("other", "~* +@all"), Err(UserNotReady::NotAllowed { .. })));
}

#[test]
fn users_are_restricted_to_the_key_prefix_of_their_namespace() {
    let effective = effective_rules("prefixed", "~shop:* %R~shop:a %rw~shop: &shop:* resetkeys +@all").unwrap();
    let expected =
        "~shop:* %R~shop:a %rw~shop: &shop:* resetkeys +@all -@admin -flushall -flushdb -function -script|flush";
    assert_eq!(effective, expected);
    for rule in ["~*", "~", "~sho*", "~[s]hop:", "%R~*", "%W~x", "&*", "allkeys", "AllChannels"] {
        assert!(matches!(effective_rules("prefixed", rule), Err(UserNotReady::Prefix { .. })), "{rule}");
    }
}

#[test]
fn rules_may_cover_only_keys_channels_and_commands() {
    for rule in
        ["on", "off", "nopass", ">secret", "#12", "resetpass", "reset", "(~x)", "%R", "~x\nuser default nopass"]
    {
        assert_eq!(effective_rules("stores", rule), Err(UserNotReady::UnsupportedRule), "{rule}");
    }
}

/// The overlap is the 300 seconds after a new password is set.
#[test]
fn previous_password_stays_valid_during_the_overlap() {
    let (user, at) = (user("a", ""), |second| Timestamp::from_second(second).unwrap());
    let line_for = |password: &str, set_at, previous_line: Option<&str>, now| {
        acl_line(&user, "~* +@all", password, at(set_at), previous_line, at(now))
    };
    let first = line_for("first", 0, None, 0);
    assert_eq!(first, format!("user a.shop on ~* +@all #{}", sha256("first")));
    assert_eq!(line_for("first", 0, Some(&first), 1), first);
    let second = line_for("second", 1000, Some(&first), 1000);
    assert_eq!(second, format!("user a.shop on ~* +@all #{} #{}", sha256("second"), sha256("first")));
    assert_eq!(line_for("second", 1000, Some(&second), 1299), second);
    let second_only = line_for("second", 1000, Some(&second), 1300);
    assert_eq!(second_only, format!("user a.shop on ~* +@all #{}", sha256("second")));
    assert!(has_same_access(&second, &second_only) && !has_same_access(&first, &second));
    let third = line_for("third", 1100, Some(&second), 1100);
    assert!(third.ends_with(&format!("#{} #{}", sha256("third"), sha256("second"))), "{third}");
}
