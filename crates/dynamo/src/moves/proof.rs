//! Decides whether a node can be removed from the ring. The node itself must report, at the current ring epoch, that it has no
//! partitions and no hints left.

use crate::ring::Ring;
use uuid::Uuid;

/// The report of a node that is to be removed. There is a report only if the node has responded, so an error or a timeout
/// never allows a removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemovalReport {
    /// The cluster that the node belongs to.
    pub cluster: Uuid,
    /// The ID of the node's data directory.
    pub incarnation: Uuid,
    /// The epoch of the ring that the node has installed.
    pub epoch: u64,
    /// Number of partitions that *list* the node at that epoch. A partition lists its replicas and, while it moves, both its old and
    /// its new replicas.
    pub assigned_partitions: u32,
    /// Number of hints that the node stores for other members.
    pub hints: u64,
    /// Number of partitions that do not list the node, but whose data it must still hand off.
    pub leftover_partitions: u32,
}

/// Why a node cannot be removed yet.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum RemovalBlocker {
    /// There is no report.
    #[error("its node is not responding")]
    NoAnswer,
    /// The report came from a node of another cluster.
    #[error("its node belongs to another cluster")]
    OtherCluster,
    /// The report came from a node with a different data directory.
    #[error("its node is running with a different volume")]
    OtherIncarnation,
    /// The node has not installed the current ring.
    #[error("it is at ring epoch {installed}, not {current}")]
    Behind {
        /// The epoch that the node has installed.
        installed: u64,
        /// The current epoch.
        current: u64,
    },
    /// Some partitions still list the node.
    #[error("{partitions} partitions are still assigned to it")]
    StillAssigned {
        /// Number of partitions that list the node.
        partitions: usize,
    },
    /// The node stores hints for other members.
    #[error("it still holds {hints} hints for other nodes")]
    Hints {
        /// Number of hints.
        hints: u64,
    },
    /// The node has data that it must still hand off.
    #[error("it is still handing off {partitions} partitions")]
    Leftover {
        /// Number of partitions to hand off.
        partitions: u32,
    },
}

/// Checks whether `report` proves that a member can be removed from `ring`. `incarnation` is the ID of that member's data directory.
///
/// # Errors
/// Fails with the first reason why the member cannot be removed.
pub fn check_removable(ring: &Ring, incarnation: Uuid, report: &RemovalReport) -> Result<(), RemovalBlocker> {
    if report.cluster != ring.cluster {
        return Err(RemovalBlocker::OtherCluster);
    }
    if report.incarnation != incarnation {
        return Err(RemovalBlocker::OtherIncarnation);
    }
    if report.epoch != ring.epoch {
        return Err(RemovalBlocker::Behind { installed: report.epoch, current: ring.epoch });
    }
    let listed =
        ring.member_by_incarnation(incarnation).map_or(0, |member| ring.assigned_partitions(member.index));
    let partitions = listed.max(report.assigned_partitions as usize);
    if partitions > 0 {
        return Err(RemovalBlocker::StillAssigned { partitions });
    }
    if report.hints > 0 {
        return Err(RemovalBlocker::Hints { hints: report.hints });
    }
    if report.leftover_partitions > 0 {
        return Err(RemovalBlocker::Leftover { partitions: report.leftover_partitions });
    }
    Ok(())
}
