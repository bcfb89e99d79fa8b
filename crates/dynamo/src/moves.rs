//! Partition moves: transitions from the current preference lists to the desired ones. The operator publishes each step as a new
//! version of the ring *document*, whose version number is the *epoch*.
//!
//! A partition moves from list A to list B in three steps, modelled on Raft's joint configurations and Riak's handoff: *filling*
//! (writes go to both lists, reads use A, and the new members of B copy the data), *retiring* (reads use B, and writes still go
//! to both), and *done*. [`advance`] compares the document with the desired ring and the nodes' reports, and returns either the next
//! document or the reasons to wait. [`advance`] is stateless, so the desired ring may change at any time: each step starts from the
//! current lists.

mod advance;
mod membership;
mod progress;
mod proof;
mod sizes;
mod waves;

pub use advance::advance;
pub use membership::{create_ring, needs_new_target, target_lists};
pub use progress::{Progress, progress, target_replicas};
pub use proof::{RemovalBlocker, RemovalReport, check_removable};
pub use sizes::PartitionSizes;

use crate::preference::MemberIndex;
use crate::ring::{COPY_BYTES_PER_SECOND, Member, Policy, Quorums, Ring};
use crate::token::PartitionCount;
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// The desired state of the ring: which members should store the data, and with how many replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredRing {
    /// Number of partitions. An existing ring with fewer partitions is split once no move is in progress. Partitions are never
    /// merged.
    pub partitions: PartitionCount,
    /// Replication factor and default quorums.
    pub quorums: Quorums,
    /// The members that should hold data. All others in the document are leaving.
    pub members: Vec<DesiredMember>,
    /// Each node's rate limit for copying, in bytes per second. It applies separately to sending and receiving.
    pub copy_bytes_per_second: u64,
    /// Whether client writes are refused, and how keys are evicted.
    pub policy: Policy,
    /// The [incarnations](DesiredMember::incarnation) of members that no longer exist: either the pod was removed after
    /// [`check_removable`] allowed it, or the volume was destroyed. Such a member is removed from the document as soon as it is in no
    /// preference list.
    pub gone: BTreeSet<Uuid>,
}

/// One member that should hold data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredMember {
    /// The incarnation, as the node itself reported it.
    pub incarnation: Uuid,
    /// Human-readable name.
    pub name: String,
    /// `host:port` of the peer protocol.
    pub peer_address: String,
    /// `host:port` of the RESP port.
    pub client_address: String,
    /// The zone, if replicas are spread over zones.
    pub zone: Option<String>,
    /// The host, if replicas are spread over hosts.
    pub host: Option<String>,
    /// Share of the ring relative to the other members.
    pub weight: u32,
}

impl Default for DesiredRing {
    /// The minimum number of partitions, and no members.
    fn default() -> Self {
        Self {
            partitions: PartitionCount::default(),
            quorums: Quorums::default(),
            members: Vec::new(),
            copy_bytes_per_second: COPY_BYTES_PER_SECOND,
            policy: Policy::default(),
            gone: BTreeSet::new(),
        }
    }
}

impl Default for DesiredMember {
    /// A member with no name or addresses.
    fn default() -> Self {
        let Member { incarnation, name, peer_address, client_address, zone, host, weight, .. } = Member::default();
        Self { incarnation, name, peer_address, client_address, zone, host, weight }
    }
}

/// The current status report of one node. A node that did not respond has no report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Epoch that the node has installed.
    pub epoch: u64,
    /// Moves for which the node has finished copying, as (partition, epoch in which the partition started filling).
    pub synced: BTreeSet<(u32, u64)>,
    /// Members that the node cannot reach now.
    pub unreachable: BTreeSet<Uuid>,
    /// The error from the node's last attempt to copy a partition, unless a later attempt succeeded.
    pub copy_error: Option<String>,
    /// The partitions that the node has failed to copy, and is retrying.
    pub stalled: BTreeSet<u32>,
    /// How fast the node has recently copied partitions, if it has.
    pub synced_bytes_per_second: Option<u64>,
    /// The total size of the partitions that the node serves.
    pub serving_bytes: u64,
    /// The size of each partition, or zero if the node does not serve it.
    pub partition_bytes: Vec<u64>,
}

impl Report {
    /// Returns whether the node has finished copying `partition` for the move that started filling in `placement_epoch`.
    fn has_synced(&self, partition: usize, placement_epoch: u64) -> bool {
        u32::try_from(partition).is_ok_and(|partition| self.synced.contains(&(partition, placement_epoch)))
    }
}

