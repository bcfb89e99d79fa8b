//! Relays one application connection to a node, and fails over to another node when that connection closes.

use super::store::{Node, Store};
use annulus_redis::relay::{End, Next, Room, Session};
use anyhow::ensure;
use parking_lot::Mutex;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy, sink, split};
use tokio::net::{TcpStream, tcp};

/// How long a request waits for a usable node. Nodes also respond within this time.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// How long a request waits for a usable node if the previous request has timed out waiting.
const WAIT_AGAIN_MAX: Duration = Duration::from_secs(2);
/// Maximum number of request bytes that are read and rejected in one batch.
const REFUSED_BYTES_MAX: usize = 1 << 20;
/// Delay before failing over, because a node that is shutting down may still be listening.
const PAUSE: Duration = Duration::from_millis(50);
/// How long the application may take to close its end after the sidecar has closed the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Size of the read buffers, in bytes.
const READ_BYTES: usize = 8 << 10;

/// Serves a connection until the application closes it, or until its node closes it and failover is not possible. Returns whether
/// a node was available for all of its requests.
pub async fn serve(mut application: TcpStream, store: &Store) -> bool {
    let _ = application.set_nodelay(true);
    let session = Mutex::new(Session::new(&store.room, Instant::now()));
    let (mut served, mut wait) = (true, WAIT_MAX);
    // Connect to a node only when the application has sent a request.
    while session.lock().is_waiting() || matches!(application.peek(&mut [0]).await, Ok(1..)) {
        let mut reason = None;
        let Ok(mut node) = tokio::time::timeout(wait, connect(store, &session, &mut reason)).await else {
            (served, wait) = (false, WAIT_AGAIN_MAX);
            if refuse(&mut application, &session, &reason.unwrap_or_else(|| store.reason())).await {
                continue;
            }
            break;
        };
        wait = WAIT_MAX;
        let next = match relay(&mut application, &mut node.stream, node.old_at, &session).await {
            Ended::Settled => {
                drop(application);
                store.keep(node).await;
                return served;
            }
            Ended::Application => Next::End,
            Ended::Node(end) => {
                if end == End::Broken {
                    store.avoid(&node);
                }
                tokio::time::sleep(PAUSE).await;
                session.lock().after(end)
            }
            Ended::Old => Next::GoOn,
        };
        let goes_on = match next {
            Next::GoOn => true,
            Next::Refuse => refuse(&mut application, &session, "a node stopped before it replied").await,
            Next::End => false,
        };
        if !goes_on {
            break;
        }
    }
    // Closing a socket with unread requests would send a TCP reset, and the application could lose the last replies.
    if application.shutdown().await.is_ok() {
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, copy(&mut application, &mut sink())).await;
    }
    served
}

/// Replies to every pending request with an error, so that a client library that ignores an error for its first request also gets
/// one for the next. Returns whether the connection is still usable.
async fn refuse(application: &mut TcpStream, session: &Mutex<Session>, reason: &str) -> bool {
    let mut buffer = vec![0; READ_BYTES];
    for _ in 0..REFUSED_BYTES_MAX / READ_BYTES {
        let Ok(bytes @ 1..) = application.try_read(&mut buffer) else { break };
        session.lock().note_requests(&buffer[..bytes], Instant::now());
    }
    let refused = session.lock().refuse();
    let reason = reason.replace(['\r', '\n'], " ");
    let refusal = format!("-CLUSTERDOWN the store is unavailable; nothing was written: {reason}\r\n");
    let told = async {
        for _ in 0..refused.unwrap_or(1) {
            application.write_all(refusal.as_bytes()).await?;
        }
        io::Result::Ok(())
    };
    let told = tokio::time::timeout(WAIT_MAX, told).await;
    matches!(told, Ok(Ok(()))) && refused.is_some()
}

