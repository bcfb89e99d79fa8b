//! `annulus-node backup` and `restore`, between rings of real processes and of different sizes.

use annulus_tests::kvc::sibling_binary;
use annulus_tests::ring::{Ring, signal, supervise};
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use redis::{Commands, Connection, Value, cmd};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

const HOUR_MS: u64 = 3_600_000;
/// Number of commands per pipeline.
const AT_ONCE: usize = 200;

/// A library of functions.
const LIBRARY: &str = "#!lua name=words\nredis.register_function('word', function() return 'from the backup' end)";

/// A key pair from `age-keygen`.
const PUBLIC_KEY: &str = "age1h8n3eelznecas4sh0x4nmgv5q852vk2lmgz73g9pw8alpftdp3psmlhxcn";
const SECRET_KEY: &str = "AGE-SECRET-KEY-1CQF4HJFEK4LAJ44G22TQTPCMF3GS0QLZ025K9G2NFEJWET82W4SSG5MS85";

pub(crate) fn connect(ring: &Ring, node: u16) -> anyhow::Result<Connection> {
    Ok(redis::Client::open(format!("redis://{}/", ring.address(node)))?.get_connection()?)
}

/// Runs an `annulus-node` subcommand as a guest of a ring.
pub(crate) fn guest(ring: &Ring, words: &[&str]) -> anyhow::Result<Output> {
    guest_with(ring, words, &[])
}

/// Runs an `annulus-node` subcommand as a guest of a ring, with additional environment variables.
pub(crate) fn guest_with(ring: &Ring, words: &[&str], variables: &[(&str, &str)]) -> anyhow::Result<Output> {
    run(Command::new(sibling_binary("annulus-node")?).envs(variables.iter().copied()), ring, words)
}

/// Runs a subcommand through `command`, which is either `annulus-node` or a wrapper whose last argument is its path.
fn run(command: &mut Command, ring: &Ring, words: &[&str]) -> anyhow::Result<Output> {
    let output = as_guest(command, ring, words)?.output()?;
    println!("{words:?}: {} {}", output.status, String::from_utf8_lossy(&output.stderr));
    Ok(output)
}

/// Adds a subcommand and the flags for connecting to a ring to `command`, without starting it.
pub(crate) fn as_guest<'a>(
    command: &'a mut Command,
    ring: &Ring,
    words: &[&str],
) -> anyhow::Result<&'a mut Command> {
    let settings: serde_json::Value =
        serde_json::from_slice(&std::fs::read(ring.dir.path().join("settings.json"))?)?;
    let cluster = settings["cluster"].as_str().context("no cluster")?;
    let command = command
        .args(words)
        .args(["--cluster", cluster, "--wait", "60", "--peer-tls"])
        .arg(ring.dir.path().join("tls"))
        .args(
            (0..2)
                .flat_map(|node| [String::from("--node"), format!("127.0.0.1:{}", ring.resp_port + 2000 + node)]),
        );
    Ok(command)
}

/// Parses the JSON report in the last line of a subcommand's log.
pub(crate) fn report(output: &Output) -> anyhow::Result<serde_json::Value> {
    let log = String::from_utf8_lossy(&output.stderr);
    Ok(serde_json::from_str(log.lines().last().context("it said nothing")?)?)
}

/// Writes strings in pipelines, because sequential writes would each wait for a disk sync.
pub(crate) fn set_all(
    connection: &mut Connection,
    items: impl Iterator<Item = (String, Vec<u8>)>,
) -> anyhow::Result<()> {
    let items: Vec<_> = items.collect();
    for items in items.chunks(AT_ONCE) {
        let mut pipe = redis::pipe();
        for (key, value) in items {
            pipe.set(key, value);
        }
        pipe.exec(connection)?;
    }
    Ok(())
}

