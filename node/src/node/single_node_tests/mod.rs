//! Fixtures for tests of a single replica, on a storage engine that the test can block. The other replicas are mocks.

mod batch;
mod collect;
mod disk_full;
mod failed_commits;
mod flush;
mod in_flight;
mod invariants;
mod leaving;
mod moved;
mod omitted;
#[path = "../../../tests/multi_node/panics.rs"]
mod panics;
mod previous_release;
mod read_leases;
mod retries;
mod scan;
mod write;

use super::{Identity, NodeParts, Resources, assemble};
use crate::config::Limits;
use crate::dispatcher::Dispatcher;
use annulus_proto::v1::{PaxosMessage, Read, Request, SignedRing, found, read, reply, request::Operation};
use annulus_replication::coordinator::Coordinator;
use annulus_replication::net::Connector;
use annulus_replication::peers::{Caller, Handled, RequestHandler};
use annulus_replication::storage::{
    DiskSpace, Engine, EngineError, Keyspace, MemoryEngine, Mutation, Page, ScanRange,
};
use annulus_replication::tasks::Tasks;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::moves::{self, DesiredMember, DesiredRing};
use dynamo::object::{Actor, Object, Payload, Value};
use dynamo::preference::MemberIndex;
use dynamo::ring::{PendingReplicas, Phase, Quorums, RingView, to_json};
use dynamo::token::{HashKey, slot};
use dynamo::transaction::{BallotNumber, BatchId, Item, Items, Message, Proposal};
use panics::PanicCheck;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use uuid::Uuid;

const TIMEOUT: Duration = Duration::from_secs(10);
/// The replica's wall clock, which never advances.
const NOW_MS: u64 = 1_000_000;
/// The callback with which a node waits for in-flight writes when it installs a ring. These tests do not wait.
const NO_WRITER_FENCE: fn() = || {};

/// An in-memory engine. A test can block its commits, or its reads of one key, by holding a lock.
#[derive(Default)]
struct BlockingEngine {
    memory: MemoryEngine,
    /// Commits block while this is locked.
    commits: Mutex<()>,
    /// Reads of `key` block while this is locked.
    gets: Mutex<()>,
    /// The storage key whose reads can be blocked.
    key: Mutex<Bytes>,
    /// Whether a read of `key` has started.
    is_key_read: AtomicBool,
}

