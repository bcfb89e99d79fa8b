//! Nodes that still send heartbeats, but have a faulty disk or network. They must delay the clients of other nodes only briefly.

use super::claims::replicas;
use super::virtual_time::{VirtualRing, command, query};
use dynamo::moves::DesiredRing;
use dynamo::preference::MemberIndex;
use dynamo::ring::{Quorums, RingView};
use futures::StreamExt;
use futures::future::join_all;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
/// Shorter than any of the injected delays.
const FAST: Duration = Duration::from_millis(90);
const KEYS: usize = 12;
const TRANSFER: &str = "redis.call('INCR',KEYS[1]);redis.call('DECR',KEYS[2])";

/// Starts a ring in which each node has every key.
async fn start(n: u8) -> VirtualRing {
    let quorums = Quorums { n, r: n / 2 + 1, w: n / 2 + 1, ..DesiredRing::default().quorums };
    let mut ring = VirtualRing::with_quorums(n.into(), 64, quorums);
    ring.start().await;
    ring.network.latency_ms.store(1, Relaxed);
    ring
}

/// Sends each kind of command to each of `nodes`, and panics on an error. Returns the slowest command that was sent after `grace`.
async fn load(ring: &VirtualRing, nodes: &[usize], grace: Duration, time: Duration) -> (Duration, String) {
    let (started, prefix) = (Instant::now(), ring.now_ms());
    let run = async |node: usize, template: String| {
        let (mut client, mut slowest, mut sent) = (ring.client(node).await, (Duration::ZERO, String::new()), 0);
        while started.elapsed() < time {
            let (line, sent_at) = (template.replace('#', &format!("{prefix}:{}", sent % KEYS)), Instant::now());
            let reply: redis::Value = query(&mut client, &line).await;
            if line.starts_with("INCR") {
                assert_eq!(reply, redis::Value::Int((sent / KEYS + 1) as i64), "{line}");
            }
            if sent_at >= started + grace {
                slowest = slowest.max((sent_at.elapsed(), line));
            }
            sent += 1;
            sleep(Duration::from_millis(250)).await;
        }
        assert!(!slowest.1.is_empty(), "{template} is stuck");
        slowest
    };
    let clients = nodes.iter().flat_map(|&node| {
        let others = ["SET s# v", "GET s#", "DEL d#", "HSET h# f v", "SET h#x v GET", "SET h#x v", "PUBLISH c m"];
        let templates = [format!("INCR i{node}#"), format!("EVAL {TRANSFER} 2 a# b#")];
        templates.into_iter().chain(others.map(String::from)).map(move |template| (node, template))
    });
    join_all(clients.map(|(node, template)| run(node, template))).await.into_iter().max().unwrap()
}

/// Injects a fault into one of three nodes and into two of five, a second after the load has started.
async fn check(reason: &str, stays_ready: bool, inject: impl Fn(&VirtualRing, usize)) {
    for (n, sick, healthy) in [(3, &[0][..], &[1, 2][..]), (5, &[0, 1], &[2, 3])] {
        let ring = start(n).await;
        let fault = async {
            sleep(SECOND).await;
            sick.iter().for_each(|&node| inject(&ring, node));
        };
        let (slowest, ()) = tokio::join!(load(&ring, healthy, 6 * SECOND, 12 * SECOND), fault);
        assert!(slowest.0 < FAST, "n = {n}: {slowest:?}");
        for &node in sick {
            assert_eq!(ring.symptoms(node).await, [reason], "n = {n}");
            assert_eq!(ring.is_ready(node).await, stays_ready, "n = {n}");
            assert!(!leads(&ring, node, usize::from(n) - 1).await, "n = {n}");
        }
        for &node in healthy {
            assert!(ring.is_ready(node).await);
        }
    }
}

/// Whether `observer` routes any hash slot to `node`.
pub async fn leads(ring: &VirtualRing, node: usize, observer: usize) -> bool {
    let nodes: String = query(&mut ring.client(observer).await, "CLUSTER NODES").await;
    !nodes.lines().nth(node).unwrap().ends_with("connected")
}

