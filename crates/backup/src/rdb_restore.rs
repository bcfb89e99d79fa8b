//! Restores an RDB backup or a Redis RDB file. `restore.rs` explains the terms and the parameters.

use crate::archive::set_checkpoint;
use crate::cluster::Cluster;
use crate::encryption::Identity;
use crate::existing_keys::ExistingKeys;
use crate::file::DataFile;
use crate::lineage::Lineage;
use crate::loader::{Loader, SyncState};
use crate::marker::{RestoreMarker, StandbyState, replace_marker, write_marker};
use crate::progress::{Phase, Progress};
use crate::retry::cluster_error;
use crate::selection::{Plan, Selection, WriteMode};
use crate::skipped::Skipped;
use crate::source::{RdbFiles, RestoreOptions};
use crate::undo::{Undo, WriteModes};
use crate::{Error, Location, Manifest};
use annulus_redis::dataset;
use annulus_redis::store::KeyValue;
use bytes::Bytes;
use std::sync::Arc;

/// A restore that is ready to run.
pub(crate) struct PreparedRestore {
    source: RdbFiles,
    marker: RestoreMarker,
    extra_keys: ExtraKeys,
}

/// What a restore does with the keys that the cluster has and the source lacks.
enum ExtraKeys {
    /// There are none, or the restore is selective.
    Keep,
    /// Delete them while the cluster is synchronized with the backup.
    Synchronize,
    /// Delete all keys first. They are from the incomplete restore with this marker.
    Clear(Box<RestoreMarker>),
}

