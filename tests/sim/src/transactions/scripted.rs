//! Scripted scenarios in which a transaction over several hash slots is interrupted at one exact step.
//!
//! The transactions are Lua scripts that append to and read Redis lists. The *home slot* decides the transaction. The leaders of the
//! other slots are *participants*. Each prepares by proposing an *intent*: a batch that stays undecided until the outcome is known. A
//! *cut* is a backup's consistent set of snapshots, one on each node.
//!
//! A scenario watches the disks to track a transaction's progress. It first delays the leader's messages, so that they are still in
//! flight when the leader's own disk has the batch. The scenario can then drop those messages.

use super::client::{append, key, read};
use super::{Client, Form, Outcome, Step};
use crate::host::{PEER_PORT, name};
use crate::links::{CLIENTS, Effect, OPERATOR, hosts_below};
use crate::scripted::{Harness, NETWORK_PARTITION, SLOW_LINKS};
use crate::{sockets, trace};
use annulus_proto::uuid_bytes;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_proto::v1::snapshot_request::Step as CutStep;
use annulus_proto::v1::{ExportRequest, SlotRange, SnapshotRequest};
use annulus_replication::net;
use annulus_replication::storage::Keyspace;
use anyhow::{Context as _, Result, ensure};
use dynamo::token::slot;
use dynamo::transaction::Record;
use futures::future::{join_all, try_join_all};
use std::time::Duration;
use tokio::join;
use tokio::time::sleep;
use tonic::transport::Channel;

// The indexes of four Redis lists, each in a different hash slot. `HOME` and `HOME_2` are stored on the same three nodes, and
// `REMOTE` and `REMOTE_2` on three other nodes. The slot of `HOME` is usually the transaction's home slot.
const HOME: usize = 1;
const HOME_2: usize = 4;
const REMOTE: usize = 2;
const REMOTE_2: usize = 3;

/// A message delay that is long enough to intercept the message, but does not make a lock request time out.
const LINK_DELAY: Duration = ms(40);
/// Time for nodes to detect a fault, or its end.
const SETTLE_TIME: Duration = ms(1500);
/// Maximum number of key groups that [`Fixture::new`] tries in its search for lists on suitable nodes.
const GROUPS_MAX: u64 = 1_000_000;

/// A new group of keys that no earlier transaction has used, and the nodes that store its lists.
#[derive(Clone, Copy)]
struct Fixture<'a> {
    harness: &'a Harness,
    /// The number of the group, which is part of its key names.
    group: u64,
    /// The replicas of [`HOME`] and [`HOME_2`], the leader first.
    home: [usize; 3],
    /// The replicas of [`REMOTE`] and [`REMOTE_2`], the leader first.
    remote: [usize; 3],
}

impl Harness {
    /// Transactions with different home slots lock the same slots in opposite orders.
    pub(crate) async fn opposite_lock_order(&self) -> Result<()> {
        let fixture = Fixture::with_ballots(self).await?;
        let run_client = async |node: usize| {
            let mut lists = [HOME, REMOTE, HOME_2, REMOTE_2];
            lists.rotate_left(node);
            for _ in 0..10 {
                fixture.commit_within(ms(1000), node, &lists.map(append)).await;
            }
        };
        join_all((0..4).map(run_client)).await;
        Ok(())
    }

    /// A script reads a key that it has not declared, on a node that has missed the last write of that key.
    pub(crate) async fn stale_undeclared_key(&self) -> Result<()> {
        let fixture @ Fixture { home, .. } = Fixture::with_ballots(self).await?;
        fixture.crash(home[0]).await;
        sleep(SETTLE_TIME).await;
        fixture.commit(home[1], &[append(HOME_2)]).await?;
        fixture.heal().await;
        fixture.commit(home[0], &[append(HOME), read(HOME_2)]).await
    }

