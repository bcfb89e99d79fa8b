//! Restores a backup or a Redis RDB file into a cluster.
//!
//! * A *full* restore loads all keys. It records its source and progress in the *marker*, a hidden record in the cluster, so that it
//!   can be resumed. A *selective* restore loads only some keys, and has no marker.
//! * A *standby* is a cluster without clients that *follows* another cluster: it restores each new backup of that cluster. It is
//!   *promoted* when it stops following and may serve clients.
//! * To *synchronize* a non-empty cluster with a backup is to write and delete keys until the cluster equals the backup.
//!
//! The functions share some parameters. `store` reads and writes the keys of the cluster, and `cluster` queries its members. `from`
//! is the source's URL and parsed location.

use crate::archive;
use crate::cluster::Cluster;
use crate::encryption::Identity;
use crate::existing_keys::ExistingKeys;
use crate::file::DataFile;
use crate::loader::{Loader, SyncState, cluster_error};
use crate::marker::{RestoreMarker, StandbyState, read_marker, write_marker};
use crate::progress::{Phase, Progress};
use crate::skipped::Skipped;
use crate::source::{RestoreOptions, Source, find};
use crate::standby::{Promotion, next_source};
use crate::{Error, Location, Manifest};
use annulus_redis::dataset;
use annulus_redis::store::KeyValue;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Interval at which a standby checks for a newer backup.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which a standby checks for a new segment of an archive.
const SEGMENT_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A restore that is ready to run.
struct PreparedRestore {
    source: Source,
    marker: RestoreMarker,
    /// Whether the cluster may contain keys that the source lacks.
    has_extra_keys: bool,
}

/// Restores from `from`, which is a backup, a file that ends in `.rdb`, or a backup directory. For a directory or `…/latest`, the
/// latest backup is restored.
///
/// For a full restore, the cluster must be empty or contain only data from an earlier attempt of this restore. With
/// [`may_replace`](RestoreOptions::may_replace), it may also contain data from another incomplete restore, which is replaced.
/// Expired keys are omitted. If a key cannot be stored, the other keys are restored, and the restore then fails unless
/// [`allow_skipped_keys`](RestoreOptions::allow_skipped_keys) is set.
///
/// If the cluster is a [standby](RestoreOptions::follow), it need not be empty. It is synchronized with the backup and then promoted.
///
/// # Errors
/// Fails with [`Error`]. Running the same restore again resumes it.
pub async fn restore(
    cluster: Arc<dyn Cluster>,
    store: Arc<dyn KeyValue>,
    from: (&str, &Location),
    options: &RestoreOptions,
    progress: &Progress,
) -> Result<(), Error> {
    if options.follow {
        return follow(&cluster, &store, from, options, progress).await;
    }
    let Some(mut marker) = catch_up(&cluster, &store, from, &Arc::default(), options, progress).await? else {
        return Ok(());
    };
    let (url, location) = from;
    if let Some(standby) = &marker.standby {
        // Write a file next to the backups, from which the original cluster learns that this standby has replaced it.
        Promotion::record(&archive::backup_directory(location), standby, &*store, progress).await;
    }
    // A standby may follow a directory, but be promoted with the URL of one backup. Record the URL of this restore. If this
    // restore is repeated, the URL then matches the marker, and nothing is restored twice.
    url.clone_into(&mut marker.from);
    marker.is_done = true;
    write_marker(&*store, &marker).await
}

/// Restores the newest backup in a directory, and then each newer one when it is complete, until the process is interrupted.
/// Fails if it cannot start, if it skips keys without permission, or if the object store rejects the credentials.
async fn follow(
    cluster: &Arc<dyn Cluster>,
    store: &Arc<dyn KeyValue>,
    from: (&str, &Location),
    options: &RestoreOptions,
    progress: &Progress,
) -> Result<(), Error> {
    if !options.may_replace {
        return Err(Error::Invalid(String::from(
            "--follow deletes all keys that are not in the backups; block client access, and add --anew",
        )));
    }
    // Whether the cluster has become a standby. Until it has, every permanent error ends the process.
    let mut has_started =
        read_marker(&**store).await?.is_some_and(|marker| !marker.is_done && marker.standby.is_some());
    let flagged = Arc::default();
    loop {
        match catch_up(cluster, store, from, &flagged, options, progress).await {
            Ok(Some(marker)) => {
                has_started = true;
                if marker.archive.is_some() && progress.report().phase == Phase::Running {
                    tokio::time::sleep(SEGMENT_POLL_INTERVAL).await;
                    continue;
                }
            }
            Ok(None) => return Err(Error::Invalid(progress.report().message)),
            Err(Error::Skipped) => return Err(Error::Skipped),
            Err(error) if error.is_permanent() && !has_started => return Err(error),
            // The credentials may have been rotated, and only a new pod reads their Secret again. So exit, but with
            // `Error::Cluster`, which counts as retryable.
            Err(error @ (Error::Store(_) | Error::Credentials(_))) if error.is_permanent() => {
                return Err(Error::Cluster(error.to_string()));
            }
            Err(error) => {
                tracing::warn!(%error, "trying again");
                progress.update(|report| (report.phase, report.message) = (Phase::Waiting, error.to_string()));
            }
        }
        tokio::time::sleep(FOLLOW_INTERVAL).await;
    }
}

