//! The clients of the simulation. They send random requests, determined by the run's seed, and record the replies in the history.
//!
//! They use both RESP and gRPC. A get returns all concurrent values (*siblings*) and a version vector (the *context*). A put replaces
//! the siblings that its context covers, and returns another context, whereas an overwrite replaces every sibling that the coordinator
//! has. Each written value contains the ID of its operation, so a read is recorded as the IDs of the writes that it saw.

use crate::check;
use crate::history::{Kind, Op, OpId, Outcome};
use crate::host::{GRPC_PORT, name};
use crate::links::CLIENTS;
use crate::oracle::{payload, writer_of_bytes};
use crate::refusals::promises_nothing_written;
use crate::resp::{Connections, Reply};
use crate::scenario::{pick, rng_stream};
use crate::shared::{Phase, Shared, Volume};
use crate::shown;
use crate::sockets;
use crate::trace;
use annulus_proto::v1::key_value_client::KeyValueClient;
use annulus_proto::v1::{DeleteRequest, GetRequest, PutRequest, Quorum, ScanRequest, Sibling};
use annulus_redis::siblings::parse_context;
use annulus_replication::net::{self, Connector};
use bytes::Bytes;
use dynamo::object::Context;
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tonic::transport::Channel;
use tonic_types::StatusExt;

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
    /// For each key, the context of the last get or put, for the next write.
    views: BTreeMap<Bytes, View>,
}

/// A context, and the values that the client knows: those that it has read with the context, or has written
/// itself.
#[derive(Clone, Default)]
struct View {
    context: Context,
    shown: Option<BTreeSet<OpId>>,
}

/// A request to send.
struct Request {
    node: usize,
    kind: Kind,
    key: Bytes,
    /// Set for a write with a context.
    view: Option<View>,
    /// Whether fallbacks are excluded from the quorum.
    strict: bool,
    route: Route,
}

/// How a request is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Route {
    Grpc,
    /// A get that scans the key's partition.
    GrpcScan,
    /// `GET`, `SET` or `DEL`.
    Redis,
    /// `ANNULUS GET`, `PUT` or `DEL`.
    Annulus,
    /// A get that lists the key with `KEYS`.
    RedisKeys,
}

