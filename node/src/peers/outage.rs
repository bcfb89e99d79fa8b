//! Whether a peer that does not answer is really down, so that a fallback may stand in for it.
//!
//! Silence alone does not show that. A node that was paused or cut off finds all its peers silent, and may reach a fallback again before
//! it reaches the replicas. So a peer counts as down only if it fails a fresh probe while this node is running and reaches other peers.

use super::Peers;
use super::client::Peer;
use super::health::{SILENCE_MAX, SUSPECTED_AFTER};
use futures::future::{join_all, select_ok};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// How many other peers are asked for a sign of life. One answer is enough.
const WITNESSES_MAX: usize = 4;
/// Pause between two looks at a peer that is being probed.
const LOOK_PAUSE: Duration = Duration::from_millis(20);
/// A probe that took longer says nothing: this node was not running for a part of it.
const PROBE_MAX: Duration = Duration::from_millis(1500);

/// The result of a probe. The later variants decide the result for several peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outage {
    /// The peer is down, or on the other side of a network partition.
    Confirmed,
    /// This node reaches no other peer either.
    Isolated,
    /// The peer answers, or may do so in a moment.
    Unconfirmed,
}

/// The state of probing one peer. A probe uses the peer's regular stream: a second one would replace it at the peer.
#[derive(Default)]
pub(super) struct Probe {
    /// Whether a probe has found the peer down, and it has not answered since.
    is_confirmed: AtomicBool,
    /// When the last probe ended, and its result. Locked during a probe.
    last: tokio::sync::Mutex<Option<(Instant, Outage)>>,
    /// Asks for a new attempt to connect. The current one may have begun while this node was cut off.
    reconnect: Notify,
    /// When the last attempt that failed began.
    failed_attempt: parking_lot::Mutex<Option<Instant>>,
}

impl Probe {
    pub(super) fn has_answered(&self) {
        self.is_confirmed.store(false, Relaxed);
    }

    /// Resolves when a probe asks for a new attempt to connect.
    pub(super) async fn wanted(&self) {
        self.reconnect.notified().await;
    }

    /// Makes an attempt to connect, and begins it again whenever a probe asks for that.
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
    /// Probes a peer that is not up, which takes up to a second. A confirmed outage is remembered until the peer answers again.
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

    /// The same for several peers at once: confirmed only if it is for all of them.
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

/// Whether a peer is up before an attempt to connect fails that began after this time.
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
