//! Tests the gRPC server over an in-memory store: siblings and causal contexts, status codes, users, health and reflection.

use super::memory::MemoryStore;
use super::metrics;
use super::server::{exchange, serve};
use annulus_node::server::{Metrics, grpc};
use annulus_proto::v1::key_value_client::KeyValueClient;
use annulus_proto::v1::operation::Operation as AnyOperation;
use annulus_proto::v1::operation_result::Result as AnyResult;
use annulus_proto::v1::{
    BatchRequest, DeleteRequest, GetRequest, GetResponse, Operation, PutRequest, Quorum, ScanRequest,
};
use annulus_redis::Acl;
use annulus_redis::broker::events::EventClasses;
use annulus_redis::broker::{Mailbox, Subscription};
use annulus_redis::config::{Limits, RedisSettings};
use annulus_redis::store::{KeyValue, RequestError};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Code, Request};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

/// Number of partitions in the ring of a `MemoryStore`.
const PARTITIONS: u32 = 64;
const SLOTS_PER_PARTITION: u32 = 16_384 / PARTITIONS;
/// Statuses of the gRPC health protocol.
const SERVING: i32 = 1;
const NOT_SERVING: i32 = 2;

/// Starts a server that requires no authentication, and connects to it.
async fn connect() -> (MemoryStore, Channel, Metrics) {
    connect_with(Acl::open(&RedisSettings::default())).await
}

async fn connect_with(acl: Acl) -> (MemoryStore, Channel, Metrics) {
    let store = MemoryStore::new(Limits { value_bytes_max: 1000, ..Limits::default() });
    let (address, incoming) = annulus_replication::net::tcp_incoming(([127, 0, 0, 1], 0).into()).await.unwrap();
    let metrics = metrics(&store);
    tokio::spawn(grpc::serve(
        incoming,
        Arc::new(store.clone()),
        Arc::new(acl),
        metrics.clone(),
        CancellationToken::new(),
    ));
    let channel = Channel::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap();
    (store, channel, metrics)
}

/// Builds a put of the key `a`, with the causal context that `last_read` returned.
fn put(value: &'static str, last_read: &GetResponse) -> PutRequest {
    PutRequest {
        key: "a".into(),
        value: value.into(),
        context: last_read.context.clone(),
        ..PutRequest::default()
    }
}

/// Builds a get of the key `a`.
fn get() -> GetRequest {
    GetRequest { key: "a".into(), ..GetRequest::default() }
}

fn values(response: &GetResponse) -> Vec<&[u8]> {
    let mut values: Vec<&[u8]> = response.siblings.iter().map(|sibling| &sibling.value[..]).collect();
    values.sort_unstable();
    values
}

#[tokio::test]
async fn concurrent_puts_become_siblings_and_a_put_with_their_context_merges_them() {
    let (_, channel, metrics) = connect().await;
    let mut client = KeyValueClient::new(channel);
    let nothing = client.get(get()).await.unwrap().into_inner();
    assert!(nothing.siblings.is_empty());
    client.put(put("one", &nothing)).await.unwrap();
    client.put(put("two", &nothing)).await.unwrap();
    let both = client.get(get()).await.unwrap().into_inner();
    assert_eq!(values(&both), [b"one", b"two"]);
    let third = client.put(put("three", &both)).await.unwrap().into_inner();
    let merged = client.get(get()).await.unwrap().into_inner();
    assert_eq!(values(&merged), [b"three"]);
    assert_eq!((merged.siblings[0].timestamp, &merged.context), (third.timestamp, &third.context));
    client.put(put("stale", &both)).await.unwrap();
    assert_eq!(values(&client.get(get()).await.unwrap().into_inner()), [&b"stale"[..], b"three"]);
    let overwrite = PutRequest { overwrite: true, ..put("last", &nothing) };
    client.put(overwrite).await.unwrap();
    assert_eq!(values(&client.get(get()).await.unwrap().into_inner()), [b"last"]);
    let delete = || DeleteRequest { key: "a".into(), ..DeleteRequest::default() };
    assert!(client.delete(delete()).await.unwrap().into_inner().existed);
    assert!(!client.delete(delete()).await.unwrap().into_inner().existed);
    let gone = client.get(get()).await.unwrap().into_inner();
    assert!(gone.siblings.is_empty() && !gone.context.is_empty(), "a deleted key still has a context");
    let text = metrics.encode().unwrap();
    assert!(text.contains("duration_seconds_count{interface=\"grpc\",operation=\"put\"} 5\n"), "{text}");
}

