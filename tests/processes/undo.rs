//! Tests restores of selected keys into a running ring, from its archive and from an RDB backup.

mod accuracy;
mod safety;

use crate::backup::{
    ONE_NODE, PUBLIC_KEY, SECRET_KEY, connect, dump_all, fill, report, run_tool, run_tool_with_env, set_all,
};
use crate::follow::BackgroundTool;
use crate::point_in_time::{catch_up, fill_hash, write_special_types};
use annulus_tests::capacity::eventually;
use annulus_tests::ring::Ring;
use anyhow::{Context, Result, ensure};
use k8s_openapi::jiff::Timestamp;
use redis::{Commands, Connection, cmd, pipe};
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;
use tempfile::TempDir;

/// A ring with an encrypted backup directory.
struct Fixture {
    ring: Ring,
    url: String,
    directory: TempDir,
    /// The tools' directory for temporary files.
    temporary: String,
}

impl Fixture {
    fn start(flags: &[&str]) -> Result<Self> {
        let (ring, directory) = (Ring::start(&[flags, &["--key-log"]].concat())?, tempfile::tempdir()?);
        let (path, temporary) = (directory.path().display(), directory.path().join("temporary"));
        std::fs::create_dir(&temporary)?;
        Ok(Self {
            ring,
            url: format!("file://{path}/bucket"),
            temporary: temporary.display().to_string(),
            directory,
        })
    }

    fn connect(&self, database: u8) -> Result<Connection> {
        let mut connection = connect(&self.ring, 0)?;
        cmd("SELECT").arg(database).exec(&mut connection)?;
        Ok(connection)
    }

    fn variables(&self) -> [(&str, &str); 3] {
        [
            ("ANNULUS_BACKUP_RECIPIENT", PUBLIC_KEY),
            ("ANNULUS_BACKUP_IDENTITY", SECRET_KEY),
            ("TMPDIR", &self.temporary),
        ]
    }

    fn archiver(&self) -> Result<BackgroundTool> {
        let arguments = ["archive", "--to", &self.url, "--interval", "300ms"];
        BackgroundTool::start_with_env(&self.ring, &arguments, &self.variables())
    }

    /// Archives all writes so far, and returns a time that restores them.
    fn archive(&self) -> Result<String> {
        let archiver = self.archiver()?;
        catch_up(&archiver)?;
        let until = Timestamp::now().to_string();
        // A later recovery point must exist, so that the time always selects the same one.
        catch_up(&archiver).map(|_| until)
    }

    /// Restores with flags that are separated by spaces, and returns the report. The error has the exit status and the message.
    fn restore(&self, flags: &str) -> Result<Value> {
        self.restore_as_job("", flags)
    }

    fn restore_as_job(&self, uid: &str, flags: &str) -> Result<Value> {
        let arguments = Vec::from_iter(["restore", "--from", &self.url].into_iter().chain(flags.split(' ')));
        let variables = [&self.variables()[..], &[("ANNULUS_JOB_UID", uid)]].concat();
        let output = run_tool_with_env(&self.ring, &arguments, &variables)?;
        ensure!(output.status.success(), "{}: {}", output.status, report(&output)?["message"]);
        report(&output)
    }

    fn refuses(&self, flags: &str, expected: &str) -> Result<()> {
        let error = self.restore(flags).err().context("the restore has succeeded")?.to_string();
        ensure!(error.starts_with("exit status: 2") && error.contains(expected), "{error}");
        Ok(())
    }

    fn archive_path(&self) -> Result<PathBuf> {
        Ok(std::fs::read_dir(self.directory.path().join("bucket/_archive"))?.next().context("no archive")??.path())
    }
}

/// Returns the plan for a database. The counts are those of replaced, created, equal, kept and expired keys.
fn plan(database: u8, [replaced, created, equal, kept, expired]: [usize; 5]) -> Value {
    json!({"database": database, "replaced": replaced, "created": created, "equal": equal, "kept": kept, "expired": expired})
}

