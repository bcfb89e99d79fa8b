//! A source that refuses writes can be cut over. A source that refuses the copy ends it with a remedy.

use super::connect;
use super::deployments::{MANUAL_LOGIN, create_manual_user, execute, info, query, scans};
use super::world::{CopyProcess, compare, fill, wait_until};
use crate::backup::ONE_NODE;
use annulus_tests::redis_server::RedisServer;
use annulus_tests::ring::Ring;
use anyhow::{Result, ensure};
use std::slice::from_ref;

/// Migrates a source that refuses writes with `error` once `make_refuse` has run.
fn cut_over_without_a_write(error: &str, make_refuse: impl Fn(&RedisServer) -> Result<()>) -> Result<()> {
    let source = RedisServer::start(&[])?;
    let ring = Ring::start(&ONE_NODE)?;
    fill(&mut source.connect()?, 100)?;
    create_manual_user(&source, &[])?;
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
        // The server cannot replace a directory with its file.
        std::fs::create_dir_all(format!("{directory}/dump.rdb/occupied"))?;
        redis::cmd("CONFIG").arg(&["SET", "save", "3600 1"]).exec(&mut source.connect()?)?;
        execute(source, "BGSAVE")?;
        wait_until("the save fails", || Ok(info(source, "rdb_last_bgsave_status")? == "err"))
    })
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
