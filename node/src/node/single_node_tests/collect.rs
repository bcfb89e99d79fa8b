//! A replica's part in garbage collection: pruning version vector entries, finishing transfers, and finding unused pages.
//!
//! * A *transfer* moved a value between hash slots in several steps, below data level 5. A hidden record tracks its progress.
//!
//! `object(values)` builds the encoded state of a key to which successive transactions have written `values`. Each of these
//! transactions has its own version vector entry.

use super::in_flight::with_gated_peers;
use super::{NodeParts, TIMEOUT, TestNode, object};
use crate::config::Limits;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{CollectRequest, DeadObject, SignedRing, collect_request::Stage};
use annulus_redis::collections::PageKey;
use annulus_redis::database::Database;
use annulus_redis::store::commit_record;
use annulus_replication::net;
use annulus_replication::replica::durable;
use bytes::Bytes;
use dynamo::object::{Actor, Context, Object};
use dynamo::preference::MemberIndex;
use dynamo::ring::to_json;
use dynamo::token::slot;
use dynamo::transaction::{BallotNumber, BatchId, CommitCondition, Items, Message, Proposal};
use futures::FutureExt;
use uuid::Uuid;

/// The limit for `prunable_entries`. No object here reaches it.
const ENTRIES_MAX: usize = 256;
/// The index of the node under test in the ring.
const THIS_NODE: MemberIndex = MemberIndex(0);