#[test]
#[ignore = "slow: make unit-system"]
fn flushed_database_is_restored_with_all_types_and_nothing_else_changes() -> Result<()> {
    let fixture = Fixture::start(&["--nodes", "3", "--partitions", "16"])?;
    let (mut tenant, mut other) = (fixture.connect(0)?, fixture.connect(3)?);
    fill(&mut tenant)?;
    write_special_types(&mut tenant, "special", 1)?;
    ["{a}large", "{a}renamed", "deleted"].iter().try_for_each(|key| fill_hash(&mut tenant, key))?;
    fill_hash(&mut other, "{a}moved")?;
    fixture.archive()?;
    // These changes are only in segments. The pages of the moved hash keep the number of their first database.
    write_special_types(&mut tenant, "special", 2)?;
    let numbers = Vec::from_iter(0..5000);
    pipe()
        .rpush("list", &numbers)
        .sadd("set", &numbers)
        .zadd_multiple("sorted", &Vec::from_iter(numbers.iter().zip(&numbers)))
        .exec(&mut tenant)?;
    pipe()
        .hset("{a}large", "new", 1)
        .rename("{a}renamed", "{a}name")
        .del("deleted")
        .del("string:9")
        .exec(&mut tenant)?;
    cmd("MOVE").arg("{a}moved").arg(0).exec(&mut other)?;
    let (until, mut expected) = (fixture.archive()?, dump_all(&mut tenant)?);
    let keys = expected.keys().filter(|key| key.starts_with("0 ")).count();
    let field_expiries = cmd("HPEXPIRETIME").arg(&["special:fields", "FIELDS", "2", "1", "2"]).clone();
    let expected_expiries: Vec<u64> = field_expiries.query(&mut tenant)?;

    let unchanged = fixture.restore(&format!("--until {until} --keys * --dry-run"))?;
    ensure!(unchanged["plan"] == json!([plan(0, [0, 0, keys, 0, 0]), plan(3, [0, 0, 1, 0, 0])]), "{unchanged}");
    cmd("FLUSHDB").exec(&mut tenant)?;
    pipe().set("{a}large", "later").set("string:1", "x").set("created", "later").exec(&mut tenant)?;
    let _: () = other.set("elsewhere", "later")?;
    cmd("FUNCTION").arg("FLUSH").exec(&mut tenant)?;
    let damaged = dump_all(&mut tenant)?;
    fixture.refuses(&format!("--until {until}"), "holds keys")?;
    fixture.refuses(&format!("--until {until} --database 5"), "no key of database 5")?;
    let dry_run = fixture.restore(&format!("--until {until} --database 0 --dry-run"))?;
    ensure!(dry_run["plan"] == json!([plan(0, [1, keys - 2, 1, 0, 0])]), "{dry_run}");
    ensure!(dump_all(&mut tenant)? == damaged, "the dry run has written");

    let _archiver = fixture.archiver()?;
    let report = fixture.restore(&format!("--until {until} --database 0"))?;
    ensure!(report["plan"] == dry_run["plan"] && report["keys"] == keys - 1, "{report}");
    expected.extend(damaged.into_iter().filter(|(key, _)| key == "0 created" || key == "3 elsewhere"));
    let found = dump_all(&mut tenant)?;
    // Expiring fields are restored in the order of their expiry, which changes the dump.
    ensure!(field_expiries.query::<Vec<u64>>(&mut tenant)? == expected_expiries);
    let mut compared = expected.keys().chain(found.keys()).filter(|key| *key != "0 special:fields");
    let different = compared.find(|key| expected.get(*key) != found.get(*key));
    ensure!(different.is_none(), "{different:?} differs");
    ensure!(cmd("FCALL").arg(&["word", "0"]).exec(&mut tenant).is_err(), "a library was restored");
    ensure!(std::fs::read_dir(&fixture.temporary)?.next().is_none(), "a temporary file is left");
    Ok(())
}

#[test]
#[ignore = "slow: make unit-long"]
fn interrupted_restore_does_not_overwrite_keys_again_but_a_repetition_does() -> Result<()> {
    let fixture = Fixture::start(&ONE_NODE)?;
    let mut client = fixture.connect(0)?;
    // Keys are restored in order, in batches of 256. The rate limit stalls the second batch at its large values.
    let value = |number| vec![b'x'; if number < 300 { 1 } else { 100_000 }];
    set_all(&mut client, (0..340).map(|number| (format!("key:{number:03}"), value(number))))?;
    let until = fixture.archive()?;
    let expected = dump_all(&mut client)?;
    cmd("FLUSHDB").exec(&mut client)?;
    let flags = format!("--until {until} --database 0");
    let slow =
        ["restore", "--from", &fixture.url, "--until", &until, "--database=0", "--workers=1", "--limit=5000"];
    let interrupt = || {
        BackgroundTool::start_with_env(&fixture.ring, &slow, &fixture.variables())?
            .wait_until("the small keys are restored", |report| report["keys"].as_u64() >= Some(300))
    };
    interrupt()?;
    // After another flush, the restore must write the keys that it had reached again.
    cmd("FLUSHDB").exec(&mut client)?;
    interrupt()?;

    let changed = ["key:010", "key:020", "key:280"];
    pipe().set(changed[0], "newer").del(changed[1]).set(changed[2], "newer").exec(&mut client)?;
    let resumed = fixture.restore_as_job("first", &flags)?;
    ensure!(resumed["message"].to_string().contains("interrupted"), "{resumed}");
    // A new run recreates what is missing, so its report describes the database.
    let reported = ["keys", "kept"].map(|count| resumed[count].as_u64().unwrap_or(0));
    ensure!(dump_all(&mut client)?.len() == 340 && reported[0] + reported[1] == 340, "{resumed}");
    let _: () = client.del(changed[1])?;
    let check_changes_remain = |client: &mut Connection| {
        let values: Vec<Option<String>> = client.mget(&changed)?;
        ensure!(values == [Some("newer".into()), None, Some("newer".into())], "{values:?}");
        ensure!(dump_all(client)?.iter().filter(|(key, value)| expected[*key] == **value).count() == 340 - 3);
        Ok(())
    };
    check_changes_remain(&mut client)?;
    // Kubernetes replaces a pod that is lost just after it has finished.
    fixture.restore_as_job("first", &flags)?;
    check_changes_remain(&mut client)?;
    let _archiver = fixture.archiver()?;
    ensure!(fixture.restore_as_job("second", &flags)?["keys"] == 3 && dump_all(&mut client)? == expected);
    Ok(())
}

