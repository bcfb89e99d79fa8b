//! The incidents, and what the first finding must say about each.

use crate::load::connect;
use crate::shimmed_ring::{Control, Path, Ring, address};
use crate::slow::clients::{Client, Command, Keys, Load};
use crate::slow::faults::Fault;
use annulus_tests::ring::check_logs;
use anyhow::ensure;
use nix::sys::signal::Signal;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const NODES: u16 = 3;
/// The node that is asked. It has no fault of its own.
const ASKED_NODE: u16 = 2;
const COMMANDS: [Command; 3] = [Command::Get, Command::Set, Command::Incr];
/// How long the ring is healthy before an incident.
const HEALTHY_TIME: Duration = Duration::from_secs(5);
/// How often a healthy ring is diagnosed.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const SCALING_INTERVAL: Duration = Duration::from_secs(15);

/// 330 requests per second.
const LIGHT: Demand = Demand { clients: 36, interval: Duration::from_millis(109) };
/// 3,000 requests per second.
const BUSY: Demand = Demand { clients: 36, interval: Duration::from_millis(12) };
const SATURATING: Demand = Demand { clients: 720, interval: Duration::ZERO };
const IDLE: Demand = Demand { clients: 0, interval: Duration::ZERO };

const THROTTLE: Fault = Fault::Pauses { stopped_ms: 50, period_ms: 100 };

#[rustfmt::skip]
pub static INCIDENTS: [Incident; 16] = [
    row("throttle", LIGHT, Cause::Fault(THROTTLE), &["does not get enough CPU time on node-0."]),
    row("throttle-busy", BUSY, Cause::Fault(THROTTLE), &["does not get enough CPU time on node-0."]),
    row("slow-link", LIGHT, Cause::Fault(Fault::Delay { path: Path::Link(0, 1), round_trip_ms: 30 }), &["link between node-0 and node-1"]),
    row("lossy-link", LIGHT, Cause::LossyLink, &["link between node-0 and node-1"]),
    row("slow-network", LIGHT, Cause::Fault(Fault::Delay { path: Path::Node(0), round_trip_ms: 30 }), &["network of node-0"]),
    row("disk-reads", LIGHT, Cause::DiskReads, &["Reads wait for the disk on node-0, node-1 and node-2."]),
    row("two-syncs", LIGHT, Cause::TwoSyncs, &["Syncs to the disk are slow on node-0 and node-1."]),
    row("large-value", LIGHT, Cause::LargeValue, &["Large requests", "SET requests", "127.0.0.1", "string:{large}"]),
    row("wide-script", LIGHT, Cause::WideScript, &["locks many hash slots", "EVAL requests", "127.0.0.1", "counter:{0}"]),
    row("long-script", LIGHT, Cause::LongScript, &["run for a long time", "EVAL requests", "counter:{long}"]),
    row("client-network", LIGHT, Cause::Fault(Fault::Delay { path: Path::Clients, round_trip_ms: 30 }), &["The store was fast, but the network to the client at 127.0.0.1"]),
    row("silent-node", LIGHT, Cause::SilentNode, &["No response from node-0."]),
    row("saturated", SATURATING, Cause::Nothing, &["exceeds the capacity", "Scale out"]),
    row("idle", IDLE, Cause::Nothing, &[]),
    row("busy", BUSY, Cause::Nothing, &[]),
    row("scaling", LIGHT, Cause::Scaling, &[]),
];

/// A workload, and something that disturbs it.
pub struct Incident {
    pub name: &'static str,
    demand: Demand,
    cause: Cause,
    /// The phrases of the first finding. If there are none, there must never be a finding.
    phrases: &'static [&'static str],
}

#[derive(Clone, Copy)]
struct Demand {
    clients: usize,
    /// The mean time between the requests of one client.
    interval: Duration,
}

#[derive(Clone, Copy)]
enum Cause {
    Nothing,
    Fault(Fault),
    /// One link loses a tenth of its packets.
    LossyLink,
    /// The keys do not fit into the caches, and each read from a file takes 5 ms.
    DiskReads,
    /// The syncs of two nodes take 30 ms longer.
    TwoSyncs,
    /// A client rewrites a value of 4 MiB twice a second.
    LargeValue,
    /// A script writes 480 keys once a second.
    WideScript,
    /// A client runs scripts of about 100 ms, twice a second.
    LongScript,
    /// A node is stopped.
    SilentNode,
    /// The ring keeps scaling between three and five nodes.
    Scaling,
}

