//! A consistent *cut* of a cluster: one snapshot on each node. Together, the snapshots contain each transaction completely or not at
//! all.
//!
//! A transaction across hash slots records its commit in one of them, the *home slot*. Before the commit, a majority of the replicas
//! of every other slot must accept that slot's writes as an *intent*. A cut is taken in three steps:
//!
//! 1. **Pause.** Each node rejects new intents for at most a second, and waits until the intents that it has accepted are decided.
//! 2. **Take.** Each paused node takes a snapshot of all its data.
//! 3. **Confirm.** Each node ends its pause, and confirms that the pause was uninterrupted.
//!
//! No such transaction can commit between two snapshots. The steps need a read quorum of each partition, and a read quorum overlaps
//! every majority. So each intent of a committed transaction was accepted by a node that paused. If the node accepted the intent
//! before its pause, the transaction was decided before the first snapshot. If it accepted the intent after its pause, the
//! transaction committed after the last snapshot.
//!
//! A cut should also be *causally consistent*: if it contains a write, it contains every write that was acknowledged before that one
//! was sent. Clients pass no token from one write to the next, so some acknowledgements have to wait. After its snapshot, each node
//! acknowledges no write until `Confirm` arrives, or until a short time limit expires. This is its *hold*.
//!
//! Suppose that all snapshots were taken before any hold ended. A write in the cut was sent before the last snapshot. A write that was
//! acknowledged before then has a quorum, which includes a node in the cut. That node cannot have acknowledged it during the hold, so its
//! snapshot has the write. Nodes whose snapshots may have been later are left out. If too few remain, even after a retry, the cut is used
//! anyway, and is not marked as causal.

use crate::Error;
use crate::cluster::{Cluster, SnapshotStep, StepReply};
use crate::reader::{POLL_INTERVAL, Reader, no_ring_error};
use crate::snapshots::{Cut, Members, STRAGGLER_TIMEOUT, Snapshots, gather_within};
use annulus_redis::dataset::merge_flush_times;
use dynamo::preference::MemberIndex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Maximum number of attempts to take a cut.
const ATTEMPTS_MAX: u32 = 10;
/// Interval between attempts, in which the transactions that the pause has delayed can run.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between renewals of the snapshots. Nodes drop snapshots that are neither read nor renewed.
const RENEW_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of holds for one cut.
pub(crate) const HOLDS_MAX: u32 = 3;
/// Interval between those holds, in which the delayed writes complete.
const HOLD_INTERVAL: Duration = Duration::from_millis(100);
/// How far a node may lag behind the others in a cut with holds. Writes wait for it meanwhile.
const HOLD_STRAGGLER_TIMEOUT: Duration = Duration::from_millis(60);

/// The message for a backup that completed without a cut.
pub(crate) const NO_CUT_WARNING: &str = "the backup is not a point-in-time snapshot, because the nodes could not take or retain snapshots: concurrent cross-slot transactions may be partial, and moved data may be missing";

/// The message for a backup or a recovery point whose cut is not causally consistent.
pub(crate) const NOT_CAUSAL_WARNING: &str =
    "the data may include a write without one that was acknowledged just before it, because nodes were slow";

/// How to take a cut.
pub(crate) struct Plan<'a, F> {
    pub(crate) cluster: &'a dyn Cluster,
    pub(crate) participants: &'a Members,
    /// The steps that pause a node, and that take its snapshot.
    pub(crate) steps: [SnapshotStep; 2],
    /// How often the nodes may be asked to hold writes.
    pub(crate) holds_max: u32,
    /// Whether the snapshots of these members suffice.
    pub(crate) is_enough: F,
}

/// The members that have confirmed their snapshots, each with its reply to `Take` and the time at which that arrived.
pub(crate) type Taken = BTreeMap<MemberIndex, (StepReply, Instant)>;