/// Restores the data that the cluster lacks. Returns the marker, which the caller must store as done before clients get access.
/// Returns `None` if there is no marker to store: the restore is selective, or was already done.
async fn catch_up(
    cluster: &Arc<dyn Cluster>,
    store: &Arc<dyn KeyValue>,
    from: (&str, &Location),
    flagged: &archive::FlaggedSlots,
    options: &RestoreOptions,
    progress: &Progress,
) -> Result<Option<RestoreMarker>, Error> {
    let (url, location) = from;
    let is_full = options.is_full();
    let previous = if is_full { read_marker(&**store).await? } else { None };
    let resumable = previous
        .as_ref()
        .filter(|previous| !previous.is_done && (previous.run == options.run || options.may_replace));
    let standby = resumable.and_then(|resumable| resumable.standby.as_ref());
    progress.update(|report| report.up_to = standby.and_then(StandbyState::recovery_point));
    // Checking that a cluster is empty requires all members. A standby skips that check: its keys are compared with the backup, which
    // works while a member is down.
    if standby.is_none() {
        wait_for_all_members(&**cluster, options.wait_max, progress).await?;
    }
    let now_ms = cluster.now_ms();
    if let Some(done) = previous.as_ref().filter(|previous| previous.from == url && previous.is_done)
        && (options.until_ms.is_none() && done.archive.is_none()
            || done.standby.is_some()
            || done.version == archive::version(options))
        && dataset::has_keys(&**store).await.map_err(cluster_error)?
    {
        let why = format!("already restored at {}; nothing was written", done.started_at);
        progress.update(|report| (report.name, report.message) = (done.name.clone(), why));
        progress.update(|report| report.skipped = done.skipped.clone());
        return Ok(None);
    }
    if let Some(source) = archive::find_source(from, resumable, options, now_ms).await? {
        let marker = archive::restore((cluster, store), (url, source), resumable, flagged, options, progress);
        return marker.await.map(Some);
    }
    let source = match options.follow || standby.is_some() && !location.name().ends_with(".rdb") {
        true => next_source(from, resumable, options.follow, now_ms, progress).await?,
        false => Some(find_or_resume(from, resumable, options, now_ms).await?),
    };
    // `next_source` returns `None` if the standby is up to date.
    let Some(source) = source else {
        let skipped = resumable.map(|marker| marker.skipped.clone()).unwrap_or_default();
        progress.update(|report| report.skipped = skipped.clone());
        return skipped.check(options.allow_skipped_keys).map(|()| resumable.cloned());
    };
    let prepared = prepare(&**store, url, source, (previous.as_ref(), resumable), options, progress).await?;
    load((cluster, store), prepared, now_ms, options, progress).await
}

/// Writes the keys of a backup or RDB file that are unexpired at `now_ms`. Returns the marker, unless the restore is selective.
async fn load(
    (cluster, store): (&Arc<dyn Cluster>, &Arc<dyn KeyValue>),
    PreparedRestore { source, mut marker, has_extra_keys }: PreparedRestore,
    now_ms: u64,
    options: &RestoreOptions,
    progress: &Progress,
) -> Result<Option<RestoreMarker>, Error> {
    let is_full = options.is_full();
    report_start(&source, &marker, is_full, progress);
    let loader = Loader {
        store: store.clone(),
        keys: options.keys.clone(),
        only_missing: options.only_missing,
        now_ms,
        identity: options.identity.clone(),
        progress: progress.clone(),
    };
    match &source {
        Source::Backup(directory, manifest) if has_extra_keys => {
            let existing = ExistingKeys::open(cluster.clone(), options.wait_max, progress).await?;
            synchronize(&loader, (directory, manifest), &mut marker, existing).await?;
        }
        source => load_files(&loader, source, &mut marker, is_full).await?,
    }
    let report = progress.report();
    report.skipped.check(options.allow_skipped_keys)?;
    if !is_full {
        // A matching key was written (`keys`), existed already (`kept`), or could not be written (`skipped`).
        return match report.keys + report.kept + report.skipped.count {
            0 => Err(Error::Invalid(no_match_message(&source, options))),
            _ => Ok(None),
        };
    }
    marker.skipped = report.skipped;
    if let Source::Backup(_, manifest) = &source
        && marker.standby.is_some()
    {
        marker.standby = Some(StandbyState::of(manifest));
        progress.update(|report| report.up_to = Some(manifest.started_at.clone()));
        write_marker(&**store, &marker).await?;
    }
    Ok(Some(marker))
}

