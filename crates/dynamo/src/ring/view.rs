//! A node's view of the ring: the ring *document* that the operator publishes, and lookup tables that are derived from it.
//!
//! Each version of the document has a number, its *epoch*. The document gives each partition up to two *lists* of replicas: the
//! serving list (`preference`), and a pending list while the partition moves. The first member of the serving list *owns* the
//! partition.

use super::{Member, Placement, Ring};
use crate::preference::{self, MemberIndex};
use crate::token::{self, PartitionCount, Token};

/// A ring document prepared for fast lookups of a key's partition, lists and fallbacks.
#[derive(Clone, Debug)]
pub struct RingView {
    ring: Ring,
    count: PartitionCount,
    /// The owner of each partition.
    owners: Vec<MemberIndex>,
    /// Members that own a partition, ascending.
    distinct_owners: Vec<MemberIndex>,
}

impl RingView {
    /// Derives the view. Returns `None` if the document has an invalid number of partitions, or a partition without an owner.
    #[must_use]
    pub fn new(ring: Ring) -> Option<Self> {
        let count = ring.partition_count()?;
        let owners = ring.owners();
        let mut distinct_owners = owners.clone();
        distinct_owners.sort_unstable();
        distinct_owners.dedup();
        (owners.len() == ring.partitions.len()).then_some(Self { ring, count, owners, distinct_owners })
    }

    /// The document.
    #[must_use]
    pub fn ring(&self) -> &Ring {
        &self.ring
    }

    /// The document's epoch.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.ring.epoch
    }

    /// Number of partitions.
    #[must_use]
    pub fn count(&self) -> PartitionCount {
        self.count
    }

    /// Token of a key: its position on this cluster's ring.
    #[must_use]
    pub fn token(&self, key: &[u8]) -> Token {
        Token::of(&self.ring.hash_key, key)
    }

    /// Partition of a token.
    #[must_use]
    pub fn partition(&self, token: Token) -> u32 {
        token::partition(token, self.count)
    }

    /// Returns a partition's serving and pending lists, or `None` if there is no such partition.
    #[must_use]
    pub fn placement(&self, partition: u32) -> Option<&Placement> {
        self.ring.partitions.get(partition as usize)
    }

    /// Returns the epoch in which the lists of the token's partition last changed. A replica compares this *placement epoch* with
    /// the sender's before it serves a request.
    #[must_use]
    pub fn placement_epoch(&self, token: Token) -> u64 {
        self.placement_epoch_of(self.partition(token))
    }

    /// Returns the epoch in which a partition's lists last changed, or zero if there is no such partition.
    #[must_use]
    pub fn placement_epoch_of(&self, partition: u32) -> u64 {
        self.placement(partition).map_or(0, |placement| placement.epoch)
    }

    /// The member with this index.
    #[must_use]
    pub fn member(&self, index: MemberIndex) -> Option<&Member> {
        self.ring.member(index)
    }

    /// Returns whether two members are known to be in the same zone.
    #[must_use]
    pub fn are_in_same_zone(&self, left: MemberIndex, right: MemberIndex) -> bool {
        let zone = |index| self.member(index)?.zone.as_ref();
        zone(left).is_some_and(|left| Some(left) == zone(right))
    }

    /// Returns whether the member owns a partition. Only such members act as fallbacks.
    #[must_use]
    pub fn owns(&self, index: MemberIndex) -> bool {
        self.distinct_owners.binary_search(&index).is_ok()
    }

    /// Returns the members that may substitute for an unreachable replica of the partition, in clockwise order. None of them is
    /// in either list of the partition. The iterator is lazy.
    pub fn fallbacks(&self, partition: u32) -> impl Iterator<Item = MemberIndex> {
        self.placement(partition).into_iter().flat_map(move |placement| {
            let serving_owners = placement.preference.iter().filter(|&&index| self.owns(index)).count();
            preference::fallbacks(&self.owners, partition, &placement.preference)
                // Stop walking the ring once all owners outside the serving list have been found.
                .take(self.distinct_owners.len().saturating_sub(serving_owners))
                .filter(|&index| !placement.contains(index))
        })
    }
}
