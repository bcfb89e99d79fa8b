//! Tests that the garbage collector finishes the *transfers* that a ring below data level 5 has left: commands such as `RENAME` that
//! were moving a value to another hash slot in several steps. A *mark* in the destination's slot records that the value has arrived.

use super::cluster::{Cluster, wait_until};
use super::virtual_time::{START_MS, VirtualRing};
use crate::front_ends::memory::MemoryStore;
use crate::front_ends::old_formats::{MARK_TTL_MS, Transfer, written};
use crate::front_ends::server::{open_connection, serve};
use annulus_node::config::Limits;
use annulus_replication::replica::storage_key;
use annulus_replication::storage::{Engine, Keyspace};
use dynamo::object::{Kind, Object, packed};
use dynamo::ring::{Quorums, Ring, RingView};
use redis::AsyncCommands;
use std::time::Duration;
use tokio::time::sleep;

const NODES: usize = 3;
const PARTITIONS: u32 = 16;
/// A time at which a mark was written that has expired a day ago.
const LONG_AGO_MS: u64 = START_MS - MARK_TTL_MS - 24 * 3_600_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_value_of_an_interrupted_move_returns_to_its_source() {
    let crashed = serve(MemoryStore::new(Limits::default())).await;
    let mut client = open_connection(&redis::Client::open(format!("redis://{}", crashed.address)).unwrap()).await;
    let elements: Vec<u32> = (0..5000).collect();
    client.rpush::<_, _, ()>("from", &elements).await.unwrap();
    Transfer::new(7, 0, "RENAME from to").take(&crashed.store, b"from");

    let mut cluster = Cluster::new(NODES, PARTITIONS);
    let quorums = Quorums { n: 3, r: 2, w: 2, sloppy: true };
    cluster.view = RingView::new(Ring { quorums, ..cluster.view.ring().clone() }).unwrap();
    let interval = Duration::from_millis(200);
    for node in 0..NODES {
        let keys = crashed.store.keys().into_iter();
        cluster.preload(node, keys.map(|key| (key.clone(), crashed.store.object(&key).encode())));
        cluster.start(node, Limits { disk_reserve_bytes: 0, gc_interval: interval, ..Limits::default() }).await;
    }
    let mut client =
        open_connection(&redis::Client::open(format!("redis://{}", cluster.client_address(0))).unwrap()).await;
    wait_until("the value has returned", Duration::from_secs(60), async || {
        client.lrange::<_, Vec<u32>>("from", 0, -1).await.is_ok_and(|found| found == elements)
    })
    .await;
    assert!(!client.exists::<_, bool>("to").await.unwrap());
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn each_element_exists_once_after_the_marks_have_expired() {
    const MOVES: u64 = 200;
    let mut ring = VirtualRing::with_size(NODES, PARTITIONS);
    let list = written(packed(Kind::List, b"\0\0\0\x03job"), LONG_AGO_MS, None);
    let has_arrived = |id: u64| id.is_multiple_of(2);
    let transfer = |id| Transfer::new(id + 1, 0, &format!("LMOVE from{id} to{id} LEFT LEFT"));
    for id in 0..MOVES {
        let transfer = transfer(id);
        ring.preload([transfer.intent_key()], &transfer.intent(LONG_AGO_MS));
        ring.preload([transfer.content_key()], &list);
        if has_arrived(id) {
            ring.preload([transfer.mark_key()], &Transfer::mark("+OK\r\n", LONG_AGO_MS));
            ring.preload([format!("to{id}")], &list);
        }
    }
    ring.start().await;
    sleep(Duration::from_secs(60)).await;
    let mut client = ring.client(0).await;
    for id in 0..MOVES {
        let lengths: (u64, u64) = redis::pipe()
            .llen(format!("from{id}"))
            .llen(format!("to{id}"))
            .query_async(&mut client)
            .await
            .unwrap();
        assert_eq!(lengths, if has_arrived(id) { (0, 1) } else { (1, 0) }, "move {id}");
    }
    for transfer in (0..MOVES).map(transfer) {
        for key in [transfer.intent_key(), transfer.content_key(), transfer.mark_key()] {
            let found = ring.engines[0].get(Keyspace::Data, &storage_key(ring.view.token(&key), &key));
            assert_eq!(found.unwrap(), None, "{key:?} is left");
        }
    }
    ring.stop().await;
}

/// The finisher may come much later, for example if the source's slot has no quorum. While a node is down, expired values shrink.
#[tokio::test(start_paused = true)]
async fn collector_neither_removes_nor_shrinks_an_expired_mark() {
    for down in [None, Some(2)] {
        let mut ring = VirtualRing::with_size(NODES, PARTITIONS);
        let (key, mark) =
            (Transfer::new(7, 0, "RENAME from to").mark_key(), Transfer::mark("+OK\r\n", LONG_AGO_MS));
        ring.preload([&key[..], b"ordinary"], &mark);
        ring.isolated.send_replace(down);
        ring.start().await;
        sleep(Duration::from_secs(60)).await;
        let stored = |key: &[u8]| {
            let found = ring.engines[0].get(Keyspace::Data, &storage_key(ring.view.token(key), key)).unwrap();
            Object::decode_or_absent(found.unwrap_or_default()).unwrap()
        };
        assert_ne!(stored(b"ordinary"), mark, "the collector has not run");
        assert_eq!(stored(&key), mark);
        ring.isolated.send_replace(None);
        ring.stop().await;
    }
}
