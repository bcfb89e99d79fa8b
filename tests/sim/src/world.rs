//! Runs one scenario of the deterministic simulation, from the start of the cluster to the final checks.
//!
//! In the *chaos phase*, clients send requests while the `Nemesis` injects faults. The faults then end, and the cluster must
//! *settle*: the simulated operator must find nothing left to do. `Shared` holds the state that all simulated hosts can access,
//! including the *trace*, a log of everything that happens in the run. `trace::now` is the simulated time.

use crate::anti_entropy;
use crate::check;
use crate::client::Client;
use crate::clock_steps;
use crate::expiry;
use crate::freshness;
use crate::host;
use crate::links::CLIENTS;
use crate::metadata_size;
use crate::nemesis::Nemesis;
use crate::refusals;
use crate::scenario::{Fault, Scenario, rng_stream};
use crate::scheduler::{ClockRate, Scheduler};
use crate::shared::{Finding, Phase, Shared};
use crate::trace;
use crate::transactions;
use crate::updates;
use annulus_replication::invariant::{self, Invariant};
use annulus_replication::storage::Keyspace;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Maximum time for a cluster to settle after the last fault.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);
/// How long the cluster must stay settled. This is longer than it takes to detect that a peer is down.
const SETTLED_TIME_MIN: Duration = Duration::from_millis(2500);
/// A run that takes longer than this, in simulated time, is stuck.
const RUN_TIMEOUT: Duration = Duration::from_secs(300);
/// Interval between checks that all acknowledged writes are on the disks.
const DURABILITY_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Time allowed for read repairs to finish.
const REPAIR_TIME: Duration = Duration::from_secs(3);

/// Number of clients that update counters, sets and hashes, and compete with conditional writes.
const UPDATE_CLIENTS: u64 = 3;
/// Number of clients that check that acknowledged writes are not undone. They run only if the scenario sets `checks_freshness`.
const FRESHNESS_CLIENTS: u64 = 6;
/// Number of clients that execute transactions over several hash slots.
const TRANSACTION_CLIENTS: u64 = 3;
/// Replaces `TRANSACTION_CLIENTS` if the scenario sets `targets_intents`, which aims faults at transactions that are committing.
const FOCUSED_TRANSACTION_CLIENTS: u64 = 10;
/// ID of the client that reads and writes after the faults.
const CHECKING_CLIENT: u64 = 200;
/// Selects the scheduler's random number stream among those derived from the seed.
const SCHEDULER_RNG_STREAM: u64 = 6;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Hash of the trace. Two runs of a seed are identical if their hashes are equal.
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
    /// Distinct writes that reached a disk, whether or not they were acknowledged.
    pub written: usize,
    /// Number of ring versions published.
    pub epochs: u64,
    /// Simulated time.
    pub simulated: Duration,
    /// Faults by kind.
    pub faults: BTreeMap<Fault, u32>,
}

/// Runs a scenario. With `verbose`, prints the events to standard error.
#[must_use]
pub fn run(scenario: Scenario, verbose: bool) -> Outcome {
    let shared = Shared::new(scenario, verbose);
    shared.trace.log(|| format!("{:?}", shared.scenario));
    invariant::count_panics();
    let mut nemesis =
        Nemesis::new(&shared, Scheduler::new(rng_stream(shared.scenario.seed, SCHEDULER_RNG_STREAM)));
    if let Err(error) = step_until_done(&shared, &mut nemesis) {
        shared.report_violation("run-terminates", format!("{error:#}"));
    }
    let mut failures = invariant::failures();
    if failures.remove(&Invariant::NoPanic).is_some() {
        shared.report_violation("no-panic", String::from("a task has panicked"));
    }
    // With a planted bug, ignore the nodes' own invariants. The bug must be found by a checker of what clients
    // see.
    if std::env::var_os("ANNULUS_PLANTED").is_none() {
        for (invariant, failures) in failures {
            shared.report_violation("invariants-hold", format!("{invariant:?} has failed {failures} times"));
        }
    }
    outcome(&shared, trace::now(), std::mem::take(&mut nemesis.counts))
}