const fn row(name: &'static str, demand: Demand, cause: Cause, phrases: &'static [&'static str]) -> Incident {
    Incident { name, demand, cause, phrases }
}

impl Incident {
    /// Causes the incident for `duration`, and prints the last diagnosis.
    pub async fn run(&self, duration: Duration) -> anyhow::Result<()> {
        let has_small_memory = matches!(self.cause, Cause::DiskReads);
        let ring = Ring::start(NODES, NODES, has_small_memory).await?;
        let keys = Arc::new(if has_small_memory { Keys::new(4000, 1000) } else { Keys::new(480, 100) });
        keys.create(&address(0))?;
        if has_small_memory {
            ring.displace_memtables().await?;
        }
        let end = Instant::now() + HEALTHY_TIME + duration;
        let client = |(node, position): (u16, usize)| {
            let command = COMMANDS[position / usize::from(NODES) % COMMANDS.len()];
            Client { address: address(node), command, interval: self.demand.interval }
        };
        let load = Load::start((0..NODES).cycle().zip(0..self.demand.clients).map(client), &keys, end);
        sleep(HEALTHY_TIME).await;
        let ((), diagnosis) = tokio::try_join!(self.cause.inject(&ring, &keys, end), self.diagnose_at(end))?;
        print!("{diagnosis}");
        let first_finding = diagnosis.lines().next().filter(|line| line.starts_with("1. ")).unwrap_or_default();
        for phrase in self.phrases {
            ensure!(first_finding.contains(phrase), "the first finding lacks {phrase:?}");
        }
        ring.signal(0..NODES, Signal::SIGCONT)?;
        load.finish()?;
        check_logs(&std::env::current_dir()?)
    }

    /// Returns the diagnosis shortly before `end`. Until then, checks that a healthy ring gets no finding.
    async fn diagnose_at(&self, end: Instant) -> anyhow::Result<String> {
        let mut connection = connect(&address(ASKED_NODE)).await?;
        loop {
            let diagnosis: String = redis::cmd("LATENCY").arg("DOCTOR").query_async(&mut connection).await?;
            ensure!(!self.phrases.is_empty() || !diagnosis.starts_with("1. "), "a false finding: {diagnosis}");
            if Instant::now() + CHECK_INTERVAL / 2 >= end {
                return Ok(diagnosis);
            }
            sleep(CHECK_INTERVAL.min(end - Instant::now())).await;
        }
    }
}

impl Cause {
    async fn inject(self, ring: &Ring, keys: &Arc<Keys>, end: Instant) -> anyhow::Result<()> {
        let start_client = |command, interval_ms, keys: Arc<Keys>| {
            let client = Client { address: address(1), command, interval: Duration::from_millis(interval_ms) };
            // The client need not be awaited: it stops at `end`, like the other clients.
            drop(Load::start(std::iter::once(client), &keys, end));
        };
        let one_key = |tag: &str, bytes| Arc::new(Keys { tags: vec![tag.to_owned()], ..Keys::new(0, bytes) });
        match self {
            Self::Nothing => {}
            Self::Fault(fault) => {
                fault.prepare(ring)?;
                fault.inject(ring, end.into()).await?;
            }
            Self::LossyLink => ring.lose_packets(Path::Link(0, 1), 0.1)?,
            Self::DiskReads => ring.set(0..NODES, Control::ReadDelayMs, 5)?,
            Self::TwoSyncs => ring.set(0..2, Control::SyncDelayMs, 30)?,
            Self::LargeValue => start_client(Command::Set, 500, one_key("large", 4 << 20)),
            Self::WideScript => start_client(Command::WideScript, 1000, keys.clone()),
            Self::LongScript => start_client(Command::TimedScript, 500, one_key("long", 0)),
            Self::SilentNode => ring.signal(0..1, Signal::SIGSTOP)?,
            Self::Scaling => {
                ring.resume_supervisor()?;
                for nodes in [5, NODES].into_iter().cycle().take_while(|_| Instant::now() < end) {
                    ring.scale(nodes)?;
                    tokio::time::sleep_until(end.min(Instant::now() + SCALING_INTERVAL).into()).await;
                }
            }
        }
        Ok(())
    }
}
