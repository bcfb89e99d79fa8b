//! The simulation's *nemesis*: injects random faults, which the run's seed determines, and ends each after a while. It also starts
//! and stops processes, as Kubernetes would.
//!
//! Hosts are numbered: first the nodes, then the operator (`OPERATOR`), then the clients. `hosts_below(OPERATOR)` is therefore all
//! nodes, `hosts_below(OPERATOR + 1)` adds the operator, and `hosts_below(HOSTS)` is all hosts. On a link, `Effect::Cut` drops
//! packets, and `Effect::Hold` delays them until the fault ends.

mod sickness;

use crate::host;
use crate::links::{Effect, FaultId, HOSTS, OPERATOR, hosts_below};
use crate::operator;
use crate::scenario::{Fault, NODES_MAX, SICKNESS, pick, rng_stream};
use crate::scheduler::{ClockRate, Scheduler};
use crate::shared::{Phase, Shared};
use crate::trace;
use dynamo::ring::Quorums;
use futures::FutureExt;
use rand::RngExt;
use rand::rngs::StdRng;
use sickness::{STUTTER_FROZEN, Sickness};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Maximum number of volumes destroyed in a run. A write on two disks is only guaranteed to survive the loss of one.
const VOLUMES_LOST_MAX: u32 = 1;
/// Interval between checks for processes that have exited.
const POD_CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// Selects the nemesis's own stream of random numbers among those that derive from the seed.
const RNG_STREAM: u64 = 3;
const HOUR_MS: i64 = 3_600_000;
/// Possible offsets of a wall clock from the true time.
const SKEWS_MS: [i64; 9] = [-HOUR_MS, -2000, -50, 0, 50, 2000, 30_000, HOUR_MS, 30 * 24 * HOUR_MS];

/// Injects faults.
pub struct Nemesis {
    /// The scenario, and the state that all parts of the simulation share.
    shared: Arc<Shared>,
    rng: StdRng,
    /// The processes of all hosts.
    pub scheduler: Scheduler,
    next_fault_at: Duration,
    next_pod_check_at: Duration,
    last_id: FaultId,
    /// Active faults, by the time at which they end.
    active_faults: BTreeMap<(Duration, FaultId), Recovery>,
    /// Hosts that are deliberately down.
    down: BTreeSet<usize>,
    /// The hosts in `down` that a scripted scenario has crashed. Such a scenario has fixed steps instead of random faults.
    crashed: BTreeSet<usize>,
    /// The node that the next fault is aimed at.
    target: Option<usize>,
    /// Hosts that are paused.
    paused: BTreeSet<usize>,
    last_fault_ended_at: Duration,
    /// Whether all faults have been ended for the final checks.
    has_healed: bool,
    /// Number of faults injected, by kind.
    pub counts: BTreeMap<Fault, u32>,
}

/// How to end a fault.
enum Recovery {
    /// Remove the fault from the network links.
    Links,
    /// Remove the fault from the network links, and start this host.
    Start(usize),
    /// Resume a paused node.
    Resume(usize),
    /// Toggle the link between nodes `a` and `b`, `toggles_left` more times.
    Flap { a: usize, b: usize, toggles_left: u32 },
    /// Free the disk space of this node.
    DiskFull(usize),
    /// End the fault of a sick node.
    Sickness(Sickness),
}

impl Nemesis {
    /// Creates a nemesis without active faults.
    #[must_use]
    pub fn new(shared: &Arc<Shared>, scheduler: Scheduler) -> Self {
        Self {
            rng: rng_stream(shared.scenario.seed, RNG_STREAM),
            shared: shared.clone(),
            scheduler,
            crashed: BTreeSet::new(),
            target: None,
            paused: BTreeSet::new(),
            last_fault_ended_at: Duration::ZERO,
            next_fault_at: Duration::ZERO,
            next_pod_check_at: Duration::ZERO,
            last_id: 0,
            active_faults: BTreeMap::new(),
            down: BTreeSet::new(),
            has_healed: false,
            counts: BTreeMap::new(),
        }
    }

