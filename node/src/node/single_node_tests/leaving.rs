//! A node that is leaving the ring.

use super::{TIMEOUT, TestNode, is_stored, object};
use crate::config::Limits;
use crate::net;
use crate::sync::Handover;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Hint, SignedRing, request::Operation};
use dynamo::preference::MemberIndex;
use dynamo::ring::{MemberState, to_json};
use std::time::Duration;
use uuid::Uuid;

/// Otherwise an acknowledged write would disappear with the node.
#[tokio::test]
async fn node_does_not_retire_while_it_is_storing_a_hint() {
    let node = TestNode::start(net::tcp_connector()).await;
    let parts = &node.parts;
    // The peer server does this for each frame.
    let operation = parts.replica.grace_period_guard();
    let whole_queue = parts.replica.committer().reserve(Limits::default().commit_queue_bytes_max).await.unwrap();
    let hint = Hint { incarnation: uuid_bytes(Uuid::from_u128(2)), object: object(&["value"]) };
    let hinted = tokio::spawn(node.request_for_key("key", Operation::Hint(hint)));
    tokio::time::sleep(Duration::from_millis(100)).await;

    let mut ring = node.view.ring().clone();
    ring.epoch += 1;
    ring.members[0].state = MemberState::Leaving;
    for placement in &mut ring.partitions {
        (placement.preference, placement.epoch) = ([1, 2].map(MemberIndex).to_vec(), ring.epoch);
    }
    parts.ring.install(SignedRing::unsigned(to_json(&ring)), || {}).await.unwrap();
    let handover = tokio::spawn(Handover::new(parts.puller.clone()).run());
    tokio::time::sleep(Duration::from_millis(500)).await;
    drop(whole_queue);
    assert!(is_stored(&tokio::time::timeout(TIMEOUT, hinted).await.unwrap().unwrap()));
    drop(operation);
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(!parts.ring.is_retired());
    handover.abort();
}
