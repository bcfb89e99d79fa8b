//! The storage of a node on a real disk: crashes, full disks, two processes on one directory.
//!
//! The crash tests kill a child process, in which `WRITERS` tasks, the *writers*, each commit writes with consecutive sequence
//! numbers. The child also prints an *actor ID*: a number for version vectors that a node must never issue twice.
#![allow(clippy::unwrap_used, clippy::cast_possible_truncation, reason = "tests may panic")]

use annulus_node::config::Limits;
use annulus_replication::storage::{
    ActorIds, Committer, DataDirectory, DirectoryError, Engine, EngineError, FjallEngine, FjallOptions, Keyspace,
    MemoryEngine, Mutation, ScanRange, StorageError,
};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::ops::ControlFlow;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

const WRITERS: u64 = 8;
const KEYS_PER_WRITER: u64 = 300;
const DIRECTORY_VARIABLE: &str = "ANNULUS_TEST_STORAGE_DIRECTORY";
/// The environment variable that gives the child process the first sequence number of each writer.
const FIRST_NUMBERS_VARIABLE: &str = "ANNULUS_TEST_STORAGE_FIRST";

/// Returns options with a small memtable, so that one second of writing causes many flushes and compactions.
fn options() -> FjallOptions {
    FjallOptions { write_buffer_bytes: 2 << 20, journal_bytes_max: 64 << 20, ..FjallOptions::default() }
}

/// A no-op `on_committed` callback for a `Committer`, which commits queued writes in batches.
fn ignore_commits(_: &[Mutation], _: &Result<(), StorageError>) {}

fn key(writer: u64, number: u64) -> Bytes {
    let token = (number % KEYS_PER_WRITER).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    Bytes::from([token.to_be_bytes(), writer.to_be_bytes()].concat())
}

/// Returns the value for a sequence number, or `None` if that write is a deletion.
fn value(number: u64) -> Option<Bytes> {
    let mut value = number.to_be_bytes().to_vec();
    value.resize(100 + usize::try_from(number % 1900).unwrap(), number as u8);
    (!number.is_multiple_of(7)).then(|| Bytes::from(value))
}

/// Returns a writer's changes for a sequence number: two changes that must be committed atomically.
fn changes(writer: u64, number: u64) -> [Mutation; 2] {
    let key = key(writer, number);
    [Keyspace::Data, Keyspace::Hints].map(|space| match value(number) {
        Some(value) => Mutation::Put { space, key: key.clone(), value },
        None => Mutation::Remove { space, key: key.clone() },
    })
}

/// Not a test, but the process that other tests start and kill. It prints a line for each durable write.
#[test]
#[ignore = "run by other tests as a child process"]
fn writer_process() {
    let Ok(directory) = std::env::var(DIRECTORY_VARIABLE) else { return };
    let first = std::env::var(FIRST_NUMBERS_VARIABLE).unwrap();
    let first: Vec<u64> = first.split(',').map(|number| number.parse().unwrap()).collect();
    let directory = DataDirectory::open(Path::new(&directory)).unwrap();
    let engine: Arc<dyn Engine> = Arc::new(FjallEngine::open(&directory.data(), &options()).unwrap());
    // The IDs must differ even if the clock repeats itself or goes back.
    let now_ms = u64::from(std::process::id() % 3) * 1000;
    let actor_ids = ActorIds::open(engine.clone(), now_ms).unwrap();
    println!("actor-id {}", actor_ids.next());
    let committer = Committer::start(engine, &Limits::default(), ignore_commits).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let write = |writer: u64, first: u64| {
            let committer = committer.clone();
            tokio::spawn(async move {
                for number in first..=u64::MAX {
                    let changes = changes(writer, number);
                    let bytes = changes.iter().map(Mutation::len_bytes).sum();
                    let reservation = committer.reserve(bytes).await.unwrap();
                    committer.submit(changes, reservation).await.unwrap();
                    println!("ack {writer} {number}");
                }
            })
        };
        let writers: Vec<_> = (0..WRITERS).zip(first).map(|(writer, first)| write(writer, first)).collect();
        for writer in writers {
            writer.await.unwrap();
        }
    });
}

/// A child process that is killed when this is dropped.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn start_writer_process(directory: &Path, first_numbers: &[u64]) -> (ChildGuard, impl Iterator<Item = String>) {
    let first_numbers: Vec<String> = first_numbers.iter().map(u64::to_string).collect();
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "storage::writer_process", "--ignored", "--nocapture"])
        .env(DIRECTORY_VARIABLE, directory)
        .env(FIRST_NUMBERS_VARIABLE, first_numbers.join(","))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
    (ChildGuard(child), lines)
}

