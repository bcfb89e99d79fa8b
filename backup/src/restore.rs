//! Putting a backup, or a file of a Redis, into a cluster.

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

/// What is restored, and how.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// Only keys that match this pattern, in the place of those that are there. Then the cluster need not be empty.
    pub keys: Option<Bytes>,
    /// Only keys that the cluster does not have. It need not be empty either.
    pub only_missing: bool,
    /// How long members that are away are waited for.
    pub wait_max: Duration,
    /// Secret key of an encrypted backup.
    pub identity: Option<Identity>,
    /// No client was let in yet: what another restore has written, and has not completed, may be removed.
    pub anew: bool,
    /// Tells whose attempt this is: only the same goes on with what it has begun, for clients may have been let in since.
    pub run: String,
    /// Goes on with each newer backup of the same cluster, until it is interrupted. One without this takes over.
    pub follow: bool,
}

impl RestoreOptions {
    /// Whether the cluster is to hold the backup and nothing else.
    fn fills(&self) -> bool {
        self.keys.is_none() && !self.only_missing
    }
}

/// What is to be restored.
pub(crate) enum Source {
    Backup(Folder, Box<Manifest>),
    /// A file of a Redis.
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
    /// Whether it is about this, so that it can be gone on with.
    pub(crate) fn is_of(&self, source: &Source) -> bool {
        self.name == source.name() && (self.version.is_empty() || self.version == source.version())
    }
}

/// What there is to do.
struct Begun {
    source: Source,
    note: Note,
    /// Whether the cluster may hold keys that the source lacks.
    holds_others: bool,
}

/// Restores what is at `from`: a backup, the newest of a folder of backups (also as `…/latest`), or a file that ends in `.rdb`.
///
/// Unless keys are chosen, it writes only into a cluster without keys, or one that it has begun to fill itself; and, if it may begin
/// [anew](RestoreOptions::anew), in the place of what another restore has begun. What cannot be stored is named in the log and
/// counted; what has expired is left out.
///
/// A cluster that has [followed](RestoreOptions::follow) backups is made equal to the newest one, whatever it holds, and takes over.
///
/// # Errors
/// [`Error`]. The same restore can be run again, and goes on.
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
    // A backup that was followed may be named itself now. By that name, the same restore finds that it is done.
    from.0.clone_into(&mut note.from);
    note.is_done = true;
    write_note(&*store, &note).await
}

/// Restores what the cluster lacks. Returns what is to be noted once clients are let in; `None`: nothing is.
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
    // One that follows backups is compared with them, whether all of its nodes answer or not. Else it has to be certain that it is empty.
    if followed.is_none() {
        wait_for_all(&**cluster, options.wait_max, progress).await?;
    }
    let now_ms = cluster.now_ms();
    if let Some(done) = known.as_ref().filter(|known| known.from == from.0 && known.is_done)
        && rdb::holds_keys(&**store).await.map_err(cluster_error)?
    {
        let why = format!("this was restored before, at {}; nothing was written", done.at);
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

/// What is at a place, or the backup there that was begun to be restored.
async fn find_again(
    (url, folder): (&str, &Folder),
    begun: Option<&Note>,
    options: &RestoreOptions,
    now_ms: u64,
) -> Result<Source, Error> {
    let own = begun.filter(|begun| begun.from == url);
    let found = find(folder, own.map_or("", |own| &own.name), now_ms).await;
    match found {
        // The backup that it had begun with is gone, and there may be another.
        Err(Error::Invalid(_)) if own.is_some() && options.anew => find(folder, "", now_ms).await,
        found => found,
    }
}

/// Sees to it that the source may be restored. `known`: what the cluster knows of the restore before. `own`: the same, if this one may go on
/// with it.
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
    // Only then clients were kept out, and all keys may go.
    if let Some(own) = own.filter(|_| options.anew) {
        let is_backup = matches!(source, Source::Backup(..));
        if !is_backup {
            // Whatever was complete is not from now on.
            write_note(store, &Note { equalizes: true, followed: None, ..own.clone() }).await?;
            make_room(store, &own.from, progress).await?;
        }
        return Ok(Begun { source, note, holds_others: is_backup });
    }
    Err(Error::Invalid(match known.filter(|known| !known.is_done) {
        Some(Note { from, .. }) => format!(
            "the cluster holds a part of {from}, whose restore was not completed; to remove that and begin with another backup, add --anew"
        ),
        None => String::from(
            "the cluster holds keys, which a restore never replaces; restore into a new cluster, or choose keys",
        ),
    }))
}

