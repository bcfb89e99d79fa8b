//! Finds out which recovery points of an archive can be restored. A header says what was true when it was written, and files may have
//! been deleted or damaged since.
//!
//! A point needs a complete base, and every segment from the start of that base on. The files are listed, which finds those that are
//! missing or empty. Only [verification](super::verify) finds other damage.

use super::bucket::Archive;
use super::completeness::Coverage;
use super::segment::{POINT_AGE_MS_MAX, Segment, Window, second_after};
use super::verify::Corruption;
use crate::Error;
use crate::manifest::rfc3339;
use dynamo::token::SLOTS;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// What an archive holds.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inventory {
    /// The number of the newest segment, even if it is damaged. Zero if there is none.
    pub(crate) last_number: u64,
    /// The newest intact header.
    pub(crate) newest: Option<Segment>,
    /// Newest first.
    pub(crate) windows: Vec<Span>,
    /// Describes the files that are missing or corrupt.
    pub(crate) damage: Vec<String>,
    /// The latest time whose recovery point is lost through damage, or zero. It is `u64::MAX` if the newest segment is
    /// damaged, because its time is then unknown.
    pub(crate) damaged_ms: u64,
    /// New recovery points cannot use a base that starts before this segment.
    pub(super) usable_from: u64,
    /// Number of files that were listed.
    pub(super) listed: u64,
}

/// A window that can be restored: consecutive recovery points.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) numbers: RangeInclusive<u64>,
    /// The `cut_ms` of the first.
    pub(crate) from_ms: u64,
    /// The `time_ms` of the last.
    pub(crate) up_to_ms: u64,
    /// The `cut_ms` of the last.
    pub(crate) end_ms: u64,
    /// The approximate number of keys in the last, unless an earlier release has written it.
    pub(crate) keys: Option<u64>,
}

/// The files that exist, and are not known to be corrupt.
#[derive(Default)]
pub(super) struct Files {
    /// The first and last number of each series of consecutive segments.
    runs: BTreeMap<u64, u64>,
    /// The bases that have all their parts.
    bases: BTreeSet<u64>,
    listed: u64,
}

/// The parts of a base that have been listed. Every part spans the same number of hash slots, so these two figures
/// show whether a part is missing.
#[derive(Clone, Copy, Default)]
struct Parts {
    count: u16,
    /// The greatest common divisor of their first slots.
    divisor: u16,
}

/// Why the search for windows has stopped.
enum Stop {
    /// This segment is corrupt.
    Corrupt(u64, String),
    Failed(Error),
}

impl Archive {
    /// Returns an inventory that trusts the newest header, and contains only the newest window. It takes only a
    /// few requests, however large the archive is.
    pub(crate) async fn summary(&self) -> Result<Inventory, Error> {
        let Some(numbers) = self.segments().await? else { return Ok(Inventory::default()) };
        let last_number = *numbers.end();
        let newest = self.first_readable(numbers.rev()).await?;
        let window = newest.as_ref().and_then(|newest| {
            let Window { from_ms, up_to_ms, segment, first } = newest.window?;
            let keys = newest.keys.filter(|_| segment == newest.number);
            Some(Span { numbers: first..=segment, from_ms, up_to_ms, end_ms: up_to_ms, keys })
        });
        let damaged_ms = damaged_ms(newest.as_ref(), window.as_ref(), last_number);
        Ok(Inventory { last_number, newest, windows: Vec::from_iter(window), damaged_ms, ..Inventory::default() })
    }

    /// Takes the inventory. `known` is damage that the listing cannot show.
    pub(crate) async fn inventory(&self, known: &Corruption) -> Result<Inventory, Error> {
        let Some(numbers) = self.segments().await? else { return Ok(Inventory::default()) };
        // Ignore the segments that are created from here on. The listing could miss one of them but include its
        // successor, which would look like a missing segment.
        let last_number = *numbers.end();
        let mut files = self.list_files(*numbers.end()).await?;
        let mut damage: Vec<String> = files.holes(last_number).map(|hole| self.describe_hole(&hole)).collect();
        damage.extend(
            known.segments.iter().filter(|(number, _)| files.remove(**number)).map(|(_, why)| why.clone()),
        );
        // Report a corrupt base even if it is not in `files.bases`, which omits the bases that lack a part. The
        // exception is an unlisted base from before the oldest segment, which retention may have removed.
        for (base, why) in &known.bases {
            damage.extend((files.bases.remove(base) || base >= numbers.start()).then(|| why.clone()));
        }
        let (newest, windows) = loop {
            match self.find_windows(&files).await {
                Ok(found) => break found,
                Err(Stop::Corrupt(number, why)) => match self.segments().await?.map(|numbers| *numbers.start()) {
                    Some(oldest) if oldest <= number => damage.extend(files.remove(number).then_some(why)),
                    // Retention has run since the listing.
                    oldest => files.remove_below(oldest.unwrap_or(u64::MAX)),
                },
                Err(Stop::Failed(error)) => return Err(error),
            }
        };
        let last_run = files.runs().next_back().filter(|run| *run.end() == last_number);
        let mut usable_from = last_run.map_or(last_number + 1, |run| *run.start());
        if let Some(base) = newest.as_ref().and_then(|newest| newest.base)
            && (!files.bases.contains(&base.segment) || base.segment < *numbers.start())
        {
            usable_from = usable_from.max(base.segment + 1);
            if !known.bases.contains_key(&base.segment) {
                let path = self.base_directory(base.segment);
                damage.push(format!("{} lacks a part, or the segments after it", path.path()));
            }
        }
        let damaged_ms = damaged_ms(newest.as_ref(), windows.first(), last_number);
        Ok(Inventory { last_number, newest, windows, damage, damaged_ms, usable_from, listed: files.listed })
    }

