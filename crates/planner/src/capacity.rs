//! Capacity preflight: data is moved only to disks that have enough free space.

use super::{Desired, Observed, Reason};
use annulus_proto::v1::NodeStatus;
use dynamo::moves::{self, Step};
use dynamo::ring::{Member, MemberState, Ring};

/// A tenth of each disk is reserved for compaction and for writes that arrive during the move.
const RESERVE_DIVISOR: u64 = 10;
/// A node rejects writes in order to keep about this much space free. On a small volume, the node therefore
/// rejects writes before its usage reaches `NEARLY_FULL_PERCENT`.
pub(super) const NODE_RESERVE_BYTES: u64 = 256 << 20;
/// A volume is nearly full when a node has used this percentage of it.
const NEARLY_FULL_PERCENT: u64 = 75;

/// Returns the size of a volume that this much data nearly fills.
pub(super) fn volume_bytes_for(data_bytes: u64) -> u64 {
    data_bytes.saturating_add(NODE_RESERVE_BYTES).saturating_mul(100) / NEARLY_FULL_PERCENT
}

/// Returns a reason for each member whose disk is too small for the data that it would receive if `step` were taken.
/// The estimate is based on the sizes that the nodes currently report. A member that does not respond is skipped, unless a
/// change of hosts or zones would give it more data than any member has now.
pub(super) fn check(desired: &Desired, observed: &Observed, ring: &Ring, step: &Step) -> Vec<Reason> {
    let (next, change) = match step {
        Step::Publish(next, change) if change.retargeted => (next, change),
        _ => return Vec::new(),
    };
    // Adding members must work even if all disks are full, so a scale-out normally skips the check. The exception
    // is a member that the scale-out overloads, which can happen if the member is alone on its host or in its
    // zone.
    let is_scaling_out = next.members.iter().any(|member| is_joining(ring, member))
        && change.leaving == 0
        && next.quorums.n <= ring.quorums.n;
    let relieves_disks = is_scaling_out || (change.leaving == 0 && next.quorums.n < ring.quorums.n);
    let load_max = ring.members.iter().map(|member| ring.assigned_partitions(member.index)).max().unwrap_or(0);
    let loads = moves::target_replicas(next);
    let is_relocating = next.members.iter().any(|member| {
        let previous = ring.member_by_incarnation(member.incarnation);
        previous.is_some_and(|previous| (&previous.host, &previous.zone) != (&member.host, &member.zone))
    });
    let incoming = observed.partition_sizes(ring).incoming_bytes(next);
    let problems = incoming.into_iter().filter_map(|(index, needed_bytes)| {
        let member = next.member(index)?;
        let is_overloaded = loads[&index] > load_max + usize::from(next.quorums.n);
        match observed.serving_node(member.incarnation) {
            None => (is_relocating && is_overloaded).then(|| Reason::NoAnswer {
                pod: member.name.clone(),
                why: "replicas cannot move to it until its free space is known".to_owned(),
            }),
            Some(_) if relieves_disks && !is_overloaded => None,
            Some(node) => check_member(desired, observed, member, &node.status, needed_bytes),
        }
    });
    problems.collect()
}

/// Returns whether `member` of the next ring is new, or was leaving `ring` and now stays.
fn is_joining(ring: &Ring, member: &Member) -> bool {
    let previous = ring.member_by_incarnation(member.incarnation);
    member.state != MemberState::Leaving && previous.is_none_or(|previous| previous.state == MemberState::Leaving)
}

fn check_member(
    desired: &Desired,
    observed: &Observed,
    member: &Member,
    status: &NodeStatus,
    needed_bytes: u64,
) -> Option<Reason> {
    // The size of the disk is unknown.
    if status.disk_bytes_total == 0 {
        return None;
    }
    let volume = observed.volumes.iter().find(|volume| desired.pod(volume.ordinal) == member.name);
    let volume_bytes = desired.volume_bytes.max(volume.map_or(0, |volume| volume.actual_bytes));
    let volume_bytes = u64::try_from(volume_bytes).unwrap_or(u64::MAX);
    // Cap the capacity at the volume's size, because the node reports the whole file system, which several volumes may share.
    let capacity = status.disk_bytes_total.min(volume_bytes);
    let used_bytes = status.bytes;
    let reserved_bytes = capacity / RESERVE_DIVISOR;
    let available_bytes =
        status.disk_bytes_free.min(capacity.saturating_sub(used_bytes)).saturating_sub(reserved_bytes);
    (needed_bytes > available_bytes).then(|| Reason::DiskTooSmall {
        pod: member.name.clone(),
        needed_bytes,
        available_bytes,
    })
}
