//! The faults, and the symptoms that a node must report for each.

use crate::shimmed_ring::{Control, Ring};
use nix::sys::signal::Signal;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// The special delay value that makes the shim fail a call instead of delaying it.
const EIO: i64 = -1;

/// All faults, by name.
pub const FAULTS: [(&str, Fault); 15] = [
    ("no-connect", Fault::NoConnect),
    ("sync-100ms", Fault::Sync { delay_ms: 100 }),
    ("sync-1s", Fault::Sync { delay_ms: 1000 }),
    ("sync-hangs", Fault::Sync { delay_ms: i64::MAX }),
    ("sync-eio", Fault::Sync { delay_ms: EIO }),
    ("read-200ms", Fault::Read { delay_ms: 200 }),
    ("read-eio", Fault::Read { delay_ms: EIO }),
    ("stutter", Fault::Stutter),
    ("isolated", Fault::Isolated),
    ("cut-link", Fault::CutLink),
    ("clock-ahead", Fault::Clock { offset_seconds: 300 }),
    ("clock-behind", Fault::Clock { offset_seconds: -300 }),
    ("clock-spike", Fault::ClockSpike),
    ("all-disks-slow", Fault::AllDisksSlow),
    ("overload", Fault::Overload),
];

/// A fault of a minority of the nodes, or of the whole ring.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The node accepts connections, but cannot open any.
    NoConnect,
    /// Each sync is delayed or fails.
    Sync { delay_ms: i64 },
    /// Each read from a file is delayed or fails.
    Read { delay_ms: i64 },
    /// The node runs for 50 ms of every 550.
    Stutter,
    /// The node reaches no peer, but clients reach it.
    Isolated,
    /// The link to one healthy node is cut.
    CutLink,
    /// The system clock is wrong.
    Clock { offset_seconds: i64 },
    /// The system clock is a day ahead for two seconds. In the second half of the time, a link is cut.
    ClockSpike,
    /// Each sync of every node takes 200 ms longer.
    AllDisksSlow,
    /// Many clients send pipelines without think time.
    Overload,
}

impl Fault {
    /// Returns the reasons that each faulty node must report in `annulus_sick`.
    pub fn symptoms(self) -> &'static [&'static str] {
        match self {
            Self::NoConnect | Self::Isolated => &["Isolated"],
            Self::Sync { delay_ms: EIO } | Self::Read { delay_ms: EIO } => &["StorageErrors"],
            Self::Sync { .. } => &["SlowCommits"],
            Self::Read { .. } => &["SlowReads"],
            Self::Stutter => &["SlowCpu"],
            Self::CutLink => &["MissingLinks"],
            Self::Clock { .. } => &["WrongClock"],
            Self::ClockSpike => &["WrongClock", "MissingLinks"],
            Self::AllDisksSlow | Self::Overload => &[],
        }
    }

    /// Whether a node may exit instead of reporting a symptom.
    pub fn may_be_fatal(self) -> bool {
        matches!(self, Self::Sync { delay_ms: EIO } | Self::Read { delay_ms: EIO })
    }

    /// Starts the fault, and returns when it needs no further action. A stutter ends after `duration`. The other
    /// faults remain in effect.
    pub async fn inject(self, ring: &Ring, mut faulty: Range<u16>, duration: Duration) -> anyhow::Result<()> {
        let (started, first) = (Instant::now(), faulty.start);
        let cut_one_link = |node| ring.cut_link(node, node - first);
        match self {
            Self::NoConnect => faulty.try_for_each(|node| ring.reject_connections_from(node)),
            Self::Sync { delay_ms } => ring.set(faulty, Control::SyncDelayMs, delay_ms),
            Self::Read { delay_ms } => ring.set(faulty, Control::ReadDelayMs, delay_ms),
            Self::Stutter => {
                while started.elapsed() < duration {
                    ring.signal(faulty.clone(), Signal::SIGSTOP)?;
                    sleep(Duration::from_millis(500)).await;
                    ring.signal(faulty.clone(), Signal::SIGCONT)?;
                    sleep(Duration::from_millis(50)).await;
                }
                Ok(())
            }
            // The faulty nodes have the highest ordinals.
            Self::Isolated => faulty.try_for_each(|node| (0..node).try_for_each(|peer| ring.cut_link(node, peer))),
            Self::CutLink => faulty.try_for_each(cut_one_link),
            Self::Clock { offset_seconds } => ring.set(faulty, Control::ClockOffsetSeconds, offset_seconds),
            Self::ClockSpike => {
                ring.set(faulty.clone(), Control::ClockOffsetSeconds, 86_400)?;
                sleep(Duration::from_secs(2)).await;
                ring.set(faulty.clone(), Control::ClockOffsetSeconds, 0)?;
                sleep_until(started + duration / 2).await;
                faulty.try_for_each(cut_one_link)
            }
            Self::AllDisksSlow => ring.set(0..ring.nodes, Control::SyncDelayMs, 200),
            Self::Overload => Ok(()),
        }
    }
}
