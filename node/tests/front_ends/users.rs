//! Tests of ACL users, including changes while their clients are connected, and of the limits that RESP and gRPC clients share.
//!
//! `connect` starts a RESP server on an in-memory store, and returns it with a raw connection. `acl_file` writes an ACL file, and
//! returns its directory and a server configuration (`Limits`) that uses it. `exchange` sends a request, and asserts that the
//! reply starts with the given text.

use super::memory::MemoryStore;
use super::server::{TestServer, acl_file, connect, exchange, is_closed, serve};
use annulus_node::server::{Metrics, grpc};
use annulus_proto::v1::key_value_client::KeyValueClient;
use annulus_proto::v1::{GetRequest, GetResponse, PutRequest, ScanRequest};
use annulus_redis::config::Limits;
use annulus_redis::store::KeyValue;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use prometheus_client::registry::Registry;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

/// Starts a gRPC server next to a RESP server, sharing state as they do in a node.
async fn start_grpc(server: &TestServer) -> SocketAddr {
    let (address, incoming) = annulus_replication::net::tcp_incoming(([127, 0, 0, 1], 0).into()).await.unwrap();
    let (store, acl) = (server.store.clone(), server.acl.clone());
    let metrics = Metrics::new(server.front_metrics.clone(), Registry::default());
    tokio::spawn(grpc::serve(incoming, Arc::new(store), acl, metrics, server.shutdown.clone()));
    address
}

async fn channel(address: SocketAddr) -> Result<Channel, tonic::transport::Error> {
    Endpoint::from_shared(format!("http://{address}")).unwrap().connect().await
}

/// Builds a gRPC request with `credentials` of the form `name:password`.
fn as_user<T>(credentials: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let authorization = format!("Basic {}", BASE64_STANDARD.encode(credentials)).parse().unwrap();
    request.metadata_mut().insert("authorization", authorization);
    request
}

/// Opens an authenticated connection for each of `logins`, which are the arguments of `AUTH`: `name password`, or only the password
/// for the default user.
async fn login_all(server: &TestServer, logins: &[&str]) -> Vec<TcpStream> {
    let mut connections = Vec::new();
    for login in logins {
        let mut connection = TcpStream::connect(server.address).await.unwrap();
        exchange(&mut connection, format!("AUTH {login}\r\n").as_bytes(), "+OK\r\n").await;
        connections.push(connection);
    }
    connections
}

#[tokio::test]
async fn only_revoked_users_are_disconnected() {
    let (directory, limits) = acl_file(
        "user deleted on >a allkeys allchannels +@all\nuser disabled on >a allkeys +@all\n\
         user new-password on >a allkeys +@all\nuser demoted on >a allkeys +@all\n\
         user two-passwords on >a >b allkeys +@all\nuser unchanged on >a allkeys +@all\n",
    );
    let (server, _) = connect(limits).await;
    let channel = channel(start_grpc(&server).await).await.unwrap();
    let mut client = KeyValueClient::new(channel);
    let get = || GetRequest { key: "a".into(), ..GetRequest::default() };
    client.get(as_user("deleted:a", get())).await.unwrap();
    let revoked = ["deleted a", "disabled a", "new-password a", "demoted a", "two-passwords a"];
    let mut revoked = login_all(&server, &revoked).await;
    let mut kept = login_all(&server, &["two-passwords b", "unchanged a"]).await;
    // Subscribe on one connection. The change of users below must close it too, although it sends no further command.
    exchange(&mut revoked[0], b"SUBSCRIBE news\r\n", "*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n").await;

    let changed = "user disabled off >a allkeys +@all\nuser new-password on >c allkeys +@all\n\
                   user demoted on >a allkeys +@read\nuser two-passwords on >b allkeys +@all\n\
                   user unchanged on >a allkeys +@all\nuser new on >a allkeys +@all\n";
    std::fs::write(directory.path().join("users.acl"), changed).unwrap();
    for connection in &mut revoked {
        assert!(is_closed(connection).await);
    }
    assert_eq!(client.get(as_user("deleted:a", get())).await.unwrap_err().code(), Code::Unauthenticated);
    client.get(as_user("unchanged:a", get())).await.unwrap();
    for connection in &mut kept {
        exchange(connection, b"SET a x\r\n", "+OK\r\n").await;
    }
    let metrics = server.metrics();
    assert!(metrics.contains("\nannulus_connections_revoked_total 5\n"), "{metrics}");
    assert!(metrics.contains("\nannulus_logins_failed_total 1\n"), "{metrics}");
}

