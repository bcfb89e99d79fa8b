//! Tests of space reclamation and of the *split*, which moves all data from one LSM tree, the *unsharded tree*, to 16 trees, the
//! *shards*. The tests measure the actual files on disk.
//!
//! The engine is built on fjall, an LSM library that calls a tree a keyspace and its write-ahead log a journal. The tests call
//! `report_live_data` to tell the engine how much data is live, as a node does. The engine estimates its garbage from such a report,
//! and starts the split. A test that needs an unsharded store calls only `record_live_data`.

use crate::inspection::list_journals;
use crate::layout::{SHARDS, SplitBoundary};
use crate::{
    Engine, EngineError, FjallEngine, FjallOptions, INDEX_PREFIX, Keyspace, LiveData, LiveDataReport, Mutation,
    ScanRange,
};
use bytes::Bytes;
use fjall::AbstractTree;
use std::collections::BTreeMap;
use std::fs;
use std::ops::{ControlFlow, Range, RangeInclusive};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);
/// Values for the `may_split` argument of `Model::new`.
const SHARDED: bool = true;
const UNSHARDED: bool = false;

/// An engine and the data that it must contain.
struct Model {
    engine: FjallEngine,
    data: BTreeMap<Bytes, Bytes>,
    may_split: bool,
    directory: PathBuf,
}

fn hash(number: u64) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&number.to_be_bytes())
}

/// Returns a key that starts with a *token*: an 8-byte hash, whose top bits select the shard.
fn key(number: u64) -> Bytes {
    [hash(number).to_be_bytes(), number.to_be_bytes()].concat().into()
}

/// Returns an incompressible value.
fn random_bytes(seed: u64, bytes: usize) -> Bytes {
    (0..).flat_map(|word| hash(hash(seed) ^ word).to_be_bytes()).take(bytes).collect()
}

fn open(directory: &Path) -> Result<FjallEngine, EngineError> {
    FjallEngine::open(directory, &FjallOptions { write_buffer_bytes: 1 << 20, ..FjallOptions::default() })
}

fn directory_bytes(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let bytes = |entry: fs::DirEntry| {
        entry.metadata().map_or(0, |file| if file.is_dir() { directory_bytes(&entry.path()) } else { file.len() })
    };
    entries.map(bytes).sum()
}

impl Model {
    /// Opens an empty engine. With `may_split`, also waits until it is split.
    fn new(temp_dir: &Path, may_split: bool) -> Self {
        let directory = temp_dir.join("data");
        let model = Self { engine: open(&directory).unwrap(), data: BTreeMap::new(), may_split, directory };
        if may_split {
            model.wait_until("the store is split", Self::is_split);
        }
        model
    }

    fn reopen(self) -> Self {
        drop(self.engine);
        Self { engine: open(&self.directory).unwrap(), ..self }
    }

    fn is_split(&self) -> bool {
        self.engine.store().view().boundary == SplitBoundary::End
    }

    /// Writes keys, or deletes those for which `value` returns `None`.
    fn write(&mut self, numbers: impl IntoIterator<Item = u64>, value: impl Fn(u64) -> Option<Bytes>) {
        let change = |number| match value(number) {
            Some(value) => {
                self.data.insert(key(number), value.clone());
                Mutation::Put { space: Keyspace::Data, key: key(number), value }
            }
            None => {
                self.data.remove(&key(number));
                Mutation::Remove { space: Keyspace::Data, key: key(number) }
            }
        };
        let changes: Vec<Mutation> = numbers.into_iter().map(change).collect();
        changes.chunks(256).for_each(|changes| self.engine.commit(changes).unwrap());
    }

    fn live_data(&self, tokens: RangeInclusive<u64>) -> LiveData {
        let range = ScanRange::tokens(*tokens.start(), *tokens.end());
        let entries = self.data.range::<Bytes, _>(range.bounds().unwrap());
        entries.fold(LiveData::default(), |live, (key, value)| LiveData {
            items: live.items + 1,
            bytes: live.bytes + (key.len() + value.len()) as u64,
        })
    }

