//! Measures two latencies of the machine itself while a test runs: syncing a write to the disk, and waking up a thread. They are
//! reported next to the request latencies, as a baseline.

use crate::latencies::{Latencies, RecentLatencies};
use anyhow::Context;
use std::fs::File;
use std::io::{Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Interval between samples of each kind.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// Size of each write, which is about the size of a request.
const WRITE_BYTES: usize = 1_000;
/// File size at which writing wraps around to the start.
const FILE_BYTES_MAX: usize = 16 << 20;

/// Two background threads that take samples until the probe is dropped.
pub struct Probe {
    stop: Arc<AtomicBool>,
    sync: Arc<RecentLatencies>,
    wake: Arc<RecentLatencies>,
    threads: Vec<JoinHandle<()>>,
}

/// The samples between two calls of [`Probe::take`].
#[derive(Debug, Default)]
pub struct ProbeSamples {
    /// Latency of appending to a file and syncing it.
    pub sync: Latencies,
    /// How much later than requested a sleeping thread wakes up.
    pub wake: Latencies,
}

impl ProbeSamples {
    /// Adds the samples of `other` to these.
    pub fn add(&mut self, other: &Self) {
        self.sync.add(&other.sync);
        self.wake.add(&other.wake);
    }
}

impl Probe {
    /// Starts measuring, with an unnamed temporary file in this directory.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn start(directory: &Path) -> anyhow::Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let (sync, wake) = (Arc::<RecentLatencies>::default(), Arc::<RecentLatencies>::default());
        let file = tempfile::tempfile_in(directory).context("creating a temporary file")?;
        let syncing = std::thread::spawn({
            let (stop, sync) = (stop.clone(), sync.clone());
            move || measure_syncs(file, &stop, &sync)
        });
        let waking = std::thread::spawn({
            let (stop, wake) = (stop.clone(), wake.clone());
            move || measure_wakeups(&stop, &wake)
        });
        Ok(Self { stop, sync, wake, threads: vec![syncing, waking] })
    }

    /// Returns the samples since the last call.
    #[must_use]
    pub fn take(&self) -> ProbeSamples {
        ProbeSamples { sync: self.sync.take(), wake: self.wake.take() }
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            // Ignore a panic: it shows up as missing samples.
            let _ = thread.join();
        }
    }
}

fn measure_syncs(mut file: File, stop: &AtomicBool, sync: &RecentLatencies) {
    let mut written = 0;
    while !stop.load(Ordering::Relaxed) {
        let started = Instant::now();
        let durable = file.write_all(&[7; WRITE_BYTES]).and_then(|()| file.sync_data());
        if durable.is_ok() {
            sync.record(started.elapsed());
        }
        written += WRITE_BYTES;
        if written > FILE_BYTES_MAX && file.seek(SeekFrom::Start(0)).is_ok() {
            written = 0;
        }
        std::thread::sleep(SAMPLE_INTERVAL);
    }
}

fn measure_wakeups(stop: &AtomicBool, wake: &RecentLatencies) {
    while !stop.load(Ordering::Relaxed) {
        let started = Instant::now();
        std::thread::sleep(SAMPLE_INTERVAL);
        wake.record(started.elapsed().saturating_sub(SAMPLE_INTERVAL));
    }
}
