//! The node's current ring. The operator publishes the ring as signed *documents*, numbered by *epoch*. The node installs each epoch at
//! most once, and persists the document before it takes effect.
//!
//! A node that is leaving the ring and is no longer a replica of any partition is *released*. It may then *retire*: permanently give
//! up its data, so that it can be removed.

use crate::storage::{Committer, Engine, EngineError, Keyspace, Mutation, StorageError};
use crate::tls::Tls;
use annulus_proto::v1::SignedRing;
use arc_swap::ArcSwapOption;
use bytes::Bytes;
use dynamo::anti_entropy::participants;
use dynamo::preference::MemberIndex;
use dynamo::replicate::LocalRing;
use dynamo::ring::{DATA_LEVEL, DocumentError, Member, Placement, Ring, RingView, from_json};
use dynamo::token::Token;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;
use uuid::Uuid;

/// Key of the current ring document in the node's metadata keyspace.
pub const RING_KEY: &[u8] = b"ring";

/// Key of the operator's signature of the ring document, also in the metadata keyspace.
const RING_SIGNATURE_KEY: &[u8] = b"ring-signature";

/// Maximum increase of the epoch from one ring to the next, enough for one epoch per second for a hundred years. Without a
/// limit, a single document could set the epoch to `u64::MAX`, and no later ring could be published.
const EPOCH_STEP_MAX: u64 = 1 << 32;

/// How long a request waits for this node to receive a newer ring that another node already has.
const RING_WAIT_MAX: Duration = Duration::from_secs(2);

/// Key of an empty record in the metadata keyspace that marks the node as retired. A retired node reports that it can be removed,
/// and its data must not be used after the process exits. See [`RingState::retire`].
const RETIRED_KEY: &[u8] = b"retired";

/// Key of the number of starts on this data directory, in the metadata keyspace.
const STARTS_KEY: &[u8] = b"starts";

/// Returns the number of starts in the ID of a [run](RingState::run).
#[must_use]
pub fn starts_in(run: u64) -> u64 {
    run >> 32
}

/// Increments the stored number of starts, and returns the ID of the new run. The ID consists of that number and a
/// random part, so it differs from earlier IDs even if the volume was rolled back.
///
/// Earlier runs count only if one of them has stored a ring. Otherwise they have served nothing that other nodes could have missed.
fn start_run(engine: &dyn Engine) -> Result<u64, EngineError> {
    let has_had_ring = engine.get(Keyspace::Meta, RING_KEY)?.is_some();
    let stored = engine.get(Keyspace::Meta, STARTS_KEY)?.and_then(|bytes| bytes[..].try_into().ok());
    let starts = stored.filter(|_| has_had_ring).map_or(0, u32::from_be_bytes).saturating_add(1);
    let key = Bytes::from_static(STARTS_KEY);
    let value = Bytes::copy_from_slice(&starts.to_be_bytes());
    engine.commit(&[Mutation::Put { space: Keyspace::Meta, key, value }])?;
    Ok(u64::from(starts) << 32 | u64::from(rand::random::<u32>()))
}

/// Returns whether the node that used this engine has retired. If so, the data must be deleted, and the next node that starts
/// on the directory gets a new incarnation.
///
/// # Errors
/// Fails if the engine cannot be read.
pub fn is_retired(engine: &dyn Engine) -> Result<bool, EngineError> {
    Ok(engine.get(Keyspace::Meta, RETIRED_KEY)?.is_some())
}

/// Returns the ring document that is stored in `engine`, with its signature.
///
/// # Errors
/// Fails if the engine cannot be read.
pub fn read_ring(engine: &dyn Engine) -> Result<Option<SignedRing>, EngineError> {
    let Some(document) = engine.get(Keyspace::Meta, RING_KEY)? else { return Ok(None) };
    let signature = engine.get(Keyspace::Meta, RING_SIGNATURE_KEY)?.unwrap_or_default();
    Ok(Some(SignedRing { document, signature }))
}

/// Replaces the ring document that is stored in `engine`. It takes effect at the next start.
///
/// # Errors
/// Fails if the engine cannot be written.
pub fn write_ring(engine: &dyn Engine, ring: &SignedRing) -> Result<(), EngineError> {
    engine.commit(&to_changes(ring))
}

