//! Validates `spec.backup` and `spec.restore`.

use super::{SpecError, check_range};
use crate::crd::{Continuous, KeyValueCluster};
use crate::location::{Location, is_backup_name};
use crate::{build, quantity, schedule};
use k8s_openapi::jiff::Timestamp;

/// Maximum of `spec.backup.keep` and `spec.backup.keepDays`.
const BACKUPS_KEPT_MAX: u32 = 10_000;
/// Maximum number of workers that copy or restore an archive.
const WORKERS_MAX: u32 = 64;
/// Maximum of `spec.backup.continuous.interval`.
pub(super) const INTERVAL_SECONDS_MAX: u64 = 30;

/// Validates the backup and restore settings. An error here does not prevent the cluster from being created or reconciled.
///
/// # Errors
/// Fails with a [`SpecError`] for the first invalid setting.
pub fn check_backups(cluster: &KeyValueCluster) -> Result<(), SpecError> {
    if let Some(restore) = &cluster.spec.restore {
        let source = Location::parse_restore_source(&restore.from);
        let source = source.map_err(|source| SpecError::Location { field: "spec.restore.from", source })?;
        if restore.only_missing && source.is_redis_server() {
            return Err(SpecError::OnlyMissingWithServer(restore.from.clone()));
        }
        let is_whole_directory =
            !(restore.only_missing || source.is_redis_server() || source.url.ends_with(".rdb"));
        if restore.follow && !is_whole_directory {
            return Err(SpecError::Follow(restore.from.clone()));
        }
        let until = restore.until_time().map_err(|text| SpecError::UntilTime(text.clone()))?;
        if until.is_some() && (restore.follow || !is_whole_directory || source.url.ends_with("/latest")) {
            return Err(SpecError::UntilSource);
        }
        check_count("restore.workers", restore.workers, WORKERS_MAX)?;
        if build::restore_would_delete_writes(cluster) {
            return Err(SpecError::RestoreWouldDeleteWrites(restore.from.clone()));
        }
    }
    let Some(backup) = &cluster.spec.backup else { return Ok(()) };
    Location::parse(&backup.to).map_err(|source| SpecError::Location { field: "spec.backup.to", source })?;
    check_count("backup.keep", backup.keep, BACKUPS_KEPT_MAX)?;
    check_count("backup.keepDays", backup.keep_days, BACKUPS_KEPT_MAX)?;
    backup.continuous.iter().try_for_each(check_continuous)?;
    if let Some(name) = backup.now.as_ref().filter(|name| !is_backup_name(name)) {
        return Err(SpecError::BackupName(name.clone()));
    }
    let Some(schedule) = &backup.schedule else { return Ok(()) };
    let next = schedule::next(schedule, Timestamp::UNIX_EPOCH);
    next.map(drop).map_err(|source| SpecError::Schedule { schedule: schedule.clone(), source })
}

/// Returns whether `spec.backup` is set, but enables neither the archive nor a schedule.
#[must_use]
pub fn has_only_manual_backups(cluster: &KeyValueCluster) -> bool {
    cluster.spec.backup.as_ref().is_some_and(|backup| backup.schedule.is_none()) && cluster.continuous().is_none()
}

fn check_continuous(Continuous { interval, keep_days, workers }: &Continuous) -> Result<(), SpecError> {
    if let Some(text) = interval
        && !matches!(quantity::seconds(text), Some(1..=INTERVAL_SECONDS_MAX))
    {
        return Err(SpecError::ArchiveInterval(text.clone()));
    }
    check_count("backup.continuous.keepDays", *keep_days, BACKUPS_KEPT_MAX)?;
    check_count("backup.continuous.workers", *workers, WORKERS_MAX)
}

fn check_count(field: &'static str, count: Option<i32>, max: u32) -> Result<(), SpecError> {
    count.map_or(Ok(()), |count| check_range(field, count, 1, max).map(drop))
}
