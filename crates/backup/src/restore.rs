//! Restores a backup or a Redis RDB file into a cluster.

use crate::cluster::Cluster;
use crate::encryption::Identity;
use crate::fill::{Equalizer, Filler, cluster_error};
use crate::follow::{Takeover, all_at, follow, next};
use crate::keep::latest;
use crate::manifest::{DataFile, backups};
use crate::note::{Followed, Note, noted, write_note};
use crate::present::Present;
use crate::progress::{Phase, Progress};
use crate::{Error, Folder, Manifest};
use annulus_redis::rdb;
use annulus_redis::store::KeyValue;
use bytes::Bytes;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Options for a restore.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// Restore only the keys that match this pattern, replacing existing ones. The cluster then does not have to be empty.
    pub keys: Option<Bytes>,
    /// Restore only the keys that the cluster does not have. The cluster then does not have to be empty.
    pub only_missing: bool,
    /// How long to wait for unreachable members.
    pub wait_max: Duration,
    /// Private key for an encrypted backup.
    pub identity: Option<Identity>,
    /// Asserts that no client has been admitted yet, so the data of another, incomplete restore may be deleted.
    pub anew: bool,
    /// Run ID. Only the same run may resume an incomplete restore, because otherwise clients may have been admitted since.
    pub run: String,
    /// Run as a standby: restore each newer backup of the same cluster until interrupted. A restore without this option promotes
    /// the standby.
    pub follow: bool,
}

impl RestoreOptions {
    /// Returns whether this is a full restore, after which the cluster contains only the backup.
    fn fills(&self) -> bool {
        self.keys.is_none() && !self.only_missing
    }
}

/// The source of a restore.
pub(crate) enum Source {
    Backup(Folder, Box<Manifest>),
    /// A Redis RDB file, with its size.
    Rdb(Folder, u64),
}

impl Source {
    fn name(&self) -> &str {
        match self {
            Self::Backup(_, manifest) => &manifest.name,
            Self::Rdb(..) => "",
        }
    }

    fn version(&self) -> String {
        match self {
            Self::Backup(_, manifest) => manifest.finished_at.clone(),
            Self::Rdb(_, bytes) => format!("{bytes} bytes"),
        }
    }
}

impl Note {
    /// Returns whether the marker refers to `source`, so that its restore can be resumed.
    pub(crate) fn is_of(&self, source: &Source) -> bool {
        self.name == source.name() && (self.version.is_empty() || self.version == source.version())
    }
}

/// A restore that is ready to run.
struct Begun {
    source: Source,
    note: Note,
    /// Whether the cluster may contain keys that the source lacks.
    holds_others: bool,
}

/// Restores from `from`, which is a backup, a file that ends in `.rdb`, or a backup directory. For a directory or `…/latest`, the
/// latest backup is restored.
///
/// Unless keys are selected, the cluster must be empty or contain only data from an earlier attempt of this restore. With
/// [`anew`](RestoreOptions::anew), it may also contain data from another incomplete restore, which is replaced. Keys that cannot
/// be stored are logged and counted, and expired keys are skipped.
///
/// A [standby](RestoreOptions::follow) is synchronized with the newest backup, regardless of its contents, and is then promoted.
///
/// # Errors
/// Fails with [`Error`]. Running the same restore again resumes it.
pub async fn restore(
    cluster: Arc<dyn Cluster>,
    store: Arc<dyn KeyValue>,
    from: (&str, &Folder),
    options: &RestoreOptions,
    progress: &Progress,
) -> Result<(), Error> {
    if options.follow {
        return follow(&cluster, &store, from, options, progress).await;
    }
    let Some(mut note) = catch_up(&cluster, &store, from, options, progress).await? else { return Ok(()) };
    if let Some(followed) = &note.followed {
        Takeover::leave(from.1, followed, &*store, progress).await;
    }
    // The URL may now name the standby's last backup instead of its directory. Record this URL, so that a repeated restore finds
    // that it is done.
    from.0.clone_into(&mut note.from);
    note.is_done = true;
    write_note(&*store, &note).await
}

