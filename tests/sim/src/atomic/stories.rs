//! Stories in which a transaction over several hash slots is interrupted at one exact step.
//!
//! A story watches the disks to track a transaction's progress. It first delays the leader's messages, so that they are still in
//! flight when the leader's own disk has a batch, and can then be dropped.

use super::client::{append, key, read};
use super::{Client, Form, Outcome, Step};
use crate::host::{PEER_PORT, name};
use crate::links::{CLIENTS, Effect, OPERATOR, hosts_below};
use crate::stories::{NETWORK_PARTITION, SLOW_LINKS, Stage};
use crate::{trace, wire};
use annulus_node::net;
use annulus_node::storage::Space;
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
const NEAR: usize = 4;
const FAR: usize = 2;
const FAR_TOO: usize = 3;
/// Long enough to intercept a message, and short enough for the first timeout of a lock request.
const SLOW: Duration = ms(40);
/// Time for nodes to detect a fault, or its end.
const SETTLE_TIME: Duration = ms(1500);
/// Maximum number of groups to search for one whose lists have the placement that a story needs.
const GROUPS_MAX: u64 = 1_000_000;

/// A new group of keys, and the nodes that store its lists.
#[derive(Clone, Copy)]
struct Scene<'a> {
    stage: &'a Stage,
    group: u64,
    /// The replicas of [`HOME`] and [`NEAR`], the leader first.
    home: [usize; 3],
    /// The replicas of [`FAR`] and [`FAR_TOO`], the leader first.
    far: [usize; 3],
}

impl Stage {
    pub(crate) async fn opposite_homes(&self) -> Result<()> {
        let scene = Scene::with_ballots(self).await?;
        let client = async |first: usize| {
            let mut lists = [HOME, FAR, NEAR, FAR_TOO];
            lists.rotate_left(first);
            for _ in 0..10 {
                scene.commit_within(ms(1000), first, &lists.map(append)).await;
            }
        };
        join_all((0..4).map(client)).await;
        Ok(())
    }

    pub(crate) async fn stale_guess(&self) -> Result<()> {
        let scene @ Scene { home, .. } = Scene::with_ballots(self).await?;
        scene.crash(home[0]).await;
        sleep(SETTLE_TIME).await;
        scene.commit(home[1], &[append(NEAR)]).await?;
        scene.end().await;
        scene.commit(home[0], &[append(HOME), read(NEAR)]).await
    }

    pub(crate) async fn lost_lock(&self) -> Result<()> {
        // The second round goes to the restarted leader, or to its successor.
        for restarts in [true, false] {
            let scene @ Scene { home, far, .. } = Scene::with_ballots(self).await?;
            // The first round ends only when the home slot has been read. With a longer delay, peers would disconnect.
            scene.slow_down(&home, &home, ms(450));
            let overtake = async {
                sleep(ms(60)).await;
                scene.crash(far[0]).await;
                if restarts {
                    scene.start(far[0]);
                }
                scene.commit(far[1], &[append(FAR), append(FAR_TOO)]).await?;
                // By then the replies of the first round are in flight.
                sleep(ms(500)).await;
                self.lift(SLOW_LINKS);
                anyhow::Ok(())
            };
            let reads = [HOME, FAR, FAR_TOO].map(read);
            let (outcome, overtaken) = join!(scene.declared_script(home[0], &reads), overtake);
            overtaken?;
            ensure!(outcome == Outcome::Committed, "the reads have failed");
            scene.end().await;
        }
        Ok(())
    }