    pub(super) async fn list_files(&self, last_number: u64) -> Result<Files, Error> {
        let add_segment = |files: &mut Files, _: &str, name: &str| {
            files.listed += 1;
            if let Some(number) = name.parse().ok().filter(|&number| number <= last_number) {
                files.insert(number);
            }
        };
        let add_part = |(bases, listed): &mut (BTreeMap<u64, Parts>, u64), directory: &str, name: &str| {
            *listed += 1;
            if let (Ok(base), Ok(first_slot)) = (directory.parse(), name.parse()) {
                bases.entry(base).or_default().add(first_slot);
            }
        };
        let files = self.root.child("segments").fold_files(add_segment).await?;
        let (bases, listed) = self.root.child("bases").fold_files(add_part).await?;
        let bases = bases.into_iter().filter(|(_, parts)| parts.are_complete()).map(|(base, _)| base).collect();
        Ok(Files { bases, listed: files.listed + listed, ..files })
    }

    /// Returns the newest header and all windows. It reads a few headers for each window.
    async fn find_windows(&self, files: &Files) -> Result<(Option<Segment>, Vec<Span>), Stop> {
        let mut newest = None;
        let mut windows = Vec::new();
        for run in files.runs().rev() {
            let (start, mut end) = run.into_inner();
            while end >= start {
                let last = self.header(end).await?;
                newest.get_or_insert_with(|| last.clone());
                let Some(window) = last.window else { break };
                let Some(own_base) = last.base else {
                    end = window.segment.min(end - 1);
                    continue;
                };
                let is_in_window = |segment: &Segment| segment.cut_ms >= window.from_ms;
                let first = match window.first {
                    0 => self.first_where(start..=end, is_in_window).await?.number,
                    first => first.max(start),
                };
                // A point can use its own base or any earlier one, if no gap is in between.
                let oldest_base = files.bases.range(start.max(last.gap)..).next();
                if let Some(&oldest) = oldest_base.filter(|&&oldest| oldest <= own_base.segment) {
                    let has_base = |segment: &Segment| segment.base.is_some_and(|base| base.segment >= oldest);
                    windows.push(Span::new(&self.first_where(first..=end, has_base).await?, &last));
                }
                end = first.min(end).saturating_sub(1);
            }
        }
        Ok((newest, windows))
    }

    /// Returns the first of these segments that satisfies a condition, which must hold for it and all later ones.
    async fn first_where(
        &self,
        numbers: RangeInclusive<u64>,
        condition: impl Fn(&Segment) -> bool,
    ) -> Result<Segment, Stop> {
        let (start, end) = numbers.into_inner();
        let first = self.header(start).await?;
        if condition(&first) {
            return Ok(first);
        }
        let before = self.last_where(start..=end, |segment| !condition(segment)).await.map_err(Stop::Failed)?;
        self.header(before.map_or(start, |before| before.number + 1).min(end)).await
    }

    async fn header(&self, number: u64) -> Result<Segment, Stop> {
        self.segment(number).await.map_err(|error| match error {
            Error::Corrupt { .. } => Stop::Corrupt(number, error.to_string()),
            error => Stop::Failed(error),
        })
    }

    fn describe_hole(&self, hole: &RangeInclusive<u64>) -> String {
        let first = self.segment_file(*hole.start());
        match hole.end() - hole.start() {
            0 => format!("{} is missing or empty", first.path()),
            more => format!("{} and the next {more} segments are missing or empty", first.path()),
        }
    }
}

/// Returns the latest time whose recovery point is lost. `window` is the newest one that can be restored.
fn damaged_ms(newest: Option<&Segment>, window: Option<&Span>, last_number: u64) -> u64 {
    let Some(newest) = newest.filter(|newest| newest.number == last_number) else { return u64::MAX };
    let is_lost = |promised: &Window| window.is_none_or(|window| *window.numbers.end() < promised.segment);
    let promised_ms = newest.window.filter(is_lost).map_or(0, |promised| promised.up_to_ms);
    newest.damaged_ms.max(promised_ms)
}

