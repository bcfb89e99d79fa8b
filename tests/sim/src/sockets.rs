//! The simulated network behind the node's socket interface. Every byte that is sent goes into the *trace*, a hash
//! of all events that shows whether two runs were identical. `Shared` is the state that all simulated hosts share.

use crate::host::name as host_name;
use crate::network::{Address, SocketId};
use crate::scenario::NODES_MAX;
use crate::shared::Shared;
use annulus_replication::net::{BoxedIo, Connector, Incoming, Io};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The event type of a socket write in the trace.
const WRITE_EVENT: u8 = b'w';

/// Returns the connector with which the simulated host number `host` connects to nodes.
#[must_use]
pub fn connector(shared: &Arc<Shared>, host: usize) -> Connector {
    let shared = shared.clone();
    Arc::new(move |address: String| {
        let shared = shared.clone();
        Box::pin(async move {
            let address = resolve(&address).ok_or(io::ErrorKind::NotFound)?;
            let socket = shared.network.lock().connect(host, address);
            let stream = Stream { shared: shared.clone(), socket };
            poll_fn(|cx| shared.network.lock().poll_connected(socket, cx)).await?;
            Ok(BoxedIo::new(stream))
        })
    })
}

/// Listens on `port` of the simulated host number `host`, and returns the incoming connections.
pub fn incoming(shared: &Arc<Shared>, host: usize, port: u16) -> Incoming {
    shared.network.lock().listen((host, port));
    Box::pin(Listener { shared: shared.clone(), address: (host, port) })
}

/// Converts `HOSTNAME:PORT` to a host number and a port.
fn resolve(address: &str) -> Option<Address> {
    let (host, port) = address.rsplit_once(':')?;
    Some(((0..NODES_MAX).find(|&node| host_name(node) == host)?, port.parse().ok()?))
}

struct Listener {
    shared: Arc<Shared>,
    address: Address,
}

impl futures::Stream for Listener {
    type Item = io::Result<BoxedIo>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let socket = ready!(self.shared.network.lock().poll_accept(self.address, cx));
        Poll::Ready(Some(Ok(BoxedIo::new(Stream { shared: self.shared.clone(), socket }))))
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.shared.network.lock().stop_listening(self.address);
    }
}

struct Stream {
    shared: Arc<Shared>,
    socket: SocketId,
}

impl Io for Stream {}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.shared.network.lock().poll_read(self.socket, cx, buf)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.shared.network.lock().write(self.socket, buf)?;
        self.shared.trace.record_event(WRITE_EVENT, self.socket, buf);
        Poll::Ready(Ok(buf.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.shared.network.lock().shut_down(self.socket);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.shared.network.lock().close(self.socket);
    }
}
