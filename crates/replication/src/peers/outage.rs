//! Confirms that an unresponsive peer is really down, so that a fallback may substitute for it.
//!
//! Silence alone does not prove an outage. A node that was paused or partitioned finds all its peers silent, and may reconnect to
//! a fallback before it reconnects to the replicas. If the node then read from the fallback, it could return stale values although
//! all replicas are up. A peer therefore counts as down only if it fails a fresh probe, during which this node is not paused and can
//! reach other peers.

use super::Peers;
use super::client::Peer;
use super::health::SUSPECTED_AFTER;
use super::probe::Outage;
use crate::timing::{PROBE_TIME_MAX, PROBE_TIMEOUT};
use futures::future::{join_all, select_ok};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Maximum number of peers to ping, to check that this node is not isolated. One reply is enough.
const WITNESSES_MAX: usize = 4;
/// Interval between checks of a peer that is being probed.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Peers {
    /// Checks whether a peer is down. Unless the peer is known to be up, this probes it, which takes up to a second. A confirmed
    /// outage is cached until the peer responds again. Returns `Isolated` if this node cannot reach any other peer either.
    pub(crate) async fn check_outage(&self, peer: &Arc<Peer>) -> Outage {
        if peer.is_up() {
            return Outage::Unconfirmed;
        }
        let requested_at = Instant::now();
        // The lock is held during a probe. Callers that wait for the lock reuse the result of that probe.
        let mut last_probe = peer.probe.last.lock().await;
        if peer.probe.is_confirmed.load(Relaxed) {
            return Outage::Confirmed;
        }
        // A `Confirmed` result is out of date here: `is_confirmed` is false, so the peer has responded since that probe.
        if let Some((_, outage)) =
            last_probe.filter(|&(ended, outage)| ended > requested_at && outage != Outage::Confirmed)
        {
            return outage;
        }
        let outage = self.probe(peer).await;
        peer.probe.is_confirmed.store(outage == Outage::Confirmed, Relaxed);
        *last_probe = Some((Instant::now(), outage));
        outage
    }

    /// Probes several peers concurrently. The outage is confirmed only if it is confirmed for all of them.
    pub(crate) async fn check_outages(&self, peers: &[Arc<Peer>]) -> Outage {
        if peers.iter().any(|peer| peer.is_up()) {
            return Outage::Unconfirmed;
        }
        let outages = join_all(peers.iter().map(|peer| self.check_outage(peer))).await;
        // The variants are ordered: `Confirmed` < `Isolated` < `Unconfirmed`.
        outages.into_iter().max().unwrap_or(Outage::Confirmed)
    }

    async fn probe(&self, peer: &Peer) -> Outage {
        if !self.can_reach_any_peer().await {
            return if peer.is_up() { Outage::Unconfirmed } else { Outage::Isolated };
        }
        let started = Instant::now();
        let is_up = timeout(PROBE_TIMEOUT, wait_until_up(peer, started)).await.unwrap_or(false);
        if is_up || started.elapsed() > PROBE_TIME_MAX {
            return Outage::Unconfirmed;
        }
        match self.can_reach_any_peer().await {
            _ if peer.is_up() => Outage::Unconfirmed,
            true => Outage::Confirmed,
            false => Outage::Isolated,
        }
    }

    /// Whether any peer answers a ping within `SUSPECTED_AFTER`, the time after which a silent peer no longer counts as up.
    pub(super) async fn can_reach_any_peer(&self) -> bool {
        let witnesses = self.all().into_iter().filter(|peer| peer.is_up()).take(WITNESSES_MAX);
        let pings: Vec<_> = witnesses.map(|peer| Box::pin(async move { peer.ping().await })).collect();
        !pings.is_empty() && matches!(timeout(SUSPECTED_AFTER, select_ok(pings)).await, Ok(Ok(_)))
    }
}

/// Waits until the peer is up, and returns true. Returns false as soon as a connection attempt fails, unless that attempt started
/// before `since`.
async fn wait_until_up(peer: &Peer, since: Instant) -> bool {
    let mut has_requested_reconnect = false;
    while !peer.is_up() {
        if !peer.is_connected() && !std::mem::replace(&mut has_requested_reconnect, true) {
            peer.probe.reconnect.notify_one();
        }
        if peer.probe.failed_attempt.lock().is_some_and(|started| started >= since) {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}
