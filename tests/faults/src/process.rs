//! Detects when a process has completely stopped.

use anyhow::bail;
use nix::unistd::Pid;
use std::time::{Duration, Instant};

const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of consecutive checks that must find it stopped, because under `strace` a thread stops briefly at each system call.
const CHECKS: u32 = 3;

/// Waits until no thread of a process that was sent SIGSTOP executes user code any more.
///
/// # Errors
/// Fails if the process keeps running, or no longer exists.
pub fn wait_until_stopped(process: Pid) -> anyhow::Result<()> {
    let (started, mut checks) = (Instant::now(), 0);
    while checks < CHECKS {
        if started.elapsed() > STOP_TIMEOUT {
            bail!("process {process} is still running after SIGSTOP");
        }
        std::thread::sleep(Duration::from_millis(1));
        checks = if is_stopped(process)? { checks + 1 } else { 0 };
    }
    Ok(())
}

/// Whether all threads are stopped, dead, or in an uninterruptible system call, from which they stop as soon as they return.
fn is_stopped(process: Pid) -> std::io::Result<bool> {
    for task in std::fs::read_dir(format!("/proc/{process}/task"))? {
        // A thread may exit concurrently.
        let Ok(status) = std::fs::read_to_string(task?.path().join("stat")) else { continue };
        // The state follows the command name, which may contain any character.
        let state = status.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
        if !matches!(state, Some('T' | 't' | 'D' | 'Z' | 'X')) {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sys::signal::{Signal, kill};
    use std::process::Command;

    #[test]
    fn process_is_detected_as_stopped_after_sigstop() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let process = Pid::from_raw(i32::try_from(child.id()).unwrap());
        let started = Instant::now();
        // At startup, the process may be blocked on the disk, which counts as stopped.
        while is_stopped(process).unwrap() {
            assert!(started.elapsed() < STOP_TIMEOUT);
        }
        kill(process, Signal::SIGSTOP).unwrap();
        wait_until_stopped(process).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(wait_until_stopped(process).is_err(), "the process no longer exists");
    }
}
