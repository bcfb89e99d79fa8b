//! Watches what a node reports about itself in `/metrics` and `/readyz`.

use crate::shimmed_ring::HTTP_PORT;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout_at};

/// Recorded like a symptom if the node refuses connections.
pub const EXITED: &str = "exited";
/// Recorded like a symptom if `/readyz` fails.
const UNREADY: &str = "unready";
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The symptoms of one node, each with the time from the start of the fault until it was first seen.
pub type Symptoms = BTreeMap<String, Duration>;

/// Polls a node for `duration`.
pub async fn watch(node: u16, duration: Duration) -> Symptoms {
    let (started, mut symptoms) = (Instant::now(), Symptoms::new());
    while let Ok(polled) = timeout_at(started + duration, poll_after_interval(node)).await {
        let reasons = match polled {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => vec![EXITED.to_owned()],
            polled => polled.unwrap_or_default(),
        };
        for reason in reasons {
            symptoms.entry(reason).or_insert(started.elapsed());
        }
    }
    symptoms
}

/// Describes the symptoms of all nodes, which are given by ordinal.
pub fn describe(nodes: &[Symptoms]) -> String {
    let describe_node = |(node, symptoms): (usize, &Symptoms)| {
        let times = symptoms.iter().map(|(reason, time)| format!("{reason} {:.1} s", time.as_secs_f64()));
        format!("node-{node}: {}", times.collect::<Vec<_>>().join(", "))
    };
    let sick = nodes.iter().enumerate().filter(|(_, symptoms)| !symptoms.is_empty());
    sick.map(describe_node).collect::<Vec<_>>().join("; ")
}

async fn poll_after_interval(node: u16) -> std::io::Result<Vec<String>> {
    sleep(POLL_INTERVAL).await;
    let (metrics, readiness) = tokio::try_join!(get(node, "/metrics"), get(node, "/readyz"))?;
    let reasons =
        metrics.lines().filter_map(|line| line.strip_prefix("annulus_sick{reason=\"")?.strip_suffix("\"} 1"));
    let is_unready = readiness.split(' ').nth(1).is_some_and(|status| status != "200");
    Ok(reasons.chain(is_unready.then_some(UNREADY)).map(str::to_owned).collect())
}

/// Returns the whole HTTP response.
async fn get(node: u16, path: &str) -> std::io::Result<String> {
    let (mut stream, mut response) = (TcpStream::connect(("127.0.0.1", HTTP_PORT + node)).await?, String::new());
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes()).await?;
    stream.read_to_string(&mut response).await?;
    Ok(response)
}
