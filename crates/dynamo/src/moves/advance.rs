//! One step of a rebalance: collects all transitions that are currently safe into one ring document.

use super::{Change, DesiredRing, MoveError, Reason, Reports, Step, membership, report_of};
use crate::preference::MemberIndex;
use crate::ring::{MemberState, PendingReplicas, Phase, Placement, Ring, same_set};
use crate::token::PartitionCount;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of partitions that move concurrently. A moving partition has two lists, and the document must fit in a
/// `ConfigMap`.
const MOVING_MAX: usize = 4096;

/// Returns the next document on the way to the desired ring, or the reasons to wait.
///
/// It is safe to call this at any time with any desired ring. Completed moves are kept if the desired ring allows it, and moves
/// that are no longer needed are cancelled or reversed.
///
/// # Errors
/// Fails with [`MoveError`] if the desired ring is impossible. The current document stays valid.
pub fn advance(ring: &Ring, desired: &DesiredRing, reports: &Reports) -> Result<Step, MoveError> {
    membership::check(desired)?;
    let mut next = ring.clone();
    next.epoch = ring.epoch + 1;
    let mut change = Change::default();
    let n_differs = next.quorums.n != desired.quorums.n;
    next.quorums = desired.quorums;
    next.level = ring.level.max(desired.level);
    next.copy_bytes_per_second = desired.copy_bytes_per_second;
    next.policy = desired.policy.at_level(next.level);
    let members_differ = membership::update(&mut next, desired, &mut change)?;
    if members_differ || n_differs {
        membership::retarget(&mut next, ring.epoch + 1);
        change.retargeted = true;
    }
    let mut waiting = Waiting::default();
    if let Some(target) = next.target.clone() {
        let wanted = membership::lists(&next, &target.owners, usize::from(next.quorums.n));
        let mut moving = next.partitions.iter().filter(|placement| placement.pending.is_some()).count();
        for (partition, list) in wanted.into_iter().enumerate() {
            let placement = next.partitions[partition].clone();
            let facts = Facts { ring: &next, reports, partition, target_epoch: target.epoch };
            let decided = decide(&facts, &placement, &list, moving < MOVING_MAX, &mut waiting);
            moving -= usize::from(placement.pending.is_some());
            next.partitions[partition] = apply(placement, decided, list, next.epoch, &mut change);
            moving += usize::from(next.partitions[partition].pending.is_some());
        }
        settle(&mut next, &target.owners);
    }
    membership::remove_gone(&mut next, desired);
    activate(&mut next);
    if let Some(finer) = split(&next, desired.partitions) {
        next = finer;
        change.split = true;
    }
    next.epoch = ring.epoch;
    if next == *ring {
        let reasons = waiting.reasons(ring, reports);
        return Ok(if next.target.is_none() { Step::Settled } else { Step::Wait(reasons) });
    }
    next.epoch = ring.epoch + 1;
    Ok(Step::Publish(Box::new(next), change))
}

/// The transition of one partition in this step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    Stay,
    /// The list has the same members in a different order, so no data moves.
    Reorder,
    Begin,
    /// Cancels the move, because the serving list is already the desired one.
    CallOff,
    /// Replaces the filling list with the desired one, which starts filling.
    Turn,
    /// Swaps the serving and the retiring list. Nothing has to be copied, because both have received every write since the
    /// switch. Neither list is dropped while a node may still read from it.
    Return,
    Flip,
    Done,
}

struct Facts<'a> {
    ring: &'a Ring,
    reports: &'a Reports,
    partition: usize,
    /// Epoch in which the target was set.
    target_epoch: u64,
}