    /// A participant loses its lock between two rounds of reads. A script locks and reads its declared keys in a first round, and
    /// its other keys in a later round.
    pub(crate) async fn lost_lock(&self) -> Result<()> {
        // The leader of `REMOTE` crashes between the rounds. The second round goes to that node if it restarts, and otherwise to
        // its successor.
        for restarts in [true, false] {
            let fixture @ Fixture { home, remote, .. } = Fixture::with_ballots(self).await?;
            // Prolong the first round, which ends only when the home slot has been read. With a longer delay, peers would
            // disconnect.
            fixture.slow_down(&home, &home, ms(450));
            let concurrent_write = async {
                sleep(ms(60)).await;
                fixture.crash(remote[0]).await;
                if restarts {
                    fixture.start(remote[0]);
                }
                fixture.commit(remote[1], &[append(REMOTE), append(REMOTE_2)]).await?;
                // Wait until the replies of the first round are in flight.
                sleep(ms(500)).await;
                self.remove_fault(SLOW_LINKS);
                anyhow::Ok(())
            };
            let reads = [HOME, REMOTE, REMOTE_2].map(read);
            let (outcome, write_result) = join!(fixture.send_two_key_script(home[0], &reads), concurrent_write);
            write_result?;
            ensure!(outcome == Outcome::Committed, "the read-only script did not commit");
            fixture.heal().await;
        }
        Ok(())
    }

    /// A transaction aborts after a participant has accepted its intent.
    pub(crate) async fn aborted_intent(&self) -> Result<()> {
        // A participant fails after preparing. The next transaction of the home slot commits before that intent is resolved.
        for lists in [&[HOME, REMOTE][..], &[HOME, HOME_2, REMOTE]] {
            let fixture @ Fixture { home, remote, .. } = Fixture::with_ballots(self).await?;
            fixture.slow_down(&remote[..1], &home, LINK_DELAY);
            let interrupt = async {
                fixture.wait_until_undecided(remote[1], REMOTE).await?;
                fixture.crash(remote[0]).await;
                fixture.commit(home[0], &[append(HOME), append(HOME_2)]).await
            };
            let steps: Vec<Step> = lists.iter().copied().map(append).collect();
            join!(fixture.send_script(home[0], &steps), interrupt).1?;
            fixture.heal().await;
        }
        // A replica is down while its intent is aborted. The first message that the replica receives after its restart refers to
        // the batch that replaced the intent.
        let fixture @ Fixture { home, remote, .. } = Fixture::with_ballots(self).await?;
        fixture.slow_down(&remote[..1], &home, LINK_DELAY);
        let interrupt = async {
            fixture.wait_until_undecided(remote[2], REMOTE).await?;
            join!(fixture.crash(home[0]), fixture.crash(remote[2]));
            self.wait_until("the intent is aborted", || !fixture.is_undecided(remote[0], REMOTE)).await
        };
        let steps = [append(HOME), append(REMOTE)];
        join!(fixture.send_script(home[0], &steps), interrupt).1?;
        // Let the nodes detect the crashes. Until then, their requests would wait for the crashed nodes.
        sleep(SETTLE_TIME).await;
        fixture.start(remote[2]);
        sleep(SETTLE_TIME).await;
        ensure!(fixture.is_undecided(remote[2], REMOTE), "the replica has resolved its intent by itself");
        fixture.commit(remote[0], &[read(REMOTE)]).await?;
        fixture.send(remote[2], Form::Command, &[read(REMOTE)]).await;
        fixture.heal().await;
        Ok(())
    }

    /// The home slot's leader is isolated when only its own disk has the commit.
    pub(crate) async fn lost_commit(&self) -> Result<()> {
        for step in [append(REMOTE), read(REMOTE)] {
            let fixture @ Fixture { home, remote, .. } = Fixture::with_ballots(self).await?;
            fixture.slow_down(&home[..1], &home, LINK_DELAY);
            let interrupt = async {
                fixture.wait_until_undecided(home[0], HOME).await?;
                self.partition(&home[..1], &all_nodes());
                fixture.commit_within(SETTLE_TIME * 2, remote[0], &[append(REMOTE)]).await;
                fixture.send(home[1], Form::Command, &[read(HOME)]).await;
                fixture.heal().await;
                anyhow::Ok(())
            };
            let steps = [append(HOME), step];
            join!(fixture.send_two_key_script(home[0], &steps), interrupt).1?;
        }
        Ok(())
    }

