//! Runs a ring of real node processes on loopback, for tests. The nodes are children of `annulus-node dev`, the *supervisor*.
//! That executable is in the target directory of the running test, unless the environment variable `ANNULUS_NODE` names another.

use crate::kvc::sibling_binary;
use anyhow::{Context, bail, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use std::cell::RefCell;
use std::io::{BufRead, BufReader};
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc;
use std::time::Duration;

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit of open files that systemd gives a service: a low soft limit, and the hard limit unchanged.
pub const USUAL_OPEN_FILES: &str = "1024:";

/// A running ring. When it is dropped, its supervisor is stopped with SIGTERM, and the test fails if a node has logged a panic.
pub struct Ring {
    /// The process that supervises the nodes.
    pub supervisor: Child,
    /// The data directory.
    pub dir: tempfile::TempDir,
    /// RESP port of node 0. Node i uses this port + i.
    pub resp_port: u16,
}

impl Ring {
    /// Starts a new ring and waits until it is ready. `flags` are passed to `annulus-node dev`, for example `--nodes`.
    ///
    /// # Errors
    /// Fails if the ring cannot be started.
    pub fn start(flags: &[&str]) -> anyhow::Result<Self> {
        Self::start_with_env(&[], flags)
    }

    /// Starts a new ring whose nodes have additional environment variables, and waits until it is ready.
    ///
    /// # Errors
    /// Fails if the ring cannot be started.
    pub fn start_with_env(environment: &[(&str, &str)], flags: &[&str]) -> anyhow::Result<Self> {
        let (dir, resp_port) = (tempfile::tempdir()?, free_ports()?);
        let supervisor = supervise(dir.path(), resp_port, environment, flags)?;
        Ok(Self { supervisor, dir, resp_port })
    }

    /// Returns the Redis address of a node.
    #[must_use]
    pub fn address(&self, node: u16) -> String {
        format!("127.0.0.1:{}", self.resp_port + node)
    }

    /// Changes the number of nodes, and waits until the data has moved.
    ///
    /// # Errors
    /// Fails if `dev scale` fails.
    pub fn scale(&self, nodes: usize) -> anyhow::Result<()> {
        let (nodes, dir) = (nodes.to_string(), self.dir.path().display().to_string());
        let status = Command::new(node_binary()?).args(["dev", "scale", &nodes, "--dir", &dir]).status()?;
        ensure!(status.success(), "dev scale failed");
        Ok(())
    }

    /// Returns the output of `dev status`.
    ///
    /// # Errors
    /// Fails if the output is not JSON.
    pub fn status(&self) -> anyhow::Result<serde_json::Value> {
        let dir = self.dir.path().display().to_string();
        let output = Command::new(node_binary()?).args(["dev", "status", "--json", "--dir", &dir]).output()?;
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Returns the PID of a node.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn pid_of(&self, node: usize) -> anyhow::Result<i32> {
        let status = self.status()?;
        let pid = status["nodes"][node]["pid"].as_i64().context("the node has no process")?;
        Ok(i32::try_from(pid)?)
    }

    /// Shuts the ring down gracefully.
    ///
    /// # Errors
    /// Fails if the supervisor does not exit successfully.
    pub fn stop(&mut self) -> anyhow::Result<()> {
        signal(i32::try_from(self.supervisor.id())?, Signal::SIGTERM)?;
        let exit_status = self.supervisor.wait()?;
        ensure!(exit_status.success(), "the supervisor exited with {exit_status}");
        Ok(())
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        if let Ok(None) = self.supervisor.try_wait() {
            let _ = self.stop();
        }
        assert_no_failure_logged(self.dir.path());
    }
}

/// Fails if the log of a node reports a panic or another failed invariant.
///
/// # Errors
/// The error quotes the first report.
pub fn check_log(path: &Path) -> anyhow::Result<()> {
    let log = std::fs::read(path).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    let is_report = |line: &str| line.contains(" panicked at ") || line.contains("an invariant has failed");
    // The message of a panic is on the next line.
    let report = Vec::from_iter(log.lines().skip_while(|line| !is_report(line)).take(2));
    ensure!(report.is_empty(), "{}: {}", path.display(), report.join("\n"));
    Ok(())
}

/// Applies [`check_log`] to all logs in the directory of a ring.
///
/// # Errors
/// Returns the first error.
pub fn check_logs(dir: &Path) -> anyhow::Result<()> {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    files
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .try_for_each(|log| check_log(&log))
}

/// Fails the current test if [`check_logs`] fails, unless the test is already failing.
pub fn assert_no_failure_logged(dir: &Path) {
    if let Err(error) = check_logs(dir)
        && !std::thread::panicking()
    {
        panic!("{error}");
    }
}

/// Returns how often a test repeats a race: `ANNULUS_RUNS` if that is set, and otherwise `default`.
#[must_use]
pub fn runs(default: usize) -> usize {
    std::env::var("ANNULUS_RUNS").ok().and_then(|runs| runs.parse().ok()).unwrap_or(default)
}

/// Returns the seeds of a randomized test. `ANNULUS_SEED` sets the first, and `ANNULUS_RUNS` replaces their `default` number.
pub fn seeds(default: usize) -> impl Iterator<Item = u64> {
    let first = std::env::var("ANNULUS_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    (first..).take(runs(default))
}

/// Finds free ports for a ring of up to ten nodes, and returns the RESP port of its first node. Each node needs a RESP port, and the
/// gRPC, peer and HTTP ports that are 1,000, 2,000 and 3,000 higher. Concurrent tests get different ports, even if they run in
/// different processes and have not bound their ports yet.
///
/// # Errors
/// Fails if no such ports are free.
pub fn free_ports() -> anyhow::Result<u16> {
    const PORT_RANGES: u32 = 100;
    const RESERVATIONS_MAX: usize = 10;
    static NEXT: AtomicU32 = AtomicU32::new(0);
    thread_local! {
        /// Each UDP socket reserves the range of TCP ports that starts at the socket's own port number. The
        /// reservations last until the test's thread ends.
        static RESERVATIONS: RefCell<Vec<UdpSocket>> = RefCell::default();
    }
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    for _ in 0..PORT_RANGES {
        // Concurrent processes start their search at different offsets.
        let range = (std::process::id() * 8 + NEXT.fetch_add(1, Ordering::Relaxed)) % PORT_RANGES;
        let first = 21_000 + 10 * u16::try_from(range)?;
        let Ok(reservation) = UdpSocket::bind(("127.0.0.1", first)) else { continue };
        if (first..first + 10).all(|port| [0, 1000, 2000, 3000].iter().all(|offset| is_free(port + offset))) {
            RESERVATIONS.with_borrow_mut(|reservations| {
                reservations.truncate(RESERVATIONS_MAX - 1);
                reservations.insert(0, reservation);
            });
            return Ok(first);
        }
    }
    bail!("no ports are free")
}

/// Starts a supervisor on a new or existing data directory, and returns its process once the ring is ready.
///
/// # Errors
/// Fails if the ring cannot be started.
pub fn supervise(
    dir: &Path,
    resp_port: u16,
    environment: &[(&str, &str)],
    flags: &[&str],
) -> anyhow::Result<Child> {
    supervise_with(&node_binary()?, dir, resp_port, environment, flags)
}

/// Like [`supervise`], with the given executable.
///
/// # Errors
/// Fails if the ring cannot be started.
pub fn supervise_with(
    program: &Path,
    dir: &Path,
    resp_port: u16,
    environment: &[(&str, &str)],
    flags: &[&str],
) -> anyhow::Result<Child> {
    supervise_through(with_open_files(program, USUAL_OPEN_FILES), dir, resp_port, environment, flags)
}

/// Returns a command that runs a program with this limit of open files, given as `SOFT:HARD`. The program then does not inherit
/// the higher limit of the test or its shell.
#[must_use]
pub fn with_open_files(program: &Path, limit: &str) -> Command {
    let mut command = Command::new("prlimit");
    command.arg(format!("--nofile={limit}")).arg(program);
    command
}

/// Lets this process open as many files as it may, for a test with thousands of connections.
///
/// # Errors
/// Fails if the limit cannot be changed.
pub fn raise_own_open_files() -> anyhow::Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?)
}

/// Like [`supervise`], with a command that runs the executable.
///
/// # Errors
/// Fails if the ring cannot be started.
pub fn supervise_through(
    mut program: Command,
    dir: &Path,
    resp_port: u16,
    environment: &[(&str, &str)],
    flags: &[&str],
) -> anyhow::Result<Child> {
    let mut supervisor = program
        .args(["dev", "--resp-port", &resp_port.to_string(), "--dir", &dir.display().to_string()])
        .args(flags)
        .env("RUST_LOG", "info,annulus_replication::ring_state=debug")
        .envs(environment.iter().copied())
        .stdout(Stdio::piped())
        .spawn()?;
    let stdout = supervisor.stdout.take().context("no output")?;
    let (sender, lines) = mpsc::channel();
    // Keep draining the output, so that the pipe never fills up.
    std::thread::spawn(move || BufReader::new(stdout).lines().for_each(|line| _ = sender.send(line)));
    // The line may never come: if a node cannot open its data, the supervisor keeps restarting the node and does not exit.
    let first = lines.recv_timeout(START_TIMEOUT);
    if !matches!(&first, Ok(Ok(line)) if line == "ready") {
        signal(supervisor.id().try_into()?, Signal::SIGTERM)?;
        supervisor.wait()?;
        bail!("the ring did not become ready ({first:?}); node-0 logged: {}", exit_error(dir));
    }
    Ok(supervisor)
}

/// Returns the error with which node 0 last exited, from its log.
fn exit_error(dir: &Path) -> String {
    let log = std::fs::read_to_string(dir.join("node-0.log")).unwrap_or_default();
    let error = log.rfind("\nError: ").map_or("", |at| &log[at..]);
    error.lines().take(8).collect::<Vec<_>>().join("\n")
}

/// Returns the node binary to test: `ANNULUS_NODE`, or else the one of this workspace.
///
/// # Errors
/// Fails if it has not been built.
pub fn node_binary() -> anyhow::Result<PathBuf> {
    std::env::var_os("ANNULUS_NODE").map_or_else(|| sibling_binary("annulus-node"), |program| Ok(program.into()))
}

/// Sends a signal to a process.
///
/// # Errors
/// Fails if the process does not exist.
pub fn signal(pid: i32, signal: Signal) -> anyhow::Result<()> {
    Ok(nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), signal)?)
}

