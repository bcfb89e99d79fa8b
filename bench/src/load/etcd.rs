//! The benchmark's gRPC clients for etcd. Each client has one connection, and the clients are spread evenly over etcd's members.

use super::{Phase, RequestGenerator, Shared, Stats};
use crate::keys::KeySpace;
use crate::proto::etcd::kv_client::KvClient;
use crate::proto::etcd::request_op::Request;
use crate::proto::etcd::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use anyhow::Context;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Instant;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

/// Number of writes per transaction while loading the keys. etcd allows at most 128.
const FILL_BATCH: usize = 100;
const OPERATIONS_PER_REQUEST: u64 = 1;

/// Connects all clients and starts them.
pub(super) async fn start(
    shared: &Arc<Shared>,
    endpoints: &[String],
    clients: usize,
) -> anyhow::Result<Vec<JoinHandle<anyhow::Result<()>>>> {
    let mut started = Vec::new();
    for client in 0..clients {
        let connection = connect(&endpoints[client % endpoints.len()]).await?;
        // The generator takes a target only for systems that speak the Redis protocol, to group their keys by node.
        let resp_target = None;
        let generator = RequestGenerator::new(shared.keys.clone(), shared.workload, client, resp_target);
        started.push(tokio::spawn(run_client(shared.clone(), generator, connection)));
    }
    Ok(started)
}

async fn connect(endpoint: &str) -> anyhow::Result<KvClient<Channel>> {
    KvClient::connect(endpoint.to_owned()).await.context("connecting to etcd")
}

async fn run_client(
    shared: Arc<Shared>,
    mut generator: RequestGenerator,
    mut connection: KvClient<Channel>,
) -> anyhow::Result<()> {
    let mut stats = Stats::new()?;
    let mut batch = Vec::new();
    loop {
        // A batch has the key numbers of one pipeline. etcd is measured without pipelining, so a batch has only one key.
        generator.next_batch(&mut batch);
        let (key, is_write) = (batch[0], generator.next_is_write());
        let sent_at = Instant::now();
        let result = if is_write {
            let result = connection.put(put(key, generator.value())).await;
            result.map(|_| ()).map_err(|error| error.to_string())
        } else {
            get(&mut connection, key, shared.keys.value_bytes()).await
        };
        match shared.window.complete_request() {
            Phase::Measuring => stats.record(OPERATIONS_PER_REQUEST, sent_at, result),
            Phase::Stopped => break,
            Phase::WarmingUp => {}
        }
    }
    shared.client_stats.lock().push(stats);
    Ok(())
}

fn put(key: u32, value: &[u8]) -> PutRequest {
    PutRequest { key: KeySpace::key(key).into(), value: Bytes::copy_from_slice(value) }
}

/// Reads a key. Reads in etcd are linearizable by default.
async fn get(connection: &mut KvClient<Channel>, key: u32, value_bytes: usize) -> Result<(), String> {
    let request = RangeRequest { key: KeySpace::key(key).into() };
    let response = connection.range(request).await.map_err(|error| error.to_string())?.into_inner();
    match response.kvs.first() {
        Some(found) if found.value.len() == value_bytes => Ok(()),
        _ => Err(String::from("the value is missing or has the wrong size")),
    }
}

/// Writes every key once.
pub(super) async fn fill(keys: &Arc<KeySpace>, endpoints: &[String]) -> anyhow::Result<()> {
    let mut client = connect(&endpoints[0]).await?;
    let numbers: Vec<u32> = (0..keys.count() as u32).collect();
    for batch in numbers.chunks(FILL_BATCH) {
        let put_op =
            |&key: &u32| RequestOp { request: Some(Request::RequestPut(put(key, keys.value(u64::from(key))))) };
        client.txn(TxnRequest { success: batch.iter().map(put_op).collect() }).await.context("filling etcd")?;
    }
    Ok(())
}
