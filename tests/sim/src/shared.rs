//! The state that all parts of a simulation run share: disks, the history, the operator's decisions and the violations found.
//!
//! `fault_injection::is_enabled` selects a deliberate bug that the simulation must detect.

use crate::clock_steps::ClockSteps;
use crate::disk::{Disk, SyncPolicy};
use crate::expiry;
use crate::fault_injection;
use crate::freshness;
use crate::history::{Op, OpId};
use crate::network::Network;
use crate::oracle::Oracle;
use crate::scenario::{NODES_MAX, Scenario, rng_stream};
use crate::trace::{self, Trace};
use crate::transactions::Transaction;
use crate::updates::{Contents, Update};
use annulus_planner::Processes;
use annulus_replication::ring_state::is_retired;
use annulus_replication::storage::{Keyspace, Mutation};
use bytes::Bytes;
use dynamo::object::{Context, Dot, Object};
use dynamo::ring::{Quorums, RingView};
use dynamo::token::{Token, slot, slot_tokens};
use dynamo::transaction::Record;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use uuid::{Builder, Uuid};

/// Wall clock at the start of every run, in milliseconds since 1970.
const WALL_AT_START_MS: u64 = 1_800_000_000_000;
/// Number of bytes that precede the client's key in the storage key of an object.
const DATA_PREFIX_BYTES: usize = 8;
/// Number of bytes that precede the client's key in the storage key of a hint.
const HINT_PREFIX_BYTES: usize = 24;
// Each part of the simulation draws from its own numbered stream of random numbers.
const SHARED_RNG_STREAM: u64 = 2;
const NETWORK_RNG_STREAM: u64 = 5;

/// A violation of an invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The checker that found it.
    pub checker: &'static str,
    /// A description.
    pub message: String,
}

/// The phase of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// The first ring is being created and distributed.
    Start,
    /// Clients send requests and faults occur.
    Chaos,
    /// All faults have ended, and the cluster settles.
    Healing,
    /// The final checks run.
    Checking,
}

/// A data directory.
#[derive(Clone)]
pub struct Volume {
    /// Its identity.
    pub incarnation: Uuid,
    /// Its data.
    pub disk: Arc<Disk>,
}

/// The state of one node's pod, which outlives its process. Nodes and pods are identified by their ordinal, as in a StatefulSet.
#[derive(Default)]
pub struct Pod {
    /// The current volume, if any.
    pub volume: Option<Volume>,
    /// The volume retained from a removed node, for the next node that starts in this pod.
    pub retained_volume: Option<Volume>,
    /// Whether a process should be running.
    pub should_run: bool,
    /// Shuts down the running process.
    pub shutdown: Option<CancellationToken>,
    /// Number of times that a process was started in this pod.
    pub starts: u32,
}

/// The desired state of the cluster.
#[derive(Clone, Debug)]
pub struct DesiredState {
    /// Desired number of nodes. They have the lowest ordinals.
    pub replicas: u32,
    /// Replication factor and quorums.
    pub quorums: Quorums,
}

