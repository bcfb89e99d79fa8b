//! Checks that the API server is set up for the operator. `helm test` runs this check.

use crate::crd::KeyValueCluster;
use kube::api::ListParams;
use kube::{Api, Client, CustomResourceExt};
use std::collections::BTreeSet;

/// A missing prerequisite. The message says how to fix it.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// The CRD is not installed.
    #[error("the API server does not serve {0}; apply the CRDs that `annulus-operator crd` prints")]
    NotServed(String),
    /// The service account lacks permission to list clusters.
    #[error(
        "not authorized to list KeyValueClusters; grant the service account the chart's Role or ClusterRole: {0}"
    )]
    Forbidden(String),
    /// The request failed for another reason, for example because the API server did not respond.
    #[error("the request to the API server failed: {0}")]
    Api(#[from] kube::Error),
}

/// Checks that the CRD is installed and that the operator may list `KeyValueCluster`s, by listing them. Returns their number.
/// An empty `namespaces` means all namespaces.
///
/// # Errors
/// Fails with a [`CheckError`] that names the missing prerequisite.
pub async fn check(client: Client, namespaces: &BTreeSet<String>) -> Result<usize, CheckError> {
    if namespaces.is_empty() {
        return count_clusters(Api::all(client)).await;
    }
    let mut clusters = 0;
    for namespace in namespaces {
        clusters += count_clusters(Api::namespaced(client.clone(), namespace)).await?;
    }
    Ok(clusters)
}

async fn count_clusters(api: Api<KeyValueCluster>) -> Result<usize, CheckError> {
    match api.list(&ListParams::default()).await {
        Ok(list) => Ok(list.items.len()),
        Err(kube::Error::Api(status)) if status.code == 404 => {
            Err(CheckError::NotServed(KeyValueCluster::crd_name().to_owned()))
        }
        Err(kube::Error::Api(status)) if status.code == 403 => Err(CheckError::Forbidden(status.message.clone())),
        Err(error) => Err(error.into()),
    }
}
