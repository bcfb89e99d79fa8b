//! Measures what a small database pays for the keys of another. Two rings have the same keys in database 8, and one of them also has
//! many keys in database 0.

use crate::keys::KeySpace;
use crate::report::median;
use crate::ring::{Launcher, Ring};
use crate::systems::connect;
use anyhow::{Context, ensure};
use redis::{Connection, cmd};
use std::path::{Path, PathBuf};
use std::time::Instant;

/// RESP ports of the first nodes of the measured ring and of the baseline.
const PORTS: [u16; 2] = [17921, 17971];
const SMALL_DATABASE: u8 = 8;
const KEYS_PER_WRITE: u32 = 1000;
const VALUE_BYTES: usize = 100;

/// Arguments of `databases`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of keys in the small database.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    keys: u32,
    /// Number of keys in the other database.
    #[arg(long, default_value_t = 1_000_000)]
    other_keys: u32,
    /// Number of measurements of each command. They alternate with those of the baseline, and the medians are compared.
    #[arg(long, default_value_t = 101, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Keep the data in this directory, and reuse the keys that it already has.
    #[arg(long)]
    keep: Option<PathBuf>,
}

/// Executes an operation, and returns the number of keys that it has found.
type Operation = fn(&mut Connection) -> anyhow::Result<usize>;

/// Runs the benchmark, and prints a table.
///
/// # Errors
/// Fails if a ring does not start, or a reply is wrong.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let temporary = tempfile::tempdir().context("creating a directory for the data")?;
    let directory = arguments.keep.as_deref().unwrap_or(temporary.path());
    let mut rings = [
        start(&directory.join("shared"), PORTS[0], arguments.keys, arguments.other_keys)?,
        start(&directory.join("alone"), PORTS[1], arguments.keys, 0)?,
    ];
    let operations: [(&str, u32, Operation); 4] = [
        ("`DBSIZE`", arguments.keys, |client| Ok(cmd("DBSIZE").query(client)?)),
        ("`RANDOMKEY`", 1, |client| Ok(cmd("RANDOMKEY").query::<Option<String>>(client)?.iter().len())),
        ("a full `SCAN`", arguments.keys, scan),
        ("`KEYS *`", arguments.keys, |client| Ok(cmd("KEYS").arg("*").query::<Vec<String>>(client)?.len())),
    ];
    println!("| command | beside the other keys, ms | alone, ms | ratio |\n|---|---:|---:|---:|");
    for (name, expected, operation) in operations {
        let mut times_ms = [Vec::new(), Vec::new()];
        for _ in 0..arguments.rounds {
            for ((_, client), times_ms) in rings.iter_mut().zip(&mut times_ms) {
                let started = Instant::now();
                let found = operation(client)?;
                times_ms.push(started.elapsed().as_secs_f64() * 1000.0);
                ensure!(found == expected as usize, "{name} found {found} keys instead of {expected}");
            }
        }
        let [shared, alone] = times_ms.map(median);
        println!("| {name} | {shared:.1} | {alone:.1} | {:.2} |", shared / alone);
    }
    Ok(())
}

/// Starts a ring, writes the keys that it lacks, and returns it with a client of the small database.
fn start(directory: &Path, port: u16, keys: u32, other_keys: u32) -> anyhow::Result<(Ring, Connection)> {
    let ring = Launcher::new(directory, port).option("--partitions", 1024).start()?;
    let (mut client, values) = (connect(&ring.status()?.nodes[0].resp)?, KeySpace::new(0, VALUE_BYTES));
    for (database, count) in [(0, other_keys), (SMALL_DATABASE, keys)] {
        cmd("SELECT").arg(database).exec(&mut client)?;
        let existing: u32 = cmd("DBSIZE").query(&mut client)?;
        for first in (existing..count).step_by(KEYS_PER_WRITE as usize) {
            let numbers = first..count.min(first + KEYS_PER_WRITE);
            let pairs: Vec<_> =
                numbers.map(|number| (KeySpace::key(number), values.value(number.into()))).collect();
            cmd("MSET").arg(pairs).exec(&mut client)?;
        }
    }
    ring.wait_until_idle()?;
    Ok((ring, client))
}

fn scan(client: &mut Connection) -> anyhow::Result<usize> {
    let (mut cursor, mut found) = (0, 0);
    loop {
        let (next, keys): (u64, Vec<String>) = cmd("SCAN").arg(cursor).query(client)?;
        (cursor, found) = (next, found + keys.len());
        if cursor == 0 {
            return Ok(found);
        }
    }
}
