//! A standby cluster that applies the primary's backups and is then promoted, with rings of real processes.

use crate::backup::{as_guest, connect, everything, fill, guest, guest_with, report, set_all};
use annulus_tests::capacity::eventually;
use annulus_tests::kvc::sibling_binary;
use annulus_tests::promise::{Held, Writers, rounds};
use annulus_tests::ring::{Ring, signal};
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use rand::{Rng, SeedableRng, rngs::StdRng};
use redis::{Commands, Connection, Value, cmd};
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// The operator sets this while clients are blocked.
const ANEW: [(&str, &str); 1] = [("ANNULUS_RESTORE_ANEW", "true")];

/// Interval between backups.
const PAUSE: Duration = Duration::from_millis(180);

/// The process that keeps a standby ring up to date with the backups in a directory.
struct Follower {
    program: Child,
    port: u16,
}

impl Follower {
    fn start(ring: &Ring, from: &str) -> anyhow::Result<Self> {
        Self::start_as(ring, &["restore", "--from", from, "--follow", "--anew"])
    }

    fn start_as(ring: &Ring, words: &[&str]) -> anyhow::Result<Self> {
        let port = ring.resp_port + 9;
        let http = format!("127.0.0.1:{port}");
        let mut command = Command::new(sibling_binary("annulus-node")?);
        Ok(Self { program: as_guest(&mut command, ring, &[words, &["--http", &http]].concat())?.spawn()?, port })
    }

