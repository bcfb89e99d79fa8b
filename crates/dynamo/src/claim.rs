//! The claim algorithm assigns an *owner*, the first member of the preference list, to each partition. It achieves the best balance
//! that whole partitions allow, and moves as few partitions as that balance permits. Below, n is the replication factor.
//!
//! Consistent hashing (Karger et al., STOC 1997) bounds movement only on average, and needs many random tokens for balance. Jump
//! hash (Lamping and Veach 2014) is exact, but can only grow and shrink at one end. With equal partitions and an explicit
//! assignment (Dynamo, `DeCandia` et al., SOSP 2007, §4.2 and strategy 3 of §6.2), balance and movement can both be exact for any
//! change. The assignment can also keep the replicas of neighbouring partitions apart, as Riak's claim functions v3 and v4 do.
//! Starting from any assignment, the claim guarantees:
//!
//! * *Balance.* Every member owns its fair share of partitions, rounded down or up. With equal weights, and with no zones or equal
//!   zones, the share is the number of partitions divided by the number of members. In general, it is derived from the member's fair
//!   share of *replicas*. The share of replicas is proportional to the member's weight, with two constraints: no member stores a
//!   partition twice, and every preference list is spread over the zones (see [`crate::preference`]). Each member of a small zone
//!   therefore gets a larger share.
//! * *Movement.* The number of partitions that change owner is the minimum for this balance: the sum of the members' shortfalls from
//!   their shares. Shares are rounded so as to minimise this sum. A joining member takes its share from the existing members, and no
//!   other partition changes owner. When a member leaves, only its partitions move.
//! * *Spacing.* Subject to balance and movement, any n consecutive partitions have n distinct owners, in as many zones as possible.
//!   A preference list is then simply the next n owners, and replicas are as balanced as owners. The claim may find no such
//!   arrangement, for example after a scale-in to n or n + 1 members. Some preference lists then have to skip owners, and the claim
//!   minimises first the replica moves and then the load imbalance.
//! * *Headroom.* Among otherwise equal arrangements, the claim prefers those that make the next membership change easy: any n + 1
//!   consecutive owners are distinct or, in small clusters, no two members are always neighbours.
//!
//! The claim is deterministic across machines: it uses no clock and no hash map, and its random numbers have constant seeds.

mod assign;
mod crowding;
mod layout;
mod matching;
mod movement;
mod optimize;
mod problem;
mod sequence;
mod shares;
mod steal;

use crate::preference::{Location, MemberIndex, Zone};
use layout::Layout;
use problem::Problem;

/// A member to which partitions may be assigned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The member's index in the ring.
    pub index: MemberIndex,
    /// Share of the data relative to the other members; at least 1. Equal members all have weight 1.
    pub weight: u32,
    /// The member's zone, if known.
    pub zone: Zone,
    /// The member's host, if known.
    pub host: Option<u16>,
}

impl Candidate {
    fn location(&self) -> Location {
        Location { zone: self.zone, host: self.host }
    }
}

/// The new owners, with measures of the assignment's quality.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// Owner of each partition.
    pub owners: Vec<MemberIndex>,
    /// Number of partitions that change owner, including those that had no owner.
    pub owner_changes: usize,
    /// Lower bound on `owner_changes` for any equally balanced assignment. The claim always reaches it, so it equals `owner_changes`.
    pub owner_changes_min: usize,
    /// Number of partition copies to make: one for each member that enters a preference list. Removing a member from a list costs
    /// nothing.
    pub replica_moves: usize,
    /// Lower bound on `replica_moves` for any equally balanced placement. It is the baseline for the amount of data that a
    /// scale operation moves.
    pub replica_moves_min: usize,
    /// Number of partitions whose preference list is not simply the next n owners, because those owners are not distinct or are
    /// not spread over as many zones as possible.
    pub spacing_violations: usize,
}

/// Maximum number of random seeds to try, each of which yields one arrangement. The search stops early if an arrangement is perfect,
/// or is no better than the previous arrangement.
const SEEDS: u64 = 4;

/// Assigns partitions to `members`, starting from the current preference lists.
///
/// `lists` has the current list of each partition, owner first. An empty list means that the partition is unassigned, as in a new
/// ring. Listed members that are not in `members` are leaving. Any lists are valid input, including those of an interrupted
/// rebalance. Where there is a choice, members that are already in a list are preferred.
///
/// Requires at least one member, no duplicate members, non-zero weights, and n of at least 1. With fewer than n members, every
/// list contains all of them.
#[must_use]
pub fn claim(lists: &[Vec<MemberIndex>], members: &[Candidate], n: usize) -> Claim {
    let problem = Problem::new(lists, members, n);
    let mut best = arrange(&problem, /* first_seed */ 0);
    for seed in 1..SEEDS {
        // Stop if the arrangement is perfect: its cost, a weighted sum of defects such as spacing violations, is zero. Also stop if no
        // partition has to change owner, because all seeds then give the same arrangement.
        if best.cost() == 0 || problem.owner_changes_min == 0 {
            break;
        }
        let layout = arrange(&problem, seed);
        if best.cost() <= layout.cost() {
            break;
        }
        best = layout;
    }
    let owner_changes = best.owners().iter().zip(&problem.old).filter(|(new, old)| new != old).count();
    Claim {
        owners: best.owners().iter().map(|&position| problem.members[position as usize].index).collect(),
        owner_changes,
        owner_changes_min: problem.owner_changes_min,
        replica_moves: best.replica_moves(),
        replica_moves_min: problem.replica_moves_min,
        spacing_violations: best.violated().len(),
    }
}

/// Computes a balanced assignment, and then improves its spacing and headroom.
fn arrange(problem: &Problem, seed: u64) -> Layout<'_> {
    let mut layout = Layout::new(problem, assign::assign(problem, seed));
    optimize::optimize(&mut layout, seed);
    layout
}
