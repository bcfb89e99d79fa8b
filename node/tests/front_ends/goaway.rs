//! A reply that the kernel has not sent yet survives the end of its gRPC connection. The client speaks HTTP/2 itself, because the
//! test must control when it reads and writes.

use super::memory::MemoryStore;
use super::metrics;
use annulus_node::server::grpc;
use annulus_proto::v1::key_value_client::KeyValueClient;
use annulus_proto::v1::{GetRequest, PutRequest};
use annulus_redis::Acl;
use annulus_redis::config::{Limits, RedisSettings};
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

const VALUE_BYTES: usize = 200_000;

// Frame types and flags, from RFC 9113.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Returns the type, the flags and the payload of the next frame.
async fn read_frame(socket: &mut TcpStream) -> (u8, u8, Vec<u8>) {
    let mut header = [0; 9];
    socket.read_exact(&mut header).await.unwrap();
    let mut payload = vec![0; u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize];
    socket.read_exact(&mut payload).await.unwrap();
    (header[3], header[4], payload)
}

/// Returns the bytes that open a connection with large windows, and call `Get`.
fn get_request(key: &'static str) -> Vec<u8> {
    let window = (1_u32 << 24).to_be_bytes();
    let initial_window_size = [&[0, 4], &window[..]].concat();
    let literal = |text: &str| [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    let headers = [(":method", "POST"), (":scheme", "http"), (":path", "/annulus.v1.KeyValue/Get")]
        .map(|(name, value)| [vec![0], literal(name), literal(value)].concat());
    let message = GetRequest { key: key.into(), ..GetRequest::default() }.encode_to_vec();
    let body = [&[0], &u32::try_from(message.len()).unwrap().to_be_bytes()[..], &message].concat();
    [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(SETTINGS, 0, 0, &initial_window_size),
        frame(WINDOW_UPDATE, 0, 0, &window),
        frame(HEADERS, END_HEADERS, 1, &headers.concat()),
        frame(DATA, END_STREAM, 1, &body),
    ]
    .concat()
}

#[tokio::test]
async fn large_reply_arrives_although_the_client_writes_after_the_last_goaway() {
    let grpc_connection_age = Duration::from_millis(200);
    let store = MemoryStore::new(Limits { grpc_connection_age, ..Limits::default() });
    let (address, incoming) = annulus_replication::net::tcp_incoming(([127, 0, 0, 1], 0).into()).await.unwrap();
    let acl = Arc::new(Acl::open(&RedisSettings::default()));
    tokio::spawn(grpc::serve(incoming, Arc::new(store.clone()), acl, metrics(&store), CancellationToken::new()));
    let put = PutRequest { key: "large".into(), value: vec![0; VALUE_BYTES].into(), ..PutRequest::default() };
    KeyValueClient::connect(format!("http://{address}")).await.unwrap().put(put).await.unwrap();

    // The reply starts after the connection has reached its age, and most of it waits in the server's kernel.
    store.delay_ms.store(800, SeqCst);
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    let mut socket = socket.connect(address).await.unwrap();
    socket.write_all(&get_request("large")).await.unwrap();
    let mut goaways = 0;
    let mut reply_bytes = 0;
    loop {
        match read_frame(&mut socket).await {
            (SETTINGS, 0, _) => socket.write_all(&frame(SETTINGS, ACK, 0, &[])).await.unwrap(),
            (PING, 0, payload) => socket.write_all(&frame(PING, ACK, 0, &payload)).await.unwrap(),
            (GOAWAY, ..) => goaways += 1,
            (DATA, _, payload) => {
                reply_bytes += payload.len();
                sleep(Duration::from_millis(20)).await;
                let increment = u32::try_from(payload.len()).unwrap().to_be_bytes();
                socket.write_all(&frame(WINDOW_UPDATE, 0, 0, &increment)).await.unwrap();
            }
            (HEADERS, flags, _) if flags & END_STREAM != 0 => break,
            _ => {}
        }
    }
    assert!(goaways > 0 && reply_bytes > VALUE_BYTES, "{goaways} GOAWAY frames and {reply_bytes} bytes");
}
