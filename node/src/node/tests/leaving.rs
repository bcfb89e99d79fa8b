//! A node that is leaving the ring.

use super::{Holder, TIMEOUT, is_stored, object};
use crate::config::Limits;
use crate::net;
use crate::sync::Unlisted;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Hint, SignedRing, request::Operation};
use dynamo::preference::MemberIndex;
use dynamo::ring::{MemberState, to_json};
use std::time::Duration;
use uuid::Uuid;

/// Otherwise an acknowledged write would disappear with the node.
#[tokio::test]
async fn node_does_not_retire_while_it_is_storing_a_hint() {
    let holder = Holder::start(net::tcp_connector()).await;
    let parts = &holder.parts;
    // The peer server does this for each frame.
    let operation = parts.replica.begin_operation();
    let everything = parts.replica.committer().reserve(Limits::default().commit_queue_bytes_max).await.unwrap();
    let hint = Hint { incarnation: uuid_bytes(Uuid::from_u128(2)), object: object(&["value"]) };
    let hinted = tokio::spawn(holder.ask_about("key", Operation::Hint(hint)));
    tokio::time::sleep(Duration::from_millis(100)).await;

    let mut ring = holder.view.ring().clone();
    ring.epoch += 1;
    ring.members[0].state = MemberState::Leaving;
    for placement in &mut ring.partitions {
        (placement.preference, placement.epoch) = ([1, 2].map(MemberIndex).to_vec(), ring.epoch);
    }
    parts.ring.install(SignedRing::unsigned(to_json(&ring)), || {}).await.unwrap();
    let unlisted = tokio::spawn(Unlisted::new(parts.puller.clone()).run());
    tokio::time::sleep(Duration::from_millis(500)).await;
    drop(everything);
    assert!(is_stored(&tokio::time::timeout(TIMEOUT, hinted).await.unwrap().unwrap()));
    drop(operation);
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(!parts.ring.is_retired());
    unlisted.abort();
}
