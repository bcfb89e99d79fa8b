//! Point-in-time exports of a node's hash slots for backups: both the serving side and the reading side.
//!
//! The reader first fetches all keys and their objects, in *pages* of about 1 MiB. It may then request specific keys from the same
//! snapshot. Keys are stored in the order of their tokens, and each hash slot is a contiguous range of tokens. A request names the
//! placement epoch of its partition.

use super::handlers::ring_for_request;
use super::packed::{Packer, unpack};
use super::page::PageError;
use super::pull::Puller;
use super::snapshot::{Snapshot, Snapshots};
use crate::peers::{CallError, Peers, call, read_error_status};
use crate::replica::{storage_key, token_and_key};
use crate::ring_state::InstalledRing;
use crate::storage::{Engine, EngineError, Work};
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{ExportRequest, PageReply, SlotRange};
use annulus_store::database::Database;
use annulus_store::flush_times::flush_time;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::Object;
use dynamo::preference::MemberIndex;
use dynamo::ring::RingView;
use dynamo::token::{Token, slot_tokens};
use futures::{Stream, StreamExt};
use std::ops::{ControlFlow, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

/// The page size that readers request, in bytes of keys and objects.
const PAGE_BYTES: u32 = 1 << 20;
/// Maximum number of keys that one request may name.
const KEYS_MAX: usize = 4096;
/// How long a new snapshot waits for in-flight transactions to be decided.
const DECIDE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an export is retained for an idle reader.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum lifetime of an export. While it exists, the engine retains overwritten data on disk.
const EXPORT_LIFETIME_MAX: Duration = Duration::from_secs(3600);
/// Timeout for fetching one page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// A point-in-time view of some hash slots of this node.
struct Export {
    snapshot: Arc<Snapshot>,
    /// The tokens of the exported slots. The snapshot may contain other slots too.
    tokens: RangeInclusive<u64>,
    /// The next page starts after this storage key. `None` means the start of the snapshot.
    cursor: Option<Bytes>,
    _permit: OwnedSemaphorePermit,
}

/// Serves an export, one page for each request, until the reader disconnects or the export times out.
///
/// # Errors
/// * `FAILED_PRECONDITION`: the request is meant for another node, or this node's ring has other replicas for the partition.
/// * `UNAVAILABLE`: this node has an older ring than the reader, or a transaction is still undecided.
/// * `RESOURCE_EXHAUSTED`: there are too many exports.
/// * `NOT_FOUND`: the requested snapshot is not retained.
pub async fn serve_export(
    puller: &Puller,
    snapshots: &Snapshots,
    mut requests: impl Stream<Item = Result<ExportRequest, Status>> + Send + Unpin + 'static,
) -> Result<ReceiverStream<Result<PageReply, Status>>, Status> {
    let next = timeout(IDLE_TIMEOUT, requests.next()).await.ok().flatten();
    let first = next.unwrap_or_else(|| Err(Status::invalid_argument("the request is empty")))?;
    let slots = first.slots.clone().ok_or_else(|| Status::invalid_argument("no hash slots were specified"))?;
    let deadline = Instant::now() + EXPORT_LIFETIME_MAX;
    let mut export = Export::start(puller, snapshots, &slots).await?;
    let (pages, replies) = mpsc::channel(1);
    let storage_reader = puller.replica.reader().clone();
    tokio::spawn(async move {
        let mut request = first;
        loop {
            // `export` moves into the closure, which returns it for the next iteration.
            let read_page = move |_: &dyn Engine| (export.read_page(&request), export);
            let page;
            (page, export) = storage_reader.run(Work::Scan, read_page).await;
            let has_failed = page.is_err();
            if !matches!(timeout(IDLE_TIMEOUT, pages.send(page)).await, Ok(Ok(()))) || has_failed {
                return;
            }
            let idle_until = deadline.min(Instant::now() + IDLE_TIMEOUT);
            request = match tokio::time::timeout_at(idle_until, requests.next()).await {
                Ok(Some(Ok(request))) => request,
                Ok(_) => return,
                Err(_) => {
                    let _ =
                        pages.try_send(Err(Status::deadline_exceeded("the export was idle or ran for too long")));
                    return;
                }
            };
        }
    });
    Ok(ReceiverStream::new(replies))
}

impl Export {
    /// Opens the snapshot that the request names, or otherwise takes a new snapshot of the requested slots.
    async fn start(puller: &Puller, snapshots: &Snapshots, slots: &SlotRange) -> Result<Self, Status> {
        // An export uses the state that the node keeps for copying data between peers.
        let Puller { ring, replica, limits, .. } = puller;
        let permit = limits.exports.clone().try_acquire_owned();
        let permit =
            permit.map_err(|_| Status::resource_exhausted("this node is already serving too many backups"))?;
        let installed = ring_for_request(ring, &slots.cluster, &slots.incarnation, slots.placement_epoch).await?;
        let slot = |slot: u32| u16::try_from(slot).ok().filter(|slot| *slot < dynamo::token::SLOTS);
        let (Some(first), Some(last)) = (slot(slots.first), slot(slots.last)) else {
            return Err(Status::invalid_argument("there is no such hash slot"));
        };
        let snapshot = match slots.snapshot {
            Some(id) => snapshots.get(id)?,
            None => {
                check_replica(&installed, first, last, slots.placement_epoch)?;
                let mut snapshot =
                    Snapshot::take(ring, replica, (first, last), Instant::now() + DECIDE_TIMEOUT).await?;
                snapshot.data.mark_short_lived();
                Arc::new(snapshot)
            }
        };
        // Check the ring that was recorded with the snapshot. If the partition's replicas changed before the snapshot was taken,
        // this node may already have dropped some of the data.
        check_replica(&snapshot.installed, first, last, slots.placement_epoch)?;
        let tokens = slot_tokens(first).0..=slot_tokens(last).1;
        // The cursor is exclusive, so start at the preceding token. `fill_page` skips the keys of that token.
        let cursor = tokens.start().checked_sub(1).map(|before| storage_key(Token(before), &[]));
        Ok(Self { snapshot, tokens, cursor, _permit: permit })
    }

    fn read_page(&mut self, request: &ExportRequest) -> Result<PageReply, Status> {
        if request.keys.len() > KEYS_MAX {
            return Err(Status::invalid_argument(format!("a request may name at most {KEYS_MAX} keys")));
        }
        let mut packer = Packer::new(request.bytes_max.into());
        let more = if request.keys.is_empty() {
            self.fill_page(&mut packer).map_err(read_error_status)?
        } else {
            for key in &request.keys {
                let token = self.snapshot.installed.view.token(key);
                let object = self.snapshot.data.get(&storage_key(token, key)).map_err(read_error_status)?;
                if let Some(object) = object.filter(|object| self.survives_flush(key, object)) {
                    packer.push(key, &object);
                }
            }
            false
        };
        let (packed, checksum) = packer.finish();
        Ok(PageReply { packed, checksum, more, epoch: self.snapshot.installed.view.epoch() })
    }

    /// Whether an object was written after its database's last `FLUSHDB` or `FLUSHALL`, if any. Flushed objects
    /// may still be stored, but must not be exported. An object that has no readable timestamp is exported.
    ///
    /// The reader still removes flushed values from the objects that it receives, because this node may have
    /// missed a flush.
    fn survives_flush(&self, key: &[u8], object: &[u8]) -> bool {
        let flushed_until = flush_time(&self.snapshot.flushed_until, Database::of_key(key));
        let newest = || Object::decode(Bytes::copy_from_slice(object)).ok()?.max_timestamp();
        flushed_until == Hlc::default() || newest().is_none_or(|newest| newest > flushed_until)
    }

    /// Adds keys from the cursor onwards until the page is full, and advances the cursor. Returns whether there are more keys.
    fn fill_page(&mut self, packer: &mut Packer) -> Result<bool, EngineError> {
        let mut last = Vec::new();
        let mut more = false;
        self.snapshot.data.visit(self.cursor.as_ref(), &mut |storage_key, object| {
            let Some((token, key)) = token_and_key(storage_key) else { return ControlFlow::Continue(()) };
            if token.0 > *self.tokens.end() {
                return ControlFlow::Break(());
            }
            if packer.is_full() {
                more = true;
                return ControlFlow::Break(());
            }
            if self.tokens.contains(&token.0) && self.survives_flush(key, object) {
                packer.push(key, object);
            }
            last.clear();
            last.extend_from_slice(storage_key);
            ControlFlow::Continue(())
        })?;
        if !last.is_empty() {
            self.cursor = Some(last.into());
        }
        Ok(more)
    }
}

/// Checks that the slots `first..=last` are in one partition, that this node is a serving replica of that partition, and that the
/// partition has the reader's `placement_epoch`.
fn check_replica(installed: &InstalledRing, first: u16, last: u16, placement_epoch: u64) -> Result<(), Status> {
    let view = &installed.view;
    let partition = |slot| view.partition(Token(slot_tokens(slot).0));
    let placement = view.placement(partition(first)).filter(|placement| placement.epoch == placement_epoch);
    let is_replica =
        placement.is_some_and(|placement| installed.me.is_some_and(|me| placement.preference.contains(&me)));
    if first > last || partition(first) != partition(last) || !is_replica {
        return Err(Status::failed_precondition("the partition has different replicas in this node's ring"));
    }
    Ok(())
}

/// The reading side of an export from another node.
pub struct ExportReader {
    requests: mpsc::Sender<ExportRequest>,
    pages: Streaming<PageReply>,
    /// Whether `fetch_next` has another page to return.
    more: bool,
}

impl ExportReader {
    /// Starts an export of some slots of one partition from a member, and requests the first page. `snapshot` is the ID of a
    /// snapshot that the member retains. With `None`, the member takes a new snapshot.
    ///
    /// # Errors
    /// Fails with a [`CallError`]: see [`serve_export`].
    pub async fn start(
        peers: &Peers,
        view: &RingView,
        member: MemberIndex,
        slots: RangeInclusive<u16>,
        snapshot: Option<u64>,
    ) -> Result<Self, CallError> {
        let (mut client, incarnation) = peers.client(member).await?;
        let range = SlotRange {
            cluster: uuid_bytes(view.ring().cluster),
            incarnation: uuid_bytes(incarnation),
            first: (*slots.start()).into(),
            last: (*slots.end()).into(),
            placement_epoch: view.placement_epoch(Token(slot_tokens(*slots.start()).0)),
            snapshot,
        };
        let (requests, outgoing) = mpsc::channel(2);
        let _ = requests.try_send(ExportRequest { slots: Some(range), bytes_max: PAGE_BYTES, keys: Vec::new() });
        let pages = call(PAGE_TIMEOUT, client.export(ReceiverStream::new(outgoing))).await?;
        Ok(Self { requests, pages, more: true })
    }

    /// Returns the keys and objects of the next page, in token order, or `None` at the end. Also prefetches the following page.
    ///
    /// # Errors
    /// Fails with a [`PageError`], which ends the export.
    pub async fn fetch_next(&mut self) -> Result<Option<Vec<(Bytes, Bytes)>>, PageError> {
        if !self.more {
            return Ok(None);
        }
        let page = self.receive().await?;
        self.more = page.more;
        if page.more {
            let _ = self.requests.try_send(ExportRequest { bytes_max: PAGE_BYTES, ..ExportRequest::default() });
        }
        unpack(page.packed, page.checksum).map(Some).ok_or(PageError::Checksum)
    }

    /// Returns the objects of these keys in the snapshot, omitting absent keys. Call it only after `fetch_next` has returned the
    /// last page. If it were called earlier, it would receive the prefetched page instead of its own reply.
    ///
    /// # Errors
    /// Fails with a [`PageError`], which ends the export.
    pub async fn fetch_keys(&mut self, keys: Vec<Bytes>) -> Result<Vec<(Bytes, Bytes)>, PageError> {
        let _ = self.requests.try_send(ExportRequest { bytes_max: PAGE_BYTES, keys, slots: None });
        let page = self.receive().await?;
        unpack(page.packed, page.checksum).ok_or(PageError::Checksum)
    }

    async fn receive(&mut self) -> Result<PageReply, PageError> {
        let page = timeout(PAGE_TIMEOUT, self.pages.message()).await;
        let page = page.map_err(|_| CallError::TimedOut(PAGE_TIMEOUT))?.map_err(CallError::from)?;
        Ok(page.ok_or_else(|| CallError::from(Status::unavailable("the export ended early")))?)
    }
}
