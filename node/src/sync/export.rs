//! What a node holds of some hash slots, all of it as it was at one moment: for backups, and read by them.

use super::for_peers::addressed;
use super::packed::{Packer, unpack};
use super::page::PageError;
use super::pull::Puller;
use super::snapshot::{Snapshot, Snapshots};
use crate::peers::{CallError, Peers, call, unreadable};
use crate::replica::{storage_key, token_and_key};
use crate::ring_state::Installed;
use crate::storage::{Engine, EngineError, Work};
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{ExportRequest, PageReply, SlotRange};
use annulus_redis::database::Database;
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

/// What readers ask for at once, in bytes of keys and objects.
const ASKED_BYTES: u32 = 1 << 20;
/// Keys that are asked for at once.
const KEYS_MAX: usize = 4096;
/// How long transactions that were under way have to be decided.
const CONCLUDE_MAX: Duration = Duration::from_secs(10);
/// How long an export is kept for a reader that asks for nothing.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// How long it is kept at most: the engine keeps on disk what was replaced meanwhile.
const EXPORT_MAX: Duration = Duration::from_secs(3600);
/// How long a page may take.
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Some hash slots of this node as they were at one moment.
struct Export {
    snapshot: Arc<Snapshot>,
    /// The tokens of these slots. The snapshot may have others too.
    tokens: RangeInclusive<u64>,
    after: Option<Bytes>,
    _permit: OwnedSemaphorePermit,
}

/// Answers the requests of a reader, one page each, until it or its time ends.
///
/// # Errors
/// `FAILED_PRECONDITION` if this node is another one than the one meant, or has other lists; `UNAVAILABLE` while it has an
/// older ring, or a transaction is not decided; `RESOURCE_EXHAUSTED` for one export too many; `NOT_FOUND` for a snapshot
/// that is not retained.
pub async fn export(
    puller: &Puller,
    snapshots: &Snapshots,
    mut requests: impl Stream<Item = Result<ExportRequest, Status>> + Send + Unpin + 'static,
) -> Result<ReceiverStream<Result<PageReply, Status>>, Status> {
    let next = timeout(IDLE_MAX, requests.next()).await.ok().flatten();
    let first = next.unwrap_or_else(|| Err(Status::invalid_argument("nothing was asked for")))?;
    let slots = first.slots.clone().ok_or_else(|| Status::invalid_argument("no hash slots were named"))?;
    let until = Instant::now() + EXPORT_MAX;
    let mut export = Export::begin(puller, snapshots, &slots).await?;
    let ((pages, replies), reader) = (mpsc::channel(1), puller.replica.reader().clone());
    tokio::spawn(async move {
        let mut request = first;
        loop {
            let answer = move |_: &dyn Engine| (export.answer(&request).map_err(unreadable), export);
            let page;
            (page, export) = reader.run(Work::Scan, answer).await;
            let is_last = page.is_err();
            if !matches!(timeout(IDLE_MAX, pages.send(page)).await, Ok(Ok(()))) || is_last {
                return;
            }
            let idle_until = until.min(Instant::now() + IDLE_MAX);
            request = match tokio::time::timeout_at(idle_until, requests.next()).await {
                Ok(Some(Ok(request))) => request,
                Ok(_) => return,
                Err(_) => {
                    let _ =
                        pages.try_send(Err(Status::deadline_exceeded("the export was given up after some time")));
                    return;
                }
            };
        }
    });
    Ok(ReceiverStream::new(replies))
}

impl Export {
    /// Reads the snapshot that the request names, or else takes one of its slots.
    async fn begin(puller: &Puller, snapshots: &Snapshots, slots: &SlotRange) -> Result<Self, Status> {
        let Puller { ring, replica, limits, .. } = puller;
        let permit = limits.exports.clone().try_acquire_owned();
        let permit =
            permit.map_err(|_| Status::resource_exhausted("this node takes part in many backups already"))?;
        let installed = addressed(ring, &slots.cluster, &slots.incarnation, slots.placement_epoch).await?;
        let slot = |slot: u32| u16::try_from(slot).ok().filter(|slot| *slot < dynamo::token::SLOTS);
        let (Some(first), Some(last)) = (slot(slots.first), slot(slots.last)) else {
            return Err(Status::invalid_argument("there is no such hash slot"));
        };
        let snapshot = match slots.snapshot {
            Some(id) => snapshots.get(id)?,
            None => {
                check(&installed, first, last, slots.placement_epoch)?;
                Arc::new(Snapshot::take(ring, replica, (first, last), Instant::now() + CONCLUDE_MAX).await?)
            }
        };
        // Had the lists changed before the snapshot was taken, some of the data might have been dropped already.
        check(&snapshot.installed, first, last, slots.placement_epoch)?;
        let tokens = slot_tokens(first).0..=slot_tokens(last).1;
        let after = tokens.start().checked_sub(1).map(|before| storage_key(Token(before), &[]));
        Ok(Self { snapshot, tokens, after, _permit: permit })
    }

