//! `kubectl annulus top`: the busiest keys and the most expensive requests, as a node reports them.

use crate::cluster::Kubernetes;
use crate::node::Request;
use serde::Deserialize;
use std::fmt::Write;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);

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
    expensive: Vec<ExpensiveRow>,
}

#[derive(Deserialize)]
struct ExpensiveRow {
    command: String,
    client: String,
    key: Option<String>,
    database: u8,
    count: u64,
    mean_bytes: u64,
    mean_micros: u64,
    slots: u64,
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

/// Returns the tables of the busiest keys and the most expensive requests.
pub async fn top(kubernetes: &Kubernetes, Arguments { name, user }: &Arguments) -> anyhow::Result<String> {
    let request = Request { cluster: name, user: user.as_deref(), path: "/ui/top.json", timeout: TIMEOUT };
    let top: Top = request.send(kubernetes).await?;
    Ok(format_keys(&top) + &format_expensive(&top.expensive))
}

fn format_expensive(rows: &[ExpensiveRow]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let mut text = String::from("\n\nlarge or long requests of the last minute\n");
    let _ = write!(
        text,
        "{:>6} {:>9} {:>9} {:>6}  {:<10} {:<36} {:>2}  key",
        "count", "ms each", "bytes", "slots", "command", "client", "db"
    );
    for ExpensiveRow { command, client, key, database, count, mean_bytes, mean_micros, slots } in rows {
        let mean_ms = *mean_micros as f64 / 1000.0;
        let key = key.as_deref().unwrap_or("-");
        let _ = write!(
            text,
            "\n{count:>6} {mean_ms:>9.1} {mean_bytes:>9} {slots:>6}  {command:<10} {client:<36} {database:>2}  {key}"
        );
    }
    text
}

fn format_keys(Top { reporting, members, requests, keys, .. }: &Top) -> String {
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
