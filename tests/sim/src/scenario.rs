//! Derives the parameters of a simulation run from its seed: the cluster, the clients, and the kinds and frequency of faults.
//!
//! The constant tables list `(fault, weight)` pairs. A weight is the relative probability that the fault is chosen.

use crate::scheduler::ClockRate;
use crate::scripted::ScriptedScenario;
use annulus_node::config::Limits;
use dynamo::ring::Quorums;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::time::Duration;

/// Maximum number of nodes in a run.
pub const NODES_MAX: usize = 7;
/// The rates from which each node's clock is chosen, in milliseconds per second. The fastest is 4.9 % faster than the slowest, and
/// the documented limit is 5 %.
const CLOCK_RATES: [ClockRate; 5] =
    [ClockRate(976), ClockRate(976), ClockRate::EXACT, ClockRate(1024), ClockRate(1024)];

// The `rng_stream` numbers from which a scenario is drawn.
const MAIN_STREAM: u64 = 1;
const EXTRA_STREAM: u64 = 4;
const READ_TIME_STREAM: u64 = 9;

/// All parameters of a run that are fixed before it starts.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// The seed.
    pub seed: u64,
    /// Initial number of nodes.
    pub nodes: usize,
    /// Initial replication factor and quorums, always with r + w > n. A run may raise n, but never lowers it below this value.
    pub quorums: Quorums,
    /// Number of partitions (token ranges) of the ring.
    pub partitions: u32,
    /// Time step of the simulated network.
    pub tick: Duration,
    /// Maximum latency of a message without faults.
    pub latency_max: Duration,
    /// Duration of a commit to a node's disk.
    pub commit_time: Duration,
    /// Maximum duration of a read that misses the caches.
    pub read_time_max: Duration,
    /// Duration of the chaos phase, in which clients send requests and faults occur.
    pub chaos_duration: Duration,
    /// Number of concurrent clients.
    pub clients: usize,
    /// Number of distinct keys.
    pub keys: u32,
    /// Maximum think time of a client between operations.
    pub think_time_max: Duration,
    /// Maximum duration of a fault.
    pub fault_duration_max: Duration,
    /// Mean time between two faults.
    pub fault_interval: Duration,
    /// A node's timeout for a client request.
    pub request_timeout: Duration,
    /// How long a node waits for a replica.
    pub replica_timeout: Duration,
    /// How long a client waits for a reply.
    pub client_timeout: Duration,
    /// The rate of each node's monotonic clock.
    pub clock_rates: [ClockRate; NODES_MAX],
    /// Whether nodes correct their wall clocks by majority, as they do by default.
    pub guards_clock: bool,
    /// Whether the faults include those in [`SICKNESS`].
    pub has_sick_nodes: bool,
    /// Interval between a node's anti-entropy rounds.
    pub anti_entropy_interval: Duration,
    /// Interval between a node's hinted handoff rounds.
    pub hint_delivery_interval: Duration,
    /// Interval between a node's garbage collections of deleted and expired keys.
    pub gc_interval: Duration,
    /// Interval between the operator's reconciles.
    pub reconcile_interval: Duration,
    /// A node's rate limit for copying data between replicas, in bytes per second. It applies to sending and to receiving.
    pub copy_bytes_per_second: u64,
    /// Whether a node's volume is deleted after scaling in. Otherwise it is retained, and reused when scaling out.
    pub deletes_volumes: bool,
    /// Whether a node may lose power just after it has reported to the operator that it has copied a partition.
    pub cuts_power_after_copy: bool,
    /// Whether to run the clients that check that acknowledged writes are not undone. They need [fresh
    /// reads](Self::reads_are_fresh) and synchronized wall clocks.
    pub checks_freshness: bool,
    /// Whether clients read from a key's first replica, which may hold a read lease. Ordinary clients do so for even-numbered
    /// keys. The clients that check freshness do so before and after each `SET`, `DEL` or increment.
    pub ring_aware_clients: bool,
    /// The only node that has faults. `None`: any node may have them.
    pub victim: Option<usize>,
    /// Whether a node fault starts only after all nodes have recovered from the previous fault. Ring changes may still overlap
    /// with faults.
    pub one_fault_at_a_time: bool,
    /// Whether faults are aimed at two-phase commits. Each fault waits until a replica stores an *intent* (the prepared writes of
    /// a transaction across hash slots), and then hits the leader of one of the transaction's slots.
    pub targets_intents: bool,
    /// Whether the nodes log changed keys for a continuous archive.
    pub is_archived: bool,
    /// Maximum size of a node's hints.
    pub hint_bytes_max: u64,
    /// The scripted scenario that replaces the random clients and faults.
    pub scripted: Option<ScriptedScenario>,
    /// Faults that may happen, and their weights.
    pub faults: Vec<(Fault, u32)>,
}

/// Kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A process crashes. Its disk retains all written data.
    Crash,
    /// A machine loses power. Its disk retains the synced data.
    PowerLoss,
    /// All machines lose power, and restart one after another.
    Blackout,
    /// A process shuts down gracefully and is restarted.
    Restart,
    /// A process is frozen, as by `SIGSTOP`. Its clock continues, and messages to it wait.
    Pause,
    /// A node exchanges no messages with other nodes or the operator until the fault is over. Clients still reach the node.
    Isolated,
    /// Messages from other nodes and the operator to a node are held until the fault is over.
    Deaf,
    /// All messages from a node to other nodes are lost.
    Mute,
    /// A network partition into two groups.
    Partition,
    /// All messages from other nodes to a node are lost. The node can still send.
    OneWay,
    /// Two groups cannot reach each other, but one node reaches both.
    Bridge,
    /// A link repeatedly goes down and comes back.
    Flapping,
    /// Messages between two nodes are held until the fault is over.
    HeldLink,
    /// A link loses messages.
    Loss,
    /// A link is slow.
    Delay,
    /// A wall clock jumps.
    ClockSkew,
    /// A disk fails its next few commits.
    FailedCommits,
    /// A disk is full for a while.
    DiskFull,
    /// A volume is destroyed: the node comes back with an empty one.
    VolumeLoss,
    /// A node is added to the cluster.
    ScaleOut,
    /// A node is removed from the cluster.
    ScaleIn,
    /// The replication factor is raised, or lowered again.
    ReplicationFactor,
    /// The operator crashes and restarts.
    OperatorCrash,
    /// A node accepts connections, but cannot open any.
    NoConnect,
    /// Two nodes cannot reach each other.
    CutLink,
    /// A disk's commits are slow or hang.
    SlowCommits,
    /// A disk's reads are slow.
    SlowReads,
    /// All commits or all reads of a disk fail for a while.
    StorageErrors,
    /// A process runs for 50 ms of every 550.
    Stutter,
    /// One system clock is far ahead or behind for a while, which must have no effect.
    ClockStep,
    /// The messages between a node and all its peers, or one of them, take slightly longer. The nodes then mark
    /// the affected peers as slow.
    SlowLinks,
}

/// The faults of a sick or slow node, which keeps running.
pub const SICKNESS: [Fault; 8] = [
    Fault::NoConnect,
    Fault::CutLink,
    Fault::SlowCommits,
    Fault::SlowReads,
    Fault::StorageErrors,
    Fault::Stutter,
    Fault::ClockStep,
    Fault::SlowLinks,
];

const ALL_FAULTS: [(Fault, u32); 20] = [
    (Fault::Crash, 4),
    (Fault::PowerLoss, 4),
    (Fault::Blackout, 1),
    (Fault::Restart, 2),
    (Fault::Pause, 3),
    (Fault::Isolated, 2),
    (Fault::Partition, 2),
    (Fault::OneWay, 2),
    (Fault::Bridge, 1),
    (Fault::Flapping, 1),
    (Fault::Loss, 2),
    (Fault::Delay, 2),
    (Fault::ClockSkew, 2),
    (Fault::FailedCommits, 2),
    (Fault::DiskFull, 1),
    (Fault::VolumeLoss, 1),
    (Fault::ScaleOut, 4),
    (Fault::ScaleIn, 3),
    (Fault::ReplicationFactor, 2),
    (Fault::OperatorCrash, 1),
];