fn decide(
    facts: &Facts<'_>,
    placement: &Placement,
    wanted: &[MemberIndex],
    may_begin: bool,
    waiting: &mut Waiting,
) -> Decision {
    let here = same_set(&placement.preference, wanted);
    let Some(pending) = &placement.pending else {
        return match (here, placement.preference == wanted) {
            (true, true) => Decision::Stay,
            (true, false) => Decision::Reorder,
            (false, _) if connected(facts, placement, wanted, waiting) && may_begin => Decision::Begin,
            (false, _) => Decision::Stay,
        };
    };
    match (pending.phase, here, same_set(&pending.list, wanted)) {
        (Phase::Filling, true, _) => Decision::CallOff,
        (Phase::Filling, false, false) => Decision::Turn,
        (Phase::Retiring, false, true) => Decision::Return,
        (Phase::Filling, false, true) if filled(facts, placement, pending, waiting) => Decision::Flip,
        (Phase::Retiring, _, _) if retired(facts, placement, pending, waiting) => Decision::Done,
        _ => Decision::Stay,
    }
}

/// Returns whether the move may start: every new replica responds, and every responding member has installed the target and can
/// reach the new replicas. This ensures that no write waits for a member to which other nodes have not connected yet.
fn connected(facts: &Facts<'_>, placement: &Placement, wanted: &[MemberIndex], waiting: &mut Waiting) -> bool {
    let mut complete = true;
    for &index in wanted.iter().filter(|index| !placement.preference.contains(index)) {
        let met = facts.ring.member(index).is_some_and(|member| {
            facts.reports.contains_key(&member.incarnation)
                && facts.reports.values().all(|report| {
                    report.epoch >= facts.target_epoch && !report.unreachable.contains(&member.incarnation)
                })
        });
        if !met {
            *waiting.connecting.entry(index).or_default() += 1;
            complete = false;
        }
    }
    complete
}

/// Returns whether every new replica has reported the partition as synced. If the list shrinks, the remaining replicas must
/// report it too: see [`Placement::is_to_sync`](crate::ring::Placement::is_to_sync).
fn filled(facts: &Facts<'_>, placement: &Placement, pending: &PendingReplicas, waiting: &mut Waiting) -> bool {
    let mut complete = true;
    for &index in pending.list.iter().filter(|index| placement.is_to_sync(**index)) {
        let report = report_of(facts.ring, facts.reports, index);
        if !report.is_some_and(|report| report.has_synced(facts.partition, placement.epoch)) {
            *waiting.copying.entry(index).or_default() += 1;
            complete = false;
        }
    }
    complete
}

/// Returns whether no read can succeed on the old list alone. The epoch in which reads switched to the new list must be installed
/// on every responding member, and on enough members of the old list that every read quorum includes one of them.
fn retired(facts: &Facts<'_>, placement: &Placement, pending: &PendingReplicas, waiting: &mut Waiting) -> bool {
    let epoch_of = |index| report_of(facts.ring, facts.reports, index).map(|report| report.epoch);
    let mut complete = true;
    for member in &facts.ring.members {
        if epoch_of(member.index).is_some_and(|epoch| epoch < placement.epoch) {
            waiting.acknowledging.insert(member.index, placement.epoch);
            complete = false;
        }
    }
    let knows = |index: MemberIndex| epoch_of(index).is_some_and(|epoch| epoch >= placement.epoch);
    // A destroyed member cannot serve stale reads, so it counts as informed. It may also shrink a transaction's read quorum.
    let informed = pending.list.iter().filter(|&&index| knows(index) || facts.ring.is_gone(index));
    let left = pending.list.iter().filter(|&&index| !facts.ring.is_gone(index)).count();
    let asked = facts.ring.quorums.least_of_list(pending.list.len()).0.min(left).max(1);
    if informed.count() < pending.list.len() - asked + 1 {
        waiting.unreachable += usize::from(complete);
        complete = false;
    }
    complete
}

