//! Copies partitions to a new replica (*filling*). The node pulls each partition from enough replicas that every write quorum (w)
//! of the old list includes one of them, and then reports the partition as synced. When a list gets shorter, the remaining
//! members also pull.
//!
//! Progress is not persisted. A restarted node pulls again, which transfers only the data that still differs.

use super::pull::{Pulled, Puller};
use super::span::Span;
use crate::fault_injection;
use crate::ring_state::Installed;
use crate::storage::{Change, EngineError, Purpose, Space, StorageError};
use annulus_proto::v1::{Moved, reply, request::Operation};
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::quorum::holders_to_meet;
use dynamo::ring::{Member, Placement};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Maximum number of partitions with the same sources that are pulled as a group, and maximum number of concurrent groups.
const GROUP_PARTITIONS: usize = 16;
const GROUPS_MAX: usize = 8;
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// After this long without progress, the status names the member that copying waits for.
const STALLED: Duration = Duration::from_secs(5);
/// How long a replica may take to have the last transactions of a partition decided again.
const CONCLUDE_TIMEOUT: Duration = Duration::from_secs(20);
const MOVED_KEY: &[u8] = b"moved";

/// A partition, and the epoch in which it started filling.
pub type Move = (u32, u64);

/// Copies partitions to this node, and tracks the progress.
pub struct Filling {
    puller: Arc<Puller>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    synced: BTreeSet<Move>,
    copying: BTreeSet<Move>,
    /// The member that each group waits for, keyed by the group's first partition.
    asked: BTreeMap<u32, MemberIndex>,
    /// When data last arrived, a group last completed, or copying started.
    progress: Option<Instant>,
    /// The data moved for the latest rebalancing target.
    moved: Moved,
    moved_since_start: u64,
    last_error: Option<String>,
}

/// The progress of copying, for the node's status.
#[derive(Clone, Debug, Default)]
pub struct FillingView {
    /// Moves that are complete.
    pub synced: BTreeSet<Move>,
    /// Number of partitions that are being copied or are queued.
    pub copying: usize,
    /// The data moved for the latest rebalancing target.
    pub moved: Moved,
    /// Bytes received by moves since the process started.
    pub moved_since_start: u64,
    /// The error of the last failed attempt, or `None` once everything is copied.
    pub last_error: Option<String>,
}

/// Partitions that are pulled together.
struct Group {
    installed: Arc<Installed>,
    moves: Vec<Move>,
    sources: Sources,
}

/// The members to pull from, in order, until `need` of them have succeeded.
#[derive(PartialEq, Eq)]
struct Sources {
    holders: Vec<MemberIndex>,
    need: usize,
    /// Number of replicas that must conclude the partition's transactions.
    remembering: usize,
    /// Other members, which must all be pulled from. They are used when so many replicas have lost their data that the rest may
    /// lack writes, or none is left.
    others: Vec<MemberIndex>,
}

