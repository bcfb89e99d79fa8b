//! Every route of a backup and restore keeps the siblings that gRPC's `Get` returns.

mod hidden;

use super::virtual_time::{GUEST, RESETS_CONNECTION, START_MS, VirtualRing, query};
use annulus_backup::{Location, Progress, Report, RestoreOptions, archive};
use annulus_node::guest::Guest;
use annulus_proto::v1::{DeleteRequest, GetRequest, PutRequest};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Context, Object, Payload, Value, pack_string};
use dynamo::ring::{Policy, Quorums, Ring, RingView};
use dynamo::token::HashKey;
use proptest::collection::vec;
use proptest::prelude::*;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

const SECOND: Duration = Duration::from_secs(1);
const HOUR_MS: u64 = 3_600_000;
const KEYS: usize = 60;

/// A value and its expiry.
type Sibling = (Bytes, Option<u64>);

/// What clients read from a key.
#[derive(Clone, Debug, Default, PartialEq)]
struct Read {
    /// The reply to `Get`, from the oldest to the newest value.
    siblings: Vec<Sibling>,
    /// The reply to `GET`.
    string: Option<Sibling>,
}

impl Read {
    fn at(mut self, now_ms: u64) -> Self {
        let is_live = |(_, expires_at_ms): &Sibling| expires_at_ms.is_none_or(|at_ms| at_ms > now_ms);
        self.siblings.retain(is_live);
        Self { string: self.string.filter(is_live), ..self }
    }

    fn exists(&self) -> bool {
        !self.siblings.is_empty()
    }
}

/// A ring, and a guest of it.
struct Site {
    ring: VirtualRing,
    guest: Arc<Guest>,
    keys: usize,
}

/// Beyond the first hundred, keys share hash slots.
fn key(number: usize) -> String {
    format!("{{{}}}key:{number}", number % 100)
}

/// Returns a stopped ring with its own identity. All rings of a test must be created at the same time, to have the same clock.
fn new_ring(nodes: usize, id: u8) -> VirtualRing {
    let quorums = if nodes == 1 { Quorums { n: 1, r: 1, w: 1, sloppy: false } } else { Quorums::default() };
    let mut ring = VirtualRing::with_quorums(nodes, 16, quorums);
    let (cluster, hash_key) = (uuid::Uuid::from_bytes([id; 16]), HashKey([id; 16]));
    let policy = Policy { key_log: true, ..Policy::default() };
    ring.view = RingView::new(Ring { cluster, hash_key, policy, ..ring.view.ring().clone() }).unwrap();
    ring
}

impl Site {
    async fn start(mut ring: VirtualRing, keys: usize) -> Self {
        ring.start().await;
        Self { guest: Arc::new(ring.guest().await), ring, keys }
    }

    async fn read(&self) -> Vec<Read> {
        let (mut grpc, mut redis, mut reads) = (self.ring.grpc(0).await, self.ring.client(0).await, Vec::new());
        for key in (0..self.keys).map(key) {
            let found = grpc.get(GetRequest { key: key.clone().into(), ..GetRequest::default() }).await;
            let mut siblings = found.unwrap().into_inner().siblings;
            siblings.sort_by_key(|sibling| sibling.timestamp);
            let siblings = siblings.into_iter().map(|sibling| (sibling.value, sibling.expires_at_ms)).collect();
            let expiry: i64 = query(&mut redis, &format!("PEXPIRETIME {key}")).await;
            let string: Option<Vec<u8>> = query(&mut redis, &format!("GET {key}")).await;
            reads.push(Read { siblings, string: string.map(|string| (string.into(), expiry.try_into().ok())) });
        }
        reads
    }

    /// Describes how the keys differ from `expected`, apart from the values that have expired by now.
    async fn compare(&self, route: &str, expected: &[Read]) -> Option<String> {
        let (found, now_ms) = (self.read().await, self.ring.now_ms());
        let pairs =
            found.into_iter().zip(expected).map(|(found, read)| [found.at(now_ms), read.clone().at(now_ms)]);
        let different: Vec<_> = pairs.enumerate().filter(|(_, [found, expected])| found != expected).collect();
        let (number, [found, expected]) = different.first()?;
        Some(format!("{route}: {} keys differ; {number} is {found:.200?}, not {expected:.200?}", different.len()))
    }

