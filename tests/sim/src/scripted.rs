//! Scripted scenarios replace the random clients and faults of a run. Each sets up a situation that random faults reach too
//! rarely, and the usual checkers judge the result.
//!
//! Anti-entropy is off and hints are delivered late, so neither can restore a copy that a ring change has lost.
//!
//! A partition moves from an old to a new preference *list* in two phases. While it is *filling*, the new replicas copy its data
//! and the old list serves reads. While it is *retiring*, the new list serves reads, and writes still go to both lists.
//!
//! In a transaction across hash slots, a slot prepares by storing its writes as an *intent*, and the leader of the home slot (the
//! *home node*) decides the outcome. A backup's *cut* is the set of snapshots that it takes on all nodes.

use crate::archive::ArchiveRun;
use crate::check;
use crate::client::Client;
use crate::history::{Kind, Outcome};
use crate::links::{CLIENTS, Effect, FaultId, OPERATOR, hosts_below};
use crate::scenario::Scenario;
use crate::shared::{Phase, Shared};
use crate::{subscribers, trace};
use annulus_node::config::Limits;
use annulus_replication::replica::storage_key;
use annulus_replication::ring_state::RING_KEY;
use annulus_replication::storage::{Engine, Keyspace, Mutation};
use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Context, Object, Payload, Value};
use dynamo::ring::{MemberState, Phase as MovePhase, Quorums, Ring, from_json};
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The first four nodes.
const A: usize = 0;
const B: usize = 1;
const C: usize = 2;
const D: usize = 3;
/// IDs by which scripted scenarios add and remove network faults. Random faults use low numbers.
pub(crate) const NETWORK_PARTITION: FaultId = FaultId::MAX;
const OPERATOR_HELD: FaultId = FaultId::MAX - 1;
pub(crate) const SLOW_LINKS: FaultId = FaultId::MAX - 2;
/// Enough keys for every partition to have some.
const FEW_KEYS: usize = 64;
/// Enough keys that copying a partition takes several requests.
const MANY_KEYS: usize = 400;
/// Maximum wait for a condition.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for the nodes to finish all work that their current ring requires.
pub(crate) const SETTLE_TIME: Duration = Duration::from_secs(3);
/// For requests that carry no causal context from an earlier read.
const NO_CONTEXT: Option<Context> = None;

/// A script for the clients and the faults of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, clap::ValueEnum)]
pub enum ScriptedScenario {
    /// Three nodes join while one replica lacks all writes.
    StaleReplica,
    /// Three nodes join while one replica lacks all writes, and a commit of copied data fails at each new node.
    FailedCommitDuringCopy,
    /// Writes arrive after a new node has copied its partitions, and one old replica misses them.
    WriteDuringCopy,
    /// Old lists retire slowly while one of their replicas lacks all writes.
    RetiringList,
    /// Two of three old replicas do not learn that new lists serve, and clients read from them.
    OldListMissesRingChange,
    /// A remaining node and a leaving node each have the only copy of a key that belongs to other nodes.
    StrayCopies,
    /// A node returns on its old volume after its keys were deleted and their tombstones collected.
    ReturningVolume,
    /// A coordinator loses power after sending a write and before syncing it, and then writes the key again.
    WriteLostByCoordinator,
    /// A client writes with a context from before its key was deleted and collected.
    ContextFromBeforeGc,
    /// A forwarded write reaches one disk, and is retried at a replica that has a later write.
    SupersededWrite,
    /// Keys expire while a node is down, one of them only by a wrong clock, and one only on a stale replica.
    ExpiryDuringOutage,
    /// A node that publishes messages crashes twice: first when all nodes have its messages, and then while one
    /// node lacks them.
    CrashOfPublisher,
    /// Half of the disks are full, so commands with several keys fail for some of them.
    PartialWrites,
    /// A continuous archive runs during the seed's random faults.
    ArchiveRandomFaults,
    /// The only logs that list a write are lost or unreachable.
    ArchiveLostLogs,
    /// The only reachable copy of a write is a hint.
    ArchiveHints,
    /// Three nodes join and leave, with and without an archiver.
    ArchiveScaling,
    /// A replica that misses transactions takes its snapshots late.
    ArchiveLateSnapshots,
    /// Clients write one key after another, while the nodes take their snapshots at different times.
    ArchiveCausality,
    /// The archiver's clock is behind or ahead.
    ArchiveWrongClock,
    /// Restores and a standby are interrupted for a short or a long time.
    ArchiveAbandonedRestore,
    /// Tombstones are collected before they are archived, and a write overlaps a flush.
    ArchiveDeletions,
    /// Transactions with different home slots lock the same slots in opposite orders.
    OppositeLockOrder,
    /// A script reads a key that it has not declared, and of which its home node has a stale copy.
    StaleUndeclaredKey,
    /// A participant loses its lock between two rounds of reads.
    LostLock,
    /// A transaction aborts after some of its slots have prepared.
    AbortedIntent,
    /// A home node is cut off when only its own disk has the commit.
    LostCommit,
    /// The replicas of a home slot accept a commit, and their leader does not learn that.
    UnacknowledgedCommit,
    /// A leader with a read lease lacks its own intent, and does not learn of the commit.
    LeaderWithoutIntent,
    /// Two slots each have an intent whose home is the other slot.
    MutuallyDependentIntents,
    /// An intent stays undecided while its home slot has many new ballots.
    LongUndecidedIntent,
    /// Transactions commit between the steps of a backup's cut.
    CommitsDuringBackup,
}

