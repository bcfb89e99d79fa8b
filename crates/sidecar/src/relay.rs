//! Relays one application connection to a node, and fails over to another node when the node connection closes.
//!
//! The connection's `Session` parses the traffic in both directions. It records the unanswered requests and the *setup requests*,
//! such as `AUTH` and `SELECT`, so that they can be replayed on the next node.
//!
//! Commands may take a shortcut through the `Router`. The session records them and their replies like any others.

use super::lifetime::Lifetime;
use super::pool::{ConnectionPool, NodeConnection};
use super::router::{Router, Writer};
use super::session::{Disconnect, Read, Recovery, RoutingSettings, Session};
use annulus_redis::protocol::HEARTBEAT;
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy, sink, split};
use tokio::net::{TcpStream, tcp};
use tokio::sync::mpsc;

/// How long a request waits for a usable node. Also the timeout for writing error replies.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a request waits for a usable node if the previous request found none in time.
const REPEATED_NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of request bytes that are read and rejected in one batch.
const REJECTED_BYTES_MAX: usize = 1 << 20;
/// Delay before failing over. Without it, the sidecar might reconnect to a node that is shutting down but still listening.
const FAILOVER_DELAY: Duration = Duration::from_millis(50);
/// How many nodes may refuse a subscriber before it is disconnected.
const RESUME_ATTEMPTS_MAX: u32 = 3;
/// How long the application may take to close its end after the sidecar has closed the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long new requests are held back, so that a connection becomes idle and can be replaced.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Size of the read buffers, in bytes.
const READ_BYTES: usize = 8 << 10;

/// Serves an application connection. Stops when the application closes it, or when the node connection ends and failover is not
/// possible. Returns whether a node was available for every request.
pub async fn serve(mut application: TcpStream, pool: &ConnectionPool, router: &Arc<Router>) -> bool {
    let _ = application.set_nodelay(true);
    let session = Mutex::new(Session::new(&pool.budget, Instant::now()));
    let mut all_served = true;
    let mut timeout = NODE_TIMEOUT;
    // After a handover, the connection to a subscriber's previous node. That node keeps counting the subscriber
    // until this connection is closed.
    let mut previous_node = None;
    // Connect to a node only for a subscriber, when a request is unanswered, or when the application has sent a new one.
    while session.lock().needs_node() || matches!(application.peek(&mut [0]).await, Ok(1..)) {
        let mut setup_error = None;
        let connected = tokio::time::timeout(timeout, connect(pool, &session, &mut setup_error)).await;
        drop(previous_node.take());
        let Ok(node) = connected else {
            all_served = false;
            timeout = REPEATED_NODE_TIMEOUT;
            let reason = setup_error.unwrap_or_else(|| pool.last_error());
            if !session.lock().is_subscribed() && reject_requests(&mut application, &session, &reason).await {
                continue;
            }
            break;
        };
        let Some(mut node) = node else { break };
        timeout = NODE_TIMEOUT;
        let recovery = loop {
            let user = node.user();
            match relay(&mut application, &mut node.stream, &mut node.lifetime, &session, router, user).await {
                StopReason::Reusable => {
                    drop(application);
                    pool.release(node).await;
                    return all_served;
                }
                StopReason::ApplicationClosed => break Recovery::Close,
                StopReason::NodeClosed(disconnect) => {
                    if disconnect == Disconnect::Abrupt {
                        pool.avoid(&node);
                    }
                    tokio::time::sleep(FAILOVER_DELAY).await;
                    session.lock().record_move();
                    break session.lock().on_disconnect(disconnect);
                }
                StopReason::Expired => {
                    let setup_requests = session.lock().setup_requests();
                    pool.replace(&mut node, &setup_requests).await;
                    session.lock().record_move();
                }
                StopReason::RoutedWrite(writer) => {
                    if !execute_write(*writer, &mut application, &session).await {
                        break Recovery::Close;
                    }
                }
            }
        };
        let is_usable = match recovery {
            Recovery::Replay => true,
            // The unanswered requests were not executed, but were too large to buffer for a replay.
            Recovery::Reject => {
                reject_requests(&mut application, &session, "a node stopped before it replied").await
            }
            Recovery::Close => false,
        };
        if !is_usable {
            break;
        }
        previous_node = session.lock().is_subscribed().then_some(node);
    }
    // Closing a socket with unread requests would send a TCP reset, and the application could lose the last replies.
    if application.shutdown().await.is_ok() {
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, copy(&mut application, &mut sink())).await;
    }
    all_served
}

