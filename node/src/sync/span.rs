//! Spans of Merkle tree leaves that two nodes compare, and their checksums.

use crate::replica::Replica;
use crate::ring_state::InstalledRing;
use annulus_proto::v1;
use dynamo::anti_entropy::{LEAVES, leaf_tokens, root};
use dynamo::ring::RingView;
use dynamo::token::Token;
use std::ops::Range;
use tonic::Status;

/// A range of leaves in one partition, with the epoch in which the partition's lists last changed. The number of leaves is a
/// power of two.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Span {
    pub leaves: Range<usize>,
    pub placement_epoch: u64,
}

impl Span {
    pub(super) fn of_partition(view: &RingView, partition: u32) -> Self {
        let width = LEAVES / view.count().get() as usize;
        let first = partition as usize * width;
        Self { leaves: first..first + width, placement_epoch: view.placement_epoch_of(partition) }
    }

    /// Splits the span into `parts` equal parts, or into single leaves if it has fewer. `parts` must be a power of two.
    pub(super) fn split(&self, parts: usize) -> impl Iterator<Item = Self> + use<> {
        let (placement_epoch, width) = (self.placement_epoch, (self.leaves.len() / parts).max(1));
        self.leaves.clone().step_by(width).map(move |first| Self { leaves: first..first + width, placement_epoch })
    }

    /// Returns the checksum of the local data in the span, including data that is not durable yet. Zero means that it is empty.
    pub(super) fn checksum(&self, replica: &Replica) -> u64 {
        let sums = || replica.leaves().checksums(self.leaves.clone());
        if sums().all(|sum| sum == 0) { 0 } else { root(sums()) }
    }

    /// Returns the message for the span, with one checksum for each of its `parts`.
    pub(super) fn to_message(&self, replica: &Replica, parts: usize) -> v1::Span {
        let number = |at: usize| u32::try_from(at).unwrap_or(u32::MAX);
        v1::Span {
            first: number(self.leaves.start),
            leaves: number(self.leaves.len()),
            placement_epoch: self.placement_epoch,
            checksums: self.split(parts).map(|part| part.checksum(replica)).collect(),
        }
    }

    /// Validates a span from a peer's request, and checks that the peer uses the same preference lists as this node.
    pub(super) fn from_request(installed: &InstalledRing, span: &v1::Span) -> Result<Self, Status> {
        let first = span.first as usize;
        let leaves = first..first.saturating_add(span.leaves as usize);
        if !leaves.len().is_power_of_two() || leaves.end > LEAVES {
            return Err(Status::invalid_argument("there are no such leaves"));
        }
        check_placement_epoch(
            installed,
            leaf_tokens(leaves.start).0,
            leaf_tokens(leaves.end - 1).1,
            span.placement_epoch,
        )?;
        Ok(Self { leaves, placement_epoch: span.placement_epoch })
    }
}

/// Checks that the preference lists of a token range last changed in `placement_epoch`.
pub(super) fn check_placement_epoch(
    installed: &InstalledRing,
    first_token: u64,
    last_token: u64,
    placement_epoch: u64,
) -> Result<(), Status> {
    let [first, last] = [first_token, last_token].map(|token| installed.view.partition(Token(token)));
    if (first..=last).all(|partition| installed.view.placement_epoch_of(partition) == placement_epoch) {
        return Ok(());
    }
    Err(Status::failed_precondition("the replicas of a partition have changed"))
}

/// Returns one checksum over the local data of some partitions and the epochs of their preference lists.
pub(super) fn combined_checksum(replica: &Replica, view: &RingView, partitions: &[u32]) -> u64 {
    let spans = partitions.iter().map(|&partition| Span::of_partition(view, partition));
    root(spans.flat_map(|span| [span.placement_epoch, span.checksum(replica)]))
}