impl ScriptedScenario {
    /// Returns the parameters of the run. The seed determines the keys' ring positions, latencies, clock rates and the order of
    /// processes.
    #[must_use]
    pub fn scenario(self, seed: u64) -> Scenario {
        let nodes = match self {
            Self::StrayCopies | Self::ReturningVolume | Self::SupersededWrite | Self::ExpiryDuringOutage => 4,
            // Six nodes allow two disjoint preference lists.
            Self::PartialWrites => 6,
            _ if self.is_about_transactions() => 6,
            _ => 3,
        };
        let scenario = Scenario {
            scripted: Some(self),
            nodes,
            quorums: Quorums { sloppy: false, ..Quorums::default() },
            tick: Duration::from_millis(5),
            latency_max: Duration::from_millis(3),
            commit_time: Duration::from_millis(if self == Self::WriteLostByCoordinator { 200 } else { 3 }),
            read_time_max: Duration::ZERO,
            anti_entropy_interval: Duration::from_secs(3600),
            hint_delivery_interval: Duration::from_secs(30),
            gc_interval: Duration::from_millis(500),
            reconcile_interval: Duration::from_millis(250),
            copy_bytes_per_second: 8 << 10,
            deletes_volumes: false,
            cuts_power_after_copy: false,
            checks_freshness: false,
            one_fault_at_a_time: false,
            targets_intents: false,
            faults: Vec::new(),
            ..Scenario::with_unguarded_clocks(seed)
        };
        if (Self::ArchiveRandomFaults..=Self::ArchiveDeletions).contains(&self) {
            return Scenario { is_archived: true, ..crate::archive::adapt(self, scenario) };
        }
        if !self.is_about_transactions() {
            return scenario;
        }
        let Limits { request_timeout, replica_timeout, .. } = Limits::default();
        let replica_timeout =
            if self == Self::LongUndecidedIntent { replica_timeout / 5 } else { replica_timeout };
        Scenario { request_timeout, replica_timeout, client_timeout: request_timeout * 2, ..scenario }
    }

    /// Whether the scripted scenario is implemented in `transactions/scripted.rs`. Such scenarios are the last variants of the enum.
    fn is_about_transactions(self) -> bool {
        self >= Self::OppositeLockOrder
    }