/// Replies with an error to every request that has arrived, not only to the first: a client library may ignore an error for its
/// first request. Returns whether the application connection is still usable.
async fn reject_requests(application: &mut TcpStream, session: &Mutex<Session>, reason: &str) -> bool {
    let mut buffer = vec![0; READ_BYTES];
    for _ in 0..REJECTED_BYTES_MAX / READ_BYTES {
        let Ok(bytes @ 1..) = application.try_read(&mut buffer) else { break };
        session.lock().record_requests(&buffer[..bytes], Instant::now());
    }
    // `None` if the connection cannot continue. The application then gets a single error.
    let rejected_count = session.lock().reject_unanswered();
    let reason = reason.replace(['\r', '\n'], " ");
    let error_reply = format!("-CLUSTERDOWN the store is unavailable; nothing was written: {reason}\r\n");
    let written = async {
        for _ in 0..rejected_count.unwrap_or(1) {
            application.write_all(error_reply.as_bytes()).await?;
        }
        io::Result::Ok(())
    };
    let written = tokio::time::timeout(NODE_TIMEOUT, written).await;
    matches!(written, Ok(Ok(()))) && rejected_count.is_some()
}

/// Connects to a node, and replays the setup requests on it. Retries until it succeeds, and stores the last error of a replay in
/// `setup_error`. Returns `None` if several nodes cannot continue the session's subscriptions without a gap.
async fn connect(
    pool: &ConnectionPool,
    session: &Mutex<Session>,
    setup_error: &mut Option<String>,
) -> Option<NodeConnection> {
    let resume_request = session.lock().resume_request();
    let mut refusals = 0;
    while refusals < RESUME_ATTEMPTS_MAX {
        // A pooled connection may lead to the node that shuts down.
        let mut node = if resume_request.is_some() { pool.connect_new().await } else { pool.connect().await };
        let setup_requests = session.lock().setup_requests();
        let prepare = async {
            node.set_up(&setup_requests).await?;
            let Some(request) = &resume_request else { return Ok(true) };
            node.resume(request).await
        };
        match prepare.await {
            Ok(true) => {
                session.lock().record_resumption();
                return Some(node);
            }
            Ok(false) => refusals += 1,
            Err(error) => *setup_error = Some(format!("{error:#}")),
        }
        tokio::time::sleep(FAILOVER_DELAY).await;
    }
    None
}

/// Why relaying between an application connection and a node connection has stopped.
enum StopReason {
    /// The application has closed its connection, and the node connection can be reused.
    Reusable,
    /// The application has disconnected, has half-closed its connection and received all replies, or has to reconnect.
    ApplicationClosed,
    /// The node connection has ended.
    NodeClosed(Disconnect),
    /// The node connection has reached its maximum age, so the next request should use a new one.
    Expired,
    /// The only unanswered request is a write, which is routed over this borrowed connection. Relaying must stop
    /// meanwhile: if the session's own node shut down, the write would appear not to have been executed, and would
    /// be replayed.
    RoutedWrite(Box<Writer>),
}

