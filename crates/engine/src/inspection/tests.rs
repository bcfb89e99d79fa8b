//! Tests that opening a store reports corrupt or missing files, and discards a last commit that a power failure interrupted.
//!
//! The engine is fjall, an LSM tree. Its *journals* are write-ahead logs, and all but the newest are *sealed*. Its *tables* are
//! sorted files on disk, and its *keyspaces* are column families.

use super::*;
use crate::{Engine, EngineError, FjallEngine, FjallOptions, Mutation};
use bytes::Bytes;
use std::os::unix::fs::FileExt;

const COMMITS: u32 = 300;
/// The file in which the engine records that it has detected corruption.
const CORRUPTION_MARKER: &str = "damage";
/// The file in which the engine records its last synced commit.
const SYNC_RECORD: &str = "synced";

fn open(directory: &Path) -> Result<FjallEngine, EngineError> {
    FjallEngine::open(directory, &FjallOptions::default())
}

fn put(space: Keyspace, key: u32, value_bytes: usize) -> Mutation {
    let value = Bytes::from(key.to_be_bytes().repeat(value_bytes / 4));
    Mutation::Put { space, key: Bytes::copy_from_slice(&key.to_be_bytes()), value }
}

/// Creates a store with `COMMITS` commits of a few hundred bytes each. Each commit writes its number as a key to two
/// keyspaces. Returns the store's directory.
fn create_store(temp_dir: &Path) -> PathBuf {
    let directory = temp_dir.join("data");
    let engine = open(&directory).unwrap();
    for number in 0..COMMITS {
        engine.commit(&[put(Keyspace::Data, number, 200), put(Keyspace::Hints, number, 20)]).unwrap();
    }
    directory
}

/// Returns the numbers of the commits in the store, and asserts that none is partial.
fn stored_commits(engine: &FjallEngine) -> Vec<u32> {
    let has = |space, number: &u32| engine.get(space, &number.to_be_bytes()).unwrap().is_some();
    let numbers = (0..=COMMITS).filter(|number| {
        assert_eq!(has(Keyspace::Data, number), has(Keyspace::Hints, number), "a commit is partial");
        has(Keyspace::Data, number)
    });
    numbers.collect()
}

fn newest_journal(directory: &Path) -> PathBuf {
    directory.join(format!("{}.jnl", list_journals(directory).unwrap().last().unwrap()))
}

/// Asserts that opening the store fails because of corruption, and returns the description of the corruption.
fn expect_corruption(directory: &Path) -> String {
    match open(directory).map(|_| ()) {
        Err(EngineError::Corrupt(description)) => description,
        other => panic!("{other:?}"),
    }
}

/// Returns the path and contents of every file under a directory, except the corruption marker.
fn files(directory: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = paths
        .filter(|path| !path.ends_with(CORRUPTION_MARKER))
        .flat_map(|path| if path.is_dir() { files(&path) } else { vec![(path.clone(), fs::read(&path).unwrap())] })
        .collect();
    files.sort();
    files
}

#[test]
fn corrupt_journal_page_is_reported_without_changing_any_file() {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = create_store(temp_dir.path());
    let journal = newest_journal(&directory);
    let original = fs::read(&journal).unwrap();
    let used_bytes = original.iter().rposition(|&byte| byte != 0).unwrap() as u64;
    for offset in [0, used_bytes / 2, used_bytes - 4096] {
        // Zeros, garbage, and a page from elsewhere in the journal.
        for page in [vec![0; 4096], vec![0xa5; 4096], original[8192..12288].to_vec()] {
            let file = OpenOptions::new().write(true).open(&journal).unwrap();
            file.write_all_at(&page, offset).unwrap();
            let before = files(&directory);
            let description = expect_corruption(&directory);
            assert!(description.contains(journal.to_str().unwrap()), "{description}");
            assert!(files(&directory) == before, "a file was changed");
            fs::write(&journal, &original).unwrap();
        }
    }
    assert_eq!(stored_commits(&open(&directory).unwrap()).len(), COMMITS as usize);
    assert_eq!(corruption::read_marker(&directory), None);
}

