//! Byte streams, listeners and connectors. They abstract the network, so that a whole node can also run over simulated sockets.

use annulus_pki::{PREVIOUS_SIDECAR_PROTOCOL, Role, SIDECAR_PROTOCOL, SIDECAR_PROTOCOL_4};
use annulus_store::Endpoints;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use hyper_util::rt::TokioIo;
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf, Ready};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::{Service, service_fn};

/// A bidirectional byte stream.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {
    /// Returns whether the peer has closed its end, even if unread data remains. Returns `false` if that cannot be detected.
    fn is_read_closed(&self) -> bool {
        false
    }

    /// Returns the number of the protocol that a sidecar has negotiated, or zero for any other peer. Valid only after the first read.
    fn sidecar_version(&self) -> u8 {
        0
    }
}

impl Io for TcpStream {
    fn is_read_closed(&self) -> bool {
        let ready = self.ready(Interest::READABLE).now_or_never();
        ready.is_some_and(|ready| ready.is_ok_and(Ready::is_read_closed))
    }
}

impl<T: Io> Io for tokio_rustls::server::TlsStream<T> {
    fn is_read_closed(&self) -> bool {
        self.get_ref().0.is_read_closed()
    }

    fn sidecar_version(&self) -> u8 {
        match self.get_ref().1.alpn_protocol() {
            Some(SIDECAR_PROTOCOL) => 1,
            Some(PREVIOUS_SIDECAR_PROTOCOL) => 3,
            Some(SIDECAR_PROTOCOL_4) => 4,
            _ => 0,
        }
    }
}

impl<T: Io> Io for tokio_rustls::client::TlsStream<T> {}

impl Io for tokio::io::DuplexStream {}

impl Io for BoxedIo {
    fn is_read_closed(&self) -> bool {
        self.io.is_read_closed()
    }

    fn sidecar_version(&self) -> u8 {
        self.io.sidecar_version()
    }
}

/// A type-erased byte stream.
pub struct BoxedIo {
    io: Box<dyn Io>,
    addresses: Endpoints,
    caller: Caller,
    /// Bytes that were read and then pushed back.
    pushed_back: Bytes,
    /// See [`limit_sockets`].
    _socket_permit: Option<OwnedSemaphorePermit>,
}

/// Identity of the peer that opened a connection, as far as the connection proves it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Caller {
    /// The connection is unencrypted, so the caller is unknown.
    #[default]
    Unknown,
    /// The caller has presented a certificate for this role: node or operator.
    Authenticated(Role),
}

impl Caller {
    /// Returns whether the caller may act in this role. On an unencrypted connection, it may act in any role.
    #[must_use]
    pub fn has_role(self, role: Role) -> bool {
        match self {
            Self::Unknown => true,
            Self::Authenticated(certified) => certified == role,
        }
    }
}

impl BoxedIo {
    /// Erases the type of a stream.
    pub fn new(io: impl Io) -> Self {
        Self::with_addresses(io, Endpoints::default())
    }

    /// Erases the type of a stream whose addresses are known.
    pub(crate) fn with_addresses(io: impl Io, addresses: Endpoints) -> Self {
        Self {
            io: Box::new(io),
            addresses,
            caller: Caller::Unknown,
            pushed_back: Bytes::new(),
            _socket_permit: None,
        }
    }

    /// Erases the type of a stream whose caller has presented a certificate for `role`.
    pub(crate) fn authenticated(io: impl Io, addresses: Endpoints, role: Role) -> Self {
        Self { caller: Caller::Authenticated(role), ..Self::with_addresses(io, addresses) }
    }

    /// Returns the local and remote addresses.
    #[must_use]
    pub fn addresses(&self) -> Endpoints {
        self.addresses
    }

    /// Returns the identity of the peer that opened the connection.
    #[must_use]
    pub fn caller(&self) -> Caller {
        self.caller
    }

    /// Pushes back the first bytes of the stream, so that they are read again.
    pub fn push_back(&mut self, first: &[u8]) {
        self.pushed_back = Bytes::copy_from_slice(first);
    }
}

