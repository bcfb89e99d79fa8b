//! Compares the cost of resizing a cluster under the claim algorithm, naive modulo, random tokens and jump hash.
//!
//! The *claim* is Annulus's algorithm. It assigns an *owner* (the first replica) to each of Q equal partitions of the ring.
//!
//! `cargo run --release -p dynamo --example claim`

use dynamo::claim::{Candidate, claim};
use dynamo::preference::{Location, MemberIndex, preference_lists};
use dynamo::token::{HashKey, Token};
use std::time::Instant;

/// The replication factor.
const N: usize = 3;
/// The number of partitions.
const Q: u32 = 1024;
const KEYS: u64 = 65_536;
const TOKENS_PER_NODE: u64 = 256;
/// The zone count for a cluster whose members have no zones.
const NO_ZONES: u16 = 0;
const ZONES: u16 = 3;
/// Prefixes of the hash inputs, so that the hashes of keys and of nodes' tokens are independent.
const KEY_PREFIX: u64 = 0;
const TOKEN_PREFIX: u64 = 1;

const LEGEND: &str = "\
n = 3, Q = 1024 partitions. Members leave in the reverse order of joining. For each scheme:
  owners    first replicas that change node, divided by the least that an even distribution allows
  replicas  copies that a node has to receive, divided by the least that an even distribution allows
  max/mean  replicas of the fullest node after the change, divided by the mean
  spacing   partitions whose replicas are not simply the owners of n consecutive partitions (the claim only)
