//! Proof that a node can be removed: its own report, at the current epoch, that nothing depends on it any more.

use crate::ring::Ring;
use uuid::Uuid;

/// The report of a node that is to be removed. It exists only if the node has responded: an error, a timeout or an unreachable
/// node proves nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The cluster that the node belongs to.
    pub cluster: Uuid,
    /// Identity of its data directory.
    pub incarnation: Uuid,
    /// The epoch that the node has installed.
    pub epoch: u64,
    /// Number of partitions that have the node in either list, at that epoch.
    pub listed_partitions: u32,
    /// Number of hints that the node stores for other members.
    pub hints: u64,
    /// Number of partitions for which the node has data without being in a list. It must still hand them off.
    pub leftover_partitions: u32,
}

/// Why a node cannot be removed yet.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum NotYet {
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
    /// The node is still in preference lists.
    #[error("{partitions} partitions are still assigned to it")]
    Listed {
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

/// Checks whether the report `says` proves that the member of `ring` with this incarnation can be removed.
///
/// # Errors
/// Fails with the first reason why it cannot be removed.
pub fn may_go(ring: &Ring, incarnation: Uuid, says: &Certificate) -> Result<(), NotYet> {
    if says.cluster != ring.cluster {
        return Err(NotYet::OtherCluster);
    }
    if says.incarnation != incarnation {
        return Err(NotYet::OtherIncarnation);
    }
    if says.epoch != ring.epoch {
        return Err(NotYet::Behind { installed: says.epoch, current: ring.epoch });
    }
    let named = ring.member_by_incarnation(incarnation).map_or(0, |member| ring.listed(member.index));
    let partitions = named.max(says.listed_partitions as usize);
    if partitions > 0 {
        return Err(NotYet::Listed { partitions });
    }
    if says.hints > 0 {
        return Err(NotYet::Hints { hints: says.hints });
    }
    if says.leftover_partitions > 0 {
        return Err(NotYet::Leftover { partitions: says.leftover_partitions });
    }
    Ok(())
}
