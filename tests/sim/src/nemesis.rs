//! The nemesis injects faults drawn from the seed, and ends each after a while.

use crate::host;
use crate::links::{Effect, FaultId, HOSTS, OPERATOR, hosts_below};
use crate::operator;
use crate::scenario::{Fault, SLOTS, pick, stream};
use crate::scheduler::{ClockRate, Scheduler};
use crate::shared::{Phase, Shared};
use crate::trace;
use dynamo::ring::Quorums;
use futures::FutureExt;
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Maximum number of volumes destroyed in a run. A write on two disks is only guaranteed to survive the loss of one.
const VOLUMES_LOST_MAX: u32 = 1;
/// Interval between checks for processes that have exited.
const WATCH_PAUSE: Duration = Duration::from_millis(300);
const HOUR_MS: i64 = 3_600_000;
/// Possible offsets of a wall clock from the true time.
const SKEWS_MS: [i64; 9] = [-HOUR_MS, -2000, -50, 0, 50, 2000, 30_000, HOUR_MS, 30 * 24 * HOUR_MS];

/// Injects faults.
pub struct Nemesis {
    shared: Arc<Shared>,
    rng: StdRng,
    /// The processes of all hosts.
    pub scheduler: Scheduler,
    next_fault: Duration,
    next_watch: Duration,
    last_id: FaultId,
    /// Active faults, by the time at which they end.
    ends: BTreeMap<(Duration, FaultId), Cure>,
    /// Hosts that are deliberately down.
    down: BTreeSet<usize>,
    /// The hosts in `down` that a story has crashed.
    crashed: BTreeSet<usize>,
    /// The node that the next fault is aimed at.
    target: Option<usize>,
    /// Hosts that are paused.
    paused: BTreeSet<usize>,
    /// When the last fault ended.
    last_end: Duration,
    healed: bool,
    /// Number of faults injected, by kind.
    pub counts: BTreeMap<Fault, u32>,
}

/// How to end a fault.
enum Cure {
    /// Lift it from the links.
    Links,
    /// Lift it from the links and start the host.
    Start(usize),
    /// Resume a paused node.
    Resume(usize),
    /// Toggle a flapping link, `left` more times.
    Flap {
        a: usize,
        b: usize,
        left: u32,
    },
    DiskFull(usize),
}

