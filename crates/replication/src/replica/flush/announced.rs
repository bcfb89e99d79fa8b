//! Makes transactions wait while a `FLUSHDB` or `FLUSHALL` of their database is in progress.
//!
//! A flush has two phases. Its coordinator first *announces* it to all nodes. The coordinator then sends the *flush time*: values
//! with timestamps up to that time are deleted. If transactions ran between the two phases, a frequently updated key could survive
//! the flush: an `INCR` would read the old value, and write the result with a timestamp after the flush time.
//!
//! A flush that is part of a transaction is *exclusive*. That transaction commits its writes between the two phases, so the other
//! requests of this node's clients wait too. They could otherwise find the new values beside the old ones.

use annulus_store::database::Database;
use annulus_store::is_commit_record;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// Maximum number of pending announcements. Beyond this number, the oldest is dropped. When the flush that it announced
/// arrives, this node replies with an error.
const ANNOUNCED_MAX: usize = 256;

/// The flushes that this node waits for.
#[derive(Default)]
pub struct AnnouncedFlushes {
    pending: Mutex<VecDeque<Announcement>>,
    /// Whether any of them is exclusive. Every request checks this, so it needs no lock.
    has_exclusive: AtomicBool,
}

/// A flush whose time is not known yet.
#[derive(Clone)]
pub(crate) struct Announcement {
    pub(crate) id: u64,
    /// `None` means all databases.
    pub(crate) database: Option<Database>,
    pub(crate) is_exclusive: bool,
    /// The deadline after which transactions stop waiting, because the flush's coordinator may have failed.
    pub(crate) deadline: Instant,
    /// Ends the wait early.
    pub(crate) ended: CancellationToken,
}

impl AnnouncedFlushes {
    /// Makes transactions wait for a flush.
    pub(crate) fn announce(&self, announcement: Announcement) {
        self.update(|pending| {
            if pending.len() == ANNOUNCED_MAX {
                pending.pop_front();
            }
            pending.push_back(announcement);
        });
    }

    /// Releases the transactions that wait for a flush. Returns `false` if transactions may have run during the flush: the
    /// announcement is unknown or was dropped, or a transaction stopped waiting for it.
    pub(crate) fn end(&self, id: u64) -> bool {
        let removed = self.update(|pending| pending.remove(pending.iter().position(|other| other.id == id)?));
        removed.inspect(|announcement| announcement.ended.cancel()).is_some()
    }

    /// Whether clients may have to [wait](Self::wait_for_exclusive).
    pub fn has_exclusive(&self) -> bool {
        self.has_exclusive.load(SeqCst)
    }

    /// Waits for the exclusive flushes announced so far that affect a database, or any database for `None`.
    pub async fn wait_for_exclusive(&self, database: Option<Database>) {
        let affects =
            |flushed: Option<Database>| flushed.zip(database).is_none_or(|(flushed, used)| flushed == used);
        // Waiting for one that is over removes it, even if no client uses its database.
        let is_over = |announcement: &Announcement| {
            announcement.ended.is_cancelled() || announcement.deadline <= Instant::now()
        };
        self.wait_for(|pending| pending.is_exclusive && (affects(pending.database) || is_over(pending))).await;
    }

    /// Waits for the flushes announced so far that affect any of these databases, except for the one with this ID.
    pub(crate) async fn wait_for_others(&self, id: u64, databases: &BTreeSet<Database>) {
        let affects = |flushed: Option<Database>| flushed.is_none_or(|flushed| databases.contains(&flushed));
        self.wait_for(|pending| pending.id != id && affects(pending.database)).await;
    }

    /// Waits for the flushes announced so far that affect any of these keys.
    pub(super) async fn wait<'a>(&self, keys: impl Iterator<Item = &'a Bytes> + Clone) {
        let is_relevant = |announcement: &Announcement| {
            let affects = |key: &Bytes| match announcement.database {
                Some(flushed) => Database::of_key(key) == flushed,
                None => !is_commit_record(key),
            };
            keys.clone().any(affects)
        };
        self.wait_for(is_relevant).await;
    }

    fn wait_for<F: Fn(&Announcement) -> bool>(&self, is_awaited: F) -> impl Future<Output = ()> + use<'_, F> {
        let awaited = Vec::from_iter(self.pending.lock().iter().filter(|pending| is_awaited(pending)).cloned());
        async move {
            for Announcement { id, deadline, ended, .. } in awaited {
                let _ = timeout_at(deadline, ended.cancelled()).await;
                self.end(id);
            }
        }
    }

    fn update<R>(&self, change: impl FnOnce(&mut VecDeque<Announcement>) -> R) -> R {
        let mut pending = self.pending.lock();
        let result = change(&mut pending);
        self.has_exclusive.store(pending.iter().any(|announcement| announcement.is_exclusive), SeqCst);
        result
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
        let announce = |id, database| {
            let ended = CancellationToken::new();
            flushes.announce(Announcement { id, database, is_exclusive: false, deadline, ended });
        };
        announce(other_database_flush, Database::from_number(1));
        assert!(flushes.wait(keys.iter()).now_or_never().is_some());
        announce(own_database_flush, Database::from_number(0));
        let mut waiting = Box::pin(flushes.wait(keys.iter()));
        assert!((&mut waiting).now_or_never().is_none());
        announce(flush_all, None);
        assert!(flushes.end(own_database_flush));
        assert!(waiting.now_or_never().is_some(), "a later announcement does not extend the wait");
        flushes.wait(keys.iter()).await;
        assert_eq!(Instant::now(), deadline);
        // Only `flush_all` has timed out, because no transaction has waited for `other_database_flush`.
        assert!(flushes.end(other_database_flush) && !flushes.end(flush_all) && !flushes.end(never_announced));
    }

    #[tokio::test(start_paused = true)]
    async fn clients_wait_only_for_an_exclusive_flush_of_their_database_whose_stream_is_open() {
        let flushes = AnnouncedFlushes::default();
        let stream_closed = CancellationToken::new();
        let announce = |id, is_exclusive| {
            let deadline = Instant::now() + Duration::from_secs(1);
            let database = Database::from_number(1);
            flushes.announce(Announcement {
                id,
                database,
                is_exclusive,
                deadline,
                ended: stream_closed.child_token(),
            });
        };
        let waits = |number| flushes.wait_for_exclusive(Database::from_number(number)).now_or_never().is_none();
        announce(1, false);
        assert!(!flushes.has_exclusive() && !waits(1));
        announce(2, true);
        assert!(flushes.has_exclusive() && waits(1) && !waits(0));
        stream_closed.cancel();
        assert!(!waits(0) && !flushes.has_exclusive() && !flushes.end(2));
    }
}
