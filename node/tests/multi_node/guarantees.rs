//! Regression tests for linearizability, on five nodes with default settings. Messages are held back on individual links, so that
//! each history is deterministic.
//!
//! The nodes run in this process, on tokio's paused clock. In the tests, `a` (or `leader`), `b` and `c` are the replicas of the key
//! `k`, and `x` and `y` are its fallbacks. `ring.isolated` cuts one node off from all others. `ring.stopped_clock` freezes one
//! node's wall clock at a given time.

use super::cluster::with_value;
use super::virtual_time::{VirtualRing, command, query};
use crate::front_ends::old_formats;
use annulus_replication::replica::storage_key;
use annulus_replication::storage::{Engine, Keyspace, Mutation};
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object};
use redis::RedisResult;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;

const NODES: usize = 5;
const PARTITIONS: u32 = 64;
/// The node ID that is recorded as the writer of objects that tests put directly into storage.
const WRITER_ID: u64 = 1 << 63;

/// A running ring, and the roles of its nodes for keys with the hash tag `{k}`.
struct Scenario {
    ring: VirtualRing,
    /// The replicas, in preference list order. The first leads transactions and holds the read lease.
    replicas: [usize; 3],
    fallbacks: [usize; 2],
}

impl Scenario {
    async fn start() -> Self {
        let mut ring = VirtualRing::with_size(NODES, PARTITIONS);
        // These guarantees hold even if no majority corrects a clock.
        ring.limits.guards_clock = false;
        ring.start().await;
        let partition = ring.view.partition(ring.view.token(b"k"));
        let list = &ring.view.placement(partition).unwrap().preference;
        let replicas = [0, 1, 2].map(|at| usize::from(list[at].0));
        let fallbacks: Vec<usize> = ring.view.fallbacks(partition).map(|member| member.0.into()).collect();
        Self { ring, replicas, fallbacks: fallbacks.try_into().unwrap() }
    }

    /// Sends a command to a node, and returns the reply as text.
    async fn query(&self, node: usize, line: &str) -> String {
        text(query(&mut self.ring.client(node).await, line).await)
    }

    /// Sends a command, and lets it run for 20 ms without waiting for the reply.
    async fn spawn_query(&self, node: usize, line: &str) -> JoinHandle<RedisResult<String>> {
        let (mut client, command) = (self.ring.client(node).await, command(line));
        let reply = tokio::spawn(async move { command.query_async(&mut client).await.map(text) });
        sleep_ms(20).await;
        reply
    }

    /// Holds back messages on exactly these links, each given as `[sender, receiver]`. All other links deliver their messages again.
    fn set_held_links(&self, links: &[[usize; 2]]) {
        self.ring.network.cut.send_replace(links.to_vec());
    }

    /// Reads on the first replica until it has a lease.
    async fn take_lease(&self) {
        for _ in 0..4 {
            self.query(self.replicas[0], "GET k").await;
            sleep_ms(25).await;
        }
    }