    fn report_live_data(&self) {
        let data = |tokens| self.live_data(tokens);
        let report = LiveDataReport { data: &data, hints: LiveData::default(), reserve_bytes: 0 };
        if self.may_split {
            self.engine.report_live_data(&report);
        } else {
            self.engine.record_live_data(&report);
        }
    }

    fn table_bytes(&self) -> u64 {
        directory_bytes(&self.directory.join("keyspaces"))
    }

    /// Polls `condition`, and reports the live data to the engine between polls, as a node does.
    fn wait_until(&self, description: &str, condition: impl Fn(&Self) -> bool) {
        let started = Instant::now();
        while !condition(self) {
            assert!(
                started.elapsed() < TIMEOUT,
                "timed out waiting until {description}: {:?}",
                self.engine.usage()
            );
            self.report_live_data();
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Checks that reads of these keys, and a scan of all keys, match `self.data`.
    fn verify(&self, numbers: Range<u64>) {
        for key in numbers.map(key) {
            assert!(self.engine.get(Keyspace::Data, &key).unwrap().as_ref() == self.data.get(&key), "{key:?}");
        }
        let scanned = self.engine.scan(Keyspace::Data, &ScanRange::everything(), usize::MAX, usize::MAX).unwrap();
        assert!(
            scanned.items.iter().map(|(key, value)| (key, value)).eq(&self.data),
            "the scan does not match the model"
        );
    }
}

#[test]
fn deleted_data_is_reclaimed_and_does_not_reappear() {
    for may_split in [false, true] {
        let temp_dir = tempfile::tempdir().unwrap();
        let mut model = Model::new(temp_dir.path(), may_split);
        model.write(0..6000, |number| Some(random_bytes(number, 4000)));
        model.write((0..6000).filter(|number| number % 4 > 0), |_| None);
        let live_bytes = model.live_data(0..=u64::MAX).bytes;
        model.wait_until("three quarters are freed", |model| model.table_bytes() < live_bytes * 3 / 2);
        let mut model = model.reopen();
        model.verify(0..6000);
        model.write(0..6000, |_| None);
        model.wait_until("all is freed", |model| model.table_bytes() < 1 << 20);
        assert_eq!(model.engine.usage().shards, if may_split { SHARDS as u64 } else { 0 });
        model.reopen().verify(0..6000);
    }
}

#[test]
fn compression_does_not_hide_garbage() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut model = Model::new(temp_dir.path(), SHARDED);
    model.write(0..4000, |number| Some(random_bytes(number, 4000).repeat(4).into()));
    let bytes_before = model.table_bytes();
    model.write((0..4000).filter(|number| number % 3 > 0), |_| None);
    assert!(bytes_before < model.live_data(0..=u64::MAX).bytes, "compression must outweigh the deleted data");
    model.wait_until("the deleted values are freed", |model| model.table_bytes() < bytes_before / 2);
    model.verify(0..4000);
}

#[test]
fn tree_without_garbage_reports_none() {
    for (keys, value_bytes) in [(60_000, 20), (6000, 1000), (300, 20_000)] {
        let temp_dir = tempfile::tempdir().unwrap();
        let mut model = Model::new(temp_dir.path(), UNSHARDED);
        model.write(0..keys, |number| Some(random_bytes(number, value_bytes)));
        let (store, tree) = (model.engine.store(), model.engine.store().tree(Keyspace::Data));
        assert!(store.flush(tree).unwrap());
        model.report_live_data();
        assert_eq!(tree.garbage_bytes(), 0, "values of {value_bytes} bytes");
        assert!(tree.full_compaction_bytes() >= tree.keyspace.disk_space() * 9 / 10);
    }
}

#[test]
fn space_of_removed_index_entries_is_reclaimed() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (model, space) = (Model::new(temp_dir.path(), UNSHARDED), Keyspace::Index);
    let keys = (0..15_000).map(|number| Bytes::from([&[INDEX_PREFIX], &*random_bytes(number, 48)].concat()));
    let record = Mutation::Put { space: Keyspace::Slots, key: vec![0, 1].into(), value: random_bytes(0, 300_000) };
    let puts = keys.clone().map(|key| Mutation::Put { space, key, value: Bytes::new() }).chain([record]).collect();
    let removals: Vec<Mutation> = keys.map(|key| Mutation::Remove { space, key }).collect();
    let (store, tree) = (model.engine.store(), model.engine.store().tree(space));
    for changes in [puts, removals] {
        model.engine.commit(&changes).unwrap();
        assert!(store.flush(tree).unwrap());
    }
    model.wait_until("the entries are freed", |_| tree.keyspace.disk_space() < 400_000);
    assert!(tree.garbage_bytes() < 1000, "the tree would be compacted again");
    assert_eq!(model.engine.get(Keyspace::Slots, &[0, 1]).unwrap(), Some(random_bytes(0, 300_000)));
}

