//! A replica's part in garbage collection: pruning version vector entries, finishing transfers, and finding unused pages.

use super::in_flight::with_gated_peers;
use super::{NodeParts, TIMEOUT, TestNode, object};
use crate::config::Limits;
use crate::net;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{CollectRequest, DeadObject, SignedRing, collect_request::Stage};
use annulus_redis::collections::PageKey;
use annulus_redis::database::Database;
use annulus_redis::store::commit_record;
use bytes::Bytes;
use dynamo::object::{Actor, Context, Object};
use dynamo::preference::MemberIndex;
use dynamo::ring::to_json;
use dynamo::token::slot;
use dynamo::transaction::{BallotNumber, BatchId, CommitCondition, Message, Proposal};
use futures::FutureExt;
use uuid::Uuid;

/// Returns whether a replica must retain a key's obsolete version vector entries while an undecided batch gives the key these
/// values.
async fn is_pruning_blocked_by(undecided: &[&'static str]) -> bool {
    let node = TestNode::start(net::tcp_connector()).await;
    let replica = &node.parts.replica;
    let (key, stored_object) = ("key", object(&["1", "2", "3"]));
    let stored =
        replica.merge(node.view.token(key.as_bytes()), key.as_bytes(), stored_object.clone(), node.view.epoch());
    stored.await.unwrap().unwrap().await.unwrap();
    node.accept_object(&[key], 9, object(undecided)).await;
    let entries = Object::decode(stored_object).unwrap().prunable_entries(|_| false, 256);
    assert_eq!(entries.iter().len(), 2);
    refuses_to_prune(&node, key.into(), &entries).await
}

async fn refuses_to_prune(node: &TestNode, key: Bytes, entries: &Context) -> bool {
    let request = CollectRequest {
        cluster: uuid_bytes(Uuid::nil()),
        incarnation: uuid_bytes(Uuid::from_u128(1)),
        epoch: node.view.epoch(),
        stage: Stage::Confirm.into(),
        objects: vec![DeadObject { key, hash: 0, context_to_prune: Some(entries.encode()) }],
    };
    node.parts.collector.handle_request(&request).await.unwrap().refused.contains(&0)
}

/// A counter that is incremented constantly always has an undecided batch.
#[tokio::test]
async fn undecided_batch_that_covers_the_same_writes_does_not_block_pruning() {
    assert!(!is_pruning_blocked_by(&["1", "2", "3", "4"]).await);
    assert!(is_pruning_blocked_by(&["1"]).await, "the batch would resurrect the first value");
}

/// Without the ballot's version vector entry in the commit record, a committed transaction would appear aborted.
#[tokio::test]
async fn commit_record_is_not_pruned_while_an_intent_refers_to_its_ballot() {
    let node = TestNode::start(net::tcp_connector()).await;
    let (key, stored_object) = (commit_record(7), object(&["1", "2", "3"]));
    let stored = node.parts.replica.merge(node.view.token(&key), &key, stored_object.clone(), node.view.epoch());
    stored.await.unwrap().unwrap().await.unwrap();
    let entries = Object::decode(stored_object).unwrap().prunable_entries(|_| false, 256);
    let (entry_actor, counter) = entries.iter().next().unwrap();
    for (number, actor, is_retained) in [(1, Actor::for_transactions(99, 99), false), (2, entry_actor, true)] {
        let ballot = BallotNumber { counter: 1, actor: Actor::for_transactions(9, 9) };
        let intent = Proposal {
            ballot,
            number,
            placement_epoch: node.view.epoch(),
            id: BatchId { ballot, number },
            items: Vec::new(),
            previous_batch: None,
            previous_writes: Vec::new(),
            condition: Some(CommitCondition { home: 7, ballot: BallotNumber { counter: 1, actor }, counter }),
        };
        node.parts.replica.handle_message(8, Message::Accept(intent), node.view.epoch()).await.unwrap();
        assert_eq!(refuses_to_prune(&node, key.clone(), &entries).await, is_retained);
    }
}

/// Returns whether the collector finds an unfinished transfer between hash slots, in a slot whose leader satisfies `is_led_by`.
async fn finds_transfer(node: &TestNode, is_led_by: impl Fn(MemberIndex) -> bool) -> bool {
    let view = node.parts.ring.load().unwrap().view.clone();
    let is_led = |key: &Bytes| is_led_by(view.placement(view.partition(view.token(key))).unwrap().preference[0]);
    let records =
        ('a'..='z').map(|tag| Database::TRANSFERS.stored_key(&Bytes::from(format!("{{{tag}}}12345678n"))));
    let record = records.into_iter().find(is_led).unwrap();
    let collector = &node.parts.collector;
    let commits = node.engine.commits.lock();
    let stored = node.parts.replica.merge(view.token(&record), &record, object(&["note"]), view.epoch());
    let stored = stored.now_or_never().unwrap().unwrap().unwrap();
    let collecting = tokio::spawn(collector.clone().run());
    // A collector pass starts while the transfer's record is counted but not yet on disk.
    std::thread::sleep(2 * Limits::default().gc_interval);
    drop(commits);
    stored.await.unwrap();
    let found = tokio::time::timeout(TIMEOUT, collector.move_sweeps.next()).await.is_ok();
    collecting.abort();
    found
}

/// Nodes of earlier releases do not finish transfers between hash slots that other nodes have started.
#[tokio::test(flavor = "multi_thread")]
async fn replica_finishes_transfers_that_an_earlier_release_ignores() {
    let (node, response_permits) = with_gated_peers().await;
    response_permits.add_permits(10_000);
    assert!(finds_transfer(&node, |first| first != MemberIndex(0)).await);
}

/// The data in transit is invisible to clients until the transfer is finished.
#[tokio::test(flavor = "multi_thread")]
async fn transfer_is_finished_while_its_partition_moves() {
    let (node, response_permits) = with_gated_peers().await;
    response_permits.add_permits(10_000);
    node.start_moving().await;
    assert!(finds_transfer(&node, |first| first == MemberIndex(0)).await);
}

/// A node may copy the pages of a collection that was overwritten earlier, and nothing then marks the slot for garbage
/// collection.
#[tokio::test]
async fn unused_pages_are_found_after_their_partition_has_moved() {
    let node = TestNode::start(net::tcp_connector()).await;
    let NodeParts { replica, collector, ring, .. } = &*node.parts;
    let page = PageKey { slot: slot(node.led_key().as_bytes()), tree: 7, number: 1 }.stored_key();
    replica.store(node.view.token(&page), &page, object(&["page"]), node.view.epoch()).await.unwrap();
    let collecting = tokio::spawn(collector.clone().run());
    let mut moved = node.view.ring().clone();
    // The collector compares each ring with that of its previous pass.
    let keep_moving = async {
        loop {
            moved.epoch += 1;
            moved.partitions.iter_mut().for_each(|placement| placement.epoch = moved.epoch);
            ring.install(SignedRing::unsigned(to_json(&moved)), || {}).await.unwrap();
            tokio::time::sleep(Limits::default().gc_interval).await;
        }
    };
    tokio::select! {
        () = keep_moving => {}
        found = tokio::time::timeout(TIMEOUT, collector.collection_sweeps.next()) => assert!(found.is_ok()),
    }
    collecting.abort();
}
