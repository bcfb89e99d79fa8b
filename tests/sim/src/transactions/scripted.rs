//! Scripted scenarios in which a transaction over several hash slots is interrupted at one exact step.
//!
//! A scripted scenario watches the disks to track a transaction's progress. It first delays the leader's messages, so that they
//! are still in flight when the leader's own disk has a batch, and can then be dropped.

use super::client::{append, key, read};
use super::{Client, Form, Outcome, Step};
use crate::host::{PEER_PORT, name};
use crate::links::{CLIENTS, Effect, OPERATOR, hosts_below};
use crate::scripted::{Harness, NETWORK_PARTITION, SLOW_LINKS};
use crate::{sockets, trace};
use annulus_node::net;
use annulus_node::storage::Keyspace;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_proto::v1::snapshot_request::Step as CutStep;
use annulus_proto::v1::{ExportRequest, SlotRange, SnapshotRequest};
use anyhow::{Context as _, Result, ensure};
use dynamo::token::slot;
use dynamo::transaction::Record;
use futures::future::{join_all, try_join_all};
use std::time::Duration;
use tokio::join;
use tokio::time::sleep;
use tonic::transport::Channel;

/// Lists in four hash slots. The first two have one preference list, and the others a disjoint one.
const HOME: usize = 1;
const HOME_2: usize = 4;
const REMOTE: usize = 2;
const REMOTE_2: usize = 3;
/// Long enough to intercept a message, and short enough for the first timeout of a lock request.
const LINK_DELAY: Duration = ms(40);
/// Time for nodes to detect a fault, or its end.
const SETTLE_TIME: Duration = ms(1500);
/// Maximum number of groups to search for one whose lists have the placement that a scripted scenario needs.
const GROUPS_MAX: u64 = 1_000_000;

/// A new group of keys, and the nodes that store its lists.
#[derive(Clone, Copy)]
struct Fixture<'a> {
    harness: &'a Harness,
    group: u64,
    /// The replicas of [`HOME`] and [`HOME_2`], the leader first.
    home: [usize; 3],
    /// The replicas of [`REMOTE`] and [`REMOTE_2`], the leader first.
    remote: [usize; 3],
}

impl Harness {
    pub(crate) async fn opposite_lock_order(&self) -> Result<()> {
        let fixture = Fixture::with_ballots(self).await?;
        let client = async |first: usize| {
            let mut lists = [HOME, REMOTE, HOME_2, REMOTE_2];
            lists.rotate_left(first);
            for _ in 0..10 {
                fixture.commit_within(ms(1000), first, &lists.map(append)).await;
            }
        };
        join_all((0..4).map(client)).await;
        Ok(())
    }

    pub(crate) async fn stale_undeclared_key(&self) -> Result<()> {
        let fixture @ Fixture { home, .. } = Fixture::with_ballots(self).await?;
        fixture.crash(home[0]).await;
        sleep(SETTLE_TIME).await;
        fixture.commit(home[1], &[append(HOME_2)]).await?;
        fixture.heal().await;
        fixture.commit(home[0], &[append(HOME), read(HOME_2)]).await
    }