#[tokio::test]
async fn keyspace_events_are_published_for_puts_and_deletes() {
    let (store, channel, _) = connect().await;
    let (mut client, mailbox) = (KeyValueClient::new(channel), Arc::new(Mailbox::new(10_000)));
    let broker = store.broker();
    // As in `notify-keyspace-events`, `EA` enables all events on the `__keyevent` channels.
    let setting_timestamp = 1;
    broker.events.set_classes(EventClasses::parse(b"EA").unwrap(), setting_timestamp);
    broker.subscribe(Subscription::Pattern, "__key*".into(), &mailbox);
    store.announce_listeners().await;
    client.put(put("one", &GetResponse::default())).await.unwrap();
    for _ in 0..2 {
        client.delete(DeleteRequest { key: "a".into(), ..DeleteRequest::default() }).await.unwrap();
    }
    let channels = std::iter::from_fn(|| mailbox.take()).map(|delivery| delivery.message.channel);
    // `del` is published on both `__keyspace` and `__keyevent`, regardless of the setting. The second delete publishes nothing.
    assert!(channels.eq(["__keyevent@0__:set", "__keyspace@0__:a", "__keyevent@0__:del"]));
}

#[tokio::test]
async fn a_value_with_a_time_to_live_expires() {
    let (store, channel, _) = connect().await;
    let mut client = KeyValueClient::new(channel);
    client.put(PutRequest { ttl_ms: 5000, ..put("x", &GetResponse::default()) }).await.unwrap();
    let response = client.get(get()).await.unwrap().into_inner();
    assert!(response.siblings[0].expires_at_ms.is_some());
    store.clock_offset_ms.store(6000, SeqCst);
    assert!(client.get(get()).await.unwrap().into_inner().siblings.is_empty());
}

#[tokio::test]
async fn request_errors_map_to_status_codes() {
    let (store, channel, _) = connect().await;
    let mut client = KeyValueClient::new(channel);
    let nothing = GetResponse::default();
    for (failure, code) in [
        (RequestError::NoRing, Code::Unavailable),
        (RequestError::Unavailable { got: 1, need: 2, missing: "demo-2".into() }, Code::Unavailable),
        (RequestError::Overloaded("full"), Code::ResourceExhausted),
        (RequestError::DiskFull("disk full".to_owned()), Code::ResourceExhausted),
        (RequestError::TooManySiblings(String::from("too many values")), Code::FailedPrecondition),
        (RequestError::Invalid("x".into()), Code::InvalidArgument),
        (RequestError::Storage("x".into()), Code::Internal),
        (RequestError::Uncertain("demo-2 has not answered".into()), Code::Unavailable),
        (RequestError::TimedOut(Duration::from_secs(5)), Code::DeadlineExceeded),
    ] {
        *store.failure.lock().unwrap() = Some(failure.clone());
        let status = client.put(put("x", &nothing)).await.unwrap_err();
        assert_eq!((status.code(), status.message()), (code, failure.to_string().as_str()));
    }
    *store.failure.lock().unwrap() = None;
    let garbage = PutRequest { context: "garbage".into(), ..put("x", &nothing) };
    assert_eq!(client.put(garbage).await.unwrap_err().code(), Code::InvalidArgument);
    let oversized_quorum = Quorum { replicas: 256, strict: true };
    let too_many = GetRequest { quorum: Some(oversized_quorum), ..get() };
    assert_eq!(client.get(too_many).await.unwrap_err().code(), Code::InvalidArgument);
    assert!(store.object(b"a").is_empty(), "nothing was written");
}

