//! Decides whether a restore reads an archive, and finds its recovery point.

use super::bucket::{ARCHIVES, Archive};
use super::bundle::Bundle;
use super::segment::{Segment, Window};
use crate::manifest::{backups, rfc3339};
use crate::marker::RestoreMarker;
use crate::retention;
use crate::source::RestoreOptions;
use crate::standby::Promotion;
use crate::{Error, Location, Manifest};

/// An archive counts as stopped if it is this far behind a backup, or behind another archive.
const STALE_MS: u64 = 5 * 60_000;
/// A recovery point stands for the times up to this much later: twice the longest interval between rounds.
const POINT_AGE_MS_MAX: u64 = 60_000;

/// The archive that a restore reads.
pub(crate) struct Source {
    pub(super) archive: Archive,
    /// The recovery point of a new restore. `None` if the cluster's restore marker is resumed.
    pub(super) point: Option<Box<Segment>>,
}

/// Describes each archive in a backup directory.
///
/// # Errors
/// Fails if an archive cannot be read.
pub async fn describe_all(directory: &Location) -> Result<Vec<serde_json::Value>, Error> {
    let mut lines = Vec::new();
    for archive in Archive::all(&backup_directory(directory)).await? {
        let Some(newest) = archive.newest().await? else { continue };
        let (from, up_to) = newest.window.map(Window::times).unzip();
        lines.push(
            serde_json::json!({ "archive": archive.data, "cluster": newest.cluster, "from": from, "upTo": up_to }),
        );
    }
    Ok(lines)
}

/// Strips `_archive` or `_archive/DATA-ID` from a location.
pub(crate) fn backup_directory(location: &Location) -> Location {
    let archives =
        [Some(location.clone()), location.parent()].into_iter().flatten().find(|found| found.name() == ARCHIVES);
    archives.and_then(|archives| archives.parent()).unwrap_or_else(|| location.clone())
}

/// Returns the archive to restore, or `None` to restore RDB files. `resumable` is the marker of an incomplete restore.
pub(crate) async fn find_source(
    (url, location): (&str, &Location),
    resumable: Option<&RestoreMarker>,
    options: &RestoreOptions,
    now_ms: u64,
) -> Result<Option<Source>, Error> {
    let directory = backup_directory(location);
    let is_required = options.until_ms.is_some() || directory.path() != location.path();
    let refuse = |why: &str| if is_required { Err(Error::Invalid(why.to_owned())) } else { Ok(None) };
    if options.until_ms.is_some_and(|until_ms| until_ms > now_ms) {
        return refuse("the time to restore is in the future; specify it in UTC");
    }
    if !options.is_full() {
        return refuse("selected keys cannot be restored from an archive; specify a backup");
    }
    if let Some(marker) = resumable {
        let is_same = marker.from == url && marker.version == version(options) && !marker.is_synchronizing;
        match &marker.archive {
            Some(state) if is_same || marker.standby.is_some() => {
                return Ok(Some(Source { archive: Archive::new(&directory, state.data), point: None }));
            }
            None if marker.standby.is_some() => {
                return refuse("this standby follows backups; create a new cluster to restore an archive");
            }
            None if marker.from == url && !is_required => return Ok(None),
            _ => {}
        }
    }
    if location.name() == "latest"
        || location.name().ends_with(".rdb")
        || Manifest::read(location).await?.is_some()
    {
        return refuse("only an archive can be restored to a time; specify the backup directory");
    }
    let mut archives = Archive::all(&directory).await?;
    if location.parent().is_some_and(|parent| parent.name() == ARCHIVES) {
        archives.retain(|archive| archive.root.name() == location.name());
    }
    let found = last_segments(archives, options.until_ms.unwrap_or(u64::MAX)).await?;
    if !is_required && prefers_backup(&directory, found.first(), options, now_ms).await? {
        return Ok(None);
    }
    if let Some(source) = recovery_point(&directory, found, options).await? {
        if let Some(point) = &source.point {
            check_until(&source.archive, point, options).await?;
        }
        return Ok(Some(source));
    }
    let windows: Vec<String> = describe_all(&directory).await?.iter().map(ToString::to_string).collect();
    let time =
        options.until_ms.map_or_else(|| String::from("yet"), |until_ms| format!("for {}", rfc3339(until_ms)));
    let why =
        format!("{} has no recovery point {time}; its archives are [{}]", location.path(), windows.join(", "));
    Err(if options.follow { Error::Cluster(why) } else { Error::Invalid(why) })
}

