//! Flushes that are announced and have no time yet. Transactions on their databases wait for them.
//!
//! Otherwise a key that is changed all the time would outlive a flush: a change between the moment at which the time is chosen and the
//! moment at which it is known here has a later timestamp, and carries on what the key held.

use crate::fault_injection;
use annulus_redis::database::Database;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// Most announcements that are kept. The oldest is forgotten: its flush then does not count this node.
const ANNOUNCED_MAX: usize = 256;

/// The flushes that this node waits for.
#[derive(Default)]
pub struct AnnouncedFlushes(Mutex<VecDeque<Announcement>>);

#[derive(Clone)]
struct Announcement {
    id: u64,
    /// `None`: all of them.
    database: Option<Database>,
    /// From then on, transactions go on without the flush: its coordinator may be gone.
    until: Instant,
    ended: CancellationToken,
}

impl AnnouncedFlushes {
    /// Has transactions wait for a flush of one database, or of all.
    pub fn announce(&self, id: u64, database: Option<Database>, until: Instant) {
        let mut announced = self.0.lock();
        if announced.len() == ANNOUNCED_MAX {
            announced.pop_front();
        }
        announced.push_back(Announcement { id, database, until, ended: CancellationToken::new() });
    }

    /// Lets transactions go on. Returns whether all of them have waited since the flush was announced.
    pub fn end(&self, id: u64) -> bool {
        let mut announced = self.0.lock();
        let at = announced.iter().position(|announcement| announcement.id == id);
        at.and_then(|at| announced.remove(at)).inspect(|announcement| announcement.ended.cancel()).is_some()
    }

    /// Waits for the flushes that are announced by now and concern one of these keys. To be awaited after this node's clock has passed the
    /// time of a transaction, and before the keys are read for it: a flush that is announced later has a later time.
    pub async fn wait<'a>(&self, keys: impl Iterator<Item = &'a Bytes> + Clone) {
        if fault_injection::is("flushed-value-changed") {
            return;
        }
        let concerns = |announcement: &&Announcement| {
            announcement.database.is_none_or(|flushed| keys.clone().any(|key| Database::of(key) == flushed))
        };
        let awaited: Vec<Announcement> = self.0.lock().iter().filter(concerns).cloned().collect();
        for Announcement { id, until, ended, .. } in awaited {
            if timeout_at(until, ended.cancelled()).await.is_err() {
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
    async fn a_flush_holds_up_its_own_database_for_a_while_and_learns_if_that_was_too_short() {
        let (flushes, began) = (AnnouncedFlushes::default(), Instant::now());
        let (keys, until) = ([Bytes::from_static(b"key")], began + Duration::from_secs(1));
        flushes.announce(1, Database::numbered(1), until);
        assert!(flushes.wait(keys.iter()).now_or_never().is_some());
        flushes.announce(2, Database::numbered(0), until);
        let mut waiting = Box::pin(flushes.wait(keys.iter()));
        assert!((&mut waiting).now_or_never().is_none());
        flushes.announce(3, None, until);
        assert!(flushes.end(2));
        assert!(waiting.now_or_never().is_some(), "flushes that follow each other hold nothing up for good");
        flushes.wait(keys.iter()).await;
        assert_eq!(Instant::now(), until);
        assert!(flushes.end(1) && !flushes.end(3) && !flushes.end(4));
    }
}
