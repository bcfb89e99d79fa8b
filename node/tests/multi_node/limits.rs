//! Requests just above the limits of a node, with every command and through both front ends.

use super::calls::{self, Call, Route, create_sample, send, words};
use super::cluster::{Cluster, wait_until};
use super::siblings::{NO_CONTEXT, get_request, put_request};
use super::virtual_time::{VirtualRing, query};
use annulus_node::config::Limits;
use annulus_proto::v1::operation::Operation as AnyOperation;
use annulus_proto::v1::operation_result::Result as AnyResult;
use annulus_proto::v1::{BatchRequest, DeleteRequest, Operation, ScanRequest};
use annulus_replication::storage::{FjallEngine, FjallOptions};
use redis::AsyncConnectionConfig;
use redis::aio::MultiplexedConnection;
use std::sync::Arc;
use std::time::Duration;
use tonic::Code;

/// Low limits, which keep the requests small.
const KEY_BYTES_MAX: usize = 100;
const VALUE_BYTES_MAX: usize = 20_000;
const REQUEST_BYTES_MAX: usize = 3 * VALUE_BYTES_MAX;
const ARGUMENTS_MAX: usize = 32;
/// The time that a read takes on a node whose keys are cached, and on a cold node, which prefetches them.
const READ_TIMES: [Duration; 2] = [Duration::ZERO, Duration::from_millis(1)];

async fn start(read_time: Duration) -> VirtualRing {
    let mut ring = VirtualRing::with_size(4, 16);
    ring.limits = Limits {
        key_bytes_max: KEY_BYTES_MAX,
        value_bytes_max: VALUE_BYTES_MAX,
        connection_request_bytes_max: REQUEST_BYTES_MAX,
        command_arguments_max: ARGUMENTS_MAX,
        gc_interval: Duration::from_secs(3600),
        ..ring.limits
    };
    ring.engines.iter().for_each(|engine| engine.set_read_time(read_time));
    ring.start().await;
    ring
}

/// Returns a key of this length in the hash slot of `tag`.
fn padded(name: &str, bytes: usize) -> String {
    let key = format!("{{tag}}{name}");
    let padding = "_".repeat(bytes - key.len());
    key + &padding
}

/// Returns the call's arguments, in which the key `long` has this length.
fn with_long_key(call: &Call, long: &str, bytes: usize) -> calls::Arguments {
    call.arguments(|key| if key == long { padded(key, bytes) } else { format!("{{tag}}{key}") })
}