impl Inventory {
    /// Returns the time of the newest intact segment, or zero.
    pub(crate) fn archived_ms(&self) -> u64 {
        self.newest.as_ref().map_or(0, |newest| newest.time_ms)
    }

    /// Returns the time of a data loss that has not been confirmed.
    pub(crate) fn lost_ms(&self) -> Option<u64> {
        Some(self.newest.as_ref()?.loss?.at_ms)
    }

    /// Returns the window with the last recovery point before a time, if that point is recent enough.
    pub(crate) fn window_at(&self, until_ms: u64) -> Option<&Span> {
        let window = self.windows.iter().find(|window| window.from_ms < until_ms)?;
        (until_ms <= window.end_ms + POINT_AGE_MS_MAX).then_some(window)
    }
}

impl Segment {
    /// Returns the state from which an archiver continues. After a damaged segment, whose cursors are unknown, it starts with a gap.
    pub(super) fn resumed(inventory: &Inventory) -> Self {
        let mut state = inventory.newest.clone().unwrap_or_default();
        if state.number < inventory.last_number {
            state.number = inventory.last_number;
            state.coverage = Coverage::default();
            state.damaged_ms = inventory.damaged_ms;
        }
        state
    }

    /// Shortens the window to what can be restored. If files of a base are deleted or damaged, the next round starts another base.
    pub(super) fn forget_unusable(&mut self, inventory: &Inventory) {
        self.next_base.take_if(|base| base.segment < inventory.usable_from);
        if self.base.take_if(|base| base.segment < inventory.usable_from).is_some() {
            self.damaged_ms = self.damaged_ms.max(self.time_ms);
            self.window = None;
        }
        let restorable = inventory.windows.first().map(|window| window.window());
        match &mut self.window {
            Some(window) if self.base.is_some() || window.segment > inventory.last_number => {
                window.from_ms = window.from_ms.max(restorable.map_or(0, |restorable| restorable.from_ms));
            }
            window => *window = restorable,
        }
    }
}

impl Span {
    fn new(first: &Segment, last: &Segment) -> Self {
        let numbers = first.number..=last.number;
        let from_ms = first.cut_ms;
        Self { numbers, from_ms, up_to_ms: last.time_ms, end_ms: last.cut_ms, keys: last.keys }
    }

    /// Returns the time that restores its last point, as it is shown to users.
    pub(crate) fn to_ms(&self) -> u64 {
        second_after(self.end_ms)
    }

    pub(super) fn window(&self) -> Window {
        let (first, segment) = self.numbers.clone().into_inner();
        Window { from_ms: self.from_ms, up_to_ms: self.up_to_ms, segment, first }
    }
}

impl std::fmt::Display for Span {
    /// Shows the times that restore its first and its last point.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [from, to] = [self.from_ms, self.end_ms].map(|cut_ms| rfc3339(second_after(cut_ms)));
        let keys = self.keys.map(|keys| format!(" (about {keys} keys)")).unwrap_or_default();
        write!(formatter, "from {from} to {to}{keys}")
    }
}

impl Files {
    pub(super) fn runs(&self) -> impl DoubleEndedIterator<Item = RangeInclusive<u64>> {
        self.runs.iter().map(|(&first, &last)| first..=last)
    }

    /// Returns the missing segments, except those before the oldest.
    fn holes(&self, last_number: u64) -> impl Iterator<Item = RangeInclusive<u64>> {
        let next_starts = self.runs.keys().copied().skip(1).chain([last_number + 1]);
        self.runs.values().zip(next_starts).map(|(last, next)| last + 1..=next - 1).filter(|hole| !hole.is_empty())
    }

    fn insert(&mut self, number: u64) {
        let last = self.runs.remove(&(number + 1)).unwrap_or(number);
        let before = self.runs.range(..number).next_back().filter(|(_, last)| **last + 1 == number);
        self.runs.insert(before.map_or(number, |(&first, _)| first), last);
    }

    fn remove_below(&mut self, oldest: u64) {
        self.remove(oldest - 1);
        self.runs.retain(|&first, _| first >= oldest);
    }

    /// Removes a segment, and returns whether it was present.
    fn remove(&mut self, number: u64) -> bool {
        let run = self.runs.range(..=number).next_back().filter(|(_, last)| **last >= number);
        let Some((&first, &last)) = run else { return false };
        self.runs.remove(&first);
        self.runs.extend((first < number).then(|| (first, number - 1)));
        self.runs.extend((number < last).then_some((number + 1, last)));
        true
    }
}

impl Parts {
    fn add(&mut self, first_slot: u16) {
        let mut other = first_slot;
        while other > 0 {
            (self.divisor, other) = (other, self.divisor % other);
        }
        self.count = self.count.saturating_add(1);
    }

    fn are_complete(self) -> bool {
        self.divisor > 0 && self.count == SLOTS.div_ceil(self.divisor)
    }
}
