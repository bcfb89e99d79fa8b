//! The header of a segment, and the decision when to start a base. This module does no I/O.
//!
//! The newest header holds the archiver's whole state. It is not encrypted, because the archiver has no private key, and it contains no
//! key names. Times are in milliseconds since the Unix epoch, by the cluster's clocks.

use super::completeness::Coverage;
use super::settings::{Options, millis};
use crate::Error;
use crate::cut::HOLDS_MAX;
use crate::encryption::Identity;
use crate::lineage::Lineage;
use crate::manifest::rfc3339;
use dynamo::hlc::Hlc;
use dynamo::token::SLOTS;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use uuid::Uuid;

/// A recovery point can be used for a requested time that is up to this much later than the point. This is twice
/// the longest interval between rounds.
pub(super) const POINT_AGE_MS_MAX: u64 = 60_000;
/// After this many rounds, the archiver tries the other kind of cut. If its cuts have not been causal, it tries
/// holds again. If they have left out slow members, it takes a cut without holds, which waits longer for them.
const RETRY_ROUNDS: u64 = 12;
/// A smaller base counts as this size, so that a small cluster does not copy its data constantly.
const BASE_BYTES_MIN: u64 = 64 << 20;
/// Each segment counts as this much larger, for the request that a restore needs to fetch it.
const SEGMENT_OVERHEAD_BYTES: u64 = 4 << 10;

/// The header of a segment. The default value precedes the first segment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Segment {
    /// Segments are numbered consecutively, from 1.
    pub number: u64,
    /// Every write that was acknowledged before this time is included.
    pub time_ms: u64,
    /// No write that started after this time is included.
    pub cut_ms: u64,
    /// The latest segment that does not continue its predecessor. Such a segment has no entries.
    pub gap: u64,
    /// The time of that segment.
    pub(super) gap_ms: u64,
    /// UID of the cluster.
    pub(crate) cluster: Uuid,
    /// The cluster's data level.
    pub(super) level: u32,
    /// The public key for which the entries are encrypted.
    pub(super) encrypted_for: Option<String>,
    /// The timestamp of each database's last `FLUSHDB`. It also hides values in the base and in earlier segments.
    pub(super) flushed_until: Vec<u64>,
    /// The highest timestamp among the entries.
    pub(super) newest_write: u64,
    pub(super) coverage: Coverage,
    /// The base from which this segment can be restored.
    pub(super) base: Option<Base>,
    /// The base that is being copied.
    pub(super) next_base: Option<Base>,
    /// Size of the segments since the newest base started.
    pub(super) bytes_since_base: u64,
    /// The newest series of recovery points.
    pub(super) window: Option<Window>,
    /// The `time_ms` of the predecessor. Version 0.7.0 records neither this field nor the following ones.
    #[serde(default)]
    pub(super) previous_ms: u64,
    /// The approximate number of keys in the cluster.
    #[serde(default)]
    pub(crate) keys: Option<u64>,
    #[serde(default)]
    pub(crate) lineage: Option<Lineage>,
    /// A data loss that no administrator has confirmed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) loss: Option<Loss>,
    /// The latest time whose recovery point the archiver has found damaged, or zero.
    #[serde(default)]
    pub(super) damaged_ms: u64,
    /// Whether the segment's cut is [causally consistent](crate::Cut::is_causal).
    #[serde(default, rename = "causal")]
    pub is_causal: bool,
    /// Number of consecutive cuts that were not.
    #[serde(default)]
    pub(super) non_causal_cuts: u64,
    /// Number of consecutive causal cuts that have left out a member that responded.
    #[serde(default)]
    pub(super) partial_cuts: u64,
}

/// The loss of all replicas of some keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Loss {
    pub(super) at_ms: u64,
    /// Whether the loss was reported to the archiver. If not, the archiver only suspects a loss, because as many
    /// members have disappeared as a key has replicas.
    pub(super) is_reported: bool,
}

/// A copy of all keys, divided by hash slot into *parts*.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Base {
    /// The segment that started the base. A restore applies the segments after it.
    pub(super) segment: u64,
    pub(super) started_ms: u64,
    /// Number of hash slots in a part.
    pub(super) part_slots: u16,
    /// Size of the complete base.
    pub(super) bytes: u64,
    /// The `cut_ms` of its first recovery point.
    pub(super) usable_ms: u64,
}

/// Consecutive recovery points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Window {
    /// The `cut_ms` of the first.
    pub(super) from_ms: u64,
    /// The `time_ms` of the last.
    pub(super) up_to_ms: u64,
    /// The number of the last.
    pub(super) segment: u64,
    /// The number of the first, or zero in archives of version 0.7.0.
    #[serde(default)]
    pub(super) first: u64,
}