/// Restores the data that the cluster lacks. Returns the marker to complete before clients are admitted, or `None` if there is
/// none to write.
pub(crate) async fn catch_up(
    cluster: &Arc<dyn Cluster>,
    store: &Arc<dyn KeyValue>,
    from: (&str, &Folder),
    options: &RestoreOptions,
    progress: &Progress,
) -> Result<Option<Note>, Error> {
    let filling = options.fills();
    let known = if filling { noted(&**store).await? } else { None };
    let own = known.as_ref().filter(|known| !known.is_done && (known.run == options.run || options.anew));
    let followed = own.and_then(|own| own.followed.as_ref());
    progress.update(|report| report.up_to = followed.and_then(Followed::up_to));
    // A standby is compared with the backup, which does not need all of its nodes. Any other cluster must be provably empty,
    // which does.
    if followed.is_none() {
        wait_for_all(&**cluster, options.wait_max, progress).await?;
    }
    let now_ms = cluster.now_ms();
    if let Some(done) = known.as_ref().filter(|known| known.from == from.0 && known.is_done)
        && rdb::holds_keys(&**store).await.map_err(cluster_error)?
    {
        let why = format!("already restored at {}; nothing was written", done.at);
        progress.update(|report| (report.name, report.message) = (done.name.clone(), why));
        return Ok(None);
    }
    let source = match options.follow || followed.is_some() && !from.1.name().ends_with(".rdb") {
        true => next(from, own, options.follow, now_ms, progress).await?,
        false => Some(find_again(from, own, options, now_ms).await?),
    };
    let Some(source) = source else { return Ok(own.cloned()) };
    let Begun { source, mut note, holds_others } =
        begin(&**store, from.0, source, (known.as_ref(), own), options, progress).await?;
    tell_begin(&source, &note, filling, progress);
    let filler = Filler {
        store: store.clone(),
        keys: options.keys.clone(),
        only_missing: options.only_missing,
        now_ms,
        identity: options.identity.clone(),
        progress: progress.clone(),
    };
    match &source {
        Source::Backup(folder, manifest) if holds_others => {
            let present = Present::open(cluster.clone(), options.wait_max, progress).await?;
            equalize(&filler, (folder, manifest), &mut note, present).await?;
        }
        source => fill(&filler, source, &mut note, filling).await?,
    }
    if !filling {
        let report = progress.report();
        return match report.keys + report.kept + report.skipped {
            0 => Err(Error::Invalid(found_nothing(&source, options))),
            _ => Ok(None),
        };
    }
    if let Source::Backup(_, manifest) = &source
        && note.followed.is_some()
    {
        note.followed = Some(Followed::of(manifest));
        progress.update(|report| report.up_to = Some(manifest.began_at.clone()));
        write_note(&**store, &note).await?;
    }
    Ok(Some(note))
}

/// Finds the source at a URL. If a restore from that URL is incomplete, returns the backup that it had started with.
async fn find_again(
    (url, folder): (&str, &Folder),
    begun: Option<&Note>,
    options: &RestoreOptions,
    now_ms: u64,
) -> Result<Source, Error> {
    let own = begun.filter(|begun| begun.from == url);
    let found = find(folder, own.map_or("", |own| &own.name), now_ms).await;
    match found {
        // The backup that the restore had started with is gone, but there may be another.
        Err(Error::Invalid(_)) if own.is_some() && options.anew => find(folder, "", now_ms).await,
        found => found,
    }
}

/// Checks that the source may be restored, and prepares the cluster. `known` is the marker of the previous restore. `own` is the
/// same marker if this run may resume that restore.
async fn begin(
    store: &dyn KeyValue,
    url: &str,
    source: Source,
    (known, own): (Option<&Note>, Option<&Note>),
    options: &RestoreOptions,
    progress: &Progress,
) -> Result<Begun, Error> {
    if let Source::Backup(_, manifest) = &source {
        check_key(manifest, options.identity.as_ref())?;
    }
    let goes_on = |own: &&Note| own.from == url && own.is_of(&source) && own.followed.is_none() && !own.equalizes;
    if let Some(own) = own.filter(goes_on).filter(|_| !options.follow) {
        return Ok(Begun { source, note: own.clone(), holds_others: false });
    }
    let (name, version, run) = (source.name().to_owned(), source.version(), options.run.clone());
    let mut note = Note { name, version, ..Note::begin(url.to_owned(), run, store.now_ms()) };
    let followed = own.and_then(|own| own.followed.as_ref());
    if let Source::Backup(_, manifest) = &source
        && (options.follow || followed.is_some())
    {
        let before = followed.filter(|followed| followed.is_of_same(manifest)).cloned();
        note.followed = Some(before.unwrap_or_else(|| Followed::none_of(manifest)));
    }
    let is_certain = followed.is_some() || own.is_some_and(|own| own.equalizes);
    if !options.fills() || !is_certain && !rdb::holds_keys(store).await.map_err(cluster_error)? {
        return Ok(Begun { source, note, holds_others: false });
    }
    // Only `anew` guarantees that no client was admitted, so that all keys may be deleted.
    if let Some(own) = own.filter(|_| options.anew) {
        let is_backup = matches!(source, Source::Backup(..));
        if !is_backup {
            // Record first that no previously restored data is complete any more.
            write_note(store, &Note { equalizes: true, followed: None, ..own.clone() }).await?;
            make_room(store, &own.from, progress).await?;
        }
        return Ok(Begun { source, note, holds_others: is_backup });
    }
    Err(Error::Invalid(match known.filter(|known| !known.is_done) {
        Some(Note { from, .. }) => format!(
            "the cluster holds an incomplete restore of {from}; to delete it and restore another backup, add --anew"
        ),
        None => String::from(
            "the cluster holds keys, which a restore never replaces; restore into a new cluster, or select keys to restore",
        ),
    }))
}

