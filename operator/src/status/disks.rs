//! Reports the nodes' disk use in the status of the `KeyValueCluster`. Disk use changes with every write, so the status is updated
//! only when the change is significant.

use crate::crd::NodeDisk;
use annulus_planner::{DiskUse, Observed, Pod};

/// A change of fewer bytes than this is never significant.
const CHANGE_BYTES_MIN: i64 = 1 << 20;

/// Returns the disk use to report for each node: `previous` if nothing has changed significantly, and otherwise the current values.
/// An unreachable node keeps its entry from `previous`.
pub(super) fn disks(observed: &Observed, previous: Vec<NodeDisk>) -> Vec<NodeDisk> {
    let disk = |pod: &Pod| {
        let Some(DiskUse { live_bytes, used_bytes, capacity_bytes, shared_bytes }) = observed.disk_use(pod) else {
            return previous.iter().find(|known| known.node == pod.name).cloned();
        };
        let [live_bytes, used_bytes, capacity_bytes] =
            [live_bytes, used_bytes, shared_bytes.unwrap_or(capacity_bytes)]
                .map(|bytes| i64::try_from(bytes).unwrap_or(i64::MAX));
        let leftover_bytes = i64::try_from(pod.serving()?.status.leftover_bytes).ok().filter(|&bytes| bytes > 0);
        Some(NodeDisk { node: pod.name.clone(), live_bytes, leftover_bytes, used_bytes, capacity_bytes })
    };
    let current: Vec<NodeDisk> = observed.pods.iter().filter_map(disk).collect();
    let are_all_similar = current.len() == previous.len()
        && current.iter().zip(&previous).all(|(current, previous)| is_similar(current, previous));
    if are_all_similar { previous } else { current }
}

/// Returns how full the fullest volume is, such as `73%`.
pub(super) fn fullest(disks: &[NodeDisk]) -> Option<String> {
    let percent = |disk: &NodeDisk| i128::from(disk.used_bytes) * 100 / i128::from(disk.capacity_bytes.max(1));
    disks.iter().map(percent).max().map(|percent| format!("{percent}%"))
}

/// Returns whether no value has changed significantly. A change is significant if it reaches 1% of the capacity or 25% of the old
/// value, and also reaches `CHANGE_BYTES_MIN`. So are the first leftovers, and the deletion of the last.
fn is_similar(current: &NodeDisk, previous: &NodeDisk) -> bool {
    let values = |disk: &NodeDisk| {
        [disk.live_bytes, disk.leftover_bytes.unwrap_or(0), disk.used_bytes, disk.capacity_bytes]
    };
    let is_close = |(new, old): (i64, i64)| {
        new.saturating_sub(old).saturating_abs()
            < (previous.capacity_bytes / 100).min(old / 4).max(CHANGE_BYTES_MIN)
    };
    current.node == previous.node
        && current.leftover_bytes.is_some() == previous.leftover_bytes.is_some()
        && values(current).into_iter().zip(values(previous)).all(is_close)
}
