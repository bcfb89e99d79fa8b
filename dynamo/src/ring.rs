//! The ring document: the only thing that tells nodes about placement.
//!
//! It is small, versioned by its [epoch](Ring::epoch) and complete. The operator publishes it, nodes persist it and
//! pass it on to each other; the highest epoch is in force.

mod document;
mod view;

pub use document::{DocumentError, from_json, to_json};
pub use view::RingView;

use crate::preference::MemberIndex;
use crate::token::{HashKey, PartitionCount};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Bytes a second that a node sends, and receives, by copying, unless the document says otherwise.
pub const COPY_BYTES_PER_SECOND: u64 = 64 << 20;

/// The level that every version of nodes can read. Its documents do not name it.
pub const LEVEL_FIRST: u32 = 1;

/// The level from which on fields of a hash may expire by themselves. The one before it has collections that are spread over several
/// keys.
pub const LEVEL_EXPIRING_FIELDS: u32 = 3;

/// The level from which nodes store internal keys that earlier releases would misread, such as those of commands in flight between hash
/// slots, and remove [needless](crate::object::Object::needless_notes) entries of version vectors.
pub const LEVEL_NOTES: u32 = 4;

/// The level from which nodes split their stores into shards. Until the next release, other new formats may use it too.
pub const LEVEL_SHARDS: u32 = 5;

/// The level from which a plain write has [one timestamp](crate::dating), however often it is sent. Earlier releases would give it another.
pub const LEVEL_SINGLE_TIMESTAMP: u32 = LEVEL_SHARDS;

/// The level from which transactions over several hash slots are [atomic](crate::transaction#several-slots).
pub const LEVEL_ATOMIC: u32 = LEVEL_SHARDS;

/// The highest level that this version can read.
pub const LEVEL_NEWEST: u32 = LEVEL_SHARDS;

/// One version of the placement of a cluster's partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ring {
    /// UID of the `KeyValueCluster`; a node refuses another cluster's ring.
    pub cluster: Uuid,
    /// Version of this document. Grows by one with each published change; a node refuses an older one.
    pub epoch: u64,
    /// What nodes may write, so that every member can read it: see [`LEVEL_NEWEST`]. It never goes down.
    pub level: u32,
    /// The level at which the ring was created, which decides defaults that differ between releases. Unknown below [`LEVEL_ATOMIC`].
    pub created_at_level: Option<u32>,
    /// Replication factor and default quorums.
    pub quorums: Quorums,
    /// Bytes a second that each node sends, and receives, at most by copying data to where it belongs.
    pub copy_bytes_per_second: u64,
    /// Key of the `SipHash` that spreads keys inside a hash slot.
    pub hash_key: HashKey,
    /// Every member by ascending [`Member::index`], the leaving ones included.
    pub members: Vec<Member>,
    /// Where each of the Q partitions lives. The length is a power of two, 16 ≤ Q ≤ 16384.
    pub partitions: Vec<Placement>,
    /// Where the partitions shall live, while a rebalance is under way.
    pub target: Option<Target>,
}

/// Replication factor n and the default quorums of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quorums {
    /// Replication factor: how many distinct members hold each item.
    pub n: u8,
    /// How many replicas a read asks.
    pub r: u8,
    /// How many replicas must have a write durably before it is acknowledged.
    pub w: u8,
    /// Whether a fallback's durable hint may stand in for an unreachable replica.
    pub sloppy: bool,
}

impl Default for Ring {
    /// Without members and partitions.
    fn default() -> Self {
        Self {
            cluster: Uuid::nil(),
            epoch: 1,
            level: LEVEL_NEWEST,
            created_at_level: Some(LEVEL_NEWEST),
            quorums: Quorums::default(),
            copy_bytes_per_second: COPY_BYTES_PER_SECOND,
            hash_key: HashKey([0; 16]),
            members: Vec::new(),
            partitions: Vec::new(),
            target: None,
        }
    }
}

impl Default for Quorums {
    /// Majorities of three.
    fn default() -> Self {
        Self { n: 3, r: 2, w: 2, sloppy: true }
    }
}