/// The shared state of one run.
pub struct Shared {
    /// The parameters that the seed has determined.
    pub scenario: Scenario,
    /// The log of the run.
    pub trace: Arc<Trace>,
    /// UID of the cluster.
    pub cluster: Uuid,
    /// All sockets and links.
    pub network: Mutex<Network>,
    /// The pods, by ordinal.
    pub pods: Mutex<Vec<Pod>>,
    /// Offset of each node's wall clock from the simulated time, in milliseconds.
    skews_ms: Vec<AtomicI64>,
    /// For each node, the highest time from which `set_skew_ms` has made its wall clock jump.
    highest_wall_ms: Vec<AtomicU64>,
    /// The step of one node's system clock, which that node must ignore.
    pub clock_steps: Mutex<ClockSteps>,
    /// The operator's decisions, which Kubernetes would store: the ring and the number of nodes.
    pub processes: Mutex<Processes>,
    /// The operator's desired state.
    pub desired: Mutex<DesiredState>,
    /// `Ok` if nothing was left to do in the operator's last reconcile, or else a description of the remaining work.
    pub settled: Mutex<Result<(), String>>,
    /// Start time of the last reconcile in which every node responded and reached all its peers.
    pub connected_at: Mutex<Duration>,
    /// The current phase.
    pub phase: Mutex<Phase>,
    /// The clients' reads and plain writes.
    pub history: Mutex<Vec<Op>>,
    /// The read-modify-write commands: updates of counters, sets and hashes, and conditional writes.
    pub updates: Mutex<Vec<Update>>,
    /// The history of the `freshness` workload, which checks that no acknowledged write is undone.
    pub freshness_history: Mutex<freshness::History>,
    /// The keys of the `expiry` workload.
    pub expiry_history: Mutex<expiry::History>,
    /// The keys of the `refusals` workload that must never be written.
    pub refusals: Mutex<Vec<crate::refusals::Refusal>>,
    /// Pub/Sub messages and their subscribers.
    pub messages: Mutex<crate::subscribers::History>,
    /// The final contents of the keys in `updates`.
    pub final_contents: Mutex<BTreeMap<Bytes, Contents>>,
    /// Transactions over several hash slots.
    pub transactions: Mutex<Vec<Transaction>>,
    /// Observes every write that a disk commits, and computes the expected state of each key independently of the nodes.
    pub oracle: Arc<Mutex<Oracle>>,
    /// The partitions (ranges of the ring) that nodes have reported as copied. Each entry has the node's incarnation, the partition,
    /// and the ring epoch (version) in which the partition's replicas last changed.
    pub copied: Mutex<BTreeSet<(Uuid, u32, u64)>>,
    /// Nodes that are to lose power in the next simulation step.
    pub pending_power_losses: Mutex<BTreeSet<usize>>,
    /// Nodes that a scripted scenario has crashed. They stay down until the scenario removes them from this set.
    pub crashed: Mutex<BTreeSet<usize>>,
    /// An intent that a disk has stored since the last simulation step: its hash slot and its home slot.
    pub new_intent: Arc<Mutex<Option<[u16; 2]>>>,
    /// Number of volumes destroyed so far.
    pub disks_lost: AtomicU32,
    /// The last incarnation of each node.
    incarnations: Mutex<BTreeMap<usize, Uuid>>,
    /// Writes that a read without fallbacks has missed. At the end of the run, each counts as a violation unless the write was being
    /// garbage-collected at the time of the read.
    pub missed_writes: Mutex<Vec<MissedWrite>>,
    findings: Mutex<Vec<Finding>>,
    rng: Mutex<StdRng>,
}

/// A write that a read has missed.
pub struct MissedWrite {
    /// The key of the write and the read.
    pub key: Bytes,
    /// Dots of the write.
    pub dots: Vec<Dot>,
    /// When the read completed.
    pub read_at: Duration,
    /// A description of the write and the read.
    pub message: String,
}

impl Shared {
    /// Creates the initial state of a run.
    #[must_use]
    pub fn new(scenario: Scenario, verbose: bool) -> Arc<Self> {
        let mut rng = rng_stream(scenario.seed, SHARED_RNG_STREAM);
        let pods =
            (0..NODES_MAX).map(|node| Pod { should_run: node < scenario.nodes, ..Pod::default() }).collect();
        let replicas = u32::try_from(scenario.nodes).unwrap_or(u32::MAX);
        let desired = DesiredState { replicas, quorums: scenario.quorums };
        let processes = Processes { count: replicas, ..Processes::default() };
        Arc::new(Self {
            cluster: Uuid::from_u128(rng.random()),
            trace: Arc::new(Trace::new(verbose)),
            network: Mutex::new(Network::new(rng_stream(scenario.seed, NETWORK_RNG_STREAM), scenario.latency_max)),
            connected_at: Mutex::default(),
            pods: Mutex::new(pods),
            skews_ms: (0..NODES_MAX).map(|_| AtomicI64::new(0)).collect(),
            highest_wall_ms: (0..NODES_MAX).map(|_| AtomicU64::new(0)).collect(),
            clock_steps: Mutex::default(),
            processes: Mutex::new(processes),
            desired: Mutex::new(desired),
            settled: Mutex::new(Err(String::from("no reconcile yet"))),
            phase: Mutex::new(Phase::Start),
            history: Mutex::new(Vec::new()),
            updates: Mutex::default(),
            freshness_history: Mutex::default(),
            refusals: Mutex::default(),
            messages: Mutex::default(),
            expiry_history: Mutex::default(),
            final_contents: Mutex::default(),
            transactions: Mutex::default(),
            oracle: Arc::default(),
            copied: Mutex::default(),
            pending_power_losses: Mutex::default(),
            crashed: Mutex::default(),
            new_intent: Arc::default(),
            disks_lost: AtomicU32::new(0),
            incarnations: Mutex::default(),
            missed_writes: Mutex::default(),
            findings: Mutex::new(Vec::new()),
            rng: Mutex::new(rng),
            scenario,
        })
    }

    /// Records a violation.
    pub fn report_violation(&self, checker: &'static str, message: String) {
        self.trace.log(|| format!("FOUND by {checker}: {message}"));
        self.findings.lock().push(Finding { checker, message });
    }

