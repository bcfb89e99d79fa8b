//! Tests `annulus-node backup` and `annulus-node restore` against rings of real processes.
//!
//! A `Ring` runs `annulus-node dev`, the *supervisor*, which starts one process per node. `supervise` starts a new supervisor on an
//! existing directory, and so restarts a stopped ring.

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
const PIPELINE_DEPTH: usize = 200;

/// Exit code of `backup` and `restore` for an error that a retry cannot fix.
const EXIT_PERMANENT_ERROR: i32 = 2;
/// Distance from a node's client port to its peer port.
const PEER_PORT_OFFSET: u16 = 2000;

/// The flags for a ring of one node.
pub(crate) const ONE_NODE: [&str; 6] = ["--nodes", "1", "--replication-factor", "1", "--partitions", "16"];

/// A library for `FUNCTION LOAD`.
const LIBRARY: &str = "#!lua name=words\nredis.register_function('word', function() return 'from the backup' end)";

/// A key pair from `age-keygen`.
pub(crate) const PUBLIC_KEY: &str = "age1h8n3eelznecas4sh0x4nmgv5q852vk2lmgz73g9pw8alpftdp3psmlhxcn";
pub(crate) const SECRET_KEY: &str = "AGE-SECRET-KEY-1CQF4HJFEK4LAJ44G22TQTPCMF3GS0QLZ025K9G2NFEJWET82W4SSG5MS85";

pub(crate) fn connect(ring: &Ring, node: u16) -> anyhow::Result<Connection> {
    Ok(redis::Client::open(format!("redis://{}/", ring.address(node)))?.get_connection()?)
}

/// Runs an `annulus-node` subcommand against a ring.
pub(crate) fn run_tool(ring: &Ring, arguments: &[&str]) -> anyhow::Result<Output> {
    run_tool_with_env(ring, arguments, &[])
}

/// Runs an `annulus-node` subcommand against a ring, with additional environment variables.
pub(crate) fn run_tool_with_env(
    ring: &Ring,
    arguments: &[&str],
    variables: &[(&str, &str)],
) -> anyhow::Result<Output> {
    run(Command::new(sibling_binary("annulus-node")?).envs(variables.iter().copied()), ring, arguments)
}

/// Runs a subcommand through `command`. That is either `annulus-node` itself, or a wrapper with the path of `annulus-node` as its last
/// argument.
pub(crate) fn run(command: &mut Command, ring: &Ring, arguments: &[&str]) -> anyhow::Result<Output> {
    let output = tool_command(command, ring, arguments)?.output()?;
    println!("{arguments:?}: {} {}", output.status, String::from_utf8_lossy(&output.stderr));
    Ok(output)
}

/// Appends `arguments` to `command`, followed by the flags that connect it to the ring. Does not start the command.
pub(crate) fn tool_command<'a>(
    command: &'a mut Command,
    ring: &Ring,
    arguments: &[&str],
) -> anyhow::Result<&'a mut Command> {
    let settings: serde_json::Value =
        serde_json::from_slice(&std::fs::read(ring.dir.path().join("settings.json"))?)?;
    let cluster = settings["cluster"].as_str().context("no cluster")?;
    let command = command
        .args(arguments)
        .args((!arguments.contains(&"--wait")).then_some("--wait=60"))
        .args(["--cluster", cluster, "--peer-tls"])
        .arg(ring.dir.path().join("tls"))
        .args((0..2).flat_map(|node| {
            [String::from("--node"), format!("127.0.0.1:{}", ring.resp_port + PEER_PORT_OFFSET + node)]
        }));
    Ok(command)
}

/// Parses the JSON report in the last line of a subcommand's log.
pub(crate) fn report(output: &Output) -> anyhow::Result<serde_json::Value> {
    let log = String::from_utf8_lossy(&output.stderr);
    Ok(serde_json::from_str(log.lines().last().context("the log is empty")?)?)
}

