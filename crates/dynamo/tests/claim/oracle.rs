//! Oracles: slow, simple and independent computations of the quantities that the claim computes.

use dynamo::claim::Candidate;
use dynamo::preference::{MemberIndex, Zone};
use std::collections::{BTreeMap, BTreeSet};

/// Counts, over all partitions, the members that are in the desired list but not in the current one.
pub fn replica_moves(current: &[Vec<MemberIndex>], wanted: &[Vec<MemberIndex>]) -> usize {
    let added = |(current, wanted): (&Vec<MemberIndex>, &Vec<MemberIndex>)| {
        wanted.iter().filter(|member| !current.contains(member)).count()
    };
    current.iter().zip(wanted).map(added).sum()
}

/// Groups members by zone. A member with an unknown zone forms its own group.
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

/// Returns the minimum and maximum number of members that a list of n can take from each zone. Positions go round-robin to the
/// zones that have the fewest so far and still have members. In an incomplete last round, each candidate zone may or may not get
/// one.
fn zone_bounds(n: usize, zones: &[Vec<usize>]) -> Vec<(usize, usize)> {
    let mut given = vec![0; zones.len()];
    let mut left = n.min(zones.iter().map(Vec::len).sum());
    while left > 0 {
        let open = |zone: &usize| given[*zone] < zones[*zone].len();
        let fewest = (0..zones.len()).filter(open).map(|zone| given[zone]).min().unwrap();
        let next: Vec<usize> = (0..zones.len()).filter(|zone| open(zone) && given[*zone] == fewest).collect();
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

/// Returns each member's fair share of owned partitions. Distributes the replicas in proportion to weight by bisection, first
/// among the zones and then within each zone, and divides by n.
pub fn fair_shares(q: usize, n: usize, members: &[Candidate]) -> Vec<f64> {
    let zones = zones_of(members);
    let n_lists = n.min(members.len());
    let weight = |zone: &Vec<usize>| zone.iter().map(|&at| f64::from(members[at].weight)).sum::<f64>();
    let bounds = zone_bounds(n, &zones);
    let items: Vec<(f64, f64, f64)> = zones
        .iter()
        .zip(bounds)
        .map(|(zone, (min, max))| (weight(zone), (q * min) as f64, (q * max) as f64))
        .collect();
    let mut shares = vec![0.0; members.len()];
    for (zone, total) in zones.iter().zip(level((n_lists * q) as f64, &items)) {
        let items: Vec<(f64, f64, f64)> =
            zone.iter().map(|&at| (f64::from(members[at].weight), 0.0, q as f64)).collect();
        for (&at, load) in zone.iter().zip(level(total, &items)) {
            shares[at] = load / n_lists as f64;
        }
    }
    shares
}

/// Returns shares λ·weight, clamped to (min, max), that add up to `total`.
fn level(total: f64, items: &[(f64, f64, f64)]) -> Vec<f64> {
    let at = |level: f64| items.iter().map(move |&(weight, min, max)| (level * weight).clamp(min, max));
    let (mut low, mut high) = (0.0, 1e9);
    for _ in 0..200 {
        let middle = (low + high) / 2.0;
        if at(middle).sum::<f64>() < total { low = middle } else { high = middle }
    }
    at(high).collect()
}

/// Rounds a share down and up. A value within the bisection's error of an integer counts as that integer.
fn roundings(share: f64) -> (usize, usize) {
    let near = share.round();
    if (share - near).abs() < 1e-6 { (near as usize, near as usize) } else { (share as usize, share as usize + 1) }
}

/// Returns the minimum of Σ max(0, quota − have) over all quotas that round every member's and every zone's share down or up.
/// Uses dynamic programming over the zones, and over the members of each zone, to find the minimum cost of each total.
pub fn moved_min(q: usize, n: usize, members: &[Candidate], owned: &[usize]) -> usize {
    let shares = fair_shares(q, n, members);
    let mut ring: BTreeMap<usize, usize> = BTreeMap::from([(0, 0)]);
    for zone in zones_of(members) {
        let mut sums: BTreeMap<usize, usize> = BTreeMap::from([(0, 0)]);
        for &at in &zone {
            let (down, up) = roundings(shares[at]);
            let choices = BTreeSet::from([down, up]);
            sums = add(&sums, choices.into_iter().map(|quota| (quota, quota.saturating_sub(owned[at]))));
        }
        let (down, up) = roundings(zone.iter().map(|&at| shares[at]).sum());
        ring = add(&ring, sums.into_iter().filter(|(sum, _)| (down..=up).contains(sum)));
    }
    ring[&q]
}

fn add(table: &BTreeMap<usize, usize>, choices: impl Iterator<Item = (usize, usize)>) -> BTreeMap<usize, usize> {
    let mut sums = BTreeMap::new();
    for (amount, cost) in choices {
        for (sum, paid) in table {
            let least = sums.entry(sum + amount).or_insert(usize::MAX);
            *least = (*least).min(paid + cost);
        }
    }
    sums
}

/// Returns the exact minimum number of replica moves, without zones, such that every list has n distinct members and every
/// member's load is within its `bounds`. Solves a minimum-cost flow problem by successive shortest paths.
pub fn replica_moves_min(
    lists: &[Vec<MemberIndex>],
    members: &[Candidate],
    n: usize,
    bounds: &[(usize, usize)],
) -> usize {
    let (q, s) = (lists.len(), members.len());
    let mut flow = Flow::new(q + s + 3);
    let (source, sink, spare) = (q + s, q + s + 1, q + s + 2);
    for (p, list) in lists.iter().enumerate() {
        flow.edge(source, p, n, 0);
        for (at, member) in members.iter().enumerate() {
            flow.edge(p, q + at, 1, i64::from(!list.contains(&member.index)));
        }
    }
    let mut least = 0;
    for (at, &(min, max)) in bounds.iter().enumerate() {
        least += min;
        // A large negative cost forces each member's minimum load to be met.
        flow.edge(q + at, sink, min, -1_000_000);
        flow.edge(q + at, spare, max - min, 0);
    }
    flow.edge(spare, sink, n * q - least, 0);
    let (amount, cost) = flow.cheapest(source, sink);
    assert_eq!(amount, n * q, "no balanced placement");
    usize::try_from(cost + 1_000_000 * least as i64).expect("someone holds less than it must")
}

/// A flow network. Each edge is (to, capacity, cost), and is stored next to its reverse edge.
struct Flow {
    edges: Vec<(usize, usize, i64)>,
    out: Vec<Vec<usize>>,
}

impl Flow {
    fn new(nodes: usize) -> Self {
        Self { edges: Vec::new(), out: vec![Vec::new(); nodes] }
    }

    fn edge(&mut self, from: usize, to: usize, capacity: usize, cost: i64) {
        for (from, to, capacity, cost) in [(from, to, capacity, cost), (to, from, 0, -cost)] {
            self.out[from].push(self.edges.len());
            self.edges.push((to, capacity, cost));
        }
    }

    /// Runs Bellman-Ford repeatedly. Returns the maximum flow and its minimum cost.
    fn cheapest(&mut self, source: usize, sink: usize) -> (usize, i64) {
        let (mut amount, mut total) = (0, 0);
        loop {
            let mut cost = vec![i64::MAX; self.out.len()];
            let mut through = vec![usize::MAX; self.out.len()];
            cost[source] = 0;
            let mut changed = true;
            while changed {
                changed = false;
                for from in 0..self.out.len() {
                    for &edge in &self.out[from] {
                        let (to, capacity, price) = self.edges[edge];
                        if cost[from] < i64::MAX && capacity > 0 && cost[from] + price < cost[to] {
                            (cost[to], through[to], changed) = (cost[from] + price, edge, true);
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
                let edge = through[at];
                self.edges[edge].1 -= 1;
                self.edges[edge ^ 1].1 += 1;
                at = self.edges[edge ^ 1].0;
            }
        }
    }
}
