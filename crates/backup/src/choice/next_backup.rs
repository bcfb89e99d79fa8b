//! Decides which RDB backups a standby can trust.
//!
//! *Synchronizing* with a backup makes the standby equal to it. Nothing is merged: keys that the backup lacks are deleted.
//! `StandbyState` describes the standby's recovery point. Its field `is_in_sync` becomes false when the next synchronization starts.

use crate::Manifest;
use crate::marker::StandbyState;
use crate::retention::latest;

/// The backup to restore next.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct NextBackup<'a> {
    /// `None` if there is no newer backup to restore.
    pub(super) backup: Option<&'a Manifest>,
    /// Why a newer backup was skipped, if one was.
    pub(super) skip_reason: Option<String>,
}

/// Chooses among the backups of a history, which are sorted newest first. Skips those that may contain part of a transaction.
pub(super) fn choose<'a>(all: &'a [Manifest], standby: Option<&StandbyState>, now_ms: u64) -> NextBackup<'a> {
    let NextBackup { mut backup, mut skip_reason } = choose_newest(all, standby, now_ms);
    while let Some(skipped) = backup.filter(|backup| lacks_cut(backup, all, standby)) {
        let Manifest { name, started_at, .. } = skipped;
        skip_reason.get_or_insert_with(|| format!(
            "backup {name} from {started_at} is skipped because it is not a point-in-time snapshot, and may contain part of a transaction. To apply it anyway, specify this backup instead of its parent directory"
        ));
        let first_older = all.iter().position(|other| other == skipped).map_or(all.len(), |at| at + 1);
        backup = choose_newest(&all[first_older..], standby, now_ms).backup;
    }
    NextBackup { backup, skip_reason }
}

/// Returns whether a backup needs a consistent cut, but has none. Version 0.6.0 does not record that. However, a data level is
/// never lowered, so a backup needs a cut if an earlier one of its cluster had a cut.
fn lacks_cut(backup: &Manifest, all: &[Manifest], standby: Option<&StandbyState>) -> bool {
    let mut known = all.iter().map(StandbyState::of).chain(standby.cloned());
    let proves_need = |other: StandbyState| other.needs_cut && other.started_at <= backup.started_at;
    backup.cut.is_none() && known.any(proves_need)
}

/// Chooses the newest backup that seems to have all of the primary's data. Once a backup has been restored, only later backups
/// qualify. A backup with fewer than half the keys of the restored one is skipped, because the primary may
/// have lost data. So is a backup that is marked as taken after a data loss.
fn choose_newest<'a>(all: &'a [Manifest], standby: Option<&StandbyState>, now_ms: u64) -> NextBackup<'a> {
    let plausible = all.iter().filter(|backup| !backup.is_dated_in_future(now_ms));
    let Some(standby) = standby else { return NextBackup { backup: latest(plausible), skip_reason: None } };
    let candidates: Vec<&Manifest> = plausible.collect();
    // If a synchronization was interrupted, the standby no longer matches its last backup, so that backup qualifies again.
    let is_next = |backup: &&Manifest| match standby.is_in_sync {
        true => backup.started_at > standby.started_at,
        false => backup.started_at >= standby.started_at,
    };
    let skip_message = |Manifest { name, started_at, keys, .. }: &Manifest, why| {
        let previous_keys = standby.keys;
        format!(
            "backup {name} from {started_at} is skipped because {why}: it has {keys} keys, and the last restored backup had {previous_keys}. To apply it anyway, specify this backup instead of its parent directory"
        )
    };
    let mut skip_reason = None;
    let mut first_untried = 0;
    // `latest` returns the newest backup that is not affected by a data loss or, if all are affected, the newest of all.
    while let Some(backup) = latest(candidates[first_untried..].iter().copied()).filter(is_next) {
        if seems_complete(backup, standby) {
            return NextBackup { backup: Some(backup), skip_reason };
        }
        skip_reason.get_or_insert_with(|| skip_message(backup, "it may lack data"));
        first_untried = candidates.iter().position(|other| other == &backup).map_or(candidates.len(), |at| at + 1);
    }
    // No backup qualifies. If a newer one exists, explain why it was skipped.
    let newest = candidates.first().copied().filter(is_next);
    let after_loss = newest.map(|newest| skip_message(newest, "its cluster had lost data"));
    NextBackup { backup: None, skip_reason: skip_reason.or(after_loss) }
}

