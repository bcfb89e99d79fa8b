//! Closed-loop, non-cluster clients, each on its own thread.

use crate::keys::KeySpace;
use crate::systems::connect;
use anyhow::{Context, ensure};
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{Rng, RngCore, SeedableRng};
use std::time::Instant;

pub const VALUE_BYTES: usize = 500;
const LOADERS: u32 = 8;
/// Keys in one `MSET`.
const LOAD_BATCH: usize = 128;
/// A request may time out on a busy machine, which should not abort the lengthy loading of the keys.
const LOAD_ATTEMPTS: u32 = 5;

/// Clients that send one command at a time, each for a random key.
#[derive(Clone, Copy)]
pub struct Load {
    pub clients: usize,
    /// The number of keys that they choose from, starting at the first.
    pub keys: u32,
    pub writes: bool,
}

pub struct Outcome {
    /// Latencies of successful requests, in microseconds.
    latency: Histogram<u64>,
    seconds: f64,
    pub errors: Vec<String>,
}

impl Outcome {
    pub fn requests(&self) -> u64 {
        self.latency.len()
    }

    pub fn rate(&self) -> f64 {
        self.requests() as f64 / self.seconds
    }

    pub fn latency_ms(&self, quantile: f64) -> f64 {
        self.latency.value_at_quantile(quantile) as f64 / 1000.0
    }
}

/// Writes every key once, with values that do not compress.
pub fn fill(address: &str, keys: u32) -> anyhow::Result<()> {
    let fill = |loader: u32| {
        let (mut connection, mut random) = (connect(address)?, SmallRng::seed_from_u64(loader.into()));
        let (mut keys, mut value) = ((loader..keys).step_by(LOADERS as usize).peekable(), [0; VALUE_BYTES]);
        while keys.peek().is_some() {
            let mut mset = redis::cmd("MSET");
            for key in keys.by_ref().take(LOAD_BATCH) {
                random.fill_bytes(&mut value);
                mset.arg(KeySpace::key(key)).arg(&value[..]);
            }
            for attempts_left in (0..LOAD_ATTEMPTS).rev() {
                match mset.exec(&mut connection) {
                    Ok(()) => break,
                    Err(error) if attempts_left > 0 => {
                        eprintln!("retrying a failed MSET: {:.200}", error.to_string())
                    }
                    Err(error) => return Err(error).context("loading the keys"),
                }
            }
        }
        anyhow::Ok(())
    };
    std::thread::scope(|threads| {
        let loaders: Vec<_> = (0..LOADERS).map(|loader| threads.spawn(move || fill(loader))).collect();
        loaders.into_iter().try_for_each(|loader| loader.join().ok().context("a client panicked")?)
    })
}

impl Load {
    /// Runs until `is_over`, with the clients spread over the addresses.
    pub fn run(self, addresses: &[String], is_over: &(dyn Fn() -> bool + Sync)) -> anyhow::Result<Outcome> {
        let started = Instant::now();
        let mut all = Outcome { latency: Histogram::new(3)?, seconds: 0.0, errors: Vec::new() };
        std::thread::scope(|threads| {
            let start = |address| threads.spawn(move || self.client(address, is_over));
            let addresses = addresses.iter().map(String::as_str).cycle();
            let clients: Vec<_> = addresses.take(self.clients).map(start).collect();
            for client in clients {
                let (latency, error) = client.join().ok().context("a client panicked")??;
                all.latency.add(latency)?;
                all.errors.extend(error);
            }
            Ok(Outcome { seconds: started.elapsed().as_secs_f64(), ..all })
        })
    }

    /// Runs one client until `is_over` or its first error. Returns its latencies and that error.
    fn client(
        self,
        address: &str,
        is_over: &dyn Fn() -> bool,
    ) -> anyhow::Result<(Histogram<u64>, Option<String>)> {
        let (mut connection, mut random) = (connect(address)?, SmallRng::from_os_rng());
        let (mut latency, mut value) = (Histogram::new(3)?, [0; VALUE_BYTES]);
        let mut request = || {
            let key = KeySpace::key(random.random_range(0..self.keys));
            if self.writes {
                random.fill_bytes(&mut value);
                return Ok(redis::cmd("SET").arg(key).arg(&value[..]).exec(&mut connection)?);
            }
            let read: Option<Vec<u8>> = redis::cmd("GET").arg(&key).query(&mut connection)?;
            ensure!(read.is_some_and(|read| read.len() == VALUE_BYTES), "{key} is missing");
            Ok(())
        };
        while !is_over() {
            let sent = Instant::now();
            if let Err(error) = request() {
                return Ok((latency, Some(error.to_string())));
            }
            latency.record(u64::try_from(sent.elapsed().as_micros())?)?;
        }
        Ok((latency, None))
    }
}
