//! The gRPC service `annulus.v1.KeyValue`, with which clients get, put, delete and scan keys as an alternative to the Redis protocol.

mod batch;
mod scan;

use super::access::Caller;
use super::convert::{consistency, decode_context, delete_write, put_write, to_stored_key};
use super::status::Failure;
use annulus_proto::v1::{
    BatchRequest, BatchResponse, DeleteRequest, DeleteResponse, DescribeRingRequest, DescribeRingResponse,
    GetRequest, GetResponse, PutRequest, PutResponse, RingMember, ScanRequest, ScanResponse, Sibling,
    key_value_server,
};
use annulus_redis::clients::memory::MemoryReservation;
use annulus_redis::clients::metrics::FrontEndMetrics;
use annulus_redis::database::Database;
use annulus_redis::dataset::{PutError, read_chunked_string};
use annulus_redis::hot_keys::{ExpensiveRequests, LARGE_BYTES, Observation, Sender};
use annulus_redis::siblings::{self, Page};
use annulus_redis::store::{Consistency, Found, KeyValue, READ_ONLY, RequestError, Write, Written};
use bytes::Bytes;
use dynamo::object::{Context, Value};
use prost::Message;
use std::sync::Arc;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

/// The Redis commands whose ACL rules apply to the gRPC methods. In `authorize`, empty bytes stand for arguments that are not keys.
const GET: Bytes = Bytes::from_static(b"get");
const SET: Bytes = Bytes::from_static(b"set");
const DEL: Bytes = Bytes::from_static(b"del");
const SCAN: Bytes = Bytes::from_static(b"scan");
const ANNULUS_RING: [Bytes; 2] = [Bytes::from_static(b"annulus"), Bytes::from_static(b"ring")];

/// Size of the page of siblings that a put returns on request.
const RETURNED_BYTES_MAX: usize = 1 << 20;

/// The index of each method in the metrics' `GRPC_METHODS`.
const GET_METRICS: usize = 0;
const PUT_METRICS: usize = 1;
const DELETE_METRICS: usize = 2;
const BATCH_METRICS: usize = 3;
const SCAN_METRICS: usize = 4;

/// The key-value service of a store.
pub(super) struct Service {
    store: Arc<dyn KeyValue>,
    metrics: Arc<FrontEndMetrics>,
    /// Maximum size of the siblings in one response.
    siblings_bytes_max: usize,
}

/// How an operation has accessed its key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
}

impl Service {
    pub(super) fn new(store: Arc<dyn KeyValue>, metrics: Arc<FrontEndMetrics>, siblings_bytes_max: usize) -> Self {
        Self { store, metrics, siblings_bytes_max }
    }

    async fn get(&self, caller: &Caller, request: GetRequest) -> Result<GetResponse, Failure> {
        caller.authorize(&[GET, request.key.clone()])?;
        let started = Instant::now();
        let options = consistency(request.quorum)?;
        let bytes_max = (request.bytes_max > 0).then_some(request.bytes_max as usize);
        let response = self.read(&request.key, options, decode_context(&request.after)?, bytes_max).await?;
        self.sample(caller, &request.key, Access::Read, response.encoded_len(), started);
        Ok(response)
    }

    async fn read(
        &self,
        key: &Bytes,
        options: Consistency,
        after: Context,
        bytes_max: Option<usize>,
    ) -> Result<GetResponse, Failure> {
        let found = self.store.find(to_stored_key(key), options).await;
        let found = found.map_err(|error| Failure::of_read(&error))?;
        let now_ms = self.store.now_ms();
        let Found { object, is_from_fallbacks } = &found;
        if object.is_collection(now_ms) {
            return Err(Failure::of_read(&RequestError::WrongType));
        }
        let page = Page::new(after, bytes_max, self.siblings_bytes_max).of(&found, now_ms);
        Ok(GetResponse {
            siblings: self.load(key, &page.values).await?,
            context: page.context.encode(),
            more: page.has_more,
            concurrent_deletion: !page.deletions.is_empty() && object.is_live_at(now_ms),
            from_fallbacks: *is_from_fallbacks,
        })
    }

    /// Converts stored values to siblings. The content of a chunked string, such as a large bitmap, may be newer than its value.
    async fn load(&self, key: &Bytes, values: &[Value]) -> Result<Vec<Sibling>, Failure> {
        let mut loaded = Vec::with_capacity(values.len());
        let mut bytes = 0;
        for value in values {
            let string = match siblings::string(value) {
                None => {
                    match Box::pin(read_chunked_string(&*self.store, &self.metrics.memory, key, value)).await {
                        Ok(string) => string,
                        Err(PutError::Request(error)) => return Err(Failure::of_read(&error)),
                        Err(PutError::Refused(reason)) => {
                            return Err(Failure::refused(Code::FailedPrecondition, reason));
                        }
                    }
                }
                string => string,
            };
            let Some(sibling) = string.map(|string| to_sibling(value, string)) else { continue };
            bytes += sibling.encoded_len();
            if bytes > self.siblings_bytes_max && !loaded.is_empty() {
                let message = format!(
                    "the siblings exceed {} bytes; set bytes_max to get them in pages",
                    self.siblings_bytes_max
                );
                return Err(Failure::refused(Code::OutOfRange, message));
            }
            loaded.push(sibling);
        }
        Ok(loaded)
    }