impl BlockingEngine {
    /// Blocks until another thread has started to read `key`.
    fn wait_for_get(&self) {
        let started = Instant::now();
        while !self.is_key_read.load(Ordering::Acquire) {
            assert!(started.elapsed() < TIMEOUT, "timed out waiting for a read of the key");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Engine for BlockingEngine {
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if *self.key.lock() == key {
            self.is_key_read.store(true, Ordering::Release);
            drop(self.gets.lock());
        }
        self.memory.get(space, key)
    }

    fn commit(&self, changes: &[Mutation]) -> Result<(), EngineError> {
        drop(self.commits.lock());
        self.memory.commit(changes)
    }

    fn scan(&self, space: Keyspace, range: &ScanRange, items: usize, bytes: usize) -> Result<Page, EngineError> {
        self.memory.scan(space, range, items, bytes)
    }

    fn disk(&self) -> Result<DiskSpace, EngineError> {
        self.memory.disk()
    }

    fn health(&self) -> Result<(), EngineError> {
        self.memory.health()
    }
}

/// The node under test: one of three replicas.
struct TestNode {
    engine: Arc<BlockingEngine>,
    /// Handles the requests of peers.
    dispatcher: Arc<Dispatcher>,
    /// The node's components, such as its replica and its coordinator.
    parts: Arc<NodeParts>,
    /// The initial ring. It does not change when a test installs another ring.
    view: RingView,
    _panic_check: PanicCheck,
}

impl TestNode {
    /// Starts the node, which reaches the mock replicas through `connector`.
    async fn start(connector: Connector) -> Self {
        Self::start_with(connector, |engine, limits| {
            let tls = None;
            Resources::open(engine, limits, tls).unwrap()
        })
        .await
    }

    async fn start_with(connector: Connector, open_resources: fn(Arc<dyn Engine>, &Limits) -> Resources) -> Self {
        let member = |node: u128| DesiredMember {
            incarnation: Uuid::from_u128(node),
            name: format!("node-{node}"),
            peer_address: format!("127.0.0.1:{node}"),
            client_address: format!("127.0.0.1:{node}"),
            ..DesiredMember::default()
        };
        let desired = DesiredRing {
            quorums: Quorums { sloppy: false, ..Quorums::default() },
            members: (1..=3).map(member).collect(),
            ..DesiredRing::default()
        };
        let ring = moves::create_ring(Uuid::nil(), HashKey([9; 16]), &desired).unwrap();
        let (engine, limits) = (Arc::new(BlockingEngine::default()), Limits::default());
        let resources = Resources {
            wall: Arc::new(|| Duration::from_millis(NOW_MS)),
            ..open_resources(engine.clone(), &limits)
        };
        let identity =
            Identity { cluster: Uuid::nil(), incarnation: Uuid::from_u128(1), name: String::from("node-1") };
        let mut parts = assemble(identity, limits, connector, resources, &Tasks::default()).unwrap();
        // Replace the executor of transactions with a stub, which treats the body of a transaction as a key to write.
        let NodeParts { limits, ring: ring_state, replica, peers, .. } = &parts;
        parts.coordinator = Coordinator::new(
            limits.clone(),
            ring_state.clone(),
            replica.clone(),
            peers.clone(),
            Arc::new(batch::Writer),
        );
        let dispatcher = Dispatcher::new(parts);
        let parts = dispatcher.parts.clone();
        parts.ring.install(SignedRing::unsigned(to_json(&ring)), NO_WRITER_FENCE).await.unwrap();
        Self { engine, dispatcher, parts, view: RingView::new(ring).unwrap(), _panic_check: PanicCheck::start() }
    }

    /// Returns a key whose hash slot this node leads.
    fn led_key(&self) -> &'static str {
        self.led_keys().next().unwrap()
    }

    /// Returns keys whose hash slots this node leads, each in a different slot.
    fn led_keys(&self) -> impl Iterator<Item = &'static str> {
        let leads = |key: &&'static str| {
            let placement = self.view.placement(self.view.partition(self.view.token(key.as_bytes())));
            placement.unwrap().preference[0] == MemberIndex(0)
        };
        ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"].into_iter().filter(leads)
    }

    /// Installs a ring in which the other two nodes store all partitions.
    async fn move_partitions_away(&self) {
        let mut ring = self.view.ring().clone();
        ring.epoch += 1;
        for placement in &mut ring.partitions {
            placement.preference = vec![MemberIndex(1), MemberIndex(2)];
            placement.epoch = ring.epoch;
        }
        self.parts.ring.install(SignedRing::unsigned(to_json(&ring)), NO_WRITER_FENCE).await.unwrap();
    }

    /// Installs a ring with sloppy quorums, so that writes succeed without a majority.
    async fn allow_fallbacks(&self) {
        let mut ring = self.view.ring().clone();
        ring.epoch += 1;
        ring.quorums.sloppy = true;
        self.parts.ring.install(SignedRing::unsigned(to_json(&ring)), NO_WRITER_FENCE).await.unwrap();
    }

    /// Installs a ring in which all partitions have started to move to a new preference list: the same members in reverse order.
    /// In the `Filling` phase, reads still use the old list.
    async fn start_moving(&self) {
        let mut ring = self.view.ring().clone();
        ring.epoch += 1;
        for placement in &mut ring.partitions {
            let list = placement.preference.iter().rev().copied().collect();
            placement.pending = Some(PendingReplicas { list, phase: Phase::Filling });
            placement.epoch = ring.epoch;
        }
        self.parts.ring.install(SignedRing::unsigned(to_json(&ring)), NO_WRITER_FENCE).await.unwrap();
    }

    /// Waits until a commit has failed and its writes have been rolled back.
    async fn wait_for_rollback(&self) {
        wait_until("a commit fails", || self.parts.replica.committer().failed_commits() > 0).await;
        let _ = tokio::time::timeout(TIMEOUT, self.parts.replica.committer().wait_for_rollbacks()).await.unwrap();
    }

    /// Sends a request as a peer would, and returns a future for the response.
    fn request(&self, operation: Operation) -> impl Future<Output = reply::Result> + Unpin + use<> {
        self.request_for_key("", operation)
    }

    /// Sends a request about `key` as a peer would.
    fn request_for_key(
        &self,
        key: &'static str,
        operation: Operation,
    ) -> impl Future<Output = reply::Result> + Unpin + use<> {
        self.send(Request {
            id: 1,
            key: key.into(),
            placement_epoch: self.view.epoch(),
            operation: Some(operation),
            ..Request::default()
        })
    }

    /// Sends an arbitrary request as a peer would.
    fn send(&self, request: Request) -> impl Future<Output = reply::Result> + Unpin + use<> {
        let dispatcher = self.dispatcher.clone();
        Box::pin(async move {
            match dispatcher.clone().handle(request, Caller::default()).await {
                Handled::Done(result) => result,
                Handled::Storing(submitted, response) => dispatcher.reply_to_write(submitted.await, response),
            }
        })
    }

    /// Makes the node accept a batch that sets `keys`, which share a slot, to the last of `values`. The preceding values stand for
    /// earlier writes, which the last value has overwritten. The number of values serves as the counter of the batch's ballot.
    async fn accept(&self, keys: &[&'static str], values: &[&'static str]) -> BatchId {
        self.accept_object(keys, values.len() as u64, object(values)).await
    }

    /// Makes the node accept a batch that sets `keys`, which share a slot, to `object`.
    async fn accept_object(&self, keys: &[&'static str], ballot_counter: u64, object: Bytes) -> BatchId {
        let ballot_number = ballot_number(ballot_counter);
        let id = BatchId { ballot: ballot_number, number: 1 };
        let item = |key: &&'static str| Item { key: Bytes::from_static(key.as_bytes()), object: object.clone() };
        let proposal = Proposal {
            ballot: ballot_number,
            number: 1,
            placement_epoch: self.view.epoch(),
            id,
            items: keys.iter().map(item).collect(),
            previous_batch: None,
            previous_writes: Items::new(),
            receipts: Bytes::new(),
            condition: None,
        };
        assert!(is_stored(&self.request(paxos_request(keys[0], &Message::Accept(proposal))).await));
        id
    }

    /// Reads the local values of `keys` as a peer would.
    fn read(&self, keys: &[&'static str]) -> impl Future<Output = Vec<Bytes>> + Unpin + use<> {
        let item = |key: &&'static str| read::Item {
            key: Bytes::from_static(key.as_bytes()),
            placement_epoch: self.view.epoch(),
            requester_hash: None,
        };
        let unlimited = 0;
        let pending = self.request(Operation::Read(Read {
            items: keys.iter().map(item).collect(),
            bytes_max: unlimited,
            ..Read::default()
        }));
        Box::pin(async move {
            let response = pending.await;
            let reply::Result::Found(found) = response else { panic!("{response:?}") };
            found.objects.into_iter().map(|found::Object { object, .. }| value(object)).collect()
        })
    }
}