    /// Starts an archiver, and waits for its base.
    async fn archive(&self, bucket: &Location) -> AbortOnDropHandle<()> {
        let (guest, bucket, progress) = (self.guest.clone(), bucket.clone(), Progress::default());
        let (options, reported) = (archive::Options { interval: SECOND, ..Default::default() }, progress.clone());
        let archiver = async move { archive::run(guest, &bucket, &options, &reported).await.unwrap() };
        let archiver = AbortOnDropHandle::new(tokio::spawn(archiver));
        wait_for(&progress, |report| report.archive.is_some_and(|archive| archive.up_to.is_some())).await;
        archiver
    }

    /// Returns a time such that a restore up to it includes all writes so far.
    async fn recovery_time(&self) -> u64 {
        sleep(3 * SECOND).await;
        let until_ms = self.ring.now_ms();
        sleep(2 * SECOND).await;
        until_ms
    }

    /// Runs as a standby until `work` ends.
    async fn follow(&self, bucket: &Location, work: impl AsyncFnOnce(&Progress)) {
        let (guest, progress) = (&self.guest, Progress::default());
        let options = RestoreOptions { follow: true, may_replace: true, ..full() };
        let follower =
            annulus_backup::restore(guest.clone(), guest.store(), ("memory", bucket), &options, &progress);
        tokio::select! {
            outcome = Box::pin(follower) => panic!("the standby has stopped: {outcome:?}"),
            () = Box::pin(work(&progress)) => {}
        }
    }

    async fn restore(&self, from: &Location, options: RestoreOptions) -> Result<Report, annulus_backup::Error> {
        let (guest, progress) = (&self.guest, Progress::default());
        annulus_backup::restore(guest.clone(), guest.store(), ("memory", from), &options, &progress).await?;
        Ok(progress.published_report())
    }

    /// Takes an RDB backup, and returns its location and message.
    async fn back_up(&self) -> (Location, String) {
        let (bucket, progress) = (Location::in_memory(), Progress::default());
        let manifest = annulus_backup::create(self.guest.clone(), &bucket, &Default::default(), &progress).await;
        (bucket.child(&manifest.unwrap().name), progress.report().message)
    }

    async fn write(&self, number: usize, write: Write, value: String) {
        let (mut grpc, key) = (self.ring.grpc(0).await, Bytes::from(key(number)));
        let context = match write.replaces {
            Replaces::Nothing => Context::from_iter([(Actor { incarnation: 9, birth: 9 }, 1)]).encode(),
            Replaces::Read => {
                let request = GetRequest { key: key.clone(), ..GetRequest::default() };
                grpc.get(request).await.unwrap().into_inner().context
            }
            Replaces::All => Bytes::new(),
        };
        let (value, overwrite) = (value.into(), matches!(write.replaces, Replaces::All));
        match write.ttl_ms {
            Some(ttl_ms) => {
                let request = PutRequest { key, value, context, ttl_ms, overwrite, ..PutRequest::default() };
                grpc.put(request).await.map(drop).unwrap();
            }
            None => grpc.delete(DeleteRequest { key, context, ..Default::default() }).await.map(drop).unwrap(),
        }
    }

    async fn write_all(&self, round: usize, writes: &[Vec<Write>]) {
        for (number, writes) in writes.iter().enumerate() {
            for (index, write) in writes.iter().enumerate() {
                self.write(number, *write, format!("{round}.{index}")).await;
            }
        }
    }
}

async fn wait_for(progress: &Progress, is_reached: impl Fn(Report) -> bool) {
    let reached = async {
        while !is_reached(progress.report()) {
            sleep(SECOND / 4).await;
        }
    };
    tokio::time::timeout(120 * SECOND, reached).await.unwrap_or_else(|_| panic!("{:?}", progress.report()));
}

/// Waits until a standby has all writes before this time.
async fn catch_up(standby: &Progress, until_ms: u64) {
    wait_for(standby, |report| report.up_to.is_some_and(|time| archive::parse_time_ms(&time).unwrap() > until_ms))
        .await;
}

fn full() -> RestoreOptions {
    RestoreOptions { wait_max: 60 * SECOND, workers: 2, ..RestoreOptions::default() }
}

