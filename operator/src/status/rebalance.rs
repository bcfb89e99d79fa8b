//! Computes the progress of a rebalance, in partitions and bytes.
//!
//! A rebalance lasts while the ring has a *target*: the placement that it works towards. The ring's version number (*epoch*) at
//! which the target was set identifies the rebalance.
//!
//! The receiving nodes count the bytes moved. `bytes_total`, `bytes_minimum` and `bytes_before` are based on the sizes that the
//! partitions had when the rebalance started.

use super::{StatusInput, to_i32};
use crate::crd::{KeyValueClusterStatus, LastRebalance, NodeDisk, RebalanceStatus};
use crate::validate::copy_bytes_per_second;
use annulus_planner::{Observed, Pod, Reason};
use dynamo::moves;
use dynamo::ring::{MemberState, Placement, Ring, Target};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use std::collections::BTreeSet;

/// Returns the rebalance in progress and the last finished one. `previous` is the status before this reconcile.
pub(super) fn rebalance(
    input: &StatusInput<'_>,
    previous: &KeyValueClusterStatus,
) -> (Option<RebalanceStatus>, Option<LastRebalance>) {
    let Some(ring) = input.ring else {
        return (previous.rebalance.clone(), previous.last_rebalance.clone());
    };
    match (&ring.target, &previous.rebalance) {
        (Some(target), running) => {
            let current = running.as_ref().filter(|running| running.target_epoch == to_i64(target.epoch));
            let last = match (current, running) {
                // A new target has superseded the running rebalance, so record the running one as finished.
                (None, Some(earlier)) => Some(finished_status(input, earlier)),
                _ => previous.last_rebalance.clone(),
            };
            (Some(progress_status(input, ring, target, current)), last)
        }
        (None, Some(finished)) => (None, Some(finished_status(input, finished))),
        (None, None) => {
            let last = previous.last_rebalance.clone().map(|mut last| {
                // Update the total, because some nodes may not have reported their bytes when the rebalance finished.
                last.bytes_moved =
                    last.bytes_moved.max(to_i64(bytes_copied(input.observed, to_u64(last.target_epoch))));
                last
            });
            (None, last)
        }
    }
}

/// Returns the status of the rebalance towards `target`. `current` is its previous status, or `None` if it has just started.
fn progress_status(
    input: &StatusInput<'_>,
    ring: &Ring,
    target: &Target,
    current: Option<&RebalanceStatus>,
) -> RebalanceStatus {
    let bytes_moved = bytes_copied(input.observed, target.epoch);
    let started_at = current.and_then(|current| current.started_at.clone()).unwrap_or(Time(input.now));
    let from = current.map_or_else(|| members_before(input, ring), |current| current.from);
    let sizes = input.observed.partition_sizes(ring);
    let bytes_left_max = sizes.bytes_left(ring);
    let [bytes_before, bytes_total, bytes_minimum] = current.map_or_else(
        || [sizes.stored_bytes(ring), bytes_left_max, sizes.bytes_left_min(ring)].map(to_i64),
        |current| [current.bytes_before, current.bytes_total, current.bytes_minimum],
    );
    // Partitions complete only once per wave, whereas `bytes_moved` omits the data that a receiver already had, and
    // includes data that was added since the start.
    let bytes_left =
        to_u64(bytes_total).saturating_sub(bytes_moved).clamp(sizes.bytes_not_started(ring), bytes_left_max);
    let bytes_done = to_u64(bytes_total).saturating_sub(bytes_left).max(bytes_moved);
    RebalanceStatus {
        target_epoch: to_i64(target.epoch),
        from,
        to: to_i32(ring.members.iter().filter(|member| member.state != MemberState::Leaving).count()),
        partitions_left: to_i32(partitions_left(input.observed, ring)),
        bytes_moved: to_i64(bytes_moved),
        bytes_total,
        bytes_minimum,
        eta: eta(input.now.as_second() - started_at.0.as_second(), bytes_done, bytes_left),
        blocked_by: input
            .plan
            .waiting
            .iter()
            .filter(|reason| is_obstacle(reason))
            .map(ToString::to_string)
            .collect(),
        bytes_before,
        started_at: Some(started_at),
    }
}

