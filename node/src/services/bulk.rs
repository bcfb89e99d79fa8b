//! Bulk operations between nodes. Each has its own gRPC call, because it is too large for the one stream that carries all ordinary
//! requests to a peer.

use crate::parts::NodeParts;
use crate::reclamation::Collector;
use annulus_proto::v1::peer_server::Peer;
use annulus_proto::v1::{
    CollectReply, CollectRequest, CompareReply, CompareRequest, ExportRequest, PageReply, PageRequest,
    PollKeyLogReply, PollKeyLogRequest, PullReply, PullRequest, ReadKeyLogReply, ReadKeyLogRequest,
    ReadSnapshotRequest, SnapshotReply, SnapshotRequest, TakeReply, TakeRequest,
};
use annulus_replication::replica::Replica;
use annulus_replication::ring_state::RingState;
use annulus_replication::sync::{self, Puller, Snapshots};
use std::sync::Arc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// Serves the `Peer` gRPC service.
pub(crate) struct BulkService {
    ring: Arc<RingState>,
    replica: Arc<Replica>,
    /// Copies data from peers.
    puller: Arc<Puller>,
    snapshots: Arc<Snapshots>,
    /// The garbage collector for tombstones.
    collector: Arc<Collector>,
}

impl BulkService {
    pub(crate) fn new(parts: &NodeParts) -> Self {
        Self {
            ring: parts.ring.clone(),
            replica: parts.replica.clone(),
            puller: parts.puller.clone(),
            snapshots: parts.snapshots.clone(),
            collector: parts.collector.clone(),
        }
    }
}

#[tonic::async_trait]
impl Peer for BulkService {
    /// Returns one page of a partition's keys, for a client's scan.
    async fn page(&self, request: Request<PageRequest>) -> Result<Response<PageReply>, Status> {
        sync::serve_page(&self.ring, &self.replica, request.into_inner()).await.map(Response::new)
    }

    /// Compares checksums, to find the token ranges in which the caller's data differs from this node's.
    async fn compare(&self, request: Request<CompareRequest>) -> Result<Response<CompareReply>, Status> {
        sync::serve_compare(&self.puller, request.into_inner()).await.map(Response::new)
    }

    /// Returns a batch of the objects that the caller lacks.
    async fn pull(&self, request: Request<PullRequest>) -> Result<Response<PullReply>, Status> {
        sync::serve_pull(&self.puller, request.into_inner()).await.map(Response::new)
    }

    /// Makes this node pull a partition from the caller, which does not replicate that partition.
    async fn take(&self, request: Request<TakeRequest>) -> Result<Response<TakeReply>, Status> {
        sync::serve_take(&self.puller, request.into_inner()).await.map(Response::new)
    }

    type ExportStream = ReceiverStream<Result<PageReply, Status>>;

    /// Streams the data that this node stores for a range of hash slots, for a backup.
    async fn export(
        &self,
        requests: Request<Streaming<ExportRequest>>,
    ) -> Result<Response<Self::ExportStream>, Status> {
        sync::serve_export(&self.puller, &self.snapshots, requests.into_inner()).await.map(Response::new)
    }

    /// Executes one step in taking, retaining or releasing a snapshot for a backup.
    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<SnapshotReply>, Status> {
        self.snapshots.handle(request.get_ref()).await.map(Response::new)
    }

    /// Trims the log of changed keys and reports its state, for a continuous archive.
    async fn poll_key_log(
        &self,
        request: Request<PollKeyLogRequest>,
    ) -> Result<Response<PollKeyLogReply>, Status> {
        self.snapshots.poll_key_log(request.get_ref()).await.map(Response::new)
    }

    /// Returns a page of that log.
    async fn read_key_log(
        &self,
        request: Request<ReadKeyLogRequest>,
    ) -> Result<Response<ReadKeyLogReply>, Status> {
        self.snapshots.read_key_log(request.get_ref()).await.map(Response::new)
    }

    /// Returns the objects of some keys in a snapshot.
    async fn read_snapshot(&self, request: Request<ReadSnapshotRequest>) -> Result<Response<PageReply>, Status> {
        self.snapshots.read_objects(request.into_inner()).await.map(Response::new)
    }

    /// Executes one stage of the garbage collection of tombstones and expired keys.
    async fn collect(&self, request: Request<CollectRequest>) -> Result<Response<CollectReply>, Status> {
        self.collector.handle_request(request.get_ref()).await.map(Response::new)
    }
}
