//! Speaking with the other members: one long-lived stream to each, requests in batches out, replies in batches back.

mod client;
mod exchange;
mod frames;
#[cfg(test)]
mod fuzz;
mod health;
mod incoming;
mod outage;
mod pending;

pub use client::{Peer, PeerError};
pub use exchange::{Handled, PeerService, RequestHandler};
pub use frames::FRAME_BYTES_MAX;
pub use health::PeerHealth;
pub use incoming::split_protocols;
pub use outage::Outage;
pub use pending::Answer;

use crate::config::Limits;
use crate::net::{ChannelError, Connector};
use crate::replica::{NodeId, Replica, ReplicaError};
use crate::ring_state::RingState;
use crate::storage::{EngineError, StorageError};
use crate::ticker::Ticker;
use annulus_proto::v1::SignedRing;
use annulus_proto::v1::peer_client::PeerClient;
use dynamo::preference::MemberIndex;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Response, Status};
use uuid::Uuid;

/// How long a node that is behind waits for the ring of one peer before it asks another.
const RING_ANSWER_MAX: Duration = Duration::from_millis(500);

/// The peers of this node, by incarnation.
pub struct Peers {
    peers: RwLock<BTreeMap<Uuid, Arc<Peer>>>,
    ring: Arc<RingState>,
    replica: Arc<Replica>,
    connector: Connector,
    limits: Arc<Limits>,
    ticker: Ticker,
    /// Bytes of requests that peers have yet to answer, all together.
    unanswered_bytes: Arc<AtomicUsize>,
    /// When a peer was last asked for its ring, and the epoch that this node had then.
    ring_asked: Mutex<Option<(Instant, u64)>>,
    /// Cancelled when this node is about to stop.
    leaving: CancellationToken,
    shutdown: CancellationToken,
}

