//! Runs SeaweedFS as an S3 server, in the isolated network of the local Kubernetes. `tests/e2e/run.sh` installs it.

use anyhow::{Context, ensure};
use serde_json::json;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

/// The address of the first Kubernetes node.
const HOST: &str = "192.168.77.1";
const PORT: u16 = 8333;
const CREDENTIALS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "annulus"), ("AWS_SECRET_ACCESS_KEY", "only-for-tests")];
const START_TIMEOUT: Duration = Duration::from_secs(90);

/// A server with the bucket `backups`. Dropping it kills the process and deletes its data.
pub struct S3Server {
    _process: Child,
    _directory: TempDir,
}

impl S3Server {
    pub async fn start() -> anyhow::Result<Self> {
        let (directory, started) = (tempfile::tempdir()?, Instant::now());
        let log = directory.path().join("log");
        let mut process = Command::new("weed")
            .args(["-logtostderr", "server", "-dir=.", "-s3", &format!("-ip={HOST}"), &format!("-s3.port={PORT}")])
            .args([
                "-master.telemetry=false",
                "-master.peers=none",
                "-master.volumeSizeLimitMB=256",
                "-volume.max=64",
            ])
            // CoreDNS uses the default ports.
            .args(["-volume.port=8334", "-s3.port.iceberg=0"])
            .envs(CREDENTIALS)
            .current_dir(directory.path())
            .stderr(std::fs::File::create(&log)?)
            .kill_on_drop(true)
            .spawn()
            .context("starting SeaweedFS")?;
        while TcpStream::connect((HOST, PORT)).await.is_err() {
            let is_starting = process.try_wait()?.is_none() && started.elapsed() < START_TIMEOUT;
            ensure!(is_starting, "SeaweedFS did not start: {}", std::fs::read_to_string(&log)?);
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        let mut shell = Command::new("weed")
            .args(["shell", &format!("-master={HOST}:9333")])
            .stdin(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        shell.stdin.take().context("no standard input")?.write_all(b"s3.bucket.create -name backups\n").await?;
        ensure!(tokio::time::timeout(START_TIMEOUT, shell.wait()).await??.success(), "the bucket was not created");
        Ok(Self { _process: process, _directory: directory })
    }

    /// Returns the manifest of the Secret `s3`, which grants access to the server.
    pub fn secret() -> String {
        let mut data = json!({"AWS_ENDPOINT": format!("http://{HOST}:{PORT}"), "AWS_ALLOW_HTTP": "true"});
        for (name, value) in CREDENTIALS {
            data[name] = json!(value);
        }
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s3"}, "stringData": data}).to_string()
    }
}
