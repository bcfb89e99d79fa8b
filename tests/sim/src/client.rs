//! The clients of the simulation. They send random requests, determined by the run's seed, and record the replies in the history.
//!
//! They use both RESP and the Dynamo-style gRPC API. A gRPC read returns all concurrent values (*siblings*) and a version vector (the
//! *context*). A put replaces the siblings that its context covers, whereas an overwrite replaces every sibling that the coordinator
//! has. Each written value contains the ID of its operation, so a read is recorded as the IDs of the writes that it saw.

use crate::check;
use crate::history::{Kind, Op, OpId, Outcome};
use crate::host::{GRPC_PORT, name};
use crate::links::CLIENTS;
use crate::oracle::{payload, writer_of_bytes};
use crate::resp::{Connections, Reply};
use crate::scenario::{pick, rng_stream};
use crate::shared::{Phase, Shared, Volume};
use crate::sockets;
use crate::trace;
use annulus_proto::v1::key_value_client::KeyValueClient;
use annulus_proto::v1::{DeleteRequest, GetRequest, PutRequest, Quorum};
use annulus_replication::net::{self, Connector};
use bytes::Bytes;
use dynamo::object::Context;
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tonic::transport::Channel;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// A quorum size of zero selects the cluster's default.
const DEFAULT_QUORUM: u32 = 0;
/// The number of the first client's random number stream. The streams of the other clients follow it.
const FIRST_RNG_STREAM: u64 = 100;
/// Maximum length, exclusive, of the padding that varies the size of values.
const PADDING_BYTES_LIMIT: usize = 64;

/// One client, with its connections.
pub struct Client {
    /// The state of the whole simulation.
    shared: Arc<Shared>,
    connector: Connector,
    rng: StdRng,
    /// The gRPC connections, by node number.
    grpc: BTreeMap<usize, KeyValueClient<Channel>>,
    resp: Connections,
    /// The context of the last read of each key, for the next put.
    last_context: BTreeMap<Bytes, Context>,
}

/// A request to send.
struct Request {
    node: usize,
    kind: Kind,
    key: Bytes,
    sent_context: Option<Context>,
    /// Whether fallbacks are excluded from the quorum.
    strict: bool,
    over_resp: bool,
}

impl Client {
    /// Creates the client with this number.
    #[must_use]
    pub fn new(shared: &Arc<Shared>, number: u64) -> Self {
        Self {
            resp: Connections::new(shared),
            // `CLIENTS` is the simulated host on which all clients run.
            connector: sockets::connector(shared, CLIENTS),
            rng: rng_stream(shared.scenario.seed, FIRST_RNG_STREAM + number),
            shared: shared.clone(),
            grpc: BTreeMap::new(),
            last_context: BTreeMap::new(),
        }
    }

    /// Sends requests until the chaos phase, in which faults are injected, ends.
    pub async fn run(mut self) {
        while self.shared.phase() == Phase::Chaos {
            let request = self.choose_request();
            self.execute(request).await;
            let think_time = self.shared.scenario.think_time_max.mul_f64(self.rng.random::<f64>());
            tokio::time::sleep(think_time).await;
        }
    }