    /// Starts and ends the faults and processes that are due.
    ///
    /// # Errors
    /// Fails if a process cannot be started.
    pub fn step(&mut self) -> std::io::Result<()> {
        let now = trace::now();
        let phase = self.shared.phase();
        if phase >= Phase::Healing && !self.has_healed {
            self.heal()?;
        }
        while let Some(first) = self.active_faults.first_entry().filter(|first| first.key().0 <= now) {
            let ((_, id), recovery) = first.remove_entry();
            self.end_fault(id, recovery)?;
        }
        if now >= self.next_pod_check_at {
            self.next_pod_check_at = now + POD_CHECK_INTERVAL;
            self.scale_pods();
            self.start_missing_processes()?;
        }
        self.inject_pending_power_losses();
        self.apply_scripted_crashes()?;
        // A two-phase commit across hash slots stores intents. Some scenarios wait for one before each fault.
        let intent = self.shared.new_intent.lock().take();
        if phase == Phase::Chaos && now >= self.next_fault_at {
            if self.shared.scenario.targets_intents && self.target.is_none() {
                intent.into_iter().for_each(|intent| self.target_intent(intent));
                return Ok(());
            }
            let interval = self.shared.scenario.fault_interval.mul_f64(self.rng.random_range(0.2..1.8));
            self.next_fault_at = now + interval;
            self.start_random_fault();
            self.target = None;
        }
        Ok(())
    }

    /// Aims the next fault at the leader of either the slot that stored an intent (`participant`) or the transaction's home slot.
    /// Schedules the fault for a random moment during the rest of the commit.
    fn target_intent(&mut self, [participant, home]: [u16; 2]) {
        let Some(view) = self.shared.view() else { return };
        let replicas = self.shared.replicas_of(&view, *pick(&mut self.rng, &[participant, home, home]));
        let up = self.running_nodes();
        self.target = replicas.into_iter().flatten().find(|node| up.contains(node) && !self.paused.contains(node));
        let scenario = &self.shared.scenario;
        let commit_time = scenario.commit_time + scenario.latency_max + scenario.tick * 3;
        self.next_fault_at = trace::now() + commit_time.mul_f64(self.rng.random());
    }

    /// Crashes and starts nodes as a scripted scenario requests.
    fn apply_scripted_crashes(&mut self) -> std::io::Result<()> {
        let crashed = self.shared.crashed.lock().clone();
        let previously_crashed = std::mem::replace(&mut self.crashed, crashed.clone());
        crashed.difference(&previously_crashed).for_each(|&node| _ = self.stop(node));
        for &node in previously_crashed.difference(&crashed) {
            self.down.remove(&node);
            self.start(node)?;
        }
        Ok(())
    }

    /// Cuts the power of the nodes in `pending_power_losses`. The simulated operator and scripted scenarios add nodes to that set.
    fn inject_pending_power_losses(&mut self) {
        let pending_power_losses = std::mem::take(&mut *self.shared.pending_power_losses.lock());
        let up = if self.shared.phase() == Phase::Chaos { self.running_nodes() } else { Vec::new() };
        for node in pending_power_losses.into_iter().filter(|node| up.contains(node)) {
            self.last_id += 1;
            let id = self.last_id;
            if self.take_down(Fault::PowerLoss, id, node).is_some() {
                let duration = Duration::from_millis(self.rng.random_range(50..2000));
                self.shared
                    .trace
                    .log(|| format!("fault {id} PowerLoss strikes {} for {duration:?}", host::name(node)));
                self.active_faults.insert((trace::now() + duration, id), Recovery::Start(node));
            }
        }
    }

    /// Ends all active faults, and cancels the commit failures that are still pending.
    fn heal(&mut self) -> std::io::Result<()> {
        self.has_healed = true;
        while let Some(((_, id), recovery)) = self.active_faults.pop_first() {
            let recovery = match recovery {
                Recovery::Flap { .. } => Recovery::Links,
                recovery => recovery,
            };
            self.end_fault(id, recovery)?;
        }
        for node in 0..NODES_MAX {
            if let Some(volume) = &self.shared.pods.lock()[node].volume {
                volume.disk.fail_commits(0, false);
            }
        }
        Ok(())
    }

