//! A standby cluster, which continuously restores the primary's backups until it is promoted.
//!
//! The standby is synchronized with one backup after another. Nothing is merged: keys that a backup lacks are deleted.

use crate::cluster::Cluster;
use crate::keep::latest;
use crate::manifest::{Listing, rfc3339};
use crate::note::{Followed, Note, noted, uid_of};
use crate::progress::{Phase, Progress};
use crate::restore::{RestoreOptions, Source, catch_up};
use crate::{Error, Folder, Manifest};
use annulus_redis::store::KeyValue;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

/// Interval between checks for a newer backup.
const LOOK_PAUSE: Duration = Duration::from_secs(10);

/// Restores the newest backup in a directory, and then each newer one when it is complete, until the process is interrupted.
/// Fails if it cannot start, or if the store rejects its credentials.
pub(crate) async fn follow(
    cluster: &Arc<dyn Cluster>,
    store: &Arc<dyn KeyValue>,
    from: (&str, &Folder),
    options: &RestoreOptions,
    progress: &Progress,
) -> Result<(), Error> {
    if !options.anew {
        return Err(Error::Invalid(String::from(
            "following deletes all keys that are not in the backups; block client access, and add --anew",
        )));
    }
    let mut has_begun = noted(&**store).await?.is_some_and(|note| !note.is_done && note.followed.is_some());
    loop {
        match catch_up(cluster, store, from, options, progress).await {
            Ok(Some(_)) => has_begun = true,
            Ok(None) => return Err(Error::Invalid(progress.report().message)),
            Err(error) if error.is_final() && !has_begun => return Err(error),
            // The credentials may have been rotated. Only a new pod reads the Secret again, so this one exits with a retryable error.
            Err(error @ (Error::Store(_) | Error::Credentials(_))) if error.is_final() => {
                return Err(Error::Cluster(error.to_string()));
            }
            Err(error) => {
                tracing::warn!(%error, "trying again");
                progress.update(|report| (report.phase, report.message) = (Phase::Waiting, error.to_string()));
            }
        }
        tokio::time::sleep(LOOK_PAUSE).await;
    }
}

/// Returns the directory that contains the backups: `folder` itself, or its parent if it ends in `latest`.
pub(crate) fn all_at(folder: &Folder) -> Folder {
    let all = if folder.name() == "latest" { folder.parent() } else { None };
    all.unwrap_or_else(|| folder.clone())
}

/// Returns the next backup to synchronize the standby with, or `None` if it is up to date. `begun` is the cluster's restore
/// marker. If `waits` is set, the lack of a usable backup is a transient error, because one may appear later.
pub(crate) async fn next(
    (url, folder): (&str, &Folder),
    begun: Option<&Note>,
    waits: bool,
    now_ms: u64,
    progress: &Progress,
) -> Result<Option<Source>, Error> {
    let followed = begun.and_then(|begun| begun.followed.as_ref());
    if let Some(named) = Manifest::read(folder).await? {
        // An administrator has named this backup explicitly, so the checks in `choose` do not apply.
        let named = Source::Backup(folder.clone(), Box::new(named));
        let is_there =
            followed.is_some_and(|followed| followed.is_whole) && begun.is_some_and(|begun| begun.is_of(&named));
        return Ok((!is_there).then_some(named));
    }
    let all = all_at(folder);
    let listing = Listing::read(&all).await?;
    let unreadable = listing.newer_unreadable(&all).await?;
    let found = listing.backups;
    let source = |backup: &Manifest| Some(Source::Backup(all.child(&backup.name), Box::new(backup.clone())));
    // Ignore the standby's history if the directory is a different one and has no backups of the same primary, because its name
    // may be mistyped.
    let is_of_first = |followed: &&Followed| {
        begun.is_some_and(|begun| begun.from == url) || found.iter().any(|backup| followed.is_of_same(backup))
    };
    let followed = followed.filter(is_of_first);
    let is_whole = followed.is_some_and(|followed| followed.is_whole);
    let Choice { backup, passed_over } = choose(&found, followed, now_ms);
    let passed_over = passed_over.or(unreadable);
    progress.update(|report| {
        (report.phase, report.message) = match &passed_over {
            Some(why) => (Phase::Waiting, why.clone()),
            None => (Phase::Running, String::new()),
        }
    });
    match backup {
        Some(backup) => Ok(source(backup)),
        None if is_whole => Ok(None),
        None => {
            let why = passed_over.unwrap_or_else(|| String::from("there is no complete backup"));
            let why = format!("{}: {why}", all.path());
            Err(if waits { Error::Cluster(why) } else { Error::Invalid(why) })
        }
    }
}