    pub(crate) async fn aborted_intent(&self) -> Result<()> {
        // A participant fails after preparing. The next transaction of the home slot commits before that intent is resolved.
        for lists in [&[HOME, FAR][..], &[HOME, NEAR, FAR]] {
            let scene @ Scene { home, far, .. } = Scene::with_ballots(self).await?;
            scene.slow_down(&far[..1], &home, SLOW);
            let interrupt = async {
                scene.until_undecided(far[1], FAR).await?;
                scene.crash(far[0]).await;
                scene.commit(home[0], &[append(HOME), append(NEAR)]).await
            };
            let steps: Vec<Step> = lists.iter().copied().map(append).collect();
            join!(scene.script(home[0], &steps), interrupt).1?;
            scene.end().await;
        }
        // A replica is down while its intent is aborted. The first message that it receives afterwards names the batch that
        // replaced the intent.
        let scene @ Scene { home, far, .. } = Scene::with_ballots(self).await?;
        scene.slow_down(&far[..1], &home, SLOW);
        let interrupt = async {
            scene.until_undecided(far[2], FAR).await?;
            join!(scene.crash(home[0]), scene.crash(far[2]));
            self.until("the intent is aborted", || !scene.is_undecided(far[0], FAR)).await
        };
        let steps = [append(HOME), append(FAR)];
        join!(scene.script(home[0], &steps), interrupt).1?;
        // Requests would still wait for a peer that has only just gone down.
        sleep(SETTLE_TIME).await;
        scene.start(far[2]);
        sleep(SETTLE_TIME).await;
        ensure!(scene.is_undecided(far[2], FAR), "the replica has resolved its intent by itself");
        scene.commit(far[0], &[read(FAR)]).await?;
        scene.send(far[2], Form::Command, &[read(FAR)]).await;
        scene.end().await;
        Ok(())
    }

    pub(crate) async fn lost_commit(&self) -> Result<()> {
        for step in [append(FAR), read(FAR)] {
            let scene @ Scene { home, far, .. } = Scene::with_ballots(self).await?;
            scene.slow_down(&home[..1], &home, SLOW);
            let interrupt = async {
                scene.until_undecided(home[0], HOME).await?;
                self.partition(&home[..1], &hosts_below(OPERATOR));
                scene.commit_within(SETTLE_TIME * 2, far[0], &[append(FAR)]).await;
                scene.send(home[1], Form::Command, &[read(HOME)]).await;
                scene.end().await;
                anyhow::Ok(())
            };
            let steps = [append(HOME), step];
            join!(scene.declared_script(home[0], &steps), interrupt).1?;
        }
        Ok(())
    }

    pub(crate) async fn unacknowledged_commit(&self) -> Result<()> {
        let scene @ Scene { home, .. } = Scene::with_ballots(self).await?;
        scene.slow_down(&home[..1], &home, SLOW);
        let interrupt = async {
            scene.until_undecided(home[0], HOME).await?;
            scene.drop_messages(&home, &home[..1]);
            sleep(SETTLE_TIME).await;
            scene.end().await;
            anyhow::Ok(())
        };
        let steps = [append(HOME), append(FAR)];
        join!(scene.declared_script(home[0], &steps), interrupt).1
    }

    pub(crate) async fn leader_without_intent(&self) -> Result<()> {
        let scene @ Scene { home, far, .. } = Scene::new(self)?;
        let mut leader = scene.connect(far[0]).await?;
        scene.slow_down(&home[..1], &hosts_below(OPERATOR), SLOW);
        let read_by_lease = async {
            for _ in 0..30 {
                scene.send(far[0], Form::Command, &[read(FAR)]).await;
                sleep(ms(20)).await;
            }
        };
        let write = async {
            sleep(ms(400)).await;
            scene.declared_script(home[0], &[append(HOME), append(FAR)]).await
        };
        let interrupt = async {
            self.until("the slot is locked", || scene.record(far[0], FAR) != Record::default()).await?;
            // A node that pauses for a backup refuses intents.
            leader.snapshot(scene.cut_request(far[0], CutStep::Pause)).await?;
            scene.until_undecided(home[0], HOME).await?;
            ensure!(!scene.is_undecided(far[0], FAR), "the leader has accepted the intent");
            scene.drop_messages(&home[..1], &far);
            anyhow::Ok(())
        };
        join!(read_by_lease, write, interrupt).2?;
        scene.end().await;
        Ok(())
    }

    pub(crate) async fn mutual_doubt(&self) -> Result<()> {
        // Both leaders regain a quorum at the same time, and their requests for the outcomes cross.
        let scene @ Scene { home, far, .. } = Scene::in_mutual_doubt(self).await?;
        join!(scene.crash(home[1]), scene.crash(home[2]));
        sleep(SETTLE_TIME).await;
        scene.slow_down(&[home[0], far[0]], &[home[0], far[0]], ms(300));
        scene.start(home[2]);
        scene.start(far[2]);
        let write = async |node, list| scene.commit_within(ms(4000), node, &[append(list)]).await;
        join!(write(home[0], HOME), write(far[0], FAR));
        scene.end().await;
        // One leader reports an abort, and fails before it has resolved its own intent. Then the replica that has the commit
        // returns.
        let scene @ Scene { home, far, .. } = Scene::in_mutual_doubt(self).await?;
        let restart = async {
            sleep(SETTLE_TIME).await;
            scene.start(far[2]);
        };
        let steps = [append(HOME)];
        join!(scene.commit_within(ms(6000), home[0], &steps), restart);
        ensure!(scene.is_undecided(far[0], FAR), "both intents are resolved");
        scene.crash(far[0]).await;
        scene.start(far[1]);
        scene.commit_within(ms(6000), far[1], &[append(FAR)]).await;
        scene.end().await;
        Ok(())
    }

