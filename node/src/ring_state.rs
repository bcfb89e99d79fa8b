//! The ring this node serves by: installed once for each epoch, and persisted before it counts.

use crate::fault_injection;
use crate::storage::{Change, Committer, Engine, EngineError, Space, StorageError};
use crate::tls::Tls;
use annulus_proto::v1::SignedRing;
use arc_swap::ArcSwapOption;
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::reconcile::holders;
use dynamo::ring::{DocumentError, Placement, Ring, RingView, from_json};
use dynamo::token::Token;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;
use uuid::Uuid;

/// Where the document in force is kept, among what a node keeps about itself.
pub const RING_KEY: &[u8] = b"ring";

/// The operator's signature of that document, in the same place.
const RING_SIGNATURE_KEY: &[u8] = b"ring-signature";

/// By how much a ring's epoch may be above that of the ring before: one epoch a second for a hundred years. So no document
/// uses up the epochs, after which none could be published any more.
const EPOCH_STEP_MAX: u64 = 1 << 32;

/// How long a request waits for a ring that another node has and this one has not.
const RING_WAIT_MAX: Duration = Duration::from_secs(2);

/// Whether this node has said that it may go, in the same place: what is in its data directory is not to be used any more
/// once the process has ended. An empty record; see [`RingState::retire`].
const RETIRED_KEY: &[u8] = b"retired";

/// Whether what an engine holds was given up by the node that had it: it is to be emptied, and a node that starts on it is
/// another incarnation.
///
/// # Errors
/// When the engine cannot be read.
pub fn is_retired(engine: &dyn Engine) -> Result<bool, EngineError> {
    Ok(engine.get(Space::Meta, RETIRED_KEY)?.is_some())
}

/// The document that an engine holds, with its signature.
///
/// # Errors
/// When the engine cannot be read.
pub fn stored(engine: &dyn Engine) -> Result<Option<SignedRing>, EngineError> {
    let Some(document) = engine.get(Space::Meta, RING_KEY)? else { return Ok(None) };
    let signature = engine.get(Space::Meta, RING_SIGNATURE_KEY)?.unwrap_or_default();
    Ok(Some(SignedRing { document, signature }))
}

/// Keeps a document in the place of the one that an engine holds, for the next start.
///
/// # Errors
/// When the engine cannot be written.
pub fn store(engine: &dyn Engine, ring: &SignedRing) -> Result<(), EngineError> {
    engine.commit(&kept(ring))
}

fn kept(ring: &SignedRing) -> Vec<Change> {
    let put = |key, value: &Bytes| Change::Put {
        space: Space::Meta,
        key: Bytes::from_static(key),
        value: value.clone(),
    };
    vec![put(RING_KEY, &ring.document), put(RING_SIGNATURE_KEY, &ring.signature)]
}

/// A ring document as this node holds it.
#[derive(Debug)]
pub struct Installed {
    /// The document, ready for serving.
    pub view: Arc<RingView>,
    /// The document as received, for nodes with an older one.
    pub document: SignedRing,
    /// This node's index in it; `None` when it is not a member.
    pub me: Option<MemberIndex>,
    /// By member, the partitions that it and this node both have to have, ascending.
    shared: BTreeMap<MemberIndex, Vec<u32>>,
}

impl Installed {
    /// Derives what serving needs from a document.
    fn new(ring: Ring, document: SignedRing, incarnation: Uuid) -> Option<Self> {
        let me = ring.member_by_incarnation(incarnation).map(|member| member.index);
        let shared = me.map(|me| shared(&ring, me)).unwrap_or_default();
        Some(Self { view: Arc::new(RingView::new(ring)?), document, me, shared })
    }

    /// The lists of a token's partition. A ring whose partitions are not all there, each with a list, is not installed.
    #[must_use]
    pub fn placement(&self, token: Token) -> &Placement {
        &self.view.ring().partitions[self.view.partition(token) as usize]
    }

    /// The incarnations that hold a token's partition, in the low bits of their UUIDs.
    #[must_use]
    pub fn holders(&self, token: Token) -> Vec<u64> {
        let members = self.placement(token).holders().into_iter().filter_map(|index| self.view.member(index));
        members.map(|member| member.incarnation.as_u64_pair().1).collect()
    }

    /// Members that have to have some of the partitions that this node has to have, with these partitions, ascending.
    pub fn neighbours(&self) -> impl Iterator<Item = (MemberIndex, &[u32])> {
        self.shared.iter().map(|(member, partitions)| (*member, partitions.as_slice()))
    }

    /// Partitions that this node and another member both have to have, ascending.
    #[must_use]
    pub fn shared_with(&self, member: MemberIndex) -> &[u32] {
        self.shared.get(&member).map_or(&[], Vec::as_slice)
    }

    /// Name of a member, for people.
    #[must_use]
    pub fn name(&self, member: MemberIndex) -> &str {
        self.view.member(member).map_or("?", |member| &member.name)
    }
}

