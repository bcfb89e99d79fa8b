use super::*;
use crate::{Change, Engine, EngineError, FjallEngine, FjallOptions};
use bytes::Bytes;
use std::os::unix::fs::FileExt;

const COMMITS: u32 = 300;

fn open(directory: &Path) -> Result<FjallEngine, EngineError> {
    FjallEngine::open(directory, &FjallOptions::default())
}

fn put(space: Space, key: u32, bytes: usize) -> Change {
    let value = Bytes::from(key.to_be_bytes().repeat(bytes / 4));
    Change::Put { space, key: Bytes::copy_from_slice(&key.to_be_bytes()), value }
}

/// Creates a store with `COMMITS` commits of a few hundred bytes each.
fn store(place: &Path) -> PathBuf {
    let directory = place.join("data");
    let engine = open(&directory).unwrap();
    for number in 0..COMMITS {
        engine.commit(&[put(Space::Data, number, 200), put(Space::Hints, number, 20)]).unwrap();
    }
    directory
}

/// Returns the numbers of the commits in the store, and asserts that none is partial.
fn stored(engine: &FjallEngine) -> Vec<u32> {
    let has = |space, number: &u32| engine.get(space, &number.to_be_bytes()).unwrap().is_some();
    let numbers = (0..=COMMITS).filter(|number| {
        assert_eq!(has(Space::Data, number), has(Space::Hints, number), "half a commit");
        has(Space::Data, number)
    });
    numbers.collect()
}

fn newest(directory: &Path) -> PathBuf {
    directory.join(format!("{}.jnl", journals(directory).unwrap().last().unwrap()))
}

fn damage(directory: &Path) -> String {
    match open(directory).map(|_| ()) {
        Err(EngineError::Damaged(damage)) => damage,
        other => panic!("{other:?}"),
    }
}

/// Returns the path and contents of every file under a directory, except the corruption marker.
fn files(directory: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = paths
        .filter(|path| !path.ends_with("damage"))
        .flat_map(|path| if path.is_dir() { files(&path) } else { vec![(path.clone(), fs::read(&path).unwrap())] })
        .collect();
    files.sort();
    files
}

#[test]
fn corrupt_journal_page_is_reported_without_changing_any_file() {
    let place = tempfile::tempdir().unwrap();
    let directory = store(place.path());
    let journal = newest(&directory);
    let sound = fs::read(&journal).unwrap();
    let used = sound.iter().rposition(|&byte| byte != 0).unwrap() as u64;
    for at in [0, used / 2, used - 4096] {
        for page in [vec![0; 4096], vec![0xa5; 4096], sound[8192..12288].to_vec()] {
            let file = OpenOptions::new().write(true).open(&journal).unwrap();
            file.write_all_at(&page, at).unwrap();
            let before = files(&directory);
            let found = damage(&directory);
            assert!(found.contains(journal.to_str().unwrap()), "{found}");
            assert!(files(&directory) == before, "something was changed");
            fs::write(&journal, &sound).unwrap();
        }
    }
    assert_eq!(stored(&open(&directory).unwrap()).len(), COMMITS as usize);
    assert_eq!(damage::noted(&directory), None);
}

#[test]
fn commit_torn_by_power_failure_is_discarded_entirely() {
    let place = tempfile::tempdir().unwrap();
    let directory = store(place.path());
    let journal = newest(&directory);
    let start = read_journal(File::open(&journal).unwrap(), None).unwrap().sound_bytes;
    let noted = fs::read(directory.join("synced")).unwrap();
    let engine = open(&directory).unwrap();
    engine.commit(&[put(Space::Data, COMMITS, 50_000), put(Space::Hints, COMMITS, 20)]).unwrap();
    drop(engine);
    // A torn commit was never synced, so it was never recorded in this file.
    fs::write(directory.join("synced"), noted).unwrap();
    let whole = fs::read(&journal).unwrap();
    let start = usize::try_from(start).unwrap();
    for end in [start + 1, start + 13, start + 20_000, whole.len() - 1] {
        for (hole, zeros) in
            [(0..0, 0), (0..0, 100_000), (start..start + 4096, 9), (start + 9000..start + 9001, 0)]
        {
            let mut torn = whole[..end].to_vec();
            torn.resize(torn.len() + zeros, 0);
            let hole_end = hole.end.min(torn.len());
            torn[hole.start.min(hole_end)..hole_end].fill(0);
            fs::write(&journal, torn).unwrap();
            let engine = open(&directory).unwrap();
            assert_eq!(stored(&engine), (0..COMMITS).collect::<Vec<_>>(), "{end}, {hole:?}, {zeros}");
        }
    }
    let engine = open(&directory).unwrap();
    engine.commit(&[put(Space::Data, COMMITS, 20), put(Space::Hints, COMMITS, 20)]).unwrap();
    drop(engine);
    assert_eq!(stored(&open(&directory).unwrap()).len(), COMMITS as usize + 1);
}