/// Writes keys of every type, including some in another database and some that expire.
pub(crate) fn fill(connection: &mut Connection) -> anyhow::Result<()> {
    set_all(connection, (0..500).map(|number| (format!("string:{number}"), vec![b'x'; number])))?;
    let mut pipe = redis::pipe();
    for number in 0..20 {
        pipe.rpush(format!("list:{number}"), (0..=number).collect::<Vec<u64>>());
        pipe.sadd(format!("set:{number}"), (0..=number).collect::<Vec<u64>>());
        pipe.hset(format!("hash:{number}"), "field", number);
        pipe.zadd(format!("sorted:{number}"), "member", number);
        pipe.incr(format!("counter:{number}"), number);
        pipe.cmd("XADD").arg(format!("stream:{number}")).arg(&["*", "field"]).arg(number);
    }
    pipe.exec(connection)?;
    cmd("XGROUP").arg(&["CREATE", "stream:7", "workers", "0"]).exec(connection)?;
    let _: Value =
        cmd("XREADGROUP").arg(&["GROUP", "workers", "me", "STREAMS", "stream:7", ">"]).query(connection)?;
    let _: () = connection.pexpire("string:7", i64::try_from(HOUR_MS)?)?;
    let _: () = connection.pexpire("list:7", i64::try_from(HOUR_MS)?)?;
    let _: () = connection.del("string:8")?;
    cmd("SELECT").arg(3).exec(connection)?;
    let _: () = connection.set("elsewhere", "{tag}")?;
    cmd("SELECT").arg(0).exec(connection)?;
    cmd("FUNCTION").arg(&["LOAD", "REPLACE", LIBRARY]).exec(connection)?;
    Ok(())
}

/// Returns all keys, with their `DUMP` output and expiry time.
pub(crate) fn everything(connection: &mut Connection) -> anyhow::Result<BTreeMap<String, (Vec<u8>, i64)>> {
    let mut all = BTreeMap::new();
    for database in [0, 3] {
        cmd("SELECT").arg(database).exec(connection)?;
        let keys: Vec<String> = connection.keys("*")?;
        for keys in keys.chunks(AT_ONCE) {
            let mut pipe = redis::pipe();
            for key in keys {
                pipe.cmd("DUMP").arg(key).cmd("PEXPIRETIME").arg(key);
            }
            let found: Vec<Value> = pipe.query(connection)?;
            for (key, found) in keys.iter().zip(found.chunks(2)) {
                let value = redis::from_redis_value_ref(&found[0])?;
                all.insert(format!("{database} {key}"), (value, redis::from_redis_value_ref(&found[1])?));
            }
        }
    }
    cmd("SELECT").arg(0).exec(connection)?;
    Ok(all)
}

/// Corrupts the largest file of a backup, and returns its name.
fn flip_a_bit(folder: &Path) -> anyhow::Result<String> {
    let files = std::fs::read_dir(folder)?.collect::<Result<Vec<_>, _>>()?;
    let size = |file: &std::fs::DirEntry| file.metadata().map_or(0, |metadata| metadata.len());
    let largest = files.iter().max_by_key(|file| size(file)).context("no files")?.path();
    let mut bytes = std::fs::read(&largest)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&largest, bytes)?;
    Ok(largest.file_name().context("no name")?.to_string_lossy().into_owned())
}