/// Long outages of links between nodes that are otherwise reachable. They produce hints for nodes that other nodes still
/// reach, and preference lists of which no node can reach every member.
const LONG_LINK_OUTAGES: [(Fault, u32); 7] = [
    (Fault::OneWay, 6),
    (Fault::HeldLink, 8),
    (Fault::Bridge, 2),
    (Fault::Flapping, 2),
    (Fault::ScaleOut, 2),
    (Fault::ScaleIn, 2),
    (Fault::ReplicationFactor, 1),
];

/// Mostly ring changes, for runs in which nodes lose power after copying a partition.
const RING_CHANGES: [(Fault, u32); 4] =
    [(Fault::ScaleOut, 4), (Fault::ScaleIn, 3), (Fault::ReplicationFactor, 2), (Fault::PowerLoss, 1)];

/// Long outages of nodes during ring changes. They produce hints for nodes that have left the preference list, and
/// preference lists whose length has changed.
const LONG_NODE_OUTAGES: [(Fault, u32); 5] = [
    (Fault::Crash, 4),
    (Fault::Partition, 4),
    (Fault::ScaleOut, 2),
    (Fault::ScaleIn, 3),
    (Fault::ReplicationFactor, 4),
];

/// Nodes that hang, and later execute the requests that were sent to them earlier.
const HANGS: [(Fault, u32); 7] = [
    (Fault::Pause, 6),
    (Fault::Isolated, 2),
    (Fault::HeldLink, 4),
    (Fault::Crash, 1),
    (Fault::Restart, 1),
    (Fault::ScaleOut, 1),
    (Fault::ScaleIn, 1),
];

/// Nodes that are briefly unreachable for peers but not for clients, and nodes that restart immediately.
const SHORT_OUTAGES: [(Fault, u32); 8] = [
    (Fault::OneWay, 6),
    (Fault::HeldLink, 6),
    (Fault::Partition, 3),
    (Fault::Pause, 2),
    (Fault::Crash, 3),
    (Fault::PowerLoss, 1),
    (Fault::Restart, 1),
    (Fault::FailedCommits, 3),
];

/// Different ways for a single node to be down or unreachable.
const ONE_NODE_DOWN: [(Fault, u32); 3] = [(Fault::Crash, 2), (Fault::Pause, 2), (Fault::OneWay, 2)];

/// Faults of a single node. These faults never drop packets between running nodes, because a connection that has lost a packet
/// would stay broken after the fault is over.
const SINGLE_NODE: [(Fault, u32); 7] = [
    (Fault::Pause, 10),
    (Fault::Crash, 3),
    (Fault::PowerLoss, 2),
    (Fault::Restart, 1),
    (Fault::Isolated, 3),
    (Fault::Deaf, 2),
    (Fault::DiskFull, 1),
];