impl Segment {
    /// Whether a new cluster can be restored to this segment.
    #[must_use]
    pub fn is_recovery_point(&self) -> bool {
        self.base.is_some()
    }

    pub(super) fn record_cut(&mut self, is_causal: bool, is_partial: bool) {
        self.is_causal = is_causal;
        self.non_causal_cuts = if is_causal { 0 } else { self.non_causal_cuts + 1 };
        self.partial_cuts = if is_causal && is_partial { self.partial_cuts + 1 } else { 0 };
    }

    /// Returns how often the next cut may hold writes.
    pub(super) fn holds_max(&self) -> u32 {
        match self.non_causal_cuts {
            // A cut without holds waits longer for a slow member, whose log would otherwise fill up.
            _ if self.partial_cuts >= RETRY_ROUNDS => 0,
            0 | 1 => HOLDS_MAX,
            // While the archiver or the nodes are too slow for a causal cut, holds only delay writes.
            cuts => u32::from(cuts < 4 || cuts.is_multiple_of(RETRY_ROUNDS)),
        }
    }

    /// Whether the archiver has failed to make the cut causally consistent. Version 0.7.0 does not try.
    pub(crate) fn lacks_causality(&self) -> bool {
        !self.is_causal && self.previous_ms != 0
    }

    /// Returns the number of the segment that started this recovery point's base.
    pub(crate) fn base_segment(&self) -> u64 {
        self.base.map_or(0, |base| base.segment)
    }

    /// Returns the coverage from which the archiving of `cluster` continues. If another cluster has adopted the
    /// volumes, its rings are unrelated to this segment's. It gets an empty coverage, and so starts with a gap.
    pub(super) fn coverage_for(&self, cluster: Uuid) -> Coverage {
        if self.cluster == cluster { self.coverage.clone() } else { Coverage::default() }
    }

    /// Whether this segment contains no write and no flush from `time_ms` or later. A flush is judged by its own
    /// timestamp, which comes from the nodes' clocks, because the archiver's clock may have been behind.
    pub(super) fn is_before(&self, time_ms: u64) -> bool {
        self.cut_ms < time_ms && self.flushed_until.iter().all(|&flush| Hlc(flush).millis() < time_ms)
    }

