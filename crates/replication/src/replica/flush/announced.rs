//! Makes transactions wait while a `FLUSHDB` or `FLUSHALL` of their database is in progress.
//!
//! A flush has two phases. Its coordinator first *announces* it to all nodes. The coordinator then sends the *flush time*: values
//! with timestamps up to that time are deleted. If transactions ran between the two phases, a frequently updated key could survive
//! the flush: an `INCR` would read the old value, and write the result with a timestamp after the flush time.

use annulus_store::database::Database;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// Maximum number of pending announcements. Beyond this number, the oldest is dropped. When the flush that it announced
/// arrives, this node replies with an error.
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

    /// Releases the transactions that wait for a flush. Returns `false` if transactions may have run during the flush: the
    /// announcement is unknown or was dropped, or a transaction stopped waiting for it.
    pub fn end(&self, id: u64) -> bool {
        let mut announced = self.0.lock();
        let at = announced.iter().position(|announcement| announcement.id == id);
        at.and_then(|at| announced.remove(at)).inspect(|announcement| announcement.ended.cancel()).is_some()
    }

    /// Waits for the flushes announced so far that affect any of these keys.
    pub(super) async fn wait<'a>(&self, keys: impl Iterator<Item = &'a Bytes> + Clone) {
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
        let (other_database_flush, own_database_flush, flush_all, never_announced) = (1, 2, 3, 4);
        flushes.announce(other_database_flush, Database::from_number(1), deadline);
        assert!(flushes.wait(keys.iter()).now_or_never().is_some());
        flushes.announce(own_database_flush, Database::from_number(0), deadline);
        let mut waiting = Box::pin(flushes.wait(keys.iter()));
        assert!((&mut waiting).now_or_never().is_none());
        flushes.announce(flush_all, None, deadline);
        assert!(flushes.end(own_database_flush));
        assert!(waiting.now_or_never().is_some(), "a later announcement does not extend the wait");
        flushes.wait(keys.iter()).await;
        assert_eq!(Instant::now(), deadline);
        // Only `flush_all` has timed out, because no transaction has waited for `other_database_flush`.
        assert!(flushes.end(other_database_flush) && !flushes.end(flush_all) && !flushes.end(never_announced));
    }
}
