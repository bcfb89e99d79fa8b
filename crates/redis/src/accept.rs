//! Accepts Redis protocol (RESP) connections, and drains them at shutdown.

use crate::clients::held::{HeldConnections, Review};
use crate::clients::metrics::FrontEndMetrics;
use crate::clients::{ClientIo, Endpoints};
use crate::connection;
use crate::connection::client_timeout::Stall;
use crate::local_commands::client::ServerClientLister;
use crate::protocol::KILLED;
use crate::scripting::scripts::Scripts;
use crate::state::error_counts::ErrorCounts;
use crate::state::monitors::Monitors;
use crate::state::server::Server;
use crate::state::slots::SlotsCache;
use crate::state::slow_log::SlowLog;
use crate::store::{Health, KeyValue};
use crate::users::acl::Acl;
use futures::future::Abortable;
use futures::{FutureExt, Stream, StreamExt};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, sleep_until};
use tokio_util::sync::CancellationToken;

/// When the server closes a connection, how long the client may take to read the last reply and to close its side.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Replaces `CLOSE_TIMEOUT` after a subscriber's handover. Its sidecar closes the connection once another node has taken over.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// At shutdown, how long the server waits for a client's next request, so that it can close the connection right after the reply.
/// Closing at any other moment could lose a request that is in transit.
const NEXT_REQUEST_TIMEOUT: Duration = Duration::from_millis(200);
/// At shutdown, the time that is added to the request timeout so that clients can read their last replies.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval of periodic work, such as sampling traffic rates and closing the connections of removed or changed users.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node is unready before it closes its connections. By then it has left the Service, so clients reconnect to other nodes.
const UNREADY_CLOSE_DELAY: Duration = Duration::from_secs(15);
/// Maximum number of concurrent keyspace scans. Each connection runs at most one scan. Scans beyond this limit wait.
const SCANS_MAX: usize = 16;
/// Maximum number of concurrent reads of many elements, for each runtime thread. Such a read also waits for other nodes.
const LONG_READS_PER_THREAD: usize = 2;
const OVERLOADED: &[u8] = b"-OVERLOADED the node is too busy for a new connection; nothing was executed\r\n";

/// Serves RESP on each connection from `incoming`, until `shutdown` is cancelled or `incoming` ends.
///
/// At shutdown the server stops accepting connections, and closes each one after its next reply. After
/// `NEXT_REQUEST_TIMEOUT` it stops reading commands, answers the commands already received, and closes the remaining connections.
/// It aborts connections that are still open after the request timeout plus `REPLY_TIMEOUT`.
///
/// Errors from `incoming` are logged and skipped. The listener is responsible for backing off when it runs out of file
/// descriptors.
pub async fn serve<I, IO>(
    incoming: I,
    store: Arc<dyn KeyValue>,
    acl: Arc<Acl>,
    metrics: Arc<FrontEndMetrics>,
    shutdown: CancellationToken,
) where
    I: Stream<Item = io::Result<(IO, Endpoints)>>,
    IO: ClientIo,
{
    let server = Arc::new(Server {
        started_ms: store.now_ms(),
        acl,
        scripts: Scripts::new(store.script_cache()),
        hot_keys: store.hot_keys().clone(),
        slow_log: SlowLog::default(),
        monitors: Monitors::default(),
        errors: ErrorCounts::default(),
        scan_permits: Semaphore::new(SCANS_MAX),
        long_read_permits: Arc::new(Semaphore::new(
            LONG_READS_PER_THREAD * Handle::current().metrics().num_workers(),
        )),
        home_slots: Default::default(),
        large_transactions: Default::default(),
        memory: metrics.memory.clone(),
        broker: store.broker(),
        store,
        clients: Arc::default(),
        metrics,
        slots: SlotsCache::default(),
    });
    // The broker is the node's pub/sub hub. Let it list this server's clients.
    server.broker.client_lister.get_or_init(|| Box::new(ServerClientLister(Arc::downgrade(&server))));
    let mut maintenance = tokio::time::interval(MAINTENANCE_INTERVAL);
    maintenance.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut connections = JoinSet::new();
    let mut evacuation = Evacuation::default();
    let mut incoming = pin!(incoming);
    let mut held = HeldConnections::new();
    loop {
        let accepted = tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            Some(_) = connections.join_next(), if !connections.is_empty() => continue,
            _ = maintenance.tick() => {
                server.metrics.update_rates();
                evacuation.advance(&server);
                // Forget the addresses of cluster-aware clients that disconnected long ago.
                server.broker.expire_cluster_clients(|| server.clients.addresses());
                if server.acl.is_configured() {
                    server.check_logins();
                }
                continue;
            }
            () = sleep_until(held.next_review), if !held.is_empty() => {
                let Review { admitted, refused } = held.review(&server.metrics.admission);
                admitted.into_iter().for_each(|(io, endpoints)| accept(&server, &mut connections, io, endpoints));
                refused.into_iter().for_each(|io| refuse(&server, &mut connections, io, OVERLOADED));
                continue;
            }
            accepted = incoming.next(), if !held.is_full() => accepted,
        };
        match accepted {
            None => break,
            Some(Err(error)) => tracing::warn!(%error, "cannot accept a RESP connection"),
            Some(Ok((io, endpoints))) => {
                if let Some(io) = held.hold(io, endpoints, &server.metrics.admission) {
                    accept(&server, &mut connections, io, endpoints);
                }
            }
        }
    }
    drop(held);
    drain(&server, connections).await;
}

