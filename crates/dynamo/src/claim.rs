//! The claim algorithm: assigns an owner to each partition, with the best balance that whole partitions allow and the minimum
//! movement for that balance.
//!
//! Consistent hashing (Karger et al., STOC 1997) bounds movement only on average, and needs many random tokens for balance. Jump
//! hash (Lamping and Veach 2014) is exact, but can only grow and shrink at one end. With equal partitions and an explicit
//! assignment (Dynamo, `DeCandia` et al., SOSP 2007, §4.2 and strategy 3 of §6.2), balance and movement can both be exact for any
//! change. The assignment can also keep the replicas of neighbouring partitions apart, as Riak's claim functions v3 and v4 do.
//! Starting from any assignment, the claim guarantees:
//!
//! * *Balance.* Every member owns its fair share of partitions, rounded down or up. That share is derived from the fair share of
//!   *replicas*, which is proportional to weight, with two constraints: no member stores a partition twice, and every preference
//!   list is spread over the zones (see [`crate::preference`]). The members of a small zone therefore get more each. With equal
//!   weights, and with no zones or equal zones, each of S members owns ⌊Q/S⌋ or ⌈Q/S⌉ partitions.
//! * *Movement.* The number of partitions that change owner is the minimum for this balance. It equals the members' total
//!   deficit, and shares are rounded so as to minimise that deficit. A joining member takes its share from the others, and no
//!   other partition changes owner. When a member leaves, only its partitions move.
//! * *Spacing.* Subject to the above, any n consecutive partitions have n distinct owners, in as many zones as possible, if such
//!   an arrangement can be found. A preference list is then simply the next n owners, and replicas are as balanced as owners.
//!   This may be impossible after a scale-in to n or n + 1 members. Preference lists then skip partitions, and the claim
//!   minimises first the replica moves and then the load imbalance.
//! * *Headroom.* Among otherwise equal arrangements, the claim prefers those that make the next change easy: n + 1 distinct
//!   owners in a row or, in small clusters, no two members that are always neighbours.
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

use crate::preference::{MemberIndex, Zone};
use layout::Layout;
use problem::Problem;

/// A member to which partitions may be assigned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The member's index in the ring document.
    pub index: MemberIndex,
    /// Share of the data relative to the other members; at least 1. Equal members all have weight 1.
    pub weight: u32,
    /// Failure domain, if known.
    pub zone: Zone,
}

/// The new owners, with measures of the assignment's quality.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// Owner of each partition.
    pub owners: Vec<MemberIndex>,
    /// Number of partitions that change owner, including those that had no owner.
    pub moved: usize,
    /// The minimum of `moved` for this balance. The two are always equal.
    pub moved_min: usize,
    /// Number of replica moves: over all partitions, the members that are in the new list but not in the current one. Each of
    /// them must receive a copy of the partition. Removing a member from a list costs nothing.
    pub replica_moves: usize,
    /// Lower bound on `replica_moves` for any equally balanced placement. The bytes that a scale operation moves are compared to
    /// it.
    pub replica_moves_min: usize,
    /// Number of partitions whose preference list is not simply the next n owners, because those are not distinct or are not
    /// spread over as many zones as possible.
    pub spacing_violations: usize,
}

/// Maximum number of seeds to try. The search stops when an arrangement is perfect or no better than the previous one, and keeps
/// the best.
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
    let mut best = arrange(&problem, 0);
    for seed in 1..SEEDS {
        if best.cost() == 0 || problem.moved_min == 0 {
            break;
        }
        let layout = arrange(&problem, seed);
        if best.cost() <= layout.cost() {
            break;
        }
        best = layout;
    }
    let moved = best.owners().iter().zip(&problem.old).filter(|(new, old)| new != old).count();
    Claim {
        owners: best.owners().iter().map(|&id| problem.members[id as usize].index).collect(),
        moved,
        moved_min: problem.moved_min,
        replica_moves: best.replica_moves(),
        replica_moves_min: problem.replica_moves_min,
        spacing_violations: best.violated().len(),
    }
}

fn arrange(problem: &Problem, seed: u64) -> Layout<'_> {
    let mut layout = Layout::new(problem, assign::assign(problem, seed));
    optimize::optimize(&mut layout, seed);
    layout
}
