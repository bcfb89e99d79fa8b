//! Local reads under a lease from another replica, and writes that wait for the lease holder. See `replica::leases`.
//!
//! The replica under test is node 1, and its peers 2 and 3 are mocks. The *holder* of a lease reads locally in those hash slots
//! whose checksums match those of the *grantor*. A grantor names the holders in its reply to a write (`Store`), and the write then
//! waits for them too. `RevokeLeases` asks a grantor to end its leases on a slot, and `DropLease` asks a holder to stop using its
//! lease on a slot. The reply `Stored` also serves as the general acknowledgement of other requests.
//!
//! `led_key` returns a key whose first replica is node 1, which may therefore hold a lease for it.

use super::in_flight::{Responder, connect_to_peers, current_hello, default_response, mock_peers};
use super::{TIMEOUT, TestNode, is_stored, object, paxos_request, wait_until};
use crate::config::Limits;
use crate::node::{Resources, control_service, overlays};
use annulus_proto::v1::control_server::Control;
use annulus_proto::v1::{
    Found, GrantLease, ReadLease, Request, RevokeLeases, StatusRequest, Stored, reply, request::Operation,
};
use annulus_redis::store::{Causality, CommandStore, Consistency, KeyValue, Write};
use annulus_replication::peers::StallMeter;
use annulus_replication::storage::{Committer, Engine};
use annulus_replication::timing::READ_LEASE_TERM;
use bytes::Bytes;
use dynamo::object::Payload;
use dynamo::token::slot;
use dynamo::transaction::Message;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The mock peer that acts as a lease holder.
const HOLDER: u64 = 3;
/// How long a holder relies on a lease. The grantor honours it for longer.
const LEASE_VALIDITY: Duration = Duration::from_millis(300);

/// The requests that the replica's peers have received.
type RequestLog = Arc<Mutex<Vec<Operation>>>;

/// Starts a replica whose mock peers answer requests with `responder`.
///
/// The replica commits writes in a task, not in a thread, because the paused clock would jump ahead while the test waited for a
/// thread.
async fn start_replica(responder: Responder) -> TestNode {
    let resources = |engine: Arc<dyn Engine>, limits: &Limits| {
        let commit_time = Duration::from_millis(1);
        let overlays = overlays(limits);
        let callback = overlays.clone();
        let committer = Committer::inline(engine.clone(), limits, commit_time, move |changes, stored| {
            callback.committed(changes, stored.is_ok());
        });
        Resources {
            engine,
            committer,
            overlays,
            wall: Arc::new(|| Duration::from_millis(super::NOW_MS)),
            stalls: StallMeter::default(),
            tls: None,
        }
    };
    connect_to_peers(TestNode::start_with(mock_peers(current_hello(), responder), resources).await).await
}

/// Starts a replica whose peers have the same data and grant it leases. `HOLDER` never acknowledges a plain write, and the other
/// peer reports that `HOLDER` has a lease from it.
async fn start_with_leases() -> (TestNode, RequestLog) {
    let requests = RequestLog::default();
    let log = requests.clone();
    let responder: Responder = Arc::new(move |request: Request, from| {
        let operation = request.operation.unwrap();
        log.lock().push(operation.clone());
        Box::pin(async move {
            match operation {
                Operation::Store(_) if u128::from(HOLDER) == from => std::future::pending().await,
                Operation::Store(_) => {
                    reply::Result::Stored(Stored { lease_holders: vec![HOLDER], ..Stored::default() })
                }
                operation => {
                    in_sync_response(&operation).unwrap_or_else(|| reply::Result::Stored(Stored::default()))
                }
            }
        })
    });
    (start_replica(responder).await, requests)
}

/// Returns the response to a read or lease request from a peer that has the same data.
fn in_sync_response(operation: &Operation) -> Option<reply::Result> {
    match operation {
        Operation::Read(_) => Some(reply::Result::Found(Found::default())),
        Operation::GrantLease(_) => Some(reply::Result::Lease(ReadLease { id: Some(7), different: Vec::new() })),
        _ => None,
    }
}