#[test]
fn a_backup_is_restored_into_a_ring_of_another_size() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--nodes", "3", "--partitions", "64"])?;
    let mut other = Ring::start(&["--nodes", "4", "--partitions", "256"])?;
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    let (mut from, mut to) = (connect(&ring, 0)?, connect(&other, 1)?);
    fill(&mut from)?;
    let before = everything(&mut from)?;
    ensure!(before.len() == 500 - 1 + 6 * 20 + 1, "{}", before.len());

    let made = guest(&ring, &["backup", "--to", &url, "--name", "first"])?;
    ensure!(made.status.success() && report(&made)?["keys"] == before.len(), "{made:?}");
    ensure!(
        guest(&ring, &["backup", "--to", &url, "--name", "first"])?.status.code() == Some(2),
        "the name is taken"
    );

    let latest = format!("{url}/latest");
    let restored = guest(&other, &["restore", "--from", &latest])?;
    ensure!(restored.status.success() && report(&restored)?["keys"] == before.len(), "{restored:?}");
    let after = everything(&mut to)?;
    for (key, value) in &before {
        ensure!(after.get(key) == Some(value), "{key}: {:?} instead of {value:?}", after.get(key));
    }
    ensure!(after.len() == before.len(), "there are more keys than before");
    let word = |to: &mut Connection| cmd("FCALL").arg("word").arg(0).query::<String>(to);
    ensure!(word(&mut to)? == "from the backup");

    // Repeating the restore does nothing. A different restore is rejected unless it selects keys.
    let _: () = to.set("string:9", "newer")?;
    ensure!(guest(&other, &["restore", "--from", &latest])?.status.success());
    ensure!(to.get::<_, String>("string:9")? == "newer");
    let first = format!("{url}/first");
    ensure!(guest(&other, &["restore", "--from", &first])?.status.code() == Some(2));
    let _: () = to.set("string:10", "newer")?;
    cmd("FUNCTION").arg(&["LOAD", "REPLACE", &LIBRARY.replace("from the backup", "newer")]).exec(&mut to)?;
    ensure!(guest(&other, &["restore", "--from", &first, "--keys", "string:9"])?.status.success());
    ensure!(word(&mut to)? == "newer", "a library is no key that was chosen");
    ensure!(to.get::<_, String>("string:9")? == "xxxxxxxxx" && to.get::<_, String>("string:10")? == "newer");

    // Retention deletes the older backup once the newer one exists, and a restore names a corrupt file. A restarted ring counts
    // as the same cluster.
    ring.stop()?;
    ring.supervisor = supervise(ring.dir.path(), ring.resp_port, &[], &[])?;
    ensure!(guest(&ring, &["backup", "--to", &url, "--name", "second", "--keep", "1"])?.status.success());
    ensure!(!folder.path().join("first").exists() && folder.path().join("second/manifest.json").exists());
    let damaged = flip_a_bit(&folder.path().join("second"))?;
    let found = guest(&other, &["restore", "--from", &url, "--keys", "*"])?;
    let why = report(&found)?["message"].as_str().context("no message")?.to_owned();
    ensure!(found.status.code() == Some(2) && why.contains(&damaged), "{why}");
    ring.stop()?;
    other.stop()
}

/// The backup contains each existing key exactly once, and can be restored only with the secret key.
#[test]
fn backup_is_complete_despite_node_crash_and_scale_out() -> anyhow::Result<()> {
    const KEYS: u64 = 4000;
    let mut ring = Ring::start(&["--nodes", "3", "--partitions", "64"])?;
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    let mut client = connect(&ring, 0)?;
    let value = |number: u64| number.to_string().repeat(500);
    set_all(&mut client, (0..KEYS).map(|number| (number.to_string(), value(number).into_bytes())))?;
    let words = ["backup", "--to", &url, "--limit", "800000"];
    let made = std::thread::scope(|scope| {
        let backup = scope.spawn(|| guest_with(&ring, &words, &[("ANNULUS_BACKUP_RECIPIENT", PUBLIC_KEY)]));
        std::thread::sleep(Duration::from_secs(1));
        signal(ring.pid_of(2)?, Signal::SIGKILL)?;
        ring.scale(5)?;
        ensure!(!backup.is_finished(), "the backup has met none of it");
        backup.join().map_err(|_| anyhow::anyhow!("the backup panicked"))?
    })?;
    ensure!(made.status.success() && report(&made)?["keys"] == KEYS, "{made:?}");

    cmd("FLUSHALL").exec(&mut client)?;
    let refused = guest(&ring, &["restore", "--from", &url])?;
    let why = report(&refused)?["message"].as_str().context("no message")?.to_owned();
    ensure!(refused.status.code() == Some(2) && why.contains(PUBLIC_KEY), "{why}");
    let restored = guest_with(&ring, &["restore", "--from", &url], &[("ANNULUS_BACKUP_IDENTITY", SECRET_KEY)])?;
    ensure!(restored.status.success(), "{restored:?}");
    let numbers: Vec<u64> = (0..KEYS).collect();
    for numbers in numbers.chunks(AT_ONCE) {
        let found: Vec<Option<String>> = client.mget(numbers)?;
        for (&number, found) in numbers.iter().zip(found) {
            ensure!(found == Some(value(number)), "{number} is lost");
        }
    }
    ring.stop()
}

/// Writes incompressible values.
fn fill_with_noise(connection: &mut Connection, keys: u64) -> anyhow::Result<()> {
    let item = |number| {
        let noise = std::iter::successors(Some(number + 1), |last: &u64| {
            Some(last.wrapping_mul(0x5851_F42D_4C95_7F2D) ^ last >> 29)
        });
        (format!("noise:{number}"), noise.skip(3).take(500).flat_map(u64::to_le_bytes).collect())
    };
    set_all(connection, (0..keys).map(item))
}

