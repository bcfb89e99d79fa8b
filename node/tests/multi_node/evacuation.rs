//! A sick node closes the connections of sidecars, which continue them on other nodes.

use super::virtual_time::{VirtualRing, query};
use annulus_replication::net::{BoxedIo, Io};
use std::io;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadBuf, split};
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

/// A connection whose client has identified itself as a sidecar.
pub struct FromSidecar {
    pub pipe: DuplexStream,
    pub version: u8,
}

impl Io for FromSidecar {
    fn sidecar_version(&self) -> u8 {
        self.version
    }
}

impl AsyncRead for FromSidecar {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_read(cx, buffer)
    }
}

impl AsyncWrite for FromSidecar {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.pipe).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_shutdown(cx)
    }
}

async fn start() -> VirtualRing {
    let mut ring = VirtualRing::with_size(3, 64);
    ring.accept_client = |pipe| BoxedIo::new(FromSidecar { pipe, version: 1 });
    ring.start().await;
    ring.network.latency_ms.store(5, Relaxed);
    ring
}

/// Makes the commits of node 0 slow, until it has been demoted.
async fn demote(ring: &VirtualRing) {
    let mut client = ring.client(1).await;
    ring.engines[0].set_commit_delay(SECOND);
    for _ in 0..20 {
        query::<()>(&mut client, "SET load value").await;
        sleep(SECOND / 4).await;
    }
    assert_eq!(ring.symptoms(0).await, ["SlowCommits"]);
    ring.engines[0].set_commit_delay(Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn connection_that_is_never_idle_is_closed_after_the_replies_to_all_executed_requests() {
    let ring = start().await;
    let ((mut reader, mut writer), mut replies) = (split(ring.socket(0)), String::new());
    let sending = tokio::spawn(async move {
        while writer.write_all(b"INCR counter\r\n").await.is_ok() {
            sleep(Duration::from_millis(5)).await;
        }
    });
    let (closed, ()) = tokio::join!(timeout(10 * SECOND, reader.read_to_string(&mut replies)), demote(&ring));
    closed.expect("the connection stays on the sick node").unwrap();
    sending.abort();
    assert_eq!(query::<usize>(&mut ring.client(1).await, "GET counter").await, replies.lines().count());
}

#[tokio::test(start_paused = true)]
async fn connection_stays_if_its_sidecar_cannot_continue_it_or_the_node_has_recovered() {
    let ring = start().await;
    let (mut pinned, mut watcher) = (ring.client(0).await, ring.client(0).await);
    query::<()>(&mut pinned, "CLIENT TRACKING OFF").await;
    query::<()>(&mut watcher, "WATCH key").await;
    demote(&ring).await;
    query::<()>(&mut pinned, "PING").await;
    sleep(20 * SECOND).await;
    query::<()>(&mut watcher, "UNWATCH").await;
    sleep(SECOND).await;
    query::<()>(&mut watcher, "PING").await;
}
