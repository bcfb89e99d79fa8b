//! A restore that cannot store a key fails and lists the key, unless `--allow-skipped-keys` is set. No key is restored in part.

use crate::backup::{ONE_NODE, connect, report, run_tool, run_tool_with_env};
use crate::follow::{ALLOW_DISCARD, BackgroundTool};
use annulus_tests::capacity::eventually;
use annulus_tests::kvc::sibling_binary;
use annulus_tests::ring::Ring;
use anyhow::{Context, ensure};
use redis::{Commands, cmd};
use std::process::{Command, Output};
use std::time::Duration;
use tempfile::TempDir;

const ALLOW: &str = "--allow-skipped-keys";

// The type bytes and opcodes of the RDB format.
const STRING: u8 = 0;
const SET: u8 = 2;
const SORTED_SET: u8 = 5;
const MODULE: u8 = 7;
const EXPIRING_SET: u8 = 32;
const LIBRARY: u8 = 245;
const SELECT: u8 = 254;

fn length(length: usize) -> Vec<u8> {
    [&[0x81][..], &(length as u64).to_be_bytes()].concat()
}

fn string(bytes: impl AsRef<[u8]>) -> Vec<u8> {
    [&length(bytes.as_ref().len()), bytes.as_ref()].concat()
}

fn record(kind: u8, key: &str, value: &[u8]) -> Vec<u8> {
    [&[kind][..], &string(key), value].concat()
}

/// Encodes a set or sorted set whose members are numbered, and padded to these sizes.
fn collection(kind: u8, key: &str, sizes: &[usize]) -> Vec<u8> {
    let member = |(number, &bytes): (usize, &usize)| {
        let mut name = number.to_string().into_bytes();
        name.resize(bytes, b'.');
        let score = (kind == SORTED_SET).then(|| (number as f64).to_le_bytes());
        string(name).into_iter().chain(score.into_iter().flatten())
    };
    let members = sizes.iter().enumerate().flat_map(member);
    record(kind, key, &length(sizes.len()).into_iter().chain(members).collect::<Vec<_>>())
}

/// Writes an RDB file without a checksum. Returns its directory and URL.
fn rdb_file(records: &[Vec<u8>]) -> anyhow::Result<(TempDir, String)> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("dump.rdb");
    std::fs::write(&path, [&b"REDIS0009"[..], &records.concat(), b"\xff", &[0; 8]].concat())?;
    Ok((directory, format!("file://{}", path.display())))
}

