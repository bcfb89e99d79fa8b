//! Lock-free execution of read-only programs across hash slots. The client's node reads the keys in two passes, each time from a
//! majority.
//!
//! Each read is linearizable, and waits for the outcome of any transaction that is committing a write to its key. A key's object can
//! return to an earlier state only if a tombstone is collected, and collection is delayed while the passes run. So if both passes find
//! the same objects, all keys had those values at one moment between the passes.

use super::Coordinator;
use crate::transactions::{RerunBudget, extra_timeout};
use annulus_store::{Consistency, ProgramOutcome, READ_SET_BYTES_MAX, RequestError, Snapshot, placeholder_actor};
use bytes::Bytes;
use dynamo::object::Object;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::timeout;

/// Maximum number of keys that are read concurrently.
const CONCURRENT_READS_MAX: usize = 64;

impl Coordinator {
    /// Runs a program without locks, and returns its reply. Returns `None` if it must execute as a transaction instead: because
    /// keys have changed, because it writes, or because it reads too much or needs too many reruns.
    pub async fn run_without_locks(&self, keys: &[Bytes], program: &Bytes) -> Result<Option<Bytes>, RequestError> {
        self.transactions.check_transaction(keys)?;
        let time_limit = self.quorum.limits.request_timeout + extra_timeout(keys.len());
        timeout(time_limit, self.read_twice(keys, program))
            .await
            .map_err(|_| RequestError::TimedOut(time_limit))?
    }

    async fn read_twice(&self, keys: &[Bytes], program: &Bytes) -> Result<Option<Bytes>, RequestError> {
        let replica = &self.quorum.replica;
        // Delays the collection of tombstones until this function returns.
        let _guard = replica.grace_period_guard();
        let majority = Consistency::majority(self.quorum.installed()?.view.ring().quorums);
        // First pass: read the keys and run the program. Repeat while the program asks for keys that have not been read.
        let mut objects = Arc::new(BTreeMap::new());
        let mut unread = keys.to_vec();
        let mut bytes = 0;
        let mut reruns = RerunBudget::default();
        let reply = loop {
            for keys in unread.chunks(CONCURRENT_READS_MAX) {
                for (key, object) in keys.iter().zip(self.read_all(keys.to_vec(), majority).await) {
                    let Ok(object) = object else { return Ok(None) };
                    bytes += key.len() + object.encoded_len();
                    if Arc::make_mut(&mut objects).insert(key.clone(), object).is_some()
                        || bytes > READ_SET_BYTES_MAX
                    {
                        return Ok(None);
                    }
                }
            }
            // Any writes are discarded, so the writer's identity (its actor) and the timestamp are only placeholders.
            let write_context = replica.timestamper.transaction_write_context(
                placeholder_actor(),
                &mut replica.clock.stopped(),
                None,
            );
            // `slot: None` means that the program is not confined to one hash slot.
            let snapshot = Snapshot { objects: objects.clone(), slot: None, write_context };
            match self.transactions.programs.run_on_snapshot(program, snapshot).await? {
                ProgramOutcome::Done { reply, writes, flushed } if writes.is_empty() && flushed.is_empty() => {
                    break reply;
                }
                ProgramOutcome::Done { .. } => return Ok(None),
                ProgramOutcome::NeedsKeys(missing) => unread = missing,
            }
            if !reruns.try_spend(objects.len(), &unread) {
                return Ok(None);
            }
        };
        // The first pass may have found the writes of a transaction whose flush has yet to arrive.
        replica.flushes.announced.wait_for_exclusive(None).await;
        // Second pass: check that no object has changed.
        let first_pass: Vec<(&Bytes, &Object)> = objects.iter().collect();
        for chunk in first_pass.chunks(CONCURRENT_READS_MAX) {
            let reread = self.read_all(chunk.iter().map(|(key, _)| Bytes::clone(key)).collect(), majority).await;
            if !chunk.iter().zip(&reread).all(|((_, first), second)| second.as_ref() == Ok(first)) {
                return Ok(None);
            }
        }
        Ok(Some(reply))
    }
}
