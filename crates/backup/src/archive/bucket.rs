//! The layout of an archive in a backup directory, and its retention.
//!
//! ```text
//! _archive/DATA-ID/segments/THOUSAND/NUMBER    two short listings find the newest segment
//! _archive/DATA-ID/bases/SEGMENT/FIRST-SLOT
//! _archive/DATA-ID/leases/SEGMENT              the time until which a restore needs everything from this segment on
//! ```
//!
//! A restored or promoted cluster has another data ID, so it never writes to the archive that it came from.

use super::bundle::Bundle;
use super::segment::{Base, Segment};
use super::settings::millis;
use crate::{Error, Location};
use bytes::Bytes;
use std::ops::RangeInclusive;
use std::time::Duration;
use uuid::Uuid;

/// The subdirectory for archives. It is not a valid name for a backup.
pub(crate) const ARCHIVES: &str = "_archive";
const SEGMENTS_PER_DIRECTORY: u64 = 1000;
/// How long a lease lasts. It allows for the retries of a restore that has failed.
const LEASE_DURATION: Duration = Duration::from_secs(6 * 3600);
const LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(600);

/// The archive of one cluster.
#[derive(Clone)]
pub struct Archive {
    pub(super) data: Uuid,
    pub(super) root: Location,
}

impl Archive {
    pub(crate) fn new(directory: &Location, data: Uuid) -> Self {
        Self { data, root: directory.child(ARCHIVES).child(&data.to_string()) }
    }

    /// Returns the ID of the archive's [history](crate::history).
    pub(crate) fn history(&self) -> Uuid {
        self.data
    }

    /// Lists the archives in a backup directory.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed.
    pub async fn all(directory: &Location) -> Result<Vec<Self>, Error> {
        let names = directory.child(ARCHIVES).subdirectories().await?;
        Ok(names.iter().filter_map(|name| Some(Self::new(directory, name.parse().ok()?))).collect())
    }

    /// Reads the header of a segment.
    ///
    /// # Errors
    /// Fails if the segment is missing or cannot be read.
    pub async fn segment(&self, number: u64) -> Result<Segment, Error> {
        Ok(Bundle::open(self.segment_file(number)).await?.header)
    }

    /// Returns the numbers of the oldest and the newest segment, or `None` if there are no segments.
    ///
    /// # Errors
    /// Fails if the archive cannot be listed.
    pub async fn segments(&self) -> Result<Option<RangeInclusive<u64>>, Error> {
        let directories = numbered_directories(&self.root.child("segments")).await?;
        let oldest = first_listing(directories.iter()).await?.into_iter().min();
        let newest = first_listing(directories.iter().rev()).await?.into_iter().max();
        Ok(oldest.zip(newest).map(|(oldest, newest)| oldest..=newest))
    }

    /// Returns the newest header that is not corrupt.
    pub(super) async fn newest(&self) -> Result<Option<Segment>, Error> {
        let Some(numbers) = self.segments().await? else { return Ok(None) };
        self.first_readable(numbers.rev()).await
    }

    /// Returns the last segment in `numbers` that satisfies `condition`, by binary search. The condition must hold
    /// for all segments up to some number, and for none after it.
    ///
    /// In place of a corrupt segment, the search tests the next readable one. A corrupt segment therefore does not
    /// hide the recovery points that do not depend on it.
    pub(super) async fn last_where(
        &self,
        numbers: RangeInclusive<u64>,
        condition: impl Fn(&Segment) -> bool,
    ) -> Result<Option<Segment>, Error> {
        let mut low = *numbers.start();
        let mut end = numbers.end() + 1;
        let mut found = None;
        while low < end {
            let middle = low.midpoint(end);
            match self.first_readable(middle..=end - 1).await?.filter(&condition) {
                Some(segment) => (low, found) = (segment.number.max(middle) + 1, Some(segment)),
                None => end = middle,
            }
        }
        Ok(found)
    }

    pub(super) async fn first_readable(
        &self,
        numbers: impl Iterator<Item = u64>,
    ) -> Result<Option<Segment>, Error> {
        for number in numbers {
            match self.segment(number).await {
                Err(error @ Error::Corrupt { .. }) => tracing::warn!(%error, "skipping a segment"),
                read => return read.map(Some),
            }
        }
        Ok(None)
    }

