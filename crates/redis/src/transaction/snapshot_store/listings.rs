//! Answers `KEYS`, `SCAN`, `DBSIZE` and `RANDOMKEY` in a transaction. The sender has listed the keys outside the transaction, and this
//! module applies the transaction's own writes, deletions and flushes to that listing.

use super::{SnapshotStore, State};
use crate::catalogue::table::Id;
use crate::commands::scan::{self, first_block_of_slot};
use crate::database::Database;
use crate::glob;
use crate::keyspace::{Recipient, kind_name};
use crate::protocol::reply::Reply;
use crate::store::CommandStore;
use crate::transaction::messages::Listing;
use crate::users::user::User;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::token::slot;
use std::collections::HashSet;
use std::sync::Arc;

impl SnapshotStore {
    /// Omits the keys that a user may not read from all listings.
    pub(crate) fn list_as(&self, user: Option<Arc<User>>) {
        self.0.state.lock().user = user;
    }

    /// Returns the reply to a command that needs the listing `request`.
    pub(crate) fn list(&self, id: Id, mut request: Listing, recipient: Recipient) -> Reply {
        let database = Database::from_number(request.database).unwrap_or_default();
        if id == Id::Randomkey {
            return self.random_key(&request, database).map_or(Reply::Null, Reply::Bulk);
        }
        let state = &mut *self.0.state.lock();
        // Only the first SCAN of a script honors its `COUNT`, because each new listing makes the transaction run again. A later SCAN
        // returns all remaining keys: the script probably iterates over all of them.
        if id == Id::Scan && recipient == Recipient::Script && std::mem::replace(&mut state.has_scanned, true) {
            request.count = 0;
        }
        let listing = state.listing(request, database);
        match id {
            Id::Dbsize => Reply::number(listing.key_count.saturating_add_signed(state.added_keys(database))),
            Id::Scan => scan::reply(state.keys_after_writes(&listing, database), listing.next),
            _ => Reply::Array(state.keys_after_writes(&listing, database).into_iter().map(Reply::Bulk).collect()),
        }
    }

    /// Returns the next of the keys that the sender has chosen. If the transaction has deleted that key, chooses among all keys.
    fn random_key(&self, request: &Listing, database: Database) -> Option<Bytes> {
        let random = self.random_number() as usize;
        let state = &mut *self.0.state.lock();
        let chosen =
            state.listings.iter_mut().find(|listing| listing.answers(request)).and_then(|all| all.keys.pop());
        let all = match chosen.filter(|_| !state.effects.flushed.contains(&database)) {
            Some(key) if !state.written.contains(&database.stored_key(&key)) => return Some(key),
            Some(key) if state.is_listable(&database.stored_key(&key), request) => return Some(key),
            Some(_) => state.listing(Listing::all(database), database),
            None => Listing::all(database),
        };
        let mut keys = state.keys_after_writes(&all, database);
        random.checked_rem(keys.len()).map(|index| keys.swap_remove(index))
    }
}

impl State {
    /// Returns the result of a listing without the transaction's writes. If that is not known, records the listing as missing.
    fn listing(&mut self, request: Listing, database: Database) -> Listing {
        if self.effects.flushed.contains(&database) {
            return request;
        }
        if let Some(listing) = self.listings.iter().find(|listing| listing.answers(&request)) {
            return listing.clone();
        }
        // If something is already missing, this run is speculative. Do not request the listing then: it may require a scan of all
        // keys.
        if self.effects.missing_count() == 0 {
            self.effects.missing_listings.push(request.clone());
        }
        request
    }

    /// Returns the keys that the transaction has written in a database, in their stored form, with their objects.
    fn writes_in(&self, database: Database) -> impl Iterator<Item = (&Bytes, &Object)> {
        let keys = self.write_order.iter().filter(move |key| Database::of_key(key) == database);
        keys.filter_map(|key| self.objects.get_key_value(key))
    }

    /// Returns by how much the transaction has changed the number of keys. As in `DBSIZE`, expired keys count until they are removed.
    fn added_keys(&self, database: Database) -> i64 {
        let count = |object: &Object| i64::from(object.visible_ignoring_expiry().is_some());
        let count_before =
            |key| self.snapshot.get(key).filter(|_| !self.has_flushed(key)).as_ref().map_or(0, count);
        self.writes_in(database).map(|(key, object)| count(object) - count_before(key)).sum()
    }

    /// Whether a stored key that the transaction has written exists, and has the type that a listing asks for.
    fn is_listable(&self, key: &Bytes, listing: &Listing) -> bool {
        let visible = self.objects.get(key).and_then(|object| object.visible(self.write_context.now_ms));
        visible.is_some_and(|visible| {
            listing
                .type_name
                .as_ref()
                .is_none_or(|wanted| wanted.eq_ignore_ascii_case(kind_name(visible.kind).as_bytes()))
        })
    }

    /// Returns the keys of a listing without those that the transaction has deleted, and with those that it has created.
    fn keys_after_writes(&self, listing: &Listing, database: Database) -> Vec<Bytes> {
        let is_kept = |key: &&Bytes| {
            let key = database.stored_key(key);
            !self.written.contains(&key) || self.is_listable(&key, listing)
        };
        let listed: HashSet<&Bytes> = listing.keys.iter().collect();
        // A new key belongs to the page of a scan in which its hash slot starts.
        let is_in_page = |key: &Bytes| {
            let start = first_block_of_slot(slot(key));
            start >= listing.cursor && (listing.next == 0 || start < listing.next)
        };
        let created = self
            .writes_in(database)
            .filter(|(key, _)| self.is_listable(key, listing) && is_in_page(key))
            .map(|(key, _)| Database::decode_key(key).1)
            .filter(|key| !listed.contains(key) && glob::matches(&listing.pattern, key))
            .filter(|key| self.user.as_ref().is_none_or(|user| user.may_read(key)));
        listing.keys.iter().filter(is_kept).cloned().chain(created).collect()
    }
}
