//! Keeps the summary log short, by folding it into the [`checkpoint`].

use crate::replica::checkpoint::{FREE_BYTES_MIN, Header};
use crate::replica::error::ReplicaError;
use crate::replica::summary::counters_codec;
use crate::replica::{Replica, checkpoint};
use crate::storage::{DiskSpace, EngineError, Work};
use std::sync::Arc;
use std::time::Duration;

/// Number of records at which the log is folded. It bounds the replay at startup.
const RECORDS_MAX: u64 = 8192;
/// Size at which the log is folded even if it has fewer records. For comparison, a checkpoint takes 1.3 MB.
const LOG_BYTES_MAX: u64 = 8 << 20;
/// Interval between checks of whether the log must be folded.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Folds the summary log into the checkpoint whenever the log is large, or all keys of a `FLUSHDB` have been removed from the
/// disk. Succeeds only if the log is disabled. `reserve_bytes` is the size of the disk's reserve.
///
/// # Errors
/// Fails if the checkpoint's header cannot be read at the start.
pub async fn run_checkpointer(replica: Arc<Replica>, reserve_bytes: u64) -> Result<(), EngineError> {
    let log = replica.committer().summary_log();
    let header = replica.reader().run(Work::Scan, Header::load).await?;
    let Some(mut last_fold) = header else { return Ok(()) };
    let mut bytes_at_last_fold = 0;
    // Fold even if the disk is too full for new data: deletions keep growing the log, and folding frees more space than it uses.
    let has_space = || {
        let is_enough = |disk: DiskSpace| disk.bytes_free >= reserve_bytes / 4 + FREE_BYTES_MIN;
        replica.committer().has_disk_space() || replica.engine().disk_for_deletions().is_ok_and(is_enough)
    };
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(end) = log.next_number() else { return Ok(()) };
        let bytes = log.bytes();
        let time = |times: &[u64], database: usize| times.get(database).copied().unwrap_or(0);
        let is_newer =
            |cleared: &Vec<u64>| (0..cleared.len()).any(|at| cleared[at] > time(&last_fold.cleared_until, at));
        let was_ever_flushed = replica.flushes.version() > 0;
        let cleared_until = was_ever_flushed.then(|| replica.flushes.cleared_until()).flatten();
        let is_due = end.saturating_sub(last_fold.first_record) >= RECORDS_MAX
            || bytes - bytes_at_last_fold >= LOG_BYTES_MAX
            || cleared_until.as_ref().is_some_and(is_newer);
        if is_due && has_space() {
            if let Err(error) = fold_log(&replica, end).await {
                tracing::warn!(%error, "cannot save a checkpoint of the counters");
            }
            last_fold =
                Header { first_record: end, cleared_until: cleared_until.unwrap_or(last_fold.cleared_until) };
            bytes_at_last_fold = bytes;
        }
    }
}

/// Replaces the records before number `end` with a new checkpoint. After an error, the old checkpoint and the records remain
/// valid.
async fn fold_log(replica: &Replica, end: u64) -> Result<(), ReplicaError> {
    replica.committer().barrier().await?;
    let cleared_until = replica.flushes.cleared_until();
    let changes =
        replica.reader().run(Work::Scan, move |engine| checkpoint::fold(engine, end, cleared_until)).await?;
    let is_corrupt = changes.is_none();
    let changes = changes.unwrap_or_else(|| vec![checkpoint::invalidation()]);
    let reservation = replica.committer().reserve_maintenance().await;
    replica.committer().submit(changes, reservation).await?;
    // Disable the log only after the header is removed, because the log must be complete while the header exists.
    if is_corrupt {
        replica.committer().summary_log().stop();
    }
    Ok(())
}

/// Saves the in-memory counters as a checkpoint, so that the garbage collector can skip most scans after the next start. Call
/// this only at shutdown, when nothing writes any more. Returns whether the counters were saved; if not, the log remains valid.
///
/// # Errors
/// Fails if the engine fails. Nothing is saved in that case.
pub fn save_counters(replica: &Replica) -> Result<bool, EngineError> {
    let engine = replica.engine().as_ref();
    let counts = counters_codec::encode(&replica.summary.counters, &replica.summary.leaves);
    // The overlay holds the writes that are not committed yet. A write is counted and added to the overlay under one lock. So
    // if no write is pending there and no commit has failed, the counters match the engine's contents.
    if replica.committer().failed_commits() > 0 || replica.data.has_pending_writes() {
        return Ok(false);
    }
    checkpoint::save(engine, replica.committer().summary_log(), counts, replica.flushes.cleared_until())?;
    Ok(true)
}
