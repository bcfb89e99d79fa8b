//! Sends read-modify-write commands to all nodes concurrently, and checks that a single Redis server could have given the replies.

use super::cluster::{Cluster, wait_until};
use annulus_node::config::Limits;
use dynamo::ring::{Quorums, RingView};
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
    async fn query(&mut self, command: &str) -> String {
        self.0.get_mut().write_all(format!("{command}\r\n").as_bytes()).await.unwrap();
        let mut line = String::new();
        self.0.read_line(&mut line).await.unwrap();
        line.trim_end().to_owned()
    }
}

async fn start_cluster() -> Cluster {
    start_cluster_with(Limits { disk_reserve_bytes: 0, ..Limits::default() }).await
}

/// Starts three nodes with n = 3 and r = w = 2, and waits until they serve.
pub async fn start_cluster_with(limits: Limits) -> Cluster {
    let partitions = 16;
    let mut cluster = Cluster::new(NODES, partitions);
    let mut ring = cluster.view.ring().clone();
    ring.quorums = Quorums { n: 3, r: 2, w: 2, sloppy: true };
    cluster.view = RingView::new(ring).unwrap();
    for node in 0..NODES {
        cluster.start(node, limits.clone()).await;
    }
    for node in 0..NODES {
        let mut client = Client::connect(&cluster, node).await;
        let ready = async || client.query(&format!("INCR ready-{node}")).await.starts_with(':');
        wait_until("the node executes transactions", Duration::from_secs(20), ready).await;
    }
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_incr_and_sadd_are_linearizable() {
    let mut cluster = start_cluster().await;
    // Nine clients increment 300 times each. Every value from 1 to 2700 must be returned exactly once.
    let mut incrementers = Vec::new();
    for number in 0..9 {
        let mut client = Client::connect(&cluster, number % NODES).await;
        incrementers.push(tokio::spawn(async move {
            let mut replies = Vec::new();
            for _ in 0..300 {
                replies.push(client.query("INCR tickets").await);
            }
            replies
        }));
    }
    let mut replies = Vec::new();
    for client in incrementers {
        replies.extend(client.await.unwrap());
    }
    let numbers: BTreeSet<u32> = replies.iter().map(|reply| reply[1..].parse().expect(reply)).collect();
    assert_eq!(numbers, (1..=2700).collect());
    // Six clients add the same 300 members. Each member must be reported as new exactly once.
    let mut adders = Vec::new();
    for number in 0..6 {
        let mut client = Client::connect(&cluster, number % NODES).await;
        adders.push(tokio::spawn(async move {
            let mut added = 0;
            for member in 0..300 {
                added += usize::from(client.query(&format!("SADD members {member}")).await == ":1");
            }
            added
        }));
    }
    let mut added = 0;
    for client in adders {
        added += client.await.unwrap();
    }
    assert_eq!(added, 300);
    cluster.stop().await;
}
