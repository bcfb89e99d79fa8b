//! A workload of keys that expire, and its checkers. While a member is unreachable, the nodes *shrink* expired values to tombstones.
//!
//! Each round uses a new key. The oracle checks that only expired values are shrunk. At the end, this module checks that a wrong clock
//! has not expired a key, that no collection has lost some of its pages, and that no invisible key stays on the disks.

use crate::check;
use crate::links::Effect;
use crate::resp::{Connections, Reply};
use crate::scenario::{NODES_MAX, pick, rng_stream};
use crate::scripted::{Harness, NETWORK_PARTITION, SETTLE_TIME, SLOW_LINKS};
use crate::shared::{Phase, Shared};
use crate::trace;
use anyhow::ensure;
use bytes::Bytes;
use dynamo::object::Object;
use rand::RngExt;
use rand::rngs::StdRng;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;

pub(crate) const KEY_PREFIX: &str = "expiring:";
const RNG_STREAM: u64 = 4000;
/// A time to live that no run reaches, but that a clock reaches if it is set an hour ahead.
const LONG_TTL_MS: u64 = 1_800_000;
/// The number of fields of a hash, and the size of each value. Such a hash has several pages.
const FIELDS: usize = 6;
const FIELD_BYTES: usize = 900;
/// Time within which garbage must be removed, once the cluster has settled.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// The keys that the workload has written.
#[derive(Default)]
pub struct History {
    keys: Vec<Bytes>,
    /// The keys whose write with a long time to live was acknowledged, and when they expire.
    long_lived: Vec<(Bytes, u64)>,
    hashes: Vec<Bytes>,
}

/// Whether a key belongs to this workload.
#[must_use]
pub fn is_expiring_key(key: &[u8]) -> bool {
    key.starts_with(KEY_PREFIX.as_bytes())
}

/// A client with two sets of connections, so that its commands can race.
pub struct Client {
    shared: Arc<Shared>,
    rng: StdRng,
    connections: [Connections; 2],
}

impl Client {
    /// Creates a client.
    #[must_use]
    pub fn new(shared: &Arc<Shared>) -> Self {
        let connections = [Connections::new(shared), Connections::new(shared)];
        Self { shared: shared.clone(), rng: rng_stream(shared.scenario.seed, RNG_STREAM), connections }
    }

    /// Runs rounds until the chaos phase ends.
    pub async fn run(mut self) {
        while self.shared.phase() == Phase::Chaos {
            let (key, nodes) = (self.new_key(), self.shared.desired_nodes());
            let [node, other] = [(); 2].map(|()| *pick(&mut self.rng, &nodes));
            let ttl_ms = self.rng.random_range(100..600);
            // Sometimes just before the expiry, and sometimes after it.
            let delay = Duration::from_millis(ttl_ms + self.rng.random_range(0..300) - 100);
            match self.rng.random_range(0..5) {
                0 => self.set_long_lived(node, &key).await,
                1 => self.race([node, other], &key, None).await,
                2 => self.race([node, other], &key, Some(ttl_ms)).await,
                3 => {
                    self.set(node, &key, Some(ttl_ms)).await;
                    sleep(delay).await;
                    self.set(other, &key, None).await;
                }
                _ => {
                    self.set_hash(node, &key, ttl_ms).await;
                    sleep(delay).await;
                    self.connections[0].call(other, &[b"PERSIST", &key]).await;
                }
            }
            sleep(self.shared.scenario.think_time_max).await;
        }
    }

    /// Returns a key that has not been used.
    #[must_use]
    pub fn new_key(&self) -> Bytes {
        let keys = &mut self.shared.expiry_history.lock().keys;
        let key = Bytes::from(format!("{KEY_PREFIX}{}", keys.len()));
        keys.push(key.clone());
        key
    }

    /// Sets a key, and returns whether the write was acknowledged.
    pub async fn set(&mut self, node: usize, key: &[u8], ttl_ms: Option<u64>) -> bool {
        set(&mut self.connections[0], node, key, ttl_ms).await
    }

