//! Retention of older backups, and the choice of the latest one. These are pure functions of the manifests.

use crate::Manifest;
use std::collections::BTreeSet;

/// The retention policy for the backups of one cluster. If no field is set, all backups are retained.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// Retain this many of the newest backups.
    pub newest: Option<usize>,
    /// Retain the last backup of each day, for this many days that have a backup.
    pub days: Option<usize>,
}

/// The result of applying the retention policy to older backups.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RetentionPlan<'a> {
    /// Backups that can be deleted.
    pub(crate) obsolete: Vec<&'a Manifest>,
    /// Backups that the policy does not cover, but that are retained because they may contain data that newer ones lack.
    pub(crate) spared: Vec<&'a Manifest>,
    /// The last backup from before the latest data loss. It is always retained.
    pub(crate) before_loss: Option<&'a Manifest>,
}

impl Retention {
    /// Determines which backups in a directory can be deleted after the backup `completed`. `all` is sorted newest first. Backups
    /// of other clusters are retained, because a cluster that is recreated under the same name starts without their data. Backups
    /// that started after `completed`, possibly by a clock that was ahead, are also retained, and do not count against the policy.
    ///
    /// After an undetected data loss, newer backups are worth less than older ones. The backup that a restore of the latest would
    /// choose is therefore retained, and so is the newest one with more than twice as many keys as `completed`. While a detected loss
    /// is unconfirmed, all backups from before it are retained, because an earlier one may have more data. After the confirmation,
    /// only the last of them is retained.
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
        let loss = candidates.iter().position(|backup| backup.after_loss || backup.before_loss);
        let before_loss =
            loss.and_then(|index| latest(candidates[index..].iter().copied())).filter(|last| !last.after_loss);
        let spared = [latest(candidates.iter().copied()), latest(larger), before_loss];
        let (mut days, mut plan) = (BTreeSet::new(), RetentionPlan { before_loss, ..RetentionPlan::default() });
        for (index, backup) in candidates.into_iter().enumerate() {
            let is_last_of_day = days.insert(backup.started_at.get(..10)) && days.len() <= self.days.unwrap_or(0);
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

/// Returns the backup that a restore of the latest chooses from `all`, which is sorted newest first. A backup taken after a data
/// loss is chosen only if there is no other.
pub(crate) fn latest<'a>(all: impl Iterator<Item = &'a Manifest> + Clone) -> Option<&'a Manifest> {
    let is_unmarked_after_loss = |backup: &Manifest, newer: &Manifest| {
        let lost_at = newer.lost_at.as_ref().filter(|_| newer.cluster == backup.cluster);
        newer.started_at > backup.started_at && lost_at.is_some_and(|lost_at| backup.finished_at > *lost_at)
    };
    let is_before_loss =
        |backup: &&Manifest| !backup.after_loss && !all.clone().any(|newer| is_unmarked_after_loss(backup, newer));
    all.clone().find(is_before_loss).or_else(|| all.clone().next())
}

#[cfg(test)]
mod tests {
    use super::*;
    use uuid::Uuid;

    /// Parses a list of backups, newest first, each as `DAY.HOUR=KEYS`. `!` marks a backup after a data loss that was detected at
    /// noon on the 7th, and `*` a backup of another cluster.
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
        for (why, keep, all, obsolete, spared) in [
            ("no policy", keep(None, None), "09.03=5 08.03=5 07.03=5", "", ""),
            ("newest", two, "09.03=5 08.03=5 07.03=5 06.03=5", "07.03=5 06.03=5", ""),
            ("half is no loss", two, "09.03=5 08.03=5 07.03=10 06.03=5", "07.03=10 06.03=5", ""),
            ("less may be a loss", two, "09.03=5 08.03=5 07.03=11 06.03=12", "06.03=12", "07.03=11"),
            ("last with keys", two, "09.03=0 08.03=0 07.03=0 06.03=1", "07.03=0", "06.03=1"),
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
            let plan = keep.plan(&all, &all[0]);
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
