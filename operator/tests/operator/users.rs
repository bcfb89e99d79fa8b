//! Tests how `KeyValueUser`s are reconciled into Secrets, the nodes' users file and statuses. The tests simulate the nodes.

use crate::fake_api::{ApiServer, UID, owner};
use annulus_operator::build::{Defaults, sha256};
use annulus_operator::controller::Operator;
use annulus_operator::controller::look_after_users;
use annulus_operator::crd::{KeyValueCluster, KeyValueUser};
use annulus_operator::metrics::Metrics;
use annulus_operator::users::line::{is_let_in, is_same, line, rules, with_rules};
use annulus_operator::users::{InForce, NotReady};
use k8s_openapi::ByteString;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const API: &str = "/apis/annulus.dev/v1alpha1";
const PEERS: &str = "/api/v1/namespaces/stores/secrets/demo-peers";

struct Stage {
    server: ApiServer,
    operator: Operator,
    cluster: Value,
    users: Vec<Value>,
}

impl Stage {
    /// Creates the cluster `demo` in the namespace `stores`, which admits users from `team-a`.
    fn new() -> Self {
        let server = ApiServer::default();
        let namespaces = json!([{"name": "team-a", "keyPrefix": "shop:"}]);
        let cluster = json!({
            "apiVersion": "annulus.dev/v1alpha1", "kind": "KeyValueCluster",
            "metadata": {"name": "demo", "namespace": "stores", "uid": UID}, "spec": {"auth": {"namespaces": namespaces}},
        });
        let metadata = json!({"name": "demo-peers", "resourceVersion": "1", "ownerReferences": [owner("KeyValueCluster", UID)]});
        let authorities = ByteString(b"authorities".to_vec());
        server.insert(PEERS, json!({"metadata": metadata, "data": {"ca.crt": authorities}}));
        let (timeout, metrics) = (Duration::from_millis(100), Arc::new(Metrics::default()));
        let operator = Operator::new(server.client(), timeout, Defaults::default(), metrics);
        Self { server, operator, cluster, users: Vec::new() }
    }

    fn add(&mut self, namespace: &str, name: &str, rules: &str) {
        self.users.push(json!({
            "apiVersion": "annulus.dev/v1alpha1", "kind": "KeyValueUser",
            "metadata": {"name": name, "namespace": namespace, "uid": format!("{namespace}/{name}"), "generation": 1},
            "spec": {"cluster": {"name": "demo", "namespace": "stores"}, "rules": rules},
        }));
    }

