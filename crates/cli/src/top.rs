//! `kubectl annulus top`: fetches the busiest keys from a node's HTTP port, through `kubectl port-forward`.

use crate::cluster::Kubernetes;
use anyhow::{Context, bail};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Deserialize;
use std::fmt::Write;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;

const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";
const TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: u64 = 1 << 20;

#[derive(clap::Args)]
pub struct Arguments {
    /// Name of the KeyValueCluster.
    name: String,
    /// Log in as this user, with the password in REDISCLI_AUTH (default: the default user, from the Secret that the operator generated).
    #[arg(long)]
    user: Option<String>,
}

/// The response of `/ui/top.json`.
#[derive(Deserialize)]
struct Top {
    reporting: usize,
    members: usize,
    requests: u64,
    keys: Vec<Row>,
}

#[derive(Deserialize)]
struct Row {
    key: String,
    database: u8,
    reads: u64,
    writes: u64,
    bytes: u64,
    node: Option<String>,
}

/// Returns the table of the busiest keys.
pub async fn top(kubernetes: &Kubernetes, Arguments { name, user }: &Arguments) -> anyhow::Result<String> {
    let credentials = match user {
        Some(user) => {
            let password = std::env::var(PASSWORD_VARIABLE);
            format!(
                "{user}:{}",
                password.with_context(|| format!("--user needs the password in {PASSWORD_VARIABLE}"))?
            )
        }
        None => format!("default:{}", kubernetes.default_user_entry(name, "password").await?),
    };
    let response = tokio::time::timeout(TIMEOUT, fetch(kubernetes, name, &credentials)).await;
    let response = response.context("the node has not responded")??;
    let (head, body) = response.split_once("\r\n\r\n").context("the node has closed the connection")?;
    match head.split(' ').nth(1) {
        Some("200") => Ok(format(&serde_json::from_str(body).context("reading the node's response")?)),
        Some("401") => bail!("the node has rejected the user name or password"),
        Some("404") => bail!("the node runs a release before 0.8.0, which does not sample requests"),
        _ => bail!("unexpected response from the node: {}", head.lines().next().unwrap_or_default()),
    }
}

async fn fetch(kubernetes: &Kubernetes, name: &str, credentials: &str) -> anyhow::Result<String> {
    let mut forwarder = Command::new("kubectl")
        .args(kubernetes.context().iter().flat_map(|context| ["--context", context]))
        .args(["--namespace", kubernetes.namespace(), "port-forward", "--address", "127.0.0.1"])
        .args([&format!("statefulset/{name}"), ":http"])
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("running kubectl")?;
    // The pipe must stay open, because kubectl also logs each connection.
    let mut output = BufReader::new(forwarder.stdout.take().context("kubectl has no output")?).lines();
    // For example: Forwarding from 127.0.0.1:41235 -> 9090
    let line = output.next_line().await?.unwrap_or_default();
    let address = line.split(' ').nth(2).context("kubectl port-forward has failed")?;
    let mut socket = TcpStream::connect(address).await.context("connecting to kubectl port-forward")?;
    let credentials = BASE64_STANDARD.encode(credentials);
    socket
        .write_all(format!("GET /ui/top.json HTTP/1.0\r\nAuthorization: Basic {credentials}\r\n\r\n").as_bytes())
        .await?;
    let mut response = String::new();
    socket.take(RESPONSE_BYTES_MAX).read_to_string(&mut response).await?;
    Ok(response)
}

fn format(Top { reporting, members, requests, keys }: &Top) -> String {
    let mut text = format!("about {requests} requests per second on {reporting} of {members} nodes\n");
    if keys.is_empty() {
        return text + "no key stands out";
    }
    let _ = write!(
        text,
        "{:>6} {:>9} {:>9} {:>12}  {:<24} {:>2}  key",
        "share", "reads/s", "writes/s", "bytes/s", "node", "db"
    );
    for Row { key, database, reads, writes, bytes, node } in keys {
        let share = (*reads as f64 + *writes as f64) * 100.0 / (*requests).max(1) as f64;
        let node = node.as_deref().unwrap_or("-");
        let _ =
            write!(text, "\n{share:>5.1}% {reads:>9} {writes:>9} {bytes:>12}  {node:<24} {database:>2}  {key}");
    }
    text
}
