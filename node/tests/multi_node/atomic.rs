//! Transactions over several hash slots on five nodes with default settings, in virtual time.
//!
//! The leader of one of the slots, the *home slot*, executes the transaction. Each of the other slots first stores its writes as an
//! *intent*: a Paxos proposal that takes effect only if the transaction commits. The home slot then commits by writing its *commit
//! record*, a hidden key.

use super::cluster::with_value;
use super::virtual_time::{VirtualRing, query};
use annulus_engine::DiskSpace;
use annulus_redis::store::commit_record;
use annulus_replication::replica::storage_key;
use annulus_replication::storage::{Engine, Keyspace, Mutation};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object, Payload, Value};
use dynamo::preference::MemberIndex;
use dynamo::ring::{PendingReplicas, Phase, RingView};
use dynamo::token::slot;
use dynamo::transaction::{BallotNumber, BatchId, CommitCondition, Item, Items, Proposal, Record};
use futures::StreamExt;
use futures::future::join_all;
use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands, RedisResult, cmd, pipe};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const NODES: usize = 5;
const PARTITIONS: u32 = 64;
/// Arbitrary IDs for the objects and ballots that tests write directly to the disks.
const PRELOAD_ACTOR: u64 = 1;
const PRELOAD_NODE_ID: u64 = 9;

async fn start_ring() -> VirtualRing {
    let mut ring = VirtualRing::with_size(NODES, PARTITIONS);
    ring.start().await;
    ring
}

/// Returns the nodes that store `key`, starting with the leader of its slot.
fn replicas(ring: &VirtualRing, key: &str) -> Vec<usize> {
    let partition = ring.view.partition(ring.view.token(key.as_bytes()));
    ring.view.placement(partition).unwrap().preference.iter().map(|member| member.0.into()).collect()
}

/// Returns a key whose slot `node` leads.
fn key_led_by(ring: &VirtualRing, node: usize) -> String {
    (0..).map(|number| format!("key{number}")).find(|key| replicas(ring, key)[0] == node).unwrap()
}

async fn increment_all(mut client: MultiplexedConnection, keys: Vec<String>) -> RedisResult<Vec<u64>> {
    cmd("MULTI").exec_async(&mut client).await?;
    for key in keys {
        cmd("INCR").arg(key).exec_async(&mut client).await?;
    }
    cmd("EXEC").query_async(&mut client).await
}

/// Reads the keys through `node` with `MGET`, which is not a transaction. A missing key counts as 0.
async fn read_counters(ring: &VirtualRing, node: usize, keys: &[String]) -> Vec<u64> {
    let values: Vec<Option<u64>> = cmd("MGET").arg(keys).query_async(&mut ring.client(node).await).await.unwrap();
    values.into_iter().map(Option::unwrap_or_default).collect()
}