#[tokio::test]
async fn batch_returns_a_result_for_each_operation() {
    let (_, channel, _) = connect().await;
    let mut client = KeyValueClient::new(channel);
    let operation = |operation| Operation { operation: Some(operation) };
    let request = BatchRequest {
        operations: vec![
            operation(AnyOperation::Put(PutRequest { key: "b".into(), ..put("x", &GetResponse::default()) })),
            operation(AnyOperation::Put(PutRequest {
                context: "garbage".into(),
                ..put("x", &GetResponse::default())
            })),
            operation(AnyOperation::Delete(DeleteRequest { key: "c".into(), ..DeleteRequest::default() })),
            operation(AnyOperation::Get(get())),
            Operation { operation: None },
        ],
    };
    let results = client.batch(request).await.unwrap().into_inner().results;
    let results: Vec<AnyResult> = results.into_iter().filter_map(|result| result.result).collect();
    assert!(matches!(&results[0], AnyResult::Put(_)));
    assert!(matches!(&results[1], AnyResult::Error(error) if error.code == Code::InvalidArgument as i32));
    assert!(matches!(&results[2], AnyResult::Delete(deleted) if !deleted.existed));
    assert!(matches!(&results[3], AnyResult::Get(got) if got.siblings.is_empty()));
    assert!(matches!(&results[4], AnyResult::Error(_)));
}

#[tokio::test]
async fn a_partition_is_scanned_page_by_page() {
    let (_, channel, _) = connect().await;
    let mut client = KeyValueClient::new(channel);
    for key in 0..300 {
        // The keys share a hash tag, so they are in one partition.
        let key = format!("{{tag}}{key}").into();
        client.put(PutRequest { key, value: "x".into(), ..PutRequest::default() }).await.unwrap();
    }
    let deleted = DeleteRequest { key: "{tag}7".into(), ..DeleteRequest::default() };
    client.delete(deleted).await.unwrap();
    let partition = u32::from(dynamo::token::slot(b"{tag}")) / SLOTS_PER_PARTITION;
    let (mut after, mut keys, mut pages) = (bytes::Bytes::new(), BTreeSet::new(), 0);
    loop {
        let request = ScanRequest { partition, after, items_max: 100, keys_only: pages == 0, quorum: None };
        let page = client.scan(request).await.unwrap().into_inner();
        assert!(page.items.iter().all(|item| item.siblings[0].value.is_empty() == (pages == 0)));
        keys.extend(page.items.into_iter().map(|item| item.key));
        (after, pages) = (page.next, pages + 1);
        if after.is_empty() {
            break;
        }
    }
    assert_eq!((keys.len(), pages), (299, 3));
}

#[tokio::test]
async fn health_follows_readiness_and_reflection_lists_the_services() {
    let (store, channel, _) = connect().await;
    let mut health = HealthClient::new(channel.clone());
    let request = |service: &str| HealthCheckRequest { service: service.into() };
    assert_eq!(health.check(request("")).await.unwrap().into_inner().status, SERVING);
    assert_eq!(health.check(request("annulus.v1.KeyValue")).await.unwrap().into_inner().status, SERVING);
    assert_eq!(health.check(request("nobody")).await.unwrap_err().code(), Code::NotFound);
    let mut watch = health.watch(request("")).await.unwrap().into_inner();
    assert_eq!(watch.message().await.unwrap().unwrap().status, SERVING);
    store.ring_missing.store(true, SeqCst);
    assert_eq!(watch.message().await.unwrap().unwrap().status, NOT_SERVING);
    assert_eq!(health.check(request("")).await.unwrap().into_inner().status, NOT_SERVING);

    use tonic_reflection::pb::v1::ServerReflectionRequest;
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
    let list = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    };
    let mut reflection = ServerReflectionClient::new(channel);
    let mut responses =
        reflection.server_reflection_info(futures::stream::iter([list])).await.unwrap().into_inner();
    let Some(MessageResponse::ListServicesResponse(list)) =
        responses.message().await.unwrap().unwrap().message_response
    else {
        panic!("expected a list of services")
    };
    let mut names: Vec<&str> = list.service.iter().map(|service| service.name.as_str()).collect();
    names.sort_unstable();
    assert_eq!(names, ["annulus.v1.KeyValue", "grpc.health.v1.Health"]);
}

/// Builds a request with `credentials` of the form `user:password`. With `None`, the request is unauthenticated.
fn as_user<T>(credentials: Option<&str>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let authorization = credentials.map(|text| format!("Basic {}", BASE64_STANDARD.encode(text)).parse().unwrap());
    authorization.map(|value| request.metadata_mut().insert("authorization", value));
    request
}

