//! One step of a rebalance: collects the transitions that are safe, and due in the current wave, into the next version of the ring document.
//!
//! The ring's *target* names the desired *owner* (first replica) of each partition. The desired preference lists follow from the
//! owners. A *report* is the status of a node that has responded. A `Change` summarises a step.
//!
//! A moving partition has two lists, and both receive writes: the *serving* list (`preference`), which also serves reads, and a
//! *pending* list. First the new list is pending and *filling*: its members copy the data. Then reads switch to the new list, and the
//! old list is pending and *retiring* until no node reads from it.

use super::{Change, Decision, DesiredRing, MoveError, Reason, Reports, Step, membership, report_of, waves};
use crate::preference::MemberIndex;
use crate::ring::{MemberState, PendingReplicas, Phase, Placement, Ring, same_set};
use crate::token::PartitionCount;
use std::collections::{BTreeMap, BTreeSet};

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
    next.copy_bytes_per_second = desired.copy_bytes_per_second;
    // The policy says whether client writes are refused, and how keys are evicted.
    next.policy = desired.policy;
    let members_differ = membership::update(&mut next, desired, &mut change)?;
    if members_differ || n_differs {
        membership::retarget(&mut next, ring.epoch + 1);
        change.retargeted = true;
    }
    let mut blockers = Blockers::default();
    if let Some(target) = next.target.clone() {
        let wanted = membership::lists(&next, &target.owners, usize::from(next.quorums.n));
        let decisions = next.partitions.iter().zip(&wanted).enumerate().map(|(partition, (placement, list))| {
            let context = PartitionContext { ring: &next, reports, partition, target_epoch: target.epoch };
            decide(&context, placement, list, &mut blockers)
        });
        let mut decisions: Vec<Decision> = decisions.collect();
        waves::postpone(&next, reports, &wanted, &mut decisions);
        for ((placement, decision), list) in next.partitions.iter_mut().zip(decisions).zip(wanted) {
            *placement = apply(placement.clone(), decision, list, next.epoch, &mut change);
        }
        clear_reached_target(&mut next, &target.owners);
    }
    membership::remove_gone(&mut next, desired);
    activate(&mut next);
    if let Some(split_ring) = split(&next, desired.partitions) {
        next = split_ring;
        change.split = true;
    }
    // Check whether anything other than the epoch has changed.
    next.epoch = ring.epoch;
    if next == *ring {
        let reasons = blockers.reasons(ring, reports);
        return Ok(if next.target.is_none() { Step::Settled } else { Step::Wait(reasons) });
    }
    next.epoch = ring.epoch + 1;
    Ok(Step::Publish(Box::new(next), change))
}

struct PartitionContext<'a> {
    ring: &'a Ring,
    reports: &'a Reports,
    partition: usize,
    /// Epoch in which the target was set.
    target_epoch: u64,
}

fn decide(
    context: &PartitionContext<'_>,
    placement: &Placement,
    wanted: &[MemberIndex],
    blockers: &mut Blockers,
) -> Decision {
    let is_wanted_serving = same_set(&placement.preference, wanted);
    let Some(pending) = &placement.pending else {
        return match (is_wanted_serving, placement.preference == wanted) {
            (true, true) => Decision::Stay,
            (true, false) => Decision::Reorder,
            (false, _) if is_connected(context, placement, wanted, blockers) => Decision::Start,
            (false, _) => Decision::Stay,
        };
    };
    let is_wanted_pending = same_set(&pending.list, wanted);
    match (pending.phase, is_wanted_serving, is_wanted_pending) {
        (Phase::Filling, true, _) => Decision::Cancel,
        (Phase::Filling, false, false) => Decision::Redirect,
        (Phase::Retiring, false, true) => Decision::Reverse,
        (Phase::Filling, false, true) if is_filled(context, placement, pending, blockers) => Decision::SwitchReads,
        (Phase::Retiring, _, _) if is_retired(context, placement, pending, blockers) => Decision::Done,
        _ => Decision::Stay,
    }
}

/// Returns whether the move may start. Every new replica must have sent a report. Every node that has sent a report must have
/// installed the target, and must be connected to the new replicas. Without this check, a write could wait for a replica that is not
/// connected yet.
fn is_connected(
    context: &PartitionContext<'_>,
    placement: &Placement,
    wanted: &[MemberIndex],
    blockers: &mut Blockers,
) -> bool {
    let mut complete = true;
    for &index in wanted.iter().filter(|index| !placement.preference.contains(index)) {
        let is_reachable = context.ring.member(index).is_some_and(|member| {
            context.reports.contains_key(&member.incarnation)
                && context.reports.values().all(|report| {
                    report.epoch >= context.target_epoch && !report.unreachable.contains(&member.incarnation)
                })
        });
        if !is_reachable {
            *blockers.connecting.entry(index).or_default() += 1;
            complete = false;
        }
    }
    complete
}

/// Returns whether every new replica has reported the partition as synced. If the list shrinks, the remaining replicas must sync too:
/// a write may be stored mostly on the replicas that leave.
fn is_filled(
    context: &PartitionContext<'_>,
    placement: &Placement,
    pending: &PendingReplicas,
    blockers: &mut Blockers,
) -> bool {
    let mut complete = true;
    for &index in pending.list.iter().filter(|index| placement.must_sync(**index)) {
        let report = report_of(context.ring, context.reports, index);
        if !report.is_some_and(|report| report.has_synced(context.partition, placement.epoch)) {
            *blockers.copying.entry(index).or_default() += 1;
            complete = false;
        }
    }
    complete
}

