//! Exact fair shares: how many partition replicas each member should store (its *load*), and how many partitions it should own.
//!
//! The ring has Q partitions. Each has a preference list of n members, which starts with the partition's owner. The n·Q replicas
//! are distributed in proportion to the members' weights, under two constraints:
//!
//! * A member appears in a list at most once, and a host at most `per_host` times.
//! * Each list is spread evenly over the zones. [`ZoneRule`] computes a number `per_zone`. Every zone contributes that many members
//!   to each list, or all its members if it has fewer. A zone may contribute one extra member.
//!
//! The number of partitions that a member should own is its load divided by n. The reason is that each list ideally consists of the
//! owners of n consecutive partitions, so a member is in n lists for each partition that it owns.

use super::Candidate;
use crate::preference::{Location, ZoneRule};
use std::collections::BTreeMap;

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
    /// Members of each zone, as indexes into the `members` that were passed to `new`.
    pub(super) zones: Vec<Vec<usize>>,
    /// Fair number of replicas of each member.
    pub(super) load: Vec<Ratio>,
    /// Fair number of replicas of each zone.
    pub(super) zone_load: Vec<Ratio>,
    /// Minimum and maximum number of replicas that `rule` allows each zone.
    pub(super) zone_bounds: Vec<(usize, usize)>,
}

impl FairShares {
    pub(super) fn new(q: usize, n: usize, members: &[Candidate]) -> Self {
        let locations: Vec<Location> = members.iter().map(Candidate::location).collect();
        let owns_a_partition = |_: usize| true;
        let rule = ZoneRule::new(&locations, &owns_a_partition, n);
        // `rule.zone` has the zone number of each member. Zones are numbered consecutively from 0.
        let mut zones = vec![Vec::new(); rule.zone.iter().max().map_or(0, |last| last + 1)];
        for (member, &zone) in rule.zone.iter().enumerate() {
            zones[zone].push(member);
        }
        let bound = |size: usize, per_zone: usize| q * size.min(per_zone);
        // If `per_zone` members from each zone do not fill a list, some zones contribute one extra member.
        let extra = usize::from(rule.extras > 0);
        let zone_bounds: Vec<(usize, usize)> = rule
            .zone_sizes
            .iter()
            .map(|&size| (bound(size, rule.per_zone), bound(size, rule.per_zone + extra)))
            .collect();
        let weight = |zone: &Vec<usize>| zone.iter().map(|&member| u128::from(members[member].weight)).sum();
        let recipients: Vec<Recipient> = zones
            .iter()
            .zip(&zone_bounds)
            .map(|(zone, &(min, max))| Recipient { weight: weight(zone), min: min as u128, max: max as u128 })
            .collect();
        let zone_load = distribute(Ratio::whole((rule.n * q) as u128), &recipients);
        let mut load = vec![Ratio::whole(0); members.len()];
        for (zone, &total) in zones.iter().zip(&zone_load) {
            let mut hosts: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
            zone.iter().for_each(|&member| hosts.entry(rule.host[member]).or_default().push(member));
            let recipient = |host: &Vec<usize>| Recipient {
                weight: weight(host),
                min: 0,
                max: bound(host.len(), rule.per_host) as u128,
            };
            let recipients: Vec<Recipient> = hosts.values().map(recipient).collect();
            for (host, total) in hosts.values().zip(distribute(total, &recipients)) {
                let recipients: Vec<Recipient> = host.iter().map(|&member| recipient(&vec![member])).collect();
                for (&member, share) in host.iter().zip(distribute(total, &recipients)) {
                    load[member] = share;
                }
            }
        }
        Self { q, rule, zones, load, zone_load, zone_bounds }
    }

    /// Returns a member's minimum load in a balanced ring: its fair load, rounded down to a multiple of n.
    pub(super) fn load_min(&self, member: usize) -> usize {
        self.rule.n * self.load[member].floor(self.rule.n)
    }

    /// Returns a member's maximum load in a balanced ring: its fair load, rounded up to a multiple of n, but at most Q.
    pub(super) fn load_max(&self, member: usize) -> usize {
        self.q.min(self.rule.n * self.load[member].ceil(self.rule.n))
    }

