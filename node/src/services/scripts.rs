//! Makes the scripts of `EVAL` available to `EVALSHA` on every node, although they are not stored.
//!
//! Clients such as ioredis send a script once per connection, and a sidecar moves connections between nodes. So a node that lacks a
//! script asks its peers. To survive a crash, each script is also copied in the background to the node's *successor*: the next connected
//! peer in the order of incarnations. Every message has the time of the latest `SCRIPT FLUSH`, which thus reaches nodes that missed it.

use crate::parts::NodeParts;
use annulus_proto::v1::{Scripts, failure, reply, request::Operation, scripts};
use annulus_redis::script_cache::{Digest, Script, ScriptCache, parse_digest};
use annulus_replication::peers::{NO_PLACEMENT_EPOCH, Peer, Peers, failure_reply};
use annulus_replication::replica::Replica;
use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

/// Size at which no more scripts are added to a request.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// The pause after copying, in which new scripts accumulate.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// How often a node checks whether its neighbors have changed, and retries a failed copy.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node that shuts down tries to hand its scripts over.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of scripts for which the peers are asked concurrently.
const LOOKUPS_MAX: usize = 16;

/// Shares this node's cached scripts with the other nodes.
pub(crate) struct SharedScripts {
    pub(crate) cache: Arc<ScriptCache>,
    incarnation: Uuid,
    peers: Arc<Peers>,
    replica: Arc<Replica>,
    reply_timeout: Duration,
    lookups: Semaphore,
    is_shutting_down: AtomicBool,
}

impl SharedScripts {
    pub(crate) fn new(parts: &NodeParts) -> Self {
        Self {
            cache: Arc::default(),
            incarnation: parts.ring.incarnation(),
            peers: parts.peers.clone(),
            replica: parts.replica.clone(),
            reply_timeout: parts.limits.replica_timeout,
            lookups: Semaphore::new(LOOKUPS_MAX),
            is_shutting_down: AtomicBool::new(false),
        }
    }

    /// Copies a script into the cache from the first peer that returns it.
    pub(crate) async fn fetch(&self, digest: Digest) {
        let _permit = self.lookups.acquire().await;
        let request = Operation::FindScript(digest.to_string());
        let peers = self.successors();
        // A request to a peer that is down would only delay `NOSCRIPT`.
        let mut replies: FuturesUnordered<_> =
            peers.iter().filter(|peer| peer.is_up()).map(|peer| self.request(peer, request.clone())).collect();
        while self.cache.peek(digest).is_none()
            && let Some(reply) = replies.next().await
        {
            if let Some(reply::Result::Scripts(found)) = reply {
                self.merge(found);
            }
        }
    }

    /// Empties the caches of all reachable nodes, in two rounds. The first round finds a flush time that is later
    /// than all their scripts, even if their clocks differ. The second round sends them that time.
    pub(crate) async fn flush(&self) {
        let broadcast = async || {
            let request = Operation::Scripts(self.message(&[]));
            self.peers.broadcast(&request).await
        };
        let times = broadcast().await.into_iter().filter_map(|reply| match reply {
            reply::Result::WallClockMs(time_ms) => Some(time_ms),
            _ => None,
        });
        self.cache.flush(times.fold(self.cache.next_flush_ms(self.replica.clock.now_ms()), u64::max));
        broadcast().await;
    }

    /// Copies new scripts to the successor. If the successor or the predecessor has changed or restarted, a copy of any script may be
    /// lost, so all are sent again.
    pub(crate) async fn copy_to_successor(self: Arc<Self>) {
        let mut last_neighbors = None;
        let mut sent_flush_ms = 0;
        loop {
            let _ = timeout(CHECK_INTERVAL, self.cache.wait_for_new_script()).await;
            let peers = self.successors();
            let (Some(successor), Some(predecessor)) = (peers.first(), peers.last()) else { continue };
            let neighbors = Some([successor, predecessor].map(|peer| (peer.incarnation(), peer.run())));
            if std::mem::replace(&mut last_neighbors, neighbors) != neighbors {
                self.cache.mark_all_unsent();
                sent_flush_ms = 0;
            }
            sent_flush_ms = self.send_unsent(successor, sent_flush_ms).await.unwrap_or(sent_flush_ms);
            sleep(BATCH_DELAY).await;
        }
    }

    /// Hands all scripts over to the first successor that accepts them. A successor that is itself shutting down
    /// does not qualify.
    pub(crate) async fn hand_over(&self) {
        self.is_shutting_down.store(true, SeqCst);
        let attempts = async {
            for peer in self.successors().iter().filter(|peer| peer.is_up()) {
                self.cache.mark_all_unsent();
                if self.send_unsent(peer, /* sent_flush_ms */ 0).await.is_some() {
                    break;
                }
            }
        };
        let _ = timeout(HANDOVER_TIMEOUT, attempts).await;
    }

    pub(crate) fn handle_find(&self, digest: &str) -> reply::Result {
        let script = parse_digest(digest.as_bytes()).and_then(|digest| self.cache.peek(digest));
        reply::Result::Scripts(self.message(script.as_slice()))
    }

    pub(crate) fn handle_scripts(&self, message: Scripts) -> reply::Result {
        let has_scripts = !message.scripts.is_empty();
        self.merge(message);
        match has_scripts {
            false => reply::Result::WallClockMs(self.cache.next_flush_ms(self.replica.clock.now_ms())),
            true if self.is_shutting_down.load(SeqCst) => {
                failure_reply(failure::Code::NotAReplica, "the node is shutting down")
            }
            true => reply::Result::Scripts(Scripts::default()),
        }
    }

    /// Sends the unsent scripts, and the time of the latest flush unless the peer has it. Returns that time, or `None` after a failure.
    async fn send_unsent(&self, peer: &Arc<Peer>, mut sent_flush_ms: u64) -> Option<u64> {
        loop {
            let batch = self.cache.unsent(BATCH_BYTES_MAX);
            let message = self.message(&batch);
            if batch.is_empty() && message.flushed_ms == sent_flush_ms {
                return Some(sent_flush_ms);
            }
            sent_flush_ms = message.flushed_ms;
            if let reply::Result::Failure(_) = self.request(peer, Operation::Scripts(message)).await? {
                return None;
            }
            self.cache.mark_sent(&batch);
        }
    }

    /// Returns the connected peers, starting with the successor.
    fn successors(&self) -> Vec<Arc<Peer>> {
        let mut peers = self.peers.all();
        peers.retain(|peer| peer.is_connected());
        peers.sort_by_key(|peer| (peer.incarnation() < self.incarnation, peer.incarnation()));
        peers
    }

    async fn request(&self, peer: &Arc<Peer>, operation: Operation) -> Option<reply::Result> {
        let no_key = Bytes::new();
        timeout(self.reply_timeout, peer.request(no_key, NO_PLACEMENT_EPOCH, operation)).await.ok()?.ok()
    }

    fn message(&self, scripts: &[Script]) -> Scripts {
        let convert =
            |Script { tenant, text, loaded_ms, used_ms, .. }| scripts::Script { tenant, text, loaded_ms, used_ms };
        Scripts { scripts: scripts.iter().cloned().map(convert).collect(), flushed_ms: self.cache.flushed_ms() }
    }

    fn merge(&self, Scripts { scripts, flushed_ms }: Scripts) {
        self.cache.flush(flushed_ms);
        for scripts::Script { tenant, text, loaded_ms, used_ms } in scripts {
            self.cache.insert_copy(Script { used_ms, ..Script::new(tenant, text, loaded_ms) });
        }
    }
}