/// Reports by incarnation.
pub type Reports = BTreeMap<Uuid, Report>;

/// Returns the report of a member, if it has responded.
fn report_of<'a>(ring: &Ring, reports: &'a Reports, index: MemberIndex) -> Option<&'a Report> {
    reports.get(&ring.member(index)?.incarnation)
}

/// Result of [`advance`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Publish this document. Its epoch is the current one plus one.
    Publish(Box<Ring>, Change),
    /// Nothing can be published until one of these reasons is resolved.
    Wait(Vec<Reason>),
    /// The lists are as desired, and no move is in progress.
    Settled,
}

/// The transition of one partition in a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    Stay,
    /// The list has the same members in a different order, so no data moves.
    Reorder,
    /// Starts filling the desired list.
    Start,
    /// Cancels the move, because the serving list is already the desired one.
    Cancel,
    /// Discards the filling list, and starts filling the desired list instead.
    Redirect,
    /// Swaps the serving and the retiring list. Nothing has to be copied, because both have received every write since
    /// `SwitchReads`. Neither list is dropped while a node may still read from it.
    Reverse,
    /// The filled list starts serving, and the old list starts retiring.
    SwitchReads,
    /// Drops the retiring list.
    Done,
}

/// A summary of the changes in a published document.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Change {
    /// Number of members that started to leave.
    pub leaving: usize,
    /// Whether the *target* was recomputed. The target assigns each partition an owner, from which its desired list is derived.
    pub retargeted: bool,
    /// The ring's previous data level, if the level was raised.
    pub raised_from_level: Option<u32>,
    /// Whether every partition was split.
    pub split: bool,
    /// Number of moves that started filling.
    pub started: usize,
    /// Number of moves that were cancelled, reversed or redirected to another list.
    pub redirected: usize,
    /// Number of moves whose new list now serves reads (retiring).
    pub switched: usize,
    /// Number of moves that completed.
    pub done: usize,
}

/// The reason why a move cannot proceed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// The member is due to receive partitions, but not all responding nodes have connected to it yet.
    Connecting {
        /// Name of the member.
        member: String,
        /// Number of partitions that are waiting for the member.
        partitions: usize,
    },
    /// The member is still copying partitions.
    Copying {
        /// Name of the member.
        member: String,
        /// Number of partitions that the member has not reported as synced.
        partitions: usize,
        /// Whether the member responded to the status request.
        is_responding: bool,
        /// The copy error that the member reports, if any.
        error: Option<String>,
    },
    /// The member has not yet installed the epoch in which reads switched to the new lists.
    Acknowledging {
        /// Name of the member.
        member: String,
        /// The epoch that the member must install.
        epoch: u64,
    },
    /// Reads might still use the old lists, because too few members of those lists have confirmed the switch to the new lists.
    OldListsUnreachable {
        /// Number of partitions that are blocked.
        partitions: usize,
    },
}

impl std::fmt::Display for Reason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Connecting { member, partitions } => {
                write!(
                    f,
                    "{member} is not yet reachable from all nodes; {partitions} partitions are waiting to move to it"
                )
            }
            Self::Copying { member, partitions, is_responding: true, error: None } => {
                write!(f, "{member} is copying {partitions} partitions")
            }
            Self::Copying { member, partitions, is_responding: true, error: Some(error) } => {
                write!(f, "{member} is copying {partitions} partitions but is blocked: {error}")
            }
            Self::Copying { member, partitions, is_responding: false, .. } => {
                write!(f, "{member} has {partitions} partitions to copy and is not responding")
            }
            Self::Acknowledging { member, epoch } => {
                write!(f, "{member} has not installed ring epoch {epoch} yet")
            }
            Self::OldListsUnreachable { partitions } => {
                write!(f, "too few old replicas of {partitions} partitions are reachable to complete the move")
            }
        }
    }
}

/// The reason why no next document can be computed. The ring is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MoveError {
    /// The replication factor is zero.
    #[error("the replication factor is zero; it must be at least 1")]
    NoReplicas,
    /// There are fewer members than replicas of each key.
    #[error("{members} members cannot hold {n} replicas of each key; at least {n} are needed")]
    TooFewMembers {
        /// Number of desired members.
        members: usize,
        /// Replication factor.
        n: u8,
    },
    /// Two desired members have the same incarnation.
    #[error("incarnation {0} is requested twice")]
    DuplicateIncarnation(Uuid),
    /// The document is full: member indices are 16 bits wide.
    #[error("the ring has no free index for another member")]
    NoFreeIndex,
}
