//! Computes with the histograms in the figures. A message may lack a histogram, which is the same as an empty one.

use annulus_proto::v1::Durations;
use annulus_store::histogram::{BUCKET_MICROS, Histogram};
use std::time::Duration;

/// The sum of some histograms.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Distribution {
    micros: u64,
    counts: [u64; BUCKET_MICROS.len() + 1],
}

impl Distribution {
    pub(super) fn of(durations: &Option<Durations>) -> Self {
        Self::sum([durations])
    }

    pub(super) fn sum<'a>(histograms: impl IntoIterator<Item = &'a Option<Durations>>) -> Self {
        let mut sum = Self::default();
        for durations in histograms.into_iter().flatten() {
            sum.micros = sum.micros.saturating_add(durations.micros);
            sum.counts
                .iter_mut()
                .zip(&durations.counts)
                .for_each(|(sum, count)| *sum = sum.saturating_add(*count));
        }
        sum
    }

    pub(super) fn count(&self) -> u64 {
        self.count_above(Duration::ZERO)
    }

    pub(super) fn total(&self) -> Duration {
        Duration::from_micros(self.micros)
    }

    pub(super) fn mean(&self) -> Duration {
        Duration::from_micros(self.micros / self.count().max(1))
    }

    /// Returns the number of durations above `bound`, which must be the bound of a bucket.
    pub(super) fn count_above(&self, bound: Duration) -> u64 {
        self.above(bound).fold(0, |sum, (_, count)| sum.saturating_add(count))
    }

    /// Returns their share of all durations.
    pub(super) fn share_above(&self, bound: Duration) -> f64 {
        self.count_above(bound) as f64 / self.count().max(1) as f64
    }

    /// Returns a lower limit on their sum.
    pub(super) fn total_above(&self, bound: Duration) -> Duration {
        let micros =
            self.above(bound).fold(0, |sum: u64, (lower, count)| sum.saturating_add(lower.saturating_mul(count)));
        Duration::from_micros(micros)
    }

    /// Returns the first bound of a bucket that this share of the durations does not exceed, or else the last bound.
    pub(super) fn quantile(&self, share: f64) -> Duration {
        let mut bounds = BUCKET_MICROS.map(Duration::from_micros).into_iter();
        let last = bounds.next_back().unwrap_or_default();
        bounds.find(|&bound| 1.0 - self.share_above(bound) >= share).unwrap_or(last)
    }

    /// Returns the lower bound and the count of each bucket above `bound`.
    fn above(&self, bound: Duration) -> impl Iterator<Item = (u64, u64)> {
        let buckets = std::iter::once(0).chain(BUCKET_MICROS).zip(self.counts);
        buckets.filter(move |&(lower, _)| u128::from(lower) >= bound.as_micros())
    }
}

pub(super) fn from_histogram(histogram: &Histogram) -> Option<Durations> {
    Some(Durations { micros: histogram.micros(), counts: histogram.counts().into() })
}

/// Subtracts earlier counts. If a count has fallen, the histogram has been replaced since then, and nothing is subtracted.
pub(super) fn difference(now: Option<Durations>, before: Option<&Durations>) -> Option<Durations> {
    let subtract = |(now, before): (&Durations, &Durations)| {
        let counts = now.counts.iter().zip(&before.counts).map(|(now, before)| now.checked_sub(*before));
        Some(Durations { micros: now.micros.checked_sub(before.micros)?, counts: counts.collect::<Option<_>>()? })
    };
    now.as_ref().zip(before).and_then(subtract).or(now)
}
