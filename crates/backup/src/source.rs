//! The options of a restore, and its source: a recovery point of an archive, an RDB backup, or a Redis RDB file.

use crate::archive::{Archive, Segment};
use crate::catalog::Catalog;
use crate::choice::{Choice, Point, Purpose, Request, Scope, check_repetition, choose};
use crate::encryption::Identity;
use crate::history::History;
use crate::lineage::{Lineage, Parent};
use crate::manifest::rfc3339;
use crate::marker::RestoreMarker;
use crate::retry::cluster_error;
use crate::{Error, Location, Manifest};
use bytes::Bytes;
use std::time::Duration;
use tokio::time::timeout;
use uuid::Uuid;

/// How long a restore waits for a directory that it only checks for newer data.
const OTHER_DIRECTORY_TIMEOUT: Duration = Duration::from_secs(60);

/// Options for a restore.
#[derive(Clone, Default)]
pub struct RestoreOptions {
    /// Restore only the keys that match this pattern, replacing existing ones. The cluster then does not have to be empty.
    pub keys: Option<Bytes>,
    /// Restore only the keys of these databases, unless it is empty. The cluster then does not have to be empty.
    pub databases: Vec<u8>,
    /// Only report what a restore of selected keys would do.
    pub dry_run: bool,
    /// Restore only the keys that the cluster does not have. The cluster then does not have to be empty.
    pub only_missing: bool,
    /// Replace selected keys without first waiting for the cluster's archive to store their current values.
    pub is_final: bool,
    /// Succeed even if the cluster cannot store some keys or function libraries. It has no effect on the restore of an archive.
    pub allow_skipped_keys: bool,
    /// How long to wait for unreachable members.
    pub wait_max: Duration,
    /// Private key for an encrypted backup.
    pub identity: Option<Identity>,
    /// The caller asserts that no client has had access to the cluster yet. The data of another incomplete restore may then be
    /// deleted.
    pub may_replace: bool,
    /// An ID that all retries of this restore share. Without `may_replace`, an incomplete restore is resumed only if its ID is the
    /// same. If the ID differs, clients may have written to the cluster between the two restores.
    pub run: String,
    /// Run as a standby: restore all newer data of the same cluster until interrupted. A restore without this option promotes
    /// the standby.
    pub follow: bool,
    /// Restore an archive's last recovery point before this time, in milliseconds since the Unix epoch.
    pub until_ms: Option<u64>,
    /// Number of parallel workers that restore an archive.
    pub workers: usize,
    /// Maximum write rate of each of those workers.
    pub bytes_per_second: Option<u64>,
    /// The restored cluster's own backup directory. It contains that cluster's archive, and may contain newer data
    /// that was stored after an earlier restore.
    pub own_directory: Option<Location>,
    /// ID of the history with that newer data, if the user wants to repeat the restore anyway.
    pub discard: Option<Uuid>,
}

impl RestoreOptions {
    /// Returns whether this is a full restore, after which the cluster contains only the backup.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.keys.is_none() && self.databases.is_empty() && !self.only_missing
    }

    /// Distinguishes restores of an archive from the same URL.
    pub(crate) fn archive_version(&self) -> String {
        self.until_ms.map(|until_ms| until_ms.to_string()).unwrap_or_default()
    }
}

/// The source of a restore.
pub(crate) enum Source {
    Archive(Archive, Box<Segment>),
    Files(RdbFiles),
}

/// A source in RDB format.
pub(crate) enum RdbFiles {
    Backup(Location, Box<Manifest>),
    /// A Redis RDB file, with its size.
    Dump(Location, u64),
}

/// The result of [`find`].
#[derive(Default)]
pub(crate) struct Found {
    /// `None` if a standby keeps the data that it has.
    pub(crate) source: Option<Source>,
    /// The lineage of a cluster that is filled from the source.
    pub(crate) lineage: Lineage,
    /// Describes newer data that is left out.
    pub(crate) warning: Option<String>,
    /// Whether the directory has nothing of the cluster that a standby follows.
    pub(crate) lacks_primary: bool,
}

