//! A fake, in-memory cluster to back up. Its replicas differ, fail and recover.
//!
//! A backup reads the cluster through *exports*. An export returns one node's keys in some hash slots, a *page* of keys at a time.

use annulus_backup::{Cluster, MemberStatus, Pages, SnapshotStep, StepReply};
use async_trait::async_trait;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object, Payload, Value};
use dynamo::preference::MemberIndex;
use dynamo::ring::{Member, Placement, Ring, RingView};
use dynamo::token::{HashKey, Token, slot_tokens};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use uuid::Uuid;

pub(crate) const KEYS: usize = 5_000;
const PAGE_ITEMS: usize = 50;

/// Three nodes, each with a fixed set of keys.
pub(crate) struct Memory {
    pub(crate) view: Mutex<Arc<RingView>>,
    /// The epoch that each node reports.
    pub(crate) epochs: Mutex<[u64; 3]>,
    /// For each node, its encoded objects by token and key.
    replicas: Vec<BTreeMap<(Token, Bytes), Bytes>>,
    /// Number of pages that are served before a replica fails once. Negative if no failure is pending.
    pages_left: AtomicI64,
    /// Time that each page takes.
    page_time: Duration,
    /// For each export, the number of exports that were open when it started, including itself.
    pub(crate) exports: Mutex<Vec<usize>>,
    pub(crate) now_ms: AtomicU64,
    /// The confirmed snapshots, by replica and ID.
    pub(crate) snapshots: Mutex<BTreeSet<(u16, u64)>>,
    /// Snapshot steps that fail, each with its replica.
    pub(crate) failing: Mutex<Vec<(u16, SnapshotStep)>>,
    /// For each node, the time that it needs for a snapshot.
    pub(crate) take_times: Mutex<[Duration; 3]>,
    /// The flush times in the snapshots of node 0. The other nodes and the backup's process have not learned of them.
    pub(crate) flushed_until: Mutex<Vec<u64>>,
    /// Number of holds that the nodes have started.
    pub(crate) holds: AtomicU64,
    /// Number of keys that the key logs list in every round.
    pub(crate) changed_keys: AtomicU64,
    /// For each export, the ID of the snapshot that it has read, or `None` if it has read the live data.
    pub(crate) exported_snapshots: Mutex<Vec<Option<u64>>>,
}

struct Export {
    /// The keys and encoded objects that have not been returned yet.
    items: Vec<(Bytes, Bytes)>,
    cluster: Arc<Memory>,
}

#[async_trait]
impl Pages for Export {
    async fn next_page(&mut self) -> Result<Option<Vec<(Bytes, Bytes)>>, String> {
        tokio::time::sleep(self.cluster.page_time).await;
        if self.cluster.pages_left.fetch_sub(1, Relaxed) == 0 {
            return Err(String::from("the node was killed"));
        }
        let count = self.items.len().min(PAGE_ITEMS);
        Ok((count > 0).then(|| self.items.drain(..count).collect()))
    }

    async fn get(&mut self, _: Vec<Bytes>) -> Result<Vec<(Bytes, Bytes)>, String> {
        unimplemented!("there are no large collections")
    }
}

/// A shared handle, so that exports can refer to the cluster.
pub(crate) struct Shared(pub(crate) Arc<Memory>);

#[async_trait]
impl Cluster for Shared {
    fn ring(&self) -> Option<Arc<RingView>> {
        Some(self.0.view.lock().clone())
    }

    async fn member_status(&self, member: MemberIndex) -> Result<MemberStatus, String> {
        let epoch = self.0.epochs.lock()[usize::from(member.0)];
        Ok(MemberStatus { epoch, keys_owned: KEYS as u64 / 3, bytes: 1 << 30, ..MemberStatus::default() })
    }

    async fn export(
        &self,
        _: &RingView,
        member: MemberIndex,
        slots: RangeInclusive<u16>,
        snapshot: Option<u64>,
    ) -> Result<Box<dyn Pages>, String> {
        if snapshot.is_some_and(|id| !self.0.snapshots.lock().contains(&(member.0, id))) {
            return Err(String::from("no such snapshot"));
        }
        self.0.exported_snapshots.lock().push(snapshot);
        let (first, last) = (slot_tokens(*slots.start()).0, slot_tokens(*slots.end()).1);
        let all = &self.0.replicas[usize::from(member.0)];
        let of_slots = all.iter().filter(|((token, _), _)| (first..=last).contains(&token.0));
        let items = of_slots.map(|((_, key), object)| (key.clone(), object.clone())).collect();
        let export = Export { items, cluster: self.0.clone() };
        // Count the open exports: each holds one reference to the cluster, and `self` holds one more.
        self.0.exports.lock().push(Arc::strong_count(&self.0) - 1);
        Ok(Box::new(export))
    }