#[test]
fn space_of_delivered_hints_is_reclaimed() {
    let temp_dir = tempfile::tempdir().unwrap();
    let model = Model::new(temp_dir.path(), UNSHARDED);
    for number in 0..100 {
        let put = Mutation::Put { space: Keyspace::Hints, key: key(number), value: random_bytes(number, 100_000) };
        model.engine.commit(&[put]).unwrap();
    }
    let removals: Vec<_> =
        (0..100).map(|number| Mutation::Remove { space: Keyspace::Hints, key: key(number) }).collect();
    model.engine.commit(&removals).unwrap();
    model.wait_until("the hints are freed", |model| model.table_bytes() < 1 << 20);
}

#[test]
fn a_snapshot_survives_the_split_and_holds_its_space_until_it_is_dropped() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut model = Model::new(temp_dir.path(), UNSHARDED);
    model.write(0..3000, |number| Some(random_bytes(number, 4000)));
    let (snapshot, snapshot_data) =
        (model.engine.snapshot(Keyspace::Data, &ScanRange::everything()).unwrap(), model.data.clone());
    model.may_split = true;
    model.wait_until("the store is split", Model::is_split);
    model.write(0..3000, |_| None);
    model.wait_until("garbage is reported", |model| model.engine.usage().garbage_bytes > 0);
    let mut expected = snapshot_data.iter();
    let mut compare = |key: &[u8], value: &[u8]| {
        assert!(expected.next().is_some_and(|entry| (&entry.0[..], &entry.1[..]) == (key, value)));
        ControlFlow::Continue(())
    };
    snapshot.visit(/* after */ None, &mut compare).unwrap();
    assert!(expected.next().is_none() && snapshot.get(&key(7)).unwrap() == Some(random_bytes(7, 4000)));
    drop(snapshot);
    model.wait_until("the space is freed", |model| model.table_bytes() < 5 << 20);
}

#[test]
fn a_snapshot_finds_flushed_keys_whether_or_not_they_have_changed() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut model = Model::new(temp_dir.path(), SHARDED);
    let compact = |model: &Model| {
        for tree in model.engine.store().trees() {
            tree.keyspace.rotate_memtable_and_wait().unwrap();
            tree.keyspace.major_compact().unwrap();
        }
    };
    model.write(0..30, |number| Some(random_bytes(number, 10)));
    compact(&model);
    let (snapshot, expected) =
        (model.engine.snapshot(Keyspace::Data, &ScanRange::everything()).unwrap(), model.data.clone());
    model.write(10..40, |number| (number % 2 == 0).then(|| random_bytes(number, 20)));
    for _ in 0..2 {
        (0..40).map(key).for_each(|key| assert_eq!(snapshot.get(&key).unwrap().as_ref(), expected.get(&key)));
        compact(&model);
    }
}

