//! Leader election: only the operator that holds the Lease reconciles.
//!
//! Two operators may still act concurrently, for example after the leader was paused. This is safe because the critical writes are
//! conditional: the `ConfigMap` with the ring is updated by compare-and-swap, pods and volumes are deleted by UID, and scaling in
//! requires the observed resource version of the `StatefulSet`.

use crate::api_server::LastResponseTime;
use kube::Client;
use kube_lease_manager::{LeaseManager, LeaseManagerBuilder, LeaseManagerError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Duration of the lease.
const LEASE_SECONDS: u64 = 15;
/// How long before expiry the lease is renewed. This leaves time for a retry if a connection has failed.
const RENEW_BEFORE_SECONDS: u64 = 10;
/// Timeout for lease requests.
pub const LEASE_REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// A candidate gives up after this long without a successful response from the API server. The Lease may have been deleted, and
/// only a restart of the operator recreates it. This time spans several requests, because a candidate polls the Lease at least
/// every `LEASE_SECONDS`.
const RESPONSE_AGE_MAX: Duration = Duration::from_secs(60);

/// A leader election candidate, with the task that acquires and renews the lease.
pub struct Leadership {
    is_leader: watch::Receiver<bool>,
    last_response_time: LastResponseTime,
    lease_task: JoinHandle<Result<LeaseManager, LeaseManagerError>>,
}

impl Leadership {
    /// Starts competing for the lease. `client` must update `last_response_time` on each successful response.
    ///
    /// # Errors
    /// Fails if the lease cannot be read or created.
    pub async fn start(
        client: Client,
        last_response_time: LastResponseTime,
        namespace: &str,
        name: &str,
        identity: &str,
    ) -> Result<Self, LeaseManagerError> {
        let manager = LeaseManagerBuilder::new(client, name)
            .with_namespace(namespace)
            .with_identity(identity)
            .with_duration(LEASE_SECONDS)
            .with_grace(RENEW_BEFORE_SECONDS)
            .build()
            .await?;
        let (is_leader, lease_task) = manager.watch().await;
        Ok(Self { is_leader, last_response_time, lease_task })
    }

    /// Waits until this operator holds the lease. Returns `false` if it never will, because the lease task has exited or its
    /// requests keep failing.
    pub async fn acquire(&mut self) -> bool {
        tokio::select! {
            held = self.is_leader.wait_for(|is_leader| *is_leader) => held.is_ok(),
            () = self.last_response_time.wait_for_silence(RESPONSE_AGE_MAX) => false,
        }
    }

    /// Returns a future that completes when the lease is lost, or may have expired because it could not be renewed.
    pub fn wait_until_lost(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut is_leader = self.is_leader.clone();
        let last_response_time = self.last_response_time.clone();
        async move {
            tokio::select! {
                // An error means that the lease task has exited, so the lease is lost too.
                _ = is_leader.wait_for(|is_leader| !*is_leader) => {}
                () = last_response_time.wait_for_silence(Duration::from_secs(LEASE_SECONDS)) => {}
            }
        }
    }

    /// Releases the lease, so that another operator need not wait for it to expire.
    pub async fn release(self) {
        // Dropping the receiver makes the lease task release the lease and exit.
        drop(self.is_leader);
        match self.lease_task.await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::warn!(%error, "cannot release the lease"),
            Err(error) => tracing::warn!(%error, "lease renewal failed"),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use http::{Request, Response};
    use kube::client::Body;
    use serde_json::json;
    use std::convert::Infallible;

    #[tokio::test(start_paused = true)]
    async fn candidate_gives_up_without_successful_lease_responses() {
        let spec = json!({
            "holderIdentity": "other", "leaseDurationSeconds": 15, "renewTime": "2100-01-01T00:00:00.000000Z",
        });
        let lease = json!({"metadata": {"name": "lease"}, "spec": spec}).to_string();
        let service = tower::service_fn(move |_: Request<Body>| {
            let response = Response::new(Body::from(lease.clone().into_bytes()));
            async move { Ok::<_, Infallible>(response) }
        });
        let client = Client::new(service, "default");
        // `client` does not update this time, so it looks as if no request ever succeeds.
        let last_response_time = LastResponseTime::default();
        let (namespace, name, identity) = ("default", "lease", "this");
        let leadership = Leadership::start(client, last_response_time, namespace, name, identity);
        assert!(!leadership.await.unwrap().acquire().await);
    }
}
