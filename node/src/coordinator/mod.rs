//! Coordinates reads and writes across the replicas of a key.
//!
//! Any node accepts any request. A write is coordinated by a replica of the key: this node if it is one, and otherwise the first
//! reachable replica (`forward`). A read queries replicas until r have responded, counting this node (`get`), unless this node
//! has a read lease (`read_leases`). Atomic read-modify-write commands, such as `INCR`, go to the leader of the key's hash slot
//! (`slot`).

mod attempt;
mod figures;
mod flush;
mod for_peers;
mod forward;
mod get;
mod line;
mod metrics;
mod notify;
mod occupied;
mod publish;
mod put;
mod put_all;
mod read_leases;
mod replicate;
mod scan;
mod slot;
mod timestamps;
mod tracking;

pub use figures::Figures;
pub use line::call_blocked_clients;
pub(crate) use metrics::NodeMetrics;
pub use notify::{announce_listeners, notify_of_gone_keys};
pub use slot::{Slots, recover_pending_transactions};
pub use tracking::tell_of_changes;

use crate::config::Limits;
use crate::peers::Peers;
use crate::replica::{Replica, ReplicaError};
use crate::ring_state::{Installed, RingState};
use crate::storage::StorageError;
use crate::sync::{AntiEntropy, Filling, Puller, Snapshots};
use crate::tls::Tls;
use crate::tombstones::{Collector, Evictor};
use annulus_redis::Acl;
use annulus_redis::broker::events::KeyEvent;
use annulus_redis::broker::{Broker, Message, Names, Subscription};
use annulus_redis::database::Database;
use annulus_redis::store::{
    Awaited, Causality, Consistency, KeyValue, Overview, PlaceInLine, Programs, RequestError, ScanPage, Write,
    Written,
};
use bytes::Bytes;
use dynamo::object::{Change, Object, Outcome};
use dynamo::ring::{Policy, RingView};
use futures::future::BoxFuture;
use slot::Transaction;
use std::collections::BTreeMap;
use std::future::Future;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::time::Instant;

/// The node's entry point for requests from front ends, peers and the operator.
#[derive(Clone)]
pub struct Coordinator {
    pub(crate) parts: Arc<NodeParts>,
}

/// The components of a node.
pub(crate) struct NodeParts {
    /// Human-readable name of this node.
    pub name: String,
    /// When the node started.
    pub started: Instant,
    /// Size limits and timeouts.
    pub limits: Arc<Limits>,
    /// The current ring.
    pub ring: Arc<RingState>,
    /// Objects and hints of this node.
    pub replica: Arc<Replica>,
    /// The other members.
    pub peers: Arc<Peers>,
    /// Transfers data to and from other members.
    pub puller: Arc<Puller>,
    /// Snapshots that backups read.
    pub snapshots: Arc<Snapshots>,
    /// Partitions that are being copied to this node.
    pub filling: Arc<Filling>,
    /// Finds and repairs differences between replicas.
    pub anti_entropy: Arc<AntiEntropy>,
    /// Removes deleted and expired keys from all replicas.
    pub collector: Arc<Collector>,
    /// In cache mode, evicts keys before the disk fills.
    pub evictor: Arc<Evictor>,
    /// Subscriptions of the clients of this node.
    pub broker: Arc<Broker>,
    /// Executes transaction programs.
    pub programs: Arc<dyn Programs>,
    /// Leader state for each hash slot.
    pub slots: Slots,
    /// The users that clients authenticate as.
    pub acl: Arc<Acl>,
    /// Credentials, if connections are encrypted.
    pub tls: Option<Arc<Tls>>,
}

impl Coordinator {
    fn installed(&self) -> Result<Arc<Installed>, RequestError> {
        self.parts.ring.load().ok_or(RequestError::NoRing)
    }

    fn check_key(&self, key: &[u8]) -> Result<(), RequestError> {
        let (bytes, bytes_max) = (key.len(), self.parts.limits.key_bytes_max);
        if bytes > bytes_max { Err(RequestError::KeyTooLong { bytes, bytes_max }) } else { Ok(()) }
    }

    fn check_value(&self, bytes: usize) -> Result<(), RequestError> {
        let bytes_max = self.parts.limits.value_bytes_max;
        if bytes > bytes_max { Err(RequestError::ValueTooLong { bytes, bytes_max }) } else { Ok(()) }
    }

    /// Runs `work` within the request timeout.
    async fn in_time<T, E>(&self, work: impl Future<Output = Result<T, E>>) -> Result<T, E>
    where
        E: From<RequestError>,
    {
        let limit = self.parts.limits.request_timeout;
        tokio::time::timeout(limit, work).await.unwrap_or_else(|_| Err(RequestError::TimedOut(limit).into()))
    }
}

#[tonic::async_trait]
impl KeyValue for Coordinator {
    async fn get(&self, key: Bytes, options: Consistency) -> Result<Object, RequestError> {
        self.read(key, options).await
    }

    fn try_get(&self, key: &Bytes, options: Consistency) -> Option<Object> {
        self.read_now(key, options)
    }

