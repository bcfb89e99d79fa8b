//! How a node reaches the network: a seam, so that a whole node runs over simulated sockets too.

use annulus_pki::{Role, SIDECAR_PROTOCOL};
use annulus_redis::clients::{ClientIo, Ends};
use bytes::Bytes;
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::{Service, service_fn};

/// A byte stream in both directions.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {
    /// Whether the other side has closed its end, also while there is something to read. `false` where that cannot be told.
    fn is_read_closed(&self) -> bool {
        false
    }

    /// Whether it has said that it is a sidecar. Known once something was read.
    fn is_sidecar(&self) -> bool {
        false
    }
}

impl Io for TcpStream {
    fn is_read_closed(&self) -> bool {
        ClientIo::is_read_closed(self)
    }
}

impl<T: Io> Io for tokio_rustls::server::TlsStream<T> {
    fn is_read_closed(&self) -> bool {
        self.get_ref().0.is_read_closed()
    }

    fn is_sidecar(&self) -> bool {
        self.get_ref().1.alpn_protocol() == Some(SIDECAR_PROTOCOL)
    }
}

impl<T: Io> Io for tokio_rustls::client::TlsStream<T> {}

impl Io for tokio::io::DuplexStream {}

impl Io for BoxedIo {
    fn is_read_closed(&self) -> bool {
        self.io.is_read_closed()
    }

    fn is_sidecar(&self) -> bool {
        self.io.is_sidecar()
    }
}

impl ClientIo for BoxedIo {
    fn is_read_closed(&self) -> bool {
        self.io.is_read_closed()
    }

    fn is_sidecar(&self) -> bool {
        self.io.is_sidecar()
    }
}

/// Some byte stream.
pub struct BoxedIo {
    io: Box<dyn Io>,
    ends: Ends,
    caller: Caller,
    /// What was read and put back.
    unread: Bytes,
}

/// Identity of the peer that opened a connection, as far as the connection proves it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Caller {
    /// It is unencrypted, so the caller is not known.
    #[default]
    Unknown,
    /// Its certificate gives it this role in the cluster.
    Member(Role),
}

impl Caller {
    /// Whether it may speak in this role.
    #[must_use]
    pub fn is(self, role: Role) -> bool {
        match self {
            Self::Unknown => true,
            Self::Member(own) => own == role,
        }
    }
}

impl BoxedIo {
    /// Hides what kind of stream it is.
    pub fn new(io: impl Io) -> Self {
        Self::between(io, Ends::default())
    }

    /// The same of a stream with known ends.
    pub fn between(io: impl Io, ends: Ends) -> Self {
        Self { io: Box::new(io), ends, caller: Caller::Unknown, unread: Bytes::new() }
    }

    /// The same of a stream whose caller has shown a certificate.
    pub fn authenticated(io: impl Io, ends: Ends, role: Role) -> Self {
        Self { caller: Caller::Member(role), ..Self::between(io, ends) }
    }

    /// Addresses of its ends.
    #[must_use]
    pub fn ends(&self) -> Ends {
        self.ends
    }

    /// Who has opened it.
    #[must_use]
    pub fn caller(&self) -> Caller {
        self.caller
    }

    /// Puts back what was read from its beginning, to be read again.
    pub fn unread(&mut self, first: &[u8]) {
        self.unread = Bytes::copy_from_slice(first);
    }
}

impl AsyncRead for BoxedIo {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            return Pin::new(&mut self.io).poll_read(cx, buf);
        }
        let bytes = self.unread.len().min(buf.remaining());
        buf.put_slice(&self.unread.split_to(bytes));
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

/// Each gRPC request finds its caller among its extensions.
impl Connected for BoxedIo {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.caller
    }
}

/// Opens a stream to a `host:port`.
pub type Connector = Arc<dyn Fn(String) -> BoxFuture<'static, io::Result<BoxedIo>> + Send + Sync>;

/// Connections that come in.
pub type Incoming = Pin<Box<dyn futures::Stream<Item = io::Result<BoxedIo>> + Send>>;

/// A connector over TCP, without delay of small writes.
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

/// The same connector, which gives up after this time.
#[must_use]
pub fn within(timeout: Duration, connect: Connector) -> Connector {
    Arc::new(move |address: String| {
        let connecting = connect(address);
        Box::pin(async move { tokio::time::timeout(timeout, connecting).await? })
    })
}

/// Ends the connection of a host that has vanished within two minutes. What waits for a job on it would take one else.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(60)).with_interval(Duration::from_secs(20)).with_retries(3);

/// Maximum of unsent bytes in the kernel for one connection. By default it takes 4 MiB from a client that does not read: the node would
/// fetch all of that, and its container be charged for it. Bytes in flight do not count, so throughput is not limited.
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

