//! Tests of compaction in a *shard*, one of the `SHARDS` LSM trees over which a node spreads its data.
//!
//! The tests use tiny tables (SSTables) to model large nodes. This works because the cost of choosing a compaction and installing its
//! result depends on the number of tables, not on their size.

use super::*;
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::xxh3_64;

/// The number of the shard that the tests open. Any shard would do.
const TEST_SHARD: usize = 0;
const TERABYTE: u64 = 1_000_000_000_000;
const TINY_TABLE_BYTES: u64 = 16 << 10;
/// Approximate number of entries in a tiny table.
const ENTRIES_PER_TABLE: u64 = 32;
/// With at least this much free disk space, a shard lets more level 0 tables accumulate before it compacts them.
const AMPLE_SPACE_BYTES: u64 = 4 << 30;

fn tables_per_shard(node_bytes: u64) -> u64 {
    let shard_bytes = node_bytes / SHARDS as u64;
    shard_bytes / table_bytes(shard_bytes)
}

#[test]
fn shards_of_a_terabyte_node_stay_within_the_table_limit() {
    assert!((1..=1000).all(|thousandths| tables_per_shard(TERABYTE / 1000 * thousandths) <= TABLES_MAX));
}

/// Writes one entry for each number, with a pseudorandom key and an incompressible value, and flushes the memtable.
fn write_and_flush(tree: &Tree, numbers: std::ops::Range<u64>) {
    for number in numbers {
        let random_word = |index: u64| xxh3_64(&(number << 8 | index).to_be_bytes()).to_be_bytes();
        tree.keyspace.insert(random_word(0), (1..64).flat_map(random_word).collect::<Vec<u8>>()).unwrap();
    }
    tree.keyspace.tree.rotate_memtable();
    tree.keyspace.tree.flush(&tree.keyspace.tree.get_flush_lock(), SeqNo::MAX).unwrap();
}

/// Returns the compaction parameters for the given free space, with tiny tables.
fn tiny_params(available_bytes: u64) -> LeveledParams {
    let shard_bytes = 0;
    LeveledParams { table_bytes: TINY_TABLE_BYTES, ..LeveledParams::new(shard_bytes, available_bytes) }
}

/// Loads a shard in small flushes. Returns the number of bytes that compactions wrote.
fn compacted_bytes(params: LeveledParams) -> u64 {
    let temp_dir = tempfile::tempdir().unwrap();
    let database = Database::builder(temp_dir.path()).open().unwrap();
    let tree = Tree::open_shard(&database, TEST_SHARD).unwrap();
    let (lsm, mut bytes) = (&tree.keyspace.tree, 0);
    for first in (0..165).step_by(5) {
        write_and_flush(&tree, first..first + 5);
        let first_compacted_id = lsm.next_table_id();
        tree.compact_leveled(params, SeqNo::MAX).unwrap();
        for table in lsm.current_version().iter_tables().filter(|table| table.id() >= first_compacted_id) {
            assert!(
                table.regions.index.is_some() && table.regions.filter_tli.is_some(),
                "a compacted table must have a partitioned index and a partitioned filter"
            );
            bytes += table.metadata.file_size;
        }
    }
    bytes
}

#[test]
fn compaction_writes_less_while_the_disk_has_ample_space() {
    let [low_space, ample] = [AMPLE_SPACE_BYTES - 1, AMPLE_SPACE_BYTES]
        .map(|available_bytes| compacted_bytes(tiny_params(available_bytes)));
    assert!(0 < ample && ample < low_space * 3 / 4, "{ample} bytes with ample space, {low_space} with little");
}

/// Returns the maximum latency of reads from the tree while `work` runs.
fn longest_read(tree: &Tree, work: impl FnOnce() + Send) -> Duration {
    std::thread::scope(|threads| {
        let (work, mut longest) = (threads.spawn(work), Duration::ZERO);
        while !work.is_finished() {
            let started = Instant::now();
            tree.keyspace.tree.get(UNUSED_KEY, SeqNo::MAX).unwrap();
            longest = longest.max(started.elapsed());
            std::thread::sleep(Duration::from_micros(200));
        }
        longest
    })
}

/// Measures the *pause* of each compaction: the longest time for which it blocks a read.
#[test]
#[ignore = "prints measurements"]
fn pauses_of_large_nodes() {
    println!("| node, GB | tables | compactions | median pause | longest pause | pause of a full compaction |");
    for node_bytes in [TERABYTE / 10, TERABYTE, 2 * TERABYTE] {
        let temp_dir = tempfile::tempdir().unwrap();
        let database = Database::builder(temp_dir.path()).open().unwrap();
        let tree = Tree::open_shard(&database, TEST_SHARD).unwrap();
        let (lsm, tables) = (&tree.keyspace.tree, tables_per_shard(node_bytes));
        // Load three quarters of the tables at once. The last quarter arrives one flush at a time, and fills the upper levels.
        let preloaded_tables = tables * 3 / 4;
        write_and_flush(&tree, 0..preloaded_tables * ENTRIES_PER_TABLE);
        lsm.major_compact(TINY_TABLE_BYTES, SeqNo::MAX).unwrap();
        let mut pauses = Vec::new();
        for table in preloaded_tables..tables {
            write_and_flush(&tree, table * ENTRIES_PER_TABLE..(table + 1) * ENTRIES_PER_TABLE);
            loop {
                let version = tree.version();
                let compact = || tree.compact_leveled(tiny_params(u64::MAX), SeqNo::MAX).unwrap();
                let pause = longest_read(&tree, compact);
                // An unchanged version means that the set of tables is the same, so no compaction was due.
                if tree.version() == version {
                    break;
                }
                pauses.push(pause);
            }
        }
        pauses.sort_unstable();
        let (tables, merges) = (lsm.table_count(), pauses.len());
        let full_compaction_pause =
            longest_read(&tree, || lsm.major_compact(TINY_TABLE_BYTES, SeqNo::MAX).unwrap());
        let (gigabytes, median, longest) = (node_bytes / 1_000_000_000, pauses[merges / 2], pauses[merges - 1]);
        println!(
            "| {gigabytes} | {tables} | {merges} | {median:.1?} | {longest:.1?} | {full_compaction_pause:.1?} |"
        );
    }
}
