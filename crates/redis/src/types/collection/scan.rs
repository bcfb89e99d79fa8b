//! Iterates over a set, hash or sorted set with a cursor.

use super::walk::Direction;
use super::{Collection, STEP_BYTES};
use crate::collections::{Entry, cursor_of, first_key_at_cursor, name_of};
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use dynamo::object::Kind;

/// Maximum number of members in a listpack of Redis.
const COMPACT_MEMBERS_MAX: usize = 128;
/// Maximum number of fields in a listpack, and of members in an intset.
const COMPACT_FIELDS_MAX: usize = 512;

impl Collection<'_> {
    /// Returns about `count` entries starting at `cursor`, or fewer large ones, and the next cursor, which is zero at the end. The
    /// tree's keys must be [prefixed with hashes](crate::collections::hash_prefixed), because a cursor is such a hash.
    pub(crate) async fn scan(
        &mut self,
        tree: usize,
        cursor: u64,
        count: u64,
    ) -> Result<(Vec<Entry>, u64), CommandError> {
        if cursor == 0 && self.trees[tree].is_leaf() {
            let entries = self.entries(tree, 0..u64::MAX).await?;
            if is_compact(self.kind, &entries) {
                return Ok((entries, 0));
            }
        }
        let first = first_key_at_cursor(cursor);
        let (start, _) = self.with_tree(tree, |tree| tree.rank(&first)).await?;
        let mut entries = Vec::<Entry>::new();
        let mut bytes = 0;
        let mut next = 0;
        while next == 0
            && let from = start + entries.len() as u64
            && from < self.trees[tree].len()
        {
            // Read one extra entry to obtain the next cursor. Entries with the same hash are returned together.
            let add = |_, entry: Entry| {
                let is_full = entries.len() as u64 >= count || bytes >= STEP_BYTES;
                let cursor = cursor_of(&entry.key);
                if is_full && entries.last().is_some_and(|last| cursor_of(&last.key) < cursor) {
                    next = cursor;
                    return Ok(false);
                }
                bytes += entry.bytes() + size_of::<Entry>();
                entries.push(entry);
                Ok(true)
            };
            self.search(tree, from..from.saturating_add(count).saturating_add(1), Direction::Forward, add).await?;
        }
        Ok((entries, next))
    }
}

/// Whether the entries are few enough for a compact encoding of Redis, which a scan returns in one call regardless of `COUNT`.
fn is_compact(kind: Kind, entries: &[Entry]) -> bool {
    let is_intset = kind == Kind::Set && entries.iter().all(|entry| integer(&name_of(&entry.key)).is_some());
    entries.len() <= if kind == Kind::Hash || is_intset { COMPACT_FIELDS_MAX } else { COMPACT_MEMBERS_MAX }
}
