//! Redis functions, loaded and called on every node of a `Ring`: a cluster of local processes.

use annulus_tests::ring::Ring;
use anyhow::ensure;
use redis::{Cmd, Connection, FromRedisValue, cmd};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

const NODES: u16 = 5;
/// The library is loaded once for each version from 1 to this number.
const LAST_VERSION: u64 = 60;
/// Maximum number of attempts for a command that fails because too few nodes respond in time, as on a busy machine.
const ATTEMPTS_MAX: usize = 20;

fn connect(ring: &Ring, node: u16) -> anyhow::Result<Connection> {
    let connection = redis::Client::open(format!("redis://{}/", ring.address(node)))?.get_connection()?;
    connection.set_read_timeout(Some(Duration::from_secs(20)))?;
    Ok(connection)
}

/// Executes an idempotent command, and retries it after `CLUSTERDOWN`.
fn query_with_retry<T: FromRedisValue>(command: &Cmd, connection: &mut Connection) -> anyhow::Result<T> {
    for _ in 1..ATTEMPTS_MAX {
        match command.query(connection) {
            Err(error) if error.code() == Some("CLUSTERDOWN") => {}
            result => return Ok(result?),
        }
    }
    Ok(command.query(connection)?)
}

/// A library is replaced repeatedly, each time through the next node, while a client of each node calls its function. The function
/// returns the library's version.
#[test]
fn no_node_runs_old_code_after_a_library_is_replaced() -> anyhow::Result<()> {
    let mut ring = Ring::start(&["--nodes", &NODES.to_string()])?;
    let loaded_version = AtomicU64::new(0);
    let load = |version: u64| -> anyhow::Result<()> {
        let code = format!(
            "#!lua name=versions\n\
             redis.register_function('version', function(keys) redis.call('set', keys[1], 1) return {version} end)"
        );
        let mut connection = connect(&ring, u16::try_from(version % u64::from(NODES))?)?;
        let _: String = query_with_retry(cmd("FUNCTION").arg(&["LOAD", "REPLACE", &code]), &mut connection)?;
        loaded_version.store(version, SeqCst);
        Ok(())
    };
    load(1)?;
    let call_repeatedly = |node: u16| -> anyhow::Result<()> {
        let (mut connection, mut newest) = (connect(&ring, node)?, 0);
        for calls in 0.. {
            // Stop after one call has been checked against the last version. `newest` still has the value from the previous call.
            if newest == LAST_VERSION {
                break;
            }
            newest = loaded_version.load(SeqCst);
            // Use many hash slots, so that every node executes some calls.
            let key = format!("calls:{node}:{}", calls % 50);
            let executed: u64 = query_with_retry(cmd("FCALL").arg("version").arg(1).arg(key), &mut connection)?;
            ensure!(executed >= newest, "node {node} ran version {executed} after version {newest} was loaded");
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let callers: Vec<_> = (0..NODES).map(|node| scope.spawn(move || call_repeatedly(node))).collect();
        let loaded = (2..=LAST_VERSION).try_for_each(load);
        // The callers run until they see the last version, so store it even if loading failed.
        loaded_version.store(LAST_VERSION, SeqCst);
        loaded?;
        callers.into_iter().try_for_each(|caller| caller.join().expect("a caller panicked"))
    })?;
    ring.stop()
}