    /// Checks that the entries can be decrypted.
    pub(crate) fn check_key(&self, identity: Option<&Identity>) -> Result<(), Error> {
        let own = identity.map(|identity| identity.recipient().to_string());
        match &self.encrypted_for {
            Some(key) if own.as_ref() != Some(key) => Err(Error::Credentials(format!(
                "the archive is encrypted for {key}: ANNULUS_BACKUP_IDENTITY must be the matching secret key"
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the header that follows this one, before its round has run.
    pub(super) fn successor(&self, time_ms: u64, options: &Options) -> Self {
        let has_parent = |lineage: &Lineage| lineage.parent.is_some();
        let lineage = options.lineage.clone().filter(|new| has_parent(new) || self.lineage.is_none());
        // A reported loss ends when `options` stops reporting it, which means that it has been confirmed. A loss
        // that the archiver only suspects cannot be confirmed, so it expires together with the recovery points
        // before it.
        let is_suspected = |loss: &Loss| !loss.is_reported && time_ms < loss.at_ms + millis(options.keep);
        let reported = options.lost_ms.map(|at_ms| Loss { at_ms, is_reported: true });
        Self {
            number: self.number + 1,
            time_ms,
            previous_ms: self.time_ms,
            newest_write: 0,
            damaged_ms: self.damaged_ms.min(time_ms),
            lineage: lineage.or_else(|| self.lineage.clone()),
            loss: reported.or(self.loss.filter(is_suspected)),
            ..self.clone()
        }
    }

    /// Updates the bases and the window that a new segment has inherited. `copied` is a base that was complete before the round
    /// started. `part_slots` applies if another base is due.
    pub(super) fn update_bases(&mut self, copied: Option<Base>, part_slots: u16, options: &Options) {
        let continues_window = self.is_recovery_point() && self.time_ms <= self.previous_ms + POINT_AGE_MS_MAX;
        // A gap needs a new base. So does a new encryption key, because a restore has only one private key.
        if self.gap == self.number || self.encrypted_for != options.encrypted_for() {
            self.base = None;
            self.next_base = None;
            self.encrypted_for = options.encrypted_for();
        }
        if let Some(copied) = copied
            && self.next_base.take_if(|next| next.segment == copied.segment).is_some()
        {
            self.base = Some(Base { usable_ms: self.cut_ms, ..copied });
        }
        if self.is_recovery_point() {
            let continued = self.window.filter(|_| continues_window);
            let (from_ms, first) =
                continued.map_or((self.cut_ms, self.number), |window| (window.from_ms, window.first));
            self.window = Some(Window { from_ms, up_to_ms: self.time_ms, segment: self.number, first });
        }
        self.bytes_since_base += SEGMENT_OVERHEAD_BYTES;
        let is_outdated = |base: Base| {
            self.bytes_since_base > base.bytes.max(BASE_BYTES_MIN)
                || self.time_ms.saturating_sub(base.started_ms) > millis(options.base_age_max)
        };
        if self.next_base.is_none() && self.base.is_none_or(is_outdated) {
            self.next_base =
                Some(Base { segment: self.number, started_ms: self.time_ms, part_slots, ..Base::default() });
            self.bytes_since_base = 0;
        }
    }
}

impl Base {
    /// Returns the hash slots of each part.
    pub(super) fn parts(self) -> Vec<RangeInclusive<u16>> {
        let length = self.part_slots.clamp(1, SLOTS);
        (0..SLOTS).step_by(length.into()).map(|first| first..=(first + length).min(SLOTS) - 1).collect()
    }
}

impl Window {
    /// Returns the start and the end in whole seconds. The start is rounded up, so that it can be restored.
    pub(super) fn times(self) -> (String, String) {
        (rfc3339(second_after(self.from_ms)), rfc3339(self.up_to_ms))
    }
}

/// Returns the first whole second after a cut, which is a time that restores that cut.
pub(super) fn second_after(cut_ms: u64) -> u64 {
    (cut_ms + 1).next_multiple_of(1000)
}

#[cfg(test)]
mod tests {
    use super::super::completeness::{Poll, Statuses, Verdict};
    use super::super::inventory::Inventory;
    use super::super::logs::LogStatus;
    use super::*;
    use dynamo::preference::MemberIndex;
    use dynamo::ring::{Member, Ring};

    fn usable_from(usable_from: u64) -> Inventory {
        Inventory { usable_from, ..Inventory::default() }
    }

    #[test]
    fn base_starts_when_the_last_one_is_outdated_or_unusable() {
        let check = |change: fn(&mut Segment)| {
            let base = Some(Base { segment: 1, ..Base::default() });
            let mut segment = Segment { number: 9, gap: 1, base, ..Segment::default() };
            change(&mut segment);
            segment.update_bases(None, 1, &Options::default());
            (segment.next_base.is_some(), segment.is_recovery_point())
        };
        assert_eq!(check(|segment| segment.forget_unusable(&usable_from(1))), (false, true));
        assert_eq!(check(|segment| segment.bytes_since_base = BASE_BYTES_MIN), (true, true));
        assert_eq!(check(|segment| segment.time_ms = 8 * 24 * 3_600_000), (true, true));
        assert_eq!(check(|segment| segment.gap = 9), (true, false));
        assert_eq!(check(|segment| segment.encrypted_for = Some(String::from("another key"))), (true, false));
        assert_eq!(check(|segment| segment.forget_unusable(&usable_from(2))), (true, false));
    }

    #[test]
    fn holds_become_rare_while_they_fail_and_pause_for_a_member_that_is_always_left_out() {
        let holds = |can_be_causal: bool, is_partial: bool| -> String {
            let mut segment = Segment::default();
            let round = |_| {
                let holds_max = segment.holds_max();
                segment.record_cut(can_be_causal && holds_max > 0, is_partial);
                holds_max.to_string()
            };
            (0..15).map(round).collect()
        };
        assert_eq!(holds(true, false), "333333333333333");
        assert_eq!(holds(false, false), "331100000000100");
        assert_eq!(holds(true, true), "333333333333033");
    }

    #[test]
    fn recreated_cluster_starts_with_a_gap_although_its_logs_continue() {
        let ring = Ring { members: vec![Member::default()], ..Ring::default() };
        let statuses = Statuses::from([(MemberIndex(0), LogStatus::default())]);
        let poll = Poll { previous: &Coverage::default(), ring: &ring, statuses: &statuses };
        let newest = Segment { cluster: ring.cluster, coverage: poll.after_gap(), ..Segment::default() };
        let verdict =
            |cluster| Poll { previous: &newest.coverage_for(cluster), ..poll }.verdict(&[MemberIndex(0)].into());
        assert_eq!([ring.cluster, Uuid::max()].map(verdict), [Verdict::Complete, Verdict::Gap]);
    }
}