fn apply(
    placement: Placement,
    decision: Decision,
    wanted: Vec<MemberIndex>,
    new_epoch: u64,
    change: &mut Change,
) -> Placement {
    let Placement { preference, pending, epoch } = placement;
    let filling = |list| Some(PendingReplicas { list, phase: Phase::Filling });
    let retiring = |list| Some(PendingReplicas { list, phase: Phase::Retiring });
    let (preference, pending, count) = match decision {
        Decision::Stay => return Placement { preference, pending, epoch },
        // Reordering also gets a new placement epoch, because the new owner takes over the operations that need a single
        // coordinator.
        Decision::Reorder => (wanted, None, None),
        Decision::CallOff => (wanted, None, Some(&mut change.turned)),
        Decision::Begin => (preference, filling(wanted), Some(&mut change.begun)),
        Decision::Turn => (preference, filling(wanted), Some(&mut change.turned)),
        Decision::Return => (wanted, retiring(preference), Some(&mut change.turned)),
        Decision::Flip => (wanted, retiring(preference), Some(&mut change.flipped)),
        Decision::Done => (preference, None, Some(&mut change.done)),
    };
    if let Some(count) = count {
        *count += 1;
    }
    Placement { preference, pending, epoch: new_epoch }
}

/// Clears the target once every list matches it and no move is in progress.
fn settle(ring: &mut Ring, owners: &[MemberIndex]) {
    let wanted = membership::lists(ring, owners, usize::from(ring.quorums.n));
    let there = ring
        .partitions
        .iter()
        .zip(&wanted)
        .all(|(placement, list)| placement.pending.is_none() && placement.preference == *list);
    if there {
        ring.target = None;
    }
}

/// Marks a joining member as active once it is in a serving list, or once nothing is left to move.
fn activate(ring: &mut Ring) {
    let serving: BTreeSet<MemberIndex> =
        ring.partitions.iter().flat_map(|placement| placement.preference.iter().copied()).collect();
    let settled = ring.target.is_none();
    for member in &mut ring.members {
        if member.state == MemberState::Joining && (settled || serving.contains(&member.index)) {
            member.state = MemberState::Active;
        }
    }
}

/// Returns the ring split into `wanted` partitions, if it has fewer and no move is in progress. Does not change the epoch.
///
/// Each new partition inherits the lists of its parent, and the walk over the new ring finds the same members, so no key moves.
/// The next claim redistributes the new partitions. (Dynamo never changes Q, see strategy 3 in its §6.2. The split follows linear
/// hashing, Litwin 1980.)
fn split(ring: &Ring, wanted: PartitionCount) -> Option<Ring> {
    let now = ring.partitions.len();
    let wanted = wanted.get() as usize;
    // There is a target whenever a move is in progress. Both counts are powers of two, so the larger is a multiple of the
    // smaller.
    if ring.target.is_some() || now == 0 || wanted <= now {
        return None;
    }
    let halves = |placement: &Placement| std::iter::repeat_n(placement.clone(), wanted / now);
    let partitions = ring.partitions.iter().flat_map(halves).collect();
    Some(Ring { partitions, ..ring.clone() })
}

/// The members that block moves, collected while the transitions are decided.
#[derive(Default)]
struct Waiting {
    connecting: BTreeMap<MemberIndex, usize>,
    copying: BTreeMap<MemberIndex, usize>,
    acknowledging: BTreeMap<MemberIndex, u64>,
    unreachable: usize,
}

impl Waiting {
    fn reasons(self, ring: &Ring, reports: &Reports) -> Vec<Reason> {
        let name = |index: MemberIndex| ring.member(index).map_or_else(|| index.to_string(), |m| m.name.clone());
        let answers = |index| report_of(ring, reports, index).is_some();
        let held_up = |index| report_of(ring, reports, index)?.held_up.clone();
        let connecting = self
            .connecting
            .into_iter()
            .map(|(index, partitions)| Reason::Connecting { member: name(index), partitions });
        let copying = self.copying.into_iter().map(|(index, partitions)| Reason::Copying {
            member: name(index),
            partitions,
            answers: answers(index),
            why: held_up(index),
        });
        let acknowledging = self
            .acknowledging
            .into_iter()
            .map(|(index, epoch)| Reason::Acknowledging { member: name(index), epoch });
        let unreachable =
            (self.unreachable > 0).then_some(Reason::OldListsUnreachable { partitions: self.unreachable });
        connecting.chain(copying).chain(acknowledging).chain(unreachable).collect()
    }
}
