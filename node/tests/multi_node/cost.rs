//! Bounds what a command costs, summed over all nodes. The tests run in virtual time, so the counts do not depend on the machine's load.
//! They cover replication and the Redis front end, but not the storage engine or TLS.

use super::virtual_time::{VirtualRing, command, query, random_text};
use annulus_fuzz::count_allocations;
use annulus_replication::replica::storage_key;
use annulus_replication::storage::{Engine, Keyspace};
use dynamo::moves::DesiredRing;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::time::sleep;

const PARTITIONS: u32 = 64;
/// The number of times that each command is measured.
const COUNT: u64 = 60;

/// Returns the bytes that a plain client's command sends between nodes. The client replaces `#` with the number of the repetition.
async fn peer_bytes(ring: &VirtualRing, node: usize, line: &str) -> u64 {
    let mut client = ring.client(node).await;
    // Do not count what a new ballot or a read lease costs once.
    for _ in 0..3 {
        query::<()>(&mut client, &line.replace('#', "0")).await;
        sleep(Duration::from_millis(20)).await;
    }
    let before = ring.network.bytes.load(Relaxed);
    for number in 1..=COUNT {
        query::<()>(&mut client, &line.replace('#', &(number * 83).to_string())).await;
    }
    let bytes = (ring.network.bytes.load(Relaxed) - before) / COUNT;
    println!("{line:.40}: {bytes} bytes");
    bytes
}

