//! Limits the size of the [`KeyLog`], and removes the records that are no longer needed.

use crate::replica::Replica;
use crate::replica::error::ReplicaError;
use crate::storage::{KeyLog, Keyspace, Mutation};
use annulus_store::config::Limits;
use std::sync::Arc;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The log takes at most the volume's size divided by this number.
const VOLUME_DIVISOR: u64 = 50;
/// A log of this size is retained even on a full disk, because dropping it would not help.
const RETAINED_BYTES_MIN: u64 = 1 << 20;
/// Maximum number of records that one commit removes.
const REMOVED_RECORDS_MAX: usize = 512;
/// Maximum size of those records.
const REMOVED_BYTES_MAX: usize = 1 << 20;

/// Limits the log's size and removes obsolete records, for as long as the node runs.
pub async fn run_key_log_trimmer(replica: Arc<Replica>, limits: Arc<Limits>) {
    let log = replica.committer().key_log();
    let mut epochs = replica.ring.watch();
    let mut removed_until = 0;
    loop {
        let bytes = log.bytes();
        if bytes > 0 && bytes > key_log_bytes_max(&replica, &limits) {
            tracing::warn!(bytes, "dropping the key log, which is full; the archive may need a new base");
            log.restart();
        }
        let first = log.positions().start;
        if removed_until < first {
            match remove_records(&replica, removed_until, first).await {
                Ok(position) => removed_until = position,
                Err(error) => {
                    tracing::debug!(%error, "cannot trim the key log yet");
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
            }
        } else if replica.ring.with_current(|installed| installed.view.ring().policy.key_log) == Some(true) {
            tokio::time::sleep(CHECK_INTERVAL).await;
        } else if epochs.changed().await.is_err() {
            return;
        }
    }
}

/// The limit falls with the free space, so that the log is dropped before the node has to reject writes.
fn key_log_bytes_max(replica: &Replica, limits: &Limits) -> u64 {
    let allowed = replica.engine().disk().map_or(u64::MAX, |disk| {
        (disk.bytes_total / VOLUME_DIVISOR).min(disk.bytes_free.saturating_sub(limits.disk_reserve_bytes) / 2)
    });
    allowed.max(RETAINED_BYTES_MIN).min(limits.key_log_bytes_max)
}

/// Removes some of the records in `start..end`, and returns the position from which records remain.
async fn remove_records(replica: &Replica, start: u64, end: u64) -> Result<u64, ReplicaError> {
    // Wait for the commits in progress, so that the scan finds their records. A restart of the log discards these
    // records too.
    replica.committer().barrier().await?;
    let range = KeyLog::records(start..end);
    let page = replica.reader().scan(Keyspace::Meta, range, REMOVED_RECORDS_MAX, REMOVED_BYTES_MAX).await?;
    let last = page.items.last().filter(|_| page.more);
    let next = last.map_or(end, |(key, record)| KeyLog::position_after(key, record));
    let mut keys: Vec<_> = page.items.into_iter().map(|(key, _)| key).collect();
    if keys.is_empty() {
        // Submit a removal even though there is no record, because the log's header is stored only together with
        // another change.
        keys.push(KeyLog::record_key(start));
    }
    let removals = keys.into_iter().map(|key| Mutation::Remove { space: Keyspace::Meta, key });
    replica.committer().submit(removals, replica.committer().reserve_maintenance().await).await?;
    Ok(next)
}