/// Checks that the requested time, if any, is not in a gap or a pause after `point`, the last recovery point before it.
pub(super) async fn check_until(
    archive: &Archive,
    point: &Segment,
    options: &RestoreOptions,
) -> Result<(), Error> {
    let exact_ms = (point.cut_ms + 1).next_multiple_of(1000);
    let Some(until_ms) = options.until_ms.filter(|&until_ms| until_ms > exact_ms) else { return Ok(()) };
    let is_interrupted = match Bundle::<Segment>::find(&archive.segment_file(point.number + 1)).await {
        Ok(next) => next.is_some_and(|next| next.header.gap > point.number),
        Err(Error::Corrupt { .. }) => true,
        Err(error) => return Err(error),
    };
    if is_interrupted || until_ms > point.cut_ms + POINT_AGE_MS_MAX {
        let (until, exact) = (rfc3339(until_ms), rfc3339(exact_ms));
        return Err(Error::Invalid(format!(
            "there is no recovery point for {until}, because the archive was interrupted; to restore the last one before it, specify {exact}"
        )));
    }
    Ok(())
}

/// Distinguishes restores from the same URL.
pub(crate) fn version(options: &RestoreOptions) -> String {
    options.until_ms.map(|until_ms| until_ms.to_string()).unwrap_or_default()
}

/// Returns each archive with its last segment before a time, starting with the latest.
async fn last_segments(archives: Vec<Archive>, until_ms: u64) -> Result<Vec<(Archive, Segment)>, Error> {
    let mut found = Vec::new();
    for archive in archives {
        let Some(numbers) = archive.segments().await? else { continue };
        let last = archive.last_where(numbers, |segment| segment.cut_ms < until_ms).await?;
        found.extend(last.map(|last| (archive, last)));
    }
    found.sort_by_key(|(_, segment)| std::cmp::Reverse(segment.cut_ms));
    Ok(found)
}

async fn prefers_backup(
    directory: &Location,
    latest: Option<&(Archive, Segment)>,
    options: &RestoreOptions,
    now_ms: u64,
) -> Result<bool, Error> {
    let Some((archive, newest)) = latest else { return Ok(true) };
    let mut all = backups(directory).await?;
    all.retain(|backup| !backup.is_dated_in_future(now_ms));
    let Some(chosen) = retention::latest(all.iter()) else { return Ok(false) };
    let is_foreign = |backup: &Manifest| backup.data != archive.data && backup.cluster != newest.cluster;
    // A replaced primary continues its archive and its backups, which lack all writes since the failover.
    if let Some(replaced_at) = Promotion::time(directory, archive.data).await? {
        match all.iter().find(|backup| is_foreign(backup) && backup.started_at >= replaced_at) {
            Some(successor) if successor.cluster == chosen.cluster => return Ok(true),
            Some(Manifest { name, cluster, .. }) => {
                return Err(Error::Invalid(format!(
                    "cluster {} was replaced by a standby; append /{name} to the URL for the backup of cluster {cluster}, or /{ARCHIVES}/{} for the replaced cluster",
                    newest.cluster, archive.data
                )));
            }
            None => {}
        }
    } else if is_foreign(chosen)
        && Promotion::time(directory, chosen.data).await?.is_some_and(|at| at <= rfc3339(newest.time_ms))
    {
        return Ok(false);
    }
    // A standby can wait for a base.
    let archived_ms =
        if options.follow { newest.time_ms } else { newest.window.map_or(0, |window| window.up_to_ms) };
    Ok(chosen.started_at > rfc3339(archived_ms + STALE_MS))
}

async fn recovery_point(
    directory: &Location,
    found: Vec<(Archive, Segment)>,
    options: &RestoreOptions,
) -> Result<Option<Source>, Error> {
    // A replaced primary keeps archiving, so its archive can be the latest and still lack all writes since the failover.
    if let [(first, latest), (second, other), ..] = &found[..]
        && (latest.cut_ms < other.cut_ms + STALE_MS
            || Promotion::find(directory, [first.data, latest.cluster]).await?.is_some())
    {
        return Err(Error::Invalid(format!(
            "two clusters have archives for that time; append /{ARCHIVES}/{} to the URL for cluster {}, or /{ARCHIVES}/{} for cluster {}",
            first.data, latest.cluster, second.data, other.cluster
        )));
    }
    let Some((archive, last)) = found.into_iter().next() else { return Ok(None) };
    let point = match last.window {
        // Without a time, the last point before a gap is the best there is. A standby could not continue from it.
        Some(window) if options.until_ms.is_none() && !options.follow => archive.segment(window.segment).await?,
        _ => last,
    };
    let Some(base) = point.base else { return Ok(None) };
    let is_retained = archive.segment_file(base.segment).size().await?.is_some();
    Ok(is_retained.then(|| Source { archive, point: Some(Box::new(point)) }))
}

