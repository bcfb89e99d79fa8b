//! Serves peers that pull from this node.

use super::packed::Packer;
use super::pull::Puller;
use super::span::{Span, check_lists, sum_of_all};
use crate::peers::unreadable;
use crate::replica::token_and_key;
use crate::ring_state::{Installed, RingState};
use crate::storage::{Engine, Purpose, ScanRange, Space, Work};
use annulus_proto::uuid_from;
use annulus_proto::v1::{CompareReply, CompareRequest, ItemRange, PullReply, PullRequest, TakeReply, TakeRequest};
use bytes::Bytes;
use dynamo::reconcile::item_hash;
use std::ops::ControlFlow;
use std::sync::Arc;
use tonic::Status;

/// Maximum number of bytes of keys and objects that are scanned for one page, whether or not they are sent.
const LOOKED_AT_BYTES_MAX: usize = 8 << 20;
/// Bytes counted for each scanned item in addition to its key and object.
const ITEM_OVERHEAD_BYTES: usize = 128;

/// Returns the parts of some spans in which this node has data that differs from the sender's.
///
/// # Errors
/// Fails with `UNAVAILABLE` while this node has an older ring, and `FAILED_PRECONDITION` if its preference lists differ or it is
/// not the intended node.
pub async fn compare(puller: &Puller, request: CompareRequest) -> Result<CompareReply, Status> {
    let Puller { ring, replica, .. } = puller;
    let newest = request.spans.iter().map(|span| span.placement_epoch).max().unwrap_or_default();
    let installed = addressed(ring, &request.cluster, &request.incarnation, newest).await?;
    if let Some(theirs) = request.all {
        let sender = uuid_from("sender", &request.sender)?;
        let member = installed.view.ring().member_by_incarnation(sender).map(|member| member.index);
        let both = member.map_or(&[][..], |member| installed.shared_with(member));
        let equal = sum_of_all(replica, &installed.view, both) == theirs;
        if !equal && !both.is_empty() {
            puller.note_difference(sender);
        }
        return Ok(CompareReply { differing: if equal { Vec::new() } else { vec![0] } });
    }
    let (mut differing, mut place) = (Vec::new(), 0);
    for asked in &request.spans {
        let span = Span::asked(&installed, asked)?;
        if !asked.sums.len().is_power_of_two() || asked.sums.len() > span.leaves.len() {
            return Err(Status::invalid_argument("the number of checksums does not match the leaves"));
        }
        for (part, theirs) in span.parts(asked.sums.len()).zip(&asked.sums) {
            let ours = part.sum(replica);
            if ours != 0 && ours != *theirs {
                differing.push(place);
            }
            place += 1;
        }
    }
    Ok(CompareReply { differing })
}

/// Returns the items in some token ranges that the sender lacks or has in a different version. This covers every write that this
/// node accepted before the preference lists last changed.
///
/// # Errors
/// Fails in the same cases as [`compare`], and with `INTERNAL` if the engine cannot be read.
pub async fn pull(puller: &Puller, request: PullRequest) -> Result<PullReply, Status> {
    let Puller { ring, replica, limits, .. } = puller;
    let newest = request.ranges.iter().map(|range| range.placement_epoch).max().unwrap_or_default();
    let installed = addressed(ring, &request.cluster, &request.incarnation, newest).await?;
    for ItemRange { first_token, last_token, placement_epoch, .. } in &request.ranges {
        check_lists(&installed, *first_token, *last_token, *placement_epoch)?;
    }
    let sender = uuid_from("sender", &request.sender)?;
    limits.sending.ready().await;
    if request.after.is_empty() {
        // Wait until queued writes are applied to the engine, so that scans see them.
        replica.committer().barrier().await?;
    }
    let read = move |engine: &dyn Engine| {
        let mut page = Page { packer: Packer::new(request.bytes_max), looked_at: 0, last: Vec::new() };
        for range in &request.ranges {
            if page.add(engine, range, &request.after)? {
                return Ok((page, true));
            }
        }
        Ok((page, false))
    };
    let (page, more) = replica.reader().run(Work::Scan, read).await.map_err(unreadable)?;
    if more {
        puller.note_fetch(sender);
    }
    limits.sending.take(page.packer.bytes() as u64);
    let (packed, checksum) = page.packer.finish();
    Ok(PullReply { packed, checksum, after: if more { page.last.into() } else { Bytes::new() } })
}

