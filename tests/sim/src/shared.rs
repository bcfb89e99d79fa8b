//! The state that all parts of a run share: disks, the history, the operator's decisions and the findings.

use crate::answered;
use crate::atomic::Transaction;
use crate::changes::{Change as Changed, Held};
use crate::disk::{Disk, Habits};
use crate::history::{Op, OpId};
use crate::network::Network;
use crate::oracle::Oracle;
use crate::scenario::{SLOTS, Scenario, stream};
use crate::trace::{self, Trace};
use annulus_node::fault_injection;
use annulus_node::ring_state::is_retired;
use annulus_node::storage::{Change, Space};
use annulus_planner::Processes;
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

/// A violation of an invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The checker that found it.
    pub checker: &'static str,
    /// A description.
    pub what: String,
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

/// The equivalent of a pod: a name, an address and a volume for a node. Unrelated to hash slots.
#[derive(Default)]
pub struct Slot {
    /// The current volume, if any.
    pub volume: Option<Volume>,
    /// The volume retained from a removed node, for the next node that starts in this slot.
    pub kept: Option<Volume>,
    /// Whether a process should be running.
    pub on: bool,
    /// Shuts down the running process.
    pub shutdown: Option<CancellationToken>,
    /// Number of times that a process was started in this slot.
    pub starts: u32,
}

/// The desired state of the cluster.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// Desired number of nodes. They occupy the first slots.
    pub replicas: u32,
    /// Replication factor and quorums.
    pub quorums: Quorums,
}

/// Shared by all hosts of a run.
pub struct Shared {
    /// The parameters that the seed has determined.
    pub scenario: Scenario,
    /// The trace of all events.
    pub trace: Trace,
    /// UID of the cluster.
    pub cluster: Uuid,
    /// All sockets and links.
    pub network: Mutex<Network>,
    /// The slots in which nodes can run.
    pub slots: Mutex<Vec<Slot>>,
    /// Offset of each slot's wall clock from the simulated time, in milliseconds.
    skews_ms: Vec<AtomicI64>,
    highest_wall_ms: Vec<AtomicU64>,
    /// The operator's decisions, which Kubernetes would store: the ring and the number of nodes.
    pub processes: Mutex<Processes>,
    /// The operator's desired state.
    pub wanted: Mutex<Wanted>,
    /// `Ok` if nothing was left to do in the operator's last reconcile, or else a description of the remaining work.
    pub settled: Mutex<Result<(), String>>,
    /// Start time of the last reconcile in which every node responded and reached all its peers.
    pub connected_at: Mutex<Duration>,
    /// The current phase.
    pub phase: Mutex<Phase>,
    /// All operations.
    pub history: Mutex<Vec<Op>>,
    /// The read-modify-write commands: updates of counters, sets and hashes, and conditional writes.
    pub changes: Mutex<Vec<Changed>>,
    /// The history of the clients that check that acknowledged writes are not undone.
    pub answered: Mutex<answered::History>,
    /// The final contents of the keys in `changes`.
    pub held: Mutex<BTreeMap<Bytes, Held>>,
    /// Transactions over several hash slots.
    pub transactions: Mutex<Vec<Transaction>>,
    /// All events.
    pub oracle: Arc<Mutex<Oracle>>,
    /// The partitions reported to the operator as copied: incarnation, partition and placement epoch.
    pub copied: Mutex<BTreeSet<(Uuid, u32, u64)>>,
    /// Slots that are to lose power in the next step.
    pub struck: Mutex<BTreeSet<usize>>,
    /// Slots whose nodes a story has crashed. They stay down until the story removes them from this set.
    pub crashed: Mutex<BTreeSet<usize>>,
    /// An intent that a disk has stored since the last step: its hash slot and its home slot.
    pub new_intent: Arc<Mutex<Option<[u16; 2]>>>,
    /// Number of volumes destroyed so far.
    pub disks_lost: AtomicU32,
    /// The last incarnation of each slot.
    incarnations: Mutex<BTreeMap<usize, Uuid>>,
    /// Writes that a strict read has missed. Each is a violation unless it was being garbage-collected, which is decided at the
    /// end of the run.
    pub unseen: Mutex<Vec<Unseen>>,
    findings: Mutex<Vec<Finding>>,
    rng: Mutex<StdRng>,
}

/// A write that a read has missed.
pub struct Unseen {
    /// The key of the write and the read.
    pub key: Bytes,
    /// Dots of the write.
    pub dots: Vec<Dot>,
    /// When the read completed.
    pub at: Duration,
    /// A description of the write and the read.
    pub what: String,
}