    /// Sets a key that does not expire during the run.
    pub async fn set_long_lived(&mut self, node: usize, key: &Bytes) {
        let at_ms = self.shared.true_wall_ms() + LONG_TTL_MS;
        let time = at_ms.to_string();
        let reply = self.connections[0].call(node, &[b"SET", key, b"value", b"PXAT", time.as_bytes()]).await;
        if matches!(reply, Some(Reply::Simple(_))) {
            self.shared.expiry_history.lock().long_lived.push((key.clone(), at_ms));
        }
    }

    /// Sets a key without an expiry on the first node. Just afterwards, the second node sets it with `ttl_ms`, or else deletes it.
    pub async fn race(&mut self, nodes: [usize; 2], key: &[u8], ttl_ms: Option<u64>) {
        let [first, second] = &mut self.connections;
        let later = async {
            sleep(self.shared.scenario.tick).await;
            match ttl_ms {
                Some(_) => set(second, nodes[1], key, ttl_ms).await,
                None => second.call(nodes[1], &[b"DEL", key]).await.is_some(),
            }
        };
        tokio::join!(set(first, nodes[0], key, None), later);
    }

    async fn set_hash(&mut self, node: usize, key: &Bytes, ttl_ms: u64) {
        self.shared.expiry_history.lock().hashes.push(key.clone());
        let fields = (0..FIELDS).flat_map(|field| [field.to_string().into_bytes(), vec![b'v'; FIELD_BYTES]]);
        let hset = [b"HSET".to_vec(), key.to_vec()].into_iter().chain(fields).collect();
        let expire = vec![b"PEXPIRE".to_vec(), key.to_vec(), ttl_ms.to_string().into_bytes()];
        self.connections[0].pipeline(node, &[hset, expire]).await;
    }
}

impl Harness {
    /// The scripted scenario `expiry-during-outage`.
    pub(crate) async fn expiry_during_outage(&self) -> anyhow::Result<()> {
        const HOUR_MS: i64 = 3_600_000;
        let (shared, mut client, absent) = (&self.shared, Client::new(&self.shared), 3);
        let new_key = |client: &Client| loop {
            let key = client.new_key();
            let list: Vec<usize> = check::replica_copies(shared, &key).iter().map(|(node, _)| *node).collect();
            if !list.contains(&absent) {
                return (key, list);
            }
        };
        let isolate = |node: usize| self.partition(&[node], &[0, 1, 2, 3]);
        let is_shrunk = |copy: &Option<Object>| copy.as_ref().is_some_and(|copy| !copy.has_siblings_with_values());

        // The first replica misses the write that makes a key persistent, and then shrinks its stale copy.
        let (key, list) = new_key(&client);
        isolate(absent);
        ensure!(client.set(list[0], &key, Some(2000)).await, "the first write failed");
        isolate(list[0]);
        ensure!(client.set(list[1], &key, None).await, "the second write failed");
        sleep(Duration::from_secs(2)).await;
        self.remove_fault(NETWORK_PARTITION);
        isolate(absent);
        self.wait_until("the stale copy is shrunk", || is_shrunk(&copies(shared, &key)[0])).await?;
        sleep(SETTLE_TIME).await;

        // A write without an expiry loses a race.
        let (key, list) = new_key(&client);
        shared.network.lock().links.add_between(
            SLOW_LINKS,
            Effect::Delay(Duration::from_millis(200)),
            &list,
            &list,
        );
        shared.set_skew_ms(
            list[0],
            shared.wall_ms(list[1]).wrapping_sub(shared.wall_ms(list[0]) + 20).cast_signed(),
        );
        client.race([list[0], list[1]], &key, Some(1000)).await;
        self.remove_fault(SLOW_LINKS);
        shared.set_skew_ms(list[0], 0);
        ensure!(
            copies(shared, &key).iter().flatten().any(|copy| copy.sibling_count() == 2),
            "the writes did not race"
        );

        // The clock of the first replica jumps past an expiry.
        let (key, list) = new_key(&client);
        client.set_long_lived(list[0], &key).await;
        shared.set_skew_ms(list[0], HOUR_MS);
        sleep(Duration::from_secs(5)).await;
        shared.set_skew_ms(list[0], 0);
        Ok(())
    }
}