impl AsyncRead for BoxedIo {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.pushed_back.is_empty() {
            return Pin::new(&mut self.io).poll_read(cx, buf);
        }
        let bytes = self.pushed_back.len().min(buf.remaining());
        buf.put_slice(&self.pushed_back.split_to(bytes));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for BoxedIo {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}

/// Adds the caller to the extensions of each gRPC request.
impl Connected for BoxedIo {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.caller
    }
}

/// Opens a stream to a `host:port`.
pub type Connector = Arc<dyn Fn(String) -> BoxFuture<'static, io::Result<BoxedIo>> + Send + Sync>;

/// A stream of accepted connections.
pub type Incoming = Pin<Box<dyn futures::Stream<Item = io::Result<BoxedIo>> + Send>>;

/// Returns a TCP connector that sets `TCP_NODELAY`.
#[must_use]
pub fn tcp_connector() -> Connector {
    Arc::new(|address: String| {
        Box::pin(async move {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            Ok(BoxedIo::new(stream))
        })
    })
}

/// Adds a timeout to a connector.
#[must_use]
pub fn with_timeout(timeout: Duration, connect: Connector) -> Connector {
    Arc::new(move |address: String| {
        let connecting = connect(address);
        let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "the name lookup or the connection timed out");
        Box::pin(async move { tokio::time::timeout(timeout, connecting).await.map_err(timed_out)? })
    })
}

/// Closes the connection to a vanished host within two minutes. Otherwise a `BLPOP` that is still blocked on that connection would pop
/// an element that no client receives.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(60)).with_interval(Duration::from_secs(20)).with_retries(3);

/// Maximum number of unsent bytes in the kernel for one connection. By default, the kernel buffers 4 MiB of replies for a client that
/// does not read them. The node would do the work for all those replies, and the buffer would count against its container's memory.
/// The limit excludes bytes that are sent but not yet acknowledged, so it does not reduce throughput.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 256 << 10;

fn configure(stream: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(stream);
    socket.set_tcp_keepalive(&KEEPALIVE)?;
    // Some sandboxes lack this option.
    #[cfg(target_os = "linux")]
    let _ = socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
    stream.set_nodelay(true)
}

/// Listens on TCP and returns the local address and the stream of connections, which have `TCP_NODELAY` set. A listener on `[::]`
/// also accepts IPv4 clients.
///
/// # Errors
/// Fails if the address cannot be bound.
pub async fn tcp_incoming(address: SocketAddr) -> io::Result<(SocketAddr, Incoming)> {
    let listener = match tokio::net::TcpListener::bind(address).await {
        // On a host without IPv6, listen on all IPv4 addresses.
        Err(_) if address.ip() == Ipv6Addr::UNSPECIFIED => {
            tokio::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await?
        }
        bound => bound?,
    };
    let local = listener.local_addr()?;
    let incoming = futures::stream::unfold(listener, |listener| async move {
        let accepted = match listener.accept().await {
            Ok((stream, remote)) => {
                // On a dual-stack listener, report an IPv4 client by its IPv4 address.
                let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
                let addresses =
                    Endpoints { remote: Some(canonical(remote)), local: stream.local_addr().ok().map(canonical) };
                configure(&stream).map(|()| BoxedIo::with_addresses(stream, addresses))
            }
            Err(error) => {
                // Most likely the process is out of file descriptors. Give open connections time to close.
                tokio::time::sleep(Duration::from_millis(50)).await;
                Err(error)
            }
        };
        Some((accepted, listener))
    });
    Ok((local, Box::pin(incoming)))
}

/// Accepts a connection only with a permit from `sockets`, which the connection holds until it is dropped. Further connections wait in
/// the kernel's backlog, where they need no file descriptor.
///
/// A server's own limit should be lower, so that it can refuse or replace connections. That limit alone would not bound its sockets,
/// because a refused or replaced connection takes time to close.
pub fn limit_sockets(incoming: Incoming, sockets: Arc<Semaphore>) -> Incoming {
    Box::pin(futures::stream::unfold((incoming, sockets), |(mut incoming, sockets)| async move {
        let permit = sockets.clone().acquire_owned().await.ok()?;
        let accepted = incoming.next().await?.map(|io| BoxedIo { _socket_permit: Some(permit), ..io });
        Some((accepted, (incoming, sockets)))
    }))
}

