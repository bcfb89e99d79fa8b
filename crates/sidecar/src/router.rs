//! Sends reads directly to the first replica of their key, which usually answers them without querying another node.
//!
//! Routing is only an optimization. If a routed read fails or is slow, the application connection's own node
//! executes it instead, so that connection depends on no other node.
//!
//! Writes are routed only if that is enabled, because a routed write does depend on another node. If the first
//! replica fails, the sidecar can neither tell whether the write was applied, nor repeat it. A node that forwards
//! a write does not have this limitation.

mod link;
mod slot_map;
mod writers;

pub use writers::Writer;

use crate::pool::ConnectionPool;
use crate::session::{Read, RoutingSettings};
use link::{Link, LinkError, PendingReply};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use slot_map::SlotMap;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use writers::Writers;

/// Maximum number of shared connections to one node. Application connections with the same [`RoutingSettings`] share one.
const LINKS_PER_NODE_MAX: usize = 4;
/// Maximum size of the replies to the reads that are routed together. Each read gets an equal share.
const REPLIES_BYTES_MAX: usize = 64 << 10;
/// If a routed read has delayed other reads and had to be repeated, the reads of its hash slot are not routed for
/// this long. Likewise, a node that has failed a routed write gets no routed writes for this long.
const EXCLUSION_TIME: Duration = Duration::from_secs(10);
/// Delay before a connection that has failed is opened again.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Minimum interval between requests for the slot map.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// The interval after a node has returned no routes.
const NO_ROUTES_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum number of routable commands between requests for the slot map. For fewer, the map would cost more than it saves.
const REFRESH_COMMANDS_MIN: usize = 100;

/// Routes the commands of all application connections.
pub struct Router {
    pool: Arc<ConnectionPool>,
    state: Mutex<State>,
    /// Number of reads that their first replica has answered.
    pub routed_reads: Counter,
    /// Number of writes that were sent to their first replica.
    pub routed_writes: Counter,
    pub routes_writes: bool,
}

struct State {
    map: SlotMap,
    refresh_at: Instant,
    commands_since_refresh: usize,
    /// The hash slots with recent replies that were too large or too slow for a shared connection.
    excluded_until: HashMap<u16, Instant>,
    /// The shared connections, by the address of their node.
    links: HashMap<Arc<str>, Vec<Link>>,
    writers: HashMap<Arc<str>, Writers>,
}

/// The replies to the leading reads of a pipeline. The caller must send the remaining reads to its own node.
#[derive(Default)]
pub struct Routed {
    pub replies: Vec<u8>,
    /// The size of the requests that were answered.
    pub request_bytes: usize,
}

impl Router {
    pub fn new(pool: Arc<ConnectionPool>, routes_writes: bool) -> Arc<Self> {
        let state = State {
            map: SlotMap::default(),
            refresh_at: Instant::now(),
            commands_since_refresh: 0,
            excluded_until: HashMap::new(),
            links: HashMap::new(),
            writers: HashMap::new(),
        };
        Arc::new(Self {
            pool,
            state: Mutex::new(state),
            routed_reads: Counter::default(),
            routed_writes: Counter::default(),
            routes_writes,
        })
    }

    /// Executes reads concurrently, and returns the replies up to the first failure. Reads of the same key stay in order.
    pub async fn read(self: &Arc<Self>, settings: &RoutingSettings, reads: Vec<Read>) -> Routed {
        let mut routed = Routed::default();
        for (slot, request_bytes, reply) in self.send(settings, reads) {
            match reply.await {
                Ok(Ok(reply)) => routed.replies.extend(reply),
                Ok(Err(LinkError::Expensive)) => {
                    self.state.lock().excluded_until.insert(slot, Instant::now() + EXCLUSION_TIME);
                    break;
                }
                Ok(Err(LinkError::Rejected)) | Err(_) => break,
            }
            routed.request_bytes += request_bytes;
            self.routed_reads.inc();
        }
        routed
    }

    /// Sends reads until one has no open link. Returns the slot and the size of each sent request, with its reply.
    fn send(self: &Arc<Self>, settings: &RoutingSettings, reads: Vec<Read>) -> Vec<(u16, usize, PendingReply)> {
        let state = &mut *self.state.lock();
        let now = Instant::now();
        self.refresh_if_due(state, reads.len(), now);
        let reply_bytes_max = REPLIES_BYTES_MAX / reads.len().max(1);
        let send = |Read { slot, request }| {
            if state.excluded_until.get(&slot).is_some_and(|until| now < *until) {
                return None;
            }
            let address = state.map.address_of(slot)?;
            let links = state.links.entry(address.clone()).or_default();
            links.retain(|link| !link.has_ended());
            if let Some(link) = links.iter().find(|link| link.settings == *settings) {
                return Some((slot, request.len(), link.send(request, reply_bytes_max)?));
            }
            if links.len() < LINKS_PER_NODE_MAX {
                links.push(Link::open(self.pool.clone(), address.clone(), settings.clone()));
            }
            None
        };
        reads.into_iter().map_while(send).collect()
    }

    /// Returns a connection to the first replica of a slot, if one is idle. Otherwise, opens one for later writes.
    pub fn writer(self: &Arc<Self>, settings: RoutingSettings, slot: u16) -> Option<Writer> {
        let state = &mut *self.state.lock();
        self.refresh_if_due(state, 1, Instant::now());
        let address = state.map.address_of(slot)?;
        let writers = state.writers.entry(address.clone()).or_default();
        if writers.has_failed() {
            // The slot probably has another first replica by now, so do not wait for more commands.
            self.refresh_if_due(state, REFRESH_COMMANDS_MIN, Instant::now());
            return None;
        }
        let Some(writer) = writers.take(&settings) else {
            writers.open(self.pool.clone(), address.clone(), settings);
            return None;
        };
        self.routed_writes.inc();
        Some(writer)
    }

    /// Closes the connections for writes that are no longer needed.
    pub fn close_idle(&self) {
        self.state.lock().writers.values().for_each(Writers::close_idle);
    }

    fn refresh_if_due(self: &Arc<Self>, state: &mut State, commands: usize, now: Instant) {
        state.commands_since_refresh += commands;
        if state.commands_since_refresh >= REFRESH_COMMANDS_MIN && state.refresh_at <= now {
            state.commands_since_refresh = 0;
            state.refresh_at = now + REFRESH_INTERVAL;
            tokio::spawn(self.clone().refresh());
        }
    }

    /// Replaces the slot map. If that fails, the old one stays in use, because any node serves any key.
    async fn refresh(self: Arc<Self>) {
        let Ok(Ok(map)) = tokio::time::timeout(REFRESH_INTERVAL, SlotMap::fetch(&self.pool)).await else { return };
        let mut state = self.state.lock();
        if map.is_empty() {
            state.refresh_at = Instant::now() + NO_ROUTES_INTERVAL;
        }
        state.links.retain(|address, _| map.contains(address));
        state.writers.retain(|address, _| map.contains(address));
        state.map = map;
    }
}
