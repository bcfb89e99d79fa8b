//! Restores an archive, a backup or a Redis RDB file into a cluster.
//!
//! * A *full* restore loads all keys. It records its source and progress in the *marker*, a hidden record in the cluster, so that it
//!   can be resumed. A *selective* restore loads only some keys, and has no marker.
//! * A *standby* is a cluster without clients that *follows* another cluster: it restores that cluster's new segments or backups. It is
//!   *promoted* when it stops following and may serve clients.
//! * To *synchronize* a non-empty cluster with a backup is to write and delete keys until the cluster equals the backup.
//!
//! The functions share some parameters. `store` reads and writes the keys of the cluster, and `cluster` queries its members. `from`
//! is the source's URL and parsed location.

use crate::archive::{Archive, FlaggedSlots, Segment, Session, lag_warning, restore_in_place};
use crate::choice::{Purpose, Scope};
use crate::cluster::Cluster;
use crate::create::data_id;
use crate::cut::NOT_CAUSAL_WARNING;
use crate::lineage::Lineage;
use crate::marker::{RestoreMarker, StandbyState, read_marker, write_marker};
use crate::progress::{Phase, Progress};
use crate::promotion::Promotion;
use crate::rdb_restore::{check_decryption_key, load, prepare};
use crate::retry::cluster_error;
use crate::source::{Found, RdbFiles, RestoreOptions, Source, find};
use crate::undo::{Undo, report_earlier_attempts};
use crate::{Error, Location, verify};
use annulus_redis::dataset;
use annulus_redis::store::KeyValue;
use futures::future::join_all;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A standby looks for a newer source after a tenth of the time since it has last advanced, within these bounds.
const FOLLOW_INTERVAL_MIN: Duration = Duration::from_secs(2);
const FOLLOW_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Restores from `from`, which is a backup, a file that ends in `.rdb`, or a backup directory or part of one.
///
/// For a full restore, the cluster must be empty or contain only data from an earlier attempt of this restore. With
/// [`may_replace`](RestoreOptions::may_replace), it may also contain data from another incomplete restore, which is replaced.
/// Expired keys are omitted. If a key cannot be stored, the other keys are restored, and the restore then fails unless
/// [`allow_skipped_keys`](RestoreOptions::allow_skipped_keys) is set.
///
/// If the cluster is a [standby](RestoreOptions::follow), it need not be empty. It receives the newest data, and is then promoted.
///
/// # Errors
/// Fails with [`Error`]. Running the same restore again resumes it.
pub async fn restore(
    cluster: Arc<dyn Cluster>,
    store: Arc<dyn KeyValue>,
    (url, location): (&str, &Location),
    options: &RestoreOptions,
    progress: &Progress,
) -> Result<(), Error> {
    let (flagged, rejected) = Default::default();
    let restore = Restore { cluster, store, url, location, options, progress, flagged, rejected };
    if options.follow {
        return restore.follow().await;
    }
    if !options.is_full() {
        return restore.selected_keys().await;
    }
    let Some(Reached { mut marker, .. }) = restore.catch_up().await? else { return Ok(()) };
    if let Some(warning) = marker.archive.as_ref().and_then(|state| lag_warning(state.goal_ms, options.until_ms)) {
        progress.note(warning);
    }
    if marker.archive.as_ref().is_some_and(|state| state.lacks_causality) {
        progress.update(|report| {
            let separator = if report.message.is_empty() { "" } else { "; " };
            report.message = format!("{}{separator}{NOT_CAUSAL_WARNING}", report.message);
        });
    }
    if let Some(standby) = &marker.standby {
        // Write a file next to the backups, from which the original cluster learns that this standby has replaced it.
        Promotion::record(&Scope::of(location).0, standby, &*restore.store, progress).await;
    }
    // A standby may follow a directory, but be promoted with the URL of one backup. Record the URL of this restore. If this
    // restore is repeated, the URL then matches the marker, and nothing is restored twice.
    url.clone_into(&mut marker.from);
    marker.lineage.iter_mut().for_each(|lineage| lineage.restored_ms = restore.store.now_ms());
    marker.is_done = true;
    write_marker(&*restore.store, &marker).await
}