The claim's figures are exact; the other schemes are measured on 65536 keys. Schemes:
  claim     Annulus without zones
  zones     Annulus with its members in three zones: replicas in distinct zones, balanced within each zone, so
            max/mean shows how uneven the zones are (5 members in 3 zones: 2 + 2 + 1)
  modulo    hash modulo the number of nodes, and the next n - 1 nodes by number
  tokens    consistent hashing with 256 random tokens for each node (Karger 1997, Dynamo's strategy 1)
  jump      jump hash (Lamping and Veach 2014), and the next n - 1 nodes by number
";

/// The number of members before and after each change.
const CHANGES: [(usize, usize); 11] =
    [(3, 4), (3, 5), (3, 6), (5, 3), (5, 4), (6, 5), (10, 7), (7, 14), (16, 17), (99, 100), (100, 99)];

/// The measurements of one scheme for one change. `LEGEND` describes the fields.
struct Row {
    owners: f64,
    replicas: f64,
    max_to_mean: f64,
    spacing: Option<usize>,
}

fn main() {
    println!("{LEGEND}");
    println!(
        "{:>10}  {:<8}{:>8}{:>10}{:>10}{:>9}",
        "change", "scheme", "owners", "replicas", "max/mean", "spacing"
    );
    for (from, to) in CHANGES {
        let label = format!("{from} → {to}");
        let (without_zones, minimum) = measure_claim(from, to, NO_ZONES);
        print(&label, "claim", &without_zones);
        print("", "zones", &measure_claim(from, to, ZONES).0);
        print("", "modulo", &measure_scheme(from, to, minimum, &modulo));
        print("", "tokens", &measure_scheme(from, to, minimum, &tokens));
        print("", "jump", &measure_scheme(from, to, minimum, &jump));
    }
    print_claim_times();
}

fn print(change: &str, scheme: &str, row: &Row) {
    let spacing = row.spacing.map_or(String::new(), |violations| violations.to_string());
    let Row { owners, replicas, max_to_mean, .. } = row;
    println!("{change:>10}  {scheme:<8}{owners:>8.3}{replicas:>10.3}{max_to_mean:>10.3}{spacing:>9}");
}

/// The least movement that an even distribution allows.
#[derive(Clone, Copy)]
struct Minimum {
    /// The fraction of all keys that change owner.
    owners: f64,
    /// The fraction of all replicas that move.
    replicas: f64,
}

fn members(count: usize, zones: u16) -> Vec<Candidate> {
    let zone = |index: u16| (zones > 0).then(|| index % zones);
    (0..count as u16)
        .map(|index| Candidate { index: MemberIndex(index), weight: 1, zone: zone(index), host: None })
        .collect()
}

fn measure_claim(from: usize, to: usize, zones: u16) -> (Row, Minimum) {
    let zone_of = |index: MemberIndex| Location::from((zones > 0).then(|| index.0 % zones));
    let old = preference_lists(&owners(&vec![Vec::new(); Q as usize], from, zones), N, &zone_of);
    let new = claim(&old, &members(to, zones), N);
    let lists = preference_lists(&new.owners, N, &zone_of);
    let moves_min = new.replica_moves_min as f64;
    let lists = lists.iter().map(|list| list.iter().map(|index| usize::from(index.0)).collect()).collect();
    let row = Row {
        owners: new.owner_changes as f64 / new.owner_changes_min as f64,
        replicas: new.replica_moves as f64 / moves_min,
        max_to_mean: max_to_mean(to, lists),
        spacing: Some(new.spacing_violations),
    };
    let minimum = Minimum {
        owners: new.owner_changes_min as f64 / f64::from(Q),
        replicas: moves_min / (N as f64 * f64::from(Q)),
    };
    (row, minimum)
}

/// Returns the owner of each partition after resizing to `size` members. `current` has each partition's preference list, which is
/// empty in a new ring.
fn owners(current: &[Vec<MemberIndex>], size: usize, zones: u16) -> Vec<MemberIndex> {
    claim(current, &members(size, zones), N).owners
}

/// A placement scheme: returns the nodes for each hash, given the cluster size.
type Scheme = dyn Fn(&[u64], usize) -> Vec<Vec<usize>>;

fn measure_scheme(from: usize, to: usize, minimum: Minimum, scheme: &Scheme) -> Row {
    let hashes: Vec<u64> = (0..KEYS).map(|key| hash(&[KEY_PREFIX, key])).collect();
    let (old, new) = (scheme(&hashes, from), scheme(&hashes, to));
    let owners = old.iter().zip(&new).filter(|(old, new)| old[0] != new[0]).count() as f64;
    let added = |(old, new): (&Vec<usize>, &Vec<usize>)| new.iter().filter(|node| !old.contains(node)).count();
    let replicas = old.iter().zip(&new).map(added).sum::<usize>() as f64;
    Row {
        owners: owners / KEYS as f64 / minimum.owners,
        replicas: replicas / (N as f64 * KEYS as f64) / minimum.replicas,
        max_to_mean: max_to_mean(to, new),
        spacing: None,
    }
}

fn max_to_mean(size: usize, lists: Vec<Vec<usize>>) -> f64 {
    let mut loads = vec![0_usize; size];
    lists.iter().flatten().for_each(|&node| loads[node] += 1);
    let max = loads.iter().copied().max().unwrap_or_default();
    (max * size) as f64 / loads.iter().sum::<usize>() as f64
}

/// Hashes the numbers with SipHash-1-3 and a constant key.
fn hash(numbers: &[u64]) -> u64 {
    let bytes: Vec<u8> = numbers.iter().flat_map(|number| number.to_be_bytes()).collect();
    let token = Token::of(&HashKey([7; 16]), &bytes).0;
    // A token is a 14-bit hash slot followed by 50 bits of SipHash. Move the SipHash bits to the top.
    token.rotate_left(14)
}

/// Returns `N` consecutive node numbers, starting at `first` and wrapping around.
fn next_by_number(first: usize, size: usize) -> Vec<usize> {
    (0..N.min(size)).map(|step| (first + step) % size).collect()
}

fn modulo(hashes: &[u64], size: usize) -> Vec<Vec<usize>> {
    hashes.iter().map(|hash| next_by_number((hash % size as u64) as usize, size)).collect()
}

fn jump(hashes: &[u64], size: usize) -> Vec<Vec<usize>> {
    let bucket = |mut key: u64| {
        let (mut bucket, mut next) = (0, 0_u64);
        while next < size as u64 {
            bucket = next;
            key = key.wrapping_mul(2_862_933_555_777_941_757).wrapping_add(1);
            next = ((bucket + 1) as f64 * ((1_u64 << 31) as f64 / ((key >> 33) + 1) as f64)) as u64;
        }
        bucket as usize
    };
    hashes.iter().map(|&hash| next_by_number(bucket(hash), size)).collect()
}

fn tokens(hashes: &[u64], size: usize) -> Vec<Vec<usize>> {
    let mut ring: Vec<(u64, usize)> = (0..size)
        .flat_map(|node| (0..TOKENS_PER_NODE).map(move |token| (hash(&[TOKEN_PREFIX, node as u64, token]), node)))
        .collect();
    ring.sort_unstable();
    let nodes = |&hash: &u64| {
        let start = ring.partition_point(|&(token, _)| token < hash);
        let mut list: Vec<usize> = Vec::with_capacity(N);
        for &(_, node) in ring[start..].iter().chain(&ring[..start]) {
            if list.len() < N && !list.contains(&node) {
                list.push(node);
            }
        }
        list
    };
    hashes.iter().map(nodes).collect()
}

fn print_claim_times() {
    println!("\nTime of one claim, Q = 4096, 3 zones:");
    let mut current = vec![Vec::new(); 4096];
    for size in [100, 101, 100, 110, 100, 50] {
        let start = Instant::now();
        let owners = owners(&current, size, ZONES);
        let from = if current[0].is_empty() { "nothing".to_owned() } else { "there".to_owned() };
        println!("  from {from} to {size} members: {:.1} ms", start.elapsed().as_secs_f64() * 1000.0);
        current = preference_lists(&owners, N, &|index| Some(index.0 % ZONES).into());
    }
}
