//! The peer port, which serves both peer streams and gRPC. The first bytes of a connection identify its protocol.
//!
//! A *peer stream* is a long-lived connection that carries another node's requests in Annulus's own framing. It starts with `PREFACE`.

use super::exchange::PeerService;
use super::frames::PREFACE;
use crate::net::{BoxedIo, Incoming};
use annulus_pki::Role;
use futures::StreamExt;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

/// How long a connection may take to send its first bytes.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the peer streams among the incoming connections until `stop` is cancelled, and returns the other connections for gRPC.
/// The caller must [limit](crate::net::limit_sockets) the number of connections.
pub fn split_protocols(mut incoming: Incoming, service: Arc<PeerService>, stop: CancellationToken) -> Incoming {
    let (grpc, grpc_rx) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                () = stop.cancelled() => return,
                Some(_) = connections.join_next(), if !connections.is_empty() => continue,
                accepted = incoming.next() => accepted,
            };
            match accepted {
                None => return,
                Some(Err(error)) => tracing::warn!(%error, "cannot accept a peer connection"),
                Some(Ok(io)) => drop(connections.spawn(route_connection(io, service.clone(), grpc.clone()))),
            }
        }
    });
    Box::pin(ReceiverStream::new(grpc_rx))
}

async fn route_connection(mut io: BoxedIo, service: Arc<PeerService>, grpc: mpsc::Sender<io::Result<BoxedIo>>) {
    let mut first = [0; PREFACE.len()];
    match tokio::time::timeout(PREFACE_TIMEOUT, io.read_exact(&mut first)).await {
        Ok(Ok(_)) if first == PREFACE => match io.caller().has_role(Role::Node) {
            true => service.serve_stream(io).await,
            false => {
                tracing::warn!(remote = ?io.addresses().remote, "peer stream rejected: the certificate lacks the node role")
            }
        },
        Ok(Ok(_)) => {
            io.push_back(&first);
            drop(grpc.send(Ok(io)).await);
        }
        Ok(Err(_)) | Err(_) => {}
    }
}