struct Restore<'a> {
    cluster: Arc<dyn Cluster>,
    store: Arc<dyn KeyValue>,
    url: &'a str,
    location: &'a Location,
    options: &'a RestoreOptions,
    progress: &'a Progress,
    flagged: FlaggedSlots,
    /// The last source that has failed verification, and the reason.
    rejected: Mutex<Option<(String, String)>>,
}

/// A cluster that holds a whole recovery point.
struct Reached {
    /// The caller must store it as done before clients get access.
    marker: RestoreMarker,
    /// Whether the cluster can continue with the next segment of an archive.
    is_following: bool,
}

impl Restore<'_> {
    /// Restores the newest data in a directory, and then all newer data, until the process is interrupted. Fails if it cannot start, if
    /// it skips keys without permission, or if the object store rejects the credentials.
    async fn follow(&self) -> Result<(), Error> {
        if !self.options.may_replace {
            return Err(Error::Invalid(String::from(
                "--follow deletes all keys that are not in the backups; block client access, and add --anew",
            )));
        }
        if self.location.name().ends_with(".rdb") {
            return Err(Error::Invalid(String::from(
                "a standby cannot follow an RDB file; specify a backup directory",
            )));
        }
        // Whether the cluster has become a standby. Until it has, every permanent error ends the process.
        let mut has_started =
            read_marker(&*self.store).await?.is_some_and(|marker| !marker.is_done && marker.standby.is_some());
        let mut advanced_at = Instant::now();
        loop {
            let up_to = self.progress.report().up_to;
            let outcome = match self.catch_up().await {
                Ok(Some(Reached { marker, is_following })) => {
                    has_started = true;
                    if is_following { self.session(marker).follow().await } else { Ok(()) }
                }
                Ok(None) => return Err(Error::Invalid(self.progress.report().message)),
                Err(error) => Err(error),
            };
            match outcome {
                Ok(()) => {}
                Err(Error::Skipped) => return Err(Error::Skipped),
                Err(error) if error.is_permanent() && !has_started => return Err(error),
                // The credentials may have been rotated, and only a new pod reads their Secret again. So exit, but with
                // `Error::Cluster`, which counts as retryable.
                Err(error @ (Error::Store(_) | Error::Credentials(_))) if error.is_permanent() => {
                    return Err(Error::Cluster(error.to_string()));
                }
                Err(error) => {
                    tracing::warn!(%error, "trying again");
                    self.warn(Some(error.to_string()));
                }
            }
            if self.progress.report().up_to != up_to {
                advanced_at = Instant::now();
            }
            sleep((advanced_at.elapsed() / 10).clamp(FOLLOW_INTERVAL_MIN, FOLLOW_INTERVAL_MAX)).await;
        }
    }

    async fn selected_keys(&self) -> Result<(), Error> {
        let own = self.cluster.ring().map(|view| data_id(view.ring()));
        let Found { source, lineage, warning, .. } = self.find(Purpose::Keys(own)).await?;
        let source =
            source.ok_or_else(|| Error::Invalid(format!("{} has nothing to restore", self.location.path())))?;
        self.progress.note(source.describe(own, self.cluster.now_ms()));
        warning.into_iter().for_each(|warning| self.progress.note(warning));
        report_earlier_attempts(&*self.store, self.options, self.progress).await?;
        let flushes = self.cluster.flush_times().await;
        let restored = match source {
            Source::Archive(archive, point) => {
                let undo = Undo::new(&*self.store, self.options, Scope::of(self.location).0)?;
                restore_in_place((&flushes, &*self.store), (&archive, &point), undo, self.options, self.progress)
                    .await
            }
            Source::Files(files) => self.load_files((files, lineage), None, None).await.map(drop),
        };
        self.progress.update(|report| report.message.clear());
        self.check_flushes(&flushes).await.and(restored)
    }

    /// Fails if a restored database was flushed after the times `before`, because the counts of the report are then wrong.
    async fn check_flushes(&self, before: &[u64]) -> Result<(), Error> {
        let report = self.progress.report();
        let named = &self.options.databases;
        let is_restored = |database: u8| match &report.plan[..] {
            [] => named.is_empty() || named.contains(&database),
            plan => plan.iter().any(|counts| counts.database == u64::from(database)),
        };
        let flushed = (0..).zip(self.cluster.flush_times().await).find(|&(database, time)| {
            is_restored(database) && time > before.get(usize::from(database)).copied().unwrap_or(0)
        });
        match flushed.filter(|_| report.keys + report.kept > 0) {
            None => Ok(()),
            Some((database, _)) => Err(Error::Invalid(format!(
                "database {database} was flushed during the restore, so it may lack some of the keys; run the restore again"
            ))),
        }
    }

    /// Restores the data that the cluster lacks. Returns `None` if the restore was already done.
    async fn catch_up(&self) -> Result<Option<Reached>, Error> {
        let options = self.options;
        let previous = read_marker(&*self.store).await?;
        let mut resumable = previous
            .clone()
            .filter(|marker| !marker.is_done && (marker.run == options.run || options.may_replace));
        let standby = resumable.as_ref().and_then(|resumable| resumable.standby.clone());
        self.progress.update(|report| report.up_to = standby.as_ref().and_then(StandbyState::recovery_point));
        // Checking that a cluster is empty requires all members. A standby skips that check, because its keys may be replaced.
        if standby.is_none() {
            wait_for_all_members(&*self.cluster, options.wait_max, self.progress).await?;
        }
        if self.is_done(previous.as_ref()).await? {
            return Ok(None);
        }
        let mut is_following = false;
        let mut obstacle = None;
        if let Some(marker) = &mut resumable
            && self.continues_archive(marker).await?
        {
            let session = self.session(marker.clone());
            obstacle = session.resume().await?;
            *marker = session.marker();
            is_following = obstacle.is_none();
            if marker.standby.is_none() || options.until_ms.is_some() {
                let reached = Reached { marker: session.marker(), is_following };
                return obstacle.map_or(Ok(Some(reached)), |obstacle| Err(Error::Invalid(obstacle)));
            }
        }
        let Found { source, lineage, warning, .. } = self.find_next(resumable.as_ref(), is_following).await?;
        let (marker, is_following) = match source {
            Some(Source::Archive(archive, point)) => {
                (self.start_archive((archive, &point), lineage, resumable.as_ref()).await?, true)
            }
            Some(Source::Files(files)) => {
                let loaded = self.load_files((files, lineage), previous.as_ref(), resumable.as_ref()).await?;
                (loaded.unwrap_or_default(), false)
            }
            None => {
                let marker = self.keep(resumable.unwrap_or_default(), obstacle, warning)?;
                return Ok(Some(Reached { marker, is_following }));
            }
        };
        self.warn(warning);
        Ok(Some(Reached { marker, is_following }))
    }

    /// Returns whether the cluster's marker shows that this restore has succeeded before, and reports that.
    async fn is_done(&self, marker: Option<&RestoreMarker>) -> Result<bool, Error> {
        let Some(done) = marker.filter(|marker| marker.from == self.url && marker.is_done) else {
            return Ok(false);
        };
        let is_same = self.options.until_ms.is_none() && done.archive.is_none()
            || done.standby.is_some()
            || done.version == self.options.archive_version();
        if !is_same || !dataset::has_keys(&*self.store).await.map_err(cluster_error)? {
            return Ok(false);
        }
        let why = format!("already restored at {}; nothing was written", done.started_at);
        self.progress.update(|report| {
            report.name = done.name.clone();
            report.message = why;
            report.skipped = done.skipped.clone();
        });
        Ok(true)
    }

    /// Returns whether the restore continues from the marker's checkpoint in an archive.
    async fn continues_archive(&self, marker: &RestoreMarker) -> Result<bool, Error> {
        let Some(state) = marker.archive.as_ref().filter(|_| !marker.is_synchronizing) else { return Ok(false) };
        let is_in_scope = match Scope::of(self.location).1 {
            Scope::Directory => RdbFiles::at(self.location).await?.is_none(),
            Scope::Backups => false,
            Scope::Archives => true,
            Scope::Archive(id) => id == state.data,
        };
        let is_same = marker.from == self.url && marker.version == self.options.archive_version();
        Ok(is_in_scope && (is_same || marker.standby.is_some()))
    }

    /// Finds the source that a new cluster or a standby restores next. `resumable` is the marker of an incomplete restore.
    async fn find_next(&self, resumable: Option<&RestoreMarker>, is_following: bool) -> Result<Found, Error> {
        let Some((marker, state)) = resumable.and_then(|marker| Some((marker, marker.standby_state()?))) else {
            return self.find_first(resumable).await;
        };
        if self.options.until_ms.is_some() {
            let why = "this standby does not follow that archive; create a new cluster to restore it to a time";
            return Err(Error::Invalid(why.to_owned()));
        }
        let purpose = Purpose::Standby { state: &state, is_following, is_promotion: !self.options.follow };
        let mut found = self.find(purpose).await?;
        if found.lacks_primary && marker.archive.is_some() && state.recovery_point().is_some() {
            let path = self.location.path();
            let cluster = state.cluster;
            let advice =
                found.warning.unwrap_or_else(|| String::from("specify the same backup directory as before"));
            return Err(Error::Invalid(format!("{path} has no archive of cluster {cluster}; {advice}")));
        }
        if found.lacks_primary && marker.from != self.url {
            // Start over as a new standby, so that an administrator can correct a mistyped URL.
            return self.find(Purpose::NewStandby).await;
        }
        if matches!(&found.source, Some(Source::Files(files)) if state.is_in_sync && marker.refers_to(files)) {
            found.source = None;
        }
        let Some(why) = self.reject(found.source.as_ref(), marker).await? else { return Ok(found) };
        found.source = None;
        if marker.archive.is_none() && Scope::of(self.location).1 == Scope::Directory {
            // The standby continues with backups.
            found = find(&self.location.child("latest"), purpose, self.options, self.cluster.now_ms()).await?;
        }
        Ok(Found { warning: Some(why), ..found })
    }

    /// Returns why a standby must not delete its data for a source. It verifies each source only once.
    async fn reject(&self, source: Option<&Source>, marker: &RestoreMarker) -> Result<Option<String>, Error> {
        let name = match source {
            Some(Source::Archive(archive, point)) => format!("{} {}", archive.history(), point.base_segment()),
            Some(Source::Files(files)) if marker.archive.is_some() => {
                format!("{} {}", files.name(), files.version())
            }
            _ => return Ok(None),
        };
        if let Some((_, why)) = self.rejected.lock().as_ref().filter(|(rejected, _)| *rejected == name) {
            return Ok(Some(why.clone()));
        }
        let identity = self.options.identity.as_ref();
        let verified = async {
            match source {
                Some(Source::Archive(archive, point)) => {
                    point.check_readable(self.options)?;
                    archive.verify_point(point).await
                }
                Some(Source::Files(RdbFiles::Backup(directory, manifest))) => {
                    check_decryption_key(manifest, identity)?;
                    verify(directory, manifest, identity).await?.pop().map_or(Ok(()), Err)
                }
                _ => Ok(()),
            }
        };
        let why = match verified.await {
            Ok(()) => return Ok(None),
            // A follower exits, because its replacement may have the key.
            Err(error @ Error::Credentials(_)) if self.options.follow => return Err(error),
            Err(error @ (Error::Invalid(_) | Error::Credentials(_))) => error.to_string(),
            Err(error @ Error::Corrupt { .. }) => self.rejected.lock().insert((name, error.to_string())).1.clone(),
            Err(error) => return Err(error),
        };
        Ok(Some(why))
    }

    /// Finds the source of a new cluster. An incomplete restore from the same URL continues with its backup, if that still exists.
    async fn find_first(&self, resumable: Option<&RestoreMarker>) -> Result<Found, Error> {
        if self.options.follow {
            return self.find(Purpose::NewStandby).await;
        }
        let is_resumed = |marker: &&RestoreMarker| {
            marker.from == self.url && !marker.name.is_empty() && self.options.until_ms.is_none()
        };
        if let Some(marker) = resumable.filter(is_resumed)
            && let Some(files) = RdbFiles::at(&Scope::of(self.location).0.child(&marker.name)).await?
            && marker.refers_to(&files)
        {
            let lineage = marker.lineage.clone().unwrap_or_default();
            return Ok(Found { source: Some(Source::Files(files)), lineage, ..Found::default() });
        }
        self.find(Purpose::NewCluster).await
    }

    async fn find(&self, purpose: Purpose<'_>) -> Result<Found, Error> {
        find(self.location, purpose, self.options, self.cluster.now_ms()).await
    }

    /// Replaces the data of an incomplete restore, if any, with a recovery point.
    async fn start_archive(
        &self,
        (archive, point): (Archive, &Segment),
        lineage: Lineage,
        resumable: Option<&RestoreMarker>,
    ) -> Result<RestoreMarker, Error> {
        let data = archive.history();
        let standby =
            resumable.and_then(|resumable| resumable.standby.clone()).map(|standby| match standby.data {
                followed if followed == data => StandbyState { is_in_sync: false, ..standby },
                _ => StandbyState { cluster: point.cluster, data, ..StandbyState::default() },
            });
        let new = RestoreMarker::new(self.url.to_owned(), self.options.run.clone(), self.store.now_ms());
        let marker =
            RestoreMarker { version: self.options.archive_version(), standby, lineage: Some(lineage), ..new };
        let session = Session::new((&self.store, &self.flagged), archive, marker, self.options, self.progress);
        session.start(&self.cluster, point, resumable.is_some()).await?;
        Ok(session.marker())
    }

    async fn load_files(
        &self,
        source: (RdbFiles, Lineage),
        previous: Option<&RestoreMarker>,
        resumable: Option<&RestoreMarker>,
    ) -> Result<Option<RestoreMarker>, Error> {
        let options = self.options;
        let progress = self.progress;
        let prepared = prepare(&*self.store, self.url, source, (previous, resumable), options).await?;
        load((&self.cluster, &self.store), prepared, self.cluster.now_ms(), options, progress).await
    }

    /// Reports on a standby for which there is no newer source. Fails unless it holds a whole recovery point.
    fn keep(
        &self,
        marker: RestoreMarker,
        obstacle: Option<String>,
        warning: Option<String>,
    ) -> Result<RestoreMarker, Error> {
        let obstacle = obstacle.map(|obstacle| format!("{obstacle}, so this cluster lacks all later writes"));
        let why = obstacle.into_iter().chain(warning).reduce(|first, second| format!("{first}; {second}"));
        if marker.standby_state().is_none_or(|state| !state.is_in_sync) {
            let why = why.unwrap_or_else(|| String::from("there is no complete backup or recovery point"));
            let why = format!("{}: {why}", self.location.path());
            return Err(if self.options.follow { Error::Cluster(why) } else { Error::Invalid(why) });
        }
        self.warn(why);
        self.progress.update(|report| report.skipped = marker.skipped.clone());
        marker.skipped.check(self.options.allow_skipped_keys).map(|()| marker)
    }

    /// Reports that newer data is left out, or that none is.
    fn warn(&self, warning: Option<String>) {
        self.progress.update(|report| {
            report.phase = if warning.is_some() { Phase::Waiting } else { Phase::Running };
            report.message = warning.unwrap_or_default();
        });
    }

    /// Returns the session that continues from a marker's checkpoint.
    fn session(&self, marker: RestoreMarker) -> Session<'_> {
        let data = marker.archive.as_ref().map(|state| state.data).unwrap_or_default();
        let archive = Archive::new(&Scope::of(self.location).0, data);
        Session::new((&self.store, &self.flagged), archive, marker, self.options, self.progress)
    }
}

/// Waits until all members respond. Otherwise the cluster could appear empty although an unreachable member has keys.
///
/// # Errors
/// Fails with [`Error::Cluster`] if a member is unreachable for longer than `wait_max`.
pub async fn wait_for_all_members(
    cluster: &dyn Cluster,
    wait_max: Duration,
    progress: &Progress,
) -> Result<(), Error> {
    let deadline = Instant::now() + wait_max;
    loop {
        let ring = cluster.ring().ok_or_else(|| Error::Cluster(String::from("the cluster has no ring")))?;
        // A member is `gone` if its data is known to be destroyed.
        let members = ring.ring().members.iter().filter(|member| !member.gone);
        let requests =
            members.map(|member| async move { (&member.name, cluster.member_status(member.index).await) });
        let down = join_all(requests)
            .await
            .into_iter()
            .find_map(|(name, status)| Some(format!("{name} ({})", status.err()?)));
        let Some(down) = down else { return Ok(()) };
        let why = format!("a node is not responding: {down}");
        if Instant::now() >= deadline {
            return Err(Error::Cluster(why));
        }
        progress.update(|report| report.message = why);
        sleep(Duration::from_millis(500)).await;
    }
}
