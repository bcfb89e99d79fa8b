//! A model cluster whose members join and leave. After each change it runs the *claim*, the algorithm that assigns an owner to each
//! partition, and checks the result against the guarantees that always hold. `oracle` computes the expected values independently.
//!
//! A *list* is a partition's preference list: the members that store its replicas, starting with its owner.

use super::oracle;
use dynamo::claim::{Candidate, Claim, claim};
use dynamo::preference::{MemberIndex, Zone, preference_lists};
use std::collections::BTreeMap;

#[derive(Clone)]
pub struct Cluster {
    /// Number of partitions.
    pub partition_count: u32,
    /// Replication factor.
    pub n: usize,
    /// The owner of each partition, or `None` before the first claim.
    pub owners: Vec<Option<MemberIndex>>,
    pub members: Vec<Candidate>,
    /// The zone of every member, including those that have left.
    pub zones: BTreeMap<MemberIndex, Zone>,
    next_index: u16,
}

/// The measurements of one change.
#[derive(Debug)]
pub struct Step {
    pub claim: Claim,
    /// Number of replica moves from the old lists to the new ones; zero for a new ring.
    pub replica_moves: usize,
    /// Lower bound on `replica_moves` for any equally balanced placement.
    pub replica_moves_min: usize,
    /// Number of lists that each member is in.
    pub loads: Vec<usize>,
}

impl Step {
    /// Returns the replica moves as a multiple of their lower bound.
    pub fn ratio(&self) -> f64 {
        self.replica_moves as f64 / self.replica_moves_min.max(1) as f64
    }

    /// Returns the highest load as a multiple of the mean load.
    pub fn max_to_mean(&self) -> f64 {
        let sum: usize = self.loads.iter().sum();
        (*self.loads.iter().max().unwrap() * self.loads.len()) as f64 / sum as f64
    }
}

impl Cluster {
    pub fn new(q: u32, n: usize) -> Self {
        let owners = vec![None; q as usize];
        Self { partition_count: q, n, owners, members: Vec::new(), zones: BTreeMap::new(), next_index: 0 }
    }

    /// A new ring of `size` members without zones.
    pub fn of(size: usize, q: u32, n: usize) -> Self {
        let mut cluster = Self::new(q, n);
        cluster.join(size);
        cluster.step();
        cluster
    }

    /// A new ring of `size` members, assigned round-robin to `zones` zones.
    pub fn zoned(size: usize, zones: u16, q: u32, n: usize) -> Self {
        let mut cluster = Self::new(q, n);
        cluster.join_zones(size, zones);
        cluster.step();
        cluster
    }

    pub fn join(&mut self, count: usize) {
        let (weight, zone) = (1, None);
        (0..count).for_each(|_| self.join_as(weight, zone));
    }

    /// Adds `count` members, each to the zone with the fewest members.
    pub fn join_zones(&mut self, count: usize, zones: u16) {
        for _ in 0..count {
            let size = |zone: &u16| self.members.iter().filter(|member| member.zone == Some(*zone)).count();
            let (weight, zone) = (1, (0..zones).min_by_key(size));
            self.join_as(weight, zone);
        }
    }

    pub fn join_as(&mut self, weight: u32, zone: Zone) {
        let index = MemberIndex(self.next_index);
        self.next_index += 1;
        self.members.push(Candidate { index, weight, zone, host: None });
        self.zones.insert(index, zone);
    }

    /// Removes the `count` newest members, as a `StatefulSet` does.
    pub fn leave(&mut self, count: usize) {
        self.members.truncate(self.members.len() - count);
    }

    pub fn leave_at(&mut self, at: usize) {
        self.members.remove(at);
    }

    pub fn lists(&self, owners: &[MemberIndex]) -> Vec<Vec<MemberIndex>> {
        preference_lists(owners, self.n, &|index| self.zones[&index].into())
    }

    /// Runs the claim, checks the result, and adopts the new owners.
    pub fn step(&mut self) -> Step {
        let old: Option<Vec<MemberIndex>> = self.owners.iter().copied().collect();
        let is_new = old.is_none();
        let current = old.map_or_else(|| owner_only_lists(&self.owners), |old| self.lists(&old));
        let claim = claim(&current, &self.members, self.n);
        self.check_owners(&claim);
        self.check_lists(&claim);
        let lists = self.lists(&claim.owners);
        assert_eq!(claim.replica_moves, oracle::replica_moves(&current, &lists));
        let (replica_moves, replica_moves_min) =
            if is_new { (0, 0) } else { (claim.replica_moves, claim.replica_moves_min) };
        let load = |member: &Candidate| lists.iter().filter(|list| list.contains(&member.index)).count();
        let loads = self.members.iter().map(load).collect();
        self.owners = claim.owners.iter().copied().map(Some).collect();
        Step { claim, replica_moves, replica_moves_min, loads }
    }