/// The outcome of a request, and the context that a put has returned.
type Response = (Outcome, Option<Context>);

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
            views: BTreeMap::new(),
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
            let request =
                Request { node, kind: Kind::Get, key: key.clone(), view: None, strict: true, route: Route::Grpc };
            let quorum_size = u32::from(self.shared.desired.lock().quorums.n);
            let id = self.record_start(&request);
            let (outcome, _) = self.send_grpc(id, &request, quorum_size).await;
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
        let view = sent_context.map(|context| View { context, shown: None });
        let request = Request { node, kind, key: key.clone(), view, strict: true, route: Route::Grpc };
        let id = self.record_start(&request);
        let (outcome, _) = self.send_grpc(id, &request, DEFAULT_QUORUM).await;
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
        let (view, no_view) =
            (self.views.get(&key).cloned(), View { shown: Some(BTreeSet::new()), ..View::default() });
        let (kind, view) = match self.rng.random_range(0..100) {
            0..35 => (Kind::Get, None),
            // A put without a context adds a sibling. Such puts are rare, so that siblings do not pile up.
            35..43 => (Kind::Put, Some(no_view)),
            43..70 => (Kind::Put, Some(view.unwrap_or(no_view))),
            70..85 => (Kind::Overwrite, None),
            85..95 => (Kind::Delete, view.filter(|view| !view.context.is_empty())),
            _ => (Kind::Delete, None),
        };
        if kind == Kind::Get && self.shared.scenario.ring_aware_clients && key_number.is_multiple_of(2) {
            // Exercise read leases: the first replica can serve this read locally, while writes still go to random nodes.
            node = self.shared.first_replica(&key).unwrap_or(node);
        }
        let route = match (kind, self.rng.random_range(0..100)) {
            (Kind::Get, 0..2) => Route::RedisKeys,
            (Kind::Get, 2..17) => Route::Annulus,
            (Kind::Get, 90..) => Route::GrpcScan,
            (_, 0..30) if view.is_some() => Route::Annulus,
            (_, 0..30) => Route::Redis,
            _ => Route::Grpc,
        };
        let strict = matches!(route, Route::Grpc | Route::GrpcScan) && self.rng.random_bool(0.5);
        Request { node, kind, key, view, strict, route }
    }

    async fn execute(&mut self, request: Request) {
        let id = self.record_start(&request);
        let (outcome, put_context) = match request.route {
            Route::Grpc | Route::GrpcScan => self.send_grpc(id, &request, DEFAULT_QUORUM).await,
            Route::Redis | Route::Annulus | Route::RedisKeys => self.send_resp(id, &request).await,
        };
        let Request { key, kind, view, route, .. } = request;
        if let Outcome::Read { values, context: Some(context) } = &outcome {
            let shown = Some(values.iter().flatten().copied().collect());
            self.views.insert(key, View { context: context.clone(), shown });
        } else if let Some(context) = put_context {
            let shown = view.and_then(|view| view.shown).into_iter().flatten().chain([id]);
            self.views.insert(key, View { context, shown: Some(shown.collect()) });
        } else if kind != Kind::Get {
            self.views.remove(&key);
        }
        let op = self.record_end(id, outcome);
        if let (Route::GrpcScan | Route::RedisKeys, Outcome::Read { values, .. }) = (route, &op.outcome) {
            shown::scan_sees_writes(&self.shared, &op, values);
        }
    }

    fn record_start(&self, request: &Request) -> OpId {
        let disks_lost = self.shared.disks_lost.load(Ordering::Relaxed);
        self.shared.start_op(|id, started| Op {
            id,
            kind: request.kind,
            key: request.key.clone(),
            sent_context: request.view.as_ref().map(|view| view.context.clone()),
            shown: request.view.as_ref().and_then(|view| view.shown.clone()),
            is_resp: !matches!(request.route, Route::Grpc | Route::GrpcScan),
            strict: request.strict || !self.shared.scenario.quorums.sloppy,
            started,
            ended: None,
            outcome: Outcome::Unknown,
            disks_lost,
        })
    }

    fn record_end(&self, id: OpId, outcome: Outcome) -> Op {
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
        op
    }

    async fn send_grpc(&mut self, id: OpId, request: &Request, quorum_size: u32) -> Response {
        let Some(mut client) = self.grpc_client(request.node).await else {
            return (Outcome::Failed(String::from("no connection")), None);
        };
        let quorum = Some(Quorum { replicas: quorum_size, strict: request.strict });
        let (key, context) = (request.key.clone(), request.context());
        let padding = self.rng.random_range(0..PADDING_BYTES_LIMIT);
        let response = tokio::time::timeout(self.shared.scenario.client_timeout, async {
            match request.kind {
                Kind::Get if request.route == Route::GrpcScan => {
                    let partition = self.shared.view().map_or(0, |view| view.partition(view.token(&key)));
                    let mut scan = ScanRequest { partition, quorum, ..ScanRequest::default() };
                    loop {
                        let page = client.scan(scan.clone()).await?.into_inner();
                        let item = page.items.into_iter().find(|item| item.key == key);
                        if item.is_some() || page.next.is_empty() {
                            return Ok(read(&item.unwrap_or_default().siblings, None));
                        }
                        scan.after = page.next;
                    }
                }
                Kind::Get => {
                    let response =
                        client.get(GetRequest { key, quorum, ..GetRequest::default() }).await?.into_inner();
                    Ok(read(&response.siblings, Context::decode(&response.context).ok()))
                }
                Kind::Put | Kind::Overwrite => {
                    let (value, overwrite) = (payload(id, padding), request.kind == Kind::Overwrite);
                    let put = PutRequest { key, value, context, quorum, overwrite, ..PutRequest::default() };
                    Ok((Outcome::Written, Context::decode(&client.put(put).await?.into_inner().context).ok()))
                }
                Kind::Delete => {
                    client.delete(DeleteRequest { key, context, quorum }).await.map(|_| (Outcome::Written, None))
                }
            }
        });
        match response.await {
            Ok(Ok(response)) => response,
            Ok(Err(status)) => {
                // Keep the connection only if the node itself replied `Unavailable`. Any other error may mean a broken connection.
                if status.code() != tonic::Code::Unavailable || status.message().contains("transport") {
                    self.grpc.remove(&request.node);
                }
                let is_refused =
                    status.get_details_error_info().is_some_and(|info| info.reason == "NOTHING_WRITTEN");
                let message = status.message().to_owned();
                (if is_refused { Outcome::Refused(message) } else { Outcome::Failed(message) }, None)
            }
            Err(_) => {
                self.grpc.remove(&request.node);
                (Outcome::Unknown, None)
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

    async fn send_resp(&mut self, id: OpId, request: &Request) -> Response {
        let (key, context) = (&request.key, request.context());
        let value = payload(id, self.rng.random_range(0..PADDING_BYTES_LIMIT));
        // Put a wildcard into the pattern, because `KEYS` would otherwise not need to scan.
        let pattern = [b"[k]", &key[1..]].concat();
        let arguments: &[&[u8]] = match (request.route, request.kind) {
            (Route::RedisKeys, _) => &[b"KEYS", &pattern],
            (Route::Annulus, Kind::Get) => &[b"ANNULUS", b"GET", key],
            (Route::Annulus, Kind::Delete) => &[b"ANNULUS", b"DEL", key, &context],
            (_, Kind::Put) => &[b"ANNULUS", b"PUT", key, &value, b"CONTEXT", &context],
            (_, Kind::Get) => &[b"GET", key],
            (_, Kind::Overwrite) => &[b"SET", key, &value],
            (_, Kind::Delete) => &[b"DEL", key],
        };
        let outcome = match (self.resp.call(request.node, arguments).await, request.kind) {
            (None, _) => Outcome::Unknown,
            (Some(Reply::Error(error)), _) if promises_nothing_written(&error) => Outcome::Refused(error),
            (Some(Reply::Error(error)), _) => Outcome::Failed(error),
            (Some(Reply::Bulk(Some(context))), Kind::Put) => {
                return (Outcome::Written, parse_context(&context).ok());
            }
            (Some(Reply::Bulk(value)), Kind::Get) => {
                Outcome::Read { values: value.iter().map(|value| writer_of_bytes(value)).collect(), context: None }
            }
            (Some(Reply::Array(keys)), Kind::Get) if keys.is_empty() => {
                Outcome::Read { values: Vec::new(), context: None }
            }
            (Some(Reply::Mixed(fields)), Kind::Get) => annulus_read(&fields),
            // `KEYS` has listed the key, which says nothing about its values.
            (Some(_), Kind::Get) => Outcome::Unknown,
            (Some(_), _) => Outcome::Written,
        };
        (outcome, None)
    }
}

impl Request {
    fn context(&self) -> Bytes {
        self.view.as_ref().map(|view| view.context.encode()).unwrap_or_default()
    }
}

fn read(siblings: &[Sibling], context: Option<Context>) -> Response {
    let values = siblings.iter().map(|sibling| writer_of_bytes(&sibling.value)).collect();
    (Outcome::Read { values, context }, None)
}

/// Parses the reply of `ANNULUS GET`.
fn annulus_read(fields: &[Reply]) -> Outcome {
    let [_, _, _, siblings, _, Reply::Bulk(Some(context))] = fields else {
        return Outcome::Read { values: vec![None], context: None };
    };
    let value = |sibling: Reply| match sibling.into_elements().into_iter().nth(1) {
        Some(Reply::Bulk(Some(value))) => Some(writer_of_bytes(&value)),
        _ => None,
    };
    let values = siblings.clone().into_elements().into_iter().filter_map(value).collect();
    Outcome::Read { values, context: parse_context(context).ok() }
}
