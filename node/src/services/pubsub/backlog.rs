//! The numbered entries that one member has not acknowledged yet.

use annulus_proto::v1::messages::entry::Kind;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The memory that an entry takes in addition to its contents.
const ENTRY_OVERHEAD_BYTES: usize = 256;
/// A batch gets no more entries once it has this size.
const BATCH_BYTES: usize = 1 << 20;
/// A backlog may exceed its limit by this factor for this long, because one command may cause many events at once.
pub(super) const BURST_FACTOR: usize = 4;
const BURST_TIME_MAX: Duration = Duration::from_millis(500);

pub(super) struct Backlog {
    entries: VecDeque<Queued>,
    /// The number of the first entry.
    first: u64,
    /// Whether entries were discarded, and the member has not acknowledged that.
    follows_gap: bool,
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
    pub(super) follows_gap: bool,
    pub(super) entries: Vec<Arc<Kind>>,
}

pub(super) fn entry_bytes(kind: &Kind) -> usize {
    kind.encoded_len() + ENTRY_OVERHEAD_BYTES
}

impl Backlog {
    /// Creates the backlog of a member that has missed the first `missed` entries.
    pub(super) fn after(missed: u64) -> Self {
        Self { entries: VecDeque::new(), first: missed, follows_gap: missed > 0, bytes: 0 }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends an entry. If the others already exceed `bytes_max`, they are discarded.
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

    /// A gap disconnects all subscribers of the member, so they need none of the entries.
    fn discard(&mut self) {
        *self = Self::after(self.first + self.entries.len() as u64);
    }

    /// Ends the wait of all publishers.
    pub(super) fn release_publishers(&mut self) {
        self.entries.iter_mut().for_each(|entry| entry.publisher = None);
    }

    /// Whether the member has acknowledged everything.
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty() && !self.follows_gap
    }

    pub(super) fn next_batch(&self) -> Batch {
        let entries = self.entries.iter().scan(0, |bytes, Queued { kind, .. }| {
            let before = std::mem::replace(bytes, *bytes + entry_bytes(kind));
            (before < BATCH_BYTES).then(|| kind.clone())
        });
        Batch { first: self.first, follows_gap: self.follows_gap, entries: entries.collect() }
    }

    /// Records the deliveries of the entries from the number `first` on. Some may have been acknowledged or discarded already.
    pub(super) fn acknowledge(&mut self, first: u64, counts: &[u64]) {
        let Some(counts) = usize::try_from(self.first - first).ok().and_then(|known| counts.get(known..)) else {
            return;
        };
        self.follows_gap = false;
        for (entry, count) in self.entries.drain(..counts.len().min(self.entries.len())).zip(counts) {
            (self.first, self.bytes) = (self.first + 1, self.bytes - entry_bytes(&entry.kind));
            if let Some(publisher) = entry.publisher {
                let _ = publisher.send(*count);
            }
        }
    }
}
