//! Reads all keys of a cluster, one hash slot after another, each from a read quorum of its replicas.

use crate::Error;
use crate::cluster::{Cluster, MemberStatus};
use crate::deferred::Deferred;
use crate::merge::MergedExports;
use crate::progress::Progress;
use crate::rate_limiter::RateLimiter;
use crate::replicas::PendingHints;
use crate::snapshots::Snapshots;
use annulus_redis::database::Database;
use annulus_redis::dataset::{ItemConverter, MovedValues};
use annulus_redis::rdb::{Item, Piece};
use dynamo::preference::MemberIndex;
use dynamo::ring::RingView;
use dynamo::token::{SLOTS, Token, slot_tokens, slots};
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Size of a batch of keys, in bytes. It may be exceeded by one key.
const BATCH_BYTES: usize = 1 << 20;
/// Approximate size of a span of hash slots that is read at a time, in bytes. Files can end at the boundaries between spans.
const SPAN_BYTES: u64 = 32 << 20;
/// Maximum number of hash slots in a span. Some collections are deferred to the end of their span, so keys can be out of order by
/// less than this many slots.
pub(crate) const SPAN_SLOTS_MAX: u16 = SLOTS / 16;
/// Interval between polls of members that are unreachable or still store hints.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long exports from the snapshots of a partition are retried. After that, the backup checks whether it has lost its
/// snapshots.
const SNAPSHOT_WAIT_MAX: Duration = Duration::from_secs(2);

/// Accumulates keys that were read.
pub(crate) trait Batch: Default + Send + 'static {
    fn add(&mut self, item: Item);

    /// Adds a key that exists only to hold moved data.
    fn add_moved(&mut self, item: Item) {
        self.add(item);
    }

    fn add_library(&mut self, code: &[u8]);

    /// Returns the approximate size of the batch.
    fn bytes(&self) -> usize;
}

impl Batch for Piece {
    fn add(&mut self, Item { database, key, value, expires_at_ms }: Item) {
        if let Ok(value) = value {
            self.push(database, &key, &value, expires_at_ms);
        }
    }

    fn add_moved(&mut self, Item { database, key, value, expires_at_ms }: Item) {
        if let Ok(value) = value {
            self.push_uncounted(database, &key, &value, expires_at_ms);
        }
    }

    fn add_library(&mut self, code: &[u8]) {
        self.push_library(code);
    }

    fn bytes(&self) -> usize {
        self.len()
    }
}

pub(crate) fn no_ring_error() -> Error {
    Error::Cluster(String::from("the cluster has no ring"))
}

fn effective_limit(cluster: &dyn Cluster, limit: Option<u64>) -> u64 {
    let ring_limit = || cluster.ring().map(|view| view.ring().copy_bytes_per_second);
    limit.or_else(ring_limit).unwrap_or(dynamo::ring::COPY_BYTES_PER_SECOND)
}

/// Returns the number of hash slots in a span, for a cluster with `bytes` of data.
pub(crate) fn span_slots(bytes: u64) -> u16 {
    let slots = SPAN_BYTES.saturating_mul(SLOTS.into()) / bytes.max(1);
    u16::try_from(slots).unwrap_or(SLOTS).clamp(1, SPAN_SLOTS_MAX)
}

/// Reads from a cluster.
pub(crate) struct Reader {
    pub(crate) cluster: Arc<dyn Cluster>,
    hints: Mutex<PendingHints>,
    /// `None` if the current data is read.
    snapshots: Mutex<Option<Snapshots>>,
    limiter: Arc<RateLimiter>,
    pub(crate) wait_max: Duration,
}

impl Reader {
    /// `limit` is the maximum read rate in bytes per second. `None` uses the ring's rate limit for copying.
    pub(crate) fn new(cluster: Arc<dyn Cluster>, limit: Option<u64>, wait_max: Duration) -> Self {
        let limited = cluster.clone();
        let limiter = Arc::new(RateLimiter::new(move || effective_limit(&*limited, limit)));
        Self { cluster, hints: Mutex::default(), snapshots: Mutex::default(), limiter, wait_max }
    }

    pub(crate) fn snapshots(&self) -> Option<Snapshots> {
        self.snapshots.lock().clone()
    }

    /// Reads from these snapshots from now on or, with `None`, from the current data.
    pub(crate) fn read_from(&self, snapshots: Option<Snapshots>) {
        *self.snapshots.lock() = snapshots;
    }

    /// Returns the hints from before the backup that members still store.
    pub(crate) fn hints(&self) -> PendingHints {
        self.hints.lock().clone()
    }

    /// Queries the status of all members, and records their hints. Returns the statuses of those that respond.
    pub(crate) async fn poll_members(&self, view: &RingView) -> BTreeMap<MemberIndex, MemberStatus> {
        let members = view.ring().members.iter().filter(|member| !member.gone);
        let requests =
            members.map(|member| async move { (member, self.cluster.member_status(member.index).await) });
        let mut statuses = BTreeMap::new();
        for (member, status) in join_all(requests).await {
            match status {
                Ok(status) => {
                    self.hints.lock().record(member.incarnation, &status);
                    statuses.insert(member.index, status);
                }
                Err(error) => tracing::debug!(member = member.name, error, "a node is not responding"),
            }
        }
        statuses
    }

