//! The state of *probes*, which check whether an unresponsive peer is really down before a fallback substitutes for it.
//!
//! [`outage`](super::outage) runs the probes. It shares this state with the task that maintains the connection to the peer.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The result of a probe. When the results for several peers are combined, later variants take precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outage {
    /// The peer is down, or on the other side of a network partition.
    Confirmed,
    /// This node cannot reach any other peer either.
    Isolated,
    /// The peer has responded, or the probe was inconclusive because this node was paused during it.
    Unconfirmed,
}

/// The probe state of one peer. A probe does not open a connection of its own, because the peer would then close this node's
/// regular connection.
#[derive(Default)]
pub(super) struct Probe {
    /// Whether a probe has found the peer down, and the peer has not responded since.
    pub(super) is_confirmed: AtomicBool,
    /// When the last probe ended, and its result. Locked during a probe.
    pub(super) last: tokio::sync::Mutex<Option<(Instant, Outage)>>,
    /// Notified when a probe needs a new connection attempt. A probe cannot rely on an attempt that is already in progress: that
    /// attempt may fail only because this node itself was cut off from the network when the attempt started.
    pub(super) reconnect: Notify,
    /// Notified when the peer connects to this node, which suggests that a connection attempt would now succeed.
    pub(super) peer_connected: Notify,
    /// The start time of the last failed connection attempt.
    pub(super) failed_attempt: parking_lot::Mutex<Option<Instant>>,
}

impl Probe {
    /// Records that the peer has responded, which ends a confirmed outage.
    pub(super) fn record_response(&self) {
        self.is_confirmed.store(false, Relaxed);
    }

    /// Waits before the next connection attempt: for `backoff`, or until a probe requests an attempt or the peer connects.
    pub(super) async fn back_off(&self, backoff: Duration) {
        tokio::select! {
            biased;
            () = self.reconnect.notified() => {}
            () = self.peer_connected.notified() => {}
            () = tokio::time::sleep(backoff) => {}
        }
    }

    /// Runs a connection attempt, and restarts it whenever a probe requests a new one.
    pub(super) async fn connect_with_restarts<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        connect: impl Fn() -> F,
    ) -> Result<T, E> {
        loop {
            let started = Instant::now();
            tokio::select! {
                biased;
                () = self.reconnect.notified() => {}
                connected = connect() => return connected.inspect_err(|_| *self.failed_attempt.lock() = Some(started)),
            }
        }
    }
}
