//! Decides when to retry delivering the hints for a member.
//!
//! A *pass* is one attempt to deliver all hints for one member, their *target*. A pass can be slow, because hints pile up while
//! the target is down. Passes that deliver nothing therefore back off exponentially. A change in the `DeliveryConditions` ends the
//! backoff early. Passes are also retried without such a change, because the conditions do not cover every cause of failure.

use dynamo::preference::MemberIndex;
use dynamo::ring::RingView;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;
use uuid::Uuid;

/// After passes that deliver nothing, the interval doubles up to this multiple of the initial interval.
const BACKOFF_FACTOR_MAX: u32 = 32;

/// The conditions that determine whether the hints for a target can be delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DeliveryConditions {
    /// The partitions that the target is a replica of. A hint for any other partition goes to that partition's current replicas.
    partitions: Vec<u32>,
    /// The target, if it is reachable. If the target is no longer in the ring, all reachable members.
    reachable: Vec<MemberIndex>,
}

impl DeliveryConditions {
    /// `target` is the member's incarnation: the ID of its data directory.
    pub(super) fn new(view: &RingView, target: Uuid, is_reachable: impl Fn(MemberIndex) -> bool) -> Self {
        let ring = view.ring();
        let target_index = ring.member_by_incarnation(target).map(|member| member.index);
        let is_replica_of = |partition: &u32| {
            view.placement(*partition)
                .is_some_and(|placement| target_index.is_some_and(|target| placement.contains(target)))
        };
        let members = ring.members.iter().map(|member| member.index);
        Self {
            partitions: (0..view.count().get()).filter(is_replica_of).collect(),
            reachable: members
                .filter(|&index| target_index.is_none_or(|target| target == index) && is_reachable(index))
                .collect(),
        }
    }

    /// Whether there is a member to deliver to.
    pub(super) fn has_receiver(&self) -> bool {
        !self.reachable.is_empty()
    }
}

/// The result of one pass over the hints for a member.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PassOutcome {
    /// Number of hints that were delivered and deleted.
    pub(super) delivered: u64,
    /// The write time of the oldest remaining hint, in milliseconds since 1970.
    pub(super) oldest_ms: Option<u64>,
}

/// The retry state of each member for which hints are stored.
pub(super) struct Backoff {
    initial_interval: Duration,
    latest_passes: BTreeMap<Uuid, Pass>,
}

/// The running or most recent pass for one target.
struct Pass {
    is_running: bool,
    /// The conditions when the pass started.
    conditions: DeliveryConditions,
    /// The delay that the next call of `finish` applies.
    interval: Duration,
    /// When the next pass is due, if the conditions do not change.
    next_at: Instant,
    /// The write time of the oldest hint that the last finished pass left undelivered.
    oldest_ms: Option<u64>,
}

impl Backoff {
    /// `initial_interval` is the interval between passes without backoff.
    pub(super) fn new(initial_interval: Duration) -> Self {
        Self { initial_interval, latest_passes: BTreeMap::new() }
    }

    /// Forgets members that no longer have hints.
    pub(super) fn retain(&mut self, targets: &BTreeSet<Uuid>) {
        self.latest_passes.retain(|target, pass| pass.is_running || targets.contains(target));
    }

    /// Returns whether a pass is due now, and if so, marks it as started.
    pub(super) fn try_start(&mut self, target: Uuid, conditions: DeliveryConditions, now: Instant) -> bool {
        let mut interval = self.initial_interval;
        let mut oldest_ms = None;
        if let Some(last) = self.latest_passes.get(&target) {
            let is_unchanged = last.conditions == conditions;
            if last.is_running || (is_unchanged && now < last.next_at) {
                return false;
            }
            interval = if is_unchanged { last.interval } else { interval };
            oldest_ms = last.oldest_ms;
        }
        self.latest_passes
            .insert(target, Pass { is_running: true, conditions, interval, next_at: now, oldest_ms });
        true
    }

