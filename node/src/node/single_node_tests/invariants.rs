//! A message that violates an invariant is counted, and the node keeps serving.

use super::{TestNode, ballot_number, is_stored, object, paxos_request};
use annulus_replication::invariant::{self, Invariant};
use annulus_replication::net;
use bytes::Bytes;
use dynamo::token::slot;
use dynamo::transaction::{BatchId, CommitCondition, Items, Message, Proposal};

#[tokio::test]
async fn intent_that_depends_on_its_own_slot_is_refused() {
    let node = TestNode::start(net::tcp_connector()).await;
    let ballot = ballot_number(1);
    let intent = Proposal {
        ballot,
        number: 1,
        placement_epoch: node.view.epoch(),
        id: BatchId { ballot, number: 1 },
        items: Items::new(),
        previous_batch: None,
        previous_writes: Items::new(),
        receipts: Bytes::new(),
        condition: Some(CommitCondition { home: slot(b"a"), ballot, counter: 1 }),
    };
    assert!(!is_stored(&node.request(paxos_request("a", &Message::Accept(intent))).await));
    assert_eq!(invariant::failures().get(&Invariant::IntentHasOtherHome), Some(&1));
    assert!(node.parts.replica.acceptor.undecided().is_empty());
    node.accept_object(&["a"], 1, object(&["value"])).await;
}

#[tokio::test]
async fn decided_batch_is_applied_even_if_it_violates_an_invariant() {
    let node = TestNode::start(net::tcp_connector()).await;
    let batch = node.accept_object(&["a", "b"], 1, object(&["value"])).await;
    assert!(is_stored(&node.request(paxos_request("a", &Message::Decided(batch))).await));
    assert_eq!(invariant::failures().get(&Invariant::AppliedKeyIsInSlot), Some(&1));
    assert_eq!(node.read(&["a", "b"]).await, ["value", "value"]);
}
