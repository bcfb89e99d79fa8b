//! Fetches and serves the keys and objects of a token range, one page at a time, for client scans.
//!
//! A request names the incarnation of the node that must serve it, and the minimum epoch of the ring that the node must have.

use super::handlers::ring_for_request;
use super::packed::{Packer, unpack};
use super::pull::CALL_TIMEOUT;
use crate::peers::{CallError, Peers, call, read_error_status};
use crate::replica::{Replica, ReplicaError, token_and_key};
use crate::ring_state::RingState;
use crate::storage::{Engine, EngineError, Keyspace, Page, ScanRange, Work};
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{PageReply, PageRequest};
use annulus_store::database::{Database, ScanFilter};
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::preference::MemberIndex;
use dynamo::token::{SLOTS, Token, slot_tokens};
use std::ops::ControlFlow;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

const PAGE_ITEMS_MAX: u32 = 16 << 10;
/// Maximum number of keys of other databases that are skipped for one page.
const SKIPPED_ITEMS_MAX: usize = 4096;
/// Maximum total size of their objects.
const SKIPPED_BYTES_MAX: usize = 4 << 20;
/// A page ends once this many bytes of contents have been omitted. Omitted contents are not sent, but they still
/// have to be read.
const OMITTED_BYTES_MAX: usize = 16 << 20;
/// Smaller objects are not worth decoding in order to omit their contents.
const WHOLE_OBJECT_BYTES_MAX: usize = 256;
/// How long to wait for in-flight transactions to be decided.
const DECIDE_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a page could not be fetched from a member.
#[derive(Debug, thiserror::Error)]
pub enum PageError {
    /// The call failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The page does not match its checksum.
    #[error("a page was corrupted in transit")]
    Checksum,
}

/// Fetches one page of keys and objects from a member, in token order. The keys and objects are slices of one shared buffer. The
/// caller need not set `request.incarnation`.
///
/// # Errors
/// Fails with a [`PageError`] if the call fails or the page is corrupt.
pub(crate) async fn fetch_page(
    peers: &Peers,
    member: MemberIndex,
    mut request: PageRequest,
) -> Result<Page, PageError> {
    let (mut client, incarnation) = peers.client(member).await?;
    request.incarnation = uuid_bytes(incarnation);
    let page = call(CALL_TIMEOUT, client.page(request)).await?;
    let items = unpack(page.packed, page.checksum).ok_or(PageError::Checksum)?;
    Ok(Page { items, more: page.more })
}

/// Waits until the storage engine contains every write to the token range that this node has acknowledged so far. Call this before
/// reading the first page of the range locally. Pages are read directly from the engine, which may not yet have the writes of a
/// transaction that this node has acknowledged.
pub(crate) async fn wait_until_stored(replica: &Replica, first: Token, last: Token) -> Result<(), ReplicaError> {
    replica.acceptor.wait_until_stored(first.slot()..=last.slot(), Instant::now() + DECIDE_TIMEOUT).await
}

/// Serves one page of a token range. Together, the pages of the range include every write that this node had acknowledged when the
/// first page was requested.
///
/// # Errors
/// Fails with `UNAVAILABLE` while this node's ring is older than the request's epoch, and `FAILED_PRECONDITION` if the request is
/// for another cluster or incarnation.
pub async fn serve_page(ring: &RingState, replica: &Replica, request: PageRequest) -> Result<PageReply, Status> {
    // Only the checks of this call are needed, not the ring that it returns.
    ring_for_request(ring, &request.cluster, &request.incarnation, request.epoch).await?;
    // `after` is the storage key after which the scan resumes.
    let is_first_page = request.after.is_empty();
    if is_first_page {
        wait_until_stored(replica, Token(request.first_token), Token(request.last_token)).await?;
    }
    let after = (!is_first_page).then(|| request.after.clone());
    let range = ScanRange { after, ..ScanRange::tokens(request.first_token, request.last_token) };
    let items_max = request.items_max.clamp(1, PAGE_ITEMS_MAX) as usize;
    let slots = request.slots.iter().copied().flat_map(u16::try_from).filter(|&slot| slot < SLOTS).collect();
    let filter = ScanFilter {
        database: request.database.and_then(Database::from_number),
        slots,
        omits_contents: request.omits_contents,
    };
    let read = move |engine: &dyn Engine| {
        let mut packer = Packer::new(request.bytes_max.into());
        let more = fill_page(engine, &range, &filter, |storage_key, object| {
            if let Some((_, key)) = token_and_key(storage_key) {
                packer.push(key, object);
            }
            packer.items() >= items_max || packer.is_full()
        });
        more.map(|more| (packer.finish(), more))
    };
    let ((packed, checksum), more) = replica.reader().run(Work::Scan, read).await.map_err(read_error_status)?;
    Ok(PageReply { packed, checksum, more, epoch: ring.epoch() })
}

