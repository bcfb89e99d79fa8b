//! Models large nodes with tiny tables. This works because the cost of choosing and installing a compaction depends on the number
//! of tables.

use super::*;
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::xxh3_64;

const TERABYTE: u64 = 1_000_000_000_000;
const TINY_TABLE_BYTES: u64 = 16 << 10;
/// Approximate number of entries in a tiny table.
const ENTRIES_PER_TABLE: u64 = 32;

fn tables_per_shard(node_bytes: u64) -> u64 {
    let shard_bytes = node_bytes / SHARDS as u64;
    shard_bytes / table_bytes(shard_bytes)
}

#[test]
fn shards_of_a_terabyte_node_stay_within_the_table_limit() {
    assert!((1..=1000).all(|thousandths| tables_per_shard(TERABYTE / 1000 * thousandths) <= TABLES_MAX));
}

/// Writes random keys with incompressible values, and flushes them.
fn flush(tree: &Tree, numbers: std::ops::Range<u64>) {
    for number in numbers {
        let word = |word: u64| xxh3_64(&(number << 8 | word).to_be_bytes()).to_be_bytes();
        tree.keyspace.insert(word(0), (1..64).flat_map(word).collect::<Vec<u8>>()).unwrap();
    }
    tree.keyspace.tree.rotate_memtable();
    tree.keyspace.tree.flush(&tree.keyspace.tree.get_flush_lock(), SeqNo::MAX).unwrap();
}

/// Returns the compaction parameters for the given free space, with tiny tables.
fn tiny_params(available_bytes: u64) -> LeveledParams {
    LeveledParams { table_bytes: TINY_TABLE_BYTES, ..LeveledParams::new(0, available_bytes) }
}

/// Loads a shard in small flushes. Returns the number of bytes that compactions wrote.
fn compacted_bytes(params: LeveledParams) -> u64 {
    let temp_dir = tempfile::tempdir().unwrap();
    let database = Database::builder(temp_dir.path()).open().unwrap();
    let tree = Tree::open_shard(&database, 0).unwrap();
    let (lsm, mut bytes) = (&tree.keyspace.tree, 0);
    for first in (0..165).step_by(5) {
        flush(&tree, first..first + 5);
        let first_table = lsm.next_table_id();
        tree.compact_leveled(params, SeqNo::MAX).unwrap();
        for table in lsm.current_version().iter_tables().filter(|table| table.id() >= first_table) {
            assert!(table.regions.index.is_some() && table.regions.filter_tli.is_some(), "not partitioned");
            bytes += table.metadata.file_size;
        }
    }
    bytes
}

#[test]
fn compaction_writes_less_while_the_disk_has_ample_space() {
    let [low_space, ample] =
        [(4 << 30) - 1, 4 << 30].map(|available_bytes| compacted_bytes(tiny_params(available_bytes)));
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

#[test]
#[ignore = "prints measurements"]
fn pauses_of_large_nodes() {
    println!("| node, GB | tables | merges | median pause | longest | full compaction |");
    for node_bytes in [TERABYTE / 10, TERABYTE, 2 * TERABYTE] {
        let temp_dir = tempfile::tempdir().unwrap();
        let database = Database::builder(temp_dir.path()).open().unwrap();
        let tree = Tree::open_shard(&database, 0).unwrap();
        let (lsm, tables) = (&tree.keyspace.tree, tables_per_shard(node_bytes));
        // The last quarter arrives in flushes, and fills the upper levels.
        let first = tables * 3 / 4;
        flush(&tree, 0..first * ENTRIES_PER_TABLE);
        lsm.major_compact(TINY_TABLE_BYTES, SeqNo::MAX).unwrap();
        let mut pauses = Vec::new();
        for table in first..tables {
            flush(&tree, table * ENTRIES_PER_TABLE..(table + 1) * ENTRIES_PER_TABLE);
            loop {
                let version = tree.version();
                let compact = || tree.compact_leveled(tiny_params(u64::MAX), SeqNo::MAX).unwrap();
                let pause = longest_read(&tree, compact);
                if tree.version() == version {
                    break;
                }
                pauses.push(pause);
            }
        }
        pauses.sort_unstable();
        let (tables, merges) = (lsm.table_count(), pauses.len());
        let full = longest_read(&tree, || lsm.major_compact(TINY_TABLE_BYTES, SeqNo::MAX).unwrap());
        let (gigabytes, median, longest) = (node_bytes / 1_000_000_000, pauses[merges / 2], pauses[merges - 1]);
        println!("| {gigabytes} | {tables} | {merges} | {median:.1?} | {longest:.1?} | {full:.1?} |");
    }
}