#[tokio::test(start_paused = true)]
async fn every_command_refuses_a_key_above_the_limit_and_writes_nothing() {
    for read_time in READ_TIMES {
        let ring = start(read_time).await;
        // Outside database 0, the limit for a key with a hash tag is five bytes lower, because the database is
        // encoded in the key.
        for (node, database, bytes_max) in
            [(ring.replicas("tag")[0], 0, KEY_BYTES_MAX), (ring.outsider("tag"), 1, KEY_BYTES_MAX - 5)]
        {
            let mut client = ring.client(node).await;
            query::<()>(&mut client, &format!("SELECT {database}")).await;
            let expected = format!("-ERR key too large ({} bytes, limit {bytes_max})", bytes_max + 1);
            for call in calls::load(&mut client).await {
                for long in call.keys() {
                    for &route in call.routes() {
                        let reply = send(&mut client, route, with_long_key(&call, long, bytes_max + 1)).await;
                        assert!(reply.starts_with(&expected), "{}, {long}, {route:?}: {reply}", call.line);
                    }
                }
                query::<()>(&mut client, "UNWATCH").await;
            }
            assert_eq!(query::<Vec<String>>(&mut client, "KEYS *").await, ["dumped"]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn keys_that_a_command_does_not_name_have_the_same_limit() {
    let ring = start(READ_TIMES[1]).await;
    let long = padded("", KEY_BYTES_MAX);
    for node in [ring.replicas("tag")[0], ring.outsider("tag")] {
        let mut client = ring.client(node).await;
        query::<()>(&mut client, "RPUSH {tag}list 1").await;
        for line in [
            format!("SORT {{tag}}list BY {long}* STORE {{tag}}written"),
            format!("SORT_RO {{tag}}list GET {long}*"),
            format!("EVAL redis.call('set',KEYS[1],1);redis.pcall('get','{long}1') 1 {{tag}}written"),
        ] {
            let reply = send(&mut client, Route::Alone, words(&line)).await;
            assert!(reply.starts_with("-ERR key too large"), "{line}: {reply}");
        }
        assert_eq!(query::<i64>(&mut client, "EXISTS {tag}written").await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn exec_aborts_after_a_watch_of_a_key_above_the_limit() {
    let ring = start(Duration::ZERO).await;
    let mut client = ring.client(0).await;
    send(&mut client, Route::Alone, words(&format!("WATCH k {}", padded("", KEY_BYTES_MAX + 1)))).await;
    assert!(send(&mut client, Route::Multi, words("SET k 1")).await.starts_with("-EXECABORT"));
}

#[tokio::test(start_paused = true)]
async fn every_command_refuses_a_request_above_the_limits() {
    for read_time in READ_TIMES {
        let ring = start(read_time).await;
        let mut client = ring.client(0).await;
        for call in calls::load(&mut client).await {
            let arguments = call.arguments(str::to_owned);
            let (positions, bytes_max) = match call.name() {
                "bf.loadchunk" => (3..4, 16 << 20),
                _ => (1..arguments.len(), VALUE_BYTES_MAX),
            };
            for position in positions {
                let mut arguments = arguments.clone();
                arguments[position] = vec![b'1'; bytes_max + 1];
                let reply = send(&mut client, Route::Alone, arguments).await;
                assert!(reply.starts_with("-ERR value too large"), "{}, {position}: {reply}", call.line);
            }
            let large = [arguments.clone(), vec![vec![b'1'; VALUE_BYTES_MAX]; 3]].concat();
            let reply = send(&mut client, Route::Alone, large).await;
            assert!(reply.starts_with("-ERR command too large"), "{}: {reply}", call.line);
            let mut many = arguments;
            many.resize(ARGUMENTS_MAX + 1, b"1".to_vec());
            let reply = send(&mut ring.client(0).await, Route::Alone, many).await;
            assert!(reply.starts_with("-ERR Protocol error"), "{}: {reply}", call.line);
        }
        assert_eq!(query::<Vec<String>>(&mut client, "KEYS *").await, ["dumped"]);
    }
}

/// A script builds its arguments itself, so the limits of a request do not apply. A command may accept such an argument if it does not
/// store it, or stores it in chunks.
#[tokio::test(start_paused = true)]
async fn script_cannot_store_a_value_above_the_limit() {
    let ring = start(READ_TIMES[1]).await;
    let mut client = ring.client(0).await;
    for (number, call) in calls::load(&mut client).await.iter().enumerate() {
        let key_for = |key: &str| format!("{{tag}}{number}{key}");
        let arguments = call.arguments(key_for);
        for key in call.keys() {
            create_sample(&mut client, key, &key_for(key)).await;
        }
        for position in 2..=arguments.len() {
            let grow = format!("ARGV[{position}]=string.rep('1',{})", VALUE_BYTES_MAX + 1);
            let script = words(&format!("EVAL {grow};return(redis.pcall(unpack(ARGV))) 0"));
            let reply = send(&mut client, Route::Alone, [script, arguments.clone()].concat()).await;
            let is_stored = ["set", "getset", "mset", "hset", "lpush", "rpush", "sadd"].contains(&call.name());
            assert!(!is_stored || reply.contains("too large"), "{}, {position}: {reply}", call.line);
            assert!(!reply.starts_with("-IOERR") && !reply.starts_with("-UNCERTAIN"), "{}: {reply}", call.line);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn grpc_refuses_keys_values_and_cursors_above_the_limits() {
    let (key, value) = (padded("", KEY_BYTES_MAX + 1), "v".repeat(VALUE_BYTES_MAX + 1));
    let (get, delete) = (get_request(&key), DeleteRequest { key: key.clone().into(), ..DeleteRequest::default() });
    let puts = [put_request(&key, "v", NO_CONTEXT), put_request("k", &value, NO_CONTEXT)];
    // A cursor is a token of eight bytes, and a key.
    let scan = ScanRequest { after: format!("\0\0\0\0\0\0\0\0{key}").into(), ..ScanRequest::default() };
    for read_time in READ_TIMES {
        let ring = start(read_time).await;
        for node in [ring.replicas("tag")[0], ring.outsider("tag")] {
            let mut client = ring.grpc(node).await;
            let statuses = [
                client.get(get.clone()).await.unwrap_err(),
                client.put(puts[0].clone()).await.unwrap_err(),
                client.put(puts[1].clone()).await.unwrap_err(),
                client.delete(delete.clone()).await.unwrap_err(),
                client.scan(scan.clone()).await.unwrap_err(),
            ];
            assert_eq!(statuses.map(|status| status.code()), [Code::InvalidArgument; 5]);
            let others = [AnyOperation::Get(get.clone()), AnyOperation::Delete(delete.clone())];
            let operations = puts.clone().map(AnyOperation::Put).into_iter().chain(others);
            let operations = operations.map(|operation| Operation { operation: Some(operation) }).collect();
            for result in client.batch(BatchRequest { operations }).await.unwrap().into_inner().results {
                let Some(AnyResult::Error(error)) = result.result else { panic!("{result:?}") };
                assert_eq!((error.code, &*error.reason), (Code::InvalidArgument as i32, "NOTHING_WRITTEN"));
            }
        }
        assert_eq!(ring.max_object_count(), 0);
    }
}

/// Starts one node with the default limits, on the real storage engine. A new node is cold.
async fn start_on_disk(directory: &tempfile::TempDir) -> (Cluster, MultiplexedConnection) {
    let mut cluster = Cluster::new(1, 16);
    let engine = FjallEngine::open(directory.path(), &FjallOptions::default()).unwrap();
    cluster.start_on(0, Arc::new(engine), Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    let client = redis::Client::open(format!("redis://{}", cluster.client_address(0))).unwrap();
    let config = AsyncConnectionConfig::new().set_response_timeout(None).set_connection_timeout(None);
    let mut client = client.get_multiplexed_async_connection_with_config(&config).await.unwrap();
    let has_ring = async || !send(&mut client, Route::Alone, words("GET k")).await.starts_with('-');
    wait_until("the node has its ring", Duration::from_secs(60), has_ring).await;
    (cluster, client)
}

#[tokio::test]
async fn key_that_the_storage_engine_cannot_hold_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let (mut cluster, mut client) = start_on_disk(&directory).await;
    let expected = "-ERR key too large (70000 bytes, limit 65511); use a shorter key";
    // Send these commands first, while the node is still cold. Every read makes it less cold.
    for line in ["GET {}", "MGET k {}", "MSET k 1 {} 1"] {
        let arguments = words(&line.replace("{}", &padded("", 70_000)));
        assert_eq!(send(&mut client, Route::Alone, arguments).await, expected, "{line}");
    }
    for call in calls::load(&mut client).await {
        let arguments = with_long_key(&call, call.keys()[0], 70_000);
        assert_eq!(send(&mut client, Route::Alone, arguments).await, expected, "{}", call.line);
    }
    cluster.stop().await;
}

#[tokio::test]
#[ignore = "slow: make unit-system"]
async fn every_command_accepts_the_longest_key() {
    let directory = tempfile::tempdir().unwrap();
    let (mut cluster, mut client) = start_on_disk(&directory).await;
    for (number, call) in calls::load(&mut client).await.iter().enumerate() {
        // These calls write to another database, where the limit is lower.
        let encoding_bytes = if call.line.contains("@db") { 5 } else { 0 };
        let key_for =
            |key: &str| padded(&format!("{number}{key}"), Limits::default().key_bytes_max - encoding_bytes);
        for key in call.keys() {
            create_sample(&mut client, key, &key_for(key)).await;
        }
        let reply = send(&mut client, Route::Alone, call.arguments(key_for)).await;
        assert!(!reply.starts_with('-'), "{}: {reply}", call.line);
    }
    cluster.stop().await;
}