    /// Runs the scripted scenario, and ends its faults.
    ///
    /// # Errors
    /// Fails if the intended situation did not arise.
    pub async fn run(self, shared: &Arc<Shared>) -> Result<()> {
        // A client's number, here 0, only selects its stream of random numbers.
        let mut harness = Harness { shared: shared.clone(), client: Client::new(shared, 0) };
        sleep(SETTLE_TIME).await;
        match self {
            Self::StaleReplica => harness.stale_replica().await,
            Self::FailedCommitDuringCopy => harness.failed_commit_during_copy().await,
            Self::WriteDuringCopy => harness.write_during_copy().await,
            Self::RetiringList => harness.retiring_list().await,
            Self::OldListMissesRingChange => harness.old_list_misses_ring_change().await,
            Self::StrayCopies => harness.stray_copies().await,
            Self::ReturningVolume => harness.returning_volume().await,
            Self::WriteLostByCoordinator => harness.write_lost_by_coordinator().await,
            Self::ContextFromBeforeGc => harness.context_from_before_gc().await,
            Self::SupersededWrite => harness.superseded_write().await,
            Self::ExpiryDuringOutage => harness.expiry_during_outage().await,
            Self::CrashOfPublisher => harness.crash_of_publisher().await,
            Self::PartialWrites => harness.partial_writes().await,
            Self::ArchiveRandomFaults => ArchiveRun::check(&harness, ArchiveRun::random_faults).await,
            Self::ArchiveLostLogs => ArchiveRun::check(&harness, ArchiveRun::lost_logs).await,
            Self::ArchiveHints => ArchiveRun::check(&harness, ArchiveRun::hints).await,
            Self::ArchiveScaling => ArchiveRun::check(&harness, ArchiveRun::scaling).await,
            Self::ArchiveLateSnapshots => ArchiveRun::check(&harness, ArchiveRun::late_snapshots).await,
            Self::ArchiveCausality => ArchiveRun::check(&harness, ArchiveRun::causality).await,
            Self::ArchiveWrongClock => ArchiveRun::check(&harness, ArchiveRun::wrong_clock).await,
            Self::ArchiveAbandonedRestore => ArchiveRun::check(&harness, ArchiveRun::abandoned_restore).await,
            Self::ArchiveDeletions => ArchiveRun::check(&harness, ArchiveRun::deletions).await,
            Self::OppositeLockOrder => harness.opposite_lock_order().await,
            Self::StaleUndeclaredKey => harness.stale_undeclared_key().await,
            Self::LostLock => harness.lost_lock().await,
            Self::AbortedIntent => harness.aborted_intent().await,
            Self::LostCommit => harness.lost_commit().await,
            Self::UnacknowledgedCommit => harness.unacknowledged_commit().await,
            Self::LeaderWithoutIntent => harness.leader_without_intent().await,
            Self::MutuallyDependentIntents => harness.mutually_dependent_intents().await,
            Self::LongUndecidedIntent => harness.long_undecided_intent().await,
            Self::CommitsDuringBackup => harness.commits_during_backup().await,
        }?;
        harness.remove_fault(NETWORK_PARTITION);
        harness.remove_fault(OPERATOR_HELD);
        shared.enter_phase(Phase::Healing);
        Ok(())
    }
}

/// The cluster in which a scripted scenario runs.
pub(crate) struct Harness {
    pub(crate) shared: Arc<Shared>,
    client: Client,
}

/// The scripted scenarios.
impl Harness {
    async fn crash_of_publisher(&self) -> Result<()> {
        /// Long enough for a node to give up on a sender twice.
        const OBSERVATION_TIME: Duration = Duration::from_secs(40);
        subscribers::start(&self.shared);
        for (creditors, bystanders) in [(&[][..], &[B, C][..]), (&[B], &[C])] {
            self.partition(&[A], creditors);
            sleep(SETTLE_TIME * 2).await;
            self.power_cycle(A).await?;
            self.remove_fault(NETWORK_PARTITION);
            sleep(OBSERVATION_TIME).await;
            subscribers::check_undisturbed(&self.shared, bystanders);
        }
        Ok(())
    }

    async fn stale_replica(&mut self) -> Result<()> {
        self.write_without_c(MANY_KEYS).await?;
        // Each of the three new nodes starts copying from a different replica.
        self.scale_to(6);
        self.wait_until_rebalanced(6).await
    }

    async fn failed_commit_during_copy(&mut self) -> Result<()> {
        self.write_without_c(MANY_KEYS).await?;
        self.scale_to(6);
        let mut empty_nodes = vec![D, D + 1, D + 2];
        let (commits, is_written_anyway) = (1, false);
        self.wait_until("each new node has copied some keys", || {
            for node in empty_nodes.extract_if(.., |node| self.object_count(*node) > 0) {
                self.shared.volume(node).disk.fail_commits(commits, is_written_anyway);
            }
            empty_nodes.is_empty()
        })
        .await?;
        self.wait_until_rebalanced(6).await
    }