/// Stores a key with the history 1, 2, 3, and accepts an undecided batch that gives the key the history `undecided`. Returns whether
/// the replica then refuses to prune the version vector entries of the overwritten values 1 and 2.
async fn is_pruning_blocked_by(undecided: &[&'static str]) -> bool {
    let node = TestNode::start(net::tcp_connector()).await;
    let replica = &node.parts.replica;
    let (key, stored_object) = ("key", object(&["1", "2", "3"]));
    let stored = replica
        .data
        .merge(
            &replica.grace_period_guard(),
            node.view.token(key.as_bytes()),
            key.as_bytes(),
            stored_object.clone(),
            node.view.epoch(),
        )
        .await;
    stored.unwrap().unwrap().await.unwrap();
    let ballot_counter = 9;
    node.accept_object(&[key], ballot_counter, object(undecided)).await;
    let entries = overwritten_entries(stored_object);
    assert_eq!(entries.iter().len(), 2);
    refuses_to_prune(&node, key.into(), &entries).await
}

/// Returns the version vector entries of the values that have been overwritten in an encoded object.
fn overwritten_entries(encoded: Bytes) -> Context {
    let is_written_by_current_replica = |_| false;
    Object::decode(encoded).unwrap().prunable_entries(is_written_by_current_replica, ENTRIES_MAX)
}

/// Asks the node to confirm that `entries` may be pruned from a key, and returns whether it refuses.
async fn refuses_to_prune(node: &TestNode, key: Bytes, entries: &Context) -> bool {
    let request = CollectRequest {
        cluster: uuid_bytes(Uuid::nil()),
        incarnation: uuid_bytes(Uuid::from_u128(1)),
        epoch: node.view.epoch(),
        stage: Stage::Confirm.into(),
        objects: vec![DeadObject { key, context_to_prune: Some(entries.encode()), ..DeadObject::default() }],
    };
    // `refused` contains indices into `objects`.
    node.parts.collector.handle_request(&request).await.unwrap().refused.contains(&0)
}

/// A key that is incremented constantly always has an undecided batch. If every such batch blocked pruning, the key's version vector
/// would never be pruned.
#[tokio::test]
async fn undecided_batch_that_covers_the_same_writes_does_not_block_pruning() {
    assert!(!is_pruning_blocked_by(&["1", "2", "3", "4"]).await);
    assert!(is_pruning_blocked_by(&["1"]).await, "the batch would resurrect the first value");
}

/// The commit record's version vector entry for a ballot shows that the transaction committed in that ballot. If the entry were
/// pruned, the transaction would appear aborted.
#[tokio::test]
async fn commit_record_is_not_pruned_while_an_intent_refers_to_its_ballot() {
    let node = TestNode::start(net::tcp_connector()).await;
    let (home, intent_slot) = (7, 8);
    let (key, stored_object) = (commit_record(home), object(&["1", "2", "3"]));
    let stored = node
        .parts
        .replica
        .data
        .merge(
            &node.parts.replica.grace_period_guard(),
            node.view.token(&key),
            &key,
            stored_object.clone(),
            node.view.epoch(),
        )
        .await;
    stored.unwrap().unwrap().await.unwrap();
    let entries = overwritten_entries(stored_object);
    let (entry_actor, counter) = entries.iter().next().unwrap();
    // An actor is the writer that a version vector entry belongs to. Each ballot has one. The IDs 9 and 99 are arbitrary.
    let (intent_slot_leader, unrelated_actor) = (Actor::for_transactions(9, 9), Actor::for_transactions(99, 99));
    for (number, actor, is_retained) in [(1, unrelated_actor, false), (2, entry_actor, true)] {
        let ballot = BallotNumber { counter: 1, actor: intent_slot_leader };
        let intent = Proposal {
            ballot,
            number,
            placement_epoch: node.view.epoch(),
            id: BatchId { ballot, number },
            items: Items::new(),
            previous_batch: None,
            previous_writes: Items::new(),
            receipts: Bytes::new(),
            condition: Some(CommitCondition { home, ballot: BallotNumber { counter: 1, actor }, counter }),
        };
        node.parts
            .replica
            .acceptor
            .handle_message(intent_slot, Message::Accept(intent), node.view.epoch())
            .await
            .unwrap();
        assert_eq!(refuses_to_prune(&node, key.clone(), &entries).await, is_retained);
    }
}

/// Stores the record of an unfinished transfer in a slot whose leader satisfies `is_wanted_leader`. Returns whether the garbage
/// collector finds the record.
async fn finds_transfer(node: &TestNode, is_wanted_leader: impl Fn(MemberIndex) -> bool) -> bool {
    let view = node.parts.ring.load().unwrap().view.clone();
    let has_wanted_leader =
        |key: &Bytes| is_wanted_leader(view.placement(view.partition(view.token(key))).unwrap().preference[0]);
    // The key of a transfer's record is a hash tag, an 8-byte ID, and the letter `n`, which identifies the kind of hidden key.
    let records =
        ('a'..='z').map(|tag| Database::TRANSFERS.stored_key(&Bytes::from(format!("{{{tag}}}12345678n"))));
    let record = records.into_iter().find(has_wanted_leader).unwrap();
    let collector = &node.parts.collector;
    // While this lock is held, the storage engine cannot commit.
    let commits_blocked = node.engine.commits.lock();
    let stored = node
        .parts
        .replica
        .data
        .merge(
            &node.parts.replica.grace_period_guard(),
            view.token(&record),
            &record,
            object(&["note"]),
            view.epoch(),
        )
        .now_or_never();
    let stored = stored.unwrap().unwrap().unwrap();
    let collecting = tokio::spawn(collector.clone().run());
    // Wait for the collector to start a pass. The replica's in-memory counters already include the record, but the disk does not.
    std::thread::sleep(2 * Limits::default().gc_interval);
    drop(commits_blocked);
    stored.await.unwrap();
    // For each unfinished transfer that it finds, the collector queues a cleanup task, called a *sweep*.
    let found = tokio::time::timeout(TIMEOUT, collector.sweeps.next()).await.is_ok();
    collecting.abort();
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn transfer_is_found_although_a_scan_has_preceded_its_commit() {
    let (node, response_permits) = with_gated_peers().await;
    // Each response of the mock peers needs a permit. Let them respond freely.
    response_permits.add_permits(10_000);
    assert!(finds_transfer(&node, |leader| leader == THIS_NODE).await);
}

/// A transfer must not wait for a rebalance, because clients cannot see the value until the transfer is finished.
#[tokio::test(flavor = "multi_thread")]
async fn transfer_is_finished_while_its_partition_moves() {
    let (node, response_permits) = with_gated_peers().await;
    // Each response of the mock peers needs a permit. Let them respond freely.
    response_permits.add_permits(10_000);
    node.start_moving().await;
    assert!(finds_transfer(&node, |leader| leader == THIS_NODE).await);
}

/// When a partition moves, a new replica may copy the pages of a collection that has already been overwritten. That replica never
/// sees the overwrite, so the move itself must trigger a search for unused pages.
#[tokio::test]
async fn unused_pages_are_found_after_their_partition_has_moved() {
    let node = TestNode::start(net::tcp_connector()).await;
    let NodeParts { replica, collector, ring, .. } = &*node.parts;
    let (led_slot, collection_id) = (slot(node.led_key().as_bytes()), 7);
    let page = PageKey { slot: led_slot, collection_id, number: 1 }.stored_key();
    durable(
        replica
            .data
            .merge(
                &replica.grace_period_guard(),
                node.view.token(&page),
                &page,
                object(&["page"]),
                node.view.epoch(),
            )
            .await,
    )
    .await
    .unwrap();
    let collecting = tokio::spawn(collector.clone().run());
    let mut moved = node.view.ring().clone();
    // The collector detects a move by comparing the ring with the ring of its previous pass. Raising the epoch of a partition's
    // placement simulates a move.
    let keep_moving = async {
        loop {
            moved.epoch += 1;
            moved.partitions.iter_mut().for_each(|placement| placement.epoch = moved.epoch);
            let fence_writers = || {};
            ring.install(SignedRing::unsigned(to_json(&moved)), fence_writers).await.unwrap();
            tokio::time::sleep(Limits::default().gc_interval).await;
        }
    };
    tokio::select! {
        () = keep_moving => {}
        found = tokio::time::timeout(TIMEOUT, collector.sweeps.next()) => assert!(found.is_ok()),
    }
    collecting.abort();
}
