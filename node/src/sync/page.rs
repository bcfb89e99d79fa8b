//! Fetches and serves the keys and objects of a token range, one page at a time, for client scans. An *object* is a key's encoded
//! value with its version, and a *token* is a position on the ring.
//!
//! A request names the *incarnation* (the UUID of the data directory) of the node that must serve it, and the minimum *epoch*
//! (version) of the ring that the node must have.

use super::handlers::ring_for_request;
use super::packed::{Packer, unpack};
use super::pull::CALL_TIMEOUT;
use crate::peers::{CallError, Peers, call, read_error_status};
use crate::replica::{Replica, ReplicaError, token_and_key};
use crate::ring_state::RingState;
use crate::storage::{Engine, Keyspace, Page, ScanRange, Work};
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{PageReply, PageRequest};
use dynamo::preference::MemberIndex;
use dynamo::token::Token;
use std::ops::ControlFlow;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

const PAGE_ITEMS_MAX: u32 = 16 << 10;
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
pub async fn fetch_page(peers: &Peers, member: MemberIndex, mut request: PageRequest) -> Result<Page, PageError> {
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
    replica.wait_until_stored(first.slot()..=last.slot(), Instant::now() + DECIDE_TIMEOUT).await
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
    let read = move |engine: &dyn Engine| {
        let (mut packer, mut more) = (Packer::new(request.bytes_max.into()), false);
        let visited = engine.visit(Keyspace::Data, &range, &mut |storage_key, object| {
            if packer.items() >= items_max || packer.is_full() {
                more = true;
                return ControlFlow::Break(());
            }
            if let Some((_, key)) = token_and_key(storage_key) {
                packer.push(key, object);
            }
            ControlFlow::Continue(())
        });
        visited.map(|()| (packer.finish(), more))
    };
    let ((packed, checksum), more) = replica.reader().run(Work::Scan, read).await.map_err(read_error_status)?;
    Ok(PageReply { packed, checksum, more, epoch: ring.epoch() })
}