/// Finds the source at a URL. If a restore from that URL is incomplete, returns the backup that it had started with.
async fn find_or_resume(
    (url, directory): (&str, &Location),
    incomplete: Option<&RestoreMarker>,
    options: &RestoreOptions,
    now_ms: u64,
) -> Result<Source, Error> {
    let resumable = incomplete.filter(|incomplete| incomplete.from == url);
    // The second argument of `find` names the backup to resume. An empty name lets `find` choose.
    let found = find(directory, resumable.map_or("", |resumable| &resumable.name), now_ms).await;
    match found {
        // The backup that the restore had started with is gone, but there may be another.
        Err(Error::Invalid(_)) if resumable.is_some() && options.may_replace => find(directory, "", now_ms).await,
        found => found,
    }
}

/// Checks that the source may be restored, and prepares the cluster. `previous` is the marker of the previous restore.
/// `resumable` is the same marker if this run may resume that restore.
async fn prepare(
    store: &dyn KeyValue,
    url: &str,
    source: Source,
    (previous, resumable): (Option<&RestoreMarker>, Option<&RestoreMarker>),
    options: &RestoreOptions,
    progress: &Progress,
) -> Result<PreparedRestore, Error> {
    if let Source::Backup(_, manifest) = &source {
        check_decryption_key(manifest, options.identity.as_ref())?;
    }
    let is_same_restore = |resumable: &&RestoreMarker| {
        resumable.from == url
            && resumable.refers_to(&source)
            && resumable.standby.is_none()
            && resumable.archive.is_none()
            && !resumable.is_synchronizing
    };
    if let Some(resumable) = resumable.filter(is_same_restore).filter(|_| !options.follow) {
        return Ok(PreparedRestore { source, marker: resumable.clone(), has_extra_keys: false });
    }
    let (name, version, run) = (source.name().to_owned(), source.version(), options.run.clone());
    let mut marker = RestoreMarker { name, version, ..RestoreMarker::new(url.to_owned(), run, store.now_ms()) };
    let standby = resumable.and_then(|resumable| resumable.standby.as_ref());
    if let Source::Backup(_, manifest) = &source
        && (options.follow || standby.is_some())
    {
        let previous_state = standby.filter(|standby| standby.is_same_cluster(manifest)).cloned();
        marker.standby = Some(previous_state.unwrap_or_else(|| StandbyState::unsynchronized(manifest)));
    }
    let may_have_keys = standby.is_some() || resumable.is_some_and(|resumable| resumable.is_synchronizing);
    if !options.is_full() || !may_have_keys && !dataset::has_keys(store).await.map_err(cluster_error)? {
        return Ok(PreparedRestore { source, marker, has_extra_keys: false });
    }
    // The cluster has keys. They may be deleted only with `may_replace`, which guarantees that no client has written them.
    if let Some(resumable) = resumable.filter(|_| options.may_replace) {
        // The collections of a partly restored archive cannot be read, and so cannot be compared with a backup.
        let is_backup = matches!(source, Source::Backup(..)) && resumable.archive.is_none();
        if !is_backup {
            // Update the marker before deleting, so that a retry does not assume that the files restored so far are still there.
            write_marker(store, &RestoreMarker { is_synchronizing: true, standby: None, ..resumable.clone() })
                .await?;
            clear_cluster(store, &resumable.from, progress).await?;
        }
        return Ok(PreparedRestore { source, marker, has_extra_keys: is_backup });
    }
    Err(Error::Invalid(match previous.filter(|previous| !previous.is_done) {
        Some(RestoreMarker { from, .. }) => format!(
            "the cluster holds an incomplete restore of {from}; to delete it and restore another backup, add --anew"
        ),
        None => String::from(
            "the cluster holds keys, which a restore never replaces; restore into a new cluster, or select keys to restore",
        ),
    }))
}

/// Deletes all keys before a Redis RDB file is restored. The cluster cannot be synchronized with an RDB file, because that requires
/// keys that are sorted by hash slot, as in a backup. `from` is the URL of the incomplete restore whose keys are deleted.
async fn clear_cluster(store: &dyn KeyValue, from: &str, progress: &Progress) -> Result<(), Error> {
    tracing::warn!(from, "removing an earlier incomplete restore");
    progress.update(|report| report.message = format!("removing the incomplete restore of {from}"));
    dataset::remove_all(store).await.map_err(Error::Cluster)?;
    match dataset::has_keys(store).await.map_err(cluster_error)? {
        true => Err(Error::Cluster(format!("the cluster still holds keys of {from}"))),
        false => Ok(()),
    }
}

