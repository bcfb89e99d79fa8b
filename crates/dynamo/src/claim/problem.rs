//! The input of the *claim*, the algorithm that assigns an owner to each of the Q partitions of the ring.
//!
//! A partition's preference list holds its n replicas, starting with its owner. Ideally it consists of the owners of n consecutive
//! partitions. That requires *spacing*: any n consecutive partitions have distinct owners, in as many zones as possible. A window
//! of n partitions that breaks this rule is a *spacing violation*.

use super::Candidate;
use super::movement;
use super::shares::FairShares;
use crate::preference::{DenseId, Location, MemberIndex, UNOWNED, ZoneRule};

/// The current assignment and the goal of a claim. A [`DenseId`] is a position in `members`.
#[derive(Clone, Debug)]
pub(super) struct Problem {
    /// The desired members, sorted by their index in the ring. Current members that are missing here are leaving.
    pub(super) members: Vec<Candidate>,
    /// Current owner of each partition; [`UNOWNED`] if the partition has no owner or its owner is leaving.
    pub(super) old: Vec<DenseId>,
    /// Current preference list of each partition, without the leaving members.
    pub(super) old_lists: Vec<Vec<DenseId>>,
    /// How many members a new preference list takes from each zone: `per_zone` from every zone, and one more from `extras` zones.
    pub(super) rule: ZoneRule,
    /// Whether a list uses each zone at most once. If so, the spacing rule applies to zones as well as to members.
    pub(super) distinct_zones: bool,
    /// Whether to aim for n + 1 distinct owners in a row instead of n, so that the spacing survives when a member leaves. True if
    /// a list may repeat a zone, or if there are more than 2n zones.
    pub(super) wants_headroom: bool,
    /// Each member's exact, fractional share of the replicas and partitions.
    pub(super) fair: FairShares,
    /// Number of partitions that each member should own.
    pub(super) quotas: Vec<usize>,
    /// Minimum number of partitions that must change owner: the sum of the members' shortfalls from their quotas.
    pub(super) owner_changes_min: usize,
    /// Lower bound on the replica moves needed to reach balance. Each move copies one partition to one member.
    pub(super) replica_moves_min: usize,
    /// Best known lower bound on the number of spacing violations.
    pub(super) violations_min: usize,
}

impl Problem {
    pub(super) fn new(lists: &[Vec<MemberIndex>], members: &[Candidate], n: usize) -> Self {
        let mut members = members.to_vec();
        members.sort_by_key(|member| member.index);
        let id = |index: MemberIndex| {
            members.binary_search_by_key(&index, |member| member.index).map_or(UNOWNED, |at| at as DenseId)
        };
        let old: Vec<DenseId> =
            lists.iter().map(|list| list.first().map_or(UNOWNED, |&owner| id(owner))).collect();
        let without_leaving =
            |list: &Vec<MemberIndex>| list.iter().map(|&index| id(index)).filter(|&id| id != UNOWNED).collect();
        let old_lists: Vec<Vec<DenseId>> = lists.iter().map(without_leaving).collect();
        let mut owned = vec![0; members.len()];
        old.iter().filter(|&&owner| owner != UNOWNED).for_each(|&owner| owned[owner as usize] += 1);
        let fair = FairShares::new(old.len(), n, &members);
        let quotas = fair.quotas(&owned);
        let owner_changes_min = quotas.iter().zip(&owned).map(|(quota, owned)| quota.saturating_sub(*owned)).sum();
        let locations: Vec<Location> = members.iter().map(Candidate::location).collect();
        let owns_partitions = |member: usize| quotas[member] > 0;
        let rule = ZoneRule::new(&locations, &owns_partitions, n);
        let distinct_zones = rule.per_zone == 0 || (rule.per_zone == 1 && rule.extras == 0);
        let replica_moves_min = movement::replica_moves_min(&fair, &old_lists);
        let violations_min = violations_min(old.len(), &rule);
        let wants_headroom = !distinct_zones || (rule.per_zone == 0 && fair.zones.len() > 2 * rule.n);
        Self {
            members,
            old,
            old_lists,
            rule,
            distinct_zones,
            wants_headroom,
            fair,
            quotas,
            owner_changes_min,
            replica_moves_min,
            violations_min,
        }
    }

    /// Number of partitions Q.
    pub(super) fn q(&self) -> usize {
        self.old.len()
    }

    /// Returns whether `member` can own partition `p` without a conflict within `distance` partitions on either side. A partition
    /// conflicts if `member` owns it, or if its owner shares with `member` a zone or a host that a list may use only once.
    pub(super) fn fits(&self, owners: &[DenseId], p: usize, member: DenseId, distance: usize) -> bool {
        let q = self.q();
        let domain = if self.distinct_zones { &self.rule.zone } else { &self.rule.host };
        let is_exclusive = self.distinct_zones || self.rule.per_host == 1;
        let conflicts = |other: DenseId| {
            other == member
                || (is_exclusive && other != UNOWNED && domain[other as usize] == domain[member as usize])
        };
        (1..=distance.min(q - 1)).all(|step| {
            let after = (p + step) % q;
            let before = (p + q - step) % q;
            !conflicts(owners[after]) && !conflicts(owners[before])
        })
    }
}

/// Returns a lower bound on spacing violations.
///
/// If every list has exactly one member of each zone, the owners' zones must repeat with period n. That pattern closes around the
/// ring only if n divides Q. Otherwise there is at least one violation. For n > 2 there are at least two: if all windows but one were
/// valid, their overlaps would still force period n around the whole ring.
fn violations_min(q: usize, rule: &ZoneRule) -> usize {
    let periodic = rule.per_zone == 1 && rule.extras == 0;
    if periodic && !q.is_multiple_of(rule.n) { 2.min(rule.n - 1) } else { 0 }
}