#[tokio::test]
async fn acl_permissions_apply_and_unauthenticated_clients_are_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("users.acl");
    let users = "user default off\nuser app on >secret ~a* +@all\nuser reader on >look allkeys +get +scan\n\
                 user writer on >write %W~* +set +del\n";
    std::fs::write(&path, users).unwrap();
    let settings = RedisSettings { acl_file: Some(path), ..RedisSettings::default() };
    let (store, channel, _) = connect_with(Acl::open(&settings)).await;
    let mut client = KeyValueClient::new(channel.clone());
    let put_a = || put("x", &GetResponse::default());
    let put_key = |key: &'static str| PutRequest { key: key.into(), ..put_a() };
    let scan = || ScanRequest { partition: 0, ..ScanRequest::default() };

    for credentials in [None, Some("app:wrong"), Some("default:"), Some("nobody:secret")] {
        let refused = [
            client.put(as_user(credentials, put_a())).await.unwrap_err().code(),
            client.get(as_user(credentials, get())).await.unwrap_err().code(),
            client.delete(as_user(credentials, DeleteRequest::default())).await.unwrap_err().code(),
            client.batch(as_user(credentials, BatchRequest::default())).await.unwrap_err().code(),
            client.scan(as_user(credentials, scan())).await.unwrap_err().code(),
        ];
        assert_eq!(refused, [Code::Unauthenticated; 5], "{credentials:?}");
    }
    assert!(store.object(b"a").is_empty(), "nothing was written");

    let app = Some("app:secret");
    client.put(as_user(app, put_a())).await.unwrap();
    assert_eq!(client.put(as_user(app, put_key("b"))).await.unwrap_err().code(), Code::PermissionDenied);
    let writer = Some("writer:write");
    client.put(as_user(writer, put_key("b"))).await.unwrap();
    let reads = [client.get(as_user(writer, get())).await.err(), client.scan(as_user(writer, scan())).await.err()];
    assert_eq!(reads.map(|error| error.unwrap().code()), [Code::PermissionDenied; 2]);
    let reader = Some("reader:look");
    assert_eq!(values(&client.get(as_user(reader, get())).await.unwrap().into_inner()), [b"x"]);
    assert_eq!(client.put(as_user(reader, put_a())).await.unwrap_err().code(), Code::PermissionDenied);
    let operations = ["a", "b"].map(|key| Operation {
        operation: Some(AnyOperation::Get(GetRequest { key: key.into(), ..GetRequest::default() })),
    });
    let batch = BatchRequest { operations: operations.to_vec() };
    let results = client.batch(as_user(app, batch)).await.unwrap().into_inner().results;
    assert!(matches!(results[0].result, Some(AnyResult::Get(_))));
    assert!(
        matches!(&results[1].result, Some(AnyResult::Error(error)) if error.code == Code::PermissionDenied as i32)
    );

    let mut found = Vec::new();
    for user in [app, reader] {
        let mut keys = Vec::new();
        for partition in 0..PARTITIONS {
            let page = client.scan(as_user(user, ScanRequest { partition, ..scan() })).await.unwrap().into_inner();
            keys.extend(page.items.into_iter().map(|item| item.key));
        }
        keys.sort();
        found.push(keys);
    }
    assert_eq!(found, [vec!["a"], vec!["a", "b"]], "keys that a user may not read are left out");
    HealthClient::new(channel).check(HealthCheckRequest::default()).await.unwrap();
}

/// Internally, a reserved key prefix marks stored scripts and Redis databases other than 0, and a reserved value prefix marks
/// collections. A gRPC client that sends either prefix must get an ordinary key or string.
#[tokio::test]
async fn grpc_keys_and_values_cannot_alias_internal_encodings() {
    use annulus_redis::database::Database;
    let (store, channel, _) = connect().await;
    let mut client = KeyValueClient::new(channel);
    for database in [Database::from_number(1).unwrap(), Database::SCRIPTS] {
        let stored = database.stored_key(&"a".into());
        // The client sends the internal key, with its reserved prefix, as its own key.
        let key = stored.clone();
        client.put(PutRequest { key: key.clone(), ..put("x", &GetResponse::default()) }).await.unwrap();
        assert!(store.object(&stored).is_empty(), "written to {database:?}");
        assert_eq!(
            values(&client.get(GetRequest { key, ..GetRequest::default() }).await.unwrap().into_inner()),
            [b"x"]
        );
        let internal_value = dynamo::object::Value {
            timestamp: dynamo::hlc::Hlc::from_wall(1),
            expires_at_ms: None,
            payload: dynamo::object::Payload::Bytes("secret".into()),
            is_overwrite: false,
        };
        // Write directly to the internal key. The scan below must not return this value.
        let writer_id = 9;
        store.add_sibling(&stored, internal_value, writer_id);
    }
    let mut found = 0;
    for partition in 0..PARTITIONS {
        let page = client.scan(ScanRequest { partition, ..ScanRequest::default() }).await.unwrap().into_inner();
        assert!(page.items.iter().all(|item| item.siblings[0].value == "x"), "{page:?}");
        found += page.items.len();
    }
    assert_eq!(found, 2);

    // `packed` returns the internal encoding of a list.
    let list = dynamo::object::packed(dynamo::object::Kind::List, b"x");
    client
        .put(PutRequest { value: list.clone(), overwrite: true, ..put("", &GetResponse::default()) })
        .await
        .unwrap();
    assert_eq!(
        values(&client.get(get()).await.unwrap().into_inner()),
        [&list[..]],
        "the value is stored as a plain string"
    );
}

