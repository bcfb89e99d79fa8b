//! The gRPC service `annulus.v1.KeyValue`, with which clients get, put, delete and scan keys as an alternative to the Redis protocol.

use super::access::Caller;
use super::convert::{chunked_siblings, consistency, delete_write, get_response, put_write, scan_item};
use super::status::to_status;
use annulus_proto::v1::key_value_server;
use annulus_proto::v1::operation::Operation as AnyOperation;
use annulus_proto::v1::operation_result::Result as AnyResult;
use annulus_proto::v1::{
    BatchRequest, BatchResponse, DeleteRequest, DeleteResponse, GetRequest, GetResponse, Operation,
    OperationError, OperationResult, PutRequest, PutResponse, ScanRequest, ScanResponse, Sibling,
};
use annulus_redis::broker::events::KeyEvent;
use annulus_redis::clients::memory::MemoryReservation;
use annulus_redis::clients::metrics::FrontEndMetrics;
use annulus_redis::database::Database;
use annulus_redis::dataset::{PutError, read_chunked_string};
use annulus_redis::hot_keys::Observation;
use annulus_redis::store::RequestError;
use annulus_redis::store::{Consistency, KeyValue, READ_ONLY};
use annulus_replication::replica::{split_storage_key, storage_key};
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::token::Token;
use futures::stream::{self, StreamExt};
use prost::Message;
use std::pin::pin;
use std::sync::Arc;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

/// The Redis commands whose ACL rules apply to the gRPC methods. In `authorize`, empty bytes stand for arguments that are not keys.
const GET: Bytes = Bytes::from_static(b"get");
const SET: Bytes = Bytes::from_static(b"set");
const DEL: Bytes = Bytes::from_static(b"del");
const SCAN: Bytes = Bytes::from_static(b"scan");

/// Maximum number of operations of one batch that execute concurrently.
const BATCH_CONCURRENCY_MAX: usize = 256;
/// Maximum number of operations in one batch.
const BATCH_OPERATIONS_MAX: usize = 10_000;
/// Number of keys in one page of a scan, if the request sets no limit.
const PAGE_ITEMS_DEFAULT: u32 = 1000;
/// Maximum number of keys in one page of a scan.
const PAGE_ITEMS_MAX: u32 = 10_000;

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
}

impl Service {
    pub(super) fn new(store: Arc<dyn KeyValue>, metrics: Arc<FrontEndMetrics>) -> Self {
        Self { store, metrics }
    }

    async fn get(&self, caller: &Caller, request: GetRequest) -> Result<GetResponse, Status> {
        caller.authorize(&[GET, request.key.clone()])?;
        let started = Instant::now();
        let options = consistency(request.quorum)?;
        let object =
            self.store.get(to_stored_key(&request.key), options).await.map_err(|error| to_status(&error))?;
        let mut response = get_response(&object, self.store.now_ms())?;
        response.siblings.extend(self.read_chunked(&request.key, &object).await?);
        self.sample(&request.key, /* is_write */ false, response.encoded_len(), started);
        Ok(response)
    }

    /// Counts a successful operation in the samples of hot keys.
    fn sample(&self, key: &Bytes, is_write: bool, value_bytes: usize, started: Instant) {
        self.store.hot_keys().record(|| Observation {
            keys: vec![(to_stored_key(key), is_write)],
            bytes: key.len() + value_bytes,
            duration: started.elapsed(),
        });
    }

    fn is_chunked(&self, object: &Object) -> bool {
        !chunked_siblings(object, self.store.now_ms()).is_empty()
    }

    /// Returns the siblings that are large bitmaps. Their values may be newer than `object`.
    async fn read_chunked(&self, key: &Bytes, object: &Object) -> Result<Vec<Sibling>, Status> {
        let mut siblings = Vec::new();
        for sibling in chunked_siblings(object, self.store.now_ms()) {
            let (timestamp, expires_at_ms) = (sibling.timestamp.0, sibling.expires_at_ms);
            match Box::pin(read_chunked_string(&*self.store, &self.metrics.memory, key, sibling)).await {
                Ok(value) => siblings.extend(value.map(|value| Sibling { value, timestamp, expires_at_ms })),
                Err(PutError::Request(error)) => return Err(to_status(&error)),
                Err(PutError::Refused(reason)) => return Err(Status::failed_precondition(reason)),
            }
        }
        Ok(siblings)
    }