/// Executes the session's unanswered write on a borrowed connection. Returns whether the session can continue on
/// its own node. If the borrowed connection ends gracefully without a reply, the write was not executed, and the
/// session's own node executes it instead.
async fn execute_write(mut writer: Writer, application: &mut TcpStream, session: &Mutex<Session>) -> bool {
    let node = &mut writer.node.stream;
    let (_, mut replies) = application.split();
    let mut buffer = session.lock().unanswered_requests(Instant::now());
    let exchange = async {
        node.write_all(&buffer).await?;
        node.flush().await?;
        while session.lock().is_waiting() {
            buffer.clear();
            buffer.reserve(READ_BYTES);
            if node.read_buf(&mut buffer).await? == 0 {
                break;
            }
            forward(&buffer, &mut replies, session).await;
        }
        io::Result::Ok(())
    };
    let disconnect = tokio::select! {
        biased;
        result = exchange => if result.is_ok() { Disconnect::Graceful } else { Disconnect::Abrupt },
        () = wait_until_unresponsive(session) => Disconnect::Abrupt,
    };
    let reply = &buffer[buffer.iter().take_while(|&&byte| byte == HEARTBEAT).count()..];
    let lacks_quorum = reply.starts_with(b"-CLUSTERDOWN") || reply.starts_with(b"-UNCERTAIN");
    if disconnect == Disconnect::Abrupt || lacks_quorum {
        writer.fail();
    } else if session.lock().is_idle() {
        writer.release();
    }
    session.lock().on_disconnect(disconnect) == Recovery::Replay
}

/// Routes the commands of one application connection.
struct Routing<'a> {
    router: &'a Arc<Router>,
    /// The user as which the sidecar has authenticated the node connection.
    user: Option<Arc<str>>,
    /// Passes replies to [`forward_replies`].
    replies: mpsc::Sender<Vec<u8>>,
}

impl Routing<'_> {
    /// Executes these reads on the first replicas of their keys, up to the first failure. Returns the size of the
    /// requests that were answered.
    async fn read(&self, settings: &RoutingSettings, reads: Vec<Read>) -> usize {
        let routed = self.router.read(settings, reads).await;
        if routed.request_bytes > 0 && self.replies.try_send(routed.replies).is_ok() {
            routed.request_bytes
        } else {
            0
        }
    }
}

/// Relays bytes in both directions. `lifetime` is that of the node connection.
async fn relay(
    application: &mut TcpStream,
    node: &mut (impl AsyncRead + AsyncWrite + Unpin),
    lifetime: &mut Lifetime,
    session: &Mutex<Session>,
    router: &Arc<Router>,
    user: Option<Arc<str>>,
) -> StopReason {
    let (routed_tx, routed) = mpsc::channel(1);
    let routing = Routing { router, user, replies: routed_tx };
    let (requests, replies) = application.split();
    let (from_node, to_node) = split(node);
    let is_input_closed = AtomicBool::new(false);
    let forward = async {
        match forward_requests(requests, to_node, session, &is_input_closed, lifetime, routing).await {
            Ok(Some(stop_reason)) => stop_reason,
            // Replies to the requests already sent may still arrive.
            Ok(None) | Err(_) => std::future::pending().await,
        }
    };
    let stop_reason = tokio::select! {
        biased;
        stop_reason = forward_replies(from_node, routed, replies, session) => stop_reason,
        stop_reason = forward => stop_reason,
    };
    // After the application has half-closed its connection, the node may disconnect without a reply, for example during a blocking
    // pop. That is not a node failure.
    if is_input_closed.load(Relaxed) { StopReason::ApplicationClosed } else { stop_reason }
}