/// Maximum size of an HTTP/2 frame from a peer. With the default of 16 KiB, each message that copies part of a partition would
/// need dozens of frames.
const FRAME_BYTES_MAX: u32 = 1 << 20;

/// Opens a gRPC channel to a peer through `connector`, and connects immediately.
///
/// # Errors
/// Fails if the connection fails or takes longer than `timeout`.
pub async fn channel(connector: &Connector, address: &str, timeout: Duration) -> Result<Channel, ChannelError> {
    let endpoint = endpoint(address, timeout)?;
    let connecting = endpoint.connect_with_connector(dialer(connector, address));
    Ok(tokio::time::timeout(timeout, connecting).await??)
}

/// Creates a gRPC channel to a peer. The channel connects on first use.
///
/// # Errors
/// Fails if the address is invalid.
pub fn lazy_channel(connector: &Connector, address: &str, timeout: Duration) -> Result<Channel, ChannelError> {
    Ok(endpoint(address, timeout)?.connect_with_connector_lazy(dialer(connector, address)))
}

fn endpoint(address: &str, timeout: Duration) -> Result<Endpoint, tonic::transport::Error> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(timeout)
        .tcp_nodelay(true)
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(16 << 20)
        .max_frame_size(FRAME_BYTES_MAX)
        .http2_keep_alive_interval(Duration::from_secs(10)))
}

/// Adapts a connector for one address to the service that tonic expects.
fn dialer(
    connector: &Connector,
    address: &str,
) -> impl Service<Uri, Response = TokioIo<BoxedIo>, Error = io::Error, Future: Send> + Send + use<> {
    let connector = connector.clone();
    let address = address.to_owned();
    service_fn(move |_: Uri| {
        let connecting = connector(address.clone());
        async move { connecting.await.map(TokioIo::new) }
    })
}

/// Error from opening a channel.
#[derive(Debug, thiserror::Error)]
pub enum ChannelError {
    /// The address is invalid, or the connection failed.
    #[error("{0}")]
    Transport(#[from] tonic::transport::Error),
    /// The connection attempt timed out.
    #[error("connection timed out")]
    TimedOut(#[from] tokio::time::error::Elapsed),
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn dual_stack_listener_accepts_ipv4_clients_and_reports_their_ipv4_address() {
        let (address, mut incoming) = tcp_incoming("[::]:0".parse().unwrap()).await.unwrap();
        let client = TcpStream::connect((Ipv4Addr::LOCALHOST, address.port())).await.unwrap();
        let accepted = incoming.next().await.unwrap().unwrap();
        assert_eq!(accepted.addresses().remote, client.local_addr().ok());
    }

    #[tokio::test]
    async fn accepted_connections_have_tcp_keepalive() {
        let (address, mut incoming) = tcp_incoming("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let _client = TcpStream::connect(address).await.unwrap();
        let _accepted = incoming.next().await.unwrap().unwrap();
        // Column 1 is the local address, column 3 the state (01 is established), and column 5 the active timer (02 is keepalive).
        let sockets = std::fs::read_to_string("/proc/self/net/tcp").unwrap();
        let local_port = format!(":{:04X}", address.port());
        let has_keepalive_timer = |line: &str| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            (fields[1].ends_with(&local_port) && fields[3] == "01").then(|| fields[5].starts_with("02:"))
        };
        assert_eq!(sockets.lines().skip(1).find_map(has_keepalive_timer), Some(true), "{sockets}");
    }

    #[tokio::test]
    async fn pushed_back_bytes_are_read_again() {
        let (near, mut far) = tokio::io::duplex(100);
        far.write_all(b"0.1.2.3.and the rest").await.unwrap();
        drop(far);
        let mut near = BoxedIo::new(near);
        let mut first = [0; 8];
        near.read_exact(&mut first).await.unwrap();
        near.push_back(&first);
        let mut prefix = [0; 3];
        near.read_exact(&mut prefix).await.unwrap();
        let mut rest = String::new();
        near.read_to_string(&mut rest).await.unwrap();
        assert_eq!((&prefix, rest.as_str()), (b"0.1", ".2.3.and the rest"));
    }
}