impl Shared {
    /// Creates the initial state of a run.
    #[must_use]
    pub fn new(scenario: Scenario, talks: bool) -> Arc<Self> {
        let mut rng = stream(scenario.seed, 2);
        let slots = (0..SLOTS).map(|slot| Slot { on: slot < scenario.nodes, ..Slot::default() }).collect();
        let replicas = u32::try_from(scenario.nodes).unwrap_or(u32::MAX);
        let wanted = Wanted { replicas, quorums: scenario.quorums };
        let processes = Processes { count: replicas, ..Processes::default() };
        Arc::new(Self {
            cluster: Uuid::from_u128(rng.random()),
            trace: Trace::new(talks),
            network: Mutex::new(Network::new(stream(scenario.seed, 5), scenario.latency_max)),
            connected_at: Mutex::default(),
            slots: Mutex::new(slots),
            skews_ms: (0..SLOTS).map(|_| AtomicI64::new(0)).collect(),
            highest_wall_ms: (0..SLOTS).map(|_| AtomicU64::new(0)).collect(),
            processes: Mutex::new(processes),
            wanted: Mutex::new(wanted),
            settled: Mutex::new(Err(String::from("not looked yet"))),
            phase: Mutex::new(Phase::Start),
            history: Mutex::new(Vec::new()),
            changes: Mutex::default(),
            answered: Mutex::default(),
            held: Mutex::default(),
            transactions: Mutex::default(),
            oracle: Arc::default(),
            copied: Mutex::default(),
            struck: Mutex::default(),
            crashed: Mutex::default(),
            new_intent: Arc::default(),
            disks_lost: AtomicU32::new(0),
            incarnations: Mutex::default(),
            unseen: Mutex::default(),
            findings: Mutex::new(Vec::new()),
            rng: Mutex::new(rng),
            scenario,
        })
    }

    /// Records a violation.
    pub fn find(&self, checker: &'static str, what: String) {
        self.trace.say(|| format!("FOUND by {checker}: {what}"));
        self.findings.lock().push(Finding { checker, what });
    }

    /// Returns the violations, in the order in which they were found.
    #[must_use]
    pub fn findings(&self) -> Vec<Finding> {
        self.findings.lock().clone()
    }

    /// Returns the volume of a slot, creating one if necessary.
    pub fn volume(&self, slot: usize) -> Volume {
        if let Some(volume) = &self.slots.lock()[slot].volume {
            return volume.clone();
        }
        let incarnation = match self.incarnations.lock().get(&slot) {
            Some(same) if fault_injection::is("dot-reuse-after-volume-loss") => *same,
            _ => Builder::from_random_bytes(self.random().to_be_bytes()).into_uuid(),
        };
        self.incarnations.lock().insert(slot, incarnation);
        let (oracle, new_intent) = (self.oracle.clone(), self.new_intent.clone());
        let aims_at_intents = self.scenario.aims_at_intents;
        let low = incarnation.as_u64_pair().1;
        let hear = move |changes: &[Change]| {
            hear(&oracle, low, changes);
            if aims_at_intents && let Some(intent) = changes.iter().find_map(intent_in) {
                *new_intent.lock() = Some(intent);
            }
        };
        let habits = Habits {
            syncs: !fault_injection::is("disk-without-sync"),
            syncs_directory: !fault_injection::is("disk-without-directory-sync"),
        };
        let volume = Volume { incarnation, disk: Disk::new(habits, self.scenario.read_time_max, Arc::new(hear)) };
        self.slots.lock()[slot].volume = Some(volume.clone());
        volume
    }

    /// Returns the volume on which a node starts in this slot. A retired volume is replaced by an empty one with a new
    /// incarnation.
    pub fn volume_at_start(&self, slot: usize) -> Volume {
        {
            let mut slots = self.slots.lock();
            let place = &mut slots[slot];
            let kept = place.kept.take();
            place.volume = place.volume.take().or(kept);
            let given_up = |volume: &mut Volume| is_retired(volume.disk.as_ref()).unwrap_or(false);
            if !fault_injection::is("given-up-data-used")
                && let Some(old) = place.volume.take_if(given_up)
            {
                self.oracle.lock().given_up(old.incarnation.as_u64_pair().1);
            }
        }
        self.volume(slot)
    }

    /// Returns the disk of a host, if it belongs to this incarnation.
    #[must_use]
    pub fn disk_of(&self, host: usize, incarnation: Uuid) -> Option<Arc<Disk>> {
        let slots = self.slots.lock();
        let volume = slots.get(host)?.volume.as_ref()?;
        (volume.incarnation == incarnation).then(|| volume.disk.clone())
    }

    /// Returns a random number from the run's own stream.
    pub fn random(&self) -> u128 {
        self.rng.lock().random()
    }

    /// The wall clock of a slot, in milliseconds since 1970.
    #[must_use]
    pub fn wall_ms(&self, slot: usize) -> u64 {
        let elapsed = self.scenario.wall_clock_rate(slot).millis_in(trace::now());
        let skew = self.skews_ms.get(slot).map_or(0, |skew| skew.load(Ordering::Relaxed));
        (WALL_AT_START_MS + elapsed).saturating_add_signed(skew)
    }

