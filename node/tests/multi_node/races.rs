//! Races between two clients of a healthy ring must end as they could on a single Redis server.
//!
//! The nodes run in virtual time, and each message takes a millisecond. Each race is played for every pair of nodes and every head
//! start of whole milliseconds, so the second client's request arrives between any two messages of the first.

use super::virtual_time::{RESETS_CONNECTION, VirtualRing, query};
use redis::aio::MultiplexedConnection;
use redis::pipe;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::sleep;

/// With three replicas, each key has a node that is not its replica.
const NODES: usize = 4;
/// Long enough for an unwatched tombstone to be collected.
const COLLECTION_TIME: Duration = Duration::from_secs(12);

type Client = MultiplexedConnection;

async fn start_ring() -> VirtualRing {
    let mut ring = VirtualRing::with_size(NODES, 64);
    ring.start().await;
    ring.network.latency_ms.store(1, Relaxed);
    ring
}

/// One schedule of a race.
#[derive(Debug)]
struct Race {
    /// A new key. All such keys have the same replicas.
    key: String,
    /// How much earlier the first client starts. Negative if it starts later.
    head_start_ms: i64,
}

impl Race {
    async fn run<A, B>(&self, first: impl Future<Output = A>, second: impl Future<Output = B>) -> (A, B) {
        async fn after<T>(delay_ms: i64, client: impl Future<Output = T>) -> T {
            sleep(Duration::from_millis(delay_ms.max(0).unsigned_abs())).await;
            client.await
        }
        tokio::join!(after(-self.head_start_ms, first), after(self.head_start_ms, second))
    }
}

/// Plays all schedules. `play` returns whether the first client has won. Each client must win some of them.
async fn play_all(
    head_starts_ms: impl Iterator<Item = i64> + Clone,
    play: impl AsyncFn(Race, &mut Client, &mut Client) -> bool,
) {
    let (ring, mut winners) = (start_ring().await, BTreeSet::new());
    for pair in 0..NODES * NODES {
        let (mut first, mut second) = (ring.client(pair / NODES).await, ring.client(pair % NODES).await);
        for head_start_ms in head_starts_ms.clone() {
            let race = Race { key: format!("{{key}}:{pair}:{head_start_ms}"), head_start_ms };
            winners.insert(play(race, &mut first, &mut second).await);
        }
    }
    assert_eq!(winners.len(), 2, "the head starts do not cover the race");
}

/// Sets `marker` in a transaction, and returns whether it has committed.
async fn commit(client: &mut Client, marker: &str) -> bool {
    pipe().atomic().set(marker, 1).query_async::<Option<[String; 1]>>(client).await.unwrap().is_some()
}

#[tokio::test(start_paused = true)]
async fn only_one_client_deletes_a_token() {
    for other in ["DEL", "GETDEL"] {
        play_all(-6..=6, async |race, first, second| {
            let key = &race.key;
            query::<()>(first, &format!("SET {key} 1")).await;
            let (deleted, other): (u8, Option<u8>) =
                race.run(query(first, &format!("DEL {key}")), query(second, &format!("{other} {key}"))).await;
            assert_eq!(deleted + other.unwrap_or(0), 1, "{race:?}");
            deleted == 1
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn deletion_that_races_with_a_write_either_counts_it_or_leaves_it() {
    for write in ["SET", "SETNX"] {
        play_all(-6..=6, async |race, writer, deleter| {
            let key = &race.key;
            let ((), deleted): (_, u8) =
                race.run(query(writer, &format!("{write} {key} 1")), query(deleter, &format!("DEL {key}"))).await;
            assert_eq!(deleted + query::<u8>(writer, &format!("EXISTS {key}")).await, 1, "{race:?}");
            deleted == 1
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn watch_detects_a_plain_write_that_races_with_exec() {
    for exists in [false, true] {
        play_all(-4..=8, async |race, watcher, writer| {
            let (key, marker) = (&race.key, format!("{{marker}}{}", race.key));
            if exists {
                query::<()>(writer, &format!("SET {key} old")).await;
            }
            query::<()>(watcher, &format!("WATCH {key}")).await;
            let write_and_look = async {
                query::<()>(writer, &format!("SET {key} new")).await;
                query::<bool>(writer, &format!("EXISTS {marker}")).await
            };
            let (has_committed, was_committed) = race.run(commit(watcher, &marker), write_and_look).await;
            assert_eq!(has_committed, was_committed, "EXEC committed after the watched key was written: {race:?}");
            has_committed
        })
        .await;
    }
}

/// Watches a missing key on each node. Returns the number of transactions that commit after `COLLECTION_TIME`.
async fn commits_after_collection(is_written_after_watch: bool) -> usize {
    let ring = start_ring().await;
    let (mut writer, mut watchers, mut commits) = (ring.client(0).await, Vec::new(), 0);
    for node in 0..NODES {
        let (mut watcher, key) = (ring.client(node).await, format!("{{key}}:{node}"));
        let mut set_and_delete = async || {
            query::<()>(&mut writer, &format!("SET {key} 1")).await;
            query::<()>(&mut writer, &format!("DEL {key}")).await;
        };
        if !is_written_after_watch {
            set_and_delete().await;
        }
        query::<()>(&mut watcher, &format!("WATCH {key}")).await;
        if is_written_after_watch {
            set_and_delete().await;
        }
        watchers.push(watcher);
    }
    sleep(COLLECTION_TIME).await;
    for watcher in &mut watchers {
        commits += usize::from(commit(watcher, "marker").await);
    }
    commits
}

#[tokio::test(start_paused = true)]
async fn watch_detects_a_key_that_was_created_and_deleted_long_ago() {
    assert_eq!(commits_after_collection(true).await, 0);
}

#[tokio::test(start_paused = true)]
async fn watch_of_a_deleted_key_outlasts_garbage_collection() {
    assert_eq!(commits_after_collection(false).await, NODES);
}

/// Nodes that are short of CPU miss heartbeats, and may close their streams several times during one request.
#[tokio::test(start_paused = true)]
async fn requests_survive_streams_that_close_repeatedly() {
    let mut ring = VirtualRing::new();
    ring.limits.read_leases = false;
    ring.start().await;
    let mut client = ring.client(0).await;
    let key = (0..).map(|number| format!("{RESETS_CONNECTION}{number}")).find(|key| {
        ring.view.placement(ring.view.partition(ring.view.token(key.as_bytes()))).unwrap().preference[0].0 == 0
    });
    let key = key.unwrap();
    for (command, reply) in
        [(format!("SET {key} 1"), "OK"), (format!("GET {key}"), "1"), (format!("INCR {key}"), "2")]
    {
        *ring.network.resets.lock().unwrap() = [([0, 1], 3), ([0, 2], 3)].into();
        assert_eq!(query::<String>(&mut client, &command).await, reply);
        assert!(ring.network.resets.lock().unwrap().values().any(|&left| left == 0), "{command} was not resent");
        sleep(Duration::from_secs(5)).await;
    }
}
