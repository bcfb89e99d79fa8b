//! Capacity preflight: data is moved only to disks that have enough free space.

use super::{Desired, Observed, Reason};
use dynamo::moves;
use dynamo::preference::MemberIndex;
use dynamo::ring::Ring;

/// A tenth of each disk is reserved for compaction and for writes that arrive during the move.
const RESERVE_DIVISOR: u64 = 10;

/// Returns a reason for each member whose disk is too small for the data that it would receive if the ring `next` were published.
/// The estimate is based on the sizes that the nodes currently report. A member that does not respond is skipped, because no data
/// moves to it until it responds.
pub(super) fn check(desired: &Desired, observed: &Observed, next: &Ring) -> Vec<Reason> {
    // The total number and size of the partition replicas that the members serve now, which gives the mean size of a replica.
    let totals = observed.served(observed.ring().unwrap_or(next));
    moves::incoming_replicas(next)
        .into_iter()
        .filter_map(|(index, replica_count)| {
            check_member(desired, observed, next, index, totals.estimate_bytes(replica_count as u64))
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
    // The size of the disk is unknown.
    if status.disk_bytes_total == 0 {
        return None;
    }
    let volume = observed.volumes.iter().find(|volume| desired.pod(volume.ordinal) == member.name);
    let volume_bytes = desired.volume_bytes.max(volume.map_or(0, |volume| volume.actual_bytes));
    let volume_bytes = u64::try_from(volume_bytes).unwrap_or(u64::MAX);
    // Cap the capacity at the volume's size, because the node reports the whole file system, which several volumes may share.
    let capacity = status.disk_bytes_total.min(volume_bytes);
    let (used_bytes, reserved_bytes) = (status.bytes, capacity / RESERVE_DIVISOR);
    let available_bytes =
        status.disk_bytes_free.min(capacity.saturating_sub(used_bytes)).saturating_sub(reserved_bytes);
    (needed_bytes > available_bytes).then(|| Reason::DiskTooSmall {
        pod: member.name.clone(),
        needed_bytes,
        available_bytes,
    })
}