/// Checks the exit code, the phase and the number of skipped keys, and that the message contains `phrase`.
fn check(output: &Output, code: i32, skipped: u64, phrase: &str) -> anyhow::Result<()> {
    let report = report(output)?;
    let phase = if code == 0 { "Succeeded" } else { "Failed" };
    ensure!(output.status.code() == Some(code) && report["phase"] == phase, "{}: {report}", output.status);
    let message = report["message"].as_str().context("no message")?;
    ensure!(report["skipped"] == skipped && message.contains(phrase), "{report}");
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn sorted_set_with_an_oversized_member_is_not_restored_in_part() -> anyhow::Result<()> {
    let ring = Ring::start(&ONE_NODE)?;
    let mut client = connect(&ring, 0)?;
    let sizes = [vec![8; 3000], vec![9_000_000]].concat();
    let (_directory, url) =
        rdb_file(&[collection(SORTED_SET, "scores", &sizes), record(STRING, "small", &string("1"))])?;
    let listed = "key \"scores\" in database 0: ";
    for _attempt in 0..2 {
        let output = run_tool(&ring, &["restore", "--from", &url])?;
        let keys: Vec<String> = client.keys("*")?;
        ensure!(keys == ["small"], "{keys:?}");
        check(&output, 2, 1, listed)?;
        check(&output, 2, 1, ALLOW)?;
    }
    // The second run finds the restore complete, and still lists the key.
    for _attempt in 0..2 {
        check(&run_tool(&ring, &["restore", "--from", &url, ALLOW])?, 0, 1, listed)?;
    }

    let _: () = client.zadd("scores", "newer", 1)?;
    check(&run_tool(&ring, &["restore", "--from", &url, "--keys", "scores"])?, 2, 1, listed)?;
    ensure!(client.zrange::<_, Vec<String>>("scores", 0, -1)? == ["newer"]);
    Ok(())
}

/// The small members are spread over the pages of all large ones, which together exceed the limits of a transaction.
#[test]
#[ignore = "slow: make unit-system"]
fn set_with_large_and_small_members_is_restored() -> anyhow::Result<()> {
    let ring = Ring::start(&ONE_NODE)?;
    let sizes = [vec![500_000; 80], vec![8; 2000]].concat();
    let (_directory, url) = rdb_file(&[collection(SET, "mixed", &sizes)])?;
    check(&run_tool(&ring, &["restore", "--from", &url])?, 0, 0, "")?;
    ensure!(connect(&ring, 0)?.scard::<_, usize>("mixed")? == sizes.len());
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn documents_of_redisjson_1_are_restored() -> anyhow::Result<()> {
    let ring = Ring::start(&ONE_NODE)?;
    let integer = |number| [vec![2], length(number)].concat();
    let text = |text: &str| [vec![5], string(text)].concat();
    let member = |name, value: &[Vec<u8>]| [integer(0x80), text(name), value.concat()].concat();
    let document = [
        // The module type ReJSON-RL, in encoding 0.
        b"\x81\x45\xe2\x52\x38\xdf\x91\x2c\x00".to_vec(),
        integer(0x20),
        integer(2),
        member("name", &[integer(0x02), text("Ada")]),
        member("tags", &[integer(0x40), integer(2), integer(0x08), integer(7), integer(0x01)]),
        vec![0],
    ];
    let (_directory, url) = rdb_file(&[record(MODULE, "user", &document.concat())])?;
    check(&run_tool(&ring, &["restore", "--from", &url])?, 0, 0, "")?;
    let found: String = cmd("JSON.GET").arg("user").query(&mut connect(&ring, 0)?)?;
    ensure!(found == r#"{"name":"Ada","tags":[7,null]}"#, "{found}");
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn every_kind_of_skipped_data_is_listed() -> anyhow::Result<()> {
    let ring = Ring::start(&ONE_NODE)?;
    let (_directory, url) = rdb_file(&[
        [vec![LIBRARY], string("#!js name=script\n")].concat(),
        record(STRING, "small", &string("1")),
        record(MODULE, "series", &[5, 0]),
        record(STRING, &"long".repeat(20_000), &string("1")),
        record(EXPIRING_SET, "sessions", &[length(1), string("a"), string("2000000000")].concat()),
        vec![SELECT, 16],
        record(STRING, "far", &string("1")),
    ])?;
    let output = run_tool(&ring, &["restore", "--from", &url])?;
    check(&output, 2, 5, "")?;
    let log = String::from_utf8_lossy(&output.stderr);
    for phrase in ["Engine 'js'", "\"series\"", "\"longlong", "\"sessions\"", "\"far\" in database 16"] {
        ensure!(log.contains(phrase), "{phrase} is not listed");
    }
    ensure!(log.len() < 10_000, "the long name is not shortened");
    ensure!(connect(&ring, 0)?.keys::<_, Vec<String>>("*")? == ["small"]);
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn conversion_fails_if_it_skips_a_key() -> anyhow::Result<()> {
    let (directory, _) = rdb_file(&[record(MODULE, "series", &[5, 0]), record(STRING, "small", &string("1"))])?;
    for flags in [&[][..], &[ALLOW]] {
        let mut command = Command::new(sibling_binary("annulus-node")?);
        let output = command.arg("convert-rdb").arg(directory.path().join("dump.rdb")).args(flags).output()?;
        ensure!(output.status.success() != flags.is_empty(), "{output:?}");
        ensure!(String::from_utf8_lossy(&output.stderr).contains("\"series\""), "{output:?}");
        ensure!(String::from_utf8_lossy(&output.stdout).contains("small"), "{output:?}");
    }
    Ok(())
}

/// The document exceeds the standby's limit on the size of a value.
#[test]
#[ignore = "slow: make unit-system"]
fn standby_that_skips_keys_stops_unless_that_is_allowed() -> anyhow::Result<()> {
    let (primary, directory) = (Ring::start(&ONE_NODE)?, tempfile::tempdir()?);
    let standby = Ring::start_with_env(&[("ANNULUS_VALUE_BYTES_MAX", "100000")], &ONE_NODE)?;
    let url = format!("file://{}", directory.path().display());
    let _: () = connect(&primary, 0)?.set("small", 1)?;
    let document = format!("\"{}\"", "x".repeat(200_000));
    cmd("JSON.SET").arg(&["document", "$", &document]).exec(&mut connect(&primary, 0)?)?;
    ensure!(run_tool(&primary, &["backup", "--to", &url, "--name", "first"])?.status.success());

    let mut follower = BackgroundTool::follow(&standby, &url)?;
    let status = eventually(Duration::from_secs(30), || follower.process.try_wait()?.context("it still follows"))?;
    ensure!(status.code() == Some(2), "{status}");
    let promote = |flags: &[&str]| {
        run_tool_with_env(&standby, &[&["restore", "--from", &url], flags].concat(), &ALLOW_DISCARD)
    };
    check(&promote(&[])?, 2, 1, "\"document\"")?;

    // The operator sets the flag through the environment.
    let follow = ["restore", "--from", &url, "--follow", "--anew"];
    let follower = BackgroundTool::start_with_env(&standby, &follow, &[("ANNULUS_ALLOW_SKIPPED_KEYS", "true")])?;
    follower.wait_until_applied(&url, "first")?;
    follower.wait_until("the key is listed", |progress| progress["message"].to_string().contains("document"))?;
    drop(follower);
    // The standby is up to date, so a promotion reads no backup.
    check(&promote(&[])?, 2, 1, "\"document\"")?;
    check(&promote(&[ALLOW])?, 0, 1, "\"document\"")?;
    ensure!(connect(&standby, 0)?.keys::<_, Vec<String>>("*")? == ["small"]);
    Ok(())
}