#[test]
#[ignore = "slow: make unit-long"]
fn expired_keys_are_counted_and_only_missing_replaces_nothing() -> Result<()> {
    let fixture = Fixture::start(&ONE_NODE)?;
    let mut client = fixture.connect(0)?;
    pipe().set("changed", "old").set("deleted", "old").set_ex("lasting", "old", 3600).exec(&mut client)?;
    // The keys must outlive their recovery point, however long that takes on a busy machine.
    let mut seconds = 2;
    let until = loop {
        seconds *= 2;
        pipe().set_ex("session", 1, seconds).hset("fields", "a", 1).exec(&mut client)?;
        cmd("HEXPIRE").arg("fields").arg(seconds).arg(&["FIELDS", "1", "a"]).exec(&mut client)?;
        let until = fixture.archive()?;
        if client.exists("session")? {
            break until;
        }
    };
    eventually(Duration::from_secs(2 * seconds), || {
        ensure!(!client.exists::<_, bool>("fields")?);
        Ok(())
    })?;
    let expires_at: u64 = cmd("PEXPIRETIME").arg("lasting").query(&mut client)?;
    pipe().set("changed", "new").del(&["deleted", "lasting"]).set("session", "new").exec(&mut client)?;
    let report = fixture.restore(&format!("--until {until} --only-missing"))?;
    ensure!(report["plan"] == json!([plan(0, [0, 2, 0, 1, 2])]), "{report}");
    ensure!(client.mget::<_, Vec<String>>(&["changed", "deleted", "session"])? == ["new", "old", "new"]);
    ensure!(cmd("PEXPIRETIME").arg("lasting").query::<u64>(&mut client)? == expires_at);
    Ok(())
}

#[test]
#[ignore = "slow: make unit-long"]
fn pattern_replaces_keys_in_several_databases_only_if_they_are_named() -> Result<()> {
    let fixture = Fixture::start(&ONE_NODE)?;
    let set = |value: &str| {
        [8, 9].into_iter().try_for_each(|database| anyhow::Ok(fixture.connect(database)?.set("cart:1", value)?))
    };
    let get = |database| anyhow::Ok(fixture.connect(database)?.get::<_, String>("cart:1")?);
    set("old")?;
    let _: () = fixture.connect(8)?.set("order:1", "old")?;
    ensure!(run_tool(&fixture.ring, &["backup", "--to", &fixture.url])?.status.success());
    // Without a time, the RDB backup is read.
    for until in [String::new(), format!(" --until {}", fixture.archive()?)] {
        let _archiver = fixture.archiver()?;
        set("new")?;
        fixture.refuses(&format!("--keys cart:*{until}"), "1 in database 8, 1 in database 9")?;
        let dry_run = fixture.restore(&format!("--database 8,9 --dry-run{until}"))?;
        ensure!(dry_run["plan"] == json!([plan(8, [1, 0, 1, 0, 0]), plan(9, [1, 0, 0, 0, 0])]), "{dry_run}");
        fixture.refuses(&format!("--keys cart:* --only-missing{until}"), "several databases")?;
        fixture.restore(&format!("--keys order:*{until}"))?;
        ensure!([get(8)?, get(9)?] == ["new", "new"]);
        fixture.restore(&format!("--keys cart:* --database 8{until}"))?;
        ensure!([get(8)?, get(9)?] == ["old", "new"]);
        fixture.restore(&format!("--keys *{until}"))?;
        ensure!(get(9)? == "old");
    }
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn nothing_is_written_if_the_archive_is_damaged_or_temporary_files_fail() -> Result<()> {
    let fixture = Fixture::start(&ONE_NODE)?;
    let mut client = fixture.connect(0)?;
    set_all(&mut client, (0..400).map(|number| (format!("key:{number}"), vec![7])))?;
    let flags = format!("--until {} --keys *", fixture.archive()?);
    cmd("FLUSHALL").exec(&mut client)?;
    std::fs::remove_dir(&fixture.temporary)?;
    fixture.refuses(&flags, "set TMPDIR")?;
    std::fs::create_dir(&fixture.temporary)?;

    let last_part = fixture.archive_path()?.join("bases/0000000001/15360");
    let intact = std::fs::read(&last_part)?;
    std::fs::write(&last_part, &intact[..intact.len() - 1])?;
    fixture.refuses(&flags, "15360 is corrupt")?;
    ensure!(dump_all(&mut client)?.is_empty());
    std::fs::write(&last_part, intact)?;
    ensure!(fixture.restore(&flags)?["keys"] == 400);
    Ok(())
}
