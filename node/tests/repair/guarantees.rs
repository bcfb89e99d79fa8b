//! Regression tests for linearizability, on five nodes with default settings. Messages are held back on individual links, so that
//! each history is deterministic.

use super::cluster::written;
use super::virtual_time::{VirtualRing, ask, command};
use annulus_node::replica::storage_key;
use annulus_node::storage::{Change, Engine, Space};
use dynamo::hlc::Hlc;
use dynamo::object::{self, Actor, By, Object};
use redis::RedisResult;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// A running ring, and the roles of its nodes for keys with the hash tag `{k}`.
struct Story {
    ring: VirtualRing,
    /// The replicas, in preference list order. The first leads transactions and holds the read lease.
    replicas: [usize; 3],
    fallbacks: [usize; 2],
}

impl Story {
    async fn begin() -> Self {
        let mut ring = VirtualRing::with(5, 64);
        ring.start().await;
        let partition = ring.view.partition(ring.view.token(b"k"));
        let list = &ring.view.placement(partition).unwrap().preference;
        let replicas = [0, 1, 2].map(|at| usize::from(list[at].0));
        let fallbacks: Vec<usize> = ring.view.fallbacks(partition).map(|member| member.0.into()).collect();
        Self { ring, replicas, fallbacks: fallbacks.try_into().unwrap() }
    }

    /// Sends a command to a node, and returns the reply as text.
    async fn at(&self, node: usize, line: &str) -> String {
        text(ask(&mut self.ring.client(node).await, line).await)
    }

    /// Sends a command, and lets it run for 20 ms without waiting for the reply.
    async fn in_flight(&self, node: usize, line: &str) -> JoinHandle<RedisResult<String>> {
        let (mut client, command) = (self.ring.client(node).await, command(line));
        let reply = tokio::spawn(async move { command.query_async(&mut client).await.map(text) });
        wait(20).await;
        reply
    }

    /// Holds back messages on exactly these links, each given as sender and receiver.
    fn cut(&self, links: &[[usize; 2]]) {
        self.ring.network.cut.send_replace(links.to_vec());
    }

    /// Reads on the first replica until it has a lease.
    async fn take_lease(&self) {
        for _ in 0..4 {
            self.at(self.replicas[0], "GET k").await;
            wait(25).await;
        }
    }

    async fn assert_everywhere(&self, line: &str, reply: &str) {
        for node in 0..5 {
            assert_eq!(self.at(node, line).await, reply, "{line} at node {node}");
        }
    }
}

fn text(value: redis::Value) -> String {
    match value {
        redis::Value::Nil => String::from("nil"),
        redis::Value::Array(values) => values.into_iter().map(text).collect::<Vec<_>>().join(" "),
        value => redis::from_redis_value(value).unwrap(),
    }
}

async fn wait(ms: u64) {
    sleep(Duration::from_millis(ms)).await;
}

/// Returns both directions of all links between two groups of nodes.
fn between(these: &[usize], those: &[usize]) -> Vec<[usize; 2]> {
    these.iter().flat_map(|&this| those.iter().flat_map(move |&that| [[this, that], [that, this]])).collect()
}

#[tokio::test(start_paused = true)]
async fn a_read_waits_for_replicas_with_an_undecided_transaction() {
    let story = Story::begin().await;
    let ([leader, b, c], [x, _]) = (story.replicas, story.fallbacks);
    assert_eq!(story.at(leader, "INCRBY k 1000").await, "1000");
    story.cut(&[[b, leader], [c, leader]]);
    let _increment = story.in_flight(leader, "INCR k").await;
    story.ring.isolated.send_replace(Some(leader));
    assert_eq!(story.at(x, "GET k").await, "1001");
}

