//! Updates the per-slot counters, the anti-entropy checksums and the [`index`] on every change of an object. Each update is also
//! appended to the summary log, from which a checkpoint restores the counters and checksums after a crash.
//!
//! A log entry names a *leaf*: a token range with one checksum. An object is *hidden* if `FLUSHDB` has deleted it, but it is
//! still on disk.
//!
//! ```text
//! entry = leaf:u16  hash:u64  bytes:i32  live:i8  page_database:u8  items:i8  dead:i8  flags:u8  [due_ms:u64]  little endian
//!         flags bits 0 to 5: the database; bit 6: due_ms is present; bit 7: the object is hidden
//! ```
//!
//! `hash` is the change in the leaf's checksum. Four fields are changes in the slot's counters: `bytes`, `live` (live keys), `items` (all
//! objects) and `dead` (dead objects, such as tombstones). `due_ms` is when the garbage collector must scan the slot. For a page of a
//! large collection, `page_database` is the collection's database plus `PAGE_DATABASE_OFFSET`.

use super::digest::Digest;
use crate::replica::flush::Flushes;
use crate::replica::storage_key::token_and_key;
use crate::replica::summary::{Counters, Delta, Leaves, index};
use crate::storage::Submission;
use annulus_store::is_page;
use bytes::{Buf, BufMut};
use dynamo::anti_entropy::{leaf, leaf_tokens};
use dynamo::token::Token;
use std::sync::Arc;

const ENTRY_BYTES_MAX: usize = 27;
const DATABASE_MASK: u8 = 0x3f;
/// Part of the stored format: see the module's documentation.
const PAGE_DATABASE_OFFSET: i64 = 1;
const HAS_DUE: u8 = 0x40;
const IS_HIDDEN: u8 = 0x80;

/// The state that is derived from a node's objects.
#[derive(Clone)]
pub(in crate::replica) struct Ledger {
    pub(in crate::replica) counters: Arc<Counters>,
    pub(in crate::replica) leaves: Arc<Leaves>,
    /// The time of each database's last `FLUSHDB`, or zero if there was none.
    pub(in crate::replica) flushes: Arc<Flushes>,
}

impl Ledger {
    /// Updates the counters and checksums for an object that changes from `before` to `after`, and adds an entry of the
    /// log and the changes of the index to `submission`. Call it under the key's lock.
    pub(in crate::replica) fn record(
        &self,
        storage_key: &[u8],
        before: Digest,
        after: Digest,
        submission: &mut Submission,
    ) {
        let Some((token, key)) = token_and_key(storage_key) else { return };
        let old = before.stats;
        let new = after.stats;
        submission.changes.extend(index::changes(storage_key, old.position(), new.position()));
        let hash_delta = after.hash.wrapping_sub(before.hash);
        self.leaves.add(leaf(token), hash_delta);
        let mut delta = self.counters.replace(token, old, new);
        // A page (a part of a large collection, under its own key) is garbage if its collection has been deleted. The garbage
        // collector tracks possible garbage only in memory. So log every page write with `due_ms` = 0: after a crash, the slot is then
        // scanned immediately.
        if new.exists() && is_page(key) {
            delta.due_ms = Some(0);
        }
        let is_hidden = new.exists() && self.flushes.hides(key, new.written());
        let mut entry = [0; ENTRY_BYTES_MAX];
        let mut log = &mut entry[..];
        log.put_u16_le(u16::try_from(leaf(token)).unwrap_or(u16::MAX));
        log.put_u64_le(hash_delta);
        log.put_int_le(delta.bytes, 4);
        [delta.live, i64::from(delta.page_database) + PAGE_DATABASE_OFFSET, delta.items, delta.dead]
            .into_iter()
            .for_each(|count| log.put_int_le(count, 1));
        log.put_u8(delta.database | delta.due_ms.map_or(0, |_| HAS_DUE) | if is_hidden { IS_HIDDEN } else { 0 });
        delta.due_ms.into_iter().for_each(|due_ms| log.put_u64_le(due_ms));
        let length = ENTRY_BYTES_MAX - log.len();
        submission.log.extend_from_slice_copy(&entry[..length]);
    }
}

/// Applies the entries of a log record. Returns `None` if the record is truncated.
///
/// `cleared_until` has, for each database, the time of the last `FLUSHDB` whose keys have all been removed from the disk. An entry
/// of a hidden object resets that time to zero, because the database has such a key on disk again.
pub(in crate::replica) fn replay(
    mut record: &[u8],
    counters: &Counters,
    leaves: &Leaves,
    cleared_until: &mut [u64],
) -> Option<()> {
    while !record.is_empty() {
        let leaf = usize::from(record.try_get_u16_le().ok()?);
        let hash_delta = record.try_get_u64_le().ok()?;
        let bytes = record.try_get_i32_le().ok()?.into();
        let mut count = || record.try_get_i8().ok().map(i64::from);
        let live = count()?;
        let page_database = count()?;
        let items = count()?;
        let dead = count()?;
        let page_database = u8::try_from(page_database - PAGE_DATABASE_OFFSET).unwrap_or(0);
        let flags = record.try_get_u8().ok()?;
        let due_ms = if flags & HAS_DUE == 0 { None } else { Some(record.try_get_u64_le().ok()?) };
        leaves.add(leaf, hash_delta);
        let delta = Delta { live, page_database, database: flags & DATABASE_MASK, items, bytes, dead, due_ms };
        counters.apply(Token(leaf_tokens(leaf).0).slot(), &delta);
        if let Some(until) = cleared_until.get_mut(usize::from(delta.database)).filter(|_| flags & IS_HIDDEN != 0)
        {
            *until = 0;
        }
    }
    Some(())
}
