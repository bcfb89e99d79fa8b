//! Measures the throughput of a busy ring of three nodes. Marking peers as slow must not reduce it.

use super::clients::{Client, Command, Keys, Load, Request};
use super::faults::{Fault, MAIN_FAULTS, SLOW_NODE};
use crate::shimmed_ring::{Ring, address};
use annulus_tests::ring::check_logs;
use anyhow::Context;
use nix::sys::signal::Signal;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, sleep_until};

pub const HEADER: &str = "\
| workload | requests per second ÷ baseline | range | requests per second | errors | errors of the baseline | mark changes |
|---|---:|---:|---:|---:|---:|---:|";

const NODES: u16 = 3;
const CLIENTS: u32 = 45;
/// The commands of the clients, in rotation.
const MIX: [Command; 5] = [Command::Get, Command::Get, Command::Get, Command::Set, Command::Incr];
/// How long the capacity is measured before a fault.
const CAPACITY_TIME: Duration = Duration::from_secs(8);
/// The share of the capacity that clients demand during a fault.
const UTILIZATION: f64 = 0.8;
const HOT_INTERVAL: Duration = Duration::from_millis(10);
/// The time between two restarts.
const RESTART_INTERVAL: Duration = Duration::from_secs(6);

/// A workload. All except the last saturate a healthy ring.
#[derive(Clone, Copy)]
pub enum Row {
    Saturated,
    /// All clients use one node.
    OneNode,
    HotKey,
    /// Clients write and read a few values of 1 MiB.
    LargeValues,
    /// One client runs long scripts on one key, beside the usual load.
    LongScripts,
    ScaleOut,
    /// The nodes restart in turn.
    Restarts,
    Faulty(Fault),
}

/// What a row prints for its parent process.
pub struct Figures {
    rate: f64,
    errors: usize,
    mark_changes: usize,
}

/// Returns all rows, by name.
pub fn rows() -> impl Iterator<Item = (String, Row)> {
    let healthy = [
        ("saturated", Row::Saturated),
        ("one-node", Row::OneNode),
        ("hot-key", Row::HotKey),
        ("large-values", Row::LargeValues),
        ("long-scripts", Row::LongScripts),
        ("scale-out", Row::ScaleOut),
        ("restarts", Row::Restarts),
    ];
    let healthy = healthy.map(|(name, row)| (format!("healthy/{name}"), row));
    healthy.into_iter().chain(MAIN_FAULTS.map(|(name, fault)| (format!("faulty/{name}"), Row::Faulty(fault))))
}

/// Prints a row with the median throughput of `rounds`, and the total counts of errors and mark changes. Each
/// round has the figures of this build and of the baseline.
pub fn print_row(name: &str, rounds: &[[Figures; 2]]) {
    let mut ratios = Vec::from_iter(rounds.iter().map(|[own, baseline]| (own.rate / baseline.rate, own.rate)));
    ratios.sort_by(|left, right| left.0.total_cmp(&right.0));
    let (ratio, rate) = ratios[ratios.len() / 2];
    let range = format!("{:.2} to {:.2}", ratios[0].0, ratios[ratios.len() - 1].0);
    let [errors, baseline_errors] =
        [0, 1].map(|side| rounds.iter().map(|round| round[side].errors).sum::<usize>());
    let changes: usize = rounds.iter().map(|[own, _]| own.mark_changes).sum();
    println!("| {name} | {ratio:.2} | {range} | {rate:.0} | {errors} | {baseline_errors} | {changes} |");
}

impl Row {
    /// Measures for `duration`, and prints the [`Figures`].
    pub async fn run(self, duration: Duration) -> anyhow::Result<()> {
        let ring = Ring::start(NODES, NODES, /* has_small_memory */ false).await?;
        ring.resume_supervisor()?;
        let keys = Arc::new(match self {
            Self::HotKey => Keys::new(1, 100),
            Self::LargeValues => Keys::new(2, 1 << 20),
            _ => Keys::new(1000, 100),
        });
        keys.create(&address(0))?;
        let mut interval = Duration::ZERO;
        if let Self::Faulty(fault) = self {
            fault.prepare(&ring)?;
            let requests = Load::start(self.clients(interval), &keys, Instant::now() + CAPACITY_TIME).finish()?;
            interval = Duration::from_secs(CLIENTS.into()).div_f64(UTILIZATION * rate(&requests, CAPACITY_TIME));
        }
        let end = Instant::now() + duration;
        let load = Load::start(self.clients(interval), &keys, end);
        let hot_keys = Arc::new(Keys { tags: vec![ring.key_led_by(SLOW_NODE).await?], value: String::new() });
        let hot_load = Load::start(self.hot_clients().into_iter(), &hot_keys, end);
        self.disturb(&ring, end).await?;
        let requests = Vec::from_iter(load.finish()?.into_iter().chain(hot_load.finish()?));
        let errors = requests.iter().filter(|request| request.result.is_err()).count();
        println!("{} {errors} {}", rate(&requests, duration), super::mark_changes()?);
        check_logs(&std::env::current_dir()?)
    }

    /// Returns clients that each send a request in each `interval`.
    fn clients(self, interval: Duration) -> impl Iterator<Item = Client> {
        let nodes = if matches!(self, Self::OneNode) { 1 } else { NODES };
        let count = if matches!(self, Self::LargeValues) { MIX.len() } else { CLIENTS as usize };
        let clients = (0..nodes).cycle().zip(MIX.into_iter().cycle()).take(count);
        clients.map(move |(node, command)| Client { address: address(node), command, interval })
    }

    /// Returns further clients, which all use one key.
    fn hot_clients(self) -> Vec<Client> {
        let client = |node, command, interval| Client { address: address(node), command, interval };
        match self {
            Self::LongScripts => vec![client(0, Command::LongScript, Duration::ZERO)],
            // The key's leader changes while it has transactions in flight.
            Self::Faulty(_) => (0..NODES).map(|node| client(node, Command::Incr, HOT_INTERVAL)).collect(),
            _ => Vec::new(),
        }
    }

    async fn disturb(self, ring: &Ring, end: Instant) -> anyhow::Result<()> {
        match self {
            Self::Faulty(fault) => fault.inject(ring, end.into()).await?,
            Self::ScaleOut => ring.scale(5)?,
            Self::Restarts => {
                for node in (0..NODES).cycle().take_while(|_| Instant::now() + RESTART_INTERVAL < end) {
                    ring.signal(node..node + 1, Signal::SIGTERM)?;
                    sleep(RESTART_INTERVAL).await;
                }
            }
            _ => {}
        }
        sleep_until(end.into()).await;
        Ok(())
    }
}

impl FromStr for Figures {
    type Err = anyhow::Error;

    fn from_str(line: &str) -> anyhow::Result<Self> {
        let mut words = line.split_whitespace();
        let mut next = || words.next().context("a figure is missing");
        Ok(Self { rate: next()?.parse()?, errors: next()?.parse()?, mark_changes: next()?.parse()? })
    }
}

/// Returns the number of successful requests per second.
fn rate(requests: &[Request], duration: Duration) -> f64 {
    requests.iter().filter(|request| request.result.is_ok()).count() as f64 / duration.as_secs_f64()
}