    /// The replicas of the home slot accept a commit, but their replies to the leader are lost.
    pub(crate) async fn unacknowledged_commit(&self) -> Result<()> {
        let fixture @ Fixture { home, .. } = Fixture::with_ballots(self).await?;
        fixture.slow_down(&home[..1], &home, LINK_DELAY);
        let interrupt = async {
            fixture.wait_until_undecided(home[0], HOME).await?;
            fixture.drop_messages(&home, &home[..1]);
            sleep(SETTLE_TIME).await;
            fixture.heal().await;
            anyhow::Ok(())
        };
        let steps = [append(HOME), append(REMOTE)];
        join!(fixture.send_two_key_script(home[0], &steps), interrupt).1
    }

    /// A participant's leader serves reads under a read lease, although it has refused the intent and does not learn of the commit.
    pub(crate) async fn leader_without_intent(&self) -> Result<()> {
        let fixture @ Fixture { home, remote, .. } = Fixture::new(self)?;
        let mut leader = fixture.connect(remote[0]).await?;
        fixture.slow_down(&home[..1], &all_nodes(), LINK_DELAY);
        let read_by_lease = async {
            for _ in 0..30 {
                fixture.send(remote[0], Form::Command, &[read(REMOTE)]).await;
                sleep(ms(20)).await;
            }
        };
        let write = async {
            sleep(ms(400)).await;
            fixture.send_two_key_script(home[0], &[append(HOME), append(REMOTE)]).await
        };
        let interrupt = async {
            self.wait_until("the slot is locked", || fixture.paxos_record(remote[0], REMOTE) != Record::default())
                .await?;
            // A node that pauses for a backup refuses intents.
            leader.snapshot(fixture.cut_request(remote[0], CutStep::Pause)).await?;
            fixture.wait_until_undecided(home[0], HOME).await?;
            ensure!(!fixture.is_undecided(remote[0], REMOTE), "the leader should have refused the intent");
            fixture.drop_messages(&home[..1], &remote);
            anyhow::Ok(())
        };
        join!(read_by_lease, write, interrupt).2?;
        fixture.heal().await;
        Ok(())
    }

    /// Two slots each have an intent whose home slot is the other slot.
    pub(crate) async fn mutually_dependent_intents(&self) -> Result<()> {
        // Both leaders regain a quorum at the same time, and each asks the other for the outcome of its intent.
        let fixture @ Fixture { home, remote, .. } = Fixture::with_mutually_dependent_intents(self).await?;
        join!(fixture.crash(home[1]), fixture.crash(home[2]));
        sleep(SETTLE_TIME).await;
        fixture.slow_down(&home, &remote, ms(300));
        fixture.slow_down(&remote, &home, ms(300));
        fixture.start(home[2]);
        fixture.start(remote[2]);
        let write = async |node, list| fixture.commit_within(ms(4000), node, &[append(list)]).await;
        join!(write(home[0], HOME), write(remote[0], REMOTE));
        fixture.heal().await;
        // The leader of `REMOTE` reports that the newer transaction has aborted, and crashes before it has resolved its own intent.
        // Then `remote[1]` restarts. Its disk still has the commit of that aborted transaction.
        let fixture @ Fixture { remote, .. } = Fixture::with_only_older_intent(self).await?;
        fixture.crash(remote[0]).await;
        fixture.start(remote[1]);
        fixture.commit_within(ms(6000), remote[1], &[append(REMOTE)]).await;
        fixture.heal().await;
        Ok(())
    }

