//! Runs one row: the load with the fault, and then the *baseline*, which is the same load with the faulty nodes stopped.

use super::Arguments;
use super::clients::{self, Client, Kind, Request, Route, Shape};
use super::clock_probe::ClockProbe;
use super::faults::Fault;
use super::symptoms::{self, EXITED, Symptoms};
use crate::shimmed_ring::{Control, Ring};
use annulus_tests::ring::check_logs;
use anyhow::{Context, ensure};
use futures::future::{OptionFuture, join_all, try_join_all};
use nix::sys::signal::Signal;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The head of the report's table.
pub const HEADER: &str = "| row | direct errors | sidecar errors, first 5 s | later | slowest ms, direct | sidecar | commands/s \
    | lowest ratio, direct | sidecar | symptoms |\n|---|---:|---:|---:|---:|---:|---:|---|---|---|";

/// How long the load runs before the fault.
const WARM_UP: Duration = Duration::from_secs(3);
/// The time that the ring has to adapt. Rates are measured afterwards.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Maximum duration of the baseline, including its grace period.
const BASELINE_MAX: Duration = Duration::from_secs(15);
const ROUTES: [Route; 2] = [Route::Direct, Route::Sidecar];

/// One fault in a ring of one size.
pub struct Row {
    pub fault_name: &'static str,
    pub fault: Fault,
    pub nodes: u16,
}

/// The requests during the fault or the baseline.
struct Phase {
    requests: Vec<Request>,
    /// The time after the grace period.
    measured: Range<Instant>,
}

impl Row {
    /// Returns the name in the report.
    pub fn name(&self) -> String {
        format!("{}/{}", self.fault_name, self.nodes)
    }

    /// Whether a name on the command line selects this row.
    pub fn matches(&self, name: &str) -> bool {
        self.name() == name || self.name().split('/').any(|part| part == name)
    }

    /// Whether the row uses all CPU time that it can get.
    pub fn is_overloaded(&self) -> bool {
        self.fault == Fault::Overload
    }

    /// Runs the row and prints it. Fails with a list of the requirements that were not met.
    pub async fn run(&self, arguments: &Arguments) -> anyhow::Result<()> {
        let ring = Ring::start(self.nodes, self.nodes, self.reads_from_files()).await?;
        let shape = Shape {
            nodes: self.nodes,
            healthy_nodes: self.faulty().start,
            // A prime, so that each key is used with each connection.
            keys: if self.reads_from_files() { 601 } else { 31 },
            pipeline_depth: if self.is_overloaded() { 16 } else { 1 },
            think_time: Duration::from_millis(if self.is_overloaded() { 0 } else { arguments.think_ms }),
            hot_key: ring.key_led_by(self.nodes - 1).await?,
        };
        let mut clients =
            self.prepare_load(&ring, &shape, arguments.clients).await.context("preparing the load")?;
        let (duration, mut failures) = (Duration::from_secs(arguments.seconds), Vec::new());
        let (sick, symptoms) = self.run_fault(&ring, &mut clients, duration, &mut failures).await?;
        failures.extend(self.check_errors(&sick));
        failures.extend(self.check_symptoms(&ring, &symptoms)?);
        failures.extend(check_values(&clients).await);
        let mut ratios = [String::new(), String::new()];
        if !self.faulty().is_empty() {
            ring.heal_network()?;
            ring.signal(self.faulty(), Signal::SIGKILL)?;
            let baseline = Phase::run(&mut clients, Instant::now(), duration.min(BASELINE_MAX)).await;
            failures.extend(check_values(&clients).await);
            ratios = ROUTES.map(|route| sick.lowest_ratio(&baseline, route));
        }
        let [direct, sidecar] = ROUTES.map(|route| sick.errors(route).count());
        let late = sick.late_sidecar_errors().count();
        println!(
            "| {} | {direct} | {} | {late} | {} | {:.0} | {} | {} |",
            self.name(),
            sidecar - late,
            ROUTES.map(|route| sick.slowest(route).as_millis().to_string()).join(" | "),
            sick.rate(|_| true) * shape.pipeline_depth as f64,
            ratios.join(" | "),
            symptoms::describe(&symptoms),
        );
        failures.extend(check_logs(&std::env::current_dir()?).err().map(|error| error.to_string()));
        ensure!(failures.is_empty(), "{}", failures.join("; "));
        Ok(())
    }

    /// Returns the largest minority, or no node if the fault affects the whole ring.
    fn faulty(&self) -> Range<u16> {
        let count = if self.fault.symptoms().is_empty() { 0 } else { self.nodes / 2 };
        self.nodes - count..self.nodes
    }

    fn reads_from_files(&self) -> bool {
        matches!(self.fault, Fault::Read { .. })
    }

