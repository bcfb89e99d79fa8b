//! Answers `KEYS` and `SCAN` in a transaction, from the listings that its earlier runs have requested.

use super::SnapshotStore;
use crate::database::Database;
use crate::transaction::messages::Listing;
use bytes::Bytes;

impl SnapshotStore {
    /// Returns the keys for a SCAN, and the next cursor. Only the transaction's first SCAN honors its `COUNT`, because each new
    /// listing makes the transaction run again. A later SCAN returns all remaining keys: the script probably iterates over all of
    /// them.
    pub(crate) fn scan_keys(
        &self,
        database: Database,
        pattern: &Bytes,
        cursor: u64,
        count: usize,
    ) -> (Vec<Bytes>, u64) {
        const ALL_REMAINING_KEYS: u64 = 0;
        let is_first = !std::mem::replace(&mut self.0.state.lock().has_scanned, true);
        self.list_keys(
            database,
            Listing {
                pattern: pattern.clone(),
                cursor,
                count: if is_first { count as u64 } else { ALL_REMAINING_KEYS },
                ..Listing::default()
            },
        )
    }

    /// Returns the keys of a listing, as of when the transaction first requested it, and the next cursor.
    pub(crate) fn list_keys(&self, database: Database, request: Listing) -> (Vec<Bytes>, u64) {
        let mut state = self.0.state.lock();
        let request = Listing { database: database.number().into(), ..request };
        // A complete listing satisfies any cursor and count. Nodes of earlier releases send only complete listings.
        let cached = state.listings.iter().find(|cached| {
            (cached.database, &cached.pattern) == (request.database, &request.pattern)
                && (cached.is_complete() || (cached.cursor, cached.count) == (request.cursor, request.count))
        });
        if let Some(cached) = cached {
            // Omit the keys that the transaction has deleted since.
            let exists = |key: &&Bytes| {
                let key = database.stored_key(key);
                !state.written.contains(&key)
                    || state
                        .objects
                        .get(&key)
                        .is_some_and(|object| object.visible(state.write_context.now_ms).is_some())
            };
            return (cached.keys.iter().filter(exists).cloned().collect(), cached.next);
        }
        // If something is already missing, this run is speculative. Do not request the listing then: it may require a scan of all
        // keys.
        if state.effects.missing_count() == 0 {
            state.effects.missing_listings.push(request);
        }
        (Vec::new(), 0)
    }
}
