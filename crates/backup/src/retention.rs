//! Decides which older backups to delete, and which backup a restore of `latest` uses. These are pure functions of the manifests.
//!
//! A *data loss* means that a cluster has lost all replicas of some data. The loss is *unconfirmed* from its detection until an
//! administrator acknowledges it, and backups taken in that period are marked `after_loss`. The last backup from before the loss is
//! marked `before_loss`.

use crate::Manifest;
use std::collections::BTreeSet;

/// The retention policy for the backups of one cluster. If no field is set, all backups are retained.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// Retain this many of the newest backups.
    pub newest: Option<usize>,
    /// Retain the last backup of each of this many most recent days. Days without a backup do not count.
    pub days: Option<usize>,
}

/// The result of applying the retention policy to older backups.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RetentionPlan<'a> {
    /// Backups that can be deleted.
    pub(crate) obsolete: Vec<&'a Manifest>,
    /// Backups beyond `Retention::newest` and `Retention::days` that are retained anyway: they may have data that newer ones lack.
    pub(crate) spared: Vec<&'a Manifest>,
    /// The last backup from before the latest data loss. It is always retained.
    pub(crate) before_loss: Option<&'a Manifest>,
}

impl Retention {
    /// Determines which backups can be deleted now that the backup `completed` has finished. `all` is the content of the backup
    /// directory, newest first. Two kinds of backups are retained, and do not count against the policy:
    /// * Backups of other clusters. A cluster that is recreated under the same name does not have its predecessor's data.
    /// * Backups with a later start time than `completed`. Such a time may come from a clock that was ahead.
    ///
    /// Newer backups may lack data that was lost, so these backups are spared too:
    /// * The backup that [`latest`] chooses.
    /// * The newest backup with more than twice as many keys as `completed`, in case a loss has gone undetected.
    /// * The newest backup with a consistent cut, which a standby needs.
    /// * While a loss is unconfirmed, all backups that are not marked `after_loss`. Even the newest of them may already lack data.
    /// * After the confirmation, the last backup from before the loss.
    pub(crate) fn plan<'a>(self, all: &'a [Manifest], completed: &'a Manifest) -> RetentionPlan<'a> {
        if self == Self::default() {
            return RetentionPlan::default();
        }
        let is_older = |other: &&Manifest| {
            other.cluster == completed.cluster
                && other.name != completed.name
                && other.started_at <= completed.started_at
        };
        let candidates: Vec<&Manifest> = std::iter::once(completed).chain(all.iter().filter(is_older)).collect();
        let larger = candidates.iter().copied().filter(|backup| backup.keys > completed.keys.saturating_mul(2));
        // Find the last backup from before the latest loss. Search from the newest backup that has either mark towards older ones.
        let loss_index = candidates.iter().position(|backup| backup.after_loss || backup.before_loss);
        let before_loss = loss_index
            .and_then(|index| latest(candidates[index..].iter().copied()))
            .filter(|last| !last.after_loss);
        let with_cut = candidates.iter().copied().filter(|backup| backup.cut.is_some());
        let spared = [latest(candidates.iter().copied()), latest(larger), latest(with_cut), before_loss];
        let mut days = BTreeSet::new();
        let mut plan = RetentionPlan { before_loss, ..RetentionPlan::default() };
        for (index, backup) in candidates.into_iter().enumerate() {
            let date = backup.started_at.get(.."YYYY-MM-DD".len());
            let is_last_of_day = days.insert(date) && days.len() <= self.days.unwrap_or(0);
            if index < self.newest.unwrap_or(1).max(1) || is_last_of_day {
                continue;
            }
            match spared.contains(&Some(backup)) || completed.after_loss && !backup.after_loss {
                true => plan.spared.push(backup),
                false => plan.obsolete.push(backup),
            }
        }
        plan
    }
}

/// Returns the backup that a restore of `latest` uses: the newest one that was not taken during an unconfirmed data loss. If all
/// were, returns the newest. `all` is sorted newest first.
pub(crate) fn latest<'a>(all: impl Iterator<Item = &'a Manifest> + Clone) -> Option<&'a Manifest> {
    // Earlier releases did not set `after_loss`. Treat a backup as marked if it finished after the time of the loss, `lost_at`, which
    // a newer backup records.
    let is_unmarked_after_loss = |backup: &Manifest, newer: &Manifest| {
        let lost_at = newer.lost_at.as_ref().filter(|_| newer.cluster == backup.cluster);
        newer.started_at > backup.started_at && lost_at.is_some_and(|lost_at| backup.finished_at > *lost_at)
    };
    let is_unaffected_by_loss =
        |backup: &&Manifest| !backup.after_loss && !all.clone().any(|newer| is_unmarked_after_loss(backup, newer));
    all.clone().find(is_unaffected_by_loss).or_else(|| all.clone().next())
}