/// Faults that interrupt a two-phase commit, and ring changes that move the transaction's hash slots.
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
    pub fn from_seed(seed: u64) -> Self {
        let mut scenario = Self { guards_clock: seed % 3 != 1, ..Self::with_unguarded_clocks(seed) };
        // Add no sick nodes to a scenario with a victim, because it checks the latency of writes against the time
        // to detect a node that is down.
        if seed.is_multiple_of(3) && scenario.victim.is_none() {
            scenario.add_sickness();
        }
        scenario
    }

    /// The scenario of a seed without sick nodes. Each node uses its own wall clock, however wrong that is.
    #[must_use]
    pub fn with_unguarded_clocks(seed: u64) -> Self {
        let mut rng = rng_stream(seed, MAIN_STREAM);
        let n = if rng.random_bool(0.8) { 3 } else { rng.random_range(2..=5) };
        let majority = n / 2 + 1;
        // Always r + w > n. w = 1 is excluded, because the loss of one disk could then lose an acknowledged write.
        let (r, w) = match rng.random_range(0..5) {
            0 => (1, n),
            1 => (n - 1, 2),
            _ => (majority, majority),
        };
        let nodes = rng.random_range(usize::from(n)..=6);
        let mut extra_rng = rng_stream(seed, EXTRA_STREAM);
        let mut scenario = Self {
            seed,
            nodes,
            quorums: Quorums { n, r, w, sloppy: rng.random_bool(0.7) },
            partitions: 16,
            tick: Duration::from_millis(*pick(&mut rng, &[2, 5])),
            latency_max: Duration::from_millis(*pick(&mut rng, &[3, 10, 40])),
            commit_time: Duration::from_millis(*pick(&mut rng, &[1, 3, 15, 60])),
            read_time_max: Duration::from_millis(*pick(&mut rng_stream(seed, READ_TIME_STREAM), &[0, 0, 3, 12])),
            chaos_duration: Duration::from_secs(rng.random_range(8..=16)),
            clients: rng.random_range(2..=5),
            keys: *pick(&mut rng, &[4, 16, 48]),
            think_time_max: Duration::from_millis(*pick(&mut rng, &[20, 100, 300])),
            fault_interval: Duration::from_millis(*pick(&mut rng, &[300, 600, 1200, 3000])),
            hint_delivery_interval: Duration::from_millis(*pick(&mut extra_rng, &[500, 500, 4000, 12_000])),
            gc_interval: Duration::from_millis(*pick(&mut extra_rng, &[50, 500])),
            reconcile_interval: Duration::from_millis(*pick(&mut rng, &[50, 250, 1000])),
            copy_bytes_per_second: *pick(&mut rng, &[4 << 10, 64 << 10, 64 << 20]),
            fault_duration_max: Duration::from_secs(4),
            request_timeout: Duration::from_secs(2),
            replica_timeout: Duration::from_millis(500),
            // A node replies within its request timeout, but over a cut connection the reply never arrives.
            client_timeout: Duration::from_millis(2500),
            clock_rates: std::array::from_fn(|_| *pick(&mut extra_rng, &CLOCK_RATES)),
            anti_entropy_interval: Limits::default().anti_entropy_interval,
            guards_clock: false,
            has_sick_nodes: false,
            one_fault_at_a_time: false,
            targets_intents: false,
            is_archived: false,
            hint_bytes_max: Limits::default().hint_bytes_max,
            scripted: None,
            deletes_volumes: false,
            cuts_power_after_copy: false,
            checks_freshness: false,
            ring_aware_clients: false,
            victim: None,
            faults: choose_faults(&mut rng),
        };
        scenario.apply_focus(&mut extra_rng);
        scenario.deletes_volumes = extra_rng.random_bool(0.5);
        scenario
    }

    /// Whether the run has publishers and subscribers. Only some runs do, because their messages keep all links
    /// busy, which would hide the faults of idle links.
    #[must_use]
    pub fn has_subscribers(&self) -> bool {
        [2, 4, 6, 8, 9, 11].contains(&(self.seed % 16))
    }

    /// Whether every read has to see the writes that were acknowledged before it started.
    #[must_use]
    pub fn reads_are_fresh(&self) -> bool {
        !self.quorums.sloppy || self.one_fault_at_a_time
    }

    /// Returns the rate of a node's wall clock. With `checks_freshness`, the clock is exact, as with NTP, because plain writes
    /// are ordered by their timestamps. Guarded clocks are exact too, because drifting clocks would soon have no majority.
    #[must_use]
    pub fn wall_clock_rate(&self, node: usize) -> ClockRate {
        if self.checks_freshness || self.is_archived || self.guards_clock {
            ClockRate::EXACT
        } else {
            self.clock_rates[node]
        }
    }

    /// Adds the faults of sick nodes, with weights that make them more than half of all faults.
    fn add_sickness(&mut self) {
        self.has_sick_nodes = true;
        // Skewed clocks could form a wrong majority.
        self.faults.retain(|(fault, _)| *fault != Fault::ClockSkew);
        let weight = self.faults.iter().map(|(_, weight)| weight).sum::<u32>() / 8 + 1;
        // Clock steps are often not possible, and slow links often recover before a node marks them as slow. Both
        // faults therefore get a higher weight.
        let is_frequent = |fault| matches!(fault, Fault::ClockStep | Fault::SlowLinks);
        self.faults.extend(SICKNESS.map(|fault| (fault, if is_frequent(fault) { 4 * weight } else { weight })));
        // A node that ignores its system clock relies on its monotonic clock to order plain writes.
        self.clock_rates = [ClockRate::EXACT; NODES_MAX];
        self.chaos_duration += Duration::from_secs(4);
    }

    /// The case that the guarantees are written for: default quorums and timeouts, and one faulty node at a time.
    fn focus_on_defaults(&mut self, rng: &mut StdRng) {
        let Limits { request_timeout, replica_timeout, hint_delivery_interval, gc_interval, .. } =
            Limits::default();
        (self.request_timeout, self.replica_timeout) = (request_timeout, replica_timeout);
        (self.hint_delivery_interval, self.gc_interval) = (hint_delivery_interval, gc_interval);
        self.quorums = Quorums::default();
        self.nodes = *pick(rng, &[3, 4, 5, 5, 5]);
        (self.one_fault_at_a_time, self.checks_freshness, self.ring_aware_clients) =
            (true, true, rng.random_bool(0.5));
        self.faults = SINGLE_NODE.to_vec();
        if rng.random_bool(0.5) {
            self.faults.extend([(Fault::ScaleOut, 1), (Fault::ScaleIn, 1)]);
        }
        self.fault_duration_max = Duration::from_millis(*pick(rng, &[1500, 3000]));
        self.fault_interval = Duration::from_millis(300);
        self.reconcile_interval = Duration::from_millis(100);
        // Clients wait long enough to get the replies of a node that was paused.
        self.client_timeout = request_timeout + self.fault_duration_max;
        (self.clients, self.keys, self.think_time_max) = (2, 4, Duration::from_millis(*pick(rng, &[40, 100])));
    }

    /// Many transactions over several hash slots, whose leaders fail while they commit.
    fn focus_on_transactions(&mut self, rng: &mut StdRng) {
        self.faults = INTERRUPTED_COMMITS.to_vec();
        self.targets_intents = true;
        // Plain reads have to see every commit.
        self.quorums = Quorums { sloppy: false, ..Quorums::default() };
        self.nodes = rng.random_range(3..=5);
        self.latency_max = Duration::from_millis(*pick(rng, &[3, 10]));
        self.commit_time = Duration::from_millis(*pick(rng, &[1, 3, 15]));
        self.fault_duration_max = Duration::from_millis(1800);
        self.fault_interval = Duration::from_millis(*pick(rng, &[600, 1200]));
        self.chaos_duration = Duration::from_secs(16);
        (self.clients, self.think_time_max) = (1, Duration::from_millis(*pick(rng, &[40, 100])));
    }

    /// Specializes the scenario, depending on its seed, for a situation that is rare with uniformly random parameters.
    fn apply_focus(&mut self, rng: &mut StdRng) {
        match self.seed % 8 {
            0 => {
                self.faults = LONG_LINK_OUTAGES.to_vec();
                self.fault_duration_max = Duration::from_secs(12);
            }
            1 if self.seed % 16 == 9 => (self.nodes, self.faults) = (6, ALL_FAULTS.to_vec()),
            2 => {
                self.faults = RING_CHANGES.to_vec();
                self.cuts_power_after_copy = true;
                // If a node reported a copy before it was durable, slow commits would make the power loss more likely to expose that.
                self.commit_time = Duration::from_millis(*pick(rng, &[60, 150, 300]));
                // Two conflicting cross-slot transactions need eight commits in sequence, and each commit may wait for another.
                self.request_timeout = self.request_timeout.max(self.commit_time * 16);
                self.client_timeout = self.request_timeout + self.replica_timeout;
                self.reconcile_interval = Duration::from_millis(50);
            }
            3 => {
                self.faults = SHORT_OUTAGES.to_vec();
                self.fault_duration_max = Duration::from_millis(1500);
                self.fault_interval = Duration::from_millis(*pick(rng, &[400, 1000]));
                (self.checks_freshness, self.ring_aware_clients) = (true, true);
                self.quorums = Quorums { n: 3, r: 2, w: 2, sloppy: false };
                // Every node has a replica of every key.
                self.nodes = 3;
                (self.clients, self.keys, self.think_time_max) = (3, 4, Duration::from_millis(20));
                if self.seed % 16 == 3 {
                    // Only one node has faults, so that nothing delays writes on the other two.
                    self.faults = ONE_NODE_DOWN.to_vec();
                    self.victim = Some(rng.random_range(0..self.nodes));
                }
            }
            5 if self.seed % 16 == 13 => self.focus_on_transactions(rng),
            4 | 5 => self.focus_on_defaults(rng),
            6 => {
                self.faults = LONG_NODE_OUTAGES.to_vec();
                self.fault_duration_max = Duration::from_secs(6);
                self.fault_interval = Duration::from_millis(*pick(rng, &[400, 1000]));
                (self.nodes, self.clients, self.keys) = (self.nodes.max(5), 5, 4);
                self.think_time_max = Duration::from_millis(20);
                self.hint_delivery_interval = Duration::from_secs(*pick(rng, &[2, 5]));
            }
            7 => {
                self.faults = HANGS.to_vec();
                self.checks_freshness = true;
                let majority = self.quorums.n / 2 + 1;
                self.quorums = Quorums { r: majority, w: majority, sloppy: false, ..self.quorums };
                // With more nodes than replicas, some nodes have to forward writes to a replica.
                self.nodes = self.nodes.max(usize::from(self.quorums.n) + 1);
                // Faults rarely overlap, so that writes are acknowledged during them.
                self.fault_interval = Duration::from_millis(*pick(rng, &[1000, 2500]));
                (self.clients, self.think_time_max) = (2, Duration::from_millis(20));
            }
            _ => {}
        }
    }
}