impl Filling {
    /// Loads the counters that were persisted before a restart.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn open(puller: Arc<Puller>) -> Result<Arc<Self>, EngineError> {
        let moved = read_moved(puller.replica.engine().get(Space::Meta, MOVED_KEY)?);
        Ok(Arc::new(Self { puller, state: Mutex::new(State { moved, ..State::default() }) }))
    }

    /// Returns the current progress.
    #[must_use]
    pub fn view(&self) -> FillingView {
        let wanted = self.wanted();
        let state = self.state.lock();
        let copying = wanted.difference(&state.synced).count();
        FillingView {
            synced: state.synced.clone(),
            copying,
            moved: state.moved,
            moved_since_start: state.moved_since_start,
            last_error: state.last_error.clone().filter(|_| copying > 0).or_else(|| self.stalled(&state)),
        }
    }

    /// Describes which member copying waits for, if it has stalled.
    fn stalled(&self, state: &State) -> Option<String> {
        let (partition, holder) = state.asked.first_key_value()?;
        let silent = state.progress.map(|progress| progress.elapsed()).filter(|silent| *silent > STALLED)?;
        let installed = self.puller.ring.load()?;
        let name = &installed.view.member(*holder)?.name;
        Some(format!("partition {partition}: no data received from {name} for {} s", silent.as_secs()))
    }

    /// Watches the ring and copies the partitions that it assigns to this node, until the node stops.
    pub async fn run(self: Arc<Self>) {
        let mut epochs = self.puller.ring.watch();
        let mut groups = JoinSet::new();
        loop {
            while groups.len() < GROUPS_MAX
                && let Some(group) = self.next_group()
            {
                groups.spawn(self.clone().copy(group));
            }
            tokio::select! {
                changed = epochs.changed() => if changed.is_err() { return },
                Some(_) = groups.join_next() => {}
            }
        }
    }

    /// Returns the moves that the current ring assigns to this node.
    fn wanted(&self) -> BTreeSet<Move> {
        let Some(installed) = self.puller.ring.load() else { return BTreeSet::new() };
        let Some(me) = installed.me else { return BTreeSet::new() };
        let partitions = (0u32..).zip(&installed.view.ring().partitions);
        let to_sync = partitions.filter(|(_, placement)| placement.is_to_sync(me));
        to_sync.map(|(partition, placement)| (partition, placement.epoch)).collect()
    }

    /// Returns the next group to copy, if any moves have not started yet. Also forgets completed moves that the ring no longer
    /// assigns.
    fn next_group(&self) -> Option<Group> {
        let (installed, wanted) = (self.puller.ring.load()?, self.wanted());
        let mut state = self.state.lock();
        state.synced.retain(|done| wanted.contains(done));
        let mut left = wanted.iter().filter(|one| !state.synced.contains(one) && !state.copying.contains(one));
        let first = *left.next()?;
        let sources = self.sources(&installed, first.0);
        let others = left.filter(|(partition, _)| self.sources(&installed, *partition) == sources);
        let moves: Vec<Move> = std::iter::once(first).chain(others.copied()).take(GROUP_PARTITIONS).collect();
        if state.copying.is_empty() {
            state.progress = Some(Instant::now());
        }
        state.copying.extend(&moves);
        Some(Group { installed, moves, sources })
    }

    fn sources(&self, installed: &Installed, partition: u32) -> Sources {
        let placement = installed.view.placement(partition);
        let mut holders = placement.map(|placement| placement.preference.clone()).unwrap_or_default();
        let w = installed.view.ring().quorums.of_list(holders.len()).1;
        let gone = holders.iter().filter(|&&holder| installed.view.ring().is_gone(holder)).count();
        // A transaction's writes are on a majority, regardless of w.
        let majority = holders.len() / 2 + 1;
        let others = if gone >= w.min(majority) { self.others(installed, placement) } else { Vec::new() };
        let mut need = holders_to_meet(holders.len(), w.min(majority), gone);
        let remembering = holders_to_meet(holders.len(), majority, gone);
        if let Some(at) = holders.iter().position(|&holder| installed.me == Some(holder)) {
            // This node is in the old list, so its own data counts as one source.
            holders.remove(at);
            need = need.saturating_sub(1);
        } else if fault_injection::is("synced-after-too-few") {
            need = need.min(1);
        }
        // Spread the load: different groups of partitions and different new members start with different sources.
        holders.sort_unstable();
        let turn = partition as usize / GROUP_PARTITIONS + installed.me.map_or(0, |me| usize::from(me.0));
        let turn = turn % holders.len().max(1);
        holders.rotate_left(turn);
        holders.sort_by_key(|&holder| !self.puller.peers.by_index(holder).is_some_and(|peer| peer.is_up()));
        let remembering = remembering.min(holders.len());
        Sources { holders, need, remembering, others }
    }

    /// Returns the members that may have copied a partition before its replicas were lost: the other new replicas, and members
    /// that an abandoned move may have made replicas. All new replicas are included, because reads must not use the new list
    /// until all its members have the same data. Any other member that is down hands over its data when it returns.
    fn others(&self, installed: &Installed, placement: Option<&Placement>) -> Vec<MemberIndex> {
        let is_near = |member: &Member| {
            let peer = self.puller.peers.by_incarnation(member.incarnation);
            peer.is_none_or(|peer| peer.is_up() || peer.is_expected())
        };
        let Some(placement) = placement else { return Vec::new() };
        let is_asked = |member: &&Member| {
            let is_other = installed.me != Some(member.index) && !placement.preference.contains(&member.index);
            is_other && !member.gone && (placement.names(member.index) || is_near(member))
        };
        installed.view.ring().members.iter().filter(is_asked).map(|member| member.index).collect()
    }

    async fn copy(self: Arc<Self>, group: Group) {
        let outcome = self.pull_from_enough(&group).await;
        if let Err(why) = &outcome {
            tracing::info!(%why, "copying partitions failed; retrying");
            self.state.lock().last_error = Some(why.clone());
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        let mut state = self.state.lock();
        state.copying.retain(|one| !group.moves.contains(one));
        state.asked.remove(&group.moves[0].0);
        if outcome.is_ok() {
            state.last_error = None;
            state.progress = Some(Instant::now());
            state.synced.extend(group.moves);
        }
    }

    async fn pull_from_enough(&self, group: &Group) -> Result<(), String> {
        let Group { installed, moves, sources: Sources { holders, need, remembering, others } } = group;
        let (first, partitions) = (moves[0].0, moves.len());
        if *need == 0 && !others.is_empty() {
            tracing::error!(
                first,
                partitions,
                "all replicas lost their data; the partitions start with the data that other nodes copied earlier"
            );
        }
        let pull = |holder| async move {
            self.state.lock().asked.insert(first, holder);
            let spans =
                moves.iter().map(|(partition, _)| Span::of_partition(&installed.view, *partition)).collect();
            let pulled = self
                .puller
                .pull(&installed.view, spans, holder, Purpose::Rebalancing, |pulled| self.arrived(pulled))
                .await;
            pulled.map_err(|error| format!("{}: {error}", installed.name(holder)))
        };
        for (members, need) in [(holders, *need), (others, others.len())] {
            ask_enough(members, need, pull).await.map_err(|why| format!("partition {first}: {why}"))?;
        }
        // Transaction records are not copied. Instead, the old replicas ensure that a quorum of the new list also knows the last
        // transaction of each hash slot. Enough of them are asked that every quorum includes one.
        let concluded = ask_enough(holders, *remembering, |holder| self.ask_to_conclude(moves, holder));
        concluded.await.map_err(|why| format!("transactions: {why}"))?;
        self.keep_moved().await.map_err(|error| format!("partition {first}: {error}"))
    }

    async fn ask_to_conclude(&self, moves: &[Move], holder: MemberIndex) -> Result<(), String> {
        let peer = self.puller.peers.by_index(holder).ok_or("a replica is not a peer of this node")?;
        for &(partition, placement_epoch) in moves {
            let asked = peer.request(Bytes::new(), placement_epoch, Operation::Conclude(partition));
            match tokio::time::timeout(CONCLUDE_TIMEOUT, asked).await {
                Ok(Ok(reply::Result::Stored(_))) => {}
                Ok(Ok(reply::Result::Failure(failure))) => return Err(failure.message),
                Ok(Ok(_)) => return Err(String::from("the replicas of a partition have changed")),
                Ok(Err(error)) => return Err(error.to_string()),
                Err(elapsed) => return Err(elapsed.to_string()),
            }
        }
        Ok(())
    }

    /// Adds pulled data to the counters for the current rebalancing target.
    fn arrived(&self, pulled: Pulled) {
        let installed = self.puller.ring.load();
        let target = installed.as_ref().and_then(|installed| installed.view.ring().target.as_ref());
        let mut state = self.state.lock();
        let target_epoch = target.map_or(state.moved.target_epoch, |target| target.epoch);
        if state.moved.target_epoch != target_epoch {
            state.moved = Moved { target_epoch, ..Moved::default() };
        }
        state.moved.bytes += pulled.bytes;
        state.moved.items += pulled.items;
        state.moved_since_start += pulled.bytes;
        state.progress = Some(Instant::now());
    }

    /// Persists the counters, so that they survive a restart.
    async fn keep_moved(&self) -> Result<(), StorageError> {
        let moved = put_moved(self.state.lock().moved);
        let reservation = self.puller.replica.committer().reserve_control().await;
        self.puller.replica.committer().submit([moved], reservation).await
    }
}