/// Deletes all keys. The keys of a Redis RDB file are in arbitrary order, so they cannot be compared slot by slot to find those
/// that it lacks.
async fn make_room(store: &dyn KeyValue, from: &str, progress: &Progress) -> Result<(), Error> {
    tracing::warn!(from, "removing an earlier incomplete restore");
    progress.update(|report| report.message = format!("removing the incomplete restore of {from}"));
    rdb::remove_all(store).await.map_err(Error::Cluster)?;
    match rdb::holds_keys(store).await.map_err(cluster_error)? {
        true => Err(Error::Cluster(format!("the cluster still holds keys of {from}"))),
        false => Ok(()),
    }
}

fn tell_begin(source: &Source, note: &Note, filling: bool, progress: &Progress) {
    progress.update(|report| {
        report.phase = Phase::Running;
        report.message.clear();
        (report.keys, report.bytes, report.skipped) = (0, 0, 0);
        if let Source::Backup(_, manifest) = source {
            report.name.clone_from(&manifest.name);
            report.keys_total = filling.then_some(manifest.keys);
            report.keys = manifest.files.iter().take(note.files).map(|file| file.keys).sum();
        }
    });
}

/// Restores the files that have not been restored yet.
async fn fill(filler: &Filler, source: &Source, note: &mut Note, filling: bool) -> Result<(), Error> {
    if filling {
        write_note(&*filler.store, note).await?;
    }
    let files = match source {
        Source::Backup(_, manifest) => manifest.files.clone(),
        Source::Rdb(file, bytes) => {
            vec![DataFile { name: file.name().to_owned(), bytes: *bytes, ..DataFile::default() }]
        }
    };
    for file in files.into_iter().skip(note.files) {
        let bytes = file.bytes;
        match source {
            Source::Backup(folder, _) => {
                filler.restore_file(&folder.child(&file.name), bytes, Some(file), None).await?;
            }
            Source::Rdb(place, _) => filler.restore_file(place, bytes, None, None).await?,
        }
        filler.progress.update(|report| report.bytes += bytes);
        note.files += 1;
        if filling {
            write_note(&*filler.store, note).await?;
        }
    }
    Ok(())
}

/// Synchronizes a non-empty cluster with a backup. After an interruption, the comparison with this or any other backup restarts
/// from the beginning.
async fn equalize(
    filler: &Filler,
    (folder, manifest): (&Folder, &Manifest),
    note: &mut Note,
    present: Present,
) -> Result<(), Error> {
    if let Some(followed) = &mut note.followed {
        followed.is_whole = false;
    }
    note.equalizes = true;
    write_note(&*filler.store, note).await?;
    let mut equal = Equalizer::new(present, manifest.span_slots);
    for file in &manifest.files {
        let place = folder.child(&file.name);
        let written = filler.restore_file(&place, file.bytes, Some(file.clone()), Some(&mut equal)).await;
        if matches!(written, Err(Error::Damaged { .. })) && Manifest::read(folder).await?.is_none() {
            let why = "was removed while it was being applied; continuing with the next backup";
            return Err(Error::Cluster(format!("{} {why}", folder.path())));
        }
        written?;
        filler.progress.update(|report| report.bytes += file.bytes);
    }
    filler.end(equal).await?;
    (note.files, note.equalizes) = (manifest.files.len(), false);
    Ok(())
}