    async fn get_all(&self, keys: Vec<Bytes>, options: Consistency) -> Vec<Result<Object, RequestError>> {
        self.read_all(keys, options).await
    }

    async fn flush(&self, database: Option<Database>) -> Result<bool, RequestError> {
        self.flush_everywhere(database).await
    }

    async fn put(&self, key: Bytes, write: Write, options: Consistency) -> Result<Written, RequestError> {
        self.write(&key, &write, options, None).await
    }

    async fn put_all(
        &self,
        writes: Vec<(Bytes, Write)>,
        options: Consistency,
    ) -> Vec<Result<Written, RequestError>> {
        self.write_all(&writes, options).await
    }

    async fn change(&self, key: Bytes, change: Change, options: Consistency) -> Result<Outcome, RequestError> {
        self.check_key(&key)?;
        self.check_value(change.bytes())?;
        let outcome = self.run_transaction(vec![key], Transaction::change(change, options)).await?;
        Outcome::decode(outcome).map_err(get::undecodable)
    }

    async fn transact(
        &self,
        keys: Vec<Bytes>,
        program: Bytes,
        options: Consistency,
    ) -> Result<Bytes, RequestError> {
        let own = |PlaceInLine { since_ms, number }| (since_ms, (self.parts.ring.incarnation(), number));
        let transaction =
            Transaction { standing: options.place.map(own), ..Transaction::program(program, options) };
        self.run_transaction(keys, transaction).await
    }

    async fn read_atomically(
        &self,
        keys: Vec<Bytes>,
        program: Bytes,
        options: Consistency,
    ) -> Result<Bytes, RequestError> {
        match self.in_time(self.run_without_locks(&keys, &program)).await? {
            Some(reply) => Ok(reply),
            None => self.transact(keys, program, options).await,
        }
    }

    fn join_wait_queues(&self, awaited: &[Awaited], place: PlaceInLine) -> Option<BoxFuture<'static, ()>> {
        self.wait_for_turn(awaited, place)
    }

    fn leave_wait_queues(&self, awaited: &[Awaited], place: PlaceInLine) {
        self.parts.replica.lines.forget(place.number);
        self.tell_keepers(awaited, place, true);
    }

    async fn publish(&self, message: Message) -> u64 {
        self.publish_everywhere(message).await
    }

    fn tell(&self, events: &[KeyEvent]) {
        self.send_events(events);
    }

    async fn announce_listeners(&self) {
        futures::join!(self.announce(), self.announce_keepers());
    }

    async fn subscribers(
        &self,
        subscription: Subscription,
        names: Names,
        client: Option<IpAddr>,
    ) -> BTreeMap<Bytes, u64> {
        self.subscribers_everywhere(subscription, names, client).await
    }

    async fn clients_of_other_nodes(&self, filter: &[Bytes], client: Option<IpAddr>) -> Vec<String> {
        self.clients_of_peers(filter, client).await
    }

    fn broker(&self) -> Arc<Broker> {
        self.parts.broker.clone()
    }

    fn tells_of_changes(&self) -> bool {
        self.hears_of_changes()
    }

    async fn scan(
        &self,
        partition: u32,
        after: Option<Bytes>,
        items_max: usize,
    ) -> Result<ScanPage, RequestError> {
        let mut page = self.in_time(self.scan_partition(partition, after, items_max)).await?;
        for (key, object) in &mut page.items {
            *object = self.parts.replica.without_flushed(key, std::mem::take(object));
        }
        Ok(page)
    }

    async fn occupied_slots(&self) -> Option<Vec<bool>> {
        self.find_occupied_slots().await
    }

    async fn key_count(&self) -> Result<u64, RequestError> {
        self.in_time(self.count_keys()).await
    }

    fn ring(&self) -> Option<Arc<RingView>> {
        self.parts.ring.load().map(|installed| installed.view.clone())
    }

    fn policy(&self) -> Policy {
        self.parts.ring.look(|installed| installed.view.ring().policy).unwrap_or_default()
    }

    fn write_delay(&self) -> Option<BoxFuture<'static, ()>> {
        self.parts.evictor.backpressure().write_delay()
    }

    fn limits(&self) -> &Limits {
        &self.parts.limits
    }

    fn now_ms(&self) -> u64 {
        self.parts.replica.now_ms()
    }

    fn overview(&self) -> Overview {
        self.describe()
    }
}

impl From<StorageError> for RequestError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::DiskFull { .. } => Self::DiskFull(error.to_string()),
            other => Self::Storage(other.to_string()),
        }
    }
}

impl From<ReplicaError> for RequestError {
    fn from(error: ReplicaError) -> Self {
        match error {
            ReplicaError::TooManySiblings { siblings } => Self::TooManySiblings { siblings },
            ReplicaError::Storage(error) => error.into(),
            ReplicaError::Undecided => Self::Unavailable { got: 0, need: 1, missing: error.to_string() },
            other => Self::Storage(other.to_string()),
        }
    }
}