/// Connects to a node, and restores the connection state that the application had set up on the previous one. Retries until it
/// succeeds, and stores the last rejection in `reason`.
async fn connect(store: &Store, session: &Mutex<Session>, reason: &mut Option<String>) -> Node {
    loop {
        let mut node = store.connect().await;
        match agree(&mut node, session).await {
            Ok(()) => return node,
            Err(error) => *reason = Some(format!("{error:#}")),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Replays on `node` the commands that set up the application's connection state on the previous node.
async fn agree(node: &mut Node, session: &Mutex<Session>) -> anyhow::Result<()> {
    let agreements = session.lock().agreements();
    if agreements.is_empty() {
        return Ok(());
    }
    let agreed = async {
        node.stream.write_all(&agreements).await?;
        node.stream.flush().await?;
        let (mut anew, mut buffer) = (Session::new(&Room::new(usize::MAX), Instant::now()), [0; 1024]);
        anew.note_requests(&agreements, Instant::now());
        while anew.is_waiting() {
            let bytes = node.stream.read(&mut buffer).await?;
            ensure!(bytes > 0, "the node closed the connection");
            anew.note_replies(&buffer[..bytes], Instant::now());
        }
        ensure!(anew.agreements() == agreements, "the node rejects what another accepted, such as a login");
        Ok(())
    };
    tokio::time::timeout(WAIT_MAX, agreed).await?
}

/// Why relaying between an application connection and a node connection has stopped.
enum Ended {
    /// The application has closed its connection, and the node connection can be reused.
    Settled,
    /// The application has disconnected, or has half-closed its connection and received all replies.
    Application,
    Node(End),
    /// The node connection has reached its maximum age, so the next request should use a new one.
    Old,
}

/// Relays bytes in both directions. `old_at` is the time at which the node connection should be replaced.
async fn relay(
    application: &mut TcpStream,
    node: &mut (impl AsyncRead + AsyncWrite + Unpin),
    old_at: Instant,
    session: &Mutex<Session>,
) -> Ended {
    let (requests, replies) = application.split();
    let (from_node, to_node) = split(node);
    let is_complete = AtomicBool::new(false);
    let forward = async {
        match pass_requests(requests, to_node, session, &is_complete, old_at).await {
            Ok(Some(ended)) => ended,
            // Replies to the requests already sent may still arrive.
            Ok(None) | Err(_) => std::future::pending().await,
        }
    };
    let ended = tokio::select! {
        biased;
        ended = pass_replies(from_node, replies, session) => ended,
        ended = forward => ended,
    };
    // When its client half-closes, a node may close the connection without a reply, for example during a blocking pop. That is
    // not a node failure.
    if is_complete.load(Relaxed) { Ended::Application } else { ended }
}

/// Sends the node the requests that the previous node did not answer, and then the application's new requests. Sets `is_complete`
/// when the application has stopped sending.
async fn pass_requests(
    mut application: tcp::ReadHalf<'_>,
    mut node: impl AsyncWrite + Unpin,
    session: &Mutex<Session>,
    is_complete: &AtomicBool,
    old_at: Instant,
) -> io::Result<Option<Ended>> {
    let mut buffer = session.lock().unanswered(Instant::now());
    loop {
        let passing = async {
            node.write_all(&buffer).await?;
            node.flush().await?;
            buffer.clear();
            buffer.shrink_to(READ_BYTES);
            buffer.reserve(READ_BYTES);
            io::Result::Ok(application.read_buf(&mut buffer).await.unwrap_or(0))
        };
        let bytes = tokio::select! {
            bytes = passing => bytes?,
            () = silence(session) => return Ok(Some(Ended::Node(End::Broken))),
        };
        if bytes == 0 {
            break;
        }
        let (mut session, now) = (session.lock(), Instant::now());
        let may_move = old_at <= now && session.is_settled();
        session.note_requests(&buffer, now);
        if may_move && session.after(End::InOrder) == Next::GoOn {
            return Ok(Some(Ended::Old));
        }
    }
    if session.lock().is_settled() {
        return Ok(Some(Ended::Settled));
    }
    is_complete.store(true, Relaxed);
    // The node answers the requests that it has received, and then closes the connection.
    node.shutdown().await?;
    Ok(None)
}

/// Returns when a reply is pending and the node has sent nothing for too long.
async fn silence(session: &Mutex<Session>) {
    loop {
        let now = Instant::now();
        let silent_at = session.lock().silent_at(now);
        match silent_at {
            None => return std::future::pending().await,
            Some(at) if at <= now => return,
            Some(at) => tokio::time::sleep_until(at.into()).await,
        }
    }
}

/// Relays replies until the node closes the connection.
async fn pass_replies(
    mut node: impl AsyncRead + Unpin,
    mut application: tcp::WriteHalf<'_>,
    session: &Mutex<Session>,
) -> Ended {
    let mut buffer = vec![0; READ_BYTES];
    loop {
        let bytes = match node.read(&mut buffer).await {
            Ok(0) => return Ended::Node(End::InOrder),
            Ok(bytes) => bytes,
            // This includes a connection that was closed without a TLS `close_notify`.
            Err(_) => return Ended::Node(End::Broken),
        };
        let bytes = session.lock().note_replies(&buffer[..bytes], Instant::now());
        if application.write_all(&buffer[..bytes]).await.is_err() {
            return Ended::Application;
        }
        session.lock().note_passed_on(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;
    use tokio::net::TcpListener;

    /// Otherwise, connections would stay on the nodes that they failed over to during a rolling restart.
    #[tokio::test]
    async fn request_on_old_connection_moves_to_another_node_unless_a_transaction_is_open() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        for (first, reply, moves) in
            [("*1\r\n$4\r\nPING\r\n", "+PONG\r\n", true), ("*1\r\n$5\r\nMULTI\r\n", "+OK\r\n", false)]
        {
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let mut application = listener.accept().await.unwrap().0;
            let (mut node, mut far) = tokio::io::duplex(1000);
            let now = Instant::now();
            let session = Mutex::new(Session::new(&Room::new(1000), now));
            session.lock().note_requests(first.as_bytes(), now);
            let old_at = now + Duration::from_millis(50);
            let relayed = relay(&mut application, &mut node, old_at, &session);
            let second = "*2\r\n$3\r\nGET\r\n$1\r\na\r\n";
            let talk = async {
                let mut bytes = vec![0; first.len()];
                far.read_exact(&mut bytes).await.unwrap();
                far.write_all(reply.as_bytes()).await.unwrap();
                client.read_exact(&mut vec![0; reply.len()]).await.unwrap();
                tokio::time::sleep(Duration::from_millis(100)).await;
                client.write_all(second.as_bytes()).await.unwrap();
                let mut bytes = vec![0; second.len()];
                far.read_exact(&mut bytes).await.unwrap();
            };
            let has_moved = tokio::select! {
                ended = relayed => matches!(ended, Ended::Old),
                () = talk => false,
            };
            assert_eq!(has_moved, moves, "{first}");
            let unanswered = session.lock().unanswered(now);
            assert_eq!(unanswered, second.as_bytes());
        }
    }
}
