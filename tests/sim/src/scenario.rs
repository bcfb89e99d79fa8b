//! What a seed decides: the cluster, the clients, and which faults there are and how often.

use crate::scheduler::ClockRate;
use crate::stories::Story;
use annulus_node::config::Limits;
use dynamo::ring::{LEVEL_SINGLE_TIMESTAMP, Quorums};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::time::Duration;

/// Most nodes that a run ever has.
pub const SLOTS: usize = 7;
/// The rates of the nodes' clocks. The fastest is 4.9 % faster than the slowest, and the documented limit is 5 %.
const CLOCK_RATES: [ClockRate; 5] =
    [ClockRate(976), ClockRate(976), ClockRate::EXACT, ClockRate(1024), ClockRate(1024)];

/// Everything about a run that is decided before it begins.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// The seed.
    pub seed: u64,
    /// Nodes that the cluster begins with.
    pub nodes: usize,
    /// Replication factor and quorums at the beginning; r + w > n always. n is raised at times, and never lower.
    pub quorums: Quorums,
    /// Partitions of the ring.
    pub partitions: u32,
    /// Data level of the ring. `None`: the newest.
    pub level: Option<u32>,
    /// Step of the simulated network.
    pub tick: Duration,
    /// Longest time that a message takes while nothing is wrong.
    pub latency_max: Duration,
    /// Time that a commit takes.
    pub commit_time: Duration,
    /// The longest time that a read takes which misses the caches.
    pub read_time_max: Duration,
    /// How long clients work and faults happen.
    pub chaos: Duration,
    /// Clients at once.
    pub clients: usize,
    /// Different keys.
    pub keys: u32,
    /// Longest pause of a client between two operations.
    pub think_max: Duration,
    /// Longest time that a fault lasts.
    pub fault_lasts_max: Duration,
    /// Mean time between two faults.
    pub fault_pause: Duration,
    /// How long a node works on a client's request.
    pub request_timeout: Duration,
    /// How long a node waits for a replica.
    pub replica_timeout: Duration,
    /// How long a client waits for a reply.
    pub client_timeout: Duration,
    /// The rate of each slot's monotonic clock.
    pub clock_rates: [ClockRate; SLOTS],
    /// Pause of a node between two rounds of anti-entropy.
    pub repair_pause: Duration,
    /// Pause of a node between two rounds over the hints that it holds.
    pub hint_pause: Duration,
    /// Pause of a node between two rounds of collecting what is dead.
    pub collect_pause: Duration,
    /// Pause of the operator between two looks.
    pub operator_pause: Duration,
    /// Bytes a second that a node sends, and receives, by copying.
    pub copy_bytes_per_second: u64,
    /// Whether the volume of a node goes after a scale in. Others are kept, and nodes are started on them again.
    pub deletes_volumes: bool,
    /// Whether nodes lose power at the very moment when the operator hears that they have copied a partition.
    pub strikes: bool,
    /// Whether there are clients that look at what became of answered writes. They need [fresh reads](Self::reads_are_fresh), and
    /// wall clocks that agree.
    pub looks_back: bool,
    /// Whether clients ask the first holder of a key for it, as those do that know the ring: of every other key, and around their writes.
    pub knows_ring: bool,
    /// The one node that anything happens to. `None`: it may happen to each.
    pub victim: Option<usize>,
    /// Whether a fault of a node starts only when all nodes have recovered from the previous one. Ring changes overlap with faults.
    pub one_at_a_time: bool,
    /// Whether each fault waits for an intent of a transaction over several hash slots, and hits one of its leaders.
    pub aims_at_intents: bool,
    /// The script that takes the place of random clients and faults.
    pub story: Option<Story>,
    /// Faults that may happen, and their weights.
    pub faults: Vec<(Fault, u32)>,
}

/// Kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A process dies; its disk keeps what was written.
    Crash,
    /// A machine loses power; its disk keeps what was synced.
    PowerLoss,
    /// All machines lose power and come back one after the other.
    Blackout,
    /// A process is told to end and is started again.
    Restart,
    /// A process is frozen, as by `SIGSTOP`. Its clock continues, and messages to it wait.
    Pause,
    /// A node exchanges no messages with other nodes or the operator until the fault is over. Clients reach it.
    Isolated,
    /// Likewise, but only messages to the node are held.
    Deaf,
    /// All that a node sends to other nodes is lost.
    Mute,
    /// Two halves cannot reach each other.
    Halves,
    /// One node can send to another and not receive from it.
    OneWay,
    /// Two halves see each other only through one node.
    Bridge,
    /// A link that goes and comes.
    Flapping,
    /// What two nodes send each other arrives only when it is over.
    Held,
    /// Links that lose messages.
    Loss,
    /// A link that is slow.
    Delay,
    /// A wall clock that is set to another time.
    Skew,
    /// A disk whose commits fail for a while.
    FailedCommits,
    /// A disk that is full for a while.
    DiskFull,
    /// A volume is destroyed: the node comes back with an empty one.
    VolumeLoss,
    /// A node is added to the cluster.
    ScaleOut,
    /// A node is taken from the cluster.
    ScaleIn,
    /// The replication factor is raised, or lowered again.
    Factor,
    /// The operator dies and comes back.
    OperatorCrash,
}

