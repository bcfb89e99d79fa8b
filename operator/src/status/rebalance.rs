//! Computes the progress of a rebalance, in partitions and bytes.
//!
//! The receiving nodes count the bytes moved. The minimum is an estimate: the number of replica moves that any plan needs, times
//! the mean size of a partition's replica when the rebalance started.

use super::{StatusInput, to_i32};
use crate::crd::{KeyValueClusterStatus, LastRebalance, RebalanceStatus};
use annulus_planner::{Observed, Pod};
use dynamo::moves;
use dynamo::ring::{MemberState, Ring, Target};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

/// Returns the rebalance in progress and the last finished one.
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
                // A new target has superseded the running rebalance, so record that one as finished.
                (None, Some(earlier)) => Some(finished_status(input, earlier)),
                _ => previous.last_rebalance.clone(),
            };
            (Some(progress_status(input, ring, target, current)), last)
        }
        (None, Some(finished)) => (None, Some(finished_status(input, finished))),
        (None, None) => {
            let last = previous.last_rebalance.clone().map(|mut last| {
                // A node that responds late can still add the bytes that it has copied.
                last.bytes_moved = last.bytes_moved.max(to_i64(moved(input.observed, to_u64(last.target_epoch))));
                last
            });
            (None, last)
        }
    }
}

fn progress_status(
    input: &StatusInput<'_>,
    ring: &Ring,
    target: &Target,
    current: Option<&RebalanceStatus>,
) -> RebalanceStatus {
    let progress = moves::progress(ring);
    let bytes_moved = moved(input.observed, target.epoch);
    let started_at = current.and_then(|current| current.started_at.clone()).unwrap_or(Time(input.now));
    let from = current.map_or_else(|| members_before(input, ring), |current| current.from);
    // Estimate only once. While n changes, the preference lists no longer match the replicas in which the bytes were counted.
    let (bytes_before, bytes_total, bytes_minimum) = current.map_or_else(
        || {
            let lists = ring.partitions.iter().map(|placement| placement.preference.len() as u64);
            // Extrapolate from the responding nodes, because some may be down.
            let served = input.observed.served(ring);
            let estimate = |replicas| to_i64(served.estimate_bytes(replicas));
            (
                estimate(lists.sum()),
                estimate(target.replica_moves.into()),
                estimate(target.replica_moves_min.into()),
            )
        },
        |current| (current.bytes_before, current.bytes_total, current.bytes_minimum),
    );
    let done = target.replica_moves.saturating_sub(u32::try_from(progress.replica_moves_left).unwrap_or(u32::MAX));
    RebalanceStatus {
        target_epoch: to_i64(target.epoch),
        since: to_i64(target.epoch),
        from,
        to: to_i32(ring.members.iter().filter(|member| member.state != MemberState::Leaving).count()),
        partitions_left: to_i32(progress.left),
        bytes_moved: to_i64(bytes_moved),
        bytes_total,
        bytes_minimum,
        eta: eta(input.now.as_second() - started_at.0.as_second(), done, progress.replica_moves_left),
        blocked_by: input.plan.waiting.iter().map(ToString::to_string).collect(),
        bytes_before,
        started_at: Some(started_at),
    }
}

fn finished_status(input: &StatusInput<'_>, rebalance: &RebalanceStatus) -> LastRebalance {
    let moved = to_i64(moved(input.observed, to_u64(rebalance.target_epoch)));
    LastRebalance {
        target_epoch: rebalance.target_epoch,
        since: rebalance.target_epoch,
        from: rebalance.from,
        to: rebalance.to,
        bytes_moved: rebalance.bytes_moved.max(moved),
        bytes_minimum: rebalance.bytes_minimum,
        started_at: rebalance.started_at.clone(),
        finished_at: Some(Time(input.now)),
    }
}

/// Returns the number of members that held data before the target was set. It counts the non-leaving members of the previous ring
/// or, if that ring was not observed, the non-joining members of this one.
fn members_before(input: &StatusInput<'_>, ring: &Ring) -> i32 {
    let staying_members = |ring: &Ring| ring.members.iter().filter(|m| m.state != MemberState::Leaving).count();
    let data_members = |ring: &Ring| ring.members.iter().filter(|m| m.state != MemberState::Joining).count();
    let observed = input.observed.ring().filter(|observed| observed.epoch < ring.epoch);
    to_i32(observed.map_or_else(|| data_members(ring), staying_members))
}

/// Returns the bytes that nodes have copied for the target that was set in `target_epoch`.
fn moved(observed: &Observed, target_epoch: u64) -> u64 {
    let moved = |pod: &Pod| pod.serving().and_then(|answer| answer.status.moved);
    observed
        .pods
        .iter()
        .filter_map(moved)
        .filter(|moved| moved.target_epoch == target_epoch)
        .map(|moved| moved.bytes)
        .sum()
}

/// Estimates the time remaining from the average rate so far.
fn eta(elapsed_seconds: i64, done: u32, left: usize) -> Option<String> {
    let left = i64::try_from(left).ok()?;
    if done == 0 || elapsed_seconds <= 0 {
        return None;
    }
    let seconds = elapsed_seconds.saturating_mul(left) / i64::from(done);
    Some(match (seconds / 3600, seconds / 60 % 60, seconds % 60) {
        (0, 0, s) => format!("{s}s"),
        (0, m, s) => format!("{m}m{s}s"),
        (h, m, _) => format!("{h}h{m}m"),
    })
}

fn to_i64(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn to_u64(number: i64) -> u64 {
    u64::try_from(number).unwrap_or(0)
}
