//! A minimal Redis client for the simulation's workloads. It connects through the simulated network.

use crate::host::{self, RESP_PORT};
use crate::links::CLIENTS;
use crate::shared::Shared;
use crate::sockets;
use annulus_redis::protocol::write_request;
use annulus_replication::net::{BoxedIo, Connector};
use bytes::{Buf, Bytes, BytesMut};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// A client's connections, by node number. A connection is discarded if a reply does not arrive.
pub struct Connections {
    connector: Connector,
    timeout: Duration,
    open: BTreeMap<usize, Connection>,
}

struct Connection {
    io: BoxedIo,
    buffer: BytesMut,
}

/// A RESP reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A simple string or an integer.
    Simple(String),
    /// An error.
    Error(String),
    /// A bulk string or nil.
    Bulk(Option<Bytes>),
    /// An array of non-nil bulk strings.
    Array(Vec<Bytes>),
    /// Any other array.
    Mixed(Vec<Reply>),
}

impl Reply {
    /// The elements of an array. Other replies have none.
    #[must_use]
    pub fn into_elements(self) -> Vec<Self> {
        match self {
            Self::Array(values) => values.into_iter().map(|value| Self::Bulk(Some(value))).collect(),
            Self::Mixed(replies) => replies,
            _ => Vec::new(),
        }
    }
}

impl Connections {
    /// Creates an empty set of connections from `CLIENTS`, the simulated host of all clients. `shared` is the simulation's state.
    #[must_use]
    pub fn new(shared: &Arc<Shared>) -> Self {
        Self {
            connector: sockets::connector(shared, CLIENTS),
            timeout: shared.scenario.client_timeout,
            open: BTreeMap::new(),
        }
    }

    /// Sends a command to a node. Returns its reply, or `None` if there was none.
    pub async fn call(&mut self, node: usize, arguments: &[&[u8]]) -> Option<Reply> {
        self.pipeline(node, &[arguments.to_vec()]).await?.pop()
    }

    /// Sends a pipeline of commands to a node. Returns their replies, or `None` if any is missing.
    pub async fn pipeline(&mut self, node: usize, commands: &[Vec<impl AsRef<[u8]>>]) -> Option<Vec<Reply>> {
        let timeout = self.timeout;
        let exchange = async {
            let mut connection = match self.open.remove(&node) {
                Some(connection) => connection,
                None => {
                    let io = (self.connector)(format!("{}:{RESP_PORT}", host::name(node))).await.ok()?;
                    Connection { io, buffer: BytesMut::new() }
                }
            };
            connection.send(commands).await.ok()?;
            let replies = connection.read_replies(commands.len()).await.ok()?;
            self.open.insert(node, connection);
            Some(replies)
        };
        tokio::time::timeout(timeout, exchange).await.ok().flatten()
    }

    /// Waits for the next message on the open connection to a node. Returns `None` once that is closed.
    pub async fn next_push(&mut self, node: usize) -> Option<Reply> {
        self.open.get_mut(&node)?.read_reply().await.ok()
    }

    /// Closes the connection to a node.
    pub fn close(&mut self, node: usize) {
        self.open.remove(&node);
    }
}

impl Connection {
    async fn send(&mut self, commands: &[Vec<impl AsRef<[u8]>>]) -> io::Result<()> {
        let mut request = Vec::new();
        for command in commands {
            write_request(&mut request, command)?;
        }
        self.io.write_all(&request).await?;
        self.io.flush().await
    }

    async fn read_replies(&mut self, count: usize) -> io::Result<Vec<Reply>> {
        let mut replies = Vec::new();
        for _ in 0..count {
            replies.push(self.read_reply().await?);
        }
        Ok(replies)
    }

    async fn read_reply(&mut self) -> io::Result<Reply> {
        let line = self.read_line().await?;
        let (kind, rest) = line.split_at_checked(1).ok_or_else(invalid_reply)?;
        Ok(match kind {
            "+" | ":" => Reply::Simple(rest.to_owned()),
            "-" => Reply::Error(rest.to_owned()),
            "_" => Reply::Bulk(None),
            "$" | "*" if rest == "-1" => Reply::Bulk(None),
            "$" => {
                let length: usize = rest.parse().map_err(|_| invalid_reply())?;
                while self.buffer.len() < length + 2 {
                    self.read_more().await?;
                }
                let value = self.buffer.split_to(length).freeze();
                self.buffer.advance(2);
                Reply::Bulk(Some(value))
            }
            "*" => {
                let replies = Box::pin(self.read_replies(rest.parse().map_err(|_| invalid_reply())?)).await?;
                let values = replies.iter().map(|reply| match reply {
                    Reply::Bulk(value) => value.clone(),
                    _ => None,
                });
                values.collect::<Option<_>>().map_or(Reply::Mixed(replies), Reply::Array)
            }
            _ => return Err(invalid_reply()),
        })
    }

    async fn read_line(&mut self) -> io::Result<String> {
        loop {
            if let Some(end) = self.buffer.windows(2).position(|pair| pair == b"\r\n") {
                let line = self.buffer.split_to(end);
                self.buffer.advance(2);
                return Ok(String::from_utf8_lossy(&line).into_owned());
            }
            self.read_more().await?;
        }
    }

    async fn read_more(&mut self) -> io::Result<()> {
        if self.io.read_buf(&mut self.buffer).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(())
    }
}

fn invalid_reply() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a malformed reply")
}
