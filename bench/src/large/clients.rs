//! Benchmark clients. Each has its own thread and a standalone (not cluster-aware) connection, and waits for each reply before it
//! sends the next request.

use crate::keys::KeySpace;
use crate::systems::connect;
use anyhow::{Context, ensure};
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use std::time::Instant;

pub const VALUE_BYTES: usize = 500;
/// Number of threads that write the initial keys.
const FILL_THREADS: u32 = 8;
const KEYS_PER_MSET: usize = 128;
/// Maximum attempts for each `MSET`, which may time out on a busy machine. Repeating the whole [`fill`] would take too long.
const MSET_ATTEMPTS: u32 = 5;
/// The precision of the latency histograms.
const SIGNIFICANT_DIGITS: u8 = 3;

/// A workload: clients that send one command at a time, each for a random key.
#[derive(Clone, Copy)]
pub struct Load {
    pub clients: usize,
    /// The clients choose from the keys with the numbers `0..keys`.
    pub keys: u32,
    /// Whether the clients send `SET` rather than `GET`.
    pub writes: bool,
}

/// The measurements of one run of a [`Load`].
pub struct Outcome {
    /// Latencies of successful requests, in microseconds.
    latency: Histogram<u64>,
    seconds: f64,
    /// One error for each client that failed.
    pub errors: Vec<String>,
}

impl Outcome {
    pub fn requests(&self) -> u64 {
        self.latency.len()
    }

    /// Returns the successful requests per second.
    pub fn rate(&self) -> f64 {
        self.requests() as f64 / self.seconds
    }

    pub fn latency_ms(&self, quantile: f64) -> f64 {
        self.latency.value_at_quantile(quantile) as f64 / 1000.0
    }
}

/// Writes each of the keys `0..key_count` once, with values that do not compress.
pub fn fill(address: &str, key_count: u32) -> anyhow::Result<()> {
    let fill_share = |thread: u32| {
        let (mut connection, mut random) = (connect(address)?, SmallRng::seed_from_u64(thread.into()));
        let (mut keys, mut value) =
            ((thread..key_count).step_by(FILL_THREADS as usize).peekable(), [0; VALUE_BYTES]);
        while keys.peek().is_some() {
            let mut mset = redis::cmd("MSET");
            for key in keys.by_ref().take(KEYS_PER_MSET) {
                random.fill_bytes(&mut value);
                mset.arg(KeySpace::key(key)).arg(&value[..]);
            }
            for attempts_left in (0..MSET_ATTEMPTS).rev() {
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
        let handles: Vec<_> = (0..FILL_THREADS).map(|thread| threads.spawn(move || fill_share(thread))).collect();
        handles.into_iter().try_for_each(|thread| thread.join().ok().context("a client panicked")?)
    })
}

impl Load {
    /// Runs until `is_over` returns true, with the clients spread over the addresses.
    pub fn run(self, addresses: &[String], is_over: &(dyn Fn() -> bool + Sync)) -> anyhow::Result<Outcome> {
        let started = Instant::now();
        let mut total = Outcome { latency: Histogram::new(SIGNIFICANT_DIGITS)?, seconds: 0.0, errors: Vec::new() };
        std::thread::scope(|threads| {
            let start = |address| threads.spawn(move || self.run_client(address, is_over));
            let addresses = addresses.iter().map(String::as_str).cycle();
            let clients: Vec<_> = addresses.take(self.clients).map(start).collect();
            for client in clients {
                let (latency, error) = client.join().ok().context("a client panicked")??;
                total.latency.add(latency)?;
                total.errors.extend(error);
            }
            Ok(Outcome { seconds: started.elapsed().as_secs_f64(), ..total })
        })
    }

    /// Runs one client until `is_over` returns true or a request fails. Returns the latencies, and the error if there was one.
    fn run_client(
        self,
        address: &str,
        is_over: &dyn Fn() -> bool,
    ) -> anyhow::Result<(Histogram<u64>, Option<String>)> {
        let mut connection = connect(address)?;
        let mut random: SmallRng = rand::make_rng();
        let mut latency = Histogram::new(SIGNIFICANT_DIGITS)?;
        let mut value = [0; VALUE_BYTES];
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