/// Returns the error message for a selective restore that found no keys.
fn found_nothing(source: &Source, options: &RestoreOptions) -> String {
    let holds = match source {
        Source::Backup(_, manifest) => {
            format!("backup {} from {} holds {} keys", manifest.name, manifest.began_at, manifest.keys)
        }
        Source::Rdb(file, _) => format!("{} was read", file.path()),
    };
    let wanted = options.keys.as_ref().map(|keys| format!("matches {} and ", String::from_utf8_lossy(keys)));
    format!("nothing was restored: {holds}, but no key {}is unexpired", wanted.unwrap_or_default())
}

/// Checks that the backup can be decrypted.
fn check_key(manifest: &Manifest, identity: Option<&Identity>) -> Result<(), Error> {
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

/// Waits until all members respond. An unreachable member may have keys, so that the cluster only appears to be empty.
///
/// # Errors
/// Fails with [`Error::Cluster`] if a member is unreachable for longer than `wait_max`.
pub async fn wait_for_all(cluster: &dyn Cluster, wait_max: Duration, progress: &Progress) -> Result<(), Error> {
    let until = Instant::now() + wait_max;
    loop {
        let ring = cluster.ring().ok_or_else(|| Error::Cluster(String::from("the cluster has no ring")))?;
        let members = ring.ring().members.iter().filter(|member| !member.gone);
        let asked = members.map(|member| async move { (&member.name, cluster.look(member.index).await) });
        let away =
            join_all(asked).await.into_iter().find_map(|(name, look)| Some(format!("{name} ({})", look.err()?)));
        let Some(away) = away else { return Ok(()) };
        let why = format!("a node is not responding: {away}");
        if Instant::now() >= until {
            return Err(Error::Cluster(why));
        }
        progress.update(|report| report.message = why);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Finds the source at `folder`. `begun` is the name of the backup whose restore from there is incomplete, or empty if there is
/// none.
async fn find(folder: &Folder, begun: &str, now_ms: u64) -> Result<Source, Error> {
    let missing = |what| Error::Invalid(format!("there is no {what} at {}", folder.path()));
    if folder.name().ends_with(".rdb") {
        let bytes = folder.size().await?.ok_or_else(|| missing("file"))?;
        return Ok(Source::Rdb(folder.clone(), bytes));
    }
    if let Some(manifest) = Manifest::read(folder).await? {
        return Ok(Source::Backup(folder.clone(), Box::new(manifest)));
    }
    let all = all_at(folder);
    let found = backups(&all).await?;
    if !begun.is_empty() {
        let chosen = found.into_iter().find(|backup| backup.name == begun);
        return chosen
            .map(|chosen| Source::Backup(all.child(begun), Box::new(chosen)))
            .ok_or_else(|| missing("complete backup"));
    }
    let dated = found.iter().filter(|backup| !backup.is_of_future(now_ms));
    let chosen =
        latest(dated.clone()).or_else(|| latest(found.iter())).ok_or_else(|| missing("complete backup"))?;
    if chosen.keys == 0
        && let Some(other) = latest(dated.filter(|other| other.keys > 0))
    {
        return Err(Error::Invalid(format!(
            "the latest backup, {} from {}, holds no keys, but {} from {} has {}; specify a backup by name instead of the latest",
            chosen.name, chosen.began_at, other.name, other.began_at, other.keys
        )));
    }
    for newer in found.iter().take_while(|newer| *newer != chosen) {
        let why = if newer.is_of_future(now_ms) {
            "its timestamp is in the future"
        } else {
            "it was taken after a data loss"
        };
        tracing::warn!(newer.name, newer.began_at, newer.keys, why, "skipping a newer backup");
    }
    Ok(Source::Backup(all.child(&chosen.name), Box::new(chosen.clone())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn backup_dated_in_the_future_is_latest_only_if_there_is_no_other() {
        const NOW_MS: u64 = 1_800_000_000_000;
        let place = tempfile::tempdir().unwrap();
        let url = format!("file://{}", place.path().display());
        let folder = Folder::open(&url, &std::collections::BTreeMap::new()).unwrap();
        let latest = async || find(&folder, "", NOW_MS).await.map(|found| found.name().to_owned()).unwrap();
        for (name, minutes, expected) in [
            ("ahead", 100_000, "ahead"),
            ("old", -900, "old"),
            ("new", -90, "new"),
            ("by-another-clock", 2, "by-another-clock"),
        ] {
            let began_ms = NOW_MS.saturating_add_signed(minutes * 60_000);
            let manifest = Manifest { keys: 1, ..Manifest::begin(name, uuid::Uuid::nil(), began_ms) };
            manifest.write(&folder.child(name)).await.unwrap();
            assert_eq!(latest().await, expected);
        }
    }
}