/// The failed restore has loaded part of the corrupt backup. No client was admitted, so that data can be discarded.
#[test]
fn a_restore_that_failed_begins_anew_from_another_backup() -> anyhow::Result<()> {
    const KEYS: u64 = 2000;
    let (mut ring, mut other) = (Ring::start(&["--nodes", "3"])?, Ring::start(&["--nodes", "3"])?);
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    let (mut from, mut to) = (connect(&ring, 0)?, connect(&other, 0)?);
    fill_with_noise(&mut from, KEYS)?;
    ensure!(guest(&ring, &["backup", "--to", &url, "--name", "good"])?.status.success());
    set_all(&mut from, (0..KEYS).map(|number| (format!("later:{number}"), b"x".to_vec())))?;
    ensure!(guest(&ring, &["backup", "--to", &url, "--name", "damaged"])?.status.success());
    flip_a_bit(&folder.path().join("damaged"))?;

    let (damaged, good) = (format!("{url}/damaged"), format!("{url}/good"));
    ensure!(guest(&other, &["restore", "--from", &damaged])?.status.code() == Some(2));
    let count = |connection: &mut Connection| everything(connection).map(|all| all.len() as u64);
    ensure!(count(&mut to)? > 0, "nothing of the damaged one was restored, so this shows nothing");
    // Clients may have been admitted since, so a different Job does not resume the restore.
    let other_job = guest_with(&other, &["restore", "--from", &damaged], &[("ANNULUS_JOB_UID", "another")])?;
    ensure!(report(&other_job)?["message"].to_string().contains("holds an incomplete restore"), "{other_job:?}");
    let refused = guest(&other, &["restore", "--from", &good])?;
    let why = report(&refused)?["message"].as_str().context("no message")?.to_owned();
    ensure!(refused.status.code() == Some(2) && why.contains("--anew"), "{why}");

    // The operator sets this option through the environment.
    let anew = [("ANNULUS_RESTORE_ANEW", "true")];
    let restored = guest_with(&other, &["restore", "--from", &good], &anew)?;
    ensure!(restored.status.success() && report(&restored)?["keys"] == KEYS, "{restored:?}");
    ensure!(everything(&mut to)?.keys().all(|key| key.contains("noise:")) && count(&mut to)? == KEYS);
    // A completed restore is never discarded.
    ensure!(guest_with(&other, &["restore", "--from", &damaged], &anew)?.status.code() == Some(2));
    ensure!(count(&mut to)? == KEYS);
    ring.stop()?;
    other.stop()
}

/// Models recovery from the loss of all copies: clients have continued, and write during the restore.
#[test]
fn restore_only_missing_preserves_newer_writes() -> anyhow::Result<()> {
    const KEYS: u64 = 1500;
    const CLIENTS: u64 = 4;
    let mut ring = Ring::start(&["--nodes", "3", "--partitions", "64"])?;
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    let mut client = connect(&ring, 0)?;
    fill(&mut client)?;
    fill_with_noise(&mut client, KEYS)?;
    let _: () = client.rpush("large", (0..5000).collect::<Vec<u64>>())?;
    let mut expected = everything(&mut client)?;
    ensure!(guest(&ring, &["backup", "--to", &url])?.status.success());

    cmd("FLUSHALL").exec(&mut client)?;
    let _: () = client.set("string:9", "newer")?;
    let _: () = client.rpush("list:9", "newer")?;
    let _: () = client.set("hash:9", "newer")?;
    for (key, value) in everything(&mut client)? {
        expected.insert(key, value);
    }
    let write = |first: u64, end: u64| -> anyhow::Result<()> {
        let mut client = connect(&ring, u16::try_from(first % 3)?)?;
        for number in (first..end).step_by(usize::try_from(CLIENTS)?) {
            // `GET` makes this a transaction, which is serialized with the restore. A plain write could be overwritten by a
            // simultaneous one.
            cmd("SET").arg(format!("noise:{number}")).arg(&["newer", "GET"]).exec(&mut client)?;
        }
        Ok(())
    };
    // The last writes wait until the restore has finished, so that it finds missing keys however late it starts.
    let held_back = KEYS - CLIENTS;
    let restored = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|first| scope.spawn(move || write(first, held_back))).collect();
        let restored = guest(&ring, &["restore", "--from", &url, "--only-missing"])?;
        for client in clients {
            client.join().map_err(|_| anyhow::anyhow!("a client panicked"))??;
        }
        anyhow::Ok(restored)
    })?;
    (held_back..KEYS).try_for_each(|first| write(first, KEYS))?;
    let report = report(&restored)?;
    ensure!(restored.status.success() && report["skipped"] == 0, "{restored:?}");
    let kept = report["kept"].as_u64().context("it does not say how many it has kept")?;
    ensure!((3..3 + KEYS).contains(&kept), "it has kept {kept} keys, not those that clients wrote");
    for number in 0..KEYS {
        let value: Vec<u8> = client.get(format!("noise:{number}"))?;
        ensure!(value == b"newer", "noise:{number} is the old one again");
        expected.remove(&format!("0 noise:{number}"));
    }
    let after = everything(&mut client)?;
    for (key, value) in &expected {
        ensure!(after.get(key) == Some(value), "{key}: {:?} instead of {value:?}", after.get(key));
    }
    ensure!(after.len() as u64 == expected.len() as u64 + KEYS, "there are other keys than before");
    ring.stop()
}

