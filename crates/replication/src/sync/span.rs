//! Spans of Merkle tree leaves, whose checksums two nodes compare to find where their data differs.
//!
//! The token range is divided into [`LEAVES`] equal *leaves*, and the node's local store ([`Replica`]) keeps a checksum for each. Two
//! nodes that have the same placement epoch for a partition agree about its replicas.

use crate::replica::Replica;
use crate::ring_state::InstalledRing;
use annulus_proto::v1;
use dynamo::anti_entropy::{LEAVES, leaf_tokens, root as merkle_root};
use dynamo::ring::RingView;
use dynamo::token::Token;
use std::ops::Range;
use tonic::Status;

/// A range of leaves in one partition, with the partition's placement epoch. The number of leaves is a power of two.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Span {
    pub leaves: Range<usize>,
    pub placement_epoch: u64,
}

impl Span {
    pub(super) fn of_partition(view: &RingView, partition: u32) -> Self {
        let partition_count = view.count().get() as usize;
        let width = LEAVES / partition_count;
        let first = partition as usize * width;
        Self { leaves: first..first + width, placement_epoch: view.placement_epoch_of(partition) }
    }

    /// Splits the span into `parts` equal parts, or into single leaves if it has too few leaves. `parts` must be a power of two.
    pub(super) fn split(&self, parts: usize) -> impl Iterator<Item = Self> + use<> {
        let placement_epoch = self.placement_epoch;
        let width = (self.leaves.len() / parts).max(1);
        self.leaves.clone().step_by(width).map(move |first| Self { leaves: first..first + width, placement_epoch })
    }

    /// Returns the checksum of the local data in the span, including data that is not durable yet. A span without data has checksum 0.
    pub(super) fn checksum(&self, replica: &Replica) -> u64 {
        let sums = || replica.summary.leaves.checksums(self.leaves.clone());
        if sums().all(|sum| sum == 0) { 0 } else { merkle_root(sums()) }
    }

    /// Converts the span to its protobuf message, with a checksum for each of the parts that [`split`](Self::split) returns.
    pub(super) fn to_message(&self, replica: &Replica, parts: usize) -> v1::Span {
        let checksums = self.split(parts).map(|part| part.checksum(replica)).collect();
        v1::Span { checksums, ..self.without_checksums() }
    }

    pub(super) fn without_checksums(&self) -> v1::Span {
        let to_u32 = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        v1::Span {
            first: to_u32(self.leaves.start),
            leaves: to_u32(self.leaves.len()),
            placement_epoch: self.placement_epoch,
            checksums: Vec::new(),
        }
    }

    /// Validates a span from a peer's request. Its leaves must have the same placement epoch in `installed`, this node's ring.
    pub(super) fn from_request(installed: &InstalledRing, span: &v1::Span) -> Result<Self, Status> {
        let first = span.first as usize;
        let leaves = first..first.saturating_add(span.leaves as usize);
        if !leaves.len().is_power_of_two() || leaves.end > LEAVES {
            return Err(Status::invalid_argument("there are no such leaves"));
        }
        let (first_token, _) = leaf_tokens(leaves.start);
        let (_, last_token) = leaf_tokens(leaves.end - 1);
        check_placement_epoch(installed, first_token, last_token, span.placement_epoch)?;
        Ok(Self { leaves, placement_epoch: span.placement_epoch })
    }
}

/// Checks that every partition in an inclusive token range has this placement epoch.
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

/// Returns one checksum over the local data and the placement epochs of these partitions.
pub(super) fn combined_checksum(replica: &Replica, view: &RingView, partitions: &[u32]) -> u64 {
    let spans = partitions.iter().map(|&partition| Span::of_partition(view, partition));
    merkle_root(spans.flat_map(|span| [span.placement_epoch, span.checksum(replica)]))
}
