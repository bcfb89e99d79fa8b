//! Restores an archive into a cluster, and lets a standby follow it.
//!
//! The restore marker holds the checkpoint. Until it is done, nodes do not sweep pages, and clients must stay disconnected: a
//! collection may be unreadable in the middle of a segment.

use super::bucket::Archive;
use super::next_goal::{NextGoal, Pace, Position};
use super::replay::Replay;
use super::segment::Segment;
use super::settings::WRITE_LIFETIME;
use super::target::{ClusterTarget, FlaggedSlots};
use crate::Error;
use crate::cluster::Cluster;
use crate::manifest::rfc3339;
use crate::marker::{ReplayState, RestoreMarker, StandbyState, replace_marker, write_marker};
use crate::progress::{Phase, Progress};
use crate::rate_limiter::RateLimiter;
use crate::reader::Reader;
use crate::retry::cluster_error;
use crate::source::RestoreOptions;
use annulus_redis::dataset::{self, SWEEP_CHECK_INTERVAL};
use annulus_redis::store::KeyValue;
use dynamo::ring::DATA_LEVEL;
use dynamo::token::SLOTS;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::time::sleep;

/// A standby applies up to this many segments without a lease, so that it does not write one for each.
const UNLEASED_SEGMENTS_MAX: u64 = 100;

/// The restore of one archive into a cluster.
pub(crate) struct Session<'a> {
    target: Arc<ClusterTarget>,
    replay: Replay,
    options: &'a RestoreOptions,
}

impl<'a> Session<'a> {
    /// `marker` is the cluster's marker, or the one that [`start`](Self::start) is to store.
    pub(crate) fn new(
        (store, flagged): (&Arc<dyn KeyValue>, &FlaggedSlots),
        archive: Archive,
        marker: RestoreMarker,
        options: &'a RestoreOptions,
        progress: &Progress,
    ) -> Self {
        let workers = options.workers.max(1);
        let limit = options.bytes_per_second.unwrap_or(u64::MAX);
        let target = Arc::new(ClusterTarget {
            store: store.clone(),
            marker: Mutex::new(marker),
            flagged: flagged.clone(),
            limiters: (0..workers).map(|_| RateLimiter::new(move || limit)).collect(),
            progress: progress.clone(),
        });
        let identity = options.identity.clone();
        let progress = progress.clone();
        let replay = Replay { archive, target: target.clone(), identity, workers, progress };
        Self { target, replay, options }
    }

    pub(crate) fn marker(&self) -> RestoreMarker {
        self.target.marker.lock().clone()
    }

    /// Restores a recovery point from its base. `has_predecessor` means that the cluster holds the data of an incomplete restore.
    pub(crate) async fn start(
        &self,
        cluster: &Arc<dyn Cluster>,
        point: &Segment,
        has_predecessor: bool,
    ) -> Result<(), Error> {
        let store = &*self.target.store;
        point.check_readable(self.options)?;
        if !(self.options.may_replace && has_predecessor)
            && dataset::has_keys(store).await.map_err(cluster_error)?
        {
            let why = "the cluster holds keys, which a restore never replaces; restore into a new cluster, select keys with --database or --keys, or add --anew to replace an incomplete restore";
            return Err(Error::Invalid(why.to_owned()));
        }
        self.replay.progress.update(|report| (report.name, report.percent) = (String::from("archive"), Some(0)));
        self.target.marker.lock().archive = Some(Replay::initial_state(&self.replay.archive, point));
        self.report_phase();
        let clearing = self.marker().while_clearing();
        match has_predecessor {
            true => replace_marker(store, &clearing).await?,
            false => write_marker(store, &clearing).await?,
        }
        sleep(if has_predecessor { WRITE_LIFETIME } else { SWEEP_CHECK_INTERVAL }).await;
        self.target.clear(&Reader::new(cluster.clone(), None, self.options.wait_max)).await?;
        self.advance(point).await
    }