    /// An intent stays undecided while its home slot goes through many new ballots.
    pub(crate) async fn long_undecided_intent(&self) -> Result<()> {
        let fixture @ Fixture { home, remote, .. } = Fixture::with_ballots(self).await?;
        fixture.slow_down(&home[..1], &home, LINK_DELAY);
        let interrupt = async {
            fixture.wait_until_undecided(home[0], HOME).await?;
            self.partition(&home[..1], &remote);
            // Make round trips between the replicas of `REMOTE` too slow for a new ballot, but fast enough for garbage collection.
            fixture.slow_down(&remote, &remote, ms(250));
            anyhow::Ok(())
        };
        let steps = [append(HOME), append(REMOTE)];
        join!(fixture.send_two_key_script(home[0], &steps), interrupt).1?;
        // Each restart of the home slot's leader starts a new ballot, which adds an entry to the version vectors of the keys that it
        // writes. Repeat until the vectors exceed their limit, and then wait for them to be pruned.
        // The slow links may have made another replica the leader, so all replicas restart.
        for _ in 0..=crate::host::VECTOR_ENTRIES_MAX {
            for node in home {
                fixture.crash(node).await;
            }
            self.remove_fault(NETWORK_PARTITION);
            for node in home {
                fixture.start(node);
            }
            sleep(SETTLE_TIME).await;
            fixture.commit(home[0], &[append(HOME), append(HOME_2)]).await?;
        }
        sleep(ms(annulus_replication::replica::PRUNE_INTERVAL_MS * 2)).await;
        ensure!(remote.iter().all(|&node| fixture.is_undecided(node, REMOTE)), "the intent was resolved early");
        fixture.heal().await;
        Ok(())
    }

    /// Transactions commit between the steps of a backup's cut.
    pub(crate) async fn commits_during_backup(&self) -> Result<()> {
        let steps = [append(HOME), append(REMOTE)];
        // A transaction is prepared before the nodes pause for the cut.
        let fixture @ Fixture { home, remote, .. } = Fixture::new(self)?;
        fixture.slow_down(&remote, &home, LINK_DELAY);
        let cut = async {
            fixture.wait_until_undecided(remote[0], REMOTE).await?;
            self.shared.network.lock().links.add_one_way(NETWORK_PARTITION, Effect::Hold, &remote, &home);
            let release = async {
                sleep(ms(300)).await;
                self.remove_fault(NETWORK_PARTITION);
            };
            join!(fixture.take_cut(Duration::ZERO), release).0
        };
        let (committed, cut) = join!(fixture.commit(home[0], &steps), cut);
        committed.and(cut)?;
        fixture.heal().await;
        // A transaction arrives during the pause.
        let fixture = Fixture::new(self)?;
        let write = async {
            sleep(ms(200)).await;
            fixture.commit(fixture.home[0], &steps).await
        };
        let (committed, cut) = join!(write, fixture.take_cut(ms(500)));
        committed.and(cut)?;
        // The pause of the `remote` nodes expires, and a transaction commits before the `home` nodes take their snapshots. Either
        // `Confirm` must fail, or the cut must be consistent.
        let fixture @ Fixture { home, remote, .. } = Fixture::new(self)?;
        fixture.cut_step(&remote, CutStep::Pause).await?;
        sleep(ms(700)).await;
        fixture.cut_step(&home, CutStep::Pause).await?;
        fixture.cut_step(&remote, CutStep::Take).await?;
        fixture.commit(home[0], &steps).await?;
        fixture.cut_step(&home, CutStep::Take).await?;
        match fixture.cut_step(&[home, remote].concat(), CutStep::Confirm).await {
            Ok(()) => fixture.check_cut().await,
            Err(_) => Ok(()),
        }
    }
}

