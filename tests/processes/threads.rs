//! Nodes keep working while they cannot start threads, as at the PID limit of a pod.

use crate::backup::connect;
use annulus_tests::capacity::{Metrics, eventually};
use annulus_tests::ring::Ring;
use anyhow::{Context, ensure};
use redis::{Commands, cmd};
use std::process::Command;
use std::time::{Duration, Instant};

/// Longer than tokio keeps an idle thread by default.
const IDLE_TIME: Duration = Duration::from_secs(12);
const FAULT_TIME: Duration = Duration::from_secs(5);
const FIELDS: usize = 20_000;

fn comparisons(ring: &Ring, node: u16) -> anyhow::Result<u64> {
    Metrics::read(&format!("127.0.0.1:{}", ring.resp_port + 3000 + node))?.get("annulus_repair_comparisons_total")
}

/// The ring also fails the test if a node has panicked.
#[test]
#[ignore = "slow: make unit-system"]
fn requests_and_anti_entropy_continue_while_no_thread_can_start() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let [library, fault] = ["threads.so", "fault"].map(|name| dir.path().join(name).display().to_string());
    let compiler =
        Command::new("cc").args(["-shared", "-fPIC", "processes/threads.c", "-o", &library]).status()?;
    ensure!(compiler.success(), "cannot compile the library");
    let ring = Ring::start_with_env(&[("LD_PRELOAD", &library), ("NO_THREADS_FILE", &fault)], &["--nodes", "3"])?;
    let mut client = connect(&ring, 0)?;
    client.set_read_timeout(Some(Duration::from_secs(60)))?;
    let fields = Vec::from_iter((0..FIELDS).map(|field| (field, "x".repeat(100))));
    fields.chunks(1000).try_for_each(|fields| client.hset_multiple::<_, _, _, ()>("large", fields))?;
    std::thread::sleep(IDLE_TIME);

    std::fs::write(&fault, "")?;
    let started = Instant::now();
    while started.elapsed() < FAULT_TIME {
        (0..100).try_for_each(|key| client.set::<_, _, ()>(key, "value")).context("SET")?;
        ensure!(client.keys::<_, Vec<String>>("*").context("KEYS")?.len() == 101);
        ensure!(client.hvals::<_, Vec<String>>("large").context("HVALS")?.len() == FIELDS);
        let script = "for _ = 1, 2e7 do end return redis.call('INCR', KEYS[1])";
        cmd("EVAL").arg(script).arg(1).arg("counter").exec(&mut client).context("a long script")?;
        client.del::<_, ()>("counter")?;
    }
    std::fs::remove_file(&fault)?;

    for node in 0..3 {
        let before = comparisons(&ring, node)?;
        eventually(Duration::from_secs(60), || {
            client.set::<_, _, ()>("key", "value")?;
            ensure!(comparisons(&ring, node)? > before, "anti-entropy has stopped on node {node}");
            Ok(())
        })?;
    }
    Ok(())
}
