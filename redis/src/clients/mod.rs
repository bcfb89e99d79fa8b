//! What the RESP and gRPC front ends share: limits on connections ([`connection_limiter`]) and [`memory`], client eviction, the
//! [`audit`] log and [`metrics`].

pub mod audit;
pub mod connection_limiter;
pub(crate) mod eviction;
pub mod memory;
pub mod metrics;
pub mod statistics;

use futures::FutureExt;
use std::net::SocketAddr;
use tokio::io::{AsyncRead, AsyncWrite, Interest, Ready};
use tokio::net::TcpStream;

/// The connection of a client.
pub trait ClientIo: AsyncRead + AsyncWrite + Send + Unpin + 'static {
    /// Whether the client has closed its end, also while there is something to read that it sent before. `false` where that cannot
    /// be told.
    fn is_read_closed(&self) -> bool;

    /// Whether it is a sidecar, which goes on at another node for its own client. Known once something was read.
    fn is_sidecar(&self) -> bool {
        false
    }
}

impl ClientIo for TcpStream {
    fn is_read_closed(&self) -> bool {
        let ready = self.ready(Interest::READABLE).now_or_never();
        ready.is_some_and(|ready| ready.is_ok_and(Ready::is_read_closed))
    }
}

/// Addresses of a connection's two ends, where they are known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ends {
    /// Of the client.
    pub remote: Option<SocketAddr>,
    /// What it connected to.
    pub local: Option<SocketAddr>,
}