    async fn prepare_load<'a>(&self, ring: &Ring, shape: &'a Shape, count: u8) -> anyhow::Result<Vec<Client<'a>>> {
        let mut clients = Vec::new();
        for kind in Kind::ALL.repeat(usize::from(count) * if self.is_overloaded() { 6 } else { 1 }) {
            for route in ROUTES {
                clients.push(Client::new(shape, clients.len(), kind, route).await?);
            }
        }
        try_join_all((0..self.nodes).map(clients::subscribe)).await?;
        if self.reads_from_files() {
            ring.displace_memtables().await?;
        }
        Ok(clients)
    }

    /// Starts the fault under load. Adds any damage from a wrong clock to `failures`.
    async fn run_fault(
        &self,
        ring: &Ring,
        clients: &mut [Client<'_>],
        duration: Duration,
        failures: &mut Vec<String>,
    ) -> anyhow::Result<(Phase, Vec<Symptoms>)> {
        let is_clock_fault = matches!(self.fault, Fault::Clock { .. } | Fault::ClockSpike);
        let mut probe = if is_clock_fault { Some(ClockProbe::start(self.nodes).await?) } else { None };
        let start = Instant::now() + WARM_UP;
        let fault = async {
            sleep_until(start).await;
            tokio::join!(
                biased;
                self.fault.inject(ring, self.faulty(), duration),
                OptionFuture::from(probe.as_mut().map(ClockProbe::run_round)),
                join_all((0..self.nodes).map(|node| symptoms::watch(node, duration))),
            )
        };
        let (phase, (injected, probed, symptoms)) = tokio::join!(Phase::run(clients, start, duration), fault);
        injected?;
        probed.transpose()?;
        if let Some(mut probe) = probe {
            probe.run_round().await?;
            // Correcting the clock is another clock step, so probe again afterwards.
            ring.set(self.faulty(), Control::ClockOffsetSeconds, 0)?;
            probe.run_round().await?;
            failures.extend(probe.damage.iter().map(|(kind, count)| format!("{count} {kind}")));
        }
        Ok((phase, symptoms))
    }

    /// Describes the first forbidden errors of each route. A ring that is slow as a whole may reject requests.
    fn check_errors(&self, phase: &Phase) -> Vec<String> {
        let describe = |Request { kind, route, sent, error, .. }: &Request| {
            let time = *sent - (phase.measured.start - GRACE_PERIOD);
            Some(format!("{route:?} {kind:?}, sent at {time:.1?}: {}", error.as_ref()?))
        };
        let first = phase.errors(Route::Direct).take(2).chain(phase.late_sidecar_errors().take(2));
        first.filter(|_| !self.faulty().is_empty()).filter_map(describe).collect()
    }

    fn check_symptoms(&self, ring: &Ring, symptoms: &[Symptoms]) -> anyhow::Result<Vec<String>> {
        let mut failures = Vec::new();
        if self.faulty().is_empty() && symptoms.iter().any(|seen| !seen.is_empty()) {
            failures.push("a node was sick or unready, although all nodes were equally slow".to_owned());
        }
        for node in self.faulty() {
            let seen = &symptoms[usize::from(node)];
            if self.reads_from_files() && ring.get(node, Control::AffectedCalls)? == 0 {
                failures.push(format!("node-{node} has not read from a file"));
            } else if !(self.fault.may_be_fatal() && seen.contains_key(EXITED)) {
                let missing = self.fault.symptoms().iter().filter(|reason| !seen.contains_key(**reason));
                failures.extend(missing.map(|reason| format!("node-{node} has not reported {reason}")));
            }
        }
        Ok(failures)
    }
}

/// Describes the failure if a write was lost or applied twice.
async fn check_values(clients: &[Client<'_>]) -> Option<String> {
    match try_join_all(clients.iter().map(Client::verify)).await.map(|wrong| wrong.concat()) {
        Ok(wrong) => wrong.first().map(|first| format!("{} keys are wrong: {first}", wrong.len())),
        Err(error) => Some(format!("reading the keys back: {error:#}")),
    }
}

impl Phase {
    /// Runs the clients from now until `duration` after `start`.
    async fn run(clients: &mut [Client<'_>], start: Instant, duration: Duration) -> Self {
        let requests = join_all(clients.iter_mut().map(|client| client.run(start + duration))).await;
        Self {
            requests: requests.into_iter().flatten().collect(),
            measured: start + GRACE_PERIOD..start + duration,
        }
    }

    fn errors(&self, route: Route) -> impl Iterator<Item = &Request> {
        self.requests.iter().filter(move |request| request.route == route && request.error.is_some())
    }

    fn late_sidecar_errors(&self) -> impl Iterator<Item = &Request> {
        self.errors(Route::Sidecar).filter(|request| request.sent >= self.measured.start)
    }

    fn slowest(&self, route: Route) -> Duration {
        let requests = self.requests.iter().filter(|request| request.route == route);
        requests.map(|request| request.ended - request.sent).max().unwrap_or_default()
    }

    /// Returns the successful requests per second.
    fn rate(&self, is_selected: impl Fn(&Request) -> bool) -> f64 {
        let successes = self.requests.iter().filter(|request| request.error.is_none() && is_selected(request));
        let count = successes.filter(|request| self.measured.contains(&request.ended)).count();
        count as f64 / (self.measured.end - self.measured.start).as_secs_f64()
    }

    /// Describes the kind of command whose rate is lowest relative to the baseline.
    fn lowest_ratio(&self, baseline: &Self, route: Route) -> String {
        let ratios = Kind::ALL.map(|kind| {
            let is_selected = |request: &Request| (request.kind, request.route) == (kind, route);
            (self.rate(is_selected) / baseline.rate(is_selected), kind)
        });
        let lowest = ratios.into_iter().min_by(|a, b| a.0.total_cmp(&b.0));
        lowest.map(|(ratio, kind)| format!("{ratio:.2} {kind:?}")).unwrap_or_default()
    }
}