async fn drain(server: &Server, mut connections: JoinSet<()>) {
    // A received request gets the full request timeout, and the client then needs time to read the reply.
    let drain_timeout = server.store.limits().request_timeout + REPLY_TIMEOUT;
    server.clients.close_all_after_reply();
    let _ = tokio::time::timeout(NEXT_REQUEST_TIMEOUT, async { while connections.join_next().await.is_some() {} })
        .await;
    server.clients.stop_all();
    let drained = tokio::time::timeout(drain_timeout, async { while connections.join_next().await.is_some() {} });
    if drained.await.is_err() {
        tracing::warn!(connections = connections.len(), "closing RESP connections that did not finish in time");
        connections.shutdown().await;
    }
}

/// Sends the clients of a sick node to other nodes. Sidecars are asked to move first. If the node stays unready,
/// all connections are closed. Each step happens only once, because a client that returns to this node has no
/// better one.
#[derive(Default)]
struct Evacuation {
    health: Health,
    close_at: Option<Instant>,
}

impl Evacuation {
    fn advance(&mut self, server: &Server) {
        let previous = std::mem::replace(&mut self.health, server.store.health());
        if self.health != previous {
            self.close_at = (self.health == Health::Unready).then(|| Instant::now() + UNREADY_CLOSE_DELAY);
            if [previous, self.health].contains(&Health::Healthy) {
                server.clients.move_sidecars(previous == Health::Healthy);
            }
        }
        if self.close_at.take_if(|at| *at <= Instant::now()).is_some() {
            tracing::warn!("closing all client connections, because this node is not ready");
            server.clients.stop_all();
        }
    }
}

fn accept<IO: ClientIo>(server: &Arc<Server>, connections: &mut JoinSet<()>, mut io: IO, endpoints: Endpoints) {
    let Some((permit, abort_registration)) = server.metrics.limiter.try_acquire() else {
        return refuse(server, connections, io, b"-ERR max number of clients reached\r\n");
    };
    server.metrics.accepted.fetch_add(1, Relaxed);
    let registration = server.clients.register(endpoints, permit, server.store.now_ms());
    let server = server.clone();
    let serving = async move {
        server.metrics.connections.fetch_add(1, Relaxed);
        let open = OpenConnection(server.metrics.clone());
        match connection::serve(&mut io, &server, &registration.client).await {
            // After `CLIENT KILL`, tell a sidecar not to fail this connection over to another node.
            Ok(()) if registration.client.is_killed() && io.sidecar_version() > 0 => {
                close(io, KILLED, CLOSE_TIMEOUT).await
            }
            // For other clients, skip the TLS shutdown: proxies recognize a killed connection by the missing `close_notify`.
            Ok(()) if registration.client.is_killed() => drop(io.flush().await),
            Ok(()) if registration.client.mailbox.is_detached() => close(io, b"", HANDOVER_TIMEOUT).await,
            Ok(()) => {
                if registration.client.mailbox.has_gap() {
                    server.metrics.audit.stalled(registration.client.endpoints.remote, &Stall::Gap);
                }
                close(io, b"", CLOSE_TIMEOUT).await;
            }
            Err(error) => match error.get_ref().and_then(|reason| reason.downcast_ref::<Stall>()) {
                // A `Stall` means that the client made no progress in time, or was evicted to free its memory.
                Some(stall) if *stall != Stall::Unauthenticated => {
                    server.metrics.audit.stalled(registration.client.endpoints.remote, stall);
                }
                _ => tracing::debug!(client = registration.client.id, %error, "RESP connection failed"),
            },
        }
        drop((open, registration));
    };
    connections.spawn(Abortable::new(serving, abort_registration).map(drop));
}

fn refuse<IO: ClientIo>(server: &Server, connections: &mut JoinSet<()>, io: IO, error: &'static [u8]) {
    server.metrics.rejected_connections.fetch_add(1, Relaxed);
    // Sending the error needs a task. To bound the number of tasks, close without a reply once they reach twice `connections_max`.
    if connections.len() < server.store.limits().connections_max.saturating_mul(2) {
        connections.spawn(close(io, error, CLOSE_TIMEOUT));
    }
}

/// Sends the last reply, and discards input until the client closes the connection too. Closing a socket with unread input resets
/// the connection, and the client could then lose replies that it has not read.
async fn close<IO: ClientIo>(mut io: IO, last_reply: &[u8], time_limit: Duration) {
    let closing = async {
        io.write_all(last_reply).await?;
        io.shutdown().await?;
        let mut discarded = [0; 1024];
        while io.read(&mut discarded).await? > 0 {}
        io::Result::Ok(())
    };
    // The client may have disconnected already, which is not an error.
    let _ = tokio::time::timeout(time_limit, closing).await;
}

/// Counts a connection as open until this guard is dropped, however the connection ends.
struct OpenConnection(Arc<FrontEndMetrics>);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Relaxed);
    }
}