/// The backup's memory stays bounded, even with many large collections in one hash slot.
#[test]
fn a_backup_holds_one_large_collection_at_a_time() -> anyhow::Result<()> {
    const LISTS: usize = 20;
    const ELEMENTS: usize = 12;
    const ELEMENT_BYTES: usize = 1 << 20;
    let mut ring = Ring::start(&["--nodes", "3", "--partitions", "16"])?;
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    let mut client = connect(&ring, 0)?;
    let element = |list: usize, at: usize| vec![u8::try_from(list * ELEMENTS + at).unwrap_or(0); ELEMENT_BYTES];
    for (list, at) in (0..LISTS).flat_map(|list| (0..ELEMENTS).map(move |at| (list, at))) {
        let _: () = client.rpush(format!("{{large}}:{list}"), element(list, at))?;
    }
    // The shell records its PID, which the backup inherits through `exec`.
    let pid = folder.path().join("pid");
    let mut command = Command::new("sh");
    command.args(["-c", "echo $$ > \"$0\" && exec \"$@\""]).arg(&pid).arg(sibling_binary("annulus-node")?);
    let (made, highest) = std::thread::scope(|scope| {
        let backup = scope.spawn(|| run(&mut command, &ring, &["backup", "--to", &url]));
        let mut highest = 0;
        while !backup.is_finished() {
            highest = highest.max(highest_memory(&pid).unwrap_or(0));
            std::thread::sleep(Duration::from_millis(20));
        }
        (backup.join(), highest)
    });
    let made = made.map_err(|_| anyhow::anyhow!("the backup panicked"))??;
    ensure!(made.status.success() && report(&made)?["keys"] == LISTS, "{made:?}");
    println!("{} MiB at most", highest >> 20);
    ensure!(highest > 0 && highest < LISTS * ELEMENTS * ELEMENT_BYTES, "{} MiB", highest >> 20);

    cmd("FLUSHALL").exec(&mut client)?;
    ensure!(guest(&ring, &["restore", "--from", &url])?.status.success());
    for list in 0..LISTS {
        let key = format!("{{large}}:{list}");
        ensure!(client.llen::<_, usize>(&key)? == ELEMENTS, "{key} has lost something");
        for at in [0, ELEMENTS - 1] {
            let found: Vec<u8> = client.lindex(&key, isize::try_from(at)?)?;
            ensure!(found == element(list, at), "{key} has another element {at}");
        }
    }
    ring.stop()
}

/// Returns the peak resident memory, in bytes, of the process whose PID is in this file.
fn highest_memory(pid: &Path) -> Option<usize> {
    let pid = std::fs::read_to_string(pid).ok()?;
    let status = std::fs::read_to_string(format!("/proc/{}/status", pid.trim())).ok()?;
    let highest = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    Some(highest.trim().trim_end_matches(" kB").parse::<usize>().ok()? << 10)
}