/// Returns the path of libfaketime, which fakes a program's clock.
///
/// # Errors
/// Fails if it is not installed.
pub fn clock_library() -> anyhow::Result<PathBuf> {
    let directories = std::fs::read_dir("/usr/lib")?.filter_map(Result::ok);
    let mut found = directories
        .map(|directory| directory.path().join("faketime/libfaketimeMT.so.1"))
        .filter(|path| path.exists());
    found.next().context("libfaketime is missing; the make target of this test installs it")
}

#[cfg(test)]
mod tests {
    use super::{Ring, free_ports};
    use std::collections::BTreeSet;

    #[test]
    fn no_two_rings_get_the_same_ports() {
        let ports: BTreeSet<u16> = (0..10).map(|_| free_ports().unwrap()).collect();
        assert_eq!(ports.len(), 10);
    }

    #[test]
    #[should_panic(expected = "keys can be 65535 bytes in length")]
    fn panic_in_the_log_of_a_node_fails_the_test() {
        let dir = tempfile::tempdir().unwrap();
        let log =
            "INFO ready\nthread 'reader' (7) panicked at src/key.rs:42:9:\nkeys can be 65535 bytes in length\n";
        std::fs::write(dir.path().join("node-1.log"), log).unwrap();
        let mut supervisor = std::process::Command::new("true").spawn().unwrap();
        supervisor.wait().unwrap();
        drop(Ring { supervisor, dir, resp_port: 0 });
    }
}
