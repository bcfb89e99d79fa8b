//! A *wave* is a batch of objects that the [removal loop](super::remove) removes together. Its size adapts to the speed of the ring.

use super::handlers::OBJECTS_MAX;
use super::leader::object_bytes;
use annulus_proto::v1::DeadObject;
use annulus_replication::replica::Section;
use dynamo::token::slot;
use std::time::Duration;

/// Maximum number of objects in a wave. One run of the removal protocol handles at most `OBJECTS_MAX` objects, but spends most of
/// its time waiting for in-flight writes. A wave therefore starts several runs concurrently.
const WAVE_OBJECTS_MAX: usize = 16 * OBJECTS_MAX;
/// Maximum total size of the keys in a wave.
const WAVE_KEY_BYTES_MAX: usize = 2 << 20;
/// Maximum scan cost of a wave (about 128 MiB of objects), so that large values are freed soon after they are found.
const WAVE_UNITS_MAX: i64 = 65_536;
/// The wave size grows after a wave that is faster than this. Small waves cannot keep up with busy clients, because each stage of
/// the removal protocol waits in a queue at every replica.
const FAST_WAVE_DURATION: Duration = Duration::from_secs(10);
/// The wave size shrinks after a wave that is slower than this. If it did not, waves could stall replicas with a slow disk or CPU,
/// and time out. All their work would then be repeated.
const SLOW_WAVE_DURATION: Duration = Duration::from_secs(22);

/// How an object was found, and so how it is found again if it stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// An entry in this section of the index. Its time is the object's `dead_from_ms`.
    Index(Section),
    /// A scan of its slot for flushed keys.
    Flush,
    /// A scan that found obsolete version vector entries, and has already scheduled the next scan. The object itself is live.
    Pruning,
}

/// The objects of the next wave.
pub(super) struct Wave {
    objects: Vec<DeadObject>,
    /// The source and the scan cost of each object.
    sources: Vec<(Source, i64)>,
    total_units: i64,
    key_bytes: usize,
    /// The number of objects at which the wave is full.
    size_limit: usize,
}

impl Wave {
    pub fn new() -> Self {
        let size_limit = 4 * OBJECTS_MAX;
        Self { objects: Vec::new(), sources: Vec::new(), total_units: 0, key_bytes: 0, size_limit }
    }

    pub fn push(&mut self, object: DeadObject, source: Source, units: i64) {
        self.key_bytes += object_bytes(&object);
        self.total_units += units;
        self.objects.push(object);
        self.sources.push((source, units));
    }

    pub fn is_full(&self) -> bool {
        self.objects.len() >= self.size_limit
            || self.key_bytes >= WAVE_KEY_BYTES_MAX
            || self.total_units >= WAVE_UNITS_MAX
    }

    /// Empties the wave. Returns its objects, and the source and scan cost of each. They are sorted by hash slot, so that each
    /// run of the removal protocol touches only a small part of the store.
    pub fn take(&mut self) -> (Vec<DeadObject>, Vec<(Source, i64)>) {
        let taken = std::mem::replace(self, Self { size_limit: self.size_limit, ..Self::new() });
        let mut found: Vec<_> = taken.objects.into_iter().zip(taken.sources).collect();
        found.sort_by_cached_key(|(object, _)| slot(&object.key));
        found.into_iter().unzip()
    }

    /// Adapts the size after a wave that had `objects` objects and took `duration`, which is `None` if the wave failed.
    pub fn adapt(&mut self, objects: usize, duration: Option<Duration>) {
        let current = self.size_limit;
        let next = match duration {
            Some(duration) if duration < FAST_WAVE_DURATION => current.max(2 * objects),
            Some(duration) if duration < SLOW_WAVE_DURATION => current,
            // Do not shrink after a small, slow wave: it may have been waiting to be combined with the waves of other nodes.
            Some(_) if objects < OBJECTS_MAX => current,
            _ => current / 2,
        };
        self.size_limit = next.clamp(OBJECTS_MAX, WAVE_OBJECTS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waves_grow_while_they_are_fast_and_shrink_when_they_are_slow_or_fail() {
        let next = |size_limit, objects, seconds: Option<u64>| {
            let mut wave = Wave { size_limit, ..Wave::new() };
            wave.adapt(objects, seconds.map(Duration::from_secs));
            wave.size_limit
        };
        assert_eq!([1, 15, 25].map(|seconds| next(4096, 4096, Some(seconds))), [8192, 4096, 2048]);
        assert_eq!(
            [1, 25].map(|seconds| next(4096, 10, Some(seconds))),
            [4096; 2],
            "a small wave does not change the size"
        );
        assert_eq!([next(4096, 4096, None), next(OBJECTS_MAX, 10, None)], [2048, OBJECTS_MAX]);
        assert_eq!(next(WAVE_OBJECTS_MAX, WAVE_OBJECTS_MAX, Some(0)), WAVE_OBJECTS_MAX);
    }
}