    fn start_random_fault(&mut self) {
        let faults = self.shared.scenario.faults.clone();
        let total: u32 = faults.iter().map(|(_, weight)| weight).sum();
        if total == 0 {
            return;
        }
        let mut remaining_weight = self.rng.random_range(0..total);
        let drawn = faults.iter().find(|(_, weight)| {
            let is_drawn = remaining_weight < *weight;
            remaining_weight = remaining_weight.saturating_sub(*weight);
            is_drawn
        });
        let Some((fault, _)) = drawn else { return };
        self.last_id += 1;
        let id = self.last_id;
        let duration_max_ms =
            u64::try_from(self.shared.scenario.fault_duration_max.as_millis()).unwrap_or(u64::MAX);
        // A node needs two seconds to find that it is sick.
        let range_ms = if SICKNESS.contains(fault) { 1000..7000 } else { 100..duration_max_ms };
        let duration = Duration::from_millis(self.rng.random_range(range_ms));
        let Some((recovery, description)) = self.inject(*fault, id) else { return };
        *self.counts.entry(*fault).or_default() += 1;
        self.shared.trace.log(|| format!("fault {id} {fault:?} {description} for {duration:?}"));
        if let Some(recovery) = recovery {
            let duration = match (&recovery, fault) {
                (Recovery::Flap { .. }, _) => Duration::from_millis(200),
                (_, Fault::Stutter) => STUTTER_FROZEN,
                // Keep the duration below the timeout of peer connections. Otherwise the held packets would arrive on connections
                // that were already closed.
                (_, Fault::HeldLink) => Duration::from_millis(self.rng.random_range(200..950)),
                _ => duration,
            };
            self.active_faults.insert((trace::now() + duration, id), recovery);
        }
    }

    /// Injects a fault. Returns how to end the fault, if it needs ending, and a description for the trace. Returns `None` if the fault
    /// is not possible now.
    fn inject(&mut self, fault: Fault, id: FaultId) -> Option<(Option<Recovery>, String)> {
        match fault {
            Fault::ScaleOut => return self.scale_out().map(|nodes| (None, format!("to {nodes}"))),
            Fault::ScaleIn => return self.scale_in().map(|nodes| (None, format!("to {nodes}"))),
            Fault::ReplicationFactor => return Some((None, format!("n = {}", self.change_replication_factor()?))),
            Fault::OperatorCrash => {
                self.stop(OPERATOR)?;
                return Some((Some(Recovery::Start(OPERATOR)), String::new()));
            }
            _ => {}
        }
        if self.shared.scenario.one_fault_at_a_time && !self.has_recovered() {
            return None;
        }
        let up = self.running_nodes();
        // If the scenario has a `victim`, that is the only node that may have faults.
        if up.is_empty() || self.shared.scenario.victim.is_some_and(|victim| !up.contains(&victim)) {
            return None;
        }
        let drawn = *pick(&mut self.rng, &up);
        let node = self.shared.scenario.victim.or(self.target).filter(|node| up.contains(node)).unwrap_or(drawn);
        let peer = *pick(&mut self.rng, &up);
        match fault {
            _ if SICKNESS.contains(&fault) => {
                let (sickness, description) = self.start_sickness(fault, id, node, peer)?;
                Some((Some(Recovery::Sickness(sickness)), description))
            }
            Fault::Blackout => Some((None, self.blackout(&up))),
            Fault::Partition | Fault::Bridge => {
                Some((Some(Recovery::Links), self.partition_network(id, fault, &up)))
            }
            Fault::ClockSkew | Fault::FailedCommits | Fault::DiskFull => {
                Some(self.inject_clock_or_disk_fault(fault, node))
            }
            Fault::Crash | Fault::PowerLoss | Fault::VolumeLoss | Fault::Restart => {
                self.take_down(fault, id, node)?;
                Some((Some(Recovery::Start(node)), host::name(node)))
            }
            _ => {
                let recovery = self.inject_link_fault(fault, id, node, peer)?;
                Some((Some(recovery), format!("{} ({})", host::name(node), host::name(peer))))
            }
        }
    }

