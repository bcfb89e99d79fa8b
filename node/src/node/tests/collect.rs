//! A replica's part in garbage collection: pruning version vector entries (*notes*), finishing transfers, and finding unused
//! pages.

use super::late::with_peers;
use super::{Holder, NodeParts, TIMEOUT, object};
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
use dynamo::transaction::{BallotNumber, BatchId, Condition, Message, Proposal};
use futures::FutureExt;
use uuid::Uuid;

/// Returns whether a replica must retain a key's obsolete version vector entries while an undecided batch gives the key these
/// values.
async fn are_kept_for(undecided: &[&'static str]) -> bool {
    let holder = Holder::start(net::tcp_connector()).await;
    let replica = &holder.parts.replica;
    let (key, here) = ("key", object(&["1", "2", "3"]));
    let stored =
        replica.merge(holder.view.token(key.as_bytes()), key.as_bytes(), here.clone(), holder.view.epoch());
    stored.await.unwrap().unwrap().await.unwrap();
    holder.accept_object(&[key], 9, object(undecided)).await;
    let notes = Object::decode(here).unwrap().needless_notes(|_| false, 256);
    assert_eq!(notes.iter().len(), 2);
    refuses_notes(&holder, key.into(), &notes).await
}

async fn refuses_notes(holder: &Holder, key: Bytes, notes: &Context) -> bool {
    let request = CollectRequest {
        cluster: uuid_bytes(Uuid::nil()),
        incarnation: uuid_bytes(Uuid::from_u128(1)),
        epoch: holder.view.epoch(),
        stage: Stage::Confirm.into(),
        objects: vec![DeadObject { key, hash: 0, notes: Some(notes.encode()) }],
    };
    holder.parts.collector.answer(&request).await.unwrap().refused.contains(&0)
}

/// A counter that is incremented constantly always has an undecided batch.
#[tokio::test]
async fn undecided_batch_that_covers_the_same_writes_does_not_block_pruning() {
    assert!(!are_kept_for(&["1", "2", "3", "4"]).await);
    assert!(are_kept_for(&["1"]).await, "it would bring the first value back");
}

/// Without the ballot's version vector entry in the commit record, a committed transaction would appear aborted.
#[tokio::test]
async fn commit_record_is_not_pruned_while_an_intent_refers_to_its_ballot() {
    let holder = Holder::start(net::tcp_connector()).await;
    let (key, here) = (commit_record(7), object(&["1", "2", "3"]));
    let stored = holder.parts.replica.merge(holder.view.token(&key), &key, here.clone(), holder.view.epoch());
    stored.await.unwrap().unwrap().await.unwrap();
    let notes = Object::decode(here).unwrap().needless_notes(|_| false, 256);
    let (noted, counter) = notes.iter().next().unwrap();
    for (number, actor, is_kept) in [(1, Actor::of_transactions(99, 99), false), (2, noted, true)] {
        let ballot = BallotNumber { counter: 1, actor: Actor::of_transactions(9, 9) };
        let intent = Proposal {
            ballot,
            number,
            placement_epoch: holder.view.epoch(),
            id: BatchId { ballot, number },
            items: Vec::new(),
            previous: None,
            before: Vec::new(),
            condition: Some(Condition { home: 7, ballot: BallotNumber { counter: 1, actor }, counter }),
        };
        holder.parts.replica.answer(8, Message::Accept(intent), holder.view.epoch()).await.unwrap();
        assert_eq!(refuses_notes(&holder, key.clone(), &notes).await, is_kept);
    }
}

/// Returns whether the collector finds an unfinished transfer between hash slots, in a slot whose leader satisfies `is_led_by`.
async fn finds_transfer(holder: &Holder, is_led_by: impl Fn(MemberIndex) -> bool) -> bool {
    let view = holder.parts.ring.load().unwrap().view.clone();
    let is_led = |key: &Bytes| is_led_by(view.placement(view.partition(view.token(key))).unwrap().preference[0]);
    let notes = ('a'..='z').map(|tag| Database::OF_TRANSFERS.stored(&Bytes::from(format!("{{{tag}}}12345678n"))));
    let note = notes.into_iter().find(is_led).unwrap();
    let collector = &holder.parts.collector;
    let commits = holder.engine.commits.lock();
    let stored = holder.parts.replica.merge(view.token(&note), &note, object(&["note"]), view.epoch());
    let stored = stored.now_or_never().unwrap().unwrap().unwrap();
    let collecting = tokio::spawn(collector.clone().run());
    // A collector round starts while the transfer's record is counted but not yet on disk.
    std::thread::sleep(2 * Limits::default().collect_pause);
    drop(commits);
    stored.await.unwrap();
    let found = tokio::time::timeout(TIMEOUT, collector.moves.next()).await.is_ok();
    collecting.abort();
    found
}

/// Nodes of earlier releases do not finish transfers between hash slots that other nodes have started.
#[tokio::test(flavor = "multi_thread")]
async fn replica_finishes_transfers_that_an_earlier_release_ignores() {
    let (holder, answers) = with_peers().await;
    answers.add_permits(10_000);
    assert!(finds_transfer(&holder, |first| first != MemberIndex(0)).await);
}

/// The data in transit is invisible to clients until the transfer is finished.
#[tokio::test(flavor = "multi_thread")]
async fn transfer_is_finished_while_its_partition_moves() {
    let (holder, answers) = with_peers().await;
    answers.add_permits(10_000);
    holder.begin_to_move().await;
    assert!(finds_transfer(&holder, |first| first == MemberIndex(0)).await);
}

/// A node may copy the pages of a collection that was overwritten earlier, and nothing then marks the slot for garbage
/// collection.
#[tokio::test]
async fn unused_pages_are_found_after_their_partition_has_moved() {
    let holder = Holder::start(net::tcp_connector()).await;
    let NodeParts { replica, collector, ring, .. } = &*holder.parts;
    let page = PageKey { slot: slot(holder.led_key().as_bytes()), tree: 7, number: 1 }.stored();
    replica.store(holder.view.token(&page), &page, object(&["page"]), holder.view.epoch()).await.unwrap();
    let collecting = tokio::spawn(collector.clone().run());
    let mut moved = holder.view.ring().clone();
    // The collector compares each ring with that of its previous round.
    let keep_moving = async {
        loop {
            moved.epoch += 1;
            moved.partitions.iter_mut().for_each(|placement| placement.epoch = moved.epoch);
            ring.install(SignedRing::unsigned(to_json(&moved)), || {}).await.unwrap();
            tokio::time::sleep(Limits::default().collect_pause).await;
        }
    };
    tokio::select! {
        () = keep_moving => {}
        found = tokio::time::timeout(TIMEOUT, collector.collections.next()) => assert!(found.is_ok()),
    }
    collecting.abort();
}
