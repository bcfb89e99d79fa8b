//! Closed-loop clients that each send one kind of command, never retry, and know which values their keys may have.

use crate::load::connect;
use crate::shimmed_ring::{SIDECAR_ADDRESS, address};
use redis::aio::MultiplexedConnection;
use redis::{Pipeline, RedisError, RedisResult, pipe};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

const CHANNEL: &str = "news";
const TWO_KEY_SCRIPT: &str = "redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])";
const HOT_SCRIPT: &str = "return redis.call('HINCRBY', KEYS[1], ARGV[1], 1)";

/// A kind of command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Get,
    Set,
    /// Follows a `SET` in the same pipeline, so that it has something to delete.
    Del,
    Incr,
    Hset,
    TwoKeyScript,
    /// All clients use the same key.
    HotScript,
    Publish,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Self; 8] = [
        Self::Get,
        Self::Set,
        Self::Del,
        Self::Incr,
        Self::Hset,
        Self::TwoKeyScript,
        Self::HotScript,
        Self::Publish,
    ];
}

/// How a client reaches the ring. It uses its connections in rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// One connection to each healthy node.
    Direct,
    /// As many connections to the sidecar as there are nodes. The sidecar gives each to another node.
    Sidecar,
}

/// The parameters that all clients share.
pub struct Shape {
    /// Number of nodes.
    pub nodes: u16,
    /// The nodes below this ordinal are healthy.
    pub healthy_nodes: u16,
    /// Number of keys of each client.
    pub keys: usize,
    /// Number of commands in each request.
    pub pipeline_depth: usize,
    /// Time between a reply and the next request.
    pub think_time: Duration,
    /// The key of [`Kind::HotScript`].
    pub hot_key: String,
}

/// A finished request.
pub struct Request {
    pub kind: Kind,
    pub route: Route,
    pub sent: Instant,
    pub ended: Instant,
    pub error: Option<RedisError>,
}

/// The numbers of acknowledged and failed requests for one key. Each write raises the key's value, but never above
/// the total number of requests.
#[derive(Clone, Copy, Default)]
struct Tally {
    acknowledged: u64,
    failed: u64,
}

/// One client.
pub struct Client<'a> {
    shape: &'a Shape,
    number: usize,
    kind: Kind,
    route: Route,
    /// Each address, and its connection unless that has broken.
    connections: Vec<(String, Option<MultiplexedConnection>)>,
    tallies: Vec<Tally>,
    requests: usize,
}

impl<'a> Client<'a> {
    /// Connects, and creates the keys that the client's commands read.
    pub async fn new(shape: &'a Shape, number: usize, kind: Kind, route: Route) -> anyhow::Result<Self> {
        let tallies = vec![Tally::default(); if kind == Kind::HotScript { 1 } else { shape.keys }];
        let mut client = Self { shape, number, kind, route, connections: Vec::new(), tallies, requests: 0 };
        let addresses = match route {
            Route::Direct => (0..shape.healthy_nodes).map(address).collect(),
            Route::Sidecar => vec![SIDECAR_ADDRESS.to_owned(); shape.nodes.into()],
        };
        for address in addresses {
            let mut connection = connect(&address).await?;
            redis::cmd("PING").exec_async(&mut connection).await?;
            client.connections.push((address, Some(connection)));
        }
        if matches!(kind, Kind::Get | Kind::Incr | Kind::TwoKeyScript) {
            let values: Vec<_> = (0..shape.keys).map(|index| (client.key(index), 0)).collect();
            client.send(pipe().mset(&values)).await?;
        }
        Ok(client)
    }