    /// Returns its progress report.
    fn progress(&self) -> anyhow::Result<serde_json::Value> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port))?;
        stream.write_all(b"GET /progress HTTP/1.0\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        let (_, body) = answer.split_once("\r\n\r\n").context("no answer")?;
        Ok(serde_json::from_str(body)?)
    }

    /// Waits until its progress report satisfies `says`.
    fn wait(&self, what: &str, says: impl Fn(&serde_json::Value) -> bool) -> anyhow::Result<serde_json::Value> {
        let until = Instant::now() + Duration::from_secs(60);
        loop {
            let said = self.progress().unwrap_or_default();
            if says(&said) {
                return Ok(said);
            }
            ensure!(Instant::now() < until, "{what}: {said}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Waits until the ring has applied the named backup.
    fn wait_for(&self, url: &str, name: &str) -> anyhow::Result<()> {
        let path = format!("{}/{name}/manifest.json", url.trim_start_matches("file://"));
        let manifest: serde_json::Value = serde_json::from_slice(&std::fs::read(path)?)?;
        self.wait(name, |said| said["upTo"] == manifest["beganAt"]).map(drop)
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.program.kill();
        let _ = self.program.wait();
    }
}

#[test]
fn standby_applies_successive_backups_and_is_promoted() -> anyhow::Result<()> {
    let (mut ring, mut other) =
        (Ring::start(&["--nodes", "3", "--partitions", "64"])?, Ring::start(&["--nodes", "4"])?);
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    let (mut from, mut to) = (connect(&ring, 0)?, connect(&other, 1)?);
    let backup = |name: &str| -> anyhow::Result<()> {
        // Backup times have a resolution of one second.
        std::thread::sleep(Duration::from_secs(1));
        let made = guest(&ring, &["backup", "--to", &url, "--name", name])?;
        ensure!(made.status.success(), "{made:?}");
        Ok(())
    };
    let follower = Follower::start(&other, &url)?;
    follower.wait("it waits for the first one", |said| said["message"].to_string().contains("no complete"))?;
    fill(&mut from)?;
    let _: () = from.rpush("large", (0..5000).collect::<Vec<u64>>())?;
    backup("first")?;
    follower.wait_for(&url, "first")?;
    ensure!(everything(&mut from)? == everything(&mut to)?, "the first one is not there");

    // Change keys of every type, and delete many.
    cmd("DEL").arg((0..200).map(|number| format!("string:{number}")).collect::<Vec<_>>()).exec(&mut from)?;
    set_all(&mut from, (300..320).map(|number| (format!("string:{number}"), b"changed".to_vec())))?;
    let _: () = from.del(&["list:3", "hash:4", "stream:5"])?;
    let _: () = from.set("set:6", "a string now")?;
    let _: () = from.hset("hash:7", "other", "field")?;
    let _: () = from.lset("large", 2500, "changed")?;
    let _: () = from.pexpire("sorted:8", 3_600_000)?;
    cmd("FUNCTION").arg("FLUSH").exec(&mut from)?;
    backup("second")?;
    follower.wait_for(&url, "second")?;
    ensure!(everything(&mut from)? == everything(&mut to)?, "the second one is not there");
    let libraries: Vec<Value> = cmd("FUNCTION").arg("LIST").query(&mut to)?;
    ensure!(libraries.is_empty(), "{libraries:?}");

    // Stop following. The restore that promotes the standby applies the last backup.
    drop(follower);
    let _: () = from.del("string:400")?;
    let _: () = from.set("newest", "x")?;
    backup("third")?;
    let expected = everything(&mut from)?;
    // Client writes may be discarded only with an explicit option, and a mistyped backup name is rejected.
    let refused = guest(&other, &["restore", "--from", &url])?;
    ensure!(refused.status.code() == Some(2), "{refused:?}");
    let refused = guest_with(&other, &["restore", "--from", &format!("{url}/thrid")], &ANEW)?;
    ensure!(refused.status.code() == Some(2) && !folder.path().join("thrid").exists(), "{refused:?}");
    let done = guest_with(&other, &["restore", "--from", &url], &ANEW)?;
    ensure!(done.status.success() && report(&done)?["name"] == "third", "{done:?}");
    ensure!(expected == everything(&mut to)?, "the last one is not there");
    // The old primary is still running, and learns of the promotion.
    let made = guest(&ring, &["backup", "--to", &url])?;
    ensure!(report(&made)?["takenOver"].is_string(), "{made:?}");
    ring.stop()?;
    other.stop()
}

#[test]
fn a_corrupt_manifest_is_reported_and_does_not_stop_the_follower() -> anyhow::Result<()> {
    let flags = ["--nodes", "1", "--replication-factor", "1", "--partitions", "16"];
    let (ring, other, folder) = (Ring::start(&flags)?, Ring::start(&flags)?, tempfile::tempdir()?);
    let url = format!("file://{}", folder.path().display());
    let _: () = connect(&ring, 0)?.set("key", "value")?;
    ensure!(guest(&ring, &["backup", "--to", &url, "--name", "first"])?.status.success());
    std::fs::create_dir(folder.path().join("corrupt"))?;
    std::fs::write(folder.path().join("corrupt/manifest.json"), "{")?;
    let follower = Follower::start(&other, &url)?;
    follower.wait_for(&url, "first")?;
    follower.wait("the report", |said| said["message"].to_string().contains("corrupt/manifest.json"))?;
    ensure!(guest(&ring, &["backup", "--to", &url, "--name", "second"])?.status.success());
    follower.wait_for(&url, "second")?;
    follower.wait("the end of the report", |said| said["phase"] == "Running").map(drop)
}

/// Kubernetes then starts another pod, which reads the Secret again.
#[test]
fn a_follower_exits_with_a_retryable_error_when_its_credentials_are_refused() -> anyhow::Result<()> {
    let flags = ["--nodes", "1", "--replication-factor", "1", "--partitions", "16"];
    let (ring, other, folder) = (Ring::start(&flags)?, Ring::start(&flags)?, tempfile::tempdir()?);
    let url = format!("file://{}", folder.path().display());
    ensure!(guest(&ring, &["backup", "--to", &url, "--name", "first"])?.status.success());
    Follower::start(&other, &url)?.wait_for(&url, "first")?;

    let bucket = TcpListener::bind("127.0.0.1:0")?;
    let endpoint = format!("http://{}", bucket.local_addr()?);
    std::thread::spawn(move || {
        for mut request in bucket.incoming().flatten() {
            let _ = request.read(&mut [0; 8192]);
            let _ = request.write_all(b"HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
        }
    });
    let mut command = Command::new(sibling_binary("annulus-node")?);
    command.envs([("AWS_ENDPOINT", endpoint.as_str()), ("AWS_ALLOW_HTTP", "true")]);
    command.envs([("AWS_ACCESS_KEY_ID", "revoked"), ("AWS_SECRET_ACCESS_KEY", "revoked")]);
    let words = ["restore", "--from", "s3://backups/demo", "--follow", "--anew"];
    let mut follower = Follower { program: as_guest(&mut command, &other, &words)?.spawn()?, port: 0 };
    let ended = eventually(Duration::from_secs(60), || follower.program.try_wait()?.context("it still runs"))?;
    ensure!(ended.code() == Some(1), "it ended with {ended}");
    Ok(())
}

/// Models a restore into an empty cluster that clients already use: its pod is evicted, and the next pod resumes it.
#[test]
fn resumed_restore_preserves_client_writes() -> anyhow::Result<()> {
    const KEYS: u64 = 20_000;
    const TRIES_MAX: usize = 3;
    let mut ring = Ring::start(&["--nodes", "3"])?;
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    set_all(&mut connect(&ring, 0)?, (0..KEYS).map(|number| (format!("key:{number}"), vec![b'x'; 100])))?;
    ensure!(guest(&ring, &["backup", "--to", &url, "--name", "one"])?.status.success());
    // On a busy machine, a restore may finish before it is killed.
    for _ in 0..TRIES_MAX {
        let mut other = Ring::start(&["--nodes", "3"])?;
        let mut to = connect(&other, 0)?;
        let count = |to: &mut Connection| cmd("DBSIZE").query::<u64>(to);
        if interrupt_restore(&other, &url)? == KEYS {
            continue;
        }
        let _: () = to.set("of a client", "x")?;
        ensure!(guest(&other, &["restore", "--from", &url])?.status.success());
        ensure!(to.exists("of a client")? && count(&mut to)? == KEYS + 1);

        // If the ring becomes a standby after an interrupted restore, with clients blocked, it reports its recovery point.
        cmd("FLUSHALL").exec(&mut to)?;
        if interrupt_restore(&other, &format!("{url}/one"))? == KEYS {
            continue;
        }
        Follower::start(&other, &url)?.wait_for(&url, "one")?;
        ensure!(count(&mut to)? == KEYS);
        ring.stop()?;
        return other.stop();
    }
    anyhow::bail!("in each of {TRIES_MAX} tries, a restore was complete before it was interrupted")
}

/// Kills a restore as soon as it has written keys. Returns the number of keys in the ring.
fn interrupt_restore(ring: &Ring, from: &str) -> anyhow::Result<u64> {
    let mut restore = Follower::start_as(ring, &["restore", "--from", from])?;
    let until = Instant::now() + Duration::from_secs(60);
    while restore.progress().unwrap_or_default()["keys"].as_u64() <= Some(0) {
        if let Some(ended) = restore.program.try_wait()? {
            ensure!(ended.success(), "the restore ended with {ended}");
            break;
        }
        ensure!(Instant::now() < until, "the restore tells of no keys: {:?}", restore.progress());
        std::thread::sleep(Duration::from_millis(10));
    }
    drop(restore);
    let keys = cmd("DBSIZE").query(&mut connect(ring, 0)?)?;
    ensure!(keys > 0, "the restore has written no keys");
    Ok(keys)
}

/// The pod that promoted the standby is killed before it reports that, and the next pod must preserve the clients' writes since
/// then.
#[test]
fn planned_switchover_is_idempotent() -> anyhow::Result<()> {
    let (mut ring, mut other) = (Ring::start(&["--nodes", "3"])?, Ring::start(&["--nodes", "3"])?);
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    let _: () = connect(&ring, 0)?.set("key", "value")?;
    ensure!(guest(&ring, &["backup", "--to", &url, "--name", "last"])?.status.success());
    Follower::start(&other, &url)?.wait_for(&url, "last")?;
    let mut to = connect(&other, 0)?;
    for written in 1..=2 {
        let done = guest_with(&other, &["restore", "--from", &format!("{url}/last")], &ANEW)?;
        ensure!(done.status.success(), "{done:?}");
        ensure!(to.incr::<_, _, u64>("of a client", 1)? == written);
    }
    ring.stop()?;
    other.stop()
}

/// Writes a value of a random type, or nothing, to each of a fixed set of keys. Many values are the same in each call.
fn write_anything(client: &mut Connection, random: &mut StdRng) -> anyhow::Result<()> {
    const KEYS: usize = 1500;
    const EXPIRES_AT_MS: u64 = 4_000_000_000_000;
    let mut pipe = redis::pipe();
    for key in 0..KEYS {
        let key = format!("any:{key}");
        let few: Vec<u8> = (0..random.random_range(1..4)).collect();
        // Large collections have several pages, of which one to three differ between calls.
        let many: Vec<u32> = (0..random.random_range(0..3)).chain(10..1500).collect();
        match random.random_range(0..60) {
            0..20 => continue,
            20..35 => pipe.set(&key, few),
            35..38 => pipe.rpush(&key, &few),
            38..41 => pipe.sadd(&key, &few),
            41..44 => pipe.hset_multiple(&key, &few.iter().map(|one| (one, "x")).collect::<Vec<_>>()),
            44..47 => pipe.zadd_multiple(&key, &few.iter().map(|one| (one, one)).collect::<Vec<_>>()),
            47..50 => pipe.cmd("XADD").arg(&key).arg(&["7-7", "field"]).arg(few),
            50 => pipe.rpush(&key, many),
            51 => pipe.sadd(&key, many),
            52 => pipe.hset_multiple(&key, &many.iter().map(|one| (one, "x")).collect::<Vec<_>>()),
            53 => pipe.zadd_multiple(&key, &many.iter().map(|one| (one, one)).collect::<Vec<_>>()),
            _ => pipe.set(&key, few).cmd("PEXPIREAT").arg(&key).arg(EXPIRES_AT_MS),
        };
        if pipe.len() > 100 {
            std::mem::take(&mut pipe).exec(client)?;
        }
    }
    Ok(pipe.exec(client)?)
}

/// Killed restores leave the standby in an arbitrary state, from which any backup must apply correctly. `FOLLOW_SEED` replays a
/// run.
#[test]
fn standby_matches_any_backup_after_interrupted_restores() -> anyhow::Result<()> {
    const BACKUPS: usize = 4;
    const INTERRUPTIONS: usize = 6;
    let seed = std::env::var("FOLLOW_SEED").map_or_else(|_| Ok(rand::random()), |seed| seed.parse())?;
    println!("FOLLOW_SEED={seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let (mut ring, mut other) = (Ring::start(&["--nodes", "3"])?, Ring::start(&["--nodes", "3"])?);
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    let (mut from, mut to) = (connect(&ring, 0)?, connect(&other, 0)?);
    let mut expected = Vec::new();
    for number in 0..BACKUPS {
        cmd("FLUSHALL").exec(&mut from)?;
        write_anything(&mut from, &mut random)?;
        ensure!(guest(&ring, &["backup", "--to", &url, "--name", &number.to_string()])?.status.success());
        expected.push(everything(&mut from)?);
    }
    let mut last = 0;
    for _ in 0..INTERRUPTIONS {
        last = random.random_range(0..BACKUPS);
        let follower = Follower::start(&other, &format!("{url}/{last}"))?;
        std::thread::sleep(Duration::from_millis(random.random_range(100..2000)));
        drop(follower);
    }
    last = (last + random.random_range(0..BACKUPS)) % BACKUPS;
    let done = guest_with(&other, &["restore", "--from", &format!("{url}/{last}")], &ANEW)?;
    ensure!(done.status.success(), "{done:?}");
    let (found, expected) = (everything(&mut to)?, &expected[last]);
    let differs = |key: &&String| found.get(*key) != expected.get(*key);
    let different: Vec<&String> = found.keys().chain(expected.keys()).filter(differs).collect();
    ensure!(different.is_empty(), "after backup {last}, {} keys differ: {:?}", different.len(), different.first());
    ring.stop()?;
    other.stop()
}

/// For each case: the command that writes a key, those that move it, and the one that reads it. A backup reads the hash tag 10
/// first, and 40 and 44 last.
const MOVES: [(&str, &[&str], &str); 8] = [
    (
        "RPUSH {40}a 1 2 3 4 5",
        &["LMOVE {40}a {10}a LEFT LEFT", "BLMOVE {40}a {10}a LEFT LEFT 0"],
        "LRANGE {40}a 0 -1",
    ),
    ("RPUSH {40}b 1 2", &["RPOPLPUSH {40}b {10}b", "RPOPLPUSH {40}b {10}b"], "LRANGE {40}b 0 -1"),
    ("SADD {44}c 1 2 3", &["SMOVE {44}c {10}c 2"], "SMISMEMBER {44}c 1 2 3"),
    ("SET {44}d x PXAT 4000000000000", &["RENAME {44}d {10}d"], "PEXPIRETIME {44}d"),
    ("HSET {44}e a 1", &["RENAMENX {44}e {40}e", "RENAME {40}e {10}e"], "HGETALL {44}e"),
    ("RPUSH {44}f 1 2", &["LMOVE {44}f {10}f LEFT LEFT", "RENAME {44}f {10}f2"], "LRANGE {44}f 0 -1"),
    ("RPUSH {44}long first", &["LMOVE {44}long {10}long RIGHT LEFT"], "LRANGE {44}long 0 -1"),
    ("RPUSH {40}long first", &["RENAME {40}long {10}long2"], "LRANGE {40}long 0 -1"),
];
/// Number of items that circulate through the lists with the hash tags in `TAGS`.
const ITEMS: u32 = 60;
const TAGS: [u32; 6] = [48, 14, 53, 12, 18, 57];

fn say(client: &mut Connection, line: &str) -> anyhow::Result<Value> {
    let words: Vec<&str> = line.split(' ').collect();
    Ok(cmd(words[0]).arg(&words[1..]).query(client)?)
}

fn read_moved(client: &mut Connection) -> anyhow::Result<Vec<Value>> {
    MOVES.iter().map(|(_, _, read)| say(client, read)).collect()
}

/// Moves items from each list to the next while `goes_on` returns true.
fn go_round(mut client: Connection, goes_on: impl Fn() -> bool) -> anyhow::Result<()> {
    for pair in TAGS.iter().zip(TAGS.iter().cycle().skip(1)).cycle().take_while(|_| goes_on()) {
        say(&mut client, &format!("LMOVE {{{}}}round {{{}}}round LEFT RIGHT", pair.0, pair.1))?;
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

/// Checks that all moved data is present.
fn check_moved(client: &mut Connection, before: &[Value]) -> anyhow::Result<()> {
    for ((found, before), (_, moves, _)) in read_moved(client)?.iter().zip(before).zip(MOVES) {
        ensure!(found == before, "after {moves:?}: {:.200}", format!("{found:?}"));
    }
    let beside: Vec<String> = client.keys("annulus-moved:*:{40}again")?;
    ensure!(beside.len() == 1 && client.get::<_, String>(&beside[0])? == "old", "{beside:?}");
    ensure!(client.get::<_, String>("{40}again")? == "new");
    let mut items = BTreeSet::new();
    for tag in TAGS {
        items.extend(client.lrange::<_, Vec<u32>>(format!("{{{tag}}}round"), 0, -1)?);
    }
    ensure!(items == (0..ITEMS).collect(), "only these went round: {items:?}");
    Ok(())
}

/// Returns the number of keys that a node stores, including internal keys.
fn stored_keys(ring: &Ring) -> anyhow::Result<u64> {
    ring.status()?["nodes"][0]["keys"].as_u64().context("it does not say how many keys it has")
}

#[test]
fn backup_contains_data_moved_between_hash_slots_while_it_runs() -> anyhow::Result<()> {
    const KEYS: u64 = 2000;
    // At higher data levels, a backup is a consistent cut: see `atomic.rs`.
    let flags = ["--nodes", "3", "--partitions", "64", "--data-level", "4"];
    let (mut ring, mut other) = (Ring::start(&flags)?, Ring::start(&flags)?);
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    let (mut from, mut to) = (connect(&ring, 0)?, connect(&other, 0)?);
    set_all(&mut from, (0..KEYS).map(|number| (format!("key:{number}"), vec![b'x'; 1000])))?;
    MOVES.iter().try_for_each(|(write, ..)| say(&mut from, write).map(drop))?;
    for key in ["{40}long", "{44}long"] {
        let _: () = from.rpush(key, (0..5000).collect::<Vec<u32>>())?;
        let _: () = from.rpush(key, vec![b'x'; 200_000])?;
    }
    let _: () = from.set("{40}again", "old")?;
    let _: () = from.rpush("{48}round", (0..ITEMS).collect::<Vec<_>>())?;
    let before = read_moved(&mut from)?;

    let mut backup = Follower::start_as(&ring, &["backup", "--to", &url, "--name", "one", "--limit", "500000"])?;
    let (pid, has_ended) = (i32::try_from(backup.program.id())?, AtomicBool::new(false));
    let mut hold_up_and_move = || {
        let said = backup.wait("the first hash slots", |said| said["keys"].as_u64() > Some(KEYS / 8))?;
        signal(pid, Signal::SIGSTOP)?;
        ensure!(said["keys"].as_u64() < Some(KEYS / 2), "it is too far: {said}");
        for line in MOVES
            .iter()
            .flat_map(|(_, moves, _)| *moves)
            .chain(&["RENAME {40}again {10}again", "SET {40}again new"])
        {
            say(&mut from, line)?;
        }
        // Wait for the nodes' cleanup, which must not delete the moved data that they retain for the backup.
        std::thread::sleep(Duration::from_secs(18));
        signal(pid, Signal::SIGCONT)?;
        ensure!(backup.program.wait()?.success(), "the backup has failed");
        Ok(())
    };
    std::thread::scope(|scope| {
        let worker = scope.spawn(|| go_round(connect(&ring, 1)?, || !has_ended.load(SeqCst)));
        let made = hold_up_and_move();
        has_ended.store(true, SeqCst);
        made.and(worker.join().map_err(|_| anyhow::anyhow!("the worker panicked"))?)
    })?;
    Follower::start(&other, &url)?.wait_for(&url, "one")?;
    check_moved(&mut to, &before)?;

    // The next backup must not contain the data at its old location, even if the nodes still retain it.
    ensure!(guest(&ring, &["backup", "--to", &url, "--name", "two"])?.status.success());
    let done = guest_with(&other, &["restore", "--from", &format!("{url}/two")], &ANEW)?;
    ensure!(done.status.success() && everything(&mut from)? == everything(&mut to)?, "{done:?}");
    // The count includes the pages of collections.
    let until = Instant::now() + Duration::from_secs(90);
    while stored_keys(&ring)? > stored_keys(&other)? + 20 {
        ensure!(Instant::now() < until, "{} keys instead of {}", stored_keys(&ring)?, stored_keys(&other)?);
        std::thread::sleep(Duration::from_millis(500));
    }

    cmd("FLUSHALL").exec(&mut from)?;
    ensure!(guest(&ring, &["restore", "--from", &format!("{url}/one")])?.status.success());
    check_moved(&mut from, &before)?;
    ring.stop()?;
    other.stop()
}

/// Takes backups until the region is lost, and simulates another cluster that writes backups to the same directory.
fn back_up(ring: &Ring, folder: &Path, is_followed: &AtomicBool, is_gone: &AtomicBool) -> anyhow::Result<()> {
    let url = format!("file://{}", folder.display());
    for number in 1.. {
        let mut command = Command::new(sibling_binary("annulus-node")?);
        let name = format!("backup-{number}");
        let words = ["backup", "--to", &url, "--keep", "2", "--name", &name];
        let mut program = as_guest(&mut command, ring, &words)?.stderr(Stdio::null()).spawn()?;
        let ended = loop {
            if is_gone.load(SeqCst) {
                program.kill()?;
                program.wait()?;
                return Ok(());
            }
            match program.try_wait()? {
                Some(ended) => break ended,
                None => std::thread::sleep(Duration::from_millis(5)),
            }
        };
        ensure!(ended.success() || is_gone.load(SeqCst), "the backup ended with {ended}");
        std::thread::sleep(PAUSE);
        if !is_followed.load(SeqCst) {
            continue;
        }
        if !folder.join("foreign").exists() {
            // The foreign backup keeps its old data, but always appears to be the newest.
            let (from, to) = (folder.join(&name), folder.join("foreign"));
            ensure!(Command::new("cp").arg("-r").args([&from, &to]).status()?.success());
        }
        let path = folder.join("foreign/manifest.json");
        let mut manifest: serde_json::Value = serde_json::from_slice(&std::fs::read(&path)?)?;
        let now: serde_json::Value =
            serde_json::from_slice(&std::fs::read(folder.join(&name).join("manifest.json"))?)?;
        for id in ["cluster", "data"] {
            manifest[id] = "00000000-0000-0000-0000-000000000007".into();
        }
        manifest["beganAt"] = now["finishedAt"].clone();
        std::fs::write(folder.join("new"), serde_json::to_vec(&manifest)?)?;
        std::fs::rename(folder.join("new"), path)?;
    }
    Ok(())
}

/// Returns the start time of the primary's newest complete backup.
fn newest_backup(folder: &Path) -> anyhow::Result<String> {
    let mut newest = String::new();
    for backup in std::fs::read_dir(folder)?.flatten().filter(|backup| backup.file_name() != "foreign") {
        let Ok(manifest) = std::fs::read(backup.path().join("manifest.json")) else { continue };
        let manifest: serde_json::Value = serde_json::from_slice(&manifest)?;
        newest = newest.max(manifest["beganAt"].as_str().context("no time")?.to_owned());
    }
    Ok(newest)
}

/// Converts a time in a report to milliseconds since 1970.
fn ms_of(time: &serde_json::Value) -> anyhow::Result<u64> {
    let output = Command::new("date").args(["+%s", "-d", time.as_str().context("no time")?]).output()?;
    Ok(String::from_utf8(output.stdout)?.trim().parse::<u64>()? * 1000)
}

/// The primary's region is lost at a random moment under load. `FOLLOW_ROUNDS` sets the number of rounds.
#[test]
fn promoted_standby_has_all_writes_acknowledged_before_its_recovery_point() -> anyhow::Result<()> {
    (1..=rounds()?).try_for_each(lose_a_region)
}

fn lose_a_region(round: u32) -> anyhow::Result<()> {
    let (ring, mut other) =
        (Ring::start(&["--nodes", "3", "--partitions", "64"])?, Ring::start(&["--nodes", "3"])?);
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    let pids = (0..3).map(|node| ring.pid_of(node)).collect::<Result<Vec<_>, _>>()?;
    let (follower, is_gone) = (Follower::start(&other, &url)?, AtomicBool::new(false));
    let is_followed = AtomicBool::new(false);
    let writers = Writers::start(&[0, 1, 2].map(|node| ring.address(node)))?;
    let (told, written) = std::thread::scope(|scope| {
        let backups = scope.spawn(|| back_up(&ring, folder.path(), &is_followed, &is_gone));
        let told = follower.wait("the first backup", |said| said["upTo"].is_string());
        is_followed.store(true, SeqCst);
        // Make sure that each round has a backup of another cluster.
        while !folder.path().join("foreign").exists() && !backups.is_finished() {
            std::thread::sleep(PAUSE);
        }
        std::thread::sleep(Duration::from_millis(rand::random_range(0..20_000)));
        is_gone.store(true, SeqCst);
        for pid in std::iter::once(i32::try_from(ring.supervisor.id())?).chain(pids) {
            signal(pid, Signal::SIGKILL)?;
        }
        let written = writers.end()?;
        backups.join().map_err(|_| anyhow::anyhow!("the backups panicked"))??;
        told?;
        anyhow::Ok((follower.progress()?, written))
    })?;
    drop(follower);

    let done = guest_with(&other, &["restore", "--from", &url], &ANEW)?;
    ensure!(done.status.success(), "{done:?}");
    let (told_ms, up_to_ms) = (ms_of(&told["upTo"])?, ms_of(&report(&done)?["upTo"])?);
    ensure!(up_to_ms >= told_ms, "it has gone back from {told_ms} to {up_to_ms}");
    let newest = newest_backup(folder.path())?;
    ensure!(report(&done)?["upTo"] == newest.as_str(), "{newest} is complete, and {done:?}");
    println!("round {round}: {:.0} changes a second; taken over with all before {newest}", written.rate);
    written.check(&Held::read(&mut connect(&other, 0)?)?, up_to_ms)?;
    ensure!(
        std::fs::read_dir(folder.path())?
            .flatten()
            .any(|file| file.file_name().to_string_lossy().starts_with("taken-over-"))
    );
    other.stop()
}