/// Initial states for the scripted scenarios.
impl<'a> Fixture<'a> {
    fn new(harness: &'a Harness) -> Result<Self> {
        let (shared, view) = (&harness.shared, harness.shared.view().context("no ring")?);
        let first_unused = shared.transactions.lock().last().map_or(0, |last| last.group + 1);
        let try_group = |group| {
            let [home_slot, home_2_slot, remote_slot, remote_2_slot] =
                [HOME, HOME_2, REMOTE, REMOTE_2].map(|list| slot_of(harness, group, list));
            let replicas = |slot| -> Option<[usize; 3]> {
                shared.replicas_of(&view, slot).into_iter().collect::<Option<Vec<_>>>()?.try_into().ok()
            };
            let (home, remote) = (replicas(home_slot)?, replicas(remote_slot)?);
            let are_disjoint = !home.iter().any(|node| remote.contains(node));
            // The order matters: if a script declares two keys, the lower of their slots becomes the home slot.
            let are_ordered = home_slot < remote_slot && remote_slot < remote_2_slot;
            let is_placed = are_disjoint && are_ordered && home_slot != home_2_slot;
            let fixture = Self { harness, group, home, remote };
            (is_placed && replicas(home_2_slot)? == home && replicas(remote_2_slot)? == remote).then_some(fixture)
        };
        (first_unused..first_unused + GROUPS_MAX)
            .find_map(try_group)
            .context("the ring has no two disjoint preference lists")
    }

    /// Returns a fixture in which each slot has an established ballot, and all its replicas have the same data.
    async fn with_ballots(harness: &'a Harness) -> Result<Self> {
        let fixture = Self::new(harness)?;
        fixture.commit(fixture.home[0], &[HOME, HOME_2, REMOTE, REMOTE_2].map(append)).await?;
        sleep(ms(100)).await;
        Ok(fixture)
    }

    /// Returns a fixture with two undecided transactions:
    ///
    /// * The older one has its home in the slot of [`HOME`]. `remote[0]` has its intent, and is the only `remote` node that is up.
    /// * The newer one has its home in the slot of [`REMOTE`]. All `home` nodes have its intent, and `remote[1]` has its commit.
    async fn with_mutually_dependent_intents(harness: &'a Harness) -> Result<Self> {
        let fixture @ Self { home, remote, .. } = Self::with_ballots(harness).await?;
        fixture.slow_down(&remote, &remote, ms(30));
        let crash_leaders = async {
            fixture.wait_until_undecided(remote[0], REMOTE).await?;
            join!(fixture.crash(remote[0]), fixture.crash(home[0]));
            anyhow::Ok(())
        };
        let steps = [append(HOME), append(REMOTE)];
        join!(fixture.send_script(home[0], &steps), crash_leaders).1?;
        fixture.start(home[0]);
        sleep(SETTLE_TIME).await;
        let crash_successors = async {
            fixture.wait_until_undecided(remote[1], REMOTE).await?;
            join!(fixture.crash(remote[1]), fixture.crash(remote[2]));
            anyhow::Ok(())
        };
        let steps = [REMOTE, REMOTE_2, HOME].map(append);
        join!(fixture.send_two_key_script(remote[1], &steps), crash_successors).1?;
        harness.remove_fault(SLOW_LINKS);
        fixture.start(remote[0]);
        sleep(SETTLE_TIME).await;
        // Only an intent has a commit condition.
        let has_intent = |node, list| fixture.paxos_record(node, list).condition().is_some();
        ensure!(has_intent(home[0], HOME) && has_intent(remote[0], REMOTE), "expected an intent in each slot");
        ensure!(!fixture.is_undecided(remote[2], REMOTE), "the third replica has an undecided batch");
        Ok(fixture)
    }

    /// Creates mutually dependent intents, and resolves the one in [`HOME`].
    async fn with_only_older_intent(harness: &'a Harness) -> Result<Self> {
        let fixture @ Self { home, remote, .. } = Self::with_mutually_dependent_intents(harness).await?;
        // The recovery of `REMOTE` needs a second ballot. Slow links let the commit in `HOME` finish before that.
        fixture.slow_down(&remote, &remote, ms(80));
        let promised = || fixture.paxos_record(remote[2], REMOTE).promised();
        let before = promised();
        fixture.start(remote[2]);
        harness.wait_until("the third replica has promised a new ballot", || promised() > before).await?;
        fixture.commit_within(ms(6000), home[0], &[append(HOME)]).await;
        harness.remove_fault(SLOW_LINKS);
        ensure!(fixture.is_undecided(remote[0], REMOTE), "the older intent was resolved too early");
        Ok(fixture)
    }
}

