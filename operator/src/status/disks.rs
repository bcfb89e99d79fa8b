//! The disk use of the nodes. Every write changes it, so the status is updated only on significant changes.

use crate::crd::NodeDisk;
use annulus_planner::{DiskUse, Observed, Pod};

/// The smallest significant change, in bytes.
const CHANGE_BYTES_MIN: i64 = 1 << 20;

/// Returns the values to report. An unreachable node keeps its previous ones.
pub(super) fn disks(observed: &Observed, previous: Vec<NodeDisk>) -> Vec<NodeDisk> {
    let disk = |pod: &Pod| {
        let Some(DiskUse { live_bytes, used_bytes, capacity_bytes }) = observed.disk_use(pod) else {
            return previous.iter().find(|known| known.node == pod.name).cloned();
        };
        let [live_bytes, used_bytes, capacity_bytes] =
            [live_bytes, used_bytes, capacity_bytes].map(|bytes| i64::try_from(bytes).unwrap_or(i64::MAX));
        Some(NodeDisk { node: pod.name.clone(), live_bytes, used_bytes, capacity_bytes })
    };
    let current: Vec<NodeDisk> = observed.pods.iter().filter_map(disk).collect();
    let is_similar = current.len() == previous.len()
        && current.iter().zip(&previous).all(|(current, previous)| is_similar(current, previous));
    if is_similar { previous } else { current }
}

/// Returns the disk use of the fullest volume.
pub(super) fn fullest(disks: &[NodeDisk]) -> Option<String> {
    let percent = |disk: &NodeDisk| i128::from(disk.used_bytes) * 100 / i128::from(disk.capacity_bytes.max(1));
    disks.iter().map(percent).max().map(|percent| format!("{percent}%"))
}

fn is_similar(current: &NodeDisk, previous: &NodeDisk) -> bool {
    let values = |disk: &NodeDisk| [disk.live_bytes, disk.used_bytes, disk.capacity_bytes];
    let is_close = |(new, old): (i64, i64)| {
        new.saturating_sub(old).saturating_abs()
            < (previous.capacity_bytes / 100).min(old / 4).max(CHANGE_BYTES_MIN)
    };
    current.node == previous.node && values(current).into_iter().zip(values(previous)).all(is_close)
}
