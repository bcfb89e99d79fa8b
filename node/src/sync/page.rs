//! Pages of a partition, for client scans.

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

/// Fetches one page of keys and objects in token order, as slices of one buffer. Sets the member's incarnation in the request.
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

/// Must be awaited before the first page of a token range is read locally: see [`Replica::wait_until_stored`].
pub(crate) async fn wait_until_stored(replica: &Replica, first: Token, last: Token) -> Result<(), ReplicaError> {
    replica.wait_until_stored(first.slot()..=last.slot(), Instant::now() + DECIDE_TIMEOUT).await
}

/// Serves one page of a token range. The pages include every write in which this node took part and that was acknowledged before
/// the first page was requested.
///
/// # Errors
/// Fails with `UNAVAILABLE` while this node's ring is older than the request's epoch, and `FAILED_PRECONDITION` if the request is
/// for another cluster or incarnation.
pub async fn serve_page(ring: &RingState, replica: &Replica, request: PageRequest) -> Result<PageReply, Status> {
    ring_for_request(ring, &request.cluster, &request.incarnation, request.epoch).await?;
    if request.after.is_empty() {
        wait_until_stored(replica, Token(request.first_token), Token(request.last_token)).await?;
    }
    let after = (!request.after.is_empty()).then(|| request.after.clone());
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
