//! Reads all keys of a cluster, one hash slot after another, each from a read quorum of its replicas.
//!
//! Slots are read in *spans*: ranges of consecutive slots. Each chosen replica streams its objects of a span as an *export*. The
//! objects come either from the current data or from a *cut*: one snapshot on each node, with no transaction partly included.

use crate::Error;
use crate::cluster::{Cluster, MemberStatus};
use crate::deferred::Deferred;
use crate::merge::MergedExports;
use crate::progress::Progress;
use crate::rate_limiter::RateLimiter;
use crate::replicas::PendingHints;
use crate::snapshots::Snapshots;
use annulus_redis::database::Database;
use annulus_redis::dataset::{ItemConverter, newest_live};
use annulus_redis::rdb::{Item, Piece};
use dynamo::object::Object;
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
/// Approximate size of a span, in bytes. A backup can start a new file between two spans.
const SPAN_BYTES: u64 = 32 << 20;
/// Maximum number of hash slots in a span. It also bounds how far a key can be out of slot order, because some collections are
/// output only at the end of their span.
pub(crate) const SPAN_SLOTS_MAX: u16 = SLOTS / 16;
/// Interval between polls of members that are unreachable or still store hints.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long `Reader::open` retries when it reads from a cut. It then fails, and the backup checks whether the nodes still have the
/// snapshots.
const SNAPSHOT_WAIT_MAX: Duration = Duration::from_secs(2);

/// Accumulates keys that were read.
pub(crate) trait Batch: Default + Send + 'static {
    fn add(&mut self, item: Item);

    /// Adds a collection that may be too large to copy.
    fn add_large(&mut self, item: Item) {
        self.add(item);
    }

    /// Takes a collection if the batch's consumer should convert it. Otherwise, returns it.
    fn defer(&mut self, collection: ItemConverter) -> Option<ItemConverter> {
        Some(collection)
    }

    /// Counts live values that are left out, because a key can have only one.
    fn omit_siblings(&mut self, _count: u64) {}

    /// Adds the source code of a Redis function library.
    fn add_library(&mut self, code: &[u8]);

    /// Returns the approximate size of the batch.
    fn bytes(&self) -> usize;
}

/// Keys for a backup's file.
#[derive(Default)]
pub(crate) struct FileBatch {
    /// A section of an RDB file.
    pub(crate) piece: Piece,
    /// Collections that are encoded only while they are written. A batch with such a collection is full.
    pub(crate) large: Vec<Item>,
    /// Large bitmaps and filters, which the writer expands one at a time. They also make a batch full.
    pub(crate) unconverted: Vec<ItemConverter>,
    /// Number of keys in `piece` whose type needs a module in Redis.
    pub(crate) module_keys: u64,
    pub(crate) omitted_siblings: u64,
}

impl Batch for FileBatch {
    fn defer(&mut self, collection: ItemConverter) -> Option<ItemConverter> {
        if !collection.has_large_bit_array() {
            return Some(collection);
        }
        self.unconverted.push(collection);
        None
    }

    fn add_large(&mut self, item: Item) {
        self.large.push(item);
    }

    fn add(&mut self, item: Item) {
        match &item.value {
            Ok(value) if value.is_large_blob() => self.add_large(item),
            Ok(value) => {
                self.module_keys += u64::from(value.is_module_type());
                self.piece.push(item.database, &item.key, value, item.expires_at_ms);
            }
            Err(_) => {}
        }
    }

    fn omit_siblings(&mut self, count: u64) {
        self.omitted_siblings += count;
    }

    fn add_library(&mut self, code: &[u8]) {
        self.piece.push_library(code);
    }

