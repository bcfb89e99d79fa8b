//! Starts child processes for the benchmarks, and waits until they are ready.

use anyhow::{Context, anyhow};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Maximum time for a system to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
/// Time after SIGTERM until a process is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of log lines that an error includes.
const LOG_LINES_MAX: usize = 20;

/// A child process. It is stopped when this value is dropped, or when the thread that started it exits for any reason.
pub struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts a command, and redirects its output to the file `log`.
    ///
    /// # Errors
    /// Fails if the log cannot be created or the process cannot be started.
    pub fn start(command: &Command, log: &Path) -> anyhow::Result<Self> {
        let file = File::create(log).with_context(|| format!("creating {}", log.display()))?;
        let program = command.get_program();
        // `setpriv` executes the program with a parent-death signal, so that the kernel stops it even if the benchmark is killed.
        let mut wrapper = Command::new("setpriv");
        wrapper.args(["--pdeathsig", "TERM"]).arg(program).args(command.get_args());
        wrapper.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        let child = wrapper.spawn().with_context(|| format!("starting {}", program.display()))?;
        Ok(Self { child, log: log.to_owned() })
    }

    /// Returns the PID.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Retries `attempt` until it succeeds. `description` names the process in errors.
    ///
    /// # Errors
    /// Fails if the process exits or the timeout passes. The error includes the tail of the log.
    pub fn wait_until_ready<T>(
        &mut self,
        description: &str,
        mut attempt: impl FnMut() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let ready = wait_until_ready(description, || match self.child.try_wait()? {
            // The outer `Ok` ends the retries: once the child has exited, any response would come from a different process.
            Some(status) => Ok(Err(anyhow!("{description} has exited: {status}"))),
            None => attempt().map(Ok),
        });
        ready.flatten().map_err(|error| anyhow!("{error:#}\n{}", self.log_tail()))
    }

    fn log_tail(&self) -> String {
        let log = std::fs::read(&self.log).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<&str> = log.lines().collect();
        let last = &lines[lines.len().saturating_sub(LOG_LINES_MAX)..];
        format!("The end of {}:\n{}", self.log.display(), last.join("\n"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Once the child has been reaped, its PID may belong to another process.
        let (Ok(None), Ok(pid)) = (self.child.try_wait(), i32::try_from(self.child.id())) else { return };
        let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
        let deadline = Instant::now() + STOP_TIMEOUT;
        while Instant::now() < deadline && matches!(self.child.try_wait(), Ok(None)) {
            std::thread::sleep(Duration::from_millis(20));
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Retries `attempt` until it succeeds. `description` names the awaited event in errors.
///
/// # Errors
/// Returns the last error once the timeout has passed.
pub fn wait_until_ready<T>(
    description: &str,
    mut attempt: impl FnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        match attempt() {
            Ok(ready) => return Ok(ready),
            Err(error) if Instant::now() > deadline => {
                return Err(error.context(format!("waiting for {description}")));
            }
            Err(_) => std::thread::sleep(Duration::from_millis(100)),
        }
    }
}

/// Whether a program can be run.
#[must_use]
pub fn is_installed(program: &Path) -> bool {
    Command::new(program).arg("--version").output().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::bail;

    #[test]
    fn early_exit_is_reported_with_the_tail_of_the_log() {
        let data_dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "echo the port is taken; exit 3"]);
        let mut process = Process::start(&command, &data_dir.path().join("log")).unwrap();
        let never = || -> anyhow::Result<()> { bail!("no response") };
        let error = format!("{:#}", process.wait_until_ready("the server", never).unwrap_err());
        assert!(error.contains("the port is taken") && error.contains("exit status: 3"), "{error}");
    }
}