const ALL: [(Fault, u32); 20] = [
    (Fault::Crash, 4),
    (Fault::PowerLoss, 4),
    (Fault::Blackout, 1),
    (Fault::Restart, 2),
    (Fault::Pause, 3),
    (Fault::Isolated, 2),
    (Fault::Halves, 2),
    (Fault::OneWay, 2),
    (Fault::Bridge, 1),
    (Fault::Flapping, 1),
    (Fault::Loss, 2),
    (Fault::Delay, 2),
    (Fault::Skew, 2),
    (Fault::FailedCommits, 2),
    (Fault::DiskFull, 1),
    (Fault::VolumeLoss, 1),
    (Fault::ScaleOut, 4),
    (Fault::ScaleIn, 3),
    (Fault::Factor, 2),
    (Fault::OperatorCrash, 1),
];

/// Two nodes that cannot speak to each other for long, while both can to all others: hints for those that the others see
/// well, and members of a list that are never all reached by one node.
const LONG_CUTS: [(Fault, u32); 7] = [
    (Fault::OneWay, 6),
    (Fault::Held, 8),
    (Fault::Bridge, 2),
    (Fault::Flapping, 2),
    (Fault::ScaleOut, 2),
    (Fault::ScaleIn, 2),
    (Fault::Factor, 1),
];

/// Little else than ring changes, for runs in which nodes lose power whenever they have copied something.
const MOVES: [(Fault, u32); 4] =
    [(Fault::ScaleOut, 4), (Fault::ScaleIn, 3), (Fault::Factor, 2), (Fault::PowerLoss, 1)];

/// Nodes that are away for long while the ring changes: hints for those who are no longer in the list, and lists of
/// another length.
const LONG_ABSENCES: [(Fault, u32); 5] =
    [(Fault::Crash, 4), (Fault::Halves, 4), (Fault::ScaleOut, 2), (Fault::ScaleIn, 3), (Fault::Factor, 4)];

/// Nodes that stand still, and carry out late what they were sent before.
const HANGS: [(Fault, u32); 7] = [
    (Fault::Pause, 6),
    (Fault::Isolated, 2),
    (Fault::Held, 4),
    (Fault::Crash, 1),
    (Fault::Restart, 1),
    (Fault::ScaleOut, 1),
    (Fault::ScaleIn, 1),
];

/// Nodes that others cannot reach for a moment, while clients can, and those that come back at once.
const SHORT_CUTS: [(Fault, u32); 8] = [
    (Fault::OneWay, 6),
    (Fault::Held, 6),
    (Fault::Halves, 3),
    (Fault::Pause, 2),
    (Fault::Crash, 3),
    (Fault::PowerLoss, 1),
    (Fault::Restart, 1),
    (Fault::FailedCommits, 3),
];

/// One node that is away in one way or another.
const ONE_AWAY: [(Fault, u32); 3] = [(Fault::Crash, 2), (Fault::Pause, 2), (Fault::OneWay, 2)];

/// Faults of a single node. None drops packets between running nodes: a stream with a gap would stay broken after the fault is over.
const SINGLE_NODE: [(Fault, u32); 7] = [
    (Fault::Pause, 10),
    (Fault::Crash, 3),
    (Fault::PowerLoss, 2),
    (Fault::Restart, 1),
    (Fault::Isolated, 3),
    (Fault::Deaf, 2),
    (Fault::DiskFull, 1),
];

/// Faults that interrupt a two-phase commit, and ring changes that move its slots.
const INTERRUPTED_COMMITS: [(Fault, u32); 10] = [
    (Fault::Mute, 5),
    (Fault::OneWay, 3),
    (Fault::Isolated, 2),
    (Fault::Pause, 3),
    (Fault::Crash, 4),
    (Fault::PowerLoss, 2),
    (Fault::FailedCommits, 2),
    (Fault::DiskFull, 1),
    (Fault::ScaleOut, 1),
    (Fault::ScaleIn, 1),
];