    /// Waits until each partition can be read. Returns the size of the cluster's data in bytes, including all replicas.
    pub(crate) async fn wait_for_replicas(&self, progress: &Progress) -> Result<u64, Error> {
        let deadline = Instant::now() + self.wait_max;
        loop {
            let view = self.view()?;
            let statuses = self.poll_members(&view).await;
            let members = view.ring().members.iter().filter(|member| !member.gone).count();
            let keys_total = statuses.values().map(|status| status.keys_owned).sum();
            progress.update(|report| report.keys_total = (statuses.len() == members).then_some(keys_total));
            let Some(why) = self.unreadable_reason(&view) else {
                return Ok(statuses.values().map(|status| status.bytes).sum());
            };
            if Instant::now() >= deadline {
                return Err(Error::Cluster(why));
            }
            progress.update(|report| report.message.clone_from(&why));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn view(&self) -> Result<Arc<RingView>, Error> {
        self.cluster.ring().ok_or_else(no_ring_error)
    }

    /// Returns why some partition cannot be read, or `None` if all can.
    fn unreadable_reason(&self, view: &RingView) -> Option<String> {
        let (ring, hints) = (view.ring(), self.hints.lock());
        let mut choices = ring.partitions.iter().map(|placement| hints.choose(ring, placement));
        choices.find(|choice| !choice.is_enough())?;
        let unsettled = ring.members.iter().filter(|member| !member.gone && !hints.is_settled(member.incarnation));
        let names: Vec<&str> = unsettled.map(|member| member.name.as_str()).collect();
        let why = "are unreachable, or hold hints for nodes that were down";
        Some(format!("too few replicas have all acknowledged writes; these nodes {why}: {}", names.join(", ")))
    }

    /// Reads a span of whole hash slots into `batches`. `number` identifies the backup for which the nodes retain moved data.
    pub(crate) async fn read<B: Batch>(
        self: Arc<Self>,
        span: RangeInclusive<u16>,
        number: Option<u64>,
        batches: mpsc::Sender<B>,
    ) -> Result<(), Error> {
        let (mut next, last) = span.into_inner();
        while next <= last {
            let (mut merged, end) = self.open(next, last).await?;
            let now_ms = self.cluster.now_ms();
            let (mut batch, mut items, mut deferred) =
                (B::default(), ItemConverter::new(now_ms), Deferred::default());
            let mut moved = MovedValues::new(number);
            let unreadable =
                |why| Error::Cluster(format!("a key in hash slots {next} to {end} cannot be read: {why}"));
            while let Some((stored, object)) = merged.next().await.map_err(Error::Cluster)? {
                moved.add(&stored, &object);
                let Some((stored, object)) = deferred.defer(stored, object) else { continue };
                if let Some(item) = items.add(stored, object).map_err(unreadable)? {
                    batch.add(item);
                }
                // If the send fails, the receiver has been dropped, so stop reading.
                if batch.bytes() >= BATCH_BYTES && batches.send(std::mem::take(&mut batch)).await.is_err() {
                    return Ok(());
                }
            }
            items.libraries().iter().for_each(|code| batch.add_library(code));
            // Fetch the keys that data was moved out of, one at a time, because each may be large.
            for source in moved.sources() {
                merged.refetch(vec![source]).await.map_err(Error::Cluster)?;
                while let Some((source, object)) = merged.next().await.map_err(Error::Cluster)? {
                    if object.visible(now_ms).is_some() {
                        moved.mark_occupied(&source);
                    }
                }
            }
            deferred.sort(&moved);
            while let Some(collection) =
                deferred.next(now_ms, &mut merged, &mut batch, &batches).await.map_err(unreadable)?
            {
                for item in collection.finish() {
                    let item = item.map_err(unreadable)?;
                    let add = if Database::from_number(item.database).is_some() { B::add } else { B::add_moved };
                    moved.restore_to_source(item).into_iter().for_each(|item| add(&mut batch, item));
                }
                if batch.bytes() >= BATCH_BYTES && batches.send(std::mem::take(&mut batch)).await.is_err() {
                    return Ok(());
                }
            }
            std::iter::from_fn(|| moved.next_unmerged()).for_each(|item| batch.add_moved(item));
            if batch.bytes() > 0 {
                let _ = batches.send(batch).await;
            }
            next = end + 1;
        }
        Ok(())
    }

    /// Starts exports on enough replicas, from slot `first` up to `last` or the end of its partition. Also returns the last
    /// exported slot.
    async fn open(&self, first: u16, last: u16) -> Result<(MergedExports, u16), Error> {
        let snapshots = self.snapshots();
        let cut = snapshots.as_ref().map(|snapshots| &snapshots.cut);
        let deadline = Instant::now() + if cut.is_some() { SNAPSHOT_WAIT_MAX } else { self.wait_max };
        loop {
            let view = snapshots.as_ref().map_or_else(|| self.view(), |snapshots| Ok(snapshots.view.clone()))?;
            let partition = view.partition(Token(slot_tokens(first).0));
            let end = u16::try_from(slots(partition, view.count()).end - 1).unwrap_or(last).min(last);
            let placement = view.placement(partition).ok_or_else(no_ring_error)?;
            let choice = cut.map_or(&*self.hints.lock(), |cut| &cut.hints).choose(view.ring(), placement);
            let (mut exports, mut failures) = (Vec::new(), Vec::new());
            for &replica in &choice.replicas {
                if exports.len() == choice.needed {
                    break;
                }
                match self.cluster.export(&view, replica, first..=end, cut.map(|cut| cut.id)).await {
                    Ok(pages) => exports.push(pages),
                    Err(error) => {
                        let name = view.member(replica).map_or("?", |member| &member.name);
                        failures.push(format!("{name} ({error})"));
                    }
                }
            }
            if exports.len() == choice.needed {
                return Ok((MergedExports::new(view, exports, self.limiter.clone()), end));
            }
            if Instant::now() >= deadline {
                let (got, needed) = (exports.len(), choice.needed);
                let why = format!(
                    "{got} of {needed} replicas of hash slot {first} can be read: {}",
                    failures.join(", ")
                );
                return Err(Error::Cluster(why));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            self.poll_members(&view).await;
        }
    }
}