    pub(super) fn segment_file(&self, number: u64) -> Location {
        self.root
            .child("segments")
            .child(&format!("{:07}", number / SEGMENTS_PER_DIRECTORY))
            .child(&format!("{number:010}"))
    }

    pub(super) fn part_file(&self, base: Base, first_slot: u16) -> Location {
        self.base_directory(base.segment).child(&format!("{first_slot:05}"))
    }

    pub(super) fn base_directory(&self, segment: u64) -> Location {
        self.root.child("bases").child(&format!("{segment:010}"))
    }

    /// Checks that the store refuses to create a file twice. Otherwise two archivers could overwrite each other's segments.
    pub(super) async fn check_conditional_create(&self) -> Result<(), Error> {
        let probe = self.root.child("probe");
        let content = Bytes::from_static(b"\n");
        probe.create(content.clone()).await?;
        if probe.create(content).await? {
            let why = "the object store ignores conditional writes (If-None-Match), which an archive requires; use scheduled backups instead";
            return Err(Error::Invalid(why.to_owned()));
        }
        Ok(())
    }

    /// Writes and renews a lease, which keeps retention from deleting `segment`, the base that it starts, and all
    /// later segments and bases. A failed write is only logged, because a restore may lack write permission.
    pub(super) async fn hold_lease(&self, segment: u64, now_ms: impl Fn() -> u64) -> ! {
        let file = self.root.child("leases").child(&format!("{segment:010}"));
        loop {
            if let Err(error) = file.write((now_ms() + millis(LEASE_DURATION)).to_string().into()).await {
                tracing::warn!(%error, "cannot write a lease, so retention may delete files that this restore needs");
            }
            tokio::time::sleep(LEASE_RENEW_INTERVAL).await;
        }
    }

    /// Returns the first segment with a valid lease, or `u64::MAX`.
    async fn first_leased(&self, now_ms: u64) -> Result<u64, Error> {
        let leases = self.root.child("leases");
        let mut first = u64::MAX;
        for name in leases.files().await? {
            let text = leases.child(&name).read().await?.unwrap_or_default();
            if serde_json::from_slice(&text).is_ok_and(|until_ms: u64| now_ms < until_ms) {
                first = first.min(name.parse().unwrap_or(first));
            }
        }
        Ok(first)
    }

    /// Deletes everything that is neither leased, nor needed to restore `from_ms` or a later time. If that time has no
    /// recovery point, nothing is deleted, because there may be no later one either. Returns whether it has deleted a segment.
    pub(super) async fn retain_from(&self, from_ms: u64, now_ms: u64) -> Result<bool, Error> {
        let Some(numbers) = self.segments().await? else { return Ok(false) };
        let oldest = *numbers.start();
        let leased = self.first_leased(now_ms).await?;
        let numbers = oldest..=leased.min(*numbers.end());
        let Some(point) = self.last_where(numbers, |segment| segment.cut_ms <= from_ms).await? else {
            return Ok(false);
        };
        let Some(base) = point.base.filter(|base| base.segment >= oldest) else { return Ok(false) };
        // Delete the segments before the bases. A restore assumes that a base is complete if the segment that
        // started the base still exists.
        for (thousand, directory) in numbered_directories(&self.root.child("segments")).await? {
            if thousand <= base.segment / SEGMENTS_PER_DIRECTORY {
                remove_below(&directory, base.segment).await?;
            }
        }
        for (segment, directory) in numbered_directories(&self.root.child("bases")).await? {
            if segment < base.segment {
                remove_below(&directory, u64::MAX).await?;
            }
        }
        remove_below(&self.root.child("leases"), base.segment).await?;
        Ok(base.segment > oldest)
    }
}

/// Lists the subdirectories whose names are numbers, in ascending order.
async fn numbered_directories(parent: &Location) -> Result<Vec<(u64, Location)>, Error> {
    let names = parent.subdirectories().await?;
    let mut found: Vec<_> =
        names.iter().filter_map(|name| Some((name.parse().ok()?, parent.child(name)))).collect();
    found.sort_by_key(|(number, _)| *number);
    Ok(found)
}

