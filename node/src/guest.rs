//! Connects backups, restores and live migrations to a ring as a *guest*: a process that has a node's certificate but is not a
//! member. A guest coordinates requests as a node does, by querying the replicas, but stores no data.
//!
//! A guest votes on its clock as a node does, and so uses the cluster's time if its own system clock is wrong.
//!
//! A guest sends no read repairs or hints to members. If it did, one that arrived late could resurrect a deleted key: before
//! tombstones are collected, members wait for their own in-flight operations, but not for those of guests.

use crate::config::Limits;
use crate::dispatcher::Dispatcher;
use crate::node::{self, Identity, NodeError, Resources};
use crate::parts::NodeParts;
use annulus_backup::archive::{Cursor, KeyLogs, LogPage, LogStatus, Mark};
use annulus_backup::{Cluster, MemberStatus, Pages, SnapshotStep, StepReply};
use annulus_proto::uuid_bytes;
use annulus_proto::v1::control_client::ControlClient;
use annulus_proto::v1::snapshot_request::Step;
use annulus_proto::v1::{
    GetRingRequest, KeyLogMark, NodeStatus, PollKeyLogRequest, ReadKeyLogRequest, ReadSnapshotRequest, SignedRing,
    SnapshotRequest, StatusRequest,
};
use annulus_redis::database::Database;
use annulus_redis::store::{CommandStore, Consistency, KeyValue};
use annulus_replication::net::{self, ChannelError, Connector};
use annulus_replication::peers::{CallError, Peers, call};
use annulus_replication::ring_state::InstallError;
use annulus_replication::storage::MemoryEngine;
use annulus_replication::sync::{ExportReader, unpack_objects};
use annulus_replication::tasks::Tasks;
use annulus_replication::tls::Tls;
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::ring::{DocumentError, RingView, from_json};
use futures::future::{BoxFuture, join_all};
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::DropGuard;
use tonic::transport::Channel;
use uuid::Uuid;

/// Timeout for calls to a node.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for calls that read a page of data from a node's disk.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between polls for a newer ring.
const RING_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A guest of a ring. Dropping it closes its connections.
pub struct Guest {
    /// Executes requests. Its `parts` are the components that a node also has, such as the ring and the peer connections.
    dispatcher: Arc<Dispatcher>,
    /// Cancels the background tasks when dropped.
    _background: DropGuard,
}

