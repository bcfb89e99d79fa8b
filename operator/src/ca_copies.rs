//! Copies the CA certificate into the namespaces of applications, because a pod can mount objects only from its own namespace.
//!
//! A namespace gets a copy if the cluster's ACL file lists a `ServiceAccount` of that namespace as a user. The copy is a `ConfigMap`
//! named `NAME.NAMESPACE-ca`, after the name and namespace of the `KeyValueCluster`. It contains nothing secret.

use crate::apply::create_or_replace;
use crate::build;
use crate::crd::KeyValueCluster;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{Api, Client, ResourceExt};
use std::collections::BTreeSet;

/// Maximum number of namespaces that get a copy.
const NAMESPACES_MAX: usize = 100;

/// Creates or updates the copies of `original`, the cluster's CA `ConfigMap`. A failed write is only logged. It is retried when the
/// operator next checks the cluster's credentials.
pub async fn publish(client: &Client, cluster: &KeyValueCluster, original: &ConfigMap) {
    let has_generated_acl = build::user_secret_name(cluster).is_some();
    if has_generated_acl {
        // The spec supplies no ACL file, and the generated file has no `ServiceAccount` users.
        return;
    }
    let own_namespace = cluster.namespace().unwrap_or_default();
    let (acl_secret_name, acl_key) = build::users(cluster);
    let secret =
        Api::<Secret>::namespaced(client.clone(), &own_namespace).get_opt(&acl_secret_name).await.ok().flatten();
    let acl = secret.and_then(|secret| secret.data?.remove(&acl_key)).unwrap_or_default();
    for namespace in namespaces(&String::from_utf8_lossy(&acl.0), &own_namespace) {
        if let Err(error) = copy(client, cluster, original, &namespace).await {
            let cluster = cluster.name_any();
            tracing::warn!(%error, cluster, namespace, "cannot copy the CA certificate to an application's namespace");
        }
    }
}

async fn copy(
    client: &Client,
    cluster: &KeyValueCluster,
    original: &ConfigMap,
    namespace: &str,
) -> Result<(), kube::Error> {
    let api = Api::<ConfigMap>::namespaced(client.clone(), namespace);
    let mut desired = build::ca_copy(cluster, original, namespace);
    if let Some(found) = api.get_opt(&desired.name_any()).await? {
        // Skip a copy that is up to date. Different labels mean that the operator did not create the `ConfigMap`, so leave it alone.
        if found.data == desired.data || found.labels() != desired.labels() {
            return Ok(());
        }
        desired.metadata.resource_version = found.resource_version();
    }
    create_or_replace(&api, &desired).await
}

/// Returns the namespaces of the `ServiceAccount` users in an ACL file, excluding the cluster's own namespace.
fn namespaces(acl: &str, own_namespace: &str) -> BTreeSet<String> {
    let lines = acl.lines().map(str::split_whitespace);
    // Each line that is not a comment has the form `user NAME RULES...`.
    let names = lines.filter_map(|mut words| words.next().filter(|word| !word.starts_with('#')).and(words.next()));
    let accounts = names.filter_map(|name| name.strip_prefix("system:serviceaccount:")?.split_once(':'));
    let other_namespaces =
        accounts.map(|(namespace, _)| namespace.to_owned()).filter(|namespace| namespace != own_namespace);
    other_namespaces.take(NAMESPACES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaces_are_extracted_from_service_account_users() {
        let users = "# system:serviceaccount:none:a\nuser default off\nuser system:serviceaccount:shop:a on ~*\n\
                     user system:serviceaccount:search:a on ~a:*\r\nuser system:serviceaccount:search:b on\nuser system:x";
        assert_eq!(namespaces(users, "shop"), BTreeSet::from(["search".to_owned()]));
    }
}
