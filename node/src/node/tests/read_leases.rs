//! Local reads under a lease from another replica, and writes that wait for the lease holder. See `replica::read_leases`.

use super::late::{Answering, answer, connected, peers};
use super::{Holder, TIMEOUT, ballot, is_stored, object, until};
use crate::config::Limits;
use crate::node::{Resources, overlays};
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
const READER: u64 = 3;
/// How long a reader relies on a lease. The grantor honours it for longer.
const RELIED_ON: Duration = Duration::from_millis(300);

/// The requests that the replica's peers have received.
type Asked = Arc<Mutex<Vec<Operation>>>;

fn hello() -> Hello {
    Hello { grants_read_leases: true, ..Hello::default() }
}

/// Returns a replica that commits in a task. With a committer thread, the paused clock would jump ahead while the test waits for
/// it.
async fn with_peers_of(hello: Hello, answering: Answering) -> Holder {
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
    connected(Holder::start_with(peers(hello, answering), resources).await).await
}

/// Returns a replica whose peers have the same data and grant it leases. One peer reads under a lease from the other.
async fn with_leases() -> (Holder, Asked) {
    let asked = Asked::default();
    let noted = asked.clone();
    let answering: Answering = Arc::new(move |request: Request, from| {
        let operation = request.operation.unwrap();
        noted.lock().push(operation.clone());
        Box::pin(async move {
            match operation {
                Operation::Store(_) if u128::from(READER) == from => std::future::pending().await,
                Operation::Store(_) => reply::Result::Stored(Stored { readers: vec![READER], dated_ahead: 0 }),
                operation => all_the_same(&operation).unwrap_or_else(|| reply::Result::Stored(Stored::default())),
            }
        })
    });
    (with_peers_of(hello(), answering).await, asked)
}

/// Returns the response to a read or lease request from a peer that has the same data.
fn all_the_same(operation: &Operation) -> Option<reply::Result> {
    match operation {
        Operation::Read(_) => Some(reply::Result::Found(Found::default())),
        Operation::GrantLease(_) => Some(reply::Result::Lease(ReadLease { id: Some(7), different: Vec::new() })),
        _ => None,
    }
}

/// Returns a replica whose peers have the same data, grant it leases, and accept batches. Plain writes reach them only after
/// `arrive` is set.
async fn with_slow_writes() -> (Holder, Asked, watch::Sender<bool>) {
    let (asked, (arrive, arrived)) = (Asked::default(), watch::channel(false));
    let noted = asked.clone();
    let answering: Answering = Arc::new(move |request: Request, from| {
        noted.lock().extend(request.operation.clone());
        let mut arrived = arrived.clone();
        Box::pin(async move {
            if let Some(Operation::Store(_)) = &request.operation {
                let _ = arrived.wait_for(|arrived| *arrived).await;
                return reply::Result::Stored(Stored::default());
            }
            request.operation.as_ref().and_then(all_the_same).unwrap_or_else(|| answer(&request, from))
        })
    });
    (with_peers_of(hello(), answering).await, asked, arrive)
}

/// Returns whether the replica reads a key without querying another replica.
async fn reads_alone(holder: &Holder, key: &'static str, asked: &Asked) -> bool {
    asks_none(holder, key, Consistency::default(), asked).await
}

async fn asks_none(holder: &Holder, key: &'static str, options: Consistency, asked: &Asked) -> bool {
    let reads = || asked.lock().iter().filter(|asked| matches!(asked, Operation::Read(_))).count();
    let before = reads();
    holder.coordinator.get(Bytes::from_static(key.as_bytes()), options).await.unwrap();
    reads() == before
}