/// The backup to restore next.
#[derive(Debug, Default, PartialEq, Eq)]
struct Choice<'a> {
    /// `None` if there is no newer backup to restore.
    backup: Option<&'a Manifest>,
    /// Why a newer backup was skipped, if one was.
    passed_over: Option<String>,
}

/// Chooses among the backups of a directory, which are sorted newest first. Once a backup has been restored, only later backups
/// of the same cluster qualify. One with less than half as many keys is skipped, because the primary may have lost them.
fn choose<'a>(all: &'a [Manifest], followed: Option<&Followed>, now_ms: u64) -> Choice<'a> {
    let dated = all.iter().filter(|backup| !backup.is_of_future(now_ms));
    let Some(followed) = followed else { return Choice { backup: latest(dated), passed_over: None } };
    let own: Vec<&Manifest> = dated.filter(|backup| followed.is_of_same(backup)).collect();
    let is_next = |backup: &&Manifest| match followed.is_whole {
        true => backup.began_at > followed.began_at,
        false => backup.began_at >= followed.began_at,
    };
    let say = |Manifest { name, began_at, keys, .. }: &Manifest, why| {
        let before = followed.keys;
        format!(
            "backup {name} from {began_at} is skipped because {why}: it has {keys} keys, and the previous one had {before}. To apply it anyway, specify this backup instead of its parent directory"
        )
    };
    let (mut passed_over, mut from) = (None, 0);
    while let Some(backup) = latest(own[from..].iter().copied()).filter(is_next) {
        if keys_are_there(backup, followed) {
            return Choice { backup: Some(backup), passed_over };
        }
        passed_over.get_or_insert_with(|| say(backup, "it may lack data"));
        from = own.iter().position(|other| other == &backup).map_or(own.len(), |at| at + 1);
    }
    let newest = own.first().copied().filter(is_next);
    let after_loss = newest.map(|newest| say(newest, "its cluster had lost data"));
    let foreign = all.iter().find(|backup| !followed.is_of_same(backup) && is_next(backup));
    let foreign = foreign.map(|Manifest { name, cluster, .. }| {
        let first = followed.cluster;
        format!("backup {name} is skipped because it is from cluster {cluster}, and the first one was from {first}. To follow that cluster from now on, specify this backup instead of its parent directory")
    });
    Choice { backup: None, passed_over: passed_over.or(after_loss).or(foreign) }
}

fn keys_are_there(backup: &Manifest, followed: &Followed) -> bool {
    !backup.after_loss && backup.keys.saturating_mul(2) >= followed.keys
}

/// The record that a promoted standby writes next to the primary's backups.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Takeover {
    /// UID of the promoted cluster.
    by: String,
    /// Time of the promotion.
    at: String,
}

impl Takeover {
    /// Returns the record's path in the backup directory `all`. `id` is the primary's data ID or UID.
    fn place(all: &Folder, id: Uuid) -> Folder {
        all.child(&format!("taken-over-{id}.json"))
    }

