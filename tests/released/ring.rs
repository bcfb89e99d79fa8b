//! A ring that any release runs on loopback, by its own `annulus-node dev`, and a client of it.

use annulus_tests::ring::free_ports;
use anyhow::{Context, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redis::{Cmd, Parser, Value};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Nodes of each ring here.
pub const NODES: u16 = 3;
/// The file of users in a ring's directory.
pub const USERS: &str = "users.acl";
/// How long anything may take.
pub const WAIT_MAX: Duration = Duration::from_secs(60);
const REPLY_MAX: Duration = Duration::from_secs(20);

/// A ring under way; ended with SIGTERM when dropped.
pub struct Ring {
    program: PathBuf,
    dir: PathBuf,
    port: u16,
    supervisor: Child,
}

impl Ring {
    /// Starts a ring in a directory that has [`USERS`], and waits until it serves.
    pub fn start(program: &Path, dir: &Path) -> anyhow::Result<Self> {
        Self::start_with(program, dir, &[])
    }

    /// Like [`Ring::start`], with more flags.
    pub fn start_with(program: &Path, dir: &Path, flags: &[&str]) -> anyhow::Result<Self> {
        let port = free_ports()?;
        let supervisor = Command::new(program)
            .args(["dev", "--partitions", "64", "--resp-port", &port.to_string(), "--dir"])
            .arg(dir)
            .arg("--acl-file")
            .arg(dir.join(USERS))
            .args(flags)
            .env("RUST_LOG", "info,annulus_node::coordinator=debug")
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("starting {}", program.display()))?;
        let mut ring = Self { program: program.to_owned(), dir: dir.to_owned(), port, supervisor };
        let output = ring.supervisor.stdout.take().context("no output")?;
        let (said, first) = mpsc::channel();
        // Whatever it says later must not fill the pipe.
        std::thread::spawn(move || BufReader::new(output).lines().for_each(|line| _ = said.send(line.ok())));
        // Nodes that cannot open their data are started again and again.
        let first = first.recv_timeout(WAIT_MAX).ok().flatten();
        ensure!(first.as_deref() == Some("ready"), "it does not serve; node-0 says: {}", ring.error(0));
        Ok(ring)
    }

    /// Why a node has ended last, by its log.
    fn error(&self, node: u16) -> String {
        let log = std::fs::read_to_string(self.dir.join(format!("node-{node}.log"))).unwrap_or_default();
        let error = log.rfind("\nError: ").map_or("", |at| &log[at..]);
        error.lines().take(8).collect::<Vec<_>>().join("\n")
    }

    /// What `dev status` says.
    pub fn status(&self) -> anyhow::Result<serde_json::Value> {
        let output =
            Command::new(&self.program).args(["dev", "status", "--json", "--dir"]).arg(&self.dir).output()?;
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Process of a node.
    pub fn pid_of(&self, node: usize) -> anyhow::Result<Pid> {
        let pid = self.status()?["nodes"][node]["pid"].as_i64().context("the node has no process")?;
        Ok(Pid::from_raw(i32::try_from(pid)?))
    }

    /// Process of the supervisor, which starts nodes again that have ended.
    pub fn supervisor(&self) -> anyhow::Result<Pid> {
        Ok(Pid::from_raw(i32::try_from(self.supervisor.id())?))
    }

    /// Port of a node; its other ports are 1000, 2000 and 3000 above.
    pub fn port(&self, node: u16) -> u16 {
        self.port + node
    }

    /// Logs in at a node.
    pub fn client(&self, node: u16) -> anyhow::Result<Client> {
        let mut client = Client::connect(self.port(node))?;
        let reply = client.line("AUTH default swordfish")?;
        ensure!(reply == Value::Okay, "the login was refused: {reply:?}");
        Ok(client)
    }

    /// Waits until no node holds writes for another.
    pub fn settle(&self) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let status = self.status()?;
            let nodes = status["nodes"].as_array().context("there are no nodes")?;
            if nodes.iter().all(|node| node["answers"] == true && node["hints"] == 0) {
                return Ok(());
            }
            ensure!(began.elapsed() < WAIT_MAX, "hints are not delivered: {status}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Ends it in good order.
    pub fn stop(mut self) -> anyhow::Result<()> {
        kill(self.supervisor()?, Signal::SIGTERM)?;
        let ended = self.supervisor.wait()?;
        ensure!(ended.success(), "the supervisor ended with {ended}");
        Ok(())
    }

    /// Waits until the supervisor, which was killed, is gone.
    pub fn reap(mut self) -> anyhow::Result<()> {
        self.supervisor.wait()?;
        Ok(())
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        if let (Ok(None), Ok(pid)) = (self.supervisor.try_wait(), self.supervisor()) {
            let _ = kill(pid, Signal::SIGTERM);
            // A test may have stopped it.
            let _ = kill(pid, Signal::SIGCONT);
            let _ = self.supervisor.wait();
        }
    }
}

/// Waits until a process does nothing any more, whether or not its parent has noticed.
pub fn until_ended(process: Pid) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        let status = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
        // Behind the name, which may have anything in it.
        if status.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with('Z')) {
            return Ok(());
        }
        ensure!(began.elapsed() < WAIT_MAX, "process {process} goes on");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// A connection that also speaks inline commands.
pub struct Client {
    stream: BufReader<TcpStream>,
    parser: Parser,
}

impl Client {
    /// Connects, and does not log in.
    pub fn connect(port: u16) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(REPLY_MAX))?;
        stream.set_nodelay(true)?;
        Ok(Self { stream: BufReader::new(stream), parser: Parser::new() })
    }

    /// Carries out an inline command.
    pub fn line(&mut self, line: &str) -> anyhow::Result<Value> {
        self.stream.get_mut().write_all(format!("{line}\r\n").as_bytes())?;
        self.reply().with_context(|| format!("no reply to {line}"))
    }

    /// Carries out inline commands in one go.
    pub fn lines(&mut self, lines: &[String]) -> anyhow::Result<Vec<Value>> {
        let text: String = lines.iter().map(|line| format!("{line}\r\n")).collect();
        self.stream.get_mut().write_all(text.as_bytes())?;
        lines.iter().map(|line| self.reply().with_context(|| format!("no reply to {line}"))).collect()
    }

    /// Carries out commands in one go.
    pub fn send(&mut self, commands: &[Cmd]) -> anyhow::Result<Vec<Value>> {
        let packed: Vec<u8> = commands.iter().flat_map(Cmd::get_packed_command).collect();
        self.stream.get_mut().write_all(&packed)?;
        commands.iter().map(|_| self.reply()).collect()
    }

    fn reply(&mut self) -> anyhow::Result<Value> {
        Ok(self.parser.parse_value(&mut self.stream)?)
    }
}
