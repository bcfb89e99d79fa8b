//! The state that a peer's connection task shares with the probes of [`outage`](super::outage).

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::sync::Notify;
use tokio::time::Instant;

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
    pub(super) is_confirmed: AtomicBool,
    /// When the last probe ended, and its result. Locked during a probe.
    pub(super) last: tokio::sync::Mutex<Option<(Instant, Outage)>>,
    /// Requests a new connection attempt. The current one may have started while this node was partitioned.
    pub(super) reconnect: Notify,
    /// The start time of the last failed connection attempt.
    pub(super) failed_attempt: parking_lot::Mutex<Option<Instant>>,
}

impl Probe {
    pub(super) fn record_response(&self) {
        self.is_confirmed.store(false, Relaxed);
    }

    /// Completes when a probe requests a new connection attempt.
    pub(super) async fn reconnect_requested(&self) {
        self.reconnect.notified().await;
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
                () = self.reconnect_requested() => {}
                connected = connect() => return connected.inspect_err(|_| *self.failed_attempt.lock() = Some(started)),
            }
        }
    }
}
