//! Copies partitions to a new replica. While a partition moves from an old to a new preference list, it is *filling* until the members
//! of the new list have copied it. The ring document assigns these moves.
//!
//! A new replica pulls each partition from several members of the old list: enough that every write quorum (w) includes one of these
//! *sources*. The new replica then reports the partition as synced. If the list shrinks, the members that remain in it also pull,
//! because a write may have been stored mostly on the members that leave.
//!
//! Progress is not persisted. A restarted node pulls again, which transfers only the data that still differs.

use super::pull::{Pulled, Puller};
use super::span::Span;
use crate::ring_state::InstalledRing;
use crate::storage::{EngineError, Keyspace, Mutation, Purpose, StorageError};
use annulus_proto::v1::{Moved, reply, request::Operation};
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::quorum::copy_sources_needed;
use dynamo::ring::{Member, Placement};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;

/// Maximum number of partitions with the same sources that are pulled as a group.
const GROUP_PARTITIONS_MAX: usize = 16;
/// Maximum number of groups that are pulled concurrently.
const GROUPS_MAX: usize = 8;
const GROUPS_MAX_UNDER_PRESSURE: usize = 1;
/// The copy rate that a node under pressure reports until it has measured one. Without a reported rate, the
/// operator would size the node's first wave of moves for the full rate limit.
const SLOW_START_BYTES_PER_SECOND: u64 = 256 << 10;
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// After this long without progress, the status reports that copying has stalled, and names the source.
const STALL_THRESHOLD: Duration = Duration::from_secs(5);
/// How long an old replica may take to *recover* a partition. Recovery makes the last transaction in each of the partition's hash
/// slots known to a quorum of the new list.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
/// The key under which the counters of moved data are persisted.
const MOVED_KEY: &[u8] = b"moved";

/// A partition, and the epoch in which it started filling.
pub type Move = (u32, u64);

/// Copies partitions to this node, and tracks the progress.
pub struct PartitionCopier {
    puller: Arc<Puller>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    synced: BTreeSet<Move>,
    copying: BTreeSet<Move>,
    /// The moves that have received nothing new since an attempt failed, with the time of the last failure.
    stalled: BTreeMap<Move, Instant>,
    /// Since when the node has been copying without a pause, and the total size of the partitions that it has synced since.
    busy_period: Option<(Instant, u64)>,
    /// The epoch of a rebalance's target, and the bytes per second that were last synced for it.
    rate: (Option<u64>, u64),
    /// The member that each group waits for, keyed by the group's first partition.
    waiting_for: BTreeMap<u32, MemberIndex>,
    /// When data last arrived, a group last completed, or copying started.
    progress_at: Option<Instant>,
    /// Bytes and items received in the latest rebalance.
    moved: Moved,
    /// Bytes received since the process started.
    moved_since_start: u64,
    last_error: Option<String>,
}

/// The progress of copying, for the node's status.
#[derive(Clone, Debug, Default)]
pub struct CopyProgress {
    /// Moves that are complete.
    pub synced: BTreeSet<Move>,
    /// Number of partitions that are being copied or are queued.
    pub copying: usize,
    /// The partitions that have received nothing new since an attempt failed.
    pub stalled: Vec<u32>,
    /// The rate at which partitions were last synced in this rebalance. It includes data that this node already
    /// had. Until a rate has been measured, it is `SLOW_START_BYTES_PER_SECOND` under pressure, and otherwise
    /// zero.
    pub synced_bytes_per_second: u64,
    /// Bytes and items received in the latest rebalance.
    pub moved: Moved,
    /// Bytes received by moves since the process started.
    pub moved_since_start: u64,
    /// The error of the last failed attempt, or `None` once everything is copied.
    pub last_error: Option<String>,
}

/// Partitions that are pulled together.
struct Group {
    /// The ring as it was when the group was formed.
    installed: Arc<InstalledRing>,
    moves: Vec<Move>,
    sources: Sources,
}

/// The members to pull a partition from.
#[derive(PartialEq, Eq)]
struct Sources {
    /// The old list without this node. Its members are tried in order, until `pulls_needed` pulls have succeeded.
    replicas: Vec<MemberIndex>,
    pulls_needed: usize,
    /// Number of replicas that must recover the partition's transactions.
    recoveries_needed: usize,
    /// Additional members, which must all be pulled from. Empty unless so many old replicas have lost their data that a write may be
    /// missing from all the remaining ones.
    extra: Vec<MemberIndex>,
}

