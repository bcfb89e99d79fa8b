//! Steps of system clocks, and their checkers. Nodes must ignore a step of one clock, and follow a step of all clocks.
//!
//! Unlike a skew, the step of one clock is not part of [`Shared::wall_ms`], so no checker makes allowance for it.

use crate::resp::{Connections, Reply};
use crate::scenario::{NODES_MAX, pick, rng_stream};
use crate::shared::{Phase, Shared};
use crate::trace;
use annulus_proto::v1::NodeStatus;
use rand::RngExt;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;

const RNG_STREAM: u64 = 4100;
const LOCKS: u32 = 24;
/// Longer than the chaos phase, and shorter than any step.
const LOCK_TTL_SECONDS: &[u8] = b"120";
/// A node reports an unconfirmed clock only after its first vote, which takes less time than this.
const FIRST_VOTE_TIME: Duration = Duration::from_millis(3500);
/// Time within which all nodes must follow a step of all clocks.
const FOLLOW_TIME: Duration = Duration::from_secs(3);

/// Keeps steps within the guarantee: only one clock is wrong, and a majority has confirmed that clock since its node started.
#[derive(Default)]
pub struct ClockSteps {
    /// The node whose clock is wrong, and its offset in milliseconds.
    active: Option<(usize, i64)>,
    /// For each node, the time during which it has had a ring and has not reported an unconfirmed clock.
    confirmed: [Option<Range<Duration>>; NODES_MAX],
}

impl ClockSteps {
    /// Returns how far a node's system clock has stepped, in milliseconds.
    #[must_use]
    pub fn offset_ms(&self, node: usize) -> i64 {
        self.active.filter(|(stepped, _)| *stepped == node).map_or(0, |(_, offset_ms)| offset_ms)
    }

    /// Steps a node's clock if the guarantee covers that, and returns whether it did.
    pub fn try_step(&mut self, node: usize, offset_ms: i64) -> bool {
        let is_confirmed =
            self.confirmed[node].as_ref().is_some_and(|time| time.end - time.start > FIRST_VOTE_TIME);
        let is_covered = is_confirmed && self.active.is_none();
        if is_covered {
            self.active = Some((node, offset_ms));
        }
        is_covered
    }

    /// Undoes any step of a node's clock.
    pub fn correct(&mut self, node: usize) {
        self.active.take_if(|(stepped, _)| *stepped == node);
    }

    /// Corrects the clock of a node that starts, because the node may not reach a majority.
    pub fn record_start(&mut self, node: usize) {
        self.correct(node);
        self.confirmed[node] = None;
    }

    /// Records whether a node's clock is confirmed.
    pub fn record_status(&mut self, node: usize, status: &NodeStatus) {
        let is_confirmed =
            status.epoch > 0 && status.symptoms.iter().all(|symptom| symptom.reason != "ClockUnconfirmed");
        let since = self.confirmed[node].as_ref().map_or(trace::now(), |time| time.start);
        self.confirmed[node] = is_confirmed.then(|| since..trace::now());
    }
}

/// Requests locks until the chaos phase ends. None is released or expires, so none may be granted twice.
pub async fn contend_for_locks(shared: Arc<Shared>) {
    let (mut connections, mut granted) = (Connections::new(&shared), BTreeSet::new());
    let mut rng = rng_stream(shared.scenario.seed, RNG_STREAM);
    while shared.phase() == Phase::Chaos {
        let key = format!("{}lock:{}", crate::expiry::KEY_PREFIX, rng.random_range(0..LOCKS));
        let node = *pick(&mut rng, &shared.desired_nodes());
        let reply =
            connections.call(node, &[b"SET", key.as_bytes(), b"held", b"NX", b"EX", LOCK_TTL_SECONDS]).await;
        let is_granted_again = matches!(reply, Some(Reply::Simple(_))) && !granted.insert(key.clone());
        if is_granted_again && shared.disks_lost.load(Ordering::Relaxed) == 0 {
            shared.report_violation("locks-granted-once", format!("n-{node} has granted {key} again"));
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Steps all clocks by an hour, forward or back, and checks that every node follows.
pub async fn check_common_step(shared: &Arc<Shared>) {
    let skew_ms = *pick(&mut rng_stream(shared.scenario.seed, RNG_STREAM), &[-3_600_000, 3_600_000]);
    (0..NODES_MAX).for_each(|node| shared.set_skew_ms(node, skew_ms));
    sleep(FOLLOW_TIME).await;
    let mut connections = Connections::new(shared);
    for node in shared.desired_nodes() {
        let reply = connections.call(node, &[b"TIME"]).await;
        let expected = shared.wall_ms(node) / 1000;
        if reply.as_ref().and_then(seconds_in).is_none_or(|seconds| seconds.abs_diff(expected) > 2) {
            shared.report_violation(
                "common-step-is-followed",
                format!("TIME at n-{node} is {reply:?}, not {expected}"),
            );
        }
    }
}

fn seconds_in(time: &Reply) -> Option<u64> {
    let Reply::Array(parts) = time else { return None };
    std::str::from_utf8(parts.first()?).ok()?.parse().ok()
}