/// Returns the numbers of the bundles in the first directory that has any.
async fn first_listing(directories: impl Iterator<Item = &(u64, Location)>) -> Result<Vec<u64>, Error> {
    for (_, directory) in directories {
        let numbers: Vec<u64> = directory.files().await?.iter().filter_map(|name| name.parse().ok()).collect();
        if !numbers.is_empty() {
            return Ok(numbers);
        }
    }
    Ok(Vec::new())
}

/// Deletes the bundles whose numbers are below `end`, with their chunks.
async fn remove_below(directory: &Location, end: u64) -> Result<(), Error> {
    let mut files = directory.files().await?;
    files.retain(|name| {
        name.split('.').next().and_then(|number| number.parse().ok()).is_some_and(|number: u64| number < end)
    });
    files.sort();
    directory.remove_files(&files.iter().collect::<Vec<_>>()).await
}

#[cfg(test)]
mod tests {
    use super::super::bundle::BundleWriter;
    use super::*;

    /// Returns an archive with the segments 990 to 1030, whose times are their numbers. A base starts at every tenth, and takes three.
    async fn archive() -> Archive {
        let archive = Archive::new(&Location::in_memory(), Uuid::nil());
        for number in 990..=1030 {
            let base = (number >= 993).then(|| Base { segment: (number - 3) / 10 * 10, ..Base::default() });
            let segment = Segment { number, cut_ms: number, base, ..Segment::default() };
            BundleWriter::new(archive.segment_file(number), None).commit(|_| segment).await.unwrap();
            if let Some(base) = base {
                archive.part_file(base, 0).write(Bytes::new()).await.unwrap();
            }
        }
        archive
    }

    #[tokio::test]
    async fn retention_keeps_the_base_that_the_oldest_time_needs() {
        let archive = archive().await;
        for (from_ms, oldest, bases) in
            [(0, 990, 4), (1002, 990, 4), (1013, 1010, 2), (1011, 1010, 2), (9999, 1020, 1)]
        {
            archive.retain_from(from_ms, 0).await.unwrap();
            assert_eq!(archive.segments().await.unwrap(), Some(oldest..=1030), "{from_ms}");
            assert_eq!(archive.root.child("bases").subdirectories().await.unwrap().len(), bases, "{from_ms}");
        }
    }

    #[tokio::test]
    async fn corrupt_segment_hides_no_other() {
        let archive = archive().await;
        archive.segment_file(1010).write(Bytes::from_static(b"corrupt")).await.unwrap();
        for time in 990..=1030 {
            let found = archive.last_where(990..=1030, |segment| segment.cut_ms <= time).await.unwrap();
            assert_eq!(found.unwrap().number, if time == 1010 { 1009 } else { time });
        }
    }

    #[tokio::test]
    async fn second_archiver_adopts_the_segment_of_the_first() {
        let archive = archive().await;
        archive.check_conditional_create().await.unwrap();
        let (stored, _) =
            BundleWriter::new(archive.segment_file(1030), None).commit(|_| Segment::default()).await.unwrap();
        assert_eq!((stored.number, archive.newest().await.unwrap()), (1030, Some(stored)));
    }

    #[tokio::test(start_paused = true)]
    async fn retention_spares_a_restore_until_its_lease_expires() {
        let (archive, started) = (archive().await, tokio::time::Instant::now());
        let now_ms = || millis(started.elapsed());
        let is_retained = async || {
            archive.retain_from(9999, now_ms()).await.unwrap();
            let part = archive.part_file(Base { segment: 1010, ..Base::default() }, 0);
            [part.size().await.unwrap().is_some(), archive.segment(1010).await.is_ok()]
        };
        let _ = tokio::time::timeout(LEASE_DURATION * 3, archive.hold_lease(1010, now_ms)).await;
        assert_eq!(is_retained().await, [true; 2]);
        tokio::time::sleep(LEASE_DURATION).await;
        assert_eq!(is_retained().await, [false; 2]);
        assert!(archive.root.child("leases").is_empty().await.unwrap());
    }
}
