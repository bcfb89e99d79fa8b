//! Sends reads directly to the first replica of their key, which usually answers them without querying another node.
//!
//! Routing is only an optimization. If a routed read fails or is slow, the application connection's own node executes it instead, so
//! that connection depends on no other node. Writes are never routed for the same reason: if the first replica failed, the sidecar
//! could neither tell whether a write had been applied, nor repeat it. A node that forwards a write can.

mod link;
mod slot_map;

use crate::pool::ConnectionPool;
use crate::session::{Read, ReadSettings};
use link::{Link, LinkError, PendingReply};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use slot_map::SlotMap;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum number of shared connections to one node. Application connections with the same [`ReadSettings`] share one.
const LINKS_PER_NODE_MAX: usize = 4;
/// Maximum size of the replies to the reads that are routed together. Each read gets an equal share.
const REPLIES_BYTES_MAX: usize = 64 << 10;
/// How long the reads of a hash slot are not routed after one has delayed other reads, and had to be repeated.
const EXCLUSION_TIME: Duration = Duration::from_secs(10);
/// Minimum interval between requests for the slot map.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// The interval after a node has returned no routes, for example because it runs version 0.6.0.
const NO_ROUTES_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum number of reads between requests for the slot map. For fewer reads, the map would cost more than it saves.
const REFRESH_READS_MIN: usize = 100;

/// Routes the reads of all application connections.
pub struct Router {
    pool: Arc<ConnectionPool>,
    state: Mutex<State>,
    /// Number of reads that their first replica has answered.
    pub routed: Counter,
}

struct State {
    map: SlotMap,
    refresh_at: Instant,
    reads_since_refresh: usize,
    /// The hash slots with recent replies that were too large or too slow for a shared connection.
    excluded_until: HashMap<u16, Instant>,
    /// The shared connections, by the address of their node.
    links: HashMap<Arc<str>, Vec<Link>>,
}

/// The replies to the first of several reads. The caller must send the other reads to its own node.
#[derive(Default)]
pub struct Routed {
    pub replies: Vec<u8>,
    /// The size of the requests that were answered.
    pub request_bytes: usize,
}

impl Router {
    pub fn new(pool: Arc<ConnectionPool>) -> Arc<Self> {
        let state = State {
            map: SlotMap::default(),
            refresh_at: Instant::now(),
            reads_since_refresh: 0,
            excluded_until: HashMap::new(),
            links: HashMap::new(),
        };
        Arc::new(Self { pool, state: Mutex::new(state), routed: Counter::default() })
    }

    /// Executes reads concurrently, and returns the replies up to the first failure. Reads of the same key stay in order.
    pub async fn read(self: &Arc<Self>, settings: &ReadSettings, reads: Vec<Read>) -> Routed {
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
            self.routed.inc();
        }
        routed
    }

    /// Sends reads until one has no open link. Returns the slot and the size of each sent request, with its reply.
    fn send(self: &Arc<Self>, settings: &ReadSettings, reads: Vec<Read>) -> Vec<(u16, usize, PendingReply)> {
        let (state, now) = (&mut *self.state.lock(), Instant::now());
        state.reads_since_refresh += reads.len();
        if state.reads_since_refresh >= REFRESH_READS_MIN && state.refresh_at <= now {
            (state.reads_since_refresh, state.refresh_at) = (0, now + REFRESH_INTERVAL);
            tokio::spawn(self.clone().refresh());
        }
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

    /// Replaces the slot map. If that fails, the old one stays in use, because any node serves any key.
    async fn refresh(self: Arc<Self>) {
        let Ok(Ok(map)) = tokio::time::timeout(REFRESH_INTERVAL, SlotMap::fetch(&self.pool)).await else { return };
        let mut state = self.state.lock();
        if map.is_empty() {
            state.refresh_at = Instant::now() + NO_ROUTES_INTERVAL;
        }
        state.links.retain(|address, _| map.contains(address));
        state.map = map;
    }
}
