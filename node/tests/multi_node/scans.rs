//! Tests scanning and counting keys while a replica appears to hang: it sends nothing, but its connections stay open.

use super::cluster::{Cluster, wait_until};
use super::virtual_time::{VirtualRing, query};
use crate::front_ends::server::open_connection;
use annulus_node::config::Limits;
use dynamo::ring::{Quorums, Ring, RingView};
use futures::future::{join, join_all};
use redis::AsyncCommands;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::sleep;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scans_query_other_replicas_instead_of_a_hung_one() {
    const KEYS: usize = 300;
    let (replication_factor, nodes, partitions) = (3, 4, 32);
    let mut cluster = Cluster::with_replicas(replication_factor, nodes, partitions);
    let quorums = Quorums { n: 3, r: 2, w: 2, sloppy: true };
    cluster.view = RingView::new(Ring { quorums, ..cluster.view.ring().clone() }).unwrap();
    for node in 0..nodes {
        cluster.start(node, Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    }
    let mut client =
        open_connection(&redis::Client::open(format!("redis://{}", cluster.client_address(0))).unwrap()).await;
    for key in 0..KEYS {
        let key = format!("key-{key}");
        wait_until("the key is written", Duration::from_secs(60), async || {
            client.set::<_, _, ()>(&key, 1).await.is_ok()
        })
        .await;
    }
    let dbsize = async |client: &mut redis::aio::MultiplexedConnection| {
        redis::cmd("DBSIZE").query_async::<usize>(client).await
    };
    wait_until("all keys are counted", Duration::from_secs(60), async || dbsize(&mut client).await == Ok(KEYS))
        .await;
    // Block all traffic between node 0, which serves the client, and node 3.
    *cluster.partitioned_pair.lock().unwrap() = Some([0, 3]);
    for _ in 0..3 {
        assert_eq!(client.keys::<_, Vec<String>>("*").await.unwrap().len(), KEYS);
        assert_eq!(dbsize(&mut client).await.unwrap(), KEYS);
    }
    *cluster.partitioned_pair.lock().unwrap() = None;
    cluster.stop().await;
}

/// The stalled node reads the requests together with their cancellations. All bulk transfers from the same node share the connection.
#[tokio::test(start_paused = true)]
async fn cancelled_requests_to_a_stalled_replica_leave_its_connection_open() {
    const KEYS: usize = 1000;
    const STALLED: usize = 3;
    let mut ring = VirtualRing::with_size(6, 256);
    ring.start().await;
    let pairs = Vec::from_iter((0..KEYS).map(|key| (key, 1)));
    ring.client(0).await.mset::<_, _, ()>(&pairs).await.unwrap();
    let list_keys =
        async || assert_eq!(query::<Vec<usize>>(&mut ring.client(0).await, "KEYS *").await.len(), KEYS);
    list_keys().await;
    ring.network.latency_ms.store(5, Relaxed);
    let stall = async {
        sleep(Duration::from_millis(60)).await;
        ring.isolated.send_replace(Some(STALLED));
        sleep(Duration::from_secs(2)).await;
        ring.isolated.send_replace(None);
        sleep(Duration::from_secs(2)).await;
    };
    join(join_all((0..8).map(|_| list_keys())), stall).await;
    list_keys().await;
    let connections = ring.network.grpc_connections.lock().unwrap();
    assert_eq!(connections.iter().filter(|ends| **ends == [0, STALLED]).count(), 1);
}