    pub(crate) async fn old_intent(&self) -> Result<()> {
        let scene @ Scene { home, far, .. } = Scene::with_ballots(self).await?;
        scene.slow_down(&home[..1], &home, SLOW);
        let interrupt = async {
            scene.until_undecided(home[0], HOME).await?;
            self.partition(&home[..1], &far);
            // Round trips are too slow for a new ballot, but fast enough for garbage collection.
            scene.slow_down(&far, &far, ms(250));
            anyhow::Ok(())
        };
        let steps = [append(HOME), append(FAR)];
        join!(scene.declared_script(home[0], &steps), interrupt).1?;
        for _ in 0..=crate::host::NOTES_MAX {
            scene.crash(home[0]).await;
            self.lift(NETWORK_PARTITION);
            scene.start(home[0]);
            sleep(SETTLE_TIME).await;
            scene.commit(home[0], &[append(HOME), append(NEAR)]).await?;
        }
        sleep(ms(annulus_node::replica::NOTES_PAUSE_MS * 2)).await;
        ensure!(far.iter().all(|&node| scene.is_undecided(node, FAR)), "the intent is resolved");
        scene.end().await;
        Ok(())
    }

    pub(crate) async fn backup_cut(&self) -> Result<()> {
        let steps = [append(HOME), append(FAR)];
        // A transaction is prepared before the pause.
        let scene @ Scene { home, far, .. } = Scene::new(self)?;
        scene.slow_down(&far, &home, SLOW);
        let cut = async {
            scene.until_undecided(far[0], FAR).await?;
            self.shared.network.lock().links.one_way(NETWORK_PARTITION, Effect::Hold, &far, &home);
            let release = async {
                sleep(ms(300)).await;
                self.lift(NETWORK_PARTITION);
            };
            join!(scene.cut(Duration::ZERO), release).0
        };
        let (committed, cut) = join!(scene.commit(home[0], &steps), cut);
        committed.and(cut)?;
        scene.end().await;
        // A transaction arrives during the pause.
        let scene = Scene::new(self)?;
        let write = async {
            sleep(ms(200)).await;
            scene.commit(scene.home[0], &steps).await
        };
        let (committed, cut) = join!(write, scene.cut(ms(500)));
        committed.and(cut)?;
        // The pause of some nodes expires, and a transaction commits before the others take their snapshots.
        let scene @ Scene { home, far, .. } = Scene::new(self)?;
        scene.cut_step(&far, CutStep::Pause).await?;
        sleep(ms(700)).await;
        scene.cut_step(&home, CutStep::Pause).await?;
        scene.cut_step(&far, CutStep::Take).await?;
        scene.commit(home[0], &steps).await?;
        scene.cut_step(&home, CutStep::Take).await?;
        match scene.cut_step(&[home, far].concat(), CutStep::Confirm).await {
            Ok(()) => scene.check_cut().await,
            Err(_) => Ok(()),
        }
    }
}

/// Initial states for the stories.
impl<'a> Scene<'a> {
    fn new(stage: &'a Stage) -> Result<Self> {
        let (shared, view) = (&stage.shared, stage.shared.view().context("no ring")?);
        let first = shared.transactions.lock().last().map_or(0, |last| last.group + 1);
        let place = |group| {
            let slots = [HOME, NEAR, FAR, FAR_TOO].map(|list| slot_of(stage, group, list));
            let replicas = |slot| -> Option<[usize; 3]> {
                shared.replicas_of(&view, slot).into_iter().collect::<Option<Vec<_>>>()?.try_into().ok()
            };
            let (home, far) = (replicas(slots[0])?, replicas(slots[2])?);
            let are_apart = !home.iter().any(|node| far.contains(node));
            // Of two declared keys, the lower slot becomes the home slot.
            let is_placed = are_apart && slots[0] < slots[2] && slots[2] < slots[3] && slots[0] != slots[1];
            (is_placed && replicas(slots[1])? == home && replicas(slots[3])? == far).then_some(Self {
                stage,
                group,
                home,
                far,
            })
        };
        (first..first + GROUPS_MAX).find_map(place).context("the ring has no two disjoint preference lists")
    }