/// By member, the partitions that it and `me` both have to have, found in one pass.
fn shared(ring: &Ring, me: MemberIndex) -> BTreeMap<MemberIndex, Vec<u32>> {
    let mut shared: BTreeMap<MemberIndex, Vec<u32>> = BTreeMap::new();
    for (partition, placement) in (0u32..).zip(&ring.partitions) {
        let holders = holders(placement);
        if holders.contains(&me) {
            let others = holders.into_iter().filter(|&member| member != me);
            others.for_each(|member| shared.entry(member).or_default().push(partition));
        }
    }
    shared
}

/// Why a ring document was not installed. The one before stays in force.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    /// The text is not a ring document.
    #[error(transparent)]
    Document(#[from] DocumentError),
    /// It belongs to another cluster.
    #[error("the ring belongs to cluster {theirs}, this node to cluster {ours}")]
    OtherCluster {
        /// This node's.
        ours: Uuid,
        /// The document's.
        theirs: Uuid,
    },
    /// The operator has not signed it.
    #[error("the ring is not signed by this cluster's operator")]
    Signature,
    /// Its epoch is too far ahead.
    #[error("the ring's epoch {epoch} is more than {EPOCH_STEP_MAX} above epoch {current}, which is in force")]
    Epoch {
        /// Of the document.
        epoch: u64,
        /// In force.
        current: u64,
    },
    /// It could not be persisted.
    #[error("cannot store the ring: {0}")]
    Storage(#[from] StorageError),
}

/// Holder of the installed ring.
pub struct RingState {
    cluster: Uuid,
    incarnation: Uuid,
    installed: ArcSwapOption<Installed>,
    epoch: watch::Sender<u64>,
    /// When the ring in force was installed; `None`: before this start.
    installed_at: parking_lot::Mutex<Option<Instant>>,
    retired: AtomicBool,
    installing: Mutex<()>,
    committer: Committer,
    tls: Option<Arc<Tls>>,
}

impl RingState {
    /// Takes up the ring that was persisted last, if there is one.
    ///
    /// # Errors
    /// When the engine cannot be read. A persisted document that cannot be read, or is of another cluster, is
    /// passed over with a warning: the operator or a peer hands over a good one. Its signature was checked when it came.
    pub fn open(
        cluster: Uuid,
        incarnation: Uuid,
        engine: &dyn Engine,
        committer: Committer,
        tls: Option<Arc<Tls>>,
    ) -> Result<Self, EngineError> {
        let mut installed = None;
        if let Some(document) = stored(engine)? {
            match from_json(&document.document) {
                Ok(ring) if ring.cluster == cluster => installed = Installed::new(ring, document, incarnation),
                Ok(ring) => tracing::warn!(cluster = %ring.cluster, "the stored ring belongs to another cluster"),
                Err(error) => tracing::warn!(%error, "cannot read the stored ring"),
            }
        }
        let epoch = installed.as_ref().map_or(0, |installed| installed.view.epoch());
        Ok(Self {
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

    /// What other nodes call this one where a UUID would be long.
    #[must_use]
    pub fn node_id(&self) -> u64 {
        self.incarnation.as_u64_pair().1
    }

    /// The ring in force.
    #[must_use]
    pub fn load(&self) -> Option<Arc<Installed>> {
        self.installed.load_full()
    }

    /// A short look at the installed ring; `None`: there is none.
    pub fn look<T>(&self, look: impl FnOnce(&Installed) -> T) -> Option<T> {
        self.installed.load().as_deref().map(look)
    }

    /// Its epoch; zero when there is none.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        *self.epoch.borrow()
    }

    /// Told of each installed epoch.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.epoch.subscribe()
    }

    /// Waits a while for a ring of this epoch, which another node has, or a newer one. Returns whether it has come.
    pub async fn reached(&self, epoch: u64) -> bool {
        let mut watch = self.epoch.subscribe();
        tokio::time::timeout(RING_WAIT_MAX, watch.wait_for(|installed| *installed >= epoch)).await.is_ok()
    }

    /// Returns once the ring in force now has been so for some time.
    pub async fn lasts(&self, time: Duration) {
        let installed_at = *self.installed_at.lock();
        if let Some(installed_at) = installed_at {
            tokio::time::sleep_until(installed_at + time).await;
        }
    }

    /// Installs a document if it is newer than the one in force; returns the epoch in force afterwards.
    ///
    /// `fence_writers` must return only when every write that was let in by the old ring is in the commit queue: from
    /// then on a snapshot taken behind the queue holds all of them.
    ///
    /// # Errors
    /// [`InstallError`]; the ring before stays in force.
    pub async fn install(&self, document: SignedRing, fence_writers: impl Fn()) -> Result<u64, InstallError> {
        // Before anything is read of it.
        let signed = |tls: &Arc<Tls>| tls.ring_keys().verify(&document.document, &document.signature);
        if !self.tls.as_ref().is_none_or(signed) {
            return Err(InstallError::Signature);
        }
        let ring = from_json(&document.document)?;
        if ring.cluster != self.cluster {
            return Err(InstallError::OtherCluster { ours: self.cluster, theirs: ring.cluster });
        }
        let _one_at_a_time = self.installing.lock().await;
        let current = self.epoch();
        if ring.epoch <= current {
            return Ok(current);
        }
        let epoch = ring.epoch;
        if epoch - current > EPOCH_STEP_MAX {
            return Err(InstallError::Epoch { epoch, current });
        }
        let Some(installed) = Installed::new(ring, document, self.incarnation) else {
            return Ok(current);
        };
        let wanted = installed.me.is_some_and(|me| !installed.view.ring().is_released(me));
        if !fault_injection::is("ring-not-persisted") {
            self.persist(&installed.document, wanted && self.is_retired()).await?;
        }
        if wanted {
            self.retired.store(false, Ordering::Release);
        }
        {
            // Locked meanwhile: no task finds this ring with the time of the one before.
            let mut installed_at = self.installed_at.lock();
            self.installed.store(Some(Arc::new(installed)));
            *installed_at = Some(Instant::now());
        }
        fence_writers();
        self.epoch.send_replace(epoch);
        tracing::debug!(epoch, "ring installed");
        Ok(epoch)
    }

    /// Gives up what this node holds, if it still serves by the ring of `epoch`, is on its way out and in no list.
    /// [Then](Self::is_retired) it is durable: a node that starts on the data directory is another incarnation, with nothing
    /// in it, unless this one is wanted again before its process ends.
    ///
    /// # Errors
    /// [`StorageError`]; nothing was given up.
    pub async fn retire(&self, epoch: u64) -> Result<(), StorageError> {
        let _one_at_a_time = self.installing.lock().await;
        let released = |installed: &Installed| {
            installed.view.epoch() == epoch && installed.me.is_some_and(|me| installed.view.ring().is_released(me))
        };
        if !self.is_retired() && self.look(released).unwrap_or(false) {
            let key = Bytes::from_static(RETIRED_KEY);
            self.commit(vec![Change::Put { space: Space::Meta, key, value: Bytes::new() }]).await?;
            self.retired.store(true, Ordering::Release);
            tracing::info!(epoch, "no partition is assigned to this node any more; releasing its data directory");
        }
        Ok(())
    }

    /// Whether this node has given up what it holds, and is not wanted again.
    #[must_use]
    pub fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Acquire)
    }

    /// Keeps the document, and takes back in the same commit that this node has given up what it holds.
    async fn persist(&self, ring: &SignedRing, wanted_again: bool) -> Result<(), StorageError> {
        let mut changes = kept(ring);
        if wanted_again {
            changes.push(Change::Remove { space: Space::Meta, key: Bytes::from_static(RETIRED_KEY) });
        }
        self.commit(changes).await
    }

    async fn commit(&self, changes: Vec<Change>) -> Result<(), StorageError> {
        let reservation = self.committer.reserve_control().await;
        self.committer.submit(changes, reservation).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dynamo::moves::{self, DesiredRing, Wanted};
    use dynamo::ring::{PendingReplicas, Phase};
    use dynamo::token::{HashKey, PartitionCount};

    /// Seven members with three replicas, and partitions of which some are filled and some retire.
    fn ring() -> Ring {
        let members = (0..7).map(|number: u128| Wanted {
            incarnation: Uuid::from_u128(number + 1),
            name: format!("node-{number}"),
            ..Wanted::default()
        });
        let wish = DesiredRing {
            partitions: PartitionCount::new(64).unwrap(),
            members: members.collect(),
            ..DesiredRing::default()
        };
        let mut ring = moves::create(Uuid::nil(), HashKey([1; 16]), &wish).unwrap();
        for at in (0..64).step_by(3) {
            let list = ring.partitions[(at + 5) % 64].preference.clone();
            let phase = if at % 2 == 0 { Phase::Filling } else { Phase::Retiring };
            ring.partitions[at].pending = Some(PendingReplicas { list, phase });
        }
        ring
    }

    #[test]
    fn neighbours_share_exactly_the_partitions_that_both_have_to_have() {
        let ring = ring();
        for me in &ring.members {
            let document = SignedRing::unsigned(Bytes::new());
            let installed = Installed::new(ring.clone(), document, me.incarnation).unwrap();
            for other in ring.members.iter().filter(|other| other.index != me.index) {
                let both = |partition: &u32| {
                    let holders = holders(&ring.partitions[*partition as usize]);
                    holders.contains(&me.index) && holders.contains(&other.index)
                };
                let expected: Vec<u32> = (0..64).filter(both).collect();
                assert_eq!(installed.shared_with(other.index), expected);
                let named = installed.neighbours().any(|(member, _)| member == other.index);
                assert_eq!(named, !expected.is_empty());
            }
            assert!(installed.shared_with(me.index).is_empty());
        }
    }
}