#[tokio::test(start_paused = true)]
async fn node_that_cannot_open_connections() {
    check("Isolated", false, |ring, node| ring.network.cannot_connect.send_modify(|nodes| nodes.push(node))).await;
}

#[tokio::test(start_paused = true)]
async fn isolated_node_names_the_error_of_its_connections() {
    let ring = start(3).await;
    ring.network.cannot_connect.send_modify(|nodes| nodes.push(0));
    load(&ring, &[1], SECOND, 20 * SECOND).await;
    let status =
        ring.control(0).await.status(annulus_proto::v1::StatusRequest::default()).await.unwrap().into_inner();
    assert!(status.symptoms[0].message.contains("stopped responding"), "{:?}", status.symptoms);
}

#[tokio::test(start_paused = true)]
async fn node_with_one_cut_link() {
    let cut = |ring: &VirtualRing, node| {
        let peer = node + ring.engines.len() / 2;
        ring.network.cut.send_modify(|cut| cut.extend([[node, peer], [peer, node]]));
    };
    check("MissingLinks", true, cut).await;
}

#[tokio::test(start_paused = true)]
async fn node_with_a_slow_network() {
    check("SlowNetwork", true, |ring, node| ring.network.distant.lock().unwrap().push(node)).await;
}

#[tokio::test(start_paused = true)]
async fn node_with_slow_commits() {
    check("SlowCommits", true, |ring, node| ring.engines[node].set_commit_delay(SECOND / 10)).await;
}

#[tokio::test(start_paused = true)]
async fn node_whose_commits_hang() {
    check("SlowCommits", false, |ring, node| ring.engines[node].set_commit_delay(Duration::MAX)).await;
}

#[tokio::test(start_paused = true)]
async fn node_with_slow_reads() {
    check("SlowReads", true, |ring, node| ring.engines[node].set_read_time(SECOND / 5)).await;
}

#[tokio::test(start_paused = true)]
async fn node_whose_commits_fail() {
    check("StorageErrors", false, |ring, node| ring.engines[node].fail_commits(u32::MAX)).await;
}

#[tokio::test(start_paused = true)]
async fn slow_node_serves_its_own_clients_through_the_others_and_leads_again_once_it_recovers() {
    let ring = start(3).await;
    ring.engines[0].set_commit_delay(SECOND);
    let slowest = load(&ring, &[0], 5 * SECOND, 8 * SECOND).await;
    assert!(slowest.0 < FAST && !leads(&ring, 0, 1).await, "{slowest:?}");
    ring.engines[0].set_commit_delay(Duration::ZERO);
    load(&ring, &[1], Duration::ZERO, 13 * SECOND).await;
    assert!(ring.symptoms(0).await.is_empty() && leads(&ring, 0, 1).await);
}

