//! What the parts of a run share: disks, the history, the operator's document, findings.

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

/// Wall clock at the beginning of every run, in milliseconds since 1970.
const WALL_AT_START_MS: u64 = 1_800_000_000_000;

/// Something that must not be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Who found it.
    pub checker: &'static str,
    /// What it is.
    pub what: String,
}

/// How far the run is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// The first ring is on its way.
    Start,
    /// Clients work and faults happen.
    Chaos,
    /// All faults are over; the cluster comes to rest.
    Healing,
    /// Everything is looked at.
    Checking,
}

/// A data directory.
#[derive(Clone)]
pub struct Volume {
    /// Its identity.
    pub incarnation: Uuid,
    /// What is on it.
    pub disk: Arc<Disk>,
}

/// Where a node can be: a pod's name, its address and its volume.
#[derive(Default)]
pub struct Slot {
    /// The volume, while there is one.
    pub volume: Option<Volume>,
    /// One that was kept when its node was removed, for the next that is started here.
    pub kept: Option<Volume>,
    /// Whether there shall be a process.
    pub on: bool,
    /// Tells the running process to end.
    pub shutdown: Option<CancellationToken>,
    /// How often a process was started here.
    pub starts: u32,
}

/// What the cluster is wished to be.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// How many nodes there shall be: those in the first slots.
    pub replicas: u32,
    /// Replication factor and quorums.
    pub quorums: Quorums,
}

/// Shared by all hosts of a run.
pub struct Shared {
    /// What the seed has decided.
    pub scenario: Scenario,
    /// What happened.
    pub trace: Trace,
    /// UID of the cluster.
    pub cluster: Uuid,
    /// All sockets and links.
    pub network: Mutex<Network>,
    /// Places for nodes.
    pub slots: Mutex<Vec<Slot>>,
    /// How far each slot's wall clock is from the simulation's, in milliseconds.
    skews_ms: Vec<AtomicI64>,
    highest_wall_ms: Vec<AtomicU64>,
    /// What the operator has decided, as Kubernetes would keep it: the ring, and how many nodes run.
    pub processes: Mutex<Processes>,
    /// What the operator is to bring about.
    pub wanted: Mutex<Wanted>,
    /// Whether the operator had nothing left to do when it last looked, and if not, what.
    pub settled: Mutex<Result<(), String>>,
    /// When the operator last started a round in which every node answered and reached all its peers.
    pub connected_at: Mutex<Duration>,
    /// How far the run is.
    pub phase: Mutex<Phase>,
    /// All operations.
    pub history: Mutex<Vec<Op>>,
    /// Commands of the clients that change counters, sets and hashes and write on conditions.
    pub changes: Mutex<Vec<Changed>>,
    /// What clients have asked for that look at what became of answered writes.
    pub answered: Mutex<answered::History>,
    /// What their keys hold in the end.
    pub held: Mutex<BTreeMap<Bytes, Held>>,
    /// Transactions over several hash slots.
    pub transactions: Mutex<Vec<Transaction>>,
    /// All events.
    pub oracle: Arc<Mutex<Oracle>>,
    /// What the operator has heard to be copied: by which incarnation, which partition, since which epoch.
    pub copied: Mutex<BTreeSet<(Uuid, u32, u64)>>,
    /// Slots that are to lose power in the next step.
    pub struck: Mutex<BTreeSet<usize>>,
    /// Slots whose nodes a story has crashed, until it removes them from here.
    pub crashed: Mutex<BTreeSet<usize>>,
    /// An intent that a disk has stored since the last step: its hash slot and its home slot.
    pub new_intent: Arc<Mutex<Option<[u16; 2]>>>,
    /// Volumes destroyed so far.
    pub disks_lost: AtomicU32,
    /// The last incarnation of each slot.
    incarnations: Mutex<BTreeMap<usize, Uuid>>,
    /// What a strict read has not seen, unless it was just being collected: decided in the end.
    pub unseen: Mutex<Vec<Unseen>>,
    findings: Mutex<Vec<Finding>>,
    rng: Mutex<StdRng>,
}

/// A write that a read has not seen.
pub struct Unseen {
    /// Key of both.
    pub key: Bytes,
    /// Dots of the write.
    pub dots: Vec<Dot>,
    /// When the read was answered.
    pub at: Duration,
    /// Both, for people.
    pub what: String,
}

impl Shared {
    /// The beginning of a run.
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

    /// Writes down something that must not be.
    pub fn find(&self, checker: &'static str, what: String) {
        self.trace.say(|| format!("FOUND by {checker}: {what}"));
        self.findings.lock().push(Finding { checker, what });
    }

    /// What was found, in order.
    #[must_use]
    pub fn findings(&self) -> Vec<Finding> {
        self.findings.lock().clone()
    }

    /// The volume of a slot, made if it has none.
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

    /// The volume that a node starts on here. One that was given up is emptied, under another incarnation.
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

    /// The disk of a host, if it is that incarnation's.
    #[must_use]
    pub fn disk_of(&self, host: usize, incarnation: Uuid) -> Option<Arc<Disk>> {
        let slots = self.slots.lock();
        let volume = slots.get(host)?.volume.as_ref()?;
        (volume.incarnation == incarnation).then(|| volume.disk.clone())
    }

    /// A random number of the run's own stream.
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

    /// Sets the wall clock of a slot, so far from the right time.
    pub fn set_skew_ms(&self, slot: usize, skew_ms: i64) {
        let before = self.wall_ms(slot);
        self.highest_wall_ms[slot].fetch_max(before, Ordering::Relaxed);
        self.skews_ms[slot].store(skew_ms, Ordering::Relaxed);
    }

    /// The latest time that a slot's wall clock has ever shown before it was set.
    #[must_use]
    pub fn highest_wall_ms(&self, slot: usize) -> u64 {
        self.highest_wall_ms[slot].load(Ordering::Relaxed)
    }

    /// The operator's ring, ready for looking up.
    #[must_use]
    pub fn view(&self) -> Option<RingView> {
        let ring = self.processes.lock().ring.clone();
        ring.and_then(|ring| RingView::new(*ring))
    }

    /// The slot of the node that clients ask about a key if they know the ring.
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

    /// Epoch of that ring; 0 before the first.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.processes.lock().ring.as_ref().map_or(0, |ring| ring.epoch)
    }

    /// Slots that shall have a node.
    #[must_use]
    pub fn wanted_slots(&self) -> Vec<usize> {
        (0..self.wanted.lock().replicas as usize).collect()
    }

    /// How far the run is.
    #[must_use]
    pub fn phase(&self) -> Phase {
        *self.phase.lock()
    }

    /// Goes on to the next phase.
    pub fn enter(&self, phase: Phase) {
        *self.phase.lock() = phase;
        self.trace.say(|| format!("{phase:?}"));
    }

    /// Writes down that an operation begins.
    pub fn begin(&self, make: impl FnOnce(OpId, Duration) -> Op) -> OpId {
        let mut history = self.history.lock();
        let id = OpId(u32::try_from(history.len()).unwrap_or(u32::MAX));
        let op = make(id, trace::now());
        history.push(op);
        id
    }

    /// For each volume, the contexts of the object and the hints that it has of a key, durably.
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

/// Tells the oracle what a disk is given.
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