    async fn assert_everywhere(&self, line: &str, reply: &str) {
        for node in 0..NODES {
            assert_eq!(self.query(node, line).await, reply, "{line} at node {node}");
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

async fn sleep_ms(ms: u64) {
    sleep(Duration::from_millis(ms)).await;
}

/// Returns both directions of all links between two groups of nodes.
fn links_between(these: &[usize], those: &[usize]) -> Vec<[usize; 2]> {
    these.iter().flat_map(|&this| those.iter().flat_map(move |&that| [[this, that], [that, this]])).collect()
}

#[tokio::test(start_paused = true)]
async fn a_read_waits_for_replicas_with_an_undecided_transaction() {
    let scenario = Scenario::start().await;
    let ([leader, b, c], [x, _]) = (scenario.replicas, scenario.fallbacks);
    assert_eq!(scenario.query(leader, "INCRBY k 1000").await, "1000");
    scenario.set_held_links(&[[b, leader], [c, leader]]);
    let _increment = scenario.spawn_query(leader, "INCR k").await;
    scenario.ring.isolated.send_replace(Some(leader));
    assert_eq!(scenario.query(x, "GET k").await, "1001");
}

/// Isolates `node`, so that it misses a write and marks its peers as down. Then reconnects it to the last fallback only, and sends it
/// the command `line`. Asserts that the command waits until the remaining links are restored, and returns its reply.
async fn reconnect_to_fallback_first(scenario: &Scenario, node: usize, line: &str) -> String {
    let ([a, b, c], [x, _]) = (scenario.replicas, scenario.fallbacks);
    scenario.query(a, "SET k old").await;
    scenario.ring.isolated.send_replace(Some(node));
    let _unanswered = scenario.spawn_query(node, "GET {k}other").await;
    scenario.query(a, "SET k missed").await;
    sleep_ms(6000).await;
    scenario.set_held_links(&links_between(&[node], &[a, b, c, x]));
    scenario.ring.isolated.send_replace(None);
    sleep_ms(500).await;
    let mut reply = scenario.spawn_query(node, line).await;
    let early = tokio::time::timeout(Duration::from_millis(500), &mut reply).await;
    assert!(early.is_err(), "{line} returns {early:?} without a majority, though all replicas are up");
    scenario.set_held_links(&[]);
    reply.await.unwrap().unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_cut_off_does_not_read_from_fallbacks() {
    for is_replica in [true, false] {
        let scenario = Scenario::start().await;
        let node = if is_replica { scenario.replicas[2] } else { scenario.fallbacks[0] };
        assert_eq!(reconnect_to_fallback_first(&scenario, node, "GET k").await, "missed");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_cut_off_does_not_acknowledge_writes_at_fallbacks() {
    for is_replica in [true, false] {
        let scenario = Scenario::start().await;
        let node = if is_replica { scenario.replicas[2] } else { scenario.fallbacks[0] };
        assert_eq!(reconnect_to_fallback_first(&scenario, node, "SET k new").await, "OK");
        scenario.assert_everywhere("GET k", "new").await;
    }
}

#[tokio::test(start_paused = true)]
async fn fallbacks_stand_in_for_two_replicas_that_are_down() {
    let scenario = Scenario::start().await;
    let ([a, b, c], [x, y]) = (scenario.replicas, scenario.fallbacks);
    scenario.query(a, "SET k old").await;
    sleep_ms(20).await;
    scenario.set_held_links(&links_between(&[a, b], &[c, x, y]));
    for node in [c, x, y] {
        assert_eq!(scenario.query(node, "GET k").await, "old");
    }
    for node in [c, x, y] {
        assert_eq!(scenario.query(node, &format!("SET k {node}")).await, "OK");
        assert_eq!(scenario.query(x, "GET k").await, node.to_string());
    }
}

#[tokio::test(start_paused = true)]
async fn a_retried_set_does_not_undo_an_increment() {
    for first in ["SET k 5", "INCR k"] {
        let scenario = Scenario::start().await;
        let ([a, b, _], [x, _]) = (scenario.replicas, scenario.fallbacks);
        scenario.query(a, first).await;
        scenario.set_held_links(&[[a, x]]);
        let set = scenario.spawn_query(x, "SET k 100").await;
        sleep_ms(100).await;
        assert_eq!(scenario.query(b, "INCR k").await, "101");
        assert_eq!(set.await.unwrap().unwrap(), "OK");
        scenario.assert_everywhere("GET k", "101").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_retried_delete_does_not_release_the_next_lock() {
    let scenario = Scenario::start().await;
    let [leader, b, c] = scenario.replicas;
    assert_eq!(scenario.query(b, "SET k first NX").await, "OK");
    scenario.set_held_links(&[[leader, b]]);
    let release = scenario.spawn_query(b, "DEL k").await;
    sleep_ms(100).await;
    assert_eq!(scenario.query(c, "SET k second NX").await, "OK");
    sleep_ms(1200).await;
    scenario.set_held_links(&[]);
    release.await.unwrap().unwrap();
    scenario.assert_everywhere("GET k", "second").await;
}

#[tokio::test(start_paused = true)]
async fn a_set_that_arrives_late_does_not_undo_later_writes() {
    for (later, expected) in
        [("SET k later", "later"), ("INCR k", "101"), ("PEXPIRE k 1", "nil"), ("DEL k", "nil")]
    {
        // With a delay of 60 seconds, the `SET` arrives after any tombstone has been collected.
        for late_ms in [0, 60_000] {
            let scenario = Scenario::start().await;
            let ([a, b, _], [x, _]) = (scenario.replicas, scenario.fallbacks);
            scenario.set_held_links(&[[x, a]]);
            assert_eq!(scenario.query(x, "SET k 100").await, "OK");
            scenario.query(b, later).await;
            sleep_ms(late_ms).await;
            scenario.set_held_links(&[]);
            sleep_ms(1000).await;
            scenario.assert_everywhere("GET k", expected).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_set_in_flight_takes_effect_once_even_after_a_set_of_another_key_was_retried() {
    let scenario = Scenario::start().await;
    let ([a, b, c], [x, _]) = (scenario.replicas, scenario.fallbacks);
    scenario.set_held_links(&[[a, x]]);
    scenario.query(x, "SET {k}repeated value").await;
    scenario.set_held_links(&[[a, c], [b, a]]);
    let first = scenario.spawn_query(a, "SET k A").await;
    assert_eq!(scenario.query(b, "GET k").await, "A");
    assert_eq!(scenario.query(b, "SET k B").await, "OK");
    scenario.set_held_links(&[[b, a]]);
    sleep_ms(20).await;
    scenario.set_held_links(&[]);
    assert_eq!(first.await.unwrap().unwrap(), "OK");
    scenario.assert_everywhere("GET k", "B").await;
}

#[tokio::test(start_paused = true)]
async fn a_set_missed_by_the_first_transactions_on_its_key_takes_effect_after_them() {
    for transaction in ["INCR k", "EVAL redis.call('INCR','k') 0", "EXPIRE k 1000", "GETDEL k"] {
        let scenario = Scenario::start().await;
        let [leader, b, c] = scenario.replicas;
        scenario.query(leader, "SET k 5").await;
        sleep_ms(20).await;
        scenario.set_held_links(&[[b, leader], [b, c]]);
        let set = scenario.spawn_query(b, "SET k 100").await;
        scenario.query(leader, transaction).await;
        assert_ne!(scenario.query(leader, "INCR k").await, "101");
        scenario.set_held_links(&[]);
        assert_eq!(set.await.unwrap().unwrap(), "OK");
        scenario.assert_everywhere("GET k", "100").await;
    }
}

#[tokio::test(start_paused = true)]
async fn racing_commands_on_one_slot_win_or_lose_on_all_keys() {
    let scenario = Scenario::start().await;
    let ([a, b, _], [x, _]) = (scenario.replicas, scenario.fallbacks);
    scenario.ring.network.latency_ms.store(1, Relaxed);
    for (round, other) in (0..40).zip([b, x].into_iter().cycle()) {
        let [one, two] = [format!("{{k}}one{round}"), format!("{{k}}two{round}")];
        let first = format!("MSET {one} 1 {two} 1");
        let second = if round % 4 < 2 { format!("MSET {one} 2 {two} 2") } else { format!("DEL {one} {two}") };
        tokio::join!(scenario.query(a, &first), scenario.query(other, &second));
        let values = scenario.query(a, &format!("MGET {one} {two}")).await;
        assert!(["1 1", "2 2", "nil nil"].contains(&values.as_str()), "round {round}: {values}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_read_does_not_return_a_write_that_no_other_replica_has() {
    let scenario = Scenario::start().await;
    let [a, b, _] = scenario.replicas;
    scenario.query(a, "SET k old").await;
    scenario.take_lease().await;
    scenario.ring.isolated.send_replace(Some(a));
    let _set = scenario.spawn_query(a, "SET k new").await;
    let read = scenario.spawn_query(a, "GET k").await.await.unwrap();
    assert!(read.as_deref().ok() != Some("new"));
    assert_eq!(scenario.query(b, "GET k").await, "old");
}

#[tokio::test(start_paused = true)]
async fn a_value_that_was_read_once_is_read_at_the_lease_holder_too() {
    // Two setups. In one, the new value reaches only `b`, and the first read can query the lease holder `a`. In the other, the new value
    // reaches `b` and `c`, and the first read cannot query `a`.
    for is_lease_holder_queried in [true, false] {
        let scenario = Scenario::start().await;
        let ([a, b, c], [x, y]) = (scenario.replicas, scenario.fallbacks);
        scenario.query(a, "SET k old").await;
        scenario.take_lease().await;
        scenario.ring.network.latency_ms.store(5, Relaxed);
        scenario.set_held_links(&if is_lease_holder_queried {
            vec![[b, a], [b, c]]
        } else {
            links_between(&[a], &[b, c, x, y])
        });
        let _set = scenario.spawn_query(b, "SET k new").await;
        let mut reader = scenario.ring.client(x).await;
        if is_lease_holder_queried {
            // Require a quorum. The lease holder alone would return the old value, which is valid while the write is in flight.
            query::<()>(&mut reader, "ANNULUS CONSISTENCY 2 2 STRICT").await;
        }
        assert_eq!(query::<String>(&mut reader, "GET k").await, "new");
        let read = scenario.spawn_query(a, "GET k").await.await.unwrap();
        assert!(read.as_deref().ok() != Some("old"), "the lease holder was queried: {is_lease_holder_queried}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_later_write_wins_despite_clock_skew_if_all_replicas_are_up() {
    for skew_ms in [-3_600_000, -3000, -5, 3_600_000] {
        let scenario = Scenario::start().await;
        let ([a, _, _], [x, _]) = (scenario.replicas, scenario.fallbacks);
        *scenario.ring.stopped_clock.lock().unwrap() =
            Some((x, scenario.ring.now_ms().saturating_add_signed(skew_ms)));
        scenario.query(a, "INCR {k}counted").await;
        for (number, node) in (0..6).zip([a, x].into_iter().cycle()) {
            scenario.query(node, &format!("MSET {{k}}one {number} {{k}}two {number}")).await;
            scenario.query(node, &format!("MSET k {number} other {number}")).await;
            scenario.query(node, &format!("SET {{k}}counted {number}")).await;
            let all = vec![number.to_string(); 5].join(" ");
            assert_eq!(
                scenario.query(a, "MGET {k}one {k}two k other {k}counted").await,
                all,
                "skew of {skew_ms} ms"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_retried_write_from_a_slow_clock_is_not_lost_if_acknowledged() {
    let scenario = Scenario::start().await;
    let ([a, b, _], [x, _]) = (scenario.replicas, scenario.fallbacks);
    *scenario.ring.stopped_clock.lock().unwrap() = Some((x, scenario.ring.now_ms()));
    sleep_ms(1000).await;
    scenario.query(a, "SET k old").await;
    scenario.set_held_links(&[[x, a]]);
    let reply = scenario.spawn_query(x, "SET k new").await.await.unwrap();
    assert!(reply.is_err() || scenario.query(b, "GET k").await == "new");
}

#[tokio::test(start_paused = true)]
async fn a_write_from_a_slow_clock_wins_at_a_replica_that_missed_the_previous_one() {
    let scenario = Scenario::start().await;
    let ([a, b, c], [x, y]) = (scenario.replicas, scenario.fallbacks);
    *scenario.ring.stopped_clock.lock().unwrap() = Some((x, scenario.ring.now_ms()));
    sleep_ms(1000).await;
    scenario.set_held_links(&[[b, a], [y, a]]);
    scenario.query(b, "SET k old").await;
    scenario.query(x, "SET k new").await;
    assert_eq!(scenario.query(c, "GET k").await, "new");
}

#[tokio::test(start_paused = true)]
async fn a_value_that_a_transaction_has_read_is_not_lost_with_its_leader() {
    let scenario = Scenario::start().await;
    let [leader, b, _] = scenario.replicas;
    // Simulate a write that failed after reaching only the leader.
    let failed_write = with_value(&Object::default(), WRITER_ID, scenario.ring.now_ms(), b"value").encode();
    let key = storage_key(scenario.ring.view.token(b"k"), b"k");
    scenario.ring.engines[leader]
        .commit(&[Mutation::Put { space: Keyspace::Data, key, value: failed_write }])
        .unwrap();
    assert_eq!(scenario.query(leader, "SET k other NX").await, "nil");
    scenario.ring.isolated.send_replace(Some(leader));
    assert_eq!(scenario.query(b, "GET k").await, "value");
}

#[tokio::test(start_paused = true)]
async fn a_counter_of_an_earlier_data_level_keeps_its_value_when_it_gets_an_expiry() {
    let scenario = Scenario::start().await;
    // Store a counter on all nodes, as a transaction at data level 1 would have written it a minute ago.
    let actor_epoch = 1;
    let (actor, now_ms) = (Actor::for_transactions(WRITER_ID, actor_epoch), scenario.ring.now_ms());
    scenario.ring.preload(["k"], &old_formats::counter(actor, Hlc::from_wall(now_ms - 60_000), 1000));
    for line in ["EXPIRE k 3600", "PERSIST k", "EVAL redis.call('EXPIRE','k',60) 0"] {
        scenario.query(0, line).await;
        scenario.assert_everywhere("GET k", "1000").await;
    }
    assert_eq!(scenario.query(0, "INCR k").await, "1001");
}