/// Starts a replica whose peers have the same data, grant it leases, and accept batches. The peers acknowledge plain writes only
/// after `true` is sent on the returned channel.
async fn start_with_slow_writes() -> (TestNode, RequestLog, watch::Sender<bool>) {
    let (requests, (release_writes, released)) = (RequestLog::default(), watch::channel(false));
    let log = requests.clone();
    let responder: Responder = Arc::new(move |request: Request, from| {
        log.lock().extend(request.operation.clone());
        let mut released = released.clone();
        Box::pin(async move {
            if let Some(Operation::Store(_)) = &request.operation {
                let _ = released.wait_for(|released| *released).await;
                return reply::Result::Stored(Stored::default());
            }
            request
                .operation
                .as_ref()
                .and_then(in_sync_response)
                .unwrap_or_else(|| default_response(&request, from))
        })
    });
    (start_replica(responder).await, requests, release_writes)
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

/// Requests a lease for `HOLDER`, with the replica's own checksum of the key's slot. Returns whether the lease covers that slot.
async fn grants_lease_on(node: &TestNode, key: &'static str) -> bool {
    let checksum = node.parts.replica.slot_checksum(slot(key.as_bytes()));
    let ReadLease { id, different } = grant_lease(node, key, checksum).await;
    assert!(id.is_some());
    different.is_empty()
}

/// Asks the replica to grant `HOLDER` a lease on the key's slot. The reply lists the slot as `different` if it is not covered.
async fn grant_lease(node: &TestNode, key: &'static str, checksum: u64) -> ReadLease {
    let slots = vec![slot(key.as_bytes()).into()];
    let request = GrantLease { holder: HOLDER, epoch: node.view.epoch(), slots, checksums: vec![checksum] };
    let response = node.request(Operation::GrantLease(request)).await;
    let reply::Result::Lease(lease) = response else { panic!("{response:?}") };
    lease
}

#[tokio::test(start_paused = true)]
async fn keys_are_read_locally_while_the_lease_is_valid() {
    let (node, requests) = start_with_leases().await;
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
    // An expired lease must be acquired again. A lease also expires under overload, if no renewal is answered in time.
    acquire_lease(&node, key, &requests).await;
    assert!(reads_locally(&node, other, &requests).await);
}

/// A node with a full disk accepts neither hints nor repairs. If it read locally, it would keep returning values that both other
/// replicas have replaced.
#[tokio::test(start_paused = true)]
async fn node_with_a_full_disk_does_not_read_locally() {
    let (node, requests) = start_with_leases().await;
    acquire_lease(&node, node.led_key(), &requests).await;
    super::disk_full::fill_disk(&node).await;
    for _ in 0..50 {
        assert!(!reads_locally(&node, node.led_key(), &requests).await);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn writes_do_not_wait_for_a_holder_whose_data_differs() {
    let (node, _) = start_with_leases().await;
    let slot = slot(b"key");
    let wrong_checksum = 1;
    let lease = grant_lease(&node, "key", wrong_checksum).await;
    assert!(lease.id.is_some() && lease.different == [u32::from(slot)]);
    assert!(node.parts.replica.read_leases.holders(slot, Instant::now()).is_empty());
}

#[tokio::test(start_paused = true)]
async fn write_is_acknowledged_once_the_holder_has_it_or_the_lease_is_revoked() {
    let (node, requests) = start_with_leases().await;
    let payload = Payload::Bytes(Bytes::from_static(b"value"));
    let write = Write { payload, expires_at_ms: None, causality: Causality::Overwrite };
    let written = node.dispatcher.put(Bytes::from_static(b"other"), write, Consistency::default());
    tokio::time::timeout(TIMEOUT, written).await.unwrap().unwrap();
    assert!(requests.lock().contains(&Operation::RevokeLeases(RevokeLeases {})), "{:?}", requests.lock());
}

#[tokio::test(start_paused = true)]
async fn stored_reply_names_lease_holders_until_their_leases_are_revoked() {
    let (node, requests) = start_with_leases().await;
    assert!(grants_lease_on(&node, "key").await);
    // Stores an object in which `value` has overwritten an earlier "value".
    let store = |value| node.request_for_key("key", Operation::Store(object(&["value", value])));
    assert_eq!(
        store("new").await,
        reply::Result::Stored(Stored { lease_holders: vec![HOLDER], ..Stored::default() })
    );
    assert!(is_stored(&node.request_for_key("key", Operation::RevokeLeases(RevokeLeases {})).await));
    assert!(requests.lock().contains(&Operation::DropLease(slot(b"key").into())), "{:?}", requests.lock());
    assert_eq!(store("newer").await, reply::Result::Stored(Stored::default()));
}

#[tokio::test(start_paused = true)]
async fn local_read_does_not_miss_a_write_that_only_other_replicas_stored() {
    let (node, requests, release_writes) = start_with_slow_writes().await;
    let (dispatcher, key) = (node.dispatcher.clone(), node.led_key());
    acquire_lease(&node, key, &requests).await;
    node.engine.memory.fail_commits(1);
    let payload = Payload::Bytes(Bytes::from_static(b"new"));
    let write = Write { payload, expires_at_ms: None, causality: Causality::Overwrite };
    let written = tokio::spawn(async move { dispatcher.put(key.into(), write, Consistency::default()).await });
    wait_until("the local commit fails", || node.parts.replica.committer().failed_commits() > 0).await;
    // No replica has stored the write yet, so the checksums still match and the replica can get a lease again. Acquire it with
    // another key of the same slot, because `key` itself is not read under a lease while its write is in flight.
    acquire_lease(&node, format!("{{{key}}}neighbour").leak(), &requests).await;
    release_writes.send(true).unwrap();
    written.await.unwrap().unwrap();
    assert!(!reads_locally(&node, key, &requests).await, "only the other replicas have the acknowledged write");
}

#[tokio::test(start_paused = true)]
async fn local_read_does_not_miss_a_batch_that_other_replicas_apply_first() {
    let (node, requests, _release_writes) = start_with_slow_writes().await;
    let (dispatcher, key) = (node.dispatcher.clone(), node.led_key());
    let write = move || {
        let (dispatcher, key) = (dispatcher.clone(), Bytes::from_static(key.as_bytes()));
        // In these tests, a transaction's program is just the name of the key that it writes.
        let (keys, program) = (vec![key.clone()], key);
        tokio::spawn(async move { dispatcher.transact(keys, program, Consistency::default()).await })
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

    // Simulate a stalled disk by reserving the whole commit queue.
    let committer = node.parts.replica.committer();
    let whole_queue = committer.reserve(usize::MAX).await.unwrap();
    let written = write();
    wait_until("the peers learn of the decision despite the stall", || decisions_sent() == 6).await;
    assert!(!reads_locally(&node, key, &requests).await, "the peers have a write that this node lacks");
    drop(whole_queue);
    written.await.unwrap().unwrap();
}

/// If a lease remained, the batch could be decided and announced while the lease holder still reads the old value.
#[tokio::test(start_paused = true)]
async fn batch_is_accepted_only_after_other_leases_on_its_slot_are_dropped() {
    let (node, requests) = start_with_leases().await;
    let drops = || requests.lock().iter().filter(|operation| matches!(operation, Operation::DropLease(_))).count();
    assert!(grants_lease_on(&node, "key").await);
    // The replica accepts a batch that changes "key" from "value" to "new".
    let batch = node.accept(&["key"], &["value", "new"]).await;
    assert_eq!(drops(), 1);
    // The slot gets no lease for now: the batch may already be decided, although neither the replica nor `HOLDER` has applied it.
    assert!(!grants_lease_on(&node, "another {key}").await);
    assert!(is_stored(&node.request(paxos_request("key", &Message::Decided(batch))).await));
    assert!(grants_lease_on(&node, "key").await);
}

#[tokio::test(start_paused = true)]
async fn epoch_is_reported_only_after_leases_of_earlier_epochs_expire() {
    let (node, _) = start_with_leases().await;
    let started = Instant::now();
    node.move_partitions_away().await;
    let status = control_service(&node.dispatcher)
        .status(tonic::Request::new(StatusRequest::default()))
        .await
        .unwrap()
        .into_inner();
    assert!(
        status.epoch > node.view.epoch() && started.elapsed() >= READ_LEASE_TERM,
        "after {:?}",
        started.elapsed()
    );
}
