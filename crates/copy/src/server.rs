//! One server of the source, and the proof that the migration has seen all of its writes.
//!
//! The proof has three parts. The values and the replication stream come from the same server. That server still has the history,
//! named by its replication ID, in which the stream started. If it is a replica, it has reached its primary's offset.

use super::changes::{ChangeFeed, ChangeQueue, Stream, StreamPosition};
use super::config::{Address, SourceConfig};
use super::cutover::{CutoverRequest, Listener};
use super::identity::{Endpoint, Role, ServerInfo};
use super::link::{Link, SourceError};
use super::values::Reader;
use std::sync::Arc;
use std::time::Duration;

/// Interval between checks whether a replica has caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How to connect to the source's servers, and where their feeds deliver what they receive.
#[derive(Clone)]
pub struct Feeds {
    pub config: SourceConfig,
    pub changes: ChangeQueue,
    pub cutover_request: CutoverRequest,
}

/// The connections to one server.
pub struct Server {
    pub reader: Reader,
    pub feed: ChangeFeed,
    /// The server's ID in a Redis Cluster, once it is known.
    pub node_id: Option<String>,
    /// Why the proof is incomplete, so that the cutover must compare all keys.
    pub missing_proof: Option<String>,
    /// Whether the server may have keys that no other followed server has. If so, the migration cannot continue without it.
    pub may_have_own_keys: bool,
    messages: Messages,
    /// The server's identity and role when its feed started, with its latest replication ID.
    info: ServerInfo,
    /// If the server is a replica, a connection to its primary, unless that cannot be reached.
    primary: Option<Link>,
}

/// How the cutover message arrives from a server.
enum Messages {
    Replicated,
    Subscribed(Listener),
    /// The server is a replica whose primary cannot be reached. A subscriber could not tell whether a message has come from the
    /// primary, behind all writes, or was published on the replica.
    Ignored,
}

impl Server {
    /// Starts to follow the server that `link` has reached. It resumes at one of the `earlier_positions` if possible.
    pub async fn follow(
        feeds: &Feeds,
        (mut link, mut info): (Link, ServerInfo),
        earlier_positions: &[Arc<StreamPosition>],
    ) -> Result<Self, SourceError> {
        let address = link.address().clone();
        info.require_connected(&address)?;
        let endpoint =
            Endpoint { config: feeds.config.clone(), address: address.clone(), run_id: info.run_id.clone() };
        let mut primary = None;
        let stream = async {
            if info.is_replica() {
                primary = Some(connect_to_primary(&endpoint, &info, earlier_positions).await?);
            }
            let Feeds { changes, cutover_request, .. } = feeds;
            let stream = Stream::start(&endpoint, &mut link, changes, cutover_request, earlier_positions).await?;
            if !stream.knows_database() {
                stream.discover_database(primary.as_mut().unwrap_or(&mut link)).await?;
            }
            Ok(stream)
        };
        let (feed, missing_proof) = match stream.await {
            Ok(stream) if matches!(info.role, Role::Replica { is_writable: true, .. }) => {
                let why = format!("the replica at {address} accepts writes, which it does not replicate");
                (ChangeFeed::Stream(stream), Some(why))
            }
            Ok(stream) => (ChangeFeed::Stream(stream), None),
            Err(SourceError::Refused(why)) => {
                tracing::info!(server = %address, why, "no replication stream: using keyspace notifications");
                let feed = ChangeFeed::without_stream(&endpoint, &mut link, &feeds.changes).await?;
                (feed, Some(format!("the replication stream of {address} cannot be used ({why})")))
            }
            Err(error) => return Err(error),
        };
        if let Some(position) = feed.position() {
            // A server chooses a new ID when it creates the backlog for its first replica.
            info.replication_id = Some(position.replication_id.clone());
        }
        // A cluster sends messages over its own bus, and does not replicate them.
        let messages = if feed.position().is_some() && !info.is_in_cluster {
            Messages::Replicated
        } else if info.is_replica() && primary.is_none() {
            Messages::Ignored
        } else {
            Messages::Subscribed(Listener::start(endpoint, feeds.cutover_request.clone()).await)
        };
        Ok(Self {
            reader: Reader::new(link),
            feed,
            messages,
            node_id: None,
            missing_proof,
            may_have_own_keys: true,
            info,
            primary,
        })
    }

    pub fn address(&self) -> &Address {
        self.reader.link.address()
    }

    pub fn receives_cutover_message(&self) -> bool {
        match &self.messages {
            Messages::Replicated => true,
            Messages::Subscribed(listener) => listener.is_subscribed(),
            Messages::Ignored => false,
        }
    }

    pub fn is_replica(&self) -> bool {
        self.info.is_replica()
    }

    pub fn info(&self) -> &ServerInfo {
        &self.info
    }

    /// Returns the server's replication offset, or zero if it reports none. Fails if the server's role or history has changed since
    /// its feed started, or if it has lost its primary.
    pub async fn offset(&mut self) -> Result<u64, SourceError> {
        let current = ServerInfo::query(&mut self.reader.link).await?;
        current.require_connected(self.address())?;
        // Behind a proxy, each `INFO` may come from a different shard. The server's IDs are therefore compared
        // only if the proof relies on this offset.
        let is_offset_used = self.feed.position().is_some() || self.is_replica();
        let is_same = current.run_id == self.info.run_id && current.replication_id == self.info.replication_id;
        if current.is_replica() != self.is_replica() || is_offset_used && !is_same {
            return Err(self.failover());
        }
        // A primary without a stream gets a new ID with its first replica, and the ID identifies its replicas.
        self.info.replication_id = current.replication_id;
        Ok(current.offset.unwrap_or_default())
    }

    /// Returns the replication offset of the server's primary, or zero if there is no connection to one. Fails if that server is no
    /// longer the primary.
    async fn primary_offset(&mut self) -> Result<u64, SourceError> {
        let Some(primary) = &mut self.primary else { return Ok(0) };
        let current = ServerInfo::query(primary).await?;
        if current.is_replica() || current.replication_id != self.info.replication_id {
            return Err(self.failover());
        }
        Ok(current.offset.unwrap_or_default())
    }

    /// Fails if the server or its primary has changed its role or history.
    pub async fn verify(&mut self) -> Result<(), SourceError> {
        self.offset().await?;
        self.primary_offset().await?;
        Ok(())
    }

    /// If the server is a replica, waits until it has every write that its primary has now.
    pub async fn catch_up(&mut self) -> Result<(), SourceError> {
        let primary_offset = self.primary_offset().await?;
        while self.offset().await? < primary_offset {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn failover(&self) -> SourceError {
        SourceError::Transient(format!("the server at {} has a new role or a new primary", self.address()))
    }
}

/// Connects to the primary of a replica. A failure is transient if an earlier stream had this primary's
/// replication ID. Otherwise it counts as a refusal.
async fn connect_to_primary(
    replica: &Endpoint,
    info: &ServerInfo,
    earlier_positions: &[Arc<StreamPosition>],
) -> Result<Link, SourceError> {
    replica.connect_to_primary(info).await.map_err(|error| {
        let why = format!("its primary cannot be reached: {error}");
        let mut earlier_ids = earlier_positions.iter().map(|position| &position.replication_id);
        if earlier_ids.any(|id| Some(id) == info.replication_id.as_ref()) {
            SourceError::Transient(format!("{} is a replica, and {why}", replica.address))
        } else {
            SourceError::Refused(why)
        }
    })
}
