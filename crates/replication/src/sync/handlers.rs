//! Request handlers for anti-entropy and rebalancing. The *sender* of a request is a peer that compares its data with this node's,
//! pulls data from this node, or hands data over to this node. The `Puller` provides this node's ring, data and bandwidth limits.
//!
//! A *span* is a range of Merkle tree leaves in one partition. A pull is answered in *pages*, one for each request.

use super::packed::Packer;
use super::pull::{CALL_TIMEOUT, Puller, THROTTLED};
use super::span::{Span, check_placement_epoch, combined_checksum};
use crate::peers::read_error_status;
use crate::replica::token_and_key;
use crate::ring_state::{InstalledRing, RingState};
use crate::storage::{Engine, Keyspace, Purpose, ScanRange};
use annulus_proto::uuid_from;
use annulus_proto::v1::{CompareReply, CompareRequest, ItemRange, PullReply, PullRequest, TakeReply, TakeRequest};
use bytes::Bytes;
use dynamo::anti_entropy::item_hash;
use dynamo::token::Token;
use futures::future::BoxFuture;
use std::ops::ControlFlow;
use std::sync::Arc;
use tonic::Status;

/// Maximum number of bytes of keys and objects that are scanned for one page, whether or not they are sent.
const SCANNED_BYTES_MAX: usize = 8 << 20;
/// Bytes counted for each scanned item in addition to its key and object.
const ITEM_OVERHEAD_BYTES: usize = 128;

/// Compares checksums. The sender has split each span into equal parts, with one checksum for each. Returns the indexes of the
/// parts in which this node has data that differs from the sender's, counted across all spans.
///
/// # Errors
/// Fails with `UNAVAILABLE` while this node has an older ring, and with `FAILED_PRECONDITION` if the two nodes have
/// different preference lists or the request is addressed to another node.
pub async fn serve_compare(puller: &Puller, request: CompareRequest) -> Result<CompareReply, Status> {
    let Puller { ring, replica, .. } = puller;
    let newest_epoch = request.spans.iter().map(|span| span.placement_epoch).max().unwrap_or_default();
    let installed = ring_for_request(ring, &request.cluster, &request.incarnation, newest_epoch).await?;
    // Instead of spans, a request may have a single checksum over all shared partitions. That checksum has index 0.
    if let Some(theirs) = request.all {
        let sender = uuid_from("sender", &request.sender)?;
        let member = installed.view.ring().member_by_incarnation(sender).map(|member| member.index);
        let shared = member.map_or(&[][..], |member| installed.partitions_shared_with(member));
        let equal = combined_checksum(replica, &installed.view, shared) == theirs;
        if !equal && !shared.is_empty() {
            // The sender may also have data that this node lacks.
            puller.record_difference(sender);
        }
        return Ok(CompareReply { differing: if equal { Vec::new() } else { vec![0] } });
    }
    let mut differing = Vec::new();
    let mut index = 0;
    for requested in &request.spans {
        let span = Span::from_request(&installed, requested)?;
        if !requested.checksums.len().is_power_of_two() || requested.checksums.len() > span.leaves.len() {
            return Err(Status::invalid_argument("the number of checksums does not match the leaves"));
        }
        for (part, theirs) in span.split(requested.checksums.len()).zip(&requested.checksums) {
            let ours = part.checksum(replica);
            // A checksum of zero means that this node has no data in the part, so there is nothing to pull.
            if ours != 0 && ours != *theirs {
                differing.push(index);
            }
            index += 1;
        }
    }
    Ok(CompareReply { differing })
}

/// Returns a page of the items that the sender lacks or has in a different version, within the requested token ranges. Together,
/// the pages cover every write that this node accepted before the preference lists last changed.
///
/// # Errors
/// Fails in the same cases as [`serve_compare`], with `ABORTED` if the rate limit allows no page soon, and with `INTERNAL`
/// if the engine cannot be read.
pub async fn serve_pull(puller: &Puller, request: PullRequest) -> Result<PullReply, Status> {
    let Puller { ring, replica, limits, takers, .. } = puller;
    let newest_epoch = request.ranges.iter().map(|range| range.placement_epoch).max().unwrap_or_default();
    let installed = ring_for_request(ring, &request.cluster, &request.incarnation, newest_epoch).await?;
    for ItemRange { first_token, last_token, placement_epoch, .. } in &request.ranges {
        check_placement_epoch(&installed, *first_token, *last_token, *placement_epoch)?;
    }
    let sender = uuid_from("sender", &request.sender)?;
    let is_leftover = |range: &ItemRange| replica.ring.is_leftover(Token(range.first_token));
    let taker = request.ranges.first().is_some_and(is_leftover).then_some(sender);
    let record_taken =
        |bytes| taker.into_iter().for_each(|taker| takers.record(taker, limits.sending.time_for(bytes)));
    if tokio::time::timeout(CALL_TIMEOUT * 3 / 4, limits.sending.ready()).await.is_err() {
        record_taken(0);
        return Err(Status::new(THROTTLED, "this node has reached its rate limit for copying"));
    }
    if request.after.is_empty() {
        // This is the first page. Wait until queued writes are applied to the engine, so that scans see them.
        replica.committer().barrier().await?;
    }
    let bytes_max = request.bytes_max.min(limits.sending.page_bytes());
    let read = move |engine: &dyn Engine| {
        let packer = Packer::new(bytes_max);
        let last_key = Vec::new();
        let mut page = PageBuilder { packer, scanned_bytes: 0, last_key };
        for range in &request.ranges {
            if page.add(engine, range, &request.after)? {
                return Ok((page, true));
            }
        }
        Ok((page, false))
    };
    let (page, more) = replica.pacer.scan(replica.reader(), read).await.map_err(read_error_status)?;
    if more {
        // A sender that needs several pages is catching up. Record this, so that anti-entropy does not pull from it meanwhile.
        puller.record_fetch(sender);
    }
    limits.sending.consume(page.packer.bytes() as u64);
    record_taken(page.packer.bytes() as u64);
    let (packed, checksum) = page.packer.finish();
    let after = if more { page.last_key.into() } else { Bytes::new() };
    Ok(PullReply { packed, checksum, after })
}