/// Sends the node the requests that the previous node did not answer, and then the application's new requests. Sets
/// `is_input_closed` when the application has stopped sending while replies are outstanding. Returns `None` in that case.
async fn forward_requests(
    mut application: tcp::ReadHalf<'_>,
    mut node: impl AsyncWrite + Unpin,
    session: &Mutex<Session>,
    is_input_closed: &AtomicBool,
    lifetime: &mut Lifetime,
    routing: Routing<'_>,
) -> io::Result<Option<StopReason>> {
    let mut buffer = session.lock().unanswered_requests(Instant::now());
    let mut must_drain = false;
    loop {
        let send_then_read = async {
            node.write_all(&buffer).await?;
            node.flush().await?;
            if must_drain && !drain(session).await {
                *lifetime = Lifetime::short(Instant::now());
            }
            buffer.clear();
            buffer.shrink_to(READ_BYTES);
            buffer.reserve(READ_BYTES);
            io::Result::Ok(application.read_buf(&mut buffer).await.unwrap_or(0))
        };
        let bytes = tokio::select! {
            bytes = send_then_read => bytes?,
            () = wait_until_unresponsive(session) => return Ok(Some(StopReason::NodeClosed(Disconnect::Abrupt))),
        };
        if bytes == 0 {
            break;
        }
        let reads = {
            let mut session = session.lock();
            let now = Instant::now();
            let reads = session.routable_reads(&buffer, routing.user.as_ref());
            let may_route_write = routing.router.routes_writes && reads.is_none();
            let write = may_route_write.then(|| session.routable_write(&buffer, routing.user.as_ref())).flatten();
            lifetime.record_use();
            let was_idle = session.is_idle();
            // The node has executed none of the unanswered requests, so the client can safely send them again.
            if was_idle && session.has_lost_scripts() {
                return Ok(Some(StopReason::ApplicationClosed));
            }
            session.record_requests(&buffer, now);
            // Switch nodes only if the session could fail over after a disconnect now. An open transaction, for example, prevents that.
            let should_switch =
                lifetime.is_over(now) && session.on_disconnect(Disconnect::Graceful) == Recovery::Replay;
            if should_switch && was_idle {
                return Ok(Some(StopReason::Expired));
            }
            must_drain = (should_switch && session.is_about_to_idle()) || session.has_lost_scripts();
            if let Some((settings, slot)) = write
                && session.on_disconnect(Disconnect::Graceful) == Recovery::Replay
                && let Some(writer) = routing.router.writer(settings, slot)
            {
                return Ok(Some(StopReason::RoutedWrite(Box::new(writer))));
            }
            reads
        };
        if let Some((settings, reads)) = reads {
            buffer.drain(..routing.read(&settings, reads).await);
        }
    }
    if session.lock().is_idle() {
        return Ok(Some(StopReason::Reusable));
    }
    is_input_closed.store(true, Relaxed);
    // Half-close the node connection. The node answers the requests that it has received, and then closes its end.
    node.shutdown().await?;
    Ok(None)
}

