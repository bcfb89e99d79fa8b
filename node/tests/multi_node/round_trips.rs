//! The shortcuts that save round trips between nodes, and the failures that each must survive. The tests run in virtual time.

use super::cluster::with_value;
use super::virtual_time::{START_MS, VirtualRing, query};
use annulus_proto::v1::{InstallRingRequest, SignedRing};
use annulus_redis::collections::is_page;
use annulus_replication::replica::split_storage_key;
use annulus_replication::storage::{Engine, Keyspace, Mutation, ScanRange};
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::ring::to_json;
use dynamo::token::slot;
use dynamo::transaction::Record;
use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands, RedisResult, cmd};
use std::ops::ControlFlow;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

const NODES: usize = 7;
/// The one-way latency between nodes.
const LATENCY: Duration = Duration::from_millis(20);
const SECOND: Duration = Duration::from_secs(1);
/// Scripts whose home slot is that of `KEYS[1]`. `ARGV[1]` is [`KEY`].
const INCREMENT: &str = "redis.call('INCR', KEYS[1]) return redis.call('INCR', ARGV[1])";
const READ: &str = "return redis.call('GET', ARGV[1]) or 0";
const KEY: &str = "key";

struct Scenario {
    ring: VirtualRing,
    /// The replicas of [`KEY`], starting with its leader.
    replicas: [usize; 3],
    /// A key that shares no replica with [`KEY`], and its leader.
    home_key: String,
    home: usize,
    /// The node that stores neither key.
    outsider: usize,
}

impl Scenario {
    fn new() -> Self {
        let ring = VirtualRing::with_size(NODES, 64);
        let replicas = ring.replicas(KEY);
        let is_disjoint = |key: &String| ring.replicas(key).iter().all(|node| !replicas.contains(node));
        let home_key = (0..1000).map(|number| format!("home{number}")).find(is_disjoint).unwrap();
        let home = ring.replicas(&home_key);
        let outsider = (0..NODES).find(|node| !replicas.contains(node) && !home.contains(node)).unwrap();
        Self { ring, replicas, home_key, home: home[0], outsider }
    }

    /// Starts the ring, and sets both keys to 1 in a transaction, so that both leaders have a ballot.
    async fn started() -> Self {
        let mut scenario = Self::new();
        scenario.ring.start().await;
        assert_eq!(scenario.eval(INCREMENT).await.await.unwrap(), Ok(1));
        sleep(SECOND).await;
        scenario
    }

    /// Starts a script on the home node.
    async fn eval(&self, script: &str) -> JoinHandle<RedisResult<i64>> {
        let mut client = self.ring.client(self.home).await;
        let eval = cmd("EVAL").arg(script).arg(1).arg(&self.home_key).arg(KEY).clone();
        tokio::spawn(async move { eval.query_async(&mut client).await })
    }

    fn add_latency(&self) {
        self.ring.network.latency_ms.store(LATENCY.as_millis().try_into().unwrap(), Relaxed);
    }

    /// Holds back the messages on these links, and on no others.
    fn cut(&self, links: &[[usize; 2]]) {
        self.ring.network.cut.send_replace(links.to_vec());
    }

    /// Holds back the quorum reads of the leader of [`KEY`].
    fn hold_quorum_reads(&self) {
        let [leader, second, third] = self.replicas;
        self.cut(&[[leader, second], [leader, third]]);
    }

    /// Returns the number of round trips of a command through the outsider. It takes the fastest of several runs, because a message on a
    /// virtual link may have to wait for an unrelated one.
    async fn round_trips(&self, line: &str) -> u128 {
        let (mut client, mut fastest) = (self.ring.client(self.outsider).await, Duration::MAX);
        self.add_latency();
        for _ in 0..5 {
            sleep(SECOND).await;
            let started = Instant::now();
            query::<()>(&mut client, line).await;
            fastest = fastest.min(started.elapsed());
        }
        fastest.as_millis() / (2 * LATENCY).as_millis()
    }

