//! The commands that list or count keys fail exactly where `GET` does, and gRPC's `Scan` where `Get` does.

use super::virtual_time::{VirtualRing, command, query};
use annulus_proto::v1::{GetRequest, Quorum, ScanRequest};
use dynamo::ring::Quorums;
use dynamo::token::slot;
use std::time::Duration;
use tokio::time::sleep;

const PARTITIONS: u32 = 16;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Stopped,
    /// The nodes send nothing, but their connections stay open.
    Hung,
}

/// Starts a ring with one key in each partition, and takes its last `down` nodes away. Returns the keys by partition.
async fn ring_without(nodes: usize, down: usize, fault: Fault, sloppy: bool) -> (VirtualRing, Vec<String>) {
    let mut ring = VirtualRing::with_quorums(nodes, PARTITIONS, Quorums { n: 3, r: 2, w: 2, sloppy });
    let key_in = |partition| {
        let mut keys = (0..).map(|number| format!("key:{number}"));
        keys.find(|key| ring.view.partition(ring.view.token(key.as_bytes())) == partition).unwrap()
    };
    let keys: Vec<String> = (0..PARTITIONS).map(key_in).collect();
    ring.start().await;
    let mut client = ring.client(0).await;
    for key in &keys {
        let () = query(&mut client, &format!("SET {key} value")).await;
    }
    for node in (nodes - down..nodes).rev() {
        match fault {
            Fault::Stopped => ring.stop_node(node).await,
            Fault::Hung => ring
                .network
                .cut
                .send_modify(|cut| cut.extend((0..nodes).flat_map(|other| [[node, other], [other, node]]))),
        }
    }
    sleep(Duration::from_secs(2)).await;
    (ring, keys)
}

/// Compares the outcomes on a connection with these quorums. Returns whether all keys are readable.
async fn compare_with_get(ring: &VirtualRing, keys: &[String], consistency: &str) -> bool {
    let mut client = ring.client(0).await;
    let () = query(&mut client, &format!("ANNULUS CONSISTENCY {consistency}")).await;
    let mut succeeds = async |line: &str| match command(line).exec_async(&mut client).await {
        Err(error) if error.code() != Some("CLUSTERDOWN") => panic!("{consistency}: {line}: {error}"),
        outcome => outcome.is_ok(),
    };
    let mut readable = Vec::new();
    for key in keys {
        let (is_readable, slot) = (succeeds(&format!("GET {key}")).await, slot(key.as_bytes()));
        for line in [format!("CLUSTER COUNTKEYSINSLOT {slot}"), format!("CLUSTER GETKEYSINSLOT {slot} 9")] {
            assert_eq!(succeeds(&line).await, is_readable, "{consistency}: {line}");
        }
        readable.push(is_readable);
    }
    let are_all_readable = !readable.contains(&false);
    for line in ["KEYS *", "SCAN 0 COUNT 100", "DBSIZE", "EVAL return(redis.call('KEYS','none')) 0"] {
        assert_eq!(succeeds(line).await, are_all_readable, "{consistency}: {line}");
    }
    if are_all_readable || !readable.contains(&true) {
        assert_eq!(succeeds("RANDOMKEY").await, are_all_readable, "{consistency}: RANDOMKEY");
    }
    are_all_readable
}

async fn compare_with_grpc_get(ring: &VirtualRing, keys: &[String], quorum: Option<Quorum>) {
    let mut client = ring.grpc(0).await;
    for (partition, key) in (0..).zip(keys) {
        let request = GetRequest { key: key.clone().into(), ..GetRequest::default() };
        let get = client.get(GetRequest { quorum, ..request }).await;
        let scan = client.scan(ScanRequest { partition, quorum, ..ScanRequest::default() }).await;
        assert_eq!(scan.is_ok(), get.is_ok(), "{quorum:?}: {scan:?}, {get:?}");
    }
}

/// `expected` says whether all keys are readable by default, on a strict connection, with r = 1, and with r = 3.
async fn check((mut ring, keys): (VirtualRing, Vec<String>), expected: [bool; 4]) {
    let modes = [("DEFAULT", 0, false), ("2 2 STRICT", 0, true), ("1 1 STRICT", 1, true), ("3 3 STRICT", 3, true)];
    for ((consistency, replicas, strict), expected) in modes.into_iter().zip(expected) {
        assert_eq!(compare_with_get(&ring, &keys, consistency).await, expected, "{consistency}");
        compare_with_grpc_get(&ring, &keys, Some(Quorum { replicas, strict })).await;
    }
    ring.network.cut.send_replace(Vec::new());
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn listings_need_the_read_quorum_of_their_connection() {
    check(ring_without(3, 1, Fault::Stopped, true).await, [true, true, true, false]).await;
}

#[tokio::test(start_paused = true)]
async fn listings_fail_on_the_last_of_three_nodes() {
    check(ring_without(3, 2, Fault::Stopped, true).await, [false, false, true, false]).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: make unit-system"]
async fn only_sloppy_listings_continue_while_two_replicas_hang() {
    check(ring_without(4, 2, Fault::Hung, true).await, [true, false, true, false]).await;
}

#[tokio::test(start_paused = true)]
async fn sloppy_listings_continue_without_any_replica() {
    check(ring_without(5, 3, Fault::Stopped, true).await, [true, false, false, false]).await;
}

#[tokio::test(start_paused = true)]
async fn listings_are_strict_in_a_cluster_without_sloppy_quorums() {
    check(ring_without(4, 2, Fault::Stopped, false).await, [false, false, true, false]).await;
}