    /// Sends requests until the deadline.
    pub async fn run(&mut self, deadline: Instant) -> Vec<Request> {
        let (mut requests, depth, keys) = (Vec::new(), self.shape.pipeline_depth, self.tallies.len());
        while Instant::now() < deadline {
            let indexes = (self.requests * depth..).take(depth).map(|index| index % keys);
            let mut pipeline = pipe();
            indexes.clone().for_each(|index| self.add_command(&mut pipeline, index));
            let sent = Instant::now();
            let error = self.send(&pipeline).await.err();
            for index in indexes {
                self.tallies[index].acknowledged += u64::from(error.is_none());
                self.tallies[index].failed += u64::from(error.is_some());
            }
            requests.push(Request { kind: self.kind, route: self.route, sent, ended: Instant::now(), error });
            sleep(self.shape.think_time).await;
        }
        requests
    }

    /// Reads the written keys through a healthy node, and describes those with a wrong value.
    pub async fn verify(&self) -> anyhow::Result<Vec<String>> {
        let (mut connection, mut wrong) = (connect(&address(0)).await?, Vec::new());
        for (index, &Tally { acknowledged, failed }) in self.tallies.iter().enumerate() {
            let (key, mut reads) = (self.key(index), pipe());
            match self.kind {
                _ if acknowledged == 0 => continue,
                Kind::Publish => continue,
                Kind::Get | Kind::Set | Kind::Del | Kind::Incr => reads.get(&key),
                Kind::Hset => reads.hget(&key, "field"),
                Kind::TwoKeyScript => reads.get(&key).get(format!("{key}:second")),
                Kind::HotScript => reads.hget(&self.shape.hot_key, &key),
            };
            let values: Vec<Option<u64>> = reads.query_async(&mut connection).await?;
            let is_allowed = |value: &Option<u64>| match self.kind {
                Kind::Get => *value == Some(0),
                Kind::Del => value.is_none() || failed > 0,
                _ => value.is_some_and(|value| (acknowledged..=acknowledged + failed).contains(&value)),
            };
            if !values.iter().all(is_allowed) || values.first() != values.last() {
                wrong.push(format!(
                    "{key} is {values:?} after {acknowledged} acknowledged and {failed} failed requests"
                ));
            }
        }
        Ok(wrong)
    }

    fn key(&self, index: usize) -> String {
        format!("{:?}:{}:{index}", self.kind, self.number)
    }

    fn add_command(&self, pipeline: &mut Pipeline, index: usize) {
        let (key, Tally { acknowledged, failed }) = (self.key(index), self.tallies[index]);
        let value = acknowledged + failed + 1;
        match self.kind {
            Kind::Get => pipeline.get(key),
            Kind::Set => pipeline.set(key, value),
            Kind::Del => pipeline.set(&key, value).del(&key),
            Kind::Incr => pipeline.cmd("INCR").arg(key),
            Kind::Hset => pipeline.hset(key, "field", value),
            Kind::TwoKeyScript => {
                pipeline.cmd("EVAL").arg(TWO_KEY_SCRIPT).arg(2).arg(&key).arg(format!("{key}:second"))
            }
            Kind::HotScript => pipeline.cmd("EVAL").arg(HOT_SCRIPT).arg(1).arg(&self.shape.hot_key).arg(key),
            Kind::Publish => pipeline.publish(CHANNEL, key),
        };
    }

    async fn send(&mut self, pipeline: &Pipeline) -> RedisResult<()> {
        self.requests += 1;
        let index = self.requests % self.connections.len();
        let (address, kept) = &mut self.connections[index];
        let mut connection = match kept.take() {
            Some(connection) => connection,
            None => connect(address).await?,
        };
        let result = pipeline.exec_async(&mut connection).await;
        // An application keeps its connection after an error reply, so the sidecar has to leave a sick node by itself.
        *kept = (!result.as_ref().is_err_and(RedisError::is_io_error)).then_some(connection);
        result
    }
}

/// Subscribes on a node, so that each `PUBLISH` has to be sent there. The messages are discarded.
pub async fn subscribe(node: u16) -> anyhow::Result<()> {
    let mut stream = TcpStream::connect(address(node)).await?;
    stream.write_all(format!("SUBSCRIBE {CHANNEL}\r\n").as_bytes()).await?;
    tokio::spawn(async move { tokio::io::copy(&mut stream, &mut tokio::io::sink()).await });
    Ok(())
}
