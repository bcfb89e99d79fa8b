//! Bulk operations between nodes, which are too large for the shared request stream.

use crate::parts::NodeParts;
use crate::replica::Replica;
use crate::ring_state::RingState;
use crate::sync::{self, Puller, Snapshots};
use crate::tombstones::Collector;
use annulus_proto::v1::peer_server::Peer;
use annulus_proto::v1::{
    CollectReply, CollectRequest, CompareReply, CompareRequest, ExportRequest, PageReply, PageRequest, PullReply,
    PullRequest, SnapshotReply, SnapshotRequest, TakeReply, TakeRequest,
};
use std::sync::Arc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// Serves the `Peer` gRPC service.
pub(crate) struct BulkService {
    ring: Arc<RingState>,
    replica: Arc<Replica>,
    puller: Arc<Puller>,
    snapshots: Arc<Snapshots>,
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
    async fn page(&self, request: Request<PageRequest>) -> Result<Response<PageReply>, Status> {
        sync::serve_page(&self.ring, &self.replica, request.into_inner()).await.map(Response::new)
    }

    async fn compare(&self, request: Request<CompareRequest>) -> Result<Response<CompareReply>, Status> {
        sync::serve_compare(&self.puller, request.into_inner()).await.map(Response::new)
    }

    async fn pull(&self, request: Request<PullRequest>) -> Result<Response<PullReply>, Status> {
        sync::serve_pull(&self.puller, request.into_inner()).await.map(Response::new)
    }

    async fn take(&self, request: Request<TakeRequest>) -> Result<Response<TakeReply>, Status> {
        sync::serve_take(&self.puller, request.into_inner()).await.map(Response::new)
    }

    type ExportStream = ReceiverStream<Result<PageReply, Status>>;

    async fn export(
        &self,
        requests: Request<Streaming<ExportRequest>>,
    ) -> Result<Response<Self::ExportStream>, Status> {
        sync::serve_export(&self.puller, &self.snapshots, requests.into_inner()).await.map(Response::new)
    }

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<SnapshotReply>, Status> {
        self.snapshots.handle(request.get_ref()).await.map(Response::new)
    }

    async fn collect(&self, request: Request<CollectRequest>) -> Result<Response<CollectReply>, Status> {
        self.collector.handle_request(request.get_ref()).await.map(Response::new)
    }
}