async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let polling = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    assert!(tokio::time::timeout(TIMEOUT, polling).await.is_ok(), "timed out waiting until {description}");
}

/// Returns a ballot of a leader on another node. Each `counter` yields a different actor.
fn ballot_number(counter: u64) -> BallotNumber {
    let other_node = 9;
    BallotNumber { counter, actor: Actor::for_transactions(other_node, counter) }
}

/// Returns an encoded object to which successive transactions have written these values.
fn object(values: &[&'static str]) -> Bytes {
    let written = (1..).zip(values).fold(Object::default(), |object, (number, value)| {
        with_value(&object, ballot_number(number).actor, Hlc::from_wall(number), value)
    });
    written.encode()
}

fn with_value(object: &Object, actor: Actor, timestamp: Hlc, value: &'static str) -> Object {
    let payload = Payload::Bytes(Bytes::from_static(value.as_bytes()));
    object.overwrite(actor, Value { timestamp, expires_at_ms: None, payload, is_overwrite: false })
}

/// Returns the string that a read of an encoded object would return, ignoring expiry.
fn value(object: Bytes) -> Bytes {
    Object::decode(object).unwrap().visible_ignoring_expiry().unwrap().string()
}

fn paxos_request(key: &str, message: &Message) -> Operation {
    Operation::Paxos(PaxosMessage {
        slot: slot(key.as_bytes()).into(),
        message: message.encode(),
        ..PaxosMessage::default()
    })
}

fn is_stored(response: &reply::Result) -> bool {
    matches!(response, reply::Result::Stored(_))
}
