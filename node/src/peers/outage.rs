//! Confirms that an unresponsive peer is really down, so that a fallback may substitute for it.
//!
//! Silence alone does not prove an outage. A node that was paused or partitioned finds all its peers silent, and may reconnect to
//! a fallback before it reconnects to the replicas. A peer therefore counts as down only if it fails a fresh probe while this
//! node is running and can reach other peers.

use super::Peers;
use super::client::Peer;
use super::health::{SILENCE_MAX, SUSPECTED_AFTER};
use futures::future::{join_all, select_ok};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// Maximum number of other peers that are pinged. One reply is enough.
const WITNESSES_MAX: usize = 4;
/// Interval between checks of a peer that is being probed.
const LOOK_PAUSE: Duration = Duration::from_millis(20);
/// A probe that takes longer than this is inconclusive, because this node was paused for part of it.
const PROBE_MAX: Duration = Duration::from_millis(1500);

/// The result of a probe. When the results for several peers are combined, later variants take precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outage {
    /// The peer is down, or on the other side of a network partition.
    Confirmed,
    /// This node cannot reach any other peer either.
    Isolated,
    /// The peer responds, or may be about to.
    Unconfirmed,
}

/// The probe state of one peer. A probe uses the peer's regular stream, because the peer would close that stream if a second one
/// were opened.
#[derive(Default)]
pub(super) struct Probe {
    /// Whether a probe has found the peer down, and it has not responded since.
    is_confirmed: AtomicBool,
    /// When the last probe ended, and its result. Locked during a probe.
    last: tokio::sync::Mutex<Option<(Instant, Outage)>>,
    /// Requests a new connection attempt. The current one may have started while this node was partitioned.
    reconnect: Notify,
    /// The start time of the last failed connection attempt.
    failed_attempt: parking_lot::Mutex<Option<Instant>>,
}

impl Probe {
    pub(super) fn has_answered(&self) {
        self.is_confirmed.store(false, Relaxed);
    }

    /// Completes when a probe requests a new connection attempt.
    pub(super) async fn wanted(&self) {
        self.reconnect.notified().await;
    }

    /// Runs a connection attempt, and restarts it whenever a probe requests a new one.
    pub(super) async fn watch<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        connect: impl Fn() -> F,
    ) -> Result<T, E> {
        loop {
            let began = Instant::now();
            tokio::select! {
                biased;
                () = self.wanted() => {}
                connected = connect() => return connected.inspect_err(|_| *self.failed_attempt.lock() = Some(began)),
            }
        }
    }
}

impl Peers {
    /// Probes a peer that is not up, which takes up to a second. A confirmed outage is cached until the peer responds again.
    pub async fn outage(&self, peer: &Arc<Peer>) -> Outage {
        if peer.is_up() {
            return Outage::Unconfirmed;
        }
        let asked = Instant::now();
        // Requests that arrive during a probe share its result.
        let mut last_probe = peer.probe.last.lock().await;
        if peer.probe.is_confirmed.load(Relaxed) {
            return Outage::Confirmed;
        }
        if let Some((_, outage)) =
            last_probe.filter(|&(ended, outage)| ended > asked && outage != Outage::Confirmed)
        {
            return outage;
        }
        let outage = self.probe(peer).await;
        peer.probe.is_confirmed.store(outage == Outage::Confirmed, Relaxed);
        *last_probe = Some((Instant::now(), outage));
        outage
    }

    /// Probes several peers concurrently. The outage is confirmed only if it is confirmed for all of them.
    pub async fn outage_of_all(&self, peers: &[Arc<Peer>]) -> Outage {
        if peers.iter().any(|peer| peer.is_up()) {
            return Outage::Unconfirmed;
        }
        let outages = join_all(peers.iter().map(|peer| self.outage(peer))).await;
        outages.into_iter().max().unwrap_or(Outage::Confirmed)
    }

    async fn probe(&self, peer: &Peer) -> Outage {
        if !self.reaches_any().await {
            return if peer.is_up() { Outage::Unconfirmed } else { Outage::Isolated };
        }
        let began = Instant::now();
        let responds = timeout(SILENCE_MAX, responds(peer, began)).await.unwrap_or(false);
        if responds || began.elapsed() > PROBE_MAX {
            return Outage::Unconfirmed;
        }
        match self.reaches_any().await {
            _ if peer.is_up() => Outage::Unconfirmed,
            true => Outage::Confirmed,
            false => Outage::Isolated,
        }
    }

    /// Whether a round trip to any peer succeeds now.
    async fn reaches_any(&self) -> bool {
        let witnesses = self.all().into_iter().filter(|peer| peer.is_up()).take(WITNESSES_MAX);
        let pings: Vec<_> = witnesses.map(|peer| Box::pin(async move { peer.ping().await })).collect();
        !pings.is_empty() && matches!(timeout(SUSPECTED_AFTER, select_ok(pings)).await, Ok(Ok(_)))
    }
}

/// Waits until the peer is up, and returns true. Returns false as soon as a connection attempt that started after `since` fails.
async fn responds(peer: &Peer, since: Instant) -> bool {
    let mut has_asked = false;
    while !peer.is_up() {
        if !peer.is_connected() && !std::mem::replace(&mut has_asked, true) {
            peer.probe.reconnect.notify_one();
        }
        if peer.probe.failed_attempt.lock().is_some_and(|began| began >= since) {
            return false;
        }
        sleep(LOOK_PAUSE).await;
    }
    true
}
