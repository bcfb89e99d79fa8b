//! Finds the node binary, and runs it as a sidecar.

use super::{Process, connect};
use anyhow::bail;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A command prefix with which a program gets the soft limit of open files of a systemd service, and not that of the benchmark.
pub const WITH_USUAL_OPEN_FILES: [&str; 2] = ["prlimit", "--nofile=1024:"];

/// Starts a sidecar on `port`, for the ring in `directory` whose nodes have these addresses.
///
/// # Errors
/// Fails if the sidecar does not reach the ring.
pub fn start_sidecar(directory: &Path, nodes: &[String], port: u16, flags: &[&str]) -> anyhow::Result<Process> {
    let mut command = Command::new("env");
    command.args(WITH_USUAL_OPEN_FILES).arg(node_binary()?);
    command.args(["sidecar", "--port", &port.to_string(), "--http", "127.0.0.1:0", "--store", &nodes.join(",")]);
    command.arg("--credentials").arg(directory.join("tls")).args(flags);
    let mut sidecar = Process::start(&command, &directory.join(format!("sidecar-{port}.log")))?;
    sidecar.wait_until_ready("the sidecar", || {
        Ok(redis::cmd("PING").exec(&mut connect(&format!("127.0.0.1:{port}"))?)?)
    })?;
    Ok(sidecar)
}

/// Returns the path of the node binary: `ANNULUS_NODE` if set, or else `annulus-node` next to this binary.
///
/// # Errors
/// Fails if the file does not exist.
pub fn node_binary() -> anyhow::Result<PathBuf> {
    let program = match std::env::var_os("ANNULUS_NODE") {
        Some(program) => PathBuf::from(program),
        None => std::env::current_exe()?.with_file_name("annulus-node"),
    };
    if !Path::new(&program).exists() {
        bail!("{} is missing; build it: cargo build --profile fast -p annulus-node", program.display());
    }
    Ok(program)
}