impl Default for Member {
    /// One without a name or addresses.
    fn default() -> Self {
        Self {
            index: MemberIndex(0),
            incarnation: Uuid::nil(),
            name: String::new(),
            peer_address: String::new(),
            client_address: String::new(),
            zone: None,
            weight: 1,
            state: MemberState::Active,
            gone: false,
        }
    }
}

impl Quorums {
    /// How many members of a list of this length a read asks, and how many a write needs.
    ///
    /// While n changes, some lists have the old length and some the new. Both numbers keep their distance from a
    /// majority, and wherever r + w > n promises that a read meets the last write, they meet in the list too.
    ///
    /// ```
    /// # use dynamo::ring::Quorums;
    /// let quorums = Quorums { n: 5, r: 3, w: 3, sloppy: true };
    /// assert_eq!(quorums.of_list(5), (3, 3));
    /// assert_eq!(quorums.of_list(3), (2, 2));
    /// ```
    #[must_use]
    pub fn of_list(&self, members: usize) -> (usize, usize) {
        let (n, r, w) = (usize::from(self.n), usize::from(self.r), usize::from(self.w));
        let members = members.max(1);
        if members == n {
            return (r, w);
        }
        let majority = |members: usize| members / 2 + 1;
        let scaled = |number: usize| (majority(members) + number).saturating_sub(majority(n)).clamp(1, members);
        let (reading, writing) = (scaled(r), scaled(w));
        let meets = if r + w > n { members + 1 - writing } else { 1 };
        (reading.max(meets), writing)
    }

    /// How many members of a list of this length every read asks at least, and how many at least have each acknowledged write. Where
    /// r or w is more than a majority, a majority is enough for a transaction.
    #[must_use]
    pub fn least_of_list(&self, members: usize) -> (usize, usize) {
        let ((r, w), majority) = (self.of_list(members), members / 2 + 1);
        (r.min(majority), w.min(majority))
    }
}

/// A physical node of the ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// Position in this document, never used by two members of one document.
    pub index: MemberIndex,
    /// Identity of the data directory. A lost volume is a new incarnation and thereby another member.
    pub incarnation: Uuid,
    /// Name for people, such as the pod's name.
    pub name: String,
    /// `host:port` of the peer protocol.
    #[serde(rename = "peer")]
    pub peer_address: String,
    /// `host:port` of the RESP port, for cluster clients.
    #[serde(rename = "client")]
    pub client_address: String,
    /// Failure domain, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Share of the ring relative to the other members; 1 unless nodes are unequal.
    #[serde(default = "document::one", skip_serializing_if = "document::is_one")]
    pub weight: u32,
    /// Whether it is on its way in, in, or on its way out.
    pub state: MemberState,
    /// Whether its data is destroyed for certain: nothing waits for it, and nothing can be copied from it.
    #[serde(default, skip_serializing_if = "document::is_false")]
    pub gone: bool,
}

/// What a member is to the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// Wanted, and not yet in any effective preference list.
    Joining,
    /// Wanted and serving.
    Active,
    /// Not wanted any more; it serves what it still holds until that has moved.
    Leaving,
}

/// Where one partition lives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The effective preference list, clockwise; its head owns the virtual node.
    pub preference: Vec<MemberIndex>,
    /// The second list, while the partition moves.
    pub pending: Option<PendingReplicas>,
    /// Epoch of the document in which both became what they are. So two documents of a ring agree about a partition if
    /// and only if they say the same here; and while it moves, this names the very step of the move.
    pub epoch: u64,
}

/// The other list of a moving partition; writes go to both lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingReplicas {
    /// The list that fills, or the one that retires.
    pub list: Vec<MemberIndex>,
    /// Which of the two.
    pub phase: Phase,
}

/// How far the move of a partition is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The other list is the new one and is still being filled; reads use the old one.
    Filling,
    /// The other list is the old one; reads use the new one.
    Retiring,
}

/// The placement that a rebalance works towards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Target {
    /// Wanted owner of each partition.
    #[serde(serialize_with = "document::put_list", deserialize_with = "document::list")]
    pub owners: Vec<MemberIndex>,
    /// Epoch in which this target was set; names the rebalance.
    pub epoch: u64,
    /// Replica moves (partition, new holder) that stood between the lists and the target when it was set.
    pub replica_moves: u32,
    /// The least number of replica moves that any placement as good as the target would have taken.
    pub replica_moves_min: u32,
}

