//! Tests the HTTP server: metrics, health, and the ring page.
//!
//! `MemoryStore` stands in for a node. Its ring is at epoch 7, and has 64 partitions on three members, of which the first is `demo-0`.

use super::memory::MemoryStore;
use super::metrics;
use super::server::{acl_file, is_closed};
use annulus_node::server::http;
use annulus_redis::Acl;
use annulus_redis::config::Limits;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

async fn fetch(address: SocketAddr, path: &str) -> String {
    fetch_as(address, path, "").await
}

/// Fetches `path` with basic authentication. `credentials` is `user:password`; if it is empty, no authentication is sent.
async fn fetch_as(address: SocketAddr, path: &str, credentials: &str) -> String {
    send(address, &format!("GET {path}"), credentials, "").await
}

async fn send(address: SocketAddr, method_and_path: &str, credentials: &str, body: &str) -> String {
    let authorization = match credentials {
        "" => String::new(),
        credentials => format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(credentials)),
    };
    let mut connection = TcpStream::connect(address).await.unwrap();
    let request = format!(
        "{method_and_path} HTTP/1.1\r\nHost: localhost\r\n{authorization}Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    connection.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    connection.read_to_string(&mut response).await.unwrap();
    response
}

/// Starts the HTTP server on a free port. If `store.limits` names an ACL file, the server takes its users from that file.
async fn serve(store: &MemoryStore, shutdown: &CancellationToken) -> (SocketAddr, JoinHandle<()>) {
    let (address, incoming) = annulus_replication::net::tcp_incoming(([127, 0, 0, 1], 0).into()).await.unwrap();
    let (acl, metrics) = (Arc::new(Acl::open(&store.limits.redis)), metrics(store));
    (address, tokio::spawn(http::serve(incoming, Arc::new(store.clone()), acl, metrics, shutdown.clone())))
}

#[tokio::test]
async fn ui_requires_authentication_but_probes_and_metrics_do_not() {
    let (_directory, limits) = acl_file("user app on >secret allkeys +@all\n");
    let store = MemoryStore::new(limits);
    let (address, _) = serve(&store, &CancellationToken::new()).await;
    for path in ["/healthz", "/readyz", "/metrics"] {
        assert!(fetch(address, path).await.starts_with("HTTP/1.1 200 OK\r\n"), "{path}");
    }
    for path in ["/ui", "/ui/ring.json", "/ui/partition.json?number=0"] {
        for credentials in ["", "app:wrong", "default:", "nobody:secret"] {
            let refused = fetch_as(address, path, credentials).await;
            assert!(
                refused.starts_with("HTTP/1.1 401 ") && refused.contains("www-authenticate: Basic "),
                "{refused}"
            );
            assert!(!refused.contains("demo-0"), "{refused}");
        }
        assert!(fetch_as(address, path, "app:secret").await.starts_with("HTTP/1.1 200 OK\r\n"), "{path}");
    }
    // Three wrong credentials on each of three paths. A request without credentials is not a failed login.
    assert!(fetch(address, "/metrics").await.contains("\nannulus_logins_failed_total 9\n"));
}

#[tokio::test]
async fn locating_a_key_needs_the_permissions_of_annulus_where() {
    let (_directory, limits) = acl_file(
        "user shop on >secret ~shop:* +@all\nuser tenant on >secret ~shop:* +@all db=3\nuser reader on >secret ~* +get\n",
    );
    let (address, _) = serve(&MemoryStore::new(limits), &CancellationToken::new()).await;
    for (credentials, key, status) in [
        ("shop:secret", "shop:1", 200),
        ("tenant:secret", "shop:1", 200),
        ("shop:secret", "search:1", 403),
        ("tenant:secret", "search:1", 403),
        ("reader:secret", "shop:1", 403),
        ("", "shop:1", 401),
    ] {
        let response = send(address, "POST /ui/key.json", credentials, key).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{credentials} {key}: {response}");
        assert_eq!(response.contains("replicas"), status == 200, "{response}");
    }
}

#[tokio::test]
async fn oversized_keys_and_unknown_partitions_are_rejected() {
    let store = MemoryStore::new(Limits { key_bytes_max: 4, ..Limits::default() });
    let (address, _) = serve(&store, &CancellationToken::new()).await;
    for (request, body, status) in [
        ("POST /ui/key.json", "1234", 200),
        ("POST /ui/key.json", "12345", 413),
        ("GET /ui/partition.json?number=63", "", 200),
        ("GET /ui/partition.json?number=64", "", 404),
        ("GET /ui/partition.json?number=-1", "", 400),
    ] {
        let response = send(address, request, "", body).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{request} {body}: {response}");
    }
}

#[tokio::test]
async fn all_endpoints_respond() {
    let store = MemoryStore::new(Limits::default());
    let shutdown = CancellationToken::new();
    let (address, server) = serve(&store, &shutdown).await;
    assert!(fetch(address, "/healthz").await.starts_with("HTTP/1.1 200 OK\r\n"));
    assert!(fetch(address, "/readyz").await.starts_with("HTTP/1.1 200 OK\r\n"));
    let metrics = fetch(address, "/metrics").await;
    assert!(
        metrics.contains("application/openmetrics-text") && metrics.contains("\nannulus_logins_failed_total 0\n"),
        "{metrics}"
    );
    assert!(metrics.trim_end().ends_with("# EOF"), "{metrics}");
    let page = fetch(address, "/ui").await;
    assert!(page.starts_with("HTTP/1.1 200 OK\r\n") && page.contains("text/html") && page.contains("<svg"));
    assert!(!page.contains("https://"), "the page loads no external resources");
    let ring = fetch(address, "/ui/ring.json").await;
    let (_, ring) = ring.split_once("\r\n\r\n").unwrap();
    let ring: serde_json::Value = serde_json::from_str(ring).unwrap();
    assert_eq!(ring["epoch"], 7);
    assert_eq!((&ring["partitions"], &ring["members"][0]["figures"]["keys"]), (&64.into(), &0.into()));
    // The member is the first replica of a third of the partitions ("owned"), and stores all of them ("held").
    assert_eq!((&ring["members"][0]["owned"], &ring["members"][0]["held"]), (&22.into(), &64.into()));
    store.ring_missing.store(true, SeqCst);
    let unready = fetch(address, "/readyz").await;
    assert!(
        unready.starts_with("HTTP/1.1 503 ") && unready.contains("no ring has been received yet"),
        "{unready}"
    );
    assert!(fetch(address, "/healthz").await.starts_with("HTTP/1.1 200 OK\r\n"), "an unready node is still alive");
    shutdown.cancel();
    tokio::time::timeout(Duration::from_secs(5), server).await.unwrap().unwrap();
}

/// Idle connections and incomplete requests must not block the kubelet's probes.
#[tokio::test]
async fn oldest_connection_is_closed_at_the_limit() {
    let store = MemoryStore::new(Limits { http_connections_max: 16, ..Limits::default() });
    let (address, _) = serve(&store, &CancellationToken::new()).await;
    let mut open = Vec::new();
    for index in 0..100 {
        let mut connection = TcpStream::connect(address).await.unwrap();
        if index % 2 == 0 {
            connection.write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\nX-Slow: ").await.unwrap();
        }
        open.push(connection);
        if index % 10 == 0 {
            assert!(fetch(address, "/healthz").await.starts_with("HTTP/1.1 200 OK\r\n"));
        }
    }
    // Only 16 of the 100 connections may stay open, so the oldest 80 must be among the closed ones.
    for connection in &mut open[..80] {
        assert!(is_closed(connection).await);
    }
}
