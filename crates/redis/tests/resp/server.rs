//! Functions that serve the in-memory store over RESP, and connect to it.

use super::memory::MemoryStore;
use annulus_redis::Acl;
use annulus_redis::clients::Endpoints;
use annulus_redis::clients::metrics::FrontEndMetrics;
use annulus_redis::config::Limits;
use prometheus_client::registry::Registry;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

/// A RESP server on loopback.
pub struct TestServer {
    pub address: SocketAddr,
    pub store: MemoryStore,
    #[allow(dead_code, reason = "the tests of gRPC use it")]
    pub acl: Arc<Acl>,
    pub front_metrics: Arc<FrontEndMetrics>,
    pub shutdown: CancellationToken,
    pub task: tokio::task::JoinHandle<()>,
}

impl TestServer {
    /// Returns the client metrics in the Prometheus text format.
    pub fn metrics(&self) -> String {
        let (mut registry, mut text) = (Registry::default(), String::new());
        registry.register_collector(Box::new(self.front_metrics.clone()));
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        text
    }

    /// Returns the memory that all clients hold, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.front_metrics.memory.held_bytes()
    }
}

/// Connects with long timeouts. The default of half a second is too short on a busy test machine.
#[allow(dead_code, reason = "not every test binary uses it")]
pub async fn open_connection(client: &redis::Client) -> redis::aio::MultiplexedConnection {
    let timeout = Some(Duration::from_secs(60));
    let config = redis::AsyncConnectionConfig::new().set_connection_timeout(timeout).set_response_timeout(timeout);
    client.get_multiplexed_async_connection_with_config(&config).await.unwrap()
}

/// Serves a store on a free loopback port.
pub async fn serve(store: MemoryStore) -> TestServer {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let incoming = futures::stream::unfold(listener, |listener| async move {
        let accepted = listener.accept().await.map(|(stream, remote)| {
            let endpoints = Endpoints { remote: Some(remote), local: stream.local_addr().ok() };
            stream.set_nodelay(true).unwrap();
            (stream, endpoints)
        });
        Some((accepted, listener))
    });
    let front_metrics = store.front_metrics.clone();
    let shutdown = CancellationToken::new();
    let acl = Arc::new(Acl::open(&store.limits.redis));
    let serving = annulus_redis::serve(
        incoming,
        Arc::new(store.clone()),
        acl.clone(),
        front_metrics.clone(),
        shutdown.clone(),
    );
    TestServer { address, store, acl, front_metrics, task: tokio::spawn(serving), shutdown }
}

/// Starts a server with an empty store, and opens a raw connection to it.
pub async fn connect(limits: Limits) -> (TestServer, TcpStream) {
    let server = serve(MemoryStore::new(limits)).await;
    let connection = TcpStream::connect(server.address).await.unwrap();
    (server, connection)
}

/// Sends a request, and asserts that the next bytes received equal `expected`.
pub async fn exchange(connection: &mut TcpStream, request: &[u8], expected: &str) {
    connection.write_all(request).await.unwrap();
    let mut reply = vec![0; expected.len()];
    let read = tokio::time::timeout(Duration::from_secs(10), connection.read_exact(&mut reply)).await;
    let request = String::from_utf8_lossy(request);
    let got = String::from_utf8_lossy(&reply);
    assert!(matches!(read, Ok(Ok(_))), "{request:?}: expected {expected:?}, got {:?}", got.trim_end_matches('\0'));
    assert_eq!(got, expected, "{request:?}");
}

/// Whether the server closes the connection within a few seconds. Any data until then is discarded.
pub async fn is_closed(connection: &mut TcpStream) -> bool {
    let ended = async { while connection.read(&mut [0; 4096]).await.is_ok_and(|bytes| bytes > 0) {} };
    tokio::time::timeout(Duration::from_secs(5), ended).await.is_ok()
}

/// Writes an ACL file. Returns its directory, and limits that refer to the file.
pub fn acl_file(text: &str) -> (tempfile::TempDir, Limits) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("users.acl");
    std::fs::write(&path, text).unwrap();
    let redis = annulus_redis::config::RedisSettings { acl_file: Some(path), ..Default::default() };
    (directory, Limits { redis, ..Limits::default() })
}