#[tokio::test]
async fn grpc_scan_cursor_reveals_no_key_of_another_user() {
    let (_directory, limits) = acl_file("user admin on >a allkeys +@all\nuser shop on >a ~shop:* +@all\n");
    let (server, mut admin) = connect(limits).await;
    let request = b"AUTH admin a\r\nMSET {a}hidden1 x {a}hidden2 x shop:{a}1 x shop:{a}2 x\r\n";
    exchange(&mut admin, request, "+OK\r\n+OK\r\n").await;
    let mut client = KeyValueClient::new(channel(start_grpc(&server).await).await.unwrap());
    let view = server.store.ring().unwrap();
    let mut request =
        ScanRequest { partition: view.partition(view.token(b"a")), items_max: 1, ..ScanRequest::default() };
    let mut found = 0;
    for _ in 0..4 {
        let page = client.scan(as_user("shop:a", request.clone())).await.unwrap().into_inner();
        assert!(!String::from_utf8_lossy(&page.next).contains("hidden"), "{page:?}");
        (found, request.after) = (found + page.items.len(), page.next);
    }
    assert_eq!((found, request.after.len()), (2, 0));
    let mut resume_after = async |guess: &[u8]| {
        let after = annulus_replication::replica::storage_key(view.token(b"{a}hidden1"), guess);
        client.scan(as_user("shop:a", ScanRequest { after, ..request.clone() })).await.unwrap().into_inner()
    };
    assert_eq!(resume_after(b"{a}g").await, resume_after(b"{a}i").await);
}

#[tokio::test]
async fn optional_login_allows_anonymous_clients_and_still_checks_users() {
    let (_directory, mut limits) =
        acl_file("user default on >secret allkeys +@all\nuser reader on >a allkeys +@read\n");
    limits.redis.login_optional = true;
    let (server, mut connection) = connect(limits).await;
    exchange(&mut connection, b"SET a x\r\n", "+OK\r\n").await;
    exchange(&mut connection, b"EVAL \"return redis.call('get', KEYS[1])\" 1 a\r\n", "$1\r\nx\r\n").await;
    exchange(&mut connection, b"AUTH wrong\r\n", "-WRONGPASS ").await;
    let mut users = login_all(&server, &["secret", "reader a"]).await;
    exchange(&mut users[0], b"SET a y\r\n", "+OK\r\n").await;
    exchange(&mut users[1], b"SET a z\r\n", "-NOPERM ").await;
    // The server checks for revoked users once a second. Wait for that check, which must not lock out any of these clients.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    let mut anonymous = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut anonymous, b"GET a\r\n", "$1\r\ny\r\n").await;
    exchange(&mut users[0], b"GET a\r\n", "$1\r\ny\r\n").await;
}

/// Returns whether a new connection is rejected because of the connection limit.
async fn is_rejected(address: SocketAddr) -> bool {
    let mut connection = TcpStream::connect(address).await.unwrap();
    let mut reply = String::new();
    let read = tokio::time::timeout(Duration::from_millis(300), connection.read_to_string(&mut reply)).await;
    read.is_ok() && reply.contains("max number of clients reached")
}

#[tokio::test]
async fn connection_limit_is_shared_by_all_interfaces() {
    let (_directory, mut limits) = acl_file("user app on >secret allkeys +@all\n");
    (limits.connections_max, limits.stalled_client_timeout) = (3, Duration::from_secs(1));
    let server = serve(MemoryStore::new(limits)).await;
    let grpc = start_grpc(&server).await;
    let _resp = login_all(&server, &["app secret"]).await;
    let mut first_grpc = KeyValueClient::new(channel(grpc).await.unwrap());
    let put = || PutRequest { key: "a".into(), value: "x".into(), ..PutRequest::default() };
    first_grpc.put(as_user("app:secret", put())).await.unwrap();
    let mut second_grpc = KeyValueClient::new(channel(grpc).await.unwrap());
    second_grpc.put(as_user("app:secret", put())).await.unwrap();
    assert!(is_rejected(server.address).await);
    // The server closes a fourth connection. The client may notice that while it connects, or only at its first request.
    if let Ok(fourth) = channel(grpc).await {
        assert!(
            KeyValueClient::new(fourth).put(as_user("app:secret", put())).await.is_err(),
            "a fourth connection was served"
        );
    }

    // Make room for another connection.
    drop(second_grpc);
    tokio::time::sleep(Duration::from_millis(200)).await;
    // An unauthenticated connection times out, but an authenticated one may be idle.
    let mut anonymous = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut anonymous, b"PING\r\n", "-NOAUTH Authentication required.\r\n").await;
    assert!(is_closed(&mut anonymous).await);
    first_grpc.put(as_user("app:secret", put())).await.unwrap();
}

