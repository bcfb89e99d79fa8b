//! Local reads under a lease from another replica, and writes that wait for the lease holder. See `replica::read_leases`.

use super::in_flight::{Responder, connect_to_peers, default_response, mock_peers};
use super::{TIMEOUT, TestNode, is_stored, object, paxos_request, wait_until};
use crate::config::Limits;
use crate::node::{Resources, control_service, overlays};
use crate::replica::READ_LEASE_TERM;
use crate::storage::{ActorIds, Committer, Engine};
use annulus_proto::v1::control_server::Control;
use annulus_proto::v1::{
    Found, GrantLease, Hello, ReadLease, Request, RevokeLeases, StatusRequest, Stored, reply, request::Operation,
};
use annulus_redis::store::{Causality, Consistency, KeyValue, Write};
use bytes::Bytes;
use dynamo::object::Payload;
use dynamo::token::slot;
use dynamo::transaction::Message;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The other replica that reads under a lease, besides the one under test.
const HOLDER: u64 = 3;
/// How long a holder relies on a lease. The grantor honours it for longer.
const LEASE_VALIDITY: Duration = Duration::from_millis(300);

/// The requests that the replica's peers have received.
type RequestLog = Arc<Mutex<Vec<Operation>>>;

fn hello() -> Hello {
    Hello { supports_read_leases: true, ..Hello::default() }
}

/// Returns a replica that commits in a task. With a committer thread, the paused clock would jump ahead while the test waits for
/// it.
async fn with_hello(hello: Hello, responder: Responder) -> TestNode {
    let resources = |engine: Arc<dyn Engine>, limits: &Limits| {
        let (overlays, actor_ids) = (overlays(limits), ActorIds::open(engine.clone(), 1).unwrap());
        let callback = overlays.clone();
        let committer =
            Committer::inline(engine.clone(), limits, Duration::from_millis(1), move |changes, stored| {
                callback.committed(changes, stored.is_ok());
            });
        Resources {
            engine,
            committer,
            overlays,
            actor_ids,
            wall: Arc::new(|| Duration::from_millis(super::NOW_MS)),
            tls: None,
        }
    };
    connect_to_peers(TestNode::start_with(mock_peers(hello, responder), resources).await).await
}

/// Returns a replica whose peers have the same data and grant it leases. One peer reads under a lease from the other.
async fn with_leases() -> (TestNode, RequestLog) {
    let requests = RequestLog::default();
    let log = requests.clone();
    let responder: Responder = Arc::new(move |request: Request, from| {
        let operation = request.operation.unwrap();
        log.lock().push(operation.clone());
        Box::pin(async move {
            match operation {
                Operation::Store(_) if u128::from(HOLDER) == from => std::future::pending().await,
                Operation::Store(_) => {
                    reply::Result::Stored(Stored { lease_holders: vec![HOLDER], future_timestamp: 0 })
                }
                operation => {
                    in_sync_response(&operation).unwrap_or_else(|| reply::Result::Stored(Stored::default()))
                }
            }
        })
    });
    (with_hello(hello(), responder).await, requests)
}

/// Returns the response to a read or lease request from a peer that has the same data.
fn in_sync_response(operation: &Operation) -> Option<reply::Result> {
    match operation {
        Operation::Read(_) => Some(reply::Result::Found(Found::default())),
        Operation::GrantLease(_) => Some(reply::Result::Lease(ReadLease { id: Some(7), different: Vec::new() })),
        _ => None,
    }
}

/// Returns a replica whose peers have the same data, grant it leases, and accept batches. Plain writes reach them only after
/// `arrive` is set.
async fn with_slow_writes() -> (TestNode, RequestLog, watch::Sender<bool>) {
    let (requests, (arrive, arrived)) = (RequestLog::default(), watch::channel(false));
    let log = requests.clone();
    let responder: Responder = Arc::new(move |request: Request, from| {
        log.lock().extend(request.operation.clone());
        let mut arrived = arrived.clone();
        Box::pin(async move {
            if let Some(Operation::Store(_)) = &request.operation {
                let _ = arrived.wait_for(|arrived| *arrived).await;
                return reply::Result::Stored(Stored::default());
            }
            request
                .operation
                .as_ref()
                .and_then(in_sync_response)
                .unwrap_or_else(|| default_response(&request, from))
        })
    });
    (with_hello(hello(), responder).await, requests, arrive)
}

/// Returns whether the replica reads a key without querying another replica.
async fn reads_locally(node: &TestNode, key: &'static str, requests: &RequestLog) -> bool {
    reads_locally_with(node, key, Consistency::default(), requests).await
}

async fn reads_locally_with(
    node: &TestNode,
    key: &'static str,
    options: Consistency,
    requests: &RequestLog,
) -> bool {
    let reads = || requests.lock().iter().filter(|operation| matches!(operation, Operation::Read(_))).count();
    let before = reads();
    node.dispatcher.get(Bytes::from_static(key.as_bytes()), options).await.unwrap();
    reads() == before
}