    /// Sets the offset of a slot's wall clock from the true time.
    pub fn set_skew_ms(&self, slot: usize, skew_ms: i64) {
        let before = self.wall_ms(slot);
        self.highest_wall_ms[slot].fetch_max(before, Ordering::Relaxed);
        self.skews_ms[slot].store(skew_ms, Ordering::Relaxed);
    }

    /// Returns the highest time that a slot's wall clock showed before any of its jumps.
    #[must_use]
    pub fn highest_wall_ms(&self, slot: usize) -> u64 {
        self.highest_wall_ms[slot].load(Ordering::Relaxed)
    }

    /// Returns the operator's ring, indexed for lookups.
    #[must_use]
    pub fn view(&self) -> Option<RingView> {
        let ring = self.processes.lock().ring.clone();
        ring.and_then(|ring| RingView::new(*ring))
    }

    /// Returns the slot of a key's first replica, to which ring-aware clients send their requests.
    #[must_use]
    pub fn first_holder(&self, key: &[u8]) -> Option<usize> {
        self.replicas_of(&self.view()?, slot(key)).first().copied().flatten()
    }

    /// The slots of the nodes in the preference list of a hash slot. `None`: the volume of that member is gone.
    #[must_use]
    pub fn replicas_of(&self, view: &RingView, hash_slot: u16) -> Vec<Option<usize>> {
        let slots = self.slots.lock();
        let slot_of = |&member| {
            let incarnation = view.member(member)?.incarnation;
            slots
                .iter()
                .position(|slot| slot.volume.as_ref().is_some_and(|volume| volume.incarnation == incarnation))
        };
        let placement = view.placement(view.partition(Token(slot_tokens(hash_slot).0)));
        placement.iter().flat_map(|placement| &placement.preference).map(slot_of).collect()
    }

    /// Returns the epoch of the operator's ring, or 0 before the first ring.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.processes.lock().ring.as_ref().map_or(0, |ring| ring.epoch)
    }

    /// Returns the slots that should have a node.
    #[must_use]
    pub fn wanted_slots(&self) -> Vec<usize> {
        (0..self.wanted.lock().replicas as usize).collect()
    }

    /// Returns the current phase.
    #[must_use]
    pub fn phase(&self) -> Phase {
        *self.phase.lock()
    }

    /// Enters the next phase.
    pub fn enter(&self, phase: Phase) {
        *self.phase.lock() = phase;
        self.trace.say(|| format!("{phase:?}"));
    }

    /// Records the start of an operation.
    pub fn begin(&self, make: impl FnOnce(OpId, Duration) -> Op) -> OpId {
        let mut history = self.history.lock();
        let id = OpId(u32::try_from(history.len()).unwrap_or(u32::MAX));
        let op = make(id, trace::now());
        history.push(op);
        id
    }

    /// Returns, for each volume, the contexts of its durable object and hints for a key.
    #[must_use]
    pub fn seen_by_disks(&self, key: &[u8]) -> Vec<Vec<Context>> {
        let slots = self.slots.lock();
        let volumes = slots.iter().filter_map(|slot| slot.volume.as_ref());
        volumes
            .map(|volume| {
                let mut objects = volume.disk.synced_under(Space::Data, 8, key);
                objects.extend(volume.disk.synced_under(Space::Hints, 24, key));
                objects.into_iter().filter_map(|object| Some(Object::decode(object).ok()?.context())).collect()
            })
            .collect()
    }
}

/// The hash slot and the home slot of the intent that a change stores.
fn intent_in(change: &Change) -> Option<[u16; 2]> {
    let Change::Put { space: Space::Slots, key, value } = change else { return None };
    let condition = Record::decode(value.clone()).ok()?.condition()?;
    Some([u16::from_be_bytes(*key.first_chunk()?), condition.home])
}

/// Reports a disk's committed changes to the oracle.
fn hear(oracle: &Mutex<Oracle>, incarnation: u64, changes: &[Change]) {
    for change in changes {
        match change {
            Change::Remove { space: Space::Data, key } => {
                oracle.lock().removed(incarnation, &key.slice(8.min(key.len())..), trace::now());
            }
            Change::Remove { space: Space::Hints, key } => {
                oracle.lock().hint_removed(incarnation, key, &key.slice(24.min(key.len())..));
            }
            _ => {}
        }
        let Change::Put { space, key, value } = change else { continue };
        let prefix = match space {
            Space::Data => {
                oracle.lock().stored(incarnation, &key.slice(8.min(key.len())..), value, trace::now());
                8
            }
            Space::Hints => {
                oracle.lock().hinted(incarnation, key, &key.slice(24.min(key.len())..), value);
                24
            }
            Space::Meta | Space::Slots => continue,
        };
        let key: Bytes = key.slice(prefix.min(key.len())..);
        oracle.lock().committed(incarnation, &key, value);
    }
}
