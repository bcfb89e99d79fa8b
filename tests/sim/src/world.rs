//! A run: assembles the hosts, and steps the simulation until all checks are done.

use crate::alone;
use crate::answered;
use crate::atomic;
use crate::changes;
use crate::check;
use crate::client::Client;
use crate::host;
use crate::links::CLIENTS;
use crate::nemesis::Nemesis;
use crate::scenario::{Fault, Scenario, stream};
use crate::scheduler::{ClockRate, Scheduler};
use crate::shared::{Finding, Phase, Shared};
use crate::trace;
use crate::weight;
use annulus_node::storage::Space;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// Maximum time for a cluster to settle after the last fault.
const REST_WITHIN: Duration = Duration::from_secs(90);
/// How long the cluster must stay settled. This is longer than it takes to detect that a peer is down.
const REST_LASTS: Duration = Duration::from_millis(2500);
/// A run that has not ended by then is stuck.
const RUN_MAX: Duration = Duration::from_secs(300);
/// Interval between checks that all acknowledged writes are on the disks.
const DURABILITY_PAUSE: Duration = Duration::from_secs(2);
/// Time allowed for read repairs to finish.
const REPAIR_TIME: Duration = Duration::from_secs(3);

/// Number of clients that update counters, sets and hashes, and compete with conditional writes.
const CHANGING_CLIENTS: u64 = 3;
/// Number of clients that check that acknowledged writes are not undone, in runs that have them.
const CLIENTS_LOOKING_BACK: u64 = 6;
/// Number of clients that execute transactions over several hash slots, at the newest data level.
const ATOMIC_CLIENTS: u64 = 3;
/// Number of transaction clients in runs whose faults target transactions.
const ATOMIC_CLIENTS_IN_FOCUS: u64 = 10;
/// ID of the client that reads and writes after the faults.
const CHECKING_CLIENT: u64 = 200;

static PANICS: AtomicU32 = AtomicU32::new(0);

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Trace hash.
    pub trace: u64,
    /// Events in the trace.
    pub events: u64,
    /// The violations found.
    pub findings: Vec<Finding>,
    /// Operations sent.
    pub operations: usize,
    /// Writes acknowledged.
    pub acknowledged: usize,
    /// Successful reads.
    pub reads: usize,
    /// Transactions over several hash slots that were acknowledged.
    pub transactions: usize,
    /// Write events that reached a disk.
    pub written: usize,
    /// Epochs published.
    pub epochs: u64,
    /// Simulated time.
    pub simulated: Duration,
    /// Faults by kind.
    pub faults: BTreeMap<Fault, u32>,
}

/// Runs a scenario. With `talks`, prints the events to standard error.
#[must_use]
pub fn run(scenario: Scenario, talks: bool) -> Outcome {
    let shared = Shared::new(scenario, talks);
    shared.trace.say(|| format!("{:?}", shared.scenario));
    count_panics();
    let mut nemesis = Nemesis::new(&shared, Scheduler::new(stream(shared.scenario.seed, 6)));
    if let Err(error) = step_to_the_end(&shared, &mut nemesis) {
        shared.find("run-ends", format!("{error:#}"));
    }
    if PANICS.load(Ordering::Relaxed) > 0 {
        shared.find("no-panic", String::from("a task has panicked"));
    }
    outcome(&shared, trace::now(), std::mem::take(&mut nemesis.counts))
}

fn step_to_the_end(shared: &Arc<Shared>, nemesis: &mut Nemesis) -> anyhow::Result<()> {
    nemesis.scheduler.start(CLIENTS, ClockRate::EXACT, drive(shared.clone()))?;
    while nemesis.scheduler.is_running(CLIENTS) && shared.findings().is_empty() {
        anyhow::ensure!(trace::now() < RUN_MAX, "the run has not ended after {RUN_MAX:?}");
        nemesis.step()?;
        shared.network.lock().deliver();
        nemesis.scheduler.step(shared.scenario.tick)?;
    }
    Ok(())
}