/// Reads a key until the replica serves it locally, and asserts that the first read is not local.
async fn acquire_lease(node: &TestNode, key: &'static str, requests: &RequestLog) {
    assert!(!reads_locally(node, key, requests).await);
    let leased = async {
        while !reads_locally(node, key, requests).await {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    assert!(tokio::time::timeout(TIMEOUT, leased).await.is_ok(), "there is no lease");
}

/// Requests a lease for another replica that has the same data in the key's slot. Returns whether the lease covers that slot.
async fn is_leased(node: &TestNode, key: &'static str) -> bool {
    let sum = node.parts.replica.slot_checksum(slot(key.as_bytes()));
    let ReadLease { id, different } = grant_lease(node, key, sum).await;
    assert!(id.is_some());
    different.is_empty()
}

async fn grant_lease(node: &TestNode, key: &'static str, sum: u64) -> ReadLease {
    let slots = vec![slot(key.as_bytes()).into()];
    let request = GrantLease { holder: HOLDER, epoch: node.view.epoch(), slots, checksums: vec![sum] };
    let response = node.request(Operation::GrantLease(request)).await;
    let reply::Result::Lease(lease) = response else { panic!("{response:?}") };
    lease
}

#[tokio::test(start_paused = true)]
async fn keys_are_read_locally_while_the_lease_is_valid() {
    let (node, requests) = with_leases().await;
    let keys: Vec<_> = node.led_keys().collect();
    let [key, other, ..] = keys[..] else { panic!("{keys:?}") };
    acquire_lease(&node, key, &requests).await;
    assert!(reads_locally(&node, other, &requests).await, "one lease covers all slots");
    let plain = Consistency::default();
    for (reason, options) in [
        ("a strict read does not rely on clocks", Consistency { strict: true, ..plain }),
        ("an explicit read quorum queries two replicas", Consistency { read: Some(2), ..plain }),
    ] {
        assert!(!reads_locally_with(&node, key, options, &requests).await, "{reason}");
    }
    assert!(is_stored(&node.request(Operation::DropLease(slot(key.as_bytes()).into())).await));
    acquire_lease(&node, key, &requests).await;
    assert!(reads_locally(&node, other, &requests).await);
    tokio::time::advance(LEASE_VALIDITY).await;
    assert!(!reads_locally(&node, other, &requests).await, "the lease has expired");
    // This also happens after an overload, during which no renewal was answered in time.
    acquire_lease(&node, key, &requests).await;
    assert!(reads_locally(&node, other, &requests).await);
}

#[tokio::test(start_paused = true)]
async fn no_leases_while_a_node_of_an_earlier_release_is_reachable() {
    let requests = RequestLog::default();
    let log = requests.clone();
    let responder: Responder = Arc::new(move |request: Request, from| {
        log.lock().extend(request.operation.clone());
        Box::pin(async move { default_response(&request, from) })
    });
    let node = with_hello(Hello::default(), responder).await;
    for _ in 0..3 {
        assert!(!reads_locally(&node, node.led_key(), &requests).await);
        tokio::time::sleep(Duration::from_millis(210)).await;
    }
    assert!(
        requests.lock().iter().all(|operation| matches!(operation, Operation::Read(_))),
        "{:?}",
        requests.lock()
    );
    assert_eq!(grant_lease(&node, "key", 0).await, ReadLease::default());
}

/// It accepts neither hints nor repairs, so it would keep returning values that both other replicas have replaced.
#[tokio::test(start_paused = true)]
async fn node_with_a_full_disk_does_not_read_locally() {
    let (node, requests) = with_leases().await;
    acquire_lease(&node, node.led_key(), &requests).await;
    super::disk_full::fill_disk(&node).await;
    for _ in 0..50 {
        assert!(!reads_locally(&node, node.led_key(), &requests).await);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn writes_do_not_wait_for_a_holder_whose_data_differs() {
    let (node, _) = with_leases().await;
    let slot = slot(b"key");
    let lease = grant_lease(&node, "key", 1).await;
    assert!(lease.id.is_some() && lease.different == [u32::from(slot)]);
    assert!(node.parts.replica.read_leases.holders(slot, Instant::now()).is_empty());
}

#[tokio::test(start_paused = true)]
async fn write_is_acknowledged_once_the_holder_has_it_or_the_lease_is_revoked() {
    let (node, requests) = with_leases().await;
    let payload = Payload::Bytes(Bytes::from_static(b"value"));
    let write = Write { payload, expires_at_ms: None, causality: Causality::Overwrite };
    let written = node.dispatcher.put(Bytes::from_static(b"other"), write, Consistency::default());
    tokio::time::timeout(TIMEOUT, written).await.unwrap().unwrap();
    assert!(requests.lock().contains(&Operation::RevokeLeases(RevokeLeases {})), "{:?}", requests.lock());
}

#[tokio::test(start_paused = true)]
async fn store_reports_lease_holders_or_waits_until_there_are_none() {
    let (node, requests) = with_leases().await;
    let (key, slot) = (Bytes::from_static(b"key"), slot(b"key"));
    let placement_epoch = node.view.epoch();
    assert!(is_leased(&node, "key").await);
    let store = |supports_lease_holders, value| {
        let operation = Some(Operation::Store(object(&["value", value])));
        node.send(Request { id: 1, key: key.clone(), placement_epoch, supports_lease_holders, operation })
    };
    assert_eq!(
        store(true, "new").await,
        reply::Result::Stored(Stored { lease_holders: vec![HOLDER], future_timestamp: 0 })
    );
    // A coordinator of version 0.4.0 would count this copy without waiting for the lease holder.
    assert_eq!(store(false, "newer").await, reply::Result::Stored(Stored::default()));
    assert!(requests.lock().contains(&Operation::DropLease(slot.into())), "{:?}", requests.lock());
    assert_eq!(store(true, "newest").await, reply::Result::Stored(Stored::default()));
}

#[tokio::test(start_paused = true)]
async fn local_read_does_not_miss_a_write_that_only_other_replicas_stored() {
    let (node, requests, arrive) = with_slow_writes().await;
    let (dispatcher, key) = (node.dispatcher.clone(), node.led_key());
    acquire_lease(&node, key, &requests).await;
    node.engine.memory.fail_commits(1);
    let payload = Payload::Bytes(Bytes::from_static(b"new"));
    let write = Write { payload, expires_at_ms: None, causality: Causality::Overwrite };
    let written = tokio::spawn(async move { dispatcher.put(key.into(), write, Consistency::default()).await });
    wait_until("the local commit fails", || node.parts.replica.failed_commits() > 0).await;
    // The other replicas still have the same data. The key itself is not read under a lease while the write is in flight.
    acquire_lease(&node, format!("{{{key}}}neighbour").leak(), &requests).await;
    arrive.send(true).unwrap();
    written.await.unwrap().unwrap();
    assert!(!reads_locally(&node, key, &requests).await, "only the other replicas have the acknowledged write");
}

#[tokio::test(start_paused = true)]
async fn local_read_does_not_miss_a_batch_that_other_replicas_apply_first() {
    let (node, requests, _arrive) = with_slow_writes().await;
    let (dispatcher, key) = (node.dispatcher.clone(), node.led_key());
    let write = move || {
        let (dispatcher, key) = (dispatcher.clone(), Bytes::from_static(key.as_bytes()));
        tokio::spawn(async move { dispatcher.transact(vec![key.clone()], key, Consistency::default()).await })
    };
    let decisions_sent = || {
        let is_decision = |operation: &&Operation| match operation {
            Operation::Paxos(paxos) => {
                matches!(Message::decode(paxos.message.clone()), Ok(Message::Decided(_)))
            }
            _ => false,
        };
        requests.lock().iter().filter(is_decision).count()
    };
    write().await.unwrap().unwrap();
    wait_until("the peers learn of the first decision", || decisions_sent() == 2).await;
    acquire_lease(&node, key, &requests).await;
    write().await.unwrap().unwrap();
    wait_until("the peers learn of the second decision", || decisions_sent() == 4).await;
    assert!(reads_locally(&node, key, &requests).await, "the node has applied its own write");

    // The disk stalls, and the commit queue is full.
    let committer = node.parts.replica.committer();
    let full = committer.reserve(usize::MAX).await.unwrap();
    let written = write();
    wait_until("the peers learn of the decision despite the stall", || decisions_sent() == 6).await;
    assert!(!reads_locally(&node, key, &requests).await, "the peers have a write that this node lacks");
    drop(full);
    written.await.unwrap().unwrap();
}

/// Otherwise the batch could be decided and announced while the lease holder still reads the old value.
#[tokio::test(start_paused = true)]
async fn batch_is_accepted_only_after_other_leases_on_its_slot_are_dropped() {
    let (node, requests) = with_leases().await;
    let drops = || requests.lock().iter().filter(|operation| matches!(operation, Operation::DropLease(_))).count();
    assert!(is_leased(&node, "key").await);
    let batch = node.accept(&["key"], &["value", "new"]).await;
    assert_eq!(drops(), 1);
    // Neither replica has applied the batch, but it may be decided.
    assert!(!is_leased(&node, "another {key}").await);
    assert!(is_stored(&node.request(paxos_request("key", &Message::Decided(batch))).await));
    assert!(is_leased(&node, "key").await);
}

#[tokio::test(start_paused = true)]
async fn epoch_is_reported_only_after_leases_of_earlier_epochs_expire() {
    let (node, _) = with_leases().await;
    let started = Instant::now();
    node.move_partitions_away().await;
    let status = control_service(&node.dispatcher)
        .status(tonic::Request::new(StatusRequest {}))
        .await
        .unwrap()
        .into_inner();
    assert!(
        status.epoch > node.view.epoch() && started.elapsed() >= READ_LEASE_TERM,
        "after {:?}",
        started.elapsed()
    );
}