    async fn write_during_copy(&mut self) -> Result<()> {
        self.scale_to(4);
        self.hold_operator_at(|ring| has_partition_in(ring, MovePhase::Filling)).await?;
        sleep(SETTLE_TIME).await;
        self.write_without_c(FEW_KEYS).await?;
        self.remove_fault(OPERATOR_HELD);
        self.wait_until_rebalanced(4).await
    }

    async fn retiring_list(&mut self) -> Result<()> {
        self.write_without_c(FEW_KEYS).await?;
        self.scale_to(4);
        self.hold_operator_at(|ring| {
            has_partition_in(ring, MovePhase::Retiring) && !has_partition_in(ring, MovePhase::Filling)
        })
        .await?;
        sleep(SETTLE_TIME).await;
        check::lists_hold_writes(&self.shared);
        Ok(())
    }

    async fn old_list_misses_ring_change(&mut self) -> Result<()> {
        self.scale_to(6);
        self.hold_operator_at(|ring| has_partition_in(ring, MovePhase::Filling)).await?;
        sleep(SETTLE_TIME).await;
        // The hosts that are numbered below `CLIENTS` are the nodes and the operator.
        let others: Vec<usize> = hosts_below(CLIENTS).into_iter().filter(|host| ![B, C].contains(host)).collect();
        self.partition(&[B, C], &others);
        self.remove_fault(OPERATOR_HELD);
        self.wait_until("new lists serve", || {
            self.ring_matches(|ring| has_partition_in(ring, MovePhase::Retiring))
        })
        .await?;
        sleep(SETTLE_TIME * 2).await;
        // D cannot reach B and C, so a write at D fails as long as it needs a quorum of the old list. If D does acknowledge the
        // write, the read at B must see it.
        let shared = &self.shared;
        join_all(keys(FEW_KEYS).map(async |key| {
            let mut client = Client::new(shared, 0);
            client.request(D, Kind::Overwrite, &key, NO_CONTEXT).await;
            client.request(B, Kind::Get, &key, NO_CONTEXT).await;
        }))
        .await;
        Ok(())
    }

    async fn stray_copies(&mut self) -> Result<()> {
        let key_on_remaining_node = self.add_stray_copy(A).await?;
        self.wait_until("the stray copy is dropped", || self.object_count(A) == 0).await?;
        self.check_replicated(&key_on_remaining_node);
        self.scale_to(3);
        self.hold_operator_at(|ring| ring.members.iter().any(|member| member.state == MemberState::Leaving))
            .await?;
        let key_on_leaving_node = self.add_stray_copy(D).await?;
        self.remove_fault(OPERATOR_HELD);
        self.wait_until_rebalanced(3).await?;
        self.check_replicated(&key_on_leaving_node);
        Ok(())
    }

    async fn returning_volume(&mut self) -> Result<()> {
        for key in keys(FEW_KEYS) {
            self.write(A, Kind::Overwrite, &key, NO_CONTEXT).await?;
        }
        self.scale_to(3);
        self.wait_until_rebalanced(3).await?;
        self.delete_and_collect(FEW_KEYS).await?;
        self.scale_to(4);
        self.wait_until_rebalanced(4).await
    }

    async fn write_lost_by_coordinator(&mut self) -> Result<()> {
        let key = key(0);
        self.write(A, Kind::Overwrite, &key, NO_CONTEXT).await?;
        sleep(SETTLE_TIME).await;
        let mut client = Client::new(&self.shared, 1);
        let power_loss = async {
            sleep(self.shared.scenario.commit_time / 2).await;
            self.power_cycle(A).await
        };
        tokio::join!(client.request(A, Kind::Overwrite, &key, NO_CONTEXT), power_loss).1?;
        let copies = check::replica_copies(&self.shared, &key);
        ensure!(copies.iter().any(|(_, copy)| *copy != copies[0].1), "the coordinator has not lost the write");
        // Use a new client, because the old client's connection broke in the power loss.
        self.client = Client::new(&self.shared, 2);
        self.write(A, Kind::Overwrite, &key, NO_CONTEXT).await
    }

    async fn context_from_before_gc(&mut self) -> Result<()> {
        let key = key(0);
        self.write(A, Kind::Overwrite, &key, NO_CONTEXT).await?;
        let old_context = self.context_of(&key).await?;
        self.write(A, Kind::Overwrite, &key, NO_CONTEXT).await?;
        self.delete_and_collect(1).await?;
        self.write(B, Kind::Put, &key, Some(old_context)).await?;
        sleep(SETTLE_TIME).await;
        self.write(A, Kind::Overwrite, &key, NO_CONTEXT).await
    }