    /// Returns the number of partitions that each member should own. `owned` is the number that each owns now. The share of each
    /// member and of each zone is rounded down or up, so that as few partitions as possible have to move.
    ///
    /// Rounding up is free for a member that already owns enough partitions, and costs one move otherwise. If several zones have a
    /// fractional share, the zones for which one more partition is cheapest are rounded up. This greedy choice is optimal because
    /// each further partition of a zone costs at least as much as the previous one.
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
        let zone_floor = |zone: usize| self.zone_load[zone].floor(n);
        // How many members of a zone must round up, even if the zone's own share is rounded down.
        let required_round_ups = |zone: usize, quotas: &[usize]| {
            zone_floor(zone) - self.zones[zone].iter().map(|&member| quotas[member]).sum::<usize>()
        };
        let mut round_up_counts: Vec<usize> =
            (0..self.zones.len()).map(|zone| required_round_ups(zone, &quotas)).collect();
        let mut roundable_zones: Vec<usize> =
            (0..self.zones.len()).filter(|&zone| self.zone_load[zone].ceil(n) > zone_floor(zone)).collect();
        let owned_by_zone = |zone: usize| self.zones[zone].iter().map(|&member| owned[member]).sum::<usize>();
        roundable_zones.sort_by_key(|&zone| {
            let free = round_up_order[zone].get(round_up_counts[zone]).is_some_and(|&member| is_free(member));
            (!free, std::cmp::Reverse(owned_by_zone(zone)), zone)
        });
        let unassigned = self.q - (0..self.zones.len()).map(zone_floor).sum::<usize>();
        for &zone in roundable_zones.iter().take(unassigned) {
            round_up_counts[zone] += 1;
        }
        for (members, &count) in round_up_order.iter().zip(&round_up_counts) {
            members.iter().take(count).for_each(|&member| quotas[member] += 1);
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

/// Distributes `total` in proportion to weight, within each recipient's bounds. The bounds must allow that total.
///
/// This iterates as CSS flexbox layout does. Each round compares the total excess over the maximums with the total shortfall below
/// the minimums. If the excess is larger, the shares that are too large are fixed at their maximums. If the shortfall is larger, the
/// shares that are too small are fixed at their minimums. In a tie, both are fixed. The next round distributes the remainder.
///
/// No sum overflows: there are at most 2^16 weights of 32 bits, and `total.num` is at most 2^22 times `total.den`, which is 1 or a
/// sum of weights. Members that share one of a zone's hosts add a third factor, so their ring's weights must sum to less than 2^32.
fn distribute(total: Ratio, recipients: &[Recipient]) -> Vec<Ratio> {
    if recipients.len() == 1 {
        return vec![total];
    }
    let mut fixed_shares: Vec<Option<u128>> = vec![None; recipients.len()];
    let mut rest = total;
    loop {
        let unfixed: Vec<usize> = (0..recipients.len()).filter(|&index| fixed_shares[index].is_none()).collect();
        let weight: u128 = unfixed.iter().map(|&index| recipients[index].weight).sum();
        // All values below are scaled by this denominator, so that they stay integers.
        let den = rest.den * weight;
        let over =
            |index: usize| (rest.num * recipients[index].weight).saturating_sub(recipients[index].max * den);
        let under =
            |index: usize| (recipients[index].min * den).saturating_sub(rest.num * recipients[index].weight);
        let over_sum: u128 = unfixed.iter().map(|&index| over(index)).sum();
        let under_sum: u128 = unfixed.iter().map(|&index| under(index)).sum();
        if over_sum == 0 && under_sum == 0 {
            let share = |index: usize| match fixed_shares[index] {
                Some(share) => Ratio::whole(share),
                None => Ratio { num: rest.num * recipients[index].weight, den },
            };
            return (0..recipients.len()).map(share).collect();
        }
        let violated_bound = |&index: &usize| match (over(index) > 0, under(index) > 0) {
            (true, _) if over_sum >= under_sum => Some((index, recipients[index].max)),
            (_, true) if under_sum >= over_sum => Some((index, recipients[index].min)),
            _ => None,
        };
        let newly_fixed: Vec<(usize, u128)> = unfixed.iter().filter_map(violated_bound).collect();
        for (index, share) in newly_fixed {
            fixed_shares[index] = Some(share);
            rest.num -= share * rest.den;
        }
    }
}