/// Reads a key until the replica serves it locally, and asserts that the first read is not local.
async fn get_lease(holder: &Holder, key: &'static str, asked: &Asked) {
    assert!(!reads_alone(holder, key, asked).await);
    let leased = async {
        while !reads_alone(holder, key, asked).await {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    assert!(tokio::time::timeout(TIMEOUT, leased).await.is_ok(), "there is no lease");
}

/// Requests a lease for another replica that has the same data in the key's slot. Returns whether the lease covers that slot.
async fn is_leased(holder: &Holder, key: &'static str) -> bool {
    let sum = holder.parts.replica.slot_sum(slot(key.as_bytes()));
    let ReadLease { id, different } = grant_lease(holder, key, sum).await;
    assert!(id.is_some());
    different.is_empty()
}

async fn grant_lease(holder: &Holder, key: &'static str, sum: u64) -> ReadLease {
    let slots = vec![slot(key.as_bytes()).into()];
    let asked = GrantLease { reader: READER, epoch: holder.view.epoch(), slots, sums: vec![sum] };
    let answer = holder.ask(Operation::GrantLease(asked)).await;
    let reply::Result::Lease(lease) = answer else { panic!("{answer:?}") };
    lease
}

#[tokio::test(start_paused = true)]
async fn keys_are_read_locally_while_the_lease_is_valid() {
    let (holder, asked) = with_leases().await;
    let keys: Vec<_> = holder.led_keys().collect();
    let [key, other, ..] = keys[..] else { panic!("{keys:?}") };
    get_lease(&holder, key, &asked).await;
    assert!(reads_alone(&holder, other, &asked).await, "one lease is for all slots");
    let plain = Consistency::default();
    for (what, options) in [
        ("it trusts no clock", Consistency { strict: true, ..plain }),
        ("it wants two to be asked", Consistency { read: Some(2), ..plain }),
    ] {
        assert!(!asks_none(&holder, key, options, &asked).await, "{what}");
    }
    assert!(is_stored(&holder.ask(Operation::DropLease(slot(key.as_bytes()).into())).await));
    get_lease(&holder, key, &asked).await;
    assert!(reads_alone(&holder, other, &asked).await);
    tokio::time::advance(RELIED_ON).await;
    assert!(!reads_alone(&holder, other, &asked).await, "it has run out");
    // This also happens after an overload, during which no renewal was answered in time.
    get_lease(&holder, key, &asked).await;
    assert!(reads_alone(&holder, other, &asked).await);
}

#[tokio::test(start_paused = true)]
async fn no_leases_while_a_node_of_an_earlier_release_is_reachable() {
    let asked = Asked::default();
    let noted = asked.clone();
    let answering: Answering = Arc::new(move |request: Request, from| {
        noted.lock().extend(request.operation.clone());
        Box::pin(async move { answer(&request, from) })
    });
    let holder = with_peers_of(Hello::default(), answering).await;
    for _ in 0..3 {
        assert!(!reads_alone(&holder, holder.led_key(), &asked).await);
        tokio::time::sleep(Duration::from_millis(210)).await;
    }
    assert!(asked.lock().iter().all(|asked| matches!(asked, Operation::Read(_))), "{:?}", asked.lock());
    assert_eq!(grant_lease(&holder, "key", 0).await, ReadLease::default());
}

/// It accepts neither hints nor repairs, so it would keep returning values that both other replicas have replaced.
#[tokio::test(start_paused = true)]
async fn node_with_a_full_disk_does_not_read_locally() {
    let (holder, asked) = with_leases().await;
    get_lease(&holder, holder.led_key(), &asked).await;
    super::full::fill(&holder).await;
    for _ in 0..50 {
        assert!(!reads_alone(&holder, holder.led_key(), &asked).await);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn writes_do_not_wait_for_a_reader_whose_data_differs() {
    let (holder, _) = with_leases().await;
    let slot = slot(b"key");
    let lease = grant_lease(&holder, "key", 1).await;
    assert!(lease.id.is_some() && lease.different == [u32::from(slot)]);
    assert!(holder.parts.replica.read_leases.readers(slot, Instant::now()).is_empty());
}

#[tokio::test(start_paused = true)]
async fn write_is_acknowledged_once_the_reader_has_it_or_the_lease_is_revoked() {
    let (holder, asked) = with_leases().await;
    let payload = Payload::Bytes(Bytes::from_static(b"value"));
    let write = Write { payload, expires_at_ms: None, causality: Causality::Overwrite };
    let written = holder.coordinator.put(Bytes::from_static(b"other"), write, Consistency::default());
    tokio::time::timeout(TIMEOUT, written).await.unwrap().unwrap();
    assert!(asked.lock().contains(&Operation::RevokeLeases(RevokeLeases {})), "{:?}", asked.lock());
}

#[tokio::test(start_paused = true)]
async fn store_reports_lease_holders_or_waits_until_there_are_none() {
    let (holder, asked) = with_leases().await;
    let (key, slot) = (Bytes::from_static(b"key"), slot(b"key"));
    let placement_epoch = holder.view.epoch();
    assert!(is_leased(&holder, "key").await);
    let store = |knows_readers, value| {
        let operation = Some(Operation::Store(object(&["value", value])));
        holder.send(Request { id: 1, key: key.clone(), placement_epoch, knows_readers, operation })
    };
    assert_eq!(store(true, "new").await, reply::Result::Stored(Stored { readers: vec![READER], dated_ahead: 0 }));
    // A coordinator of an earlier release would count this copy without waiting for the lease holder.
    assert_eq!(store(false, "newer").await, reply::Result::Stored(Stored::default()));
    assert!(asked.lock().contains(&Operation::DropLease(slot.into())), "{:?}", asked.lock());
    assert_eq!(store(true, "newest").await, reply::Result::Stored(Stored::default()));
}

#[tokio::test(start_paused = true)]
async fn local_read_does_not_miss_a_write_that_only_other_replicas_stored() {
    let (holder, asked, arrive) = with_slow_writes().await;
    let (coordinator, key) = (holder.coordinator.clone(), holder.led_key());
    get_lease(&holder, key, &asked).await;
    holder.engine.memory.fail_commits(1);
    let payload = Payload::Bytes(Bytes::from_static(b"new"));
    let write = Write { payload, expires_at_ms: None, causality: Causality::Overwrite };
    let written = tokio::spawn(async move { coordinator.put(key.into(), write, Consistency::default()).await });
    until("its own commit fails", || holder.parts.replica.failed_commits() > 0).await;
    // The other replicas still have the same data. The key itself is not read under a lease while the write is in flight.
    get_lease(&holder, format!("{{{key}}}neighbour").leak(), &asked).await;
    arrive.send(true).unwrap();
    written.await.unwrap().unwrap();
    assert!(!reads_alone(&holder, key, &asked).await, "only the others have what was answered");
}

#[tokio::test(start_paused = true)]
async fn local_read_does_not_miss_a_batch_that_other_replicas_apply_first() {
    let (holder, asked, _arrive) = with_slow_writes().await;
    let (coordinator, key) = (holder.coordinator.clone(), holder.led_key());
    let write = move || {
        let (coordinator, key) = (coordinator.clone(), Bytes::from_static(key.as_bytes()));
        tokio::spawn(async move { coordinator.transact(vec![key.clone()], key, Consistency::default()).await })
    };
    let told = || {
        let is_told = |asked: &&Operation| match asked {
            Operation::Ballot(ballot) => {
                matches!(Message::decode(ballot.message.clone()), Ok(Message::Decided(_)))
            }
            _ => false,
        };
        asked.lock().iter().filter(is_told).count()
    };
    write().await.unwrap().unwrap();
    until("others hear of the first", || told() == 2).await;
    get_lease(&holder, key, &asked).await;
    write().await.unwrap().unwrap();
    until("others hear of the second", || told() == 4).await;
    assert!(reads_alone(&holder, key, &asked).await, "it has what it has written");

    // The disk stalls, and the commit queue is full.
    let committer = holder.parts.replica.committer();
    let full = committer.reserve(usize::MAX).await.unwrap();
    let written = write();
    until("others need not wait", || told() == 6).await;
    assert!(!reads_alone(&holder, key, &asked).await, "others have what it lacks");
    drop(full);
    written.await.unwrap().unwrap();
}

/// Otherwise the batch could be decided and announced while the lease holder still reads the old value.
#[tokio::test(start_paused = true)]
async fn batch_is_accepted_only_after_other_leases_on_its_slot_are_dropped() {
    let (holder, asked) = with_leases().await;
    let drops = || asked.lock().iter().filter(|asked| matches!(asked, Operation::DropLease(_))).count();
    assert!(is_leased(&holder, "key").await);
    let batch = holder.accept(&["key"], &["value", "new"]).await;
    assert_eq!(drops(), 1);
    // Neither replica has applied the batch, but it may be decided.
    assert!(!is_leased(&holder, "another {key}").await);
    assert!(is_stored(&holder.ask(ballot("key", &Message::Decided(batch))).await));
    assert!(is_leased(&holder, "key").await);
}

#[tokio::test(start_paused = true)]
async fn epoch_is_reported_only_after_leases_of_earlier_epochs_expire() {
    let (holder, _) = with_leases().await;
    let began = Instant::now();
    holder.move_away().await;
    let status = holder.coordinator.status(tonic::Request::new(StatusRequest {})).await.unwrap().into_inner();
    assert!(
        status.epoch > holder.view.epoch() && began.elapsed() >= READ_LEASE_TERM,
        "after {:?}",
        began.elapsed()
    );
}
