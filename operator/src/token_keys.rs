//! Fetches the public keys with which nodes verify `ServiceAccount` tokens, using the API server's OpenID Connect Discovery.
//!
//! Nodes have no access to the API server, and must keep verifying tokens while it is down. They therefore read the keys from the
//! *token keys file*, a JSON entry of the Secret that their pods mount. After the issuer changes, the file's field `before` records
//! the previous issuer and the time of the change (`since`).

use crate::build;
use crate::crd::KeyValueCluster;
use http::Request;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use kube::{Client, ResourceExt};
use serde::Deserialize;
use serde_json::{Value, json};

/// How long tokens from the previous issuer are still accepted. This is far more than a token's usual lifetime of an hour, because
/// the token that a pod received at startup may last longer.
const PREVIOUS_ISSUER_SECONDS: i64 = 24 * 3600;

/// The fields of the discovery document that the operator uses.
#[derive(Deserialize)]
struct Discovery {
    issuer: String,
}

/// Returns the up-to-date token keys file for a cluster's nodes. If the keys cannot be fetched, returns the existing file from
/// `nodes_secret`.
pub async fn current(
    client: &Client,
    cluster: &KeyValueCluster,
    nodes_secret: Option<&Secret>,
) -> Option<ByteString> {
    match fetch_keys(client).await {
        Ok((issuer, keys)) => {
            let previous_issuer = nodes_secret
                .and_then(from_secret)
                .and_then(|file| previous_issuer(file, &issuer, Timestamp::now()));
            Some(build::token_keys(cluster, &issuer, &keys, previous_issuer))
        }
        Err(error) => {
            let cluster = cluster.name_any();
            tracing::warn!(%error, cluster, "the API server returned no keys for verifying tokens; nodes keep their current keys");
            nodes_secret.and_then(from_secret).cloned()
        }
    }
}

/// Returns the token keys file in the nodes' Secret.
#[must_use]
pub fn from_secret(nodes_secret: &Secret) -> Option<&ByteString> {
    nodes_secret.data.as_ref()?.get(build::TOKEN_KEYS_FILE)
}

/// Returns the new value of the field `before`, given the nodes' current `file` and the API server's `issuer`. Returns `None` unless
/// the issuer has changed within the last [`PREVIOUS_ISSUER_SECONDS`].
fn previous_issuer(file: &ByteString, issuer: &str, now: Timestamp) -> Option<Value> {
    let file: Value = serde_json::from_slice(&file.0).ok()?;
    if file["issuer"] != issuer {
        return Some(json!({"issuer": file["issuer"], "since": now.to_string()}));
    }
    let since: Timestamp = file["before"]["since"].as_str()?.parse().ok()?;
    (now.as_second() - since.as_second() < PREVIOUS_ISSUER_SECONDS).then(|| file["before"].clone())
}

/// Returns the API server's issuer and its JSON Web Key Set.
async fn fetch_keys(client: &Client) -> Result<(String, Value), kube::Error> {
    let get = |path| Request::get(path).body(Vec::new()).map_err(kube::Error::HttpError);
    let Discovery { issuer } = client.request(get("/.well-known/openid-configuration")?).await?;
    Ok((issuer, client.request(get("/openid/v1/jwks")?).await?))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn previous_issuer_is_accepted_for_a_day() {
        let at = |time: &str| -> Timestamp { time.parse().unwrap() };
        // The file's issuer is always `new`. Passing `newest` to `previous_issuer` simulates a change of the API server's issuer.
        let file = |previous_issuer: Option<Value>| {
            let mut file = json!({"issuer": "new", "keys": []});
            file.as_object_mut()
                .unwrap()
                .extend(previous_issuer.map(|previous_issuer| ("before".to_owned(), previous_issuer)));
            ByteString(file.to_string().into_bytes())
        };
        let (changed_at, a_day_later) = (at("2026-01-01T00:00:00Z"), at("2026-01-02T00:00:00Z"));
        assert_eq!(previous_issuer(&file(None), "new", changed_at), None);
        let recorded = previous_issuer(&file(None), "newest", changed_at);
        assert_eq!(recorded, Some(json!({"issuer": "new", "since": "2026-01-01T00:00:00Z"})));
        assert_eq!(previous_issuer(&file(recorded.clone()), "new", at("2026-01-01T23:59:59Z")), recorded);
        assert_eq!(previous_issuer(&file(recorded), "new", a_day_later), None);
    }
}
