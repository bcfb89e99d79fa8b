//! The ring document: the nodes' only source of placement information.
//!
//! The document is small, self-contained, and versioned by its [epoch](Ring::epoch). The operator publishes it, and nodes persist
//! it and forward it to each other. The highest epoch wins.
//!
//! The key space is divided into equal *partitions*. Each has a *serving list*: the preference list of the members that replicate it.
//! While a partition moves, it also has a *pending list*. At first the pending list is the new one, which is *filling* (copying the
//! data). Then the lists swap roles, and the pending list is the old one, which is *retiring*.

mod document;
mod view;

pub use document::{DocumentError, from_json, to_json};
pub use view::RingView;

use crate::preference::{Location, MemberIndex};
use crate::token::{HashKey, PartitionCount};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Default for [`Ring::copy_bytes_per_second`].
pub const COPY_BYTES_PER_SECOND: u64 = 64 << 20;

/// The data level at which this release runs. Nodes open the data of earlier levels, but serve only under a ring of this level.
pub const DATA_LEVEL: u32 = 6;

/// One version of the placement of a cluster's partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ring {
    /// UID of the `KeyValueCluster`; a node refuses another cluster's ring.
    pub cluster: Uuid,
    /// Version of this document. It increases by one with each published change, and a node refuses an older one.
    pub epoch: u64,
    /// The data level: [`DATA_LEVEL`], or a lower one in a ring that has not been upgraded yet. It never decreases.
    pub level: u32,
    /// Replication factor and default quorums.
    pub quorums: Quorums,
    /// Maximum rate at which each node copies partition data. The limit applies separately to sending and to receiving.
    pub copy_bytes_per_second: u64,
    /// The policy for client writes.
    pub policy: Policy,
    /// Key of the `SipHash` that spreads keys inside a hash slot.
    pub hash_key: HashKey,
    /// All members, including leaving ones, by ascending [`Member::index`].
    pub members: Vec<Member>,
    /// The placement of each partition. The number of partitions is a power of two between 16 and 16384.
    pub partitions: Vec<Placement>,
    /// The target placement, while a rebalance is in progress.
    pub target: Option<Target>,
}

/// Replication factor n and the default quorums of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quorums {
    /// Replication factor: how many distinct members hold each item.
    pub n: u8,
    /// Number of replicas that a read queries.
    pub r: u8,
    /// Number of replicas that must store a write durably before it is acknowledged.
    pub w: u8,
    /// Whether a durable hint on a fallback may substitute for an unreachable replica (sloppy quorum).
    pub sloppy: bool,
}

/// The policy for client writes. It is in the document so that a change reaches all nodes without a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// Whether client writes are refused, as in a standby cluster, which only restores another cluster's backups. Restores may write.
    #[serde(default, skip_serializing_if = "document::is_false")]
    pub read_only: bool,
    /// How nodes free space for writes. `None`: writes are refused when the disks are full.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub eviction: Option<Eviction>,
    /// Whether nodes log the names of changed keys, for a continuous archive.
    #[serde(default, skip_serializing_if = "document::is_false")]
    pub key_log: bool,
}

/// When nodes evict keys, and which.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Eviction {
    /// Which keys are evicted first.
    pub order: EvictionOrder,
    /// The maximum share of a node's usable disk space that live data may occupy.
    pub threshold_percent: u8,
    /// The size of a node's volume. It caps the usable disk space, because several volumes may share a larger file system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_bytes: Option<u64>,
}

/// Which keys are evicted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EvictionOrder {
    /// Only keys with an expiry are evicted, starting with those that expire soonest.
    VolatileTtl,
    /// Any key may be evicted, starting with the least recently modified.
    AllkeysLrm,
    /// Only keys with an expiry are evicted, starting with the least recently read or modified.
    VolatileLru,
    /// Any key may be evicted, starting with the least recently read or modified.
    AllkeysLru,
}