#[test]
fn missing_or_corrupt_files_are_reported() {
    let place = tempfile::tempdir().unwrap();
    let directory = store(place.path());
    let keyspace = |number: u32, file: &str| directory.join(format!("keyspaces/{number}/{file}"));
    let list = |number| {
        let current = fs::read(keyspace(number, "current")).unwrap();
        keyspace(number, &format!("v{}", u64::from_le_bytes(current[..8].try_into().unwrap())))
    };
    let whole =
        [directory.join("version"), newest(&directory), keyspace(0, "current"), list(0), keyspace(4, "current")];
    let whole =
        whole.into_iter().chain([list(1), keyspace(3, "current"), keyspace(2, ""), directory.join("keyspaces")]);
    for path in whole {
        let aside = place.path().join("aside");
        fs::rename(&path, &aside).unwrap();
        let missing = damage(&directory);
        assert!(missing.contains(path.to_str().unwrap().trim_end_matches('/')), "{missing}");
        if aside.is_file() {
            let mut bytes = fs::read(&aside).unwrap();
            for flipped in [0, bytes.len().min(300) / 2] {
                bytes[flipped] ^= 0x10;
                fs::write(&path, &bytes).unwrap();
                damage(&directory);
            }
            fs::write(&path, "").unwrap();
            damage(&directory);
        }
        fs::rename(&aside, &path).unwrap();
    }
    assert_eq!(stored(&open(&directory).unwrap()).len(), COMMITS as usize);
}

#[test]
fn corrupt_table_fails_reads_and_is_reported_at_later_starts() {
    let place = tempfile::tempdir().unwrap();
    let directory = store(place.path());
    let engine = open(&directory).unwrap();
    assert!(engine.store().flush(engine.store().space(Space::Data)).unwrap());
    drop(engine);
    let tables = directory.join("keyspaces/1/tables");
    let table = fs::read_dir(&tables).unwrap().next().unwrap().unwrap().path();
    let sound = fs::read(&table).unwrap();
    let mut damaged = sound.clone();
    damaged[5000] ^= 1;
    fs::write(&table, damaged).unwrap();
    let engine = open(&directory).unwrap();
    let read: Vec<_> = (0..COMMITS).map(|number| engine.get(Space::Data, &number.to_be_bytes())).collect();
    assert!(read.iter().any(Result::is_err) && read.iter().all(|read| !matches!(read, Ok(None))), "{read:?}");
    assert!(engine.health().is_err());
    drop(engine);
    for _ in 0..2 {
        let found = damage(&directory);
        assert!(found.contains(table.to_str().unwrap()), "{found}");
    }
    fs::write(&table, sound).unwrap();
    assert_eq!(stored(&open(&directory).unwrap()).len(), COMMITS as usize);
    fs::remove_file(&table).unwrap();
    damage(&directory);
}

/// A sealed journal has a minimum length, and none may be missing.
#[test]
fn sealed_journals_are_verified_too() {
    let place = tempfile::tempdir().unwrap();
    let directory = place.path().join("data");
    let engine = open(&directory).unwrap();
    // This hint stays in its memtable, which prevents any journal from being deleted.
    engine.commit(&[put(Space::Hints, 1, 20)]).unwrap();
    // The maintenance thread would flush the hint to delete the journals, so the test stops that thread and flushes only the
    // data.
    let store = engine.store();
    store.lifecycle.close();
    let mut key = 0;
    while journals(&directory).unwrap().len() < 4 {
        engine.commit(&[put(Space::Data, key, 8 << 20)]).unwrap();
        if key % 3 == 2 {
            assert!(store.flush(store.space(Space::Data)).unwrap());
            store.release().unwrap();
        }
        key += 1;
        assert!(key < 100, "no new journal is begun");
    }
    for _ in 0..4 {
        engine.commit(&[put(Space::Meta, 1, 20)]).unwrap();
    }
    drop(engine);
    let numbers = journals(&directory).unwrap();
    assert_eq!(inspect(&directory).unwrap(), None);
    let path = |index: usize| directory.join(format!("{}.jnl", numbers[index]));
    let aside = place.path().join("aside");
    for missing in [0, 1, 2, 3] {
        fs::rename(path(missing), &aside).unwrap();
        assert!(damage(&directory).contains(path(missing).to_str().unwrap()));
        fs::rename(&aside, path(missing)).unwrap();
    }
    let file = OpenOptions::new().read(true).write(true).open(path(1)).unwrap();
    let (mut page, length) = (vec![0; 4096], file.metadata().unwrap().len());
    file.read_exact_at(&mut page, 30 << 20).unwrap();
    file.write_all_at(&[0; 4096], 30 << 20).unwrap();
    assert!(damage(&directory).contains("commits follow"));
    file.write_all_at(&page, 30 << 20).unwrap();
    // Truncate the journal in the middle, with and without trailing zeros.
    fs::copy(path(1), &aside).unwrap();
    for length in [20 << 20, length] {
        file.set_len(20 << 20).unwrap();
        file.set_len(length).unwrap();
        assert!(damage(&directory).contains("there is a newer journal"));
    }
    fs::copy(&aside, path(1)).unwrap();
    let engine = open(&directory).unwrap();
    assert!((0..key).all(|key| engine.get(Space::Data, &key.to_be_bytes()).unwrap().is_some()));
}
