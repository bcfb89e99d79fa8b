//! Detects when SIGSTOP has taken effect on all threads of a process.

use anyhow::bail;
use nix::unistd::Pid;
use std::time::{Duration, Instant};

const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of consecutive checks that must find the process stopped. One is not enough, because under `strace` a running thread
/// stops briefly at each system call.
const CONSECUTIVE_CHECKS: u32 = 3;

/// Waits until no thread of the process executes user code any more. Call it after sending SIGSTOP.
///
/// # Errors
/// Fails if the process keeps running, or no longer exists.
pub fn wait_until_stopped(process: Pid) -> anyhow::Result<()> {
    let (started, mut checks) = (Instant::now(), 0);
    while checks < CONSECUTIVE_CHECKS {
        if started.elapsed() > STOP_TIMEOUT {
            bail!("process {process} is still running after SIGSTOP");
        }
        std::thread::sleep(Duration::from_millis(1));
        checks = if is_stopped(process)? { checks + 1 } else { 0 };
    }
    Ok(())
}

/// Whether every thread is stopped (`T`, `t`), dead (`Z`, `X`), or in an uninterruptible system call (`D`). A thread in such a
/// call stops as soon as the call returns.
fn is_stopped(process: Pid) -> std::io::Result<bool> {
    for task in std::fs::read_dir(format!("/proc/{process}/task"))? {
        // A thread may exit concurrently.
        let Ok(status) = std::fs::read_to_string(task?.path().join("stat")) else { continue };
        // The state follows the command name in parentheses. Search from the end, because the name may itself contain `) `.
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
        // Wait until the process counts as running. At startup it may be blocked on the disk, which counts as stopped.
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