    /// Whether all faults are over, and every node has reached all its peers since.
    fn has_recovered(&self) -> bool {
        self.active_faults.is_empty() && *self.shared.connected_at.lock() > self.last_fault_ended_at
    }

    /// Stops a node in the way that `fault` specifies.
    fn take_down(&mut self, fault: Fault, id: FaultId, node: usize) -> Option<()> {
        match fault {
            Fault::PowerLoss => {
                self.affect_between(id, Effect::Cut, &[node], &hosts_below(HOSTS));
                self.stop(node)?;
                let surviving_commits = self.rng.random_range(0..4);
                self.shared.volume(node).disk.lose_power(surviving_commits);
                Some(())
            }
            Fault::VolumeLoss => self.destroy_volume(id, node),
            Fault::Restart => {
                let shutdown = self.shared.pods.lock()[node].shutdown.clone();
                shutdown?.cancel();
                self.down.insert(node);
                Some(())
            }
            _ => {
                // A crash. Half of the time, the host does not respond at all, like a deleted pod. Otherwise it refuses connections.
                if self.rng.random_bool(0.5) {
                    self.affect_towards(id, Effect::Hold, &hosts_below(HOSTS), node);
                }
                self.stop(node)
            }
        }
    }

    /// Cuts the power of all nodes. Each restarts after its own random delay.
    fn blackout(&mut self, up: &[usize]) -> String {
        for &node in up {
            self.last_id += 1;
            let id = self.last_id;
            if self.take_down(Fault::PowerLoss, id, node).is_some() {
                let duration = Duration::from_millis(self.rng.random_range(50..3000));
                self.active_faults.insert((trace::now() + duration, id), Recovery::Start(node));
            }
        }
        format!("{up:?}")
    }

    /// Injects a clock fault or a disk fault.
    fn inject_clock_or_disk_fault(&mut self, fault: Fault, node: usize) -> (Option<Recovery>, String) {
        let name = host::name(node);
        match fault {
            Fault::ClockSkew => {
                let skew = *pick(&mut self.rng, &SKEWS_MS);
                self.shared.set_skew_ms(node, skew);
                (None, format!("{name} by {skew} ms"))
            }
            Fault::FailedCommits => {
                let (commits, are_written) = (self.rng.random_range(1..4), self.rng.random_bool(0.5));
                self.shared.volume(node).disk.fail_commits(commits, are_written);
                (None, format!("{name}: {commits} commits fail, written anyway: {are_written}"))
            }
            _ => {
                let volume = self.shared.volume(node);
                volume.disk.set_free_bytes(0);
                self.shared.oracle.lock().record_full_disk(volume.incarnation.as_u64_pair().1);
                (Some(Recovery::DiskFull(node)), name)
            }
        }
    }