#[cfg(test)]
mod tests {
    use super::*;
    use uuid::Uuid;

    /// Parses a list of backups, newest first, each as `DAY.HOUR=KEYS`. A trailing `!` sets `after_loss`, for a loss that was
    /// detected at noon on the 7th. A trailing `*` marks a backup of another cluster.
    fn backups(text: &str) -> Vec<Manifest> {
        let backup = |text: &str| {
            let name = text.trim_matches(['!', '*']);
            let (at, keys) = name.split_once('=').unwrap();
            let started_at = format!("2026-01-{}:00:00Z", at.replace('.', "T"));
            let cluster = Uuid::from_u128(u128::from(text.ends_with('*')));
            let (name, keys, after_loss) = (name.to_owned(), keys.parse().unwrap(), text.ends_with('!'));
            let (finished_at, lost_at) =
                (started_at.clone(), after_loss.then(|| String::from("2026-01-07T12:00:00Z")));
            Manifest { name, cluster, started_at, finished_at, keys, after_loss, lost_at, ..Manifest::default() }
        };
        text.split(' ').map(backup).collect()
    }

    #[test]
    fn retention_spares_backups_with_data_that_newer_ones_may_lack() {
        let keep = |newest, days| Retention { newest, days };
        let (two, daily) = (keep(Some(2), None), keep(None, Some(3)));
        // In each case, the first backup is the one that has just completed.
        for (why, policy, all, obsolete, spared) in [
            ("no policy", keep(None, None), "09.03=5 08.03=5 07.03=5", "", ""),
            ("newest", two, "09.03=5 08.03=5 07.03=5 06.03=5", "07.03=5 06.03=5", ""),
            ("half the keys", two, "09.03=5 08.03=5 07.03=10 06.03=5", "07.03=10 06.03=5", ""),
            ("under half the keys", two, "09.03=5 08.03=5 07.03=11 06.03=12", "06.03=12", "07.03=11"),
            ("last non-empty", two, "09.03=0 08.03=0 07.03=0 06.03=1", "07.03=0", "06.03=1"),
            ("unconfirmed loss", two, "09.03=9! 08.03=9! 07.03=9! 06.03=9 05.03=9", "07.03=9!", "06.03=9 05.03=9"),
            ("taken during a loss", two, "09.03=0 08.03=9! 07.03=9! 06.03=9", "07.03=9!", "06.03=9"),
            ("confirmed loss", two, "09.03=9 08.03=9! 07.03=9 06.03=9", "06.03=9", "07.03=9"),
            ("other clusters", two, "09.03=5 08.03=5* 07.03=5 06.03=5* 05.03=5", "05.03=5", ""),
            (
                "one of each day",
                daily,
                "09.05=5 09.03=5 07.05=5 07.03=5 02.03=5 01.03=5",
                "09.03=5 07.03=5 01.03=5",
                "",
            ),
            (
                "daily and newest",
                keep(Some(2), Some(2)),
                "09.05=5 09.04=5 09.03=5 07.05=5 06.03=5",
                "09.03=5 06.03=5",
                "",
            ),
            ("later timestamps", two, "05.03=5 07.03=5 04.03=5 03.03=5", "03.03=5", ""),
        ] {
            let all = backups(all);
            let plan = policy.plan(&all, &all[0]);
            let names = |all: &[&Manifest]| {
                let marked =
                    |backup: &&Manifest| format!("{}{}", backup.name, if backup.after_loss { "!" } else { "" });
                all.iter().map(marked).collect::<Vec<_>>().join(" ")
            };
            assert_eq!(
                (names(&plan.obsolete).as_str(), names(&plan.spared).as_str()),
                (obsolete, spared),
                "{why}"
            );
        }
    }

    #[test]
    fn latest_prefers_a_backup_from_before_a_loss() {
        let name = |text: &str| latest(backups(text).iter()).map(|backup| backup.name.clone());
        assert_eq!(name("09.03=0! 08.03=5! 07.03=5 06.03=5").as_deref(), Some("07.03=5"));
        assert_eq!(
            name("09.03=0! 08.03=5!").as_deref(),
            Some("09.03=0"),
            "there is no backup from before the loss"
        );
        assert_eq!(
            name("09.03=0! 08.03=5 07.03=5").as_deref(),
            Some("07.03=5"),
            "earlier versions did not mark backups after a loss"
        );
        assert_eq!(name("10.03=5 09.03=0! 08.03=5").as_deref(), Some("10.03=5"), "the loss was confirmed");
    }
}
