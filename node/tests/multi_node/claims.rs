//! Plain writes against `WATCH`, transactions and deletions, on five nodes in virtual time. Each test holds back the messages on some
//! links, for less time than it takes to consider a node down.

use super::virtual_time::{VirtualRing, query};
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
fn replicas(ring: &VirtualRing, key: &str) -> [usize; 3] {
    let partition = ring.view.partition(ring.view.token(key.as_bytes()));
    std::array::from_fn(|rank| ring.view.placement(partition).unwrap().preference[rank].0.into())
}

/// Writes 20 keys in one transaction, and returns whether it has committed. The script discovers one key at a time, so with a network
/// latency, the transaction holds its locks for many round trips.
async fn commit_slowly(mut client: MultiplexedConnection) -> bool {
    const SCRIPT: &str = "for n = 1, 20 do if redis.call('GET', 'out' .. n) ~= '0' then return end end \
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
    let keys: Vec<_> = (1..=20).map(|number| (format!("out{number}"), 0)).collect();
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