fn to_changes(ring: &SignedRing) -> Vec<Mutation> {
    let put = |key, value: &Bytes| Mutation::Put {
        space: Keyspace::Meta,
        key: Bytes::from_static(key),
        value: value.clone(),
    };
    vec![put(RING_KEY, &ring.document), put(RING_SIGNATURE_KEY, &ring.signature)]
}

/// An installed ring, with the data that this node derives from it.
#[derive(Debug)]
pub struct InstalledRing {
    /// The parsed ring, prepared for serving requests.
    pub view: Arc<RingView>,
    /// The document as received, to be forwarded to nodes that have an older one.
    pub document: SignedRing,
    /// This node's index in the ring, or `None` if it is not a member.
    pub me: Option<MemberIndex>,
    /// For each other member, the partitions that both this node and that member must store, in ascending order.
    shared: BTreeMap<MemberIndex, Vec<u32>>,
}

impl InstalledRing {
    /// Derives the data needed to serve requests. `ring` is the parsed `document`. Returns `None` if its partitions are invalid.
    fn new(ring: Ring, document: SignedRing, incarnation: Uuid) -> Option<Self> {
        let me = ring.member_by_incarnation(incarnation).map(|member| member.index);
        let shared = me.map(|me| shared_partitions(&ring, me)).unwrap_or_default();
        Some(Self { view: Arc::new(RingView::new(ring)?), document, me, shared })
    }

    /// Returns the replicas of a token's partition: its preference list, and a second list while the partition moves. This cannot
    /// fail, because a ring is installed only if each partition has a list.
    #[must_use]
    pub fn placement(&self, token: Token) -> &Placement {
        &self.view.ring().partitions[self.view.partition(token) as usize]
    }

    /// Returns the part of this ring that the algorithms need.
    #[must_use]
    pub(crate) fn local_ring(&self) -> LocalRing {
        LocalRing { view: self.view.clone(), me: self.me }
    }

    /// Returns the node IDs of the replicas of a token's partition. A node ID is the low 64 bits of the node's incarnation.
    #[must_use]
    pub fn replica_node_ids(&self, token: Token) -> Vec<u64> {
        let members = self.placement(token).replicas().into_iter().filter_map(|index| self.view.member(index));
        members.map(Member::node_id).collect()
    }

    /// Returns the members that share partitions with this node, each with the shared partitions in ascending order.
    pub(crate) fn neighbours(&self) -> impl Iterator<Item = (MemberIndex, &[u32])> {
        self.shared.iter().map(|(member, partitions)| (*member, partitions.as_slice()))
    }

    /// Returns the partitions that both this node and `member` must store, in ascending order.
    #[must_use]
    pub(crate) fn partitions_shared_with(&self, member: MemberIndex) -> &[u32] {
        self.shared.get(&member).map_or(&[], Vec::as_slice)
    }

    /// Returns a member's human-readable name.
    #[must_use]
    pub fn name(&self, member: MemberIndex) -> &str {
        self.view.member(member).map_or("?", |member| &member.name)
    }
}

/// Returns, for each other member, the partitions that both `me` and that member must store. Takes one pass over the ring.
fn shared_partitions(ring: &Ring, me: MemberIndex) -> BTreeMap<MemberIndex, Vec<u32>> {
    let mut shared: BTreeMap<MemberIndex, Vec<u32>> = BTreeMap::new();
    for (partition, placement) in (0u32..).zip(&ring.partitions) {
        // The replicas that take part in anti-entropy. This excludes a new replica that is still copying the partition.
        let replicas = participants(placement);
        if replicas.contains(&me) {
            let others = replicas.into_iter().filter(|&member| member != me);
            others.for_each(|member| shared.entry(member).or_default().push(partition));
        }
    }
    shared
}

