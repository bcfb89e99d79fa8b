//! Fetches JSON from a node's HTTP port, through `kubectl port-forward`.

use crate::cluster::Kubernetes;
use anyhow::{Context, bail};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::de::DeserializeOwned;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;

const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";
const RESPONSE_BYTES_MAX: u64 = 4 << 20;

/// A request to any node of a cluster.
pub struct Request<'a> {
    /// Name of the `KeyValueCluster`.
    pub cluster: &'a str,
    /// `None` stands for the default user, whose password is in the Secret that the operator generated.
    pub user: Option<&'a str>,
    pub path: &'a str,
    pub timeout: Duration,
}

impl Request<'_> {
    /// Returns the node's response.
    pub async fn send<T: DeserializeOwned>(&self, kubernetes: &Kubernetes) -> anyhow::Result<T> {
        let credentials = self.credentials(kubernetes).await?;
        let response = tokio::time::timeout(self.timeout, self.fetch(kubernetes, &credentials)).await;
        let response = response.context("the node has not responded")??;
        let (head, body) = response.split_once("\r\n\r\n").context("the node has closed the connection")?;
        match head.split(' ').nth(1) {
            Some("200") => serde_json::from_str(body).context("reading the node's response"),
            Some("401") => bail!("the node has rejected the user name or password"),
            _ => bail!("unexpected response from the node: {}", head.lines().next().unwrap_or_default()),
        }
    }

    async fn credentials(&self, kubernetes: &Kubernetes) -> anyhow::Result<String> {
        let Some(user) = self.user else {
            return Ok(format!("default:{}", kubernetes.default_user_entry(self.cluster, "password").await?));
        };
        let password = std::env::var(PASSWORD_VARIABLE)
            .with_context(|| format!("--user needs the password in {PASSWORD_VARIABLE}"))?;
        Ok(format!("{user}:{password}"))
    }

    async fn fetch(&self, kubernetes: &Kubernetes, credentials: &str) -> anyhow::Result<String> {
        let mut forwarder = Command::new("kubectl")
            .args(kubernetes.context().iter().flat_map(|context| ["--context", context]))
            .args(["--namespace", kubernetes.namespace(), "port-forward", "--address", "127.0.0.1"])
            .args([&format!("statefulset/{}", self.cluster), ":http"])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("running kubectl")?;
        // The pipe must stay open, because kubectl also logs each connection.
        let mut output = BufReader::new(forwarder.stdout.take().context("kubectl has no output")?).lines();
        // For example: Forwarding from 127.0.0.1:41235 -> 9090
        let line = output.next_line().await?.unwrap_or_default();
        let Some(address) = line.split(' ').nth(2) else {
            let error = forwarder.wait_with_output().await?.stderr;
            bail!("kubectl port-forward has failed: {}", String::from_utf8_lossy(&error).trim());
        };
        let mut socket = TcpStream::connect(address).await.context("connecting to kubectl port-forward")?;
        let credentials = BASE64_STANDARD.encode(credentials);
        socket
            .write_all(
                format!("GET {} HTTP/1.0\r\nAuthorization: Basic {credentials}\r\n\r\n", self.path).as_bytes(),
            )
            .await?;
        let mut response = String::new();
        socket.take(RESPONSE_BYTES_MAX).read_to_string(&mut response).await?;
        Ok(response)
    }
}
