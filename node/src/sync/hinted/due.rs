//! Decides when to retry delivering the hints for a member.
//!
//! A member that is down may have many hints, and a pass over them (a *walk*) is slow. After a pass that delivers nothing, the
//! next one waits until a change makes delivery possible. It is still retried with backoff, because not every cause of failure is
//! visible here.

use dynamo::preference::MemberIndex;
use dynamo::ring::RingView;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;
use uuid::Uuid;

/// After passes that deliver nothing, the interval doubles up to this multiple of the initial interval.
const PAUSES_MAX: u32 = 32;

/// The conditions that determine whether the hints for a member can be delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DeliveryConditions {
    /// The partitions that the member is a replica of. Hints for other partitions go to their current replicas.
    held: Vec<u32>,
    /// The reachable members among those that may receive its hints.
    reached: Vec<MemberIndex>,
}

impl DeliveryConditions {
    pub(super) fn of(view: &RingView, target: Uuid, is_reached: impl Fn(MemberIndex) -> bool) -> Self {
        let ring = view.ring();
        let member = ring.member_by_incarnation(target).map(|member| member.index);
        let names = |partition: &u32| {
            view.placement(*partition)
                .is_some_and(|placement| member.is_some_and(|member| placement.names(member)))
        };
        let asked = ring.members.iter().map(|member| member.index);
        Self {
            held: (0..view.count().get()).filter(names).collect(),
            reached: asked
                .filter(|&index| member.is_none_or(|member| member == index) && is_reached(index))
                .collect(),
        }
    }

    /// Whether there is a member to deliver to.
    pub(super) fn is_reached(&self) -> bool {
        !self.reached.is_empty()
    }
}

/// The result of one pass over the hints for a member.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Walked {
    /// Number of hints that were delivered and deleted.
    pub(super) delivered: u64,
    /// The write time of the oldest remaining hint, in milliseconds since 1970.
    pub(super) oldest_ms: Option<u64>,
}

/// The retry state of each member for which hints are stored.
pub(super) struct Backoff {
    pause: Duration,
    of: BTreeMap<Uuid, Try>,
}

struct Try {
    under_way: bool,
    /// The conditions when the pass started.
    seen: DeliveryConditions,
    pause: Duration,
    /// When the next pass is due, if the conditions do not change.
    next: Instant,
    oldest_ms: Option<u64>,
}

impl Backoff {
    /// `pause` is the interval after a pass that has delivered hints.
    pub(super) fn new(pause: Duration) -> Self {
        Self { pause, of: BTreeMap::new() }
    }

    /// Forgets members that no longer have hints.
    pub(super) fn keep(&mut self, targets: &BTreeSet<Uuid>) {
        self.of.retain(|target, one| one.under_way || targets.contains(target));
    }

    /// Returns whether a pass is due now, and if so, marks it as started.
    pub(super) fn begin(&mut self, target: Uuid, seen: DeliveryConditions, now: Instant) -> bool {
        let (mut pause, mut oldest_ms) = (self.pause, None);
        if let Some(last) = self.of.get(&target) {
            let same = last.seen == seen;
            if last.under_way || (same && now < last.next) {
                return false;
            }
            (pause, oldest_ms) = (if same { last.pause } else { pause }, last.oldest_ms);
        }
        self.of.insert(target, Try { under_way: true, seen, pause, next: now, oldest_ms });
        true
    }

    /// Records the result of a pass.
    pub(super) fn ended(&mut self, target: Uuid, walked: Walked, now: Instant) {
        let Some(this) = self.of.get_mut(&target) else { return };
        this.under_way = false;
        this.oldest_ms = walked.oldest_ms;
        this.next = now + this.pause;
        this.pause = if walked.delivered > 0 { self.pause } else { (this.pause * 2).min(self.pause * PAUSES_MAX) };
    }

    /// Returns the write time of the oldest hint that a pass has left undelivered.
    pub(super) fn oldest_ms(&self) -> Option<u64> {
        self.of.values().filter_map(|one| one.oldest_ms).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAUSE: Duration = Duration::from_millis(500);
    const IN_VAIN: Walked = Walked { delivered: 0, oldest_ms: Some(7) };

    fn seen(held: &[u32], reached: &[u16]) -> DeliveryConditions {
        DeliveryConditions {
            held: held.to_vec(),
            reached: reached.iter().map(|&index| MemberIndex(index)).collect(),
        }
    }

    /// Returns how many passes start within `seconds`, if each finishes immediately.
    fn walks(
        backoff: &mut Backoff,
        now: &mut Instant,
        seconds: u64,
        seen: &DeliveryConditions,
        walked: Walked,
    ) -> usize {
        let until = *now + Duration::from_secs(seconds);
        let mut begun = 0;
        while *now < until {
            if backoff.begin(Uuid::nil(), seen.clone(), *now) {
                backoff.ended(Uuid::nil(), walked, *now);
                begun += 1;
            }
            *now += PAUSE;
        }
        begun
    }

    #[test]
    fn delivery_to_an_unreachable_member_backs_off() {
        let (mut backoff, mut now) = (Backoff::new(PAUSE), Instant::now());
        let away = seen(&[1, 2], &[]);
        let first = walks(&mut backoff, &mut now, 60, &away, IN_VAIN);
        assert!((4..=9).contains(&first), "{first} in the first minute");
        let later = walks(&mut backoff, &mut now, 600, &away, IN_VAIN);
        assert!((36..=39).contains(&later), "{later} in ten minutes");
        assert_eq!(backoff.oldest_ms(), Some(7));
    }

    #[test]
    fn changed_conditions_trigger_delivery_and_reset_the_backoff() {
        for changed in [seen(&[1, 2], &[0]), seen(&[1], &[])] {
            let (mut backoff, mut now) = (Backoff::new(PAUSE), Instant::now());
            let _ = walks(&mut backoff, &mut now, 600, &seen(&[1, 2], &[]), IN_VAIN);
            assert!(backoff.begin(Uuid::nil(), changed.clone(), now), "{changed:?}");
            assert!(!backoff.begin(Uuid::nil(), changed.clone(), now), "one walk at a time");
            backoff.ended(Uuid::nil(), Walked { delivered: 1, oldest_ms: None }, now);
            now += PAUSE;
            assert_eq!(walks(&mut backoff, &mut now, 10, &changed, Walked { delivered: 1, oldest_ms: None }), 20);
        }
    }

    #[test]
    fn member_without_hints_is_forgotten_unless_a_pass_is_running() {
        let (mut backoff, now) = (Backoff::new(PAUSE), Instant::now());
        assert!(backoff.begin(Uuid::nil(), seen(&[], &[]), now));
        backoff.keep(&BTreeSet::new());
        assert!(!backoff.begin(Uuid::nil(), seen(&[3], &[0]), now), "it is still under way");
        backoff.ended(Uuid::nil(), IN_VAIN, now);
        backoff.keep(&BTreeSet::new());
        assert_eq!(backoff.oldest_ms(), None);
        assert!(backoff.begin(Uuid::nil(), seen(&[], &[]), now), "what comes next is new");
    }
}