impl Ring {
    /// Number of partitions Q.
    #[must_use]
    pub fn partition_count(&self) -> Option<PartitionCount> {
        u32::try_from(self.partitions.len()).ok().and_then(|count| PartitionCount::new(count).ok())
    }

    /// Whether a list names a member whose data is gone, so that its replicas have yet to be restored.
    #[must_use]
    pub fn lacks_copies(&self) -> bool {
        self.partitions.iter().any(|placement| placement.preference.iter().any(|&index| self.is_gone(index)))
    }

    /// Whether the data of a member is destroyed.
    #[must_use]
    pub fn is_gone(&self, index: MemberIndex) -> bool {
        self.member(index).is_some_and(|member| member.gone)
    }

    /// The member with this index.
    #[must_use]
    pub fn member(&self, index: MemberIndex) -> Option<&Member> {
        self.members.binary_search_by_key(&index, |member| member.index).ok().map(|at| &self.members[at])
    }

    /// The member with this incarnation.
    #[must_use]
    pub fn member_by_incarnation(&self, incarnation: Uuid) -> Option<&Member> {
        self.members.iter().find(|member| member.incarnation == incarnation)
    }

    /// Owner of each partition: the head of its effective preference list.
    #[must_use]
    pub fn owners(&self) -> Vec<MemberIndex> {
        self.partitions.iter().filter_map(|placement| placement.preference.first().copied()).collect()
    }

    /// How many partitions name this member in either of their lists.
    #[must_use]
    pub fn listed(&self, index: MemberIndex) -> usize {
        self.partitions.iter().filter(|placement| placement.names(index)).count()
    }

    /// Whether a member is leaving and in no list any more. Its data is not used.
    #[must_use]
    pub fn is_released(&self, index: MemberIndex) -> bool {
        self.member(index).is_some_and(|member| member.state == MemberState::Leaving) && self.listed(index) == 0
    }

    /// The zone of a member as a small number, equal for equal zone names; `None` when it has none.
    #[must_use]
    pub fn zone_of(&self, index: MemberIndex) -> Option<u16> {
        let zone = self.member(index)?.zone.as_deref()?;
        let first = self.members.iter().position(|member| member.zone.as_deref() == Some(zone))?;
        u16::try_from(first).ok()
    }
}

impl Placement {
    /// Whether the member is in either list.
    #[must_use]
    pub fn names(&self, index: MemberIndex) -> bool {
        self.preference.contains(&index)
            || self.pending.as_ref().is_some_and(|pending| pending.list.contains(&index))
    }

    /// Whether the member has what was written to the partition, or had the chance to: one that is still being filled has not.
    #[must_use]
    pub fn serves(&self, index: MemberIndex) -> bool {
        let retires =
            |pending: &PendingReplicas| pending.phase == Phase::Retiring && pending.list.contains(&index);
        self.preference.contains(&index) || self.pending.as_ref().is_some_and(retires)
    }

    /// Every member of either list, each once, the effective list first.
    #[must_use]
    pub fn holders(&self) -> Vec<MemberIndex> {
        let mut holders = self.preference.clone();
        if let Some(pending) = &self.pending {
            holders.extend(pending.list.iter().copied().filter(|index| !self.preference.contains(index)));
        }
        holders
    }

    /// Whether the other list may only serve reads once this member has said that it has what it needs: it is new, and
    /// has to copy the partition; or the list gets shorter, so that of the w members that have a write too few may stay.
    /// Then members that stay compare with the others first. (Where as many come as go this is not needed: each newcomer
    /// has met enough of the old list to have the write in the place of one that goes.)
    #[must_use]
    pub fn is_to_sync(&self, index: MemberIndex) -> bool {
        let filling = self.pending.as_ref().filter(|pending| pending.phase == Phase::Filling);
        filling.is_some_and(|pending| {
            let shorter = pending.list.len() < self.preference.len();
            pending.list.contains(&index) && (shorter || !self.preference.contains(&index))
        })
    }
}

/// Whether two lists of distinct members name the same members.
#[must_use]
pub fn same_set(a: &[MemberIndex], b: &[MemberIndex]) -> bool {
    a.len() == b.len() && a.iter().all(|index| b.contains(index))
}
