//! Processor time and memory of processes, as Linux counts them.

use anyhow::Context;
use std::time::{Duration, Instant};

/// Linux counts processor time in hundredths of a second here, whatever the machine.
const TICK: Duration = Duration::from_millis(10);
/// The interval over which [`until_idle`] measures.
const IDLE_WINDOW: Duration = Duration::from_secs(2);

/// Processor time of all threads of these processes, user and system.
///
/// # Errors
/// When one of them is gone.
pub fn processor_time(pids: &[u32]) -> anyhow::Result<Duration> {
    pids.iter().map(|pid| of_process(&pid.to_string())).sum()
}

/// Waits until these processes use less than a tenth of a core. Returns `false` if they are still busy after the timeout.
///
/// # Errors
/// When one of them is gone.
pub fn until_idle(pids: &[u32], timeout: Duration) -> anyhow::Result<bool> {
    let began = Instant::now();
    while began.elapsed() < timeout {
        let before = processor_time(pids)?;
        std::thread::sleep(IDLE_WINDOW);
        if processor_time(pids)?.saturating_sub(before) < IDLE_WINDOW / 10 {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Processor time of all threads of this process, user and system.
///
/// # Errors
/// When `/proc` is not as expected.
pub fn own_processor_time() -> anyhow::Result<Duration> {
    of_process("self")
}

/// Bytes of memory that these processes have resident.
///
/// # Errors
/// When one of them is gone.
pub fn resident_bytes(pids: &[u32]) -> anyhow::Result<u64> {
    pids.iter().map(|pid| memory_bytes(*pid, "VmRSS:")).sum()
}

/// The most memory that a process has had resident, in bytes.
///
/// # Errors
/// When it is gone.
pub fn peak_resident_bytes(pid: u32) -> anyhow::Result<u64> {
    memory_bytes(pid, "VmHWM:")
}

fn memory_bytes(pid: u32, field: &str) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).context("reading resident memory")?;
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kilobytes = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    Ok(kilobytes.with_context(|| format!("no number in {field}"))? << 10)
}

fn of_process(pid: &str) -> anyhow::Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .with_context(|| format!("reading processor time of process {pid}"))?;
    // The command's name comes first and may hold anything; the fields are counted behind it.
    let fields = stat.rsplit_once(')').map(|(_, fields)| fields).context("reading processor time")?;
    let ticks = |at: usize| fields.split_whitespace().nth(at).and_then(|field| field.parse::<u32>().ok());
    let (user, system) = ticks(11).zip(ticks(12)).context("reading processor time")?;
    Ok(TICK * (user + system))
}
