//! The cutover works even if the source refuses writes. If the source refuses the copy process itself, that
//! process exits with an error that names a remedy.

use super::connect;
use super::deployments::{
    Cluster, MANUAL_LOGIN, PERMISSIONS_ADDED_AFTER_0_10, create_manual_user, execute, info, query, scans,
};
use super::world::{CopyProcess, compare, fill, wait_until};
use crate::backup::ONE_NODE;
use annulus_tests::redis_server::RedisServer;
use annulus_tests::ring::Ring;
use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use std::slice::from_ref;

/// Migrates a source that refuses writes with `error` once `make_refuse` has run.
fn cut_over_without_a_write(error: &str, make_refuse: impl Fn(&RedisServer) -> Result<()>) -> Result<()> {
    let source = RedisServer::start(&[])?;
    let ring = Ring::start(&ONE_NODE)?;
    fill(&mut source.connect()?, 100)?;
    create_manual_user(&source, &PERMISSIONS_ADDED_AFTER_0_10)?;
    make_refuse(&source)?;
    let refusal = execute(&source, "SET annulus:switch 1").err();
    ensure!(format!("{refusal:?}").contains(error), "{refusal:?}");

    let mut copy = CopyProcess::start_with_env(&source.url(), &ring, &[], &MANUAL_LOGIN)?;
    copy.wait_for("all keys are equal")?;
    let scans_before = scans(from_ref(&source))?;
    execute(&source, "PUBLISH annulus:copy switch")?;
    copy.succeed()?;
    ensure!(scans(from_ref(&source))? == scans_before, "the cutover has compared all keys");
    ensure!(compare(&mut source.connect()?, &mut connect(&ring)?)? == 100);
    Ok(())
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn source_at_maxmemory_is_cut_over() -> Result<()> {
    cut_over_without_a_write("OOM", |source| execute(source, "CONFIG SET maxmemory 1"))
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn source_that_cannot_save_is_cut_over() -> Result<()> {
    cut_over_without_a_write("MISCONF", |source| {
        let (_, directory): (String, String) = query(source, "CONFIG GET dir")?;
        // Make saving fail: the server cannot replace a directory with its RDB file.
        std::fs::create_dir_all(format!("{directory}/dump.rdb/occupied"))?;
        redis::cmd("CONFIG").arg(&["SET", "save", "3600 1"]).exec(&mut source.connect()?)?;
        execute(source, "BGSAVE")?;
        wait_until("the save fails", || Ok(info(source, "rdb_last_bgsave_status")? == "err"))
    })
}

/// Large values make a pipeline of reads take several milliseconds, during which the remaining time of its keys falls.
#[test]
#[ignore = "needs redis-server: make unit-system"]
fn expiry_times_are_exact_if_the_user_may_read_them() -> Result<()> {
    const EXPIRES_AT_MS: u64 = 4_000_000_000_000;
    const KEYS: usize = 100;
    for (without, error_ms_max) in [(&[][..], 0), (&["+pexpiretime"], 1000)] {
        let source = RedisServer::start(&[])?;
        let ring = Ring::start(&ONE_NODE)?;
        create_manual_user(&source, without)?;
        for key in 0..KEYS {
            execute(&source, &format!("SET {key} {} PXAT {EXPIRES_AT_MS}", "v".repeat(100_000)))?;
        }
        CopyProcess::start_with_env(&source.url(), &ring, &["--once"], &MANUAL_LOGIN)?.succeed()?;
        let mut client = connect(&ring)?;
        for key in 0..KEYS {
            let expires_at_ms: u64 = redis::cmd("PEXPIRETIME").arg(key).query(&mut client)?;
            ensure!(expires_at_ms.abs_diff(EXPIRES_AT_MS) <= error_ms_max, "{key} expires at {expires_at_ms}");
        }
    }
    Ok(())
}

/// These sources do not replicate messages to the copy, and Redis 8.8 refuses all subscriptions at `maxmemory`.
#[test]
#[ignore = "needs redis-server: make unit-system"]
fn full_cluster_and_full_managed_source_are_cut_over_by_a_signal() -> Result<()> {
    let cluster = Cluster::start(&[0..=99, 100..=16_383], 0)?;
    let managed = RedisServer::start(&["--rename-command", "PSYNC", ""])?;
    for servers in [&cluster.servers[..], from_ref(&managed)] {
        let ring = Ring::start(&ONE_NODE)?;
        let source = servers.last().context("no server")?;
        execute(source, "SET key value")?;
        servers.iter().try_for_each(|server| execute(server, "CONFIG SET maxmemory 1"))?;
        let mut copy = CopyProcess::start(&source.url(), &ring, &[])?;
        copy.wait_for("all keys are equal")?;
        ensure!(query::<u8>(source, "EXPIRE key 5000")? == 1);
        copy.signal(Signal::SIGUSR1)?;
        copy.succeed()?;
        ensure!(redis::cmd("TTL").arg("key").query::<i64>(&mut connect(&ring)?)? > 0);
    }
    Ok(())
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn managed_source_is_cut_over_by_a_message() -> Result<()> {
    let source = RedisServer::start(&["--rename-command", "PSYNC", ""])?;
    let ring = Ring::start(&ONE_NODE)?;
    fill(&mut source.connect()?, 100)?;
    let mut copy = CopyProcess::start(&source.url(), &ring, &[])?;
    copy.wait_for("PUBLISH annulus:copy switch")?;
    execute(&source, "CONFIG SET maxmemory 1")?;
    execute(&source, "DEL value:1")?;
    execute(&source, "PUBLISH annulus:copy switch")?;
    let message = copy.succeed()?;
    ensure!(message.contains("the cutover compares all keys, because"), "{message}");
    ensure!(compare(&mut source.connect()?, &mut connect(&ring)?)? == 99);
    Ok(())
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn refusal_ends_the_first_attempt_with_a_remedy() -> Result<()> {
    let source = RedisServer::start(&[])?;
    fill(&mut source.connect()?, 100)?;
    create_manual_user(&source, &["+dump"])?;
    let wrong_password = [("REDIS_USERNAME", "copy"), ("REDIS_PASSWORD", "sailfish")];
    for (variables, remedy) in [
        (&MANUAL_LOGIN[..], "grant the user"),
        (&wrong_password, "correct REDIS_USERNAME and REDIS_PASSWORD"),
        (&[("REDIS_PASSWORD", "needless")], "unset REDIS_PASSWORD"),
    ] {
        let ring = Ring::start(&ONE_NODE)?;
        let outcome = CopyProcess::start_with_env(&source.url(), &ring, &[], variables)?.finish()?;
        ensure!(outcome.code == Some(2) && outcome.message.contains(remedy), "{outcome:?}");
    }
    Ok(())
}
