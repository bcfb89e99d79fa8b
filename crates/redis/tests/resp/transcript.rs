//! A client that checks transcripts of commands and their replies.

use crate::memory::MemoryStore;
use crate::server::{TestServer, open_connection, serve};
use annulus_redis::config::Limits;
use annulus_redis::dataset::{ItemConverter, put};
use annulus_redis::rdb::{File, FileWriter, Piece};
use annulus_redis::store::CommandStore;
use redis::Value;
use redis::aio::MultiplexedConnection;

/// A server with an in-memory store, and a connection to it.
pub struct Client {
    pub server: TestServer,
    pub connection: MultiplexedConnection,
}

impl Client {
    pub async fn new() -> Self {
        Self::start(MemoryStore::new(Limits::default()), "resp2").await
    }

    pub async fn start(store: MemoryStore, protocol: &str) -> Self {
        let server = serve(store).await;
        let client = redis::Client::open(format!("redis://{}/?protocol={protocol}", server.address)).unwrap();
        Self { connection: open_connection(&client).await, server }
    }

    /// Writes all keys to an RDB file, as a backup does, and restores them to a new server.
    pub async fn restored_from_backup(&self) -> Self {
        let store = &self.server.store;
        let mut converter = ItemConverter::new(store.now_ms());
        let add = |key: bytes::Bytes| converter.add(key.clone(), store.object(&key)).unwrap();
        let small: Vec<_> = store.keys().into_iter().filter_map(add).collect();
        let ((mut writer, header), mut piece) = (FileWriter::begin(), Piece::default());
        for item in small.into_iter().chain(converter.finish().map(Result::unwrap)) {
            piece.push(item.database, &item.key, &item.value.unwrap(), item.expires_at_ms);
        }
        let piece = piece.into_bytes();
        writer.add(&piece);
        let (content, restored) = ([header, piece, writer.end()].concat(), MemoryStore::new(store.limits.clone()));
        let mut file = File::open(&content[..]).unwrap();
        while let Some(item) = file.next_item().unwrap() {
            put(&restored, &item).await.unwrap();
        }
        Self::start(restored, "resp2").await
    }

    /// Sends a command whose arguments are separated by spaces, and formats its reply.
    pub async fn query(&mut self, line: &str) -> String {
        format(&self.connection.send_packed_command(&command(line)).await.unwrap())
    }

    /// Checks lines of the form `COMMAND => REPLY`. A reply that ends with `…` is a prefix.
    pub async fn check(&mut self, transcript: &str) {
        let mut differences = Vec::new();
        for line in transcript.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let (request, expected) = line.split_once(" => ").unwrap();
            let found = self.query(request).await;
            if !expected.strip_suffix('…').map_or(found == expected, |prefix| found.starts_with(prefix)) {
                differences.push(format!("{request:.200}\n  expected {expected:.200}\n  found    {found:.200}"));
            }
        }
        assert!(differences.is_empty(), "\n{}", differences.join("\n"));
    }
}

/// Builds a command whose arguments are separated by spaces. The script of an `EVAL` may be in double quotes.
pub fn command(line: &str) -> redis::Cmd {
    let mut command = redis::Cmd::new();
    match line.strip_prefix("EVAL \"").and_then(|rest| rest.split_once("\" ")) {
        Some((script, rest)) => command.arg("EVAL").arg(script).arg(Vec::from_iter(rest.split(' '))),
        None => command.arg(Vec::from_iter(line.split(' '))),
    };
    command
}

/// Integers, doubles, Booleans and errors keep their RESP prefix. Arrays are in parentheses.
fn format(reply: &Value) -> String {
    match reply {
        Value::Nil => String::from("nil"),
        Value::Okay => String::from("OK"),
        Value::Int(integer) => format!(":{integer}"),
        Value::Double(double) => format!(",{double}"),
        Value::Boolean(boolean) => format!("#{boolean}"),
        Value::SimpleString(text) => text.clone(),
        Value::BulkString(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Value::Array(items) => format!("({})", Vec::from_iter(items.iter().map(format)).join(" ")),
        Value::ServerError(error) => format!("-{} {}", error.code(), error.details().unwrap_or_default()),
        other => format!("{other:?}"),
    }
}