/// Takes a cut. Returns `None` if the nodes respond but cannot take one, for example because their disks are full.
///
/// # Errors
/// Fails if too few nodes respond for too long.
pub(crate) async fn take(reader: &Reader) -> Result<Option<Snapshots>, Error> {
    for attempt in 0..ATTEMPTS_MAX {
        if attempt > 0 {
            sleep(RETRY_INTERVAL).await;
        }
        let (planned, members) = wait_for_members(reader).await?;
        let plan = Plan {
            cluster: &*reader.cluster,
            participants: &members,
            steps: [SnapshotStep::Pause, SnapshotStep::Take],
            holds_max: HOLDS_MAX,
            is_enough: |members: &Members| planned.has_read_quorums(members),
        };
        if let Some((snapshots, taken)) = plan.execute(&planned).await {
            let mut snapshots = allow_for_late_hints(snapshots, &members_of(&taken));
            taken
                .values()
                .for_each(|(reply, _)| merge_flush_times(&mut snapshots.cut.flushed_until, &reply.flushed_until));
            if !snapshots.cut.is_causal {
                tracing::warn!("{NOT_CAUSAL_WARNING}");
            }
            return Ok(Some(snapshots));
        }
    }
    Ok(None)
}

/// Allows for hints that a member outside a causal cut may have stored since it was polled. The backup assumes
/// that such a member holds hints for any other, and so reads more replicas. If `members` are too few for that,
/// the cut is marked as not causal instead.
fn allow_for_late_hints(mut snapshots: Snapshots, members: &Members) -> Snapshots {
    let mut cautious = snapshots.clone();
    for member in snapshots.view.ring().members.iter().filter(|member| !members.contains(&member.index)) {
        cautious.cut.hints.forget(member.incarnation);
    }
    snapshots.cut.is_causal &= cautious.has_read_quorums(members);
    if snapshots.cut.is_causal { cautious } else { snapshots }
}

/// Renews the snapshots of an earlier cut. Returns `None` if too few nodes still have them, or if the ring of the cut's epoch is no
/// longer available.
///
/// # Errors
/// Fails if too few nodes respond for too long.
pub(crate) async fn resume(reader: &Reader, cut: &Cut) -> Result<Option<Snapshots>, Error> {
    let (current, _) = wait_for_members(reader).await?;
    // The cut needs the ring of its own epoch. If the reader is already using the cut, the reader still has that ring.
    let view = reader.snapshots().map_or(current.view, |snapshots| snapshots.view);
    let snapshots = Snapshots { cut: cut.clone(), view };
    let is_intact = snapshots.view.epoch() == cut.epoch
        && snapshots.has_read_quorums(&snapshots.request_all(&*reader.cluster, SnapshotStep::Renew).await);
    if !is_intact {
        snapshots.release(&*reader.cluster).await;
    }
    Ok(is_intact.then_some(snapshots))
}

/// Runs `work`, and periodically renews the backup's snapshots meanwhile.
pub(crate) async fn renew_during<T>(reader: &Reader, work: impl Future<Output = T>) -> T {
    let renew = async {
        loop {
            sleep(RENEW_INTERVAL).await;
            if let Some(snapshots) = reader.snapshots() {
                snapshots.request_all(&*reader.cluster, SnapshotStep::Renew).await;
            }
        }
    };
    tokio::select! {
        done = work => done,
        never = renew => never,
    }
}