impl PartitionCopier {
    /// Loads the counters that were persisted before a restart.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn open(puller: Arc<Puller>) -> Result<Arc<Self>, EngineError> {
        let moved = decode_moved(puller.replica.engine().get(Keyspace::Meta, MOVED_KEY)?);
        Ok(Arc::new(Self { puller, state: Mutex::new(State { moved, ..State::default() }) }))
    }

    /// Counts the partitions that this node has copied, but does not serve yet.
    #[must_use]
    pub fn copied_partitions(&self) -> u32 {
        let assigned = self.assigned_moves();
        u32::try_from(assigned.intersection(&self.state.lock().synced).count()).unwrap_or(u32::MAX)
    }

    /// Returns the current progress.
    #[must_use]
    pub fn progress(&self) -> CopyProgress {
        let assigned = self.assigned_moves();
        let target = self.puller.ring.with_current(target_epoch).flatten();
        let state = self.state.lock();
        let copying = assigned.difference(&state.synced).count();
        let assumed_rate =
            if self.puller.replica.pacer.is_under_pressure() { SLOW_START_BYTES_PER_SECOND } else { 0 };
        CopyProgress {
            synced: state.synced.clone(),
            copying,
            stalled: state.stalled.keys().map(|(partition, _)| *partition).collect(),
            synced_bytes_per_second: if target.is_some() && state.rate.0 == target {
                state.rate.1
            } else {
                assumed_rate
            },
            moved: state.moved,
            moved_since_start: state.moved_since_start,
            last_error: state.last_error.clone().filter(|_| copying > 0).or_else(|| self.describe_stall(&state)),
        }
    }

    /// If copying has stalled, returns a message that names the member from which data is awaited.
    fn describe_stall(&self, state: &State) -> Option<String> {
        let (partition, source) = state.waiting_for.first_key_value()?;
        let idle = state.progress_at.map(|at| at.elapsed()).filter(|idle| *idle > STALL_THRESHOLD)?;
        let installed = self.puller.ring.load()?;
        let name = &installed.view.member(*source)?.name;
        Some(format!("partition {partition}: no data received from {name} for {} s", idle.as_secs()))
    }

    /// Watches the ring and copies the partitions that it assigns to this node, until the node stops.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut epochs = self.puller.ring.watch();
            let mut groups = JoinSet::new();
            // If this task has been restarted, the groups of its previous run were aborted.
            self.state.lock().copying.clear();
            self.state.lock().waiting_for.clear();
            loop {
                let groups_max = if self.puller.replica.pacer.is_under_pressure() {
                    GROUPS_MAX_UNDER_PRESSURE
                } else {
                    GROUPS_MAX
                };
                while groups.len() < groups_max
                    && let Some(group) = self.next_group()
                {
                    groups.spawn(self.clone().copy_group(group));
                }
                tokio::select! {
                    changed = epochs.changed() => if changed.is_err() { return },
                    Some(copied) = groups.join_next() => {
                        if let Err(Ok(panic)) = copied.map_err(JoinError::try_into_panic) {
                            std::panic::resume_unwind(panic);
                        }
                    }
                }
            }
        })
    }

    /// Returns the moves that the current ring assigns to this node.
    fn assigned_moves(&self) -> BTreeSet<Move> {
        let Some(installed) = self.puller.ring.load() else { return BTreeSet::new() };
        let Some(me) = installed.me else { return BTreeSet::new() };
        let partitions = (0u32..).zip(&installed.view.ring().partitions);
        let to_sync = partitions.filter(|(_, placement)| placement.must_sync(me));
        to_sync.map(|(partition, placement)| (partition, placement.epoch)).collect()
    }

    /// Returns the next group to copy, if any moves have not started yet. Also forgets completed moves that the ring no longer
    /// assigns.
    fn next_group(&self) -> Option<Group> {
        let installed = self.puller.ring.load()?;
        let assigned = self.assigned_moves();
        let mut state = self.state.lock();
        state.synced.retain(|done| assigned.contains(done));
        state.stalled.retain(|stalled, _| assigned.contains(stalled));
        let mut unstarted: Vec<&Move> = assigned
            .iter()
            .filter(|entry| !state.synced.contains(entry) && !state.copying.contains(entry))
            .collect();
        // Moves that keep failing must not starve the others.
        unstarted.sort_by_key(|entry| state.stalled.get(entry));
        let mut unstarted = unstarted.into_iter();
        let first = *unstarted.next()?;
        let sources = self.sources(&installed, first.0);
        let same_sources = unstarted.filter(|(partition, _)| self.sources(&installed, *partition) == sources);
        let mut moves: Vec<Move> =
            std::iter::once(first).chain(same_sources.copied()).take(GROUP_PARTITIONS_MAX).collect();
        // A pull needs its ranges in ascending order.
        moves.sort_unstable();
        if state.copying.is_empty() {
            state.progress_at = Some(Instant::now());
            state.busy_period = Some((Instant::now(), 0));
        }
        state.copying.extend(&moves);
        Some(Group { installed, moves, sources })
    }

    fn sources(&self, installed: &InstalledRing, partition: u32) -> Sources {
        let placement = installed.view.placement(partition);
        let mut replicas = placement.map(|placement| placement.preference.clone()).unwrap_or_default();
        let (_, w) = installed.view.ring().quorums.for_list(replicas.len());
        let gone = replicas.iter().filter(|&&source| installed.view.ring().is_gone(source)).count();
        // A plain write is stored on w replicas, and a transaction's write on a majority. The smaller number is what counts.
        let majority = replicas.len() / 2 + 1;
        let extra = if gone >= w.min(majority) { self.extra_sources(installed, placement) } else { Vec::new() };
        let mut pulls_needed = copy_sources_needed(replicas.len(), w.min(majority), gone);
        let recoveries_needed = copy_sources_needed(replicas.len(), majority, gone);
        if let Some(at) = replicas.iter().position(|&source| installed.me == Some(source)) {
            // This node is in the old list, so its own data counts as one source.
            replicas.remove(at);
            pulls_needed = pulls_needed.saturating_sub(1);
        }
        // Spread the load: different groups of partitions and different new members start with different sources.
        replicas.sort_unstable();
        let offset = partition as usize / GROUP_PARTITIONS_MAX + installed.me.map_or(0, |me| usize::from(me.0));
        let offset = offset % replicas.len().max(1);
        replicas.rotate_left(offset);
        // Try reachable members first.
        replicas.sort_by_key(|&source| !self.puller.peers.by_index(source).is_some_and(|peer| peer.is_up()));
        let recoveries_needed = recoveries_needed.min(replicas.len());
        Sources { replicas, pulls_needed, recoveries_needed, extra }
    }

    /// Returns the members outside the old list that may have copied a partition before its old replicas lost their data.
    ///
    /// The other members of the new list are included even if they are down, because reads must not use that list until all its
    /// members have the same data. A member that is in neither list may still have data from an abandoned move. Such a member is
    /// included only if it is available. Otherwise, it hands over its data when it returns.
    fn extra_sources(&self, installed: &InstalledRing, placement: Option<&Placement>) -> Vec<MemberIndex> {
        let is_available = |member: &Member| {
            let peer = self.puller.peers.by_incarnation(member.incarnation);
            peer.is_none_or(|peer| peer.is_up() || peer.is_connecting())
        };
        let Some(placement) = placement else { return Vec::new() };
        let is_source = |member: &&Member| {
            let is_other = installed.me != Some(member.index) && !placement.preference.contains(&member.index);
            is_other && !member.gone && (placement.contains(member.index) || is_available(member))
        };
        installed.view.ring().members.iter().filter(is_source).map(|member| member.index).collect()
    }

    async fn copy_group(self: Arc<Self>, group: Group) {
        let outcome = self.pull_from_enough(&group).await;
        if let Err(why) = &outcome {
            tracing::info!(%why, "copying partitions failed; retrying");
            self.state.lock().last_error = Some(why.clone());
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let mut state = self.state.lock();
        state.copying.retain(|entry| !group.moves.contains(entry));
        state.waiting_for.remove(&group.moves[0].0);
        if outcome.is_err() {
            let now = Instant::now();
            return state.stalled.extend(group.moves.into_iter().map(|failed| (failed, now)));
        }
        if let Some((since, bytes)) = &mut state.busy_period {
            let counters = &self.puller.replica.summary.counters;
            let count = group.installed.view.count();
            *bytes += group
                .moves
                .iter()
                .map(|(partition, _)| counters.of_partition(*partition, count).bytes)
                .sum::<u64>();
            state.rate = (target_epoch(&group.installed), (*bytes as f64 / since.elapsed().as_secs_f64()) as u64);
        }
        state.last_error = None;
        state.progress_at = Some(Instant::now());
        state.stalled.retain(|entry, _| !group.moves.contains(entry));
        state.synced.extend(group.moves);
    }

    async fn pull_from_enough(&self, group: &Group) -> Result<(), String> {
        let Group { installed, moves, sources: Sources { replicas, pulls_needed, recoveries_needed, extra } } =
            group;
        let first = moves[0].0;
        let partitions = moves.len();
        if *pulls_needed == 0 && !extra.is_empty() {
            tracing::error!(
                first,
                partitions,
                "all replicas lost their data; the partitions start with the data that other nodes copied earlier"
            );
        }
        let pull = |source| async move {
            self.state.lock().waiting_for.insert(first, source);
            // A span is a range of a partition's Merkle tree. These spans cover whole partitions.
            let spans =
                moves.iter().map(|(partition, _)| Span::of_partition(&installed.view, *partition)).collect();
            let pulled = self
                .puller
                .pull(&installed.view, spans, source, Purpose::Rebalancing, |pulled| {
                    self.record_pulled(moves, pulled)
                })
                .await;
            pulled.map_err(|error| format!("{}: {error}", installed.name(source)))
        };
        for (members, needed) in [(replicas, *pulls_needed), (extra, extra.len())] {
            request_from_enough(members, needed, pull).await.map_err(|why| format!("partition {first}: {why}"))?;
        }
        // The Paxos state of the hash slots is not copied. Instead, the old replicas make the last transaction of each slot known to
        // a quorum of the new list. Any `recoveries_needed` replicas overlap every majority of the old list.
        let recovered =
            request_from_enough(replicas, *recoveries_needed, |source| self.request_recovery(moves, source));
        recovered.await.map_err(|why| format!("transactions: {why}"))?;
        self.persist_moved().await.map_err(|error| format!("partition {first}: {error}"))
    }

    /// Asks `source` to recover each partition, as defined at [`RECOVERY_TIMEOUT`]. The reply `Stored` means success.
    async fn request_recovery(&self, moves: &[Move], source: MemberIndex) -> Result<(), String> {
        let peer = self.puller.peers.by_index(source).ok_or("a replica is not a peer of this node")?;
        for &(partition, placement_epoch) in moves {
            let no_key = Bytes::new();
            let response = peer.request(no_key, placement_epoch, Operation::RecoverPartition(partition));
            match tokio::time::timeout(RECOVERY_TIMEOUT, response).await {
                Ok(Ok(reply::Result::Stored(_))) => {}
                Ok(Ok(reply::Result::Failure(failure))) => return Err(failure.message),
                Ok(Ok(_)) => return Err(String::from("the replicas of a partition have changed")),
                Ok(Err(error)) => return Err(error.to_string()),
                Err(elapsed) => return Err(elapsed.to_string()),
            }
        }
        Ok(())
    }

    /// Adds pulled data to the counters. Resets `moved` first if the ring has a new `target`, which means a new rebalance.
    fn record_pulled(&self, moves: &[Move], pulled: Pulled) {
        let target = self.puller.ring.with_current(target_epoch).flatten();
        let mut state = self.state.lock();
        let target_epoch = target.unwrap_or(state.moved.target_epoch);
        if state.moved.target_epoch != target_epoch {
            state.moved = Moved { target_epoch, ..Moved::default() };
        }
        if pulled.new_items > 0 {
            state.stalled.retain(|entry, _| !moves.contains(entry));
        }
        state.moved.bytes += pulled.bytes;
        state.moved.items += pulled.items;
        state.moved_since_start += pulled.bytes;
        state.progress_at = Some(Instant::now());
    }

    /// Persists the counters, so that they survive a restart.
    async fn persist_moved(&self) -> Result<(), StorageError> {
        let moved = encode_moved(self.state.lock().moved);
        let reservation = self.puller.replica.committer().reserve_maintenance().await;
        self.puller.replica.committer().submit([moved], reservation).await
    }
}