/// Calls `ask` for one replica after another, until `need` calls have succeeded.
async fn ask_enough<F: Future<Output = Result<(), String>>>(
    holders: &[MemberIndex],
    need: usize,
    ask: impl Fn(MemberIndex) -> F,
) -> Result<(), String> {
    let (mut met, mut why) = (0, String::from("no replica was queried"));
    for &holder in holders {
        if met == need {
            break;
        }
        match ask(holder).await {
            Ok(()) => met += 1,
            Err(error) => why = error,
        }
    }
    if met < need {
        Err(format!("only {met} of {need} replicas could be queried; last error: {why}"))
    } else {
        Ok(())
    }
}

fn put_moved(moved: Moved) -> Change {
    let numbers = [moved.target_epoch, moved.bytes, moved.items].map(u64::to_be_bytes).concat();
    Change::Put { space: Space::Meta, key: Bytes::from_static(MOVED_KEY), value: numbers.into() }
}

fn read_moved(kept: Option<Bytes>) -> Moved {
    let kept = kept.unwrap_or_default();
    let Ok(numbers) = <[[u8; 8]; 3]>::try_from(kept.as_chunks::<8>().0) else { return Moved::default() };
    let [target_epoch, bytes, items] = numbers.map(u64::from_be_bytes);
    Moved { target_epoch, bytes, items }
}
