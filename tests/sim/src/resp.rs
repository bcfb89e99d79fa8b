//! A minimal Redis client for the workloads.

use crate::host::{RESP_PORT, name};
use crate::links::CLIENTS;
use crate::shared::Shared;
use crate::wire;
use annulus_node::net::{BoxedIo, Connector};
use bytes::{Buf, Bytes, BytesMut};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// A client's connections, by slot. A connection is discarded if a reply does not arrive.
pub struct Connections {
    connector: Connector,
    timeout: Duration,
    open: BTreeMap<usize, Connection>,
}

struct Connection {
    io: BoxedIo,
    read: BytesMut,
}

/// A RESP reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A status or a number.
    Line(String),
    /// An error.
    Error(String),
    /// A bulk string or nil.
    Bulk(Option<Bytes>),
    /// An array of bulk strings.
    Array(Vec<Bytes>),
    /// An array with elements other than bulk strings.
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
    /// Creates an empty set of connections.
    #[must_use]
    pub fn new(shared: &Arc<Shared>) -> Self {
        Self {
            connector: wire::connector(shared, CLIENTS),
            timeout: shared.scenario.client_timeout,
            open: BTreeMap::new(),
        }
    }

    /// Sends a command to a node. Returns its reply, or `None` if there was none.
    pub async fn call(&mut self, slot: usize, arguments: &[&[u8]]) -> Option<Reply> {
        self.pipeline(slot, &[arguments.to_vec()]).await?.pop()
    }

    /// Sends a pipeline of commands to a node. Returns their replies, or `None` if any is missing.
    pub async fn pipeline(&mut self, slot: usize, commands: &[Vec<impl AsRef<[u8]>>]) -> Option<Vec<Reply>> {
        let timeout = self.timeout;
        let work = async {
            let mut connection = match self.open.remove(&slot) {
                Some(connection) => connection,
                None => {
                    let io = (self.connector)(format!("{}:{RESP_PORT}", name(slot))).await.ok()?;
                    Connection { io, read: BytesMut::new() }
                }
            };
            connection.send(commands).await.ok()?;
            let replies = connection.replies(commands.len()).await.ok()?;
            self.open.insert(slot, connection);
            Some(replies)
        };
        tokio::time::timeout(timeout, work).await.ok().flatten()
    }

    /// Closes the connection to a node.
    pub fn close(&mut self, slot: usize) {
        self.open.remove(&slot);
    }
}

impl Connection {
    async fn send(&mut self, commands: &[Vec<impl AsRef<[u8]>>]) -> io::Result<()> {
        let mut request = Vec::new();
        for command in commands {
            request.extend_from_slice(format!("*{}\r\n", command.len()).as_bytes());
            for argument in command.iter().map(AsRef::as_ref) {
                request.extend_from_slice(format!("${}\r\n", argument.len()).as_bytes());
                request.extend_from_slice(argument);
                request.extend_from_slice(b"\r\n");
            }
        }
        self.io.write_all(&request).await?;
        self.io.flush().await
    }

    async fn replies(&mut self, count: usize) -> io::Result<Vec<Reply>> {
        let mut replies = Vec::new();
        for _ in 0..count {
            replies.push(self.reply().await?);
        }
        Ok(replies)
    }

    async fn reply(&mut self) -> io::Result<Reply> {
        let line = self.line().await?;
        let (kind, rest) = line.split_at_checked(1).ok_or_else(strange)?;
        Ok(match kind {
            "+" | ":" => Reply::Line(rest.to_owned()),
            "-" => Reply::Error(rest.to_owned()),
            "_" => Reply::Bulk(None),
            "$" | "*" if rest == "-1" => Reply::Bulk(None),
            "$" => {
                let length: usize = rest.parse().map_err(|_| strange())?;
                while self.read.len() < length + 2 {
                    self.more().await?;
                }
                let value = self.read.split_to(length).freeze();
                self.read.advance(2);
                Reply::Bulk(Some(value))
            }
            "*" => {
                let replies = Box::pin(self.replies(rest.parse().map_err(|_| strange())?)).await?;
                let values = replies.iter().map(|reply| match reply {
                    Reply::Bulk(value) => value.clone(),
                    _ => None,
                });
                values.collect::<Option<_>>().map_or(Reply::Mixed(replies), Reply::Array)
            }
            _ => return Err(strange()),
        })
    }

    async fn line(&mut self) -> io::Result<String> {
        loop {
            if let Some(end) = self.read.windows(2).position(|pair| pair == b"\r\n") {
                let line = self.read.split_to(end);
                self.read.advance(2);
                return Ok(String::from_utf8_lossy(&line).into_owned());
            }
            self.more().await?;
        }
    }

    async fn more(&mut self) -> io::Result<()> {
        if self.io.read_buf(&mut self.read).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(())
    }
}

fn strange() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a reply of an unknown kind")
}