/// Error from connecting to a ring as a guest.
#[derive(Debug, thiserror::Error)]
pub enum GuestError {
    /// None of the nodes returned a ring.
    #[error("no node responds: {0}")]
    Unreachable(String),
    /// The ring document cannot be parsed.
    #[error(transparent)]
    Document(#[from] DocumentError),
    /// The ring was rejected.
    #[error(transparent)]
    Install(#[from] InstallError),
    /// A component failed to start.
    #[error(transparent)]
    Node(#[from] NodeError),
}

impl Guest {
    /// Fetches the ring from one of `nodes` (peer addresses, as `host:port`), and then keeps it up to date.
    ///
    /// # Errors
    /// [`GuestError`].
    pub async fn join(nodes: &[String], tls: Option<Arc<Tls>>, limits: Limits) -> Result<Self, GuestError> {
        // A guest's engine is in memory, so it needs no cache.
        let limits = Limits { object_cache_bytes_max: 0, ..limits };
        let resources = Resources::open(Arc::new(MemoryEngine::new()), &limits, tls)?;
        Self::join_with(nodes, net::tcp_connector(), resources, limits).await
    }

    /// Like [`join`](Self::join), with the given network, clock and local storage.
    ///
    /// # Errors
    /// [`GuestError`].
    pub fn join_with(
        nodes: &[String],
        connector: Connector,
        resources: Resources,
        limits: Limits,
    ) -> BoxFuture<'_, Result<Self, GuestError>> {
        Box::pin(async move {
            let node_connector =
                resources.tls.as_ref().map_or_else(|| connector.clone(), |tls| tls.connector(connector.clone()));
            let mut failures = Vec::new();
            for node in nodes {
                match fetch_ring(&node_connector, node).await {
                    Ok(Some(ring)) => return Self::with_ring(ring, connector, resources, limits).await,
                    Ok(None) => failures.push(format!("{node} (it has no ring yet)")),
                    Err(error) => failures.push(format!("{node} ({error})")),
                }
            }
            Err(GuestError::Unreachable(failures.join(", ")))
        })
    }

    async fn with_ring(
        ring: SignedRing,
        connector: Connector,
        resources: Resources,
        limits: Limits,
    ) -> Result<Self, GuestError> {
        let identity = Identity {
            cluster: from_json(&ring.document)?.cluster,
            // A guest has no data directory, so it takes a random ID.
            incarnation: Uuid::new_v4(),
            name: String::from("guest"),
        };
        let tasks = Tasks::default();
        let background = tasks.stop_token().clone().drop_guard();
        let dispatcher = Dispatcher::new(node::assemble(identity, limits, connector, resources, &tasks)?);
        let parts = &dispatcher.parts;
        // `install` takes a callback that waits for local writes under the previous ring, although a guest has no such writes.
        parts.ring.install(ring, || parts.replica.fence_writers()).await?;
        // Keep a connection to each member of the current ring.
        tasks.spawn("ring-follower", &parts.peers, Peers::follow_ring);
        tasks.spawn("ring-poller", parts, poll_rings);
        if let Some(tls) = &parts.tls {
            tasks.spawn("credentials-reload", tls, Tls::reload_periodically);
        }
        let mut votes = parts.peers.clone().guard_clock();
        // The first poll starts the first vote, for which `is_time_confirmed` then waits.
        let is_running = futures::poll!(tokio::task::unconstrained(&mut votes)).is_pending();
        let mut first_run = is_running.then_some(votes);
        tasks.spawn("clock-guard", &parts.peers, move |peers| {
            first_run.take().unwrap_or_else(|| peers.guard_clock())
        });
        if !parts.peers.is_time_confirmed().await {
            tracing::warn!("too few nodes have reported their time; using this host's clock until they do");
        }
        Ok(Self { dispatcher, _background: background })
    }

    /// Returns the store, which reads and writes through the replicas.
    #[must_use]
    pub fn store(&self) -> Arc<Dispatcher> {
        self.dispatcher.clone()
    }
}

/// The interface through which a backup reads the cluster.
#[tonic::async_trait]
impl Cluster for Guest {
    fn ring(&self) -> Option<Arc<RingView>> {
        self.dispatcher.ring()
    }

    async fn member_status(&self, member: MemberIndex) -> Result<MemberStatus, String> {
        let status = fetch_status(&self.dispatcher.parts, member).await.map_err(|error| error.to_string())?;
        // The epoch is the version of the member's ring, and starts at 1.
        if status.epoch == 0 {
            return Err(String::from("it has no ring"));
        }
        let hint_targets = decode_ids(&status.hint_targets);
        Ok(MemberStatus { epoch: status.epoch, hint_targets, keys_owned: status.keys_owned, bytes: status.bytes })
    }

    async fn export(
        &self,
        view: &RingView,
        member: MemberIndex,
        slots: RangeInclusive<u16>,
        snapshot: Option<u64>,
    ) -> Result<Box<dyn Pages>, String> {
        let reader = ExportReader::start(&self.dispatcher.parts.peers, view, member, slots, snapshot).await;
        Ok(Box::new(ExportedPages(reader.map_err(|error| error.to_string())?)))
    }

    async fn snapshot(
        &self,
        view: &RingView,
        member: MemberIndex,
        id: u64,
        step: SnapshotStep,
        holds_writes: bool,
    ) -> Result<StepReply, String> {
        let (mut client, incarnation) =
            self.dispatcher.parts.peers.client(member).await.map_err(|error| error.to_string())?;
        let step = match step {
            SnapshotStep::Pause => Step::Pause,
            SnapshotStep::Take => Step::Take,
            SnapshotStep::PauseForArchive => Step::PauseForArchive,
            SnapshotStep::TakeForArchive => Step::TakeForArchive,
            SnapshotStep::Confirm => Step::Confirm,
            SnapshotStep::Renew => Step::Renew,
            SnapshotStep::Release => Step::Release,
        };
        let cluster = uuid_bytes(view.ring().cluster);
        let incarnation = uuid_bytes(incarnation);
        let request =
            SnapshotRequest { cluster, incarnation, epoch: view.epoch(), id, step: step.into(), holds_writes };
        let reply = call(CALL_TIMEOUT, client.snapshot(request)).await.map_err(|error| error.to_string())?;
        Ok(StepReply {
            held: Duration::from_micros(reply.held_us),
            hint_targets: decode_ids(&reply.hint_targets),
            now_ms: reply.now_ms,
            flushed_until: reply.flushed_until,
        })
    }

    async fn flush_times(&self) -> Vec<u64> {
        let parts = &self.dispatcher.parts;
        if let Some(installed) = parts.ring.load() {
            parts.coordinator.quorum.catch_up_on_flushes(&installed).await;
        }
        parts.replica.flushes.times()
    }

    fn now_ms(&self) -> u64 {
        self.dispatcher.now_ms()
    }
}

/// The interface through which an archiver finds the changed keys.
#[tonic::async_trait]
impl KeyLogs for Guest {
    async fn poll_log(
        &self,
        view: &RingView,
        member: MemberIndex,
        cursor: Cursor,
        archived_epoch: u64,
    ) -> Result<LogStatus, String> {
        let (mut client, incarnation) =
            self.dispatcher.parts.peers.client(member).await.map_err(|error| error.to_string())?;
        if view.member(member).is_none_or(|member| member.incarnation != incarnation) {
            return Err(String::from("the ring has changed"));
        }
        let request = PollKeyLogRequest {
            cluster: uuid_bytes(view.ring().cluster),
            incarnation: uuid_bytes(incarnation),
            epoch: view.epoch(),
            archived_position: cursor.position.unwrap_or(0),
            archived_epoch,
            is_drained: cursor.is_drained,
            seen: Some(KeyLogMark { run: cursor.seen.run, position: cursor.seen.position }),
        };
        let reply = call(CALL_TIMEOUT, client.poll_key_log(request)).await.map_err(|error| error.to_string())?;
        let member = MemberStatus {
            epoch: reply.epoch,
            hint_targets: decode_ids(&reply.hint_targets),
            keys_owned: 0,
            bytes: reply.bytes,
        };
        Ok(LogStatus {
            member,
            first: reply.first,
            end: decode_mark(reply.end),
            is_rolled_back: reply.is_rolled_back,
            writers: decode_ids(&reply.writers),
        })
    }

    async fn count_keys(&self) -> Option<u64> {
        let any_replica = Consistency { read: Some(1), strict: true, ..Consistency::default() };
        let counts = Database::of_clients().map(|database| self.dispatcher.key_count(database, any_replica));
        join_all(counts).await.into_iter().map(Result::ok).sum()
    }

    async fn read_log(&self, member: MemberIndex, snapshot: u64, position: u64) -> Result<LogPage, String> {
        let (mut client, _) =
            self.dispatcher.parts.peers.client(member).await.map_err(|error| error.to_string())?;
        let reply = call(READ_TIMEOUT, client.read_key_log(ReadKeyLogRequest { snapshot, position })).await;
        let reply = reply.map_err(|error| error.to_string())?;
        Ok(LogPage {
            keys: reply.keys,
            next: reply.next,
            end: decode_mark(reply.end),
            flushed_until: reply.flushed_until,
        })
    }

    async fn read_objects(
        &self,
        member: MemberIndex,
        snapshot: u64,
        keys: Vec<Bytes>,
    ) -> Result<Vec<Bytes>, String> {
        let (mut client, _) =
            self.dispatcher.parts.peers.client(member).await.map_err(|error| error.to_string())?;
        let page = call(READ_TIMEOUT, client.read_snapshot(ReadSnapshotRequest { snapshot, keys })).await;
        unpack_objects(page.map_err(|error| error.to_string())?)
            .ok_or_else(|| String::from("its reply is corrupt"))
    }
}

fn decode_ids(ids: &[Bytes]) -> BTreeSet<Uuid> {
    ids.iter().filter_map(|id| Uuid::from_slice(id).ok()).collect()
}

fn decode_mark(mark: Option<KeyLogMark>) -> Mark {
    let KeyLogMark { run, position } = mark.unwrap_or_default();
    Mark { run, position }
}

/// Reads the data that a member exports, one page of keys and objects at a time.
struct ExportedPages(ExportReader);

#[tonic::async_trait]
impl Pages for ExportedPages {
    async fn next_page(&mut self) -> Result<Option<Vec<(Bytes, Bytes)>>, String> {
        self.0.fetch_next().await.map_err(|error| error.to_string())
    }

    async fn get(&mut self, keys: Vec<Bytes>) -> Result<Vec<(Bytes, Bytes)>, String> {
        self.0.fetch_keys(keys).await.map_err(|error| error.to_string())
    }
}

/// Polls for newer rings. Members push rings to each other, but they never connect to a guest.
async fn poll_rings(parts: Arc<NodeParts>) {
    loop {
        tokio::time::sleep(RING_POLL_INTERVAL).await;
        let Some(installed) = parts.ring.load() else { continue };
        // A member is `gone` if its data has been destroyed.
        let members = installed.view.ring().members.iter().filter(|member| !member.gone);
        for member in members {
            // `fetch_status` installs the member's ring if it is newer. Members exchange rings, so one response is enough.
            if fetch_status(&parts, member.index).await.is_ok() {
                break;
            }
        }
    }
}

/// Returns a member's status. If the member has a newer ring, installs that ring.
async fn fetch_status(parts: &NodeParts, member: MemberIndex) -> Result<NodeStatus, CallError> {
    let (channel, _incarnation) = parts.peers.bulk_channel(member).await?;
    let mut client = ControlClient::new(channel).max_decoding_message_size(crate::control::RING_BYTES_MAX);
    let status = call(CALL_TIMEOUT, client.status(StatusRequest::default())).await?;
    if parts.ring.load().is_some_and(|installed| status.epoch > installed.view.epoch())
        && let Ok(response) = call(CALL_TIMEOUT, client.get_ring(GetRingRequest {})).await
        && let Some(ring) = response.ring
    {
        parts.peers.offer_ring(ring).await;
    }
    Ok(status)
}

async fn fetch_ring(connector: &Connector, node: &str) -> Result<Option<SignedRing>, CallError> {
    let channel: Result<Channel, ChannelError> = net::channel(connector, node, CALL_TIMEOUT).await;
    let client = ControlClient::new(channel?);
    let mut client = client.max_decoding_message_size(crate::control::RING_BYTES_MAX);
    Ok(call(CALL_TIMEOUT, client.get_ring(GetRingRequest {})).await?.ring)
}
