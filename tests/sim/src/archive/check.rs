//! Checks every segment of an archive, by replaying it into memory with the production code.

use crate::shared::Shared;
use annulus_backup::archive::{Archive, Replay, Segment, Target};
use annulus_backup::{Error, Location, Progress, ReplayState};
use annulus_redis::database::Database;
use annulus_redis::dataset::{Entry, ItemConverter};
use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use dynamo::object::Object;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The values of all keys with this prefix add up to zero.
pub(super) const ACCOUNT: &str = "account";

/// What clients know about a key.
pub(super) struct Fact {
    /// The stored key.
    pub(super) key: Bytes,
    pub(super) exists: bool,
    /// When the write was sent.
    pub(super) sent_ms: u64,
    /// When the write was acknowledged.
    pub(super) from_ms: u64,
    /// When the next write started.
    pub(super) until_ms: u64,
}

#[derive(Default)]
pub(super) struct Checker {
    pub(super) facts: Mutex<Vec<Fact>>,
    /// The last segment that has been checked.
    pub(super) newest: Mutex<Segment>,
    /// For each recovery point that has been checked, whether it is marked as causal.
    pub(super) causal_points: Mutex<Vec<bool>>,
}

#[derive(Default)]
struct Memory(Mutex<BTreeMap<Bytes, Object>>);

#[tonic::async_trait]
impl Target for Memory {
    async fn write(&self, _worker: usize, entries: Vec<Entry>) -> Result<(), Error> {
        self.0.lock().extend(entries);
        Ok(())
    }

    async fn flush(&self, database: Database) -> Result<(), Error> {
        self.0.lock().retain(|key, _| Database::of_key(key) != database);
        Ok(())
    }

    async fn save(&self, _: &ReplayState) -> Result<(), Error> {
        Ok(())
    }
}

/// A restored cluster.
type Restored = (Arc<Memory>, ReplayState);

impl Checker {
    /// Checks each new segment, until it finds a violation.
    pub(super) async fn run(self: Arc<Self>, shared: Arc<Shared>, bucket: Location) {
        if let Err(error) = self.follow(&shared, &bucket).await {
            let number = self.newest.lock().number + 1;
            shared.report_violation("recovery-points", format!("segment {number}: {error:#}"));
        }
    }

    async fn follow(&self, shared: &Shared, bucket: &Location) -> Result<()> {
        let mut standby: Option<Restored> = None;
        loop {
            tokio::time::sleep(Duration::from_millis(20)).await;
            let Some(archive) = Archive::all(bucket).await?.pop() else { continue };
            let number = self.newest.lock().number + 1;
            let Ok(segment) = archive.segment(number).await else { continue };
            shared.trace.log(|| format!("segment {number}, recovery point: {}", segment.is_recovery_point()));
            standby.take_if(|_| segment.gap == number);
            if let Some(standby) = &mut standby {
                self.advance(&archive, standby, &segment).await.context("on a standby")?;
            }
            if segment.is_recovery_point() {
                let mut restored = (Arc::default(), Replay::initial_state(&archive, &segment));
                self.advance(&archive, &mut restored, &segment).await.context("after a restore")?;
                standby.get_or_insert(restored);
                self.causal_points.lock().push(segment.is_causal);
            }
            *self.newest.lock() = segment;
        }
    }

    async fn advance(&self, archive: &Archive, (memory, state): &mut Restored, segment: &Segment) -> Result<()> {
        let replay = Replay {
            archive: archive.clone(),
            target: memory.clone(),
            identity: None,
            workers: 2,
            progress: Progress::default(),
        };
        replay.advance(state, segment).await?;
        let (objects, facts) = (memory.0.lock(), self.facts.lock());
        let has = |key| objects.get(key).is_some_and(|object| object.visible_ignoring_expiry().is_some());
        // Each key is created only once, so its presence identifies a write.
        let included = facts.iter().filter(|fact| segment.is_causal && fact.exists && has(&fact.key));
        let complete_ms = included.map(|fact| fact.sent_ms).fold(segment.time_ms, u64::max);
        for Fact { key, exists, sent_ms, from_ms, until_ms } in &*facts {
            let (found, applies) = (has(key), *from_ms < complete_ms && segment.cut_ms < *until_ms);
            ensure!(
                !applies || found == *exists,
                "{key:?} exists: {found}, despite a write {} ms earlier",
                complete_ms - from_ms
            );
            ensure!(!(found && *exists && *sent_ms > segment.cut_ms), "{key:?} was created after the cut");
        }
        let (mut total, mut converter) = (0, ItemConverter::new(segment.time_ms));
        for (key, object) in &*objects {
            if let Some(balance) = object.visible_ignoring_expiry().filter(|_| key.starts_with(ACCOUNT.as_bytes()))
            {
                total += std::str::from_utf8(&balance.string())?.parse::<i64>()?;
            }
            converter.add(key.clone(), object.clone()).map_err(|why| anyhow!("{key:?} is unreadable: {why}"))?;
        }
        ensure!(total == 0, "the accounts add up to {total}");
        converter
            .finish()
            .try_for_each(|item| item.map(drop).map_err(|why| anyhow!("a collection is unreadable: {why}")))
    }
}