    /// Records the result of a pass.
    pub(super) fn finish(&mut self, target: Uuid, outcome: PassOutcome, now: Instant) {
        let Some(pass) = self.latest_passes.get_mut(&target) else { return };
        pass.is_running = false;
        pass.oldest_ms = outcome.oldest_ms;
        pass.next_at = now + pass.interval;
        pass.interval = if outcome.delivered > 0 {
            self.initial_interval
        } else {
            (pass.interval * 2).min(self.initial_interval * BACKOFF_FACTOR_MAX)
        };
    }

    /// Returns the write time of the oldest hint that a pass has left undelivered.
    pub(super) fn oldest_ms(&self) -> Option<u64> {
        self.latest_passes.values().filter_map(|pass| pass.oldest_ms).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(500);
    const NONE_DELIVERED: PassOutcome = PassOutcome { delivered: 0, oldest_ms: Some(7) };

    fn conditions(partitions: &[u32], reachable: &[u16]) -> DeliveryConditions {
        DeliveryConditions {
            partitions: partitions.to_vec(),
            reachable: reachable.iter().map(|&index| MemberIndex(index)).collect(),
        }
    }

    /// Returns how many passes start within `seconds`, if each finishes immediately.
    fn count_passes(
        backoff: &mut Backoff,
        now: &mut Instant,
        seconds: u64,
        conditions: &DeliveryConditions,
        outcome: PassOutcome,
    ) -> usize {
        let until = *now + Duration::from_secs(seconds);
        let mut started = 0;
        while *now < until {
            if backoff.try_start(Uuid::nil(), conditions.clone(), *now) {
                backoff.finish(Uuid::nil(), outcome, *now);
                started += 1;
            }
            *now += INTERVAL;
        }
        started
    }

    #[test]
    fn delivery_to_an_unreachable_member_backs_off() {
        let (mut backoff, mut now) = (Backoff::new(INTERVAL), Instant::now());
        let down = conditions(&[1, 2], &[]);
        let first_minute = count_passes(&mut backoff, &mut now, 60, &down, NONE_DELIVERED);
        assert!((4..=9).contains(&first_minute), "{first_minute} in the first minute");
        let later = count_passes(&mut backoff, &mut now, 600, &down, NONE_DELIVERED);
        assert!((36..=39).contains(&later), "{later} in ten minutes");
        assert_eq!(backoff.oldest_ms(), Some(7));
    }

    #[test]
    fn changed_conditions_trigger_delivery_and_reset_the_backoff() {
        for changed in [conditions(&[1, 2], &[0]), conditions(&[1], &[])] {
            let (mut backoff, mut now) = (Backoff::new(INTERVAL), Instant::now());
            let _ = count_passes(&mut backoff, &mut now, 600, &conditions(&[1, 2], &[]), NONE_DELIVERED);
            assert!(backoff.try_start(Uuid::nil(), changed.clone(), now), "{changed:?}");
            assert!(!backoff.try_start(Uuid::nil(), changed.clone(), now), "one pass at a time");
            backoff.finish(Uuid::nil(), PassOutcome { delivered: 1, oldest_ms: None }, now);
            now += INTERVAL;
            assert_eq!(
                count_passes(&mut backoff, &mut now, 10, &changed, PassOutcome { delivered: 1, oldest_ms: None }),
                20
            );
        }
    }

    #[test]
    fn member_without_hints_is_forgotten_unless_a_pass_is_running() {
        let (mut backoff, now) = (Backoff::new(INTERVAL), Instant::now());
        assert!(backoff.try_start(Uuid::nil(), conditions(&[], &[]), now));
        backoff.retain(&BTreeSet::new());
        assert!(!backoff.try_start(Uuid::nil(), conditions(&[3], &[0]), now), "the pass is still running");
        backoff.finish(Uuid::nil(), NONE_DELIVERED, now);
        backoff.retain(&BTreeSet::new());
        assert_eq!(backoff.oldest_ms(), None);
        assert!(backoff.try_start(Uuid::nil(), conditions(&[], &[]), now), "a new hint starts without backoff");
    }
}