fn seems_complete(backup: &Manifest, standby: &StandbyState) -> bool {
    !backup.after_loss && backup.keys.saturating_mul(2) >= standby.keys
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a list of backups from January 7, newest first, each as `HOUR=KEYS`. `!` marks a backup after a data loss.
    fn backups(text: &str) -> Vec<Manifest> {
        let backup = |text: &str| {
            let (at, keys) = text.trim_matches('!').split_once('=').unwrap();
            let started_at = format!("2026-01-07T{at}:00:00Z");
            let after_loss = text.ends_with('!');
            let (name, keys) = (at.to_owned(), keys.parse().unwrap());
            let lost_at = after_loss.then(|| String::from("2026-01-07T04:30:00Z"));
            Manifest {
                name,
                finished_at: started_at.clone(),
                started_at,
                keys,
                after_loss,
                lost_at,
                ..Manifest::default()
            }
        };
        text.split_whitespace().map(backup).collect()
    }

    #[test]
    fn backups_that_lack_a_cut_are_skipped() {
        let now_ms = 1_767_780_000_000; // January 7, 10:00
        // Each letter describes one backup: it has a cut (`c`), records that it lacks one (`l`), or does neither (`-`).
        for (why, kinds, expected, is_reported) in [
            ("all have cuts", "ccc", "06", false),
            ("below data level 5", "---", "06", false),
            ("the newest lacks a cut", "lcc", "05", true),
            ("version 0.6.0", "-cc", "05", true),
            ("the data level was raised", "l--", "05", true),
            ("only an older one lacks a cut", "clc", "06", false),
            ("all lack a cut", "lll", "", true),
        ] {
            let mut all = backups("06=100 05=100 04=100");
            for (backup, kind) in all.iter_mut().zip(kinds.chars()) {
                backup.cut = (kind == 'c').then(|| crate::Cut { id: 1, epoch: 1, ..Default::default() });
                backup.lacks_cut = kind == 'l';
            }
            for standby in [None, Some(&StandbyState::of(&all[2]))] {
                let NextBackup { backup, skip_reason } = choose(&all, standby, now_ms);
                assert_eq!(
                    (backup.map_or("", |backup| &backup.name), skip_reason.is_some()),
                    (expected, is_reported),
                    "{why}"
                );
            }
        }
        let all = backups("05=100 04=100");
        let standby = StandbyState { needs_cut: true, ..StandbyState::of(&all[1]) };
        assert_eq!(
            choose(&all[..1], Some(&standby), now_ms).backup,
            None,
            "the last backup with a cut was deleted"
        );
    }

    #[test]
    fn only_later_backups_with_enough_keys_are_followed() {
        let now_ms = 1_767_780_000_000; // January 7, 10:00
        let standby = StandbyState::of(&backups("04=100")[0]);
        for (why, all, expected, message) in [
            ("the newest", "06=100 05=100 04=100", "06", ""),
            ("the newest is already restored", "04=100 03=100", "", ""),
            ("a backup dated in the future is ignored", "12=100 05=100", "05", ""),
            ("half as many keys is accepted", "05=50", "05", ""),
            ("fewer than half is skipped", "06=49 05=90 04=100", "05", "06 from 2026-01-07T06:00:00Z is skipped"),
            ("fewer than half is skipped repeatedly", "06=49 05=49 04=100", "", "it has 49 keys"),
            ("after a loss", "06=90! 05=90 04=100", "", "had lost data"),
        ] {
            let all = backups(all);
            let NextBackup { backup, skip_reason } = choose(&all, Some(&standby), now_ms);
            assert_eq!(backup.map_or("", |backup| &backup.name), expected, "{why}");
            assert!(skip_reason.unwrap_or_default().contains(message), "{why}");
        }
        let all = backups("05=1 04=100");
        assert_eq!(choose(&all, None, now_ms).backup, Some(&all[0]), "the first backup may have any size");
        let partial = StandbyState { is_in_sync: false, ..standby };
        let all = backups("04=100 03=100");
        assert_eq!(
            choose(&all, Some(&partial), now_ms).backup,
            Some(&all[0]),
            "after an interrupted synchronization, the last backup is restored again"
        );
    }
}
