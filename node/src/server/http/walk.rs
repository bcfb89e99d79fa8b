//! Explains to the ring page where a partition is stored: the clockwise walk that finds its replicas and fallbacks.

use super::ring_page::position;
use dynamo::preference::{self, MemberIndex, Visit};
use dynamo::ring::{Phase, RingView};
use serde::Serialize;

/// Maximum number of steps in a response. A walk can be long if a host or zone owns few partitions.
const STEPS_MAX: usize = 64;
/// Once the preference list is complete, the walk continues to any fallbacks among this many partitions, which the page enlarges.
const ENLARGED_PARTITIONS: usize = 9;

/// The placement of a partition. Members are given by their [`position`] in the ring of `epoch`.
#[derive(Debug, Serialize)]
pub(super) struct Walk {
    epoch: u64,
    /// The key's hash slot, if a key was looked up.
    slot: Option<u16>,
    partition: u32,
    /// Empty if the preference list does not follow from the current owners, as during a rebalance.
    steps: Vec<Step>,
    /// The preference list.
    replicas: Vec<usize>,
    /// The members that a move adds to the preference list.
    incoming: Vec<usize>,
    /// The members that a move removes from it.
    outgoing: Vec<usize>,
    /// Nearest first.
    fallbacks: Vec<usize>,
}

/// A visited partition, its owner, and what the walk did with that owner.
#[derive(Debug, Serialize)]
struct Step {
    partition: usize,
    member: usize,
    outcome: &'static str,
}

impl Walk {
    /// Describes the partition of a key.
    pub(super) fn of_key(view: &RingView, key: &[u8]) -> Option<Self> {
        let token = view.token(key);
        Some(Self { slot: Some(token.slot()), ..Self::of_partition(view, view.partition(token))? })
    }

    /// Describes a partition, or returns `None` if there is no such partition.
    pub(super) fn of_partition(view: &RingView, partition: u32) -> Option<Self> {
        let ring = view.ring();
        let placement = view.placement(partition)?;
        let replicas = &placement.preference;
        let (old, new) = match &placement.pending {
            Some(pending) if pending.phase == Phase::Filling => (replicas, &pending.list),
            Some(pending) => (&pending.list, replicas),
            None => (replicas, replicas),
        };
        let fallbacks: Vec<_> = view.fallbacks(partition).collect();
        let positions = |list: &[MemberIndex], except: &[MemberIndex]| {
            list.iter().filter(|member| !except.contains(member)).map(|&member| position(ring, member)).collect()
        };
        Some(Self {
            epoch: ring.epoch,
            slot: None,
            partition,
            steps: steps(view, partition, replicas, &fallbacks).unwrap_or_default(),
            replicas: positions(replicas, &[]),
            incoming: positions(new, old),
            outgoing: positions(old, new),
            fallbacks: positions(&fallbacks, &[]),
        })
    }
}

fn steps(view: &RingView, start: u32, replicas: &[MemberIndex], fallbacks: &[MemberIndex]) -> Option<Vec<Step>> {
    let ring = view.ring();
    let owners = ring.owners();
    let visits = preference::explain(&owners, start, replicas, &|member| ring.location_of(member))?;
    let clockwise = owners.iter().enumerate().cycle().skip(start as usize).take(owners.len());
    let offset_of = |member| clockwise.clone().take(ENLARGED_PARTITIONS).position(|(_, owner)| owner == member);
    let last_fallback_offset = fallbacks.iter().map_while(offset_of).last();
    let count = visits.len().max(last_fallback_offset.map_or(0, |offset| offset + 1));
    let steps = clockwise.take(count.min(STEPS_MAX)).enumerate().map(|(offset, (partition, owner))| {
        let outcome = match visits.get(offset).map(|(_, visit)| visit) {
            Some(Visit::Taken) => "replica",
            Some(Visit::SameMember) => "same-node",
            Some(Visit::SameHost) => "same-host",
            Some(Visit::SameZone) => "same-zone",
            None if replicas.contains(owner) => "same-node",
            None => "list-complete",
        };
        Step { partition, member: position(ring, *owner), outcome }
    });
    Some(steps.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use dynamo::ring::{Member, PendingReplicas, Placement, Quorums, Ring};

    /// Returns a ring with two replicas. Members 0 and 1 share a host, and member 2 is in their zone.
    fn ring() -> Ring {
        let locations = [("a", "a1"), ("a", "a1"), ("a", "a2"), ("b", "b1")];
        let members = locations.into_iter().zip(0..).map(|((zone, host), index)| Member {
            index: MemberIndex(index),
            zone: Some(zone.into()),
            host: Some(host.into()),
            ..Member::default()
        });
        let quorums = Quorums { n: 2, r: 1, w: 2, sloppy: true };
        let ring = Ring { quorums, members: members.collect(), ..Ring::default() };
        let owners = [1, 2, 3, 0, 3, 1, 2, 3, 0, 1, 2, 3, 1, 2, 0, 0].map(MemberIndex);
        let lists = preference::preference_lists(&owners, 2, &|member| ring.location_of(member));
        let partitions = lists.into_iter().map(|preference| Placement { preference, pending: None, epoch: 1 });
        Ring { partitions: partitions.collect(), ..ring }
    }

    fn walk(ring: Ring, partition: u32) -> Walk {
        Walk::of_partition(&RingView::new(ring).unwrap(), partition).unwrap()
    }

    fn outcomes(walk: &Walk) -> Vec<(usize, &str)> {
        walk.steps.iter().map(|step| (step.partition, step.outcome)).collect()
    }

    #[test]
    fn walk_wraps_around_and_gives_the_reason_for_each_skip() {
        let walk = walk(ring(), 14);
        let expected = [(14, "replica"), (15, "same-node"), (0, "same-host"), (1, "same-zone"), (2, "replica")];
        assert_eq!(outcomes(&walk), expected);
        assert_eq!((walk.replicas, walk.fallbacks), (vec![0, 3], vec![1, 2]));
    }

    #[test]
    fn walk_continues_to_the_fallbacks() {
        let expected =
            [(2, "replica"), (3, "replica"), (4, "same-node"), (5, "list-complete"), (6, "list-complete")];
        assert_eq!(outcomes(&walk(ring(), 2)), expected);
    }

    #[test]
    fn move_has_the_same_direction_in_both_phases() {
        let (old, new) = ([3, 0].map(MemberIndex), [3, 2].map(MemberIndex));
        for (phase, serving, pending) in [(Phase::Filling, old, new), (Phase::Retiring, new, old)] {
            let mut ring = ring();
            let pending = Some(PendingReplicas { phase, list: pending.into() });
            ring.partitions[2] = Placement { preference: serving.into(), pending, epoch: 2 };
            let walk = walk(ring, 2);
            assert_eq!((walk.outgoing, walk.incoming), (vec![0], vec![2]));
            assert_eq!(walk.steps.is_empty(), serving == new, "only the old list follows from the owners");
        }
    }
}
