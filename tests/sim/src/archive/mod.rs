//! Runs the archiver of a continuous archive against the simulated cluster. It shares the clients' host, and its bucket is in memory.

mod check;
mod restores;
mod scripts;

pub(crate) use scripts::adapt;

use crate::host::{self, PEER_PORT};
use crate::links::CLIENTS;
use crate::resp::{Connections, Reply};
use crate::scripted::{Harness, ScriptedScenario};
use crate::shared::Shared;
use crate::sockets;
use annulus_backup::archive::{self, Cursor, KeyLogs, Options};
use annulus_backup::{Cluster, Location, Progress};
use annulus_node::config::Limits;
use annulus_node::guest::Guest;
use annulus_node::node::{self, Resources};
use annulus_redis::database::Database;
use annulus_replication::peers::StallMeter;
use annulus_replication::storage::{Committer, MemoryEngine};
use anyhow::{Context, Result, anyhow};
use check::{ACCOUNT, Checker, Fact};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::Duration;
use tokio::task::spawn_local;
use tokio_util::task::AbortOnDropHandle;

/// The archiver, checker and clients of a scenario.
pub(crate) struct ArchiveRun<'a> {
    harness: &'a Harness,
    shared: &'a Arc<Shared>,
    guest: Arc<Guest>,
    /// How far the guest's system clock is ahead.
    skew_ms: Arc<AtomicI64>,
    bucket: Location,
    checker: Arc<Checker>,
    progress: Progress,
    archiver: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl<'a> ArchiveRun<'a> {
    /// Runs a script. Then waits for a recovery point from after the script's end, so that every segment up to
    /// that point is checked.
    pub(crate) async fn check(harness: &'a Harness, script: impl AsyncFnOnce(&Self) -> Result<()>) -> Result<()> {
        let (shared, bucket, checker) = (&harness.shared, Location::in_memory(), Arc::<Checker>::default());
        let _checking = AbortOnDropHandle::new(spawn_local(checker.clone().run(shared.clone(), bucket.clone())));
        let is_behind = shared.scenario.scripted == Some(ScriptedScenario::ArchiveWrongClock);
        let skew_ms = Arc::new(AtomicI64::new(if is_behind { -10_000 } else { 0 }));
        let guest = Arc::new(join(shared, &skew_ms).await?);
        let run = Self {
            harness,
            shared,
            guest,
            skew_ms,
            bucket,
            checker,
            progress: Progress::default(),
            archiver: Mutex::default(),
        };
        script(&run).await?;
        run.wait_for_point().await
    }

    /// Starts or restarts the archiver, with short intervals.
    fn start(&self) {
        self.start_with(short_intervals());
    }

    fn start_with(&self, options: Options) {
        let (shared, guest, bucket, progress) =
            (self.shared.clone(), self.guest.clone(), self.bucket.clone(), self.progress.clone());
        *self.archiver.lock() = Some(AbortOnDropHandle::new(spawn_local(async move {
            let outcome = archive::run(guest, &bucket, &options, &progress).await;
            shared.report_violation("archiver-runs", format!("{outcome:?}"));
        })));
    }

    fn stop(&self) {
        self.archiver.lock().take();
    }

    /// Waits until the checker has verified a recovery point that is later than this call.
    async fn wait_for_point(&self) -> Result<()> {
        let now_ms = self.shared.true_wall_ms();
        let waited = self.harness.wait_until("there is a new recovery point", || {
            let newest = self.checker.newest.lock();
            newest.is_recovery_point() && newest.time_ms > now_ms
        });
        waited.await.with_context(|| self.progress.report().message)
    }

    fn has_gap(&self) -> bool {
        self.checker.newest.lock().gap > 1
    }

    /// Makes a node drop its log, by claiming that it has been archived.
    async fn drop_log(&self, node: usize) -> Result<()> {
        let view = self.guest.ring().context("no ring")?;
        let member =
            view.ring().member_by_incarnation(self.shared.volume(node).incarnation).context("no member")?.index;
        let poll = async |position| {
            self.guest
                .poll_log(&view, member, Cursor { position, ..Cursor::default() }, 0)
                .await
                .map_err(|why| anyhow!(why))
        };
        poll(Some(poll(None).await?.end.position)).await.map(drop)
    }

    /// Sends commands, whose arguments are separated by spaces. Returns the last reply if all of them succeeded.
    async fn send(&self, node: usize, commands: &[&str]) -> Option<Reply> {
        let commands: Vec<Vec<&str>> = commands.iter().map(|command| command.split(' ').collect()).collect();
        let mut replies = Connections::new(self.shared).pipeline(node, &commands).await?;
        if replies.iter().any(|reply| matches!(reply, Reply::Error(_))) { None } else { replies.pop() }
    }

    /// Creates a key that has never been written.
    async fn set(&self, node: usize, database: u8, key: &str) -> Result<()> {
        let sent_ms = self.shared.true_wall_ms();
        self.send(node, &[&format!("SELECT {database}"), &format!("SET {key} 1")])
            .await
            .context("SET has failed")?;
        self.expect(database, key, true, sent_ms);
        Ok(())
    }

    /// Sends a command that deletes these keys.
    async fn delete(&self, node: usize, database: u8, command: &str, keys: &[String]) -> Result<()> {
        let sent_ms = self.shared.true_wall_ms();
        for fact in &mut *self.checker.facts.lock() {
            if keys.iter().any(|key| Database::decode_key(&fact.key).1 == *key) {
                fact.until_ms = fact.until_ms.min(sent_ms);
            }
        }
        self.send(node, &[&format!("SELECT {database}"), command]).await.context("a deletion has failed")?;
        keys.iter().for_each(|key| self.expect(database, key, false, sent_ms));
        Ok(())
    }

    fn expect(&self, database: u8, key: &str, exists: bool, sent_ms: u64) {
        let key = Database::from_number(database).unwrap_or_default().stored_key(&key.to_owned().into());
        self.checker.facts.lock().push(Fact {
            key,
            exists,
            sent_ms,
            from_ms: self.shared.true_wall_ms(),
            until_ms: u64::MAX,
        });
    }

    /// Moves a random amount between two accounts, and records the transaction under a key of its own. `tag` is empty or a hash tag.
    async fn transfer(&self, node: usize, tag: &str) {
        let (amount, receipt) = (self.random(1 << 30), format!("receipt{tag}{}", self.random(1 << 40)));
        let [debit, credit] =
            ["DECRBY", "INCRBY"].map(|name| format!("{name} {ACCOUNT}{tag}{} {amount}", self.random(16)));
        let sent_ms = self.shared.true_wall_ms();
        if self.send(node, &["MULTI", &debit, &credit, &format!("SET {receipt} 1"), "EXEC"]).await.is_some() {
            self.expect(0, &receipt, true, sent_ms);
        }
    }

    fn random(&self, end: usize) -> usize {
        self.shared.random() as usize % end
    }
}

fn short_intervals() -> Options {
    Options { interval: Duration::from_millis(300), workers: 16, ..Options::default() }
}

async fn join(shared: &Arc<Shared>, skew_ms: &Arc<AtomicI64>) -> Result<Guest> {
    let nodes: Vec<String> =
        (0..shared.scenario.nodes).map(|node| format!("{}:{PEER_PORT}", host::name(node))).collect();
    loop {
        let (engine, limits, clock) = (Arc::new(MemoryEngine::new()), Limits::default(), shared.clone());
        let skew_ms = skew_ms.clone();
        let resources = Resources {
            committer: Committer::inline(engine.clone(), &limits, Duration::ZERO, |_, _| {}),
            overlays: node::overlays(&limits),
            wall: Arc::new(move || {
                Duration::from_millis(clock.true_wall_ms().saturating_add_signed(skew_ms.load(Relaxed)))
            }),
            engine,
            stalls: StallMeter::default(),
            tls: None,
        };
        match Guest::join_with(&nodes, sockets::connector(shared, CLIENTS), resources, limits).await {
            Ok(guest) => return Ok(guest),
            Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
        }
    }
}
