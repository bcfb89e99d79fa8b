//! Runs *sweeps*: the garbage collection work that needs transactions. The `Collector` finds this work by scanning hash slots.
//!
//! Collection sweeps delete expired hash fields and unused *pages*, the separately stored parts of a large collection. Transfer
//! sweeps clean up after *transfers*, which move a value to another hash slot, as for `RENAME`.
//!
//! A sweep needs a quorum of its slot's replicas. Sweeps run concurrently, to keep up with the clients that create the garbage.

use super::collector::Collector;
use super::restore_gate::RestoreGate;
use super::sweep_queue::{STEP_BYTES_MAX, STEP_PAGES_MAX, Sweep, SweepQueue};
use annulus_redis::store::{Consistency, KeyValue};
use annulus_redis::{
    BackupRegistry, CrossSlotExecutor, expire_program, expiry_events, has_more_expired_fields, sweep_program,
};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Maximum number of concurrent collection sweeps.
const COLLECTIONS_IN_FLIGHT_MAX: usize = 64;
/// Maximum number of concurrent transfer sweeps. It is low, because each may hold a whole collection in memory.
const TRANSFERS_IN_FLIGHT_MAX: usize = 4;
/// Delay after a failed collection sweep, so that a full disk or a lost quorum does not cause a flood of retries.
const FAILURE_BACKOFF: Duration = Duration::from_secs(1);

/// Runs the collector's sweeps until `shutdown` is cancelled, and then waits for the transactions that it has started.
pub async fn run_sweeps(store: Arc<dyn KeyValue>, collector: Arc<Collector>, shutdown: CancellationToken) {
    let _on_stop = collector.rescan_on_drop();
    let sweeper = Sweeper {
        across_slots: CrossSlotExecutor::new(store.clone()),
        store,
        collector: collector.clone(),
        read_budget: Semaphore::new(STEP_BYTES_MAX),
        restore_gate: RestoreGate::default(),
        shutdown,
    };
    tokio::join!(
        sweeper.run_all(&collector.collection_sweeps, COLLECTIONS_IN_FLIGHT_MAX),
        sweeper.run_all(&collector.transfer_sweeps, TRANSFERS_IN_FLIGHT_MAX)
    );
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
    across_slots: Arc<CrossSlotExecutor>,
    collector: Arc<Collector>,
    /// Bounds the bytes that concurrent collection sweeps read.
    read_budget: Semaphore,
    restore_gate: RestoreGate,
    shutdown: CancellationToken,
}

impl Sweeper {
    async fn run_all(&self, queue: &SweepQueue, in_flight_max: usize) {
        queue.forget_running();
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                () = self.shutdown.cancelled() => break,
                Some(()) = running.next() => {}
                (slot, sweep) = queue.next(), if running.len() < in_flight_max => running.push(self.run(queue, slot, sweep)),
            }
        }
        while running.next().await.is_some() {}
    }

    async fn run(&self, queue: &SweepQueue, slot: u16, sweep: Sweep) {
        let follow_up =
            self.execute(&sweep).await.inspect_err(|error| tracing::debug!(%error, slot, "sweep failed"));
        if follow_up.is_err() && !sweep.is_for_transfer() {
            self.sleep(FAILURE_BACKOFF).await;
        }
        queue.finish(slot, &sweep);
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
            // Finish a transfer that was interrupted, for example by a node failure.
            Sweep::Transfer(record) => self.across_slots.complete_transfer(record).await?,
            // Delete finished transfers that were kept for backups, once those backups have ended.
            Sweep::RetainedTransfers(records) => self.across_slots.delete_retained(records).await?,
            // Find a backup number below which all backups have ended. If the disk lacks space, end all backups first.
            Sweep::Backups { has_space } => {
                let number = BackupRegistry::expire_and_get_lowest_number(&*self.store, *has_space).await?;
                self.collector.backups_ended_below.store(number, Relaxed);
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
