//! Plain writes against `WATCH`, transactions and deletions, on five nodes in virtual time. Each test holds back the messages on some
//! links, for less time than it takes to consider a node down.

use super::virtual_time::{START_MS, VirtualRing, query};
use annulus_replication::replica::storage_key;
use annulus_replication::storage::{Engine, Keyspace, Mutation};
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object, Payload, Value};
use futures::future::join_all;
use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands, pipe};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::sleep;

async fn start_ring() -> VirtualRing {
    let mut ring = VirtualRing::with_size(5, 64);
    // A lease would make writes wait for the first replica.
    ring.limits.read_leases = false;
    ring.start().await;
    ring
}

/// Returns the nodes that store `key`, starting with the leader of its slot.
pub fn replicas(ring: &VirtualRing, key: &str) -> [usize; 3] {
    let partition = ring.view.partition(ring.view.token(key.as_bytes()));
    std::array::from_fn(|rank| ring.view.placement(partition).unwrap().preference[rank].0.into())
}

/// Writes 20 keys in one transaction, and returns whether it has committed. The script expects another value of each key, so it
/// discovers one key at a time. With a network latency, the transaction therefore holds its locks for many round trips.
async fn commit_slowly(mut client: MultiplexedConnection) -> bool {
    const SCRIPT: &str = "for n = 1, 20 do if redis.call('GET', 'out' .. n) + 0 ~= 100 + n then return end end \
                          for n = 1, 20 do redis.call('SET', 'out' .. n, 1) end return 1";
    pipe()
        .atomic()
        .cmd("EVAL")
        .arg(SCRIPT)
        .arg(0)
        .query_async::<Option<[u8; 1]>>(&mut client)
        .await
        .unwrap()
        .is_some()
}