/// Counts the partitions that some node still has to copy. The ring alone changes only when a whole wave is complete.
fn partitions_left(observed: &Observed, ring: &Ring) -> usize {
    let mut synced = BTreeSet::new();
    for node in observed.pods.iter().filter_map(Pod::serving) {
        let Some(member) = ring.member_by_incarnation(node.incarnation) else { continue };
        synced.extend(node.status.synced.iter().map(|done| (member.index, done.partition, done.placement_epoch)));
    }
    let is_copied = |(partition, placement): &(u32, &Placement)| {
        let has_copy =
            |member| !placement.must_sync(member) || synced.contains(&(member, *partition, placement.epoch));
        placement.pending.is_some() && placement.replicas().into_iter().all(has_copy)
    };
    moves::progress(ring).left.saturating_sub((0..).zip(&ring.partitions).filter(is_copied).count())
}

/// Whether a reason holds up a rebalance. The others are its normal steps, or wait for its end.
fn is_obstacle(reason: &Reason) -> bool {
    !matches!(
        reason,
        Reason::Move(moves::Reason::Copying { is_responding: true, error: None, .. })
            | Reason::Pacing
            | Reason::NoProof { .. }
            | Reason::ReplacingVolumes { .. }
            | Reason::RolloutNeeds { .. }
    )
}

fn finished_status(input: &StatusInput<'_>, rebalance: &RebalanceStatus) -> LastRebalance {
    let moved = to_i64(bytes_copied(input.observed, to_u64(rebalance.target_epoch)));
    LastRebalance {
        target_epoch: rebalance.target_epoch,
        from: rebalance.from,
        to: rebalance.to,
        bytes_moved: rebalance.bytes_moved.max(moved),
        bytes_minimum: rebalance.bytes_minimum,
        started_at: rebalance.started_at.clone(),
        finished_at: Some(Time(input.now)),
    }
}

/// Returns the number of members that held data before the target was set. If this reconcile observed an earlier ring, counts that
/// ring's members that are not leaving. Otherwise counts the members of `ring` that are not joining.
fn members_before(input: &StatusInput<'_>, ring: &Ring) -> i32 {
    let staying_members = |ring: &Ring| ring.members.iter().filter(|m| m.state != MemberState::Leaving).count();
    let data_members = |ring: &Ring| ring.members.iter().filter(|m| m.state != MemberState::Joining).count();
    let earlier_ring = input.observed.ring().filter(|observed| observed.epoch < ring.epoch);
    to_i32(earlier_ring.map_or_else(|| data_members(ring), staying_members))
}

/// Returns the bytes that nodes have copied for the target that was set in `target_epoch`.
fn bytes_copied(observed: &Observed, target_epoch: u64) -> u64 {
    let moved = |pod: &Pod| pod.serving().and_then(|node| node.status.moved);
    observed
        .pods
        .iter()
        .filter_map(moved)
        .filter(|moved| moved.target_epoch == target_epoch)
        .map(|moved| moved.bytes)
        .sum()
}

/// Estimates the time remaining from the average rate so far.
fn eta(elapsed_seconds: i64, bytes_done: u64, bytes_left: u64) -> Option<String> {
    if bytes_done == 0 || elapsed_seconds <= 0 {
        return None;
    }
    let seconds = u128::from(to_u64(elapsed_seconds)) * u128::from(bytes_left) / u128::from(bytes_done);
    Some(format_seconds(seconds))
}

/// Estimates how long the largest node would take to rebuild.
pub(super) fn rebuild_time(input: &StatusInput<'_>, disks: &[NodeDisk]) -> Option<String> {
    let bytes = to_u64(disks.iter().map(|disk| disk.live_bytes).max()?);
    Some(format_seconds(bytes.div_ceil(copy_bytes_per_second(input.cluster).ok()?).into()))
}

fn format_seconds(seconds: u128) -> String {
    match (seconds / 3600, seconds / 60 % 60, seconds % 60) {
        (0, 0, s) => format!("{s}s"),
        (0, m, s) => format!("{m}m{s}s"),
        (h, m, _) => format!("{h}h{m}m"),
    }
}

fn to_i64(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn to_u64(number: i64) -> u64 {
    u64::try_from(number).unwrap_or(0)
}
