//! Client handling that the RESP and gRPC front ends share: the connection limit ([`connection_limiter`]), the [`memory`] limit,
//! eviction of the clients that hold the most memory, the [`admission`] of requests and connections under overload,
//! the [`audit`] log, [`metrics`], and per-command [`statistics`] for `INFO`.

pub mod admission;
pub mod audit;
pub mod connection_limiter;
pub(crate) mod eviction;
pub(crate) mod held;
pub mod memory;
pub mod metrics;
pub mod statistics;

pub use annulus_store::Endpoints;

use futures::FutureExt;
use tokio::io::{AsyncRead, AsyncWrite, Interest, Ready};
use tokio::net::TcpStream;

/// A client connection.
pub trait ClientIo: AsyncRead + AsyncWrite + Send + Unpin + 'static {
    /// Whether the client has closed its sending side, even if unread input remains. Returns `false` if the transport cannot
    /// detect this.
    fn is_read_closed(&self) -> bool;

    /// Returns zero unless the client is an application's sidecar proxy, which can move the connection to another node. The
    /// result is valid only after the first read.
    fn sidecar_version(&self) -> u8 {
        0
    }
}

impl ClientIo for TcpStream {
    fn is_read_closed(&self) -> bool {
        let ready = self.ready(Interest::READABLE).now_or_never();
        ready.is_some_and(|ready| ready.is_ok_and(Ready::is_read_closed))
    }
}