/// Drives the run through its phases.
async fn drive(shared: Arc<Shared>) -> anyhow::Result<()> {
    while shared.phase() == Phase::Start {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    match shared.scenario.story {
        Some(story) => story.play(&shared).await?,
        None => chaos(&shared).await?,
    }
    if comes_to_rest(&shared).await {
        check_everything(&shared).await;
    }
    Ok(())
}

/// Runs the clients during the chaos phase.
async fn chaos(shared: &Arc<Shared>) -> anyhow::Result<()> {
    let mut clients: Vec<_> = (0..shared.scenario.clients as u64)
        .map(|number| tokio::task::spawn_local(Client::new(shared, number).work()))
        .collect();
    let changing = (1..=CHANGING_CLIENTS).map(|number| changes::Client::new(shared, number).work());
    clients.extend(changing.map(tokio::task::spawn_local));
    if shared.scenario.looks_back {
        let looking_back = (1..=CLIENTS_LOOKING_BACK).map(|number| answered::Client::new(shared, number).work());
        clients.extend(looking_back.map(tokio::task::spawn_local));
    }
    if shared.scenario.level.is_none() {
        let count = if shared.scenario.aims_at_intents { ATOMIC_CLIENTS_IN_FOCUS } else { ATOMIC_CLIENTS };
        let atomic = (1..=count).map(|number| atomic::Client::new(shared, number).work());
        clients.extend(atomic.map(tokio::task::spawn_local));
    }
    let until = trace::now() + shared.scenario.chaos;
    while trace::now() < until {
        tokio::time::sleep(DURABILITY_PAUSE).await;
        check::still_durable(shared);
        check::lists_hold_writes(shared);
    }
    shared.enter(Phase::Healing);
    for client in clients {
        client.await?;
    }
    Ok(())
}

async fn check_everything(shared: &Arc<Shared>) {
    shared.enter(Phase::Checking);
    check::still_durable(shared);
    check::lists_hold_writes(shared);
    write_by_everyone(shared).await;
    read_everything(shared).await;
    changes::read_everything(shared).await;
    answered::read_everything(shared).await;
    atomic::finish(shared).await;
    tokio::time::sleep(REPAIR_TIME).await;
    check::at_the_end(shared);
    if shared.scenario.seed.is_multiple_of(4) && shared.scenario.story.is_none() {
        alone::spreads(shared).await;
    }
    if shared.scenario.looks_back && shared.scenario.seed % 16 == 7 {
        weight::has_a_bound(shared, async || comes_to_rest(shared).await).await;
    }
}

async fn comes_to_rest(shared: &Arc<Shared>) -> bool {
    let until = trace::now() + REST_WITHIN;
    // Discard the operator's observations from before the faults ended.
    *shared.settled.lock() = Err(String::from("not looked since"));
    let mut rests_since = None;
    loop {
        let settled = shared.settled.lock().clone();
        match settled {
            Ok(()) if *rests_since.get_or_insert(trace::now()) + REST_LASTS <= trace::now() => return true,
            Ok(()) => {}
            Err(left) if trace::now() > until => {
                let left = format!("after {REST_WITHIN:?}: {left}; on disk: {}", stored(shared));
                shared.find("comes-to-rest", left);
                return false;
            }
            Err(_) => rests_since = None,
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Describes how many objects and hints each slot's disk stores.
fn stored(shared: &Shared) -> String {
    let slots = shared.slots.lock();
    let each = slots.iter().enumerate().filter_map(|(slot, place)| {
        let disk = &place.volume.as_ref()?.disk;
        let [objects, hints] = [Space::Data, Space::Hints].map(|space| disk.synced_len(space));
        Some(format!("{} {objects} objects, {hints} hints", host::name(slot)))
    });
    each.collect::<Vec<_>>().join("; ")
}

/// Writes new keys through every node, and checks their timestamps.
async fn write_by_everyone(shared: &Arc<Shared>) {
    let slots = shared.wanted_slots();
    let mut client = Client::new(shared, CHECKING_CLIENT);
    for slot in slots {
        for number in 0..4 {
            let key = Bytes::from(format!("probe-{slot}-{number}"));
            match client.write_once(&key, slot).await {
                Some((coordinator, timestamp)) => check::timestamp_given(shared, coordinator, timestamp),
                None => shared.find("serves-when-healed", format!("{} does not take a write", host::name(slot))),
            }
        }
    }
}

/// Reads every key from all its replicas, which triggers read repair.
async fn read_everything(shared: &Arc<Shared>) {
    let keys: BTreeSet<Bytes> = shared.history.lock().iter().map(|op| op.key.clone()).collect();
    let slots = shared.wanted_slots();
    let mut client = Client::new(shared, CHECKING_CLIENT);
    for key in keys {
        if client.read_fully(&key, &slots).await.is_none() {
            shared.find("serves-when-healed", format!("{key:?} cannot be read from all replicas"));
            return;
        }
    }
}

fn outcome(shared: &Shared, simulated: Duration, faults: BTreeMap<Fault, u32>) -> Outcome {
    let (trace, events) = shared.trace.digest();
    let history = shared.history.lock();
    let read = |outcome: &crate::history::Outcome| matches!(outcome, crate::history::Outcome::Read { .. });
    Outcome {
        trace,
        events,
        findings: shared.findings(),
        operations: history.len(),
        acknowledged: history.iter().filter(|op| op.acknowledged()).count(),
        reads: history.iter().filter(|op| read(&op.outcome)).count(),
        transactions: atomic::committed(shared),
        written: shared.oracle.lock().len(),
        epochs: shared.epoch(),
        simulated,
        faults,
    }
}

/// Counts panics. A panic ends only its own task, but must fail the run.
fn count_panics() {
    let before = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        PANICS.fetch_add(1, Ordering::Relaxed);
        before(info);
    }));
}
