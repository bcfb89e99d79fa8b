//! Chooses what a restore reads, among all archives and backups of a directory. This module does no I/O.
//!
//! It first chooses a [history](crate::history), and then a point in it. If the user could mean several, it refuses and lists them.

mod next_backup;

use crate::archive::{ARCHIVES, Span};
use crate::history::History;
use crate::lineage::Parent;
use crate::manifest::rfc3339;
use crate::marker::StandbyState;
use crate::retention::latest;
use crate::{Location, Manifest};
use next_backup::NextBackup;
use uuid::Uuid;

/// An archive counts as stopped if it is this far behind a backup.
const STALE_MS: u64 = 5 * 60_000;
/// Number of each history's windows that an error lists.
const LISTED_WINDOWS_MAX: usize = 4;

/// The part of a backup directory that a URL names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Scope {
    #[default]
    Directory,
    /// `DIRECTORY/latest`.
    Backups,
    /// `DIRECTORY/_archive`.
    Archives,
    /// `DIRECTORY/_archive/ID`.
    Archive(Uuid),
}

/// What a restore is for.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Purpose<'a> {
    /// Fills a new cluster.
    #[default]
    NewCluster,
    /// Reads keys, for example into the running cluster whose history has this ID.
    Keys(Option<Uuid>),
    /// Fills a new standby.
    NewStandby,
    /// Updates or promotes a standby.
    Standby {
        state: &'a StandbyState,
        /// Whether it can continue with the next segment of its archive.
        is_following: bool,
        is_promotion: bool,
    },
}

/// What the user has asked for.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Request<'a> {
    pub(crate) scope: Scope,
    pub(crate) purpose: Purpose<'a>,
    pub(crate) until_ms: Option<u64>,
    pub(crate) now_ms: u64,
}

/// What a restore reads.
#[derive(Clone, Debug, Default)]
pub(crate) struct Choice<'a> {
    /// `None` if a standby keeps the data that it has.
    pub(crate) point: Option<(&'a History, Point<'a>)>,
    /// Describes newer data that is left out.
    pub(crate) warning: Option<String>,
}

