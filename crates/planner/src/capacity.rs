//! Capacity preflight: data is moved only to disks that have enough free space.

use super::{Desired, Observed, Reason};
use dynamo::moves;
use dynamo::preference::MemberIndex;
use dynamo::ring::Ring;

/// A tenth of each disk is reserved for compaction and for writes that arrive during the move.
const RESERVE_DIVISOR: u64 = 10;

/// Returns a reason for each member whose disk is too small for the data that the target of `next` assigns to it, based on the
/// sizes that the nodes currently report. A member that does not respond is skipped, because no data moves to it either.
pub(super) fn check(desired: &Desired, observed: &Observed, next: &Ring) -> Vec<Reason> {
    let served = observed.served(observed.ring().unwrap_or(next));
    moves::incoming_replicas(next)
        .into_iter()
        .filter_map(|(index, replicas)| {
            check_member(desired, observed, next, index, served.estimate_bytes(replicas as u64))
        })
        .collect()
}

fn check_member(
    desired: &Desired,
    observed: &Observed,
    next: &Ring,
    index: MemberIndex,
    needed_bytes: u64,
) -> Option<Reason> {
    let member = next.member(index)?;
    let status = &observed.serving_node(member.incarnation)?.status;
    if status.disk_bytes_total == 0 {
        return None;
    }
    let volume = observed.volumes.iter().find(|volume| desired.pod(volume.ordinal) == member.name);
    let volume_bytes = desired.volume_bytes.max(volume.map_or(0, |volume| volume.actual_bytes));
    let volume_bytes = u64::try_from(volume_bytes).unwrap_or(u64::MAX);
    // Several volumes may share one file system, which is then larger than any one volume should grow.
    let total = status.disk_bytes_total.min(volume_bytes);
    let available_bytes =
        status.disk_bytes_free.min(total.saturating_sub(status.bytes)).saturating_sub(total / RESERVE_DIVISOR);
    (needed_bytes > available_bytes).then(|| Reason::DiskTooSmall {
        pod: member.name.clone(),
        needed_bytes,
        available_bytes,
    })
}
