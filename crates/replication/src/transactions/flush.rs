//! Makes a flush part of a transaction. `quorum/flush.rs` has the two phases of a flush.
//!
//! 1. The transaction locks and reads all its keys, and executes. After its flush, it finds the flushed databases empty.
//! 2. The leader announces the flush. From then on, all other requests on those databases wait.
//! 3. The transaction commits, with timestamps after the cutoff.
//! 4. The leader sends the cutoff, and then releases the locks.
//!
//! The announcement follows the reads, because a transaction that waits for it may hold a lock that this one needs. It also blocks the
//! reads of this transaction. Transactions with a flush exclude each other, because their home is the slot of
//! [`flush_lock`](annulus_store::flush_lock).
//!
//! If the leader fails between steps 3 and 4, the writes remain without the flush, and the client gets an unknown outcome.

use super::discovery::Execution;
use super::error::BallotError;
use super::home::Locks;
use super::request::{QueuedTransaction, Reply};
use super::run::Run;
use super::{Transactions, extra_timeout};
use crate::quorum::attempt::forward_timeout;
use crate::quorum::flush::AnnouncedFlush;
use annulus_store::database::Database;
use annulus_store::{Objects, RequestError};
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object};
use std::time::Duration;

/// How much longer an announcement lasts for each MiB that its transaction writes.
const TIME_PER_MIB: Duration = Duration::from_millis(100);

impl Execution<'_, '_, '_> {
    /// Ends a run in which a transaction cannot flush. The next run can.
    pub(super) fn check_may_flush(&self, request: &mut QueuedTransaction) -> Result<(), BallotError> {
        self.require_own_batch(request)?;
        // The replicas would compare the local copies only after the announcement.
        if self.run.local_hashes.is_some() { Err(BallotError::CopiesDiffer) } else { Ok(()) }
    }
}

impl Transactions {
    /// Announces the flush of a batch that has executed, and moves its writes after the cutoff. `actor` writes the home slot.
    pub(super) async fn announce_flush(
        &self,
        run: &mut Run,
        actor: Actor,
        locks: &mut Locks<'_>,
    ) -> Result<AnnouncedFlush, BallotError> {
        // The other slots must have verified their copies before the announcement blocks their reads.
        locks.confirm_ballots().await.map_err(BallotError::Blocked)?;
        // The time for the announcement, which may wait for a hung node, and for the intents.
        let write_time = TIME_PER_MIB.mul_f64(run.bytes as f64 / f64::from(1 << 20));
        let time = forward_timeout(&self.quorum.limits) + extra_timeout(locks.len()) + write_time;
        let flush = self.quorum.announce_flush(run.flushed.clone(), Some(time)).await?;
        let flush = flush.filter(|flush| flush.cutoff.covers_all_clocks).ok_or_else(cannot_flush)?;
        run.write_after(flush.cutoff.timestamp, actor)?;
        // A flush that is announced from now on hides this transaction's writes. One that was announced earlier may not, so it must
        // hide what this transaction has read. Once it has ended, the batch therefore runs again.
        let replica = &self.quorum.replica;
        replica.clock.observe(flush.cutoff.timestamp);
        replica.flushes.announced.wait_for_others(flush.id, &run.flushed).await;
        Ok(flush)
    }
}

/// Completes the flush of a batch that has committed. If that fails, replaces the transaction's reply with an error.
pub(super) async fn finish_flush(flush: AnnouncedFlush, replies: &mut [Reply]) {
    if let Err(error) = flush.finish().await {
        let reason = format!("{error}; the transaction was committed, but its flush may be incomplete");
        replies.fill(Err(RequestError::Uncertain(reason).into()));
    }
}

impl Run {
    /// Gives the writes to the flushed databases timestamps after `cutoff`.
    fn write_after(&mut self, cutoff: Hlc, home_actor: Actor) -> Result<(), RequestError> {
        let mut objects = self.copies.objects.lock();
        for key in self.written.iter().filter(|key| self.flushed.contains(&Database::of_key(key))) {
            let Some(object) = objects.get_mut(key) else { continue };
            let actor = self.copies.actor_of(key).unwrap_or(home_actor);
            let timestamp = cutoff.next().max(object.max_timestamp().unwrap_or_default());
            *object = std::mem::take(object).backdated(actor, &Object::default(), timestamp);
            if object.siblings().any(|(_, value)| value.timestamp <= cutoff) {
                return Err(cannot_flush());
            }
            self.newest_timestamp = self.newest_timestamp.max(Some(timestamp));
        }
        Ok(())
    }
}

fn cannot_flush() -> RequestError {
    RequestError::Invalid(String::from(
        "the flush cannot be atomic, because a node's clock is or was far ahead. Nothing was written. Send FLUSHDB or FLUSHALL \
         outside MULTI",
    ))
}