/// Finds the source at `location`, which is an RDB file, a backup, or a backup directory or part of one.
///
/// # Errors
/// Fails with [`Error::Invalid`] if there is no safe choice. For a standby that can wait for one, the error is transient.
pub(crate) async fn find(
    location: &Location,
    purpose: Purpose<'_>,
    options: &RestoreOptions,
    now_ms: u64,
) -> Result<Found, Error> {
    let (directory, mut scope) = Scope::of(location);
    let until_ms = options.until_ms;
    let named = RdbFiles::at(location).await?;
    if until_ms.is_some() && (named.is_some() || scope == Scope::Backups) {
        let why = "only an archive can be restored to a time; specify the backup directory";
        return Err(Error::Invalid(why.to_owned()));
    }
    if let Some(files) = named {
        let lineage = files.lineage(purpose, options, now_ms).await?;
        return Ok(Found { source: Some(Source::Files(files)), lineage, ..Found::default() });
    }
    if matches!(purpose, Purpose::Keys(_)) && until_ms.is_none() && scope == Scope::Directory {
        scope = Scope::Backups;
    }
    let request = Request { scope, purpose, until_ms, now_ms };
    let catalog = read_catalog(&directory, request).await?;
    let refusal = |why| {
        let why = format!("{}: {why}", location.path());
        if options.follow { Error::Cluster(why) } else { Error::Invalid(why) }
    };
    let Choice { point, mut warning } = choose(&catalog.histories, request).map_err(refusal)?;
    if warning.is_none() && until_ms.is_none() {
        warning = catalog.newer_unreadable(&directory).await?;
    }
    let lacks_primary = matches!(purpose, Purpose::Standby { state, .. }
        if !catalog.histories.iter().any(|history| history.is_of(state.data, state.cluster)));
    let Some((history, point)) = point else { return Ok(Found { warning, lacks_primary, ..Found::default() }) };
    let (name, source) = match point {
        Point::Archive(window) => {
            let archive = Archive::new(&directory, history.id);
            let segment = archive.recovery_point(window, until_ms).await?;
            (options.archive_version(), Source::Archive(archive, Box::new(segment)))
        }
        Point::Backup(backup) => {
            let files = RdbFiles::Backup(directory.child(&backup.name), Box::new(backup.clone()));
            (backup.name.clone(), Source::Files(files))
        }
    };
    let restored = (Parent { history: history.id, point: name }, until_ms.unwrap_or(point.time_ms()));
    let lineage = descend(&catalog.histories, restored, purpose, options, now_ms).await?;
    Ok(Found { source: Some(source), lineage, warning, lacks_primary: false })
}

/// Reads as much of a backup directory as the choice of a source needs. A standby polls the directory, but rarely
/// needs an archive's windows. It therefore lists the archives' files only if the summaries lead to an archive or
/// to an error.
async fn read_catalog(directory: &Location, request: Request<'_>) -> Result<Catalog, Error> {
    let is_standby = matches!(request.purpose, Purpose::NewStandby | Purpose::Standby { .. });
    let mut catalog =
        Catalog::read(directory, !is_standby && request.scope != Scope::Backups, request.now_ms).await?;
    let keeps_to_backups = |choice: Choice<'_>| !matches!(choice.point, Some((_, Point::Archive(_))));
    if is_standby && !choose(&catalog.histories, request).is_ok_and(keeps_to_backups) {
        catalog = Catalog::read(directory, true, request.now_ms).await?;
    }
    // A standby ignores unreadable backups and archives if it has another source, because it runs unattended.
    if !is_standby || catalog.histories.is_empty() {
        take_unreadable(&mut catalog, request)?;
    }
    Ok(catalog)
}

/// Fails if the request could refer to a backup or an archive that is unreadable.
fn take_unreadable(catalog: &mut Catalog, request: Request<'_>) -> Result<(), Error> {
    let may_be_backup = request.until_ms.is_none() && matches!(request.scope, Scope::Directory | Scope::Backups);
    let backup = catalog.unreadable_backups.pop_if(|_| may_be_backup).map(|(_, error)| error);
    let mut archives = catalog.unreadable_archives.drain(..).filter(|(archive, _)| match request.scope {
        Scope::Archive(id) => archive.history() == id,
        scope => scope != Scope::Backups,
    });
    backup.or(archives.next().map(|(_, error)| error)).map_or(Ok(()), Err)
}

/// Returns the lineage of a cluster that is restored from a parent at a time. `histories` are those of the parent's directory.
///
/// # Errors
/// Fails if that would repeat a restore whose cluster has stored newer data.
async fn descend(
    histories: &[History],
    (parent, time_ms): (Parent, u64),
    purpose: Purpose<'_>,
    options: &RestoreOptions,
    now_ms: u64,
) -> Result<Lineage, Error> {
    let is_new_cluster = matches!(purpose, Purpose::NewCluster);
    let own = read_if_possible(options.own_directory.as_ref().filter(|_| is_new_cluster), now_ms).await;
    let mut seen: Vec<&History> = histories.iter().chain(&own).collect();
    if is_new_cluster {
        check_repetition(&seen, (&parent, time_ms), options.until_ms.is_some(), options.discard)
            .map_err(Error::Invalid)?;
    }
    // The new cluster replaces only the histories that the restore has passed over: those in the source's
    // directory, and one that the user discards. The source was never compared with the other histories in
    // `own_directory`.
    let is_passed_over = |history: &History| {
        histories.iter().any(|listed| listed.id == history.id) || Some(history.id) == options.discard
    };
    seen.retain(|history| is_passed_over(history));
    Ok(Lineage::new(parent, &seen))
}