/// A page that is being built for a reply.
struct PageBuilder {
    /// Encodes the items to send.
    packer: Packer,
    /// Total size of the items scanned so far.
    scanned_bytes: usize,
    /// Storage key of the last scanned item.
    last_key: Vec<u8>,
}

impl PageBuilder {
    /// Scans a range, starting after the storage key `after`, and adds the items that the sender lacks. Returns `true` if the page
    /// became full before the end of the range.
    fn add(
        &mut self,
        engine: &dyn Engine,
        requested: &ItemRange,
        after: &Bytes,
    ) -> Result<bool, crate::storage::EngineError> {
        let (hashes, _) = requested.hashes.as_chunks::<8>();
        let mut sender_hashes: Vec<u64> = hashes.iter().map(|hash| u64::from_le_bytes(*hash)).collect();
        sender_hashes.sort_unstable();
        let is_resuming = token_and_key(after).is_some_and(|(token, _)| requested.first_token <= token.0);
        let range = ScanRange::tokens(requested.first_token, requested.last_token);
        let range = ScanRange { after: is_resuming.then(|| after.clone()), ..range };
        let mut more = false;
        engine.visit(Keyspace::Data, &range, &mut |storage_key, object| {
            if self.packer.is_full() || self.scanned_bytes >= SCANNED_BYTES_MAX {
                more = true;
                return ControlFlow::Break(());
            }
            let sender_has_item =
                !sender_hashes.is_empty() && sender_hashes.binary_search(&item_hash(storage_key, object)).is_ok();
            self.scanned_bytes += storage_key.len() + object.len() + ITEM_OVERHEAD_BYTES;
            self.last_key.clear();
            self.last_key.extend_from_slice(storage_key);
            if let Some((_, key)) = token_and_key(storage_key).filter(|_| !sender_has_item) {
                self.packer.push(key, object);
            }
            ControlFlow::Continue(())
        })?;
        Ok(more)
    }
}

/// Pulls a span of a partition from the sender, which hands the data over because it is not a replica of the partition. On success,
/// all of that data is durable on this node.
///
/// # Errors
/// Fails in the same cases as [`serve_compare`], with `RESOURCE_EXHAUSTED` if the disk is full, and with `UNAVAILABLE` if the
/// pull fails otherwise.
pub fn serve_take(puller: &Puller, request: TakeRequest) -> BoxFuture<'_, Result<TakeReply, Status>> {
    Box::pin(async move {
        let TakeRequest { cluster, incarnation, sender, partition, placement_epoch, span } = request;
        let installed = ring_for_request(&puller.ring, &cluster, &incarnation, placement_epoch).await?;
        if installed.view.placement(partition).is_none_or(|placement| placement.epoch != placement_epoch) {
            return Err(Status::failed_precondition("the replicas of the partition have changed"));
        }
        let sender = uuid_from("sender", &sender)?;
        let sender = installed.view.ring().member_by_incarnation(sender).map(|member| member.index);
        let sender = sender.ok_or_else(|| Status::failed_precondition("the sender is not a member"))?;
        let span = span.ok_or_else(|| Status::invalid_argument("the span is missing"))?;
        let span = Span::from_request(&installed, &span)?;
        let pulled = puller.pull(&installed.view, vec![span], sender, Purpose::Rebalancing, |_progress| {}).await;
        pulled.map(|()| TakeReply {}).map_err(|error| match error.is_disk_full() {
            true => Status::resource_exhausted(error.to_string()),
            false => Status::unavailable(error.to_string()),
        })
    })
}

/// Checks that a request is addressed to this node, waits for a ring with at least this epoch, and returns the current ring.
pub async fn ring_for_request(
    ring: &RingState,
    cluster: &[u8],
    incarnation: &[u8],
    epoch: u64,
) -> Result<Arc<InstalledRing>, Status> {
    if uuid_from("cluster", cluster)? != ring.cluster() {
        return Err(Status::failed_precondition("this node belongs to another cluster"));
    }
    if uuid_from("incarnation", incarnation)? != ring.incarnation() {
        return Err(Status::failed_precondition("the request is for a different incarnation of this node"));
    }
    let installed = if ring.wait_for_epoch(epoch).await { ring.load() } else { None };
    installed.ok_or_else(|| Status::unavailable(format!("this node has not installed ring epoch {epoch} yet")))
}
