//! Tests a node that is leaving the ring. Once other nodes have all its data, its `Handover` task *retires* it: the task marks the
//! data directory as safe to wipe.

use super::{TIMEOUT, TestNode, is_stored, object};
use crate::config::Limits;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Hint, SignedRing, request::Operation};
use annulus_replication::net;
use annulus_replication::sync::Handover;
use dynamo::preference::MemberIndex;
use dynamo::ring::{MemberState, to_json};
use std::time::Duration;
use uuid::Uuid;

/// The node starts to leave while a hint is waiting to be stored. If the node retired, that hint would be wiped, although it counts
/// towards the quorum of a write.
#[tokio::test]
async fn node_does_not_retire_while_it_is_storing_a_hint() {
    let node = TestNode::start(net::tcp_connector()).await;
    let parts = &node.parts;
    // Register an in-flight operation, as the server does for requests from peers. `Handover` waits until the guard is dropped.
    let in_flight_guard = parts.replica.grace_period_guard();
    // Reserve the whole commit queue, so that the hint cannot be stored yet.
    let whole_queue = parts.replica.committer().reserve(Limits::default().commit_queue_bytes_max).await.unwrap();
    let other_node_id = Uuid::from_u128(2);
    let hint = Hint { incarnation: uuid_bytes(other_node_id), object: object(&["value"]), is_optional: false };
    let hint_reply = tokio::spawn(node.request_for_key("key", Operation::Hint(hint)));
    tokio::time::sleep(Duration::from_millis(100)).await;

    // The node under test is member 0. Install a ring in which it is leaving, and members 1 and 2 store all partitions.
    let mut ring = node.view.ring().clone();
    ring.epoch += 1;
    ring.members[0].state = MemberState::Leaving;
    for placement in &mut ring.partitions {
        (placement.preference, placement.epoch) = ([1, 2].map(MemberIndex).to_vec(), ring.epoch);
    }
    // `install` calls this function to wait for writes that were admitted under the old ring. This test must not wait for the hint.
    let fence_writers = || {};
    parts.ring.install(SignedRing::unsigned(to_json(&ring)), fence_writers).await.unwrap();
    let handover = tokio::spawn(Handover::new(parts.puller.clone()).run());
    tokio::time::sleep(Duration::from_millis(500)).await;
    drop(whole_queue);
    assert!(is_stored(&tokio::time::timeout(TIMEOUT, hint_reply).await.unwrap().unwrap()));
    drop(in_flight_guard);
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(!parts.ring.is_retired());
    handover.abort();
}
