//! Slow, simple and independent computations against which the tests check the *claim*, the algorithm that assigns the `q`
//! partitions of a ring to its members.
//!
//! Each partition has a preference list of `n` members, and the first of them *owns* the partition. A member's *load* is the
//! number of lists that it is in. A [`Candidate`] is a member with its weight and zone.

use dynamo::claim::Candidate;
use dynamo::preference::{MemberIndex, Zone};
use std::collections::{BTreeMap, BTreeSet};

/// Counts, over all partitions, the members that are in the `wanted` list but not in the `current` list.
pub fn replica_moves(current: &[Vec<MemberIndex>], wanted: &[Vec<MemberIndex>]) -> usize {
    let added = |(current, wanted): (&Vec<MemberIndex>, &Vec<MemberIndex>)| {
        wanted.iter().filter(|member| !current.contains(member)).count()
    };
    current.iter().zip(wanted).map(added).sum()
}

/// Groups the indices of `members` by zone. A member with an unknown zone forms its own group.
pub fn zones_of(members: &[Candidate]) -> Vec<Vec<usize>> {
    let mut known: BTreeMap<Zone, Vec<usize>> = BTreeMap::new();
    let mut zones = Vec::new();
    for (at, member) in members.iter().enumerate() {
        match member.zone {
            Some(_) => known.entry(member.zone).or_default().push(at),
            None => zones.push(vec![at]),
        }
    }
    zones.extend(known.into_values());
    zones
}

/// Returns the minimum and maximum number of members that a list of n can take from each zone. The list's positions are dealt to
/// the zones round-robin, skipping zones that have no members left. If the last round has too few positions, each zone in that
/// round has a maximum of one more than its minimum.
fn zone_bounds(n: usize, zones: &[Vec<usize>]) -> Vec<(usize, usize)> {
    let mut given = vec![0; zones.len()];
    let mut left = n.min(zones.iter().map(Vec::len).sum());
    while left > 0 {
        let has_members_left = |zone: &usize| given[*zone] < zones[*zone].len();
        let fewest = (0..zones.len()).filter(has_members_left).map(|zone| given[zone]).min().unwrap();
        let next: Vec<usize> =
            (0..zones.len()).filter(|zone| has_members_left(zone) && given[*zone] == fewest).collect();
        if next.len() > left {
            return (0..zones.len())
                .map(|zone| (given[zone], given[zone] + usize::from(next.contains(&zone))))
                .collect();
        }
        left -= next.len();
        next.into_iter().for_each(|zone| given[zone] += 1);
    }
    given.into_iter().map(|given| (given, given)).collect()
}

/// Returns each member's fair share of owned partitions. Distributes the replicas in proportion to weight, first among the zones and
/// then within each zone. A member's share is its resulting load divided by the length of a list.
pub fn fair_shares(q: usize, n: usize, members: &[Candidate]) -> Vec<f64> {
    let zones = zones_of(members);
    let list_length = n.min(members.len());
    let weight = |zone: &Vec<usize>| zone.iter().map(|&at| f64::from(members[at].weight)).sum::<f64>();
    let bounds = zone_bounds(n, &zones);
    let items: Vec<(f64, f64, f64)> = zones
        .iter()
        .zip(bounds)
        .map(|(zone, (min, max))| (weight(zone), (q * min) as f64, (q * max) as f64))
        .collect();
    let mut shares = vec![0.0; members.len()];
    for (zone, total) in zones.iter().zip(distribute((list_length * q) as f64, &items)) {
        let items: Vec<(f64, f64, f64)> =
            zone.iter().map(|&at| (f64::from(members[at].weight), 0.0, q as f64)).collect();
        for (&at, load) in zone.iter().zip(distribute(total, &items)) {
            shares[at] = load / list_length as f64;
        }
    }
    shares
}

/// Divides `total` among `items`, each of which is (weight, min, max). An item's share is λ·weight, clamped to its min and max.
/// Finds by bisection the λ at which the shares add up to `total`.
fn distribute(total: f64, items: &[(f64, f64, f64)]) -> Vec<f64> {
    let shares_at = |lambda: f64| items.iter().map(move |&(weight, min, max)| (lambda * weight).clamp(min, max));
    let (mut low, mut high) = (0.0, 1e9);
    for _ in 0..200 {
        let middle = (low + high) / 2.0;
        if shares_at(middle).sum::<f64>() < total { low = middle } else { high = middle }
    }
    shares_at(high).collect()
}

/// Rounds a share down and up. A value that is very close to an integer counts as that integer, because bisection is inexact.
fn roundings(share: f64) -> (usize, usize) {
    let near = share.round();
    if (share - near).abs() < 1e-6 { (near as usize, near as usize) } else { (share as usize, share as usize + 1) }
}

