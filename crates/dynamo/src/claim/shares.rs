//! Exact fair shares: how many replicas and how many partitions each member should have.
//!
//! Replicas are computed first, because they determine the load. Each list has n members, so n·Q replicas are distributed in
//! proportion to weight, within the constraints of the walk: a zone of c members contributes min(c, `per_zone`) members to every
//! list, or at most one more, and a member appears in a list at most once. A member's share of owned partitions is 1/n of its
//! replicas, because in a ring without spacing violations it is in n lists for each partition that it owns.

use super::Candidate;
use crate::preference::{Zone, ZoneRule};

/// A non-negative rational number.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ratio {
    num: u128,
    den: u128,
}

impl Ratio {
    fn whole(number: u128) -> Self {
        Self { num: number, den: 1 }
    }

    /// Divides by `divisor`, rounding down.
    pub(super) fn floor(self, divisor: usize) -> usize {
        (self.num / (self.den * divisor as u128)) as usize
    }

    /// Divides by `divisor`, rounding up.
    pub(super) fn ceil(self, divisor: usize) -> usize {
        self.num.div_ceil(self.den * divisor as u128) as usize
    }
}

/// Fair shares of all members.
#[derive(Clone, Debug)]
pub(super) struct FairShares {
    /// Number of partitions Q.
    pub(super) q: usize,
    /// The rule for building preference lists, assuming that every member owns a partition.
    pub(super) rule: ZoneRule,
    /// Members of each zone, by position among the candidates.
    pub(super) zones: Vec<Vec<usize>>,
    /// Fair number of replicas of each member.
    pub(super) load: Vec<Ratio>,
    /// Fair number of replicas of each zone.
    pub(super) zone_load: Vec<Ratio>,
    /// Minimum and maximum number of replicas that the walk can give each zone.
    pub(super) zone_bounds: Vec<(usize, usize)>,
}

impl FairShares {
    pub(super) fn new(q: usize, n: usize, members: &[Candidate]) -> Self {
        let zones: Vec<Zone> = members.iter().map(|member| member.zone).collect();
        let rule = ZoneRule::new(&zones, &|_| true, n);
        let mut zones = vec![Vec::new(); rule.zone.iter().max().map_or(0, |last| last + 1)];
        for (member, &zone) in rule.zone.iter().enumerate() {
            zones[zone].push(member);
        }
        let bound = |members: &Vec<usize>, per_zone: usize| q * members.len().min(per_zone);
        let extra = usize::from(rule.extras > 0);
        let zone_bounds: Vec<(usize, usize)> =
            zones.iter().map(|zone| (bound(zone, rule.per_zone), bound(zone, rule.per_zone + extra))).collect();
        let weight = |zone: &Vec<usize>| zone.iter().map(|&member| u128::from(members[member].weight)).sum();
        let items: Vec<Recipient> = zones
            .iter()
            .zip(&zone_bounds)
            .map(|(zone, &(min, max))| Recipient { weight: weight(zone), min: min as u128, max: max as u128 })
            .collect();
        let zone_load = distribute(Ratio::whole((rule.n * q) as u128), &items);
        let mut load = vec![Ratio::whole(0); members.len()];
        for (zone, &total) in zones.iter().zip(&zone_load) {
            let item =
                |&member: &usize| Recipient { weight: members[member].weight.into(), min: 0, max: q as u128 };
            let items: Vec<Recipient> = zone.iter().map(item).collect();
            for (&member, share) in zone.iter().zip(distribute(total, &items)) {
                load[member] = share;
            }
        }
        Self { q, rule, zones, load, zone_load, zone_bounds }
    }

    /// Returns the minimum number of replicas that a member has in a balanced ring, allowing for whole partitions.
    pub(super) fn load_min(&self, member: usize) -> usize {
        self.rule.n * self.load[member].floor(self.rule.n)
    }

    /// Returns the maximum number of replicas that a member has in a balanced ring, allowing for whole partitions.
    pub(super) fn load_max(&self, member: usize) -> usize {
        self.q.min(self.rule.n * self.load[member].ceil(self.rule.n))
    }