    /// Returns the violations, in the order in which they were found.
    #[must_use]
    pub fn findings(&self) -> Vec<Finding> {
        self.findings.lock().clone()
    }

    /// Returns the volume of a node, creating one if necessary.
    pub fn volume(&self, node: usize) -> Volume {
        if let Some(volume) = &self.pods.lock()[node].volume {
            return volume.clone();
        }
        let incarnation = match self.incarnations.lock().get(&node) {
            Some(previous) if fault_injection::is_enabled("dot-reuse-after-volume-loss") => *previous,
            _ => Builder::from_random_bytes(self.random().to_be_bytes()).into_uuid(),
        };
        self.incarnations.lock().insert(node, incarnation);
        let (oracle, new_intent, trace) = (self.oracle.clone(), self.new_intent.clone(), self.trace.clone());
        // Whether the scenario aims its faults at slots that have just stored an intent.
        let targets_intents = self.scenario.targets_intents;
        let disk_id = incarnation.as_u64_pair().1;
        let on_commit = move |changes: &[Mutation]| {
            for change in changes {
                trace.record_event(b'k', disk_id, change.key());
                if let Mutation::Put { value, .. } = change {
                    trace.record_event(b'v', change.space() as u64, value);
                }
            }
            notify_oracle(&oracle, disk_id, changes);
            if targets_intents && let Some(intent) = changes.iter().find_map(intent_in) {
                *new_intent.lock() = Some(intent);
            }
        };
        let sync_policy = SyncPolicy {
            syncs: !fault_injection::is_enabled("disk-without-sync"),
            syncs_directory: !fault_injection::is_enabled("disk-without-directory-sync"),
        };
        let volume =
            Volume { incarnation, disk: Disk::new(sync_policy, self.scenario.read_time_max, Arc::new(on_commit)) };
        self.pods.lock()[node].volume = Some(volume.clone());
        volume
    }

    /// Returns the volume on which a node starts: its pod's current or retained volume. If that volume belongs to a member that has
    /// retired (left the ring), it is replaced by an empty volume with a new incarnation.
    pub fn volume_for_start(&self, node: usize) -> Volume {
        {
            let mut pods = self.pods.lock();
            let pod = &mut pods[node];
            let retained_volume = pod.retained_volume.take();
            pod.volume = pod.volume.take().or(retained_volume);
            let was_retired = |volume: &mut Volume| is_retired(volume.disk.as_ref()).unwrap_or(false);
            if !fault_injection::is_enabled("released-volume-reused")
                && let Some(old) = pod.volume.take_if(was_retired)
            {
                self.oracle.lock().record_disk_retirement(old.incarnation.as_u64_pair().1);
            }
        }
        self.volume(node)
    }

    /// Returns the disk of a node, if its volume has this incarnation.
    #[must_use]
    pub fn disk_of(&self, node: usize, incarnation: Uuid) -> Option<Arc<Disk>> {
        let pods = self.pods.lock();
        let volume = pods.get(node)?.volume.as_ref()?;
        (volume.incarnation == incarnation).then(|| volume.disk.clone())
    }

    /// Returns a random number that is determined by the run's seed.
    pub fn random(&self) -> u128 {
        self.rng.lock().random()
    }

    /// The wall clock of a node, in milliseconds since 1970.
    #[must_use]
    pub fn wall_ms(&self, node: usize) -> u64 {
        let elapsed = self.scenario.wall_clock_rate(node).millis_in(trace::now());
        let skew = self.skews_ms.get(node).map_or(0, |skew| skew.load(Ordering::Relaxed));
        (WALL_AT_START_MS + elapsed).saturating_add_signed(skew)
    }

    /// The time that an exact wall clock shows, in milliseconds since 1970.
    #[must_use]
    pub fn true_wall_ms(&self) -> u64 {
        WALL_AT_START_MS + trace::now().as_millis() as u64
    }

    /// Sets the offset of a node's wall clock from the true time.
    pub fn set_skew_ms(&self, node: usize, skew_ms: i64) {
        let before = self.wall_ms(node);
        self.highest_wall_ms[node].fetch_max(before, Ordering::Relaxed);
        self.skews_ms[node].store(skew_ms, Ordering::Relaxed);
    }

    /// Returns the highest time from which `set_skew_ms` has made a node's wall clock jump, or 0 if the clock has never jumped.
    #[must_use]
    pub fn highest_wall_ms(&self, node: usize) -> u64 {
        self.highest_wall_ms[node].load(Ordering::Relaxed)
    }

    /// Returns the operator's ring, indexed for lookups.
    #[must_use]
    pub fn view(&self) -> Option<RingView> {
        let ring = self.processes.lock().ring.clone();
        ring.and_then(|ring| RingView::new(*ring))
    }