    /// Reads [`KEY`] through the outsider until the first replica has a lease, and the outsider relies on that.
    async fn frequent_reader(&self) -> MultiplexedConnection {
        let mut client = self.ring.client(self.outsider).await;
        for _ in 0..20 {
            sleep(Duration::from_millis(1)).await;
            client.get::<_, ()>(KEY).await.unwrap();
        }
        client
    }
}

#[tokio::test(start_paused = true)]
async fn transaction_on_two_slots_takes_five_round_trips() {
    let scenario = Scenario::started().await;
    let line = format!("EVAL redis.call('INCR',KEYS[1]);redis.call('INCR',KEYS[2]) 2 {} {KEY}", scenario.home_key);
    assert_eq!(scenario.round_trips(&line).await, 5);
}

#[tokio::test(start_paused = true)]
async fn acknowledged_writes_are_visible_if_the_home_node_fails_before_it_sends_the_outcome() {
    for (line, expected) in [("GET key", 2), ("INCR key", 3), ("DEL key", 1)] {
        let scenario = Scenario::started().await;
        let mut client = scenario.ring.client(scenario.outsider).await;
        scenario.add_latency();
        assert_eq!(scenario.eval(INCREMENT).await.await.unwrap(), Ok(2));
        scenario.ring.isolated.send_replace(Some(scenario.home));
        scenario.ring.network.latency_ms.store(0, Relaxed);
        let started = Instant::now();
        assert_eq!(query::<i64>(&mut client, line).await, expected);
        assert!((SECOND / 2..2 * SECOND).contains(&started.elapsed()), "{line} took {:?}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn new_keys_are_counted_and_listed_while_the_outcome_is_in_transit() {
    let scenario = Scenario::started().await;
    let (mut counter, mut lister) =
        (scenario.ring.client(scenario.outsider).await, scenario.ring.client(scenario.outsider).await);
    scenario.add_latency();
    assert_eq!(scenario.eval("return redis.call('INCR', '{key}new')").await.await.unwrap(), Ok(1));
    scenario.ring.network.latency_ms.store(0, Relaxed);
    let (count, keys) =
        tokio::join!(query::<usize>(&mut counter, "DBSIZE"), query::<Vec<String>>(&mut lister, "KEYS *"));
    assert_eq!((count, keys.len()), (3, 3));
}

#[tokio::test(start_paused = true)]
async fn no_reply_depends_on_the_stale_copy_of_a_restarted_leader() {
    let fails_if_stale = "return redis.call('GET', ARGV[1]) == '1' and redis.error_reply('stale') or 0";
    for (script, expected) in [(INCREMENT, 8), (READ, 7), (fails_if_stale, 0)] {
        let mut scenario = Scenario::new();
        let old = with_value(&Object::default(), 1, START_MS - 2, b"1");
        let new = with_value(&old, 1, START_MS - 1, b"7");
        for (node, object) in scenario.replicas.into_iter().zip([&old, &new, &new]) {
            scenario.ring.preload_on(node, KEY, object);
        }
        scenario.ring.start().await;
        assert_eq!(scenario.eval(script).await.await.unwrap(), Ok(expected), "{script}");
        let mut leader = scenario.ring.client(scenario.replicas[0]).await;
        query::<()>(&mut leader, "ANNULUS CONSISTENCY 1 2 STRICT").await;
        assert!(query::<i64>(&mut leader, "GET key").await >= 7, "the copy was not repaired");
    }
}

#[tokio::test(start_paused = true)]
async fn no_reply_depends_on_the_copy_of_a_leader_that_was_replaced() {
    for (script, expected) in [(INCREMENT, 3), (READ, 2)] {
        let scenario = Scenario::started().await;
        let [leader, second, third] = scenario.replicas;
        scenario.cut(&[[leader, second], [leader, third], [second, leader], [third, leader]]);
        assert_eq!(scenario.ring.client(second).await.incr(KEY, 1).await, Ok(2));
        let reply = scenario.eval(script).await;
        sleep(LATENCY).await;
        scenario.cut(&[]);
        assert_eq!(reply.await.unwrap(), Ok(expected), "{script}");
    }
}

#[tokio::test(start_paused = true)]
async fn transaction_commits_once_if_the_ring_changes_while_copies_are_verified() {
    let scenario = Scenario::started().await;
    scenario.hold_quorum_reads();
    let reply = scenario.eval(INCREMENT).await;
    sleep(LATENCY).await;
    let (view, mut ring) = (&scenario.ring.view, scenario.ring.view.ring().clone());
    ring.epoch += 1;
    let placement = &mut ring.partitions[view.partition(view.token(KEY.as_bytes())) as usize];
    placement.preference.rotate_left(1);
    placement.epoch = ring.epoch;
    for node in &scenario.replicas[1..] {
        let (mut control, ring) = (scenario.ring.control(*node).await, Some(SignedRing::unsigned(to_json(&ring))));
        tokio::spawn(async move { control.install_ring(InstallRingRequest { ring }).await.unwrap() });
    }
    sleep(LATENCY).await;
    scenario.cut(&[]);
    assert_eq!(reply.await.unwrap(), Ok(2));
    assert_eq!(scenario.ring.client(scenario.outsider).await.mget(&[KEY, &scenario.home_key]).await, Ok([2, 2]));
}

/// One node leads both slots. It learns of the flush only from the replies to its quorum read.
#[tokio::test(start_paused = true)]
async fn flushed_value_is_not_used_if_the_leader_has_missed_the_flush() {
    for (script, expected) in [("return redis.call('INCR', ARGV[1])", 1), (READ, 0)] {
        let scenario = Scenario::started().await;
        let [leader, second, third] = scenario.replicas;
        // Use a home slot on the same leader, because a flush needs a majority of every preference list.
        let view = &scenario.ring.view;
        let partition = |key: &str| view.partition(view.token(key.as_bytes()));
        let is_neighbour =
            |key: &String| partition(key) == partition(KEY) && slot(key.as_bytes()) != slot(KEY.as_bytes());
        let home_key = (0..10_000).map(|number| format!("home{number}")).find(is_neighbour).unwrap();
        let scenario = Scenario { home_key, home: leader, ..scenario };
        assert_eq!(scenario.eval(INCREMENT).await.await.unwrap(), Ok(2));
        scenario.cut(&[[scenario.outsider, leader]]);
        let mut flusher = scenario.ring.client(scenario.outsider).await;
        // Make the outsider notice that the leader is unreachable, so that the flush does not wait for it.
        query::<()>(&mut flusher, "DBSIZE").await;
        sleep(SECOND).await;
        assert_eq!(scenario.eval(INCREMENT).await.await.unwrap(), Ok(3));
        sleep(LATENCY).await;
        let to_leader: Vec<_> = (0..NODES).map(|node| [node, leader]).collect();
        scenario.cut(&to_leader);
        let flush = tokio::spawn(async move { query::<()>(&mut flusher, "FLUSHDB").await });
        sleep(LATENCY).await;
        for node in [second, third] {
            assert!(!scenario.ring.engines[node].get(Keyspace::Meta, b"flushed").unwrap().unwrap().is_empty());
        }
        let reply = scenario.eval(script).await;
        sleep(LATENCY).await;
        scenario.cut(&[]);
        assert_eq!(reply.await.unwrap(), Ok(expected), "{script}");
        flush.await.unwrap();
    }
}

/// The attempt gives up on the slow quorum read, and its `End` arrives while that read is still running.
#[tokio::test(start_paused = true)]
async fn slow_verification_releases_the_home_slot_and_keeps_the_ballot() {
    let scenario = Scenario::started().await;
    let promised = || {
        let record =
            scenario.ring.engines[scenario.replicas[0]].get(Keyspace::Slots, &slot(KEY.as_bytes()).to_be_bytes());
        Record::decode(record.unwrap().unwrap()).unwrap().promised()
    };
    let ballot = promised();
    scenario.hold_quorum_reads();
    let reply = scenario.eval(INCREMENT).await;
    sleep(LATENCY).await;
    let mut client = scenario.ring.client(scenario.home).await;
    assert_eq!(timeout(SECOND / 2, client.incr(&scenario.home_key, 1)).await, Ok(Ok(2)));
    scenario.cut(&[]);
    assert_eq!(reply.await.unwrap(), Ok(2));
    assert_eq!(promised(), ballot);
}

#[tokio::test(start_paused = true)]
async fn frequent_reads_query_only_the_first_replica_and_rare_reads_take_one_round_trip() {
    let scenario = Scenario::started().await;
    let mut client = scenario.frequent_reader().await;
    let mut messages_per_read = async |consistency: &str| {
        query::<()>(&mut client, &format!("ANNULUS CONSISTENCY {consistency}")).await;
        let before = scenario.ring.network.messages.load(Relaxed);
        for _ in 0..100 {
            assert_eq!(client.get(KEY).await, Ok(1));
        }
        (scenario.ring.network.messages.load(Relaxed) - before) / 100
    };
    assert_eq!([messages_per_read("DEFAULT").await, messages_per_read("2 2 STRICT").await], [2, 4]);
    assert_eq!(scenario.round_trips("GET key").await, 1);
}

#[tokio::test(start_paused = true)]
async fn read_uses_the_other_replicas_if_the_leaseholder_stalls() {
    let scenario = Scenario::started().await;
    let mut client = scenario.frequent_reader().await;
    scenario.ring.isolated.send_replace(Some(scenario.replicas[0]));
    assert_eq!(timeout(SECOND / 4, client.get(KEY)).await, Ok(Ok(1)));
}

#[tokio::test(start_paused = true)]
async fn read_finds_a_write_that_the_former_leaseholder_has_missed() {
    let scenario = Scenario::started().await;
    let [leader, second, third] = scenario.replicas;
    let (mut reader, mut writer) = (scenario.frequent_reader().await, scenario.ring.client(second).await);
    scenario.cut(&[[second, leader], [third, leader]]);
    let write = tokio::spawn(async move { query::<()>(&mut writer, "SET {key}plain 1").await });
    while !write.is_finished() {
        assert_eq!(reader.get(KEY).await, Ok(1));
        sleep(Duration::from_millis(5)).await;
    }
    write.await.unwrap();
    assert_eq!(reader.get("{key}plain").await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn large_collection_is_read_in_one_round_trip_unless_its_pages_are_stale() {
    let mut scenario = Scenario::new();
    scenario.ring.start().await;
    let mut client = scenario.ring.client(scenario.outsider).await;
    let pairs: Vec<(u32, u32)> = (0..20_000).map(|number| (number, number)).collect();
    client.hset_multiple::<_, _, _, ()>(KEY, &pairs).await.unwrap();
    client.zadd_multiple::<_, _, _, ()>("{key}board", &pairs[..5000]).await.unwrap();
    assert_eq!(client.hvals::<_, Vec<u32>>(KEY).await.unwrap().len(), pairs.len());
    assert_eq!(scenario.round_trips("HGET key 77").await, 1);
    assert_eq!(scenario.round_trips("ZRANGE {key}board 2000 2099").await, 1);

    let (first_replica, mut old_pages) = (scenario.ring.engines[scenario.replicas[0]].clone(), Vec::new());
    let mut save_page = |key: &[u8], value: &[u8]| {
        let [key, value] = [key, value].map(Bytes::copy_from_slice);
        if split_storage_key(&key).is_some_and(|(_, key)| is_page(&key)) {
            old_pages.push(Mutation::Put { space: Keyspace::Data, key, value });
        }
        ControlFlow::Continue(())
    };
    first_replica.visit(Keyspace::Data, &ScanRange::everything(), &mut save_page).unwrap();
    query::<()>(&mut client, "HSET key 77 new").await;
    sleep(SECOND).await;
    scenario.ring.stop().await;
    first_replica.commit(&old_pages).unwrap();
    scenario.ring.start().await;
    let (mut client, started) = (scenario.ring.client(scenario.outsider).await, Instant::now());
    assert_eq!(query::<String>(&mut client, "HGET key 77").await, "new");
    assert!(started.elapsed() >= 4 * LATENCY, "no page was stale");
}