    /// Returns the number of partitions that each member should own, given the number that it owns now. Each member's and each
    /// zone's share is rounded down or up, so as to minimise the total deficit.
    ///
    /// Rounding up is free for a member that already owns enough partitions, and costs one move otherwise. Among the zones that
    /// may round either way, those with the lowest cost for one more partition round up. This greedy choice is optimal because
    /// that cost never decreases.
    pub(super) fn quotas(&self, owned: &[usize]) -> Vec<usize> {
        let n = self.rule.n;
        let mut quotas: Vec<usize> = self.load.iter().map(|load| load.floor(n)).collect();
        let may_round_up = |member: usize| self.load[member].ceil(n) > self.load[member].floor(n);
        let is_free = |member: usize| owned[member] > self.load[member].floor(n);
        let mut round_up_order: Vec<Vec<usize>> = Vec::with_capacity(self.zones.len());
        for zone in &self.zones {
            let mut members: Vec<usize> = zone.iter().copied().filter(|&member| may_round_up(member)).collect();
            members.sort_by_key(|&member| (!is_free(member), std::cmp::Reverse(owned[member]), member));
            round_up_order.push(members);
        }
        let floor = |zone: usize| self.zone_load[zone].floor(n);
        let rounded_up = |zone: usize, quotas: &[usize]| {
            floor(zone) - self.zones[zone].iter().map(|&member| quotas[member]).sum::<usize>()
        };
        let mut round_up_counts: Vec<usize> =
            (0..self.zones.len()).map(|zone| rounded_up(zone, &quotas)).collect();
        let mut choice: Vec<usize> =
            (0..self.zones.len()).filter(|&zone| self.zone_load[zone].ceil(n) > floor(zone)).collect();
        let has = |zone: usize| self.zones[zone].iter().map(|&member| owned[member]).sum::<usize>();
        choice.sort_by_key(|&zone| {
            let free = round_up_order[zone].get(round_up_counts[zone]).is_some_and(|&member| is_free(member));
            (!free, std::cmp::Reverse(has(zone)), zone)
        });
        let missing = self.q - (0..self.zones.len()).map(floor).sum::<usize>();
        for &zone in choice.iter().take(missing) {
            round_up_counts[zone] += 1;
        }
        for (members, &up) in round_up_order.iter().zip(&round_up_counts) {
            members.iter().take(up).for_each(|&member| quotas[member] += 1);
        }
        quotas
    }
}

/// A recipient in `distribute`. Its share is proportional to `weight`, and clamped to `min` and `max`.
struct Recipient {
    weight: u128,
    min: u128,
    max: u128,
}

/// Distributes `total` in proportion to weight, within each item's bounds. The bounds must allow that total.
///
/// Shares that violate a bound are fixed at that bound, starting with the side (minimum or maximum) that has the larger total
/// violation. The remainder is then distributed again, as in CSS flexbox layout. No sum overflows: there are at most 2^16 weights
/// of 32 bits, and a total is at most 2^22 times the denominator that the weights introduce.
fn distribute(total: Ratio, items: &[Recipient]) -> Vec<Ratio> {
    let mut shares: Vec<Option<u128>> = vec![None; items.len()];
    let mut rest = total;
    loop {
        let unfixed: Vec<usize> = (0..items.len()).filter(|&item| shares[item].is_none()).collect();
        let weight: u128 = unfixed.iter().map(|&item| items[item].weight).sum();
        // All values below are scaled by this denominator, so that they stay integers.
        let den = rest.den * weight;
        let over = |item: usize| (rest.num * items[item].weight).saturating_sub(items[item].max * den);
        let under = |item: usize| (items[item].min * den).saturating_sub(rest.num * items[item].weight);
        let over_sum: u128 = unfixed.iter().map(|&item| over(item)).sum();
        let under_sum: u128 = unfixed.iter().map(|&item| under(item)).sum();
        if over_sum == 0 && under_sum == 0 {
            let share = |item: usize| match shares[item] {
                Some(share) => Ratio::whole(share),
                None => Ratio { num: rest.num * items[item].weight, den },
            };
            return (0..items.len()).map(share).collect();
        }
        let bound = |&item: &usize| match (over(item) > 0, under(item) > 0) {
            (true, _) if over_sum >= under_sum => Some((item, items[item].max)),
            (_, true) if under_sum >= over_sum => Some((item, items[item].min)),
            _ => None,
        };
        let bound: Vec<(usize, u128)> = unfixed.iter().filter_map(bound).collect();
        for (item, share) in bound {
            shares[item] = Some(share);
            rest.num -= share * rest.den;
        }
    }
}