async fn prepare_slow_commit(client: &mut MultiplexedConnection) {
    let keys: Vec<_> = (1..=20).map(|number| (format!("out{number}"), 100 + number)).collect();
    client.mset::<_, _, ()>(&keys).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn write_of_a_claimed_key_waits_for_the_slot_while_its_replicas_are_up() {
    let ring = start_ring().await;
    let [leader, second, _] = replicas(&ring, "key");
    let (mut watcher, mut writer) = (ring.client(leader).await, ring.client(second).await);
    prepare_slow_commit(&mut watcher).await;
    query::<()>(&mut watcher, "WATCH key").await;
    ring.network.latency_ms.store(25, Relaxed);
    let exec = tokio::spawn(commit_slowly(watcher));
    sleep(Duration::from_millis(100)).await;
    let started = tokio::time::Instant::now();
    query::<()>(&mut writer, "SET key new").await;
    assert_eq!(query::<u8>(&mut writer, "GET out1").await, 1, "the write has overtaken the transaction");
    assert!(exec.await.unwrap());
    assert!(
        started.elapsed() > Duration::from_millis(1500),
        "the transaction was too fast: {:?}",
        started.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn coordinator_that_has_missed_the_claim_waits_for_running_transactions() {
    let ring = start_ring().await;
    let [leader, _, third] = replicas(&ring, "key");
    let (mut watcher, mut writer) = (ring.client(leader).await, ring.client(third).await);
    prepare_slow_commit(&mut watcher).await;
    ring.network.cut.send_replace(vec![[leader, third]]);
    query::<()>(&mut watcher, "WATCH key").await;
    ring.network.latency_ms.store(10, Relaxed);
    let exec = tokio::spawn(commit_slowly(watcher));
    sleep(Duration::from_millis(50)).await;
    let write = tokio::spawn(async move {
        query::<()>(&mut writer, "SET key new").await;
        query::<u8>(&mut writer, "GET out1").await == 1
    });
    sleep(Duration::from_millis(50)).await;
    ring.network.cut.send_replace(Vec::new());
    assert_eq!(write.await.unwrap(), exec.await.unwrap(), "the write has overtaken the transaction");
}

#[tokio::test(start_paused = true)]
async fn deletion_counts_a_write_that_the_first_replica_has_missed() {
    let ring = start_ring().await;
    let [first, _, third] = replicas(&ring, "key");
    ring.network.cut.send_replace(vec![[third, first]]);
    query::<()>(&mut ring.client(third).await, "SET key 1").await;
    let mut deleter = ring.client(first).await;
    let counts =
        tokio::spawn(
            async move { [query::<u8>(&mut deleter, "DEL key").await, query(&mut deleter, "DEL key").await] },
        );
    sleep(Duration::from_millis(100)).await;
    ring.network.cut.send_replace(Vec::new());
    assert_eq!(counts.await.unwrap(), [1, 0]);
    assert_eq!(query::<u8>(&mut ring.client(third).await, "EXISTS key").await, 0);
}

#[tokio::test(start_paused = true)]
async fn deletion_of_a_missing_key_replaces_a_write_that_only_fallbacks_have() {
    let ring = start_ring().await;
    let inside = replicas(&ring, "key");
    let outside: Vec<usize> = (0..5).filter(|node| !inside.contains(node)).collect();
    let links = outside.iter().flat_map(|&from| inside.map(|to| [[from, to], [to, from]])).flatten();
    ring.network.cut.send_replace(links.collect());
    let mut writer = ring.client(outside[0]).await;
    // The first writes find out that the replicas are unreachable.
    for _ in 0..3 {
        let _ = writer.set::<_, _, ()>("key", "early").await;
    }
    query::<()>(&mut writer, "SET key 1").await;
    assert_eq!(query::<u8>(&mut ring.client(inside[0]).await, "DEL key").await, 0);
    ring.network.cut.send_replace(Vec::new());
    sleep(Duration::from_secs(30)).await;
    assert_eq!(query::<u8>(&mut writer, "EXISTS key").await, 0);
}

#[tokio::test(start_paused = true)]
async fn claim_on_a_missing_key_is_collected_when_the_watch_ends() {
    let ring = start_ring().await;
    let mut watcher = ring.client(0).await;
    query::<()>(&mut watcher, "WATCH key").await;
    sleep(Duration::from_secs(30)).await;
    assert_eq!((ring.max_object_count(), query::<u8>(&mut watcher, "DBSIZE").await), (1, 0));
    query::<()>(&mut watcher, "UNWATCH").await;
    sleep(Duration::from_secs(120)).await;
    assert_eq!(ring.max_object_count(), 0);
}

/// Executes a transaction, and returns whether it has committed.
async fn commit(client: &mut MultiplexedConnection) -> bool {
    pipe().atomic().ping().query_async::<Option<[String; 1]>>(client).await.unwrap().is_some()
}

/// Returns an object that `writers` former members have overwritten with `payload`, a minute before the test starts.
fn written_long_ago(writers: u64, payload: &Payload) -> Object {
    let timestamp = Hlc::from_wall(START_MS - 60_000);
    (1..=writers).fold(Object::default(), |object, incarnation| {
        let value = Value { timestamp, expires_at_ms: None, payload: payload.clone(), is_overwrite: true };
        object.overwrite(Actor { incarnation: 1000 + incarnation, birth: 1 }, value)
    })
}

#[tokio::test(start_paused = true)]
async fn watch_may_start_at_any_stage_of_garbage_collection() {
    const KEYS: usize = 400;
    let mut ring = VirtualRing::new();
    ring.start().await;
    let mut writes = pipe();
    (0..KEYS).fold(&mut writes, |writes, key| writes.incr(format!("{{a}}{key}"), 1).del(format!("{{a}}{key}")));
    writes.exec_async(&mut ring.client(0).await).await.unwrap();
    // Each stage now takes several times as long as the interval between two watchers.
    ring.network.latency_ms.store(50, Relaxed);
    sleep(Duration::from_secs(5)).await;
    let (mut watchers, mut objects_min) = (Vec::new(), KEYS);
    assert_eq!(ring.max_object_count(), KEYS, "the collection was too early");
    for key in 0..KEYS {
        let mut watcher = ring.client(key % 3).await;
        watchers.push(tokio::spawn(async move {
            query::<()>(&mut watcher, &format!("WATCH {{a}}{key}")).await;
            sleep(Duration::from_secs(2)).await;
            commit(&mut watcher).await
        }));
        sleep(Duration::from_millis(25)).await;
        objects_min = objects_min.min(ring.max_object_count());
    }
    assert!(objects_min < KEYS, "the collection was too late");
    let aborted = join_all(watchers).await.into_iter().filter(|has_committed| !has_committed.as_ref().unwrap());
    assert_eq!(aborted.count(), 0);
}

#[tokio::test(start_paused = true)]
async fn tombstone_that_one_replica_has_not_removed_is_no_write() {
    let mut ring = VirtualRing::new();
    let [leader, _, third] = replicas(&ring, "key");
    let (key, value) =
        (storage_key(ring.view.token(b"key"), b"key"), written_long_ago(1, &Payload::Tombstone).encode());
    ring.engines[third].commit(&[Mutation::Put { space: Keyspace::Data, key, value }]).unwrap();
    ring.start().await;
    let mut watcher = ring.client(leader).await;
    query::<()>(&mut watcher, "WATCH key").await;
    // Read repair copies the tombstone back.
    assert_eq!(query::<u8>(&mut ring.client(third).await, "EXISTS key").await, 0);
    assert!(commit(&mut watcher).await);
}

#[tokio::test(start_paused = true)]
async fn watchers_of_a_missing_key_do_not_abort_each_other() {
    let ring = start_ring().await;
    let (mut first, mut second) = (ring.client(0).await, ring.client(1).await);
    for (key, before) in [("a", "PING"), ("a", "DEL a"), ("a", "FLUSHALL"), ("b", "PING")] {
        query::<()>(&mut first, before).await;
        query::<()>(&mut first, &format!("WATCH {key}")).await;
        query::<()>(&mut second, &format!("WATCH {key}")).await;
        assert!(commit(&mut first).await, "{key} after {before}");
        query::<()>(&mut first, &format!("INCR {key}")).await;
        query::<()>(&mut first, &format!("GETDEL {key}")).await;
        assert!(!commit(&mut second).await, "{key} after {before}");
    }
}

#[tokio::test(start_paused = true)]
async fn pruning_keeps_a_claim() {
    let mut ring = VirtualRing::new();
    let written = written_long_ago(40, &Payload::Bytes("value".into()));
    let leader = Actor { incarnation: 1 << 62, birth: 1 };
    ring.preload(["key"], &written.claimed(leader, Hlc::from_wall(START_MS)));
    ring.start().await;
    sleep(Duration::from_secs(120)).await;
    for engine in &ring.engines {
        let stored = engine.get(Keyspace::Data, &storage_key(ring.view.token(b"key"), b"key")).unwrap();
        let object = Object::decode(stored.unwrap()).unwrap();
        assert!(object.is_transactional() && object.obsolete_entries() == 1, "{object:?}");
    }
}