#[test]
fn commit_torn_by_power_failure_is_discarded_entirely() {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = create_store(temp_dir.path());
    let journal = newest_journal(&directory);
    let previous_seqno = None;
    // The offset at which the next commit, which this test tears, will start.
    let start = read_journal(File::open(&journal).unwrap(), previous_seqno).unwrap().valid_bytes;
    let sync_record = fs::read(directory.join(SYNC_RECORD)).unwrap();
    let engine = open(&directory).unwrap();
    engine.commit(&[put(Keyspace::Data, COMMITS, 50_000), put(Keyspace::Hints, COMMITS, 20)]).unwrap();
    drop(engine);
    // Restore the earlier sync record, because a commit that is really torn was never synced.
    fs::write(directory.join(SYNC_RECORD), sync_record).unwrap();
    let whole = fs::read(&journal).unwrap();
    let start = usize::try_from(start).unwrap();
    // Cut the journal at `end`, append some zeros, and overwrite the range `hole` with zeros.
    for end in [start + 1, start + 13, start + 20_000, whole.len() - 1] {
        for (hole, appended_zeros) in
            [(0..0, 0), (0..0, 100_000), (start..start + 4096, 9), (start + 9000..start + 9001, 0)]
        {
            let mut torn = whole[..end].to_vec();
            torn.resize(torn.len() + appended_zeros, 0);
            let hole_end = hole.end.min(torn.len());
            torn[hole.start.min(hole_end)..hole_end].fill(0);
            fs::write(&journal, torn).unwrap();
            let engine = open(&directory).unwrap();
            assert_eq!(
                stored_commits(&engine),
                (0..COMMITS).collect::<Vec<_>>(),
                "cut at {end}, hole at {hole:?}, {appended_zeros} zeros appended"
            );
        }
    }
    let engine = open(&directory).unwrap();
    engine.commit(&[put(Keyspace::Data, COMMITS, 20), put(Keyspace::Hints, COMMITS, 20)]).unwrap();
    drop(engine);
    assert_eq!(stored_commits(&open(&directory).unwrap()).len(), COMMITS as usize + 1);
}

#[test]
fn missing_or_corrupt_files_are_reported() {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = create_store(temp_dir.path());
    // Keyspace 0 is internal to fjall, and 1 to 4 are the variants of `Keyspace`. The file `current` starts with the version number
    // of the keyspace's manifest.
    let keyspace_path = |number: u32, file: &str| directory.join(format!("keyspaces/{number}/{file}"));
    let manifest_path = |number| {
        let current = fs::read(keyspace_path(number, "current")).unwrap();
        keyspace_path(number, &format!("v{}", u64::from_le_bytes(current[..8].try_into().unwrap())))
    };
    let required = [
        directory.join("version"),
        newest_journal(&directory),
        keyspace_path(0, "current"),
        manifest_path(0),
        keyspace_path(4, "current"),
    ];
    let required = required.into_iter().chain([
        manifest_path(1),
        keyspace_path(3, "current"),
        keyspace_path(2, ""),
        directory.join("keyspaces"),
    ]);
    for path in required {
        let moved = temp_dir.path().join("aside");
        fs::rename(&path, &moved).unwrap();
        let description = expect_corruption(&directory);
        assert!(description.contains(path.to_str().unwrap().trim_end_matches('/')), "{description}");
        if moved.is_file() {
            let mut bytes = fs::read(&moved).unwrap();
            for flipped in [0, bytes.len().min(300) / 2] {
                bytes[flipped] ^= 0x10;
                fs::write(&path, &bytes).unwrap();
                expect_corruption(&directory);
            }
            fs::write(&path, "").unwrap();
            expect_corruption(&directory);
        }
        fs::rename(&moved, &path).unwrap();
    }
    assert_eq!(stored_commits(&open(&directory).unwrap()).len(), COMMITS as usize);
}

