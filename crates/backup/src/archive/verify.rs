//! Reads the files of an archive, and compares them with their checksums. That needs no private key.

use super::bucket::Archive;
use super::bundle::Bundle;
use super::segment::{Base, Segment};
use crate::Error;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};

/// Number of files that are read concurrently, unless the verification runs in the background.
const FILES_AHEAD: usize = 8;

/// The segments and bases that have failed verification, with the reasons.
#[derive(Clone, Debug, Default)]
pub(crate) struct Corruption {
    pub(super) segments: BTreeMap<u64, String>,
    pub(super) bases: BTreeMap<u64, String>,
}

impl Archive {
    /// Verifies everything that the restore of a recovery point reads. As in that restore, an older base can replace a corrupt one.
    pub(crate) async fn verify_point(&self, point: &Segment) -> Result<(), Error> {
        let mut base = point.base.unwrap_or_default();
        let mut end = point.number;
        loop {
            let segments = self.verify_segments(base.segment + 1..=end).map(|(_, verified)| verified.map(drop));
            segments.try_collect::<()>().await?;
            match self.verify_base(base, FILES_AHEAD).await {
                Err(error) => (end, base) = (base.segment, self.base_instead_of(base, error).await?),
                verified => return verified,
            }
        }
    }

    /// Returns an older base to use instead of `base`, which has failed with `error`. Fails with that same error
    /// if it is not corruption, or if there is no older base.
    pub(super) async fn base_instead_of(&self, base: Base, error: Error) -> Result<Base, Error> {
        if matches!(error, Error::Corrupt { .. })
            && let Some(older) = self.base_before(base).await?
        {
            tracing::warn!(%error, older.segment, "using an older base");
            return Ok(older);
        }
        Err(error)
    }

    /// Returns the base that was in use when another one started, if it is still retained.
    pub(super) async fn base_before(&self, base: Base) -> Result<Option<Base>, Error> {
        let older = match self.segment(base.segment).await {
            Err(Error::Corrupt { .. }) => None,
            read => read?.base,
        };
        let Some(older) = older else { return Ok(None) };
        Ok(self.segment_file(older.segment).size().await?.map(|_| older))
    }

    /// Verifies every segment, and every base that a segment refers to.
    pub(super) async fn verify_all(&self) -> Result<Corruption, Error> {
        let mut found = Corruption::default();
        let mut bases = BTreeSet::new();
        let Some(numbers) = self.segments().await? else { return Ok(found) };
        let runs: Vec<_> = self.list_files(*numbers.end()).await?.runs().collect();
        let mut segments = self.verify_segments(runs.into_iter().flatten());
        while let Some((number, verified)) = segments.next().await {
            let base = record(&mut found.segments, number, verified)?.and_then(|segment| segment.base);
            if let Some(base) = base.filter(|base| base.segment >= *numbers.start() && bases.insert(base.segment))
            {
                record(&mut found.bases, base.segment, self.verify_base(base, FILES_AHEAD).await)?;
            }
        }
        Ok(found)
    }

    /// Verifies the files of the newest recovery point one at a time, up to the first that is corrupt.
    pub(super) async fn scrub(&self) -> Result<Corruption, Error> {
        let mut found = Corruption::default();
        let Some(Segment { number, base: Some(base), .. }) = self.newest().await? else { return Ok(found) };
        for number in (base.segment..=number).rev() {
            if record(&mut found.segments, number, self.verify_segment(number).await)?.is_none() {
                return Ok(found);
            }
        }
        record(&mut found.bases, base.segment, self.verify_base(base, 1).await)?;
        Ok(found)
    }

    /// Verifies segments concurrently, and returns their headers in order.
    pub(super) fn verify_segments(
        &self,
        numbers: impl Iterator<Item = u64>,
    ) -> impl Stream<Item = (u64, Result<Segment, Error>)> {
        let verify = move |number| async move { (number, self.verify_segment(number).await) };
        stream::iter(numbers).map(verify).buffered(FILES_AHEAD)
    }

    async fn verify_segment(&self, number: u64) -> Result<Segment, Error> {
        Bundle::open(self.segment_file(number)).await?.verify().await
    }

    async fn verify_base(&self, base: Base, files_ahead: usize) -> Result<(), Error> {
        let files: Vec<_> = base.parts().iter().map(|slots| self.part_file(base, *slots.start())).collect();
        let verify = |file| async move { Bundle::<()>::open(file).await?.verify().await };
        stream::iter(files).map(verify).buffered(files_ahead).try_collect().await
    }
}

/// Adds a corrupt file to `corrupt`, and returns `None` for it.
fn record<T>(
    corrupt: &mut BTreeMap<u64, String>,
    number: u64,
    verified: Result<T, Error>,
) -> Result<Option<T>, Error> {
    match verified {
        Err(error @ Error::Corrupt { .. }) => {
            corrupt.insert(number, error.to_string());
            Ok(None)
        }
        verified => verified.map(Some),
    }
}