/// Returns whether no read can succeed on the old list alone. Reads switched to the new list in `placement.epoch`. Every member
/// that has sent a report must have installed that epoch, and so must at least one member of every read quorum of the old list.
fn is_retired(
    context: &PartitionContext<'_>,
    placement: &Placement,
    pending: &PendingReplicas,
    blockers: &mut Blockers,
) -> bool {
    let epoch_of = |index| report_of(context.ring, context.reports, index).map(|report| report.epoch);
    let mut complete = true;
    for member in &context.ring.members {
        if epoch_of(member.index).is_some_and(|epoch| epoch < placement.epoch) {
            blockers.acknowledging.insert(member.index, placement.epoch);
            complete = false;
        }
    }
    let has_installed = |index: MemberIndex| epoch_of(index).is_some_and(|epoch| epoch >= placement.epoch);
    // A member that is *gone* (its data is destroyed) cannot serve stale reads, so it counts as informed of the switch.
    let informed = pending.list.iter().filter(|&&index| has_installed(index) || context.ring.is_gone(index));
    // The read quorum of a transaction is never larger than the number of surviving members.
    let surviving = pending.list.iter().filter(|&&index| !context.ring.is_gone(index)).count();
    let (read_quorum, _) = context.ring.quorums.min_for_list(pending.list.len());
    let read_quorum = read_quorum.min(surviving).max(1);
    if informed.count() < pending.list.len() - read_quorum + 1 {
        // Count the partition only if it is not already waiting for a member in `acknowledging`.
        blockers.unreachable += usize::from(complete);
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
    let (preference, pending, counter) = match decision {
        Decision::Stay => return Placement { preference, pending, epoch },
        // Reordering also gets a new placement epoch, because the new owner takes over the operations that need a single
        // coordinator.
        Decision::Reorder => (wanted, None, None),
        Decision::Cancel => (wanted, None, Some(&mut change.redirected)),
        Decision::Start => (preference, filling(wanted), Some(&mut change.started)),
        Decision::Redirect => (preference, filling(wanted), Some(&mut change.redirected)),
        Decision::Reverse => (wanted, retiring(preference), Some(&mut change.redirected)),
        Decision::SwitchReads => (wanted, retiring(preference), Some(&mut change.switched)),
        Decision::Done => (preference, None, Some(&mut change.done)),
    };
    if let Some(counter) = counter {
        *counter += 1;
    }
    Placement { preference, pending, epoch: new_epoch }
}

/// Clears the target once every list matches it and no move is in progress.
fn clear_reached_target(ring: &mut Ring, owners: &[MemberIndex]) {
    let wanted = membership::lists(ring, owners, usize::from(ring.quorums.n));
    let is_at_target = ring
        .partitions
        .iter()
        .zip(&wanted)
        .all(|(placement, list)| placement.pending.is_none() && placement.preference == *list);
    if is_at_target {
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
/// No key moves: each new partition inherits the lists of its parent. Recomputing the lists from the inherited owners would give the
/// same members. The new partitions are redistributed when the next target is set. (Dynamo never changes the number of partitions:
/// see strategy 3 in §6.2 of its paper. The split follows linear hashing, Litwin 1980.)
fn split(ring: &Ring, wanted: PartitionCount) -> Option<Ring> {
    let current = ring.partitions.len();
    let wanted = wanted.get() as usize;
    // There is a target whenever a move is in progress.
    if ring.target.is_some() || current == 0 || wanted <= current {
        return None;
    }
    // Both counts are powers of two, so the division is exact.
    let children = |placement: &Placement| std::iter::repeat_n(placement.clone(), wanted / current);
    let partitions = ring.partitions.iter().flat_map(children).collect();
    Some(Ring { partitions, ..ring.clone() })
}

/// The members that block moves, collected while the transitions are decided.
#[derive(Default)]
struct Blockers {
    /// For each new replica, the number of partitions that wait for all nodes to connect to it.
    connecting: BTreeMap<MemberIndex, usize>,
    /// For each member, the number of partitions that it has yet to report as synced.
    copying: BTreeMap<MemberIndex, usize>,
    /// For each member, an epoch that it must install before an old list can be dropped.
    acknowledging: BTreeMap<MemberIndex, u64>,
    /// Number of partitions whose retiring list has too few members that respond.
    unreachable: usize,
}

impl Blockers {
    fn reasons(self, ring: &Ring, reports: &Reports) -> Vec<Reason> {
        let name = |index: MemberIndex| ring.member(index).map_or_else(|| index.to_string(), |m| m.name.clone());
        let is_responding = |index| report_of(ring, reports, index).is_some();
        let copy_error = |index| report_of(ring, reports, index)?.copy_error.clone();
        let connecting = self
            .connecting
            .into_iter()
            .map(|(index, partitions)| Reason::Connecting { member: name(index), partitions });
        let copying = self.copying.into_iter().map(|(index, partitions)| Reason::Copying {
            member: name(index),
            partitions,
            is_responding: is_responding(index),
            error: copy_error(index),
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