/// Chooses the faults of a run: all kinds, a few kinds, or ring changes with one other kind. The two smaller sets make
/// situations frequent that are rare when all kinds are enabled.
fn choose_faults(rng: &mut StdRng) -> Vec<(Fault, u32)> {
    let mut faults = ALL_FAULTS.to_vec();
    match rng.random_range(0..3) {
        0 => {}
        1 => faults.retain(|_| rng.random_bool(0.3)),
        _ => {
            let other = pick(rng, &ALL_FAULTS).0;
            faults.retain(|(fault, _)| {
                matches!(fault, Fault::ScaleOut | Fault::ScaleIn | Fault::ReplicationFactor) || *fault == other
            });
            faults.iter_mut().for_each(|(fault, weight)| *weight = if *fault == other { 6 } else { 4 });
        }
    }
    faults
}

/// Returns one of a seed's independent random number generators. `number` selects which.
#[must_use]
pub fn rng_stream(seed: u64, number: u64) -> StdRng {
    StdRng::seed_from_u64(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ number.wrapping_mul(0xd134_2543_de82_ef95))
}

/// Picks a random element.
///
/// # Panics
/// Panics if the slice is empty.
pub fn pick<'a, T>(rng: &mut StdRng, choices: &'a [T]) -> &'a T {
    &choices[rng.random_range(0..choices.len())]
}
