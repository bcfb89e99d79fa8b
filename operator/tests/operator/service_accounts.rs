//! Tests what the operator provides so that clients can log in with a `ServiceAccount` token. Nodes get the API server's public keys,
//! which verify the tokens. The accounts' namespaces get the cluster's CA certificate.
//!
//! `credentials::ensure` is the reconciliation step that does this. Its last two arguments, which only matter while credentials are
//! rotated, are always `None` here.

use crate::fake_api::{ApiServer, UID};
use annulus_operator::crd::KeyValueCluster;
use annulus_operator::credentials;
use k8s_openapi::ByteString;
use serde_json::{Value, json};

const OIDC_DISCOVERY: &str = "/.well-known/openid-configuration";
const TOKEN_KEYS: &str = "/openid/v1/jwks";
const NODES_SECRET: &str = "/api/v1/namespaces/default/secrets/demo-peers";
/// The copy of the CA certificate in the namespace `search`.
const CA_COPY: &str = "/api/v1/namespaces/search/configmaps/demo.default-ca";

fn cluster(spec: Value) -> KeyValueCluster {
    let metadata = json!({"name": "demo", "namespace": "default", "uid": UID});
    let (version, kind) = ("annulus.dev/v1alpha1", "KeyValueCluster");
    serde_json::from_value(json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec}))
        .unwrap()
}

/// Returns the file that tells nodes how to verify tokens, or null if their Secret has no such file.
fn token_config(server: &ApiServer) -> Value {
    let data: Option<ByteString> =
        serde_json::from_value(server.get(NODES_SECRET)["data"]["service-accounts.json"].take()).unwrap();
    data.map_or(Value::Null, |data| serde_json::from_slice(&data.0).unwrap())
}

#[tokio::test]
async fn token_keys_are_updated_and_kept_if_discovery_fails() {
    let (server, cluster) = (ApiServer::default(), cluster(json!({"storage": {"size": "1Gi"}})));
    let (fingerprint_in_use, cached) = (None, None);
    let reconcile = async || {
        credentials::ensure(&server.client(), &cluster, fingerprint_in_use, cached).await.map(drop).unwrap()
    };
    reconcile().await;
    assert_eq!(token_config(&server), Value::Null, "no file is expected while the API server has no keys");
    server.insert(OIDC_DISCOVERY, json!({"issuer": "https://kubernetes", "jwks_uri": "https://elsewhere/keys"}));
    for id in ["first", "second"] {
        server.insert(TOKEN_KEYS, json!({"keys": [{"kid": id}]}));
        reconcile().await;
        let expected =
            json!({"issuer": "https://kubernetes", "audience": "demo.default.svc", "keys": [{"kid": id}]});
        assert_eq!(token_config(&server), expected);
    }
    server.insert(OIDC_DISCOVERY, json!({"issuer": "https://another"}));
    reconcile().await;
    // The field `before` records the previous issuer.
    let before = token_config(&server)["before"].clone();
    assert_eq!(
        (token_config(&server)["issuer"].as_str(), before["issuer"].as_str()),
        (Some("https://another"), Some("https://kubernetes"))
    );
    reconcile().await;
    assert_eq!(token_config(&server)["before"], before, "tokens of the previous issuer stay valid");
    // If the keys cannot be fetched, the nodes keep the last ones and nothing is written.
    server.remove(TOKEN_KEYS);
    let write_count = server.writes().len();
    reconcile().await;
    assert_eq!(
        (token_config(&server)["keys"][0]["kid"].as_str(), server.writes().len()),
        (Some("second"), write_count)
    );
}

#[tokio::test]
async fn namespaces_of_service_account_users_get_the_ca_certificate() {
    let server = ApiServer::default();
    let cluster = cluster(json!({"storage": {"size": "1Gi"}, "auth": {"secretName": "users"}}));
    let users = ByteString(b"user system:serviceaccount:search:web on ~web:* +@all".to_vec());
    server.insert("/api/v1/namespaces/default/secrets/users", json!({"data": {"users.acl": users}}));
    let certificate = |path: &str| server.get(path)["data"]["ca.crt"].as_str().unwrap().to_owned();
    let (fingerprint_in_use, cached) = (None, None);
    for _ in 0..2 {
        credentials::ensure(&server.client(), &cluster, fingerprint_in_use, cached).await.unwrap();
        assert_eq!(certificate(CA_COPY), certificate("/api/v1/namespaces/default/configmaps/demo-ca"));
        // Force a new CA, so that the next iteration has to update the copy.
        server.remove("/api/v1/namespaces/default/secrets/demo-authority");
    }
    // Without the operator's labels, the ConfigMap belongs to someone else.
    let mut foreign = server.get(CA_COPY);
    foreign["metadata"]["labels"] = json!({});
    foreign["data"]["ca.crt"] = json!("somebody's");
    server.insert(CA_COPY, foreign);
    credentials::ensure(&server.client(), &cluster, fingerprint_in_use, cached).await.unwrap();
    assert_eq!(certificate(CA_COPY), "somebody's", "an unrelated ConfigMap is not overwritten");
}
