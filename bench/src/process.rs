//! Reads the CPU time, memory use and disk writes of processes from `/proc`.

use anyhow::Context;
use std::time::{Duration, Instant};

/// The unit of CPU time in `/proc`, which is the same on all machines.
const TICK: Duration = Duration::from_millis(10);
/// The interval over which [`wait_until_idle`] measures.
const IDLE_WINDOW: Duration = Duration::from_secs(2);

/// Returns the total CPU time of these processes, user and system.
///
/// # Errors
/// Fails if one of the processes has exited.
pub fn cpu_time(pids: &[u32]) -> anyhow::Result<Duration> {
    pids.iter().map(|pid| read_cpu_time(&pid.to_string())).sum()
}

/// Waits until these processes together use less than a tenth of a core. Returns `false` if they are still busy after the timeout.
///
/// # Errors
/// Fails if one of the processes has exited.
pub fn wait_until_idle(pids: &[u32], timeout: Duration) -> anyhow::Result<bool> {
    let started = Instant::now();
    while started.elapsed() < timeout {
        let before = cpu_time(pids)?;
        std::thread::sleep(IDLE_WINDOW);
        if cpu_time(pids)?.saturating_sub(before) < IDLE_WINDOW / 10 {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the CPU time of this process, user and system.
///
/// # Errors
/// Fails if `/proc` cannot be read or parsed.
pub fn own_cpu_time() -> anyhow::Result<Duration> {
    read_cpu_time("self")
}

/// Returns the total number of bytes that these processes have written to disk.
///
/// # Errors
/// Fails if one of the processes has exited.
pub fn written_bytes(pids: &[u32]) -> anyhow::Result<u64> {
    let read = |pid: &u32| -> anyhow::Result<u64> {
        let counters = std::fs::read_to_string(format!("/proc/{pid}/io")).context("reading I/O counters")?;
        Ok(counters
            .lines()
            .find_map(|line| line.strip_prefix("write_bytes: "))
            .context("the kernel does not count I/O")?
            .parse()?)
    };
    pids.iter().map(read).sum()
}

/// Returns the total resident memory of these processes, in bytes.
///
/// # Errors
/// Fails if one of the processes has exited.
pub fn resident_bytes(pids: &[u32]) -> anyhow::Result<u64> {
    pids.iter().map(|pid| memory_bytes(*pid, "VmRSS:")).sum()
}

/// Returns the peak resident memory of a process, in bytes.
///
/// # Errors
/// Fails if the process has exited.
pub fn peak_resident_bytes(pid: u32) -> anyhow::Result<u64> {
    memory_bytes(pid, "VmHWM:")
}

fn memory_bytes(pid: u32, field: &str) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).context("reading resident memory")?;
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kilobytes = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    Ok(kilobytes.with_context(|| format!("no number in {field}"))? << 10)
}

fn read_cpu_time(pid: &str) -> anyhow::Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .with_context(|| format!("reading the CPU time of process {pid}"))?;
    // The command name may contain any character, so count the fields from its closing parenthesis.
    let fields = stat.rsplit_once(')').map(|(_, fields)| fields).context("reading the CPU time")?;
    let ticks = |at: usize| fields.split_whitespace().nth(at).and_then(|field| field.parse::<u32>().ok());
    let (user_index, system_index) = (11, 12);
    let (user, system) = ticks(user_index).zip(ticks(system_index)).context("reading the CPU time")?;
    Ok(TICK * (user + system))
}