    /// Returns a scene in which each slot has an established ballot, and all its replicas have the same data.
    async fn with_ballots(stage: &'a Stage) -> Result<Self> {
        let scene = Self::new(stage)?;
        scene.commit(scene.home[0], &[HOME, NEAR, FAR, FAR_TOO].map(append)).await?;
        sleep(ms(100)).await;
        Ok(scene)
    }

    /// Returns a scene in which all replicas of [`HOME`] have an intent whose home slot is that of [`FAR`]. Only the first
    /// replica of [`FAR`] is up, and it has an older intent whose home slot is that of [`HOME`]. The second replica has the
    /// commit of the newer intent.
    async fn in_mutual_doubt(stage: &'a Stage) -> Result<Self> {
        let scene @ Self { home, far, .. } = Self::with_ballots(stage).await?;
        scene.slow_down(&far, &far, ms(30));
        let crash_leaders = async {
            scene.until_undecided(far[0], FAR).await?;
            join!(scene.crash(far[0]), scene.crash(home[0]));
            anyhow::Ok(())
        };
        let steps = [append(HOME), append(FAR)];
        join!(scene.script(home[0], &steps), crash_leaders).1?;
        scene.start(home[0]);
        sleep(SETTLE_TIME).await;
        let crash_successors = async {
            scene.until_undecided(far[1], FAR).await?;
            join!(scene.crash(far[1]), scene.crash(far[2]));
            anyhow::Ok(())
        };
        let steps = [FAR, FAR_TOO, HOME].map(append);
        join!(scene.declared_script(far[1], &steps), crash_successors).1?;
        stage.lift(SLOW_LINKS);
        scene.start(far[0]);
        sleep(SETTLE_TIME).await;
        let has_intent = |node, list| scene.record(node, list).condition().is_some();
        ensure!(has_intent(home[0], HOME) && has_intent(far[0], FAR), "the slots are not both in doubt");
        ensure!(!scene.is_undecided(far[2], FAR), "the third replica has an undecided batch");
        Ok(scene)
    }
}

/// Transactions and faults.
impl Scene<'_> {
    async fn send(self, node: usize, form: Form, steps: &[Step]) -> Outcome {
        let outcome = Client::new(&self.stage.shared, 0).execute(node, self.group, form, steps.to_vec()).await;
        self.stage.shared.trace.say(|| format!("{outcome:?} at {}: {steps:?}", name(node)));
        // The next transaction starts strictly later, so that the checker orders the two.
        sleep(ms(1)).await;
        outcome
    }

    /// Sends a script whose home slot is that of its first step.
    async fn script(self, node: usize, steps: &[Step]) -> Outcome {
        self.send(node, Form::Script { declared: 1 }, steps).await
    }

    /// Sends a script that declares two keys, so that the leader reads the home slot from a quorum and is the first to accept the
    /// commit.
    async fn declared_script(self, node: usize, steps: &[Step]) -> Outcome {
        self.send(node, Form::Script { declared: 2 }, steps).await
    }

    /// Sends a script once, and fails unless it commits.
    async fn commit(self, node: usize, steps: &[Step]) -> Result<()> {
        let outcome = self.script(node, steps).await;
        ensure!(outcome == Outcome::Committed, "{steps:?} at {}: {outcome:?}", name(node));
        Ok(())
    }

    /// Sends a script until it commits, and checks how long that takes.
    async fn commit_within(self, limit: Duration, node: usize, steps: &[Step]) {
        let until = trace::now() + limit;
        while self.script(node, steps).await != Outcome::Committed && trace::now() <= until {}
        if trace::now() > until {
            let what = format!("{} does not commit {steps:?} within {limit:?}", name(node));
            self.stage.shared.find("transactions-make-progress", what);
        }
    }

    fn record(self, node: usize, list: usize) -> Record {
        let key = slot_of(self.stage, self.group, list).to_be_bytes();
        let stored = self.stage.shared.volume(node).disk.synced(Space::Slots, &key);
        stored.and_then(|record| Record::decode(record).ok()).unwrap_or_default()
    }

    fn is_undecided(self, node: usize, list: usize) -> bool {
        self.record(node, list).undecided().is_some()
    }

    async fn until_undecided(self, node: usize, list: usize) -> Result<()> {
        let what = format!("{} has an undecided batch for list {list}", name(node));
        self.stage.until(&what, || self.is_undecided(node, list)).await
    }

    fn slow_down(self, senders: &[usize], receivers: &[usize], delay: Duration) {
        self.stage.shared.network.lock().links.one_way(SLOW_LINKS, Effect::Delay(delay), senders, receivers);
    }

    fn drop_messages(self, senders: &[usize], receivers: &[usize]) {
        self.stage.shared.network.lock().links.one_way(NETWORK_PARTITION, Effect::Cut, senders, receivers);
    }

    /// Crashes a node. Its messages that are in flight are lost, and its peers notice immediately.
    async fn crash(self, node: usize) {
        let shared = &self.stage.shared;
        shared.network.lock().reset(node);
        shared.crashed.lock().insert(node);
        sleep(shared.scenario.tick * 2).await;
    }

    fn start(self, node: usize) {
        self.stage.shared.crashed.lock().remove(&node);
    }

    /// Ends all faults.
    async fn end(self) {
        self.stage.lift(NETWORK_PARTITION);
        self.stage.lift(SLOW_LINKS);
        self.stage.shared.crashed.lock().clear();
        sleep(SETTLE_TIME * 2).await;
    }
}