    /// Reads a key from all its replicas, through a random one of `nodes`. Returns the ID of the read, or `None` if 20 attempts fail.
    pub async fn read_from_all_replicas(&mut self, key: &Bytes, nodes: &[usize]) -> Option<OpId> {
        for _ in 0..20 {
            let node = *pick(&mut self.rng, nodes);
            let request = Request {
                node,
                kind: Kind::Get,
                key: key.clone(),
                sent_context: None,
                strict: true,
                over_resp: false,
            };
            let quorum_size = u32::from(self.shared.desired.lock().quorums.n);
            let id = self.record_start(&request);
            let outcome = self.send_grpc(id, &request, quorum_size).await;
            self.record_end(id, outcome);
            if matches!(self.shared.history.lock()[id.0 as usize].outcome, Outcome::Read { .. }) {
                return Some(id);
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        None
    }

    /// Sends one strict request to a node.
    pub async fn request(
        &mut self,
        node: usize,
        kind: Kind,
        key: &Bytes,
        sent_context: Option<Context>,
    ) -> Outcome {
        let request = Request { node, kind, key: key.clone(), sent_context, strict: true, over_resp: false };
        let id = self.record_start(&request);
        let outcome = self.send_grpc(id, &request, DEFAULT_QUORUM).await;
        self.record_end(id, outcome.clone());
        outcome
    }

    /// Writes a new key through one node. Returns the node that coordinated the write, and the write's timestamp.
    pub async fn write_probe(&mut self, key: &Bytes, node: usize) -> Option<(usize, u64)> {
        let mut client = self.grpc_client(node).await?;
        let put = PutRequest { key: key.clone(), value: Bytes::from_static(b"probe"), ..PutRequest::default() };
        let response =
            tokio::time::timeout(self.shared.scenario.client_timeout, client.put(put)).await.ok()?.ok()?;
        let response = response.into_inner();
        // The key is new, so its version vector has one entry. That entry's actor identifies the coordinator:
        // `actor.incarnation` is the low 64 bits of the UUID of the coordinator's volume.
        let (actor, _) = Context::decode(&response.context).ok()?.iter().last()?;
        let pods = self.shared.pods.lock();
        let is_coordinators_volume = |volume: &Volume| volume.incarnation.as_u64_pair().1 == actor.incarnation;
        let coordinator = pods.iter().position(|pod| pod.volume.as_ref().is_some_and(is_coordinators_volume))?;
        Some((coordinator, response.timestamp))
    }

    fn choose_request(&mut self) -> Request {
        let nodes = self.shared.desired_nodes();
        let mut node = *pick(&mut self.rng, &nodes);
        let key_number = self.rng.random_range(0..self.shared.scenario.keys);
        let key = Bytes::from(format!("k{key_number}"));
        let last_context = self.last_context.get(&key).cloned();
        let (kind, sent_context) = match self.rng.random_range(0..100) {
            0..35 => (Kind::Get, None),
            // A put without a context adds a sibling. Such puts are rare, so that siblings do not pile up.
            35..43 => (Kind::Put, Some(Context::default())),
            43..70 => (Kind::Put, Some(last_context.unwrap_or_default())),
            70..85 => (Kind::Overwrite, None),
            85..95 => (Kind::Delete, last_context.filter(|context| !context.is_empty())),
            _ => (Kind::Delete, None),
        };
        if kind == Kind::Get && self.shared.scenario.ring_aware_clients && key_number.is_multiple_of(2) {
            // Exercise read leases: the first replica can serve this read locally, while writes still go to random nodes.
            node = self.shared.first_replica(&key).unwrap_or(node);
        }
        let over_resp = sent_context.is_none() && self.rng.random_bool(0.3);
        let strict = !over_resp && self.rng.random_bool(0.5);
        Request { node, kind, key, sent_context, strict, over_resp }
    }

    async fn execute(&mut self, request: Request) {
        let id = self.record_start(&request);
        let outcome = match request.over_resp {
            true => self.send_resp(id, &request).await,
            false => self.send_grpc(id, &request, DEFAULT_QUORUM).await,
        };
        if let Outcome::Read { context: Some(context), .. } = &outcome {
            self.last_context.insert(request.key.clone(), context.clone());
        }
        if request.kind != Kind::Get {
            self.last_context.remove(&request.key);
        }
        self.record_end(id, outcome);
    }

    fn record_start(&self, request: &Request) -> OpId {
        let disks_lost = self.shared.disks_lost.load(Ordering::Relaxed);
        self.shared.start_op(|id, started| Op {
            id,
            kind: request.kind,
            key: request.key.clone(),
            sent_context: request.sent_context.clone(),
            strict: request.strict || !self.shared.scenario.quorums.sloppy,
            started,
            ended: None,
            outcome: Outcome::Unknown,
            disks_lost,
        })
    }

    fn record_end(&self, id: OpId, outcome: Outcome) {
        let op = {
            let mut history = self.shared.history.lock();
            let op = &mut history[id.0 as usize];
            op.ended = Some(trace::now());
            op.outcome = outcome;
            op.clone()
        };
        // In the trace, the letter `o` marks the outcome of an operation.
        self.shared.trace.record_event(b'o', u64::from(id.0), format!("{:?}", op.outcome).as_bytes());
        check::reply(&self.shared, &op);
    }

    async fn send_grpc(&mut self, id: OpId, request: &Request, quorum_size: u32) -> Outcome {
        let Some(mut client) = self.grpc_client(request.node).await else {
            return Outcome::Failed(String::from("no connection"));
        };
        let quorum = Some(Quorum { replicas: quorum_size, strict: request.strict });
        let key = request.key.clone();
        let context = request.sent_context.as_ref().map(Context::encode).unwrap_or_default();
        let padding = self.rng.random_range(0..PADDING_BYTES_LIMIT);
        let response = tokio::time::timeout(self.shared.scenario.client_timeout, async {
            match request.kind {
                Kind::Get => client.get(GetRequest { key, quorum }).await.map(|response| {
                    let response = response.into_inner();
                    let values = response.siblings.iter().map(|sibling| writer_of_bytes(&sibling.value)).collect();
                    Outcome::Read { values, context: Context::decode(&response.context).ok() }
                }),
                Kind::Put | Kind::Overwrite => {
                    let value = payload(id, padding);
                    let overwrite = request.kind == Kind::Overwrite;
                    let put = PutRequest { key, value, context, quorum, overwrite, ..PutRequest::default() };
                    client.put(put).await.map(|_| Outcome::Written)
                }
                Kind::Delete => {
                    client.delete(DeleteRequest { key, context, quorum }).await.map(|_| Outcome::Written)
                }
            }
        });
        match response.await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(status)) => {
                // Keep the connection only if the node itself replied `Unavailable`. Any other error may mean a broken connection.
                if status.code() != tonic::Code::Unavailable || status.message().contains("transport") {
                    self.grpc.remove(&request.node);
                }
                Outcome::Failed(status.message().to_owned())
            }
            Err(_) => {
                self.grpc.remove(&request.node);
                Outcome::Unknown
            }
        }
    }