impl Nemesis {
    /// Creates a nemesis without active faults.
    #[must_use]
    pub fn new(shared: &Arc<Shared>, scheduler: Scheduler) -> Self {
        Self {
            rng: stream(shared.scenario.seed, 3),
            shared: shared.clone(),
            scheduler,
            crashed: BTreeSet::new(),
            target: None,
            paused: BTreeSet::new(),
            last_end: Duration::ZERO,
            next_fault: Duration::ZERO,
            next_watch: Duration::ZERO,
            last_id: 0,
            ends: BTreeMap::new(),
            down: BTreeSet::new(),
            healed: false,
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
        if phase >= Phase::Healing && !self.healed {
            self.heal()?;
        }
        while let Some(first) = self.ends.first_entry().filter(|first| first.key().0 <= now) {
            let ((_, id), cure) = first.remove_entry();
            self.end(id, cure)?;
        }
        if now >= self.next_watch {
            self.next_watch = now + WATCH_PAUSE;
            self.run_pods();
            self.start_missing()?;
        }
        self.strike();
        self.follow_story()?;
        let intent = self.shared.new_intent.lock().take();
        if phase == Phase::Chaos && now >= self.next_fault {
            if self.shared.scenario.aims_at_intents && self.target.is_none() {
                intent.into_iter().for_each(|intent| self.aim_at(intent));
                return Ok(());
            }
            let pause = self.shared.scenario.fault_pause.mul_f64(self.rng.random_range(0.2..1.8));
            self.next_fault = now + pause;
            self.begin();
            self.target = None;
        }
        Ok(())
    }

    /// Aims the next fault at the leader of an intent's slot or home slot, at some moment of the remaining steps of the commit.
    fn aim_at(&mut self, [participant, home]: [u16; 2]) {
        let Some(view) = self.shared.view() else { return };
        let replicas = self.shared.replicas_of(&view, *pick(&mut self.rng, &[participant, home, home]));
        let up = self.up();
        self.target = replicas.into_iter().flatten().find(|slot| up.contains(slot) && !self.paused.contains(slot));
        let scenario = &self.shared.scenario;
        let commit_time = scenario.commit_time + scenario.latency_max + scenario.tick * 3;
        self.next_fault = trace::now() + commit_time.mul_f64(self.rng.random());
    }

    /// Crashes and starts nodes as a story says.
    fn follow_story(&mut self) -> std::io::Result<()> {
        let crashed = self.shared.crashed.lock().clone();
        let before = std::mem::replace(&mut self.crashed, crashed.clone());
        crashed.difference(&before).for_each(|&slot| _ = self.stop(slot));
        for &slot in before.difference(&crashed) {
            self.down.remove(&slot);
            self.start(slot)?;
        }
        Ok(())
    }

    /// Cuts the power of the nodes that the operator or a story has selected.
    fn strike(&mut self) {
        let struck = std::mem::take(&mut *self.shared.struck.lock());
        let up = if self.shared.phase() == Phase::Chaos { self.up() } else { Vec::new() };
        for slot in struck.into_iter().filter(|slot| up.contains(slot)) {
            self.last_id += 1;
            let id = self.last_id;
            if self.take_down(Fault::PowerLoss, id, slot).is_some() {
                let lasts = Duration::from_millis(self.rng.random_range(50..2000));
                self.shared
                    .trace
                    .say(|| format!("fault {id} PowerLoss strikes {} for {lasts:?}", host::name(slot)));
                self.ends.insert((trace::now() + lasts, id), Cure::Start(slot));
            }
        }
    }

    fn heal(&mut self) -> std::io::Result<()> {
        self.healed = true;
        while let Some(((_, id), cure)) = self.ends.pop_first() {
            let cure = match cure {
                Cure::Flap { .. } => Cure::Links,
                cure => cure,
            };
            self.end(id, cure)?;
        }
        for slot in 0..SLOTS {
            if let Some(volume) = &self.shared.slots.lock()[slot].volume {
                volume.disk.fail_commits(0, false);
            }
        }
        Ok(())
    }

    fn begin(&mut self) {
        let faults = self.shared.scenario.faults.clone();
        let total: u32 = faults.iter().map(|(_, weight)| weight).sum();
        if total == 0 {
            return;
        }
        let mut at = self.rng.random_range(0..total);
        let drawn = faults.iter().find(|(_, weight)| {
            let here = at < *weight;
            at = at.saturating_sub(*weight);
            here
        });
        let Some((fault, _)) = drawn else { return };
        self.last_id += 1;
        let id = self.last_id;
        let lasts_max_ms = u64::try_from(self.shared.scenario.fault_lasts_max.as_millis()).unwrap_or(u64::MAX);
        let lasts = Duration::from_millis(self.rng.random_range(100..lasts_max_ms));
        let Some((cure, words)) = self.inflict(*fault, id) else { return };
        *self.counts.entry(*fault).or_default() += 1;
        self.shared.trace.say(|| format!("fault {id} {fault:?} {words} for {lasts:?}"));
        if let Some(cure) = cure {
            let lasts = match (&cure, fault) {
                (Cure::Flap { .. }, _) => Duration::from_millis(200),
                // Keep this below the peers' timeout. Otherwise the held packets would arrive on streams that were already
                // closed.
                (_, Fault::Held) => Duration::from_millis(self.rng.random_range(200..950)),
                _ => lasts,
            };
            self.ends.insert((trace::now() + lasts, id), cure);
        }
    }

    /// Injects a fault, and returns how to end it and a description. Returns `None` if the fault is not possible now.
    fn inflict(&mut self, fault: Fault, id: FaultId) -> Option<(Option<Cure>, String)> {
        match fault {
            Fault::ScaleOut => return self.scale_out().map(|nodes| (None, format!("to {nodes}"))),
            Fault::ScaleIn => return self.scale_in().map(|nodes| (None, format!("to {nodes}"))),
            Fault::Factor => return Some((None, format!("n = {}", self.change_factor()?))),
            Fault::OperatorCrash => {
                self.stop(OPERATOR)?;
                return Some((Some(Cure::Start(OPERATOR)), String::new()));
            }
            _ => {}
        }
        if self.shared.scenario.one_at_a_time && !self.has_recovered() {
            return None;
        }
        let up = self.up();
        if up.is_empty() || self.shared.scenario.victim.is_some_and(|victim| !up.contains(&victim)) {
            return None;
        }
        let drawn = *pick(&mut self.rng, &up);
        let slot = self.shared.scenario.victim.or(self.target).filter(|slot| up.contains(slot)).unwrap_or(drawn);
        let other = *pick(&mut self.rng, &up);
        match fault {
            Fault::Blackout => Some((None, self.blackout(&up))),
            Fault::Halves | Fault::Bridge => Some((Some(Cure::Links), self.halves(id, fault, &up))),
            Fault::Skew | Fault::FailedCommits | Fault::DiskFull => Some(self.upset(fault, slot)),
            Fault::Crash | Fault::PowerLoss | Fault::VolumeLoss | Fault::Restart => {
                self.take_down(fault, id, slot)?;
                Some((Some(Cure::Start(slot)), host::name(slot)))
            }
            _ => {
                let cure = self.disturb(fault, id, slot, other)?;
                Some((Some(cure), format!("{} ({})", host::name(slot), host::name(other))))
            }
        }
    }

    /// Whether all faults are over, and every node has reached all its peers since.
    fn has_recovered(&self) -> bool {
        self.ends.is_empty() && *self.shared.connected_at.lock() > self.last_end
    }

    /// Stops a node in the way that `fault` specifies.
    fn take_down(&mut self, fault: Fault, id: FaultId, slot: usize) -> Option<()> {
        match fault {
            Fault::PowerLoss => {
                self.between(id, Effect::Cut, &[slot], &hosts_below(HOSTS));
                self.stop(slot)?;
                let kept = self.rng.random_range(0..4);
                self.shared.volume(slot).disk.lose_power(kept);
                Some(())
            }
            Fault::VolumeLoss => self.destroy_volume(id, slot),
            Fault::Restart => {
                let shutdown = self.shared.slots.lock()[slot].shutdown.clone();
                shutdown?.cancel();
                self.down.insert(slot);
                Some(())
            }
            _ => {
                // The host either refuses connections, or does not respond at all, like the address of a deleted pod.
                if self.rng.random_bool(0.5) {
                    self.towards(id, Effect::Hold, &hosts_below(HOSTS), slot);
                }
                self.stop(slot)
            }
        }
    }

    /// Cuts the power of all nodes. Each restarts after its own random delay.
    fn blackout(&mut self, up: &[usize]) -> String {
        for &slot in up {
            self.last_id += 1;
            let id = self.last_id;
            if self.take_down(Fault::PowerLoss, id, slot).is_some() {
                let lasts = Duration::from_millis(self.rng.random_range(50..3000));
                self.ends.insert((trace::now() + lasts, id), Cure::Start(slot));
            }
        }
        format!("{up:?}")
    }

    /// Injects a clock fault or a disk fault.
    fn upset(&mut self, fault: Fault, slot: usize) -> (Option<Cure>, String) {
        let said = host::name(slot);
        match fault {
            Fault::Skew => {
                let skew = *pick(&mut self.rng, &SKEWS_MS);
                self.shared.set_skew_ms(slot, skew);
                (None, format!("{said} by {skew} ms"))
            }
            Fault::FailedCommits => {
                let (commits, written) = (self.rng.random_range(1..4), self.rng.random_bool(0.5));
                self.shared.volume(slot).disk.fail_commits(commits, written);
                (None, format!("{said}: {commits}, written: {written}"))
            }
            _ => {
                self.shared.volume(slot).disk.set_free(0);
                (Some(Cure::DiskFull(slot)), said)
            }
        }
    }

    /// Injects a fault into all links of a node, or into the link between two nodes.
    fn disturb(&mut self, fault: Fault, id: FaultId, slot: usize, other: usize) -> Option<Cure> {
        match fault {
            Fault::Pause => {
                self.paused.insert(slot).then_some(())?;
                self.scheduler.set_frozen(slot, true);
                self.towards(id, Effect::Hold, &hosts_below(HOSTS), slot);
                return Some(Cure::Resume(slot));
            }
            Fault::Isolated => self.between(id, Effect::Hold, &hosts_below(OPERATOR + 1), &[slot]),
            Fault::Deaf => self.towards(id, Effect::Hold, &hosts_below(OPERATOR + 1), slot),
            Fault::Mute => {
                self.shared.network.lock().links.one_way(id, Effect::Cut, &[slot], &hosts_below(OPERATOR))
            }
            Fault::OneWay => self.towards(id, Effect::Cut, &hosts_below(OPERATOR), slot),
            _ if slot == other => return None,
            Fault::Held => self.between(id, Effect::Hold, &[slot], &[other]),
            Fault::Flapping => {
                self.between(id, Effect::Cut, &[slot], &[other]);
                return Some(Cure::Flap { a: slot, b: other, left: self.rng.random_range(3..12) });
            }
            Fault::Loss => {
                let probability = self.rng.random_range(0.001..0.05);
                self.between(id, Effect::Loss(probability), &[slot], &[other]);
            }
            Fault::Delay => {
                let latency = Duration::from_millis(self.rng.random_range(50..1500));
                self.between(id, Effect::Delay(latency), &[slot], &[other]);
            }
            _ => return None,
        }
        Some(Cure::Links)
    }

    fn between(&self, id: FaultId, effect: Effect, left: &[usize], right: &[usize]) {
        self.shared.network.lock().links.between(id, effect, left, right);
    }

    fn towards(&self, id: FaultId, effect: Effect, senders: &[usize], receiver: usize) {
        self.shared.network.lock().links.one_way(id, effect, senders, &[receiver]);
    }

    fn end(&mut self, id: FaultId, cure: Cure) -> std::io::Result<()> {
        match cure {
            Cure::Links => {}
            Cure::Start(host) => {
                self.down.remove(&host);
                self.start(host)?;
            }
            Cure::Resume(slot) => {
                self.paused.remove(&slot);
                self.scheduler.set_frozen(slot, false);
                // Choose whether the node first handles its expired timers or its queued messages.
                if self.rng.random_bool(0.5) {
                    self.ends.insert((trace::now() + self.shared.scenario.tick, id), Cure::Links);
                    return Ok(());
                }
            }
            Cure::Flap { left: 0, .. } => {}
            Cure::Flap { a, b, left } => {
                if left % 2 == 1 {
                    self.shared.network.lock().lift(id);
                } else {
                    self.between(id, Effect::Cut, &[a], &[b]);
                }
                let next = trace::now() + Duration::from_millis(self.rng.random_range(50..700));
                self.ends.insert((next, id), Cure::Flap { a, b, left: left - 1 });
                return Ok(());
            }
            Cure::DiskFull(slot) => {
                if let Some(volume) = &self.shared.slots.lock()[slot].volume {
                    volume.disk.set_free(1 << 40);
                }
            }
        }
        self.shared.network.lock().lift(id);
        self.last_end = trace::now();
        self.shared.trace.say(|| format!("fault {id} is over"));
        Ok(())
    }

    /// Partitions the nodes and the operator into two groups. With a bridge, one node still reaches both.
    fn halves(&mut self, id: FaultId, fault: Fault, up: &[usize]) -> String {
        let mut sides = [Vec::new(), Vec::new()];
        let bridge = (fault == Fault::Bridge).then(|| *pick(&mut self.rng, up));
        for host in (0..SLOTS).chain([OPERATOR]).filter(|host| Some(*host) != bridge) {
            sides[usize::from(self.rng.random_bool(0.5))].push(host);
        }
        let [left, right] = &sides;
        self.between(id, Effect::Cut, left, right);
        format!("{left:?} and {right:?}")
    }

    fn up(&self) -> Vec<usize> {
        let slots = self.shared.slots.lock();
        (0..SLOTS).filter(|slot| slots[*slot].on && !self.down.contains(slot)).collect()
    }

    fn stop(&mut self, host: usize) -> Option<()> {
        if !self.down.insert(host) {
            return None;
        }
        self.scheduler.kill(host);
        Some(())
    }

    /// Destroys a volume, at most once in a run, because a write on two disks is only guaranteed to survive the loss of one.
    fn destroy_volume(&mut self, id: FaultId, slot: usize) -> Option<()> {
        if self.shared.disks_lost.load(Ordering::Relaxed) >= VOLUMES_LOST_MAX {
            return None;
        }
        self.between(id, Effect::Cut, &[slot], &hosts_below(HOSTS));
        self.stop(slot)?;
        if let Some(volume) = self.shared.slots.lock()[slot].volume.take() {
            self.shared.oracle.lock().destroyed(volume.incarnation.as_u64_pair().1);
        }
        self.shared.disks_lost.fetch_add(1, Ordering::Relaxed);
        Some(())
    }

    fn scale_out(&mut self) -> Option<u32> {
        let mut wanted = self.shared.wanted.lock();
        let more = wanted.replicas + 1;
        wanted.replicas = Some(more).filter(|&more| more as usize <= SLOTS)?;
        Some(more)
    }

    fn scale_in(&mut self) -> Option<u32> {
        let mut wanted = self.shared.wanted.lock();
        let fewer = wanted.replicas - 1;
        wanted.replicas = Some(fewer).filter(|&fewer| fewer >= u32::from(wanted.quorums.n))?;
        Some(fewer)
    }

    /// Raises n by two and both quorums by one, or reverts that change.
    fn change_factor(&mut self) -> Option<u8> {
        let mut wanted = self.shared.wanted.lock();
        let least = self.shared.scenario.quorums;
        if wanted.quorums == least {
            let raised = Quorums { n: least.n + 2, r: least.r + 1, w: least.w + 1, ..least };
            if wanted.replicas < u32::from(raised.n) {
                return None;
            }
            wanted.quorums = raised;
        } else {
            wanted.quorums = least;
        }
        Some(wanted.quorums.n)
    }

    /// Starts and stops nodes to match the count that the operator has set. Their volumes remain until the operator deletes them.
    fn run_pods(&mut self) {
        let count = self.shared.processes.lock().count as usize;
        for slot in 0..SLOTS {
            let was_on = self.shared.slots.lock()[slot].on;
            if slot < count && !was_on {
                self.shared.trace.say(|| format!("{} is added", host::name(slot)));
                self.shared.slots.lock()[slot].on = true;
            }
            if slot >= count && was_on && !self.down.contains(&slot) {
                self.shared.trace.say(|| format!("{} is removed", host::name(slot)));
                self.scheduler.kill(slot);
                let mut slots = self.shared.slots.lock();
                let place = &mut slots[slot];
                place.on = false;
                place.kept = place.volume.take();
                if let Some(volume) = &place.kept {
                    self.shared.oracle.lock().given_up(volume.incarnation.as_u64_pair().1);
                }
            }
        }
    }

    /// Starts the processes that are new or have exited, as Kubernetes does.
    fn start_missing(&mut self) -> std::io::Result<()> {
        for host in self.up().into_iter().chain([OPERATOR]) {
            if !self.down.contains(&host) && !self.scheduler.is_running(host) {
                self.start(host)?;
            }
        }
        Ok(())
    }

    fn start(&mut self, host: usize) -> std::io::Result<()> {
        let shared = self.shared.clone();
        match self.shared.scenario.clock_rates.get(host) {
            Some(&rate) => self.scheduler.start(host, rate, host::run(shared, host).map(Ok)),
            None => self.scheduler.start(host, ClockRate::EXACT, operator::run(shared)),
        }
    }
}
