//! An import reads the whole file: it accepts everything that Redis saves, and fails if more data follows.

use crate::backup::{ONE_NODE, PUBLIC_KEY, SECRET_KEY, connect, report, run_tool, run_tool_with_env};
use annulus_tests::kvc::sibling_binary;
use annulus_tests::redis_server::RedisServer;
use annulus_tests::ring::Ring;
use anyhow::{Context, ensure};
use redis::{Commands, cmd};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

/// The ways to pass a file to `convert-rdb`, as shell commands. Only the last one uses a pipe, from which the file
/// cannot be read twice.
const CONVERSIONS: [&str; 3] =
    [r#""$0" convert-rdb "$1""#, r#""$0" convert-rdb - < "$1""#, r#"gzip < "$1" | gunzip | "$0" convert-rdb -"#];

fn convert(conversion: &str, file: &Path) -> anyhow::Result<Output> {
    Ok(Command::new("sh").args(["-c", conversion]).arg(sibling_binary("annulus-node")?).arg(file).output()?)
}

fn url_of(path: &Path) -> String {
    format!("file://{}", path.display())
}

/// Starts a server with the key `saved`. Returns it with its directory.
fn start_redis(settings: &[&str]) -> anyhow::Result<(RedisServer, PathBuf)> {
    let server = RedisServer::start(&[settings, &["--repl-diskless-sync-delay", "0"]].concat())?;
    let mut client = server.connect()?;
    let () = client.set("saved", 1)?;
    let (_, directory): (String, String) = cmd("CONFIG").arg(&["GET", "dir"]).query(&mut client)?;
    Ok((server, directory.into()))
}

/// Returns the RDB preamble of an append-only file, and the commands after it. Redis 7 stores them in two files, and Redis 6 in one.
fn append_only_file() -> anyhow::Result<[Vec<u8>; 2]> {
    let (server, directory) = start_redis(&["--appendfsync", "always"])?;
    let mut client = server.connect()?;
    cmd("CONFIG").arg(&["SET", "appendonly", "yes"]).exec(&mut client)?;
    loop {
        let info: String = cmd("INFO").arg("persistence").query(&mut client)?;
        if info.contains("aof_rewrite_in_progress:0") && info.contains("aof_rewrite_scheduled:0") {
            break;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    let () = client.set("appended", 2)?;
    let read = |suffix| fs::read(directory.join(format!("appendonlydir/appendonly.aof.1.{suffix}")));
    Ok([read("base.rdb")?, read("incr.aof")?])
}

fn saved_file(settings: &[&str]) -> anyhow::Result<Vec<u8>> {
    let (server, directory) = start_redis(settings)?;
    cmd("SAVE").exec(&mut server.connect()?)?;
    Ok(fs::read(directory.join("dump.rdb"))?)
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn data_after_the_end_of_a_file_fails_the_import_before_anything_is_written() -> anyhow::Result<()> {
    let ring = Ring::start(&ONE_NODE)?;
    let directory = tempfile::tempdir()?;
    let [preamble, commands] = append_only_file()?;
    let (dump, unchecked) = (saved_file(&[])?, saved_file(&["--rdbchecksum", "no"])?);
    let mut failures = Vec::new();
    for (name, parts, remedy) in [
        ("append-only.rdb", [&preamble[..], &commands], "run SAVE"),
        ("commands.rdb", [&[][..], &commands], "run SAVE"),
        ("twice.rdb", [&dump[..], &dump], "each one separately"),
        ("unchecked.rdb", [&unchecked[..], &unchecked], "each one separately"),
        ("newline.rdb", [&dump[..], b"\n"], "more data follows"),
    ] {
        let path = directory.path().join(name);
        fs::write(&path, parts.concat())?;
        let mut check = |route: &str, output: &Output, has_written: bool| {
            let is_explained = String::from_utf8_lossy(&output.stderr).contains(remedy);
            let is_refused = !output.status.success() && is_explained && !has_written;
            failures.extend((!is_refused).then(|| format!("{name}, {route}: {}", output.status)));
        };
        for conversion in CONVERSIONS {
            let output = convert(conversion, &path)?;
            check(conversion, &output, !output.stdout.is_empty() && !conversion.contains('|'));
        }
        for flags in [&[][..], &["--only-missing"], &["--database", "0", "--without-undo"]] {
            let output = run_tool(&ring, &[&["restore", "--from", &url_of(&path)], flags].concat())?;
            let mut client = connect(&ring, 0)?;
            check(&format!("restore {flags:?}"), &output, client.del::<_, u64>("saved")? > 0);
        }
    }
    ensure!(failures.is_empty(), "{failures:#?}");
    Ok(())
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn every_file_that_redis_saves_is_imported() -> anyhow::Result<()> {
    let ring = Ring::start(&ONE_NODE)?;
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("dump.rdb");
    let [base, _] = append_only_file()?;
    let mut files =
        vec![("base", base), ("SAVE", saved_file(&[])?), ("SAVE", saved_file(&["--rdbchecksum", "no"])?)];
    for is_diskless in ["yes", "no"] {
        let (server, _) = start_redis(&["--repl-diskless-sync", is_diskless])?;
        let download =
            |to: &Path| Command::new("redis-cli").args(["-p", &server.port.to_string(), "--rdb"]).arg(to).output();
        ensure!(download(&path)?.status.success(), "redis-cli has failed");
        files.push(("--rdb FILE", fs::read(&path)?));
        files.push(("--rdb -", download(Path::new("-"))?.stdout));
    }
    for (origin, bytes) in files {
        fs::write(&path, bytes)?;
        let mut outputs = CONVERSIONS
            .map(|conversion| convert(conversion, &path))
            .into_iter()
            .collect::<anyhow::Result<Vec<_>>>()?;
        ensure!(
            outputs.iter().all(|output| output.stdout.starts_with(b"*5\r\n$7\r\nRESTORE")),
            "{origin}: {outputs:?}"
        );
        outputs.push(run_tool(&ring, &["restore", "--from", &url_of(&path), "--only-missing"])?);
        for output in outputs {
            let has_warning = String::from_utf8_lossy(&output.stderr).contains("incremental files");
            ensure!(output.status.success() && has_warning == (origin == "base"), "{origin}: {output:?}");
        }
        ensure!(connect(&ring, 0)?.del::<_, u64>("saved")? == 1, "{origin}: the key was not restored");
    }
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn data_after_the_end_of_a_backup_file_fails_the_restore() -> anyhow::Result<()> {
    let ring = Ring::start(&ONE_NODE)?;
    let directory = tempfile::tempdir()?;
    let mut client = connect(&ring, 0)?;
    let keys = [("ANNULUS_BACKUP_RECIPIENT", PUBLIC_KEY), ("ANNULUS_BACKUP_IDENTITY", SECRET_KEY)];
    for (name, file, variables) in [("plain", "00001.rdb.gz", &[][..]), ("encrypted", "00001.rdb.gz.age", &keys)] {
        let () = client.set("saved", 1)?;
        let run = |arguments: &[&str]| run_tool_with_env(&ring, arguments, variables);
        ensure!(run(&["backup", "--to", &url_of(directory.path()), "--name", name])?.status.success());
        let () = client.del("saved")?;
        let backup = directory.path().join(name);
        let bytes = fs::read(backup.join(file))?;
        fs::OpenOptions::new().append(true).open(backup.join(file))?.write_all(&bytes)?;
        let output = run(&["restore", "--from", &url_of(&backup), "--only-missing"])?;
        let report = report(&output)?;
        let message = report["message"].as_str().context("no message")?;
        ensure!(!output.status.success() && message.contains("appended"), "{name}: {report}");
        ensure!(!client.exists::<_, bool>("saved")?, "{name}: the key was written");
    }
    Ok(())
}
