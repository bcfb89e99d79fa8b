//! The rules about expensive requests, which delay those of other clients.

use super::wording::{self, counted, size, time};
use super::{Case, SLOW, SLOW_COUNT_MIN};
use crate::services::doctor::durations::Distribution;
use annulus_redis::hot_keys::ExpensiveRequests;
use std::time::Duration;

/// Fewer bytes in a minute do not matter.
const TOTAL_BYTES_MIN: u64 = 16 << 20;
/// A transaction is *wide* if it locks this many hash slots.
const WIDE_SLOTS_MIN: u64 = 32;
/// Wide transactions that have taken less time in total do not matter.
const WIDE_TIME_MIN: Duration = Duration::from_millis(100);
/// A wait above this is longer than a small request of another client would cause.
const NOTICEABLE_WAIT: Duration = Duration::from_millis(5);
/// A request is *long* if it takes at least this long, and at least `LONG_FACTOR_MIN` times the median of each
/// node. The second condition is needed because all requests take long on a saturated node.
const LONG_TIME_MIN: Duration = Duration::from_millis(50);
const LONG_FACTOR_MIN: u32 = 10;
/// A shorter total of long requests does not matter.
const TOTAL_TIME_MIN: Duration = Duration::from_secs(2);

impl Case<'_> {
    pub(super) fn find_large_requests(&mut self) {
        let is_large = |requests: &&ExpensiveRequests| {
            let has_victims =
                self.requests.count_above(NOTICEABLE_WAIT).saturating_sub(requests.count) >= SLOW_COUNT_MIN;
            requests.is_large && requests.bytes >= TOTAL_BYTES_MIN && mean_time(requests) >= SLOW && has_victims
        };
        let Some(large) = self.evidence.expensive.iter().filter(is_large).max_by_key(|requests| requests.bytes)
        else {
            return;
        };
        self.findings.push(format!(
            "Large requests delay the others. {} On average, each transferred {} and took {}. \
             Transfer less in one request, such as single fields of a hash instead of one large value.",
            describe(large),
            size(mean_bytes(large)),
            time(mean_time(large)),
        ));
    }

    pub(super) fn find_wide_transactions(&mut self) {
        let waits = Distribution::sum(self.evidence.nodes.iter().map(|node| &node.lock_waits))
            .count_above(NOTICEABLE_WAIT);
        let wide = self.evidence.expensive.iter().find(|requests| {
            requests.slots >= WIDE_SLOTS_MIN && Duration::from_micros(requests.micros) >= WIDE_TIME_MIN
        });
        let Some(wide) = wide.filter(|_| waits >= SLOW_COUNT_MIN) else { return };
        self.findings.push(format!(
            "A transaction locks many hash slots. {} They locked up to {} slots and took {} on average, and {} waited over {} for a slot. \
             Use fewer keys in one request, or give them one hash tag.",
            describe(wide),
            wide.slots,
            time(mean_time(wide)),
            counted(waits, "transaction"),
            time(NOTICEABLE_WAIT),
        ));
    }

    /// Reports long requests, but only if there is no other finding, because any fault makes some requests long.
    pub(super) fn find_long_requests(&mut self) {
        let medians = self.evidence.nodes.iter().map(|node| Distribution::of(&node.requests).quantile(0.5));
        let time_min = LONG_TIME_MIN.max(medians.max().unwrap_or_default() * LONG_FACTOR_MIN);
        let is_long = |requests: &&ExpensiveRequests| {
            mean_time(requests) >= time_min && Duration::from_micros(requests.micros) >= TOTAL_TIME_MIN
        };
        let Some(long) = self.evidence.expensive.iter().find(is_long).filter(|_| self.findings.is_empty()) else {
            return;
        };
        self.findings.push(format!(
            "Some requests run for a long time. {} They took {} on average, while other requests may have waited for their keys or \
             their CPU. Split their work into smaller requests.",
            describe(long),
            time(mean_time(long)),
        ));
    }
}

fn describe(requests: &ExpensiveRequests) -> String {
    let key =
        requests.key.as_ref().map(|key| format!(", for example for {}", wording::key(key))).unwrap_or_default();
    let count = counted(requests.count, &format!("{} request", requests.command));
    format!("{count} came from {}{key}.", wording::client(&requests.sender))
}

fn mean_bytes(requests: &ExpensiveRequests) -> u64 {
    requests.bytes / requests.count.max(1)
}

fn mean_time(requests: &ExpensiveRequests) -> Duration {
    Duration::from_micros(requests.micros / requests.count.max(1))
}