#[tokio::test]
async fn large_unauthenticated_requests_are_rejected() {
    let (_, channel, _) = connect().await;
    let request = HealthCheckRequest { service: "x".repeat(100_000) };
    let refused = HealthClient::new(channel).check(request).await.unwrap_err();
    assert_eq!(refused.code(), Code::OutOfRange, "{refused}");
}

#[tokio::test]
async fn a_read_only_cluster_refuses_puts_and_deletes() {
    let (store, channel, _) = connect().await;
    let mut client = KeyValueClient::new(channel);
    client.put(put("one", &GetResponse::default())).await.unwrap();
    store.policy.lock().unwrap().read_only = true;
    let put = client.put(put("two", &GetResponse::default())).await.unwrap_err();
    let delete = client.delete(DeleteRequest { key: "a".into(), ..DeleteRequest::default() }).await.unwrap_err();
    assert_eq!([put.code(), delete.code()], [Code::FailedPrecondition; 2]);
    assert_eq!(values(client.get(get()).await.unwrap().get_ref()), [b"one"]);
}

#[tokio::test]
async fn chunked_string_is_returned_as_one_value() {
    let (store, channel, _) = connect().await;
    let (mut client, server) = (KeyValueClient::new(channel), serve(store).await);
    let mut resp = tokio::net::TcpStream::connect(server.address).await.unwrap();
    exchange(&mut resp, b"SETRANGE a 20480 x\r\nMSET {a}1 1 {a}2 2\r\n", ":20481\r\n+OK\r\n").await;
    let expected = [&[0; 20_480][..], b"x"].concat();
    assert!(values(&client.get(get()).await.unwrap().into_inner()) == [&expected]);
    let partition = u32::from(annulus_redis::slot(b"a")) / SLOTS_PER_PARTITION;
    let (mut request, mut lengths) = (ScanRequest { partition, ..ScanRequest::default() }, Vec::new());
    loop {
        let page = client.scan(request.clone()).await.unwrap().into_inner();
        lengths.extend(page.items.iter().map(|item| item.siblings[0].value.len()));
        request.after = page.next;
        if request.after.is_empty() {
            break;
        }
    }
    lengths.sort_unstable();
    assert_eq!(lengths, [1, 1, expected.len()]);
}

#[tokio::test]
async fn chunked_string_is_returned_with_its_siblings() {
    let (store, channel, _) = connect().await;
    let (mut client, server) = (KeyValueClient::new(channel), serve(store.clone()).await);
    let mut resp = tokio::net::TcpStream::connect(server.address).await.unwrap();
    client.put(put("old", &GetResponse::default())).await.unwrap();
    let older = store.object(b"a").current_siblings().next().unwrap().clone();
    exchange(&mut resp, b"SETRANGE a 20480 x\r\n", ":20481\r\n").await;
    store.add_sibling(b"a", older, 7);
    let lengths = |response: GetResponse| BTreeSet::from_iter(values(&response).iter().map(|value| value.len()));
    assert_eq!(lengths(client.get(get()).await.unwrap().into_inner()), [3, 20_481].into());
    client.put(put("newer", &GetResponse::default())).await.unwrap();
    assert_eq!(lengths(client.get(get()).await.unwrap().into_inner()), [3, 5, 20_481].into());
}
