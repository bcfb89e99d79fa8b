//! Finds the recovery point for a time, and lists the times that a user can choose from.

use super::bucket::Archive;
use super::bundle::Bundle;
use super::inventory::Span;
use super::segment::{POINT_AGE_MS_MAX, Segment, second_after};
use super::verify::Corruption;
use crate::choice::Scope;
use crate::manifest::rfc3339;
use crate::{Error, Location};
use dynamo::hlc::Hlc;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};
use uuid::Uuid;

/// Maximum number of segments with flushes that are listed for a window. Finding one takes up to 20 requests.
const FLUSHES_MAX: usize = 20;
/// Users are warned if a recovery point is further than this before the time that they want: twice the default interval.
const LAG_MS_MAX: u64 = 10_000;

/// An archive, as `annulus-node backups` lists it. Times are in RFC 3339 format.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Description {
    /// ID of its history.
    archive: Uuid,
    cluster: Option<Uuid>,
    /// ID of the history from which the cluster was restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    parent: Option<Uuid>,
    /// The newest window.
    from: Option<String>,
    up_to: Option<String>,
    /// Time of a data loss that has not been confirmed.
    #[serde(skip_serializing_if = "Option::is_none")]
    lost_at: Option<String>,
    /// Newest first.
    windows: Vec<WindowDescription>,
    /// The files that are missing or corrupt.
    pub damaged: Vec<String>,
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct WindowDescription {
    /// The times that restore its first and its last point.
    from: String,
    to: String,
    /// The approximate number of keys at its end.
    keys: Option<u64>,
    /// Newest first, including those between this window and the next.
    flushes: Vec<Flush>,
    /// Whether there are earlier flushes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    has_more_flushes: bool,
}

/// A `FLUSHDB` or `FLUSHALL`. A restore to its time omits it.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Flush {
    at: String,
    databases: Vec<usize>,
    /// The time that restores the last recovery point before it, if that point is old or ends its window.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_point: Option<String>,
}

/// Returns a warning if a recovery point with all writes before `time_ms` is much older than the user has asked for.
pub(crate) fn lag_warning(time_ms: u64, until_ms: Option<u64>) -> Option<String> {
    let lag_ms = until_ms?.saturating_sub(time_ms);
    (lag_ms > LAG_MS_MAX).then(|| {
        format!(
            "the last recovery point is {} s before the requested time, and lacks the writes in between",
            lag_ms / 1000
        )
    })
}

/// Describes each archive in a backup directory. With `verifies`, it reads all files to find the corrupt ones.
///
/// # Errors
/// Fails if the object store is unavailable. An archive that is inaccessible or in a newer format is described as damaged.
pub async fn describe_all(directory: &Location, verifies: bool) -> Result<Vec<Description>, Error> {
    let mut all = Vec::new();
    for archive in Archive::all(&Scope::of(directory).0).await? {
        all.extend(match archive.describe(verifies).await {
            Err(error) if error.is_permanent() => Some(Description {
                archive: archive.data,
                damaged: vec![error.to_string()],
                ..Description::default()
            }),
            described => described?,
        });
    }
    all.sort_by(|first, second| second.up_to.cmp(&first.up_to));
    Ok(all)
}

impl Archive {
    /// Returns `None` if the archive has no segments.
    async fn describe(&self, verifies: bool) -> Result<Option<Description>, Error> {
        let corruption = if verifies { self.verify_all().await? } else { Corruption::default() };
        let inventory = self.inventory(&corruption).await?;
        let mut windows = Vec::new();
        let mut next = inventory.newest.clone().unwrap_or_default();
        for window in &inventory.windows {
            let [from, to] = [window.from_ms, window.end_ms].map(|cut_ms| rfc3339(second_after(cut_ms)));
            let first = self.segment(*window.numbers.start()).await?;
            let (flushes, has_more_flushes) = self.flushes(window, &first, &next).await?;
            next = first;
            windows.push(WindowDescription { from, to, keys: window.keys, flushes, has_more_flushes });
        }
        let newest = inventory.newest.as_ref();
        let (from, up_to) = inventory.windows.first().map(|window| window.window().times()).unzip();
        Ok((inventory.last_number > 0).then(|| Description {
            archive: self.data,
            cluster: newest.map(|newest| newest.cluster),
            parent: newest.and_then(|newest| Some(newest.lineage.as_ref()?.parent.as_ref()?.history)),
            from,
            up_to,
            lost_at: inventory.lost_ms().map(rfc3339),
            windows,
            damaged: inventory.damage.clone(),
        }))
    }

    /// Returns a window's last recovery point, or its last one before a time.
    pub(crate) async fn recovery_point(&self, window: &Span, until_ms: Option<u64>) -> Result<Segment, Error> {
        let Some(until_ms) = until_ms else { return self.segment(*window.numbers.end()).await };
        let point = self.last_where(window.numbers.clone(), |segment| segment.is_before(until_ms)).await?;
        let point = point.ok_or_else(|| {
            Error::Invalid(format!("there is no recovery point for {}, only {window}", rfc3339(until_ms)))
        })?;
        self.check_until(&point, until_ms).await.map(|()| point)
    }

    /// Checks that a time is not in a gap or a pause after `point`, the last recovery point before it.
    pub(super) async fn check_until(&self, point: &Segment, until_ms: u64) -> Result<(), Error> {
        let exact_ms = second_after(point.cut_ms);
        if until_ms <= exact_ms {
            return Ok(());
        }
        let is_interrupted = match Bundle::<Segment>::find(&self.segment_file(point.number + 1)).await {
            Ok(Some(Bundle { header: next, .. })) => next.gap > point.number || next.is_before(until_ms),
            Ok(None) => self.segments().await?.is_some_and(|numbers| *numbers.end() > point.number + 1),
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

    /// Returns the newest flushes after a window's first point, and whether there are more. `next` is the first point of the next window,
    /// or the newest segment.
    async fn flushes(&self, window: &Span, first: &Segment, next: &Segment) -> Result<(Vec<Flush>, bool), Error> {
        let mut after = self.segment(*window.numbers.end()).await?;
        let mut flushes = flushes_between(&after, next, PointPosition::Last);
        for _ in 0..FLUSHES_MAX {
            if after.flushed_until == first.flushed_until {
                break;
            }
            let differs = |segment: &Segment| segment.flushed_until != after.flushed_until;
            let before = self.last_where(first.number..=after.number, differs).await?;
            let before = before.unwrap_or_else(|| first.clone());
            flushes.extend(flushes_between(&before, &after, PointPosition::Inner));
            after = before;
        }
        Ok((flushes, after.flushed_until != first.flushed_until))
    }
}

/// Where a recovery point is in its window.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PointPosition {
    Inner,
    Last,
}

/// Returns the flushes after a recovery point, newest first. A segment records only the last flush of each database.
fn flushes_between(point: &Segment, later: &Segment, position: PointPosition) -> Vec<Flush> {
    let mut databases = BTreeMap::<_, Vec<_>>::new();
    for (database, time) in later.flushed_until.iter().enumerate() {
        if time > point.flushed_until.get(database).unwrap_or(&0) {
            databases.entry(Hlc(*time).millis()).or_default().push(database);
        }
    }
    let format = |ms| humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms)).to_string();
    let flush = |(at_ms, databases)| {
        let is_interrupted = position == PointPosition::Last || at_ms > point.time_ms + LAG_MS_MAX;
        Flush { at: format(at_ms), databases, last_point: is_interrupted.then(|| format(point.cut_ms + 1)) }
    };
    databases.into_iter().rev().map(flush).collect()
}