    async fn superseded_write(&mut self) -> Result<()> {
        let key = key(0);
        let list: Vec<usize> = check::replica_copies(&self.shared, &key).iter().map(|(node, _)| *node).collect();
        let forwarder = [A, B, C, D].into_iter().find(|node| !list.contains(node)).context("all are replicas")?;
        // The first replica coordinates the write, but cannot replicate it.
        self.partition(&list[..1], &list[1..]);
        let mut client = Client::new(&self.shared, 1);
        let later_write = async {
            self.wait_until("the coordinator has the write", || self.object_count(list[0]) > 0).await?;
            self.write(list[1], Kind::Overwrite, &key, NO_CONTEXT).await?;
            let later_copies = check::replica_copies(&self.shared, &key).split_off(1);
            self.power_cycle(list[0]).await.map(|()| later_copies)
        };
        let (outcome, later_copies) =
            tokio::join!(client.request(forwarder, Kind::Overwrite, &key, NO_CONTEXT), later_write);
        ensure!(outcome == Outcome::Written, "the retried write was not acknowledged: {outcome:?}");
        ensure!(later_copies? == check::replica_copies(&self.shared, &key)[1..], "the write was not superseded");
        Ok(())
    }
}

/// Steps that the scripted scenarios share.
impl Harness {
    async fn write(&mut self, node: usize, kind: Kind, key: &Bytes, sent_context: Option<Context>) -> Result<()> {
        let outcome = self.client.request(node, kind, key, sent_context).await;
        ensure!(outcome == Outcome::Written, "{kind:?} of {key:?} at n-{node}: {outcome:?}");
        Ok(())
    }

    async fn context_of(&mut self, key: &Bytes) -> Result<Context> {
        match self.client.request(A, Kind::Get, key, NO_CONTEXT).await {
            Outcome::Read { context: Some(context), .. } => Ok(context),
            outcome => bail!("read of {key:?}: {outcome:?}"),
        }
    }

    /// Partitions C from A and B for the rest of the scenario, and writes keys that C misses.
    async fn write_without_c(&mut self, count: usize) -> Result<()> {
        self.partition(&[C], &[A, B]);
        for key in keys(count) {
            self.write(A, Kind::Overwrite, &key, NO_CONTEXT).await?;
        }
        ensure!(self.object_count(C) == 0, "n-{C} has received writes");
        Ok(())
    }

    /// Deletes the first `count` keys, and waits until their tombstones have been garbage-collected.
    async fn delete_and_collect(&mut self, count: usize) -> Result<()> {
        for key in keys(count) {
            let context = self.context_of(&key).await?;
            self.write(A, Kind::Delete, &key, Some(context)).await?;
        }
        self.wait_until("tombstones are collected", || [A, B, C].iter().all(|&node| self.object_count(node) == 0))
            .await
    }

    /// Stores a key on the disk of a node that is not among its replicas, and restarts the node so that it finds the key.
    async fn add_stray_copy(&self, node: usize) -> Result<Bytes> {
        let (view, volume) = (self.shared.view().context("no ring")?, self.shared.volume(node));
        let member = view.ring().member_by_incarnation(volume.incarnation).context("no member")?.index;
        let belongs_elsewhere = |key: &Bytes| {
            view.placement(view.partition(view.token(key))).is_some_and(|placement| !placement.contains(member))
        };
        let mut candidates = (0..MANY_KEYS).map(|number| Bytes::from(format!("stray-{node}-{number}")));
        let key = candidates.find(belongs_elsewhere).context("the node is in every list")?;
        let timestamp = Hlc::from_wall(self.shared.wall_ms(node));
        let value =
            Value { timestamp, expires_at_ms: None, payload: Payload::Bytes(key.clone()), is_overwrite: false };
        let value = Object::default().overwrite(Actor { incarnation: 1, birth: 1 }, value).encode();
        let copy = Mutation::Put { space: Keyspace::Data, key: storage_key(view.token(&key), &key), value };
        // The node's checkpoint of its object counts does not include the copy. Remove the checkpoint's header, so that the node
        // scans its disk when it restarts.
        let remove_header = Mutation::Remove { space: Keyspace::Meta, key: Bytes::from_static(b"sums") };
        volume.disk.commit(&[copy, remove_header])?;
        self.power_cycle(node).await?;
        Ok(key)
    }