impl Eviction {
    /// The default threshold. The remaining space lets garbage accumulate, so that compaction has to run less often.
    pub const THRESHOLD_PERCENT_DEFAULT: u8 = 70;
    /// The highest threshold. Beyond it, compaction would rewrite each byte many times to keep up.
    pub const THRESHOLD_PERCENT_MAX: u8 = 80;
}

impl EvictionOrder {
    /// The accepted values of Redis's `maxmemory-policy`. The LFU names are aliases of the LRU orders.
    pub const NAMES: [(&str, Self); 6] = [
        ("volatile-ttl", Self::VolatileTtl),
        ("allkeys-lrm", Self::AllkeysLrm),
        ("volatile-lru", Self::VolatileLru),
        ("allkeys-lru", Self::AllkeysLru),
        ("volatile-lfu", Self::VolatileLru),
        ("allkeys-lfu", Self::AllkeysLru),
    ];

    /// Returns the order for one of the [names](Self::NAMES).
    #[must_use]
    pub fn from_name(name: &[u8]) -> Option<Self> {
        Self::NAMES.into_iter().find(|(known, _)| known.as_bytes() == name).map(|(_, order)| order)
    }

    /// The value of `maxmemory-policy` in Redis.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize].0
    }

    /// Whether the order depends on when keys were read.
    #[must_use]
    pub fn is_lru(self) -> bool {
        matches!(self, Self::VolatileLru | Self::AllkeysLru)
    }
}

impl Default for Ring {
    /// A ring with no members or partitions.
    fn default() -> Self {
        Self {
            cluster: Uuid::nil(),
            epoch: 1,
            level: DATA_LEVEL,
            quorums: Quorums::default(),
            copy_bytes_per_second: COPY_BYTES_PER_SECOND,
            policy: Policy::default(),
            hash_key: HashKey([0; 16]),
            members: Vec::new(),
            partitions: Vec::new(),
            target: None,
        }
    }
}

impl Default for Quorums {
    /// Three replicas, with majority quorums.
    fn default() -> Self {
        Self { n: 3, r: 2, w: 2, sloppy: true }
    }
}

impl Default for Member {
    /// A member with no name or addresses.
    fn default() -> Self {
        Self {
            index: MemberIndex(0),
            incarnation: Uuid::nil(),
            name: String::new(),
            peer_address: String::new(),
            client_address: String::new(),
            zone: None,
            host: None,
            weight: 1,
            state: MemberState::Active,
            gone: false,
        }
    }
}

impl Quorums {
    /// Returns the read and write quorum for a preference list of this length.
    ///
    /// While n changes, some lists have the old length and others the new one. A quorum that is k more (or less) than a majority
    /// of n becomes k more (or less) than a majority of the list. If `r + w > n`, the read quorum is raised if necessary to overlap
    /// the write quorum, so that reads still see the last write.
    ///
    /// ```
    /// # use dynamo::ring::Quorums;
    /// let quorums = Quorums { n: 5, r: 3, w: 3, sloppy: true };
    /// assert_eq!(quorums.for_list(5), (3, 3));
    /// assert_eq!(quorums.for_list(3), (2, 2));
    /// ```
    #[must_use]
    pub fn for_list(&self, members: usize) -> (usize, usize) {
        let n = usize::from(self.n);
        let r = usize::from(self.r);
        let w = usize::from(self.w);
        let members = members.max(1);
        if members == n {
            return (r, w);
        }
        let majority = |members: usize| members / 2 + 1;
        let scaled = |number: usize| (majority(members) + number).saturating_sub(majority(n)).clamp(1, members);
        let (reading, writing) = (scaled(r), scaled(w));
        let reading_min = if r + w > n { members + 1 - writing } else { 1 };
        (reading.max(reading_min), writing)
    }

    /// Returns how many replicas of a key may be down, while the others serve reads, plain writes and transactions.
    #[must_use]
    pub fn tolerated_failures(&self) -> usize {
        self.n.saturating_sub(self.r.max(self.w).max(self.n / 2 + 1)).into()
    }