/// Deletes all keys. Those of a file of a Redis come in any order, so that nothing tells which of them it lacks.
async fn make_room(store: &dyn KeyValue, from: &str, progress: &Progress) -> Result<(), Error> {
    tracing::warn!(from, "removing the part of another restore");
    progress
        .update(|report| report.message = format!("the part of {from} that was restored before is being removed"));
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

/// Writes the files that the cluster does not have yet.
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

/// Makes a cluster that holds something else equal to a backup. After an interruption, this or any other backup is compared with it from
/// the beginning.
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
            let why = "was removed while the cluster was made equal to it; the next one is taken";
            return Err(Error::Cluster(format!("{} {why}", folder.path())));
        }
        written?;
        filler.progress.update(|report| report.bytes += file.bytes);
    }
    filler.end(equal).await?;
    (note.files, note.equalizes) = (manifest.files.len(), false);
    Ok(())
}

/// Why keys that somebody has asked for were not restored.
fn found_nothing(source: &Source, options: &RestoreOptions) -> String {
    let holds = match source {
        Source::Backup(_, manifest) => {
            format!("backup {} of {} holds {} keys", manifest.name, manifest.began_at, manifest.keys)
        }
        Source::Rdb(file, _) => format!("{} was read", file.path()),
    };
    let wanted = options.keys.as_ref().map(|keys| format!("matches {} and ", String::from_utf8_lossy(keys)));
    format!("nothing was restored: {holds}, and none that {}has not expired", wanted.unwrap_or_default())
}

/// Whether a backup can be decrypted.
fn check_key(manifest: &Manifest, identity: Option<&Identity>) -> Result<(), Error> {
    let Some(key) = &manifest.encrypted_for else { return Ok(()) };
    let found = identity.map(|identity| identity.recipient().to_string());
    if found.as_ref() == Some(key) {
        return Ok(());
    }
    let found = found.map(|found| format!(", not that of {found}")).unwrap_or_default();
    Err(Error::Invalid(format!(
        "backup {} is encrypted for {key}: ANNULUS_BACKUP_IDENTITY has to be the secret key of that{found}",
        manifest.name
    )))
}

/// Waits for members that are away: they may hold keys, so that the cluster only seems to be empty.
///
/// # Errors
/// [`Error::Cluster`] when one is away for too long.
pub async fn wait_for_all(cluster: &dyn Cluster, wait_max: Duration, progress: &Progress) -> Result<(), Error> {
    let until = Instant::now() + wait_max;
    loop {
        let ring = cluster.ring().ok_or_else(|| Error::Cluster(String::from("the cluster has no ring")))?;
        let members = ring.ring().members.iter().filter(|member| !member.gone);
        let asked = members.map(|member| async move { (&member.name, cluster.look(member.index).await) });
        let away =
            join_all(asked).await.into_iter().find_map(|(name, look)| Some(format!("{name} ({})", look.err()?)));
        let Some(away) = away else { return Ok(()) };
        let why = format!("a node does not answer: {away}");
        if Instant::now() >= until {
            return Err(Error::Cluster(why));
        }
        progress.update(|report| report.message = why);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// What is at a place. `begun`: name of the backup that was begun to be restored from there; empty: none was.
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
            "the latest backup, {} of {}, holds no keys, but {} of {} has {}; name the one that is wanted instead of the latest",
            chosen.name, chosen.began_at, other.name, other.began_at, other.keys
        )));
    }
    for newer in found.iter().take_while(|newer| *newer != chosen) {
        let why = if newer.is_of_future(now_ms) {
            "it is dated in the future"
        } else {
            "data was lost before it was made"
        };
        tracing::warn!(newer.name, newer.began_at, newer.keys, why, "passing over a newer backup");
    }
    Ok(Source::Backup(all.child(&chosen.name), Box::new(chosen.clone())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_backup_that_a_clock_has_dated_ahead_is_the_latest_only_if_it_is_the_only_one() {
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