    fn check_replicated(&self, key: &Bytes) {
        let copies = check::replica_copies(&self.shared, key).iter().filter(|(_, copy)| copy.is_some()).count();
        if copies < usize::from(self.shared.scenario.quorums.w) {
            self.shared.report_violation(
                "dropped-data-has-other-copies",
                format!("{key:?} was dropped, but only {copies} replicas have it"),
            );
        }
    }

    async fn power_cycle(&self, node: usize) -> Result<()> {
        let starts = || self.shared.pods.lock()[node].starts;
        let before = starts();
        self.shared.pending_power_losses.lock().insert(node);
        self.wait_until("the node has restarted", || starts() > before).await?;
        sleep(SETTLE_TIME).await;
        Ok(())
    }

    pub(crate) fn scale_to(&self, nodes: u32) {
        self.shared.desired.lock().replicas = nodes;
    }

    pub(crate) fn partition(&self, left: &[usize], right: &[usize]) {
        self.shared.network.lock().links.add_between(NETWORK_PARTITION, Effect::Cut, left, right);
    }

    /// Waits until all nodes have a ring that meets the condition, and then prevents the operator from publishing the next one.
    async fn hold_operator_at(&self, condition: impl Fn(&Ring) -> bool) -> Result<()> {
        let has_ring = |node: usize| {
            let stored = self.shared.volume(node).disk.synced(Keyspace::Meta, RING_KEY);
            stored.and_then(|json| from_json(&json).ok()).is_some_and(|ring| ring.epoch == self.shared.epoch())
        };
        let nodes = || self.shared.processes.lock().count as usize;
        self.wait_until("all nodes have the ring", || self.ring_matches(&condition) && (0..nodes()).all(has_ring))
            .await?;
        // Delay the operator's messages to all nodes until the fault is removed.
        self.shared.network.lock().links.add_one_way(
            OPERATOR_HELD,
            Effect::Hold,
            &[OPERATOR],
            &hosts_below(OPERATOR),
        );
        Ok(())
    }

    pub(crate) fn remove_fault(&self, fault: FaultId) {
        self.shared.network.lock().remove_fault(fault);
    }

    pub(crate) async fn wait_until_rebalanced(&self, nodes: usize) -> Result<()> {
        // A ring has a `target` only during a rebalance.
        let is_done = |ring: &Ring| ring.members.len() == nodes && ring.target.is_none();
        let running = || self.shared.pods.lock().iter().filter(|pod| pod.should_run).count();
        self.wait_until("the ring is rebalanced", || self.ring_matches(is_done) && running() == nodes).await
    }

    pub(crate) async fn wait_until(&self, message: &str, mut is_met: impl FnMut() -> bool) -> Result<()> {
        let deadline = trace::now() + WAIT_TIMEOUT;
        // On a timeout, `settled` describes the operator's remaining work, if any.
        while !is_met() {
            ensure!(
                trace::now() < deadline,
                "not within {WAIT_TIMEOUT:?}: {message}; {:?}",
                self.shared.settled.lock()
            );
            sleep(self.shared.scenario.tick).await;
        }
        self.shared.trace.log(|| message.to_owned());
        Ok(())
    }

    fn ring_matches(&self, condition: impl Fn(&Ring) -> bool) -> bool {
        self.shared.processes.lock().ring.as_deref().is_some_and(condition)
    }

    pub(crate) fn object_count(&self, node: usize) -> usize {
        self.shared.pods.lock()[node].volume.as_ref().map_or(0, |volume| volume.disk.synced_len(Keyspace::Data))
    }
}

fn has_partition_in(ring: &Ring, phase: MovePhase) -> bool {
    ring.partitions
        .iter()
        .any(|placement| placement.pending.as_ref().is_some_and(|pending| pending.phase == phase))
}

fn key(number: usize) -> Bytes {
    Bytes::from(format!("k{number}"))
}

fn keys(count: usize) -> impl Iterator<Item = Bytes> {
    (0..count).map(key)
}