async fn set(connections: &mut Connections, node: usize, key: &[u8], ttl_ms: Option<u64>) -> bool {
    let ttl = ttl_ms.map(|ttl_ms| ttl_ms.to_string());
    let expiry = ttl.iter().flat_map(|ttl| [b"PX", ttl.as_bytes()]);
    let command: Vec<&[u8]> = [b"SET", key, b"value"].into_iter().chain(expiry).collect();
    matches!(connections.call(node, &command).await, Some(Reply::Simple(_)))
}

/// Runs the checks of this workload on the settled cluster.
pub async fn check_final_state(shared: &Arc<Shared>) {
    let History { keys, long_lived, hashes } = std::mem::take(&mut *shared.expiry_history.lock());
    if shared.disks_lost.load(Ordering::Relaxed) == 0 {
        long_lived.iter().for_each(|(key, at_ms)| check_not_expired_early(shared, key, *at_ms));
    }
    let mut connections = Connections::new(shared);
    for key in hashes {
        let is_whole = match connections.call(0, &[b"HVALS", &key]).await {
            Some(Reply::Array(values)) => values.is_empty() || values.len() == FIELDS,
            // `available-after-healing` checks for other failures.
            Some(Reply::Error(error)) => !error.contains("collection changed"),
            _ => true,
        };
        if !is_whole {
            shared.report_violation("collections-expire-whole", format!("{key:?} has lost some of its pages"));
        }
    }
    // A replica keeps garbage until its own clock has passed it. Collection must resume once the clock is corrected.
    // A guarded clock is corrected only if a majority agrees.
    let wrong = (0..NODES_MAX)
        .filter(|&node| shared.scenario.guards_clock || shared.wall_ms(node) < shared.true_wall_ms());
    wrong.for_each(|node| shared.set_skew_ms(node, 0));
    let deadline = trace::now() + COLLECTION_TIMEOUT;
    while let Some(key) = keys.iter().find(|key| is_collectable(shared, key)) {
        if trace::now() > deadline {
            let object = copies(shared, key).swap_remove(0);
            return shared.report_violation("invisible-keys-are-collected", format!("{key:?} stays: {object:?}"));
        }
        sleep(Duration::from_millis(500)).await;
    }
}

/// Checks that a key still has its value, unless the clocks of two nodes have reached its expiry. Every majority has two nodes.
fn check_not_expired_early(shared: &Shared, key: &Bytes, at_ms: u64) {
    let has_reached = |node: &usize| shared.wall_ms(*node).max(shared.highest_wall_ms(*node)) >= at_ms;
    let merged = copies(shared, key).iter().flatten().fold(Object::default(), |all, copy| all.merge(copy));
    if merged.visible_ignoring_expiry().is_none() && (0..NODES_MAX).filter(has_reached).count() < 2 {
        shared.report_violation("expiry-needs-a-majority", format!("{key:?} has expired early: {merged:?}"));
    }
}

/// Whether all replicas have the same object, which no client can read, and which was not written by a clock that was far ahead.
fn is_collectable(shared: &Shared, key: &[u8]) -> bool {
    let (copies, now_ms) = (copies(shared, key), shared.true_wall_ms());
    let is_garbage = |object: &Object| {
        let times = object.siblings().flat_map(|(_, value)| [Some(value.timestamp.millis()), value.expires_at_ms]);
        object.visible(now_ms).is_none() && times.flatten().all(|at_ms| at_ms < now_ms)
    };
    copies
        .first()
        .is_some_and(|first| first.as_ref().is_some_and(is_garbage) && copies.iter().all(|copy| copy == first))
}

/// Returns the object on each replica of a key.
#[must_use]
pub fn copies(shared: &Shared, key: &[u8]) -> Vec<Option<Object>> {
    check::replica_copies(shared, key).into_iter().map(|(_, copy)| Object::decode(copy?).ok()).collect()
}