#[test]
fn a_snapshot_does_not_retain_later_memtables() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut model = Model::new(temp_dir.path(), SHARDED);
    model.write(0..100, |number| Some(random_bytes(number, 4000)));
    let snapshot = model.engine.snapshot(Keyspace::Data, &ScanRange::everything()).unwrap();
    model.write(0..5000, |number| Some(random_bytes(number + 1, 4000)));
    model.wait_until("the flushed memtables are freed", |model| {
        let store = model.engine.store();
        // Makes fjall free the memtables that it no longer needs.
        store.release_obsolete().unwrap();
        let bytes = |tree: &crate::tree::Tree| tree.keyspace.tree.get_version_history_lock().memtable_size_sum();
        store.trees().map(bytes).sum::<u64>() < 8 << 20
    });
    assert_eq!(
        (snapshot.get(&key(7)).unwrap(), snapshot.get(&key(100)).unwrap()),
        (Some(random_bytes(7, 4000)), None)
    );
}

#[test]
fn the_split_preserves_concurrent_writes_and_resumes_after_restarts() {
    const KEYS: u64 = 4000;
    let temp_dir = tempfile::tempdir().unwrap();
    let mut model = Model::new(temp_dir.path(), UNSHARDED);
    model.write(0..KEYS, |number| Some(random_bytes(number, 10_000)));
    model.may_split = true;
    let (mut pass, mut restarts) = (0, 0);
    while !model.is_split() {
        model.report_live_data();
        pass += 1;
        // Overwrite or delete keys only in the lower half of the key numbers. The upper half keeps its large values, so that the
        // split still takes many steps.
        let numbers: Vec<u64> = (0..50).map(|index| hash(pass * 50 + index) % (KEYS / 2)).collect();
        model.write(numbers, |number| {
            (!hash(number + pass).is_multiple_of(3)).then(|| random_bytes(number + pass, 100))
        });
        // Restart once for every four shards that the split has completed.
        if model.engine.store().view().boundary.complete_shards() > 4 * restarts + 1 {
            (model, restarts) = (model.reopen(), restarts + 1);
            model.verify(0..KEYS);
        }
    }
    assert!(restarts > 0);
    model.verify(0..KEYS);
    // fjall's keyspace 1 is the unsharded tree.
    let is_empty = |model: &Model| directory_bytes(&model.directory.join("keyspaces/1/tables")) == 0;
    model.report_live_data();
    model.wait_until("the unsharded tree is empty", is_empty);
    model.reopen().verify(0..KEYS);
}

#[test]
fn reads_never_miss_a_key_that_the_split_is_moving() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut model = Model::new(temp_dir.path(), UNSHARDED);
    model.write(0..2000, |number| Some(random_bytes(number, 10_000)));
    model.may_split = true;
    model.report_live_data();
    while !model.is_split() {
        model.verify(0..2000);
    }
}

#[test]
fn split_does_not_start_if_the_before_split_callback_fails() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut model = Model::new(temp_dir.path(), UNSHARDED);
    model.engine = model.engine.before_split(Box::new(|| Err(std::io::Error::other("refused"))));
    model.may_split = true;
    model.wait_until("the failure is reported", |model| model.engine.health().is_err());
    assert!(model.engine.store().shards.get().is_none());
}

#[test]
fn a_missing_shard_is_reported_as_corruption() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut model = Model::new(temp_dir.path(), SHARDED);
    model.write(0..100, |number| Some(random_bytes(number, 100)));
    // fjall's keyspace 9 is one of the shards.
    let (shard, moved) = (model.directory.join("keyspaces/9"), temp_dir.path().join("aside"));
    drop(model.engine);
    fs::rename(&shard, &moved).unwrap();
    assert!(matches!(open(&model.directory), Err(EngineError::Corrupt(_))));
    fs::rename(&moved, &shard).unwrap();
    model.engine = open(&model.directory).unwrap();
    model.verify(0..100);
    drop(model.engine);
    fs::remove_dir_all(&shard).unwrap();
    // The file `shards` lists the shards that must exist.
    fs::remove_file(model.directory.join("shards")).unwrap();
    assert!(
        matches!(open(&model.directory), Err(EngineError::Corrupt(_))),
        "the missing shard must be detected even without the list of shards"
    );
}

