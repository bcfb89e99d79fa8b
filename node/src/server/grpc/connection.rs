//! The state of a client's gRPC connection, which tonic attaches to each request on that connection.

use crate::server::limited_connection::{ClientState, LimitedConnection};
use annulus_redis::clients::connection_limiter::ConnectionPermit;
use annulus_redis::clients::memory::Account;
use annulus_redis::clients::metrics::FrontEndMetrics;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Context;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected;

/// The client of a connection.
#[derive(Clone, Debug)]
pub(super) struct Client {
    /// Remote address.
    pub(super) address: Option<SocketAddr>,
    /// Tracks the memory that the connection uses. The connection may be *evicted* (closed) if other connections need that memory.
    pub(super) account: Arc<Account>,
    /// Counts the connection towards the connection limit. At that limit, this connection may be closed to admit a new one, but
    /// only until a request on this connection has authenticated.
    pub(super) permit: Arc<ConnectionPermit>,
    /// Cancelled once the connection is closed and its requests have ended.
    pub(super) closed: CancellationToken,
    _open: Arc<OpenConnectionGuard>,
}

impl Client {
    pub(super) fn new(
        address: Option<SocketAddr>,
        permit: Arc<ConnectionPermit>,
        metrics: &Arc<FrontEndMetrics>,
    ) -> Self {
        metrics.grpc_connections.fetch_add(1, Relaxed);
        let account = Arc::new(Account::new(metrics.memory.clone()));
        let closed = CancellationToken::new();
        let _open = Arc::new(OpenConnectionGuard(metrics.clone(), closed.clone()));
        Self { address, account, permit, closed, _open }
    }
}

impl ClientState for Client {
    fn is_evicted(&self, cx: &Context<'_>) -> bool {
        self.account.is_evicted(cx)
    }
}

/// When it is dropped, decrements the metric of open gRPC connections, and cancels the token.
#[derive(Debug)]
struct OpenConnectionGuard(Arc<FrontEndMetrics>, CancellationToken);

impl Drop for OpenConnectionGuard {
    fn drop(&mut self) {
        self.0.grpc_connections.fetch_sub(1, Relaxed);
        self.1.cancel();
    }
}

impl Connected for LimitedConnection<Client> {
    type ConnectInfo = Client;

    fn connect_info(&self) -> Client {
        self.client.clone()
    }
}