#[tokio::test(start_paused = true)]
async fn no_node_is_demoted_if_all_disks_are_slow() {
    let ring = start(3).await;
    for delay in [SECOND / 8, Duration::ZERO] {
        ring.engines.iter().for_each(|engine| engine.set_commit_delay(delay));
        load(&ring, &[0, 1], Duration::ZERO, 6 * SECOND).await;
        for node in 0..3 {
            assert_eq!((ring.symptoms(node).await, ring.is_ready(node).await), (Vec::new(), true));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn dead_node_makes_no_other_node_sick() {
    let ring = start(3).await;
    ring.isolated.send_replace(Some(0));
    load(&ring, &[1], Duration::ZERO, 6 * SECOND).await;
    assert_eq!([ring.symptoms(1).await, ring.symptoms(2).await].concat(), [""; 0]);
}

/// Only one node has data at the start of scaling from one node to three, and at the end of scaling back.
#[tokio::test(start_paused = true)]
async fn only_node_with_data_is_not_isolated() {
    let mut ring = VirtualRing::with_size(3, 64);
    let mut document = ring.view.ring().clone();
    document.partitions.iter_mut().for_each(|placement| placement.preference = vec![MemberIndex(0)]);
    ring.view = RingView::new(document).unwrap();
    ring.start().await;
    ring.isolated.send_replace(Some(0));
    load(&ring, &[0], Duration::ZERO, 10 * SECOND).await;
    assert_eq!((ring.symptoms(0).await, ring.is_ready(0).await), (Vec::new(), true));
}

#[tokio::test(start_paused = true)]
async fn publisher_waits_for_a_slow_node_before_messages_are_dropped() {
    const MESSAGES: usize = 500;
    let mut ring = VirtualRing::with_size(3, 64);
    ring.limits.peer_queue_bytes_max = 128 << 10;
    ring.start().await;
    let (mut subscriber, mut client) = (ring.subscriber(0).await, ring.client(1).await);
    subscriber.subscribe("channel").await.unwrap();
    ring.network.distant.lock().unwrap().push(0);
    load(&ring, &[1], Duration::ZERO, 5 * SECOND).await;
    assert_eq!(ring.symptoms(0).await, ["SlowNetwork"]);
    for _ in 0..MESSAGES {
        query::<()>(&mut client, "PUBLISH channel message").await;
    }
    assert_eq!(timeout(5 * SECOND, subscriber.on_message().take(MESSAGES).count()).await, Ok(MESSAGES));
}

#[tokio::test(start_paused = true)]
async fn subscriber_of_a_hung_node_receives_messages_until_it_is_disconnected() {
    let ring = start(3).await;
    let (mut subscriber, mut client) = (ring.subscriber(0).await, ring.client(1).await);
    subscriber.subscribe("channel").await.unwrap();
    let mut messages = subscriber.on_message();
    ring.engines[0].set_commit_delay(Duration::MAX);
    for number in 0..300 {
        query::<()>(&mut client, &format!("SET key{number} value")).await;
        query::<()>(&mut client, &format!("PUBLISH channel {number}")).await;
        let message = timeout(FAST, messages.next()).await.unwrap().unwrap();
        assert_eq!(message.get_payload::<u32>().unwrap(), number);
        sleep(Duration::from_millis(20)).await;
    }
    assert!(timeout(20 * SECOND, messages.next()).await.unwrap().is_none());
    query::<()>(&mut ring.client(0).await, "SET key value").await;
}

#[tokio::test(start_paused = true)]
async fn deletion_does_not_wait_for_a_first_replica_that_stops_receiving() {
    let ring = start(3).await;
    let [first, sender, third] = replicas(&ring, "key");
    let mut client = ring.client(sender).await;
    query::<()>(&mut client, "SET key value").await;
    sleep(SECOND).await;
    ring.engines.iter().for_each(|engine| engine.set_commit_delay(SECOND / 20));
    let fault = async {
        sleep(SECOND / 50).await;
        ring.network.cut.send_replace(vec![[sender, first], [third, first]]);
    };
    // The deletion must finish within a second, which is before the streams would be closed.
    let (deleted, ()) = tokio::join!(timeout(SECOND, query::<()>(&mut client, "DEL key")), fault);
    assert!(deleted.is_ok() && !query::<bool>(&mut client, "EXISTS key").await);
}

/// The reply is too large for a receipt, so only the demoted leader has it.
#[tokio::test(start_paused = true)]
async fn large_reply_of_a_demoted_leader_reaches_the_client() {
    let ring = start(3).await;
    let [leader, sender, _] = replicas(&ring, "list");
    let (mut client, element) = (ring.client(sender).await, "x".repeat(200_000));
    query::<()>(&mut client, &format!("RPUSH list {element} second")).await;
    ring.engines[leader].set_commit_delay(Duration::MAX);
    assert!(command("LPOP list").query_async::<String>(&mut client).await.unwrap() == element);
    assert_eq!(query::<u8>(&mut client, "LLEN list").await, 1);
}

#[tokio::test(start_paused = true)]
async fn transaction_that_both_leaders_refuse_is_not_reported_as_uncertain() {
    let ring = start(3).await;
    let [leader, sender, _] = replicas(&ring, "tag");
    let (mut client, value) = (ring.client(sender).await, "x".repeat(7 << 20));
    for number in 0..5 {
        query::<()>(&mut client, &format!("SET {{tag}}{number} {value}")).await;
    }
    sleep(SECOND).await;
    ring.engines[leader].set_read_time(3 * SECOND);
    let script = command("EVAL redis.call('INCR',KEYS[1]) 6 {tag}cold {tag}0 {tag}1 {tag}2 {tag}3 {tag}4");
    let error = script.exec_async(&mut client).await.unwrap_err();
    assert!(!leads(&ring, leader, sender).await);
    assert_eq!(error.code(), Some("ERR"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn keys_are_counted_expired_and_flushed_without_a_hung_node() {
    const EXPIRING: usize = 200;
    let ring = start(3).await;
    let (mut subscriber, mut client) = (ring.subscriber(1).await, ring.client(2).await);
    subscriber.subscribe("__keyevent@0__:expired").await.unwrap();
    ring.engines[0].set_commit_delay(Duration::MAX);
    query::<()>(&mut client, "SET key value").await;
    sleep(3 * SECOND).await;
    for number in 0..EXPIRING {
        query::<()>(&mut client, &format!("SET key{number} value EX 5")).await;
    }
    assert_eq!(timeout(FAST, query::<usize>(&mut client, "DBSIZE")).await, Ok(EXPIRING + 1));
    assert_eq!(timeout(15 * SECOND, subscriber.on_message().take(EXPIRING).count()).await, Ok(EXPIRING));
    timeout(SECOND / 2, query::<()>(&mut client, "FLUSHDB")).await.unwrap();
    assert!(!query::<bool>(&mut client, "EXISTS key").await);
}

#[tokio::test(start_paused = true)]
async fn node_whose_disk_hangs_while_another_is_down_is_not_ready() {
    for nodes in [3, 6] {
        let mut ring = VirtualRing::with_size(nodes, 64);
        ring.start().await;
        let [hung, down, healthy] = ring.replicas("key");
        ring.isolated.send_replace(Some(down));
        ring.engines[hung].set_commit_delay(Duration::MAX);
        let _ = command("SET key value").exec_async(&mut ring.client(healthy).await).await;
        sleep(8 * SECOND).await;
        assert_eq!([ring.is_ready(hung).await, ring.is_ready(healthy).await], [false, true]);
        assert_eq!(ring.symptoms(hung).await, ["SlowCommits"]);
    }
}

#[tokio::test(start_paused = true)]
async fn node_without_a_link_to_the_leader_has_its_transactions_relayed() {
    let mut ring = VirtualRing::with_size(6, 64);
    ring.start().await;
    ring.network.latency_ms.store(1, Relaxed);
    let ([leader, _, third], outsider) = (ring.replicas("hot"), ring.outsider("hot"));
    let run = async |node: usize| {
        let (mut client, started, mut count) = (ring.client(node).await, Instant::now(), 0);
        while started.elapsed() < 2 * SECOND {
            query::<()>(&mut client, "EVAL redis.call('INCR',KEYS[1]) 1 hot").await;
            count += 1;
        }
        count
    };
    let before: Vec<u32> = join_all([leader, third, outsider].map(&run)).await;
    ring.network.cut.send_replace(vec![[leader, outsider], [outsider, leader]]);
    let during = run(outsider).await;
    sleep(2 * SECOND).await;
    let after = join_all([leader, third, outsider].map(&run)).await;
    assert!(before.iter().zip(&after).all(|(before, after)| after * 10 >= before * 6), "{before:?} to {after:?}");
    let total = before.iter().chain(&after).sum::<u32>() + during;
    assert_eq!(query::<u32>(&mut ring.client(third).await, "GET hot").await, total);
}