/// The output of the writer processes so far.
#[derive(Default)]
struct WriterOutput {
    /// The last acknowledged sequence number of each writer.
    acked: Vec<u64>,
    actor_ids: Vec<u64>,
    /// The total number of acknowledged writes.
    ack_count: u64,
}

/// Runs the writer process for `run_time`, kills it with SIGKILL, and records its output. Returns the number of acknowledged writes.
fn kill_after(directory: &Path, run_time: Duration, output: &mut WriterOutput) -> u64 {
    let first_numbers: Vec<u64> = output.acked.iter().map(|acked| acked + 1).collect();
    let (child, lines) = start_writer_process(directory, &first_numbers);
    let killer = std::thread::spawn(move || {
        std::thread::sleep(run_time);
        drop(child);
    });
    let ack_count_before = output.ack_count;
    for line in lines {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["ack", writer, number] => {
                let acked = &mut output.acked[writer.parse::<usize>().unwrap()];
                *acked = number.parse().unwrap();
                output.ack_count += 1;
            }
            [.., "actor-id", id] => output.actor_ids.push(id.parse().unwrap()),
            _ => {}
        }
    }
    killer.join().unwrap();
    output.ack_count - ack_count_before
}

/// Checks that all acknowledged writes are stored.
fn verify(directory: &Path, acked: &[u64]) {
    let directory = DataDirectory::open(directory).unwrap();
    let engine = FjallEngine::open(&directory.data(), &options()).unwrap();
    for (writer, &acked) in (0..).zip(acked) {
        let mut expected: BTreeMap<Bytes, u64> = BTreeMap::new();
        for number in (acked + 1).saturating_sub(KEYS_PER_WRITER).max(1)..=acked {
            expected.insert(key(writer, number), number);
        }
        // The write after the last acknowledged one may have been submitted, and may have been stored.
        let uncertain = key(writer, acked + 1);
        let stored = engine.get(Keyspace::Data, &uncertain).unwrap();
        assert_eq!(
            stored,
            engine.get(Keyspace::Hints, &uncertain).unwrap(),
            "only one of two atomic changes was stored"
        );
        if stored == value(acked + 1) {
            expected.remove(&uncertain);
        }
        for (key, number) in expected {
            for space in [Keyspace::Data, Keyspace::Hints] {
                let stored = engine.get(space, &key).unwrap();
                assert!(stored == value(number), "writer {writer} lost write {number} (last ack: {acked})");
            }
        }
    }
    // After a kill, the engine must still accept writes.
    let started = Instant::now();
    let probe = Mutation::Put { space: Keyspace::Meta, key: Bytes::from_static(b"probe"), value: Bytes::new() };
    engine.commit(&[probe]).unwrap();
    assert!(started.elapsed() < Duration::from_secs(20), "a commit was stuck after a kill");
}

#[test]
fn acknowledged_writes_survive_kills() {
    let cycles: u64 = std::env::var("ANNULUS_CRASH_CYCLES").map_or(8, |cycles| cycles.parse().unwrap());
    let directory = tempfile::tempdir().unwrap();
    let mut output = WriterOutput { acked: vec![0; usize::try_from(WRITERS).unwrap()], ..WriterOutput::default() };
    for cycle in 0..cycles {
        // Some kills happen while the engine is still opening, or has just started to write.
        let run_time = Duration::from_millis(match cycle % 4 {
            0 => 1500,
            1 => 20 + cycle * 37 % 200,
            2 => 400,
            _ => 900,
        });
        let acks = kill_after(directory.path(), run_time, &mut output);
        println!("cycle {cycle}: {acks} acknowledged in {run_time:?}");
        verify(directory.path(), &output.acked);
    }
    assert!(
        output.acked.iter().all(|&acked| acked > cycles),
        "too few writes were acknowledged: {:?}",
        output.acked
    );
    let distinct: BTreeSet<u64> = output.actor_ids.iter().copied().collect();
    assert_eq!(distinct.len(), output.actor_ids.len(), "an actor ID was issued twice");
}

#[test]
fn directory_opens_after_a_kill_during_the_first_start() {
    for run_time in (0..60).step_by(5).map(Duration::from_millis) {
        let directory = tempfile::tempdir().unwrap();
        let mut output =
            WriterOutput { acked: vec![0; usize::try_from(WRITERS).unwrap()], ..WriterOutput::default() };
        kill_after(directory.path(), run_time, &mut output);
        verify(directory.path(), &output.acked);
    }
}