fn step_until_done(shared: &Arc<Shared>, nemesis: &mut Nemesis) -> anyhow::Result<()> {
    // `CLIENTS` is the number of the simulated host on which all clients run.
    nemesis.scheduler.start(CLIENTS, ClockRate::EXACT, drive(shared.clone()))?;
    while nemesis.scheduler.is_running(CLIENTS) && shared.findings().is_empty() {
        anyhow::ensure!(trace::now() < RUN_TIMEOUT, "the run has not ended after {RUN_TIMEOUT:?}");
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
    // A scripted scenario replaces the random clients and faults with a fixed sequence.
    match shared.scenario.scripted {
        Some(scripted) => scripted.run(&shared).await?,
        None => run_chaos_phase(&shared).await?,
    }
    if wait_until_settled(&shared).await {
        run_final_checks(&shared).await;
    }
    Ok(())
}

/// Runs the clients during the chaos phase.
async fn run_chaos_phase(shared: &Arc<Shared>) -> anyhow::Result<()> {
    let mut clients: Vec<_> = (0..shared.scenario.clients as u64)
        .map(|number| tokio::task::spawn_local(Client::new(shared, number).run()))
        .collect();
    let update_clients = (1..=UPDATE_CLIENTS).map(|number| updates::Client::new(shared, number).run());
    clients.extend(update_clients.map(tokio::task::spawn_local));
    clients.push(tokio::task::spawn_local(refusals::Client::new(shared).run()));
    if shared.scenario.checks_freshness {
        let freshness_clients = (1..=FRESHNESS_CLIENTS).map(|number| freshness::Client::new(shared, number).run());
        clients.extend(freshness_clients.map(tokio::task::spawn_local));
    }
    let count = if shared.scenario.targets_intents { FOCUSED_TRANSACTION_CLIENTS } else { TRANSACTION_CLIENTS };
    let transaction_clients = (1..=count).map(|number| transactions::Client::new(shared, number).run());
    clients.extend(transaction_clients.map(tokio::task::spawn_local));
    // These seeds have long outages or wrong clocks.
    if [0, 1, 6].contains(&(shared.scenario.seed % 8)) {
        clients.push(tokio::task::spawn_local(expiry::Client::new(shared).run()));
    }
    if shared.scenario.has_subscribers() {
        clients.extend(crate::subscribers::start(shared));
    }
    if shared.scenario.has_sick_nodes {
        clients.push(tokio::task::spawn_local(clock_steps::contend_for_locks(shared.clone())));
    }
    let deadline = trace::now() + shared.scenario.chaos_duration;
    while trace::now() < deadline {
        tokio::time::sleep(DURABILITY_CHECK_INTERVAL).await;
        // Each acknowledged write must be on enough disks.
        check::still_durable(shared);
        // Every read quorum must have each write that a strict quorum has acknowledged.
        check::lists_hold_writes(shared);
    }
    shared.enter_phase(Phase::Healing);
    for client in clients {
        client.await?;
    }
    Ok(())
}

/// Checks the settled cluster. The checks of anti-entropy and of metadata size run for only some seeds.
async fn run_final_checks(shared: &Arc<Shared>) {
    shared.enter_phase(Phase::Checking);
    check::still_durable(shared);
    check::lists_hold_writes(shared);
    write_through_every_node(shared).await;
    read_all_keys(shared).await;
    updates::read_all_keys(shared).await;
    freshness::read_all_keys(shared).await;
    transactions::finish(shared).await;
    tokio::time::sleep(REPAIR_TIME).await;
    check::final_state(shared);
    expiry::check_final_state(shared).await;
    crate::subscribers::check(shared).await;
    if shared.scenario.seed.is_multiple_of(4) && shared.scenario.scripted.is_none() {
        anti_entropy::check_object_spreads(shared).await;
    }
    if shared.scenario.checks_freshness && shared.scenario.seed % 16 == 7 {
        metadata_size::check_bounded(shared, async || wait_until_settled(shared).await).await;
    }
    if shared.scenario.has_sick_nodes {
        clock_steps::check_common_step(shared).await;
    }
}

/// Waits until the cluster has stayed settled for `SETTLED_TIME_MIN`. On timeout, reports a violation and returns `false`.
async fn wait_until_settled(shared: &Arc<Shared>) -> bool {
    let deadline = trace::now() + SETTLE_TIMEOUT;
    // Discard the operator's observations from before the faults ended.
    *shared.settled.lock() = Err(String::from("no reconcile since the faults ended"));
    let mut settled_since = None;
    loop {
        let settled = shared.settled.lock().clone();
        match settled {
            Ok(()) if *settled_since.get_or_insert(trace::now()) + SETTLED_TIME_MIN <= trace::now() => {
                return true;
            }
            Ok(()) => {}
            Err(remaining_work) if trace::now() > deadline => {
                let message =
                    format!("after {SETTLE_TIMEOUT:?}: {remaining_work}; on disk: {}", describe_disks(shared));
                shared.report_violation("cluster-settles", message);
                return false;
            }
            Err(_) => settled_since = None,
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Describes how many objects and hints each node's disk stores.
fn describe_disks(shared: &Shared) -> String {
    let pods = shared.pods.lock();
    let descriptions = pods.iter().enumerate().filter_map(|(node, pod)| {
        let disk = &pod.volume.as_ref()?.disk;
        let [objects, hints] = [Keyspace::Data, Keyspace::Hints].map(|space| disk.synced_len(space));
        Some(format!("{} {objects} objects, {hints} hints", host::name(node)))
    });
    descriptions.collect::<Vec<_>>().join("; ")
}

/// Writes new keys through every node, and checks that no node's timestamps were advanced by another node's wrong clock.
async fn write_through_every_node(shared: &Arc<Shared>) {
    let nodes = shared.desired_nodes();
    let mut client = Client::new(shared, CHECKING_CLIENT);
    for node in nodes {
        for number in 0..4 {
            let key = Bytes::from(format!("probe-{node}-{number}"));
            match client.write_probe(&key, node).await {
                Some((coordinator, timestamp)) => check::new_timestamp(shared, coordinator, timestamp),
                None => shared.report_violation(
                    "available-after-healing",
                    format!("{} does not accept a write", host::name(node)),
                ),
            }
        }
    }
}

/// Reads every key from all its replicas, which triggers read repair.
async fn read_all_keys(shared: &Arc<Shared>) {
    let keys: BTreeSet<Bytes> = shared.history.lock().iter().map(|op| op.key.clone()).collect();
    let nodes = shared.desired_nodes();
    let mut client = Client::new(shared, CHECKING_CLIENT);
    for key in keys {
        if client.read_from_all_replicas(&key, &nodes).await.is_none() {
            shared
                .report_violation("available-after-healing", format!("{key:?} cannot be read from all replicas"));
            return;
        }
    }
}

fn outcome(shared: &Shared, simulated: Duration, faults: BTreeMap<Fault, u32>) -> Outcome {
    let (trace, events) = shared.trace.digest();
    let history = shared.history.lock();
    let is_read = |outcome: &crate::history::Outcome| matches!(outcome, crate::history::Outcome::Read { .. });
    Outcome {
        trace,
        events,
        findings: shared.findings(),
        operations: history.len(),
        acknowledged: history.iter().filter(|op| op.acknowledged()).count(),
        reads: history.iter().filter(|op| is_read(&op.outcome)).count(),
        transactions: transactions::committed_count(shared),
        written: shared.oracle.lock().len(),
        epochs: shared.epoch(),
        simulated,
        faults,
    }
}