    async fn grpc_client(&mut self, node: usize) -> Option<KeyValueClient<Channel>> {
        if let Some(client) = self.grpc.get(&node) {
            return Some(client.clone());
        }
        let address = format!("{}:{GRPC_PORT}", name(node));
        let channel = net::channel(&self.connector, &address, CONNECT_TIMEOUT).await.ok()?;
        let client = KeyValueClient::new(channel);
        self.grpc.insert(node, client.clone());
        Some(client)
    }

    async fn send_resp(&mut self, id: OpId, request: &Request) -> Outcome {
        let value = payload(id, self.rng.random_range(0..PADDING_BYTES_LIMIT));
        let arguments: &[&[u8]] = match request.kind {
            Kind::Get => &[b"GET", &request.key],
            Kind::Put | Kind::Overwrite => &[b"SET", &request.key, &value],
            Kind::Delete => &[b"DEL", &request.key],
        };
        match self.resp.call(request.node, arguments).await {
            Some(Reply::Error(error)) => Outcome::Failed(error),
            Some(reply) if request.kind == Kind::Get => {
                let values = match reply {
                    Reply::Bulk(Some(value)) => vec![writer_of_bytes(&value)],
                    _ => Vec::new(),
                };
                Outcome::Read { values, context: None }
            }
            Some(_) => Outcome::Written,
            None => Outcome::Unknown,
        }
    }
}