#[cfg(test)]
mod tests {
    use super::super::bundle::BundleWriter;
    use super::super::segment::Base;
    use super::*;
    use uuid::Uuid;

    const MINUTE_MS: u64 = 60_000;

    /// Plays events, and describes what a restore chooses. An event is `KIND CLUSTER MINUTE`.
    async fn choose(events: &str, until_ms: Option<u64>) -> String {
        let directory = Location::in_memory();
        for event in events.split(", ") {
            let words: Vec<&str> = event.split(' ').collect();
            let cluster = Uuid::from_u128(words[1].parse().unwrap());
            let time_ms = words[2].parse::<u64>().unwrap() * MINUTE_MS;
            match words[0] {
                "backup" => {
                    let manifest = Manifest { data: cluster, ..Manifest::new(words[2], cluster, time_ms) };
                    manifest.write(&directory.child(words[2])).await.unwrap();
                }
                "replaced" => {
                    let record = serde_json::json!({"by": "", "at": rfc3339(time_ms)}).to_string();
                    directory.child(&format!("taken-over-{cluster}.json")).write(record.into()).await.unwrap();
                }
                kind => {
                    let archive = Archive::new(&directory, cluster);
                    let number = archive.newest().await.unwrap().unwrap_or_default().number + 1;
                    let mut segment = Segment { number, cluster, time_ms, cut_ms: time_ms, ..Segment::default() };
                    if kind == "gap" {
                        segment.gap = number;
                    } else {
                        segment.base = Some(Base { segment: 1, ..Base::default() });
                        segment.window = Some(Window { from_ms: 0, up_to_ms: time_ms, segment: number });
                    }
                    BundleWriter::new(archive.segment_file(number), None).commit(|_| segment).await.unwrap();
                }
            }
        }
        let options = RestoreOptions { until_ms, ..RestoreOptions::default() };
        match find_source(("", &directory), None, &options, 100 * MINUTE_MS).await {
            Ok(Some(source)) => format!("archive {}", source.archive.data.as_u128()),
            Ok(None) => String::from("latest backup"),
            Err(error) => error.to_string(),
        }
    }

    #[tokio::test]
    async fn replaced_primary_never_beats_its_successor() {
        for (events, expected) in [
            ("point 1 10, backup 1 14", "archive 1"),
            ("point 1 10, backup 1 16", "latest backup"),
            ("point 2 20, point 1 30", "archive 1"),
            ("backup 2 5, replaced 1 10, backup 1 20, point 1 30", "archive 1"),
            ("replaced 1 10, point 2 20, point 1 30", "two clusters have archives"),
            ("replaced 1 10, point 1 20, point 2 30", "archive 2"),
            ("replaced 1 10, backup 2 20, point 1 30", "latest backup"),
            ("replaced 1 10, backup 2 20, backup 1 25, point 1 30", "append /20 to the URL"),
            ("replaced 1 10, point 2 20, backup 1 30", "archive 2"),
        ] {
            let chosen = choose(events, None).await;
            assert!(chosen.contains(expected), "{events}: {chosen}");
        }
    }

    #[tokio::test]
    async fn time_in_a_gap_or_pause_is_refused() {
        let refusal = "specify 1970-01-01T00:01:01Z";
        for (events, until_seconds, expected) in [
            ("point 1 1, point 1 2", 90, "archive 1"),
            ("point 1 1", 90, "archive 1"),
            ("point 1 1, gap 1 2", 61, "archive 1"),
            ("point 1 1, gap 1 2", 90, refusal),
            ("point 1 1, gap 1 2, point 1 3", 150, "no recovery point"),
            ("point 1 1, point 1 9", 150, refusal),
            ("point 1 1", 150, refusal),
        ] {
            let chosen = choose(events, Some(until_seconds * 1000)).await;
            assert!(chosen.contains(expected), "{events} until {until_seconds}: {chosen}");
        }
    }
}