/// A point in a history.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Point<'a> {
    /// The window's last recovery point, or its last one before the requested time.
    Archive(&'a Span),
    Backup(&'a Manifest),
}

/// Chooses among the histories of a directory, which start with the newest. The error says why there is no safe choice.
pub(crate) fn choose<'a>(all: &'a [History], request: Request<'_>) -> Result<Choice<'a>, String> {
    if let Purpose::Standby { state, is_following, is_promotion } = request.purpose {
        return choose_for_standby(all, request, state, is_following, is_promotion);
    }
    let history = choose_history(all, request)?;
    let (point, warning) = match request.until_ms {
        Some(until_ms) => (history.archive.window_at(until_ms).map(Point::Archive), None),
        None => newest_point(history, request)?,
    };
    let point = point.ok_or_else(|| warning.clone().unwrap_or_else(|| nothing_to_restore(all, request)))?;
    let until_ms = request.until_ms.unwrap_or(u64::MAX);
    let promotion = history.promotion.as_ref().filter(|promotion| promotion.at_ms() < until_ms);
    let replaced =
        promotion.map(|promotion| format!("the source lacks the writes since its failover to {promotion}"));
    let is_undo = matches!((request.purpose, point), (Purpose::Keys(Some(_)), Point::Backup(_)));
    let newer = history.archive.windows.first().filter(|window| is_undo && window.up_to_ms > point.time_ms());
    let newer = newer.map(|window| {
        format!(
            "the archive has newer data than this backup, up to {}, which --until restores",
            rfc3339(window.up_to_ms)
        )
    });
    Ok(Choice { point: Some((history, point)), warning: warning.or(replaced).or(newer) })
}

/// Refuses to repeat a restore if the cluster that it filled has since stored newer data. Otherwise, recreating a
/// lost cluster from a Kubernetes manifest that still has its `restore` section would silently take the cluster
/// back in time. `time_ms` is the time that is restored. `discard` names the history whose newer data the user has
/// agreed to discard.
pub(crate) fn check_repetition(
    all: &[&History],
    (parent, time_ms): (&Parent, u64),
    has_until: bool,
    discard: Option<Uuid>,
) -> Result<(), String> {
    let others = all.iter().filter(|history| history.id != parent.history && history.has_data());
    let source = all.iter().find(|history| history.id == parent.history);
    let is_result = |history: &&&History| match history.lineage() {
        // A replaced primary may go on storing data, but its successor has the writes of the clients.
        _ if !has_until && source.is_some_and(|source| history.is_promoted_from(source)) => true,
        Some(lineage) => lineage.parent.as_ref() == Some(parent) && history.end_ms() > time_ms,
        // Earlier releases did not record the lineage.
        None => has_until && history.start_ms() > time_ms,
    };
    let newest = others.clone().max_by_key(|history| history.end_ms());
    match newest.filter(|newest| Some(newest.id) != discard && others.clone().any(|other| is_result(&other))) {
        None => Ok(()),
        Some(newest) => Err(format!(
            "this source seems to have been restored before, and there is newer data: {}. To restore that data, specify its backup directory without a time. To discard it, pass --discard {id} (on Kubernetes, spec.restore.discard: {id})",
            describe(newest),
            id = newest.id
        )),
    }
}

fn choose_history<'a>(all: &'a [History], request: Request<'_>) -> Result<&'a History, String> {
    let is_candidate = |history: &&History| match (request.until_ms, request.scope) {
        (_, Scope::Archive(id)) if history.id != id => false,
        (Some(until_ms), _) => history.archive.window_at(until_ms).is_some(),
        (None, Scope::Directory) => history.has_data(),
        (None, Scope::Backups) => !history.backups.is_empty(),
        (None, _) => !history.archive.windows.is_empty() || history.archive.damaged_ms > 0,
    };
    let mut candidates: Vec<&History> = all.iter().filter(is_candidate).collect();
    if let Some(until_ms) = request.until_ms {
        // The archive's clock decides, because this process's clock may be behind.
        if until_ms > request.now_ms && all.iter().all(|history| history.end_ms() < until_ms) {
            return Err(String::from("the time to restore is in the future; check its time zone"));
        }
        // The cluster that served clients at that time may have no recovery point for it.
        let had_taken_over = |other: &History, history| {
            other.lineage().is_some_and(|lineage| (1..until_ms).contains(&lineage.restored_ms))
                && other.supersedes(history, until_ms, false)
        };
        if !matches!(request.scope, Scope::Archive(_)) {
            candidates.retain(|history| !all.iter().any(|other| had_taken_over(other, history)));
        }
    }
    if let Purpose::Keys(Some(own)) = request.purpose
        && !matches!(request.scope, Scope::Archive(_))
    {
        let wanted = ancestor_at(all, own, request.until_ms.unwrap_or(u64::MAX));
        let found = all.iter().filter(is_candidate).find(|history| history.id == wanted);
        return found.ok_or_else(|| {
            let problem = nothing_to_restore(all, request);
            let advice = "to read another cluster's archive or backup, name its path";
            if candidates.is_empty() { problem } else { format!("for this cluster, {problem}; {advice}") }
        });
    }
    let is_current = |history: &&History| {
        let time_ms = request.until_ms.unwrap_or(u64::MAX);
        let trusts_key_counts = request.scope == Scope::Backups;
        !candidates.iter().any(|other| other.supersedes(history, time_ms, trusts_key_counts))
    };
    match candidates.iter().copied().filter(is_current).collect::<Vec<_>>()[..] {
        [only] => check_damaged_successor(all, only, request).map(|()| only),
        _ if candidates.is_empty() => Err(nothing_to_restore(all, request)),
        _ => Err(format!(
            "several clusters have stored data here, and none is known to continue all others; append one of these paths to the URL: {}",
            describe_all(&candidates)
        )),
    }
}

/// Refuses a time after a window's last recovery point if another history has lost later points through damage.
/// The cluster of that other history may have been serving the clients at the requested time, and the damage may
/// have erased the evidence.
fn check_damaged_successor(all: &[History], history: &History, request: Request<'_>) -> Result<(), String> {
    let Some(until_ms) = request.until_ms.filter(|_| request.scope != Scope::Archive(history.id)) else {
        return Ok(());
    };
    let Some(window) = history.archive.window_at(until_ms).filter(|window| window.to_ms() < until_ms) else {
        return Ok(());
    };
    let may_have_served = |other: &&History| {
        other.id != history.id
            && other.archive.damaged_ms > window.up_to_ms
            && other.lineage().is_none_or(|lineage| lineage.restored_ms < until_ms)
            && !history.supersedes(other, until_ms, false)
    };
    all.iter().find(may_have_served).map_or(Ok(()), |other| {
        Err(format!(
            "the archive {} is damaged, and its cluster may have served clients at that time; to restore older data, specify an earlier time, or append this path to the URL: {}",
            other.id,
            describe(history)
        ))
    })
}

/// Returns the history that had a cluster's data at a time: its own, or the one from which it was restored later.
fn ancestor_at(all: &[History], mut id: Uuid, time_ms: u64) -> Uuid {
    for _ in all {
        let lineage = all.iter().find(|history| history.id == id).and_then(History::lineage);
        match lineage.filter(|lineage| time_ms <= lineage.restored_ms).and_then(|lineage| lineage.parent.as_ref())
        {
            Some(parent) => id = parent.history,
            None => break,
        }
    }
    id
}

/// Returns the newest point of a history that a new cluster can trust, and a warning if there is newer data.
fn newest_point<'a>(
    history: &'a History,
    request: Request<'_>,
) -> Result<(Option<Point<'a>>, Option<String>), String> {
    let archive = &history.archive;
    let is_standby = matches!(request.purpose, Purpose::NewStandby);
    let window = archive.windows.first().filter(|_| request.scope != Scope::Backups);
    let NextBackup { backup, skip_reason } = match request.scope {
        Scope::Archives | Scope::Archive(_) => NextBackup::default(),
        _ if is_standby => next_backup::choose(&history.backups, None, request.now_ms),
        _ => latest_backup(history, window.is_some()),
    };
    let Some(point) = newer_of(window, backup, is_standby) else {
        let is_damaged = archive.damaged_ms > 0 && request.scope != Scope::Backups;
        return if is_damaged { Err(damage_error(history)) } else { Ok((None, skip_reason)) };
    };
    if archive.damaged_ms > point.time_ms() && request.scope != Scope::Backups && !is_standby {
        return Err(damage_error(history));
    }
    let is_named = is_standby && request.scope == Scope::Archive(history.id);
    if is_after_loss(history, point.time_ms()) && !is_named {
        return Err(format!(
            "the cluster lost data at about {}, which its newest recovery point lacks; specify a time or a backup: {}",
            rfc3339(archive.lost_ms().unwrap_or_default()),
            describe(history)
        ));
    }
    if let Point::Backup(empty @ Manifest { keys: 0, .. }) = point
        && let Some(other) = latest(history.backups.iter().filter(|other| other.keys > 0 && !is_standby))
    {
        return Err(format!(
            "the latest backup, {} from {}, holds no keys, but {} from {} has {}; specify a backup by name instead of the latest",
            empty.name, empty.started_at, other.name, other.started_at, other.keys
        ));
    }
    let (is_lossy, gap) = match point {
        Point::Archive(window) => {
            (archive.lost_ms().is_some_and(|lost_ms| lost_ms <= window.up_to_ms), gap_warning(history, window))
        }
        Point::Backup(backup) => (backup.after_loss, None),
    };
    let loss = is_lossy.then(|| String::from("the source lacks data that its cluster has lost"));
    let skip_reason = skip_reason.filter(|_| history.end_ms() > point.time_ms());
    Ok((Some(point), loss.or(gap).or(skip_reason)))
}

