//! Accounts for every change of an object: in the counters, in the anti-entropy checksums, and in the change log, from which
//! [`checkpoint`](super::checkpoint) restores both after a crash.
//!
//! ```text
//! entry = leaf:u16  hash:u64  bytes:i32  live:i8  live_other_dbs:i8  items:i8  dead:i8  flags:u8  [due_ms:u64]  little endian
//!         flags bits 0 to 5: the database; bit 6: due_ms is present; bit 7: a flush hides the object
//! ```

use super::counters::Delta;
use super::flushed::FlushTimes;
use super::{Counters, Hashed, Leaves, ObjectStats, token_and_key};
use annulus_redis::collections::is_page;
use bytes::{Buf, BufMut};
use dynamo::anti_entropy::{leaf, leaf_tokens};
use dynamo::token::Token;
use std::sync::Arc;

const DATABASE: u8 = 0x3f;
const HAS_DUE: u8 = 0x40;
const IS_HIDDEN: u8 = 0x80;

/// The state that is derived from a node's objects.
#[derive(Clone)]
pub(super) struct Ledger {
    pub(super) counters: Arc<Counters>,
    pub(super) leaves: Arc<Leaves>,
    pub(super) flushed: Arc<FlushTimes>,
}

impl Ledger {
    /// Accounts for a change, and appends its entry to a log record. Call it under the key's lock.
    pub(super) fn record(
        &self,
        storage_key: &[u8],
        before: Option<&Hashed>,
        after: Option<&Hashed>,
        log: &mut Vec<u8>,
    ) {
        let Some((token, key)) = token_and_key(storage_key) else { return };
        let [old, new] =
            [before, after].map(|object| ObjectStats::of_stored(key, object.map(|object| &object.value)));
        let [old_hash, new_hash] = [before, after].map(|object| object.map_or(0, |object| object.hash));
        let hash = new_hash.wrapping_sub(old_hash);
        self.leaves.add(leaf(token), hash);
        let mut delta = self.counters.replace(token, old, new);
        // The page may be an orphan of a deleted collection. The garbage collector tracks that only in memory, so the log must
        // schedule a scan.
        if after.is_some() && is_page(key) {
            delta.due_ms = Some(0);
        }
        let is_hidden =
            after.is_some() && new.written() <= self.flushed.time_of(key) && self.flushed.time_of(key).0 > 0;
        log.put_u16_le(u16::try_from(leaf(token)).unwrap_or(u16::MAX));
        log.put_u64_le(hash);
        log.put_int_le(delta.bytes, 4);
        [delta.live, delta.live_other_dbs, delta.items, delta.dead]
            .into_iter()
            .for_each(|count| log.put_int_le(count, 1));
        log.put_u8(delta.database | delta.due_ms.map_or(0, |_| HAS_DUE) | if is_hidden { IS_HIDDEN } else { 0 });
        delta.due_ms.into_iter().for_each(|due_ms| log.put_u64_le(due_ms));
    }
}

/// Applies the entries of a log record. If a flush hides an entry's object, resets `cleared_until` for that database. Returns
/// `None` if the record is truncated.
pub(super) fn replay(
    mut record: &[u8],
    counters: &Counters,
    leaves: &Leaves,
    cleared_until: &mut [u64],
) -> Option<()> {
    while !record.is_empty() {
        let (leaf, hash) = (usize::from(record.try_get_u16_le().ok()?), record.try_get_u64_le().ok()?);
        let bytes = record.try_get_i32_le().ok()?.into();
        let mut count = || record.try_get_i8().ok().map(i64::from);
        let (live, live_other_dbs, items, dead) = (count()?, count()?, count()?, count()?);
        let flags = record.try_get_u8().ok()?;
        let due_ms = if flags & HAS_DUE == 0 { None } else { Some(record.try_get_u64_le().ok()?) };
        leaves.add(leaf, hash);
        let delta = Delta { live, live_other_dbs, database: flags & DATABASE, items, bytes, dead, due_ms };
        counters.apply(Token(leaf_tokens(leaf).0).slot(), &delta);
        if let Some(until) = cleared_until.get_mut(usize::from(delta.database)).filter(|_| flags & IS_HIDDEN != 0)
        {
            *until = 0;
        }
    }
    Some(())
}
