//! Runs *sweeps*: the garbage collection work that needs transactions. The `Collector` finds this work by scanning hash slots.
//!
//! Sweeps delete expired hash fields and unused *pages*, the separately stored parts of a large collection. They also finish the
//! [transfers](annulus_store::old) of early data levels.
//!
//! A sweep needs a quorum of its slot's replicas. Sweeps run concurrently, to keep up with the clients that create the garbage.

use super::collector::Collector;
use super::restore_gate::RestoreGate;
use super::sweep_queue::{STEP_BYTES_MAX, STEP_PAGES_MAX, Sweep};
use annulus_redis::store::{Consistency, KeyValue};
use annulus_redis::{
    expire_program, expiry_events, finish_transfer_program, has_more_expired_fields, rescued_key, sweep_program,
};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Maximum number of concurrent sweeps.
const IN_FLIGHT_MAX: usize = 64;
/// The assumed size of what a transfer reads.
const TRANSFER_READ_BYTES: usize = 1 << 20;
/// Delay after a failed sweep, so that a full disk or a lost quorum does not cause a flood of retries.
const FAILURE_BACKOFF: Duration = Duration::from_secs(1);

/// Runs the collector's sweeps until `shutdown` is cancelled, and then waits for the transactions that it has started.
pub async fn run_sweeps(store: Arc<dyn KeyValue>, collector: Arc<Collector>, shutdown: CancellationToken) {
    let _on_stop = collector.rescan_on_drop();
    let sweeper = Sweeper {
        store,
        collector: collector.clone(),
        read_budget: Semaphore::new(STEP_BYTES_MAX),
        restore_gate: RestoreGate::default(),
        shutdown,
    };
    sweeper.run_all().await;
}

type SweepError = Box<dyn Error + Send + Sync>;

/// The work that remains after a sweep.
enum FollowUp {
    Nothing,
    /// The same sweep has to run again.
    Repeat,
    /// The collector has to scan the slot again to find the remaining work.
    Rescan,
}

struct Sweeper {
    store: Arc<dyn KeyValue>,
    collector: Arc<Collector>,
    /// Bounds the bytes that concurrent sweeps read.
    read_budget: Semaphore,
    restore_gate: RestoreGate,
    shutdown: CancellationToken,
}

impl Sweeper {
    async fn run_all(&self) {
        let queue = &self.collector.sweeps;
        queue.forget_running();
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                () = self.shutdown.cancelled() => break,
                Some(()) = running.next() => {}
                (slot, sweep) = queue.next(), if running.len() < IN_FLIGHT_MAX => running.push(self.run(slot, sweep)),
            }
        }
        while running.next().await.is_some() {}
    }

    async fn run(&self, slot: u16, sweep: Sweep) {
        let follow_up =
            self.execute(&sweep).await.inspect_err(|error| tracing::debug!(%error, slot, "sweep failed"));
        if follow_up.is_err() {
            self.sleep(FAILURE_BACKOFF).await;
        }
        self.collector.sweeps.finish(&sweep);
        match follow_up {
            Ok(FollowUp::Nothing) => {}
            Ok(FollowUp::Repeat) => _ = self.collector.queue_sweep(slot, sweep),
            Ok(FollowUp::Rescan) | Err(_) => self.collector.retry_later(slot, &sweep),
        }
    }

    async fn execute(&self, sweep: &Sweep) -> Result<FollowUp, SweepError> {
        match sweep {
            // Delete the pages of a collection that no key references. Each step is one transaction.
            Sweep::Pages(orphans) => {
                for (pages, bytes) in orphans.steps() {
                    // The transaction also reads the collection's first page, and the key that the collection belonged to. Listing
                    // both in `keys` saves two round trips.
                    let keys =
                        pages.iter().cloned().chain([orphans.first.stored_key()]).chain(orphans.key.clone());
                    self.transact(keys.collect(), sweep_program(pages), bytes + orphans.key_bytes).await?;
                }
                return Ok(if orphans.is_partial { FollowUp::Rescan } else { FollowUp::Nothing });
            }
            // Delete the pages that a live collection no longer uses. Their numbers are stored in the page with the key `list`.
            Sweep::Unused { list, pages, read_bytes } => {
                for _ in 0..pages.div_ceil(STEP_PAGES_MAX) {
                    self.transact(vec![list.clone()], sweep_program(vec![list.clone()]), *read_bytes).await?;
                }
                // If the pages are large, these steps may not have deleted all of them.
                return Ok(FollowUp::Rescan);
            }
            // Delete some expired fields of a hash.
            Sweep::Fields { key, read_bytes } => {
                if !self.collector.leader.peers.is_time_confirmed().await {
                    return Err("the clock is not confirmed".into());
                }
                let started = Instant::now();
                let program = expire_program(key.clone(), self.store.broker().events.has_subscribers());
                let reply = self.transact(vec![key.clone()], program, *read_bytes).await?;
                self.store.publish_keyspace_events(&expiry_events(reply.clone()));
                if has_more_expired_fields(reply) {
                    // Pause for as long as the step took, so that clients of the hash get half of the time.
                    self.sleep(started.elapsed()).await;
                    return Ok(FollowUp::Repeat);
                }
            }
            Sweep::Transfer(intent) => {
                let program = finish_transfer_program(intent.clone());
                let reply = self.transact(vec![intent.clone()], program, TRANSFER_READ_BYTES).await?;
                if let Some(name) = rescued_key(reply)? {
                    tracing::warn!(
                        ?name,
                        "the source of an interrupted move cannot take its value back; it has this new name"
                    );
                }
            }
        }
        Ok(FollowUp::Nothing)
    }

    /// Runs a transaction that reads about `read_bytes`. `program` is its encoded body.
    async fn transact(&self, keys: Vec<Bytes>, program: Bytes, read_bytes: usize) -> Result<Bytes, SweepError> {
        let _permit = self.read_budget.acquire_many(read_bytes.min(STEP_BYTES_MAX) as u32).await?;
        let slot = keys.first().map_or(0, |key| dynamo::token::slot(key));
        let is_admitted = self.restore_gate.admit(&*self.store, &self.collector.leader.peers, slot);
        if self.shutdown.run_until_cancelled(is_admitted).await == Some(false) {
            return Err("the restore marker is unreadable".into());
        }
        if self.shutdown.is_cancelled() {
            return Err("the node is stopping".into());
        }
        Ok(self.store.transact(keys, program, Consistency::default()).await?)
    }

    async fn sleep(&self, duration: Duration) {
        self.shutdown.run_until_cancelled(tokio::time::sleep(duration)).await;
    }
}