#[test]
fn scans_never_see_part_of_a_commit_while_shards_are_flushed() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (model, is_done) = (Model::new(temp_dir.path(), SHARDED), AtomicBool::new(false));
    let (engine, store) = (&model.engine, model.engine.store());
    std::thread::scope(|threads| {
        threads.spawn(|| {
            for pass in 0..300_u64 {
                let put = |number| Mutation::Put { space: Keyspace::Data, key: key(number), value: key(pass) };
                engine.commit(&(0..64).map(put).collect::<Vec<_>>()).unwrap();
            }
            is_done.store(true, Relaxed);
        });
        threads.spawn(|| {
            let trees = store.shards.get().unwrap().iter().cycle();
            trees.take_while(|_| !is_done.load(Relaxed)).for_each(|tree| _ = store.flush(tree).unwrap());
        });
        while !is_done.load(Relaxed) {
            let snapshot = engine.snapshot(Keyspace::Data, &ScanRange::everything()).unwrap();
            let values: Vec<_> = (0..64).chain([0]).map(|number| snapshot.get(&key(number)).unwrap()).collect();
            assert!(values.iter().all(|value| *value == values[0]), "part of a commit is visible");
        }
    });
}

/// fjall deletes a journal only when each tree's tables contain an entry at least as new as that tree's entries in the journal.
/// If the last writes to a tree were deletions, compaction can drop all such entries, and fjall would then keep the journal.
#[test]
fn journals_are_deleted_even_if_the_last_writes_to_a_tree_were_deletions() {
    for may_split in [false, true] {
        let temp_dir = tempfile::tempdir().unwrap();
        let mut model = Model::new(temp_dir.path(), may_split);
        model.write(0..2000, |number| Some(random_bytes(number, 4000)));
        model.write(0..2000, |_| None);
        model.wait_until("the trees are compacted", |model| model.table_bytes() < 1 << 20);
        let hint = |number| Mutation::Put { space: Keyspace::Hints, key: key(number), value: key(number) };
        model.engine.commit(&[hint(1), Mutation::Remove { space: Keyspace::Hints, key: key(1) }]).unwrap();
        drop(model.engine);
        let options = FjallOptions { journal_bytes_max: 0, ..FjallOptions::default() };
        model.engine = FjallEngine::open(&model.directory, &options).unwrap();
        // Write enough to make fjall start a new journal, so that journal 0 can be deleted.
        let value = Bytes::from(vec![1; 8 << 20]);
        (0..20).for_each(|_| model.write([1], |_| Some(value.clone())));
        model.wait_until(
            "one journal is left",
            |model| matches!(list_journals(&model.directory).unwrap()[..], [newest] if newest > 0),
        );
        // A journal that the engine deleted itself must not be reported as missing.
        model.reopen().verify(0..2000);
    }
}

#[test]
fn overwritten_transaction_records_do_not_reach_a_table() {
    const RECORD_BYTES: usize = 64 << 10;
    let directory = tempfile::tempdir().unwrap();
    let options = FjallOptions { write_buffer_bytes: 64 << 20, ..FjallOptions::default() };
    let engine = FjallEngine::open(&directory.path().join("data"), &options).unwrap();
    let records = engine.store().tree(Keyspace::Slots);
    let put = |number| {
        let (key, value) = (Bytes::from_static(&[0, 1]), random_bytes(number, RECORD_BYTES));
        [Mutation::Put { space: Keyspace::Slots, key, value }]
    };
    (0..=records.flush_bytes / RECORD_BYTES as u64).for_each(|number| engine.commit(&put(number)).unwrap());
    let started = Instant::now();
    while records.keyspace.disk_space() == 0 {
        assert!(started.elapsed() < TIMEOUT, "the records were not flushed");
        std::thread::sleep(Duration::from_millis(1));
    }
    assert!(records.keyspace.disk_space() < records.flush_bytes / 16, "{}", records.keyspace.disk_space());
}