    /// Checks that the balance is as good as whole partitions allow, that movement equals the oracle's minimum, and that
    /// partitions move only from members that end up with fewer partitions to members that end up with more.
    fn check_owners(&self, claim: &Claim) {
        assert_eq!(claim.owners.len(), self.owners.len());
        let owned_after = |index: MemberIndex| claim.owners.iter().filter(|&&owner| owner == index).count();
        let owned_before = |index: MemberIndex| self.owners.iter().filter(|&&owner| owner == Some(index)).count();
        let shares = oracle::fair_shares(self.partition_count as usize, self.n, &self.members);
        for (member, share) in self.members.iter().zip(&shares) {
            let owned = owned_after(member.index) as f64;
            assert!((owned - share).abs() < 1.0 + 1e-6, "{member:?} owns {owned}, its share is {share}");
        }
        let is_uniform = self.members.iter().all(|member| member.zone.is_none() && member.weight == 1);
        if is_uniform {
            let counts: Vec<usize> = self.members.iter().map(|member| owned_after(member.index)).collect();
            assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1, "{counts:?}");
        }
        let differs = |(old, new): &(&Option<MemberIndex>, &MemberIndex)| **old != Some(**new);
        let owner_changes: Vec<_> = self.owners.iter().zip(&claim.owners).filter(differs).collect();
        assert_eq!(claim.owner_changes, owner_changes.len());
        assert_eq!(claim.owner_changes, claim.owner_changes_min);
        let counts_before: Vec<usize> = self.members.iter().map(|member| owned_before(member.index)).collect();
        assert_eq!(
            claim.owner_changes,
            oracle::owner_changes_min(self.partition_count as usize, self.n, &self.members, &counts_before)
        );
        for (old, new) in owner_changes {
            assert!(owned_after(*new) > owned_before(*new), "{new} had enough and got another partition");
            if let Some(old) = old {
                assert!(owned_after(*old) < owned_before(*old), "{old} had no surplus but lost a partition");
            }
        }
    }

    /// Checks that every list has n distinct current members (or all owners, if there are fewer), in as many zones as possible.
    /// Also checks `spacing_violations`: the number of lists that are not simply the owners of the next n partitions.
    fn check_lists(&self, claim: &Claim) {
        let owners: std::collections::BTreeSet<MemberIndex> = claim.owners.iter().copied().collect();
        assert!(owners.iter().all(|owner| self.members.iter().any(|member| member.index == *owner)));
        // Each member without a zone counts as a zone of its own.
        let count_zones = |list: &mut dyn Iterator<Item = &MemberIndex>| {
            let known: Vec<Zone> = list.map(|index| self.zones[index]).collect();
            let unknown = known.iter().filter(|zone| zone.is_none()).count();
            known.into_iter().flatten().collect::<std::collections::BTreeSet<_>>().len() + unknown
        };
        let zones_max = count_zones(&mut owners.iter()).min(self.n);
        let mut violations = 0;
        for (p, list) in self.lists(&claim.owners).iter().enumerate() {
            assert_eq!(list.len(), self.n.min(owners.len()));
            assert!((1..list.len()).all(|at| !list[..at].contains(&list[at])), "{list:?}");
            assert_eq!(count_zones(&mut list.iter()), zones_max, "{list:?}");
            let next: Vec<MemberIndex> =
                (0..list.len()).map(|step| claim.owners[(p + step) % claim.owners.len()]).collect();
            violations += usize::from(*list != next);
        }
        assert_eq!(claim.spacing_violations, violations);
    }
}

/// Returns lists that contain only the owner, and empty lists for unowned partitions.
pub fn owner_only_lists(owners: &[Option<MemberIndex>]) -> Vec<Vec<MemberIndex>> {
    owners.iter().map(|owner| owner.iter().copied().collect()).collect()
}

/// Random numbers from a seed: SplitMix64.
pub struct Random(pub u64);

impl Random {
    pub fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) as usize % bound
    }
}