/// Chooses the data that replaces a standby's own. A standby changes to another history only if the URL names it.
fn choose_for_standby<'a>(
    all: &'a [History],
    request: Request<'_>,
    state: &StandbyState,
    is_following: bool,
    is_promotion: bool,
) -> Result<Choice<'a>, String> {
    let own = all.iter().find(|history| history.is_of(state.data, state.cluster));
    if matches!(request.scope, Scope::Archive(id) if own.is_none_or(|own| own.id != id)) {
        return choose(all, Request { purpose: Purpose::NewStandby, ..request });
    }
    let time_ms = own.map_or(0, History::end_ms).max(state.time_ms());
    let may_change = matches!(request.scope, Scope::Directory | Scope::Backups | Scope::Archives);
    let mut others =
        all.iter().filter(|other| may_change && other.has_data() && !other.is_of(state.data, state.cluster));
    if let Some(own) = own.filter(|_| is_promotion)
        && let Some(successor) = others.clone().find(|other| {
            other.lineage().is_some_and(|lineage| lineage.parent.is_some())
                && other.supersedes(own, u64::MAX, false)
        })
    {
        return Err(format!(
            "another cluster has taken the place of the one that this standby follows; append one of these paths to the URL: {}",
            describe_all(&[successor, own])
        ));
    }
    let margin_ms = if is_following { STALE_MS } else { 0 };
    let foreign = others.find(|other| other.end_ms() > time_ms + margin_ms).map(|other| {
        format!(
            "newer data is skipped because this standby follows cluster {}; to follow another cluster, append one of these paths to the URL: {}",
            state.cluster,
            describe(other)
        )
    });
    let Some(own) = own else { return Ok(Choice { point: None, warning: foreign }) };
    let NextBackup { backup, skip_reason } = match request.scope {
        Scope::Archives | Scope::Archive(_) => NextBackup::default(),
        _ => next_backup::choose(&own.backups, Some(state), request.now_ms),
    };
    let backup = backup.filter(|backup| !lacks_data_of(state, own, backup.started_ms()));
    let (window, skipped_window) = next_window(own, request.scope, state);
    let point = match is_following {
        true => {
            let lag_ms = if is_promotion { 0 } else { STALE_MS };
            backup.filter(|backup| backup.started_ms() > own.archive.archived_ms() + lag_ms).map(Point::Backup)
        }
        false => newer_of(window, backup, !is_promotion),
    };
    let warning = match point {
        Some(Point::Archive(window)) => skipped_window.or_else(|| gap_warning(own, window)),
        None if is_following => None,
        _ => skip_reason.or(skipped_window),
    };
    Ok(Choice { point: point.map(|point| (own, point)), warning: warning.or(foreign) })
}