fn in_place(until_ms: u64) -> RestoreOptions {
    RestoreOptions { until_ms: Some(until_ms), databases: vec![0], ..full() }
}

/// Returns each key of `preferred` that exists, and otherwise that of `other`.
fn either(preferred: &[Read], other: &[Read], now_ms: u64) -> Vec<Read> {
    let exists = |read: &Read| read.clone().at(now_ms).exists();
    preferred.iter().zip(other).map(|(read, other)| if exists(read) { read } else { other }).cloned().collect()
}

#[derive(Clone, Copy, Debug)]
enum Replaces {
    Nothing,
    Read,
    All,
}

#[derive(Clone, Copy, Debug)]
struct Write {
    replaces: Replaces,
    /// `None` for a deletion, and zero for a value without an expiry.
    ttl_ms: Option<u64>,
}

const CONCURRENT_PUT: Write = Write { replaces: Replaces::Nothing, ttl_ms: Some(0) };
const CONCURRENT_DELETE: Write = Write { replaces: Replaces::Nothing, ttl_ms: None };

fn any_write() -> impl Strategy<Value = Write> {
    let replaces = prop_oneof![4 => Just(Replaces::Nothing), 1 => Just(Replaces::Read), 1 => Just(Replaces::All)];
    let ttl_ms = prop::sample::select(vec![None, Some(0), Some(0), Some(1), Some(HOUR_MS)]);
    (replaces, ttl_ms).prop_map(|(replaces, ttl_ms)| Write { replaces, ttl_ms })
}

/// Returns an object whose writes are all concurrent, so that overwrites lose to each other.
fn concurrent(writes: &[Write]) -> Object {
    (0..).zip(writes).fold(Object::default(), |object, (index, write)| {
        // The value starts like a stored collection.
        let string = pack_string([&b"\xff\xdb\0KH"[..], &[b'0' + index]].concat().into());
        let value = Value {
            timestamp: Hlc::from_wall(START_MS - 100 + u64::from(index)),
            expires_at_ms: write.ttl_ms.filter(|&ttl_ms| ttl_ms > 0).map(|ttl_ms| START_MS + ttl_ms),
            payload: write.ttl_ms.map_or(Payload::Tombstone, |_| Payload::Bytes(string)),
            is_overwrite: !matches!(write.replaces, Replaces::Nothing),
        };
        // The order of the dots differs from that of the timestamps.
        object.put(Actor { incarnation: u64::from(index * 3 % 5 + 1), birth: 1 }, &Context::default(), value)
    })
}

/// Restores three generations of keys. Returns the differences on each route.
async fn restore_by_every_route([stored, first, second]: &[Vec<Vec<Write>>; 3]) -> Vec<String> {
    let [source, standby, from_archive, from_rdb] =
        [(3, 1), (3, 2), (1, 3), (1, 4)].map(|(n, id)| new_ring(n, id));
    (0..).zip(stored).filter(|(_, writes)| !writes.is_empty()).for_each(|(number, writes)| {
        source.preload([key(number)], &concurrent(writes));
    });
    let (source, bucket, mut failures) = (Site::start(source, KEYS).await, Location::in_memory(), Vec::new());
    let (_archiver, mut standby) = (source.archive(&bucket).await, Site::start(standby, KEYS).await);
    let mut points = Vec::new();
    let write_and_compare = async |followed: &Progress| {
        for (round, writes) in [&Vec::new(), first, second].into_iter().enumerate() {
            source.write_all(round, writes).await;
            let (until_ms, reads) = (source.recovery_time().await, source.read().await);
            catch_up(followed, until_ms).await;
            failures.extend(standby.compare(&format!("standby, round {round}"), &reads).await);
            points.push((until_ms, reads));
        }
    };
    standby.follow(&bucket, write_and_compare).await;
    standby.ring.stop().await;
    let [(base_ms, base), (middle_ms, middle), (_, last)] = &points[..] else { unreachable!() };

    let mut new = Site::start(from_archive, KEYS).await;
    new.restore(&bucket, RestoreOptions { until_ms: Some(*middle_ms), ..full() }).await.unwrap();
    failures.extend(new.compare("new cluster", middle).await);
    new.ring.stop().await;

    let ((rdb, message), mut new) = (source.back_up().await, Site::start(from_rdb, KEYS).await);
    let omitted: usize = last.iter().map(|read| read.siblings.len().saturating_sub(1)).sum();
    failures.extend((!message.contains(&format!(" {omitted} "))).then(|| format!("{omitted} omitted: {message}")));
    let newest = last.iter().map(|read| read.siblings.last().cloned());
    let newest: Vec<_> = newest.map(|string| Read { siblings: Vec::from_iter(string.clone()), string }).collect();
    new.restore(&rdb, full()).await.unwrap();
    failures.extend(new.compare("RDB", &newest).await);
    new.ring.stop().await;

    failures.extend(restore_in_place(source, &bucket, &rdb, [(*base_ms, base), (*middle_ms, middle)]).await);
    failures
}

