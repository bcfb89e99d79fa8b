//! Deletes abandoned and obsolete backups, and protects the last backup from before a data loss.

use crate::location::is_backup_file;
use crate::manifest::{Listing, list_unfinished};
use crate::retention::{Retention, RetentionPlan};
use crate::{Error, Location, Manifest};
use uuid::Uuid;

/// A backup counts as abandoned if its directory has not been written to for this long. (A running backup completes a file every
/// few minutes.) An abandoned backup is deleted instead of resumed. The limit is below a day, so that the next nightly backup can
/// delete an abandoned one and reuse its space.
const IDLE_MS_MAX: u64 = 12 * 3_600_000;

/// Returns whether the backup in `directory` is abandoned. That depends on its last write, not on when it started.
pub(crate) async fn is_abandoned(directory: &Location, now_ms: u64) -> Result<bool, Error> {
    Ok(now_ms.saturating_sub(directory.last_modified_ms().await?) > IDLE_MS_MAX)
}

/// Deletes this cluster's abandoned backups, because the new backup may need their space.
pub(crate) async fn remove_abandoned(destination: &Location, cluster: Uuid, now_ms: u64) -> Result<(), Error> {
    for backup in list_unfinished(destination).await?.iter().filter(|backup| backup.cluster == cluster) {
        let directory = destination.child(&backup.name);
        if is_abandoned(&directory, now_ms).await? {
            tracing::info!(
                name = backup.name,
                began_at = backup.started_at,
                "removing a backup that was never completed"
            );
            directory.remove_backup().await?;
        }
    }
    Ok(())
}

/// Deletes a backup that ran out of space, and returns the error to report. Keeping it would only waste space: the next
/// backup has a different name, and so cannot resume it.
pub(crate) async fn discard_for_lack_of_space(directory: &Location, error: &Error) -> Error {
    let cleanup = match directory.remove_backup().await {
        Ok(()) => String::from("the partial backup was removed"),
        Err(error) => format!("the partial backup could not be removed: {error}"),
    };
    Error::Invalid(format!(
        "not enough space for backup {}: {error}; {cleanup}, and earlier backups are unchanged. Free up space: old backups are removed only after a new one is complete",
        directory.path()
    ))
}

/// Cleans up after the backup `newest` is complete. Deletes only the files that its earlier attempts left behind, and the old
/// backups that `keep` does not retain. Returns a warning if old backups are unreadable, or are *spared*: kept because newer
/// backups may lack data. An error lists what could not be deleted; the new backup is valid either way.
pub(crate) async fn remove_obsolete(
    destination: &Location,
    newest: &Manifest,
    keep: Retention,
    before_loss: Option<&str>,
) -> Result<Option<String>, String> {
    let directory = destination.child(&newest.name);
    directory.remove_partial_files();
    let files = directory.files().await;
    let files = files.map_err(|error| format!("the backup is complete, but cleanup failed: {error}"))?;
    let files = files.iter().filter(|name| is_backup_file(name) && !newest.lists_file(name));
    // Each deletion is a pair of a location and `is_backup`, which is false for a single file.
    let files: Vec<_> = files.map(|name| (directory.child(name), false)).collect();
    let not_removed = |error: Error| format!("the backup is complete, but old backups were not removed: {error}");
    mark_before_loss(destination, newest.cluster, before_loss).await.map_err(not_removed)?;
    // The default policy retains every backup, so there is no need to list them.
    let listing =
        if keep == Retention::default() { Ok(Listing::default()) } else { Listing::read(destination).await };
    let Listing { backups, unreadable } = listing.map_err(not_removed)?;
    let RetentionPlan { obsolete: old, spared, before_loss } = keep.plan(&backups, newest);
    let unmarked = before_loss.filter(|last| !last.before_loss).map(|last| last.name.as_str());
    mark_before_loss(destination, newest.cluster, unmarked).await.map_err(not_removed)?;
    for Manifest { name, started_at, keys, .. } in &old {
        tracing::info!(
            name,
            began_at = started_at,
            keys,
            "removing an old backup: the newer backups to retain are complete"
        );
    }
    let obsolete: Vec<_> =
        files.into_iter().chain(old.iter().map(|old| (destination.child(&old.name), true))).collect();
    for (index, (location, is_backup)) in obsolete.iter().enumerate() {
        let removed = if *is_backup { Manifest::remove(location).await } else { location.remove().await };
        if let Err(error) = removed {
            let remaining: Vec<&str> = obsolete[index..].iter().map(|(location, _)| location.path()).collect();
            return Err(format!("the backup is complete, but removing {} failed: {error}", remaining.join(", ")));
        }
    }
    let spared: Vec<String> =
        spared.iter().map(|old| format!("{} from {} with {} keys", old.name, old.started_at, old.keys)).collect();
    let why = "kept beyond the retention policy, because newer backups may lack data";
    let spared = (!spared.is_empty()).then(|| format!("{}: {why}", spared.join(", ")));
    let unreadable = unreadable.first().map(|(name, error)| format!("{name} was left unchanged: {error}"));
    Ok(spared.into_iter().chain(unreadable).reduce(|first, second| format!("{first}; {second}")))
}

/// Records in a backup's manifest that it is the last one from before a data loss, so that every later run retains it.
/// Does nothing unless `name` is a backup of `cluster`.
pub(crate) async fn mark_before_loss(
    destination: &Location,
    cluster: Uuid,
    name: Option<&str>,
) -> Result<(), Error> {
    let Some(directory) = name.map(|name| destination.child(name)) else { return Ok(()) };
    match Manifest::read(&directory).await {
        Ok(Some(backup)) if backup.cluster == cluster && !backup.before_loss => {
            Manifest { before_loss: true, ..backup }.write(&directory).await
        }
        Err(error) if !error.is_permanent() => Err(error),
        // An unreadable backup needs no mark, because it is never deleted.
        _ => Ok(()),
    }
}
