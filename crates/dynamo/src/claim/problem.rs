//! The input of a claim, with densely numbered members: their current partitions and replicas, and their quotas.

use super::Candidate;
use super::movement;
use super::shares::FairShares;
use crate::preference::{DenseId, MemberIndex, UNOWNED, Zone, ZoneRule};

/// The current assignment and the goal of a claim. Members are numbered by ascending index.
#[derive(Clone, Debug)]
pub(super) struct Problem {
    /// The desired members.
    pub(super) members: Vec<Candidate>,
    /// Current owner of each partition; [`UNOWNED`] if there is none or it is leaving.
    pub(super) old: Vec<DenseId>,
    /// Current list of each partition, without the leaving members.
    pub(super) old_lists: Vec<Vec<DenseId>>,
    /// The rule for building the new preference lists.
    pub(super) rule: ZoneRule,
    /// Whether a list uses each zone at most once. If so, the spacing rule applies to zones as well as to members.
    pub(super) distinct_zones: bool,
    /// Whether to aim for n + 1 distinct owners in a row. True if that preserves the spacing when a member leaves.
    pub(super) wants_headroom: bool,
    /// Fair shares.
    pub(super) fair: FairShares,
    /// Number of partitions that each member should own.
    pub(super) quotas: Vec<usize>,
    /// Total number of partitions by which members are currently below quota.
    pub(super) moved_min: usize,
    /// Lower bound on the replica moves needed to reach balance.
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
        let wanted =
            |list: &Vec<MemberIndex>| list.iter().map(|&index| id(index)).filter(|&id| id != UNOWNED).collect();
        let old_lists: Vec<Vec<DenseId>> = lists.iter().map(wanted).collect();
        let mut owned = vec![0; members.len()];
        old.iter().filter(|&&owner| owner != UNOWNED).for_each(|&owner| owned[owner as usize] += 1);
        let fair = FairShares::new(old.len(), n, &members);
        let quotas = fair.quotas(&owned);
        let moved_min = quotas.iter().zip(&owned).map(|(quota, owned)| quota.saturating_sub(*owned)).sum();
        let zones: Vec<Zone> = members.iter().map(|member| member.zone).collect();
        let rule = ZoneRule::new(&zones, &|member| quotas[member] > 0, n);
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
            moved_min,
            replica_moves_min,
            violations_min,
        }
    }

    /// Number of partitions Q.
    pub(super) fn q(&self) -> usize {
        self.old.len()
    }

    /// Returns whether `member` can own partition `p` without a conflict within `distance` on either side. A conflict is a
    /// partition of the same member or, if `distinct_zones` is set, of the same zone.
    pub(super) fn fits(&self, owners: &[DenseId], p: usize, member: DenseId, distance: usize) -> bool {
        let q = self.q();
        let conflicts = |other: DenseId| {
            other == member
                || (self.distinct_zones
                    && other != UNOWNED
                    && self.rule.zone[other as usize] == self.rule.zone[member as usize])
        };
        (1..=distance.min(q - 1)).all(|step| {
            let (after, before) = ((p + step) % q, (p + q - step) % q);
            !conflicts(owners[after]) && !conflicts(owners[before])
        })
    }
}

/// Returns a lower bound on spacing violations. If every list has exactly one member of each zone, the owners' zones must repeat
/// with period n. That pattern wraps around the ring only if n divides Q. A single violating window cannot absorb the mismatch,
/// because if all other windows are valid, so is that one.
fn violations_min(q: usize, rule: &ZoneRule) -> usize {
    let periodic = rule.per_zone == 1 && rule.extras == 0;
    if periodic && !q.is_multiple_of(rule.n) { 2.min(rule.n - 1) } else { 0 }
}