    pub(crate) async fn lost_lock(&self) -> Result<()> {
        // The second round goes to the restarted leader, or to its successor.
        for restarts in [true, false] {
            let fixture @ Fixture { home, remote, .. } = Fixture::with_ballots(self).await?;
            // The first round ends only when the home slot has been read. With a longer delay, peers would disconnect.
            fixture.slow_down(&home, &home, ms(450));
            let concurrent_write = async {
                sleep(ms(60)).await;
                fixture.crash(remote[0]).await;
                if restarts {
                    fixture.start(remote[0]);
                }
                fixture.commit(remote[1], &[append(REMOTE), append(REMOTE_2)]).await?;
                // By then the replies of the first round are in flight.
                sleep(ms(500)).await;
                self.remove_fault(SLOW_LINKS);
                anyhow::Ok(())
            };
            let reads = [HOME, REMOTE, REMOTE_2].map(read);
            let (outcome, write_result) = join!(fixture.send_two_key_script(home[0], &reads), concurrent_write);
            write_result?;
            ensure!(outcome == Outcome::Committed, "the reads have failed");
            fixture.heal().await;
        }
        Ok(())
    }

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
        // A replica is down while its intent is aborted. The first message that it receives afterwards names the batch that
        // replaced the intent.
        let fixture @ Fixture { home, remote, .. } = Fixture::with_ballots(self).await?;
        fixture.slow_down(&remote[..1], &home, LINK_DELAY);
        let interrupt = async {
            fixture.wait_until_undecided(remote[2], REMOTE).await?;
            join!(fixture.crash(home[0]), fixture.crash(remote[2]));
            self.wait_until("the intent is aborted", || !fixture.is_undecided(remote[0], REMOTE)).await
        };
        let steps = [append(HOME), append(REMOTE)];
        join!(fixture.send_script(home[0], &steps), interrupt).1?;
        // Requests would still wait for a peer that has only just gone down.
        sleep(SETTLE_TIME).await;
        fixture.start(remote[2]);
        sleep(SETTLE_TIME).await;
        ensure!(fixture.is_undecided(remote[2], REMOTE), "the replica has resolved its intent by itself");
        fixture.commit(remote[0], &[read(REMOTE)]).await?;
        fixture.send(remote[2], Form::Command, &[read(REMOTE)]).await;
        fixture.heal().await;
        Ok(())
    }

    pub(crate) async fn lost_commit(&self) -> Result<()> {
        for step in [append(REMOTE), read(REMOTE)] {
            let fixture @ Fixture { home, remote, .. } = Fixture::with_ballots(self).await?;
            fixture.slow_down(&home[..1], &home, LINK_DELAY);
            let interrupt = async {
                fixture.wait_until_undecided(home[0], HOME).await?;
                self.partition(&home[..1], &hosts_below(OPERATOR));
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

    pub(crate) async fn leader_without_intent(&self) -> Result<()> {
        let fixture @ Fixture { home, remote, .. } = Fixture::new(self)?;
        let mut leader = fixture.connect(remote[0]).await?;
        fixture.slow_down(&home[..1], &hosts_below(OPERATOR), LINK_DELAY);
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
            self.wait_until("the slot is locked", || fixture.record(remote[0], REMOTE) != Record::default())
                .await?;
            // A node that pauses for a backup refuses intents.
            leader.snapshot(fixture.cut_request(remote[0], CutStep::Pause)).await?;
            fixture.wait_until_undecided(home[0], HOME).await?;
            ensure!(!fixture.is_undecided(remote[0], REMOTE), "the leader has accepted the intent");
            fixture.drop_messages(&home[..1], &remote);
            anyhow::Ok(())
        };
        join!(read_by_lease, write, interrupt).2?;
        fixture.heal().await;
        Ok(())
    }

    pub(crate) async fn mutually_dependent_intents(&self) -> Result<()> {
        // Both leaders regain a quorum at the same time, and their requests for the outcomes cross.
        let fixture @ Fixture { home, remote, .. } = Fixture::with_mutually_dependent_intents(self).await?;
        join!(fixture.crash(home[1]), fixture.crash(home[2]));
        sleep(SETTLE_TIME).await;
        fixture.slow_down(&[home[0], remote[0]], &[home[0], remote[0]], ms(300));
        fixture.start(home[2]);
        fixture.start(remote[2]);
        let write = async |node, list| fixture.commit_within(ms(4000), node, &[append(list)]).await;
        join!(write(home[0], HOME), write(remote[0], REMOTE));
        fixture.heal().await;
        // One leader reports an abort, and fails before it has resolved its own intent. Then the replica that has the commit
        // returns.
        let fixture @ Fixture { home, remote, .. } = Fixture::with_mutually_dependent_intents(self).await?;
        let restart = async {
            sleep(SETTLE_TIME).await;
            fixture.start(remote[2]);
        };
        let steps = [append(HOME)];
        join!(fixture.commit_within(ms(6000), home[0], &steps), restart);
        ensure!(fixture.is_undecided(remote[0], REMOTE), "both intents are resolved");
        fixture.crash(remote[0]).await;
        fixture.start(remote[1]);
        fixture.commit_within(ms(6000), remote[1], &[append(REMOTE)]).await;
        fixture.heal().await;
        Ok(())
    }

    pub(crate) async fn long_undecided_intent(&self) -> Result<()> {
        let fixture @ Fixture { home, remote, .. } = Fixture::with_ballots(self).await?;
        fixture.slow_down(&home[..1], &home, LINK_DELAY);
        let interrupt = async {
            fixture.wait_until_undecided(home[0], HOME).await?;
            self.partition(&home[..1], &remote);
            // Round trips are too slow for a new ballot, but fast enough for garbage collection.
            fixture.slow_down(&remote, &remote, ms(250));
            anyhow::Ok(())
        };
        let steps = [append(HOME), append(REMOTE)];
        join!(fixture.send_two_key_script(home[0], &steps), interrupt).1?;
        for _ in 0..=crate::host::VECTOR_ENTRIES_MAX {
            fixture.crash(home[0]).await;
            self.remove_fault(NETWORK_PARTITION);
            fixture.start(home[0]);
            sleep(SETTLE_TIME).await;
            fixture.commit(home[0], &[append(HOME), append(HOME_2)]).await?;
        }
        sleep(ms(annulus_node::replica::PRUNE_INTERVAL_MS * 2)).await;
        ensure!(remote.iter().all(|&node| fixture.is_undecided(node, REMOTE)), "the intent is resolved");
        fixture.heal().await;
        Ok(())
    }

    pub(crate) async fn commits_during_backup(&self) -> Result<()> {
        let steps = [append(HOME), append(REMOTE)];
        // A transaction is prepared before the pause.
        let fixture @ Fixture { home, remote, .. } = Fixture::new(self)?;
        fixture.slow_down(&remote, &home, LINK_DELAY);
        let cut = async {
            fixture.wait_until_undecided(remote[0], REMOTE).await?;
            self.shared.network.lock().links.add_one_way(NETWORK_PARTITION, Effect::Hold, &remote, &home);
            let release = async {
                sleep(ms(300)).await;
                self.remove_fault(NETWORK_PARTITION);
            };
            join!(fixture.cut(Duration::ZERO), release).0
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
        let (committed, cut) = join!(write, fixture.cut(ms(500)));
        committed.and(cut)?;
        // The pause of some nodes expires, and a transaction commits before the others take their snapshots.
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
        let first = shared.transactions.lock().last().map_or(0, |last| last.group + 1);
        let try_group = |group| {
            let slots = [HOME, HOME_2, REMOTE, REMOTE_2].map(|list| slot_of(harness, group, list));
            let replicas = |slot| -> Option<[usize; 3]> {
                shared.replicas_of(&view, slot).into_iter().collect::<Option<Vec<_>>>()?.try_into().ok()
            };
            let (home, remote) = (replicas(slots[0])?, replicas(slots[2])?);
            let are_disjoint = !home.iter().any(|node| remote.contains(node));
            // Of two declared keys, the lower slot becomes the home slot.
            let is_placed = are_disjoint && slots[0] < slots[2] && slots[2] < slots[3] && slots[0] != slots[1];
            (is_placed && replicas(slots[1])? == home && replicas(slots[3])? == remote).then_some(Self {
                harness,
                group,
                home,
                remote,
            })
        };
        (first..first + GROUPS_MAX).find_map(try_group).context("the ring has no two disjoint preference lists")
    }

    /// Returns a fixture in which each slot has an established ballot, and all its replicas have the same data.
    async fn with_ballots(harness: &'a Harness) -> Result<Self> {
        let fixture = Self::new(harness)?;
        fixture.commit(fixture.home[0], &[HOME, HOME_2, REMOTE, REMOTE_2].map(append)).await?;
        sleep(ms(100)).await;
        Ok(fixture)
    }

    /// Returns a fixture in which all replicas of [`HOME`] have an intent whose home slot is that of [`REMOTE`]. Only the first
    /// replica of [`REMOTE`] is up, and it has an older intent whose home slot is that of [`HOME`]. The second replica has the
    /// commit of the newer intent.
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
        let has_intent = |node, list| fixture.record(node, list).condition().is_some();
        ensure!(has_intent(home[0], HOME) && has_intent(remote[0], REMOTE), "the slots are not both in doubt");
        ensure!(!fixture.is_undecided(remote[2], REMOTE), "the third replica has an undecided batch");
        Ok(fixture)
    }
}

/// Transactions and faults.
impl Fixture<'_> {
    async fn send(self, node: usize, form: Form, steps: &[Step]) -> Outcome {
        let outcome = Client::new(&self.harness.shared, 0).execute(node, self.group, form, steps.to_vec()).await;
        self.harness.shared.trace.log(|| format!("{outcome:?} at {}: {steps:?}", name(node)));
        // The next transaction starts strictly later, so that the checker orders the two.
        sleep(ms(1)).await;
        outcome
    }

    /// Sends a script whose home slot is that of its first step.
    async fn send_script(self, node: usize, steps: &[Step]) -> Outcome {
        self.send(node, Form::Script { declared: 1 }, steps).await
    }

    /// Sends a script that declares two keys, so that the leader reads the home slot from a quorum and is the first to accept the
    /// commit.
    async fn send_two_key_script(self, node: usize, steps: &[Step]) -> Outcome {
        self.send(node, Form::Script { declared: 2 }, steps).await
    }

    /// Sends a script once, and fails unless it commits.
    async fn commit(self, node: usize, steps: &[Step]) -> Result<()> {
        let outcome = self.send_script(node, steps).await;
        ensure!(outcome == Outcome::Committed, "{steps:?} at {}: {outcome:?}", name(node));
        Ok(())
    }

    /// Sends a script until it commits, and checks how long that takes.
    async fn commit_within(self, limit: Duration, node: usize, steps: &[Step]) {
        let deadline = trace::now() + limit;
        while self.send_script(node, steps).await != Outcome::Committed && trace::now() <= deadline {}
        if trace::now() > deadline {
            let message = format!("{} does not commit {steps:?} within {limit:?}", name(node));
            self.harness.shared.report_violation("transactions-make-progress", message);
        }
    }

    fn record(self, node: usize, list: usize) -> Record {
        let key = slot_of(self.harness, self.group, list).to_be_bytes();
        let stored = self.harness.shared.volume(node).disk.synced(Keyspace::Slots, &key);
        stored.and_then(|record| Record::decode(record).ok()).unwrap_or_default()
    }

    fn is_undecided(self, node: usize, list: usize) -> bool {
        self.record(node, list).undecided().is_some()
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

/// The steps of a backup's cut, as in `crates/backup/src/cut.rs`.
impl Fixture<'_> {
    /// Takes a cut and checks it. The replicas of [`REMOTE`] take their snapshots `gap` later than the others.
    async fn cut(self, gap: Duration) -> Result<()> {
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
        SnapshotRequest { cluster, incarnation, epoch: shared.epoch(), id: self.group, step: step.into() }
    }

    /// One transaction has created [`HOME`] and [`REMOTE`], so the cut has both or neither.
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

fn slot_of(harness: &Harness, group: u64, list: usize) -> u16 {
    slot(key(harness.shared.scenario.seed, group, "list", list).as_bytes())
}

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}
