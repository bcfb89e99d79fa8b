//! Runs a ring (a cluster) of any Annulus release on loopback, and provides a client for it. The release's `annulus-node dev` command
//! acts as the *supervisor*: it starts the node processes, and restarts those that exit.

use annulus_tests::capacity::Metrics;
use annulus_tests::ring::{free_ports, supervise_with};
use anyhow::{Context, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redis::{Cmd, Parser, Value};
use std::io::{BufReader, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

/// Number of nodes in each ring.
pub const NODES: u16 = 3;
/// Name of the ACL file in a ring's directory.
pub const USERS: &str = "users.acl";
/// Timeout for every wait.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Distance from a node's RESP port to its HTTP port.
const HTTP_PORT_OFFSET: u16 = 3000;
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// A running ring. Dropping it stops it with SIGTERM.
pub struct Ring {
    program: PathBuf,
    dir: PathBuf,
    port: u16,
    supervisor: Child,
}

impl Ring {
    /// Starts a ring in `dir`, which must contain the ACL file [`USERS`], and waits until the ring is ready. `program` is the
    /// release's `annulus-node` binary.
    pub fn start(program: &Path, dir: &Path) -> anyhow::Result<Self> {
        Self::start_with(program, dir, &[])
    }

    /// Like [`Ring::start`], with more flags.
    pub fn start_with(program: &Path, dir: &Path, flags: &[&str]) -> anyhow::Result<Self> {
        Self::start_in(program, dir, &[], flags)
    }

    /// Like [`Ring::start_with`], with more environment variables.
    pub fn start_in(
        program: &Path,
        dir: &Path,
        variables: &[(&str, &str)],
        flags: &[&str],
    ) -> anyhow::Result<Self> {
        let (port, users) = (free_ports()?, dir.join(USERS).display().to_string());
        let flags = [&["--partitions", "64", "--acl-file", &users], flags].concat();
        let environment = [&[("RUST_LOG", "info,annulus_replication::transactions=debug")], variables].concat();
        let supervisor = supervise_with(program, dir, port, &environment, &flags)
            .with_context(|| format!("starting {}", program.display()))?;
        Ok(Self { program: program.to_owned(), dir: dir.to_owned(), port, supervisor })
    }

    /// Returns the log of each node.
    pub fn logs(&self) -> std::io::Result<Vec<String>> {
        (0..NODES).map(|node| std::fs::read_to_string(self.dir.join(format!("node-{node}.log")))).collect()
    }

    /// Prints the end of each node's log, which is deleted with the ring's directory.
    pub fn print_last_log_lines(&self) {
        for (node, log) in self.logs().unwrap_or_default().iter().enumerate() {
            log.lines()
                .skip(log.lines().count().saturating_sub(12))
                .for_each(|line| eprintln!("node-{node}: {line}"));
        }
    }

    /// Returns the output of `annulus-node dev status --json`. A node's `answers` field is true if the node responds.
    pub fn status(&self) -> anyhow::Result<serde_json::Value> {
        let output =
            Command::new(&self.program).args(["dev", "status", "--json", "--dir"]).arg(&self.dir).output()?;
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Returns the PID of a node.
    pub fn pid_of(&self, node: usize) -> anyhow::Result<Pid> {
        let pid = self.status()?["nodes"][node]["pid"].as_i64().context("the node has no process")?;
        Ok(Pid::from_raw(i32::try_from(pid)?))
    }

    /// Returns the PID of the supervisor.
    pub fn supervisor(&self) -> anyhow::Result<Pid> {
        Ok(Pid::from_raw(i32::try_from(self.supervisor.id())?))
    }

    /// Returns the supervisor and all nodes.
    pub fn processes(&self) -> anyhow::Result<Processes> {
        let nodes = (0..usize::from(NODES)).map(|node| self.pid_of(node));
        Ok(Processes([self.supervisor()].into_iter().chain(nodes).collect::<anyhow::Result<_>>()?))
    }

    /// Returns the number of complete shards in a node's store.
    pub fn shards(&self, node: u16) -> anyhow::Result<u64> {
        Metrics::read(&format!("127.0.0.1:{}", self.port(node) + HTTP_PORT_OFFSET))?.get("annulus_storage_shards")
    }

    /// Returns the RESP port of a node. Its other ports are 1000, 2000 and 3000 higher.
    pub fn port(&self, node: u16) -> u16 {
        self.port + node
    }

    /// Connects to a node, and authenticates with the password that the tests write to the ACL file.
    pub fn client(&self, node: u16) -> anyhow::Result<Client> {
        let mut client = Client::connect(self.port(node))?;
        let reply = client.execute_inline("AUTH default swordfish")?;
        ensure!(reply == Value::Okay, "the login was refused: {reply:?}");
        Ok(client)
    }

    /// Waits until all nodes respond and have delivered their hints.
    pub fn settle(&self) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            let status = self.status()?;
            let nodes = status["nodes"].as_array().context("there are no nodes")?;
            if nodes.iter().all(|node| node["answers"] == true && node["hints"] == 0) {
                return Ok(());
            }
            ensure!(started.elapsed() < WAIT_TIMEOUT, "hints are not delivered: {status}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Shuts the ring down gracefully.
    pub fn stop(mut self) -> anyhow::Result<()> {
        kill(self.supervisor()?, Signal::SIGTERM)?;
        let exit_status = self.supervisor.wait()?;
        ensure!(exit_status.success(), "the supervisor exited with {exit_status}");
        Ok(())
    }

    /// Waits for the supervisor to exit, after the caller has killed it.
    pub fn reap(mut self) -> anyhow::Result<()> {
        self.supervisor.wait()?;
        Ok(())
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        if let (Ok(None), Ok(pid)) = (self.supervisor.try_wait(), self.supervisor()) {
            let _ = kill(pid, Signal::SIGTERM);
            // A test may have paused the supervisor with SIGSTOP.
            let _ = kill(pid, Signal::SIGCONT);
            let _ = self.supervisor.wait();
        }
        annulus_tests::ring::assert_no_failure_logged(&self.dir);
    }
}

/// The processes of a ring.
pub struct Processes(Vec<Pid>);

impl Processes {
    /// Kills all processes at once.
    pub fn kill(&self) -> anyhow::Result<()> {
        for signal in [Signal::SIGSTOP, Signal::SIGKILL] {
            self.0.iter().try_for_each(|&process| kill(process, signal))?;
        }
        self.0.iter().try_for_each(|&process| wait_for_exit(process))
    }
}

/// Waits until a process has exited, whether or not its parent has reaped it.
pub fn wait_for_exit(process: Pid) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        let status = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
        // Search from the end, because the process state follows the command name, which may itself contain `) `.
        if status.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with('Z')) {
            return Ok(());
        }
        ensure!(started.elapsed() < WAIT_TIMEOUT, "process {process} is still running");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// A connection that also supports inline commands.
pub struct Client {
    stream: BufReader<TcpStream>,
    parser: Parser,
}

impl Client {
    /// Connects without authenticating.
    pub fn connect(port: u16) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        stream.set_nodelay(true)?;
        Ok(Self { stream: BufReader::new(stream), parser: Parser::new() })
    }

    /// Executes an inline command.
    pub fn execute_inline(&mut self, line: &str) -> anyhow::Result<Value> {
        self.stream.get_mut().write_all(format!("{line}\r\n").as_bytes())?;
        self.reply().with_context(|| format!("no reply to {line}"))
    }

    /// Executes inline commands as a pipeline.
    pub fn execute_inline_all(&mut self, lines: &[String]) -> anyhow::Result<Vec<Value>> {
        let text: String = lines.iter().map(|line| format!("{line}\r\n")).collect();
        self.stream.get_mut().write_all(text.as_bytes())?;
        lines.iter().map(|line| self.reply().with_context(|| format!("no reply to {line}"))).collect()
    }

    /// Executes commands as a pipeline.
    pub fn send(&mut self, commands: &[Cmd]) -> anyhow::Result<Vec<Value>> {
        let packed = commands.iter().map(Cmd::get_packed_command).collect::<Vec<_>>().concat();
        self.stream.get_mut().write_all(&packed)?;
        commands.iter().map(|_| self.reply()).collect()
    }

    fn reply(&mut self) -> anyhow::Result<Value> {
        Ok(self.parser.parse_value(&mut self.stream)?)
    }
}
