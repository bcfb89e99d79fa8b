//! Tests of proposals that omit the objects of the previous batch, because the leader presumes that the replica has them.

use super::{TestNode, ballot_number, is_stored, object, paxos_request};
use annulus_proto::v1::reply;
use annulus_replication::net;
use bytes::Bytes;
use dynamo::transaction::{Answer, BatchId, Item, Message, Proposal, patch};

/// If the replica accepted it without the previous batch, a later leader would take its stale copy for that batch's write.
#[tokio::test]
async fn only_a_replica_with_the_previous_batch_accepts() {
    let (node, ballot) = (TestNode::start(net::tcp_connector()).await, ballot_number(1));
    let item = |key: &'static str, object| Item { key: Bytes::from_static(key.as_bytes()), object };
    let second = Proposal {
        ballot,
        number: 2,
        placement_epoch: node.view.epoch(),
        id: BatchId { ballot, number: 2 },
        items: [item("{a}second", object(&["two"]))].into(),
        previous_batch: Some(BatchId { ballot, number: 1 }),
        previous_writes: vec![
            item("{a}first", Bytes::from_static(patch::OMITTED)),
            item("{a}small", object(&["one"])),
        ]
        .into(),
        receipts: Bytes::new(),
        condition: None,
    };
    let second = paxos_request("a", &Message::AcceptIfCopiesMatch(second, Vec::new()));
    assert_eq!(node.request(second.clone()).await, reply::Result::PaxosAnswer(Answer::CopiesDiffer.encode()));
    let small = node.parts.replica.data.local_copy(&"{a}small".into()).unwrap();
    assert_eq!(small.item.object, "", "a part of the previous batch was applied");
    node.accept(&["{a}first", "{a}small"], &["one"]).await;
    for copy in ["original", "duplicate"] {
        assert!(is_stored(&node.request(second.clone()).await), "{copy}");
    }
    assert_eq!(node.read(&["{a}first"]).await, ["one"]);
}
