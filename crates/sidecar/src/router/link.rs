//! A *link*: a connection to one node, on which the reads of many application connections are pipelined.
//!
//! No read waits for a link to open. A link closes on the first late reply, and all of its reads then fail at once.

use super::RETRY_DELAY;
use crate::pool::ConnectionPool;
use crate::session::{FrameScanner, RoutingSettings};
use anyhow::{Context, bail, ensure};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, split};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// How long a read waits for its reply. This is the longest delay that a failed node can add to a read.
const REPLY_TIMEOUT: Duration = Duration::from_millis(250);
/// A link is closed after it has been unused for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of reads that wait to be sent, and of reads that wait for their replies.
const QUEUE_LENGTH_MAX: usize = 1024;

/// Why a reply is not passed on to the application.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum LinkError {
    /// The reply is too large or too slow.
    Expensive,
    /// The reply is an error, which another node might not return.
    Rejected,
}

/// Closes without a value if the link fails.
pub(super) type PendingReply = oneshot::Receiver<Result<Vec<u8>, LinkError>>;

type Request = (Vec<u8>, Waiter);

struct Waiter {
    deadline: Instant,
    reply_bytes_max: usize,
    reply_tx: oneshot::Sender<Result<Vec<u8>, LinkError>>,
}

/// Dropping a link closes its connection.
pub(super) struct Link {
    pub(super) settings: RoutingSettings,
    /// Set once the connection is open.
    requests: Arc<OnceLock<mpsc::Sender<Request>>>,
    task: JoinHandle<()>,
}

impl Link {
    /// Connects in the background.
    pub(super) fn open(pool: Arc<ConnectionPool>, address: Arc<str>, settings: RoutingSettings) -> Self {
        let requests = Arc::new(OnceLock::new());
        let opened = requests.clone();
        let routing = settings.clone();
        let task = tokio::spawn(async move {
            let served = async {
                let node = pool.connect_to(&address, &routing).await?;
                let (sender, receiver) = mpsc::channel(QUEUE_LENGTH_MAX);
                let _ = opened.set(sender);
                serve(node.stream, receiver).await
            };
            if let Err(error) = served.await {
                tracing::debug!(%address, error = format!("{error:#}"), "cannot route reads to a node");
                sleep(RETRY_DELAY).await;
            }
        });
        Self { settings, requests, task }
    }

    /// Whether the link has closed, and may be replaced.
    pub(super) fn has_ended(&self) -> bool {
        self.task.is_finished()
    }

    /// Sends a read. Returns `None` if the link is not open, or is overloaded.
    pub(super) fn send(&self, request: Vec<u8>, reply_bytes_max: usize) -> Option<PendingReply> {
        let (reply_tx, reply) = oneshot::channel();
        let waiter = Waiter { deadline: Instant::now() + REPLY_TIMEOUT, reply_bytes_max, reply_tx };
        self.requests.get()?.try_send((request, waiter)).ok().map(|()| reply)
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Serves reads until the link is idle or fails.
async fn serve(node: impl AsyncRead + AsyncWrite, requests: mpsc::Receiver<Request>) -> anyhow::Result<()> {
    let (from_node, to_node) = split(node);
    let (sent, waiters) = mpsc::channel(QUEUE_LENGTH_MAX);
    tokio::select! {
        biased;
        result = send_requests(to_node, requests, sent) => result,
        result = receive_replies(BufReader::new(from_node), waiters) => result,
    }
}

async fn send_requests(
    mut node: impl AsyncWrite + Unpin,
    mut requests: mpsc::Receiver<Request>,
    sent: mpsc::Sender<Waiter>,
) -> anyhow::Result<()> {
    let mut batch = Vec::new();
    while let Ok(1..) = timeout(IDLE_TIMEOUT, requests.recv_many(&mut batch, QUEUE_LENGTH_MAX)).await {
        let mut bytes = Vec::new();
        for (request, waiter) in batch.drain(..) {
            if sent.try_send(waiter).is_ok() {
                bytes.extend(request);
            }
        }
        node.write_all(&bytes).await?;
        node.flush().await?;
    }
    Ok(())
}

async fn receive_replies(
    mut node: impl AsyncBufRead + Unpin,
    mut waiters: mpsc::Receiver<Waiter>,
) -> anyhow::Result<()> {
    loop {
        let Waiter { deadline, reply_bytes_max, reply_tx } = tokio::select! {
            biased;
            Some(waiter) = waiters.recv() => waiter,
            _ = node.fill_buf() => match waiters.try_recv() {
                // `recv` may have yielded to other tasks although a read is waiting.
                Ok(waiter) => waiter,
                Err(_) => bail!("the node closed the connection"),
            },
        };
        let mut reply_tx = Some(reply_tx);
        let received = timeout_at(deadline, receive_reply(&mut node, reply_bytes_max, &mut reply_tx)).await;
        if let Some(reply_tx) = reply_tx.filter(|_| received.is_err()) {
            let _ = reply_tx.send(Err(LinkError::Expensive));
        }
        received??;
    }
}

/// Reads one reply to its end. If it is too large, reports that immediately, and discards the rest.
async fn receive_reply(
    node: &mut (impl AsyncBufRead + Unpin),
    bytes_max: usize,
    reply_tx: &mut Option<oneshot::Sender<Result<Vec<u8>, LinkError>>>,
) -> anyhow::Result<()> {
    let mut scanner = FrameScanner::default();
    let mut reply = Vec::new();
    loop {
        let bytes = node.fill_buf().await?;
        ensure!(!bytes.is_empty(), "the node closed the connection");
        let (used, has_ended) = scanner.scan(bytes).ok().context("the reply is invalid")?;
        if let Some(reply_tx) = reply_tx.take_if(|_| reply.len() + used > bytes_max) {
            let _ = reply_tx.send(Err(LinkError::Expensive));
        }
        if reply_tx.is_some() {
            reply.extend_from_slice(&bytes[..used]);
        }
        node.consume(used);
        if has_ended {
            break;
        }
    }
    ensure!(!scanner.was_push(), "the node sent an unsolicited message");
    if let Some(reply_tx) = reply_tx.take() {
        let _ = reply_tx.send(if scanner.was_error() { Err(LinkError::Rejected) } else { Ok(reply) });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_read_gets_its_own_reply_or_none() {
        let ((stream, mut node), (sender, receiver)) = (tokio::io::duplex(1000), mpsc::channel(10));
        let task = tokio::spawn(async { drop(serve(stream, receiver).await) });
        let link = Link { settings: RoutingSettings::default(), requests: Arc::new(sender.into()), task };
        let [abandoned, large, rejected, answered, truncated, unanswered] =
            [(); 6].map(|()| link.send(b"read".to_vec(), 16).unwrap());
        drop(abandoned);
        node.write_all(b":1\r\n*2\r\n$9\r\n123456789\r\n:2\r\n-CLUSTERDOWN\r\n:4\r\n$5\r\n12").await.unwrap();
        assert_eq!(large.await, Ok(Err(LinkError::Expensive)));
        assert_eq!(rejected.await, Ok(Err(LinkError::Rejected)));
        assert_eq!(answered.await, Ok(Ok(b":4\r\n".to_vec())));
        assert_eq!(truncated.await, Ok(Err(LinkError::Expensive)));
        assert!(unanswered.await.is_err());
        assert!(link.send(b"read".to_vec(), 16).is_none(), "a late reply could reach the wrong read");
    }
}
