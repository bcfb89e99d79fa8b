//! Flushes that have been announced but have no flush time yet. Transactions on the affected databases wait for them.
//!
//! Otherwise a frequently updated key would survive a flush. A transaction that runs after the flush time is chosen, but before
//! this node learns it, would carry the old value forward under a later timestamp.

use crate::fault_injection;
use annulus_redis::database::Database;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// Maximum number of pending announcements. Beyond it, the oldest is dropped, and its flush does not count this node as
/// successful.
const ANNOUNCED_MAX: usize = 256;

/// The flushes that this node waits for.
#[derive(Default)]
pub struct AnnouncedFlushes(Mutex<VecDeque<Announcement>>);

#[derive(Clone)]
struct Announcement {
    id: u64,
    /// `None` means all databases.
    database: Option<Database>,
    /// The deadline after which transactions stop waiting, because the flush's coordinator may have failed.
    deadline: Instant,
    ended: CancellationToken,
}

impl AnnouncedFlushes {
    /// Makes transactions wait for a flush of one database, or of all databases.
    pub fn announce(&self, id: u64, database: Option<Database>, deadline: Instant) {
        let mut announced = self.0.lock();
        if announced.len() == ANNOUNCED_MAX {
            announced.pop_front();
        }
        announced.push_back(Announcement { id, database, deadline, ended: CancellationToken::new() });
    }

    /// Releases the transactions that wait for a flush. Returns whether transactions were blocked for the whole time since its
    /// announcement.
    pub fn end(&self, id: u64) -> bool {
        let mut announced = self.0.lock();
        let at = announced.iter().position(|announcement| announcement.id == id);
        at.and_then(|at| announced.remove(at)).inspect(|announcement| announcement.ended.cancel()).is_some()
    }

    /// Waits for the flushes announced so far that affect any of these keys. Call it after this node's clock has passed the
    /// transaction's timestamp, and before reading the keys. A flush that is announced later then gets a later time than the
    /// transaction.
    pub async fn wait<'a>(&self, keys: impl Iterator<Item = &'a Bytes> + Clone) {
        if fault_injection::is_enabled("transaction-ignores-announced-flush") {
            return;
        }
        let is_relevant = |announcement: &&Announcement| {
            announcement.database.is_none_or(|flushed| keys.clone().any(|key| Database::of_key(key) == flushed))
        };
        let awaited: Vec<Announcement> = self.0.lock().iter().filter(is_relevant).cloned().collect();
        for Announcement { id, deadline, ended, .. } in awaited {
            if timeout_at(deadline, ended.cancelled()).await.is_err() {
                self.end(id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn announced_flush_blocks_only_its_database_and_reports_a_timeout() {
        let (flushes, started) = (AnnouncedFlushes::default(), Instant::now());
        let (keys, deadline) = ([Bytes::from_static(b"key")], started + Duration::from_secs(1));
        flushes.announce(1, Database::from_number(1), deadline);
        assert!(flushes.wait(keys.iter()).now_or_never().is_some());
        flushes.announce(2, Database::from_number(0), deadline);
        let mut waiting = Box::pin(flushes.wait(keys.iter()));
        assert!((&mut waiting).now_or_never().is_none());
        flushes.announce(3, None, deadline);
        assert!(flushes.end(2));
        assert!(waiting.now_or_never().is_some(), "a later announcement does not extend the wait");
        flushes.wait(keys.iter()).await;
        assert_eq!(Instant::now(), deadline);
        assert!(flushes.end(1) && !flushes.end(3) && !flushes.end(4));
    }
}
