//! Suspends sweeps while an archive is being restored. A sweep would delete pages whose collection has not arrived yet, or rewrite
//! pages that later segments refer to.
//!
//! Sweeps resume once the restore is [abandoned](RestoreMarker::is_abandoned). Its checkpoint has expired by then, so a later attempt starts
//! over.

use annulus_backup::RestoreMarker;
use annulus_redis::dataset::{
    RESTORE_MARKER, SWEEP_CHECK_INTERVAL, is_restoring_archive, is_slot_flagged, metadata,
};
use annulus_redis::store::KeyValue;
use annulus_replication::peers::Peers;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

/// Interval between attempts to read an unavailable marker. All sweeps wait for each attempt, which may take seconds.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Caches whether the restore marker was readable, with the time at which it must be read again.
#[derive(Default)]
pub(super) struct RestoreGate(Mutex<Option<(bool, Instant)>>);

impl RestoreGate {
    /// Waits while an archive is being restored. Returns `false` if a restore into this hash slot cannot be ruled out.
    pub(super) async fn admit(&self, store: &dyn KeyValue, peers: &Peers, slot: u16) -> bool {
        let Some(view) = store.ring() else { return true };
        let is_restoring = || async {
            let marker = metadata(store, RESTORE_MARKER).await.ok()?;
            let marker = marker.filter(|marker| is_restoring_archive(marker, &view.ring().cluster.to_string()));
            let Some(marker) = marker else { return Some(false) };
            let marker: RestoreMarker = serde_json::from_slice(&marker).unwrap_or_default();
            Some(!(peers.is_time_confirmed().await && marker.is_abandoned(store.now_ms())))
        };
        self.decide(is_restoring, async { is_slot_flagged(store, slot).await.ok() }).await
    }

    /// Both reads return `None` if they fail.
    async fn decide<F: Future<Output = Option<bool>>>(
        &self,
        is_restoring: impl Fn() -> F,
        is_flagged: impl Future<Output = Option<bool>>,
    ) -> bool {
        let mut cached = self.0.lock().await;
        cached.take_if(|(_, until)| *until < Instant::now());
        while cached.is_none() {
            let started = Instant::now();
            match is_restoring().await {
                Some(true) => sleep(SWEEP_CHECK_INTERVAL).await,
                Some(false) => *cached = Some((true, started + SWEEP_CHECK_INTERVAL)),
                None => *cached = Some((false, Instant::now() + RETRY_INTERVAL)),
            }
        }
        let is_readable = matches!(*cached, Some((true, _)));
        drop(cached);
        is_readable || is_flagged.await == Some(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::ready;

    #[tokio::test(start_paused = true)]
    async fn unreadable_marker_stops_only_the_sweeps_of_restored_slots() {
        let (gate, waits) = (RestoreGate::default(), None);
        for (is_restoring, is_flagged, expected) in [
            (Some(false), Some(true), Some(true)),
            (Some(true), Some(false), waits),
            (None, Some(false), Some(true)),
            (None, Some(true), Some(false)),
            (None, None, Some(false)),
            (Some(false), None, Some(true)),
        ] {
            let decision = gate.decide(|| ready(is_restoring), ready(is_flagged));
            let decision = tokio::time::timeout(RETRY_INTERVAL, decision).await.ok();
            assert_eq!(decision, expected, "{is_restoring:?} {is_flagged:?}");
            sleep(RETRY_INTERVAL * 2).await;
        }
    }
}