/// Starts a ring with a large value of each type. All keys have the replicas of the key `k`.
async fn ring_with_large_values(nodes: usize) -> VirtualRing {
    let mut ring = VirtualRing::with_size(nodes, PARTITIONS);
    ring.start().await;
    let join = |count, element: fn(usize) -> String| Vec::from_iter((0..count).map(element)).join(" ");
    let mut client = ring.client(0).await;
    for line in [
        format!("SET {{k}}small {}", random_text(2000)),
        format!("SET {{k}}session {}", random_text(20_000)),
        format!("HSET {{k}}hash small 12345678 {}", join(20, |number| format!("f{number} {}", random_text(190)))),
        format!(r#"JSON.SET {{k}}json $ {{"n":1,"t":"{}"}}"#, random_text(20_000)),
        format!("LPUSH {{k}}list {}", join(400, |_| random_text(100))),
        format!("ZADD {{k}}board {}", join(5000, |number| format!("{number} member:{number}"))),
        format!("SADD {{k}}set {}", join(5000, |number| format!("member:{number}"))),
    ] {
        query::<()>(&mut client, &line).await;
    }
    // Loading fills all pages, so that nearly every measured write would split one.
    for number in (0..5000).step_by(10) {
        query::<()>(&mut client, &format!("ZADD {{k}}board {number} member:{number}+")).await;
        query::<()>(&mut client, &format!("SADD {{k}}set member:{number}+")).await;
    }
    sleep(Duration::from_secs(1)).await;
    ring
}

#[tokio::test(start_paused = true)]
async fn a_write_sends_about_what_it_changes() {
    let ring = ring_with_large_values(3).await;
    let mut exceeded = Vec::new();
    for (line, bytes_max) in [
        ("HINCRBY {k}hash n 1", 1500),
        ("EXPIRE {k}session 1000#", 1500),
        ("JSON.NUMINCRBY {k}json $.n 1", 1500),
        (&format!("LPUSH {{k}}list {}#", random_text(100)), 2500),
        ("ZADD {k}board # member:#-", 3500),
        ("SADD {k}set member:#-", 1500),
    ] {
        // The client's node forwards the command to the leader.
        if peer_bytes(&ring, ring.replicas("k")[1], line).await > bytes_max {
            exceeded.push(line.to_owned());
        }
    }
    assert_eq!(exceeded, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_value_is_not_repeated_for_a_replica_whose_acceptance_is_in_flight() {
    let ring = ring_with_large_values(3).await;
    let [leader, _, third] = ring.replicas("k");
    let mut client = ring.client(leader).await;
    query::<()>(&mut client, "EXPIRE {k}session 1000").await;
    ring.network.distant.lock().unwrap().push(third);
    sleep(Duration::from_millis(20)).await;
    let before = ring.network.bytes.load(Relaxed);
    query::<()>(&mut client, "EXPIRE {k}session 1001").await;
    query::<()>(&mut client, "EXPIRE {k}session 1002").await;
    sleep(Duration::from_secs(1)).await;
    let bytes = ring.network.bytes.load(Relaxed) - before;
    assert!(bytes < 10_000, "{bytes} bytes for a value of 20,000");
    // Only a replica that has accepted both batches has the last expiry time.
    let key = storage_key(ring.view.token(b"{k}session"), b"{k}session");
    let [own, distant] = [leader, third].map(|node| ring.engines[node].get(Keyspace::Data, &key).unwrap());
    assert!(own.is_some() && own == distant);
}

#[tokio::test(start_paused = true)]
async fn a_read_through_a_node_without_the_key_sends_about_what_it_returns() {
    let ring = ring_with_large_values(4).await;
    let mut exceeded = Vec::new();
    for (line, reply_bytes) in [
        ("GET {k}small", 2000),
        ("EXISTS {k}small", 0),
        ("TTL {k}small", 0),
        ("HGET {k}hash small", 0),
        ("SISMEMBER {k}set member:#", 0),
        ("JSON.GET {k}json $.n", 0),
    ] {
        if peer_bytes(&ring, ring.outsider("k"), line).await > reply_bytes + 500 {
            exceeded.push(line);
        }
    }
    assert_eq!(exceeded, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_large_message_is_sent_only_to_nodes_with_subscribers() {
    let mut ring = VirtualRing::with_size(8, PARTITIONS);
    ring.start().await;
    let mut subscriber = ring.subscriber(1).await;
    subscriber.subscribe("news").await.unwrap();
    let payload = random_text(2000);
    assert!(peer_bytes(&ring, 0, &format!("PUBLISH news {payload}")).await < 3000);
    assert!(peer_bytes(&ring, 0, &format!("SPUBLISH channel# {payload}")).await < 1000);
}

#[tokio::test(start_paused = true)]
async fn zone_local_reads_keep_values_within_the_zone() {
    const VALUE_BYTES: usize = 10_000;
    const NODES: usize = 6;
    for (is_enabled, expected_share) in [(false, 0.3..1.0), (true, 0.0..0.1)] {
        let zone_of = |node| Some(format!("zone-{}", node % 3));
        let mut ring = VirtualRing::with_zones(NODES, PARTITIONS, DesiredRing::default().quorums, zone_of);
        ring.limits.zone_local_reads = is_enabled;
        ring.start().await;
        let (mut writer, value) = (ring.client(0).await, random_text(VALUE_BYTES));
        for key in 0..COUNT {
            query::<()>(&mut writer, &format!("SET {key} {value}")).await;
        }
        sleep(Duration::from_millis(20)).await;
        ring.network.bytes_by_link.lock().unwrap().clear();
        for node in 0..NODES {
            let mut client = ring.client(node).await;
            let info: String = query(&mut client, "INFO server").await;
            assert!(info.contains(&format!("availability_zone:{}\r", zone_of(node).unwrap())));
            for key in 0..COUNT {
                assert_eq!(query::<String>(&mut client, &format!("GET {key}")).await, value);
            }
        }
        let links = ring.network.bytes_by_link.lock().unwrap().clone();
        let crossing = links.into_iter().filter(|([from, to], _)| zone_of(*from) != zone_of(*to));
        let share =
            crossing.map(|(_, bytes)| bytes as f64).sum::<f64>() / (COUNT as usize * NODES * VALUE_BYTES) as f64;
        println!("zone-local reads {is_enabled}: {share:.3} of the bytes that clients read cross zones");
        assert!(expected_share.contains(&share));
        ring.stop().await;
    }
}

/// Returns the allocations and peer bytes of a command on three nodes, with 16 commands in flight on each of eight connections. `#`
/// becomes the command's number within its pass, and `@` the name of the pass. The first pass establishes leaders and leases.
fn cost_under_load(line: &str) -> (u64, u64) {
    const CONNECTIONS: usize = 8;
    const DEPTH: usize = 16;
    const PIPELINES: usize = 4;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let mut ring = runtime.block_on(async { VirtualRing::with_size(3, PARTITIONS) });
    runtime.block_on(ring.start());
    let pass = |name: &str| {
        let mut commands =
            (0..).map(|number: u32| command(&line.replace('#', &number.to_string()).replace('@', name)));
        let mut pipeline =
            || commands.by_ref().take(DEPTH).flat_map(|command| command.get_packed_command()).collect();
        let clients = (0..CONNECTIONS).map(|client| {
            let pipelines: Vec<Vec<u8>> = (0..PIPELINES).map(|_| pipeline()).collect();
            let (mut socket, mut reply) = (BufReader::new(ring.socket(client % 3)), String::new());
            async move {
                for pipeline in pipelines {
                    socket.write_all(&pipeline).await.unwrap();
                    for _ in 0..DEPTH {
                        reply.clear();
                        socket.read_line(&mut reply).await.unwrap();
                        assert!(reply.starts_with(['+', ':']) || reply.starts_with("$-1"), "{reply}");
                    }
                }
            }
        });
        futures::future::join_all(clients.collect::<Vec<_>>())
    };
    runtime.block_on(pass("first"));
    let (second_pass, before) = (pass("second"), ring.network.bytes.load(Relaxed));
    let allocations = count_allocations(|| drop(runtime.block_on(second_pass)));
    let commands = (CONNECTIONS * DEPTH * PIPELINES) as u64;
    (allocations / commands, (ring.network.bytes.load(Relaxed) - before) / commands)
}

#[test]
fn small_commands_stay_within_their_allocations_and_peer_bytes() {
    let mut exceeded = Vec::new();
    for (line, allocations_max, bytes_max) in [
        ("SET key:# @", 40, 150),
        ("GET key:#", 6, 30),
        ("INCR key:#", 110, 580),
        ("HSET key:# field @", 150, 680),
        ("MSET {#}a @ {#}b @ {#}c @", 145, 530),
        ("MSET a# @ b# @ c# @ d# @ e# @ f# @ g# @ h# @ i# @ j# @", 290, 1150),
    ] {
        let (allocations, bytes) = cost_under_load(line);
        println!("{line}: {allocations} allocations, {bytes} bytes");
        if allocations > allocations_max || bytes > bytes_max {
            exceeded.push(line);
        }
    }
    assert_eq!(exceeded, [""; 0]);
}