/// Error from installing a ring document. The previous ring stays in effect.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    /// The text is not a ring document.
    #[error(transparent)]
    Document(#[from] DocumentError),
    /// The ring has an earlier data level, at which this release does not serve.
    #[error("the ring has data level {0}, but this version needs level {DATA_LEVEL}; see docs/upgrade.md")]
    Level(u32),
    /// The document belongs to another cluster.
    #[error("the ring belongs to cluster {theirs}, this node to cluster {ours}")]
    OtherCluster {
        /// This node's cluster.
        ours: Uuid,
        /// The document's cluster.
        theirs: Uuid,
    },
    /// The operator has not signed the document.
    #[error("the ring is not signed by this cluster's operator")]
    Signature,
    /// The document's epoch is too far ahead.
    #[error("the ring's epoch {epoch} is more than {EPOCH_STEP_MAX} above the current epoch {current}")]
    Epoch {
        /// The document's epoch.
        epoch: u64,
        /// The current epoch.
        current: u64,
    },
    /// The document could not be persisted.
    #[error("cannot store the ring: {0}")]
    Storage(#[from] StorageError),
}

/// Holds the installed ring.
pub struct RingState {
    run: u64,
    started: Instant,
    cluster: Uuid,
    incarnation: Uuid,
    installed: ArcSwapOption<InstalledRing>,
    epoch: watch::Sender<u64>,
    /// When the current ring was installed, or `None` if this process has not installed a ring yet.
    installed_at: parking_lot::Mutex<Option<Instant>>,
    retired: AtomicBool,
    /// Serializes `install` and `retire`.
    installing: Mutex<()>,
    /// The queue through which all writes are committed to disk.
    committer: Committer,
    /// Has the keys that verify ring signatures. Without TLS, signatures are not checked.
    tls: Option<Arc<Tls>>,
}

impl RingState {
    /// Loads the last persisted ring, if there is one. Its signature was verified when it arrived.
    ///
    /// # Errors
    /// Fails if the engine cannot be read or written. A persisted document that cannot be parsed or belongs to another cluster is ignored
    /// with a warning, because the operator or a peer will send a valid one.
    pub fn open(
        cluster: Uuid,
        incarnation: Uuid,
        engine: &dyn Engine,
        committer: Committer,
        tls: Option<Arc<Tls>>,
    ) -> Result<Self, EngineError> {
        let mut installed = None;
        if let Some(document) = read_ring(engine)? {
            match from_json(&document.document) {
                Ok(ring) if ring.cluster == cluster => installed = InstalledRing::new(ring, document, incarnation),
                Ok(ring) => tracing::warn!(cluster = %ring.cluster, "the stored ring belongs to another cluster"),
                Err(error) => tracing::warn!(%error, "cannot read the stored ring"),
            }
        }
        let epoch = installed.as_ref().map_or(0, |installed| installed.view.epoch());
        Ok(Self {
            run: start_run(engine)?,
            started: Instant::now(),
            cluster,
            incarnation,
            installed: ArcSwapOption::from(installed.map(Arc::new)),
            epoch: watch::Sender::new(epoch),
            installed_at: parking_lot::Mutex::default(),
            retired: AtomicBool::new(is_retired(engine)?),
            installing: Mutex::new(()),
            committer,
            tls,
        })
    }

    /// Identifies this process among those that have used the data directory. Never zero.
    #[must_use]
    pub fn run(&self) -> u64 {
        self.run
    }

    /// Returns how long ago this [run](Self::run) has started.
    pub(crate) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// UID of the cluster this node belongs to.
    #[must_use]
    pub fn cluster(&self) -> Uuid {
        self.cluster
    }

    /// Identity of this node's data directory.
    #[must_use]
    pub fn incarnation(&self) -> Uuid {
        self.incarnation
    }

    /// Returns the low 64 bits of this node's incarnation. Other nodes use this short ID where a UUID would be too long.
    #[must_use]
    pub fn node_id(&self) -> u64 {
        self.incarnation.as_u64_pair().1
    }

    /// Returns the current ring.
    #[must_use]
    pub fn load(&self) -> Option<Arc<InstalledRing>> {
        self.installed.load_full()
    }

    /// Calls `read` with the current ring. `read` should return quickly. Returns `None` if there is no ring.
    pub fn with_current<T>(&self, read: impl FnOnce(&InstalledRing) -> T) -> Option<T> {
        self.installed.load().as_deref().map(read)
    }

    /// Returns the current epoch, or zero if there is no ring.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        *self.epoch.borrow()
    }

    /// Returns the token of a key in the current ring.
    pub(crate) fn token_of(&self, key: &[u8]) -> Token {
        self.with_current(|installed| installed.view.token(key)).unwrap_or_default()
    }

    /// Returns this node's index in the ring, which breaks ties between timestamps, or `u64::MAX` if the node is not a member.
    pub(crate) fn member_number(&self) -> u64 {
        self.with_current(|installed| installed.me).flatten().map_or(u64::MAX, |me| me.0.into())
    }

    /// Whether this node is a new replica of the token that does not serve it yet. Such a node omits the data that
    /// it copies from its key log, because the old replicas log that data.
    pub(crate) fn is_filling(&self, token: Token) -> bool {
        let serves =
            self.with_current(|installed| installed.me.is_some_and(|me| installed.placement(token).serves(me)));
        serves == Some(false)
    }

    /// Whether this node is neither an old nor a new replica of a token.
    pub(crate) fn is_leftover(&self, token: Token) -> bool {
        let is_replica = self.with_current(|ring| ring.me.is_some_and(|me| ring.placement(token).contains(me)));
        is_replica == Some(false)
    }

    /// Returns a receiver that is notified of each installed epoch.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.epoch.subscribe()
    }

    /// Waits up to `RING_WAIT_MAX` until this node has caught up with `epoch`, which another node has already installed. Returns
    /// whether this node has caught up.
    pub(crate) async fn wait_for_epoch(&self, epoch: u64) -> bool {
        let mut watch = self.epoch.subscribe();
        tokio::time::timeout(RING_WAIT_MAX, watch.wait_for(|installed| *installed >= epoch)).await.is_ok()
    }

    /// Waits until `duration` has passed since the current ring was installed.
    pub async fn wait_until_installed_for(&self, duration: Duration) {
        let installed_at = *self.installed_at.lock();
        if let Some(installed_at) = installed_at {
            tokio::time::sleep_until(installed_at + duration).await;
        }
    }

    /// Installs a document if it is newer than the current ring. Returns the resulting epoch.
    ///
    /// `fence_writers` is called once the new ring is in effect. It must block until every write that was admitted under the old ring
    /// is in the commit queue. A snapshot that is taken after the queue has drained then contains all of those writes.
    ///
    /// # Errors
    /// Fails with [`InstallError`], and the previous ring stays in effect.
    pub async fn install(&self, document: SignedRing, fence_writers: impl Fn()) -> Result<u64, InstallError> {
        // Verify the signature before parsing the document.
        let is_signed = |tls: &Arc<Tls>| tls.ring_keys().verify(&document.document, &document.signature);
        if !self.tls.as_ref().is_none_or(is_signed) {
            return Err(InstallError::Signature);
        }
        let ring = from_json(&document.document)?;
        if ring.cluster != self.cluster {
            return Err(InstallError::OtherCluster { ours: self.cluster, theirs: ring.cluster });
        }
        let _guard = self.installing.lock().await;
        let current = self.epoch();
        if ring.epoch <= current {
            return Ok(current);
        }
        if ring.level < DATA_LEVEL {
            return Err(InstallError::Level(ring.level));
        }
        let epoch = ring.epoch;
        if epoch - current > EPOCH_STEP_MAX {
            return Err(InstallError::Epoch { epoch, current });
        }
        let Some(installed) = InstalledRing::new(ring, document, self.incarnation) else {
            return Ok(current);
        };
        let is_needed = installed.me.is_some_and(|me| !installed.view.ring().is_released(me));
        let cancels_retirement = is_needed && self.is_retired();
        self.persist(&installed.document, cancels_retirement).await?;
        if is_needed {
            self.retired.store(false, Ordering::Release);
        }
        {
            // Update `installed` and `installed_at` under one lock, so that no task sees the new ring with the previous ring's
            // installation time.
            let mut installed_at = self.installed_at.lock();
            self.installed.store(Some(Arc::new(installed)));
            *installed_at = Some(Instant::now());
        }
        fence_writers();
        self.epoch.send_replace(epoch);
        tracing::debug!(epoch, "ring installed");
        Ok(epoch)
    }

    /// Retires this node if the current ring has this `epoch` and has released the node. Otherwise does nothing.
    ///
    /// Once [`is_retired`](Self::is_retired) returns `true`, the retirement is durable: after a restart, the node has no data and a
    /// new incarnation. Until the process exits, a later ring that needs this node again cancels the retirement.
    ///
    /// # Errors
    /// Fails with [`StorageError`], and the node is not retired.
    pub(crate) async fn retire(&self, epoch: u64) -> Result<(), StorageError> {
        let _guard = self.installing.lock().await;
        let is_released = |installed: &InstalledRing| {
            installed.view.epoch() == epoch && installed.me.is_some_and(|me| installed.view.ring().is_released(me))
        };
        if !self.is_retired() && self.with_current(is_released).unwrap_or(false) {
            let key = Bytes::from_static(RETIRED_KEY);
            self.commit(vec![Mutation::Put { space: Keyspace::Meta, key, value: Bytes::new() }]).await?;
            self.retired.store(true, Ordering::Release);
            tracing::info!(epoch, "no partition is assigned to this node any more; releasing its data directory");
        }
        Ok(())
    }

    /// Returns whether this node has retired, and no later ring has cancelled that.
    #[must_use]
    pub fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Acquire)
    }

    /// Persists the document. If `cancels_retirement` is set, cancels this node's retirement in the same commit.
    async fn persist(&self, ring: &SignedRing, cancels_retirement: bool) -> Result<(), StorageError> {
        let mut changes = to_changes(ring);
        if cancels_retirement {
            changes.push(Mutation::Remove { space: Keyspace::Meta, key: Bytes::from_static(RETIRED_KEY) });
        }
        self.commit(changes).await
    }

    async fn commit(&self, changes: Vec<Mutation>) -> Result<(), StorageError> {
        // Maintenance writes are accepted even while the commit queue is full of data.
        let reservation = self.committer.reserve_maintenance().await;
        self.committer.submit(changes, reservation).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dynamo::moves::{self, DesiredMember, DesiredRing};
    use dynamo::ring::{PendingReplicas, Phase};
    use dynamo::token::{HashKey, PartitionCount};

    /// Returns a ring with seven members and three replicas, in which every third partition is moving. In some moving partitions,
    /// the new replicas are still copying the data (`Filling`). In the others, the old replicas are about to be dropped (`Retiring`).
    fn ring() -> Ring {
        let members = (0..7).map(|number: u128| DesiredMember {
            incarnation: Uuid::from_u128(number + 1),
            name: format!("node-{number}"),
            ..DesiredMember::default()
        });
        let desired = DesiredRing {
            partitions: PartitionCount::new(64).unwrap(),
            members: members.collect(),
            ..DesiredRing::default()
        };
        let mut ring = moves::create_ring(Uuid::nil(), HashKey([1; 16]), &desired).unwrap();
        for index in (0..64).step_by(3) {
            let list = ring.partitions[(index + 5) % 64].preference.clone();
            let phase = if index % 2 == 0 { Phase::Filling } else { Phase::Retiring };
            ring.partitions[index].pending = Some(PendingReplicas { list, phase });
        }
        ring
    }

    #[tokio::test]
    async fn ring_of_an_earlier_data_level_is_refused() {
        let engine = Arc::new(crate::storage::MemoryEngine::new());
        let limits = annulus_store::config::Limits::default();
        let committer = Committer::inline(engine.clone(), &limits, Duration::ZERO, |_, _| {});
        let state = RingState::open(Uuid::nil(), Uuid::from_u128(1), engine.as_ref(), committer, None).unwrap();
        let document = |level| SignedRing::unsigned(dynamo::ring::to_json(&Ring { level, ..ring() }));
        let refused = state.install(document(5), || {}).await;
        assert!(matches!(refused, Err(InstallError::Level(5))), "{refused:?}");
        assert!(state.load().is_none() && read_ring(engine.as_ref()).unwrap().is_none());
        assert_eq!(state.install(document(DATA_LEVEL), || {}).await.unwrap(), 1);
    }

    #[test]
    fn neighbours_share_exactly_the_partitions_that_both_store() {
        let ring = ring();
        for me in &ring.members {
            let document = SignedRing::unsigned(Bytes::new());
            let installed = InstalledRing::new(ring.clone(), document, me.incarnation).unwrap();
            for other in ring.members.iter().filter(|other| other.index != me.index) {
                let both = |partition: &u32| {
                    let replicas = participants(&ring.partitions[*partition as usize]);
                    replicas.contains(&me.index) && replicas.contains(&other.index)
                };
                let expected: Vec<u32> = (0..64).filter(both).collect();
                assert_eq!(installed.partitions_shared_with(other.index), expected);
                let is_neighbour = installed.neighbours().any(|(member, _)| member == other.index);
                assert_eq!(is_neighbour, !expected.is_empty());
            }
            assert!(installed.partitions_shared_with(me.index).is_empty());
        }
    }
}
