//! Decides whether this node must limit the requests of its clients, and whether background work must yield to them.
//!
//! A node is *busy* while work queues up for its CPU or its disk, and *saturated* if its clients are active meanwhile. It is
//! *under pressure* if it or several of its peers are saturated: a new node is idle itself, but forwards its requests to the old ones.

use super::Peers;
use dynamo::fitness::SAMPLE_INTERVAL;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// A timer that fires later than this has waited for the CPU. Rounding alone delays it by up to 2 ms.
const LATENESS_TOLERATED: Duration = Duration::from_millis(4);
/// One saturated peer is not enough, or a hot key would slow down the clients of all nodes.
const SATURATED_PEERS_MIN: usize = 2;
/// A request may take as long as this many commits, within the following bounds. With less, a slow disk would get too few writes per sync.
const COMMITS_PER_REQUEST: u32 = 3;
const EXECUTION_TIME_MIN: Duration = Duration::from_millis(100);
const EXECUTION_TIME_MAX: Duration = Duration::from_secs(1);

/// The last eight samples of a condition, one bit each.
#[derive(Default)]
struct Samples(u8);

impl Samples {
    /// Adds a sample, and returns whether the condition has held in at least three of them.
    fn record(&mut self, holds: bool) -> bool {
        self.0 = self.0 << 1 | u8::from(holds);
        self.0.count_ones() >= 3
    }
}

impl Peers {
    /// Calls `on_sample` periodically until the future is dropped. Under pressure, it passes the time that a request may take to execute.
    /// `has_requests` returns whether clients are active.
    pub async fn monitor_load(
        self: Arc<Self>,
        mut has_requests: impl FnMut() -> bool,
        on_sample: impl Fn(Option<Duration>),
    ) {
        let (mut busy, mut saturated, replica) = (Samples::default(), Samples::default(), &self.replica);
        loop {
            let due = self.ticker.next_tick(SAMPLE_INTERVAL, Instant::now());
            sleep_until(due).await;
            let has_queue = replica.reader().take_has_queued()
                || due.elapsed() > LATENESS_TOLERATED
                || replica.committer().has_backlog();
            let (is_busy, is_saturated) = (busy.record(has_queue), saturated.record(has_requests() && has_queue));
            self.is_saturated.store(is_saturated, Relaxed);
            let is_under_pressure = is_saturated || self.saturated_peers() >= SATURATED_PEERS_MIN;
            let execution_time =
                (self.diagnosis().commit_time * COMMITS_PER_REQUEST).clamp(EXECUTION_TIME_MIN, EXECUTION_TIME_MAX);
            on_sample(is_under_pressure.then_some(execution_time));
            replica.pacer.set_load(is_under_pressure && !self.is_copying_urgent(), is_busy);
        }
    }

    fn saturated_peers(&self) -> usize {
        self.all()
            .iter()
            .filter(|peer| peer.is_saturated.load(Relaxed) && peer.is_up() && !peer.is_unfit())
            .count()
    }

    /// Whether lost replicas must be rebuilt, or a full disk must be freed.
    fn is_copying_urgent(&self) -> bool {
        self.ring.with_current(|installed| installed.view.ring().has_lost_replicas()) == Some(true)
            || !self.replica.committer().has_disk_space()
    }
}