    fn answer(&mut self, request: &ExportRequest) -> Result<PageReply, EngineError> {
        let mut packer = Packer::new(request.bytes_max.into());
        let more = if request.keys.is_empty() {
            self.add_next(&mut packer)?
        } else {
            for key in request.keys.iter().take(KEYS_MAX) {
                let token = self.snapshot.installed.view.token(key);
                if let Some(object) =
                    self.snapshot.frozen.get(&storage_key(token, key))?.filter(|object| self.is_shown(key, object))
                {
                    packer.push(key, &object);
                }
            }
            false
        };
        let (packed, checksum) = packer.finish();
        Ok(PageReply { packed, checksum, more, epoch: self.snapshot.installed.view.epoch() })
    }

    /// Whether an object is part of what clients see: a database that was flushed is empty, also in a backup.
    fn is_shown(&self, key: &[u8], object: &[u8]) -> bool {
        let until =
            Hlc(self.snapshot.flushed_until.get(usize::from(Database::of(key).number())).copied().unwrap_or(0));
        let newest = || Object::decode(Bytes::copy_from_slice(object)).ok()?.max_timestamp();
        until == Hlc::default() || newest().is_none_or(|newest| newest > until)
    }

    /// Adds the next items. Returns whether there are more.
    fn add_next(&mut self, packer: &mut Packer) -> Result<bool, EngineError> {
        let (mut last, mut more) = (Vec::new(), false);
        self.snapshot.frozen.visit(self.after.as_ref(), &mut |storage_key, object| {
            let Some((token, key)) = token_and_key(storage_key) else { return ControlFlow::Continue(()) };
            if token.0 > *self.tokens.end() {
                return ControlFlow::Break(());
            }
            if packer.is_full() {
                more = true;
                return ControlFlow::Break(());
            }
            if self.tokens.contains(&token.0) && self.is_shown(key, object) {
                packer.push(key, object);
            }
            last.clear();
            last.extend_from_slice(storage_key);
            ControlFlow::Continue(())
        })?;
        if !last.is_empty() {
            self.after = Some(last.into());
        }
        Ok(more)
    }
}

/// Whether this node has these slots by the lists that the reader means.
fn check(installed: &Installed, first: u16, last: u16, placement_epoch: u64) -> Result<(), Status> {
    let view = &installed.view;
    let partition = |slot| view.partition(Token(slot_tokens(slot).0));
    let placement = view.placement(partition(first)).filter(|placement| placement.epoch == placement_epoch);
    let is_holder =
        placement.is_some_and(|placement| installed.me.is_some_and(|me| placement.preference.contains(&me)));
    if first > last || partition(first) != partition(last) || !is_holder {
        return Err(Status::failed_precondition("the lists of the partition are others here"));
    }
    Ok(())
}

/// An export that another node is asked for.
pub struct Exporting {
    requests: mpsc::Sender<ExportRequest>,
    pages: Streaming<PageReply>,
    more: bool,
}

impl Exporting {
    /// Has a member export some slots of one partition, from a snapshot or as they are now, and asks for the first page.
    ///
    /// # Errors
    /// [`CallError`]: see [`export`].
    pub async fn begin(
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
        let (requests, asked) = mpsc::channel(2);
        let _ = requests.try_send(ExportRequest { slots: Some(range), bytes_max: ASKED_BYTES, keys: Vec::new() });
        let pages = call(PAGE_TIMEOUT, client.export(ReceiverStream::new(asked))).await?;
        Ok(Self { requests, pages, more: true })
    }

    /// The next items in token order; `None`: that was all. The page after them is asked for at once.
    ///
    /// # Errors
    /// [`PageError`]; the export has ended.
    pub async fn fetch_next(&mut self) -> Result<Option<Vec<(Bytes, Bytes)>>, PageError> {
        if !self.more {
            return Ok(None);
        }
        let page = self.receive().await?;
        self.more = page.more;
        if page.more {
            let _ = self.requests.try_send(ExportRequest { bytes_max: ASKED_BYTES, ..ExportRequest::default() });
        }
        unpack(page.packed, page.checksum).map(Some).ok_or(PageError::Checksum)
    }

    /// The objects that these keys had, without those that were not there. To be asked for once there are no more pages.
    ///
    /// # Errors
    /// [`PageError`]; the export has ended.
    pub async fn fetch_keys(&mut self, keys: Vec<Bytes>) -> Result<Vec<(Bytes, Bytes)>, PageError> {
        let _ = self.requests.try_send(ExportRequest { bytes_max: ASKED_BYTES, keys, slots: None });
        let page = self.receive().await?;
        unpack(page.packed, page.checksum).ok_or(PageError::Checksum)
    }

    async fn receive(&mut self) -> Result<PageReply, PageError> {
        let page = timeout(PAGE_TIMEOUT, self.pages.message()).await;
        let page = page.map_err(|_| CallError::TimedOut(PAGE_TIMEOUT))?.map_err(CallError::from)?;
        Ok(page.ok_or_else(|| CallError::from(Status::unavailable("the export has ended early")))?)
    }
}