/// Returns the minimum number of partitions that must change owner, if member i now owns `owned[i]` partitions.
///
/// A member's *quota* is its fair share, rounded down or up. Reaching the quota costs max(0, quota − owned) moves. The quotas in a
/// zone must add up to that zone's share, rounded down or up. Dynamic programming finds the minimum cost for each sum of quotas.
pub fn owner_changes_min(q: usize, n: usize, members: &[Candidate], owned: &[usize]) -> usize {
    let shares = fair_shares(q, n, members);
    let mut ring_costs: BTreeMap<usize, usize> = BTreeMap::from([(0, 0)]);
    for zone in zones_of(members) {
        let mut zone_costs: BTreeMap<usize, usize> = BTreeMap::from([(0, 0)]);
        for &at in &zone {
            let (down, up) = roundings(shares[at]);
            let choices = BTreeSet::from([down, up]);
            zone_costs =
                add_choice(&zone_costs, choices.into_iter().map(|quota| (quota, quota.saturating_sub(owned[at]))));
        }
        let (down, up) = roundings(zone.iter().map(|&at| shares[at]).sum());
        ring_costs = add_choice(&ring_costs, zone_costs.into_iter().filter(|(sum, _)| (down..=up).contains(sum)));
    }
    ring_costs[&q]
}

/// `table` maps each sum of quotas to its minimum cost. Returns the table after adding one of `choices`, each an (amount, cost).
fn add_choice(
    table: &BTreeMap<usize, usize>,
    choices: impl Iterator<Item = (usize, usize)>,
) -> BTreeMap<usize, usize> {
    let mut sums = BTreeMap::new();
    for (amount, cost) in choices {
        for (sum, paid) in table {
            let least = sums.entry(sum + amount).or_insert(usize::MAX);
            *least = (*least).min(paid + cost);
        }
    }
    sums
}

/// Returns the exact minimum number of replica moves, ignoring zones. Afterwards every list must have n distinct members, and every
/// member's load must be within its (min, max) in `bounds`. Solves a minimum-cost flow problem by successive shortest paths.
pub fn replica_moves_min(
    lists: &[Vec<MemberIndex>],
    members: &[Candidate],
    n: usize,
    bounds: &[(usize, usize)],
) -> usize {
    let (q, s) = (lists.len(), members.len());
    // The vertices are the q partitions, the s members, and three more. A member's load above its minimum flows through `spare`.
    let mut flow = Flow::new(q + s + 3);
    let (source, sink, spare) = (q + s, q + s + 1, q + s + 2);
    for (p, list) in lists.iter().enumerate() {
        // The last two arguments are the capacity and the cost. A replica costs 1 if the member does not have it yet.
        flow.add_edge(source, p, n, 0);
        for (at, member) in members.iter().enumerate() {
            flow.add_edge(p, q + at, 1, i64::from(!list.contains(&member.index)));
        }
    }
    let mut min_loads_total = 0;
    for (at, &(min, max)) in bounds.iter().enumerate() {
        min_loads_total += min;
        // A large negative cost forces each member's minimum load to be met.
        flow.add_edge(q + at, sink, min, -1_000_000);
        flow.add_edge(q + at, spare, max - min, 0);
    }
    flow.add_edge(spare, sink, n * q - min_loads_total, 0);
    let (amount, cost) = flow.min_cost_max_flow(source, sink);
    assert_eq!(amount, n * q, "no balanced placement");
    usize::try_from(cost + 1_000_000 * min_loads_total as i64).expect("a member's load is below its minimum")
}

/// A flow network. Each edge is (to, capacity, cost), and is stored next to its reverse edge.
struct Flow {
    edges: Vec<(usize, usize, i64)>,
    /// For each vertex, the indices of its outgoing edges.
    out: Vec<Vec<usize>>,
}

impl Flow {
    fn new(vertices: usize) -> Self {
        Self { edges: Vec::new(), out: vec![Vec::new(); vertices] }
    }

    fn add_edge(&mut self, from: usize, to: usize, capacity: usize, cost: i64) {
        for (from, to, capacity, cost) in [(from, to, capacity, cost), (to, from, 0, -cost)] {
            self.out[from].push(self.edges.len());
            self.edges.push((to, capacity, cost));
        }
    }

    /// Runs Bellman-Ford repeatedly. Returns the maximum flow and its minimum cost.
    fn min_cost_max_flow(&mut self, source: usize, sink: usize) -> (usize, i64) {
        let (mut amount, mut total) = (0, 0);
        loop {
            let mut cost = vec![i64::MAX; self.out.len()];
            let mut incoming_edge = vec![usize::MAX; self.out.len()];
            cost[source] = 0;
            let mut changed = true;
            while changed {
                changed = false;
                for from in 0..self.out.len() {
                    for &edge in &self.out[from] {
                        let (to, capacity, price) = self.edges[edge];
                        if cost[from] < i64::MAX && capacity > 0 && cost[from] + price < cost[to] {
                            (cost[to], incoming_edge[to], changed) = (cost[from] + price, edge, true);
                        }
                    }
                }
            }
            if cost[sink] == i64::MAX {
                return (amount, total);
            }
            amount += 1;
            total += cost[sink];
            let mut at = sink;
            while at != source {
                let edge = incoming_edge[at];
                self.edges[edge].1 -= 1;
                self.edges[edge ^ 1].1 += 1;
                at = self.edges[edge ^ 1].0;
            }
        }
    }
}