#[test]
fn two_processes_cannot_open_the_same_directory() {
    let directory = tempfile::tempdir().unwrap();
    let first_numbers = [1; 8];
    let (child, mut lines) = start_writer_process(directory.path(), &first_numbers);
    assert!(lines.any(|line| line.starts_with("ack")), "the writer exited");
    let refused = DataDirectory::open(directory.path()).unwrap_err();
    assert!(matches!(refused, DirectoryError::InUse(_)), "{refused}");
    drop(child);
    DataDirectory::open(directory.path()).unwrap();
}

#[test]
fn scans_return_a_range_in_order_page_by_page() {
    let directory = tempfile::tempdir().unwrap();
    let engine = FjallEngine::open(directory.path(), &options()).unwrap();
    let key = |token: u64, name: &str| Bytes::from([&token.to_be_bytes(), name.as_bytes()].concat());
    let tokens = [0, 1, 2, u64::MAX - 1, u64::MAX];
    let names = ["", "a", "b\u{ff}", "\u{10ffff}"];
    for token in tokens {
        let value = Bytes::from(vec![token as u8; 5000]);
        let put =
            |name: &&str| Mutation::Put { space: Keyspace::Data, key: key(token, name), value: value.clone() };
        engine.commit(&names.iter().map(put).collect::<Vec<_>>()).unwrap();
    }
    let scan_all = |first, last, items_max, bytes_max| {
        let mut range = ScanRange::tokens(first, last);
        let mut keys = Vec::new();
        loop {
            let page = engine.scan(Keyspace::Data, &range, items_max, bytes_max).unwrap();
            assert!(page.items.len() <= items_max.max(1));
            range.after = page.items.last().map(|(key, _)| key.clone());
            keys.extend(page.items.into_iter().map(|(key, _)| key));
            if !page.more {
                return keys;
            }
        }
    };
    for (first, last) in [(0, u64::MAX), (0, 0), (1, 2), (2, u64::MAX - 1), (u64::MAX, u64::MAX), (3, 9)] {
        let inside = tokens.iter().filter(|token| (first..=last).contains(*token));
        let expected: Vec<_> = inside.flat_map(|&token| names.map(|name| key(token, name))).collect();
        for (items_max, bytes_max) in [(100, usize::MAX), (3, usize::MAX), (1, 1), (0, 0), (100, 6000)] {
            assert_eq!(scan_all(first, last, items_max, bytes_max), expected, "{first}..={last} by {items_max}");
        }
    }
    let (items_max, bytes_max) = (10, 10);
    let inverted = ScanRange { until: Some(Bytes::from_static(b"a")), ..ScanRange::prefix(b"b") };
    assert!(engine.scan(Keyspace::Data, &inverted, items_max, bytes_max).unwrap().items.is_empty());
    let exhausted = ScanRange { after: Some(key(9, "")), ..ScanRange::tokens(0, 2) };
    assert!(engine.scan(Keyspace::Data, &exhausted, items_max, bytes_max).unwrap().items.is_empty());
    assert_eq!(ScanRange::prefix(&[1, 255, 255]).until.unwrap().as_ref(), [2]);
    assert_eq!(ScanRange::prefix(&[255, 255]).until, None);
}

#[test]
fn empty_or_oversized_key_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let engine = FjallEngine::open(directory.path(), &options()).unwrap();
    for (bytes, is_accepted) in [(0, false), (1, true), (65_535, true), (65_536, false)] {
        let key = Bytes::from(vec![1; bytes]);
        let put = Mutation::Put { space: Keyspace::Data, key: key.clone(), value: Bytes::from_static(b"v") };
        assert_eq!(engine.commit(&[put]).is_ok(), is_accepted, "{bytes} bytes");
        if is_accepted {
            assert_eq!(engine.get(Keyspace::Data, &key).unwrap().unwrap(), "v");
        }
    }
}