    /// Completes the checkpoint's goal, and then advances a standby as far as possible. Returns a description of
    /// the obstacle that stops the restore, if any. Reaching the end of the archive or the requested time is not
    /// an obstacle.
    pub(crate) async fn resume(&self) -> Result<Option<String>, Error> {
        let archive = &self.replay.archive;
        let state = self.state();
        self.replay.progress.update(|report| report.name = String::from("archive"));
        let own = match archive.segment(state.goal).await {
            Ok(own) if self.position().is_at(&own) => Ok(own),
            Ok(_) => {
                Err(format!("{} is not the archive that this cluster was restored from", archive.root.path()))
            }
            Err(error @ Error::Corrupt { .. }) => {
                Err(format!("the segment that this cluster was restored to has expired, or {error}"))
            }
            Err(error) => return Err(error),
        };
        if state.applied < state.goal {
            // Writes of the interrupted attempt may still be in flight.
            sleep(WRITE_LIFETIME).await;
        }
        match &own {
            Ok(own) => match self.advance(own).await {
                Err(error @ Error::Corrupt { .. }) => return Ok(Some(error.to_string())),
                advanced => advanced?,
            },
            Err(obstacle) if state.applied < state.goal => return Ok(Some(obstacle.clone())),
            // The cluster no longer needs a segment that it has applied.
            Err(_) => {}
        }
        if self.marker().standby.is_none() {
            return Ok(None);
        }
        let NextGoal { goal, obstacle } = archive.next_goal(self.position(), true, self.options).await?;
        if let Some(goal) = &goal {
            self.advance(goal).await?;
        }
        match (goal.ok_or(()).or(own), self.options.until_ms) {
            (Ok(reached), Some(until_ms)) => archive.check_until(&reached, until_ms).await.map(|()| None),
            (Err(missing), Some(_)) => Err(Error::Invalid(missing)),
            (reached, None) => Ok(reached.err().or(obstacle)),
        }
    }

    /// Applies each new segment, until something stops the standby or the archive falls silent.
    pub(crate) async fn follow(&self) -> Result<(), Error> {
        let mut pace = Pace::new();
        while let Some(lists) = pace.wait().await {
            let position = self.position();
            let NextGoal { goal, obstacle } = self.replay.archive.next_goal(position, lists, self.options).await?;
            pace.record(position, goal.as_ref());
            if let Some(goal) = goal {
                self.advance(&goal).await?;
            }
            if obstacle.is_some() {
                break;
            }
        }
        Ok(())
    }

    /// Restores up to a segment, and records the new recovery point.
    async fn advance(&self, goal: &Segment) -> Result<(), Error> {
        let target = &self.target;
        let mut state = self.state();
        let up_to = rfc3339(goal.time_ms);
        if self.options.until_ms.is_some_and(|until_ms| !goal.is_before(until_ms)) {
            return Err(Error::Invalid(format!(
                "this standby has already reached {up_to}; create a new cluster to restore an earlier time"
            )));
        }
        if self.options.follow {
            let new = StandbyState { cluster: goal.cluster, data: state.data, ..StandbyState::default() };
            target.marker.lock().standby.get_or_insert(new);
        }
        if state.applied < goal.number {
            goal.check_readable(self.options)?;
            self.report_phase();
            let is_long = state.next_slot < SLOTS || goal.number - state.applied > UNLEASED_SEGMENTS_MAX;
            tokio::select! {
                never = self.replay.archive.hold_lease(state.applied, || target.store.now_ms()), if is_long => never,
                outcome = self.replay.advance(&mut state, goal) => outcome?,
            }
        }
        if let Some(standby) = &mut target.marker.lock().standby {
            standby.started_at.clone_from(&up_to);
            standby.keys = goal.keys.unwrap_or(0);
            standby.is_counted = goal.keys.is_some();
        }
        self.replay.target.save(&ReplayState { goal_ms: goal.time_ms, ..state }).await?;
        target.progress.update(|report| (report.up_to, report.percent) = (Some(up_to), Some(100)));
        Ok(())
    }

    /// Reports that the replay runs. A standby that starts over no longer has the recovery point that it reports.
    fn report_phase(&self) {
        let is_starting_over =
            self.position().reached_ms > 0 && self.state().next_slot < SLOTS && self.options.follow;
        self.replay.progress.update(|report| {
            (report.phase, report.message) = match is_starting_over {
                true => (
                    Phase::Waiting,
                    String::from("it is starting over from a new base; a promotion waits for that"),
                ),
                false => (Phase::Running, String::new()),
            }
        });
    }

    fn state(&self) -> ReplayState {
        self.target.marker.lock().archive.clone().unwrap_or_default()
    }

    fn position(&self) -> Position {
        let reached_ms = self.target.marker.lock().standby.as_ref().map_or(0, StandbyState::time_ms);
        let ReplayState { goal, goal_ms, .. } = self.state();
        Position { number: goal, time_ms: goal_ms, reached_ms }
    }
}

impl Segment {
    /// Checks that a cluster can decrypt and store the entries.
    pub(crate) fn check_readable(&self, options: &RestoreOptions) -> Result<(), Error> {
        let needed = self.level;
        if needed > DATA_LEVEL {
            let why = format!(
                "the archive has data level {needed}, but this version reads up to {DATA_LEVEL}; upgrade it"
            );
            return Err(Error::Invalid(why));
        }
        self.check_key(options.identity.as_ref())
    }
}
