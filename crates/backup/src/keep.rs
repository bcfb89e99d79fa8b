//! Retention of older backups, and the choice of the latest one. These are pure functions of the manifests.

use crate::Manifest;
use std::collections::BTreeSet;

/// The retention policy for the backups of one cluster. If no field is set, all backups are retained.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Keep {
    /// Retain this many of the newest backups.
    pub newest: Option<usize>,
    /// Retain the last backup of each day, for this many days that have a backup.
    pub days: Option<usize>,
}

/// The result of applying the retention policy to older backups.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Sorted<'a> {
    /// Backups that can be deleted.
    pub(crate) needless: Vec<&'a Manifest>,
    /// Backups that the policy does not cover, but that are retained because they may contain data that newer ones lack.
    pub(crate) spared: Vec<&'a Manifest>,
    /// The last backup from before the latest data loss. It is always retained.
    pub(crate) before_loss: Option<&'a Manifest>,
}

impl Keep {
    /// Determines which backups in a directory can be deleted now that `made` is complete. `all` is sorted newest first. Backups
    /// of other clusters are retained, because a cluster that is recreated under the same name starts without their data. Backups
    /// that started after `made`, possibly by a clock that was ahead, are also retained, and do not count against the policy.
    ///
    /// After an undetected data loss, newer backups are worth less than older ones. The backup that a restore of the latest would
    /// choose is therefore retained, and so is the newest one with more than twice as many keys as `made`. While a detected loss
    /// is unconfirmed, all backups from before it are retained, because an earlier one may have more data. After the confirmation,
    /// only the last of them is retained.
    pub(crate) fn sort<'a>(self, all: &'a [Manifest], made: &'a Manifest) -> Sorted<'a> {
        if self == Self::default() {
            return Sorted::default();
        }
        let is_older = |other: &&Manifest| {
            other.cluster == made.cluster && other.name != made.name && other.began_at <= made.began_at
        };
        let own: Vec<&Manifest> = std::iter::once(made).chain(all.iter().filter(is_older)).collect();
        let larger = own.iter().copied().filter(|backup| backup.keys > made.keys.saturating_mul(2));
        let loss = own.iter().position(|backup| backup.after_loss || backup.before_loss);
        let before_loss = loss.and_then(|at| latest(own[at..].iter().copied())).filter(|last| !last.after_loss);
        let spared = [latest(own.iter().copied()), latest(larger), before_loss];
        let (mut days, mut sorted) = (BTreeSet::new(), Sorted { before_loss, ..Sorted::default() });
        for (at, backup) in own.into_iter().enumerate() {
            let is_last_of_day = days.insert(backup.began_at.get(..10)) && days.len() <= self.days.unwrap_or(0);
            if at < self.newest.unwrap_or(1).max(1) || is_last_of_day {
                continue;
            }
            match spared.contains(&Some(backup)) || made.after_loss && !backup.after_loss {
                true => sorted.spared.push(backup),
                false => sorted.needless.push(backup),
            }
        }
        sorted
    }
}