#[test]
fn read_of_an_oversized_key_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let fjall = FjallEngine::open(directory.path(), &options()).unwrap();
    let (long, error) = (Bytes::from(vec![1; 65_536]), Some(EngineError::KeyLength { bytes: 65_536 }));
    let ranges = [
        ScanRange { first: long.clone(), ..ScanRange::everything() },
        ScanRange { until: Some(long.clone()), ..ScanRange::everything() },
        ScanRange { after: Some(long.clone()), ..ScanRange::everything() },
    ];
    for engine in [&fjall as &dyn Engine, &MemoryEngine::new()] {
        // Store a key first, because the engine does not search an empty tree.
        engine.commit(&[Mutation::Put { space: Keyspace::Data, key: key(1, 1), value: Bytes::new() }]).unwrap();
        assert_eq!(engine.get(Keyspace::Data, &long).err(), error);
        for range in &ranges {
            assert_eq!(engine.scan(Keyspace::Data, range, 1, 1).err(), error);
            assert_eq!(engine.visit(Keyspace::Data, range, &mut |_, _| ControlFlow::Continue(())).err(), error);
            assert_eq!(engine.snapshot(Keyspace::Data, range).err(), error);
        }
        let snapshot = engine.snapshot(Keyspace::Data, &ScanRange::everything()).unwrap();
        assert_eq!(snapshot.get(&long).err(), error);
        assert_eq!(snapshot.visit(Some(&long), &mut |_, _| ControlFlow::Continue(())).err(), error);
    }
}

/// A tmpfs mount that is unmounted when this is dropped.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn mount(bytes: u64) -> Result<Self, String> {
        let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "none"])
            .arg(directory.path())
            .output()
            .map_err(|error| error.to_string())?;
        if mount.status.success() {
            Ok(Self(directory))
        } else {
            Err(String::from_utf8_lossy(&mount.stderr).into())
        }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.0.path()).status();
    }
}

/// Returns 10,000 incompressible bytes (xorshift).
fn noise(number: u64) -> Bytes {
    let mut state = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_be_bytes()
    };
    std::iter::repeat_with(next).take(1250).flatten().collect()
}

async fn write_noise(committer: &Committer, number: u64) -> Result<(), StorageError> {
    let key = Bytes::copy_from_slice(&number.to_be_bytes());
    let reservation = committer.reserve(10_000).await?;
    committer.submit([Mutation::Put { space: Keyspace::Data, key, value: noise(number) }], reservation).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, to mount a file system: make unit-system"]
async fn full_disk_stays_readable_across_restarts_and_accepts_writes_once_freed() {
    let disk = SmallDisk::mount(256 << 20).unwrap();
    let (ballast, data) = (disk.0.path().join("ballast"), disk.0.path().join("data"));
    std::fs::write(&ballast, vec![1; 48 << 20]).unwrap();
    let open = || {
        let engine = Arc::new(FjallEngine::open(&data, &options()).unwrap());
        let limits = Limits { disk_reserve_bytes: 32 << 20, ..Limits::default() };
        (engine.clone(), Committer::start(engine, &limits, ignore_commits).unwrap())
    };
    let (engine, committer) = open();
    let mut stored = 0;
    let refused = loop {
        match write_noise(&committer, stored).await {
            Ok(()) => stored += 1,
            Err(error) => break error,
        }
        assert!(stored < 26_000, "more was stored than fits on the disk");
    };
    println!("{stored} values of 10,000 bytes stored, then: {refused}");
    assert!(matches!(refused, StorageError::DiskFull { .. }), "{refused}");
    // Client writes leave `disk_reserve_bytes` free. Flushes and compactions can use that space, so the engine does not fail.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(!committer.is_broken());
    let has_all_values = |engine: &FjallEngine| {
        (0..stored).all(|number| engine.get(Keyspace::Data, &number.to_be_bytes()).unwrap() == Some(noise(number)))
    };
    assert!(has_all_values(&engine));
    committer.close().await;
    drop((engine, committer));
    // Another process fills the rest of the disk.
    let rest = disk.0.path().join("rest");
    let mut file = std::fs::File::create(&rest).unwrap();
    while file.write_all(&[1; 4096]).is_ok() {}
    for _ in 0..3 {
        let (engine, committer) = open();
        // A starting node reserves actor IDs, which is a write. It must succeed on a full disk.
        let now_ms = 7;
        ActorIds::open(engine.clone(), now_ms).unwrap();
        assert!(has_all_values(&engine));
        let refused = write_noise(&committer, 0).await;
        assert!(matches!(refused, Err(StorageError::DiskFull { .. })), "{refused:?}");
        committer.close().await;
    }
    let (engine, committer) = open();
    drop(file);
    std::fs::remove_file(&rest).unwrap();
    std::fs::remove_file(&ballast).unwrap();
    // Without free space, the engine was opened read-only. Once space is available, `is_broken` becomes true, which means that the
    // engine must be reopened.
    while !committer.is_broken() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    committer.close().await;
    drop((engine, committer));
    let (engine, committer) = open();
    write_noise(&committer, 0).await.unwrap();
    assert!(has_all_values(&engine));
    committer.close().await;
}