    /// Returns the smallest read and write quorum that any operation uses on a list of this length. Transactions need only a
    /// majority, even if r or w is larger.
    #[must_use]
    pub fn min_for_list(&self, members: usize) -> (usize, usize) {
        let (r, w) = self.for_list(members);
        let majority = members / 2 + 1;
        (r.min(majority), w.min(majority))
    }
}

/// A node of the ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// The member's number, which is unique within a document.
    pub index: MemberIndex,
    /// Identity of the data directory. A node that loses its volume gets a new incarnation, and so becomes a different member.
    pub incarnation: Uuid,
    /// Human-readable name, such as the pod's name.
    pub name: String,
    /// `host:port` of the peer protocol.
    #[serde(rename = "peer")]
    pub peer_address: String,
    /// `host:port` of the RESP port, for cluster clients.
    #[serde(rename = "client")]
    pub client_address: String,
    /// The zone, if replicas are spread over zones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The host that the member had when partitions were last assigned, if replicas are spread over hosts. The document stores it
    /// in `zone`.
    #[serde(skip)]
    pub host: Option<String>,
    /// Share of the ring relative to the other members; 1 unless nodes are unequal.
    #[serde(default = "document::one", skip_serializing_if = "document::is_one")]
    pub weight: u32,
    /// Whether the member is joining, active or leaving.
    pub state: MemberState,
    /// Whether the member's data is known to be destroyed. No operation waits for such a member or copies from it.
    #[serde(default, skip_serializing_if = "document::is_false")]
    pub gone: bool,
}

/// The lifecycle state of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// Added to the ring, but not yet in any serving list.
    Joining,
    /// Serving, and meant to stay in the ring.
    Active,
    /// Being removed from the ring. The member serves its remaining partitions until they have moved.
    Leaving,
}

/// The replicas of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The serving list, in clockwise order. Its first member is the partition's *owner*.
    pub preference: Vec<MemberIndex>,
    /// The pending list, while the partition moves.
    pub pending: Option<PendingReplicas>,
    /// The placement epoch: the ring epoch in which either list last changed. Two versions of the ring document agree about a
    /// partition if and only if this number is equal in both. Each phase of a move therefore has its own placement epoch.
    pub epoch: u64,
}

/// The pending list of a moving partition. Writes go to both the serving and the pending list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingReplicas {
    /// The new list while it is filling, or the old list while it is retiring.
    pub list: Vec<MemberIndex>,
    /// Whether `list` is filling or retiring.
    pub phase: Phase,
}

/// The phase of a partition's move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The pending list is the new one, and is still copying data. Reads use the old list.
    Filling,
    /// The pending list is the old one. Reads use the new list.
    Retiring,
}

/// The placement that a rebalance works towards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Target {
    /// Desired owner of each partition.
    #[serde(serialize_with = "document::put_list", deserialize_with = "document::list")]
    pub owners: Vec<MemberIndex>,
    /// The epoch in which this target was set, which identifies the rebalance.
    pub epoch: u64,
    /// Total number of replica moves in the rebalance, as counted when the target was set. A move copies one partition to one member.
    pub replica_moves: u32,
    /// Lower bound on the number of replica moves needed to reach any placement that is as well balanced as the target.
    pub replica_moves_min: u32,
}

impl Ring {
    /// Returns the number of partitions, or `None` if it is invalid.
    #[must_use]
    pub fn partition_count(&self) -> Option<PartitionCount> {
        u32::try_from(self.partitions.len()).ok().and_then(|count| PartitionCount::new(count).ok())
    }

    /// Returns whether a serving list contains a member whose data is destroyed, so that some replicas must still be rebuilt.
    #[must_use]
    pub fn has_lost_replicas(&self) -> bool {
        self.partitions.iter().any(|placement| self.lost_replicas(placement) > 0)
    }