/// Writes strings in pipelines, because sequential writes would each wait for a disk sync.
pub(crate) fn set_all(
    connection: &mut Connection,
    items: impl Iterator<Item = (String, Vec<u8>)>,
) -> anyhow::Result<()> {
    let items: Vec<_> = items.collect();
    for items in items.chunks(PIPELINE_DEPTH) {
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

/// Returns the `DUMP` output and the expiry time of all keys in databases 0 and 3. Each map key has the form `DATABASE KEY`.
pub(crate) fn dump_all(connection: &mut Connection) -> anyhow::Result<BTreeMap<String, (Vec<u8>, i64)>> {
    let mut all = BTreeMap::new();
    for database in [0, 3] {
        cmd("SELECT").arg(database).exec(connection)?;
        let keys: Vec<String> = connection.keys("*")?;
        for keys in keys.chunks(PIPELINE_DEPTH) {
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
fn flip_a_bit(directory: &Path) -> anyhow::Result<String> {
    let files = std::fs::read_dir(directory)?.collect::<Result<Vec<_>, _>>()?;
    let size = |file: &std::fs::DirEntry| file.metadata().map_or(0, |metadata| metadata.len());
    let largest = files.iter().max_by_key(|file| size(file)).context("no files")?.path();
    let mut bytes = std::fs::read(&largest)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&largest, bytes)?;
    Ok(largest.file_name().context("no name")?.to_string_lossy().into_owned())
}

#[test]
#[ignore = "slow: make unit-system"]
fn a_backup_is_restored_into_a_ring_of_another_size() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--nodes", "3", "--partitions", "64"])?;
    let mut target = Ring::start(&["--nodes", "4", "--partitions", "256"])?;
    let directory = tempfile::tempdir()?;
    let url = format!("file://{}", directory.path().display());
    let (mut from, mut to) = (connect(&ring, 0)?, connect(&target, 1)?);
    fill(&mut from)?;
    let before = dump_all(&mut from)?;
    // 500 strings, of which one is deleted, 20 keys of each of 6 other kinds, and one key in database 3.
    ensure!(before.len() == 500 - 1 + 6 * 20 + 1, "unexpected number of keys: {}", before.len());

    let output = run_tool(&ring, &["backup", "--to", &url, "--name", "first"])?;
    ensure!(output.status.success() && report(&output)?["keys"] == before.len(), "{output:?}");
    ensure!(
        run_tool(&ring, &["backup", "--to", &url, "--name", "first"])?.status.code() == Some(EXIT_PERMANENT_ERROR),
        "a duplicate name was accepted"
    );

    let latest = format!("{url}/latest");
    let restored = run_tool(&target, &["restore", "--from", &latest])?;
    ensure!(restored.status.success() && report(&restored)?["keys"] == before.len(), "{restored:?}");
    let after = dump_all(&mut to)?;
    for (key, value) in &before {
        ensure!(after.get(key) == Some(value), "{key}: {:?} instead of {value:?}", after.get(key));
    }
    ensure!(after.len() == before.len(), "there are more keys than before");
    let call_function = |to: &mut Connection| cmd("FCALL").arg("word").arg(0).query::<String>(to);
    ensure!(call_function(&mut to)? == "from the backup");

    // Repeating the restore does nothing. A restore from a different URL is rejected, unless it selects keys with `--keys`.
    let _: () = to.set("string:9", "newer")?;
    ensure!(run_tool(&target, &["restore", "--from", &latest])?.status.success());
    ensure!(to.get::<_, String>("string:9")? == "newer");
    let first = format!("{url}/first");
    ensure!(run_tool(&target, &["restore", "--from", &first])?.status.code() == Some(EXIT_PERMANENT_ERROR));
    let _: () = to.set("string:10", "newer")?;
    cmd("FUNCTION").arg(&["LOAD", "REPLACE", &LIBRARY.replace("from the backup", "newer")]).exec(&mut to)?;
    ensure!(run_tool(&target, &["restore", "--from", &first, "--keys", "string:9"])?.status.success());
    ensure!(call_function(&mut to)? == "newer", "restoring selected keys replaced a library");
    ensure!(to.get::<_, String>("string:9")? == "xxxxxxxxx" && to.get::<_, String>("string:10")? == "newer");

    // Retention deletes the older backup once the newer one exists. The restart in between must not make the ring count as a different
    // cluster.
    ring.stop()?;
    let (no_variables, no_flags) = (&[], &[]);
    ring.supervisor = supervise(ring.dir.path(), ring.resp_port, no_variables, no_flags)?;
    ensure!(run_tool(&ring, &["backup", "--to", &url, "--name", "second", "--keep", "1"])?.status.success());
    ensure!(!directory.path().join("first").exists() && directory.path().join("second/manifest.json").exists());
    // If a backup is corrupt, the error of the restore names the file.
    let corrupt_file = flip_a_bit(&directory.path().join("second"))?;
    let failed = run_tool(&target, &["restore", "--from", &format!("{url}/second"), "--keys", "*"])?;
    let message = report(&failed)?["message"].as_str().context("no message")?.to_owned();
    ensure!(failed.status.code() == Some(EXIT_PERMANENT_ERROR) && message.contains(&corrupt_file), "{message}");
    ring.stop()?;
    target.stop()
}

/// The backup contains each existing key exactly once, and can be restored only with the secret key.
#[test]
#[ignore = "slow: make unit-system"]
fn backup_is_complete_despite_node_crash_and_scale_out() -> anyhow::Result<()> {
    const KEYS: u64 = 4000;
    let mut ring = Ring::start(&["--nodes", "3", "--partitions", "64"])?;
    let directory = tempfile::tempdir()?;
    let url = format!("file://{}", directory.path().display());
    let mut client = connect(&ring, 0)?;
    let value = |number: u64| number.to_string().repeat(500);
    set_all(&mut client, (0..KEYS).map(|number| (number.to_string(), value(number).into_bytes())))?;
    // `--limit` is in bytes per second, and makes the backup slow enough to overlap with the faults.
    let arguments = ["backup", "--to", &url, "--limit", "800000"];
    let output = std::thread::scope(|scope| {
        let backup =
            scope.spawn(|| run_tool_with_env(&ring, &arguments, &[("ANNULUS_BACKUP_RECIPIENT", PUBLIC_KEY)]));
        std::thread::sleep(Duration::from_secs(1));
        signal(ring.pid_of(2)?, Signal::SIGKILL)?;
        ring.scale(5)?;
        ensure!(!backup.is_finished(), "the backup finished before the crash and the scale-out");
        backup.join().map_err(|_| anyhow::anyhow!("the backup panicked"))?
    })?;
    ensure!(output.status.success() && report(&output)?["keys"] == KEYS, "{output:?}");

    cmd("FLUSHALL").exec(&mut client)?;
    let refused = run_tool(&ring, &["restore", "--from", &url])?;
    let message = report(&refused)?["message"].as_str().context("no message")?.to_owned();
    ensure!(refused.status.code() == Some(EXIT_PERMANENT_ERROR) && message.contains(PUBLIC_KEY), "{message}");
    let restored =
        run_tool_with_env(&ring, &["restore", "--from", &url], &[("ANNULUS_BACKUP_IDENTITY", SECRET_KEY)])?;
    ensure!(restored.status.success(), "{restored:?}");
    let numbers: Vec<u64> = (0..KEYS).collect();
    for numbers in numbers.chunks(PIPELINE_DEPTH) {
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

/// A restore of a corrupt backup fails after it has loaded some keys. No client has used the cluster yet, so `--anew` may discard
/// those keys and restore another backup.
#[test]
#[ignore = "slow: make unit-long"]
fn failed_restore_starts_over_from_another_backup() -> anyhow::Result<()> {
    const KEYS: u64 = 2000;
    let (mut ring, mut target) = (Ring::start(&["--nodes", "3"])?, Ring::start(&["--nodes", "3"])?);
    let directory = tempfile::tempdir()?;
    let url = format!("file://{}", directory.path().display());
    let (mut from, mut to) = (connect(&ring, 0)?, connect(&target, 0)?);
    fill_with_noise(&mut from, KEYS)?;
    ensure!(run_tool(&ring, &["backup", "--to", &url, "--name", "good"])?.status.success());
    set_all(&mut from, (0..KEYS).map(|number| (format!("later:{number}"), b"x".to_vec())))?;
    ensure!(run_tool(&ring, &["backup", "--to", &url, "--name", "damaged"])?.status.success());
    flip_a_bit(&directory.path().join("damaged"))?;

    let (corrupt, good) = (format!("{url}/damaged"), format!("{url}/good"));
    ensure!(run_tool(&target, &["restore", "--from", &corrupt])?.status.code() == Some(EXIT_PERMANENT_ERROR));
    let count = |connection: &mut Connection| dump_all(connection).map(|all| all.len() as u64);
    ensure!(count(&mut to)? > 0, "the test needs a partial restore of the corrupt backup");
    // A different Kubernetes Job must not resume the restore, because clients may have used the cluster since the failure.
    let other_job =
        run_tool_with_env(&target, &["restore", "--from", &corrupt], &[("ANNULUS_JOB_UID", "another")])?;
    ensure!(report(&other_job)?["message"].to_string().contains("holds an incomplete restore"), "{other_job:?}");
    let refused = run_tool(&target, &["restore", "--from", &good])?;
    let message = report(&refused)?["message"].as_str().context("no message")?.to_owned();
    ensure!(refused.status.code() == Some(EXIT_PERMANENT_ERROR) && message.contains("--anew"), "{message}");

    // The operator sets `--anew` through the environment.
    let allow_discard = [("ANNULUS_RESTORE_ANEW", "true")];
    let restored = run_tool_with_env(&target, &["restore", "--from", &good], &allow_discard)?;
    ensure!(restored.status.success() && report(&restored)?["keys"] == KEYS, "{restored:?}");
    ensure!(dump_all(&mut to)?.keys().all(|key| key.contains("noise:")) && count(&mut to)? == KEYS);
    // A completed restore is never discarded.
    ensure!(
        run_tool_with_env(&target, &["restore", "--from", &corrupt], &allow_discard)?.status.code()
            == Some(EXIT_PERMANENT_ERROR)
    );
    ensure!(count(&mut to)? == KEYS);
    ring.stop()?;
    target.stop()
}

/// Models recovery after all replicas of some keys were lost: clients keep using the cluster, and write during the restore.
#[test]
#[ignore = "slow: make unit-long"]
fn restore_only_missing_preserves_newer_writes() -> anyhow::Result<()> {
    const KEYS: u64 = 1500;
    const CLIENTS: u64 = 4;
    let mut ring = Ring::start(&["--nodes", "3", "--partitions", "64"])?;
    let directory = tempfile::tempdir()?;
    let url = format!("file://{}", directory.path().display());
    let mut client = connect(&ring, 0)?;
    fill(&mut client)?;
    fill_with_noise(&mut client, KEYS)?;
    let _: () = client.rpush("large", (0..5000).collect::<Vec<u64>>())?;
    let mut expected = dump_all(&mut client)?;
    ensure!(run_tool(&ring, &["backup", "--to", &url])?.status.success());

    cmd("FLUSHALL").exec(&mut client)?;
    let _: () = client.set("string:9", "newer")?;
    let _: () = client.rpush("list:9", "newer")?;
    let _: () = client.set("hash:9", "newer")?;
    for (key, value) in dump_all(&mut client)? {
        expected.insert(key, value);
    }
    // Overwrites every `CLIENTS`th noise key in `first..end`.
    let write = |first: u64, end: u64| -> anyhow::Result<()> {
        let mut client = connect(&ring, u16::try_from(first % 3)?)?;
        for number in (first..end).step_by(usize::try_from(CLIENTS)?) {
            // The `GET` option makes this a transaction, serialized with the restore. A plain `SET` could be overwritten if the
            // restore wrote the key at the same time.
            cmd("SET").arg(format!("noise:{number}")).arg(&["newer", "GET"]).exec(&mut client)?;
        }
        Ok(())
    };
    // Hold back the last few noise keys until the restore is done, so that it finds some of them missing even if it starts late.
    let first_held_back = KEYS - CLIENTS;
    let restored = std::thread::scope(|scope| {
        let clients: Vec<_> =
            (0..CLIENTS).map(|first| scope.spawn(move || write(first, first_held_back))).collect();
        let restored = run_tool(&ring, &["restore", "--from", &url, "--only-missing"])?;
        for client in clients {
            client.join().map_err(|_| anyhow::anyhow!("a client panicked"))??;
        }
        anyhow::Ok(restored)
    })?;
    (first_held_back..KEYS).try_for_each(|first| write(first, KEYS))?;
    let report = report(&restored)?;
    ensure!(restored.status.success() && report["skipped"] == 0, "{restored:?}");
    // `skipped` counts the keys that could not be written. `kept` counts the existing keys that the restore left unchanged: the three
    // that were written before it started, and some of the noise keys.
    let kept = report["kept"].as_u64().context("the report has no count of kept keys")?;
    ensure!(
        (3..3 + KEYS).contains(&kept),
        "the restore kept {kept} keys, which does not match the clients' writes"
    );
    for number in 0..KEYS {
        let value: Vec<u8> = client.get(format!("noise:{number}"))?;
        ensure!(value == b"newer", "noise:{number} was overwritten with its old value");
        expected.remove(&format!("0 noise:{number}"));
    }
    let after = dump_all(&mut client)?;
    for (key, value) in &expected {
        ensure!(after.get(key) == Some(value), "{key}: {:?} instead of {value:?}", after.get(key));
    }
    ensure!(after.len() as u64 == expected.len() as u64 + KEYS, "the number of keys has changed");
    ring.stop()
}

/// The backup writes to a small file system in a private mount namespace. The shell then lists any leftover files at the end of the
/// log, after the JSON report.
#[test]
#[ignore = "needs a user namespace: make unit-system"]
fn backup_to_a_full_disk_fails_immediately_with_a_clear_error() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--nodes", "3"])?;
    let directory = tempfile::tempdir()?;
    fill_with_noise(&mut connect(&ring, 0)?, 500)?;
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-c"]);
    command.arg("mount -t tmpfs -o size=512k tmpfs \"$0\" && \"$@\"; code=$?; ls -A \"$0\" >&2; exit $code");
    command.arg(directory.path()).arg(sibling_binary("annulus-node")?);
    let url = format!("file://{}", directory.path().display());
    let output = run(&mut command, &ring, &["backup", "--to", &url])?;
    let log = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.code() == Some(EXIT_PERMANENT_ERROR) && log.contains("not enough space for backup"),
        "{log}"
    );
    ensure!(log.lines().last().is_some_and(|line| line.starts_with('{')), "files were left behind: {log}");
    ring.stop()
}

/// The nodes have no space to retain snapshots. The backup succeeds nevertheless, with a warning.
#[test]
#[ignore = "slow: make unit-long"]
fn a_cluster_with_full_disks_is_backed_up() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--nodes", "3", "--partitions", "16"])?;
    let directory = tempfile::tempdir()?;
    set_all(&mut connect(&ring, 0)?, (0..100).map(|number| (format!("key:{number}"), b"x".to_vec())))?;
    ring.stop()?;
    // A reserve that exceeds the size of any disk makes the nodes consider their disks full.
    let full_disks = [("ANNULUS_DISK_RESERVE_BYTES", "1000000000000000")];
    let no_flags = &[];
    ring.supervisor = supervise(ring.dir.path(), ring.resp_port, &full_disks, no_flags)?;
    let output = run_tool(&ring, &["backup", "--to", &format!("file://{}", directory.path().display())])?;
    let summary = report(&output)?;
    ensure!(output.status.success() && summary["keys"] == 100, "{summary}");
    ensure!(summary["message"].to_string().contains("may be missing"), "{summary}");
    ring.stop()
}

/// Backups taken after a data loss lack the lost data, so retention must keep the last backup from before the loss.
#[test]
#[ignore = "slow: make unit-long"]
fn backups_after_data_loss_do_not_displace_the_last_good_backup() -> anyhow::Result<()> {
    let (mut ring, mut target) = (Ring::start(&["--nodes", "3"])?, Ring::start(&["--nodes", "3"])?);
    let directory = tempfile::tempdir()?;
    let url = format!("file://{}", directory.path().display());
    let mut client = connect(&ring, 0)?;
    set_all(&mut client, (0..100).map(|number| (format!("old:{number}"), b"x".to_vec())))?;
    let backup = |name: &str, variables: &[(&str, &str)]| {
        let output =
            run_tool_with_env(&ring, &["backup", "--to", &url, "--name", name, "--keep", "1"], variables)?;
        ensure!(output.status.success(), "{output:?}");
        report(&output)
    };
    backup("whole", &[])?;
    cmd("FLUSHALL").exec(&mut client)?;
    set_all(&mut client, (0..90).map(|number| (format!("new:{number}"), b"x".to_vec())))?;
    // This variable marks a backup as taken after a data loss. A restore of the latest backup skips marked backups.
    let after_loss = [("ANNULUS_AFTER_LOSS", "true")];
    backup("rest-1", &after_loss)?;
    let summary = backup("rest-2", &after_loss)?;
    // Messages refer to a backup as "NAME from TIME".
    ensure!(summary["afterLoss"] == true && summary["message"].to_string().contains("whole from "), "{summary}");
    ensure!(directory.path().join("whole").exists() && !directory.path().join("rest-1").exists());

    let restored = run_tool(&ring, &["restore", "--from", &format!("{url}/latest"), "--only-missing"])?;
    let summary = report(&restored)?;
    ensure!(restored.status.success() && summary["name"] == "whole" && summary["keys"] == 100, "{summary}");
    // A misspelled pattern, which matches no key, is an error.
    let no_match = run_tool(&ring, &["restore", "--from", &url, "--keys", "odl:*"])?;
    let summary = report(&no_match)?["message"].to_string();
    ensure!(
        no_match.status.code() == Some(EXIT_PERMANENT_ERROR)
            && summary.contains("holds 100 keys, but no key matches odl:*"),
        "{summary}"
    );

    // After a loss that nobody has detected, the latest backup is unmarked but empty. A restore refuses to choose it by default.
    cmd("FLUSHALL").exec(&mut client)?;
    backup("empty", &[])?;
    let refused = run_tool(&target, &["restore", "--from", &url])?;
    let summary = report(&refused)?["message"].to_string();
    ensure!(
        refused.status.code() == Some(EXIT_PERMANENT_ERROR) && summary.contains("but whole from "),
        "{summary}"
    );
    ensure!(
        run_tool(&target, &["restore", "--from", &format!("{url}/empty")])?.status.success(),
        "a backup that is named explicitly must be restored"
    );
    ring.stop()?;
    target.stop()
}
