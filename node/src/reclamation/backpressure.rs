//! In cache mode, delays clients' writes while any node's disk is nearly full because eviction or compaction is behind.
//!
//! A write fills the disks of its replicas, whichever node the client is connected to. A node whose disk is nearly full therefore
//! sends all its peers a *request* to delay their clients too. A request expires unless it is renewed, so the delay ends if the
//! requesting node crashes.

use annulus_proto::v1::{DelayWrites, request::Operation};
use annulus_replication::peers::{NO_PLACEMENT_EPOCH, Peers};
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A node delays writes for this long after a peer has requested it.
const REQUEST_LIFETIME: Duration = Duration::from_millis(500);
/// Interval at which a nearly full node renews its request.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(100);
/// A node that stays nearly full for this long stops its requests, so that one faulty disk does not slow down the whole ring.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which a delayed write checks whether it can proceed.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Decides whether the writes of this node's clients have to wait.
pub struct Backpressure {
    peers: Arc<Peers>,
    delay_max: Duration,
    /// Whether writes are being delayed. Caches `State::is_active`, so that writes need not lock `state`.
    is_active: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    nearly_full_since: Option<Instant>,
    request_sent_at: Option<Instant>,
    request_received_at: Option<Instant>,
}

impl Backpressure {
    /// Creates an inactive instance. No write will wait for longer than `delay_max`.
    #[must_use]
    pub fn new(peers: Arc<Peers>, delay_max: Duration) -> Arc<Self> {
        Arc::new(Self { peers, delay_max, is_active: AtomicBool::new(false), state: Mutex::default() })
    }

    /// Returns a future that a write must await first, or `None` if writes are not being delayed.
    #[must_use]
    pub fn write_delay(self: &Arc<Self>) -> Option<BoxFuture<'static, ()>> {
        let backpressure = self.is_active.load(Relaxed).then(|| self.clone())?;
        Some(Box::pin(async move {
            let deadline = Instant::now() + backpressure.delay_max;
            while backpressure.is_active.load(Relaxed) && Instant::now() < deadline {
                sleep(POLL_INTERVAL).await;
            }
        }))
    }

    /// Handles a peer's request to delay writes.
    pub fn handle_request(&self) {
        let mut state = self.state.lock();
        state.request_received_at = Some(Instant::now());
        self.is_active.store(true, Relaxed);
    }

    /// Records the state of the local disk. Must be called periodically, because it also renews and expires requests.
    pub(super) fn update(&self, is_nearly_full: bool) {
        let now = Instant::now();
        let mut state = self.state.lock();
        let is_request_due = state.update(is_nearly_full, now);
        self.is_active.store(state.is_active(now), Relaxed);
        drop(state);
        if is_request_due {
            for peer in self.peers.all().into_iter().filter(|peer| peer.is_up()) {
                let no_key = Bytes::new();
                // Ignore errors and the reply: the request is sent again after `RENEWAL_INTERVAL`.
                let _ = peer.send(no_key, NO_PLACEMENT_EPOCH, Operation::DelayWrites(DelayWrites {}), drop);
            }
        }
    }
}

impl State {
    /// Records the state of the local disk, and returns whether to send a request to the peers now.
    fn update(&mut self, is_nearly_full: bool, now: Instant) -> bool {
        self.nearly_full_since = is_nearly_full.then(|| self.nearly_full_since.unwrap_or(now));
        let is_due = self.nearly_full_since.is_some_and(|since| now < since + RENEWAL_TIMEOUT)
            && self.request_sent_at.is_none_or(|sent_at| now >= sent_at + RENEWAL_INTERVAL);
        if is_due {
            self.request_sent_at = Some(now);
        }
        is_due
    }

    fn is_active(&self, now: Instant) -> bool {
        self.nearly_full_since.is_some()
            || self.request_received_at.is_some_and(|received_at| now < received_at + REQUEST_LIFETIME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nearly_full_node_delays_its_peers_only_for_a_limited_time() {
        let (mut state, start) = (State::default(), Instant::now());
        for (elapsed_ms, is_nearly_full, is_request_due) in [
            (0, false, false),
            (50, true, true),
            (100, true, false),
            (150, true, true),
            (30_050, true, false),
            (30_100, false, false),
            (30_150, true, true),
        ] {
            let now = start + Duration::from_millis(elapsed_ms);
            assert_eq!(state.update(is_nearly_full, now), is_request_due, "after {elapsed_ms} ms");
            assert_eq!(state.is_active(now), is_nearly_full, "after {elapsed_ms} ms");
        }
    }

    #[test]
    fn a_request_from_a_peer_expires() {
        let now = Instant::now();
        let mut state = State { request_received_at: Some(now), ..State::default() };
        assert!(!state.update(false, now), "requests are not passed on");
        assert!(state.is_active(now + REQUEST_LIFETIME / 2));
        assert!(!state.is_active(now + REQUEST_LIFETIME));
    }
}