/// Waits for the outstanding replies, and returns whether they have arrived in time. A connection that many threads share might
/// otherwise never be idle.
async fn drain(session: &Mutex<Session>) -> bool {
    let idle = async {
        while !session.lock().is_idle() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(DRAIN_TIMEOUT, idle).await.is_ok()
}

/// Returns when a reply is pending and the node has sent nothing for too long.
async fn wait_until_unresponsive(session: &Mutex<Session>) {
    loop {
        let now = Instant::now();
        let unresponsive_at = session.lock().unresponsive_at(now);
        match unresponsive_at {
            None => return std::future::pending().await,
            Some(at) if at <= now => return,
            Some(at) => tokio::time::sleep_until(at.into()).await,
        }
    }
}

/// Relays the node's replies and those to routed reads, until the node closes the connection.
async fn forward_replies(
    mut node: impl AsyncRead + Unpin,
    mut routed: mpsc::Receiver<Vec<u8>>,
    mut application: tcp::WriteHalf<'_>,
    session: &Mutex<Session>,
) -> StopReason {
    let mut buffer = vec![0; READ_BYTES];
    loop {
        let read = tokio::select! {
            Some(replies) = routed.recv() => {
                forward(&replies, &mut application, session).await;
                continue;
            }
            read = node.read(&mut buffer) => read,
        };
        // Routed reads precede all requests that the node has yet to answer.
        if let Ok(replies) = routed.try_recv() {
            forward(&replies, &mut application, session).await;
        }
        match read {
            Ok(0) => return StopReason::NodeClosed(Disconnect::Graceful),
            Ok(bytes) => forward(&buffer[..bytes], &mut application, session).await,
            // This includes a connection that was closed without a TLS `close_notify`.
            Err(_) => return StopReason::NodeClosed(Disconnect::Abrupt),
        }
    }
}

async fn forward(replies: &[u8], application: &mut tcp::WriteHalf<'_>, session: &Mutex<Session>) {
    let replies = session.lock().record_replies(replies, Instant::now());
    // If the application has disconnected, discard the replies. Its remaining requests must still reach the node, and
    // `forward_requests` finds the end of them.
    let _ = application.write_all(&replies).await;
    session.lock().record_forwarded(Instant::now());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::credentials::Credentials;
    use crate::session::ReplayBudget;
    use std::net::Ipv4Addr;
    use tokio::net::TcpListener;

    /// If node connections never expired, applications would stay on the nodes that they failed over to during a rolling restart.
    #[tokio::test]
    async fn request_on_expired_connection_moves_to_another_node_unless_a_transaction_is_open() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        for (first, reply, should_move) in
            [("*1\r\n$4\r\nPING\r\n", "+PONG\r\n", true), ("*1\r\n$5\r\nMULTI\r\n", "+OK\r\n", false)]
        {
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let mut application = listener.accept().await.unwrap().0;
            let (mut node, mut node_side) = tokio::io::duplex(1000);
            let now = Instant::now();
            let session = Mutex::new(Session::new(&ReplayBudget::new(1000), now));
            session.lock().record_requests(first.as_bytes(), now);
            let mut lifetime = Lifetime::until(now + Duration::from_millis(50));
            let router =
                Router::new(Arc::new(ConnectionPool::new(Credentials::new("".into(), Vec::new()))), false);
            let relayed = relay(&mut application, &mut node, &mut lifetime, &session, &router, None);
            let second = "*2\r\n$3\r\nGET\r\n$1\r\na\r\n";
            let exchange = async {
                let mut bytes = vec![0; first.len()];
                node_side.read_exact(&mut bytes).await.unwrap();
                node_side.write_all(reply.as_bytes()).await.unwrap();
                client.read_exact(&mut vec![0; reply.len()]).await.unwrap();
                tokio::time::sleep(Duration::from_millis(100)).await;
                client.write_all(second.as_bytes()).await.unwrap();
                let mut bytes = vec![0; second.len()];
                node_side.read_exact(&mut bytes).await.unwrap();
            };
            let has_moved = tokio::select! {
                stop_reason = relayed => matches!(stop_reason, StopReason::Expired),
                () = exchange => false,
            };
            assert_eq!(has_moved, should_move, "{first}");
            let unanswered = session.lock().unanswered_requests(now);
            assert_eq!(unanswered, second.as_bytes());
        }
    }

    #[tokio::test]
    async fn expired_connection_that_is_never_idle_holds_requests_back_until_it_can_move() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut application = listener.accept().await.unwrap().0;
        let ((mut node, mut node_side), now) = (tokio::io::duplex(1000), Instant::now());
        let (session, mut lifetime) =
            (Mutex::new(Session::new(&ReplayBudget::new(1000), now)), Lifetime::until(now));
        let [first, second, third] =
            ["a", "b", "c"].map(|key| annulus_redis::protocol::encode_request(&["INCR", key]));
        session.lock().record_requests(&first, now);
        let router = Router::new(Arc::new(ConnectionPool::new(Credentials::new("".into(), Vec::new()))), false);
        let exchange = async {
            client.write_all(&second).await.unwrap();
            node_side.read_exact(&mut vec![0; first.len() + second.len()]).await.unwrap();
            client.write_all(&third).await.unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
            node_side.write_all(b":1\r\n:1\r\n").await.unwrap();
            node_side.read_u8().await
        };
        tokio::select! {
            reason = relay(&mut application, &mut node, &mut lifetime, &session, &router, None) => {
                assert!(matches!(reason, StopReason::Expired));
            }
            _ = exchange => panic!("the third request was sent to the old node"),
        }
        assert_eq!(session.lock().unanswered_requests(now), third);
    }
}