    fn bytes(&self) -> usize {
        // A batch that only omits siblings is not empty.
        let omitted = usize::from(self.omitted_siblings > 0);
        self.piece.len() + omitted + (self.large.len() + self.unconverted.len()) * BATCH_BYTES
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

/// Reduces a client's key to its [newest live value](newest_live), and counts its other values.
fn single_value(stored_key: &[u8], object: Object, now_ms: u64, batch: &mut impl Batch) -> Object {
    if !Database::of_key(stored_key).is_client_database() {
        return object;
    }
    let (object, omitted) = newest_live(object, now_ms);
    batch.omit_siblings(omitted);
    object
}

/// Reads from a cluster.
pub(crate) struct Reader {
    pub(crate) cluster: Arc<dyn Cluster>,
    hints: Mutex<PendingHints>,
    /// The cut to read from, with its ring. `None` if the current data is read.
    snapshots: Mutex<Option<Snapshots>>,
    limiter: Arc<RateLimiter>,
    /// How long to wait for enough replicas to become readable.
    pub(crate) wait_max: Duration,
}

impl Reader {
    /// `limit` is the maximum read rate in bytes per second. `None` uses the ring's rate limit for copying.
    pub(crate) fn new(cluster: Arc<dyn Cluster>, limit: Option<u64>, wait_max: Duration) -> Self {
        let limiter_cluster = cluster.clone();
        let limiter = Arc::new(RateLimiter::new(move || effective_limit(&*limiter_cluster, limit)));
        Self { cluster, hints: Mutex::default(), snapshots: Mutex::default(), limiter, wait_max }
    }

    pub(crate) fn snapshots(&self) -> Option<Snapshots> {
        self.snapshots.lock().clone()
    }

    /// Makes later reads use these snapshots. With `None`, they use the current data.
    pub(crate) fn read_from(&self, snapshots: Option<Snapshots>) {
        *self.snapshots.lock() = snapshots;
    }

    /// Returns which members still store hints that were written before the backup started.
    pub(crate) fn hints(&self) -> PendingHints {
        self.hints.lock().clone()
    }

    /// Queries the status of all members, except those whose data is destroyed (`gone`), and records their hints. Returns the
    /// statuses of the members that respond.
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
        let ring = view.ring();
        let hints = self.hints.lock();
        let mut choices = ring.partitions.iter().map(|placement| hints.choose(ring, placement));
        choices.find(|choice| !choice.is_enough())?;
        // A member is settled once it has responded, and has no hints from before the backup.
        let unsettled = ring.members.iter().filter(|member| !member.gone && !hints.is_settled(member.incarnation));
        let names: Vec<&str> = unsettled.map(|member| member.name.as_str()).collect();
        let why = "are unreachable, or hold hints for nodes that were down";
        Some(format!(
            "too few replicas are known to hold every acknowledged write; these nodes {why}: {}",
            names.join(", ")
        ))
    }

    /// Reads a span of whole hash slots into `batches`.
    pub(crate) async fn read<B: Batch>(
        self: Arc<Self>,
        span: RangeInclusive<u16>,
        batches: mpsc::Sender<B>,
    ) -> Result<(), Error> {
        let (mut next, last) = span.into_inner();
        while next <= last {
            let (merged, end) = self.open(next, last).await?;
            let mut merged = merged.without_flushed(self.flush_times().await);
            let now_ms = self.cluster.now_ms();
            let mut batch = B::default();
            let mut converter = ItemConverter::new(now_ms);
            let mut deferred = Deferred::default();
            let unreadable =
                |why| Error::Cluster(format!("a key in hash slots {next} to {end} cannot be read: {why}"));
            while let Some((stored_key, object)) = merged.next().await.map_err(Error::Cluster)? {
                let object = single_value(&stored_key, object, now_ms, &mut batch);
                // `defer` holds back large collections and their pages until after this loop.
                let Some((stored_key, object)) = deferred.defer(stored_key, object) else { continue };
                if let Some(item) = converter.add(stored_key, object).map_err(unreadable)? {
                    batch.add(item);
                }
                // If the send fails, the receiver has been dropped, so stop reading.
                if batch.bytes() >= BATCH_BYTES && batches.send(std::mem::take(&mut batch)).await.is_err() {
                    return Ok(());
                }
            }
            converter.libraries().iter().for_each(|code| batch.add_library(code));
            deferred.sort();
            while let Some((collection, is_refetched)) =
                deferred.next(now_ms, &mut merged, &mut batch, &batches).await.map_err(unreadable)?
            {
                for item in batch.defer(collection).into_iter().flat_map(ItemConverter::finish) {
                    let item = item.map_err(unreadable)?;
                    if is_refetched { batch.add_large(item) } else { batch.add(item) }
                }
                if batch.bytes() >= BATCH_BYTES && batches.send(std::mem::take(&mut batch)).await.is_err() {
                    return Ok(());
                }
            }
            if batch.bytes() > 0 {
                let _ = batches.send(batch).await;
            }
            next = end + 1;
        }
        Ok(())
    }

    /// Returns the flush times as of the cut, or otherwise the current ones.
    async fn flush_times(&self) -> Vec<u64> {
        match self.snapshots() {
            Some(snapshots) => snapshots.cut.flushed_until,
            None => self.cluster.flush_times().await,
        }
    }

    /// Starts exports on enough replicas. They begin at slot `first`, and end at slot `last` or at the end of the partition of
    /// `first`, whichever is earlier. Returns the merged exports and their last slot.
    pub(crate) async fn open(&self, first: u16, last: u16) -> Result<(MergedExports, u16), Error> {
        let snapshots = self.snapshots();
        let cut = snapshots.as_ref().map(|snapshots| &snapshots.cut);
        let deadline = Instant::now() + if cut.is_some() { SNAPSHOT_WAIT_MAX } else { self.wait_max };
        loop {
            let view = snapshots.as_ref().map_or_else(|| self.view(), |snapshots| Ok(snapshots.view.clone()))?;
            let partition = view.partition(Token(slot_tokens(first).0));
            let end = u16::try_from(slots(partition, view.count()).end - 1).unwrap_or(last).min(last);
            let placement = view.placement(partition).ok_or_else(no_ring_error)?;
            let choice = cut.map_or(&*self.hints.lock(), |cut| &cut.hints).choose(view.ring(), placement);
            let mut exports = Vec::new();
            let mut failures = Vec::new();
            for &replica in &choice.replicas {
                if exports.len() == choice.needed {
                    break;
                }
                match self.cluster.export(&view, replica, first..=end, cut.map(|cut| cut.id)).await {
                    Ok(export) => exports.push(export),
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
                let got = exports.len();
                let needed = choice.needed;
                if failures.is_empty() {
                    failures.push(String::from("the others are gone, or may lack acknowledged writes"));
                }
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