/// Returns the newest window that a standby lacks and can trust, and why a newer one is skipped.
fn next_window<'a>(
    history: &'a History,
    scope: Scope,
    state: &StandbyState,
) -> (Option<&'a Span>, Option<String>) {
    let is_newer = |window: &&Span| match state.is_in_sync {
        true => rfc3339(window.up_to_ms) > state.started_at,
        false => rfc3339(window.up_to_ms) >= state.started_at,
    };
    let has_no_gap = history.archive.newest.as_ref().is_some_and(|newest| newest.gap == 1);
    let is_trusted = |window: &&Span| {
        let has_keys = match window.keys.filter(|_| state.is_counted) {
            Some(keys) => keys.saturating_mul(2) >= state.keys,
            // Version 0.7.0 records neither keys nor losses, and every loss causes a gap.
            None => has_no_gap || !state.is_in_sync,
        };
        has_keys && !lacks_data_of(state, history, window.up_to_ms)
    };
    let mut windows = history.archive.windows.iter().filter(|_| scope != Scope::Backups).take_while(is_newer);
    let skipped = windows.clone().next().filter(|newest| !is_trusted(newest)).map(|newest| {
        format!(
            "the archive {newest} is skipped because its cluster may have lost data that this standby has; to follow it anyway, create a new standby"
        )
    });
    (windows.find(is_trusted), skipped)
}

/// A backup from after a data loss is the last resort.
fn latest_backup(history: &History, has_window: bool) -> NextBackup<'_> {
    let backup = latest(history.backups.iter()).filter(|backup| !backup.after_loss || !has_window);
    let skip_reason = history.backups.first().filter(|&newest| Some(newest) != backup).map(|newest| {
        format!(
            "backup {} from {} is skipped because it was taken after a data loss",
            newest.name, newest.started_at
        )
    });
    NextBackup { backup, skip_reason }
}