    /// Writes the record. A failure is only reported, because the loss of the primary's region must not block the promotion.
    pub(crate) async fn leave(folder: &Folder, followed: &Followed, store: &dyn KeyValue, progress: &Progress) {
        let takeover = Self { by: uid_of(store), at: rfc3339(store.now_ms()) };
        let text = serde_json::to_vec_pretty(&takeover).unwrap_or_default();
        let left = async {
            let is_backup = Manifest::read(folder).await?.is_some();
            let all = folder.parent().filter(|_| is_backup).unwrap_or_else(|| all_at(folder));
            let id = if followed.data.is_nil() { followed.cluster } else { followed.data };
            Self::place(&all, id).write(text.into()).await
        };
        if let Err(error) = left.await {
            let first = followed.cluster;
            let why = format!(
                "cluster {first} will not detect that this standby was promoted, so block client access to it: {error}"
            );
            tracing::warn!(why);
            progress.update(|report| report.message = why);
        }
    }

    /// Looks for a record under each of `ids`, and returns a human-readable description of it.
    pub(crate) async fn find(all: &Folder, ids: [Uuid; 2]) -> Result<Option<String>, Error> {
        for place in ids.map(|id| Self::place(all, id)) {
            let Some(text) = place.read().await? else { continue };
            let found: Option<Self> = serde_json::from_slice(&text).ok();
            let who = found.map_or_else(
                || String::from("another cluster"),
                |Self { by, at }| format!("cluster {by} at {at}"),
            );
            return Ok(Some(format!("{} records a failover to {who}", place.path())));
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a list of backups from January 7, newest first, each as `HOUR=KEYS`. `*` marks another cluster, and `!` a backup
    /// after a data loss.
    fn backups(text: &str) -> Vec<Manifest> {
        let backup = |text: &str| {
            let (at, keys) = text.trim_matches(['!', '*']).split_once('=').unwrap();
            let began_at = format!("2026-01-07T{at}:00:00Z");
            let (cluster, after_loss) = (Uuid::from_u128(u128::from(text.ends_with('*'))), text.ends_with('!'));
            let (name, keys) = (at.to_owned(), keys.parse().unwrap());
            let lost_at = after_loss.then(|| String::from("2026-01-07T04:30:00Z"));
            Manifest {
                name,
                cluster,
                finished_at: began_at.clone(),
                began_at,
                keys,
                after_loss,
                lost_at,
                ..Manifest::default()
            }
        };
        text.split_whitespace().map(backup).collect()
    }

    #[test]
    fn only_later_backups_of_the_same_cluster_with_enough_keys_are_followed() {
        let now_ms = 1_767_780_000_000; // January 7, 10:00
        let followed = Followed::of(&backups("04=100")[0]);
        for (why, all, expected, said) in [
            ("the newest", "06=100 05=100 04=100", "06", ""),
            ("it is there", "04=100 03=100", "", ""),
            ("of a clock that is ahead", "12=100 05=100", "05", ""),
            ("half may have been deleted", "05=50", "05", ""),
            ("more may be lost", "06=49 05=90 04=100", "05", "06 from 2026-01-07T06:00:00Z is skipped"),
            ("and is not followed later", "06=49 05=49 04=100", "", "it has 49 keys"),
            ("of another cluster", "06=100* 05=100 04=100", "05", ""),
            (
                "nothing else is newer",
                "06=100* 04=100",
                "",
                "it is from cluster 00000000-0000-0000-0000-000000000001",
            ),
            ("after a loss", "06=90! 05=90 04=100", "", "had lost data"),
        ] {
            let all = backups(all);
            let Choice { backup, passed_over } = choose(&all, Some(&followed), now_ms);
            assert_eq!(backup.map_or("", |backup| &backup.name), expected, "{why}");
            assert!(passed_over.unwrap_or_default().contains(said), "{why}");
        }
        let all = backups("05=1* 04=100");
        assert_eq!(choose(&all, None, now_ms).backup, Some(&all[0]), "the first one may be any");
        let half = Followed { is_whole: false, ..followed };
        let all = backups("04=100 03=100");
        assert_eq!(choose(&all, Some(&half), now_ms).backup, Some(&all[0]), "a part of it is replaced");
    }
}
