//! `Batch`: executes operations concurrently, but those on the same key in order.

use super::{Caller, Failure, Service};
use annulus_proto::v1::operation::Operation as AnyOperation;
use annulus_proto::v1::operation_result::Result as AnyResult;
use annulus_proto::v1::{BatchRequest, BatchResponse, Operation, OperationError, OperationResult};
use annulus_redis::clients::memory::MemoryReservation;
use bytes::Bytes;
use futures::stream::{self, StreamExt};
use prost::Message;
use std::collections::{HashMap, HashSet};
use std::pin::pin;
use tokio::sync::oneshot;
use tonic::Code;

/// Maximum number of operations of one batch that execute concurrently.
const CONCURRENCY_MAX: usize = 256;
/// Maximum number of operations in one batch.
const OPERATIONS_MAX: usize = 10_000;
/// Maximum size of the tag and length that precede a result in the response.
const RESULT_FRAMING_BYTES_MAX: usize = 6;

impl Service {
    /// Executes a batch. Concurrency is limited so that the results in flight fit in `connection_reply_bytes_max`, assuming that
    /// each is as large as a typical recent reply.
    ///
    /// The actual size of each result is added to `reservation`, the request's share of client memory.
    pub(super) async fn batch(
        &self,
        caller: &Caller,
        reservation: &MemoryReservation,
        BatchRequest { operations }: BatchRequest,
    ) -> Result<BatchResponse, Failure> {
        if operations.len() > OPERATIONS_MAX {
            let message = format!("{} operations in a batch; the limit is {OPERATIONS_MAX}", operations.len());
            return Err(Failure::invalid(message));
        }
        let bytes_max = self.store.limits().connection_reply_bytes_max;
        let concurrency =
            (bytes_max / self.metrics.memory.expected_reply_bytes().max(1)).clamp(1, CONCURRENCY_MAX);
        let is_write = |operation: &&Operation| !matches!(operation.operation, Some(AnyOperation::Get(_)));
        let written_keys: HashSet<Bytes> =
            operations.iter().filter(is_write).filter_map(key_of).cloned().collect();
        // For each written key, a channel that closes when its latest operation has finished.
        let mut latest = HashMap::new();
        let operations = stream::iter(operations).map(|operation| {
            let (running, finished) = oneshot::channel::<()>();
            let key = key_of(&operation).filter(|key| written_keys.contains(*key));
            let previous = key.and_then(|key| latest.insert(key.clone(), finished));
            async move {
                if let Some(previous) = previous {
                    let _ = previous.await;
                }
                let result = self.execute_operation(caller, operation).await;
                drop(running);
                result
            }
        });
        let mut operations = pin!(operations.buffered(concurrency));
        let mut results = Vec::new();
        let mut bytes = 0;
        while let Some(result) = operations.next().await {
            let result_bytes = result.encoded_len();
            reservation.add(result_bytes);
            bytes += result_bytes + RESULT_FRAMING_BYTES_MAX;
            if bytes > bytes_max {
                let message = format!(
                    "the results of this batch exceed {bytes_max} bytes; writes among its first {} operations were \
                     applied, later ones may have been. Send smaller batches",
                    results.len() + 1
                );
                let may_have_written = !written_keys.is_empty();
                return Err(Failure { code: Code::ResourceExhausted, message, may_have_written });
            }
            results.push(result);
        }
        Ok(BatchResponse { results })
    }

    async fn execute_operation(&self, caller: &Caller, operation: Operation) -> OperationResult {
        let result = match operation.operation {
            Some(AnyOperation::Get(get)) => self.get(caller, get).await.map(AnyResult::Get),
            Some(AnyOperation::Put(put)) => self.put(caller, put).await.map(AnyResult::Put),
            Some(AnyOperation::Delete(delete)) => self.delete(caller, delete).await.map(AnyResult::Delete),
            None => Err(Failure::invalid("the operation is empty")),
        };
        let to_error = |failure: Failure| {
            let code = failure.code as i32;
            let reason = failure.reason().to_owned();
            AnyResult::Error(OperationError { code, message: failure.message, reason })
        };
        OperationResult { result: Some(result.unwrap_or_else(to_error)) }
    }
}

fn key_of(operation: &Operation) -> Option<&Bytes> {
    Some(match operation.operation.as_ref()? {
        AnyOperation::Get(get) => &get.key,
        AnyOperation::Put(put) => &put.key,
        AnyOperation::Delete(delete) => &delete.key,
    })
}
