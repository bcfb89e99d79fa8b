//! Tests the prerequisites of `ServiceAccount` logins: nodes get the API server's keys, and the accounts' namespaces get the CA
//! certificate.

use crate::fake_api::{ApiServer, UID};
use annulus_operator::crd::KeyValueCluster;
use annulus_operator::credentials::ensure;
use k8s_openapi::ByteString;
use serde_json::{Value, json};

const DISCOVERY: &str = "/.well-known/openid-configuration";
const KEYS: &str = "/openid/v1/jwks";
const PEERS: &str = "/api/v1/namespaces/default/secrets/demo-peers";
const COPY: &str = "/api/v1/namespaces/search/configmaps/demo.default-ca";

fn cluster(spec: Value) -> KeyValueCluster {
    let metadata = json!({"name": "demo", "namespace": "default", "uid": UID});
    let (version, kind) = ("annulus.dev/v1alpha1", "KeyValueCluster");
    serde_json::from_value(json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec}))
        .unwrap()
}

/// Returns the nodes' token keys file.
fn file(server: &ApiServer) -> Value {
    let data: Option<ByteString> =
        serde_json::from_value(server.get(PEERS)["data"]["service-accounts.json"].take()).unwrap();
    data.map_or(Value::Null, |data| serde_json::from_slice(&data.0).unwrap())
}

#[tokio::test]
async fn token_keys_are_updated_and_kept_if_discovery_fails() {
    let (server, cluster) = (ApiServer::default(), cluster(json!({"storage": {"size": "1Gi"}})));
    let reconcile = async || ensure(&server.client(), &cluster, None, None).await.map(drop).unwrap();
    reconcile().await;
    assert_eq!(file(&server), Value::Null, "the API server returns no keys");
    server.insert(DISCOVERY, json!({"issuer": "https://kubernetes", "jwks_uri": "https://elsewhere/keys"}));
    for id in ["first", "second"] {
        server.insert(KEYS, json!({"keys": [{"kid": id}]}));
        reconcile().await;
        let expected =
            json!({"issuer": "https://kubernetes", "audience": "demo.default.svc", "keys": [{"kid": id}]});
        assert_eq!(file(&server), expected);
    }
    server.insert(DISCOVERY, json!({"issuer": "https://another"}));
    reconcile().await;
    let before = file(&server)["before"].clone();
    assert_eq!(
        (file(&server)["issuer"].as_str(), before["issuer"].as_str()),
        (Some("https://another"), Some("https://kubernetes"))
    );
    reconcile().await;
    assert_eq!(file(&server)["before"], before, "tokens of the previous issuer stay valid");
    server.remove(KEYS);
    let writes = server.writes().len();
    reconcile().await;
    assert_eq!((file(&server)["keys"][0]["kid"].as_str(), server.writes().len()), (Some("second"), writes));
}

#[tokio::test]
async fn namespaces_of_service_account_users_get_the_ca_certificate() {
    let server = ApiServer::default();
    let cluster = cluster(json!({"storage": {"size": "1Gi"}, "auth": {"secretName": "users"}}));
    let users = ByteString(b"user system:serviceaccount:search:web on ~web:* +@all".to_vec());
    server.insert("/api/v1/namespaces/default/secrets/users", json!({"data": {"users.acl": users}}));
    let certificate = |path: &str| server.get(path)["data"]["ca.crt"].as_str().unwrap().to_owned();
    for _ in 0..2 {
        ensure(&server.client(), &cluster, None, None).await.unwrap();
        assert_eq!(certificate(COPY), certificate("/api/v1/namespaces/default/configmaps/demo-ca"));
        // Force a new CA, so that the next pass has to update the copy.
        server.remove("/api/v1/namespaces/default/secrets/demo-authority");
    }
    let mut foreign = server.get(COPY);
    foreign["metadata"]["labels"] = json!({});
    foreign["data"]["ca.crt"] = json!("somebody's");
    server.insert(COPY, foreign);
    ensure(&server.client(), &cluster, None, None).await.unwrap();
    assert_eq!(certificate(COPY), "somebody's", "an unrelated ConfigMap is not overwritten");
}
