//! Follows one section of the index of expiring and deleted keys, in *cycles*. A cycle reads the entries up to a time, and the next
//! cycle continues from there. It starts earlier if an entry was added behind the cursor, or must be visited again. Starting at the
//! beginning each time would be slow, because a scan passes over all removed entries that have not been compacted yet.

use super::scan::OwnedSlots;
use annulus_replication::replica::{Follower, IndexEntry, Replica, Section};
use annulus_replication::storage::{EngineError, Keyspace, ScanRange};

const BATCH_ITEMS_MAX: usize = 4096;
const BATCH_BYTES_MAX: usize = 1 << 20;

/// A position in a section of the index.
pub(super) struct Cursor {
    section: Section,
    follower: Follower,
    /// The time at which the next cycle starts.
    next_from_ms: u64,
    /// The rest of the current cycle, or `None` if the cycle has ended.
    rest: Option<ScanRange>,
    /// The slots whose entries the cursor's user has been processing. It ignores all other entries.
    owned: OwnedSlots,
}

impl Cursor {
    pub fn new(section: Section, follower: Follower) -> Self {
        Self { section, follower, next_from_ms: 0, rest: None, owned: OwnedSlots::default() }
    }

    /// Starts a cycle over the entries from `earliest_ms` to `latest_ms` that need a visit, and returns `true`. Returns `false` if
    /// the current cycle has not ended. If the owned slots have changed, all entries need a visit.
    pub fn start_cycle(
        &mut self,
        replica: &Replica,
        owned: &OwnedSlots,
        earliest_ms: u64,
        latest_ms: u64,
    ) -> bool {
        if self.owned != *owned {
            *self = Self { owned: owned.clone(), ..Self::new(self.section, self.follower) };
        }
        if self.rest.is_some() {
            return false;
        }
        let added_ms = replica.summary.index.take_earliest_added_ms(self.section, self.follower);
        let from_ms = self.next_from_ms.min(added_ms).max(earliest_ms);
        let until_ms = latest_ms.saturating_add(1);
        self.rest = Some(self.section.range(from_ms, until_ms));
        self.next_from_ms = until_ms;
        true
    }

    /// Returns the next entries of the cycle, or `None` if it has ended.
    pub async fn next_batch(&mut self, replica: &Replica) -> Result<Option<Vec<IndexEntry>>, EngineError> {
        let Some(range) = self.rest.clone() else { return Ok(None) };
        let (entries, rest) = read_batch(replica, range).await?;
        self.rest = rest;
        Ok(Some(entries))
    }

    pub fn next_from_ms(&self) -> u64 {
        self.next_from_ms
    }

    pub fn has_ended(&self) -> bool {
        self.rest.is_none()
    }

    /// Includes the entries from `at_ms` on in the next cycle.
    pub fn revisit(&mut self, at_ms: u64) {
        self.next_from_ms = self.next_from_ms.min(at_ms);
    }
}

/// Returns the first entries in a range of the index, and the rest of the range if there are more.
pub(super) async fn read_batch(
    replica: &Replica,
    range: ScanRange,
) -> Result<(Vec<IndexEntry>, Option<ScanRange>), EngineError> {
    let page = replica.reader().scan(Keyspace::Index, range.clone(), BATCH_ITEMS_MAX, BATCH_BYTES_MAX).await?;
    let last = page.items.last().filter(|_| page.more);
    let rest = last.map(|(key, _)| ScanRange { after: Some(key.clone()), ..range });
    Ok((page.items.iter().filter_map(|(key, _)| IndexEntry::decode(key)).collect(), rest))
}
