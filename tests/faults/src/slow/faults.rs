//! The faults of a slow node or link.

use crate::shimmed_ring::{Control, Path, Ring};
use nix::sys::signal::Signal;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// The node that is slow.
pub const SLOW_NODE: u16 = 0;
/// The other end of its slow link.
pub const LINKED_NODE: u16 = 1;
const NODE: Path = Path::Node(SLOW_NODE);
const LINK: Path = Path::Link(SLOW_NODE, LINKED_NODE);

/// The faults that are measured with every workload.
pub const MAIN_FAULTS: [(&str, Fault); 5] = [
    ("throttle", Fault::Pauses { stopped_ms: 50, period_ms: 100 }),
    ("delay", Fault::Delay { path: NODE, round_trip_ms: 30 }),
    ("loss", Fault::Loss { share: 0.1 }),
    ("link", Fault::Delay { path: LINK, round_trip_ms: 30 }),
    ("sync", Fault::Sync { delay_ms: 30 }),
];

/// Smaller, larger and recurring faults.
pub const FURTHER_FAULTS: [(&str, Fault); 7] = [
    ("throttle-20ms", Fault::Pauses { stopped_ms: 20, period_ms: 100 }),
    ("pauses", Fault::Pauses { stopped_ms: 100, period_ms: 700 }),
    ("delay-8ms", Fault::Delay { path: NODE, round_trip_ms: 8 }),
    ("delay-150ms", Fault::Delay { path: NODE, round_trip_ms: 150 }),
    ("delay-recurring", Fault::RecurringDelay { round_trip_ms: 30, slow_seconds: 3, fast_seconds: 5 }),
    ("loss-2%", Fault::Loss { share: 0.02 }),
    ("sync-10ms", Fault::Sync { delay_ms: 10 }),
];

/// A fault of [`SLOW_NODE`].
#[derive(Clone, Copy)]
pub enum Fault {
    /// The node is stopped for a part of each period, as by a CPU limit.
    Pauses { stopped_ms: u64, period_ms: u64 },
    /// Round trips take longer.
    Delay { path: Path, round_trip_ms: u16 },
    /// The node's round trips take longer for some time, again and again.
    RecurringDelay { round_trip_ms: u16, slow_seconds: u64, fast_seconds: u64 },
    /// The node loses this share of its packets.
    Loss { share: f64 },
    /// Each sync takes longer.
    Sync { delay_ms: i64 },
}

impl Fault {
    /// Whether only a link is slow.
    pub fn is_of_link(self) -> bool {
        matches!(self, Self::Delay { path: Path::Link(..), .. })
    }

    /// Does the work that would disturb a measurement.
    pub fn prepare(self, ring: &Ring) -> anyhow::Result<()> {
        match self {
            Self::Delay { round_trip_ms, .. } | Self::RecurringDelay { round_trip_ms, .. } => {
                ring.prepare_delay(round_trip_ms)
            }
            Self::Pauses { .. } | Self::Loss { .. } | Self::Sync { .. } => Ok(()),
        }
    }

    /// Starts the fault, and keeps it up at least until `end`.
    pub async fn inject(self, ring: &Ring, end: Instant) -> anyhow::Result<()> {
        let node = SLOW_NODE..SLOW_NODE + 1;
        match self {
            Self::Pauses { stopped_ms, period_ms } => {
                let mut start = Instant::now();
                while start < end {
                    ring.signal(node.clone(), Signal::SIGSTOP)?;
                    sleep_until(start + Duration::from_millis(stopped_ms)).await;
                    ring.signal(node.clone(), Signal::SIGCONT)?;
                    start += Duration::from_millis(period_ms);
                    sleep_until(start).await;
                }
            }
            Self::RecurringDelay { round_trip_ms, slow_seconds, fast_seconds } => {
                while Instant::now() < end {
                    ring.delay_packets(NODE, round_trip_ms)?;
                    sleep(Duration::from_secs(slow_seconds)).await;
                    ring.heal_network()?;
                    sleep(Duration::from_secs(fast_seconds)).await;
                }
            }
            Self::Delay { path, round_trip_ms } => ring.delay_packets(path, round_trip_ms)?,
            Self::Loss { share } => ring.lose_packets(NODE, share)?,
            Self::Sync { delay_ms } => ring.set(node, Control::SyncDelayMs, delay_ms)?,
        }
        Ok(())
    }
}