/// Uses a small file system in a private mount namespace.
#[test]
fn backup_to_a_full_disk_fails_immediately_with_a_clear_error() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--nodes", "3"])?;
    let folder = tempfile::tempdir()?;
    fill_with_noise(&mut connect(&ring, 0)?, 500)?;
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-c"]);
    command.arg("mount -t tmpfs -o size=512k tmpfs \"$0\" && \"$@\"; code=$?; ls -A \"$0\" >&2; exit $code");
    command.arg(folder.path()).arg(sibling_binary("annulus-node")?);
    let url = format!("file://{}", folder.path().display());
    let output = run(&mut command, &ring, &["backup", "--to", &url])?;
    let log = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.code() == Some(2) && log.contains("not enough space for backup"), "{log}");
    ensure!(log.lines().last().is_some_and(|line| line.starts_with('{')), "something is left: {log}");
    ring.stop()
}

/// The nodes have no space to retain snapshots.
#[test]
fn a_cluster_with_full_disks_is_backed_up() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--nodes", "3", "--partitions", "16"])?;
    let folder = tempfile::tempdir()?;
    set_all(&mut connect(&ring, 0)?, (0..100).map(|number| (format!("key:{number}"), b"x".to_vec())))?;
    ring.stop()?;
    let full = [("ANNULUS_DISK_RESERVE_BYTES", "1000000000000000")];
    ring.supervisor = supervise(ring.dir.path(), ring.resp_port, &full, &[])?;
    let made = guest(&ring, &["backup", "--to", &format!("file://{}", folder.path().display())])?;
    let said = report(&made)?;
    ensure!(made.status.success() && said["keys"] == 100, "{said}");
    ensure!(said["message"].to_string().contains("may be missing"), "{said}");
    ring.stop()
}

/// Backups taken after a data loss lack the lost data, so retention must keep the last backup from before it.
#[test]
fn backups_after_data_loss_do_not_displace_the_last_good_backup() -> anyhow::Result<()> {
    let (mut ring, mut other) = (Ring::start(&["--nodes", "3"])?, Ring::start(&["--nodes", "3"])?);
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    let mut client = connect(&ring, 0)?;
    set_all(&mut client, (0..100).map(|number| (format!("old:{number}"), b"x".to_vec())))?;
    let backup = |name: &str, variables: &[(&str, &str)]| {
        let made = guest_with(&ring, &["backup", "--to", &url, "--name", name, "--keep", "1"], variables)?;
        ensure!(made.status.success(), "{made:?}");
        report(&made)
    };
    backup("whole", &[])?;
    cmd("FLUSHALL").exec(&mut client)?;
    set_all(&mut client, (0..90).map(|number| (format!("new:{number}"), b"x".to_vec())))?;
    let after_loss = [("ANNULUS_AFTER_LOSS", "true")];
    backup("rest-1", &after_loss)?;
    let said = backup("rest-2", &after_loss)?;
    ensure!(said["afterLoss"] == true && said["message"].to_string().contains("whole from "), "{said}");
    ensure!(folder.path().join("whole").exists() && !folder.path().join("rest-1").exists());

    let restored = guest(&ring, &["restore", "--from", &format!("{url}/latest"), "--only-missing"])?;
    let said = report(&restored)?;
    ensure!(restored.status.success() && said["name"] == "whole" && said["keys"] == 100, "{said}");
    let nothing = guest(&ring, &["restore", "--from", &url, "--keys", "odl:*"])?;
    let said = report(&nothing)?["message"].to_string();
    ensure!(
        nothing.status.code() == Some(2) && said.contains("holds 100 keys, but no key matches odl:*"),
        "{said}"
    );

    // A loss that has not been detected.
    cmd("FLUSHALL").exec(&mut client)?;
    backup("empty", &[])?;
    let refused = guest(&other, &["restore", "--from", &url])?;
    let said = report(&refused)?["message"].to_string();
    ensure!(refused.status.code() == Some(2) && said.contains("but whole from "), "{said}");
    ensure!(guest(&other, &["restore", "--from", &format!("{url}/empty")])?.status.success(), "it is asked for");
    ring.stop()?;
    other.stop()
}