    async fn snapshot(
        &self,
        _: &RingView,
        member: MemberIndex,
        id: u64,
        step: SnapshotStep,
        holds_writes: bool,
    ) -> Result<StepReply, String> {
        let take_time = self.0.take_times.lock()[usize::from(member.0)];
        let mut reply = StepReply { now_ms: self.now_ms(), ..StepReply::default() };
        if member.0 == 0 {
            reply.flushed_until.clone_from(&self.0.flushed_until.lock());
        }
        if holds_writes && step == SnapshotStep::Take {
            self.0.holds.fetch_add(1, Relaxed);
            reply.held = Duration::from_millis(90);
            tokio::time::sleep(take_time).await;
        }
        let (mut snapshots, snapshot) = (self.0.snapshots.lock(), (member.0, id));
        match step {
            _ if self.0.failing.lock().contains(&(member.0, step)) => return Err(String::from("the step fails")),
            SnapshotStep::Renew if !snapshots.contains(&snapshot) => return Err(String::from("no such snapshot")),
            SnapshotStep::Confirm => drop(snapshots.insert(snapshot)),
            SnapshotStep::Release => drop(snapshots.remove(&snapshot)),
            _ => {}
        }
        Ok(reply)
    }

    async fn flush_times(&self) -> Vec<u64> {
        Vec::new()
    }

    fn now_ms(&self) -> u64 {
        self.0.now_ms.load(Relaxed)
    }
}

/// Returns a stored object with one string value. `writer` determines its timestamp and its version vector entry.
pub(crate) fn object(writer: u64, value: &str) -> Object {
    let payload = Payload::Bytes(Bytes::from(value.to_owned()));
    let written =
        Value { timestamp: Hlc::from_wall(1 + writer), expires_at_ms: None, payload, is_overwrite: false };
    Object::default().overwrite(Actor { incarnation: writer, birth: 1 }, written)
}

/// Creates a cluster in which each key is on two of the three nodes, as if the third had been down. One export fails after
/// `pages_left` pages have been served in total. If `pages_left` is negative, none fails.
pub(crate) fn cluster(pages_left: i64, page_time: Duration) -> Arc<Shared> {
    let member = |index| Member {
        index: MemberIndex(index),
        incarnation: Uuid::from_u128(u128::from(index) + 1),
        name: format!("node-{index}"),
        ..Member::default()
    };
    let placement = |first: u16| Placement {
        preference: (0..3).map(|at| MemberIndex((first + at) % 3)).collect(),
        pending: None,
        epoch: 1,
    };
    let ring = Ring {
        cluster: Uuid::from_u128(7),
        copy_bytes_per_second: 1 << 30,
        hash_key: HashKey([7; 16]),
        members: (0..3).map(member).collect(),
        partitions: (0..16).map(placement).collect(),
        ..Ring::default()
    };
    let view = Arc::new(RingView::new(ring).unwrap());
    let mut replicas = vec![BTreeMap::new(); 3];
    for number in 0..KEYS {
        let key = Bytes::from(format!("key-{number}"));
        for replica in (0..3).filter(|replica| *replica != number % 3) {
            let (token_and_key, writer) = ((view.token(&key), key.clone()), 1);
            replicas[replica].insert(token_and_key, object(writer, &format!("value-{number}")).encode());
        }
    }
    // Start the cluster's clock at the real time, because backups compare it with file modification times.
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
    let (pages_left, now_ms) = (AtomicI64::new(pages_left), AtomicU64::new(u64::try_from(now).unwrap()));
    let exports = Mutex::default();
    let (snapshots, failing, take_times, holds, changed_keys, exported_snapshots) = Default::default();
    Arc::new(Shared(Arc::new(Memory {
        view: Mutex::new(view),
        epochs: Mutex::default(),
        replicas,
        pages_left,
        page_time,
        exports,
        now_ms,
        snapshots,
        failing,
        take_times,
        flushed_until: Mutex::default(),
        holds,
        changed_keys,
        exported_snapshots,
    })))
}