    /// Injects a fault into all links of `node`, or into its link to `peer`. `Fault::Pause` also freezes the node's process.
    fn inject_link_fault(&mut self, fault: Fault, id: FaultId, node: usize, peer: usize) -> Option<Recovery> {
        match fault {
            Fault::Pause => {
                self.paused.insert(node).then_some(())?;
                self.scheduler.set_frozen(node, true);
                self.affect_towards(id, Effect::Hold, &hosts_below(HOSTS), node);
                return Some(Recovery::Resume(node));
            }
            Fault::Isolated => self.affect_between(id, Effect::Hold, &hosts_below(OPERATOR + 1), &[node]),
            Fault::Deaf => self.affect_towards(id, Effect::Hold, &hosts_below(OPERATOR + 1), node),
            Fault::Mute => {
                self.shared.network.lock().links.add_one_way(id, Effect::Cut, &[node], &hosts_below(OPERATOR))
            }
            Fault::OneWay => self.affect_towards(id, Effect::Cut, &hosts_below(OPERATOR), node),
            _ if node == peer => return None,
            Fault::HeldLink => self.affect_between(id, Effect::Hold, &[node], &[peer]),
            Fault::Flapping => {
                self.affect_between(id, Effect::Cut, &[node], &[peer]);
                return Some(Recovery::Flap { a: node, b: peer, toggles_left: self.rng.random_range(3..12) });
            }
            Fault::Loss => {
                let probability = self.rng.random_range(0.001..0.05);
                self.affect_between(id, Effect::Loss(probability), &[node], &[peer]);
            }
            Fault::Delay => {
                let latency = Duration::from_millis(self.rng.random_range(50..1500));
                self.affect_between(id, Effect::Delay(latency), &[node], &[peer]);
            }
            _ => return None,
        }
        Some(Recovery::Links)
    }

    fn affect_between(&self, id: FaultId, effect: Effect, left: &[usize], right: &[usize]) {
        self.shared.network.lock().links.add_between(id, effect, left, right);
    }

    fn affect_towards(&self, id: FaultId, effect: Effect, senders: &[usize], receiver: usize) {
        self.shared.network.lock().links.add_one_way(id, effect, senders, &[receiver]);
    }

    fn end_fault(&mut self, id: FaultId, recovery: Recovery) -> std::io::Result<()> {
        match recovery {
            Recovery::Links => {}
            Recovery::Sickness(sickness) => {
                if !self.advance_sickness(id, sickness) {
                    return Ok(());
                }
            }
            Recovery::Start(host) => {
                self.down.remove(&host);
                self.start(host)?;
            }
            Recovery::Resume(node) => {
                self.paused.remove(&node);
                self.scheduler.set_frozen(node, false);
                // Half of the time, hold messages to the node one time step longer, so that the node handles its expired timers first.
                if self.rng.random_bool(0.5) {
                    self.active_faults.insert((trace::now() + self.shared.scenario.tick, id), Recovery::Links);
                    return Ok(());
                }
            }
            Recovery::Flap { toggles_left: 0, .. } => {}
            Recovery::Flap { a, b, toggles_left } => {
                if toggles_left % 2 == 1 {
                    self.shared.network.lock().remove_fault(id);
                } else {
                    self.affect_between(id, Effect::Cut, &[a], &[b]);
                }
                let next = trace::now() + Duration::from_millis(self.rng.random_range(50..700));
                self.active_faults.insert((next, id), Recovery::Flap { a, b, toggles_left: toggles_left - 1 });
                return Ok(());
            }
            Recovery::DiskFull(node) => {
                if let Some(volume) = &self.shared.pods.lock()[node].volume {
                    volume.disk.set_free_bytes(1 << 40);
                }
            }
        }
        self.shared.network.lock().remove_fault(id);
        self.last_fault_ended_at = trace::now();
        self.shared.trace.log(|| format!("fault {id} is over"));
        Ok(())
    }

    /// Partitions the nodes and the operator into two groups. With a bridge, one node still reaches both.
    fn partition_network(&mut self, id: FaultId, fault: Fault, up: &[usize]) -> String {
        let mut sides = [Vec::new(), Vec::new()];
        let bridge = (fault == Fault::Bridge).then(|| *pick(&mut self.rng, up));
        for host in (0..NODES_MAX).chain([OPERATOR]).filter(|host| Some(*host) != bridge) {
            sides[usize::from(self.rng.random_bool(0.5))].push(host);
        }
        let [left, right] = &sides;
        self.affect_between(id, Effect::Cut, left, right);
        format!("{left:?} and {right:?}")
    }

    fn running_nodes(&self) -> Vec<usize> {
        let pods = self.shared.pods.lock();
        (0..NODES_MAX).filter(|node| pods[*node].should_run && !self.down.contains(node)).collect()
    }

