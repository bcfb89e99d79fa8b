//! Implements `annulus-node dev --sample-load`: fills a local demo ring with sample keys, and then keeps reading and writing them
//! while the user scales the ring or kills its nodes.

use super::files::Settings;
use anyhow::ensure;
use std::io::Write;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// The ordinal of the node that receives the initial load.
const FIRST_NODE: u32 = 0;
const KEY_COUNT: usize = 20_000;
/// Number of pipelined writes in each batch.
const BATCH_SIZE: usize = 100;
const BATCH_RETRIES_MAX: usize = 100;
const VALUE_BYTES: usize = 500;
/// Delay between iterations of the continuous load. Each iteration is one write and one read.
const REQUEST_DELAY: Duration = Duration::from_millis(5);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Waits for the ring, loads the sample keys, prints commands to try, and then reads and writes until the process exits.
pub async fn run(dir: PathBuf, settings: Settings) {
    if let Err(error) = generate_load(&dir, &settings).await {
        eprintln!("the sample load stopped: {error:#}");
    }
}

async fn generate_load(dir: &Path, settings: &Settings) -> anyhow::Result<()> {
    let address = settings.ports(FIRST_NODE)?.resp;
    // A node rejects writes until it has joined the ring.
    while write_batch(address, 0..1).await.is_err() {}
    for first in (0..KEY_COUNT).step_by(BATCH_SIZE) {
        write_batch(address, first..first + BATCH_SIZE).await?;
    }
    print_introduction(dir, settings)?;
    let mut number = 0;
    // After an error, for example because the node was stopped, fail over to the next of the first n (replication factor) nodes.
    for node in (0..u32::from(settings.n)).cycle() {
        if let Ok(mut client) = Client::connect(settings.ports(node)?.resp).await {
            while client.write(number..number + 1).await.is_ok() && client.read(number / 2).await.is_ok() {
                number = (number + 1) % KEY_COUNT;
                tokio::time::sleep(REQUEST_DELAY).await;
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Ok(())
}

/// Writes keys on a new connection. Retries, because writes may time out on a busy machine, and the user may kill the node.
async fn write_batch(address: SocketAddr, numbers: Range<usize>) -> anyhow::Result<()> {
    let attempt = || async { Client::connect(address).await?.write(numbers.clone()).await };
    for _ in 0..BATCH_RETRIES_MAX {
        if attempt().await.is_ok() {
            return Ok(());
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    attempt().await
}

fn print_introduction(dir: &Path, settings: &Settings) -> anyhow::Result<()> {
    let first = settings.ports(FIRST_NODE)?;
    let last = settings.ports(u32::from(settings.n) - 1)?;
    // Ignore errors, so that the load continues if standard output is closed.
    let _ = writeln!(
        std::io::stdout(),
        "\n{KEY_COUNT} keys were written, and a client keeps reading and writing. Ring status: http://{}/ui\n\n\
         Try in another terminal:\n  \
         redis-cli -p {} set greeting hello\n  \
         redis-cli -p {} get greeting\n\n\
         To add nodes, run this on the machine or in the container of the ring:\n  \
         {} dev scale 5 --dir {}\n\n\
         Ctrl+C stops the ring. Its data is in {}.",
        first.http,
        first.resp.port(),
        last.resp.port(),
        super::process::executable()?.display(),
        dir.display(),
        dir.display(),
    );
    Ok(())
}

/// A minimal client that sends RESP inline commands, one per line.
struct Client {
    stream: BufReader<TcpStream>,
}

impl Client {
    async fn connect(address: SocketAddr) -> anyhow::Result<Self> {
        Ok(Self { stream: BufReader::new(TcpStream::connect(address).await?) })
    }

    /// Sets the key `sample:N` for each N in `numbers`, in one pipeline.
    async fn write(&mut self, numbers: Range<usize>) -> anyhow::Result<()> {
        let value = "x".repeat(VALUE_BYTES);
        let commands: String = numbers.clone().map(|number| format!("SET sample:{number} {value}\r\n")).collect();
        self.stream.write_all(commands.as_bytes()).await?;
        for _ in numbers {
            let reply = self.next_line().await?;
            ensure!(reply == "+OK", "a write of the sample load failed: {reply}");
        }
        Ok(())
    }

    async fn read(&mut self, number: usize) -> anyhow::Result<()> {
        self.stream.write_all(format!("GET sample:{number}\r\n").as_bytes()).await?;
        let reply = self.next_line().await?;
        ensure!(reply.starts_with('$'), "a read of the sample load failed: {reply}");
        // Unless the reply is null, skip the line with the value.
        if reply != "$-1" {
            self.next_line().await?;
        }
        Ok(())
    }

    async fn next_line(&mut self) -> anyhow::Result<String> {
        let mut line = String::new();
        ensure!(self.stream.read_line(&mut line).await? > 0, "the node closed the connection");
        Ok(line.trim_end().to_owned())
    }
}
