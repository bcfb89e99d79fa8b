//! A leader sends a large object as a patch against its own copy. These tests give some replica another copy.

use super::cluster::with_value;
use super::virtual_time::{START_MS, VirtualRing, query, random_text};
use annulus_replication::replica::storage_key;
use annulus_replication::storage::{Engine, Keyspace};
use dynamo::object::Object;
use std::time::Duration;
use tokio::time::sleep;

const KEY: &str = "key";

fn assert_copies_are_equal(ring: &VirtualRing) {
    let key = storage_key(ring.view.token(KEY.as_bytes()), KEY.as_bytes());
    let copies = [0, 1, 2].map(|node| ring.engines[node].get(Keyspace::Data, &key).unwrap());
    assert!(copies[0].is_some() && copies[0] == copies[1] && copies[1] == copies[2]);
}

#[tokio::test(start_paused = true)]
async fn writes_build_on_the_newest_copy_whichever_replica_is_stale() {
    let text = random_text(2000);
    let old = with_value(&Object::default(), 1, START_MS - 2, format!("old{text}").as_bytes());
    let new = with_value(&old, 1, START_MS - 1, format!("new{text}").as_bytes());
    for stale in 0..3 {
        let mut ring = VirtualRing::with_size(3, 16);
        (0..3).for_each(|node| ring.preload_on(node, KEY, if node == stale { &old } else { &new }));
        ring.start().await;
        let mut client = ring.client(ring.replicas(KEY)[0]).await;
        // Give the leader a ballot, so that it trusts its own copy of the key.
        query::<()>(&mut client, "INCR {key}other").await;
        for line in ["APPEND key a", "APPEND key b", "APPEND key c"] {
            query::<()>(&mut client, line).await;
        }
        sleep(Duration::from_secs(1)).await;
        assert_copies_are_equal(&ring);
        assert_eq!(query::<String>(&mut client, "GET key").await, format!("new{text}abc"));
        ring.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_one_follower_has_accepted_survives_the_loss_of_its_leader() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.start().await;
    let ([leader, second, third], text) = (ring.replicas(KEY), random_text(2000));
    let mut client = ring.client(leader).await;
    query::<()>(&mut client, &format!("APPEND key {text}")).await;
    ring.network.cut.send_replace(vec![[leader, third]]);
    query::<()>(&mut client, "APPEND key a").await;
    ring.isolated.send_replace(Some(leader));
    let mut client = ring.client(third).await;
    query::<()>(&mut client, "APPEND key b").await;
    ring.network.cut.send_replace(Vec::new());
    ring.isolated.send_replace(None);
    for node in [leader, second, third] {
        assert_eq!(query::<String>(&mut ring.client(node).await, "GET key").await, format!("{text}ab"));
    }
}