fn report_start(source: &Source, marker: &RestoreMarker, is_full: bool, progress: &Progress) {
    progress.update(|report| {
        report.phase = Phase::Running;
        report.message.clear();
        (report.keys, report.bytes, report.skipped) = (0, 0, Skipped::default());
        if let Source::Backup(_, manifest) = source {
            report.name.clone_from(&manifest.name);
            report.keys_total = is_full.then_some(manifest.keys);
            report.keys = manifest.files.iter().take(marker.files).map(|file| file.keys).sum();
        }
    });
}

/// Restores the files that have not been restored yet.
async fn load_files(
    loader: &Loader,
    source: &Source,
    marker: &mut RestoreMarker,
    is_full: bool,
) -> Result<(), Error> {
    if is_full {
        write_marker(&*loader.store, marker).await?;
    }
    let files = match source {
        Source::Backup(_, manifest) => manifest.files.clone(),
        Source::Rdb(file, bytes) => {
            vec![DataFile { name: file.name().to_owned(), bytes: *bytes, ..DataFile::default() }]
        }
    };
    for file in files.into_iter().skip(marker.files) {
        let bytes = file.bytes;
        // Keys are written without comparing them with the cluster's keys.
        let sync_state = None;
        match source {
            Source::Backup(directory, _) => {
                loader.restore_file(&directory.child(&file.name), bytes, Some(file), sync_state).await?;
            }
            Source::Rdb(location, _) => {
                let manifest_entry = None;
                loader.restore_file(location, bytes, manifest_entry, sync_state).await?;
            }
        }
        // A later attempt must read a file with skipped keys again, to restore or report them.
        if is_full && loader.progress.report().skipped.is_empty() {
            marker.files += 1;
            write_marker(&*loader.store, marker).await?;
        }
    }
    Ok(())
}

/// Makes a non-empty cluster equal to a backup: writes the keys that differ, and deletes the keys that the backup lacks. An
/// interrupted synchronization cannot be resumed; the next one starts from the first file.
async fn synchronize(
    loader: &Loader,
    (directory, manifest): (&Location, &Manifest),
    marker: &mut RestoreMarker,
    existing: ExistingKeys,
) -> Result<(), Error> {
    if let Some(standby) = &mut marker.standby {
        standby.is_in_sync = false;
    }
    marker.is_synchronizing = true;
    write_marker(&*loader.store, marker).await?;
    // The files are only roughly sorted by hash slot: a key can be out of order by up to `span_slots` slots.
    let mut sync = SyncState::new(existing, manifest.span_slots);
    for file in &manifest.files {
        let location = directory.child(&file.name);
        let written = loader.restore_file(&location, file.bytes, Some(file.clone()), Some(&mut sync)).await;
        if matches!(written, Err(Error::Corrupt { .. })) && Manifest::read(directory).await?.is_none() {
            let why = "was removed while it was being applied; continuing with the next backup";
            return Err(Error::Cluster(format!("{} {why}", directory.path())));
        }
        written?;
    }
    loader.finish_sync(sync).await?;
    (marker.files, marker.is_synchronizing) = (manifest.files.len(), false);
    Ok(())
}

/// Returns the error message for a selective restore that found no keys.
fn no_match_message(source: &Source, options: &RestoreOptions) -> String {
    let contents = match source {
        Source::Backup(_, manifest) => {
            format!("backup {} from {} holds {} keys", manifest.name, manifest.started_at, manifest.keys)
        }
        Source::Rdb(file, _) => format!("{} was read", file.path()),
    };
    let pattern = options.keys.as_ref().map(|keys| format!("matches {} and ", String::from_utf8_lossy(keys)));
    format!("nothing was restored: {contents}, but no key {}is unexpired", pattern.unwrap_or_default())
}

/// Checks that the backup can be decrypted.
pub(crate) fn check_decryption_key(manifest: &Manifest, identity: Option<&Identity>) -> Result<(), Error> {
    let Some(key) = &manifest.encrypted_for else { return Ok(()) };
    let found = identity.map(|identity| identity.recipient().to_string());
    if found.as_ref() == Some(key) {
        return Ok(());
    }
    let found = found.map(|found| format!(", not the one for {found}")).unwrap_or_default();
    Err(Error::Credentials(format!(
        "backup {} is encrypted for {key}: ANNULUS_BACKUP_IDENTITY must be the matching secret key{found}",
        manifest.name
    )))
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
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}
