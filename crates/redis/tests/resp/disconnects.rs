//! Tests that nothing is popped for a worker that has disconnected. A *worker* is a client in a blocking command such as `BLPOP`.
//! Each check runs against Annulus with an in-memory store, and against Redis.

use crate::memory::MemoryStore;
use crate::server::{TestServer, serve};
use annulus_redis::config::Limits;
use futures::future::join_all;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

enum Server {
    Annulus(Box<TestServer>),
    Redis(Child, TempDir),
}

impl Server {
    async fn annulus() -> Self {
        Self::Annulus(Box::new(serve(MemoryStore::new(Limits::default())).await))
    }

    fn redis() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let redis = Command::new("redis-server")
            .args(["--port", "0", "--save", "", "--unixsocket", "redis.sock"])
            .current_dir(directory.path())
            .stdout(Stdio::null())
            .spawn();
        Self::Redis(redis.unwrap(), directory)
    }

    async fn connect(&self) -> Box<dyn Stream> {
        let Self::Redis(_, directory) = self else {
            let Self::Annulus(server) = self else { unreachable!() };
            return Box::new(TcpStream::connect(server.address).await.unwrap());
        };
        for _ in 0..500 {
            if let Ok(stream) = UnixStream::connect(directory.path().join("redis.sock")).await {
                return Box::new(stream);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("redis-server does not respond")
    }

    /// Sends a request on a new connection. Returns the first `expected.len()` bytes of the reply, without comparing them.
    async fn query(&self, request: &str, expected: &str) -> String {
        let mut connection = self.connect().await;
        connection.write_all(format!("{request}\r\n").as_bytes()).await.unwrap();
        read(&mut *connection, expected.len()).await
    }

    /// Waits until exactly `clients` clients are blocked.
    async fn wait_for_blocked(&self, clients: usize) {
        let expected = format!("blocked_clients:{clients}\r\n");
        for attempt in 0.. {
            // Read up to 2000 bytes. `QUIT` closes the connection, which ends the read.
            let info = self.query("INFO clients\r\nQUIT", &" ".repeat(2000)).await;
            if info.contains(&expected) {
                return;
            }
            assert!(attempt < 100, "{info}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Returns how long the server needs to notice a disconnect. Redis notices it only after reading the client's remaining
    /// input, and may serve other clients in the meantime.
    fn disconnect_delay(&self) -> Duration {
        Duration::from_millis(if matches!(self, Self::Redis(..)) { 200 } else { 0 })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Self::Redis(redis, _) = self {
            let _ = redis.kill();
            let _ = redis.wait();
        }
    }
}

/// Reads `bytes` bytes, or fewer if the connection closes or a few seconds pass.
async fn read(connection: &mut dyn Stream, bytes: usize) -> String {
    let mut reply = Vec::new();
    let mut wanted = connection.take(bytes as u64);
    let _ = tokio::time::timeout(Duration::from_secs(5), wanted.read_to_end(&mut reply)).await;
    String::from_utf8(reply).unwrap()
}

/// The fields are:
///
/// 1. A blocking command.
/// 2. A command that adds the awaited element.
/// 3. A command that checks that the element was not consumed.
/// 4. The start of the expected reply to that check.
type BlockingCase = (&'static str, &'static str, &'static str, &'static str);

const BLOCKING_CASES: [BlockingCase; 9] = [
    ("BLPOP KEY 0", "RPUSH KEY job", "LLEN KEY", ":1\r\n"),
    ("BRPOP KEY 0", "RPUSH KEY job", "LLEN KEY", ":1\r\n"),
    ("BLMOVE KEY other LEFT LEFT 0", "RPUSH KEY job", "LLEN KEY", ":1\r\n"),
    ("BRPOPLPUSH KEY other 0", "RPUSH KEY job", "LLEN KEY", ":1\r\n"),
    ("BLMPOP 0 1 KEY LEFT", "RPUSH KEY job", "LLEN KEY", ":1\r\n"),
    ("BZPOPMIN KEY 0", "ZADD KEY 1 job", "ZCARD KEY", ":1\r\n"),
    ("BZPOPMAX KEY 0", "ZADD KEY 1 job", "ZCARD KEY", ":1\r\n"),
    ("BZMPOP 0 1 KEY MIN", "ZADD KEY 1 job", "ZCARD KEY", ":1\r\n"),
    ("XREADGROUP GROUP g me BLOCK 0 STREAMS KEY >", "XADD KEY 1-1 f job", "XPENDING KEY g", "*4\r\n:0\r\n"),
];

async fn nothing_is_popped_for_a_disconnected_worker(server: Server) {
    let long_pipeline = "GET KEY2\r\n".repeat(1100);
    // What a blocked worker sends just before it disconnects: nothing, `QUIT`, a long pipeline, a malformed request, an incomplete
    // request, a write, or the blocking command again (`AGAIN`). `KEY` stands for the worker's key.
    let suffixes =
        ["", "QUIT\r\n", &long_pipeline, "*1\r\n:1\r\n", "*2\r\n$3\r\nGET\r\n$1", "DEL KEY\r\n", "AGAIN\r\n"];
    let mut workers = Vec::new();
    for (suffix, case) in suffixes.iter().flat_map(|suffix| BLOCKING_CASES.map(|case| (suffix, case))) {
        let key = format!("q{}", workers.len());
        let (block, ..) = case;
        if block.starts_with("XREADGROUP") {
            server.query(&format!("XGROUP CREATE {key} g 0 MKSTREAM"), "+").await;
        }
        let mut worker = server.connect().await;
        worker.write_all(format!("{}\r\n", block.replace("KEY", &key)).as_bytes()).await.unwrap();
        workers.push((worker, key, *suffix, case));
    }
    // `XREAD` pops nothing, but its client must also stop counting as blocked after a disconnect.
    let mut reader = server.connect().await;
    reader.write_all(b"XREAD BLOCK 0 STREAMS s $\r\n").await.unwrap();
    server.wait_for_blocked(workers.len() + 1).await;
    reader.write_all(b"QUIT\r\n").await.unwrap();
    drop(reader);
    let disconnects = workers.into_iter().map(async |(mut worker, key, suffix, (block, add, check, expected))| {
        let expand = |text: &str| text.replace("AGAIN", block).replace("KEY", &key);
        worker.write_all(expand(suffix).as_bytes()).await.unwrap();
        drop(worker);
        tokio::time::sleep(server.disconnect_delay()).await;
        server.query(&expand(add), ":").await;
        tokio::time::sleep(Duration::from_millis(300)).await;
        let found = server.query(&expand(check), expected).await;
        assert_eq!(found, expected, "{block}, then {suffix:.20}");
    });
    join_all(disconnects).await;
    server.wait_for_blocked(0).await;
}

async fn commands_pipelined_after_a_blocking_command_wait_for_it(server: Server) {
    let mut worker = server.connect().await;
    worker.write_all(b"BRPOP q 0\r\nSET behind 1\r\nQUIT\r\n").await.unwrap();
    server.wait_for_blocked(1).await;
    assert_eq!(server.query("EXISTS behind", ":0\r\n").await, ":0\r\n");
    assert_eq!(server.query("RPUSH q job", ":1\r\n").await, ":1\r\n");
    assert_eq!(read(&mut *worker, 100).await, "*2\r\n$1\r\nq\r\n$3\r\njob\r\n+OK\r\n+OK\r\n");
}

/// A connection is half-closed when, for example, a shell script pipes its commands into it.
async fn available_element_is_popped_for_a_half_closed_connection(server: Server) {
    let mut client = server.connect().await;
    client.write_all(b"RPUSH q job\r\nBLPOP q 0\r\nXREAD COUNT 1 STREAMS s 0\r\n").await.unwrap();
    client.shutdown().await.unwrap();
    assert_eq!(read(&mut *client, 100).await, ":1\r\n*2\r\n$1\r\nq\r\n$3\r\njob\r\n*-1\r\n");
}

#[tokio::test]
async fn annulus_passes() {
    nothing_is_popped_for_a_disconnected_worker(Server::annulus().await).await;
    commands_pipelined_after_a_blocking_command_wait_for_it(Server::annulus().await).await;
    available_element_is_popped_for_a_half_closed_connection(Server::annulus().await).await;
}

#[tokio::test]
#[ignore = "needs redis-server: make unit-system"]
async fn redis_passes() {
    nothing_is_popped_for_a_disconnected_worker(Server::redis()).await;
    commands_pipelined_after_a_blocking_command_wait_for_it(Server::redis()).await;
    available_element_is_popped_for_a_half_closed_connection(Server::redis()).await;
}
