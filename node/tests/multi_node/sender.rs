//! A minimal client for the protocol between nodes, with which tests send raw frames to a real node.
//!
//! `incarnation(n)` is that of the test cluster's node n.

use super::cluster::{Cluster, incarnation};
use annulus_proto::PROTOCOL;
use annulus_proto::v1::{Frame, Hello, Reply};
use bytes::Bytes;
use dynamo::ring::Ring;
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use uuid::Uuid;

/// The first bytes on a connection between nodes. The last byte is the protocol version.
const PREFACE: &[u8] = b"annulus\x02";

/// A connection that poses as node 1.
pub struct Sender<S = TcpStream>(S);

fn current_release() -> Hello {
    Hello { protocol: PROTOCOL, ..Hello::default() }
}

impl Sender {
    /// Connects to node 0, and sends a `Hello` that is addressed to the incarnation `receiver`.
    pub async fn new(cluster: &Cluster, ring: &Ring, receiver: Uuid) -> Self {
        Self::over(TcpStream::connect(cluster.peer_address(0)).await.unwrap(), ring, receiver).await
    }

    /// Connects to node 0 as the node with the incarnation `sender`.
    pub async fn posing_as(cluster: &Cluster, sender: Uuid) -> Self {
        let stream = TcpStream::connect(cluster.peer_address(0)).await.unwrap();
        Self::greet(stream, cluster.view.ring(), sender, incarnation(0), current_release()).await
    }

    /// Connects to node 0 as a node of the release whose handshake has the fields of `release`.
    pub async fn of_release(cluster: &Cluster, release: Hello) -> Self {
        let stream = TcpStream::connect(cluster.peer_address(0)).await.unwrap();
        Self::greet(stream, cluster.view.ring(), incarnation(1), incarnation(0), release).await
    }

    /// Accepts the stream that node 0 opens to node 1, as a node of that release.
    pub async fn accept(listener: &TcpListener, ring: &Ring, release: Hello) -> Self {
        loop {
            let ((mut stream, _), mut preface) = (listener.accept().await.unwrap(), [0; PREFACE.len()]);
            if stream.read_exact(&mut preface).await.is_ok() && preface == PREFACE {
                return Self::send_hello(stream, ring, incarnation(1), incarnation(0), release).await;
            }
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Sender<S> {
    /// Like `new`, but uses an existing connection.
    pub async fn over(stream: S, ring: &Ring, receiver: Uuid) -> Self {
        Self::greet(stream, ring, incarnation(1), receiver, current_release()).await
    }

    async fn greet(mut stream: S, ring: &Ring, sender: Uuid, receiver: Uuid, release: Hello) -> Self {
        stream.write_all(PREFACE).await.unwrap();
        Self::send_hello(stream, ring, sender, receiver, release).await
    }

    async fn send_hello(stream: S, ring: &Ring, sender: Uuid, receiver: Uuid, release: Hello) -> Self {
        let bytes = |uuid: Uuid| Bytes::copy_from_slice(uuid.as_bytes());
        let hello = Hello {
            cluster: bytes(ring.cluster),
            incarnation: bytes(sender),
            receiver: bytes(receiver),
            ..release
        };
        let mut sender = Self(stream);
        sender.send(Frame { epoch: ring.epoch, hello: Some(hello), ..Frame::default() }).await;
        sender
    }

    pub async fn send(&mut self, frame: Frame) {
        let frame = frame.encode_to_vec();
        self.0.write_u32(u32::try_from(frame.len()).unwrap()).await.unwrap();
        self.0.write_all(&frame).await.unwrap();
    }

    /// Reads the next frame.
    pub async fn frame(&mut self) -> std::io::Result<Frame> {
        let length = self.0.read_u32().await?;
        let mut bytes = vec![0; length as usize];
        self.0.read_exact(&mut bytes).await?;
        Ok(Frame::decode(bytes.as_slice())?)
    }

    /// Returns the replies in the next frame that has any.
    pub async fn replies(&mut self) -> Vec<Reply> {
        loop {
            let frame = self.frame().await.unwrap();
            if !frame.replies.is_empty() {
                return frame.replies;
            }
        }
    }
}