/// A page that is being built for a reply.
struct Page {
    packer: Packer,
    /// Total size of the items scanned so far.
    looked_at: usize,
    /// Storage key of the last scanned item.
    last: Vec<u8>,
}

impl Page {
    /// Adds the items of a range that the sender lacks, starting after the storage key `after`. Returns whether more remain than
    /// fit in the page.
    fn add(
        &mut self,
        engine: &dyn Engine,
        asked: &ItemRange,
        after: &Bytes,
    ) -> Result<bool, crate::storage::EngineError> {
        let (hashes, _) = asked.hashes.as_chunks::<8>();
        let mut known: Vec<u64> = hashes.iter().map(|hash| u64::from_le_bytes(*hash)).collect();
        known.sort_unstable();
        let begun = token_and_key(after).is_some_and(|(token, _)| asked.first_token <= token.0);
        let range = ScanRange::tokens(asked.first_token, asked.last_token);
        let range = ScanRange { after: begun.then(|| after.clone()), ..range };
        let mut more = false;
        engine.visit(Space::Data, &range, &mut |storage_key, object| {
            if self.packer.is_full() || self.looked_at >= LOOKED_AT_BYTES_MAX {
                more = true;
                return ControlFlow::Break(());
            }
            self.looked_at += storage_key.len() + object.len() + ITEM_OVERHEAD_BYTES;
            self.last.clear();
            self.last.extend_from_slice(storage_key);
            let is_known = !known.is_empty() && known.binary_search(&item_hash(storage_key, object)).is_ok();
            if let Some((_, key)) = token_and_key(storage_key).filter(|_| !is_known) {
                self.packer.push(key, object);
            }
            ControlFlow::Continue(())
        })?;
        Ok(more)
    }
}

/// Pulls a partition's data from a sender that is in none of its preference lists. On success, all of that data is durable on
/// this node.
///
/// # Errors
/// Fails in the same cases as [`compare`], with `RESOURCE_EXHAUSTED` if the disk is full, and with `UNAVAILABLE` if the pull
/// fails otherwise.
pub async fn take(puller: &Puller, request: TakeRequest) -> Result<TakeReply, Status> {
    let TakeRequest { cluster, incarnation, sender, partition, placement_epoch } = request;
    let installed = addressed(&puller.ring, &cluster, &incarnation, placement_epoch).await?;
    if installed.view.placement(partition).is_none_or(|placement| placement.epoch != placement_epoch) {
        return Err(Status::failed_precondition("the replicas of the partition have changed"));
    }
    let sender = uuid_from("sender", &sender)?;
    let sender = installed.view.ring().member_by_incarnation(sender).map(|member| member.index);
    let sender = sender.ok_or_else(|| Status::failed_precondition("the sender is not a member"))?;
    let span = Span::of_partition(&installed.view, partition);
    let pulled = puller.pull(&installed.view, vec![span], sender, Purpose::Rebalancing, |_| {}).await;
    pulled.map(|()| TakeReply {}).map_err(|error| match error.is_disk_full() {
        true => Status::resource_exhausted(error.to_string()),
        false => Status::unavailable(error.to_string()),
    })
}

/// Checks that a request is addressed to this node, waits for a ring with at least this epoch, and returns the current ring.
pub(crate) async fn addressed(
    ring: &RingState,
    cluster: &[u8],
    incarnation: &[u8],
    epoch: u64,
) -> Result<Arc<Installed>, Status> {
    if uuid_from("cluster", cluster)? != ring.cluster() {
        return Err(Status::failed_precondition("this node belongs to another cluster"));
    }
    if uuid_from("incarnation", incarnation)? != ring.incarnation() {
        return Err(Status::failed_precondition("the request is for a different incarnation of this node"));
    }
    let installed = if ring.reached(epoch).await { ring.load() } else { None };
    installed.ok_or_else(|| Status::unavailable(format!("this node has not installed ring epoch {epoch} yet")))
}
