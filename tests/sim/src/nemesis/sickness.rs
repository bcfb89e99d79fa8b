//! The faults of a *sick* node, which keeps running with a faulty network, disk, CPU or clock.

use super::{HOUR_MS, Nemesis, Recovery};
use crate::disk::{Disk, DiskFault};
use crate::links::{Effect, FaultId, OPERATOR, hosts_below};
use crate::scenario::{Fault, pick};
use crate::{host, trace};
use rand::RngExt;
use std::sync::Arc;
use std::time::Duration;

/// A stuttering node is alternately frozen and running for these times.
pub(super) const STUTTER_FROZEN: Duration = Duration::from_millis(500);
const STUTTER_RUNNING: Duration = Duration::from_millis(50);
/// The possible delays of a slow commit. The last one is a hang, which lasts until the fault ends.
const COMMIT_DELAYS: [Duration; 4] =
    [Duration::from_millis(30), Duration::from_millis(100), Duration::from_secs(1), Duration::MAX];
/// How much longer than any other message a message on a slow link takes.
const SLOW_LINK_DELAY: Duration = Duration::from_millis(20);
const CLOCK_STEPS_MS: [i64; 3] = [300_000, HOUR_MS, 24 * HOUR_MS];

/// An active fault of a sick node.
pub(super) enum Sickness {
    NoConnect(usize),
    /// A link is cut, or links are slow.
    Links,
    Disk(Arc<Disk>),
    /// The node is frozen while `toggles_left` is even.
    Stutter {
        node: usize,
        toggles_left: u32,
    },
    ClockStep(usize),
}

impl Nemesis {
    /// Makes a node sick, and describes the fault. Returns `None` if the fault is not possible now.
    pub(super) fn start_sickness(
        &mut self,
        fault: Fault,
        id: FaultId,
        node: usize,
        peer: usize,
    ) -> Option<(Sickness, String)> {
        let name = host::name(node);
        let disk_fault = match fault {
            Fault::SlowCommits => DiskFault::SlowCommits(*pick(&mut self.rng, &COMMIT_DELAYS)),
            Fault::SlowReads => DiskFault::SlowReads(Duration::from_millis(200)),
            Fault::StorageErrors => *pick(&mut self.rng, &[DiskFault::CommitErrors, DiskFault::ReadErrors]),
            Fault::NoConnect => {
                self.shared.network.lock().forbid_connecting(node);
                return Some((Sickness::NoConnect(node), name));
            }
            Fault::CutLink if node != peer => {
                // If faults must not overlap, hold the packets instead of dropping them. A stream that has lost a
                // packet stays broken, which would overlap with the next fault.
                let effect = if self.shared.scenario.one_fault_at_a_time { Effect::Hold } else { Effect::Cut };
                self.affect_between(id, effect, &[node], &[peer]);
                return Some((Sickness::Links, format!("{name} ({})", host::name(peer))));
            }
            Fault::SlowLinks => {
                let peers =
                    if node == peer || self.rng.random_bool(0.5) { hosts_below(OPERATOR) } else { vec![peer] };
                let latency = self.shared.scenario.latency_max + SLOW_LINK_DELAY;
                self.affect_between(id, Effect::Delay(latency), &[node], &peers);
                return Some((Sickness::Links, format!("{name} to {peers:?}")));
            }
            Fault::Stutter => {
                self.paused.insert(node).then_some(())?;
                self.scheduler.set_frozen(node, true);
                return Some((Sickness::Stutter { node, toggles_left: 2 * self.rng.random_range(2..12) }, name));
            }
            Fault::ClockStep => {
                // Give each fault a step of a different size. Otherwise a slow clock vote that spans two
                // successive faults could find a majority for the wrong time.
                let size_ms = *pick(&mut self.rng, &CLOCK_STEPS_MS) + i64::from(id) * 10_000;
                let step_ms = size_ms * *pick(&mut self.rng, &[-1, 1]);
                self.shared.clock_steps.lock().try_step(node, step_ms).then_some(())?;
                return Some((Sickness::ClockStep(node), format!("{name} by {step_ms} ms")));
            }
            _ => return None,
        };
        let disk = self.shared.volume(node).disk;
        disk.set_fault(Some(disk_fault));
        Some((Sickness::Disk(disk), format!("{name}: {disk_fault:?}")))
    }

    /// Ends a fault, or schedules its next stage. Returns whether it has ended.
    pub(super) fn advance_sickness(&mut self, id: FaultId, sickness: Sickness) -> bool {
        match sickness {
            Sickness::NoConnect(node) => self.shared.network.lock().allow_connecting(node),
            Sickness::Links => {}
            Sickness::Disk(disk) => disk.set_fault(None),
            Sickness::ClockStep(node) => self.shared.clock_steps.lock().correct(node),
            Sickness::Stutter { node, toggles_left } if toggles_left == 0 || self.has_healed => {
                self.paused.remove(&node);
                self.scheduler.set_frozen(node, false);
            }
            Sickness::Stutter { node, toggles_left } => {
                let freezes = toggles_left % 2 == 1;
                self.scheduler.set_frozen(node, freezes);
                let due = trace::now() + if freezes { STUTTER_FROZEN } else { STUTTER_RUNNING };
                let next = Sickness::Stutter { node, toggles_left: toggles_left - 1 };
                self.active_faults.insert((due, id), Recovery::Sickness(next));
                return false;
            }
        }
        true
    }
}