#[test]
fn corrupt_table_fails_reads_and_is_reported_at_later_starts() {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = create_store(temp_dir.path());
    let engine = open(&directory).unwrap();
    assert!(engine.store().flush(engine.store().tree(Keyspace::Data)).unwrap());
    drop(engine);
    // Keyspace 1 is `Keyspace::Data`.
    let tables = directory.join("keyspaces/1/tables");
    let table = fs::read_dir(&tables).unwrap().next().unwrap().unwrap().path();
    let original = fs::read(&table).unwrap();
    let mut corrupt = original.clone();
    corrupt[5000] ^= 1;
    fs::write(&table, corrupt).unwrap();
    let engine = open(&directory).unwrap();
    let reads: Vec<_> = (0..COMMITS).map(|number| engine.get(Keyspace::Data, &number.to_be_bytes())).collect();
    // Reads may fail, but must not report a key as missing.
    assert!(reads.iter().any(Result::is_err) && reads.iter().all(|read| !matches!(read, Ok(None))), "{reads:?}");
    assert!(engine.health().is_err());
    drop(engine);
    for _ in 0..2 {
        let description = expect_corruption(&directory);
        assert!(description.contains(table.to_str().unwrap()), "{description}");
    }
    fs::write(&table, original).unwrap();
    assert_eq!(stored_commits(&open(&directory).unwrap()).len(), COMMITS as usize);
    fs::remove_file(&table).unwrap();
    expect_corruption(&directory);
}

/// Opening must fail if a sealed journal is missing, has an unreadable page, or is shorter than the size at which fjall seals it.
#[test]
fn sealed_journals_are_verified_too() {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = temp_dir.path().join("data");
    let engine = open(&directory).unwrap();
    // This hint stays in its memtable, which prevents any journal from being deleted.
    engine.commit(&[put(Keyspace::Hints, 1, 20)]).unwrap();
    // Stop the background threads. If they ran, they would flush the hint, and the journals could then be deleted.
    let store = engine.store();
    store.lifecycle.close();
    let mut key = 0;
    while list_journals(&directory).unwrap().len() < 4 {
        engine.commit(&[put(Keyspace::Data, key, 8 << 20)]).unwrap();
        if key % 3 == 2 {
            assert!(store.flush(store.tree(Keyspace::Data)).unwrap());
            // This makes fjall start a new journal if the current one is full.
            store.release_obsolete().unwrap();
        }
        key += 1;
        assert!(key < 100, "no new journal was started");
    }
    for _ in 0..4 {
        engine.commit(&[put(Keyspace::Meta, 1, 20)]).unwrap();
    }
    drop(engine);
    let numbers = list_journals(&directory).unwrap();
    assert_eq!(inspect(&directory).unwrap(), None, "no commit should be torn");
    let journal_path = |index: usize| directory.join(format!("{}.jnl", numbers[index]));
    let moved = temp_dir.path().join("aside");
    for missing in [0, 1, 2, 3] {
        fs::rename(journal_path(missing), &moved).unwrap();
        assert!(expect_corruption(&directory).contains(journal_path(missing).to_str().unwrap()));
        fs::rename(&moved, journal_path(missing)).unwrap();
    }
    let file = OpenOptions::new().read(true).write(true).open(journal_path(1)).unwrap();
    let (mut page, length) = (vec![0; 4096], file.metadata().unwrap().len());
    file.read_exact_at(&mut page, 30 << 20).unwrap();
    file.write_all_at(&[0; 4096], 30 << 20).unwrap();
    assert!(expect_corruption(&directory).contains("commits follow"));
    file.write_all_at(&page, 30 << 20).unwrap();
    // Truncate the journal in the middle, with and without trailing zeros.
    fs::copy(journal_path(1), &moved).unwrap();
    for final_length in [20 << 20, length] {
        file.set_len(20 << 20).unwrap();
        file.set_len(final_length).unwrap();
        assert!(expect_corruption(&directory).contains("there is a newer journal"));
    }
    fs::copy(&moved, journal_path(1)).unwrap();
    let engine = open(&directory).unwrap();
    assert!((0..key).all(|key| engine.get(Keyspace::Data, &key.to_be_bytes()).unwrap().is_some()));
}