/// A listener on TCP, without delay of small writes, as a stream of connections. `[::]` is every address, those of IPv4 too.
///
/// # Errors
/// When the address cannot be bound.
pub async fn tcp_incoming(address: SocketAddr) -> io::Result<(SocketAddr, Incoming)> {
    let listener = match tokio::net::TcpListener::bind(address).await {
        // A host without IPv6 has other addresses all the same.
        Err(_) if address.ip() == Ipv6Addr::UNSPECIFIED => {
            tokio::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await?
        }
        bound => bound?,
    };
    let local = listener.local_addr()?;
    let incoming = futures::stream::unfold(listener, |listener| async move {
        let accepted = match listener.accept().await {
            Ok((stream, remote)) => {
                // A client by IPv4 is known by that address on a listener for both.
                let plain = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
                let ends = Ends { remote: Some(plain(remote)), local: stream.local_addr().ok().map(plain) };
                configure(&stream).map(|()| BoxedIo::between(stream, ends))
            }
            Err(error) => {
                // Out of file descriptors, most likely: give those in use time to close.
                tokio::time::sleep(Duration::from_millis(50)).await;
                Err(error)
            }
        };
        Some((accepted, listener))
    });
    Ok((local, Box::pin(incoming)))
}

/// Most bytes of an HTTP/2 frame that is received from a peer. With the 16 KiB of the standard each page of a partition
/// would come in dozens.
const FRAME_BYTES_MAX: u32 = 1 << 20;

/// A gRPC channel to a peer over this connector. Fails if the peer cannot be connected to now.
///
/// # Errors
/// When the connection fails or takes longer than `timeout`.
pub async fn channel(connector: &Connector, address: &str, timeout: Duration) -> Result<Channel, ChannelError> {
    let endpoint = endpoint(address, timeout)?;
    let connecting = endpoint.connect_with_connector(dialer(connector, address));
    Ok(tokio::time::timeout(timeout, connecting).await??)
}

/// The same, connected to when it is first used.
///
/// # Errors
/// When the address is not one.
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

/// Opens connections to one address, as tonic wants it.
fn dialer(
    connector: &Connector,
    address: &str,
) -> impl Service<Uri, Response = TokioIo<BoxedIo>, Error = io::Error, Future: Send> + Send + use<> {
    let (connector, address) = (connector.clone(), address.to_owned());
    service_fn(move |_: Uri| {
        let opening = connector(address.clone());
        async move { opening.await.map(TokioIo::new) }
    })
}

/// Why there is no channel.
#[derive(Debug, thiserror::Error)]
pub enum ChannelError {
    /// The address is not one, or the connection failed.
    #[error("{0}")]
    Transport(#[from] tonic::transport::Error),
    /// It took too long.
    #[error("connection timed out")]
    TimedOut(#[from] tokio::time::error::Elapsed),
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn clients_by_ipv4_reach_a_listener_for_every_address_and_keep_theirs() {
        let (address, mut incoming) = tcp_incoming("[::]:0".parse().unwrap()).await.unwrap();
        let client = TcpStream::connect((Ipv4Addr::LOCALHOST, address.port())).await.unwrap();
        let accepted = futures::StreamExt::next(&mut incoming).await.unwrap().unwrap();
        assert_eq!(accepted.ends().remote, client.local_addr().ok());
    }

    #[tokio::test]
    async fn hosts_that_vanish_are_noticed() {
        let (address, mut incoming) = tcp_incoming("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let _client = TcpStream::connect(address).await.unwrap();
        let _accepted = futures::StreamExt::next(&mut incoming).await.unwrap().unwrap();
        // Addresses of both ends, the state, lengths of queues, and which timer runs: 2 is that of keepalive.
        let sockets = std::fs::read_to_string("/proc/self/net/tcp").unwrap();
        let own = format!(":{:04X}", address.port());
        let timer = |line: &str| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            (fields[1].ends_with(&own) && fields[3] == "01").then(|| fields[5].starts_with("02:"))
        };
        assert_eq!(sockets.lines().skip(1).find_map(timer), Some(true), "{sockets}");
    }

    #[tokio::test]
    async fn a_stream_that_was_looked_at_is_read_from_its_beginning() {
        let (near, mut far) = tokio::io::duplex(100);
        far.write_all(b"0.1.2.3.and the rest").await.unwrap();
        drop(far);
        let mut near = BoxedIo::new(near);
        let mut first = [0; 8];
        near.read_exact(&mut first).await.unwrap();
        near.unread(&first);
        let mut little = [0; 3];
        near.read_exact(&mut little).await.unwrap();
        let mut rest = String::new();
        near.read_to_string(&mut rest).await.unwrap();
        assert_eq!((&little, rest.as_str()), (b"0.1", ".2.3.and the rest"));
    }
}