impl Scenario {
    /// The scenario of a seed.
    #[must_use]
    pub fn of(seed: u64) -> Self {
        let mut rng = stream(seed, 1);
        let n = if rng.random_bool(0.8) { 3 } else { rng.random_range(2..=5) };
        let majority = n / 2 + 1;
        // r + w > n throughout. A write acknowledged by one disk may go with that disk: not here.
        let (r, w) = match rng.random_range(0..5) {
            0 => (1, n),
            1 => (n - 1, 2),
            _ => (majority, majority),
        };
        let nodes = rng.random_range(usize::from(n)..=6);
        let mut upkeep = stream(seed, 4);
        let mut scenario = Self {
            seed,
            nodes,
            quorums: Quorums { n, r, w, sloppy: rng.random_bool(0.7) },
            partitions: 16,
            level: None,
            tick: Duration::from_millis(*pick(&mut rng, &[2, 5])),
            latency_max: Duration::from_millis(*pick(&mut rng, &[3, 10, 40])),
            commit_time: Duration::from_millis(*pick(&mut rng, &[1, 3, 15, 60])),
            read_time_max: Duration::from_millis(*pick(&mut stream(seed, 9), &[0, 0, 3, 12])),
            chaos: Duration::from_secs(rng.random_range(8..=16)),
            clients: rng.random_range(2..=5),
            keys: *pick(&mut rng, &[4, 16, 48]),
            think_max: Duration::from_millis(*pick(&mut rng, &[20, 100, 300])),
            fault_pause: Duration::from_millis(*pick(&mut rng, &[300, 600, 1200, 3000])),
            hint_pause: Duration::from_millis(*pick(&mut upkeep, &[500, 500, 4000, 12_000])),
            collect_pause: Duration::from_millis(*pick(&mut upkeep, &[50, 500])),
            operator_pause: Duration::from_millis(*pick(&mut rng, &[50, 250, 1000])),
            copy_bytes_per_second: *pick(&mut rng, &[4 << 10, 64 << 10, 64 << 20]),
            fault_lasts_max: Duration::from_secs(4),
            request_timeout: Duration::from_secs(2),
            replica_timeout: Duration::from_millis(500),
            // A node answers within its request timeout, but a connection that is cut does not report that.
            client_timeout: Duration::from_millis(2500),
            clock_rates: std::array::from_fn(|_| *pick(&mut upkeep, &CLOCK_RATES)),
            repair_pause: Limits::default().repair_pause,
            one_at_a_time: false,
            aims_at_intents: false,
            story: None,
            deletes_volumes: false,
            strikes: false,
            looks_back: false,
            knows_ring: false,
            victim: None,
            faults: faults(&mut rng),
        };
        scenario.focus(&mut upkeep);
        scenario.deletes_volumes = upkeep.random_bool(0.5);
        scenario
    }

    /// Whether every read has to see the writes that were acknowledged before it started.
    #[must_use]
    pub fn reads_are_fresh(&self) -> bool {
        !self.quorums.sloppy || self.one_at_a_time
    }

    /// The rate of a slot's wall clock. Where plain writes are ordered by it, it is kept right, as by NTP.
    #[must_use]
    pub fn wall_clock_rate(&self, slot: usize) -> ClockRate {
        if self.looks_back { ClockRate::EXACT } else { self.clock_rates[slot] }
    }

    /// The case that the guarantees are written for: default quorums and timeouts, and one faulty node at a time.
    fn focus_on_defaults(&mut self, rng: &mut StdRng) {
        let Limits { request_timeout, replica_timeout, hint_pause, collect_pause, .. } = Limits::default();
        (self.request_timeout, self.replica_timeout) = (request_timeout, replica_timeout);
        (self.hint_pause, self.collect_pause) = (hint_pause, collect_pause);
        self.quorums = Quorums::default();
        self.nodes = *pick(rng, &[3, 4, 5, 5, 5]);
        (self.one_at_a_time, self.looks_back, self.knows_ring) = (true, true, rng.random_bool(0.5));
        self.faults = SINGLE_NODE.to_vec();
        if rng.random_bool(0.5) {
            self.faults.extend([(Fault::ScaleOut, 1), (Fault::ScaleIn, 1)]);
        }
        self.fault_lasts_max = Duration::from_millis(*pick(rng, &[1500, 3000]));
        self.fault_pause = Duration::from_millis(300);
        self.operator_pause = Duration::from_millis(100);
        // Clients get the replies of a node that was paused.
        self.client_timeout = request_timeout + self.fault_lasts_max;
        (self.clients, self.keys, self.think_max) = (2, 4, Duration::from_millis(*pick(rng, &[40, 100])));
    }