#[tokio::test(start_paused = true)]
async fn a_transaction_commits_once_if_a_leader_is_cut_off_at_any_step() {
    const LATENCY_MS: u64 = 10;
    let ring = start_ring().await;
    let keys = vec![key_led_by(&ring, 0), key_led_by(&ring, 1)];
    ring.network.latency_ms.store(LATENCY_MS, Relaxed);
    for (victim, steps) in (0..2).flat_map(|victim| (1..15).map(move |steps| (victim, steps))) {
        let before = increment_all(ring.client(4).await, keys.clone()).await.unwrap()[0];
        let transaction = tokio::spawn(increment_all(ring.client(4).await, keys.clone()));
        // A step is one message delay. Isolate the victim halfway between two steps.
        sleep(Duration::from_millis(steps * LATENCY_MS + LATENCY_MS / 2)).await;
        ring.isolated.send_replace(Some(victim));
        let reply = transaction.await.unwrap();
        // The remaining replicas resolve the intent on their own.
        sleep(Duration::from_secs(6)).await;
        let after = read_counters(&ring, 3, &keys).await;
        assert_eq!(after[0], after[1], "node {victim} after {steps} steps: {reply:?}");
        assert_eq!((reply, after[0]), (Ok(after.clone()), before + 1), "node {victim} after {steps} steps");
        ring.isolated.send_replace(None);
        sleep(Duration::from_secs(2)).await;
        assert_eq!(
            read_counters(&ring, victim, &keys).await,
            after,
            "node {victim} reads other values after it reconnects; it was cut off after {steps} steps"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn other_slots_are_unlocked_before_the_request_timeout_if_the_home_leader_is_cut_off() {
    let ring = start_ring().await;
    let mut keys = vec![key_led_by(&ring, 0), key_led_by(&ring, 1)];
    // The lowest slot becomes the home slot.
    keys.sort_by_key(|key| slot(key.as_bytes()));
    let (home, participant) = (replicas(&ring, &keys[0])[0], replicas(&ring, &keys[1])[0]);
    // Hold back messages from `participant` to `home`, so that the transaction locks the other slot but cannot continue.
    ring.network.cut.send_replace(vec![[participant, home]]);
    tokio::spawn(increment_all(ring.client(home).await, keys.clone()));
    sleep(Duration::from_millis(20)).await;
    ring.isolated.send_replace(Some(home));
    let started = Instant::now();
    assert_eq!(ring.client(participant).await.incr(&keys[1], 1).await, Ok(1));
    assert!((1..ring.limits.request_timeout.as_millis() / 2).contains(&started.elapsed().as_millis()));
}

#[tokio::test(start_paused = true)]
async fn transactions_with_different_home_slots_on_the_same_keys_all_commit() {
    const ROUNDS: u64 = 20;
    let ring = start_ring().await;
    ring.network.latency_ms.store(1, Relaxed);
    let keys: Vec<String> = (0..NODES).map(|node| key_led_by(&ring, node)).collect();
    // The script's only declared key determines its home slot.
    let script = "local last for _, key in ipairs(ARGV) do last = redis.call('INCR', key) end return last";
    let run = async |node: usize| {
        let mut client = ring.client(node).await;
        for _ in 0..ROUNDS {
            cmd("EVAL").arg(script).arg(1).arg(&keys[node]).arg(&keys).exec_async(&mut client).await.unwrap();
            let mut read = pipe();
            keys.iter().for_each(|key| _ = read.atomic().get(key));
            let values: Vec<u64> = read.query_async(&mut client).await.unwrap();
            assert!(values.iter().all(|value| *value == values[0]), "{values:?}");
        }
    };
    join_all((0..NODES).map(run)).await;
    assert_eq!(read_counters(&ring, 0, &keys).await, [ROUNDS * NODES as u64; NODES]);
}

#[tokio::test(start_paused = true)]
async fn a_script_that_needs_another_slot_only_in_its_first_execution_commits() {
    let ring = start_ring().await;
    let (key, other) = (key_led_by(&ring, 0), key_led_by(&ring, 1));
    let mut client = ring.client(0).await;
    // Have the leader complete the Paxos prepare phase, so that the script's first execution reads only the leader's copies.
    client.incr::<_, _, ()>(&key, 1).await.unwrap();
    // Store a key on the other two replicas only. The leader then finds that its copies are stale, and executes the script again.
    let newer = format!("{{{key}}}newer");
    let [_, second, third] = replicas(&ring, &key)[..] else { unreachable!() };
    let object = with_value(&Object::default(), PRELOAD_ACTOR, ring.now_ms(), b"1").encode();
    let put = [Mutation::Put {
        space: Keyspace::Data,
        key: storage_key(ring.view.token(newer.as_bytes()), newer.as_bytes()),
        value: object,
    }];
    [second, third].into_iter().for_each(|node| ring.engines[node].commit(&put).unwrap());
    let script = "if redis.call('EXISTS', KEYS[2]) == 0 then return redis.call('EXISTS', ARGV[1]) end
        return redis.call('INCR', KEYS[1])";
    let reply = cmd("EVAL").arg(script).arg(2).arg(&key).arg(&newer).arg(&other).query_async(&mut client).await;
    assert_eq!(reply, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn script_succeeds_if_only_its_speculative_execution_needs_an_unavailable_slot() {
    let ring = start_ring().await;
    // Nodes 3 and 4 are cut off below.
    let replicas_down = |key: &String| replicas(&ring, key).into_iter().filter(|&node| node >= 3).count();
    let keys = || (0..).map(|number| format!("key{number}"));
    let [home, flag] =
        keys().filter(|key| replicas_down(key) == 0).take(2).collect::<Vec<_>>().try_into().unwrap();
    let unavailable = keys().find(|key| replicas_down(key) == 2).unwrap();
    let mut client = ring.client(0).await;
    client.set::<_, _, ()>(&flag, 1).await.unwrap();
    ring.network.cut.send_replace((0..3).flat_map(|up| [[up, 3], [3, up], [up, 4], [4, up]]).collect());
    sleep(Duration::from_secs(3)).await;
    // The first execution is speculative: `flag` has not been fetched yet and appears missing, so the script accesses `unavailable`.
    let script = "if not redis.call('GET', ARGV[1]) then redis.call('INCR', ARGV[2]) end
        return redis.call('INCR', KEYS[1])";
    let mut eval = cmd("EVAL");
    eval.arg(script).arg(1).arg(&home).arg(&flag).arg(&unavailable);
    assert_eq!(eval.query_async(&mut client).await, Ok(1));
    client.del::<_, ()>(&flag).await.unwrap();
    assert!(eval.exec_async(&mut client).await.is_err(), "the script now needs the unavailable slot");
    assert_eq!(client.get(&home).await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn large_exec_publishes_an_event_for_each_command() {
    let ring = start_ring().await;
    let (mut client, mut subscriber) = (ring.client(0).await, ring.subscriber(0).await);
    query::<()>(&mut client, "CONFIG SET notify-keyspace-events EA").await;
    subscriber.subscribe("__keyevent@0__:incrby").await.unwrap();
    // The events total more than 1 MiB.
    let keys: Vec<String> = (0..60).map(|number| format!("{number}:{}", "k".repeat(20_000))).collect();
    increment_all(client, keys.clone()).await.unwrap();
    let events = subscriber.on_message().take_until(sleep(Duration::from_secs(5)));
    assert_eq!(events.count().await, keys.len());
}

/// Stores an undecided intent on the replicas of `key`. The intent sets the key to 1 if the transaction in `condition` commits.
/// The intent has ballot 2, because the caller uses ballot 1 of this slot, in the condition of the other slot's intent.
fn preload_intent(ring: &VirtualRing, key: &str, condition: CommitCondition) {
    let (actor_number, written_at_ms) = (2, 1);
    let ballot = BallotNumber { counter: 2, actor: Actor::for_transactions(PRELOAD_NODE_ID, actor_number) };
    let object = with_value(&Object::default(), PRELOAD_ACTOR, written_at_ms, b"1").encode();
    let item = Item { key: Bytes::from(key.to_owned()), object };
    let intent = Proposal {
        ballot,
        number: 1,
        placement_epoch: ring.view.epoch(),
        id: BatchId { ballot, number: 1 },
        items: [item].into(),
        previous_batch: None,
        previous_writes: Items::new(),
        receipts: Bytes::new(),
        condition: Some(condition),
    };
    let mut record = Record::default();
    record.accept(intent).unwrap();
    let slot_key = Bytes::copy_from_slice(&slot(key.as_bytes()).to_be_bytes());
    let change = [Mutation::Put { space: Keyspace::Slots, key: slot_key, value: record.encode() }];
    replicas(ring, key).into_iter().for_each(|node| ring.engines[node].commit(&change).unwrap());
}

/// Each slot has an intent whose home slot is the other slot.
#[tokio::test(start_paused = true)]
async fn two_slots_in_doubt_about_each_other_are_both_resolved() {
    let actor_number = 1;
    let ballot = BallotNumber { counter: 1, actor: Actor::for_transactions(PRELOAD_NODE_ID, actor_number) };
    let value = Value {
        timestamp: Hlc(7),
        expires_at_ms: None,
        payload: Payload::Bytes(Bytes::new()),
        is_overwrite: false,
    };
    let record_after_commit = Object::default().overwrite(ballot.actor, value);
    for has_first_committed in [false, true] {
        let mut ring = VirtualRing::with_size(NODES, PARTITIONS);
        let keys = [key_led_by(&ring, 0), key_led_by(&ring, 1)];
        let slots = keys.each_ref().map(|key| slot(key.as_bytes()));
        for (key, home) in [(&keys[0], slots[1]), (&keys[1], slots[0])] {
            preload_intent(
                &ring,
                key,
                CommitCondition { home, ballot, counter: record_after_commit.counter_of(ballot.actor) },
            );
        }
        // The commit record of `slots[1]` decides the first intent, which writes `keys[0]`. The second intent never commits.
        ring.preload(has_first_committed.then(|| commit_record(slots[1])), &record_after_commit);
        ring.start().await;
        assert_eq!(read_counters(&ring, 2, &keys).await, [u64::from(has_first_committed), 0]);
        increment_all(ring.client(2).await, keys.to_vec()).await.unwrap();
        ring.stop().await;
    }
}

/// A large list is stored as several objects, its *pages*. The list is outside the script's home slot.
#[tokio::test(start_paused = true)]
async fn no_write_is_lost_when_a_list_page_returns_to_its_earlier_content() {
    let ring = start_ring().await;
    let (home, candidates) = (key_led_by(&ring, 0), (1..NODES).map(|node| key_led_by(&ring, node)));
    let list = candidates.into_iter().find(|key| replicas(&ring, key).contains(&0)).unwrap();
    let mut client = ring.client(0).await;
    let elements: Vec<String> = (0..2000).map(|number| format!("element {number}")).collect();
    client.rpush::<_, _, ()>(&list, &elements).await.unwrap();
    let script = "redis.call('INCR', KEYS[1]) return redis.call('LSET', ARGV[1], 1000, ARGV[2])";
    for value in ["a", "b", "a", "b", "c"] {
        cmd("EVAL").arg(script).arg(1).arg(&home).arg(&list).arg(value).exec_async(&mut client).await.unwrap();
        assert_eq!(query::<String>(&mut client, &format!("LINDEX {list} 1000")).await, value);
    }
    client.rename::<_, _, ()>(&list, &home).await.unwrap();
    let moved: Vec<String> = ring.client(3).await.lrange(&home, 0, -1).await.unwrap();
    assert_eq!((&moved[..1000], &*moved[1000], &moved[1001..]), (&elements[..1000], "c", &elements[1001..]));
}

#[tokio::test(start_paused = true)]
async fn a_transaction_reads_up_to_its_limit_however_the_bytes_are_spread_over_slots() {
    let ring = start_ring().await;
    let mut client = ring.client(0).await;
    let large: Vec<String> = (0..6).map(|number| format!("large{number}")).collect();
    for key in &large {
        client.set::<_, _, ()>(key, vec![0_u8; (7 << 20) + 1]).await.unwrap();
    }
    // The script adds up the lengths of the `large` keys and of 50 missing keys, named 0 to 49.
    let total_length = |large: &[String]| {
        let script =
            "local sum = 0 for _, key in ipairs(KEYS) do sum = sum + redis.call('STRLEN', key) end return sum";
        let mut command = cmd("EVAL");
        command.arg(script).arg(large.len() + 50).arg(large).arg((0..50).collect::<Vec<_>>());
        command
    };
    assert_eq!(total_length(&large[..4]).query_async(&mut client).await, Ok(4 * ((7 << 20) + 1)));
    let refused = total_length(&large).exec_async(&mut client).await.unwrap_err();
    assert!(refused.to_string().contains("hold more than"), "{refused}");
    assert_eq!(client.incr(0, 1).await, Ok(1), "the locks are released");
}

/// Uses `MSETNX` instead of a script. Scripts have time limits in real time, so the result would depend on the CPU's speed.
#[tokio::test(start_paused = true)]
async fn a_transaction_over_thousands_of_slots_may_take_longer_than_the_request_timeout() {
    let ring = start_ring().await;
    ring.network.latency_ms.store(200, Relaxed);
    let items: Vec<(u32, u32)> = (1..=5000).map(|key| (key, 1)).collect();
    let (mut client, started) = (ring.client(4).await, Instant::now());
    assert_eq!(cmd("MSETNX").arg(key_led_by(&ring, 0)).arg(1).arg(items).query_async(&mut client).await, Ok(true));
    assert!(started.elapsed() > ring.limits.request_timeout, "it took only {:?}", started.elapsed());
    ring.network.latency_ms.store(0, Relaxed);
    assert_eq!(read_counters(&ring, 2, &["1", "2500", "5000"].map(String::from)).await, [1; 3]);
}

/// Leaves 64 MiB free on the nodes' disks, which is less than the `disk_reserve_bytes` that the callers set.
async fn fill_disks(ring: &VirtualRing, nodes: &[usize]) {
    nodes
        .iter()
        .for_each(|&node| ring.engines[node].set_disk(DiskSpace { bytes_free: 64 << 20, bytes_total: 1 << 40 }));
    // A node that has found plenty of free space caches that result for 100 ms of real time.
    std::thread::sleep(Duration::from_millis(150));
    sleep(Duration::from_secs(3)).await;
}

#[tokio::test(start_paused = true)]
async fn full_disks_refuse_a_transaction_as_a_whole_and_allow_deletions() {
    let mut ring = VirtualRing::with_size(3, PARTITIONS);
    ring.limits.disk_reserve_bytes = 128 << 20;
    ring.start().await;
    let keys: Vec<String> = (0..3).map(|node| key_led_by(&ring, node)).collect();
    fill_disks(&ring, &[1]).await;
    for node in 0..3 {
        assert_eq!(increment_all(ring.client(node).await, keys.clone()).await, Ok(vec![node as u64 + 1; 3]));
    }
    fill_disks(&ring, &[0, 2]).await;
    let mut client = ring.client(0).await;
    let refused = cmd("EVAL").arg("redis.call('DEL', KEYS[1]) redis.call('APPEND', KEYS[2], '0')").arg(2).clone();
    for [deleted, appended] in [[0, 1], [1, 0]] {
        let error =
            refused.clone().arg(&keys[deleted]).arg(&keys[appended]).exec_async(&mut client).await.unwrap_err();
        assert_eq!(error.code(), Some("DISKFULL"), "{error}");
        assert_eq!(read_counters(&ring, 2, &keys).await, [3; 3]);
    }
    assert_eq!(pipe().atomic().del(&keys).query_async(&mut client).await, Ok((3,)));
    assert_eq!(read_counters(&ring, 1, &keys).await, [0; 3]);
}

/// The key's partition is moving, and only the replica that is being added has space to accept the write. The write may still
/// commit once the move completes.
#[tokio::test(start_paused = true)]
async fn outcome_is_unknown_if_only_a_new_replica_has_space_for_a_transaction() {
    let mut ring = VirtualRing::with_size(NODES, PARTITIONS);
    ring.limits.disk_reserve_bytes = 128 << 20;
    let (serving, mut moving) = (replicas(&ring, "key"), ring.view.ring().clone());
    let placement = &mut moving.partitions[ring.view.partition(ring.view.token(b"key")) as usize];
    let new = (0..).map(MemberIndex).find(|member| !placement.contains(*member)).unwrap();
    // `new` will replace the third replica. In the `Filling` phase, it receives writes but does not serve reads yet.
    placement.pending =
        Some(PendingReplicas { phase: Phase::Filling, list: [&placement.preference[..2], &[new]].concat() });
    ring.view = RingView::new(moving).unwrap();
    ring.start().await;
    let mut client = ring.client(serving[0]).await;
    assert_eq!(client.append("key", "a").await, Ok(1));
    fill_disks(&ring, &serving).await;
    assert_eq!(client.append::<_, _, ()>("key", "b").await.unwrap_err().code(), Some("UNCERTAIN"));
}