/// Writes the keys of a backup or RDB file that are unexpired at `now_ms`. Returns the marker, unless the restore is selective.
pub(crate) async fn load(
    (cluster, store): (&Arc<dyn Cluster>, &Arc<dyn KeyValue>),
    PreparedRestore { source, mut marker, extra_keys }: PreparedRestore,
    now_ms: u64,
    options: &RestoreOptions,
    progress: &Progress,
) -> Result<Option<RestoreMarker>, Error> {
    let is_full = options.is_full();
    report_start(&source, &marker, is_full, progress);
    let loader = Loader {
        store: store.clone(),
        selection: Selection::of(options),
        only_missing: options.only_missing,
        now_ms,
        identity: options.identity.clone(),
        progress: progress.clone(),
    };
    // Unlike a backup, such a file has no manifest that shows it to be a complete RDB file.
    if let RdbFiles::Dump(location, bytes) = &source {
        loader.verify_dump(location, *bytes).await?;
    }
    if let ExtraKeys::Clear(incomplete) = &extra_keys {
        clear_cluster(&**store, incomplete, progress).await?;
    }
    // A restore that replaces nothing needs no plan.
    let mut modes = WriteModes::of(options);
    if options.dry_run || loader.selection.may_be_ambiguous() || !is_full && !options.only_missing {
        let (RdbFiles::Backup(location, _) | RdbFiles::Dump(location, _)) = &source;
        let mut undo = Undo::new(&**store, options, location.parent().unwrap_or_else(|| location.clone()))?;
        let plan = plan(&loader, &source, &mut undo).await?;
        let source_ms = if let RdbFiles::Backup(_, manifest) = &source { manifest.started_ms() } else { now_ms };
        plan.announce(Vec::new(), (&cluster.flush_times().await, source_ms), options, progress)?;
        modes = undo.prepare(&plan, progress).await?;
        if options.dry_run {
            return if plan.is_empty() {
                Err(Error::Invalid(no_match_message(&source, options)))
            } else {
                Ok(None)
            };
        }
    }
    match &source {
        RdbFiles::Backup(directory, manifest) if matches!(extra_keys, ExtraKeys::Synchronize) => {
            let existing = ExistingKeys::open(cluster.clone(), options.wait_max, progress).await?;
            synchronize(&loader, (directory, manifest), &mut marker, existing).await?;
        }
        source => load_files(&loader, source, &mut marker, modes, is_full).await?,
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
    if let RdbFiles::Backup(_, manifest) = &source
        && marker.standby.is_some()
    {
        marker.standby = Some(StandbyState::of(manifest));
        progress.update(|report| report.up_to = Some(manifest.started_at.clone()));
        write_marker(&**store, &marker).await?;
    }
    Ok(Some(marker))
}

/// Checks that the source may be restored, and decides how. Writes nothing. `previous` is the marker of the previous restore.
/// `resumable` is the same marker if this run may resume that restore.
pub(crate) async fn prepare(
    store: &dyn KeyValue,
    url: &str,
    (source, lineage): (RdbFiles, Lineage),
    (previous, resumable): (Option<&RestoreMarker>, Option<&RestoreMarker>),
    options: &RestoreOptions,
) -> Result<PreparedRestore, Error> {
    if let RdbFiles::Backup(_, manifest) = &source {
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
        return Ok(PreparedRestore { source, marker: resumable.clone(), extra_keys: ExtraKeys::Keep });
    }
    let name = source.name().to_owned();
    let version = source.version();
    let run = options.run.clone();
    let new = RestoreMarker::new(url.to_owned(), run, store.now_ms());
    let mut marker = RestoreMarker { name, version, lineage: Some(lineage), ..new };
    let standby = resumable.and_then(|resumable| resumable.standby.as_ref());
    if let RdbFiles::Backup(_, manifest) = &source
        && (options.follow || standby.is_some())
    {
        let previous_state = standby.filter(|standby| standby.is_same_cluster(manifest)).cloned();
        marker.standby = Some(previous_state.unwrap_or_else(|| StandbyState::unsynchronized(manifest)));
    }
    let may_have_keys = standby.is_some() || resumable.is_some_and(|resumable| resumable.is_synchronizing);
    if !options.is_full() || !may_have_keys && !dataset::has_keys(store).await.map_err(cluster_error)? {
        return Ok(PreparedRestore { source, marker, extra_keys: ExtraKeys::Keep });
    }
    // The cluster has keys. They may be deleted only with `may_replace`, which guarantees that no client has written them.
    if let Some(resumable) = resumable.filter(|_| options.may_replace) {
        // The collections of a partly restored archive cannot be read, and so cannot be compared with a backup.
        let is_backup = matches!(source, RdbFiles::Backup(..)) && resumable.archive.is_none();
        let extra_keys = if is_backup {
            ExtraKeys::Synchronize
        } else {
            ExtraKeys::Clear(Box::new(RestoreMarker { standby: marker.standby.clone(), ..resumable.clone() }))
        };
        return Ok(PreparedRestore { source, marker, extra_keys });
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
/// keys that are sorted by hash slot, as in a backup. `incomplete` is the marker of the restore whose keys are deleted.
async fn clear_cluster(
    store: &dyn KeyValue,
    incomplete: &RestoreMarker,
    progress: &Progress,
) -> Result<(), Error> {
    // Update the marker before deleting, so that a retry does not assume that the files restored so far are still there.
    replace_marker(store, &incomplete.clone().while_clearing()).await?;
    let from = &incomplete.from;
    tracing::warn!(from, "removing an earlier incomplete restore");
    progress.update(|report| report.message = format!("removing the incomplete restore of {from}"));
    dataset::remove_all(store).await.map_err(Error::Cluster)?;
    progress.update(|report| report.message.clear());
    match dataset::has_keys(store).await.map_err(cluster_error)? {
        true => Err(Error::Cluster(format!("the cluster still holds keys of {from}"))),
        false => Ok(()),
    }
}

fn report_start(source: &RdbFiles, marker: &RestoreMarker, is_full: bool, progress: &Progress) {
    progress.update(|report| {
        report.phase = Phase::Running;
        report.message.clear();
        report.keys = 0;
        report.bytes = 0;
        report.skipped = Skipped::default();
        if let RdbFiles::Backup(_, manifest) = source {
            report.name.clone_from(&manifest.name);
            report.keys_total = is_full.then_some(manifest.keys);
            report.keys = manifest.files.iter().take(marker.files).map(|file| file.keys).sum();
        }
    });
}

/// Verifies all files, and compares their selected keys with the cluster.
async fn plan(loader: &Loader, source: &RdbFiles, undo: &mut Undo<'_>) -> Result<Plan, Error> {
    let mut plan = Plan::default();
    loader.progress.update(|report| report.message = String::from("comparing the backup with the cluster"));
    for (location, bytes, manifest_entry) in files(source) {
        loader.plan_file(&location, bytes, manifest_entry, &mut plan, undo).await?;
    }
    loader.progress.update(|report| (report.bytes, report.message) = (0, String::new()));
    Ok(plan)
}

/// Returns the location and size of each file, and its entry in the manifest of a backup.
fn files(source: &RdbFiles) -> Vec<(Location, u64, Option<DataFile>)> {
    match source {
        RdbFiles::Backup(directory, manifest) => manifest
            .files
            .iter()
            .map(|file| (directory.child(&file.name), file.bytes, Some(file.clone())))
            .collect(),
        RdbFiles::Dump(location, bytes) => vec![(location.clone(), *bytes, None)],
    }
}

/// Restores the files that have not been restored yet.
async fn load_files(
    loader: &Loader,
    source: &RdbFiles,
    marker: &mut RestoreMarker,
    mut modes: WriteModes,
    is_full: bool,
) -> Result<(), Error> {
    if is_full {
        write_marker(&*loader.store, marker).await?;
    } else {
        // Discard the checkpoint of any interrupted restore from an archive. When resumed, that restore would
        // otherwise assume that it had written these keys itself, and keep them.
        set_checkpoint(&*loader.store, Bytes::new()).await?;
    }
    for (location, bytes, manifest_entry) in files(source).into_iter().skip(marker.files) {
        // Keys are written without comparing them with the cluster's keys.
        loader.restore_file(&location, bytes, manifest_entry, &mut modes, /* sync_state */ None).await?;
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
    replace_marker(&*loader.store, marker).await?;
    // The files are only roughly sorted by hash slot: a key can be out of order by up to `span_slots` slots.
    let mut sync = SyncState::new(existing, manifest.span_slots);
    for file in &manifest.files {
        let location = directory.child(&file.name);
        let written = loader
            .restore_file(
                &location,
                file.bytes,
                Some(file.clone()),
                &mut WriteModes::Same(WriteMode::Replace),
                Some(&mut sync),
            )
            .await;
        if matches!(written, Err(Error::Corrupt { .. })) && Manifest::read(directory).await?.is_none() {
            let why = "was removed while it was being applied; continuing with the next backup";
            return Err(Error::Cluster(format!("{} {why}", directory.path())));
        }
        written?;
    }
    loader.finish_sync(sync).await?;
    marker.files = manifest.files.len();
    marker.is_synchronizing = false;
    Ok(())
}

/// Returns the error message for a selective restore that found no keys.
fn no_match_message(source: &RdbFiles, options: &RestoreOptions) -> String {
    let contents = match source {
        RdbFiles::Backup(_, manifest) => {
            format!("backup {} from {} holds {} keys", manifest.name, manifest.started_at, manifest.keys)
        }
        RdbFiles::Dump(file, _) => format!("{} was read", file.path()),
    };
    format!("nothing was restored: {contents}, but no key {}is unexpired", Selection::of(options))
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