    /// Returns the node that is a key's first replica, to which ring-aware clients send their requests.
    #[must_use]
    pub fn first_replica(&self, key: &[u8]) -> Option<usize> {
        self.replicas_of(&self.view()?, slot(key)).first().copied().flatten()
    }

    /// The nodes in the preference list of a hash slot. An entry is `None` if no pod has that member's volume any more.
    #[must_use]
    pub fn replicas_of(&self, view: &RingView, hash_slot: u16) -> Vec<Option<usize>> {
        let pods = self.pods.lock();
        let node_of = |&member| {
            let incarnation = view.member(member)?.incarnation;
            pods.iter().position(|pod| pod.volume.as_ref().is_some_and(|volume| volume.incarnation == incarnation))
        };
        let (first_token, _) = slot_tokens(hash_slot);
        let placement = view.placement(view.partition(Token(first_token)));
        placement.iter().flat_map(|placement| &placement.preference).map(node_of).collect()
    }

    /// Returns the epoch of the operator's ring, or 0 before the first ring.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.processes.lock().ring.as_ref().map_or(0, |ring| ring.epoch)
    }

    /// Returns the nodes that should be running.
    #[must_use]
    pub fn desired_nodes(&self) -> Vec<usize> {
        (0..self.desired.lock().replicas as usize).collect()
    }

    /// Returns the current phase.
    #[must_use]
    pub fn phase(&self) -> Phase {
        *self.phase.lock()
    }

    /// Enters the next phase.
    pub fn enter_phase(&self, phase: Phase) {
        *self.phase.lock() = phase;
        self.trace.log(|| format!("{phase:?}"));
    }

    /// Records the start of an operation.
    pub fn start_op(&self, new_op: impl FnOnce(OpId, Duration) -> Op) -> OpId {
        let mut history = self.history.lock();
        let id = OpId(u32::try_from(history.len()).unwrap_or(u32::MAX));
        let op = new_op(id, trace::now());
        history.push(op);
        id
    }

    /// Returns, for each volume, the version vectors of the durable copies of a key: its object and any hints.
    #[must_use]
    pub fn contexts_on_disks(&self, key: &[u8]) -> Vec<Vec<Context>> {
        let pods = self.pods.lock();
        let volumes = pods.iter().filter_map(|pod| pod.volume.as_ref());
        volumes
            .map(|volume| {
                let mut objects = volume.disk.synced_with_suffix(Keyspace::Data, DATA_PREFIX_BYTES, key);
                objects.extend(volume.disk.synced_with_suffix(Keyspace::Hints, HINT_PREFIX_BYTES, key));
                objects.into_iter().filter_map(|object| Some(Object::decode(object).ok()?.context())).collect()
            })
            .collect()
    }
}

/// If a change stores an intent, returns the intent's hash slot and home slot.
fn intent_in(change: &Mutation) -> Option<[u16; 2]> {
    let Mutation::Put { space: Keyspace::Slots, key, value } = change else { return None };
    let condition = Record::decode(value.clone()).ok()?.condition()?;
    Some([u16::from_be_bytes(*key.first_chunk()?), condition.home])
}

/// Reports a disk's committed changes to the oracle. `disk_id` is the low 64 bits of the volume's incarnation.
fn notify_oracle(oracle: &Mutex<Oracle>, disk_id: u64, changes: &[Mutation]) {
    for change in changes {
        match change {
            Mutation::Remove { space: Keyspace::Data, key } => {
                oracle.lock().record_object_removal(
                    disk_id,
                    &key.slice(DATA_PREFIX_BYTES.min(key.len())..),
                    trace::now(),
                );
            }
            Mutation::Remove { space: Keyspace::Hints, key } => {
                oracle.lock().record_hint_removal(disk_id, key, &key.slice(HINT_PREFIX_BYTES.min(key.len())..));
            }
            _ => {}
        }
        let Mutation::Put { space, key, value } = change else { continue };
        let prefix_bytes = match space {
            Keyspace::Data => {
                oracle.lock().record_object(
                    disk_id,
                    &key.slice(DATA_PREFIX_BYTES.min(key.len())..),
                    value,
                    trace::now(),
                );
                DATA_PREFIX_BYTES
            }
            Keyspace::Hints => {
                oracle.lock().record_hint(disk_id, key, &key.slice(HINT_PREFIX_BYTES.min(key.len())..), value);
                HINT_PREFIX_BYTES
            }
            Keyspace::Meta | Keyspace::Slots | Keyspace::Index => continue,
        };
        let key: Bytes = key.slice(prefix_bytes.min(key.len())..);
        oracle.lock().record_events(disk_id, &key, value);
    }
}