/// Returns the backup that a restore of the latest chooses from `all`, which is sorted newest first. A backup taken after a data
/// loss is chosen only if there is no other.
pub(crate) fn latest<'a>(all: impl Iterator<Item = &'a Manifest> + Clone) -> Option<&'a Manifest> {
    let lacks_mark = |backup: &Manifest, newer: &Manifest| {
        let lost_at = newer.lost_at.as_ref().filter(|_| newer.cluster == backup.cluster);
        newer.began_at > backup.began_at && lost_at.is_some_and(|at| backup.finished_at > *at)
    };
    let is_whole = |backup: &&Manifest| !backup.after_loss && !all.clone().any(|newer| lacks_mark(backup, newer));
    all.clone().find(is_whole).or_else(|| all.clone().next())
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
            let began_at = format!("2026-01-{}:00:00Z", at.replace('.', "T"));
            let cluster = Uuid::from_u128(u128::from(text.ends_with('*')));
            let (name, keys, after_loss) = (name.to_owned(), keys.parse().unwrap(), text.ends_with('!'));
            let (finished_at, lost_at) =
                (began_at.clone(), after_loss.then(|| String::from("2026-01-07T12:00:00Z")));
            Manifest { name, cluster, began_at, finished_at, keys, after_loss, lost_at, ..Manifest::default() }
        };
        text.split(' ').map(backup).collect()
    }

    #[test]
    fn retention_spares_backups_with_data_that_newer_ones_may_lack() {
        let keep = |newest, days| Keep { newest, days };
        let (two, daily) = (keep(Some(2), None), keep(None, Some(3)));
        for (why, keep, all, needless, spared) in [
            ("all stay", keep(None, None), "09.03=5 08.03=5 07.03=5", "", ""),
            ("the newest stay", two, "09.03=5 08.03=5 07.03=5 06.03=5", "07.03=5 06.03=5", ""),
            ("half as many keys are no loss", two, "09.03=5 08.03=5 07.03=10 06.03=5", "07.03=10 06.03=5", ""),
            ("fewer may be one", two, "09.03=5 08.03=5 07.03=11 06.03=12", "06.03=12", "07.03=11"),
            ("the last that has keys stays", two, "09.03=0 08.03=0 07.03=0 06.03=1", "07.03=0", "06.03=1"),
            (
                "the last before a loss stays",
                two,
                "09.03=9! 08.03=9! 07.03=9! 06.03=9 05.03=9",
                "07.03=9!",
                "06.03=9 05.03=9",
            ),
            ("not what a loss has left", two, "09.03=0 08.03=9! 07.03=9! 06.03=9", "07.03=9!", "06.03=9"),
            ("also after the confirmation", two, "09.03=9 08.03=9! 07.03=9 06.03=9", "06.03=9", "07.03=9"),
            ("others are not counted", two, "09.03=5 08.03=5* 07.03=5 06.03=5* 05.03=5", "05.03=5", ""),
            (
                "one of each day",
                daily,
                "09.05=5 09.03=5 07.05=5 07.03=5 02.03=5 01.03=5",
                "09.03=5 07.03=5 01.03=5",
                "",
            ),
            (
                "and the newest",
                keep(Some(2), Some(2)),
                "09.05=5 09.04=5 09.03=5 07.05=5 06.03=5",
                "09.03=5 06.03=5",
                "",
            ),
            (
                "what is dated later is neither older nor counted",
                two,
                "05.03=5 07.03=5 04.03=5 03.03=5",
                "03.03=5",
                "",
            ),
        ] {
            let all = backups(all);
            let sorted = keep.sort(&all, &all[0]);
            let names = |all: &[&Manifest]| {
                let marked =
                    |backup: &&Manifest| format!("{}{}", backup.name, if backup.after_loss { "!" } else { "" });
                all.iter().map(marked).collect::<Vec<_>>().join(" ")
            };
            assert_eq!(
                (names(&sorted.needless).as_str(), names(&sorted.spared).as_str()),
                (needless, spared),
                "{why}"
            );
        }
    }

    #[test]
    fn latest_prefers_a_backup_from_before_a_loss() {
        let name = |text: &str| latest(backups(text).iter()).map(|backup| backup.name.clone());
        assert_eq!(name("09.03=0! 08.03=5! 07.03=5 06.03=5").as_deref(), Some("07.03=5"));
        assert_eq!(name("09.03=0! 08.03=5!").as_deref(), Some("09.03=0"), "it is all there is");
        assert_eq!(
            name("09.03=0! 08.03=5 07.03=5").as_deref(),
            Some("07.03=5"),
            "earlier versions have marked none"
        );
        assert_eq!(name("10.03=5 09.03=0! 08.03=5").as_deref(), Some("10.03=5"), "the loss was confirmed");
    }
}
