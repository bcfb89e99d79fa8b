//! Chooses which of the store's LSM trees to compact fully next. A full compaction is the only way to make fjall, the LSM library,
//! free disk space on demand.
//!
//! Leveled compaction considers only the sizes of levels. Tombstones are small, so they stay in the upper levels, and the values
//! that they delete stay on disk. Deleted and overwritten entries that still occupy space are called *garbage*.

use std::time::Duration;

/// A tree is compacted immediately once a quarter of it is garbage. Each byte freed then costs at most three bytes
/// rewritten.
const IMMEDIATE_DIVISOR: u64 = 4;
/// A tree is *wasteful* if at least a sixth of it is garbage. It is compacted once it has been wasteful for [`GARBAGE_DELAY`]. An idle
/// tree therefore occupies at most 1.2 times the size of its live data.
const DELAYED_DIVISOR: u64 = 6;
const GARBAGE_DELAY: Duration = Duration::from_secs(60);
/// Replaces `IMMEDIATE_DIVISOR` while space is short: the reclaimable garbage exceeds the space that clients may still fill.
const URGENT_DIVISOR: u64 = 128;
/// Minimum amount of garbage that justifies a compaction.
const GARBAGE_BYTES_MIN: u64 = 256 << 10;
/// Each full compaction also flushes the metadata tree twice, which on average rewrites a megabyte of it. For less garbage than this, a
/// tree is therefore compacted at most once in `SMALL_GARBAGE_INTERVAL`, unless space is short.
const SMALL_GARBAGE_BYTES: u64 = 2 << 20;
const SMALL_GARBAGE_INTERVAL: Duration = Duration::from_secs(10);
/// A full compaction suspends leveled compaction of its tree. Level 0 can absorb about this many bytes of writes in the meantime.
/// If the tree receives more, all commits stall.
const ABSORBED_BYTES_MAX: f64 = 200e6;
/// The assumed throughput of a compaction.
const COMPACTION_BYTES_PER_SECOND: f64 = 100e6;

/// A candidate tree for a full compaction.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Candidate {
    pub(super) id: u64,
    pub(super) disk_bytes: u64,
    pub(super) garbage_bytes: u64,
    /// Free space that the compaction needs for its output: about the size of the tree's live data.
    pub(super) needed_bytes: u64,
    /// How long the tree has been [wasteful](Candidate::is_wasteful).
    pub(super) wasteful_for: Duration,
    /// The time since the tree's last full compaction, if it has had one since the store was opened.
    pub(super) compacted_ago: Option<Duration>,
    pub(super) write_bytes_per_second: f64,
    /// Whether a compaction was requested regardless of garbage.
    pub(super) needs_rewrite: bool,
}

/// Free space on the disk.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FreeSpace {
    /// The total space that a compaction could use.
    pub(super) available_bytes: u64,
    /// The part of `available_bytes` that is reserved for compaction.
    pub(super) reserved_bytes: u64,
    /// The part of `available_bytes` that clients may still fill.
    pub(super) writable_bytes: u64,
}

/// A full compaction to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FullCompaction {
    pub(super) id: u64,
    pub(super) needed_bytes: u64,
    /// Whether the reclaimable garbage exceeds the space that clients may still fill. An urgent compaction is not
    /// rate-limited.
    pub(super) is_urgent: bool,
}

impl Candidate {
    /// Returns whether the tree has enough garbage to be compacted after `GARBAGE_DELAY`.
    pub(super) fn is_wasteful(&self) -> bool {
        self.has_garbage_fraction(DELAYED_DIVISOR)
    }

    /// Returns whether a full compaction is expected to finish before the tree receives `ABSORBED_BYTES_MAX` of writes.
    fn can_absorb_writes(&self) -> bool {
        self.write_bytes_per_second * self.needed_bytes as f64 / COMPACTION_BYTES_PER_SECOND <= ABSORBED_BYTES_MAX
    }

    /// Returns whether at least 1/`divisor` of the tree, and at least `GARBAGE_BYTES_MIN`, is garbage.
    fn has_garbage_fraction(&self, divisor: u64) -> bool {
        self.garbage_bytes >= GARBAGE_BYTES_MIN.max(self.disk_bytes / divisor)
    }
}

