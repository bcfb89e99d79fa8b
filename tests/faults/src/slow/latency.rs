//! The latency of the clients of the healthy nodes, under a light load.

use super::clients::{Client, Command, Keys, Load, Request};
use super::faults::{FURTHER_FAULTS, Fault, LINKED_NODE, MAIN_FAULTS, SLOW_NODE};
use crate::shimmed_ring::{Ring, SIDECAR_ADDRESS, address};
use annulus_tests::ring::check_logs;
use anyhow::Context;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub const HEADER: &str = "\
For each command: the share of requests above 15 ms, and the 99th percentile in ms without and with the fault.

| fault, nodes and workload | `GET` | `SET` | `INCR` | exempt | mark changes |
|---|---:|---:|---:|---:|---:|";

const COMMANDS: [Command; 3] = [Command::Get, Command::Set, Command::Incr];
const REQUESTS_PER_SECOND: u32 = 330;
/// Each node gets the same number of clients for each command.
const CLIENTS: u32 = 180;
const KEYS: usize = 500;
const VALUE_BYTES: usize = 100;
const REPLICAS: u16 = 3;
const SLOW_REQUEST: Duration = Duration::from_millis(15);
const WARM_UP: Duration = Duration::from_secs(2);
/// How long the ring may take to adapt to a fault.
const GRACE: Duration = Duration::from_secs(5);
const SIDECAR_GRACE: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Workload {
    /// All three commands on many keys.
    Mixed,
    /// Only `GET`.
    Reads,
    /// All three commands on one hash slot, whose first replica is the slow node.
    Hot,
    /// Like `Mixed`, through a sidecar that knows all nodes.
    Sidecar,
}

/// One fault with one workload, in a ring of one size.
#[derive(Clone, Copy)]
pub struct Row {
    fault: Fault,
    nodes: u16,
    workload: Workload,
}

/// Returns all rows, by name.
pub fn rows() -> impl Iterator<Item = (String, Row)> {
    use Workload::{Hot, Mixed, Reads, Sidecar};
    let workloads = [("mixed", Mixed), ("reads", Reads), ("hot", Hot), ("sidecar", Sidecar)];
    let main = workloads.into_iter().flat_map(|workload| MAIN_FAULTS.map(|fault| (fault, workload)));
    let further = FURTHER_FAULTS.map(|fault| (fault, workloads[0]));
    main.chain(further).flat_map(|((fault_name, fault), (workload_name, workload))| {
        [3, 5].map(|nodes| (format!("{fault_name}/{nodes}/{workload_name}"), Row { fault, nodes, workload }))
    })
}

impl Row {
    /// Measures for `duration` without the fault, and for as long with it. Prints the row.
    pub async fn run(self, name: &str, duration: Duration) -> anyhow::Result<()> {
        let ring = Ring::start(self.nodes, REPLICAS, /* has_small_memory */ false).await?;
        self.fault.prepare(&ring)?;
        let mut keys = Keys::new(KEYS, VALUE_BYTES);
        if self.workload == Workload::Hot {
            keys.tags = vec![ring.key_led_by(SLOW_NODE).await?];
        }
        keys.create(&address(0))?;
        let keys = Arc::new(keys);
        let slots = ring.slot_map().await?;

        let healthy_start = Instant::now() + WARM_UP;
        let healthy = healthy_start..healthy_start + duration;
        let faulty_start = healthy.end + if self.workload == Workload::Sidecar { SIDECAR_GRACE } else { GRACE };
        let faulty = faulty_start..faulty_start + duration;
        let load = Load::start((0..CLIENTS as usize).map(|position| self.client(position)), &keys, faulty.end);
        tokio::time::sleep_until(healthy.end.into()).await;
        self.fault.inject(&ring, faulty.end.into()).await?;
        let requests = load.finish()?;

        let is_exempt = |request: &&Request| {
            self.must_cross_slow_link(request.client, slots.replicas(&keys.tags[request.tag]))
        };
        let is_of_healthy_node =
            |request: &&Request| self.fault.is_of_link() || self.node(request.client) != Some(SLOW_NODE);
        let (exempt, counted): (Vec<_>, Vec<_>) = requests.iter().filter(is_of_healthy_node).partition(is_exempt);
        let cells = COMMANDS.map(|command| {
            let of_command = counted.iter().copied().filter(|request| self.command(request.client) == command);
            describe(&latencies(of_command.clone(), &healthy), &latencies(of_command, &faulty))
        });
        let exempt_percent = 100.0 * exempt.len() as f64 / requests.len() as f64;
        println!("| {name} | {} | {exempt_percent:.0} % | {} |", cells.join(" | "), super::mark_changes()?);
        requests.into_iter().try_for_each(|request| request.result.map(drop)).context("a request has failed")?;
        check_logs(&std::env::current_dir()?)
    }

    fn client(self, position: usize) -> Client {
        Client {
            address: self.node(position).map_or_else(|| SIDECAR_ADDRESS.to_owned(), address),
            command: self.command(position),
            interval: Duration::from_secs(CLIENTS.into()) / REQUESTS_PER_SECOND,
        }
    }

    fn command(self, client: usize) -> Command {
        if self.workload == Workload::Reads { Command::Get } else { COMMANDS[client % COMMANDS.len()] }
    }

    /// Returns the node of a client, or `None` if the sidecar chooses it.
    fn node(self, client: usize) -> Option<u16> {
        (0..self.nodes).cycle().nth(client / COMMANDS.len()).filter(|_| self.workload != Workload::Sidecar)
    }

    /// Whether a client's request must cross the slow link. It must if the client's node is not a replica, and
    /// reaches the first replica over that link. A client of the sidecar may be on any node, so it is assumed to
    /// be on such a node.
    fn must_cross_slow_link(self, client: usize, replicas: &[u16]) -> bool {
        let must_cross = |(from, to): (u16, u16)| {
            self.node(client).is_none_or(|node| node == from) && !replicas.contains(&from) && replicas[0] == to
        };
        self.fault.is_of_link() && [(SLOW_NODE, LINKED_NODE), (LINKED_NODE, SLOW_NODE)].into_iter().any(must_cross)
    }
}

/// Returns the latencies of the requests that were sent in a period, in ascending order.
fn latencies<'a>(requests: impl Iterator<Item = &'a Request>, period: &Range<Instant>) -> Vec<Duration> {
    let in_period = requests.filter(|request| period.contains(&request.sent));
    let mut latencies = Vec::from_iter(in_period.filter_map(|request| request.result.as_ref().ok().copied()));
    latencies.sort_unstable();
    latencies
}

fn describe(healthy: &[Duration], faulty: &[Duration]) -> String {
    let p99_ms = |sorted: &[Duration]| Some(sorted.get(sorted.len() * 99 / 100)?.as_secs_f64() * 1e3);
    let Some((before, after)) = p99_ms(healthy).zip(p99_ms(faulty)) else { return String::new() };
    let slow = faulty.iter().filter(|&&latency| latency > SLOW_REQUEST).count();
    format!("{:.1} %, {before:.1} → {after:.1}", 100.0 * slow as f64 / faulty.len() as f64)
}
