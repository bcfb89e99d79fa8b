//! Checks what a node sends to peers of earlier releases.

use super::TIMEOUT;
use super::in_flight::{default_response, with_hello};
use annulus_proto::v1::{Hello, Request, failure, reply, request::Operation};
use bytes::Bytes;
use futures::FutureExt;
use std::sync::Arc;
use tokio::time::timeout;

/// Requests the hot keys of a peer with this handshake, without checking its flag. The peer replies `Stored` to any request.
async fn request_hot_keys(hello: Hello) -> reply::Result {
    let responder = |request: Request, peer| async move { default_response(&request, peer) }.boxed();
    let node = with_hello(hello, Arc::new(responder)).await;
    let peers = node.parts.peers.all();
    let request = peers[0].request(Bytes::new(), /* placement_epoch */ 0, Operation::HotKeys(Bytes::new()));
    timeout(TIMEOUT, request).await.unwrap().unwrap()
}

#[tokio::test]
async fn request_reaches_only_a_peer_with_its_flag() {
    let reply = request_hot_keys(Hello { supports_hot_keys: true, ..Hello::default() }).await;
    assert!(matches!(reply, reply::Result::Stored(_)), "{reply:?}");

    let reply = request_hot_keys(Hello::default()).await;
    let reply::Result::Failure(failure) = reply else { panic!("the peer has replied {reply:?}") };
    assert_eq!(failure.code(), failure::Code::Invalid);
}