async fn restore_in_place(
    mut site: Site,
    bucket: &Location,
    rdb: &Location,
    [(base_ms, base), (middle_ms, middle)]: [(u64, &[Read]); 2],
) -> Vec<String> {
    let (now_ms, before, mut failures) = (site.ring.now_ms(), site.read().await, Vec::new());
    site.restore(bucket, RestoreOptions { only_missing: true, ..in_place(base_ms) }).await.unwrap();
    failures.extend(site.compare("only missing", &either(&before, base, now_ms)).await);

    let before = site.read().await;
    let report = site.restore(bucket, in_place(middle_ms)).await.unwrap();
    failures.extend(site.compare("in place", &either(middle, &before, now_ms)).await);
    let repeated = site.restore(bucket, in_place(middle_ms)).await.unwrap();
    failures.extend((repeated.keys > 0).then(|| format!("a repetition has written: {repeated:?}")));

    let undo_time = report.message.split("--until ").nth(1).unwrap().split(' ').next().unwrap();
    site.restore(bucket, in_place(archive::parse_time_ms(undo_time).unwrap())).await.unwrap();
    failures.extend(site.compare("undo", &either(&before, middle, now_ms)).await);

    let before = site.read().await;
    site.restore(rdb, RestoreOptions { only_missing: true, ..full() }).await.unwrap();
    failures.extend(site.compare("only missing from RDB", &before).await);

    let () = query(&mut site.ring.client(0).await, "FLUSHALL").await;
    site.restore(bucket, RestoreOptions { is_final: true, ..in_place(base_ms) }).await.unwrap();
    failures.extend(site.compare("in place after a flush", base).await);
    site.ring.stop().await;
    failures
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1, max_shrink_iters: 0, failure_persistence: None, ..Default::default() })]

    #[test]
    fn random_objects_survive_every_route(writes in prop::array::uniform3(vec(vec(any_write(), 0..5), KEYS))) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        let failures = runtime.unwrap().block_on(restore_by_every_route(&writes));
        prop_assert!(failures.is_empty(), "{failures:#?}");
    }
}

#[tokio::test(start_paused = true)]
async fn standby_replaces_siblings_that_its_coordinator_has_missed() {
    let [source, standby] = [(1, 1), (3, 2)].map(|(nodes, id)| new_ring(nodes, id));
    let (source, standby) = (Site::start(source, 1).await, Site::start(standby, 1).await);
    let (bucket, [coordinator, ..]) = (Location::in_memory(), standby.ring.replicas(&key(0)));
    let _archiver = source.archive(&bucket).await;
    let apply_writes = async |followed: &Progress| catch_up(followed, source.recovery_time().await).await;
    standby.ring.network.resets.lock().unwrap().insert([GUEST, coordinator], u32::MAX);
    for index in 0..2 {
        source.write(0, CONCURRENT_PUT, format!("{RESETS_CONNECTION} {index}")).await;
    }
    standby.follow(&bucket, apply_writes).await;
    // The next process must also know that there are siblings.
    standby.ring.network.resets.lock().unwrap().clear();
    source.write(0, Write { replaces: Replaces::Read, ttl_ms: Some(0) }, String::from("merged")).await;
    standby.follow(&bucket, apply_writes).await;
    assert_eq!(standby.compare("standby", &source.read().await).await, None);
}

