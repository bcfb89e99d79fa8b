//! Migration from Annulus to Redis.

use crate::backup::{ONE_NODE, PUBLIC_KEY, SECRET_KEY, connect, fill, run_tool_with_env};
use annulus_tests::kvc::sibling_binary;
use annulus_tests::redis_server::RedisServer;
use annulus_tests::ring::Ring;
use anyhow::ensure;
use rand::Rng;
use redis::{Commands, Connection, Value, cmd};
use std::fs::File;
use std::process::Command;

/// Migration tools copy only database 0 from a server that reports cluster mode.
#[test]
fn cluster_mode_is_reported_unless_disabled() -> anyhow::Result<()> {
    for (environment, field, setting) in [
        (&[][..], "cluster_enabled:1", "yes"),
        (&[("ANNULUS_REPORT_STANDALONE", "true")], "cluster_enabled:0", "no"),
        (&[("ANNULUS_REFUSE_CLUSTER", "true")], "cluster_enabled:0", "no"),
    ] {
        let ring = Ring::start_with_env(environment, &ONE_NODE)?;
        let mut client = connect(&ring, 0)?;
        for command in [
            &["INFO", "cluster"][..],
            &["EVAL", "return redis.call('INFO')", "0"],
            &["EVAL", "return redis.call('INFO')", "1", "key"],
        ] {
            let info: String = cmd(command[0]).arg(&command[1..]).query(&mut client)?;
            ensure!(info.contains(field), "{command:?}: {info}");
        }
        let (_, found): (String, String) = cmd("CONFIG").arg(&["GET", "cluster-enabled"]).query(&mut client)?;
        ensure!(found == setting, "cluster-enabled is {found}");
        let is_refused = environment.iter().any(|(name, _)| *name == "ANNULUS_REFUSE_CLUSTER");
        for command in [&["CLUSTER", "SLOTS"][..], &["CLUSTER", "INFO"], &["READONLY"]] {
            let error = cmd(command[0]).arg(&command[1..]).exec(&mut client).err();
            let detail = error.as_ref().and_then(redis::RedisError::detail);
            ensure!(
                detail == is_refused.then_some("This instance has cluster support disabled"),
                "{command:?}: {error:?}"
            );
        }
    }
    Ok(())
}

/// Follows the procedure in `docs/from-redis.md`.
#[test]
#[ignore = "needs redis-server: make unit-long"]
fn backup_of_several_files_is_loaded_by_redis() -> anyhow::Result<()> {
    let (ring, directory, redis_directory) = (Ring::start(&ONE_NODE)?, tempfile::tempdir()?, tempfile::tempdir()?);
    let url = format!("file://{}", directory.path().display());
    let mut client = connect(&ring, 0)?;
    fill(&mut client)?;
    // Write enough incompressible data for two files, including a large stream.
    let mut noise = vec![0; 500_000];
    rand::rng().fill_bytes(&mut noise);
    for number in 0..320 {
        let _: () = client.set(format!("noise:{number}"), &noise[number..])?;
    }
    for _ in 0..8 {
        cmd("XADD").arg(&["large", "*", "field"]).arg(&noise).exec(&mut client)?;
    }
    let arguments = ["backup", "--to", &url, "--name", "last"];
    ensure!(run_tool_with_env(&ring, &arguments, &[("ANNULUS_BACKUP_RECIPIENT", PUBLIC_KEY)])?.status.success());
    ensure!(directory.path().join("last/00002.rdb.gz.age").exists(), "the backup has only one file");

    let (node, dump) = (sibling_binary("annulus-node")?, redis_directory.path().join("dump.rdb"));
    let mut export = Command::new(&node);
    export.args(["export-rdb", "--from", &format!("{url}/last")]).env("ANNULUS_BACKUP_IDENTITY", SECRET_KEY);
    ensure!(export.stdout(File::create(&dump)?).status()?.success(), "the export failed");
    let redis =
        RedisServer::start(&["--dir", &redis_directory.path().display().to_string(), "--appendonly", "no"])?;
    compare(&mut client, &mut redis.connect()?)?;

    let running = RedisServer::start(&[])?;
    let pipeline = r#""$0" convert-rdb "$1" | redis-cli -u "$2" --pipe"#;
    ensure!(Command::new("sh").args(["-c", pipeline]).args([node, dump]).arg(running.url()).status()?.success());
    compare(&mut client, &mut running.connect()?)
}

/// Checks that Redis has the keys, expiry times, consumer group and function that `fill` has written to Annulus.
fn compare(annulus: &mut Connection, redis: &mut Connection) -> anyhow::Result<()> {
    let mut read = |command: &[&str]| {
        let [expected, found] =
            [&mut *annulus, &mut *redis].map(|server| cmd(command[0]).arg(&command[1..]).query::<Value>(server));
        let (mut expected, mut found) = (expected?, found?);
        for reply in [&mut expected, &mut found] {
            if let (Value::Array(unordered), "KEYS" | "SMEMBERS") = (reply, command[0]) {
                unordered.sort_by_cached_key(|element| format!("{element:?}"));
            }
        }
        ensure!(expected == found, "the replies to {command:?} differ");
        Ok(found)
    };
    for database in ["3", "0"] {
        read(&["SELECT", database])?;
        for key in &redis::from_redis_value::<Vec<String>>(read(&["KEYS", "*"])?)? {
            read(&["PEXPIRETIME", key])?;
            match redis::from_redis_value::<String>(read(&["TYPE", key])?)?.as_str() {
                "list" => read(&["LRANGE", key, "0", "-1"]),
                "set" => read(&["SMEMBERS", key]),
                "hash" => read(&["HGETALL", key]),
                "zset" => read(&["ZRANGE", key, "0", "-1", "WITHSCORES"]),
                "stream" => read(&["XRANGE", key, "-", "+"]),
                _ => read(&["GET", key]),
            }?;
        }
    }
    read(&["XPENDING", "stream:7", "workers"])?;
    read(&["FCALL", "word", "0"]).map(drop)
}