    async fn put(&self, caller: &Caller, request: PutRequest) -> Result<PutResponse, Status> {
        caller.authorize(&[SET, request.key.clone(), Bytes::new()])?;
        self.check_writable()?;
        // Backpressure, if cache eviction is falling behind.
        if let Some(delay) = self.store.write_delay() {
            delay.await;
        }
        let options = consistency(request.quorum)?;
        let write = put_write(&request, self.store.now_ms())?;
        let (started, expires) = (Instant::now(), write.expires_at_ms.is_some());
        let written = self
            .store
            .put(to_stored_key(&request.key), write, options)
            .await
            .map_err(|error| self.write_failed(&error))?;
        self.sample(&request.key, /* is_write */ true, request.value.len(), started);
        self.publish_events(&request.key, if expires { &["set", "expire"] } else { &["set"] });
        // `context` is the key's version vector. If the write ran as a transaction, `written` has neither a context nor a
        // timestamp, so both must be read back from the store.
        if !written.context.is_empty() {
            return Ok(PutResponse { timestamp: written.timestamp.0, context: written.context.encode() });
        }
        let object = self.store.get(to_stored_key(&request.key), Consistency::default()).await;
        let object = object.map_err(|error| to_status(&error))?;
        let timestamp = object.max_timestamp().unwrap_or_default().0;
        Ok(PutResponse { timestamp, context: object.context().encode() })
    }

    async fn delete(&self, caller: &Caller, request: DeleteRequest) -> Result<DeleteResponse, Status> {
        caller.authorize(&[DEL, request.key.clone()])?;
        self.check_writable()?;
        let options = consistency(request.quorum)?;
        let (started, write) = (Instant::now(), delete_write(&request)?);
        let written = self
            .store
            .put(to_stored_key(&request.key), write, options)
            .await
            .map_err(|error| self.write_failed(&error))?;
        self.sample(&request.key, /* is_write */ true, 0, started);
        if written.existed {
            self.publish_events(&request.key, &["del"]);
        }
        Ok(DeleteResponse { existed: written.existed })
    }

    fn check_writable(&self) -> Result<(), Status> {
        if self.store.policy().read_only { Err(Status::failed_precondition(READ_ONLY)) } else { Ok(()) }
    }

    /// Converts the error of a write. If that may have taken effect, its event is lost.
    fn write_failed(&self, error: &RequestError) -> Status {
        if error.may_have_written() && self.store.broker().events.has_subscribers() {
            self.store.publish_keyspace_events(&[KeyEvent::lost()]);
        }
        to_status(error)
    }

    /// Publishes keyspace events for a key, if there are subscribers.
    fn publish_events(&self, key: &Bytes, events: &[&str]) {
        if self.store.broker().events.has_subscribers() {
            let events: Vec<_> = events.iter().map(|name| KeyEvent::new(to_stored_key(key), name)).collect();
            self.store.publish_keyspace_events(&events);
        }
    }

    async fn execute_operation(&self, caller: &Caller, operation: Operation) -> OperationResult {
        let result = match operation.operation {
            Some(AnyOperation::Get(get)) => self.get(caller, get).await.map(AnyResult::Get),
            Some(AnyOperation::Put(put)) => self.put(caller, put).await.map(AnyResult::Put),
            Some(AnyOperation::Delete(delete)) => self.delete(caller, delete).await.map(AnyResult::Delete),
            None => Err(Status::invalid_argument("the operation is empty")),
        };
        let to_error = |failure: Status| {
            AnyResult::Error(OperationError { code: failure.code() as i32, message: failure.message().to_owned() })
        };
        OperationResult { result: Some(result.unwrap_or_else(to_error)) }
    }