/// Chooses the tree with the highest garbage ratio, among those that are due for compaction and fit into the free space.
pub(super) fn choose(candidates: &[Candidate], free: FreeSpace) -> Option<FullCompaction> {
    // Unless the disk is already full, a compaction must leave a quarter of the writable space to clients.
    let bytes_max = match free.writable_bytes {
        0 => free.available_bytes,
        writable => free.available_bytes.min(free.reserved_bytes + writable / 4 * 3),
    };
    let fitting = candidates.iter().filter(|tree| tree.needed_bytes <= bytes_max);
    let is_urgent = fitting.clone().map(|tree| tree.garbage_bytes).sum::<u64>() > free.writable_bytes;
    let is_due = |tree: &&Candidate| {
        let may_accumulate = tree.garbage_bytes < SMALL_GARBAGE_BYTES
            && tree.compacted_ago.is_some_and(|ago| ago < SMALL_GARBAGE_INTERVAL);
        is_urgent && tree.has_garbage_fraction(URGENT_DIVISOR)
            || tree.has_garbage_fraction(IMMEDIATE_DIVISOR) && !may_accumulate
            || tree.is_wasteful() && tree.wasteful_for >= GARBAGE_DELAY
            || tree.needs_rewrite
    };
    let eligible = fitting.filter(is_due).filter(|tree| free.writable_bytes == 0 || tree.can_absorb_writes());
    // Compare the garbage ratios in fixed-point arithmetic.
    let best =
        eligible.max_by_key(|tree| (u128::from(tree.garbage_bytes) << 32) / u128::from(tree.disk_bytes.max(1)))?;
    Some(FullCompaction { id: best.id, needed_bytes: best.needed_bytes, is_urgent })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn tree(id: u64, disk_mib: u64, garbage_mib: u64) -> Candidate {
        let (disk_bytes, garbage_bytes) = (disk_mib * MIB, garbage_mib * MIB);
        Candidate {
            id,
            disk_bytes,
            garbage_bytes,
            needed_bytes: disk_bytes - garbage_bytes,
            ..Candidate::default()
        }
    }

    /// Returns the ID of the chosen tree, and whether its compaction is urgent.
    fn chosen(candidates: &[Candidate], reserved_mib: u64, writable_mib: u64) -> Option<(u64, bool)> {
        let (reserved_bytes, writable_bytes) = (reserved_mib * MIB, writable_mib * MIB);
        // The disk also has some free space that is neither reserved for compaction nor writable by clients.
        let available_bytes = reserved_bytes + writable_bytes + 128 * MIB;
        let chosen_tree = choose(candidates, FreeSpace { available_bytes, reserved_bytes, writable_bytes })?;
        Some((chosen_tree.id, chosen_tree.is_urgent))
    }

    #[test]
    fn one_quarter_garbage_is_reclaimed_immediately_and_one_sixth_after_a_delay() {
        assert_eq!(chosen(&[tree(1, 300, 74)], 300, 1000), None);
        assert_eq!(chosen(&[tree(1, 300, 75)], 300, 1000), Some((1, false)));
        assert_eq!(chosen(&[tree(1, 300, 100), tree(2, 100, 50), tree(3, 900, 310)], 900, 1000), Some((2, false)));
        let after_delay = |garbage_mib| Candidate { wasteful_for: GARBAGE_DELAY, ..tree(1, 300, garbage_mib) };
        assert_eq!(chosen(&[after_delay(50)], 300, 1000), Some((1, false)));
        assert_eq!(chosen(&[after_delay(49)], 300, 1000), None);
    }

    #[test]
    fn a_little_garbage_accumulates_after_a_compaction_unless_space_is_short() {
        let compacted = |compacted_ago| [Candidate { compacted_ago, ..tree(1, 2, 1) }];
        assert_eq!(chosen(&compacted(Some(Duration::ZERO)), 300, 1000), None);
        assert_eq!(chosen(&compacted(Some(Duration::ZERO)), 300, 0), Some((1, true)));
        assert_eq!(chosen(&compacted(Some(SMALL_GARBAGE_INTERVAL)), 300, 1000), Some((1, false)));
        assert_eq!(chosen(&compacted(None), 300, 1000), Some((1, false)));
    }

    #[test]
    fn the_threshold_drops_when_garbage_exceeds_the_writable_space() {
        let trees = [tree(1, 300, 10), tree(2, 300, 20)];
        assert_eq!(chosen(&trees, 300, 30), None);
        assert_eq!(chosen(&trees, 300, 29), Some((2, true)));
        assert_eq!(chosen(&[tree(1, 300, 2)], 300, 0), None, "not worth rewriting the tree");
        assert_eq!(chosen(&[trees[0], tree(3, 2000, 500)], 300, 30), None, "most garbage cannot be reclaimed");
    }

    #[test]
    fn a_large_tree_under_heavy_writes_is_compacted_only_when_the_disk_is_full() {
        let with_write_rate =
            |write_bytes_per_second| [Candidate { write_bytes_per_second, ..tree(1, 100_000, 50_000) }];
        assert_eq!(chosen(&with_write_rate(300e3), 100_000, 100_000), Some((1, false)));
        assert_eq!(chosen(&with_write_rate(5e6), 100_000, 100_000), None);
        assert_eq!(chosen(&with_write_rate(5e6), 100_000, 0), Some((1, true)));
    }

    #[test]
    fn a_single_tree_is_compacted_only_if_its_live_data_fits() {
        let single = [tree(1, 2000, 1000)];
        assert_eq!(chosen(&single, 250, 1000), Some((1, false)));
        assert_eq!(chosen(&single, 250, 900), None, "writes would be rejected during the compaction");
        assert_eq!(chosen(&single, 250, 0), None);
        assert_eq!(chosen(&[tree(1, 2000, 1700)], 250, 0), Some((1, true)));
    }
}