    /// Kills a host's process and marks the host as down. Returns `None` if it was already down.
    fn stop(&mut self, host: usize) -> Option<()> {
        if !self.down.insert(host) {
            return None;
        }
        self.scheduler.kill(host);
        Some(())
    }

    /// Destroys a volume, at most once in a run, because a write on two disks is only guaranteed to survive the loss of one.
    fn destroy_volume(&mut self, id: FaultId, node: usize) -> Option<()> {
        if self.shared.disks_lost.load(Ordering::Relaxed) >= VOLUMES_LOST_MAX {
            return None;
        }
        self.affect_between(id, Effect::Cut, &[node], &hosts_below(HOSTS));
        self.stop(node)?;
        if let Some(volume) = self.shared.pods.lock()[node].volume.take() {
            // The oracle checks the run. It identifies a disk by the low 64 bits of the volume's UUID, the `incarnation`.
            self.shared.oracle.lock().record_disk_loss(volume.incarnation.as_u64_pair().1);
        }
        self.shared.disks_lost.fetch_add(1, Ordering::Relaxed);
        Some(())
    }

    fn scale_out(&mut self) -> Option<u32> {
        let mut desired = self.shared.desired.lock();
        let more = desired.replicas + 1;
        desired.replicas = Some(more).filter(|&more| more as usize <= NODES_MAX)?;
        Some(more)
    }

    fn scale_in(&mut self) -> Option<u32> {
        let mut desired = self.shared.desired.lock();
        let fewer = desired.replicas - 1;
        desired.replicas = Some(fewer).filter(|&fewer| fewer >= u32::from(desired.quorums.n))?;
        Some(fewer)
    }

    /// Raises n by two and both quorums by one, or reverts that change.
    fn change_replication_factor(&mut self) -> Option<u8> {
        let mut desired = self.shared.desired.lock();
        let initial = self.shared.scenario.quorums;
        if desired.quorums == initial {
            let raised = Quorums { n: initial.n + 2, r: initial.r + 1, w: initial.w + 1, ..initial };
            if desired.replicas < u32::from(raised.n) {
                return None;
            }
            desired.quorums = raised;
        } else {
            desired.quorums = initial;
        }
        Some(desired.quorums.n)
    }

    /// Adds and removes pods to match the count that the operator has set. Volumes remain until the operator deletes them.
    fn scale_pods(&mut self) {
        let count = self.shared.processes.lock().count as usize;
        for node in 0..NODES_MAX {
            let was_running = self.shared.pods.lock()[node].should_run;
            if node < count && !was_running {
                self.shared.trace.log(|| format!("{} is added", host::name(node)));
                self.shared.pods.lock()[node].should_run = true;
            }
            if node >= count && was_running && !self.down.contains(&node) {
                self.shared.trace.log(|| format!("{} is removed", host::name(node)));
                self.scheduler.kill(node);
                let mut pods = self.shared.pods.lock();
                let pod = &mut pods[node];
                pod.should_run = false;
                pod.retained_volume = pod.volume.take();
                if let Some(volume) = &pod.retained_volume {
                    self.shared.oracle.lock().record_disk_retirement(volume.incarnation.as_u64_pair().1);
                }
            }
        }
    }

    /// Starts the processes that are new or have exited, as Kubernetes does.
    fn start_missing_processes(&mut self) -> std::io::Result<()> {
        for host in self.running_nodes().into_iter().chain([OPERATOR]) {
            if !self.down.contains(&host) && !self.scheduler.is_running(host) {
                self.start(host)?;
            }
        }
        Ok(())
    }

    fn start(&mut self, host: usize) -> std::io::Result<()> {
        let shared = self.shared.clone();
        // Only nodes have a clock rate, so a host without one is the operator.
        match self.shared.scenario.clock_rates.get(host) {
            Some(&rate) => self.scheduler.start(host, rate, host::run(shared, host).map(Ok)),
            None => self.scheduler.start(host, ClockRate::EXACT, operator::run(shared)),
        }
    }
}
