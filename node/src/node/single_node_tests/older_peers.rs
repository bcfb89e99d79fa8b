//! Checks how a node treats peers of earlier releases.

use super::in_flight::{connect_to_peers, default_response, mock_peers_with_standing, with_hello};
use super::{TIMEOUT, TestNode};
use annulus_proto::v1::{Hello, Marks, Request, Standing, failure, reply, request::Operation};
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

#[tokio::test]
async fn marks_are_ignored_while_a_peer_would_not_rank_by_them() {
    for supports_marks in [false, true] {
        let hello = Hello { supports_ranking: true, supports_marks, ..Hello::default() };
        let marks = Some(Marks { peers: vec![0, 1, 2], ..Marks::default() });
        let responder = |request: Request, peer| async move { default_response(&request, peer) }.boxed();
        let peers =
            mock_peers_with_standing(hello, Standing { marks, ..Standing::default() }, Arc::new(responder));
        let node = connect_to_peers(TestNode::start(peers).await).await;
        assert_eq!(node.parts.peers.ranking().has_marked_peers(), supports_marks);
    }
}