/// Why a bulk call to a member brought nothing.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The ring in force has no such member besides this node.
    #[error("member {0} is not a peer of this node")]
    Unknown(MemberIndex),
    /// It cannot be connected to.
    #[error(transparent)]
    Channel(#[from] ChannelError),
    /// It refused, or the call failed.
    #[error("{0}")]
    Status(#[from] Status),
    /// It took too long.
    #[error("no answer within {0:?}")]
    TimedOut(Duration),
}

impl From<StorageError> for Status {
    fn from(error: StorageError) -> Self {
        Self::unavailable(error.to_string())
    }
}

impl From<ReplicaError> for Status {
    fn from(error: ReplicaError) -> Self {
        Self::unavailable(error.to_string())
    }
}

/// What a peer is told when stored data could not be read.
pub fn unreadable(error: EngineError) -> Status {
    Status::internal(error.to_string())
}

/// Waits so long for the answer to a bulk call.
///
/// # Errors
/// [`CallError`].
pub async fn call<T>(
    timeout: Duration,
    answer: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, CallError> {
    let answer = tokio::time::timeout(timeout, answer).await;
    Ok(answer.map_err(|_| CallError::TimedOut(timeout))??.into_inner())
}

impl Peers {
    /// No peers yet; [`Peers::follow_ring`] finds them.
    #[must_use]
    pub fn new(
        ring: Arc<RingState>,
        replica: Arc<Replica>,
        connector: Connector,
        limits: Arc<Limits>,
        shutdown: CancellationToken,
    ) -> Arc<Self> {
        let ticker = Ticker::new();
        Arc::new(Self {
            peers: RwLock::default(),
            ring,
            replica,
            connector,
            limits,
            ticker,
            unanswered_bytes: Arc::default(),
            ring_asked: Mutex::default(),
            leaving: CancellationToken::new(),
            shutdown,
        })
    }

    /// Keeps one stream to each other member of the ring in force, until shutdown.
    pub async fn follow_ring(self: Arc<Self>) {
        let mut epochs = self.ring.watch();
        loop {
            self.refresh();
            tokio::select! {
                () = self.shutdown.cancelled() => return,
                changed = epochs.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Has the other nodes send this one no more requests. Those that are under way are answered.
    pub fn leave(&self) {
        self.leaving.cancel();
    }

    /// Whether this node is about to stop.
    /// Whether this node is about to stop, so that peers send it no more requests.
    pub(crate) fn is_leaving(&self) -> bool {
        self.leaving.is_cancelled()
    }

    /// The peer with this index in the ring in force.
    #[must_use]
    pub fn by_index(&self, index: MemberIndex) -> Option<Arc<Peer>> {
        let incarnation = self.ring.look(|installed| Some(installed.view.member(index)?.incarnation))??;
        self.by_incarnation(incarnation)
    }

    /// The peer with this incarnation.
    #[must_use]
    pub fn by_incarnation(&self, incarnation: Uuid) -> Option<Arc<Peer>> {
        self.peers.read().get(&incarnation).cloned()
    }

    /// The peer whose incarnation ends with these 64 bits.
    #[must_use]
    pub fn by_node_id(&self, id: NodeId) -> Option<Arc<Peer>> {
        self.peers.read().values().find(|peer| peer.node_id() == id).cloned()
    }

    /// A connection to a member for bulk calls, and its incarnation.
    ///
    /// # Errors
    /// When it is no peer of this node, or cannot be connected to now.
    pub async fn bulk_channel(&self, index: MemberIndex) -> Result<(Channel, Uuid), CallError> {
        let peer = self.by_index(index).ok_or(CallError::Unknown(index))?;
        let channel = peer.bulk_channel(&self.connector).await?;
        Ok((channel, peer.incarnation()))
    }

    /// The same for calls that only nodes make of each other.
    ///
    /// # Errors
    /// Those of [`bulk_channel`](Self::bulk_channel).
    pub async fn client(&self, index: MemberIndex) -> Result<(PeerClient<Channel>, Uuid), CallError> {
        let (channel, incarnation) = self.bulk_channel(index).await?;
        let client = PeerClient::new(channel)
            .max_decoding_message_size(FRAME_BYTES_MAX)
            .max_encoding_message_size(FRAME_BYTES_MAX);
        Ok((client, incarnation))
    }

    /// Every peer.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<Peer>> {
        self.peers.read().values().cloned().collect()
    }

    /// Peers that cannot be reached now. Those of which nothing was heard of late, since nothing was asked of them, are asked.
    pub async fn unreachable(&self) -> Vec<Arc<Peer>> {
        let asked = self.all().into_iter().map(|peer| async { (!peer.answers().await).then_some(peer) });
        futures::future::join_all(asked).await.into_iter().flatten().collect()
    }

    /// Hands over a ring document: installs it if it is newer.
    pub async fn offer_ring(&self, ring: SignedRing) {
        if let Err(error) = self.ring.install(ring, || self.replica.fence_writers()).await {
            tracing::warn!(%error, "cannot install a ring received from a peer");
        }
    }

    /// Takes note of databases that were flushed.
    async fn learn_of_flushes(&self, until: &[u64]) {
        if until.is_empty() {
            return;
        }
        // The replies on this stream do not wait for the disk. Whatever is written because of them is queued behind the flush.
        let stored = self.replica.begin_flush(until).await;
        tokio::spawn(async move {
            if let Err(error) = stored.await {
                tracing::warn!(%error, "cannot store until when databases were flushed");
            }
        });
    }

    /// Takes the ring that came with a frame of this epoch. One that is not newer is not looked at.
    async fn take_ring(&self, epoch: u64, ring: SignedRing) {
        if epoch > self.ring.epoch() {
            self.offer_ring(ring).await;
        }
    }

    /// Whether a peer that has a ring of this epoch is to be asked for it now. All peers of a node that is behind tell it so at
    /// about the same time; it asks one after the other.
    fn begin_to_ask_for_ring(&self, theirs: u64) -> bool {
        let ours = self.ring.epoch();
        if theirs <= ours {
            return false;
        }
        let mut asked = self.ring_asked.lock();
        let waits = asked.is_some_and(|(at, epoch)| epoch == ours && at.elapsed() < RING_ANSWER_MAX);
        if !waits {
            *asked = Some((Instant::now(), ours));
        }
        !waits
    }

    fn refresh(self: &Arc<Self>) {
        let Some(installed) = self.ring.load() else { return };
        let members = &installed.view.ring().members;
        let mut peers = self.peers.write();
        peers.retain(|incarnation, peer| {
            let member = members.iter().find(|member| member.incarnation == *incarnation);
            let stays = member.is_some_and(|member| member.peer_address == peer.address());
            if !stays {
                peer.close();
            }
            stays
        });
        // From the one behind this node on, so that not all begin with the same.
        let own = members.iter().position(|member| member.incarnation == self.ring.incarnation()).unwrap_or(0);
        let others = members.iter().cycle().skip(own).take(members.len());
        for member in others.filter(|member| member.incarnation != self.ring.incarnation()) {
            peers.entry(member.incarnation).or_insert_with(|| {
                let (unanswered_bytes, closed) = (self.unanswered_bytes.clone(), self.shutdown.child_token());
                let (peer, source) = Peer::new(member, &self.limits, unanswered_bytes, closed);
                tokio::spawn(client::run(peer.clone(), self.clone(), source));
                peer
            });
        }
    }
}