/// Isolates a node, which misses a write and marks its peers as down. It then reaches the last fallback half a second before any
/// other node. Returns the reply to a command that it receives in between.
async fn reconnect_to_fallback_first(story: &Story, node: usize, line: &str) -> String {
    let ([a, b, c], [x, _]) = (story.replicas, story.fallbacks);
    story.at(a, "SET k old").await;
    story.ring.isolated.send_replace(Some(node));
    let _unanswered = story.in_flight(node, "GET {k}other").await;
    story.at(a, "SET k missed").await;
    wait(6000).await;
    story.cut(&between(&[node], &[a, b, c, x]));
    story.ring.isolated.send_replace(None);
    wait(500).await;
    let mut reply = story.in_flight(node, line).await;
    let early = tokio::time::timeout(Duration::from_millis(500), &mut reply).await;
    assert!(early.is_err(), "{line} returns {early:?} without a majority, though all replicas are up");
    story.cut(&[]);
    reply.await.unwrap().unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_cut_off_does_not_read_from_fallbacks() {
    for is_replica in [true, false] {
        let story = Story::begin().await;
        let node = if is_replica { story.replicas[2] } else { story.fallbacks[0] };
        assert_eq!(reconnect_to_fallback_first(&story, node, "GET k").await, "missed");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_cut_off_does_not_acknowledge_writes_at_fallbacks() {
    for is_replica in [true, false] {
        let story = Story::begin().await;
        let node = if is_replica { story.replicas[2] } else { story.fallbacks[0] };
        assert_eq!(reconnect_to_fallback_first(&story, node, "SET k new").await, "OK");
        story.assert_everywhere("GET k", "new").await;
    }
}

#[tokio::test(start_paused = true)]
async fn fallbacks_stand_in_for_two_replicas_that_are_down() {
    let story = Story::begin().await;
    let ([a, b, c], [x, y]) = (story.replicas, story.fallbacks);
    story.at(a, "SET k old").await;
    wait(20).await;
    story.cut(&between(&[a, b], &[c, x, y]));
    for node in [c, x, y] {
        assert_eq!(story.at(node, "GET k").await, "old");
    }
    for node in [c, x, y] {
        assert_eq!(story.at(node, &format!("SET k {node}")).await, "OK");
        assert_eq!(story.at(x, "GET k").await, node.to_string());
    }
}

#[tokio::test(start_paused = true)]
async fn a_retried_set_does_not_undo_an_increment() {
    for first in ["SET k 5", "INCR k"] {
        let story = Story::begin().await;
        let ([a, b, _], [x, _]) = (story.replicas, story.fallbacks);
        story.at(a, first).await;
        story.cut(&[[a, x]]);
        let set = story.in_flight(x, "SET k 100").await;
        wait(100).await;
        assert_eq!(story.at(b, "INCR k").await, "101");
        assert_eq!(set.await.unwrap().unwrap(), "OK");
        story.assert_everywhere("GET k", "101").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_retried_delete_does_not_release_the_next_lock() {
    let story = Story::begin().await;
    let [leader, b, c] = story.replicas;
    assert_eq!(story.at(b, "SET k first NX").await, "OK");
    story.cut(&[[leader, b]]);
    let release = story.in_flight(b, "DEL k").await;
    wait(100).await;
    assert_eq!(story.at(c, "SET k second NX").await, "OK");
    wait(1200).await;
    story.cut(&[]);
    release.await.unwrap().unwrap();
    story.assert_everywhere("GET k", "second").await;
}

#[tokio::test(start_paused = true)]
async fn a_set_that_arrives_late_does_not_undo_later_writes() {
    for (later, left) in [("SET k later", "later"), ("INCR k", "101"), ("PEXPIRE k 1", "nil"), ("DEL k", "nil")] {
        // With 60 seconds, it arrives after the tombstone has been collected.
        for late_ms in [0, 60_000] {
            let story = Story::begin().await;
            let ([a, b, _], [x, _]) = (story.replicas, story.fallbacks);
            story.cut(&[[x, a]]);
            assert_eq!(story.at(x, "SET k 100").await, "OK");
            story.at(b, later).await;
            wait(late_ms).await;
            story.cut(&[]);
            wait(1000).await;
            story.assert_everywhere("GET k", left).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_set_in_flight_takes_effect_once_after_another_was_retried() {
    let story = Story::begin().await;
    let ([a, b, c], [x, _]) = (story.replicas, story.fallbacks);
    story.cut(&[[a, x]]);
    story.at(x, "SET {k}repeated value").await;
    story.cut(&[[a, c], [b, a]]);
    let first = story.in_flight(a, "SET k A").await;
    assert_eq!(story.at(b, "GET k").await, "A");
    assert_eq!(story.at(b, "SET k B").await, "OK");
    story.cut(&[[b, a]]);
    wait(20).await;
    story.cut(&[]);
    assert_eq!(first.await.unwrap().unwrap(), "OK");
    story.assert_everywhere("GET k", "B").await;
}

#[tokio::test(start_paused = true)]
async fn a_set_that_the_first_transactions_miss_takes_effect_after_them() {
    for transaction in ["INCR k", "EVAL redis.call('INCR','k') 0", "EXPIRE k 1000", "GETDEL k"] {
        let story = Story::begin().await;
        let [leader, b, c] = story.replicas;
        story.at(leader, "SET k 5").await;
        wait(20).await;
        story.cut(&[[b, leader], [b, c]]);
        let set = story.in_flight(b, "SET k 100").await;
        story.at(leader, transaction).await;
        assert_ne!(story.at(leader, "INCR k").await, "101");
        story.cut(&[]);
        assert_eq!(set.await.unwrap().unwrap(), "OK");
        story.assert_everywhere("GET k", "100").await;
    }
}

#[tokio::test(start_paused = true)]
async fn racing_commands_on_one_slot_win_or_lose_on_all_keys() {
    let story = Story::begin().await;
    let ([a, b, _], [x, _]) = (story.replicas, story.fallbacks);
    story.ring.network.latency_ms.store(1, Relaxed);
    for (round, other) in (0..40).zip([b, x].into_iter().cycle()) {
        let [one, two] = [format!("{{k}}one{round}"), format!("{{k}}two{round}")];
        let first = format!("MSET {one} 1 {two} 1");
        let second = if round % 4 < 2 { format!("MSET {one} 2 {two} 2") } else { format!("DEL {one} {two}") };
        tokio::join!(story.at(a, &first), story.at(other, &second));
        let values = story.at(a, &format!("MGET {one} {two}")).await;
        assert!(["1 1", "2 2", "nil nil"].contains(&values.as_str()), "round {round}: {values}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_read_does_not_return_a_write_that_no_other_replica_has() {
    let story = Story::begin().await;
    let [a, b, _] = story.replicas;
    story.at(a, "SET k old").await;
    story.take_lease().await;
    story.ring.isolated.send_replace(Some(a));
    let _set = story.in_flight(a, "SET k new").await;
    let read = story.in_flight(a, "GET k").await.await.unwrap();
    assert!(read.as_deref().ok() != Some("new"));
    assert_eq!(story.at(b, "GET k").await, "old");
}

#[tokio::test(start_paused = true)]
async fn a_value_that_was_read_once_is_read_at_the_lease_holder_too() {
    // The first read finds the new value on one replica, or on all except the lease holder.
    for is_holder_asked in [true, false] {
        let story = Story::begin().await;
        let ([a, b, c], [x, y]) = (story.replicas, story.fallbacks);
        story.at(a, "SET k old").await;
        story.take_lease().await;
        story.ring.network.latency_ms.store(5, Relaxed);
        story.cut(&if is_holder_asked { vec![[b, a], [b, c]] } else { between(&[a], &[b, c, x, y]) });
        let _set = story.in_flight(b, "SET k new").await;
        assert_eq!(story.at(x, "GET k").await, "new");
        let read = story.in_flight(a, "GET k").await.await.unwrap();
        assert!(read.as_deref().ok() != Some("old"), "the lease holder was asked: {is_holder_asked}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_later_write_wins_regardless_of_clock_skew() {
    for skew_ms in [-3_600_000, -3000, -5, 3_600_000] {
        let story = Story::begin().await;
        let ([a, _, _], [x, _]) = (story.replicas, story.fallbacks);
        *story.ring.stopped_clock.lock().unwrap() = Some((x, story.ring.now_ms().saturating_add_signed(skew_ms)));
        story.at(a, "INCR {k}counted").await;
        for (number, node) in (0..6).zip([a, x].into_iter().cycle()) {
            story.at(node, &format!("MSET {{k}}one {number} {{k}}two {number}")).await;
            story.at(node, &format!("MSET k {number} other {number}")).await;
            story.at(node, &format!("SET {{k}}counted {number}")).await;
            let all = vec![number.to_string(); 5].join(" ");
            assert_eq!(story.at(a, "MGET {k}one {k}two k other {k}counted").await, all, "skew of {skew_ms} ms");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_retried_write_from_a_slow_clock_is_not_lost_if_acknowledged() {
    let story = Story::begin().await;
    let ([a, b, _], [x, _]) = (story.replicas, story.fallbacks);
    *story.ring.stopped_clock.lock().unwrap() = Some((x, story.ring.now_ms()));
    wait(1000).await;
    story.at(a, "SET k old").await;
    story.cut(&[[x, a]]);
    let reply = story.in_flight(x, "SET k new").await.await.unwrap();
    assert!(reply.is_err() || story.at(b, "GET k").await == "new");
}

#[tokio::test(start_paused = true)]
async fn a_write_from_a_slow_clock_wins_at_a_replica_that_missed_the_previous_one() {
    let story = Story::begin().await;
    let ([a, b, c], [x, y]) = (story.replicas, story.fallbacks);
    *story.ring.stopped_clock.lock().unwrap() = Some((x, story.ring.now_ms()));
    wait(1000).await;
    story.cut(&[[b, a], [y, a]]);
    story.at(b, "SET k old").await;
    story.at(x, "SET k new").await;
    assert_eq!(story.at(c, "GET k").await, "new");
}

#[tokio::test(start_paused = true)]
async fn a_value_that_a_transaction_has_read_is_not_lost_with_its_leader() {
    let story = Story::begin().await;
    let [leader, b, _] = story.replicas;
    let failed_write = written(&Object::default(), 1 << 63, story.ring.now_ms(), b"value").encode();
    let key = storage_key(story.ring.view.token(b"k"), b"k");
    story.ring.engines[leader].commit(&[Change::Put { space: Space::Data, key, value: failed_write }]).unwrap();
    assert_eq!(story.at(leader, "SET k other NX").await, "nil");
    story.ring.isolated.send_replace(Some(leader));
    assert_eq!(story.at(b, "GET k").await, "value");
}

#[tokio::test(start_paused = true)]
async fn a_counter_of_an_earlier_data_level_keeps_its_value_when_it_gets_an_expiry() {
    let story = Story::begin().await;
    let (actor, now_ms) = (Actor::of_transactions(1 << 63, 1), story.ring.now_ms());
    let by = By { actor, timestamp: Hlc::from_wall(now_ms - 60_000), now_ms, level: 1 };
    let (counter, _) = Object::default().change(&object::Change::Increment { by: 1000 }, by);
    story.ring.plant(["k"], &counter.unwrap());
    for line in ["EXPIRE k 3600", "PERSIST k", "EVAL redis.call('EXPIRE','k',60) 0"] {
        story.at(0, line).await;
        story.assert_everywhere("GET k", "1000").await;
    }
    assert_eq!(story.at(0, "INCR k").await, "1001");
}