    /// Returns the number of members in a serving list whose data is destroyed.
    #[must_use]
    pub fn lost_replicas(&self, placement: &Placement) -> usize {
        placement.preference.iter().filter(|&&index| self.is_gone(index)).count()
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

    /// Returns the owner of each partition: the first member of its serving list.
    #[must_use]
    pub fn owners(&self) -> Vec<MemberIndex> {
        self.partitions.iter().filter_map(|placement| placement.preference.first().copied()).collect()
    }

    /// Returns the number of partitions that have this member in either list.
    #[must_use]
    pub fn assigned_partitions(&self, index: MemberIndex) -> usize {
        self.partitions.iter().filter(|placement| placement.contains(index)).count()
    }

    /// Returns whether the member is leaving and no longer in any list, so that its data is unused.
    #[must_use]
    pub fn is_released(&self, index: MemberIndex) -> bool {
        self.member(index).is_some_and(|member| member.state == MemberState::Leaving)
            && self.assigned_partitions(index) == 0
    }

    /// The zone and the host of a member as small numbers, which are equal for equal names.
    #[must_use]
    pub fn location_of(&self, index: MemberIndex) -> Location {
        let number = |name_of: fn(&Member) -> Option<&String>| {
            let name = name_of(self.member(index)?)?;
            u16::try_from(self.members.iter().position(|member| name_of(member) == Some(name))?).ok()
        };
        Location { zone: number(|member| member.zone.as_ref()), host: number(|member| member.host.as_ref()) }
    }
}

impl Member {
    /// Returns the ID by which leases and version vectors name the member: the low 64 bits of its incarnation.
    #[must_use]
    pub fn node_id(&self) -> u64 {
        self.incarnation.as_u64_pair().1
    }
}

impl Placement {
    /// Whether the member is in either list.
    #[must_use]
    pub fn contains(&self, index: MemberIndex) -> bool {
        self.preference.contains(&index)
            || self.pending.as_ref().is_some_and(|pending| pending.list.contains(&index))
    }

    /// Returns whether the member is in the serving or the retiring list, and so is expected to have the partition's data.
    /// Returns `false` for a member that is only in a filling list.
    #[must_use]
    pub fn serves(&self, index: MemberIndex) -> bool {
        let is_retiring =
            |pending: &PendingReplicas| pending.phase == Phase::Retiring && pending.list.contains(&index);
        self.preference.contains(&index) || self.pending.as_ref().is_some_and(is_retiring)
    }

    /// Returns the distinct members of both lists, starting with the serving list.
    #[must_use]
    pub fn replicas(&self) -> Vec<MemberIndex> {
        let mut replicas = self.preference.clone();
        if let Some(pending) = &self.pending {
            replicas.extend(pending.list.iter().copied().filter(|index| !self.preference.contains(index)));
        }
        replicas
    }

    /// Returns whether this member must report the partition as synced before the filling list may serve reads.
    ///
    /// A member that is new to the partition must always sync, to copy the data. A member of both lists must sync only if the new list
    /// is shorter. The reason is that a write may be stored on only w members of the old list, and too few of them might be in the
    /// shorter list. If the list does not shrink, each departing member is replaced by a new member, which copies from enough old
    /// members to get every write.
    #[must_use]
    pub fn must_sync(&self, index: MemberIndex) -> bool {
        let filling = self.pending.as_ref().filter(|pending| pending.phase == Phase::Filling);
        filling.is_some_and(|pending| must_sync(&self.preference, &pending.list, index))
    }
}

/// Like [`Placement::must_sync`], for any move from the list `serving` to the list `filling`.
pub(crate) fn must_sync(serving: &[MemberIndex], filling: &[MemberIndex], index: MemberIndex) -> bool {
    filling.contains(&index) && (filling.len() < serving.len() || !serving.contains(&index))
}

/// Returns whether two lists without duplicates contain the same members.
#[must_use]
pub fn same_set(a: &[MemberIndex], b: &[MemberIndex]) -> bool {
    a.len() == b.len() && a.iter().all(|index| b.contains(index))
}