/// Reads a backup directory other than the source's. A failure is only logged, because the credentials need not
/// cover this directory, and it may have been lost in the same disaster as the cluster.
async fn read_if_possible(directory: Option<&Location>, now_ms: u64) -> Vec<History> {
    let Some(directory) = directory else { return Vec::new() };
    let read = timeout(OTHER_DIRECTORY_TIMEOUT, Catalog::read(directory, false, now_ms)).await;
    let catalog = read.map_err(cluster_error).flatten().unwrap_or_else(|error| {
        tracing::warn!(%error, path = directory.path(), "cannot check this directory for newer data");
        Catalog::default()
    });
    catalog.histories
}

impl Source {
    /// Describes the source of a restore into the cluster whose history is `own`.
    pub(crate) fn describe(&self, own: Option<Uuid>, now_ms: u64) -> String {
        let (name, history, cluster, time_ms) = match self {
            Self::Archive(archive, point) => {
                (String::from("the recovery point"), archive.history(), point.cluster, point.time_ms)
            }
            Self::Files(RdbFiles::Backup(_, backup)) => {
                (format!("backup {}", backup.name), backup.history(), backup.cluster, backup.started_ms())
            }
            Self::Files(RdbFiles::Dump(file, _)) => return format!("the source is {}", file.path()),
        };
        let cluster = if own == Some(history) {
            String::from("this cluster")
        } else {
            format!("another cluster, {cluster},")
        };
        let age = humantime::format_duration(Duration::from_secs(now_ms.saturating_sub(time_ms) / 1000));
        format!("the source is {name} of {cluster} from {}, {age} ago", rfc3339(time_ms))
    }
}

impl RdbFiles {
    /// Returns the RDB file or the backup at a location, if it is one.
    pub(crate) async fn at(location: &Location) -> Result<Option<Self>, Error> {
        if location.name().ends_with(".rdb") {
            let missing = || Error::Invalid(format!("there is no file at {}", location.path()));
            return Ok(Some(Self::Dump(location.clone(), location.size().await?.ok_or_else(missing)?)));
        }
        Ok(Manifest::read(location).await?.map(|manifest| Self::Backup(location.clone(), Box::new(manifest))))
    }

    /// Returns the name of a backup, or an empty string for an RDB file.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Backup(_, manifest) => &manifest.name,
            Self::Dump(..) => "",
        }
    }

    /// Returns a string that distinguishes this source from a later one at the same location.
    pub(crate) fn version(&self) -> String {
        match self {
            Self::Backup(_, manifest) => manifest.finished_at.clone(),
            Self::Dump(_, bytes) => format!("{bytes} bytes"),
        }
    }

    /// Returns the lineage of a cluster that is restored from these files, which the user has named.
    async fn lineage(
        &self,
        purpose: Purpose<'_>,
        options: &RestoreOptions,
        now_ms: u64,
    ) -> Result<Lineage, Error> {
        let Self::Backup(location, backup) = self else { return Ok(Lineage::default()) };
        let directory = location.parent().filter(|_| matches!(purpose, Purpose::NewCluster));
        let histories = read_if_possible(directory.as_ref(), now_ms).await;
        let parent = Parent { history: backup.history(), point: location.name().to_owned() };
        descend(&histories, (parent, backup.started_ms()), purpose, options, now_ms).await
    }
}

impl RestoreMarker {
    /// Returns whether this marker, which records the progress of a restore, refers to `files`. Only then can the restore be resumed
    /// from them. Markers of earlier releases have an empty `version`, so only their name is compared.
    pub(crate) fn refers_to(&self, files: &RdbFiles) -> bool {
        self.archive.is_none()
            && self.name == files.name()
            && (self.version.is_empty() || self.version == files.version())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn backup_dated_in_the_future_is_latest_only_if_there_is_no_other() {
        const NOW_MS: u64 = 1_800_000_000_000;
        let (directory, options) = (Location::in_memory(), RestoreOptions::default());
        let latest = async || match find(&directory, Purpose::NewCluster, &options, NOW_MS).await.unwrap().source {
            Some(Source::Files(files)) => files.name().to_owned(),
            _ => panic!("no backup was chosen"),
        };
        // Each step adds a backup. A date that is slightly in the future is tolerated as clock skew.
        for (name, minutes_from_now, expected) in [
            ("ahead", 100_000, "ahead"),
            ("old", -900, "old"),
            ("new", -90, "new"),
            ("by-another-clock", 2, "by-another-clock"),
        ] {
            let started_ms = NOW_MS.saturating_add_signed(minutes_from_now * 60_000);
            let manifest = Manifest { keys: 1, ..Manifest::new(name, Uuid::nil(), started_ms) };
            manifest.write(&directory.child(name)).await.unwrap();
            assert_eq!(latest().await, expected);
        }
    }
}
