//! The numbered entries that one member has not acknowledged yet.

use annulus_proto::v1::messages::entry::Kind;
use annulus_redis::broker::Gap;
use annulus_redis::broker::events::database_bit;
use annulus_redis::database::Database;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The memory that an entry takes in addition to its contents.
const ENTRY_OVERHEAD_BYTES: usize = 256;
/// A batch gets no more entries once it has this size.
const BATCH_BYTES: usize = 1 << 20;
/// A backlog may exceed its limit by this factor for up to `BURST_TIME_MAX`, because one command may cause many
/// events at once.
pub(super) const BURST_FACTOR: usize = 4;
const BURST_TIME_MAX: Duration = Duration::from_millis(500);

pub(super) struct Backlog {
    entries: VecDeque<Queued>,
    /// The number of the first entry.
    first: u64,
    /// The discarded entries of which the member does not know yet, and when the last was queued.
    gap: Option<(Gap, Instant)>,
    bytes: usize,
}

struct Queued {
    kind: Arc<Kind>,
    queued_at: Instant,
    /// Receives the number of deliveries.
    publisher: Option<oneshot::Sender<u64>>,
}

/// The oldest entries of a backlog.
pub(super) struct Batch {
    pub(super) first: u64,
    pub(super) gap: Option<(Gap, Instant)>,
    /// Each with the time at which it was queued.
    pub(super) entries: Vec<(Arc<Kind>, Instant)>,
}

pub(super) fn entry_bytes(kind: &Kind) -> usize {
    kind.encoded_len() + ENTRY_OVERHEAD_BYTES
}

/// Returns the gap that a member has if it misses this entry.
pub(super) fn gap_of(kind: &Kind) -> Gap {
    match kind {
        Kind::Message(message) | Kind::Offer(message) => {
            Gap::of_message(&message.channel, message.sharded, &message.tenant)
        }
        Kind::Expired(expired) => Gap::of_expiries(
            expired.keys.iter().fold(0, |all, key| all | database_bit(Database::of_key(&key.key))),
        ),
        Kind::EventsLostIn(databases) => Gap::of_events(*databases),
        Kind::End(_) | Kind::Barrier(_) => Gap::of_notifications(),
    }
}

impl Backlog {
    /// Creates the backlog of a member that has missed the first `missed` entries.
    pub(super) fn after(missed: u64) -> Self {
        Self {
            entries: VecDeque::new(),
            first: missed,
            gap: (missed > 0).then(|| (Gap::everything(), Instant::now())),
            bytes: 0,
        }
    }

    /// Returns the number of the next entry.
    pub(super) fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    /// Returns the number of the first entry that the member has not acknowledged. Returns `None` if entries have
    /// been discarded, and the member does not know of that gap yet.
    pub(super) fn acknowledged(&self) -> Option<u64> {
        self.gap.is_none().then_some(self.first)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends an entry. First discards the queued entries if they exceed `bytes_max` by more than a burst may, in
    /// size or in duration.
    pub(super) fn push(&mut self, kind: Arc<Kind>, publisher: Option<oneshot::Sender<u64>>, bytes_max: usize) {
        if self.bytes > bytes_max * BURST_FACTOR {
            self.discard();
        } else if self.bytes > bytes_max {
            self.expire(BURST_TIME_MAX);
        }
        self.bytes += entry_bytes(&kind);
        self.entries.push_back(Queued { kind, queued_at: Instant::now(), publisher });
    }

    /// Discards the entries if the oldest one exceeds `age_max`.
    pub(super) fn expire(&mut self, age_max: Duration) {
        if self.entries.front().is_some_and(|oldest| oldest.queued_at.elapsed() > age_max) {
            self.discard();
        }
    }

    /// Discards all entries, and records them as a gap. The gap disconnects the subscribers that it affects, so
    /// they need none of the entries.
    fn discard(&mut self) {
        self.first = self.end();
        self.bytes = 0;
        for Queued { kind, queued_at, .. } in std::mem::take(&mut self.entries) {
            let (gap, until) = self.gap.get_or_insert_with(|| (Gap::default(), queued_at));
            gap.add(&gap_of(&kind));
            *until = queued_at;
        }
    }

    /// Ends the wait of all publishers.
    pub(super) fn release_publishers(&mut self) {
        self.entries.iter_mut().for_each(|entry| entry.publisher = None);
    }

    /// Whether the member has acknowledged everything.
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.gap.is_none()
    }

    pub(super) fn next_batch(&self) -> Batch {
        let entries = self.entries.iter().scan(0, |bytes, Queued { kind, queued_at, .. }| {
            let before = std::mem::replace(bytes, *bytes + entry_bytes(kind));
            (before < BATCH_BYTES).then(|| (kind.clone(), *queued_at))
        });
        Batch { first: self.first, gap: self.gap.clone(), entries: entries.collect() }
    }

    /// Records the deliveries of the entries from the number `first` on. Some may have been acknowledged or discarded already.
    pub(super) fn acknowledge(&mut self, first: u64, counts: &[u64]) {
        let Some(counts) = usize::try_from(self.first - first).ok().and_then(|known| counts.get(known..)) else {
            return;
        };
        self.gap = None;
        for (entry, count) in self.entries.drain(..counts.len().min(self.entries.len())).zip(counts) {
            self.first += 1;
            self.bytes -= entry_bytes(&entry.kind);
            if let Some(publisher) = entry.publisher {
                let _ = publisher.send(*count);
            }
        }
    }
}
