//! Accepting connections and, at the end, seeing them out.

use crate::clients::metrics::FrontMetrics;
use crate::clients::{ClientIo, Ends};
use crate::connection::{self, client_timeout::Stall};
use crate::relay::KILLED;
use crate::state::error_counts::ErrorCounts;
use crate::state::server::Server;
use crate::state::slots::SlotsCache;
use crate::state::slow_log::SlowLog;
use crate::store::KeyValue;
use crate::transaction::legacy::across_slots::AcrossSlots;
use crate::transaction::program::Runner;
use crate::transaction::scripts::Scripts;
use crate::users::acl::Acl;
use futures::future::Abortable;
use futures::{FutureExt, Stream, StreamExt};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

/// How long a client may take to read its last reply and to close the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// When the server ends, it waits so long for the next request of a client, and closes behind the reply. Closed at any other moment, a
/// connection may lose a request that is on its way.
const NEXT_REQUEST_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a client may take to read its last replies when the server ends.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How soon a user that was changed is disconnected, and how often it is measured what clients do.
const LOOK_PAUSE: Duration = Duration::from_secs(1);
/// Most walks along the ring at once; each connection has one at most, and the others wait.
const WALKS_MAX: usize = 16;

/// Serves RESP on every connection that comes in with its ends, until `shutdown` is cancelled or `incoming` ends.
///
/// At shutdown no further connection is accepted, and each closes behind its next reply. After a moment no further command is read;
/// those that were received are carried out and answered, then the connections close; those that take longer than a request may take are cut. An error of
/// `incoming` is logged and the next connection awaited: pausing when there are no file descriptors left is the
/// listener's business.
pub async fn serve<I, IO>(
    incoming: I,
    store: Arc<dyn KeyValue>,
    acl: Arc<Acl>,
    metrics: Arc<FrontMetrics>,
    shutdown: CancellationToken,
) where
    I: Stream<Item = io::Result<(IO, Ends)>>,
    IO: ClientIo,
{
    let server = Arc::new(Server {
        started_ms: store.now_ms(),
        acl,
        scripts: Scripts::default(),
        runner: Runner::new(Arc::new(store.limits().clone())),
        slow_log: SlowLog::default(),
        errors: ErrorCounts::default(),
        walks: Semaphore::new(WALKS_MAX),
        home_slots: Default::default(),
        across_slots: AcrossSlots::new(store.clone()),
        memory: metrics.memory.clone(),
        broker: store.broker(),
        store,
        clients: Arc::default(),
        metrics,
        slots: SlotsCache::default(),
    });
    // A request that was received may take as long as any; then its reply has to be taken.
    let drain_timeout = server.store.limits().request_timeout + REPLY_TIMEOUT;
    let mut looks = tokio::time::interval(LOOK_PAUSE);
    looks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut connections = JoinSet::new();
    let mut incoming = pin!(incoming);
    loop {
        let accepted = tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            Some(_) = connections.join_next(), if !connections.is_empty() => continue,
            _ = looks.tick() => {
                server.metrics.measure();
                server.broker.forget_cluster_clients(|| server.clients.addresses());
                if server.acl.is_configured() {
                    server.end_revoked();
                }
                continue;
            }
            accepted = incoming.next() => accepted,
        };
        match accepted {
            None => break,
            Some(Err(error)) => tracing::warn!(%error, "cannot accept a RESP connection"),
            Some(Ok((io, ends))) => accept(&server, &mut connections, io, ends),
        }
    }
    server.clients.close_all();
    let _ = tokio::time::timeout(NEXT_REQUEST_TIMEOUT, async { while connections.join_next().await.is_some() {} })
        .await;
    server.clients.stop_all();
    let ended = tokio::time::timeout(drain_timeout, async { while connections.join_next().await.is_some() {} });
    if ended.await.is_err() {
        tracing::warn!(connections = connections.len(), "closing RESP connections that did not end in time");
        connections.shutdown().await;
    }
}

fn accept<IO: ClientIo>(server: &Arc<Server>, connections: &mut JoinSet<()>, mut io: IO, ends: Ends) {
    let Some((permit, gives_way)) = server.metrics.limiter.take() else {
        server.metrics.turned_away.fetch_add(1, Relaxed);
        // Connections that wait for their refusal are bounded too; beyond that they are just closed.
        if connections.len() < server.store.limits().connections_max.saturating_mul(2) {
            connections.spawn(close(io, b"-ERR max number of clients reached\r\n"));
        }
        return;
    };
    server.metrics.accepted.fetch_add(1, Relaxed);
    let entry = server.clients.enter(ends, permit, server.store.now_ms());
    let server = server.clone();
    let served = async move {
        server.metrics.connections.fetch_add(1, Relaxed);
        let open = OpenConnection(server.metrics.clone());
        match connection::serve(&mut io, &server, &entry.client).await {
            // It is not to go on at another node.
            Ok(()) if entry.client.is_killed() && io.is_sidecar() => close(io, KILLED).await,
            // With TLS, other proxies know this by an end without a word.
            Ok(()) if entry.client.is_killed() => drop(io.flush().await),
            Ok(()) => close(io, b"").await,
            Err(error) => match error.get_ref().and_then(|reason| reason.downcast_ref::<Stall>()) {
                Some(stall) if *stall != Stall::Unauthenticated => {
                    server.metrics.audit.stalled(entry.client.ends.remote, stall);
                }
                _ => tracing::debug!(client = entry.client.id, %error, "RESP connection failed"),
            },
        }
        drop((open, entry));
    };
    connections.spawn(Abortable::new(served, gives_way).map(drop));
}

/// Ends a connection with its last reply, and drops what comes until the client ends it, too. To close a socket that has something
/// to read resets the connection, and the client may lose replies that it has not read.
async fn close<IO: ClientIo>(mut io: IO, last_reply: &[u8]) {
    let closing = async {
        io.write_all(last_reply).await?;
        io.shutdown().await?;
        let mut dropped = [0; 1024];
        while io.read(&mut dropped).await? > 0 {}
        io::Result::Ok(())
    };
    // The client may be gone already, which is no error of ours.
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, closing).await;
}

/// Counts a connection as open until dropped, however it ends.
struct OpenConnection(Arc<FrontMetrics>);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Relaxed);
    }
}
