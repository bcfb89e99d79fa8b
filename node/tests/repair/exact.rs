//! Read-modify-write commands that are sent to all nodes concurrently get the same replies as from a single Redis.

use super::cluster::{Cluster, until};
use annulus_node::config::Limits;
use dynamo::ring::{LEVEL_NEWEST, Quorums, RingView};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const NODES: usize = 3;

struct Client(BufReader<TcpStream>);

impl Client {
    async fn connect(cluster: &Cluster, node: usize) -> Self {
        Self(BufReader::new(TcpStream::connect(cluster.client_address(node)).await.unwrap()))
    }

    /// Sends a command, and returns the first line of its reply.
    async fn ask(&mut self, command: &str) -> String {
        self.0.get_mut().write_all(format!("{command}\r\n").as_bytes()).await.unwrap();
        let mut line = String::new();
        self.0.read_line(&mut line).await.unwrap();
        line.trim_end().to_owned()
    }
}

async fn started() -> Cluster {
    started_with(Limits { disk_reserve_bytes: 0, ..Limits::default() }).await
}

/// Starts three nodes with n = 3 and r = w = 2, and waits until they serve.
pub async fn started_with(limits: Limits) -> Cluster {
    started_at_level(limits, LEVEL_NEWEST).await
}

pub async fn started_at_level(limits: Limits, level: u32) -> Cluster {
    let mut cluster = Cluster::new(NODES, 16);
    let mut ring = cluster.view.ring().clone();
    (ring.quorums, ring.level) = (Quorums { n: 3, r: 2, w: 2, sloppy: true }, level);
    cluster.view = RingView::new(ring).unwrap();
    for node in 0..NODES {
        cluster.start(node, limits.clone()).await;
    }
    for node in 0..NODES {
        let mut client = Client::connect(&cluster, node).await;
        let ready = async || client.ask(&format!("INCR ready-{node}")).await.starts_with(':');
        until("a node counts", Duration::from_secs(20), ready).await;
    }
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_incr_and_sadd_are_linearizable() {
    let mut cluster = started().await;
    let mut counting = Vec::new();
    for number in 0..9 {
        let mut client = Client::connect(&cluster, number % NODES).await;
        counting.push(tokio::spawn(async move {
            let mut numbers = Vec::new();
            for _ in 0..300 {
                numbers.push(client.ask("INCR tickets").await);
            }
            numbers
        }));
    }
    let mut numbers = Vec::new();
    for client in counting {
        numbers.extend(client.await.unwrap());
    }
    let numbers: BTreeSet<u32> = numbers.iter().map(|number| number[1..].parse().expect(number)).collect();
    assert_eq!(numbers, (1..=2700).collect());
    let mut adding = Vec::new();
    for number in 0..6 {
        let mut client = Client::connect(&cluster, number % NODES).await;
        adding.push(tokio::spawn(async move {
            let mut new = 0;
            for member in 0..300 {
                new += usize::from(client.ask(&format!("SADD guests {member}")).await == ":1");
            }
            new
        }));
    }
    let mut new = 0;
    for client in adding {
        new += client.await.unwrap();
    }
    assert_eq!(new, 300);
    cluster.stop().await;
}