/// A client that requests a lot of data but reads none of it can hold only a little memory, and other clients are still served.
#[tokio::test]
async fn unread_replies_share_one_memory_limit() {
    const VALUE_BYTES: usize = 1 << 20;
    const STALLED_CLIENTS: usize = 20;
    let mut limits = Limits { client_bytes_max: 64 << 20, ..Limits::default() };
    limits.request_timeout = Duration::from_millis(300);
    let (server, mut resp) = connect(limits).await;
    let grpc = start_grpc(&server).await;
    let value = vec![b'x'; VALUE_BYTES];
    let mut client = KeyValueClient::new(channel(grpc).await.unwrap());
    client.put(PutRequest { key: "a".into(), value: value.into(), ..PutRequest::default() }).await.unwrap();
    let get = || GetRequest { key: "a".into(), ..GetRequest::default() };
    client.get(get()).await.unwrap();

    let endpoint = Endpoint::from_shared(format!("http://{grpc}")).unwrap();
    let (mut stalled_clients, mut requests) = (Vec::new(), JoinSet::new());
    for _ in 0..STALLED_CLIENTS {
        let endpoint = endpoint.clone().initial_stream_window_size(65_535).initial_connection_window_size(65_535);
        let channel = endpoint.connect().await.unwrap();
        for _ in 0..10 {
            requests.spawn(get_without_reading(channel.clone()));
        }
        stalled_clients.push(channel);
    }
    let (mut replies, mut refused) = (Vec::new(), 0);
    while let Some(response) = requests.join_next().await {
        match response.unwrap() {
            Ok(reply) => replies.push(reply),
            Err(status) => {
                assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
                refused += 1;
            }
        }
    }
    let held = server.held_bytes();
    println!("{} replies are unread, {refused} requests were refused, {held} bytes are held", replies.len());
    assert!(replies.len() >= STALLED_CLIENTS && refused > 0);
    assert!((STALLED_CLIENTS * VALUE_BYTES / 2..=2 * STALLED_CLIENTS * VALUE_BYTES).contains(&held), "{held}");
    exchange(&mut resp, b"SET b y\r\nGET b\r\n", "+OK\r\n$1\r\ny\r\n").await;
    drop((replies, stalled_clients));
    let started = Instant::now();
    while server.held_bytes() > VALUE_BYTES {
        assert!(started.elapsed() < Duration::from_secs(10), "{} bytes are still held", server.held_bytes());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    client.get(get()).await.unwrap();
}

#[tokio::test]
async fn grpc_clients_that_never_read_are_evicted_when_others_need_memory() {
    const VALUE_BYTES: usize = 1 << 20;
    let request_timeout = Duration::from_secs(300);
    let (server, mut resp) =
        connect(Limits { client_bytes_max: 4 << 20, request_timeout, ..Limits::default() }).await;
    let grpc = start_grpc(&server).await;
    let value = format!("${VALUE_BYTES}\r\n{}\r\n", "x".repeat(VALUE_BYTES));
    exchange(&mut resp, format!("*3\r\n$3\r\nSET\r\n$1\r\na\r\n{value}").as_bytes(), "+OK\r\n").await;
    let endpoint = Endpoint::from_shared(format!("http://{grpc}")).unwrap();
    let endpoint = endpoint.initial_stream_window_size(65_535).initial_connection_window_size(65_535);
    let mut stalled = Vec::new();
    for _ in 0..3 {
        let channel = endpoint.connect().await.unwrap();
        stalled.push((get_without_reading(channel.clone()).await.unwrap(), channel));
    }
    exchange(&mut resp, b"GET a\r\n", &value).await;
}

/// Requests a value, and reads only the headers of the reply.
async fn get_without_reading(channel: Channel) -> Result<tonic::Response<Streaming<GetResponse>>, Status> {
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.unwrap();
    let method = http::uri::PathAndQuery::from_static("/annulus.v1.KeyValue/Get");
    let request = Request::new(GetRequest { key: "a".into(), ..GetRequest::default() });
    client.server_streaming(request, method, ProstCodec::<GetRequest, GetResponse>::default()).await
}

/// A flood of unauthenticated connections must not lock out clients that authenticate.
#[tokio::test]
async fn unauthenticated_connections_are_evicted_for_new_ones() {
    let (_directory, mut limits) = acl_file("user app on >secret allkeys +@all\n");
    limits.connections_max = 20;
    let (server, mut first) = connect(limits).await;
    exchange(&mut first, b"AUTH app secret\r\n", "+OK\r\n").await;
    let grpc = start_grpc(&server).await;
    let mut anonymous_clients = Vec::new();
    for _ in 0..50 {
        anonymous_clients.push(TcpStream::connect(server.address).await.unwrap());
        anonymous_clients.push(TcpStream::connect(grpc).await.unwrap());
    }
    let mut applications = login_all(&server, &["app secret"; 10]).await;
    let mut client = KeyValueClient::new(channel(grpc).await.unwrap());
    client.get(as_user("app:secret", GetRequest { key: "a".into(), ..GetRequest::default() })).await.unwrap();
    for _ in 0..50 {
        anonymous_clients.push(TcpStream::connect(server.address).await.unwrap());
    }
    for anonymous in &mut anonymous_clients[..100] {
        assert!(is_closed(anonymous).await);
    }
    for application in applications.iter_mut().chain([&mut first]) {
        exchange(application, b"SET a x\r\n", "+OK\r\n").await;
    }
    client.get(as_user("app:secret", GetRequest { key: "a".into(), ..GetRequest::default() })).await.unwrap();
    let open = server.front_metrics.connections.load(Relaxed);
    assert!(open <= 20, "{open}");
}

#[tokio::test]
async fn password_guessing_is_throttled_across_interfaces() {
    let (_directory, limits) =
        acl_file("user app on >secret allkeys +@all\nuser other on >secret allkeys +@all\n");
    let (server, mut connection) = connect(limits).await;
    let mut client = KeyValueClient::new(channel(start_grpc(&server).await).await.unwrap());
    let get = || GetRequest { key: "a".into(), ..GetRequest::default() };
    // After 100 wrong passwords for a user, the server checks only one of that user's logins per second.
    const WRONG: &str = "-WRONGPASS invalid username-password pair or user is disabled.\r\n";
    exchange(&mut connection, &b"AUTH app wrong\r\n".repeat(100), &WRONG.repeat(100)).await;
    exchange(&mut connection, b"AUTH app secret\r\n", "-WRONGPASS too many wrong passwords ").await;
    assert_eq!(client.get(as_user("app:secret", get())).await.unwrap_err().code(), Code::Unauthenticated);
    client.get(as_user("other:secret", get())).await.unwrap();
    tokio::time::sleep(Duration::from_millis(1100)).await;
    client.get(as_user("app:secret", get())).await.unwrap();
}

#[tokio::test]
async fn no_command_bypasses_key_and_channel_permissions() {
    let (_directory, limits) =
        acl_file("user admin on >a allkeys allchannels +@all\nuser app on >a ~app:* &app:* +@all -@dangerous\n");
    let (server, _) = connect(limits).await;
    let mut connections = login_all(&server, &["admin a", "app a"]).await;
    let [admin, app] = &mut connections[..] else { panic!("two connections") };
    exchange(admin, b"SET secret x\r\nXADD stream 1-1 f v\r\n", "+OK\r\n$3\r\n1-1\r\n").await;
    // The group's name, `streams`, is a trap: the key check of `XREADGROUP` must not mistake it for the keyword `STREAMS`.
    exchange(admin, b"XGROUP CREATE stream streams 0\r\nSET app:1 x\r\n", "+OK\r\n+OK\r\n").await;
    const KEY_DENIED: &str = "NOPERM No permissions to access a key";
    const CHANNEL_DENIED: &str = "NOPERM No permissions to access a channel";
    for (command, error) in [
        ("GET secret", KEY_DENIED),
        ("COPY secret app:2", KEY_DENIED),
        ("RENAME app:1 secret", KEY_DENIED),
        ("MOVE secret 1", KEY_DENIED),
        ("WATCH secret", KEY_DENIED),
        ("OBJECT ENCODING secret", KEY_DENIED),
        ("MEMORY USAGE secret", KEY_DENIED),
        ("ANNULUS GET secret", KEY_DENIED),
        ("ANNULUS PUT secret v", KEY_DENIED),
        ("ANNULUS DEL secret AAAA", KEY_DENIED),
        ("BITOP OR app:2 secret", KEY_DENIED),
        ("PFMERGE app:2 secret", KEY_DENIED),
        ("SINTERCARD 1 secret", KEY_DENIED),
        ("ZUNIONSTORE app:2 1 secret", KEY_DENIED),
        ("XREADGROUP GROUP streams app:c STREAMS stream >", KEY_DENIED),
        ("XREAD STREAMS stream 0", KEY_DENIED),
        ("EVAL \"return 1\" 1 secret", KEY_DENIED),
        ("EVAL \"return redis.call('get', 'secret')\" 0", KEY_DENIED),
        ("EVAL \"return redis.call('get', KEYS[1])\" 1 secret", KEY_DENIED),
        ("EVAL \"return redis.pcall('copy', 'secret', 'app:2')\" 0", KEY_DENIED),
        ("EVAL \"return redis.call('publish', 'other', 'x')\" 0", CHANNEL_DENIED),
        (
            "EVAL \"return redis.call('keys', '*')\" 0",
            "NOPERM User app has no permissions to run the 'keys' command",
        ),
        ("PUBLISH other x", CHANNEL_DENIED),
        ("SUBSCRIBE app:1 other", CHANNEL_DENIED),
        ("PSUBSCRIBE *", CHANNEL_DENIED),
        ("CONFIG GET *", "NOPERM User app has no permissions to run the 'config|get' command"),
        ("SLOWLOG GET", "NOPERM User app has no permissions to run the 'slowlog|get' command"),
        ("FLUSHALL", "NOPERM User app has no permissions to run the 'flushall' command"),
    ] {
        exchange(app, format!("{command}\r\n").as_bytes(), &format!("-{error}")).await;
        // Skip the rest of the error line. For a script, the line ends with the location of the error.
        while app.read_u8().await.unwrap() != b'\n' {}
        let queued = format!("MULTI\r\n{command}\r\n");
        // Inside `MULTI`, a script that declares no forbidden key is queued, and fails only when it runs. Every other command is
        // rejected immediately, which aborts the transaction.
        if command.starts_with("EVAL") && !command.ends_with("secret") {
            exchange(app, format!("{queued}EXEC\r\n").as_bytes(), &format!("+OK\r\n+QUEUED\r\n*1\r\n-{error}"))
                .await;
            while app.read_u8().await.unwrap() != b'\n' {}
        } else {
            exchange(app, queued.as_bytes(), &format!("+OK\r\n-{error}")).await;
            while app.read_u8().await.unwrap() != b'\n' {}
            exchange(app, b"EXEC\r\n", "-EXECABORT Transaction discarded because of previous errors.\r\n").await;
        }
    }
    exchange(admin, b"EXISTS app:2 app:c\r\nGET secret\r\n", ":0\r\n$1\r\nx\r\n").await;
    // The numeric arguments of this command are not keys.
    exchange(app, b"ANNULUS CONSISTENCY 1 2 STRICT\r\n", "+OK\r\n").await;
}

#[tokio::test]
async fn user_learns_nothing_about_keys_that_it_may_not_read() {
    let (_directory, limits) =
        acl_file("user admin on >a allkeys allchannels +@all\nuser app on >a ~app:* allchannels +@all\n");
    let (server, _) = connect(limits).await;
    let mut connections = login_all(&server, &["admin a", "app a", "app a"]).await;
    let [admin, subscriber, app] = connections.as_mut_slice() else { panic!("three connections") };
    exchange(subscriber, b"PSUBSCRIBE __key*\r\n", "*3\r\n$10\r\npsubscribe\r\n$6\r\n__key*\r\n:1\r\n").await;
    let events = b"PUBLISH __keyevent@0__:del secret\r\nPUBLISH __keyspace@0__:secret del\r\nPUBLISH __keyevent@0__:del app:1\r\n";
    exchange(admin, events, ":1\r\n:1\r\n:1\r\n").await;
    let event = "*4\r\n$8\r\npmessage\r\n$6\r\n__key*\r\n$18\r\n__keyevent@0__:del\r\n$5\r\napp:1\r\n";
    // The subscriber receives only the last of the three events, because the first two name a key that it may not read.
    exchange(subscriber, b"", event).await;
    exchange(app, b"SORT app:l BY secret:*\r\n", "-ERR BY/GET option of SORT denied").await;
}