    /// Many transactions over several hash slots, whose leaders fail while they commit.
    fn focus_on_transactions(&mut self, rng: &mut StdRng) {
        self.faults = INTERRUPTED_COMMITS.to_vec();
        self.aims_at_intents = true;
        // Plain reads have to see every commit.
        self.quorums = Quorums { sloppy: false, ..Quorums::default() };
        self.nodes = rng.random_range(3..=5);
        self.latency_max = Duration::from_millis(*pick(rng, &[3, 10]));
        self.commit_time = Duration::from_millis(*pick(rng, &[1, 3, 15]));
        self.fault_lasts_max = Duration::from_millis(1800);
        self.fault_pause = Duration::from_millis(*pick(rng, &[600, 1200]));
        self.chaos = Duration::from_secs(16);
        (self.clients, self.think_max) = (1, Duration::from_millis(*pick(rng, &[40, 100])));
    }

    /// Most seeds focus on something that is rare in the others.
    fn focus(&mut self, rng: &mut StdRng) {
        match self.seed % 8 {
            0 => {
                self.faults = LONG_CUTS.to_vec();
                self.fault_lasts_max = Duration::from_secs(12);
            }
            2 => {
                self.faults = MOVES.to_vec();
                self.strikes = true;
                // What is not yet on a disk when it is said to be stays so for long.
                self.commit_time = Duration::from_millis(*pick(rng, &[60, 150, 300]));
                self.operator_pause = Duration::from_millis(50);
            }
            3 => {
                self.faults = SHORT_CUTS.to_vec();
                self.fault_lasts_max = Duration::from_millis(1500);
                self.fault_pause = Duration::from_millis(*pick(rng, &[400, 1000]));
                (self.looks_back, self.knows_ring) = (true, true);
                self.quorums = Quorums { n: 3, r: 2, w: 2, sloppy: false };
                // Each node has each key.
                self.nodes = 3;
                (self.clients, self.keys, self.think_max) = (3, 4, Duration::from_millis(20));
                if self.seed % 16 == 3 {
                    // Nothing else may hold up a write at the others.
                    self.faults = ONE_AWAY.to_vec();
                    self.victim = Some(rng.random_range(0..self.nodes));
                }
            }
            5 if self.seed % 16 == 13 => self.focus_on_transactions(rng),
            4 | 5 => self.focus_on_defaults(rng),
            6 => {
                self.faults = LONG_ABSENCES.to_vec();
                self.fault_lasts_max = Duration::from_secs(6);
                self.fault_pause = Duration::from_millis(*pick(rng, &[400, 1000]));
                (self.nodes, self.clients, self.keys) = (self.nodes.max(5), 5, 4);
                self.think_max = Duration::from_millis(20);
                self.hint_pause = Duration::from_secs(*pick(rng, &[2, 5]));
            }
            7 => {
                self.faults = HANGS.to_vec();
                // Rings that have not been raised after an upgrade repeat writes in another way.
                self.level = (self.seed % 16 == 15).then_some(LEVEL_SINGLE_TIMESTAMP - 1);
                self.looks_back = true;
                let majority = self.quorums.n / 2 + 1;
                self.quorums = Quorums { r: majority, w: majority, sloppy: false, ..self.quorums };
                // Some have others write for them.
                self.nodes = self.nodes.max(usize::from(self.quorums.n) + 1);
                // One at a time, mostly, so that writes are answered meanwhile.
                self.fault_pause = Duration::from_millis(*pick(rng, &[1000, 2500]));
                (self.clients, self.think_max) = (2, Duration::from_millis(20));
            }
            _ => {}
        }
    }
}

/// Some runs have every kind of fault, some a few, and some little else than ring changes with one other kind: what is
/// rare together is looked at alone as well.
fn faults(rng: &mut StdRng) -> Vec<(Fault, u32)> {
    let mut faults = ALL.to_vec();
    match rng.random_range(0..3) {
        0 => {}
        1 => faults.retain(|_| rng.random_bool(0.3)),
        _ => {
            let other = pick(rng, &ALL).0;
            faults.retain(|(fault, _)| {
                matches!(fault, Fault::ScaleOut | Fault::ScaleIn | Fault::Factor) || *fault == other
            });
            faults.iter_mut().for_each(|(fault, weight)| *weight = if *fault == other { 6 } else { 4 });
        }
    }
    faults
}

/// One of the streams of random numbers of a seed.
#[must_use]
pub fn stream(seed: u64, number: u64) -> StdRng {
    StdRng::seed_from_u64(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ number.wrapping_mul(0xd134_2543_de82_ef95))
}

/// One of several.
///
/// # Panics
/// If there are none.
pub fn pick<'a, T>(rng: &mut StdRng, from: &'a [T]) -> &'a T {
    &from[rng.random_range(0..from.len())]
}
