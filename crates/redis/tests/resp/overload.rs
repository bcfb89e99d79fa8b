//! A node whose permits for requests are all in use.

use crate::memory::MemoryStore;
use crate::server::{TestServer, exchange, serve};
use annulus_redis::config::Limits;
use annulus_redis::store::RequestError;
use futures::FutureExt;
use futures::future::join_all;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;

const LIMIT: usize = 64;

async fn limited_server() -> TestServer {
    let server = serve(MemoryStore::new(Limits::default())).await;
    server.front_metrics.admission.adjust(Some(Duration::ZERO));
    server
}

/// Starts or queues requests, which finish only when the returned future is awaited.
fn occupy(server: &TestServer, count: usize) -> impl Future {
    let request = |_| Box::pin(server.front_metrics.admission.run(tokio::task::yield_now()));
    let mut requests: Vec<_> = (0..count).map(request).collect();
    assert!(requests.iter_mut().all(|request| tokio::task::unconstrained(request).now_or_never().is_none()));
    join_all(requests)
}

async fn open(server: &TestServer) -> TcpStream {
    let mut connection = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut connection, b"PING\r\n", "+PONG\r\n").await;
    connection
}

/// Sends requests, closes the sending side, and returns all replies.
async fn send_and_close(mut connection: TcpStream, requests: &str) -> String {
    connection.write_all(requests.as_bytes()).await.unwrap();
    connection.shutdown().await.unwrap();
    let mut replies = String::new();
    connection.read_to_string(&mut replies).await.unwrap();
    replies
}

/// Connects, sends requests, and closes the sending side, all before the server can run.
fn send_without_waiting(server: &TestServer, requests: &str) -> TcpStream {
    let mut connection = std::net::TcpStream::connect(server.address).unwrap();
    std::io::Write::write_all(&mut connection, requests.as_bytes()).unwrap();
    connection.shutdown(std::net::Shutdown::Write).unwrap();
    connection.set_nonblocking(true).unwrap();
    TcpStream::from_std(connection).unwrap()
}

async fn until_a_request_waits(server: &TestServer) {
    while server.metrics().contains("annulus_admission_wait_seconds 0.0\n") {
        sleep(Duration::from_millis(10)).await;
    }
}

fn sets(count: usize) -> String {
    (0..count).map(|number| format!("SET key{number} value\r\n")).collect()
}

#[tokio::test]
async fn long_pipeline_stays_near_the_limit_and_gets_no_error() {
    let server = limited_server().await;
    server.store.delay_ms.store(20, SeqCst);
    exchange(&mut open(&server).await, sets(500).as_bytes(), &"+OK\r\n".repeat(500)).await;
    let peak = server.store.in_flight_peak.load(SeqCst) as usize;
    assert!((LIMIT..LIMIT + 16).contains(&peak), "{peak} writes were in flight");
}

#[tokio::test]
async fn writes_of_a_client_that_gives_up_start_in_one_turn_but_its_pop_does_not() {
    let server = limited_server().await;
    let (mut other, leaving) = (open(&server).await, open(&server).await);
    exchange(&mut other, b"RPUSH jobs job\r\n", ":1\r\n").await;
    server.store.delay_ms.store(50, SeqCst);
    let (occupying, requests) = (occupy(&server, LIMIT), sets(120) + "BLPOP jobs 0\r\n");
    let (replies, _) = tokio::join!(send_and_close(leaving, &requests), async {
        until_a_request_waits(&server).await;
        occupying.await
    });
    assert_eq!((replies, server.store.in_flight_peak.load(SeqCst)), ("+OK\r\n".repeat(120), 120));
    exchange(&mut other, b"LLEN jobs\r\n", ":1\r\n").await;
}

#[tokio::test]
async fn dependent_writes_of_a_client_that_gives_up_wait_only_once() {
    let server = limited_server().await;
    let (leaving, occupying) = (open(&server).await, occupy(&server, LIMIT));
    let requests = "SET key value\r\nDBSIZE\r\n".repeat(3);
    let replies = tokio::time::timeout(Duration::from_secs(30), send_and_close(leaving, &requests));
    let (replies, _) = tokio::join!(replies, async {
        until_a_request_waits(&server).await;
        // These requests get all permits after the client's first turn, and never release them.
        (occupy(&server, LIMIT), occupying.await)
    });
    assert_eq!(replies.unwrap(), "+OK\r\n:1\r\n".repeat(3));
}

#[tokio::test]
async fn new_connection_that_gives_up_executes_nothing_and_a_patient_one_is_admitted() {
    let server = limited_server().await;
    let occupying = occupy(&server, 2 * LIMIT);
    exchange(&mut send_without_waiting(&server, &sets(3)), b"", "-OVERLOADED").await;
    let mut patient = open(&server).await;
    occupying.await;
    exchange(&mut patient, b"DBSIZE\r\n", ":0\r\n").await;
}

#[tokio::test]
async fn connection_that_has_given_up_is_refused_even_if_the_overload_has_just_ended() {
    let server = limited_server().await;
    let occupying = occupy(&server, 2 * LIMIT);
    // Open more connections than the server holds, so that some wait in the kernel.
    let mut backlog: Vec<_> = (0..40).map(|_| send_without_waiting(&server, &sets(3))).collect();
    while server.front_metrics.rejected_connections.load(SeqCst) == 0 {
        sleep(Duration::from_millis(10)).await;
    }
    occupying.await;
    for connection in &mut backlog {
        exchange(connection, b"", "-OVERLOADED").await;
    }
    exchange(&mut send_without_waiting(&server, &sets(3)), b"", "-OVERLOADED").await;
    exchange(&mut open(&server).await, b"DBSIZE\r\n", ":0\r\n").await;
}

#[tokio::test]
async fn client_that_closes_without_reading_is_served_again_after_a_brief_stall() {
    let server = limited_server().await;
    let occupying = occupy(&server, 2 * LIMIT);
    open(&server).await;
    occupying.await;
    exchange(&mut send_without_waiting(&server, &sets(1)), b"", "+OK\r\n").await;
}

#[tokio::test]
async fn append_that_has_created_its_key_is_not_refused_afterwards() {
    let server = serve(MemoryStore::new(Limits::default())).await;
    let mut connection = open(&server).await;
    server.store.delay_ms.store(50, SeqCst);
    let overload = async {
        while server.store.object(b"k").is_empty() {
            sleep(Duration::from_millis(1)).await;
        }
        *server.store.failure.lock().unwrap() = Some(RequestError::Overloaded("the queue is full"));
    };
    tokio::join!(exchange(&mut connection, b"APPEND k \"\"\r\n", ":0\r\n"), overload);
}
