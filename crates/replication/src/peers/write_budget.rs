//! Bounds the unfinished writes of one incoming stream.
//!
//! At the limit, the node stops reading the stream, which slows the sender down. A [dispensable](super::Diagnosis)
//! node instead refuses the excess writes, so that it continues to receive reads and Pub/Sub messages. Other nodes
//! do not refuse writes, because an overload would then only turn into hints on equally busy disks.

use super::Peers;
use super::monitor::HUNG_AFTER;
use super::operations::{is_write, request_bytes};
use annulus_proto::v1::Request;
use dynamo::fitness::SAMPLE_INTERVAL;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Each stream may fill the capacity of the commit queue divided by this.
const QUEUE_SHARE: usize = 4;
/// The approximate memory of a frame or a write, in addition to its data.
const OVERHEAD_BYTES: usize = 512;
/// While a commit hangs, the budget suffices for only this many more frames. A node that is needed for quorums then
/// soon stops replying, so that senders consider it down, and may use fallbacks.
const HUNG_FRAMES_MAX: usize = 64;

pub(super) struct WriteBudget {
    peers: Arc<Peers>,
    permits: Arc<Semaphore>,
    bytes_max: usize,
}

impl WriteBudget {
    pub(super) fn new(peers: Arc<Peers>) -> Self {
        let bytes_max = (peers.limits.commit_queue_bytes_max / QUEUE_SHARE).clamp(1 << 20, 1 << 30);
        Self { peers, permits: Arc::new(Semaphore::new(bytes_max)), bytes_max }
    }

    /// Waits until the budget has room for a frame. Returns `None` if the frame's writes must be refused.
    pub(super) async fn reserve(&self, requests: &[Request]) -> Option<OwnedSemaphorePermit> {
        let writes = requests.iter().filter(|request| is_write(request));
        let mut bytes: usize = writes.map(|request| request_bytes(request) + OVERHEAD_BYTES).sum();
        if bytes > 0 && self.peers.diagnosis().commit_age >= HUNG_AFTER {
            bytes = bytes.max(self.bytes_max / HUNG_FRAMES_MAX);
        }
        // Half of the budget at most, so that the next large frame is read while this one is written.
        let permits = u32::try_from(bytes.clamp(OVERHEAD_BYTES, self.bytes_max / 2)).unwrap_or(u32::MAX);
        if let Ok(permit) = self.permits.clone().try_acquire_many_owned(permits) {
            return Some(permit);
        }
        while !self.peers.diagnosis().is_dispensable {
            let acquired = self.permits.clone().acquire_many_owned(permits);
            if let Ok(permit) = tokio::time::timeout(SAMPLE_INTERVAL, acquired).await {
                return permit.ok();
            }
        }
        None
    }
}