    async fn put(&self, caller: &Caller, request: PutRequest) -> Result<PutResponse, Failure> {
        let key = &request.key;
        caller.authorize(&[SET, key.clone(), Bytes::new()])?;
        if request.return_siblings {
            caller.authorize(&[GET, key.clone()])?;
        }
        self.check_writable()?;
        // Backpressure, if cache eviction is falling behind.
        if let Some(delay) = self.store.write_delay() {
            delay.await;
        }
        let options = consistency(request.quorum)?;
        let write = put_write(&request, self.store.now_ms())?;
        let written = self.write(caller, key, write, options, request.value.len()).await?;
        let mut response =
            PutResponse { timestamp: written.timestamp.0, context: written.context.encode(), current: None };
        if request.return_siblings {
            // The put has succeeded even if this read fails.
            let read = self.read(key, options, Context::default(), Some(RETURNED_BYTES_MAX));
            response.current = Box::pin(read).await.ok();
        }
        Ok(response)
    }

    async fn delete(&self, caller: &Caller, request: DeleteRequest) -> Result<DeleteResponse, Failure> {
        caller.authorize(&[DEL, request.key.clone()])?;
        self.check_writable()?;
        let options = consistency(request.quorum)?;
        let written =
            self.write(caller, &request.key, delete_write(&request)?, options, /* value_bytes */ 0).await?;
        Ok(DeleteResponse { existed: written.existed })
    }

    fn check_writable(&self) -> Result<(), Failure> {
        if self.store.policy().read_only {
            Err(Failure::refused(Code::FailedPrecondition, READ_ONLY))
        } else {
            Ok(())
        }
    }

    async fn write(
        &self,
        caller: &Caller,
        key: &Bytes,
        write: Write,
        options: Consistency,
        value_bytes: usize,
    ) -> Result<Written, Failure> {
        let started = Instant::now();
        let written = siblings::write(&*self.store, &to_stored_key(key), write, options).await;
        let written = written.map_err(|error| Failure::of_write(&error))?;
        self.sample(caller, key, Access::Write, value_bytes, started);
        Ok(written)
    }

    /// Counts a successful operation in the samples of hot keys.
    fn sample(&self, caller: &Caller, key: &Bytes, access: Access, value_bytes: usize, started: Instant) {
        let observe = || Observation {
            keys: vec![(to_stored_key(key), access == Access::Write)],
            bytes: key.len() + value_bytes,
            duration: started.elapsed(),
        };
        self.store.hot_keys().record(observe);
        if value_bytes >= LARGE_BYTES {
            let sender =
                Sender { user: caller.name().to_owned(), name: String::from("gRPC"), ..Sender::default() };
            let command = if access == Access::Write { "put" } else { "get" };
            self.store.hot_keys().record_expensive(ExpensiveRequests::new(command, sender, &observe()));
        }
    }

    fn describe_ring(&self, caller: &Caller) -> Result<DescribeRingResponse, Failure> {
        // A user who may scan may also describe the ring, because a scan needs the number of partitions.
        caller.authorize(&[SCAN, Bytes::new()]).or_else(|_| caller.authorize(&ANNULUS_RING))?;
        let view = self.store.ring().ok_or_else(|| Failure::of_read(&RequestError::NoRing))?;
        let ring = view.ring();
        let unreachable = self.store.overview().unreachable;
        let names = ring.members.iter().map(|member| member.name.clone());
        Ok(DescribeRingResponse {
            epoch: view.epoch(),
            partitions: view.count().get(),
            n: ring.quorums.n.into(),
            r: ring.quorums.r.into(),
            w: ring.quorums.w.into(),
            sloppy: ring.quorums.sloppy,
            members: names.map(|name| RingMember { reachable: !unreachable.contains(&name), name }).collect(),
        })
    }

    /// Executes a request in its turn, and records it in the metrics. `method` is one of the `…_METRICS` constants.
    async fn with_metrics<T>(
        &self,
        method: usize,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<Response<T>, Status> {
        let started = Instant::now();
        if let Some(delay) = self.store.flush_delay(Database::default()) {
            delay.await;
        }
        let outcome = self.metrics.admission.run(work).await;
        if let Some(counters) = self.metrics.grpc(method) {
            counters.record(started.elapsed(), outcome.is_err());
        }
        Ok(Response::new(outcome?))
    }
}

fn to_sibling(stored: &Value, value: Bytes) -> Sibling {
    Sibling { value, timestamp: stored.timestamp.0, expires_at_ms: stored.expires_at_ms }
}

#[tonic::async_trait]
impl key_value_server::KeyValue for Service {
    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let caller = Caller::from_request(&request)?;
        self.with_metrics(GET_METRICS, self.get(&caller, request.into_inner())).await
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let caller = Caller::from_request(&request)?;
        self.with_metrics(PUT_METRICS, self.put(&caller, request.into_inner())).await
    }

    async fn delete(&self, request: Request<DeleteRequest>) -> Result<Response<DeleteResponse>, Status> {
        let caller = Caller::from_request(&request)?;
        self.with_metrics(DELETE_METRICS, self.delete(&caller, request.into_inner())).await
    }

    async fn batch(&self, request: Request<BatchRequest>) -> Result<Response<BatchResponse>, Status> {
        let caller = Caller::from_request(&request)?;
        let reservation = request.extensions().get::<Arc<MemoryReservation>>().cloned();
        let reservation = reservation.ok_or_else(|| Status::internal("the request has no memory reservation"))?;
        self.with_metrics(BATCH_METRICS, self.batch(&caller, &reservation, request.into_inner())).await
    }

    async fn scan(&self, request: Request<ScanRequest>) -> Result<Response<ScanResponse>, Status> {
        let caller = Caller::from_request(&request)?;
        self.with_metrics(SCAN_METRICS, self.scan(&caller, request.into_inner())).await
    }

    async fn describe_ring(
        &self,
        request: Request<DescribeRingRequest>,
    ) -> Result<Response<DescribeRingResponse>, Status> {
        Ok(Response::new(self.describe_ring(&Caller::from_request(&request)?)?))
    }
}
