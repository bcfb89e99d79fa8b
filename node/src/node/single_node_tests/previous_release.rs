//! Checks how a node treats peers of the previous release.

use super::TIMEOUT;
use super::in_flight::{current_hello, default_response, with_hello};
use annulus_proto::previous;
use annulus_proto::v1::{Hello, Request, TransactionId, failure, reply, request::Operation};
use bytes::Bytes;
use futures::FutureExt;
use std::sync::Arc;
use tokio::time::timeout;

/// Cancels a transaction on a peer with this handshake. The peer replies `Stored` to any such request.
async fn cancel_transaction(hello: Hello) -> reply::Result {
    let responder = |request: Request, peer| async move { default_response(&request, peer) }.boxed();
    let node = with_hello(hello, Arc::new(responder)).await;
    let peers = node.parts.peers.all();
    let operation = Operation::CancelTransaction(TransactionId::default());
    let request = peers[0].request(Bytes::new(), /* placement_epoch */ 0, operation);
    timeout(TIMEOUT, request).await.unwrap().unwrap()
}

#[tokio::test]
async fn request_reaches_only_a_peer_that_knows_its_operation() {
    let reply = cancel_transaction(current_hello()).await;
    assert!(matches!(reply, reply::Result::Stored(_)), "{reply:?}");

    let reply = cancel_transaction(previous::hello()).await;
    let reply::Result::Failure(failure) = reply else { panic!("the peer has replied {reply:?}") };
    assert_eq!(failure.code(), failure::Code::Invalid);
}