    /// Executes a batch. Concurrency is limited so that the results in flight fit in `connection_reply_bytes_max`, assuming that
    /// each is as large as a typical recent reply.
    ///
    /// The actual size of each result is added to `reservation`, the request's share of client memory.
    async fn batch(
        &self,
        caller: &Caller,
        reservation: &MemoryReservation,
        request: BatchRequest,
    ) -> Result<BatchResponse, Status> {
        if request.operations.len() > BATCH_OPERATIONS_MAX {
            let message =
                format!("{} operations in a batch; the limit is {BATCH_OPERATIONS_MAX}", request.operations.len());
            return Err(Status::invalid_argument(message));
        }
        let bytes_max = self.store.limits().connection_reply_bytes_max;
        let concurrency =
            (bytes_max / self.metrics.memory.expected_reply_bytes().max(1)).clamp(1, BATCH_CONCURRENCY_MAX);
        let operations =
            stream::iter(request.operations).map(|operation| self.execute_operation(caller, operation));
        let mut operations = pin!(operations.buffered(concurrency));
        let (mut results, mut bytes) = (Vec::new(), 0);
        while let Some(result) = operations.next().await {
            let result_bytes = result.encoded_len();
            reservation.add(result_bytes);
            bytes += result_bytes;
            if bytes > bytes_max {
                let message = format!(
                    "the results of this batch exceed {bytes_max} bytes; writes among its first {} operations were \
                     applied, later ones may have been. Send smaller batches",
                    results.len() + 1
                );
                return Err(Status::resource_exhausted(message));
            }
            results.push(result);
        }
        Ok(BatchResponse { results })
    }

    /// Returns a page of keys, omitting those that the caller may not read.
    async fn scan(&self, caller: &Caller, request: ScanRequest) -> Result<ScanResponse, Status> {
        caller.authorize(&[SCAN, Bytes::new()])?;
        let items_max = match request.items_max {
            0 => PAGE_ITEMS_DEFAULT,
            requested => requested.min(PAGE_ITEMS_MAX),
        };
        let readable_key = |stored: &Bytes| {
            let (database, key) = Database::decode_key(stored);
            (database == Database::default() && caller.authorize(&[GET, key.clone()]).is_ok()).then_some(key)
        };
        // Ignore an unreadable key in the cursor. Otherwise the caller could find the name of such a key by bisection.
        let after = match split_storage_key(&request.after) {
            Some((token, key)) if readable_key(&key).is_none() => Some(storage_key(token, &[])),
            _ => (!request.after.is_empty()).then_some(request.after),
        };
        let (mut count, options) = (items_max as usize, consistency(request.quorum)?);
        let page = loop {
            let page = self.store.scan(request.partition, after.clone(), count, options).await;
            let page = page.map_err(|error| to_status(&error))?;
            // A chunked string gets a page of its own, because the store does not count its size.
            match page.items.iter().position(|(_, object)| self.is_chunked(object)) {
                Some(index) if !request.keys_only && count > 1 => count = index.clamp(1, count - 1),
                _ => break page,
            }
        };
        let now_ms = self.store.now_ms();
        // The cursor contains the last key that was scanned. If the caller may not see that key, resume at the next token instead.
        let next = match page.next.as_ref().and_then(split_storage_key) {
            Some((token, key)) if readable_key(&key).is_none() => {
                token.0.checked_add(1).map(|next| storage_key(Token(next), &[]))
            }
            _ => page.next,
        };
        let mut items = Vec::new();
        for (key, object) in page.items {
            let item = readable_key(&key).and_then(|key| scan_item(key, &object, now_ms, request.keys_only));
            let Some(mut item) = item else { continue };
            if !request.keys_only {
                match self.read_chunked(&item.key, &object).await {
                    // A string that is too long for a response is listed without values, like a collection.
                    Err(status) if status.code() == tonic::Code::FailedPrecondition => item.siblings.clear(),
                    siblings => item.siblings.extend(siblings?),
                }
            }
            items.push(item);
        }
        Ok(ScanResponse { items, next: next.unwrap_or_default() })
    }

    /// Executes a request in its turn, and records it in the metrics. `method` is one of the `…_METRICS` constants.
    async fn with_metrics<T>(
        &self,
        method: usize,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<Response<T>, Status> {
        let started = Instant::now();
        let outcome = self.metrics.admission.run(work).await;
        if let Some(counters) = self.metrics.grpc(method) {
            counters.record(started.elapsed(), outcome.is_err());
        }
        outcome.map(Response::new)
    }
}

/// Returns the stored form of a key. Every gRPC key is in database 0, even if it looks like the stored form of a key in another
/// database.
fn to_stored_key(key: &Bytes) -> Bytes {
    Database::default().stored_key(key)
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
}