/// Waits until a read quorum of each partition responds. Returns the ID and ring for a new cut, whose snapshots do not exist yet,
/// and the members that responded.
async fn wait_for_members(reader: &Reader) -> Result<(Snapshots, Members), Error> {
    let deadline = Instant::now() + reader.wait_max;
    loop {
        let view = reader.cluster.ring().ok_or_else(no_ring_error)?;
        let members: Members = reader.poll_members(&view).await.into_keys().collect();
        // Polling the members may have installed a newer ring.
        let view = reader.cluster.ring().unwrap_or(view);
        // `hints` records for which members hints are pending. The snapshots of those members may lack the hinted writes.
        let snapshots = Snapshots::new(view, reader.hints());
        if snapshots.has_read_quorums(&members) {
            return Ok((snapshots, members));
        }
        if Instant::now() >= deadline {
            let unresponsive = snapshots
                .view
                .ring()
                .members
                .iter()
                .filter(|member| !member.gone && !members.contains(&member.index));
            let names: Vec<&str> = unresponsive.map(|member| member.name.as_str()).collect();
            return Err(Error::Cluster(format!(
                "too few replicas can be read; no response from: {}",
                names.join(", ")
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

impl<F: Fn(&Members) -> bool> Plan<'_, F> {
    /// Executes the three steps, with the ring and the hints of `planned`. Returns `None` if too few members take part.
    pub(crate) async fn execute(&self, planned: &Snapshots) -> Option<(Snapshots, Taken)> {
        let [pause, take] = self.steps;
        let mut holds = 0;
        loop {
            let mut snapshots = Snapshots::new(planned.view.clone(), planned.cut.hints.clone());
            let paused = self.request(&snapshots, self.participants, pause, self.holds_max > 0).await;
            let may_hold = self.holds_max > 0;
            let sent = Instant::now();
            let paused = members_of(&paused);
            let mut taken = Taken::new();
            if (self.is_enough)(&paused) {
                taken = self.request(&snapshots, &paused, take, may_hold).await;
            }
            holds += 1;
            if let Some(members) = self.causal_members(&snapshots, &taken, sent).filter(|_| may_hold) {
                taken.retain(|member, _| members.contains(member));
                snapshots.cut.is_causal = true;
            } else if may_hold && holds < self.holds_max && (self.is_enough)(&members_of(&taken)) {
                tokio::join!(self.release(&snapshots, self.participants), sleep(HOLD_INTERVAL));
                continue;
            }
            return self.confirm(&snapshots, taken).await.map(|taken| (snapshots, taken));
        }
    }

    async fn request(
        &self,
        snapshots: &Snapshots,
        members: &Members,
        step: SnapshotStep,
        may_hold: bool,
    ) -> Taken {
        let request = |member| async move {
            Some((snapshots.request(self.cluster, member, step, may_hold).await?, Instant::now()))
        };
        // The shorter limit also applies to the pause, so that a node that is always slow never prolongs a hold.
        let timeout = if may_hold { HOLD_STRAGGLER_TIMEOUT } else { STRAGGLER_TIMEOUT };
        gather_within(timeout, members, request, |replies| (self.is_enough)(&members_of(replies))).await
    }

    /// Returns the members that form a causal cut: all their snapshots were taken before any of their holds
    /// expired. Returns `None` if too few members qualify. `sent` is when the snapshots were requested.
    fn causal_members(&self, snapshots: &Snapshots, taken: &Taken, sent: Instant) -> Option<Members> {
        // A hint that was stored after the cut was planned stands for an acknowledged write that its target may lack.
        let targets = taken.values().flat_map(|(reply, _)| &reply.hint_targets);
        let new_targets = targets.filter(|&&target| !snapshots.cut.hints.has_target(target));
        let new_targets = new_targets.filter_map(|&target| snapshots.view.ring().member_by_incarnation(target));
        let mut members = &members_of(taken) - &new_targets.map(|member| member.index).collect();
        while (self.is_enough)(&members) {
            let last = *members.iter().max_by_key(|member| taken[*member].1)?;
            let held = members.iter().map(|member| taken[member].0.held).min()?;
            // The rates of two clocks may differ by 5%.
            if taken[&last].1 < sent + held - held / 20 {
                return Some(members);
            }
            members.remove(&last);
        }
        None
    }

    /// Has the members with a snapshot confirm it, and releases all others, so that they need not wait for their pause to expire.
    async fn confirm(&self, snapshots: &Snapshots, mut taken: Taken) -> Option<Taken> {
        let members = Some(members_of(&taken)).filter(&self.is_enough).unwrap_or_default();
        let others = self.participants - &members;
        let (confirmed, ()) = tokio::join!(
            snapshots.request_until(self.cluster, &members, SnapshotStep::Confirm, &self.is_enough),
            self.release(snapshots, &others)
        );
        if !(self.is_enough)(&confirmed) {
            tracing::warn!("too few nodes took part in the snapshot");
            self.release(snapshots, &members).await;
            return None;
        }
        self.release(snapshots, &(&members - &confirmed)).await;
        taken.retain(|member, _| confirmed.contains(member));
        Some(taken)
    }

    async fn release(&self, snapshots: &Snapshots, members: &Members) {
        snapshots.request_until(self.cluster, members, SnapshotStep::Release, |_| true).await;
    }
}

fn members_of(replies: &Taken) -> Members {
    replies.keys().copied().collect()
}