#[tokio::test(start_paused = true)]
async fn large_bitmap_is_restored_with_its_siblings() {
    let [source, new] = [1, 2].map(|id| new_ring(1, id));
    let (source, new, bucket) = (Site::start(source, 3).await, Site::start(new, 3).await, Location::in_memory());
    let mut client = source.ring.client(0).await;
    for (number, write) in [CONCURRENT_PUT, CONCURRENT_DELETE, CONCURRENT_PUT].into_iter().enumerate() {
        let mut set_bits = redis::pipe();
        (0..100).for_each(|bit| _ = set_bits.setbit(key(number), 8_000_000 - bit * 70_001, true));
        set_bits.atomic().exec_async(&mut client).await.unwrap();
        source.write(number, write, String::from("concurrent")).await;
    }
    source.write(2, CONCURRENT_DELETE, String::new()).await;
    let expected = source.read().await;
    assert_eq!(Vec::from_iter(expected.iter().map(|read| read.siblings.len())), [2, 1, 2]);
    let _archiver = source.archive(&bucket).await;
    let until_ms = source.recovery_time().await;
    let lengths = |reads: &[Read]| Vec::from_iter(reads.iter().map(|read| read.siblings.len()));
    assert_eq!(lengths(&source.read().await), lengths(&expected), "the pages were swept");
    new.restore(&bucket, full()).await.unwrap();
    assert!(new.read().await == expected, "a new cluster differs");
    let () = query(&mut client, "FLUSHALL").await;
    source.restore(&bucket, in_place(until_ms)).await.unwrap();
    assert!(source.read().await == expected, "the restored keys differ");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: make unit-system"]
async fn siblings_beyond_the_limits_of_a_put_and_a_transaction_are_restored() {
    let [source, new] = [1, 2].map(|id| new_ring(1, id));
    let object = (1..=6).fold(Object::default(), |object, index: u8| {
        let (timestamp, payload) = (Hlc::from_wall(START_MS + u64::from(index)), vec![index; 7 << 20].into());
        let value =
            Value { timestamp, expires_at_ms: None, payload: Payload::Bytes(payload), is_overwrite: false };
        object.put(Actor { incarnation: index.into(), birth: 1 }, &Context::default(), value)
    });
    source.preload([key(0)], &object);
    let (source, new, bucket) = (Site::start(source, 1).await, Site::start(new, 1).await, Location::in_memory());
    let _archiver = source.archive(&bucket).await;
    new.restore(&bucket, full()).await.unwrap();
    let store = new.guest.store();
    let restored = annulus_redis::store::CommandStore::get(&*store, key(0).into(), Default::default()).await;
    let payloads = |object: &Object| {
        let mut values = Vec::from_iter(object.current_siblings().cloned());
        values.sort();
        Vec::from_iter(values.into_iter().map(|value| value.payload))
    };
    assert!(payloads(&restored.unwrap()) == payloads(&object));
}

#[tokio::test(start_paused = true)]
async fn key_that_only_get_returns_prevents_a_full_restore_and_is_flushed() {
    // A flush deletes keys one by one if a node has written them with a clock that is far ahead.
    for ahead_ms in [0, HOUR_MS] {
        let [source, mut occupied] = [(1, 1), (3, 2)].map(|(nodes, id)| new_ring(nodes, id));
        occupied.limits.guards_clock = false;
        let written = concurrent(&[CONCURRENT_PUT, CONCURRENT_DELETE]);
        let object = written.siblings().fold(Object::default(), |object, (dot, value)| {
            let timestamp = value.timestamp.plus_ms(ahead_ms);
            object.put(dot.actor, &Context::default(), Value { timestamp, ..value.clone() })
        });
        let keys = 8;
        occupied.preload((0..keys).map(key), &object);
        let ((rdb, _), occupied) =
            (Site::start(source, 0).await.back_up().await, Site::start(occupied, keys).await);
        let refused = occupied.restore(&rdb, full()).await;
        occupied.ring.clock_offsets_ms[2].store(ahead_ms.cast_signed(), std::sync::atomic::Ordering::Relaxed);
        let () = query(&mut occupied.ring.client(0).await, "FLUSHALL").await;
        assert_eq!(occupied.compare("flush", &vec![Read::default(); keys]).await, None);
        assert!(refused.unwrap_err().to_string().contains("holds keys"));
    }
}