/// Returns whichever of `window` and `backup` has the newer data. In two cases, the archive is preferred even to a
/// backup that is up to `STALE_MS` newer: if the backup lacks a consistent cut, or if a standby will follow the
/// archive.
fn newer_of<'a>(window: Option<&'a Span>, backup: Option<&'a Manifest>, will_follow: bool) -> Option<Point<'a>> {
    let is_newer = |backup: &&Manifest| {
        let margin_ms = if will_follow || backup.lacks_cut { STALE_MS } else { 0 };
        window.is_none_or(|window| backup.started_ms() > window.up_to_ms + margin_ms)
    };
    backup.filter(is_newer).map(Point::Backup).or(window.map(Point::Archive))
}

/// Whether the archive reports an unconfirmed data loss for this time, and the history has something from before the loss.
fn is_after_loss(history: &History, time_ms: u64) -> bool {
    let Some(lost_ms) = history.archive.lost_ms() else { return false };
    history.start_ms() < lost_ms && (lost_ms..=history.archive.archived_ms()).contains(&time_ms)
}

/// Whether the archive reports an unconfirmed data loss between a standby's recovery point and this time.
fn lacks_data_of(state: &StandbyState, history: &History, time_ms: u64) -> bool {
    let lost_ms = history.archive.lost_ms().filter(|_| time_ms <= history.archive.archived_ms());
    state.time_ms() > 0 && lost_ms.is_some_and(|lost_ms| (state.time_ms()..=time_ms).contains(&lost_ms))
}

fn gap_warning(history: &History, window: &Span) -> Option<String> {
    (history.archive.archived_ms() > window.up_to_ms).then(|| {
        let up_to = rfc3339(window.up_to_ms);
        format!("the archive has a gap after {up_to}, so this cluster lacks all later writes")
    })
}

fn damage_error(history: &History) -> String {
    let cause = history.archive.damage.first().map(|cause| format!(" ({cause})")).unwrap_or_default();
    format!(
        "the newest recovery points are damaged{cause}; to restore older data, specify a time or a backup: {}",
        describe(history)
    )
}

fn nothing_to_restore(all: &[History], request: Request<'_>) -> String {
    let problem = match (request.until_ms, request.scope) {
        (Some(until_ms), _) => format!("there is no recovery point for {}", rfc3339(until_ms)),
        (None, Scope::Directory) => String::from("there is no complete backup, and no recovery point yet"),
        (None, Scope::Backups) => String::from("there is no complete backup"),
        (None, _) => String::from("there is no recovery point yet"),
    };
    match all.iter().filter(|history| history.has_data()).collect::<Vec<_>>() {
        others if others.is_empty() => problem,
        others => format!("{problem}; the directory has {}", describe_all(&others)),
    }
}

fn describe_all(histories: &[&History]) -> String {
    histories.iter().map(|history| describe(history)).collect::<Vec<_>>().join("; ")
}

/// Lists a history's newest windows and its latest backup, each with its path below the backup directory.
fn describe(history: &History) -> String {
    let windows: Vec<String> =
        history.archive.windows.iter().take(LISTED_WINDOWS_MAX).map(ToString::to_string).collect();
    let archive = (!windows.is_empty()).then(|| format!("/{ARCHIVES}/{} {}", history.id, windows.join(" and ")));
    let backup = latest(history.backups.iter())
        .map(|Manifest { name, started_at, keys, .. }| format!("/{name} from {started_at} ({keys} keys)"));
    let parts: Vec<String> = archive.into_iter().chain(backup).collect();
    let parts = if parts.is_empty() { String::from("nothing intact") } else { parts.join(", or ") };
    format!("{parts}, of cluster {}", history.cluster())
}

impl Scope {
    /// Returns the backup directory of a location, and the part of it that the location names.
    pub(crate) fn of(location: &Location) -> (Location, Self) {
        let parent = location.parent();
        let archives = parent.as_ref().filter(|parent| parent.name() == ARCHIVES);
        match (location.name(), archives.and_then(Location::parent), parent) {
            (id, Some(directory), _) => (directory, Self::Archive(id.parse().unwrap_or_default())),
            (ARCHIVES, _, Some(directory)) => (directory, Self::Archives),
            ("latest", _, Some(directory)) => (directory, Self::Backups),
            _ => (location.clone(), Self::Directory),
        }
    }
}

impl Point<'_> {
    pub(crate) fn time_ms(self) -> u64 {
        match self {
            Self::Archive(window) => window.up_to_ms,
            Self::Backup(backup) => backup.started_ms(),
        }
    }
}