/// Returns the epoch that identifies the current rebalance.
fn target_epoch(installed: &InstalledRing) -> Option<u64> {
    installed.view.ring().target.as_ref().map(|target| target.epoch)
}

/// Calls `request` for one replica after another, until `needed` calls have succeeded.
async fn request_from_enough<F: Future<Output = Result<(), String>>>(
    replicas: &[MemberIndex],
    needed: usize,
    request: impl Fn(MemberIndex) -> F,
) -> Result<(), String> {
    let mut succeeded = 0;
    let mut why = String::from("no replica was queried");
    for &source in replicas {
        if succeeded == needed {
            break;
        }
        match request(source).await {
            Ok(()) => succeeded += 1,
            Err(error) => why = error,
        }
    }
    if succeeded < needed {
        Err(format!("only {succeeded} of {needed} replicas could be queried; last error: {why}"))
    } else {
        Ok(())
    }
}

fn encode_moved(moved: Moved) -> Mutation {
    let numbers = [moved.target_epoch, moved.bytes, moved.items].map(u64::to_be_bytes).concat();
    Mutation::Put { space: Keyspace::Meta, key: Bytes::from_static(MOVED_KEY), value: numbers.into() }
}

fn decode_moved(stored: Option<Bytes>) -> Moved {
    let stored = stored.unwrap_or_default();
    let Ok(numbers) = <[[u8; 8]; 3]>::try_from(stored.as_chunks::<8>().0) else { return Moved::default() };
    let [target_epoch, bytes, items] = numbers.map(u64::from_be_bytes);
    Moved { target_epoch, bytes, items }
}