/// The steps of a backup's cut, as in `crates/backup/src/cut.rs`.
impl Scene<'_> {
    /// Takes a cut and checks it. The replicas of [`FAR`] take their snapshots `gap` later than the others.
    async fn cut(self, gap: Duration) -> Result<()> {
        let all = [self.home, self.far].concat();
        self.cut_step(&all, CutStep::Pause).await?;
        self.cut_step(&self.home, CutStep::Take).await?;
        sleep(gap).await;
        self.cut_step(&self.far, CutStep::Take).await?;
        self.cut_step(&all, CutStep::Confirm).await?;
        self.check_cut().await
    }

    async fn cut_step(self, nodes: &[usize], step: CutStep) -> Result<()> {
        let ask =
            async |&node| anyhow::Ok(self.connect(node).await?.snapshot(self.cut_request(node, step)).await?);
        try_join_all(nodes.iter().map(ask)).await.map(drop)
    }

    fn cut_request(self, node: usize, step: CutStep) -> SnapshotRequest {
        let shared = &self.stage.shared;
        let (cluster, incarnation) = (uuid_bytes(shared.cluster), uuid_bytes(shared.volume(node).incarnation));
        SnapshotRequest { cluster, incarnation, epoch: shared.epoch(), id: self.group, step: step.into() }
    }

    /// One transaction has created [`HOME`] and [`FAR`], so the cut has both or neither.
    async fn check_cut(self) -> Result<()> {
        let has = async |nodes: [usize; 3], list| {
            let found = try_join_all(nodes.map(|node| self.is_in_snapshot(node, list))).await?;
            anyhow::Ok(found.contains(&true))
        };
        let found = [has(self.home, HOME).await?, has(self.far, FAR).await?];
        if found[0] != found[1] {
            let what = format!("group {}: lists {HOME} and {FAR} are in the cut: {found:?}", self.group);
            self.stage.shared.find("whole-in-backup", what);
        }
        Ok(())
    }

    async fn is_in_snapshot(self, node: usize, list: usize) -> Result<bool> {
        let (shared, view) = (&self.stage.shared, self.stage.shared.view().context("no ring")?);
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
            (wire::connector(&self.stage.shared, CLIENTS), format!("{}:{PEER_PORT}", name(node)));
        let channel = net::channel(&connector, &address, SETTLE_TIME).await;
        Ok(PeerClient::new(channel.map_err(|error| anyhow::anyhow!("connecting to {address}: {error}"))?))
    }
}

fn slot_of(stage: &Stage, group: u64, list: usize) -> u16 {
    slot(key(stage.shared.scenario.seed, group, "list", list).as_bytes())
}

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}