    /// Reconciles all users, and returns the reason of each one's condition.
    async fn look(&mut self) -> Vec<String> {
        let list = |items: Value| json!({"kind": "List", "apiVersion": "v1", "metadata": {}, "items": items});
        self.server.insert(&format!("{API}/keyvalueclusters"), list(json!([self.cluster])));
        self.server.insert(&format!("{API}/keyvalueusers"), list(json!(self.users)));
        look_after_users(&self.operator).await;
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

    /// Returns an entry of a Secret.
    fn read(&self, path: &str, key: &str) -> String {
        let value = self.server.get(path)["data"][key].take();
        let value: Option<ByteString> = serde_json::from_value(value).unwrap();
        String::from_utf8(value.unwrap_or_default().0).unwrap()
    }

    fn password(&self, namespace: &str, name: &str) -> String {
        self.read(&format!("/api/v1/namespaces/{namespace}/secrets/{name}-kvuser"), "password")
    }

    fn has_secret(&self, namespace: &str, name: &str) -> bool {
        let path = format!("/api/v1/namespaces/{namespace}/secrets");
        self.server
            .writes()
            .iter()
            .any(|(_, written, secret)| *written == path && secret["metadata"]["name"] == format!("{name}-kvuser"))
    }

    /// Simulates nodes loading the users file, and returns the file. They reject the rule `+nonsense`.
    fn nodes_read(&self) -> String {
        let file = self.read(PEERS, "users.acl");
        let refused = file.lines().filter(|line| line.contains("+nonsense"));
        let refused = refused.map(|line| (line.split(' ').nth(1).unwrap().to_owned(), "+nonsense".to_owned()));
        let in_force = InForce { file: Some(sha256(&file)), refused: refused.collect::<BTreeMap<_, _>>() };
        let cluster: KeyValueCluster = serde_json::from_value(self.cluster.clone()).unwrap();
        self.operator.note_users(&cluster, in_force);
        file
    }
}

#[tokio::test]
async fn only_users_that_the_cluster_admits_get_permissions() {
    let mut stage = Stage::new();
    stage.add("stores", "admin", "~* &* +@all");
    stage.add("team-a", "shop", "~shop:* +@all");
    stage.add("team-a", "greedy", "~* +@all");
    stage.add("team-b", "shop", "~shop:* +@all");
    stage.add("stores", "lost", "~* +@all");
    stage.users[4]["spec"]["cluster"]["name"] = json!("gone");
    let refused = ["RulesRefused", "NotAllowed", "NoCluster"];
    assert_eq!(stage.look().await, [&["Pending", "Pending"], &refused[..]].concat());
    let file = stage.nodes_read();
    assert_eq!(stage.look().await, [&["InForce", "InForce"], &refused[..]].concat());
    let (admin, shop) = (stage.password("stores", "admin"), stage.password("team-a", "shop"));
    assert_eq!(
        file,
        format!(
            "user stores.admin on ~* &* +@all #{}\nuser team-a.shop on ~shop:* +@all -@admin -flushall -flushdb -function -script|flush #{}\n",
            sha256(&admin),
            sha256(&shop)
        )
    );
    assert!(!file.contains(&shop), "nodes get hashes alone");
    for (namespace, name) in [("team-a", "greedy"), ("team-b", "shop"), ("stores", "lost")] {
        assert!(!stage.has_secret(namespace, name), "{namespace}/{name}");
    }
    let secret = "/api/v1/namespaces/team-a/secrets/shop-kvuser";
    let url = format!("redis://team-a.shop:{shop}@demo.stores.svc:6379");
    assert_eq!([stage.read(secret, "REDIS_URL"), stage.read(secret, "ca.crt")], [url, "authorities".to_owned()]);

    let writes = stage.server.writes().len();
    stage.look().await;
    assert_eq!(stage.server.writes().len(), writes, "nothing has changed");
    stage.cluster["spec"]["auth"]["namespaces"] = json!([]);
    assert_eq!(stage.look().await[1], "NotAllowed");
    assert!(!stage.nodes_read().contains("team-a"));
}

#[tokio::test]
async fn users_of_a_paused_cluster_are_not_changed() {
    let mut stage = Stage::new();
    stage.add("stores", "old", "~* +@all");
    stage.look().await;
    let file = stage.nodes_read();
    stage.look().await;
    stage.cluster["spec"]["paused"] = json!(true);
    stage.add("stores", "new", "~* +@all");
    assert_eq!(stage.look().await, ["InForce", "Paused"]);
    assert!(stage.nodes_read() == file && !stage.has_secret("stores", "new"));
    stage.cluster["spec"]["paused"] = json!(false);
    assert_eq!(stage.look().await, ["InForce", "Pending"]);
    assert!(stage.nodes_read().contains("stores.new"));
}

#[tokio::test]
async fn a_namespace_is_limited_to_its_databases() {
    let mut stage = Stage::new();
    stage.cluster["spec"]["auth"]["namespaces"] = json!([{"name": "team-a", "databases": [3, 4]}]);
    for (name, rules) in
        [("all", "~* +@all"), ("one", "~* +@all db=4"), ("more", "~* db=4,5"), ("any", "db=3 alldbs")]
    {
        stage.add("team-a", name, rules);
    }
    assert_eq!(stage.look().await, ["Pending", "Pending", "RulesRefused", "RulesRefused"]);
    let file = stage.nodes_read();
    let lines: Vec<&str> = file.lines().collect();
    assert!(
        lines[0].starts_with("user team-a.all on ~* +@all db=3,4 -@admin -flushall -function -script|flush #"),
        "{file}"
    );
    assert!(lines[1].starts_with("user team-a.one on ~* +@all db=4 -@admin "), "{file}");
    assert!(stage.read("/api/v1/namespaces/team-a/secrets/one-kvuser", "REDIS_URL").ends_with(":6379/4"));

    stage.cluster["spec"]["auth"]["namespaces"][0]["databases"] = json!([4]);
    let cluster: KeyValueCluster = serde_json::from_value(stage.cluster.clone()).unwrap();
    assert!(!is_let_in(&cluster, lines[0]) && is_let_in(&cluster, lines[1]));
    assert!(!is_let_in(&cluster, &lines[1].replace(" db=4", "")), "it has all databases");
}

#[tokio::test]
async fn a_password_comes_from_the_users_own_secret() {
    let (mut stage, own) = (Stage::new(), "/api/v1/namespaces/stores/secrets/own");
    stage.add("stores", "app", "~* +@all");
    stage.users[0]["spec"]["passwordFrom"] = json!({"secretName": "own"});
    assert_eq!(stage.look().await, ["NoPassword"]);
    let set = |stage: &Stage, password: &str| {
        stage
            .server
            .insert(own, json!({"metadata": {"name": "own"}, "data": {"password": ByteString(password.into())}}));
    };
    set(&stage, "p@ss word");
    stage.look().await;
    assert!(stage.nodes_read().ends_with(&format!(" #{}\n", sha256("p@ss word"))));
    let url = stage.read("/api/v1/namespaces/stores/secrets/app-kvuser", "REDIS_URL");
    assert_eq!(url, "redis://stores.app:p%40ss%20word@demo.stores.svc:6379");

    set(&stage, "next");
    stage.look().await;
    let file = stage.nodes_read();
    assert!(
        file.ends_with(&format!(" #{} #{}\n", sha256("next"), sha256("p@ss word"))),
        "both work for a while: {file}"
    );
    stage.server.remove(own);
    assert_eq!(stage.look().await, ["NoPassword"]);
    let only_current = file.replace(&format!(" #{}", sha256("p@ss word")), "");
    assert_eq!((stage.nodes_read(), stage.password("stores", "app")), (only_current, "next".to_owned()));

    // A new user with the same name does not inherit the password.
    stage.users[0].as_object_mut().unwrap().remove("status");
    assert_eq!(stage.look().await, ["NoPassword"]);
    assert_eq!(stage.nodes_read(), "");
}

#[tokio::test]
async fn secret_template_adds_entries_and_removes_only_its_own() {
    let (mut stage, secret) = (Stage::new(), "/api/v1/namespaces/stores/secrets/app-kvuser");
    stage.add("stores", "app", "~* +@all");
    stage.users[0]["spec"]["secretTemplate"] = json!({
        "data": {"redis-password": "$(password)", "connection": "redis://$(user):$(urlPassword)@$(host):$(port)/1 $(other)", "user": "x"},
        "labels": {"team": "shop"}, "annotations": {"reload": "true"},
    });
    stage.look().await;
    let password = stage.password("stores", "app");
    assert_eq!(stage.read(secret, "redis-password"), password);
    assert_eq!(
        stage.read(secret, "connection"),
        format!("redis://stores.app:{password}@demo.stores.svc:6379/1 $(other)")
    );
    let mut found = stage.server.get(secret);
    assert_eq!(
        [&found["metadata"]["labels"]["team"], &found["metadata"]["annotations"]["reload"]],
        ["shop", "true"]
    );
    let writes = stage.server.writes().len();
    stage.look().await;
    assert_eq!(stage.server.writes().len(), writes, "nothing has changed");

    found["metadata"]["labels"]["of-another-tool"] = json!("stays");
    stage.server.insert(secret, found);
    stage.users[0]["spec"]["secretTemplate"] = json!(null);
    stage.look().await;
    let found = stage.server.get(secret);
    assert_eq!(
        found["metadata"]["labels"],
        json!({"app.kubernetes.io/managed-by": "annulus-operator", "of-another-tool": "stays"})
    );
    assert!(found["metadata"]["annotations"].is_null() && found["data"]["connection"].is_null(), "{found}");
    assert_eq!(stage.password("stores", "app"), password);
}

#[tokio::test]
async fn users_are_updated_and_deleted_independently() {
    let mut stage = Stage::new();
    stage.add("stores", "one", "~one:* +@all");
    stage.add("stores", "two", "~two:* +@all");
    stage.look().await;
    stage.nodes_read();
    assert_eq!(stage.look().await, ["InForce", "InForce"]);

    // Rotate a password: both are valid while applications restart.
    let (secret, first) = ("/api/v1/namespaces/stores/secrets/two-kvuser", stage.password("stores", "two"));
    stage.server.remove(secret);
    assert_eq!(stage.look().await, ["InForce", "Pending"], "the other one is as it was");
    let second = stage.password("stores", "two");
    assert_ne!(first, second);
    assert!(stage.nodes_read().contains(&format!("#{} #{}\n", sha256(&second), sha256(&first))));
    assert_eq!(stage.look().await, ["InForce", "InForce"]);
    let mut aged = stage.server.get(secret);
    aged["metadata"]["creationTimestamp"] = json!("2026-01-01T00:00:00Z");
    stage.server.insert(secret, aged);
    assert_eq!(stage.look().await, ["InForce", "InForce"], "what is taken away is of no use any more");
    assert!(!stage.nodes_read().contains(&sha256(&first)));

    stage.users[1]["spec"]["rules"] = json!("~two:* +nonsense");
    stage.users[1]["metadata"]["generation"] = json!(2);
    assert_eq!(stage.look().await, ["InForce", "Pending"]);
    stage.nodes_read();
    assert_eq!(stage.look().await, ["InForce", "RefusedByNodes"]);

    stage.users.clear();
    stage.look().await;
    assert_eq!(stage.nodes_read(), "");
}

#[tokio::test]
async fn foreign_secrets_and_users_of_unreadable_namespaces_are_left_unchanged() {
    let mut stage = Stage::new();
    stage.add("team-a", "shop", "~shop:* +@all");
    let foreign = json!({"metadata": {"name": "shop-kvuser", "resourceVersion": "1"}, "data": {}});
    let secret = "/api/v1/namespaces/team-a/secrets/shop-kvuser";
    stage.server.insert(secret, foreign.clone());
    assert_eq!(stage.look().await, ["ObjectNotOwned"]);
    assert_eq!(stage.server.get(secret), foreign);
    stage.server.remove(secret);
    stage.look().await;
    let file = stage.nodes_read();
    assert!(file.starts_with("user team-a.shop "));

    // One of two namespaces cannot be read.
    stage.operator.namespaces = ["stores".to_owned(), "team-a".to_owned()].into();
    let list = json!({"kind": "List", "apiVersion": "v1", "metadata": {}, "items": [stage.cluster]});
    stage.server.insert(&format!("{API}/namespaces/stores/keyvalueclusters"), list);
    stage.server.insert(&format!("{API}/namespaces/team-a/keyvalueusers"), json!("no list"));
    look_after_users(&stage.operator).await;
    assert_eq!(stage.nodes_read(), file);
    stage.server.remove(&format!("{API}/namespaces/team-a/keyvalueusers"));
    look_after_users(&stage.operator).await;
    assert_eq!(stage.nodes_read(), "", "there are no users any more");
}

/// Rules of about 4,000 characters.
fn long_rules() -> String {
    format!("~shop:{} +@all", "x".repeat(3980))
}

#[tokio::test]
async fn one_namespace_cannot_displace_the_users_of_another() {
    let mut stage = Stage::new();
    stage.cluster["spec"]["auth"]["namespaces"].as_array_mut().unwrap().push(json!({"name": "team-b"}));
    for number in 0..66 {
        stage.add("team-a", &format!("user-{number}"), "~shop:* +@all");
    }
    stage.add("team-b", "web", &long_rules());
    stage.look().await;
    let before = stage.nodes_read();
    for user in &mut stage.users[..66] {
        user["spec"]["rules"] = json!(long_rules());
        user["metadata"]["generation"] = json!(2);
    }
    stage.look().await;
    let (after, reasons) = (stage.nodes_read(), stage.look().await);
    assert_eq!([&reasons[0], &reasons[65], &reasons[66]], ["InForce", "TooManyUsers", "InForce"]);
    assert!(after.len() <= 256 << 10, "{} bytes", after.len());
    assert_eq!(after.lines().count(), 67, "no user in force is dropped");
    let line_of = |file: &str, login: &str| file.lines().find(|line| line.contains(login)).unwrap().to_owned();
    for login in ["team-a.user-65 ", "team-b.web "] {
        assert_eq!(line_of(&after, login), line_of(&before, login));
    }

    // The other namespace still has its share, and a rejected user can still rotate its password.
    stage.add("team-b", "new", &long_rules());
    stage.add("team-a", "new", &long_rules());
    stage.server.remove("/api/v1/namespaces/team-a/secrets/user-65-kvuser");
    stage.look().await;
    let (file, reasons) = (stage.nodes_read(), stage.look().await);
    assert_eq!(reasons[67..], ["InForce", "TooManyUsers"]);
    assert!(line_of(&file, "team-a.user-65 ").contains(&sha256(&stage.password("team-a", "user-65"))));
}

/// A restriction usually makes the rules longer.
#[tokio::test]
async fn a_namespace_that_has_used_its_quota_can_still_restrict_a_user() {
    let mut stage = Stage::new();
    stage.add("team-a", "shop", "~shop:* +@all");
    (0..50).for_each(|number| stage.add("team-a", &format!("long-{number}"), &long_rules()));
    (0..50).for_each(|number| stage.add("team-a", &format!("short-{number}"), "~shop:* +@all"));
    assert_eq!(stage.look().await.last().unwrap(), "TooManyUsers");
    let restricted = format!("~shop:orders:* +@all{}", " -@dangerous -@scripting -@pubsub -del -unlink".repeat(4));
    stage.users[0]["spec"]["rules"] = json!(restricted);
    stage.users[0]["metadata"]["generation"] = json!(2);
    stage.look().await;
    assert!(stage.nodes_read().contains(&format!("team-a.shop on {restricted} ")));
    let reasons = stage.look().await;
    assert_eq!([&reasons[0], &reasons[100]], ["InForce", "TooManyUsers"]);
}

#[tokio::test]
async fn a_user_is_revoked_when_its_deletion_starts() {
    let mut stage = Stage::new();
    stage.add("team-a", "shop", "~shop:* +@all");
    stage.look().await;
    assert!(stage.nodes_read().contains("team-a.shop"));
    stage.users[0]["metadata"]["finalizers"] = json!(["example.com/hold"]);
    stage.users[0]["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    assert_eq!(stage.look().await, ["Terminating"]);
    assert_eq!(stage.nodes_read(), "");
}

/// Simulates a restore by Velero, which removes owner references and gives the user a new UID.
#[tokio::test]
async fn a_secret_without_an_owner_is_adopted_with_its_password() {
    let mut stage = Stage::new();
    stage.add("team-a", "shop", "~shop:* +@all");
    stage.look().await;
    let (file, password) = (stage.nodes_read(), stage.password("team-a", "shop"));
    let path = "/api/v1/namespaces/team-a/secrets/shop-kvuser";
    let mut restored = stage.server.get(path);
    restored["metadata"]["ownerReferences"].take();
    restored["metadata"]["labels"]["velero.io/restore-name"] = json!("one");
    stage.server.insert(path, restored.clone());
    stage.users[0]["metadata"]["uid"] = json!("restored");
    assert_eq!(stage.look().await, ["InForce"]);
    assert_eq!((stage.nodes_read(), stage.password("team-a", "shop")), (file, password));
    let adopted = stage.server.get(path);
    assert_eq!(adopted["metadata"]["ownerReferences"][0]["uid"], "restored");
    assert_eq!(adopted["metadata"]["labels"], restored["metadata"]["labels"]);

    // The Secret of another login is not adopted, even with the operator's label.
    restored["data"]["user"] = json!(ByteString(b"team-b.shop".to_vec()));
    stage.server.insert(path, restored.clone());
    assert_eq!(stage.look().await, ["ObjectNotOwned"]);
    assert_eq!(stage.server.get(path), restored);
}

fn user(namespace: &str, rules: &str) -> KeyValueUser {
    serde_json::from_value(json!({
        "apiVersion": "annulus.dev/v1alpha1", "kind": "KeyValueUser",
        "metadata": {"name": "shop", "namespace": namespace},
        "spec": {"cluster": {"name": "demo", "namespace": "stores"}, "rules": rules},
    }))
    .unwrap()
}

fn cluster() -> KeyValueCluster {
    let namespaces = json!([{"name": "free"}, {"name": "kept", "keyPrefix": "shop:"}]);
    let cluster = json!({
        "apiVersion": "annulus.dev/v1alpha1", "kind": "KeyValueCluster",
        "metadata": {"name": "demo", "namespace": "stores"}, "spec": {"auth": {"namespaces": namespaces}},
    });
    serde_json::from_value(cluster).unwrap()
}

fn rules_of(namespace: &str, text: &str) -> Result<String, NotReady> {
    rules(&cluster(), &user(namespace, text))
}

/// This must hold even while a namespace's users or their Secrets cannot be read.
#[test]
fn no_user_keeps_permissions_that_the_cluster_has_revoked() {
    let line_of = |namespace: &str, text: &str| format!("user {namespace}.shop on {text} #1 #2");
    let kept = rules_of("kept", "~shop:* +@all").unwrap();
    for (namespace, text) in [("stores", "~* +@all"), ("free", "~* +@all"), ("kept", &kept)] {
        assert!(is_let_in(&cluster(), &line_of(namespace, text)), "{namespace}");
    }
    for (namespace, text) in [("other", "~* +@all"), ("kept", "~* +@all"), ("kept", "~shop:* +@all")] {
        assert!(!is_let_in(&cluster(), &line_of(namespace, text)), "{namespace} {text}");
    }
    assert_eq!(with_rules(&line_of("free", "~* +@all"), "~a"), line_of("free", "~a"));
}

#[test]
fn only_listed_namespaces_get_permissions() {
    for namespace in ["stores", "free"] {
        assert_eq!(rules_of(namespace, "allkeys\n +@all ").unwrap(), "allkeys +@all");
    }
    assert!(matches!(rules_of("other", "~* +@all"), Err(NotReady::NotAllowed { .. })));
}

#[test]
fn users_are_restricted_to_the_key_prefix_of_their_namespace() {
    let kept = rules_of("kept", "~shop:* %R~shop:a %rw~shop: &shop:* resetkeys +@all").unwrap();
    let expected =
        "~shop:* %R~shop:a %rw~shop: &shop:* resetkeys +@all -@admin -flushall -flushdb -function -script|flush";
    assert_eq!(kept, expected);
    for rule in ["~*", "~", "~sho*", "~[s]hop:", "%R~*", "%W~x", "&*", "allkeys", "AllChannels"] {
        assert!(matches!(rules_of("kept", rule), Err(NotReady::Prefix { .. })), "{rule}");
    }
}

#[test]
fn rules_may_cover_only_keys_channels_and_commands() {
    for rule in
        ["on", "off", "nopass", ">secret", "#12", "resetpass", "reset", "(~x)", "%R", "~x\nuser default nopass"]
    {
        assert_eq!(rules_of("stores", rule), Err(NotReady::NoRule), "{rule}");
    }
}

#[test]
fn previous_password_stays_valid_during_the_overlap() {
    let (user, at) = (user("a", ""), |second| Timestamp::from_second(second).unwrap());
    let told = |password: &str, set_at, before: Option<&str>, now| {
        line(&user, "~* +@all", password, at(set_at), before, at(now))
    };
    let first = told("first", 0, None, 0);
    assert_eq!(first, format!("user a.shop on ~* +@all #{}", sha256("first")));
    assert_eq!(told("first", 0, Some(&first), 1), first);
    let second = told("second", 1000, Some(&first), 1000);
    assert_eq!(second, format!("user a.shop on ~* +@all #{} #{}", sha256("second"), sha256("first")));
    assert_eq!(told("second", 1000, Some(&second), 1299), second);
    let alone = told("second", 1000, Some(&second), 1300);
    assert_eq!(alone, format!("user a.shop on ~* +@all #{}", sha256("second")));
    assert!(is_same(&second, &alone) && !is_same(&first, &second));
    let third = told("third", 1100, Some(&second), 1100);
    assert!(third.ends_with(&format!("#{} #{}", sha256("third"), sha256("second"))), "{third}");
}