/// Reads one page of storage keys and objects from this node.
///
/// # Errors
/// Fails if the engine cannot be read.
pub(crate) async fn read_page(
    replica: &Replica,
    range: ScanRange,
    filter: ScanFilter,
    items_max: usize,
    bytes_max: usize,
) -> Result<Page, EngineError> {
    let read = move |engine: &dyn Engine| {
        let mut items = Vec::new();
        let mut bytes = 0;
        let more = fill_page(engine, &range, &filter, |storage_key, object| {
            items.push((Bytes::copy_from_slice(storage_key), Bytes::copy_from_slice(object)));
            bytes += storage_key.len() + object.len();
            items.len() >= items_max || bytes >= bytes_max
        })?;
        Ok(Page { items, more })
    };
    replica.reader().run(Work::Scan, read).await
}

/// Passes the selected items to `add`, until it returns that the page is full. Returns whether the range may have more of them.
///
/// If too many items have been skipped, the page ends with an item that is not selected. The last item of a page
/// is the cursor, so the next page then starts after the skipped items.
fn fill_page(
    engine: &dyn Engine,
    range: &ScanRange,
    filter: &ScanFilter,
    mut add: impl FnMut(&[u8], &[u8]) -> bool,
) -> Result<bool, EngineError> {
    let mut skipped_items = 0;
    let mut skipped_bytes = 0;
    let mut omitted_bytes = 0;
    let mut is_full = false;
    let mut more = false;
    let mut add = |storage_key: &[u8], object: &[u8]| {
        let is_large = filter.omits_contents && object.len() > WHOLE_OBJECT_BYTES_MAX;
        // An object that cannot be decoded stays whole, so that the reader reports it.
        let decoded = is_large.then(|| Object::decode(Bytes::copy_from_slice(object)).ok()).flatten();
        let shortened = decoded.map(|object| object.without_contents().encode());
        let sent = shortened.as_deref().unwrap_or(object);
        omitted_bytes += object.len().saturating_sub(sent.len());
        add(storage_key, sent) || omitted_bytes >= OMITTED_BYTES_MAX
    };
    for part in parts_in_slots(range, &filter.slots) {
        engine.visit(Keyspace::Data, &part, &mut |storage_key, object| {
            if is_full {
                more = true;
                return ControlFlow::Break(());
            }
            let database = token_and_key(storage_key).map(|(_, key)| Database::of_key(key));
            if filter.database.is_none() || filter.database == database {
                is_full = add(storage_key, object);
            } else if skipped_items < SKIPPED_ITEMS_MAX && skipped_bytes < SKIPPED_BYTES_MAX {
                skipped_items += 1;
                skipped_bytes += object.len();
            } else {
                add(storage_key, object);
                is_full = true;
            }
            ControlFlow::Continue(())
        })?;
        if more {
            break;
        }
    }
    Ok(more)
}

/// Returns the unread part of each run of consecutive slots, or the whole range if there are no slots. The slots must be in the range.
fn parts_in_slots(range: &ScanRange, slots: &[u16]) -> Vec<ScanRange> {
    if slots.is_empty() {
        return vec![range.clone()];
    }
    let parts = slots.chunk_by(|slot, next| slot + 1 == *next).filter_map(|run| {
        let part = ScanRange::tokens(slot_tokens(*run.first()?).0, slot_tokens(*run.last()?).1);
        let is_read = part.until.is_some() && range.after >= part.until;
        (!is_read).then(|| ScanRange { after: range.after.clone().filter(|after| *after >= part.first), ..part })
    });
    parts.collect()
}
