//! Runs each *row* of a report in a process and sandbox of its own, so that rows can run concurrently.

use anyhow::Context;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The result of a row.
pub struct Output {
    /// What it has printed.
    pub text: String,
    pub has_succeeded: bool,
}

/// Returns the absolute path of the node binary. The default is the one next to this binary.
pub fn node_program(chosen: Option<&Path>) -> anyhow::Result<PathBuf> {
    let program = chosen.map_or(std::env::current_exe()?.with_file_name("annulus-node"), Path::to_owned);
    program.canonicalize().with_context(|| format!("{} is missing", program.display()))
}

/// Runs this program again with `--row`, in a temporary directory. If the row fails, its logs are kept.
pub async fn run_in_child(name: &str, node_program: &Path, timeout: Duration) -> anyhow::Result<Output> {
    let directory = tempfile::Builder::new().prefix("annulus-row-").tempdir()?;
    let output_path = directory.path().join("output");
    let mut command = tokio::process::Command::new(std::env::current_exe()?);
    command.args(std::env::args_os().skip(1)).args(["--row", name]).stdout(File::create(&output_path)?);
    let mut child =
        command.env("ANNULUS_NODE", node_program).current_dir(&directory).kill_on_drop(true).spawn()?;
    let has_succeeded = match tokio::time::timeout(timeout, child.wait()).await {
        Ok(status) => status?.success(),
        Err(_) => child.kill().await.map(|()| false)?,
    };
    let text = std::fs::read_to_string(output_path)?;
    if !has_succeeded {
        for entry in std::fs::read_dir(&directory)?.flatten().filter(|entry| entry.path().is_dir()) {
            std::fs::remove_dir_all(entry.path())?;
        }
        eprintln!("{name} failed; its logs are in {}", directory.keep().display());
    }
    Ok(Output { text, has_succeeded })
}