/// Transactions and faults.
impl Fixture<'_> {
    async fn send(self, node: usize, form: Form, steps: &[Step]) -> Outcome {
        let client_number = 0;
        let outcome =
            Client::new(&self.harness.shared, client_number).execute(node, self.group, form, steps.to_vec()).await;
        self.harness.shared.trace.log(|| format!("{outcome:?} at {}: {steps:?}", name(node)));
        // The next transaction starts strictly later, so that the checker orders the two.
        sleep(ms(1)).await;
        outcome
    }

    /// Sends a script that declares only the key of its first step, so that this key's slot is the home slot.
    async fn send_script(self, node: usize, steps: &[Step]) -> Outcome {
        self.send(node, Form::Script { declared: 1 }, steps).await
    }

    /// Sends a script that declares the keys of its first two steps. Because these keys span two slots, the home slot's leader
    /// reads from a quorum, and is the first replica to accept the commit. With one declared key, the leader may use its local copies
    /// instead, and then accepts only after another replica has.
    async fn send_two_key_script(self, node: usize, steps: &[Step]) -> Outcome {
        self.send(node, Form::Script { declared: 2 }, steps).await
    }

    /// Sends a script once, and fails unless it commits.
    async fn commit(self, node: usize, steps: &[Step]) -> Result<()> {
        let outcome = self.send_script(node, steps).await;
        ensure!(outcome == Outcome::Committed, "{steps:?} at {}: {outcome:?}", name(node));
        Ok(())
    }

    /// Resends a script until it commits. Reports a violation if that takes longer than `limit`.
    async fn commit_within(self, limit: Duration, node: usize, steps: &[Step]) {
        let deadline = trace::now() + limit;
        while self.send_script(node, steps).await != Outcome::Committed && trace::now() <= deadline {}
        if trace::now() > deadline {
            let message = format!("{} does not commit {steps:?} within {limit:?}", name(node));
            self.harness.shared.report_violation("transactions-make-progress", message);
        }
    }

    /// Returns the Paxos state of a list's slot, as synced to a node's disk.
    fn paxos_record(self, node: usize, list: usize) -> Record {
        let key = slot_of(self.harness, self.group, list).to_be_bytes();
        let stored = self.harness.shared.volume(node).disk.synced(Keyspace::Slots, &key);
        stored.and_then(|record| Record::decode(record).ok()).unwrap_or_default()
    }

    /// Whether a node has accepted a batch for a list's slot, and does not know yet whether the batch is decided.
    fn is_undecided(self, node: usize, list: usize) -> bool {
        self.paxos_record(node, list).undecided().is_some()
    }

    async fn wait_until_undecided(self, node: usize, list: usize) -> Result<()> {
        let message = format!("{} has an undecided batch for list {list}", name(node));
        self.harness.wait_until(&message, || self.is_undecided(node, list)).await
    }

    fn slow_down(self, senders: &[usize], receivers: &[usize], delay: Duration) {
        self.harness.shared.network.lock().links.add_one_way(SLOW_LINKS, Effect::Delay(delay), senders, receivers);
    }

    fn drop_messages(self, senders: &[usize], receivers: &[usize]) {
        self.harness.shared.network.lock().links.add_one_way(NETWORK_PARTITION, Effect::Cut, senders, receivers);
    }

    /// Crashes a node. Its messages that are in flight are lost, and its peers notice immediately.
    async fn crash(self, node: usize) {
        let shared = &self.harness.shared;
        shared.network.lock().reset(node);
        shared.crashed.lock().insert(node);
        sleep(shared.scenario.tick * 2).await;
    }

    fn start(self, node: usize) {
        self.harness.shared.crashed.lock().remove(&node);
    }

    /// Ends all faults.
    async fn heal(self) {
        self.harness.remove_fault(NETWORK_PARTITION);
        self.harness.remove_fault(SLOW_LINKS);
        self.harness.shared.crashed.lock().clear();
        sleep(SETTLE_TIME * 2).await;
    }
}

