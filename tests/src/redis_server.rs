//! Runs a redis-server for a test, with its own port and directory.

use anyhow::{Context, ensure};
use redis::{Connection, cmd};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// A running redis-server. Dropping it kills the process.
pub struct RedisServer {
    process: Child,
    dir: tempfile::TempDir,
    settings: Vec<String>,
    /// The port on which it listens.
    pub port: u16,
}

impl RedisServer {
    /// Starts a server with `settings` as additional command-line arguments.
    ///
    /// # Errors
    /// Fails if redis-server is not installed, or does not respond.
    pub fn start(settings: &[&str]) -> anyhow::Result<Self> {
        let port = free_port()?;
        let (dir, settings) = (tempfile::tempdir()?, settings.iter().map(ToString::to_string).collect::<Vec<_>>());
        let process = spawn_and_wait(port, &dir, &settings)?;
        Ok(Self { process, dir, settings, port })
    }

    /// Returns the server's URL.
    #[must_use]
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// Opens a connection.
    ///
    /// # Errors
    /// Fails if the server does not respond.
    pub fn connect(&self) -> anyhow::Result<Connection> {
        Ok(redis::Client::open(self.url())?.get_connection()?)
    }

    /// Shuts the server down gracefully, and restarts it with its data.
    ///
    /// # Errors
    /// Fails if the shutdown or the restart fails.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        // `SHUTDOWN` has no reply.
        let _ = cmd("SHUTDOWN").arg("SAVE").exec(&mut self.connect()?);
        ensure!(self.process.wait()?.success(), "redis-server did not shut down cleanly");
        self.process = spawn_and_wait(self.port, &self.dir, &self.settings)?;
        Ok(())
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns a port on which a server can listen.
///
/// # Errors
/// Fails if no port is free.
pub fn free_port() -> anyhow::Result<u16> {
    // In cluster mode, Redis also listens on its port plus 10,000. Both ports must be below the ephemeral
    // ports, which start at 32,768.
    let mut ports = std::iter::repeat_with(|| rand::random_range(16_000..20_000_u16)).take(1000);
    let is_free =
        |port: &u16| [0, 10_000].iter().all(|offset| TcpListener::bind(("127.0.0.1", port + offset)).is_ok());
    ports.find(is_free).context("no port is free")
}

/// Starts the process, and waits up to 30 seconds until it responds to `PING`.
fn spawn_and_wait(port: u16, dir: &tempfile::TempDir, settings: &[String]) -> anyhow::Result<Child> {
    let mut process = Command::new(std::env::var("REDIS_SERVER").as_deref().unwrap_or("redis-server"))
        .args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", "", "--dir"])
        .arg(dir.path())
        .args(settings)
        .stdout(Stdio::null())
        .spawn()
        .context("starting redis-server")?;
    for _ in 0..600 {
        let responds = redis::Client::open(format!("redis://127.0.0.1:{port}"))?
            .get_connection()
            .is_ok_and(|mut connection| cmd("PING").exec(&mut connection).is_ok());
        if responds {
            return Ok(process);
        }
        ensure!(process.try_wait()?.is_none(), "redis-server has exited");
        std::thread::sleep(Duration::from_millis(50));
    }
    anyhow::bail!("redis-server does not respond")
}
