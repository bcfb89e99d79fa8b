//! Serves a continuous archive. In each round, the archiver polls this node, takes a snapshot, reads the names of the changed keys from
//! the [`KeyLog`], and then reads those keys from the snapshot.

use super::handlers::ring_for_request;
use super::packed::{Packer, unpack};
use super::snapshot::Snapshots;
use crate::peers::read_error_status;
use crate::replica::{ReplicaError, storage_key};
use crate::storage::{Engine, KeyLog, Keyspace, Work};
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{
    PageReply, PollKeyLogReply, PollKeyLogRequest, ReadKeyLogReply, ReadKeyLogRequest, ReadSnapshotRequest,
};
use bytes::Bytes;
use tonic::Status;

/// Size of a page of the log.
const LOG_PAGE_BYTES: usize = 256 << 10;
/// Size of a page of objects.
const OBJECT_PAGE_BYTES: u64 = 1 << 20;
/// Maximum number of records or objects in a page.
const PAGE_ITEMS_MAX: usize = 4096;

impl Snapshots {
    /// Trims the key log, and reports its state.
    ///
    /// # Errors
    /// Fails if the request is for another node, the log is disabled, or the disk fails.
    pub async fn poll_key_log(&self, request: &PollKeyLogRequest) -> Result<PollKeyLogReply, Status> {
        ring_for_request(&self.ring, &request.cluster, &request.incarnation, request.epoch).await?;
        // Wait for the disk, so that a node with a stalled disk does not respond. Such a node would prolong the
        // pause in which the archiver takes its snapshots.
        self.replica.committer().barrier().await.map_err(ReplicaError::from)?;
        let log = self.replica.committer().key_log();
        let writers = log.trim(request.archived_position, request.archived_epoch, request.is_drained);
        let first = log.positions().start;
        let end = log.durable_end();
        // Load the ring last, so that it is at least as new as the values above.
        let installed =
            self.ring.load().filter(|installed| installed.view.ring().policy.key_log && first <= end.position);
        let installed = installed.ok_or_else(|| Status::unavailable("the key log has not started"))?;
        Ok(PollKeyLogReply {
            epoch: installed.view.epoch(),
            first,
            end: Some(end),
            is_rolled_back: !log.confirm(request.seen.unwrap_or_default()),
            hint_targets: self.replica.hints.targets().into_iter().map(uuid_bytes).collect(),
            writers: writers.into_iter().map(uuid_bytes).collect(),
            bytes: self.replica.summary.counters.sum(installed.view.count(), |_| true).bytes,
        })
    }

    /// Returns a page of the keys that changed between a position and a snapshot.
    ///
    /// # Errors
    /// Fails with `NOT_FOUND` if the snapshot is not retained, and `OUT_OF_RANGE` if the log has dropped the position.
    pub async fn read_key_log(&self, request: &ReadKeyLogRequest) -> Result<ReadKeyLogReply, Status> {
        let snapshot = self.get(request.snapshot)?;
        let log = self.replica.committer().key_log();
        let range = KeyLog::records(request.position..snapshot.log_end);
        let page = self.replica.reader().scan(Keyspace::Meta, range, PAGE_ITEMS_MAX, LOG_PAGE_BYTES).await;
        let page = page.map_err(read_error_status)?;
        // Check after the scan, during which records may have been removed.
        if request.position < log.positions().start {
            return Err(Status::out_of_range("the key log has been dropped"));
        }
        if log.durable_end().position < snapshot.log_end {
            self.replica.committer().barrier().await.map_err(ReplicaError::from)?;
        }
        Ok(ReadKeyLogReply {
            end: Some(log.durable_end()),
            next: page.items.last().filter(|_| page.more).map(|(key, record)| KeyLog::position_after(key, record)),
            keys: page.items.into_iter().flat_map(|(_, record)| KeyLog::keys(record)).collect(),
            flushed_until: snapshot.flushed_until.clone(),
        })
    }

    /// Returns the objects of as many of the keys as fit in a page.
    ///
    /// # Errors
    /// Fails with `NOT_FOUND` if the snapshot is not retained.
    pub async fn read_objects(&self, request: ReadSnapshotRequest) -> Result<PageReply, Status> {
        let snapshot = self.get(request.snapshot)?;
        let read = move |_: &dyn Engine| {
            let view = &snapshot.installed.view;
            let mut packer = Packer::new(OBJECT_PAGE_BYTES);
            for key in request.keys.iter().take(PAGE_ITEMS_MAX) {
                let object = snapshot.data.get(&storage_key(view.token(key), key)).map_err(read_error_status)?;
                packer.push(&[], &object.unwrap_or_default());
                if packer.is_full() {
                    break;
                }
            }
            let more = packer.items() < request.keys.len();
            let (packed, checksum) = packer.finish();
            Ok(PageReply { packed, checksum, more, epoch: view.epoch() })
        };
        self.replica.reader().run(Work::Scan, read).await
    }
}

/// Decodes the reply of [`Snapshots::read_objects`]. Returns `None` if it is corrupt.
#[must_use]
pub fn unpack_objects(page: PageReply) -> Option<Vec<Bytes>> {
    Some(unpack(page.packed, page.checksum)?.into_iter().map(|(_, object)| object).collect())
}