/// The steps of a backup's cut, as in `crates/backup/src/cut.rs`. `Pause` makes a node refuse new intents for at most a second.
/// `Take` takes its snapshot. `Confirm` ends the pause, and fails if the pause has already expired.
impl Fixture<'_> {
    /// Takes a cut and checks it. The replicas of [`REMOTE`] take their snapshots `gap` later than those of [`HOME`].
    async fn take_cut(self, gap: Duration) -> Result<()> {
        let all = [self.home, self.remote].concat();
        self.cut_step(&all, CutStep::Pause).await?;
        self.cut_step(&self.home, CutStep::Take).await?;
        sleep(gap).await;
        self.cut_step(&self.remote, CutStep::Take).await?;
        self.cut_step(&all, CutStep::Confirm).await?;
        self.check_cut().await
    }

    async fn cut_step(self, nodes: &[usize], step: CutStep) -> Result<()> {
        let send_step =
            async |&node| anyhow::Ok(self.connect(node).await?.snapshot(self.cut_request(node, step)).await?);
        try_join_all(nodes.iter().map(send_step)).await.map(drop)
    }

    fn cut_request(self, node: usize, step: CutStep) -> SnapshotRequest {
        let shared = &self.harness.shared;
        let (cluster, incarnation) = (uuid_bytes(shared.cluster), uuid_bytes(shared.volume(node).incarnation));
        SnapshotRequest {
            cluster,
            incarnation,
            epoch: shared.epoch(),
            id: self.group,
            step: step.into(),
            holds_writes: false,
        }
    }

    /// Checks that the cut contains both [`HOME`] and [`REMOTE`] or neither, because a single transaction creates the two lists.
    async fn check_cut(self) -> Result<()> {
        let has_list = async |nodes: [usize; 3], list| {
            let found = try_join_all(nodes.map(|node| self.is_in_snapshot(node, list))).await?;
            anyhow::Ok(found.contains(&true))
        };
        let found = [has_list(self.home, HOME).await?, has_list(self.remote, REMOTE).await?];
        if found[0] != found[1] {
            let message = format!("group {}: lists {HOME} and {REMOTE} are in the cut: {found:?}", self.group);
            self.harness.shared.report_violation("backup-has-whole-transactions", message);
        }
        Ok(())
    }

    async fn is_in_snapshot(self, node: usize, list: usize) -> Result<bool> {
        let (shared, view) = (&self.harness.shared, self.harness.shared.view().context("no ring")?);
        let key = key(shared.scenario.seed, self.group, "list", list);
        let token = view.token(key.as_bytes());
        let slots = SlotRange {
            cluster: uuid_bytes(shared.cluster),
            incarnation: uuid_bytes(shared.volume(node).incarnation),
            first: token.slot().into(),
            last: token.slot().into(),
            placement_epoch: view.placement_epoch(token),
            snapshot: Some(self.group),
        };
        let request = ExportRequest { slots: Some(slots), bytes_max: 1 << 20, keys: vec![key.into()] };
        let mut pages = self.connect(node).await?.export(futures::stream::iter([request])).await?.into_inner();
        Ok(!pages.message().await?.context("the export has no page")?.packed.is_empty())
    }

    async fn connect(self, node: usize) -> Result<PeerClient<Channel>> {
        let (connector, address) =
            (sockets::connector(&self.harness.shared, CLIENTS), format!("{}:{PEER_PORT}", name(node)));
        let channel = net::channel(&connector, &address, SETTLE_TIME).await;
        Ok(PeerClient::new(channel.map_err(|error| anyhow::anyhow!("connecting to {address}: {error}"))?))
    }
}

/// Returns the host numbers of all nodes. Nodes have lower numbers than the operator.
fn all_nodes() -> Vec<usize> {
    hosts_below(OPERATOR)
}

fn slot_of(harness: &Harness, group: u64, list: usize) -> u16 {
    slot(key(harness.shared.scenario.seed, group, "list", list).as_bytes())
}

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}
